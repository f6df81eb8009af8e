"""The first page of the manual: create, call in three ways, find, list, delete."""

from __future__ import annotations

import asyncio
import time
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from tests.integration.samples import Call, Journal, Tally, every_path

pytestmark = [pytest.mark.ray, pytest.mark.usefixtures("ensemble")]


@pytest.mark.promise
def test_a_counter_is_created_called_in_three_ways_and_found_by_name() -> None:
    hits = Tally.options(name="hits", get_if_exists=True).remote(10)
    assert ray.get(hits.increment.remote()) == 11
    assert hits.increment() == 12
    assert asyncio.run(hits.increment.aio()) == 13
    assert concoord.get("hits").get() == 13
    assert ray.get(concoord.get("hits").get.remote()) == 13


@pytest.mark.promise
@every_path
def test_positional_and_keyword_arguments_work_on_every_path(call: Call) -> None:
    tally = Tally.remote(5)
    assert call(tally.increment) == 6
    assert call(tally.increment, 10) == 16
    assert call(tally.increment, by=4) == 20
    assert call(tally.get) == 20


@every_path
def test_results_and_arguments_may_be_any_picklable_value(call: Call) -> None:
    values = (None, 1, 2.5, "text", b"bytes", [1, [2]], {"a": {"b": (1, 2)}}, {3, 4}, 1 << 100, 3 + 4j)
    assert call(Journal.remote().echo, *values, key=values) == (values, {"key": values})


def test_the_three_paths_see_each_others_effects_at_once() -> None:
    tally = Tally.remote()
    for n in range(20):
        assert ray.get(tally.increment.remote()) == 3 * n + 1
        assert tally.get() == 3 * n + 1
        assert tally.increment() == 3 * n + 2
        assert ray.get(tally.get.remote()) == 3 * n + 2
        assert asyncio.run(tally.increment.aio()) == 3 * n + 3
        assert asyncio.run(tally.get.aio()) == 3 * n + 3


def test_a_name_finds_the_object() -> None:
    made = Journal.options(name="found by name").remote("first")
    found = concoord.get("found by name")
    assert found == made
    assert hash(found) == hash(made)
    assert found.name == made.name == "found by name"
    assert found.all() == ["first"]
    assert "found by name" in concoord.list_objects()
    assert "Journal" in repr(found)
    assert "found by name" in repr(found)


def test_an_object_without_a_name_is_not_listed() -> None:
    before = concoord.list_objects()
    made = Tally.remote()
    assert made.name is None
    assert concoord.list_objects() == before
    assert made != Tally.remote()


def test_names_are_listed_in_order_of_creation() -> None:
    names = ["listed b", "listed a", "listed c"]
    for name in names:
        Tally.options(name=name).remote()
    assert [name for name in concoord.list_objects() if name.startswith("listed ")] == names


def test_a_taken_name_is_refused_with_advice() -> None:
    Tally.options(name="taken").remote(1)
    with pytest.raises(concoord.ObjectExists, match=r"'taken'.*get_if_exists"):
        Tally.options(name="taken").remote(2)
    assert concoord.get("taken").get() == 1


def test_get_if_exists_without_a_name_is_a_mistake() -> None:
    with pytest.raises(concoord.ConfigurationError, match="needs a name"):
        Tally.options(get_if_exists=True)


def test_an_unknown_name_raises_no_such_object() -> None:
    with pytest.raises(concoord.NoSuchObject, match=r"'nobody'.*list_objects"):
        concoord.get("nobody")
    with pytest.raises(concoord.NoSuchObject):
        concoord.delete("nobody")


@pytest.mark.parametrize("by_handle", [True, False], ids=["by handle", "by name"])
def test_a_deleted_object_is_gone_and_its_name_is_free(by_handle: bool) -> None:
    name = f"deleted {by_handle}"
    old = Tally.options(name=name).remote(1)
    concoord.delete(old if by_handle else name)
    assert name not in concoord.list_objects()
    for call in (old.increment, old.get):
        with pytest.raises(concoord.NoSuchObject):
            call()
        with pytest.raises(concoord.NoSuchObject):
            ray.get(call.remote())
    with pytest.raises(concoord.NoSuchObject):
        concoord.delete(old)
    new = Tally.options(name=name).remote(2)
    assert new.get() == 2
    assert new != old


def test_private_and_unknown_methods_are_attribute_errors_at_once() -> None:
    tally = Tally.remote()
    for name in ("incremnt", "_value", "value"):
        with pytest.raises(AttributeError, match=name):
            getattr(tally, name)


class ClockState:
    """Uses the replicated time and randomness."""

    def look(self) -> tuple[float, float]:
        return concoord.now(), concoord.random().random()


def test_time_and_randomness_inside_of_a_method_are_replicated_values() -> None:
    clock = concoord.replicated(ClockState).remote()
    times, draws = zip(*(clock.look() for _ in range(20)), strict=True)
    assert list(times) == sorted(times)
    assert len(set(draws)) == 20
    with pytest.raises(RuntimeError, match="inside a method"):
        concoord.now()
    with pytest.raises(RuntimeError, match="inside a method"):
        concoord.random()


class Record:
    """Records the order in which its calls are executed."""

    def __init__(self) -> None:
        self.notes: list[int] = []

    def note(self, number: int, _: bytes = b"") -> None:
        self.notes.append(number)

    @concoord.when(lambda self: True)
    def note_when_ready(self, number: int) -> None:
        self.notes.append(number)

    def all(self) -> list[int]:
        return self.notes


def test_calls_by_remote_are_executed_in_the_order_in_which_they_were_made() -> None:
    """The driver resolves some of the refs, and the gateway the others."""
    record: Any = concoord.replicated(Record).remote()
    for number in range(0, 60, 3):
        record.note.remote(number, bytes(200_000))
        record.note_when_ready.remote(number + 1)
        record.note.remote(number + 2)
        time.sleep(0.02 * (number % 4))
    assert ray.get(record.all.remote()) == list(range(60))


def test_a_method_has_no_truth_value() -> None:
    barrier = concoord.Barrier.remote(2)
    with pytest.raises(TypeError, match="is a method: call it"):
        bool(barrier.broken)
    assert barrier.broken() is False


def test_a_waiting_watcher_gets_every_change_of_a_burst() -> None:
    async def follow(changes: concoord.Watch[int, int]) -> list[int]:
        return [(await anext(changes)).key for _ in range(5000)]

    async def burst() -> list[int]:
        table = await concoord.Map.aio()
        reader = asyncio.create_task(follow(await table.watch.aio()))
        await asyncio.gather(*(table.set.aio(n, n) for n in range(5000)))
        return await reader

    assert asyncio.run(asyncio.wait_for(burst(), 60)) == list(range(5000))
