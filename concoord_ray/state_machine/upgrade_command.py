"""Execute an ``Upgrade``: choose the objects, and see to their quarantines and modes.

``tables.upgrade`` moves the data to the new class.
"""

from __future__ import annotations

from concoord_ray.protocol.commands import Upgrade, encode_message
from concoord_ray.protocol.execution_marker import MARKER
from concoord_ray.protocol.reports import UpgradeReport
from concoord_ray.protocol.user_code_faults import THE_UPGRADE
from concoord_ray.state_machine.execution_notes import ExecutionNotes
from concoord_ray.state_machine.object_deletion import Deletion
from concoord_ray.state_machine.quarantine_resume import Resumption
from concoord_ray.state_machine.state import ReplicatedState
from concoord_ray.state_machine.tables.answers import Answer, no_such_id, value
from concoord_ray.state_machine.tables.groups import Record
from concoord_ray.state_machine.tables.upgrade import Findings, is_needed, next_version, skips_migration

#: After the upgrade of a family, the replicas compare this many of its objects. The same code has migrated them all.
_COMPARED_KEYS = 256


class Upgrades:
    """The handler of ``Upgrade``."""

    def __init__(
        self,
        state: ReplicatedState,
        notes: ExecutionNotes,
        resumption: Resumption,
        deletion: Deletion,
    ) -> None:
        self._state = state
        self._notes = notes
        self._resumption = resumption
        self._deletion = deletion

    def upgrade(self, command: Upgrade) -> Answer:
        """Give an object another class, and end its quarantine if it has one. A family is upgraded with its keys."""
        objects = self._state.objects
        records = self._state.keyed_objects.with_members(command.object_id)
        if not records:
            return no_such_id(command.object_id)
        outdated = [record for record in records if is_needed(record, command)]
        old_version = records[0].info.version
        new_version = next_version(records[0], command)
        skips_migrate = skips_migration(records[0], command)
        findings = Findings()
        # A fault that is blamed on the command's own object refuses the command, and quarantines nothing.
        with MARKER.blaming(records[0].info.family):
            error = self._resumption.upgrade(outdated, command, findings)
        if error is not None:
            self._notes.note_if_raised(command.object_id, THE_UPGRADE, error)
            # A read may have changed a global on the leader alone. The others, which have not refused, must notice.
            self._notes.note_run(command.object_id, "migrate")
            return error

        info = objects.info(command.object_id)
        report = UpgradeReport(
            old_version=old_version,
            new_version=new_version,
            n_migrated=findings.n_migrated,
            skips_migrate=skips_migrate,
            older=findings.older.report(objects),
            n_cancelled=findings.cancelled.total(),
        )
        if not command.is_trial:
            self._finish(command, records, outdated)
        if command.wants_report:
            return value((info, dict(findings.cancelled), encode_message(report)))
        return value((info, dict(findings.cancelled)) if command.lists_cancelled else info)

    def _finish(self, command: Upgrade, records: list[Record], outdated: list[Record]) -> None:
        """Have the upgraded objects compared, and delete the keys that are now as new."""
        # A replay of kept calls replaces records and groups, so they are looked up again by id.
        upgraded_ids = [record.info.object_id for record in outdated]
        self._state.modes.forget(upgraded_ids)
        self._state.given_up_checks.forget(upgraded_ids, self._state.next_slot)
        self._state.modes.declare(self._state.keyed_objects.with_members(command.object_id), command)
        # An object that is replicated by state gets its copy only if it is noted, so none of those is left out.
        noted = records if command.by_state else records[:_COMPARED_KEYS]
        for record in noted:
            self._notes.note_run(record.info.object_id, "migrate")
        self._deletion.drop_as_new(record.info.object_id for record in records)
