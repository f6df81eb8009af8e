"""The calls that wait for their ``@when`` guard: park them, and find those whose guard has come to hold.

The calls themselves are in each object's ``GuardQueue`` (``runtime.guards``). This module knows which objects have any,
so that a command need not look at the others, and it evaluates the guards. ``method_calls`` runs the methods.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextvars import Context
from functools import partial
from typing import Any

from concoord_ray.protocol.commands import Call, MethodFlag
from concoord_ray.protocol.execution_marker import mark
from concoord_ray.runtime.context import CallContext, current, entered
from concoord_ray.runtime.guards import Ready
from concoord_ray.runtime.methods import Guard, guard_of
from concoord_ray.runtime.read_only_effects import ReadOnlyEffects
from concoord_ray.state_machine.tables.argument_decoding import ArgumentDecoder
from concoord_ray.state_machine.tables.groups import Group, Record
from concoord_ray.state_machine.tables.keyed_objects import KeyedObjects
from concoord_ray.state_machine.tables.object_table import ObjectTable

_GUARDED = int(MethodFlag.GUARDED)


class GuardEvaluator:
    """Evaluates the guards of one table's objects, and knows in which of them calls wait."""

    def __init__(self, objects: ObjectTable, keyed_objects: KeyedObjects, arguments: ArgumentDecoder) -> None:
        self._objects = objects
        self._keyed_objects = keyed_objects
        self._arguments = arguments
        #: The ids of the objects in which guarded calls wait, in the order in which their guards are evaluated.
        self.waiting: dict[int, None] = {}

    # The objects that have waiting calls.

    def restore(self, object_ids: Iterable[int]) -> None:
        """Take the objects that ``may_be_ready(None)`` has returned for a snapshot."""
        self.waiting = dict.fromkeys(object_ids)

    def most_conditions(self) -> int:
        """Return the largest number of different conditions for which calls wait in one object."""
        records = filter(None, map(self._objects.record, self.waiting))
        return max((record.guards.n_conditions for record in records), default=0)

    def may_be_ready(self, object_id: int | None) -> list[int]:
        """Return the ids of the objects in which a command on ``object_id`` may have made a waiting call's guard true.

        If ``object_id`` is None, the command may have changed any object.
        """
        if object_id is None:
            return list(self.waiting)
        record = self._objects.by_id.get(object_id)
        if record is None or len(record.group.objects) == 1:
            return [object_id] if object_id in self.waiting else []
        return [waiting_id for waiting_id in self.waiting if waiting_id in record.group.objects]

    def forget(self, object_id: int) -> None:
        """Stop evaluating the guards of an object that is being deleted."""
        self.waiting.pop(object_id, None)

    def stop_watching(self, group: Group) -> None:
        """Stop evaluating the guards of a group. Its waiting calls must have been answered."""
        for object_id in group.objects:
            self.waiting.pop(object_id, None)

    def watch(self, group: Group) -> None:
        """Evaluate the guards of those objects of a group in which calls wait now."""
        self.stop_watching(group)
        for object_id in sorted(group.objects):
            if len(group.objects[object_id].guards) > 0:
                self.waiting[object_id] = None

    # Evaluating guards.

    def park_unless_ready(self, record: Record, call: Call) -> Any:
        """Return None if a new call may run now. Otherwise park the call, and return ``PARKED``."""
        given: list[int] = []
        condition = record.guards.condition(call, sees_arguments=_sees_arguments(record, call))
        with self._reading(record):
            # A call does not overtake those that wait for the same condition.
            must_wait = record.guards.waits(condition) or not self._guard_holds(record, call, given)
        if not must_wait:
            return None
        of_keys = filter(None, map(self._keyed_objects.find, call.family_keys))
        given += (keyed.info.object_id for keyed in of_keys)
        # A change of the objects among the arguments may make the guard true, and ``may_be_ready`` goes by groups.
        self._arguments.join_groups(record, given)
        parked = record.guards.park(call, condition)
        self.waiting[record.info.object_id] = None
        return parked

    def take_ready(self, record: Record) -> Ready | None:
        """Remove and return the object's next waiting call whose guard holds or raises; None if there is none."""
        with self._reading(record):
            # Guards get fresh context variables, for the reason that ``CallContext.run`` gives.
            ready = Context().run(record.guards.take_ready, lambda call: self._guard_holds(record, call, []))
        if len(record.guards) == 0:
            self.waiting.pop(record.info.object_id, None)
        return ready

    def _reading(self, record: Record) -> entered:
        """Return a read-only context for evaluating guards, in which an attempt to change a primitive is refused."""
        return entered(CallContext(ReadOnlyEffects(self._objects.effects), 0, 0, "", record.info.object_id))

    def _guard_holds(self, record: Record, call: Call, given: list[int]) -> bool:
        """Evaluate the guard of a call.

        If the guard sees the call's arguments, the ids of the replicated objects among them are appended to ``given``.
        """
        mark(record.info.object_id, f"the guard of {record.info.class_name}.{call.method}")
        guard = _guard_of(record, call)
        args, kwargs = self._arguments.decode_for_read(record, call, given) if guard.sees_arguments else ((), {})
        current().begin_user_code()
        return guard.holds(record.instance, args, kwargs)


def regroup_waiting_calls(record: Record) -> None:
    """Sort an object's waiting calls into conditions again, after an upgrade may have changed its guards."""
    record.guards.regroup(partial(_sees_arguments, record))


def _sees_arguments(record: Record, call: Call) -> bool:
    return _guard_of(record, call).sees_arguments


def _guard_of(record: Record, call: Call) -> Guard:
    if not record.info.methods.get(call.method, 0) & _GUARDED:  # An upgrade has removed the guard, or the method.
        return Guard(lambda _: True, (), (), {})
    return guard_of(getattr(record.instance, call.method))
