"""The queue of the calls that wait for their ``@when`` guards.

After each command, the waiting calls whose guards hold execute in order of arrival, until no guard holds (Rule R18).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import chain
from typing import Any, NamedTuple

from typing_extensions import override

from concoord_ray.config import Config
from concoord_ray.errors import Overloaded
from concoord_ray.protocol.commands import Call
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import Primitive, Waiter
from concoord_ray.runtime.stack_and_memory_limits import is_out_of_memory
from concoord_ray.runtime.waiting import WaitQueue


@stored("GuardInputs")
class GuardInputs(NamedTuple):
    """The inputs of a guard, apart from the object: the method's name and the call's arguments.

    Calls with equal inputs wait for the same *condition*.
    """

    method: str
    #: The call's encoded arguments; empty if the guard does not see them.
    args: bytes = b""
    values: tuple[bytes, ...] = ()


@stored("GuardedCall")
class _GuardedCall(NamedTuple):
    """The ``note`` of a waiter in a ``GuardQueue``.

    ``arrival`` numbers all the object's guarded calls in order of arrival.
    """

    arrival: int
    call: Call
    condition: GuardInputs


class Ready(NamedTuple):
    """A call that stops waiting: either its guard is true and ``error`` is None, or its guard raised ``error``."""

    waiter: Waiter
    call: Call
    error: BaseException | None


def has_run(waiter: Waiter) -> bool:
    """Return True if a parked call has begun to run its method, and False if it still waits for its guard."""
    return not isinstance(waiter.primitive, GuardQueue)


@stored("GuardQueue")
class GuardQueue(Primitive):
    """The calls that wait in one object until their ``@when`` guards are true, like protected entries in Ada.

    A guard is a pure function of the object, and perhaps of the call's arguments. Calls with equal ``GuardInputs`` wait
    in one queue. So after a command the guard is evaluated once for each condition, however many calls wait for it.

    Invariants:

    - Among the calls whose guards are true, the one that arrived first runs. Then all guards are evaluated again.
    - When a command has ended, no waiting call has a true guard.
    - If a guard raises an error, each call that waits for that guard fails with the error.
    """

    def __init__(self) -> None:
        self._queues: dict[GuardInputs, WaitQueue] = {}
        self._arrivals = 0

    def __len__(self) -> int:
        return sum(map(len, self._queues.values()))

    @property
    def n_conditions(self) -> int:
        """The number of different conditions for which calls wait."""
        return len(self._queues)

    def condition(self, call: Call, *, sees_arguments: bool) -> GuardInputs:
        """Return the condition that a call waits for: the inputs of its guard."""
        return GuardInputs(call.method, call.args, call.values) if sees_arguments else GuardInputs(call.method)

    def waits(self, condition: GuardInputs) -> bool:
        """Return whether any call already waits for this condition. A new call must then queue up behind it."""
        return condition in self._queues

    def park(self, call: Call, condition: GuardInputs) -> Any:
        """Park the current call, whose command is ``call``. Raises Overloaded if there are too many conditions."""
        queue = self._queues.get(condition)
        if queue is None:
            # Conditions without arguments are exempt, since a class has at most one for each method.
            has_arguments = condition != GuardInputs(call.method)
            if has_arguments and len(self._queues) >= Config.max_guard_conditions:
                raise Overloaded(
                    f"{len(self._queues)} calls with different arguments wait in this object already, and the guards "
                    f"of all are evaluated after each call of it. This one cannot wait too; try again when some have "
                    f"ended."
                )
            queue = WaitQueue()
        # Parking may raise, so it comes before any change. Otherwise an empty queue could stay behind.
        parked = queue.park(self, note=_GuardedCall(self._arrivals + 1, call, condition))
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
        """Rebuild the queues, one for each condition, after an upgrade has replaced the guards."""
        waiters = sorted(chain.from_iterable(self._wait_queues()), key=lambda waiter: waiter.note.arrival)
        self._queues = {}
        for waiter in waiters:
            condition = self.condition(waiter.note.call, sees_arguments=sees_arguments(waiter.note.call))
            waiter.note = waiter.note._replace(condition=condition)
            self._queues.setdefault(condition, WaitQueue()).append(waiter)

    def take_ready(self, holds: Callable[[Call], bool]) -> Ready | None:
        """Remove and return the earliest call whose guard is true, or a call whose guard raises; else return None.

        ``holds`` evaluates the guard of a call.
        """
        earliest: Waiter | None = None
        for queue in self._queues.values():
            first = queue.first()
            assert first is not None, "an empty queue is forgotten"
            if earliest is not None and earliest.note.arrival < first.note.arrival:
                continue  # Its guard need not be evaluated, since an earlier call is ready.
            try:
                if holds(first.note.call):
                    earliest = first
            except BaseException as error:  # The guard is user code, and its error goes to the caller.
                if is_out_of_memory(error):
                    raise
                return self._take(first, error)
        return None if earliest is None else self._take(earliest, None)

    def _take(self, waiter: Waiter, error: BaseException | None) -> Ready:
        waiter.queue.remove(waiter)
        self._forget_if_empty(waiter.note.condition)
        return Ready(waiter, waiter.note.call, error)

    def _forget_if_empty(self, condition: GuardInputs) -> None:
        queue = self._queues.get(condition)
        if queue is not None and len(queue) == 0:
            del self._queues[condition]
        if not self._queues:  # Snapshots omit an empty GuardQueue, so it must equal a new one.
            self._arrivals = 0
