"""``extend``, ``lost`` and ``release`` reach the grant that their caller means, and no other of its process."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from queue import SimpleQueue
from typing import Any, NamedTuple

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.client import current_grant
from concoord_ray.errors import GrantLost
from concoord_ray.protocol.commands import ObjectInfo
from concoord_ray.testing import LocalEnsemble
from concoord_ray.threadingobject import DLock, DSemaphore

WAIT_S = 20


@concoord.replicated
class Printer:
    """A user's class with a lock in it, and a semaphore that is only for signals."""

    def __init__(self) -> None:
        self.lock, self.signals = DLock(), DSemaphore(0)

    def acquire(self, name: str | None = None) -> bool:
        return self.lock.acquire(ttl=10, name=name)

    def release(self) -> None:
        self.lock.release()

    def extend(self, seconds: float, name: str | None = None) -> bool:
        return self.lock.extend(seconds, name=name)

    def signal(self) -> int:
        self.signals.release()
        return self.signals.value()


class Kind(NamedTuple):
    make: Callable[[], Any]
    block: str = "holding"
    release: str = "release"
    is_shared: bool = False


KINDS = {
    "Lock": Kind(concoord.Lock.remote),
    "RLock": Kind(concoord.RLock.remote),
    "MultiLock": Kind(lambda: concoord.MultiLock(["one", "two"])),
    "a key's Lock": Kind(lambda: concoord.Lock.options(name="locks").keyed()["key"]),
    "one permit": Kind(concoord.BoundedSemaphore.remote),
    "two permits": Kind(lambda: concoord.Semaphore.remote(2), is_shared=True),
    "write": Kind(concoord.RWLock.remote, "write", "release_write"),
    "read": Kind(concoord.RWLock.remote, "read", "release_read", is_shared=True),
}


class Helper:
    """A task, a thread or a pool's job that makes calls on request. Each of the three calls in its own way."""

    def __init__(self, how: str, pool: ThreadPoolExecutor) -> None:
        self.inbox: SimpleQueue[Any] = SimpleQueue()
        if how == "task":
            self.task = asyncio.create_task(self.serve_async())
        elif how == "thread":
            threading.Thread(target=self.serve, args=(lambda method: method,)).start()
        else:
            pool.submit(self.serve, lambda method: lambda *args, **named: ray.get(method.remote(*args, **named)))

    def serve(self, way: Callable[[Any], Any]) -> None:
        for told, method, args, named in iter(partial(self.inbox.get, timeout=WAIT_S), None):
            try:
                told.set_result(way(method)(*args, **named))
            except RuntimeError as error:
                told.set_result(error)

    async def serve_async(self) -> None:
        while asked := await asyncio.to_thread(self.inbox.get, timeout=WAIT_S):
            told, method, args, named = asked
            told.set_result(*await asyncio.gather(method.aio(*args, **named), return_exceptions=True))

    async def __call__(self, method: Any, *args: Any, **named: Any) -> Any:
        """Return the call's result; of an error its type, or "unknown" if it asks for the grant's name."""
        told: Future[Any] = Future()
        self.inbox.put((told, method, args, named))
        result = await asyncio.wait_for(asyncio.wrap_future(told), WAIT_S)
        if not isinstance(result, Exception):
            return result
        return (
            "unknown" if "pass that name=" in str(result) else GrantLost if isinstance(result, GrantLost) else "error"
        )


class Requests:
    """Blocks in asyncio tasks of one process, as in a Serve replica."""

    def __init__(self, how: str) -> None:
        self.how, self.pool = how, ThreadPoolExecutor(4)
        self.helpers: list[Helper] = []

    def helper(self) -> Helper:
        self.helpers.append(Helper(self.how, self.pool))
        return self.helpers[-1]

    async def enter(self, block: Any) -> tuple[Helper, Callable[[], Any]]:
        """Return a helper that was started in the block, and a function that ends it and tells if it was lost."""
        entered, may_leave = asyncio.get_running_loop().create_future(), asyncio.Event()

        async def request() -> bool:
            with contextlib.suppress(GrantLost):
                async with block:
                    entered.set_result(self.helper())
                    await may_leave.wait()
                return False
            return True

        def leave() -> Any:
            may_leave.set()
            return task

        task = asyncio.create_task(request())
        return await asyncio.wait_for(entered, WAIT_S), leave

    def run(self, story: Any) -> None:
        async def run() -> None:
            try:
                await story
            finally:
                for helper in self.helpers:
                    helper.inbox.put(None)

        with self.pool:
            asyncio.run(run())


@pytest.fixture(params=["task", "thread", "job"])
def requests(request: pytest.FixtureRequest) -> Requests:
    return Requests(request.param)


@pytest.mark.parametrize("kind", KINDS.values(), ids=KINDS)
def test_a_call_reaches_only_the_grant_that_it_means(
    concoord_local: LocalEnsemble, requests: Requests, kind: Kind
) -> None:
    held = kind.make()
    block, release = getattr(held, kind.block), getattr(held, kind.release)
    lost = concoord.get("two").lost if isinstance(held, concoord.MultiLock) else held.lost

    async def story() -> None:
        stranger = requests.helper()
        of_a, leave_a = await requests.enter(block(ttl=10, name="a"))
        hung = await requests.enter(block(ttl=10)) if kind.is_shared else None
        assert (await of_a(held.extend, 20), await stranger(held.extend, 99)) == (True, "unknown")
        concoord_local.advance(15)
        concoord_local.restart()
        assert hung is None or await hung[1](), "a's heartbeat has kept another's grant alive"
        assert await stranger(held.extend, 10, name="a") is True
        concoord_local.advance(10)
        of_b, leave_b = await requests.enter(block(ttl=60, name="b"))
        assert (await of_a(lost), await stranger(lost, name="a"), await stranger(lost)) == (True, True, "unknown")
        for is_in_block in (True, False):
            assert await of_a(held.extend, 1) is await stranger(held.extend, 1, name="a") is GrantLost
            assert await stranger(held.extend, 1) == "unknown"
            assert not is_in_block or await stranger(release) in ("unknown", "error")
            assert await of_a(release) in (GrantLost, "error")
            assert await leave_a()
        concoord_local.advance(59)
        assert await of_b(held.extend, 5) is True
        assert not await leave_b()

    requests.run(story())


@pytest.mark.parametrize("kind", KINDS.values(), ids=KINDS)
def test_an_acquire_without_a_block_is_for_what_its_caller_starts_afterwards(
    concoord_local: LocalEnsemble, requests: Requests, kind: Kind
) -> None:
    held = kind.make()
    acquire, release = getattr(held, kind.release.replace("release", "acquire")), getattr(held, kind.release)

    async def request(*, is_over: bool) -> tuple[Helper, Helper]:
        before = requests.helper()
        await asyncio.create_task(acquire.aio(ttl=10))  # As ``asyncio.wait_for`` does.
        after = requests.helper()
        assert await after(held.extend, 20) is True
        if is_over:
            await release.aio()
        return before, after

    async def story() -> None:
        stranger, of_a = await asyncio.create_task(request(is_over=True))
        _, of_b = await asyncio.create_task(request(is_over=False))
        assert (await of_a(held.extend, 1), await stranger(held.extend, 1)) == (GrantLost, "unknown")
        concoord_local.advance(19)
        assert await of_b(held.extend, 1) is True

    requests.run(story())


def test_a_thread_of_a_block_is_freed_without_the_garbage_collector(concoord_local: LocalEnsemble) -> None:
    with concoord.Lock.remote():
        (started := threading.Thread()).start()
    started.join(WAIT_S)
    assert "run" not in vars(started)


def test_the_rule_holds_for_a_lock_in_a_users_class(concoord_local: LocalEnsemble, requests: Requests) -> None:
    printer = Printer.remote()  # type: ignore[attr-defined]

    async def story() -> None:
        of_a, leave_a = await requests.enter(printer)
        assert (await of_a(printer.extend, 1), await of_a(printer.signal)) == (True, 1)
        concoord_local.advance(1)
        of_b, leave_b = await requests.enter(printer)
        assert (await of_a(printer.extend, 1), await leave_a(), await of_a(printer.extend, 1)) == (
            GrantLost,
            True,
            GrantLost,
        )
        assert (await of_a(printer.signal), await of_b(printer.extend, 1), await leave_b()) == (2, True, False)

    requests.run(story())


@pytest.fixture
def thread(concoord_local: LocalEnsemble) -> Iterator[Callable[..., Any]]:
    """Make a call in a pool's one thread."""
    with ThreadPoolExecutor(1) as pool:
        yield lambda *args, **named: pool.submit(*args, **named).result(WAIT_S)


@pytest.mark.parametrize("cls", [concoord.Lock, concoord.RLock, concoord.Semaphore])
def test_a_block_is_not_the_next_block_of_its_holder(cls: Any, thread: Callable[..., Any]) -> None:
    held = cls.remote()
    with held.holding(ttl=10):
        earlier = contextvars.copy_context()
        assert thread(held.extend, 10)
    with held.holding(ttl=10):
        assert thread(held.extend, 10), "the pool's thread was started in the first block"
        with pytest.raises(RuntimeError, match="not known which grant"):
            contextvars.Context().run(thread, held.extend, 10)
        with pytest.raises(GrantLost):
            earlier.run(thread, held.extend, 10)


def test_an_inner_block_or_a_wait_keeps_the_grant_of_an_rlock(thread: Callable[..., Any]) -> None:
    lock = concoord.RLock.remote()
    condition = concoord.Condition.remote(lock)
    with lock.holding(ttl=10):
        with lock, condition:
            assert thread(lock.extend, 10)
            condition.wait(0)
        assert thread(lock.extend, 10)


def test_the_end_of_a_block_releases_its_own_permit(concoord_local: LocalEnsemble) -> None:
    permits = concoord.Semaphore.remote(2)
    with permits.holding(ttl=1, name="outer"):
        with permits.holding(ttl=60):
            lost = permits.lost.remote()
        assert (ray.get(lost, timeout=WAIT_S), [each.name for each in permits.inspect().holders]) == (False, ["outer"])


def test_a_name_means_one_grant(thread: Callable[..., Any]) -> None:
    permits = concoord.Semaphore.remote(4)
    for name in ("twice", "twice", "once"):
        permits.acquire(name=name)
    for n, name, told in ((1, "twice", "2 unreleased"), (2, "once", "has 1"), (1, "never", "too late")):
        with pytest.raises(RuntimeError, match=told):
            thread(permits.release, n, name=name)
    thread(permits.release, name="once")
    assert [each.name for each in permits.inspect().holders] == ["twice", "twice"]


def test_anybody_may_still_release_or_signal_as_in_threading(thread: Callable[..., Any]) -> None:
    lock, permits = concoord.Lock.remote(), concoord.Semaphore.remote(2)
    lock.acquire()
    thread(lock.release)
    with permits, permits:
        for _ in range(3):
            thread(permits.release)
    assert (lock.locked(), permits.value()) == (False, 5)


@pytest.mark.usefixtures("concoord_local")
def test_a_block_that_another_thread_has_ended_does_not_bind_its_holder(thread: Callable[..., Any]) -> None:
    def story() -> None:
        lock.__enter__()
        thread(lock.__exit__)
        thread(lock.acquire)
        lock.release()

    lock = concoord.Lock.remote()
    contextvars.Context().run(story)


def test_an_exit_by_hand_does_not_choose_among_the_blocks_of_others(thread: Callable[..., Any]) -> None:
    async def enter() -> None:
        await permits.__aenter__()

    permits = concoord.Semaphore.remote(2)
    asyncio.run(enter())
    asyncio.run(enter())
    with pytest.raises(RuntimeError, match="not entered by this caller"):
        thread(permits.__exit__)


def of_key(key: int, object_id: int = 1) -> ObjectInfo:
    return ObjectInfo(object_id, None, "Lock", {}, family=1, key_text=str(key))


def test_a_call_belongs_to_the_innermost_block_of_its_object_that_its_caller_has_not_left() -> None:
    def block_of(caller: str, key: int = 1, *, is_acquire: bool = False) -> Any:
        return current_grant.current_block(story, of_key(key, object_id=5), caller, is_acquire=is_acquire)

    def story() -> None:
        first, second = (current_grant.before_acquire(story, of_key(1), "1") for _ in range(2))
        assert first.number < second.number
        assert [block_of("1"), block_of("1", is_acquire=True), block_of("2")] == [None, second, second]
        assert block_of("2", key=2) is None
        outer, inner = (current_grant.BlockContext(story, [of_key(1)], "3@task") for _ in range(2))
        outer.enter()
        inner.enter()
        assert current_grant.before_acquire(story, of_key(1), "3@task") == block_of("2@task") == inner.id
        assert block_of("3@next task") == second
        of_another = current_grant.before_acquire(story, of_key(1), "2")
        outer.leave()
        assert [each.id for each in current_grant.running_blocks()] == [second, inner.id, of_another]
        current_grant.running_blocks()[-1].leave()
        assert [each.id for each in current_grant.running_blocks()] == [second, inner.id]

    contextvars.Context().run(story)


def test_only_open_with_blocks_pile_up_in_a_chain_of_tasks() -> None:
    context, lasting = contextvars.Context(), current_grant.BlockContext(Printer, (), "1")
    context.run(lasting.enter)
    for key in range(current_grant._MOST_ENDED):
        block = current_grant.BlockContext(Printer, (), "1")
        context.run(block.enter)
        block.leave()
        context.run(current_grant.before_acquire, Printer, of_key(key), "1")
    blocks = context[current_grant._blocks]
    assert (blocks[0], len(blocks)) == (lasting, current_grant._MOST_ENDED + 2)
