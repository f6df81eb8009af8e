"""A task in a variable of the code gets its object quarantined, by the variable's name, and costs it no data."""

from __future__ import annotations

import asyncio
import functools
from collections import defaultdict
from typing import Any, ClassVar

import pytest
from msgspec.structs import replace

import concoord_ray as concoord
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.objects import Counter
from concoord_ray.protocol.snapshots import SnapshotFailed
from tests.executor.state_machine.log import calling
from tests.runtime.pickling.groups.test_caches import SweptLog

running: set[Any] = set()
latest: Any = None
LOCKS: dict[str, asyncio.Lock] = defaultdict(asyncio.Lock)


@functools.cache
def lock_for(key: str) -> asyncio.Lock:
    return asyncio.Lock()


def limited(method: Any, permits: Any = None) -> Any:
    async def wrapper(self: Any) -> Any:
        nonlocal permits
        permits = permits or asyncio.Semaphore(1)
        async with permits:
            return await method(self)

    return wrapper


def memoized(method: Any) -> Any:
    cache: dict[Any, Any] = {}

    async def wrapper(*args: Any) -> Any:
        return cache.setdefault(args, await method(*args))

    return wrapper


class Spawner:
    waiting: ClassVar[dict[str, Any]] = {}

    def __init__(self) -> None:
        self.orders = ["first"]

    async def _work(self) -> None:
        await asyncio.sleep(1)

    def spawn(self) -> None:
        task = asyncio.create_task(self._work())
        running.add(task)
        task.add_done_callback(running.discard)

    async def assign(self) -> None:
        global latest  # noqa: PLW0603
        latest = "task", asyncio.create_task(self._work())

    async def register(self) -> None:
        self.waiting["key"] = asyncio.Future()
        await self.waiting["key"]

    async def lock_in_global(self) -> None:
        async with LOCKS["key"]:
            await self._work()

    async def lock_in_cache(self) -> None:
        async with lock_for("key"):
            await self._work()

    throttled = limited(_work)

    @memoized
    async def remembered(self) -> int:
        return 1

    def seen(self) -> list[str]:
        return self.orders


class Repaired:
    orders: list[str]

    async def seen(self) -> list[str]:
        return self.orders


@pytest.fixture(autouse=True)
def _no_warnings(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each process warns of a changed global for itself, and the log compares all that two of them do."""
    monkeypatch.setattr("concoord_ray.runtime.pickling.user_code.shared_values.SharedValues.check", lambda *_: None)


@pytest.mark.parametrize(
    ("method", "text"),
    [
        ("spawn", "the global 'running'"),
        ("assign", "the global 'latest'"),
        ("register", "the attribute Spawner.waiting"),
        ("lock_in_global", "the global 'LOCKS'"),
        ("lock_in_cache", "the cache of lock_for"),
        ("throttled", "variable 'permits'"),
        ("remembered", "variable 'cache'"),
    ],
)
def test_the_snapshot_names_the_variable_and_an_upgrade_repairs_the_object(method: str, text: str) -> None:
    log = SweptLog()
    client = log.open()
    spawner, sibling, other = (client.create(cls) for cls in (Spawner, Spawner, Counter))
    for _ in range(2):  # The second call has to wait for a lock.
        client.send(calling(spawner, method))
    faults = log.faults_in_a_fork()
    assert [fault.objects for fault in faults] == [(spawner,), (sibling,)], "the two share the variable"
    for fault in faults:
        assert text in fault.cause
        log._carry(replace(fault, slot=len(log.batches)), ())

    # One replica is upgraded from its memory, and the other from a snapshot.
    log.machines[1] = StateMachine("here")
    log.machines[1].restore(log.machines[0].snapshot())
    log.machines[1].take_applied()
    assert (log.quarantined(), client.call(other, "increment")) == ({spawner, sibling}, 1)
    for object_id in (spawner, sibling):
        client.upgrade(object_id, Repaired)
        log.pass_time(2)
        log.restore()
        assert client.call(object_id, "seen") == ["first"]
    assert log.quarantined() == set()


@pytest.mark.parametrize(("method", "text"), [("spawn", "the global 'running'"), ("register", "Spawner.waiting")])
def test_a_local_ensemble_fails_at_the_first_such_call(method: str, text: str) -> None:
    with concoord.testing.local():
        cls: Any = concoord.replicated(determinism="ignore")(type("Local", (Spawner,), {}))
        spawner = cls.remote()
        with pytest.raises(SnapshotFailed, match=text):
            getattr(spawner, method)()


def test_the_decorator_refuses_a_semaphore_in_a_closure() -> None:
    cls = type("Limited", (), {"work": limited(Spawner._work, asyncio.Semaphore(1))})
    with pytest.raises(concoord.NotDeterministic, match=r"'permits' is an asyncio\.Semaphore.* as self\.permits"):
        concoord.replicated(cls)
