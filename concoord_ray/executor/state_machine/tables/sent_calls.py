"""The outboxes of object-to-object calls: each caller's commands to propose, and how far the log has executed them.

These records are stored outside the objects' data, since a call must execute even if its caller is deleted or frozen. A
call is *open* until its caller has the reply. The sizes of open calls are tracked here to enforce memory limits.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import takewhile

import msgspec

from concoord_ray.protocol.commands import Command, Entry, ObjectInfo, encode_message
from concoord_ray.protocol.object_sessions import REMEMBERED_SLOTS, session_of


class SentCalls(msgspec.Struct):
    """The records of all callers, by object id. An idle caller has only its ``executed`` seq."""

    #: The seq of the last command that the log has executed. All earlier ones are executed too.
    executed: dict[int, int] = {}
    #: The outbox: the entries after ``executed``, by seq, without gaps.
    waiting: dict[int, dict[int, Entry]] = {}
    #: The value of ``executed`` when all of the caller's grants were last revoked.
    revoked: dict[int, int] = {}
    #: The copies that ``restore`` has made, whose calls are held until a ``resume``. A family's id covers its keys.
    held: dict[int, None] = {}
    #: The deleted callers, each with the slot of its last activity, the oldest first.
    deleted: dict[int, int] = {}
    #: By frozen callee: the (caller, seq) of each call whose reply is withheld until the callee's replay.
    kept: dict[int, dict[tuple[int, int], None]] = {}
    #: By the id of a callee: the methods that upgrades have removed. Its callers may still have the old names.
    removed_methods: dict[int, dict[str, None]] = {}
    #: Memory usage: the class and the size of the open calls of each caller. Then the totals by class, and overall.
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
        """Append the result of ``next_entry`` to the object's outbox."""
        self.waiting.setdefault(object_id, {})[entry.seq] = entry

    def replace_waiting(self, object_id: int, seq: int, command: Command) -> None:
        """Replace the command of an outbox entry, unless the log has already executed that entry."""
        waiting = self.waiting.get(object_id, {})
        if seq in waiting:
            waiting[seq] = Entry(session_of(object_id), seq, (), encode_message(command))

    def record_usage(self, object_id: int, class_name: str, used_bytes: int) -> None:
        """Set the size of an object's open calls in ``room``, and update the totals for the class and global limits."""
        if object_id in self.room:
            previous_class, previous_bytes = self.room.pop(object_id)
            self.open_bytes -= previous_bytes
            self.bytes_by_class[previous_class] -= previous_bytes
            if not self.bytes_by_class[previous_class]:
                del self.bytes_by_class[previous_class]
        if used_bytes:
            self.room[object_id] = class_name, used_bytes
            self.open_bytes += used_bytes
            self.bytes_by_class[class_name] = self.bytes_by_class.get(class_name, 0) + used_bytes

    def find_largest_class(self) -> str:
        """Return the class whose open calls have the most bytes. There must be one."""
        return max(sorted(self.bytes_by_class), key=self.bytes_by_class.__getitem__)

    def first_waiting(self, object_id: int, limit: int) -> list[Entry]:
        """Return up to ``limit`` entries from the front of an object's outbox."""
        waiting = self.waiting.get(object_id, {})
        first = self.executed.get(object_id, 0) + 1
        return [waiting[seq] for seq in range(first, first + min(limit, len(waiting)))]

    def record_executed(self, object_id: int, seq: int) -> Entry | None:
        """Record that the log has executed an object's next seq. Remove and return the local entry for it, if any."""
        self.executed[object_id] = seq
        self.deleted.pop(object_id, None)
        waiting = self.waiting.get(object_id, {})
        entry = waiting.pop(seq, None)
        if not waiting:
            self.drop_waiting(object_id)
        return entry

    def drop_waiting(self, object_id: int) -> None:
        """Discard an object's outbox, whose entries must never have been passed to a leader."""
        self.waiting.pop(object_id, None)

    def drop_after(self, object_id: int, last_seq: int) -> None:
        """Do ``drop_waiting`` only for the entries after ``last_seq``."""
        entries = self.waiting.pop(object_id, {})
        if earlier := {seq: entry for seq, entry in entries.items() if seq <= last_seq}:
            self.waiting[object_id] = earlier

    def adopt(self, object_id: int, replayed: SentCalls) -> None:
        """Append the calls that an object made during the replay of its retained calls, unless they are known."""
        for entry in replayed.waiting.get(object_id, {}).values():
            if entry.seq == self.last_seq(object_id) + 1:
                self.add(object_id, entry)

    def revoke(self, object_id: int) -> None:
        """Record that all grants which an object has acquired so far are revoked."""
        self.revoked[object_id] = self.executed.get(object_id, 0)

    def hold(self, object_id: int) -> None:
        """Hold back the calls of an object, or of a family's keys."""
        self.held[object_id] = None

    def is_held(self, info: ObjectInfo) -> bool:
        """Return whether an object's calls wait for a ``resume``."""
        return info.object_id in self.held or info.family in self.held

    def release(self, object_ids: Iterable[int]) -> None:
        """Undo ``hold``."""
        for object_id in object_ids:
            self.held.pop(object_id, None)

    def withhold_reply(self, callee_id: int, object_id: int, seq: int) -> None:
        """Withhold the reply to a call until its callee is replayed."""
        self.kept.setdefault(callee_id, {})[object_id, seq] = None

    def is_withheld(self, object_id: int, seq: int) -> bool:
        """Return whether the reply to a call is withheld."""
        return any((object_id, seq) in calls for calls in self.kept.values())

    def take_withheld(self, callee_id: int) -> Iterable[tuple[int, int]]:
        """Undo ``withhold_reply`` for all calls to a callee, and return their callers and seqs."""
        return self.kept.pop(callee_id, ())

    def record_upgrade(self, old: ObjectInfo, new: ObjectInfo) -> None:
        """Record the methods that an upgrade has removed from a callee."""
        for method in old.methods:
            if method not in new.methods:
                self.removed_methods.setdefault(old.object_id, {})[method] = None

    def forget_callee(self, object_id: int) -> None:
        """Undo ``record_upgrade`` for an object that is deleted."""
        self.removed_methods.pop(object_id, None)

    def record_deleted(self, object_id: int, slot: int) -> None:
        """Record that a deleted caller has no work left, so that its seqs can eventually be discarded."""
        self.deleted.pop(object_id, None)  # It moves to the end.
        self.deleted[object_id] = slot

    def forget_deleted(self, slot: int) -> None:
        """Discard the seqs of callers that were deleted so long ago that no entry of theirs can still be in flight."""
        for object_id in list(takewhile(lambda each: self.deleted[each] < slot - REMEMBERED_SLOTS, self.deleted)):
            del self.deleted[object_id]
            self.executed.pop(object_id, None)
            self.revoked.pop(object_id, None)
