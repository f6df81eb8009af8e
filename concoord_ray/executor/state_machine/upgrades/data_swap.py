"""Replace the data of objects by the copy that an upgrade has loaded with their new classes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from concoord_ray.executor.state_machine.core.targets import Stub
from concoord_ray.executor.state_machine.tables.groups import Group, Record
from concoord_ray.executor.state_machine.tables.object_table import ObjectTable
from concoord_ray.runtime.pickling.interface.state import Code, Loaded
from concoord_ray.runtime.safe_repr import identity


class DataSwap:
    """Objects that are upgraded together: one object, or a batch of keys. Each is alone in its group."""

    def __init__(self, records: Sequence[Record], objects: ObjectTable) -> None:
        self.records = records
        group = records[0].group
        if len(records) > 1:
            group = Group({record.info.object_id: record for record in records}, codes=group.codes)
        #: The object's group, or a temporary group with all objects of the batch.
        self.group = group
        self._library = objects.library
        self._inbound = objects.effects.inbound  # The references from sessions and timers into the objects.
        #: The waiters, alarms and grants to which ``_inbound`` refers, in the same order as their copies.
        self.old_targets = self._inbound.of(group) if group.unloaded is None else []

    def swap(self, loaded: Loaded, codes: Sequence[Code]) -> None:
        """Replace the objects' data and code by those of the copy. The first of ``codes`` has their new class."""
        self._redirect_references(loaded.targets)
        for record in self.records:
            group = record.group
            group.set_codes(codes, self._library)
            group.add_installed(package for code in group.codes for package in code.stored.installed)
            record.set_code(group.codes[0])
            group.install(*loaded)

    def _redirect_references(self, new_targets: list[Any]) -> None:
        """Repoint the sessions' and deadlines' references from *targets* in the group's old data to their copies.

        A target is a primitive (such as a lock), a waiter (a blocked call), an alarm (a primitive's timer) or a grant
        (a revocable acquisition). If the old data were never loaded, the references are stubs: indexes into
        ``new_targets``, the copies. A *frozen* (quarantined) group has stashed these references in its own state.
        """
        group = self.group

        def resolve_stub(target: Any) -> Any:
            return new_targets[target.index] if type(target) is Stub and group.has(target) else target

        if group.unloaded is not None:  # If the group is also frozen, ``Group.install`` resolves the stashed stubs.
            if group.frozen is None:
                self._inbound.replace(resolve_stub)
            return
        by_old = {identity(old): new for old, new in zip(self.old_targets, new_targets, strict=True)}
        if group.frozen is not None:
            group.replace_frozen_targets(lambda target: by_old[identity(target)])
        elif by_old:
            self._inbound.replace(lambda target: by_old.get(identity(target), target))
