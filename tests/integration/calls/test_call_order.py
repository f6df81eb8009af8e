"""The first programs of a Ray user, many times over: calls take effect in the order in which they were made."""

from __future__ import annotations

import asyncio
import threading
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.client import pacing
from concoord_ray.client.pending_call import PARKS
from concoord_ray.config import Config
from concoord_ray.on_ray.caller.ensemble_connection import connection_to
from tests.integration.conftest import MakeEnsemble
from tests.integration.members import await_full_strength
from tests.integration.waiting import PATIENCE_S, until

pytestmark = [pytest.mark.ray, pytest.mark.usefixtures("ensemble")]


@concoord.replicated
class History(concoord.Typed):
    def __init__(self) -> None:
        self.items: list[Any] = []

    def __repr__(self) -> str:
        return f"History({self.items})"

    def add(self, item: Any) -> None:
        self.items.append(item)

    def blob(self, size: int) -> bytes:
        self.items.append(size)
        return bytes(size)

    @concoord.readonly
    def get(self) -> list[Any]:
        return self.items


@concoord.replicated
class AsyncHistory:
    def __init__(self) -> None:
        self.items: list[Any] = []

    async def add(self, item: Any) -> list[Any]:
        self.items.append(item)
        return self.items


def new(cls: Any = History, **options: Any) -> Any:
    return cls.options(**options).remote()


def get(ref: Any) -> Any:
    return ray.get(ref, timeout=PATIENCE_S)


def test_a_read_sees_all_earlier_writes_and_no_later_one() -> None:
    counter = new(concoord.Counter)
    for before in range(0, 1000, 20):
        for _ in range(10):
            counter.increment.remote()
        between = counter.getvalue.remote()
        for _ in range(10):
            counter.increment.remote()
        assert (counter.getvalue(), get(between)) == (before + 20, before + 10)


def applied_slot() -> int:
    return max(replica.applied_slot or 0 for replica in await_full_strength("default").replicas)


def test_reads_with_nothing_in_flight_bypass_the_log() -> None:
    counter, never = new(concoord.Counter), new(concoord.Event)
    parked = never.wait.remote()
    counter.getvalue()
    before = applied_slot()
    for _ in range(200):
        assert (counter.getvalue(), get(counter.getvalue.remote())) == (0, 0)
    assert applied_slot() < before + 100
    never.set()
    assert get(parked)


def test_an_argument_that_is_ready_changes_nothing() -> None:
    lock = new(concoord.Lock)
    for _ in range(20):
        history = new()
        history.add.remote(ray.put(0))
        history.add.remote(1)
        with lock:
            history.add.remote(ray.put(2))
        last = history.get.remote()
        concoord.delete(history)
        assert get(last) == [0, 1, 2]


def test_an_argument_that_is_not_ready_holds_back_later_calls_to_its_object_only() -> None:
    history, items = new(name="held back"), new(concoord.Queue)
    first = history.add.remote(items.get.remote())
    history.add.remote(2)
    threading.Timer(0.2, items.put.remote, [1]).start()
    assert "[1, 2]" in str(concoord.inspect("held back"))
    last = history.add.remote(items.get.remote())
    items.put.remote(3)
    concoord.delete(history)
    assert get([first, last]) == [None, None]


def test_an_argument_that_is_not_ready_holds_back_other_threads_too() -> None:
    history, items = new(), new(concoord.Queue)
    thread = threading.Thread(target=history.add.remote, args=(items.get.remote(),))
    thread.start()
    thread.join(PATIENCE_S)
    history.add.remote("newer")
    items.put("older")
    assert get(history.get.remote()) == ["older", "newer"]


def test_a_call_that_is_held_back_can_be_cancelled() -> None:
    history, items = new(), new(concoord.Queue)
    refs = [history.add.remote(item) for item in (items.get.remote(), 2, 3)]
    ray.cancel(refs[1])
    with pytest.raises(ray.exceptions.TaskCancelledError):
        get(refs[1])
    items.put(1)
    assert get(history.get.remote()) == [1, 3]


def test_a_loop_of_writes_and_reads_leaves_few_calls_ahead_of_other_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pacing, "_MAX_WAIT_S", PATIENCE_S)
    monkeypatch.setattr(pacing, "_MAX_CALLS", 16)  # Else the machine's speed would decide.
    history = new()
    monkeypatch.setattr(connection_to("default").client.pacer, "_lengths", {})
    reads = []
    for number in range(150):
        history.add.remote(number)
        reads.append(history.get.remote())
    assert len(connection_to("default").client.windows[0]._sizes) <= 32
    assert list(map(len, get(reads))) == list(range(1, 151))


@pytest.mark.parametrize("way", ["remote", "remote on an event loop", "aio"])
def test_a_loop_of_large_calls_that_may_wait_is_slowed_down(monkeypatch: pytest.MonkeyPatch, way: str) -> None:
    items = new(concoord.Queue)
    window = connection_to("default").client.windows[PARKS]
    monkeypatch.setattr(window, "_config", Config(max_bytes_per_process=20_000, quorum_timeout_s=PATIENCE_S))
    wanted = [bytes([number]) * 10_000 for number in range(20)]

    async def put_all(put: Any) -> None:
        puts = asyncio.gather(*map(put, wanted))
        assert await items.qsize.aio() == len(wanted)
        await puts

    if way == "remote":
        get([items.put.remote(item) for item in wanted])
    else:
        asyncio.run(asyncio.wait_for(put_all(items.put.aio if way == "aio" else items.put.remote), PATIENCE_S))
    assert [items.get_nowait() for _ in wanted] == wanted


@pytest.mark.parametrize(
    ("cls", "options", "order"),
    [
        (History, {"allow_out_of_order_execution": True}, [2, 1]),
        (History, {"max_concurrency": 4}, [2, 1]),
        (AsyncHistory, {}, [2, 1]),
        (AsyncHistory, {"allow_out_of_order_execution": False}, [1, 2]),
        (concoord.Queue, {}, [2, 1]),
        (concoord.Queue, {"allow_out_of_order_execution": False}, [1, 2]),
    ],
)
def test_rays_option_lets_calls_pass(cls: Any, options: dict[str, Any], order: list[int]) -> None:
    target, items = new(cls, **options), new(concoord.Queue)
    add = target.put if cls is concoord.Queue else target.add
    refs = [add.remote(items.get.remote()), add.remote(2)]
    items.put(1)
    results = get(refs)
    if cls is concoord.Queue:
        assert [target.get(), target.get()] == order
    else:
        assert (target.get() if cls is History else max(results, key=len)) == order


async def test_an_awaited_call_follows_those_that_were_given_to_tasks() -> None:
    history = new()
    tasks = [asyncio.create_task(history.add.aio(ray.put(number) if number % 2 else number)) for number in range(10)]
    assert await history.get.aio() == list(range(10))
    await asyncio.gather(*tasks)


async def test_an_awaited_call_raises_the_error_of_its_argument_as_ray_does() -> None:
    history = new()
    failing = history.blob.remote("no number")
    for _ in ("not ready, most likely", "ready"):
        with pytest.raises(ray.exceptions.RayTaskError) as caught:
            await history.add.aio(failing)
        assert isinstance(caught.value, TypeError)


async def test_a_release_is_sent_although_its_task_is_cancelled_at_once() -> None:
    lock, counter = new(concoord.Lock), new(concoord.Counter)
    await lock.acquire.aio()
    earlier = asyncio.create_task(counter.increment.aio())
    this = asyncio.current_task()
    assert this is not None
    this.cancel()
    with pytest.raises(asyncio.CancelledError):
        await lock.release.aio()
    assert (await earlier, await lock.locked.aio()) == (1, False)


def test_dropping_the_ref_of_a_waiting_get_still_cancels_it() -> None:
    items = new(concoord.Queue, name="dropped get")
    ref = items.get.remote()
    assert concoord.inspect("dropped get").use.n_waiting == 1
    del ref
    until(lambda: concoord.inspect("dropped get").use.n_waiting == 0)
    concoord.delete(items)


@pytest.mark.weekly
def test_order_is_kept_through_refusals_and_a_restart(own_ensemble: MakeEnsemble) -> None:
    """The leader takes three calls at a time, and a few results are more than it keeps for one process."""
    name = own_ensemble(acceptors=1, replicas=2, max_queued_commands=3, max_unacknowledged_bytes=200_000).name
    history = new(ensemble=name)
    restarting = threading.Thread(target=concoord.restart, args=(name,))
    restarting.start()
    wanted: list[int] = []
    while restarting.is_alive():
        reads = []
        for number in range(len(wanted), len(wanted) + 30):
            wanted.append(number if number % 5 else 80_000 + number)
            (history.add if number % 5 else history.blob).remote(wanted[-1])
            if number % 7 == 0:
                reads.append((history.get.remote(), list(wanted)))
        assert [get(ref) for ref, _ in reads] == [items for _, items in reads]
    assert history.get() == wanted
