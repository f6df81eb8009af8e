"""Queues: as in ``queue``, also when calls are cancelled."""

from __future__ import annotations

import asyncio
import queue
import random
from dataclasses import dataclass, field
from fractions import Fraction

import pytest

from concoord_ray.errors import ShutDown
from concoord_ray.objects import LifoQueue, PriorityQueue, Queue, sorted_blocks
from concoord_ray.runtime.methods import blocking, method_flags, readonly
from concoord_ray.runtime.pickling.values.opaque_values import make_opaque
from concoord_ray.threadingobject import DQueue
from tests.objects.calls import Story

KINDS = (Queue, LifoQueue, PriorityQueue)


@pytest.mark.parametrize("cls", KINDS)
def test_queues_have_every_method_of_pythons(cls: type) -> None:
    theirs = {name for name, value in vars(queue.Queue).items() if not name.startswith("_") and callable(value)}
    assert theirs <= method_flags(cls).keys()


@pytest.mark.parametrize("cls", KINDS)
def test_queues_return_items_in_the_order_of_pythons(cls: type) -> None:
    rng, story = random.Random(1), Story(cls)
    theirs: queue.Queue[int] = getattr(queue, cls.__name__)()
    for _ in range(200):
        if rng.random() < 0.6 or theirs.empty():
            item = rng.randrange(1000)
            theirs.put(item)
            story.does("p", "put", item)
        else:
            assert story.does("g", "get") == {"g": theirs.get()}
    assert story.read("qsize") == theirs.qsize()


def test_get_waits_for_an_item_and_put_for_room() -> None:
    story = Story(Queue, 1)
    assert story.does("g", "get") == {}
    assert story.does("p", "put", "a") == {"p": None, "g": "a"}
    story.does("p", "put", "b")
    assert story.read("full") is True
    assert story.does("q", "put", None) == {}
    assert story.does("g", "get") == {"g": "b", "q": None}
    assert story.does("g", "get") == {"g": None}


def test_calls_that_do_not_wait_raise_empty_and_full() -> None:
    story = Story(Queue, 1)
    assert story.does("g", "get_nowait") == {"g": queue.Empty}
    assert story.does("g", "get", timeout=1) == {}
    assert story.waits_for(2) == {"g": queue.Empty}
    story.does("p", "put_nowait", "a")
    assert story.does("p", "put_nowait", "b") == {"p": queue.Full}
    story.does("p", "put", "b", timeout=1)
    assert story.waits_for(2) == {"p": queue.Full}
    assert story.does("p", "put", "b", timeout=-1) == {"p": ValueError}
    assert story.read("qsize") == 1


# Priorities.


def test_a_priority_queue_returns_equal_items_in_the_order_of_their_puts() -> None:
    story = Story(PriorityQueue)
    for item in ((1.0, "b"), (1, "a"), (0, "c"), (1, "b")):
        story.does("p", "put", item)
    assert [story.does("g", "get")["g"] for _ in range(4)] == [(0, "c"), (1, "a"), (1.0, "b"), (1, "b")]


def test_a_priority_queue_remembers_that_it_has_opaque_values_and_orders_them_as_python_does() -> None:
    story, half = Story(PriorityQueue), Fraction(1, 2)
    for item in ((1, make_opaque(half), 0), (1, 0), (1, 1), (1, make_opaque(half))):
        story.call("p", "put", item)
    assert story.call("g", "get_many", 4) == [(1, 0), (1, half), (1, half, 0), (1, 1)]


def test_putting_an_item_that_cannot_be_compared_raises_in_its_put() -> None:
    story = Story(PriorityQueue, 3)
    story.does("p", "put", (1, {"a": 1}))
    assert story.does("p", "put", (1, {"b": 1})) == {"p": TypeError}
    assert story.does("p", "put_many", [(2, {"a": 1}), (2, {"b": 1})]) == {"p": TypeError}
    assert story.read("qsize") == 1
    story.does("p", "put_many", [(3, {"a": 1}), (4, {})])
    assert story.does("late", "put", (3, {"b": 1})) == {}
    assert story.does("g", "get") == {"g": (1, {"a": 1}), "late": TypeError}
    assert story.read("qsize") == 2


def test_a_returned_item_that_cannot_be_compared_any_more_comes_first() -> None:
    story = Story(PriorityQueue)
    story.does("p", "put", (1, {"taken": 1}))
    story.does("g", "get")
    story.does("p", "put", (1, {"later": 1}))
    story.cancel("g")
    assert [story.does("h", "get")["h"] for _ in range(2)] == [(1, {"taken": 1}), (1, {"later": 1})]


@pytest.mark.parametrize("seed", range(5))
def test_a_priority_queue_of_many_blocks_keeps_its_order_when_calls_are_cancelled(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sorted_blocks, "_HALF_BLOCK", 2)
    rng, story = random.Random(seed), Story(PriorityQueue)
    expected: list[Task] = []
    for step in range(60):
        tasks = [Task(rng.randrange(8), f"{step}.{index}") for index in range(rng.randint(1, 6))]
        story.does("p", "put_many", tasks)
        if rng.random() < 0.3:
            story.cancel("p")
        else:
            expected = sorted(expected + tasks)  # The sort is stable.
        if expected:
            taken = story.does("g", "get_many", 2)["g"]
            assert [task.name for task in taken] == [task.name for task in expected[:2]]
            if rng.random() < 0.5:
                story.cancel("g")
            else:
                del expected[:2]
    assert [task.name for task in story.call("g", "get_many", 1000)] == [task.name for task in expected]


@dataclass(order=True)
class Task:
    priority: int
    name: str = field(compare=False)


class Moody:
    """Can be compared so many times."""

    def __init__(self, patience: int) -> None:
        self.patience = patience

    def __lt__(self, other: Moody) -> bool:
        self.patience -= 1
        if self.patience < 0:
            raise RuntimeError("enough")
        return False


@pytest.mark.parametrize("patience", range(6))
def test_a_cancelled_call_is_undone_even_if_comparing_items_raises(patience: int) -> None:
    story = Story(PriorityQueue)
    told = story.does("p", "put_many", [Moody(patience), Moody(patience), Moody(patience)])["p"]
    assert told in (None, RuntimeError)
    story.does("g", "get_many", 2, block=False)
    story.cancel("g")
    assert story.read("qsize") == (3 if told is None else 0)
    story.cancel("p")
    assert story.read("qsize") == 0


# Several at once.


def test_put_many_and_get_many_move_several_items_at_once() -> None:
    story = Story(Queue, 4)
    assert story.does("p", "put_many", iter("abc")) == {"p": None}
    assert story.does("p", "put_many", "de") == {}
    assert story.does("q", "put", "f") == {}, "it overtook one that came first"
    assert story.does("g", "get_many", 2) == {"g": ["a", "b"], "p": None, "q": None}
    assert story.does("g", "get_many", 100) == {"g": ["c", "d", "e", "f"]}
    assert story.does("g", "get_many", 5) == {}
    assert story.does("p", "put_many", "xy") == {"p": None, "g": ["x", "y"]}
    assert story.does("p", "put_many", "12345") == {"p": ValueError}
    assert story.does("p", "put_many", "") == {"p": None}
    assert story.does("g", "get_many", 0) == {"g": ValueError}


@pytest.mark.parametrize("how", ["timeout", "cancel", "end"])
def test_puts_behind_a_large_put_that_gives_up_are_served(how: str) -> None:
    story = Story(Queue, 2)
    story.does("p", "put", "a")
    assert story.does("big", "put_many", "bc", timeout=1) == {}
    assert story.does("small", "put", "d") == {}
    if how == "timeout":
        assert story.waits_for(2) == {"big": queue.Full, "small": None}
    else:
        assert (story.cancel("big") if how == "cancel" else story.end("big")) == {"small": None}


# Cancelled calls.


@pytest.mark.parametrize("waits", [False, True])
def test_cancelling_a_put_removes_its_item_from_the_queue(waits: bool) -> None:
    story = Story(Queue, 2)
    story.does("p", "put", "a")
    if waits:
        story.does("p", "put", "b")
        assert story.does("q", "put", "mine") == {}
        assert story.does("g", "get") == {"g": "a", "q": None}
    else:
        assert story.does("q", "put", "mine") == {"q": None}
    assert story.does("next", "put", "c") == {}
    assert story.cancel("q") == {"next": None}
    assert story.does("g", "get_many", 9) == {"g": ["b" if waits else "a", "c"]}


@pytest.mark.parametrize("is_get_cancelled", [False, True])
def test_cancelling_a_put_whose_item_was_taken_matters_only_if_the_get_is_cancelled(is_get_cancelled: bool) -> None:
    story = Story(Queue)
    story.does("a", "get")
    story.does("g", "get")
    story.does("p", "put", "item")
    assert (story.cancel("a"), story.cancel("p"), story.does("j", "join")) == ({"g": "item"}, {}, {})
    assert "j" in (story.cancel("g") if is_get_cancelled else story.does("g", "task_done"))
    assert story.read("empty") is True


def test_returned_items_get_their_old_places_in_any_order_of_cancels() -> None:
    for first, second in (("g", "h"), ("h", "g")):
        story = Story(Queue)
        story.does("p", "put_many", "abcd")
        assert story.does("g", "get_many", 2) == {"g": ["a", "b"]}
        assert story.does("h", "get") == {"h": "c"}
        story.cancel(first)
        story.cancel(second)
        assert story.does("x", "get_many", 9) == {"x": ["a", "b", "c", "d"]}


def test_a_cancelled_waiting_put_adds_nothing_and_a_dead_get_takes_nothing() -> None:
    story = Story(Queue, 1)
    story.does("p", "put", "a")
    story.does("q", "put", "b")
    assert story.cancel("q") == {}
    assert story.does("g", "get") == {"g": "a"}
    assert story.read("empty") is True
    story.does("dead", "get")
    story.end("dead")
    assert story.does("p", "put", "c") == {"p": None}
    assert (story.call("taker", "get"), story.read("inspect").holders) == ("c", ())
    assert (story.end("taker"), story.read("empty")) == ({}, True), "an item is gone when its taker ends"


class Jobs:
    """Counts what it puts into its queue."""

    def __init__(self) -> None:
        self._queue = DQueue()
        self._count = 0

    def submit(self, job: str) -> None:
        self._queue.put(job)
        self._count += 1

    async def submit_async(self, job: str) -> None:
        await asyncio.gather()
        self.submit(job)

    @blocking
    def submit_and_wait(self, job: str) -> None:
        return self._queue.put(job)

    @readonly
    def counts(self) -> tuple[int, int]:
        return self._count, self._queue.qsize()


def test_cancelling_a_method_that_also_changes_other_state_undoes_nothing() -> None:
    story = Story(Jobs)
    for count, method in enumerate(("submit", "submit_async"), 1):
        story.does("a", method, "job")
        story.cancel("a")
        assert story.read("counts") == (count, count)
    story.does("a", "submit_and_wait", "job")
    story.cancel("a")
    assert story.read("counts") == (2, 2)


# Tasks.


def test_join_waits_until_every_item_is_done() -> None:
    story = Story(Queue)
    assert story.does("j", "join") == {"j": None}
    story.does("p", "put_many", "ab")
    assert story.does("j", "join") == {}
    story.does("g", "get_many", 2)
    assert story.does("g", "task_done") == {"g": None}
    assert story.does("g", "task_done", 2) == {"g": ValueError}
    assert story.does("g", "task_done") == {"g": None, "j": None}
    assert story.does("g", "task_done") == {"g": ValueError}


# The end.


def test_a_shut_down_queue_returns_what_is_left_and_accepts_no_put() -> None:
    story = Story(Queue, 1)
    story.does("p", "put", "a")
    assert story.does("q", "put", "b") == {}
    assert story.does("x", "shutdown") == {"x": None, "q": ShutDown}
    assert story.does("p", "put", "c") == {"p": ShutDown}
    assert story.does("g", "get") == {"g": "a"}
    assert story.does("g", "get") == {"g": ShutDown}
    assert "has no more items" in str(story.fails("g", "get_nowait"))
    assert "accepts no more items" in str(story.fails("p", "put_nowait", "c"))


def test_shutdown_ends_waiting_gets_and_immediate_shutdown_drops_items() -> None:
    story = Story(Queue)
    story.does("g", "get")
    assert story.does("x", "shutdown") == {"x": None, "g": ShutDown}
    story = Story(Queue)
    story.does("p", "put_many", "abc")
    story.does("j", "join")
    story.does("g", "get")
    assert story.does("x", "shutdown", immediate=True) == {"x": None}
    assert story.does("h", "get") == {"h": ShutDown}
    assert story.does("g", "task_done") == {"g": None, "j": None}


@pytest.mark.skipif(not hasattr(queue, "ShutDown"), reason="queue.ShutDown is new in Python 3.13")
def test_shutdown_is_the_exception_of_pythons_queue() -> None:
    assert ShutDown is getattr(queue, "ShutDown")  # noqa: B009


def test_the_item_of_a_cancelled_get_is_dropped_after_an_immediate_shutdown() -> None:
    story = Story(Queue)
    story.does("p", "put", "a")
    story.does("g", "get")
    story.does("j", "join")
    story.does("x", "shutdown", immediate=True)
    assert story.cancel("g") == {"j": None}
    assert story.read("empty") is True
