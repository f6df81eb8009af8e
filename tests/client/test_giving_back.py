"""Locks are released though the caller is interrupted, cancelled or timed out, or there is no leader."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import gc
import itertools
import logging
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from functools import partial
from types import FrameType
from typing import Any

import pytest

from concoord_ray.client.context_managers import ContextManager
from concoord_ray.errors import OutcomeUnknown, SessionExpired
from concoord_ray.objects import Condition, Lock, RLock, Semaphore
from concoord_ray.on_ray.caller.handle import Handle
from tests.integration.waiting import until
from tests.support.local import PATIENCE_S, LocalEnsemble, local_ensemble

LATE = "Do not repeat it"
ON_DIRECT_PATHS: tuple[Callable[[Any], Any], ...] = (lambda method: method(), lambda method: asyncio.run(method.aio()))


@pytest.fixture
def ensemble(monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalEnsemble]:
    with local_ensemble(monkeypatch) as made:
        yield made


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalEnsemble]:
    """An ensemble whose client soon gives up without a leader, but also on a release that a busy machine delays."""
    with local_ensemble(monkeypatch, quorum_timeout_s=0.2, cancel_timeout_s=0.2) as made:
        yield made


def is_held(thing: Handle[Any]) -> bool:
    return bool(thing.inspect().holders)


# Interrupts.


class Interrupt:
    """Raises KeyboardInterrupt in the n-th step of this thread through the package and this file, as Ctrl-C may."""

    def __init__(self, step: int) -> None:
        self._left = step
        #: The line where it was raised; None if there were not so many steps.
        self.place: str | None = None

    def __enter__(self) -> Interrupt:
        sys.settrace(self._call)
        return self

    def __exit__(self, *_: object) -> None:
        sys.settrace(None)

    def _call(self, frame: FrameType, event: str, _: object) -> Any:
        path = frame.f_code.co_filename
        if "/concoord_ray/" not in path and (path != __file__ or frame.f_code is Interrupt.__exit__.__code__):
            return None
        frame.f_trace, frame.f_trace_opcodes = self._step, True  # Newer Pythons need them in this order.
        return self._step(frame, event, None)

    def _step(self, frame: FrameType, event: str, _: object) -> Any:
        # If a tracer raises as a coroutine resumes, Python 3.10 skips the coroutine's handlers. No signal can do that.
        skips_handlers = sys.version_info < (3, 11) and event == "call" and frame.f_lasti >= 0
        if event in ("call", "opcode") and not skips_handlers:
            self._left -= 1
            if self._left == 0:
                self.place = f"{frame.f_code.co_name} {event}"
                raise KeyboardInterrupt
        return self._step


def find_leaks(
    ensemble: LocalEnsemble, thing: Handle[Any], use: Callable[[], None], later: Callable[[], object] = lambda: None
) -> list[str]:
    """Return the lines where an interrupt of ``use`` leaves ``thing`` held for ever, even after a call of ``later``."""
    places: list[str] = []
    for step in itertools.count(1):
        interrupt = Interrupt(step)
        with contextlib.suppress(KeyboardInterrupt), interrupt:
            contextvars.Context().run(use)  # The blocks of earlier tests would add steps.
        ensemble.settle()
        if is_held(thing):
            later()
            ensemble.settle()
        if is_held(thing):
            places.append(interrupt.place or "not interrupted")
            thing.release()
        if interrupt.place is None:
            assert step > 500
            assert not is_held(thing)
            return places
    raise AssertionError("it counts for ever")


@pytest.mark.parametrize("cls", [Lock, Semaphore, RLock, Condition])
def test_an_interrupted_with_block_releases_its_lock(ensemble: LocalEnsemble, cls: type) -> None:
    thing = ensemble.make(cls)

    def use() -> None:
        with thing:
            pass

    assert find_leaks(ensemble, thing, use) == []
    if cls is Semaphore:
        assert "count=1" in thing.describe()


def test_an_interrupted_exit_stack_releases_its_lock(ensemble: LocalEnsemble) -> None:
    """At the latest when the stack is collected: it is in a cycle with its own traceback."""
    lock = ensemble.make(Lock)

    def use() -> None:
        with contextlib.ExitStack() as stack:
            stack.enter_context(lock)

    assert find_leaks(ensemble, lock, use, gc.collect) == []


# An interrupt may come between the making of a coroutine and its await.
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited", "ignore::pytest.PytestUnraisableExceptionWarning")
def test_an_interrupted_async_with_block_releases_its_lock(ensemble: LocalEnsemble) -> None:
    lock = ensemble.make(Lock)

    async def hold() -> None:
        async with lock:
            pass

    assert find_leaks(ensemble, lock, lambda: asyncio.run(hold())) == []


def test_a_release_that_has_begun_is_made_in_spite_of_an_interrupt(ensemble: LocalEnsemble) -> None:
    """An interrupt between the end of ``acquire`` and the ``try`` leaves the lock held, as in ``threading``."""
    lock = ensemble.make(Lock)

    def release() -> None:
        lock.release()

    lock.release  # noqa: B018
    places = []
    for step in itertools.count(1):
        lock.acquire()
        interrupt = Interrupt(step)
        with contextlib.suppress(KeyboardInterrupt), interrupt:
            release()
        ensemble.settle()
        if is_held(lock):
            places.append(interrupt.place)
            lock.release()
        if interrupt.place is None:
            break
    # An interrupt before the first line of ``release`` prevents it.
    assert len(places) < 12
    assert set(places) == {"release call", "release opcode", "__call__ call", "__call__ opcode"}


def test_a_with_block_that_a_slow_signal_handler_interrupts_releases_its_lock(
    ensemble: LocalEnsemble, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Meanwhile the client says that its process has the lock, so that to cancel the call would not release it."""

    def interrupted(*arguments: Any) -> None:
        monkeypatch.setattr(ContextManager, "_finish_entry", entered)
        entered(*arguments)
        ensemble.settle()
        raise KeyboardInterrupt

    async def hold() -> None:
        async with lock:
            pass

    def hold_in_thread() -> None:
        with lock:
            pass

    lock, entered = ensemble.make(Lock), ContextManager._finish_entry
    for use in (hold_in_thread, lambda: asyncio.run(hold())):
        monkeypatch.setattr(ContextManager, "_finish_entry", interrupted)
        with pytest.raises(KeyboardInterrupt):
            use()
        ensemble.settle()
        assert not is_held(lock)


def test_one_exit_function_releases_each_entry_by_hand_once(ensemble: LocalEnsemble) -> None:
    semaphore = ensemble.make(Semaphore, 2)
    leave = semaphore.__exit__
    for _ in range(2):
        semaphore.__enter__()
        assert semaphore.value() == 1
        leave(None, None, None)
        assert semaphore.value() == 2
    with pytest.raises(RuntimeError, match="not entered"):
        leave(None, None, None)
    assert semaphore.value() == 2


# No leader.


def assert_comes_free(ensemble: LocalEnsemble, thing: Handle[Any]) -> None:
    """Check that the thing is free once there is a leader again."""
    ensemble.lead()
    until(lambda: not is_held(thing))


def test_a_release_without_a_leader_is_made_once_there_is_one(impatient: LocalEnsemble) -> None:
    lock = impatient.make(Lock)
    timed = [partial(path, lock.release.options(timeout=0.01)) for path in ON_DIRECT_PATHS]
    for release in (partial(lock.release), *timed):
        lock.acquire()
        impatient.lead(leads=False)
        with pytest.raises(OutcomeUnknown, match=f"{LATE}.*No leader was found"):
            release()
        assert_comes_free(impatient, lock)


def test_a_cancelled_release_is_made_once_there_is_a_leader(impatient: LocalEnsemble) -> None:
    async def cancelled() -> None:
        releasing = asyncio.create_task(lock.release.aio())
        await asyncio.sleep(0.01)
        releasing.cancel()
        with pytest.raises(asyncio.CancelledError):
            await releasing

    lock = impatient.make(Lock)
    lock.acquire()
    impatient.lead(leads=False)
    asyncio.run(cancelled())
    assert_comes_free(impatient, lock)


def test_leaving_a_with_block_without_a_leader_releases_later(
    impatient: LocalEnsemble, caplog: pytest.LogCaptureFixture
) -> None:
    async def hold() -> None:
        async with lock:
            impatient.lead(leads=False)

    lock = impatient.make(Lock)
    with lock:
        impatient.lead(leads=False)
    assert_comes_free(impatient, lock)
    asyncio.run(hold())
    assert_comes_free(impatient, lock)
    assert [LATE in record.getMessage() for record in caplog.records if record.levelno == logging.WARNING] == [True] * 2


def test_a_release_before_the_session_is_open_is_made_later(impatient: LocalEnsemble) -> None:
    """A semaphore can be a signal, from a process that has never acquired anything."""
    semaphore = impatient.make_elsewhere(Semaphore, 0)
    impatient.lead(leads=False)
    with pytest.raises(OutcomeUnknown, match=LATE):
        semaphore.release()
    impatient.lead()
    assert semaphore.acquire(timeout=PATIENCE_S)


# Errors.


def test_an_exception_leaves_a_with_block_though_its_release_fails(ensemble: LocalEnsemble) -> None:
    """A condition's wait that is cut short does not acquire the lock again, so there is nothing to release."""

    async def wait() -> None:
        async with condition:
            await condition.wait.aio()

    async def wait_for_a_moment() -> None:
        await asyncio.wait_for(wait(), 0.01)

    def interrupt_the_wait(thread: int) -> None:
        until(lambda: condition.inspect().waiting)
        signal.pthread_kill(thread, signal.SIGINT)

    condition = ensemble.make(Condition)
    with pytest.raises(asyncio.TimeoutError):
        asyncio.run(wait_for_a_moment())
    until(lambda: not condition.inspect().waiting and not is_held(condition))
    timer = threading.Timer(0.05, interrupt_the_wait, (threading.get_ident(),))
    timer.start()
    with pytest.raises(KeyboardInterrupt) as interrupted, condition:
        condition.wait()
    timer.join()
    assert "cannot release un-acquired lock" in "".join(vars(interrupted.value)["__notes__"])


def test_leaving_a_with_block_raises_the_error_of_its_release(ensemble: LocalEnsemble) -> None:
    lock = ensemble.make(Lock)
    with pytest.raises(RuntimeError, match="release"), lock:
        lock.force_release()


def test_a_with_block_does_not_release_after_its_session_is_lost(ensemble: LocalEnsemble) -> None:
    """The permit was released with the session, and the process may have acquired it again in the next one."""
    semaphore = ensemble.make(Semaphore, 1)

    def use() -> None:
        with semaphore:
            ensemble.expire()
            with pytest.raises(SessionExpired):
                semaphore.acquire()
            assert semaphore.acquire()

    with pytest.raises(SessionExpired, match="while it was in the block"):
        use()
    assert "count=0" in semaphore.describe()
