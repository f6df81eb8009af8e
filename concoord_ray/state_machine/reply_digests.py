"""Digest the replies of each slot, and check them against the leader's digests in the log (Rule R25).

The leader logs its digests in a later batch. Until then a replica's own digests are part of its state, so that a
snapshot from between the two slots does not escape the check.

Only calls that may run code of a user's are digested. The shipped classes answer by the log alone, whatever is
installed.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import msgspec

from concoord_ray.pickling.comparing import ResultHasher
from concoord_ray.pickling.exceptions import error_summary
from concoord_ray.protocol.commands import FaultKind, FaultRecord, MethodFlag, Outcome, ReplyDigests
from concoord_ray.state_machine.tables.groups import Group, Record
from concoord_ray.state_machine.tables.object_table import ObjectTable
from concoord_ray.state_machine.tables.sessions import Answer

#: The methods of shipped classes that call a function of the caller's.
CALLING_BACK = frozenset({"alter_and_get", "apply", "get_and_alter"})
_NAMED_READS = 8


class SlotReplies(msgspec.Struct, array_like=True, gc=False):
    """The digests of this replica's replies in one slot."""

    digests: ReplyDigests
    #: The index of the first entry in which a method has replied, by object id and method.
    entries: dict[tuple[int, str], int]

    def summary(self, objects: ObjectTable, object_id: int, answer: Answer | None, result: Any) -> bytes:
        """Return the bytes to digest for an answer that is not ``PLAIN``, or for None, which is a call that waits.

        No digest depends on the bytes of a pickle, which differ between equal values. An exception counts by the name
        of its class, because its text may have a memory address, or be worded otherwise by another Python.
        """
        if answer is None:
            return b"waits"
        if answer.outcome is Outcome.RAISED:
            return error_summary(answer.payload).partition(":")[0].replace(" ", ".").rpartition(".")[2].encode()
        records = (objects.group(object_id) or Group()).objects.values()
        hasher = ResultHasher(self.digests.slot, (each.instance for each in records))
        summary = hasher.hashed(result)
        if hasher.versions:
            self.digests.versions.setdefault(object_id, {}).update(hasher.versions)
        return summary

    def faults(self, logged: ReplyDigests, objects: ObjectTable) -> Iterator[FaultRecord]:
        """Yield a fault for each object that has replied otherwise than on the leader.

        An object that is deleted or quarantined by now is left out: it is not served, and may have skipped calls.
        """
        own = self.digests
        for object_id, digest in own.by_object.items():
            if logged.by_object.get(object_id, digest) == digest or (record := objects.usable(object_id)) is None:
                continue
            theirs = logged.versions.get(object_id, {})
            if all(theirs.get(name, version) == version for name, version in own.versions.get(object_id, {}).items()):
                entries = {method: entry for (each, method), entry in self.entries.items() if each == object_id}
                methods = " or ".join(f"{record.info.class_name}.{method}" for method in entries)
                yield FaultRecord(
                    (object_id,), methods, _cause(record), own.slot, min(entries.values()), FaultKind.REPLY
                )


def _cause(record: Record) -> str:
    """Describe the fault. It names the object's reads, because a replay lacks whatever they have changed."""
    reads = [name for name, flags in record.info.methods.items() if flags & MethodFlag.READONLY][:_NAMED_READS]
    hint = f" (does a @readonly method change the object: {', '.join(reads)}?)" if reads else ""
    return f"answers differently in a replay than it did when it was called{hint}"
