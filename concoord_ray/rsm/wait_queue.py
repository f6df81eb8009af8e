"""Wait queues inside the replicated state, and what is built on them: deadlines, primitives, guarded methods.

A blocked call is **parked**: it occupies no thread and no slot, only a place in a ``WaitQueue``. A later command (a
release, a notify, a timer, the end of a session) takes its waiter out and answers it. Primitives act on the state
machine around them only through ``Effects``.

Invariants:

- a parked waiter is in exactly one queue (or in each of ``SeveralQueues``), and its session lists it under its seq;
- whatever ends the waiting (wake, timeout, cancel, expiry, deletion) removes it from both at once, so that nothing is
  granted to a call that has gone;
- queues are in order of arrival in the log, so every replica wakes the same waiter.
"""

from __future__ import annotations

import heapq
import random
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from enum import Enum
from typing import Any, Final, NamedTuple, NoReturn, Protocol, TypeVar

from concoord_ray.errors import Overloaded
from concoord_ray.rsm.command import Call
from concoord_ray.rsm.context import CallContext, Owner, Scope, current, executing, is_out_of_memory

#: The heap is not cleaned while it has fewer timers than this.
_SLACK = 64


class _Timer(NamedTuple):
    deadline_ns: int
    order: int
    of: Waiter | Alarm

    @property
    def is_live(self) -> bool:
        return self.of.deadline_ns == self.deadline_ns


class Timers:
    """The deadlines of parked calls and alarms, in ensemble time.

    A timer is dead once the ``deadline_ns`` of its waiter or alarm has changed. Timers come due in the order of their
    deadlines, equal ones in the order in which they were set. Dead timers are removed when they come up, and all at
    once when the heap has doubled, which bounds memory by the live ones.
    """

    def __init__(self) -> None:
        self._heap: list[_Timer] = []
        self._order = 0
        #: Size of the heap at which dead timers are removed.
        self._limit = _SLACK

    def __len__(self) -> int:
        return len(self._heap)

    @property
    def n_set(self) -> int:
        """How many deadlines were set in this process."""
        return self._order

    def live(self) -> list[Waiter | Alarm]:
        """Return the waiters and alarms that have a deadline, in the order in which they come due."""
        return [timer.of for timer in sorted(self._heap) if timer.is_live]

    def reset(self, live: Iterable[Waiter | Alarm]) -> None:
        """Replace all timers by the deadlines of these."""
        self._heap = []
        for each in live:
            self.set(each)

    def set(self, of: Waiter | Alarm) -> None:
        """Add the deadline of a waiter or alarm, if it has one."""
        if of.deadline_ns is None:
            return
        self._order += 1
        heapq.heappush(self._heap, _Timer(of.deadline_ns, self._order, of))
        if len(self._heap) > self._limit:
            self._heap = [timer for timer in self._heap if timer.is_live]
            heapq.heapify(self._heap)
            self._limit = _SLACK + 2 * len(self._heap)

    def next_deadline_ns(self) -> int | None:
        """Return the earliest deadline, None if there is none."""
        while self._heap and not self._heap[0].is_live:
            heapq.heappop(self._heap)
        return self._heap[0].deadline_ns if self._heap else None

    def is_alarm_next(self) -> bool:
        """Return whether the earliest deadline is an alarm's."""
        return self.next_deadline_ns() is not None and type(self._heap[0].of) is Alarm

    def pop_due(self, now_ns: int) -> Waiter | Alarm | None:
        """Remove and return the waiter or alarm that is due first, None if none is. Its deadline is cleared."""
        deadline_ns = self.next_deadline_ns()
        if deadline_ns is None or deadline_ns > now_ns:
            return None
        due = heapq.heappop(self._heap).of
        due.deadline_ns = None
        return due


# Primitives, and the FIFO queue that their calls wait in.


class Parked(Enum):
    """The type of ``PARKED``, which a method returns when its call has to wait. The reply is sent on wake-up."""

    PARKED = "parked"


PARKED: Final = Parked.PARKED


class Held(NamedTuple):
    """One grant that was not given back yet."""

    owner: Owner
    since_ns: int
    #: The fencing token, if there is one.
    token: int | None = None
    #: Levels of an RLock, or permits of a semaphore.
    depth: int = 1


_P = TypeVar("_P", bound="Primitive")


class Primitive:
    """Base of everything that parks calls, or grants things that can be taken back.

    All methods run inside the executor, with a current ``CallContext``.

    It cannot be copied: calls wait in this very object, and sessions hold it. If a copy took its place, as in an
    attempt to undo what a method did, nobody would release what is held in it, and no waiter would wake.
    """

    #: The replicated object that created it, 0 if none did.
    object_id = 0

    def __new__(cls: type[_P], *_: object, **__: object) -> _P:
        """Record which object the primitive belongs to."""
        primitive = super().__new__(cls)
        call = executing()
        if call is not None:
            primitive.object_id = call.object_id
        return primitive

    def __copy__(self) -> NoReturn:
        raise TypeError(_no_copy(self))

    def __deepcopy__(self, _: object) -> NoReturn:
        raise TypeError(_no_copy(self))

    def held(self) -> tuple[int, Iterable[Held]]:
        """Return how many grants are held, and all of them, the oldest first."""
        return 0, ()

    def queues(self) -> Iterable[WaitQueue]:
        """Return the queues of waiting calls."""
        return ()

    def timed_out(self, waiter: Waiter) -> Any:
        """Handle the timeout of a waiter that has left the queue. Returns its call's result, or PARKED to wait on."""
        return False

    def gone(self, waiter: Waiter) -> None:
        """Handle a waiter that left the queue because its call was cancelled or its session ended."""

    def give_back(self, grant: Any) -> None:
        """Undo a grant whose call was cancelled before its reply was acknowledged."""

    def losing(self, scope: Scope) -> None:
        """Wake calls that wait for this scope to lose what it holds. The scope's own calls are still parked."""

    def release_scope(self, scope: Scope) -> None:
        """Release what the scope held. It has ended, and none of its calls waits."""

    def rings(self, alarm: Alarm) -> None:
        """Handle an alarm of this primitive that is due."""


def _no_copy(primitive: Primitive) -> str:
    return (
        f"a {type(primitive).__name__} cannot be copied: waiting calls and holders refer to this instance. Copy the "
        f"other attributes of the object alone; to undo, put those back."
    )


class Waiter:
    """One parked call."""

    __slots__ = (
        "deadline_ns",
        "method",
        "note",
        "object_id",
        "owner",
        "parked_at_ns",
        "primitive",
        "queue",
        "seq",
        "session",
    )

    def __init__(
        self,
        context: CallContext,
        queue: WaitQueue,
        primitive: Primitive,
        note: Any,
        parked_at_ns: int,
        deadline_ns: int | None,
    ) -> None:
        self.session = context.session
        self.seq = context.seq
        self.owner: Owner = context.owner
        self.object_id = context.object_id
        self.method = context.method
        self.queue = queue
        self.primitive = primitive
        self.note = note
        self.parked_at_ns = parked_at_ns
        self.deadline_ns = deadline_ns


class Alarm:
    """A point in ensemble time at which ``primitive.rings`` is called, whether or not a call waits.

    Set ``deadline_ns`` to None to turn it off.
    """

    __slots__ = ("deadline_ns", "primitive")

    def __init__(self, primitive: Primitive, deadline_ns: int | None) -> None:
        self.primitive = primitive
        self.deadline_ns = deadline_ns


class Effects(Protocol):
    """The state machine's interface for primitives.

    Implemented by the executor, and by ``ReadOnlyEffects`` where nothing may change.
    """

    @property
    def time_ns(self) -> int:
        """Ensemble time. It stands still within a batch."""

    @property
    def wall_ns(self) -> int:
        """Replicated wall time. It never falls."""

    @property
    def may_tidy(self) -> bool:
        """Whether shipped objects may set timers to free memory: not in a read, nor in a slot of an older release."""

    def changing(self) -> None:
        """Announce that a primitive is about to change. Raises in a read."""

    def random(self) -> random.Random:
        """Return a generator that draws the same numbers on every replica."""

    def next_token(self) -> int:
        """Return a fencing token above every earlier one of the whole ensemble."""

    def alarm(self, primitive: Primitive, seconds: float) -> Alarm:
        """Have ``primitive.rings`` called after so many seconds of ensemble time."""

    def parked(self, waiter: Waiter) -> None:
        """Record that the current call waits from now on."""

    def waits(self, waiter: Waiter) -> bool:
        """Return whether this is the waiter that its session lists, not a copy that a method made with ``pickle``."""

    def answer(self, waiter: Waiter, result: Any) -> None:
        """Answer the call of a waiter that was taken out of its queue."""

    def granted(self, session: int, seq: int, primitive: Primitive, grant: Any) -> None:
        """Record a grant: ``primitive.give_back(grant)`` undoes it if the call is cancelled in time."""

    def holds(self, scope: Scope, primitive: Primitive) -> None:
        """Record that the scope holds something, for ``primitive.release_scope`` when it ends."""

    def holds_no_more(self, scope: Scope, primitive: Primitive) -> None:
        """Record that the scope holds nothing of the primitive any more."""

    def released(self, since_ns: int) -> None:
        """Record the end of a hold that began at this ensemble time, for metrics."""

    def describe(self, session: int) -> str:
        """Return the description of a session's process."""

    def is_deleted(self, object_id: int, instance: Any) -> bool:
        """Return whether an instance is a deleted member of this object's group."""

    def copy(self, object_id: int, value: Any) -> Any:
        """Return a deep copy of a value of this object, in which replicated objects remain themselves."""


class ReadOnlyEffects:
    """Implements ``wait_queue.Effects`` for code that may change nothing: every change raises TypeError."""

    may_tidy = False

    def __init__(self, effects: Effects) -> None:
        self._effects = effects
        #: Whether the code has asked for the time.
        self.saw_time = False

    @property
    def time_ns(self) -> int:
        """See ``Effects``."""
        self.saw_time = True
        return self._effects.time_ns

    @property
    def wall_ns(self) -> int:
        """See ``Effects``."""
        self.saw_time = True
        return self._effects.wall_ns

    def changing(self) -> None:
        """See ``Effects``."""
        self._refuse("acquire, release or wake")

    def random(self) -> random.Random:
        """See ``Effects``."""
        self._refuse("draw random numbers")

    def next_token(self) -> int:
        """See ``Effects``."""
        self._refuse("draw a token")

    def alarm(self, primitive: Primitive, seconds: float) -> Alarm:
        """See ``Effects``."""
        self._refuse("set an alarm")

    def parked(self, waiter: Waiter) -> None:
        """See ``Effects``."""
        self._refuse("block")

    def waits(self, waiter: Waiter) -> bool:
        """See ``Effects``."""
        self._refuse("wake a waiting call")

    def answer(self, waiter: Waiter, result: Any) -> None:
        """See ``Effects``."""
        self._refuse("wake a waiting call")

    def granted(self, session: int, seq: int, primitive: Primitive, grant: Any) -> None:
        """See ``Effects``."""
        self._refuse("be granted anything")

    def holds(self, scope: Scope, primitive: Primitive) -> None:
        """See ``Effects``."""
        self._refuse("hold anything")

    def holds_no_more(self, scope: Scope, primitive: Primitive) -> None:
        """See ``Effects``."""
        self._refuse("release anything")

    def released(self, since_ns: int) -> None:
        """See ``Effects``."""
        self._refuse("release anything")

    def describe(self, session: int) -> str:
        """See ``Effects``."""
        return self._effects.describe(session)

    def is_deleted(self, object_id: int, instance: Any) -> bool:
        """See ``Effects``."""
        return self._effects.is_deleted(object_id, instance)

    def copy(self, object_id: int, value: Any) -> Any:
        """See ``Effects``."""
        return self._effects.copy(object_id, value)

    def _refuse(self, what: str) -> NoReturn:
        raise TypeError(f"a @readonly method cannot {what}: it runs on one replica, outside the log")


class WaitQueue:
    """Parked calls in order of arrival. All operations but iteration take constant time."""

    __slots__ = ("_waiters",)

    def __init__(self) -> None:
        self._waiters: OrderedDict[tuple[int, int], Waiter] = OrderedDict()

    def __len__(self) -> int:
        return len(self._waiters)

    def __iter__(self) -> Iterator[Waiter]:
        return iter(self._waiters.values())

    def __reversed__(self) -> Iterator[Waiter]:
        return reversed(self._waiters.values())

    def park(self, primitive: Primitive, *, timeout_s: float | None = None, note: Any = None) -> Any:
        """Park the current call. Its method must return this result. ``timeout_s`` counts in ensemble time."""
        context = current()
        now_ns = context.effects.time_ns
        # Always in the future: the present stamp is in the log already, so no other would be proposed for it.
        deadline_ns = None if timeout_s is None else now_ns + max(1, int(timeout_s * 1e9))
        waiter = Waiter(context, self, primitive, note, now_ns, deadline_ns)
        context.effects.parked(waiter)
        self.append(waiter)
        return PARKED

    def append(self, waiter: Waiter) -> None:
        """Add a waiter that was taken from another queue to the end of this one."""
        waiter.queue = self
        self._waiters[waiter.session, waiter.seq] = waiter

    def first(self) -> Waiter | None:
        """Return the first waiter, None if there is none."""
        return next(iter(self._waiters.values()), None)

    def turn(self) -> Waiter | None:
        """Return the first waiter that its session lists, and drop copies of waiters before it."""
        if not self._waiters:
            return None
        while (waiter := self.first()) is not None and not current().effects.waits(waiter):
            del self._waiters[waiter.session, waiter.seq]
        return waiter

    def pop(self) -> Waiter | None:
        """Take out and return the next waiter, None if nobody waits."""
        waiter = self.turn()
        if waiter is not None:
            self.remove(waiter)
        return waiter

    def remove(self, waiter: Waiter) -> None:
        """Take out a waiter from any position."""
        del self._waiters[waiter.session, waiter.seq]

    @staticmethod
    def wake(waiter: Waiter, result: Any) -> None:
        """Answer a waiter that was taken out."""
        current().effects.answer(waiter, result)


class SeveralQueues(WaitQueue):
    """Several queues as one: a call that is parked here is in each of them, and leaves all at once."""

    __slots__ = ("_queues",)

    def __init__(self, queues: Iterable[WaitQueue]) -> None:
        super().__init__()
        self._queues = tuple(queues)

    def append(self, waiter: Waiter) -> None:
        """See ``WaitQueue``."""
        for queue in self._queues:
            queue.append(waiter)
        super().append(waiter)

    def remove(self, waiter: Waiter) -> None:
        """See ``WaitQueue``."""
        super().remove(waiter)
        for queue in self._queues:
            queue.remove(waiter)


#: Maximum number of different conditions with arguments in one object.
MAX_DIFFERENT = 1_000


class Condition(NamedTuple):
    """The inputs of a guard besides the object."""

    method: str
    #: The call's encoded arguments; empty if the guard does not see them.
    args: bytes = b""
    values: tuple[bytes, ...] = ()


class _Place(NamedTuple):
    """A waiting call's entry."""

    arrival: int
    call: Call
    condition: Condition


class Ready(NamedTuple):
    """A call that can proceed: its guard holds, or raised ``error``."""

    waiter: Waiter
    call: Call
    error: BaseException | None


def has_run(waiter: Waiter) -> bool:
    """Return whether the method of a waiting call has begun. It has not if the call waits for its guard."""
    return not isinstance(waiter.primitive, GuardQueue)


class GuardQueue(Primitive):
    """The guarded calls that wait in one object. ``@when(guard)`` parks a call until its guard holds (Ada's entries).

    A guard is a pure function of the object, and perhaps of the call's arguments. Calls whose guards must agree share
    one ``Condition``: after a command the guard is evaluated once for each condition, however many calls wait.

    Invariants: calls run one at a time, in order of arrival among those whose guards hold, and guards are evaluated
    anew after each; when a command has ended, no waiting call's guard holds; a guard that raises is its callers' error.
    """

    def __init__(self) -> None:
        self._queues: dict[Condition, WaitQueue] = {}
        self._arrivals = 0

    def __len__(self) -> int:
        return sum(map(len, self._queues.values()))

    def condition(self, call: Call, *, sees_arguments: bool) -> Condition:
        """Return what the guard of a call depends on."""
        return Condition(call.method, call.args, call.values) if sees_arguments else Condition(call.method)

    def waits(self, condition: Condition) -> bool:
        """Return whether calls wait for this condition. A later call must then wait behind them."""
        return condition in self._queues

    def park(self, call: Call, condition: Condition) -> Any:
        """Park the current call, ``call``. Raises Overloaded if too many conditions with arguments are waited for."""
        queue = self._queues.get(condition)
        if queue is None:
            if len(self._queues) >= MAX_DIFFERENT and condition != Condition(call.method):
                raise Overloaded(
                    f"{len(self._queues)} calls with different arguments wait in this object already, and the guards "
                    f"of all are evaluated after each call of it. This one cannot wait too; try again when some have "
                    f"ended."
                )
            queue = WaitQueue()
        parked = queue.park(self, note=_Place(self._arrivals + 1, call, condition))  # May raise, so it comes first.
        self._arrivals += 1
        self._queues[condition] = queue
        return parked

    def queues(self) -> Iterable[WaitQueue]:
        """See ``Primitive``."""
        return self._queues.values()

    def gone(self, waiter: Waiter) -> None:
        """See ``Primitive``."""
        self._forget_if_empty(waiter.note.condition)

    def regroup(self, sees_arguments: Callable[[Call], bool]) -> None:
        """Sort the waiting calls by their conditions again, after the guards have changed."""
        waiters = sorted((each for queue in self.queues() for each in queue), key=lambda each: each.note.arrival)
        self._queues = {}
        for waiter in waiters:
            condition = self.condition(waiter.note.call, sees_arguments=sees_arguments(waiter.note.call))
            waiter.note = waiter.note._replace(condition=condition)
            self._queues.setdefault(condition, WaitQueue()).append(waiter)

    def take_ready(self, holds: Callable[[Call], bool]) -> Ready | None:
        """Take out the earliest call whose guard holds, or one whose guard raises. ``holds`` evaluates a guard."""
        best: Waiter | None = None
        for queue in self._queues.values():
            first = queue.first()
            assert first is not None, "an empty queue is forgotten"
            if best is not None and best.note.arrival < first.note.arrival:
                continue
            try:
                if holds(first.note.call):
                    best = first
            except BaseException as error:  # User code: a result like any other.
                if is_out_of_memory(error):
                    raise
                return self._take(first, error)
        return None if best is None else self._take(best, None)

    def _take(self, waiter: Waiter, error: BaseException | None) -> Ready:
        waiter.queue.remove(waiter)
        self._forget_if_empty(waiter.note.condition)
        return Ready(waiter, waiter.note.call, error)

    def _forget_if_empty(self, condition: Condition) -> None:
        queue = self._queues.get(condition)
        if queue is not None and len(queue) == 0:
            del self._queues[condition]
        if not self._queues:  # As a new one, since snapshots leave it out.
            self._arrivals = 0
