"""Tell for each object whether an upgrade changes it, which version it gets, and whether ``migrate`` runs.

``deployment`` makes these decisions for a command with a ``deployment``. Any other command is of an earlier release, or
of a ``durable_map``. It compares only class ids, and does nothing for a class that the object has had before.
"""

from __future__ import annotations

from concoord_ray.executor.state_machine.tables.groups import Record
from concoord_ray.executor.state_machine.tables.quarantine_cases import QuarantineState
from concoord_ray.executor.state_machine.tables.upgrade_history import NO_HISTORY, UpgradeHistory
from concoord_ray.protocol.commands import Upgrade
from concoord_ray.protocol.deployments import ID_BYTES
from concoord_ray.protocol.user_code_faults import FaultKind


class DecidedUpgrade(Upgrade, frozen=True):
    """An ``Upgrade`` with the decisions of ``deployment``. It is never encoded."""

    #: Whether the command is from an old worker, and does nothing. The other fields are then unset.
    is_outdated: bool = False
    #: The version of the object or family, before and after the upgrade.
    old_version: int = 0
    new_version: int = 0
    replaces_code: bool = False
    runs_migrate: bool = False
    #: Whether the classes must be loaded again, because the initial value of a variable was edited.
    reloads: bool = False
    #: What the object or family records.
    history: UpgradeHistory = NO_HISTORY
    migrations: tuple[bytes, ...] | None = None


def is_known(record: Record, command: Upgrade) -> bool:
    """Return whether an object has, or once had, every class version that an upgrade sends.

    A forced upgrade counts as known only if it is a retry: the object has this class, and has had this ``upgrade_id``.
    """
    known = {record.info.about.class_id, *(class_id for class_id, _ in record.past_classes)}
    if command.force:
        is_retry = bool(command.upgrade_id) and command.upgrade_id in known
        if not is_retry or command.about.class_id != record.info.about.class_id:
            return False
    return known.issuperset((command.about.class_id, *command.classes))


def is_needed(record: Record, command: Upgrade, quarantines: QuarantineState) -> bool:
    """Return whether an upgrade changes an object.

    An upgrade to a version that the object has, or has had, does nothing. But an upgrade to the current version reloads
    the classes if the object cannot be loaded with its existing classes, if some are for another version of Python, or
    if ``max_concurrency`` changes.
    """
    if isinstance(command, DecidedUpgrade):
        return not command.is_outdated and _is_needed_by_decision(record, command, quarantines)
    if not is_known(record, command):  # It brings a class version that the object has never had, or is forced.
        return True
    has_other_limit = limit_after(record, command) != record.max_concurrency
    # These reloads must not roll back a later upgrade that has replaced the command's classes.
    if (has_other_limit or is_unreadable(record, quarantines)) and not has_later_classes(record, command):
        return True
    is_current = command.about.class_id == record.info.about.class_id or is_recompiled(record, command)
    return is_current and not all(code.is_runnable for code in record.group.codes)


def _is_needed_by_decision(record: Record, command: DecidedUpgrade, quarantines: QuarantineState) -> bool:
    # A failed upgrade of a family leaves the new version to the keys that have replayed their retained calls with it.
    is_behind = record.info.version < command.new_version
    if is_behind or (command.replaces_code and record.info.about.class_id != command.about.class_id):
        return True
    has_other_limit = limit_after(record, command) != record.max_concurrency
    is_runnable = all(code.is_runnable for code in record.group.codes)
    return has_other_limit or is_unreadable(record, quarantines) or not is_runnable


def is_unreadable(record: Record, quarantines: QuarantineState) -> bool:
    """Return whether the log says that an object cannot be loaded."""
    case = quarantines.cases.get(record.info.object_id)
    return case is not None and case.fault.kind is FaultKind.UNPICKLING


def limit_after(record: Record, command: Upgrade) -> int:
    """Return the ``max_concurrency`` that an object has after an upgrade."""
    return record.max_concurrency if command.max_concurrency is None else command.max_concurrency


def has_later_classes(record: Record, command: Upgrade) -> bool:
    """Return whether an object that ``is_known`` has since been upgraded to another version of any of those classes."""
    if isinstance(command, DecidedUpgrade):
        return command.is_outdated
    past = {class_id for class_id, _ in record.past_classes}
    # Of several versions of a class, values get the first.
    versions = ((code.stored.full_name, code.id[:ID_BYTES]) for code in reversed(record.group.codes))
    current = {name: class_id for name, class_id in versions if class_id in past}
    has_other_stored = any(current[name] not in command.classes for name in command.class_names if name in current)
    return has_other_stored or command.about.class_id != record.info.about.class_id


def skips_migration(record: Record, command: Upgrade) -> bool:
    """Return whether the command's ``migrate`` will not run, and is not known to have run for this class."""
    if isinstance(command, DecidedUpgrade):  # It would have been refused.
        return False
    if command.migrate and is_recompiled(record, command):  # Its version is new, though it may be an old function.
        return not command.force
    if not command.migration_id or record.migrations is None or _migration_of(command) in record.migrations:
        return False
    return command.about.class_id == record.info.about.class_id and not runs_migrate(record, command)


def _migration_of(command: Upgrade) -> bytes:
    """Return the item of ``Record.migrations`` that records that the command's ``migrate`` has run for its class."""
    return command.about.class_id + command.migration_id


def next_version(record: Record, command: Upgrade) -> int:
    """Return the version that an object has after an upgrade."""
    if isinstance(command, DecidedUpgrade):
        return max(record.info.version, command.new_version)
    is_same = command.about.class_id == record.info.about.class_id or is_recompiled(record, command)
    return record.info.version + (runs_migrate(record, command) or not is_same)


def is_recompiled(record: Record, command: Upgrade) -> bool:
    """Return whether an upgrade brings the same source code, compiled by another version of Python."""
    about = record.info.about
    return bool(about.source) and about.source == command.about.source and about.python != command.about.python


def runs_migrate(record: Record, command: Upgrade) -> bool:
    """Return whether ``migrate`` should run on an object: not for code that it has had, even under another Python."""
    if isinstance(command, DecidedUpgrade):
        is_due = command.runs_migrate and record.info.version < command.new_version
        return is_due or record.info.version < command.old_version  # A key that the last upgrade has not reached.
    return not is_known(record, command) and (command.force or not is_recompiled(record, command))


def migrations_after(record: Record, command: Upgrade) -> tuple[bytes, ...] | None:
    """Return ``Record.migrations`` after an upgrade: the ``migrate`` functions that have run, or None if unknown."""
    if isinstance(command, DecidedUpgrade):
        return None if record.info.key_text else command.migrations
    # Under another Python, the same function has another version, so the history can no longer be compared.
    if not runs_migrate(record, command):
        return None
    # New versions of stored classes are an upgrade too. But a forced repeat reveals nothing about earlier functions.
    if record.migrations is None and command.force and command.about.class_id == record.info.about.class_id:
        return None
    # Keep the items of earlier classes: after a rollback, the workers of such a release pass their ``migrate`` again.
    # A function that ``older_callers`` has removed from the command counts as having run.
    ran = (_migration_of(command),) if command.migrate or command.migration_id else ()
    return tuple(dict.fromkeys((*(record.migrations or ()), *ran)))
