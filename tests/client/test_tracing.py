"""Each call has a span while one is recording, on all three ways and in ``with`` blocks."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.testing import local
from tests.integration.waiting import until
from tests.support.traces import Trace, recording

pytestmark = pytest.mark.usefixtures("here")


@pytest.fixture
def here() -> Iterator[None]:
    with local():
        yield


class Vault:
    def open(self, password: str) -> str:
        if password != "a secret":
            raise KeyError(password)
        return password


async def awaited(method: Any, *args: Any) -> Any:
    return await method.aio(*args)


Way = Callable[..., Any]
WAYS: dict[str, Way] = {
    "blocking": lambda method, *args: method(*args),
    "aio": lambda method, *args: asyncio.run(awaited(method, *args)),
    "remote": lambda method, *args: ray.get(method.remote(*args)),
}


def outcomes(trace: Trace, count: int) -> list[tuple[Any, ...]]:
    until(lambda: len(trace.children()) >= count, 30)
    keys = ("concoord.object", "concoord.outcome", "error.type")
    return [(span.name, *map((span.attributes or {}).get, keys)) for span in trace.children()]


@pytest.mark.parametrize("way", WAYS.values(), ids=WAYS)
def test_a_span_has_class_method_name_and_outcome_and_no_data(way: Way) -> None:
    vaults = concoord.replicated(Vault)
    vault, gone = vaults.options(name="vault").remote(), vaults.remote()
    concoord.delete(gone)
    with recording() as trace:
        way(vault.open, "a secret")
        with pytest.raises(KeyError):
            way(vault.open, "another secret")
        with pytest.raises(concoord.NoSuchObject):
            way(gone.open, "a secret")
    assert outcomes(trace, 3) == [
        ("Vault.open", "vault", "returned", None),
        ("Vault.open", "vault", "raised", "KeyError"),
        ("Vault.open", None, "failed", "NoSuchObject"),
    ]
    assert [span.status.is_ok for span in trace.children()] == [True, False, False]
    assert not any("secret" in span.to_json() for span in trace.children())


def test_a_block_has_a_span_at_each_end_and_none_around_its_body() -> None:
    async def enter() -> None:
        async with lock:
            counter.increment()

    counter = concoord.Counter.remote()
    with recording() as trace:
        lock = concoord.Lock.options(name="locks").keyed()["a"]
        with lock:
            counter.increment()
        asyncio.run(enter())
    assert [span.name for span in trace.children()] == [
        "Lock.__init__",
        *["Lock.acquire_fenced", "Counter.increment", "Lock.release"] * 2,
    ]
    assert outcomes(trace, 7)[-1] == ("Lock.release", lock.name, "returned", None)


def test_a_span_lasts_as_long_as_its_call_waits() -> None:
    async def give_up() -> None:
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(queue.get.aio(), 0.01)

    queue: Any = concoord.Queue.options(name="queue").remote()
    with recording() as trace:
        asyncio.run(give_up())
        cancelled, served = queue.get.remote(), queue.get.remote()
        assert len(trace.children()) == 1
        ray.cancel(cancelled)
    queue.put("item")
    assert ray.get(served) == "item"
    assert [each[2] for each in outcomes(trace, 3)] == ["cancelled", "cancelled", "returned"]


def test_a_call_outside_of_a_recording_span_begins_no_trace() -> None:
    with recording() as trace:
        pass
    concoord.Counter.remote().increment()
    assert [span.name for span in trace.exporter.get_finished_spans()] == ["request"]
