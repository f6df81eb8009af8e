"""The commands that objects have sent: which are still to be proposed, and how far the log has executed them.

These records are outside of the objects' data, since a call must execute even if its caller is deleted or frozen.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import takewhile

import msgspec

from concoord_ray.protocol.commands import Command, Entry, ObjectInfo, encode_message
from concoord_ray.protocol.object_sessions import REMEMBERED_SLOTS, session_of


class SentCalls(msgspec.Struct):
    """The records of all callers, by their object ids. Of an idle caller only a number is left."""

    #: The seq of the last command that the log has executed. All earlier ones are executed too.
    executed: dict[int, int] = {}
    #: The entries that follow it, by their seqs, without a gap.
    waiting: dict[int, dict[int, Entry]] = {}
    #: The value of ``executed`` when all of the caller's grants were last taken from it.
    revoked: dict[int, int] = {}
    #: The copies that ``restore`` has made, whose calls wait for a ``resume``. A family stands for its keys.
    held: dict[int, None] = {}
    #: The deleted callers, each with the slot in which it was last of concern. The oldest comes first.
    deleted: dict[int, int] = {}
    #: By the id of a frozen object: the callers and seqs of the calls whose answers only its replay can tell.
    kept: dict[int, dict[tuple[int, int], None]] = {}
    #: By the id of a callee: the methods that upgrades have removed. Its callers may still have the old names.
    removed_methods: dict[int, dict[str, None]] = {}
    #: The class of each caller with open calls, and the size that these count as. Then the sums by class, and in all.
    room: dict[int, tuple[str, int]] = {}
    bytes_by_class: dict[str, int] = {}
    open_bytes: int = 0

    def last_seq(self, object_id: int) -> int:
        """Return the seq of an object's last command."""
        return self.executed.get(object_id, 0) + len(self.waiting.get(object_id, ()))

    def next_entry(self, object_id: int, command: Command, after: tuple[int, ...] = ()) -> Entry:
        """Return the entry for an object's next command."""
        return Entry(session_of(object_id), self.last_seq(object_id) + 1, (), encode_message(command), after)

    def add(self, object_id: int, entry: Entry) -> None:
        """Let the result of ``next_entry`` wait to be proposed."""
        self.waiting.setdefault(object_id, {})[entry.seq] = entry

    def replace_waiting(self, object_id: int, seq: int, command: Command) -> None:
        """Have another command proposed in place of an entry, unless the log has executed that."""
        waiting = self.waiting.get(object_id, {})
        if seq in waiting:
            waiting[seq] = Entry(session_of(object_id), seq, (), encode_message(command))

    def note_room(self, object_id: int, class_name: str, used_bytes: int) -> None:
        """Record the size of an object's open calls."""
        if object_id in self.room:
            former_class, former_bytes = self.room.pop(object_id)
            self.open_bytes -= former_bytes
            self.bytes_by_class[former_class] -= former_bytes
            if not self.bytes_by_class[former_class]:
                del self.bytes_by_class[former_class]
        if used_bytes:
            self.room[object_id] = class_name, used_bytes
            self.open_bytes += used_bytes
            self.bytes_by_class[class_name] = self.bytes_by_class.get(class_name, 0) + used_bytes

    def find_largest_class(self) -> str:
        """Return the class whose open calls have the most bytes. There must be one."""
        return max(sorted(self.bytes_by_class), key=self.bytes_by_class.__getitem__)

    def first_waiting(self, object_id: int, limit: int) -> list[Entry]:
        """Return the first of an object's waiting entries."""
        waiting = self.waiting.get(object_id, {})
        first = self.executed.get(object_id, 0) + 1
        return [waiting[seq] for seq in range(first, first + min(limit, len(waiting)))]

    def note_executed(self, object_id: int, seq: int) -> Entry | None:
        """Record that the log has an object's next entry. Return the one that has waited here under that number."""
        self.executed[object_id] = seq
        self.deleted.pop(object_id, None)
        waiting = self.waiting.get(object_id, {})
        entry = waiting.pop(seq, None)
        if not waiting:
            self.drop_waiting(object_id)
        return entry

    def drop_waiting(self, object_id: int) -> None:
        """Forget the entries of an object that have never been offered to a leader."""
        self.waiting.pop(object_id, None)

    def drop_after(self, object_id: int, last_seq: int) -> None:
        """Do ``drop_waiting`` only for the entries after ``last_seq``."""
        entries = self.waiting.pop(object_id, {})
        if earlier := {seq: entry for seq, entry in entries.items() if seq <= last_seq}:
            self.waiting[object_id] = earlier

    def adopt(self, object_id: int, replayed: SentCalls) -> None:
        """Add the calls that an object has made in the replay of its kept calls, and that the log does not have."""
        for entry in replayed.waiting.get(object_id, {}).values():
            if entry.seq == self.last_seq(object_id) + 1:
                self.add(object_id, entry)

    def revoke(self, object_id: int) -> None:
        """Record that all that an object has acquired so far is taken from it."""
        self.revoked[object_id] = self.executed.get(object_id, 0)

    def hold(self, object_id: int) -> None:
        """Let the calls of an object, or of a family's keys, wait."""
        self.held[object_id] = None

    def is_held(self, info: ObjectInfo) -> bool:
        """Return whether an object's calls wait for a ``resume``."""
        return info.object_id in self.held or info.family in self.held

    def release(self, object_ids: Iterable[int]) -> None:
        """Undo ``hold``."""
        for object_id in object_ids:
            self.held.pop(object_id, None)

    def keep(self, callee_id: int, object_id: int, seq: int) -> None:
        """Hold back the answer to a call until its callee is replayed."""
        self.kept.setdefault(callee_id, {})[object_id, seq] = None

    def is_held_back(self, object_id: int, seq: int) -> bool:
        """Return whether the answer to a call is held back."""
        return any((object_id, seq) in calls for calls in self.kept.values())

    def take_kept(self, callee_id: int) -> Iterable[tuple[int, int]]:
        """Undo ``keep`` for all calls of an object, and return their callers and seqs."""
        return self.kept.pop(callee_id, ())

    def note_upgrade(self, old: ObjectInfo, new: ObjectInfo) -> None:
        """Record the methods that a callee has lost."""
        for method in old.methods:
            if method not in new.methods:
                self.removed_methods.setdefault(old.object_id, {})[method] = None

    def forget_callee(self, object_id: int) -> None:
        """Undo ``note_upgrade`` for an object that is deleted."""
        self.removed_methods.pop(object_id, None)

    def note_deleted(self, object_id: int, slot: int) -> None:
        """Record that a deleted object has nothing left to do."""
        self.deleted.pop(object_id, None)  # It moves to the end.
        self.deleted[object_id] = slot

    def forget_deleted(self, slot: int) -> None:
        """Forget the numbers of the deleted objects of which no entry can come any more."""
        for object_id in list(takewhile(lambda each: self.deleted[each] < slot - REMEMBERED_SLOTS, self.deleted)):
            del self.deleted[object_id]
            self.executed.pop(object_id, None)
            self.revoked.pop(object_id, None)
