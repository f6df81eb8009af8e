"""Give objects the stored classes of an upgrade that they have not received yet.

An object converts each arriving value to the first version of its class that it has received (``class_resolution``).
During a rolling deploy, that version must come from the upgrade, and not from an old worker's call.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from concoord_ray.executor.state_machine.tables.answers import run
from concoord_ray.executor.state_machine.tables.groups import Record
from concoord_ray.protocol.deployments import CodePart
from concoord_ray.runtime.context import CallContext
from concoord_ray.runtime.pickling.interface.state import Code, Library


def add_stored_classes(
    context: CallContext, records: Iterable[Record], parts: Sequence[CodePart], library: Library
) -> None:
    """Add each class in ``parts`` to the objects that have no version of it, as if it had arrived in an argument."""
    classes = [part for part in parts if part.cls]
    added: dict[tuple[Code, ...], tuple[Code, ...]] = {}  # By a group's codes, which most keys of a family share.
    for record in records if classes else ():
        group = record.group
        # A container keeps its values as bytes, so that the replicas need not load their classes.
        if record.code.is_builtin or record.info.about.stores or not group.is_running:
            continue
        before = group.codes
        if before not in added:
            for part in classes:
                # An error does not fail the upgrade: a call that passes such a value raises it, and stores nothing.
                run(context, group.add_class_if_missing, (part.name, part.cls, part.fingerprints[0].hex(), library))
            added[before] = group.codes[len(before) :]
        for code in added[before]:
            group.add_code(code, library)
