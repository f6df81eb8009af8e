"""Laws of all primitives: arguments as in ``threading``, no copies, and a cost that does not grow with the waiters."""

from __future__ import annotations

import copy
import gc
import inspect
import pickle
import sys
import threading
from collections.abc import Callable
from typing import Any

import pytest

from concoord_ray import objects, threadingobject
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.objects import Lock, Queue, RateLimiter, Semaphore, WorkQueue
from concoord_ray.objects.arguments import lock_timeout_s, semaphore_timeout_s
from concoord_ray.protocol import callers
from concoord_ray.protocol.batches import Batch
from concoord_ray.protocol.commands import Cancel, CloseSession, Entry, encode_message
from concoord_ray.runtime import stack_and_memory_limits
from concoord_ray.runtime.methods import blocking, readonly
from concoord_ray.threadingobject import DLock, DMultiLock
from tests.executor.state_machine.log import Client, Log, calling, error, result
from tests.executor.state_machine.restored import RestoredLog
from tests.objects.calls import Story, outcome

#: Every primitive that the package has. A new one is subject to these laws at once.
PRIMITIVES: list[type] = [getattr(threadingobject, name) for name in threadingobject.__all__ if name != "DMap"]


def needed_by(cls: type) -> list[Any]:
    """Return the arguments without which a primitive cannot be made. Numbers are so high that no test reaches them."""
    parameters = inspect.signature(cls).parameters.values()  # On Python 3.10 they may be those of ``__new__``.
    needed = (each for each in parameters if each.default is each.empty and each.kind < each.VAR_POSITIONAL)
    return [[DLock()] if cls is DMultiLock else 1 << 20 for _ in needed]


# Arguments that ``threading`` refuses are refused with the same error.


def error_of(code: Any) -> Any:
    """The type of the error that a call raises, None if it raises none."""
    try:
        code()
    except Exception as error:
        return type(error)
    return None


ARGUMENTS: list[tuple[Any, ...]] = [
    (),
    (True,),
    (False,),
    (True, 0),
    (True, 0.01),
    (True, -1),
    (True, -1.0),
    (True, -0.5),
    (True, -2),
    (False, -1),
    (False, 0),
    (False, 1),
    (True, "1"),
    (True, 1e100),
    (True, float("inf")),
]


@pytest.mark.parametrize("arguments", ARGUMENTS, ids=repr)
def test_a_lock_accepts_the_same_arguments_as_threadings(arguments: tuple[Any, ...]) -> None:
    ours = error_of(lambda: lock_timeout_s(**by_name(arguments, -1)))
    assert ours is error_of(lambda: threading.Lock().acquire(*arguments))


@pytest.mark.parametrize("arguments", [*ARGUMENTS, (True, None), (False, None)], ids=repr)
def test_a_semaphore_accepts_the_same_arguments_as_threadings(arguments: tuple[Any, ...]) -> None:
    if arguments == (True, "1"):
        pytest.skip("threading.Semaphore looks at the timeout only when it has to wait")
    ours = error_of(lambda: semaphore_timeout_s(**by_name(arguments, None)))
    theirs = error_of(lambda: threading.Semaphore().acquire(*arguments))
    if arguments and arguments[-1] in (1e100, float("inf")):
        theirs = OverflowError  # As it is when threading.Semaphore has to wait.
    assert ours is theirs


#: The constructors and methods of all shipped classes whose first parameter is a count.
COUNTS = [
    (cls, name)
    for cls in objects.PLAIN.values()
    for name, method in inspect.getmembers(cls, inspect.isfunction)
    if name == "__init__" or not name.startswith("_")
    for first in list(inspect.signature(method).parameters.values())[1:2]
    if first.annotation == "int" and first.name not in ("token", "item_id")
]


@pytest.mark.parametrize(("cls", "method"), COUNTS)
def test_counts_must_be_integers(cls: type, method: str) -> None:
    if method == "__init__":
        assert error_of(lambda: cls(1.5)) is TypeError
    else:
        story = Story(cls, *needed_by(cls))
        if cls is objects.Condition:
            story.call("a", "acquire")
        assert story.does("a", method, 1.5) == {"a": TypeError}


def by_name(arguments: tuple[Any, ...], timeout: Any) -> dict[str, Any]:
    """Both arguments, the missing ones with their defaults."""
    defaults = (True, timeout)
    return dict(zip(("blocking", "timeout"), arguments + defaults[len(arguments) :], strict=True))


@pytest.mark.parametrize(
    ("arguments", "seconds"),
    [((True, -1), None), ((True, 0), 0), ((True, 2.5), 2.5), ((False, -1), 0)],
)
def test_the_timeout_of_a_lock_follows_from_its_arguments(arguments: tuple[bool, float], seconds: float | None) -> None:
    assert lock_timeout_s(**by_name(arguments, -1)) == seconds


@pytest.mark.parametrize(
    ("arguments", "seconds"),
    [((True, None), None), ((True, 0), 0), ((True, -3), 0), ((True, 2.5), 2.5), ((False, None), 0)],
)
def test_the_timeout_of_a_semaphore_follows_from_its_arguments(
    arguments: tuple[bool, float | None], seconds: float | None
) -> None:
    assert semaphore_timeout_s(**by_name(arguments, None)) == seconds


# Primitives cannot be copied, and a copy that is made all the same does no harm.


class Ledger:
    """Undoes what it did by putting back a copy of its attributes."""

    def __init__(self) -> None:
        self.lock = DLock()
        self.rows: list[int] = []

    def acquire(self, timeout: float = -1) -> bool:
        return self.lock.acquire(timeout=timeout)

    def release(self) -> None:
        self.lock.release()

    def is_held(self) -> bool:
        return self.lock.locked()

    def update(self, how: str) -> None:
        before = copy.deepcopy(self.__dict__) if how == "copy" else pickle.loads(pickle.dumps(self.__dict__))
        self.rows.append(1)
        self.__dict__ = before


@pytest.mark.parametrize("cls", PRIMITIVES)
@pytest.mark.parametrize("copied", [copy.copy, copy.deepcopy])
def test_a_primitive_refuses_to_be_copied(cls: type, copied: Callable[[Any], Any]) -> None:
    with pytest.raises(TypeError, match=r"cannot be copied: waiting calls and holders"):
        copied(cls(*needed_by(cls)))


def test_a_method_that_fails_to_copy_a_lock_has_changed_nothing() -> None:
    story = Story(Ledger)
    story.does("a", "acquire")
    assert story.does("b", "acquire") == {}
    assert "cannot be copied" in str(story.fails("a", "update", "copy"))
    assert story.does("a", "release") == {"a": None, "b": True}


def copied_while_waiting(log: Log, *timeouts: float) -> tuple[int, list[Client]]:
    """A ledger that was put back by pickle while the first process held its lock and the others waited for it."""
    holder = log.open()
    object_id = holder.create(Ledger)
    holder.call(object_id, "acquire")
    others = [log.open() for _ in timeouts]
    for client, timeout in zip(others, timeouts, strict=True):
        client.park(object_id, "acquire", timeout)
    holder.call(object_id, "update", "pickle")
    return object_id, [holder, *others]


@pytest.mark.parametrize("log_of", [Log, RestoredLog])
def test_a_pickled_copy_of_a_waiting_call_is_not_granted_the_lock(log_of: type[Log]) -> None:
    log = log_of()
    object_id, (holder, other) = copied_while_waiting(log, -1)
    if isinstance(log, RestoredLog):
        log.restore()
    assert [result(reply) for reply in holder.send(calling(object_id, "release"))] == [None]
    assert holder.call(object_id, "is_held") is False
    assert holder.call(object_id, "acquire") is True
    given_up = [reply for reply in other.send(Cancel(1)) if reply.seq == 1]
    assert [outcome(reply) for reply in given_up] == ["CallCancelled"]


@pytest.mark.parametrize("log_of", [Log, RestoredLog])
def test_replicas_survive_the_end_of_a_process_whose_waiting_call_was_copied(log_of: type[Log]) -> None:
    log = log_of()
    object_id, (holder, first, second) = copied_while_waiting(log, -1, -1)
    if isinstance(log, RestoredLog):
        log.restore()
    holder.send(calling(object_id, "release"))
    second.send(CloseSession())
    first.send(CloseSession())
    assert holder.call(object_id, "acquire") is True


@pytest.mark.parametrize("log_of", [Log, RestoredLog])
def test_replicas_survive_the_timeout_of_a_waiting_call_that_was_copied(log_of: type[Log]) -> None:
    log = log_of()
    object_id, (holder, _) = copied_while_waiting(log, 5)
    if isinstance(log, RestoredLog):
        log.restore()
    holder.send(calling(object_id, "release"))
    assert [result(reply) for reply in log.pass_time(10)] == [False]
    assert error(holder.ask(calling(object_id, "release"))).args == ("release unlocked lock",)


# The cost of an operation is counted in function calls, not by a clock.


def calls_of(executor: StateMachine, batch: bytes) -> int:
    """Count the executor's function calls for its next slot."""
    calls = 0

    def count(frame: Any, event: str, argument: Any) -> None:
        nonlocal calls
        calls += event in ("call", "c_call")

    stack_and_memory_limits._limit_after.cache_clear()  # Else the count would depend on what earlier calls have cached.
    callers._scope_of.cache_clear()
    gc.disable()  # Finalizers of earlier tests' garbage would count.
    sys.setprofile(count)
    try:
        executor.apply(executor.next_slot, batch)
    finally:
        sys.setprofile(None)
        gc.enable()
    return calls


#: For a primitive and its subclasses: the constructor's arguments, a call that prepares, a call that then waits, and
#: the call to measure. That wakes one waiter, or is one more waiter if they can only wake together or by time.
CASES: dict[type, tuple[tuple[Any, ...], ...]] = {
    objects.Lock: ((), ("acquire",), ("acquire",), ("release",)),
    objects.RWLock: ((), ("acquire_write",), ("acquire_write",), ("release_write",)),
    objects.Semaphore: ((), ("acquire",), ("acquire",), ("release",)),
    objects.Condition: ((), ("acquire",), ("acquire",), ("release",)),
    objects.Queue: ((), ("qsize",), ("get",), ("put", 1)),
    objects.PriorityQueue: ((1,), ("put", 1), ("put", 2), ("get",)),
    objects.WorkQueue: ((), ("stats",), ("receive",), ("put", 1)),
    objects.Event: ((), ("clear",), ("wait",), ("wait",)),
    objects.CountDownLatch: ((2,), ("count_down",), ("wait",), ("wait",)),
    objects.Barrier: ((1 << 20,), ("reset",), ("wait",), ("wait",)),
    objects.RateLimiter: ((1,), ("acquire",), ("acquire",), ("acquire",)),
}


@pytest.mark.parametrize("cls", [cls for cls in PRIMITIVES if cls in objects.PLAIN.values()])
def test_a_call_costs_no_more_with_a_thousand_waiters_than_with_ten(cls: type) -> None:
    known = [CASES[each] for each in cls.__mro__ if each in CASES]
    assert known, f"add {cls.__name__} to CASES"
    arguments, before, waiting, wakes = known[0]
    costs = []
    for waiters in (10, 1000):
        log = Log()
        holder, other = log.open(), log.open()
        object_id = holder.create(cls, *arguments)
        holder.call(object_id, *before)
        entries = tuple(other.entry(calling(object_id, *waiting, owner=str(n))) for n in range(waiters))
        assert log.decide(*entries) == []
        executor = log.machines[0]
        wake = Entry(holder.session, holder.seq + 1, (), encode_message(calling(object_id, *wakes)))
        costs.append(calls_of(executor, encode_message(Batch(log.time_ns, log.time_ns, (wake,)))))
    assert 10 < costs[1] <= costs[0] < 400


class Reader:
    def __init__(self, cls: type, *args: Any) -> None:
        self.other = cls(*args)

    @blocking
    def change(self, method: str, *args: Any) -> Any:
        return getattr(self.other, method)(*args)

    @readonly
    def call(self, method: str, *args: Any) -> Any:
        return getattr(self.other, method)(*args)


@pytest.mark.parametrize(
    ("made", "first", "changes"),
    [
        ((Lock,), ("acquire",), [("release",), ("force_release",)]),
        ((Semaphore, 2), ("acquire",), [("acquire",), ("release",), ("resize", 3)]),
        ((RateLimiter, 1), ("acquire",), [("acquire",), ("refund", 1), ("charge", 1), ("pause", 1), ("set_rate", 2)]),
        ((Queue,), ("put", 1), [("put", 2), ("get",), ("task_done",), ("shutdown",)]),
        ((WorkQueue,), ("put", 1), [("put", 2), ("receive",), ("purge",), ("shutdown",)]),
    ],
)
def test_a_readonly_method_cannot_change_a_primitive(made: Any, first: Any, changes: Any) -> None:
    story = Story(Reader, *made)
    story.call("a", "change", *first)
    reader = story.object_id
    before = bytes(story.log.machines[0].snapshot())
    for change in changes:
        assert "a @readonly method cannot" in str(error(story.session("a").read(reader, "call", *change))), change
    assert bytes(story.log.machines[0].snapshot()) == before
