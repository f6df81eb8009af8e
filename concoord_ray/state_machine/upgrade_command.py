"""Execute an ``Upgrade``: choose the objects, and see to their quarantines, checks and tasks.

``tables.upgrade`` moves the data to the new class.
"""

from __future__ import annotations

from collections import Counter

from msgspec.structs import replace

from concoord_ray.protocol.commands import Upgrade
from concoord_ray.protocol.execution_marker import MARKER
from concoord_ray.protocol.user_code_faults import THE_UPGRADE
from concoord_ray.runtime.former_guards import guard_error
from concoord_ray.state_machine.async_calls import carry_over_tasks
from concoord_ray.state_machine.effects import LogEffects
from concoord_ray.state_machine.execution_notes import ExecutionNotes
from concoord_ray.state_machine.object_deletion import Deletion
from concoord_ray.state_machine.quarantine import find_guarded
from concoord_ray.state_machine.quarantine_resume import Resumption
from concoord_ray.state_machine.state import ReplicatedState
from concoord_ray.state_machine.tables.answers import Answer, no_such_id, refuse, value
from concoord_ray.state_machine.tables.upgrade import is_needed

#: After the upgrade of a family, the replicas compare this many of its objects. The same code has migrated them all.
_COMPARED_KEYS = 256


class Upgrades:
    """The handler of ``Upgrade``."""

    def __init__(
        self,
        state: ReplicatedState,
        effects: LogEffects,
        notes: ExecutionNotes,
        resumption: Resumption,
        deletion: Deletion,
    ) -> None:
        self._state = state
        self._effects = effects
        self._notes = notes
        self._resumption = resumption
        self._deletion = deletion

    def upgrade(self, command: Upgrade) -> Answer:
        """Give an object another class, and end its quarantine if it has one. A family is upgraded with its keys."""
        objects = self._state.objects
        records = self._state.keyed_objects.with_members(command.object_id)
        if not records:
            return no_such_id(command.object_id)
        # An object with a guard can only go on with another class, even if that is one which it has had before.
        guarded_ids = {record.info.object_id for record in find_guarded(records)}
        outdated = [record for record in records if is_needed(record, command) or record.info.object_id in guarded_ids]
        if outdated and (has_guard := guard_error(command.class_name, command.methods)) is not None:
            return refuse(has_guard)
        is_other_python = not all(code.is_runnable for record in outdated for code in record.group.codes)
        # A fault that is blamed on the command's own object refuses the command, and quarantines nothing.
        with MARKER.blaming(records[0].info.family):
            error = self._resumption.upgrade(outdated, command)
        if error is not None:
            self._notes.note_if_raised(command.object_id, THE_UPGRADE, error)
            return error

        # A replay of kept calls replaces records and groups, so they are looked up again by id.
        upgraded_ids = [record.info.object_id for record in outdated]
        self._state.given_up_checks.forget(upgraded_ids, self._state.next_slot)
        if outdated and not command.by_state:
            self._state.checks.note_upgrade(command.object_id, self._state.next_slot, self._effects.outbox.applied)
        for record in records[:_COMPARED_KEYS]:
            self._notes.note_run(record.info.object_id, "migrate")
        groups = dict.fromkeys(filter(None, map(objects.group, upgraded_ids)))
        cancelled = carry_over_tasks(self._effects, groups, is_other_python=is_other_python)

        info = objects.info(command.object_id)
        has_this_class = info is not None and info.about.class_id == command.about.class_id
        if command.claim is not None and has_this_class:
            self._effects.outgoing.claim(replace(command.claim, object_id=command.object_id))
        answer = value((info, dict(Counter(cancelled))) if command.lists_cancelled else info)
        self._deletion.drop_as_new(record.info.object_id for record in records)
        return answer
