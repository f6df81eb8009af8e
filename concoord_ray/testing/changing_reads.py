"""Notice a ``@readonly`` method that changes its object, by a digest of the object before the read and after it.

A real ensemble cannot afford that. There only the leader would have the change, and a failover would undo it.
"""

from __future__ import annotations

import warnings
from collections import defaultdict
from collections.abc import Callable
from itertools import islice
from typing import Any, NamedTuple

from concoord_ray.api.determinism import NondeterminismWarning
from concoord_ray.errors import NotDeterministic
from concoord_ray.pickling.cloudpickle_private import slot_names
from concoord_ray.pickling.state_digests import digest_graph
from concoord_ray.protocol.commands import Call, Entry
from concoord_ray.protocol.decoding import decode_command
from concoord_ray.state_machine.state_machine import StateMachine
from concoord_ray.state_machine.tables.group_picklers import saving
from concoord_ray.state_machine.tables.groups import Record
from concoord_ray.state_machine.tables.inner_values import values_in


class ChangeByRead(NamedTuple):
    """The change that a read has made."""

    #: As "Class.method".
    method: str
    #: As "self.a and self.b".
    attributes: str
    #: Whether the read has only looked up missing keys of a ``defaultdict``.
    is_lookup: bool

    def report(self) -> Exception | None:
        """Return the error that the read's caller gets in place of the result, or warn and return None."""
        if not self.is_lookup:
            return NotDeterministic(
                f"{self.method} is @readonly, but has changed {self.attributes}. In a real ensemble only the leader "
                f"would have that change, and a failover would undo it. Remove @readonly, or move the change to "
                f"another method."
            )
        text = (
            f"{self.method} is @readonly, but has added a key to a defaultdict in {self.attributes} by looking it up. "
            f"In a real ensemble only the leader would have that key. Write .get(key, default) instead."
        )
        try:
            warnings.warn(text, NondeterminismWarning, stacklevel=1)
        except NondeterminismWarning as warning:  # A filter has made it an error. This may be the client's own thread.
            return warning
        return None


class ReadWatch:
    """Remembers the object of a read that is about to run. It watches only the classes of users."""

    def __init__(self, machine: StateMachine, entry: Entry) -> None:
        self._effects = machine.effects
        command = decode_command(entry.command)
        record = _object_of(machine, command) if type(command) is Call else None
        self._instance = None if record is None else record.instance
        if record is None or type(command) is not Call:
            return
        self._method = f"{record.info.class_name}.{command.method}"
        with saving(self._effects):
            # Only this digest decides. It leaves out what no snapshot has, such as a cached property.
            self._digest = digest_graph(self._instance)
            self._attribute_digests = self._digest_attributes()
            self._sizes = [(value, len(value)) for value in values_in([self._instance]) if type(value) is defaultdict]

    def find_change(self) -> ChangeByRead | None:
        """After the read, return what it has changed; None if it has changed nothing."""
        if self._instance is None:
            return None
        with saving(self._effects):
            if digest_graph(self._instance) == self._digest:
                return None
            before = self._attribute_digests
            after = self._digest_attributes()
            changed = [f"self.{name}" for name in before | after if before.get(name) != after.get(name)]
            return ChangeByRead(self._method, " and ".join(changed) or "its object", self._has_only_looked_up())

    def _digest_attributes(self) -> dict[str, bytes | None]:
        instance = self._instance
        in_slots = {name: getattr(instance, name, None) for name in slot_names(type(instance))}
        return {name: digest_graph(value) for name, value in (getattr(instance, "__dict__", {}) | in_slots).items()}

    def _has_only_looked_up(self) -> bool:
        """Return whether the object is as before, but for new keys of defaultdicts that have their default values."""
        added = [(table, key, table[key]) for table, size in self._sizes for key in islice(table, size, None)]
        if not all(_is_default(value, table.default_factory) for table, _, value in added):
            return False
        for table, key, _ in added:
            del table[key]
        is_as_before = digest_graph(self._instance) == self._digest
        for table, key, value in added:  # A real leader keeps them too.
            table[key] = value
        return is_as_before


def _object_of(machine: StateMachine, read: Call) -> Record | None:
    """Return the object that a read is for; None if it does not exist, is quarantined, or is a shipped one."""
    record = machine.objects.find_usable(machine.state.keyed_objects.target_of(read))
    return None if record is None or record.info.is_family or record.code.is_shipped else record


def _is_default(value: Any, factory: Callable[[], Any] | None) -> bool:
    """Return whether a value is what a defaultdict's factory makes, perhaps after further lookups in it."""
    if type(value) is defaultdict:
        return all(_is_default(inner, value.default_factory) for inner in value.values())
    return factory is not None and digest_graph(value) == digest_graph(factory())
