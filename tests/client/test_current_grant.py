"""A grant is a value that means itself from anywhere, and a call that names no grant never acts on another's."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import pickle
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, NamedTuple

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.client import current_grant
from concoord_ray.errors import GrantLost
from concoord_ray.testing import LocalEnsemble
from concoord_ray.threadingobject import DLock, DSemaphore

WAIT_S = 20
REMEDY = r"grant = lock\.holding\(ttl=60\).*\n +grant\.extend\(60\)"

pytestmark = pytest.mark.usefixtures("concoord_local")


@concoord.replicated
class Printer:
    """A user's class with a lock in it, and a semaphore that is only for signals."""

    def __init__(self) -> None:
        self.lock, self.signals = DLock(), DSemaphore(0)

    def acquire(self, ttl: float | None = 10) -> bool:
        return self.lock.acquire(ttl=ttl)

    def release(self) -> None:
        self.lock.release()

    def extend(self, seconds: float) -> bool:
        return self.lock.extend(seconds)

    def inspect(self) -> Any:
        return self.lock.inspect()

    def signal(self) -> int:
        self.signals.release()
        return self.signals.value()


@concoord.replicated
class CarPark:
    """A user's class without any marks."""

    def __init__(self) -> None:
        self.places = DSemaphore(2)

    def enter(self) -> bool:
        return self.places.acquire(blocking=False, ttl=60)

    def leave(self) -> int:
        self.places.release()
        return self.places.value()


class Kind(NamedTuple):
    make: Callable[[], Any]
    block: str = "holding"
    suffix: str = ""


class Held:
    """An object of some kind, with its methods under the same names for all kinds."""

    def __init__(self, kind: Kind) -> None:
        self.handle = made = kind.make()
        self.holding: Any = getattr(made, kind.block, None)
        self.extend = made.extend
        self.acquire, self.release = (getattr(made, name + kind.suffix) for name in ("acquire", "release"))

    def count(self) -> int:
        """Return how many grants are live."""
        one = concoord.get("two") if isinstance(self.handle, concoord.MultiLock) else self.handle
        return len(one.inspect().holders)


KINDS = {
    "Lock": Kind(concoord.Lock.remote),
    "RLock": Kind(concoord.RLock.remote),
    "MultiLock": Kind(lambda: concoord.MultiLock(["one", "two"])),
    "a key's Lock": Kind(lambda: concoord.Lock.options(name="locks").keyed()["key"]),
    "one permit": Kind(concoord.BoundedSemaphore.remote),
    "permits": Kind(lambda: concoord.Semaphore.remote(2, holders_only=True)),
    "write": Kind(concoord.RWLock.remote, "write", "_write"),
    "read": Kind(concoord.RWLock.remote, "read", "_read"),
    "a user's": Kind(Printer.remote, "none"),
}
SHIPPED = [name for name in KINDS if name != "a user's"]


@pytest.fixture(params=KINDS)
def held(request: pytest.FixtureRequest, concoord_local: LocalEnsemble) -> Held:
    return Held(KINDS[request.param])


def only(*names: str) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("held", names, indirect=True)


@pytest.fixture
def thread() -> Iterator[Callable[..., Any]]:
    """Make a call as a job of a pool's one thread."""
    with ThreadPoolExecutor(1) as pool:
        yield lambda *args, **named: pool.submit(*args, **named).result(WAIT_S)


@pytest.fixture(params=["submit", "to_thread", "anyio"])
def job(request: pytest.FixtureRequest, thread: Callable[..., Any]) -> Callable[..., Any]:
    """Make a call as a job of one thread. anyio has a pool of its own, which tells jobs apart only by their context."""
    if request.param == "submit":
        return thread
    run: Any = thread if request.param == "to_thread" else lambda function, *args, **named: function(*args, **named)
    return lambda *args, **named: run(contextvars.Context().run, *args, **named)


def passed_on(grant: Any) -> Any:
    return pickle.loads(pickle.dumps(grant))


def awaited(method: Any, *args: Any) -> Any:
    async def run() -> Any:
        return await asyncio.wait_for(method.aio(*args), WAIT_S)

    return asyncio.run(run())


# The grant as a value.


@only(*SHIPPED)
@pytest.mark.parametrize("way", ["thread", "task", "pickle"])
def test_a_grant_means_itself_from_anywhere_and_never_another(
    concoord_local: LocalEnsemble, held: Held, thread: Callable[..., Any], way: str
) -> None:
    def use(grant: Any, method: str, *args: Any) -> Any:
        bound = getattr(passed_on(grant) if way == "pickle" else grant, method)
        return awaited(bound, *args) if way == "task" else thread(bound, *args)

    first, second, third = (held.holding(ttl=10) for _ in range(3))
    assert first.acquire() is use(first, "extend", 20) is True
    concoord_local.advance(19)
    concoord_local.restart()
    assert held.count() == 1
    concoord_local.advance(1)
    assert second.acquire() is True
    use(second, "release")
    with third:
        for over in (first, first, second):
            assert use(over, "lost") is True
            for method, *args in (("extend", 1), ("release",)):
                with pytest.raises(GrantLost):
                    use(over, method, *args)
        concoord_local.advance(9)
        assert held.count() == 1
    assert held.count() == 0


@only(*SHIPPED)
@pytest.mark.parametrize("ending", ["release", "ttl", "session"])
def test_lost_tells_how_a_grant_has_ended(concoord_local: LocalEnsemble, held: Held, ending: str) -> None:
    grant = held.holding(ttl=10)
    assert awaited(grant.acquire) is True
    with ThreadPoolExecutor(2) as pool:
        told = [pool.submit(each.lost) for each in (grant, passed_on(grant))]
        concoord_local.wait_for_waiters(2, WAIT_S)
        {"release": grant.release, "ttl": partial(concoord_local.advance, 10)}.get(
            ending, concoord_local.expire_session
        )()
        assert [each.result(WAIT_S) for each in told] == [ending != "release"] * 2
    for _ in range(2):
        with pytest.raises(GrantLost):
            grant.extend(1)
        assert count_after_a_block(held) == 0


def count_after_a_block(held: Held) -> int:
    with held.holding(timeout=0):
        pass
    return held.count()


@pytest.mark.parametrize("ending", [lambda lock: lock.force_release(), partial(concoord.delete, force=True)])
def test_the_grant_of_a_multilock_is_lost_with_any_of_its_locks(concoord_local: LocalEnsemble, ending: Any) -> None:
    one, two = concoord.Lock.remote(), concoord.RLock.remote()
    grant = concoord.MultiLock([one, two]).holding()
    grant.acquire()
    with ThreadPoolExecutor(1) as pool:
        told = pool.submit(grant.lost)
        concoord_local.wait_for_waiters(1, WAIT_S)
        concoord_local.restart()
        ending(two)
        assert told.result(WAIT_S) is grant.lost() is True
    with pytest.raises(GrantLost):
        grant.release()
    assert (one.acquire(timeout=WAIT_S), one.inspect().awaiting_loss) == (True, ())


@only(*SHIPPED)
def test_a_grant_may_be_released_before_the_end_of_its_block(held: Held, thread: Callable[..., Any]) -> None:
    with (grant := held.holding()):
        thread(grant.release)
        thread(held.acquire)
    assert held.count() == 1


@only("one permit", "Lock", "write")
def test_a_block_does_not_release_again_what_another_process_has_released(held: Held) -> None:
    grant = held.holding()
    with pytest.raises(GrantLost), grant:  # noqa: PT012
        passed_on(grant).release()
        held.holding().acquire()
    assert held.count() == 1


def test_a_value_names_one_grant() -> None:
    lock = concoord.Lock.remote()
    grant, waiting = lock.holding(ttl=10), lock.holding(timeout=0)
    with pytest.raises(RuntimeError, match="Acquire this grant first"):
        grant.release()
    with pytest.raises(TypeError, match=r"write holding\(timeout=5\)"):
        grant.acquire(timeout=5)
    with grant as token:
        assert grant.token == passed_on(grant).token == token
        assert waiting.acquire() is awaited(waiting.acquire) is hasattr(waiting, "token") is False
        with pytest.raises(TypeError, match="no arguments"):
            grant.release(token)
    with pytest.raises(GrantLost, match="again for each"):
        grant.acquire()
    with grant, pytest.raises(RuntimeError, match="entered twice"):
        grant.lost()
    assert waiting.acquire() is True


def test_the_grant_of_an_inner_block_releases_an_rlock_once_and_outlasts_a_wait(thread: Callable[..., Any]) -> None:
    lock = concoord.RLock.remote()
    condition, inner = concoord.Condition.remote(lock), lock.holding()
    with (outer := lock.holding(ttl=10)):
        with inner, condition:
            condition.wait(0)
            assert thread(inner.extend, 10) is lock.extend(10) is True
        with pytest.raises(GrantLost):
            inner.release()
        assert thread(outer.extend, 10)
    assert not lock.locked()


def test_a_grant_releases_no_more_permits_than_it_has_left(thread: Callable[..., Any]) -> None:
    permits = concoord.Semaphore.remote(3)
    grant = permits.holding(n=2)
    grant.acquire()
    thread(permits.release)
    permits.acquire(name="another")
    with pytest.raises(GrantLost, match="a part"):
        grant.release()
    assert (permits.value(), [each.name for each in permits.inspect().holders]) == (2, ["another"])


# Detached grants.


@only("one permit", "Lock")
@pytest.mark.parametrize("ttl", [None, 600])
def test_only_the_first_release_of_a_detached_grant_frees_anything(held: Held, ttl: int | None) -> None:
    first, second = (held.holding(timeout=0, detach=True, ttl=ttl) for _ in range(2))
    assert first.acquire()
    for _ in range(2):
        passed_on(first).release()
    assert second.acquire()
    for again in (passed_on(first), first, first):
        again.release()
    assert (held.count(), held.handle.locked(), first.lost()) == (1, True, True)


@only("one permit", "Lock")
@pytest.mark.parametrize("releaser", ["block", "grant", "pickle"])
def test_a_detached_grant_outlives_its_session(concoord_local: LocalEnsemble, held: Held, releaser: str) -> None:
    with (grant := held.holding(detach=True, ttl=10)):
        assert held.extend(20)
        concoord.Lock.options(name="of the session").remote().acquire()
        concoord_local.expire_session()
        with pytest.raises(concoord.SessionExpired) as caught:
            grant.extend(20)
        assert not isinstance(caught.value, GrantLost)
        concoord_local.restart()
        concoord_local.advance(19)
        assert grant.extend(10) is passed_on(grant).extend(10) is True
        if releaser != "block":
            (grant if releaser == "grant" else passed_on(grant)).release()
            assert held.count() == 0
    assert [held.acquire(blocking=False) for _ in range(2)] == [True, False]


@only("one permit", "Lock")
def test_a_detached_grant_is_told_of_its_expiry_once(concoord_local: LocalEnsemble, held: Held) -> None:
    late, following = (held.holding(detach=True, ttl=10, name="shard") for _ in range(2))
    late.acquire()
    concoord_local.advance(10)
    following.acquire()
    assert held.extend(10, name="shard")
    with pytest.raises(GrantLost, match="ttl was over"):
        passed_on(late).release()
    passed_on(late).release()
    assert (held.count(), held.handle.locked()) == (1, True)


def test_a_detached_grant_that_was_passed_on_is_not_acquired_again_by_with() -> None:
    permits = concoord.Semaphore.remote(2)
    grant = permits.holding(detach=True)
    grant.acquire()
    with pytest.raises(RuntimeError, match=r"finally: grant\.release"), passed_on(grant):
        pass
    assert permits.value() == 1


# Releases that name no grant.


@pytest.mark.parametrize("ttl", [None, 60])
def test_the_callbacks_of_a_bounded_executor_release_its_permits_and_spare_a_grant(ttl: int | None) -> None:
    permits = concoord.BoundedSemaphore.remote(4)
    grant = permits.holding(ttl=ttl and 30)
    grant.acquire()
    with ThreadPoolExecutor(2) as pool:
        go_on = threading.Event()
        for _ in range(3):
            permits.acquire(ttl=ttl)
            pool.submit(go_on.wait, WAIT_S).add_done_callback(lambda _: permits.release())
        go_on.set()
    grant.release()
    assert permits.value() == 4


def test_anybody_may_release_what_a_users_unmarked_method_has_acquired(thread: Callable[..., Any]) -> None:
    car_park = CarPark.remote()
    assert [car_park.enter(), car_park.enter(), thread(car_park.leave), thread(car_park.leave)] == [True, True, 1, 2]


@only("permits")
def test_requests_release_what_their_helpers_have_acquired(held: Held) -> None:
    async def request() -> None:
        await asyncio.create_task(asyncio.to_thread(held.acquire, ttl=60))
        await asyncio.sleep(0)
        await held.release.aio()

    async def serve() -> None:
        await asyncio.wait_for(asyncio.gather(*(request() for _ in range(4))), WAIT_S)

    asyncio.run(serve())
    assert held.handle.value() == 2


@only("Lock", "MultiLock", "one permit", "a user's")
def test_a_block_that_has_ended_does_not_bind_the_release_of_its_tasks(held: Held, thread: Callable[..., Any]) -> None:
    with held.handle:
        earlier = contextvars.copy_context()
    held.acquire(ttl=None)
    thread(earlier.run, held.release)
    assert held.count() == 0


@only(*(name for name in KINDS if name != "permits"))
def test_a_late_release_by_a_pool_frees_nothing(concoord_local: LocalEnsemble, held: Held, job: Any) -> None:
    job(held.acquire, ttl=1)
    concoord_local.advance(1)
    job(held.acquire, ttl=60)
    with pytest.raises(GrantLost, match=REMEDY):
        job(held.release)
    assert held.count() == 1
    job(held.release)
    assert held.count() == 0


def test_a_job_uses_its_own_grant_although_another_hangs(concoord_local: LocalEnsemble, held: Held, job: Any) -> None:
    def work() -> None:
        held.acquire(ttl=10)
        held.extend(10)
        held.release()

    job(held.acquire, ttl=1)
    concoord_local.advance(1)
    job(work)
    assert held.count() == 0


def test_a_caller_may_leave_its_expired_grant_behind(concoord_local: LocalEnsemble, held: Held) -> None:
    held.acquire(ttl=1)
    concoord_local.advance(1)
    held.acquire(ttl=10)
    held.extend(10)
    held.release()
    assert held.count() == 0


@only(*SHIPPED)
@pytest.mark.parametrize("ttl", [None, 10])
def test_a_holder_may_release_and_acquire_again_inside_its_block(held: Held, ttl: int | None) -> None:
    with held.holding(ttl=ttl):
        held.release()
        held.acquire(ttl=ttl)
    assert held.count() == 0


def test_anybody_may_release_or_signal_as_in_threading(thread: Callable[..., Any]) -> None:
    lock, permits = concoord.Lock.remote(), concoord.Semaphore.remote(2)
    with lock:
        thread(lock.release)
        lock.acquire()
    with permits, permits:
        for _ in range(3):
            thread(permits.release)
    assert (lock.locked(), permits.value()) == (False, 5)


# Calls of ``extend`` and ``lost`` that name no grant.


@pytest.mark.parametrize("second", ["the same thread", "another thread"])
def test_a_job_does_not_extend_what_an_earlier_job_has_acquired(job: Any, second: str) -> None:
    permits = concoord.Semaphore.remote(2)
    job(permits.acquire, ttl=600)
    with ThreadPoolExecutor(1) as other:
        (job if second == "the same thread" else other.submit)(permits.acquire, ttl=600)
    for call in (partial(permits.extend, 2), permits.lost):
        with pytest.raises(RuntimeError, match=f"not known(?s:.*){REMEDY}"):
            job(call)


def test_a_pools_thread_extends_its_grant_if_the_process_has_no_other(held: Held, thread: Callable[..., Any]) -> None:
    thread(held.acquire, ttl=10)
    assert thread(held.extend, 10) is True
    with pytest.raises(RuntimeError, match=REMEDY):
        held.extend(10)


@only("permits", "Lock")
def test_generators_in_two_blocks_do_not_renew_each_other(concoord_local: LocalEnsemble, held: Held) -> None:
    def pages() -> Iterator[Any]:
        with contextlib.suppress(GrantLost), held.holding(ttl=10):
            yield
            with pytest.raises(RuntimeError, match="not known which grant"):
                held.extend(10)
            yield

    first, second = pages(), pages()
    next(first)
    concoord_local.advance(10 if "Lock" in repr(held.handle) else 0)
    assert [next(second), next(first), next(second), *first, *second] == [None] * 3
    assert held.count() == 0


def test_a_block_in_another_context_is_no_candidate_but_its_grant_works(job: Any) -> None:
    """FastAPI enters and leaves a dependency in two jobs of a pool."""

    def dependency() -> Iterator[Any]:
        with (grant := lock.holding(ttl=30)):
            yield grant

    lock, entered = concoord.Lock.remote(), dependency()
    grant = job(next, entered)
    with pytest.raises(RuntimeError, match=REMEDY):
        awaited(lock.extend, 30)
    assert (awaited(grant.extend, 30), job(list, entered), lock.locked()) == (True, [], False)


def test_a_heartbeat_task_renews_only_the_grant_of_its_block(concoord_local: LocalEnsemble, held: Held) -> None:
    def heartbeat(context: contextvars.Context, seconds: float) -> Any:
        return context.run(awaited, held.extend, seconds)

    def block() -> Any:
        return held.holding(ttl=10) if held.holding else held.handle

    with contextlib.ExitStack() as first:
        first.enter_context(block())
        of_first = contextvars.copy_context()
        assert heartbeat(of_first, 20) is True
        concoord_local.advance(20)
        with pytest.raises(GrantLost):
            heartbeat(of_first, 1)
        with pytest.raises(GrantLost):
            first.close()
    with block():
        with pytest.raises(GrantLost):
            heartbeat(of_first, 1)
        assert heartbeat(contextvars.copy_context(), 60) is True
        concoord_local.advance(59)


def test_a_task_of_a_block_means_what_it_has_acquired_itself(concoord_local: LocalEnsemble) -> None:
    async def child() -> None:
        await permits.acquire.aio(ttl=10, name="own")
        await permits.extend.aio(1)
        async with permits.holding(ttl=10, name="inner"):
            await asyncio.to_thread(permits.extend, 5)
            concoord_local.advance(4)
            assert [each.name for each in permits.inspect().holders] == ["outer", "inner"]

    permits = concoord.Semaphore.remote(3)
    with permits.holding(ttl=10, name="outer"):
        asyncio.run(child())
        concoord_local.advance(5)


def test_a_caller_with_several_permits_must_name_one(thread: Callable[..., Any]) -> None:
    permits = concoord.Semaphore.remote(4)
    for name in ("twice", "twice", "once"):
        permits.acquire(name=name, ttl=10)
    with pytest.raises(RuntimeError, match=REMEDY):
        permits.extend(10)
    for n, name, told in ((1, "twice", "2 unreleased"), (2, "once", "has 1"), (1, "never", "too late")):
        with pytest.raises(RuntimeError, match=told):
            thread(permits.release, n, name=name)
    thread(permits.release, name="once")
    assert [each.name for each in permits.inspect().holders] == ["twice", "twice"]


# Blocks.


def test_the_end_of_a_block_releases_its_own_permit() -> None:
    permits = concoord.Semaphore.remote(2)
    permits.acquire(ttl=1, name="outer")
    for ttl in (60, None):
        with permits.holding(ttl=ttl):
            lost = permits.lost.remote()
        assert (ray.get(lost, timeout=WAIT_S), [each.name for each in permits.inspect().holders]) == (False, ["outer"])


def test_a_block_leaves_the_other_primitives_of_a_users_class_alone() -> None:
    with (printer := Printer.remote()):
        assert [printer.signal(), printer.signal()] == [1, 2]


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


def test_a_block_ends_for_its_thread_with_its_ray_task() -> None:
    block = contextvars.Context().run(current_grant.BlockContext, Printer, (), "3@task")
    assert [block.is_left_by(caller) for caller in ("3@task", "2@task", "3@next task")] == [False, False, True]


def test_only_open_blocks_pile_up_in_a_chain_of_tasks() -> None:
    context, lasting = contextvars.Context(), current_grant.BlockContext(Printer, (), "1")
    context.run(lasting.enter)
    for _ in range(2 * current_grant._MAX_ENDED_BLOCKS):
        block = current_grant.BlockContext(Printer, (), "1")
        context.run(block.enter)
        block.leave()
    blocks = context[current_grant._blocks]
    assert (blocks[0], len(blocks)) == (lasting, current_grant._MAX_ENDED_BLOCKS + 2)


@ray.remote
def give_back(grant: Any) -> None:
    grant.release()


class GrantUser:
    def call(self, grant: Any, method: str) -> None:
        getattr(grant, method)()

    async def release(self, grant: Any) -> None:
        await grant.release.aio()

    async def enter(self, grant: Any) -> None:
        async with grant:
            pass

    async def pass_on(self, grant: Any) -> None:
        await give_back.remote(grant)


def test_a_method_is_told_to_pass_a_grant_on_to_a_task() -> None:
    user: Any = concoord.replicated(GrantUser).remote()
    lock = concoord.Lock.remote()
    grant = lock.holding(detach=True)
    grant.acquire()
    for use in (
        partial(user.call, grant, "release"),
        partial(user.release, grant),
        partial(user.call, lock.holding(), "acquire"),
        partial(user.enter, lock.holding()),
    ):
        with pytest.raises(TypeError, match=r"cannot use it.*@ray\.remote"):
            use()
    assert lock.locked()
    user.pass_on(grant)
    assert not lock.locked()
