"""Primitives as attributes of users' classes: the signatures of ``threading``, and ConCoord's ``_concoord_command``."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from threading import BrokenBarrierError
from typing import Any

import pytest

from concoord_ray.runtime.methods import acquires, blocking
from concoord_ray.threadingobject import (
    DBarrier,
    DCondition,
    DCountDownLatch,
    DEvent,
    DLock,
    DMultiLock,
    DQueue,
    DSemaphore,
)
from tests.executor.state_machine.log import Log, creation, error
from tests.objects.calls import Story


class SignalActor:
    """Ray's, ported as the refusal of its ``asyncio.Event`` advises."""

    def __init__(self) -> None:
        self.ready_event = DEvent()

    def send(self, clear: bool = False) -> None:
        self.ready_event.set()
        if clear:
            self.ready_event.clear()

    @blocking
    async def wait(self, should_wait: bool = True) -> Any:
        return self.ready_event.wait() if should_wait else None


def test_a_signal_that_is_cleared_at_once_wakes_those_that_wait() -> None:
    story = Story(SignalActor)
    story.waits("a", "wait")
    story.waits("b", "wait")
    assert story.wakes("c", "send", clear=True) == {"a": True, "b": True}
    story.waits("a", "wait")


class Pool:
    """Keeps its permits in a primitive, as the documentation of ``@acquires`` advises."""

    def __init__(self) -> None:
        self.permits = DSemaphore(1)

    @acquires
    def borrow(self) -> Any:
        return self.permits.acquire()


def test_the_permit_of_a_holder_that_has_ended_comes_back() -> None:
    story = Story(Pool)
    story.call("a", "borrow")
    story.waits("b", "borrow")
    assert story.ends("a") == {"b": True}


class Parts:
    """Runs a function of itself and of ``_concoord_command`` as a method."""

    def __init__(self) -> None:
        self.semaphore, self.latch, self.event = DSemaphore(0), DCountDownLatch(5), DEvent()
        self.lock, self.queue, self.barrier = DLock(), DQueue(), DBarrier(2)
        self.condition, self.both = DCondition(self.lock), DMultiLock([self.lock, DLock()])

    def run(self, function: Callable[[Any, Any], Any], _concoord_command: Any) -> Any:
        return function(self, _concoord_command)

    def wait(self) -> bool:
        """It has neither ``_concoord_command`` nor ``@blocking``."""
        return self.event.wait(1.0)


@pytest.mark.parametrize(
    "release",
    [
        lambda it, _: it.semaphore.release(3),
        lambda it, command: it.semaphore.release(command, 3),
        lambda it, command: it.semaphore.release(command, n=3),
        lambda it, command: it.semaphore.release(3, _concoord_command=command),
    ],
    ids=["threading", "command first", "n by keyword", "command by keyword"],
)
def test_a_release_of_three_adds_three_permits(release: Callable[[Any, Any], Any]) -> None:
    story = Story(Parts)
    story.call("a", "run", release)
    assert story.call("a", "run", lambda it, _: repr(it.semaphore)) == "<DSemaphore count=3>"


def test_counting_down_by_three_lowers_the_count_by_three() -> None:
    assert Story(Parts).call("a", "run", lambda it, _: (it.latch.count_down(3), it.latch.count)) == (2, 2)


def test_a_wait_with_a_positional_timeout_returns_false_after_it() -> None:
    story = Story(Parts)
    story.waits("a", "wait")
    assert [story.passes(0.9), story.passes(0.2)] == [{}, {"a": False}]


def test_the_command_may_follow_other_arguments() -> None:
    story = Story(Parts)
    story.call("a", "run", lambda it, command: it.queue.put("job", command))
    assert story.call("a", "run", lambda it, command: (it.queue.qsize(), it.queue.get(command))) == (1, "job")


def test_several_locks_take_the_command_too() -> None:
    story = Story(Parts)
    assert story.call("a", "run", lambda it, command: it.lock.acquire(command)) is True
    assert story.call("b", "run", lambda it, command: it.both.acquire(command, False)) is False
    story.waits("b", "run", lambda it, command: it.both.acquire(command))


@pytest.mark.parametrize(
    "take",
    [lambda it, _: it.lock.acquire(None), lambda it, _: it.semaphore.acquire(None), lambda it, _: it.queue.get(None)],
    ids=["lock", "semaphore", "queue"],
)
def test_a_command_that_is_none_does_not_make_a_call_non_blocking(take: Callable[[Any, Any], Any]) -> None:
    assert "leave it out" in str(Story(Parts).fails("a", "run", take))


def test_a_condition_waits_with_a_lock_that_was_acquired_directly() -> None:
    story = Story(Parts)
    story.call("a", "run", lambda it, _: it.lock.acquire())
    story.waits("a", "run", lambda it, _: it.condition.wait(1.0))
    story.call("b", "run", lambda it, _: it.lock.acquire())
    assert story.passes(2) == {}
    assert story.wakes("b", "run", lambda it, _: it.lock.release()) == {"a": False}


def test_a_barrier_has_the_attributes_of_threadings() -> None:
    seen = Story(Parts).call("a", "run", lambda it, _: (it.barrier.parties, it.barrier.n_waiting, it.barrier.broken))
    assert seen == (2, 0, False)


class LoggedLock(DLock):
    """A subclass in ConCoord's style."""

    def __init__(self) -> None:
        super().__init__()
        self.queue: list[int] = []

    def acquire(self, _concoord_command: Any) -> bool:
        self.queue.append(_concoord_command.seq)
        return super().acquire(_concoord_command)

    def describe(self) -> str:
        return f"{self!r} after {len(self.queue)}"


def test_a_subclass_gets_the_command_and_shows_its_own_name() -> None:
    story = Story(LoggedLock)
    assert story.call("a", "acquire") is True
    story.waits("b", "acquire")
    assert story.wakes("a", "release") == {"b": True}
    assert story.call("a", "describe") == "<LoggedLock locked> after 2"


class Producer:
    def __init__(self) -> None:
        self.output: Any = DQueue()

    def has_output(self) -> bool:
        return bool(self.output)


def test_an_empty_queue_is_true_in_a_method_as_its_handle_is() -> None:
    assert Story(Producer).call("a", "has_output") is True


class BarrierWithoutAbort(DBarrier):
    """Does not let its callers break it."""

    def abort(self) -> None:
        raise PermissionError


def test_a_timeout_breaks_a_barrier_without_calling_the_abort_of_a_subclass() -> None:
    story = Story(BarrierWithoutAbort, 2)
    assert story.does("a", "wait", 1.0) == {}
    assert story.waits_for(2.0) == {"a": BrokenBarrierError}
    assert story.read("broken") is True


@pytest.mark.parametrize("is_hashable", [False, True])
def test_a_subclass_that_compares_by_value_is_refused(is_hashable: bool) -> None:
    """Otherwise a session would lose track of such a lock, and its end would not release it."""

    @dataclass(unsafe_hash=is_hashable)
    class Labelled(DLock):
        label: str

        def __post_init__(self) -> None:
            DLock.__init__(self)

    with pytest.raises(TypeError, match=r"Labelled cannot have its own __eq__.*eq=False"):
        raise error(Log().open().ask(creation(Labelled, "a")))
