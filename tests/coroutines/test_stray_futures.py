"""A task or future in a variable of the code is refused at once, by the variable's name, and costs no object."""

from __future__ import annotations

import asyncio
import functools
from collections import defaultdict
from typing import Any, ClassVar

import pytest

import concoord_ray as concoord
from concoord_ray.protocol.snapshots import SnapshotFailed
from concoord_ray.runtime.timer import call_later
from tests.coroutines.restored import RebornLog
from tests.state_machine.log import calling, creation, error, result, upgrading

running: set[Any] = set()
latest: Any = None
LOCKS: dict[str, asyncio.Lock] = defaultdict(asyncio.Lock)


@functools.cache
def answer_for(key: str) -> asyncio.Future[None]:
    return asyncio.Future()


def limited(method: Any, permits: Any = None) -> Any:
    async def wrapper(self: Any) -> Any:
        nonlocal permits
        permits = permits or asyncio.Semaphore(1)
        async with permits:
            return await method(self)

    return wrapper


class Spawner:
    waiting: ClassVar[dict[str, Any]] = {}

    def __init__(self, *, spawns: bool = False) -> None:
        self.n_begun = 0
        if spawns:
            self.spawn()

    async def _work(self) -> None:
        self.n_begun += 1
        await asyncio.sleep(1)

    def spawn(self) -> None:
        for _ in range(50):
            task = asyncio.create_task(self._work())
            running.add(task)
            task.add_done_callback(running.discard)

    async def spawn_and_return(self) -> None:
        self.spawn()

    async def spawn_and_wait(self) -> None:
        self.spawn()
        await asyncio.sleep(1)

    async def spawn_and_raise(self) -> None:
        self.spawn()
        raise KeyError

    def spawn_later(self) -> None:
        call_later(1, self.spawn)
        asyncio.get_running_loop().call_later(3, self.spawn)

    async def assign(self) -> None:
        global latest  # noqa: PLW0603
        latest = "task", asyncio.create_task(self._work())

    async def enrol(self) -> None:
        self.future: asyncio.Future[None] = asyncio.Future()
        running.add((self, 1))

    async def register(self) -> None:
        self.waiting["key"] = asyncio.Future()
        try:
            await self.waiting["key"]
        finally:
            del self.waiting["key"]

    async def wait_in_cache(self) -> None:
        await answer_for("key")

    async def locked(self) -> None:
        async with LOCKS["key"]:
            await self._work()

    throttled = limited(_work)

    def left(self) -> Any:
        return self.n_begun, len(running), latest, self.waiting


NOTHING: Any = 0, 0, None, {}


@pytest.fixture(autouse=True)
def _no_warnings(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each process warns of a changed global for itself, and the log compares all that two of them do."""
    monkeypatch.setattr("concoord_ray.state_machine.tables.shared_values.SharedValues.check", lambda *_: None)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("method", "text"),
    [
        ("spawn", "the global 'running'"),
        ("spawn_and_return", "self.running"),
        ("spawn_and_wait", "self.running"),
        ("spawn_and_raise", "KeyError"),
        ("enrol", "self.running"),
        ("assign", "self.latest"),
        ("wait_in_cache", "the global 'answer_for'"),
        ("register", "the class attribute 'waiting'"),
    ],
)
def test_the_first_such_call_raises_and_leaves_nothing(method: str, text: str) -> None:
    client = RebornLog().open()
    spawner = client.create(Spawner)
    assert text in repr(error(client.ask(calling(spawner, method))))
    assert client.call(spawner, "left") == NOTHING


def memoized(method: Any) -> Any:
    cache: dict[Any, Any] = {}

    async def wrapper(*args: Any) -> Any:
        return cache.setdefault(args, await method(*args))

    return wrapper


class Memoizing:
    def __init__(self) -> None:
        self.task = asyncio.create_task(asyncio.sleep(100))

    @memoized
    async def one(self) -> int:
        return 1

    def is_running(self) -> bool:
        return not self.task.done()


def test_the_object_in_a_decorators_cache_is_refused_and_keeps_its_tasks() -> None:
    client = RebornLog().open()
    memoizing = client.create(Memoizing)
    assert "cannot keep self in the variable 'cache'" in str(error(client.ask(calling(memoizing, "one"))))
    assert client.call(memoizing, "is_running")


@pytest.mark.thorough
def test_constructors_migrations_and_timers_leave_nothing_either() -> None:
    client = RebornLog().open()
    spawner = client.create(Spawner)
    assert "self.running" in str(error(client.ask(creation(Spawner, spawns=True))))
    assert "self.running" in str(error(client.ask(upgrading(spawner, Spawner, lambda it: it.spawn(), force=True))))
    client.call(spawner, "spawn_later")
    for _ in range(2):
        client.log.pass_time(2)
        assert client.call(spawner, "left") == NOTHING


@pytest.mark.thorough
@pytest.mark.parametrize(("method", "text"), [("locked", "'LOCKS'"), ("throttled", "'permits'")])
def test_a_primitive_that_a_call_has_put_there_works_until_one_has_to_wait_in_it(method: str, text: str) -> None:
    client = RebornLog().open()
    spawner = client.create(Spawner)
    for _ in range(2):
        client.park(spawner, method)
        assert text in str(error(client.ask(calling(spawner, method))))
        assert list(map(result, client.log.pass_time(2))) == [None]


def test_a_snapshot_names_the_variable_in_which_the_search_has_missed_a_task() -> None:
    slots: list[Any] = [None] * 1000

    class Deep:
        async def spawn(self) -> None:
            slots[0] = asyncio.create_task(asyncio.sleep(1))

    client = RebornLog().open()
    client.call(client.create(Deep), "spawn")
    with pytest.raises(SnapshotFailed, match="'slots'"):
        client.log.machines[0].snapshot()


def test_the_decorator_refuses_a_semaphore_in_a_closure() -> None:
    cls = type("Limited", (), {"work": limited(Spawner._work, asyncio.Semaphore(1))})
    with pytest.raises(concoord.NotDeterministic, match=r"'permits' is an asyncio\.Semaphore.* as self\.permits"):
        concoord.replicated(cls)
