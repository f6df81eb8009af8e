"""Keep ``migrate`` from running for unchanged code, if the caller sends only the ids of its classes.

A docstring or a patch of Python may change an id. Such a caller cannot tell, so the replicas compare its classes with
the object's. The upgrade itself still applies, since these fingerprints omit the variables that the code mutates.
"""

from __future__ import annotations

from msgspec.structs import replace

from concoord_ray.errors import UpgradeRefused
from concoord_ray.executor.state_machine.tables.answers import run
from concoord_ray.executor.state_machine.tables.groups import Record
from concoord_ray.executor.state_machine.upgrades.version_rules import is_known
from concoord_ray.protocol.commands import Upgrade, named
from concoord_ray.protocol.deployments import ID_BYTES
from concoord_ray.protocol.execution_marker import mark
from concoord_ray.runtime.context import CallContext
from concoord_ray.runtime.hash_numbers import numbering
from concoord_ray.runtime.pickling.interface.classes import goes_by_value, have_same_code, version_of
from concoord_ray.runtime.pickling.interface.values import GroupTable

#: The ``RULES_VERSION`` from which the replicas make this comparison.
_COMPARES_SINCE = 14


def without_needless_migrate(context: CallContext, record: Record, command: Upgrade) -> Upgrade:
    """Return the command, without its ``migrate`` if the code is unchanged and the object does not need the function.

    Raises UpgradeRefused if the code is unchanged, and the object may need it.
    """
    if command.deployment is not None or command.force or not command.migrate or is_known(record, command):
        return command
    if context.effects.rules_version < _COMPARES_SINCE or not record.is_usable:
        return command
    mark(command.object_id, "__setstate__")
    if run(context, _is_unchanged, (record, command)) is not True:  # The upgrade itself reports any error.
        return command
    has_run = any(item[ID_BYTES:] == command.migration_id for item in record.migrations or ())
    # A task's pickle has only the names of the code that it imports, which may have been edited.
    is_as_created = record.migrations is None and not record.code.find_tasks()
    if has_run or is_as_created:
        return replace(command, migrate=b"")
    raise UpgradeRefused(
        f"{named(record.info)} has this class already, except for docstrings or for code that its Ray tasks import, "
        f"and is not known to have had this migrate function. Nothing has changed. If the data need it, upgrade once "
        f"with force=True (--force), which runs it. Otherwise remove migrate."
    )


def _is_unchanged(record: Record, command: Upgrade) -> bool:
    """Return whether each class of an upgrade has the code of the object's class of that name."""
    held = {name: cls for code in reversed(record.group.codes) for name, cls in code.names.items()}
    for class_id, pickled in {**command.classes, command.about.class_id: command.cls}.items():
        with numbering(class_id.hex()):
            new = GroupTable({}).load(pickled)
        if not goes_by_value(new) and class_id != record.info.about.class_id:
            return False  # It is imported, so its id is all that shows an update of its package.
        old = record.code.cls if class_id == command.about.class_id else held.get(version_of(new).full_name)
        if old is None or not have_same_code(old, new):
            return False
    return True
