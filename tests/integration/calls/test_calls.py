"""The first page of the manual: create an object, find it, and call it in three ways."""

from __future__ import annotations

import asyncio
import time
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from tests.integration.samples import Call, Journal, Tally, every_path

pytestmark = [pytest.mark.ray, pytest.mark.usefixtures("ensemble")]


def test_a_counter_is_created_called_in_three_ways_and_found_by_name() -> None:
    hits = Tally.options(name="hits", get_if_exists=True).remote(10)
    assert ray.get(hits.increment.remote()) == 11
    assert hits.increment() == 12
    assert asyncio.run(hits.increment.aio()) == 13
    assert concoord.get("hits").get() == 13
    assert ray.get(concoord.get("hits").get.remote()) == 13
    concoord.delete("hits")
    with pytest.raises(concoord.NoSuchObject):
        ray.get(hits.increment.remote())


@every_path
def test_positional_and_keyword_arguments_work_on_every_path(call: Call) -> None:
    tally = Tally.remote(5)
    assert call(tally.increment) == 6
    assert call(tally.increment, 10) == 16
    assert call(tally.increment, by=4) == 20
    assert call(tally.get) == 20


def test_the_three_paths_see_each_others_effects_at_once() -> None:
    tally = Tally.remote()
    for n in range(20):
        assert ray.get(tally.increment.remote()) == 3 * n + 1
        assert tally.get() == 3 * n + 1
        assert tally.increment() == 3 * n + 2
        assert ray.get(tally.get.remote()) == 3 * n + 2
        assert asyncio.run(tally.increment.aio()) == 3 * n + 3
        assert asyncio.run(tally.get.aio()) == 3 * n + 3


class Record:
    """Records the order in which its calls are executed."""

    def __init__(self) -> None:
        self.notes: list[int] = []

    def note(self, number: int, _: bytes = b"") -> None:
        self.notes.append(number)

    @concoord.blocking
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


async def test_coroutines_are_applied_in_the_order_in_which_they_were_started() -> None:
    journal = await Journal.aio()
    await asyncio.gather(*(journal.add.aio(n) for n in range(1000)))
    assert await journal.all.aio() == list(range(1000))
