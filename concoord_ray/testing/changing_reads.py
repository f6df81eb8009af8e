"""Detect a ``@readonly`` method that mutates its object, by pickling the object before and after the read.

Only in-process test ensembles do this, since it is too slow for a real ensemble. In a real ensemble only the leader
would have the mutation, and a failover would undo it. A read whose code shows the change goes through the log instead
(``class_checks.changing_reads``).
"""

from __future__ import annotations

from concoord_ray.errors import NotDeterministic
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.executor.state_machine.tables.groups import Record
from concoord_ray.protocol.commands import Call, Entry
from concoord_ray.protocol.decoding import decode_command
from concoord_ray.runtime.pickling.interface.state import ObjectPickle, saving
from concoord_ray.runtime.stack_and_memory_limits import call_or_empty


class ReadWatch:
    """Records the state of an object before a read, to compare it afterwards. Only user-defined classes are watched."""

    def __init__(self, machine: StateMachine, entry: Entry) -> None:
        self._effects = machine.effects
        self._before: ObjectPickle | None = None
        command = decode_command(entry.command)
        if type(command) is Call and (record := _object_of(machine, command)) is not None:
            self._instance = record.instance
            self._method = f"{record.info.class_name}.{command.method}"
            with saving(self._effects):
                # An unpicklable object is not watched. Taking a snapshot reports that error.
                self._before = call_or_empty(ObjectPickle, self._instance) or None

    def find_change(self) -> NotDeterministic | None:
        """After the read, return the error that says what it has changed; None if it has changed nothing."""
        if self._before is None:
            return None
        with saving(self._effects):
            return call_or_empty(self._compare_with, self._before) or None

    def _compare_with(self, before: ObjectPickle) -> NotDeterministic | None:
        after = ObjectPickle(self._instance)
        if before.is_equal_to(after):
            return None
        old = before.digest_attributes()
        new = after.digest_attributes()
        changed = " and ".join(f"self.{name}" for name in old | new if old.get(name) != new.get(name))
        return NotDeterministic(
            f"{self._method} is @readonly, but has changed {changed or 'its object'}. In a real ensemble only the "
            f"leader would have that change, and a failover would undo it. Remove @readonly, or move the change to "
            f"another method."
        )


def _object_of(machine: StateMachine, read: Call) -> Record | None:
    """Return the object that a read targets, or None if it is missing, quarantined, a family or a built-in object."""
    record = machine.objects.find_usable(machine.state.keyed_objects.target_of(read))
    return None if record is None or record.info.is_family or record.code.is_builtin else record
