"""``len``, ``keys(prefix=)`` and ``each`` of a family."""

from __future__ import annotations

import asyncio
import math
import threading
from collections.abc import Iterator
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray.client.family_calls import _MAX_IN_FLIGHT, _MIN_IN_FLIGHT, _AdaptiveWindow
from tests.integration.waiting import until

pytestmark = pytest.mark.usefixtures("concoord_local")


@concoord.replicated
class Tenant:
    def __init__(self) -> None:
        self.spent = 0

    def bill(self, amount: int, *, times: int = 1) -> int:
        if concoord.key() == "broke":
            raise ValueError("no credit")
        self.spent += amount * times
        return self.spent

    @concoord.readonly
    def total(self) -> int:
        return self.spent

    async def later(self) -> Any:
        await asyncio.sleep(0.01)
        return concoord.key()


@pytest.fixture(params=[None, ["east", "west"]], ids=["one", "sharded"])
def tenants(request: pytest.FixtureRequest) -> Any:
    family: Any = Tenant.options(name="tenants", ensemble=request.param).keyed()
    assert (len(family), bool(family)) == (0, True)
    for key in ("eu/a", "eu/b", "EU/c", "us/['eu/", "broke"):
        family[key].total()
    return family


def test_keys_are_counted_and_filtered(tenants: Any) -> None:
    assert len(tenants) == len(list(tenants.keys(prefix=""))) == 5
    assert sorted(tenants.keys(prefix="eu/")) == ["eu/a", "eu/b"]
    assert list(tenants.keys(prefix="eu/a'")) == []
    with pytest.raises(TypeError, match="string"):
        tenants.keys(prefix=1)


def test_a_family_with_a_length_is_no_sequence(tenants: Any) -> None:
    with pytest.raises(TypeError, match="not reversible"):
        reversed(tenants)


def test_each_key_has_its_result_or_its_error(tenants: Any) -> None:
    results = {key: (value, error) for key, value, error in tenants.each().bill(2, times=3)}
    value, error = results.pop("broke")
    assert (value, isinstance(error, ValueError)) == (None, True)
    assert list(results.values()) == [(6, None)] * 4
    assert sorted(each.value for each in tenants.each().total()) == [0, 6, 6, 6, 6]


def test_listed_keys_are_created_and_a_bad_one_stops_no_other(tenants: Any) -> None:
    results = {each.key: each for each in tenants.each(["new", 1.5, "eu/a"]).bill(1)}
    assert (results["new"].value, results["eu/a"].value, type(results[1.5].error)) == (1, 1, TypeError)


def test_a_second_run_with_an_idempotency_key_repeats_nothing(tenants: Any) -> None:
    for _ in range(2):
        each = tenants.each(tenants.keys(prefix="eu/"), idempotency_key="monday")
        assert [result.value for result in each.bill(5)] == [5, 5]


def test_async_for_and_async_methods(tenants: Any) -> None:
    async def collect() -> list[Any]:
        return [each async for each in tenants.each().later()]

    assert sorted(asyncio.run(collect())) == [(key, key, None) for key in sorted(tenants.keys())]


def test_a_failing_listing_is_raised_after_the_results(tenants: Any) -> None:
    def keys() -> Iterator[str]:
        yield "eu/a"
        raise OSError("no more")

    results = tenants.each(keys()).bill(1)
    assert next(results).value == 1
    with pytest.raises(OSError, match="no more"):
        next(results)


def test_a_blocking_loop_works_on_an_event_loop_and_leaves_no_thread_even_if_it_stops_early(tenants: Any) -> None:
    async def first() -> Any:
        return next(tenants.each(tenants.keys(prefix="eu/")).bill(1)).value

    before = set(threading.enumerate())
    assert asyncio.run(first()) == 1
    finished = tenants.each(["broke"]).bill(1)
    assert len(list(finished)) == 1
    until(lambda: all(thread.name != "concoord-each" for thread in set(threading.enumerate()) - before))
    assert (tenants["eu/a"].total(), tenants["eu/b"].total()) == (1, 1)


def test_every_key_gets_the_arguments_as_they_were_at_the_call() -> None:
    lists: Any = concoord.Map.options(name="lists").keyed()
    counter = concoord.Counter.remote(7)
    value = {"seen": [], "counter": counter, "function": lambda: 3}
    for key, _, error in lists.each(range(20)).update({"value": value}):
        assert error is None
        value["seen"].append(key)
    stored = [lists[key]["value"] for key in range(20)]
    assert [(each["seen"], each["counter"].getvalue(), each["function"]()) for each in stored] == [([], 7, 3)] * 20


class Declined(Exception):
    def __init__(self, card: str, reason: str) -> None:
        super().__init__(f"{card}: {reason}")


class Shallow(list[int]):
    def __deepcopy__(self, _: object) -> Shallow:
        return Shallow()


@pytest.mark.parametrize("value", [math, Declined("visa", "expired"), Shallow([1])], ids=["module", "error", "copier"])
def test_every_key_gets_what_a_direct_call_would_send(value: Any) -> None:
    maps: Any = concoord.Map.options(name="maps").keyed()
    maps["direct"].set("value", [value])
    assert [error for *_, error in maps.each(["a", "b"]).set("value", [value])] == [None, None]
    assert [repr(maps[key]["value"]) for key in ("a", "b")] == [repr(maps["direct"]["value"])] * 2


def test_mistakes_are_named(tenants: Any) -> None:
    with pytest.raises(AttributeError, match="bil"):
        tenants.each().bil(1)
    with pytest.raises(TypeError, match="list of keys"):
        tenants.each("eu/a")
    with pytest.raises(TypeError, match="acquires"):
        concoord.Lock.options(name="locks").keyed().each().acquire()
    with pytest.warns(RuntimeWarning, match="never iterated"):
        tenants.each().bill(1)


@pytest.mark.parametrize(("call_s", "most"), [(0.01, 16), (0.2, 5), (0.00001, _MAX_IN_FLIGHT)])
def test_the_window_bounds_the_queue_before_other_callers(call_s: float, most: int) -> None:
    window = _AdaptiveWindow()
    window.record(call_s)
    for _ in range(5000):
        window.record(window.size * call_s)
        assert _MIN_IN_FLIGHT <= window.size <= most
    assert window.size >= most // 3
