"""The end of a Ray task cancels only the calls that would make the task the holder of something (Rule R5)."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from concoord_ray.objects import (
    Barrier,
    Condition,
    Event,
    Lock,
    Queue,
    RateLimiter,
    RLock,
    RWLock,
    Semaphore,
    WorkQueue,
)
from concoord_ray.runtime.methods import blocking
from concoord_ray.threadingobject import DEvent, DLock
from tests.objects.calls import RestoredStory, Story

TASK = "worker:1@task"
STORIES = pytest.mark.parametrize("kind", [Story, RestoredStory])


class Gate:
    """A user's class whose methods wait in each way that there is."""

    def __init__(self) -> None:
        self.is_open = asyncio.Event()
        self.lock: Any = DLock()
        self.opened: Any = DEvent()

    def open(self) -> None:
        self.is_open.set()
        self.opened.set()

    async def walk(self) -> str:
        await self.is_open.wait()
        return "through"

    def lock_now(self, _concoord_command: Any) -> Any:
        return self.lock.acquire(_concoord_command)

    @blocking
    def lock_and_wait(self) -> Any:
        self.lock.acquire(blocking=False)
        return self.opened.wait()

    def locked(self) -> Any:
        return self.lock.locked()


@STORIES
def test_the_puts_of_an_ended_task_arrive_in_order(kind: type[Story]) -> None:
    story = kind(Queue, 1)
    for item in range(3):
        story.does(TASK, "put", item)
    assert story.end("worker", task="task") == {}
    story.does(TASK, "put", 3)  # It was sent late.
    assert [story.does("reader", "get")["reader"] for _ in range(4)] == [0, 1, 2, 3]


@STORIES
@pytest.mark.parametrize(
    ("cls", "args", "wait", "wake", "result"),
    [
        (Queue, (), "get", ("put", "item"), "item"),
        (Event, (), "wait", ("set",), True),
        (Barrier, (2,), "wait", ("wait",), 0),
        (Gate, (), "walk", ("open",), "through"),
    ],
)
def test_a_call_that_holds_nothing_outlives_its_task(
    kind: type[Story], cls: type, args: tuple[Any, ...], wait: str, wake: tuple[Any, ...], result: Any
) -> None:
    story = kind(cls, *args)
    assert story.does(TASK, wait) == {}
    assert story.end("worker", task="task") == {}
    assert story.does("other", *wake)[TASK] == result


def test_an_ended_task_still_gets_its_turn_from_a_rate_limiter() -> None:
    story = Story(RateLimiter, 1.0)
    story.does("other", "acquire")
    assert story.does(TASK, "acquire") == story.end("worker", task="task") == {}
    assert story.waits_for(2.0) == {TASK: True}


@STORIES
@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize(
    ("cls", "take", "wait"),
    [
        (Lock, "acquire", ("acquire",)),
        (Lock, "acquire", ("acquire_all", [])),
        (RLock, "acquire", ("acquire",)),
        (Semaphore, "acquire", ("acquire",)),
        (RWLock, "acquire_write", ("acquire_read",)),
        (Condition, "acquire", ("acquire",)),
        (Gate, "lock_now", ("lock_now",)),
    ],
)
def test_a_call_that_would_hold_something_is_cancelled_with_its_task(
    kind: type[Story], is_late: bool, cls: type, take: str, wait: tuple[Any, ...]
) -> None:
    story = kind(cls)
    story.does("holder", take)
    if is_late:
        story.end("worker", task="task")
    assert story.does(TASK, *wait) | story.end("worker", task="task") == {TASK: "CallCancelled"}


def test_a_receive_is_cancelled_with_its_task() -> None:
    story = Story(WorkQueue)
    story.does(TASK, "receive")
    assert story.end("worker", task="task") == {TASK: "CallCancelled"}


def test_the_wait_of_an_ended_task_takes_no_notification() -> None:
    story = Story(Condition)
    for who in (TASK, "second"):
        story.does(who, "acquire")
        story.does(who, "wait")
    assert story.end("worker", task="task") == {TASK: "CallCancelled"}
    story.does("third", "acquire")
    story.does("third", "notify")
    assert story.does("third", "release") == {"third": None, "second": True}


def test_a_call_goes_on_waiting_without_the_lock_that_it_took_for_its_task() -> None:
    story = Story(Gate)
    story.does(TASK, "lock_and_wait")
    assert story.end("worker", task="task") == {}
    assert story.does("other", "locked") == {"other": False}
    assert story.does("other", "open")[TASK] is True
