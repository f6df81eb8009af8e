"""The queue of the calls that wait for their ``@when`` guards (Rule R18)."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from typing_extensions import override

from concoord_ray.errors import Overloaded
from concoord_ray.protocol.commands import Call
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import Primitive, Waiter
from concoord_ray.runtime.limits import is_out_of_memory
from concoord_ray.runtime.waiting import WaitQueue

#: The most conditions that calls may wait for in one object. Guards that see no arguments are never refused.
MAX_DIFFERENT = 1_000


@stored("GuardInputs")
class GuardInputs(NamedTuple):
    """A *condition* that calls wait for: everything but the object that the result of a guard depends on."""

    method: str
    #: The call's encoded arguments; empty if the guard does not see them.
    args: bytes = b""
    values: tuple[bytes, ...] = ()


@stored("GuardedCall")
class _GuardedCall(NamedTuple):
    """The ``note`` of a waiter in a ``GuardQueue``. ``arrival`` orders it among the waiters of all conditions."""

    arrival: int
    call: Call
    condition: GuardInputs


class Ready(NamedTuple):
    """A call that can proceed: its guard holds, or raised ``error``."""

    waiter: Waiter
    call: Call
    error: BaseException | None


def has_run(waiter: Waiter) -> bool:
    """Return whether the method of a waiting call has begun. It has not if the call waits for its guard."""
    return not isinstance(waiter.primitive, GuardQueue)


@stored("GuardQueue")
class GuardQueue(Primitive):
    """The calls that wait in one object until their ``@when`` guards are true, like the entries of Ada.

    A guard is a pure function of the object, and perhaps of the call's arguments. Calls with equal ``GuardInputs`` wait
    in one queue. So after a command the guard is evaluated once for each condition, however many calls wait for it.

    Invariants:

    - Among the calls whose guards are true, the one that arrived first runs. Then all guards are evaluated again.
    - When a command has ended, no waiting call has a true guard.
    - If a guard raises, the calls that wait for it raise that error.
    """

    def __init__(self) -> None:
        self._queues: dict[GuardInputs, WaitQueue] = {}
        self._arrivals = 0

    def __len__(self) -> int:
        return sum(map(len, self._queues.values()))

    def condition(self, call: Call, *, sees_arguments: bool) -> GuardInputs:
        """Return what the guard of a call depends on."""
        return GuardInputs(call.method, call.args, call.values) if sees_arguments else GuardInputs(call.method)

    def waits(self, condition: GuardInputs) -> bool:
        """Return whether calls wait for this condition. A later call must then wait behind them."""
        return condition in self._queues

    def park(self, call: Call, condition: GuardInputs) -> Any:
        """Park the current call, whose command is ``call``. Raises Overloaded if there are too many conditions."""
        queue = self._queues.get(condition)
        if queue is None:
            if len(self._queues) >= MAX_DIFFERENT and condition != GuardInputs(call.method):
                raise Overloaded(
                    f"{len(self._queues)} calls with different arguments wait in this object already, and the guards "
                    f"of all are evaluated after each call of it. This one cannot wait too; try again when some have "
                    f"ended."
                )
            queue = WaitQueue()
        parked = queue.park(
            self, note=_GuardedCall(self._arrivals + 1, call, condition)
        )  # May raise, so it comes first.
        self._arrivals += 1
        self._queues[condition] = queue
        return parked

    @override
    def _wait_queues(self) -> Iterable[WaitQueue]:
        return self._queues.values()

    @override
    def _gone(self, waiter: Waiter) -> None:
        self._forget_if_empty(waiter.note.condition)

    def regroup(self, sees_arguments: Callable[[Call], bool]) -> None:
        """Sort the waiting calls by their conditions again, after the guards have changed."""
        waiters = sorted((each for queue in self._wait_queues() for each in queue), key=lambda each: each.note.arrival)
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

    def _forget_if_empty(self, condition: GuardInputs) -> None:
        queue = self._queues.get(condition)
        if queue is not None and len(queue) == 0:
            del self._queues[condition]
        if not self._queues:  # An empty queue must equal a new one, since snapshots leave it out.
            self._arrivals = 0
