"""Arguments as Ray takes them: ObjectRefs are resolved at the top level; handles stay handles."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from concoord_ray import Handle
from tests.integration.conftest import INIT_TIMEOUT_S
from tests.integration.samples import PATHS, Call, Journal, Tally, every_path
from tests.runtime.pickling.releases import Load

pytestmark = [pytest.mark.ray, pytest.mark.usefixtures("ensemble")]


@ray.remote
def slowly(value: Any) -> Any:
    return value


@ray.remote
def failing() -> None:
    raise ValueError("upstream failed")


class PairState:
    """Holds other objects, and calls them."""

    def __init__(self, left: Any, right: Any = None) -> None:
        self.left = left
        self.right = right

    async def add_to_both(self, by: int) -> tuple[int, int]:
        return await self.left.increment.remote(by), await self.right.increment.remote(by)

    async def add_to(self, other: Any, by: int) -> int:
        result: int = await other.increment.remote(by)
        return result

    async def add_to_all(self, others: dict[str, Any]) -> list[int]:
        return [await other.increment.remote() for other in others.values()]

    def same(self, other: Any) -> bool:
        return bool(other == self.left)


Pair = concoord.replicated(PairState)


@every_path
def test_refs_are_resolved_before_the_call(call: Call) -> None:
    journal = Journal.remote()
    assert call(journal.echo, ray.put(1), 2, key=slowly.remote([3]), other=4) == ((1, 2), {"key": [3], "other": 4})
    large = ray.put(bytes(3_000_000))
    assert call(journal.echo, large, again=large) == ((bytes(3_000_000),), {"again": bytes(3_000_000)})


@every_path
def test_a_ref_that_failed_fails_the_call_and_the_method_does_not_run(call: Call) -> None:
    journal = Journal.remote()
    with pytest.raises(ValueError, match="upstream failed"):
        call(journal.add, failing.remote())
    assert journal.all() == []


@dataclass
class Parcel:
    content: Any


#: Ways to put a ref into a container, and to take it out again.
CONTAINERS: dict[str, tuple[Callable[[Any], Any], Callable[[Any], Any]]] = {
    "list": (lambda ref: [ref], lambda items: items[0]),
    "dict": (lambda ref: {"key": (ref,)}, lambda items: items["key"][0]),
    "dataclass": (Parcel, lambda parcel: parcel.content),
    "function": (lambda ref: lambda: ref, lambda function: function()),
    "value of a ref": (lambda ref: ray.put([ref]), lambda items: items[0]),
}


@every_path
@pytest.mark.parametrize("where", CONTAINERS)
def test_a_ref_inside_of_an_argument_stays_a_ref(call: Call, where: str) -> None:
    pack, unpack = CONTAINERS[where]
    jobs = concoord.Queue.remote()
    call(jobs.put, pack(ray.put(1)))
    assert ray.get(unpack(call(jobs.get)), timeout=60) == 1
    (stored,) = Journal.remote(pack(ray.put(2))).all()
    assert ray.get(unpack(stored), timeout=60) == 2


def test_a_constructor_takes_refs_too() -> None:
    assert Tally.remote(ray.put(5)).get() == 5  # As for Ray, a ref is as good.
    assert Journal.remote(slowly.remote("first")).all() == ["first"]
    assert Tally.remote(value=ray.put(6)).get() == 6

    async def main() -> Any:
        return await (await Tally.aio(ray.put(7))).get.aio()

    assert asyncio.run(main()) == 7


@every_path
def test_a_handle_reaches_the_method_as_a_handle(call: Call) -> None:
    left, right = Tally.remote(1), Tally.remote(10)
    pair = Pair.remote(left, right=right)
    assert call(pair.same, left) is True
    assert call(pair.same, right) is False
    assert call(pair.add_to, left, by=5) == 6
    assert call(pair.add_to_all, {"l": left, "r": right}) == [7, 11]
    assert call(pair.add_to_both, 100) == (107, 111)
    assert (left.get(), right.get()) == (107, 111)


def test_a_handle_in_a_ref_reaches_the_method_as_a_handle() -> None:
    tally = Tally.remote(1)
    pair = Pair.remote(None)
    assert ray.get(pair.add_to.remote(ray.put(tally), 2)) == 3
    assert pair.add_to(ray.put(tally), ray.put(2)) == 5


@pytest.fixture(scope="module")
def small_frames(cluster: str) -> Iterator[str]:
    """A second ensemble, whose frames have 1 MiB."""
    yield concoord.init("small-frames", acceptors=1, replicas=1, max_frame_bytes=1 << 20, timeout_s=INIT_TIMEOUT_S).name
    concoord.shutdown("small-frames")


def test_a_handle_of_another_ensemble_is_refused(small_frames: str) -> None:
    stranger: Handle[Any] = Tally.options(ensemble=small_frames).remote()
    with pytest.raises(ValueError, match="another ensemble"):
        Pair.remote(None).same(stranger)
    with pytest.raises(ValueError, match="another ensemble"):
        Pair.remote(stranger)
    assert stranger.increment() == 1


def test_an_argument_larger_than_a_frame_fails_only_its_call_and_such_a_result_arrives(small_frames: str) -> None:
    half = b"x" * 700_000
    for call in PATHS:
        journal = Journal.options(ensemble=small_frames).remote()
        with pytest.raises(concoord.FrameTooLarge, match="max_frame_bytes"):
            call(journal.add, b"x" * (2 << 20))
        assert [call(journal.add, half), call(journal.add, half)] == [1, 2]
        assert call(journal.all) == [half, half]
        assert call(journal.add, half) == 3


@every_path
def test_containers_take_values_whose_library_only_the_caller_has(call: Call, load: Load) -> None:
    thing = load("class Thing:\n n = 7", "only_here", "/site-packages").Thing
    queue, jobs, table = concoord.Queue.remote(), concoord.WorkQueue.remote(), concoord.Map.remote()
    call(queue.put, thing())
    call(jobs.put, thing())
    call(table.set, "a", thing())
    assert {type(call(queue.get)), type(call(jobs.receive).item), type(call(table.get, "a"))} == {thing}
    with pytest.raises(ModuleNotFoundError, match=r"only_here\.Thing cannot be imported on the replicas.*runtime_env"):
        call(table.contains_value, 1)
