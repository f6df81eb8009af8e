"""The leader's queue of commands: its bounds, and which commands go into one batch.

Slots are executed in order, so a call waits for everything proposed before it (head-of-line blocking). Bulk data
therefore wait in this queue instead of the log, because here the calls of other sessions (clients) can overtake them.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from itertools import accumulate

import msgspec

from concoord_ray.config import Config
from concoord_ray.protocol.commands import NO_SESSION, Entry, ExpireSession, UpdateReferences
from concoord_ray.protocol.decoding import command_of

#: The encoded size of an entry without its command and acks, of each ack, and of each seq in ``Entry.after``.
_ENTRY_BYTES = 32
_ACK_BYTES = 18
_SEQ_BYTES = 9

_MAX_BATCH_COMMANDS = 4096
_MAX_BATCH_BYTES = 4 << 20
#: The leader is busy if it has this many commands that are not applied.
_BUSY_COMMANDS = 4
#: A batch of this size gains little from more commands, since the fixed cost of its slot is already amortized.
_EFFICIENT_COMMANDS = 32
_EFFICIENT_BYTES = 64 << 10
#: No further batch is proposed while the proposed but unapplied batches total this size.
_MAX_BYTES_IN_FLIGHT = 16 << 20
#: Entries up to this size are limited only in number. Otherwise one process's bulk data could keep out all other calls.
_SMALL_BYTES = 1 << 10


def size_of(entry: Entry) -> int:
    """Return an upper bound for an entry's encoded size in a batch, assuming realistic session ids and seqs."""
    return len(entry.command) + _ENTRY_BYTES + _ACK_BYTES * len(entry.acks) + _SEQ_BYTES * len(entry.after)


def _affected_session(entry: Entry) -> int:
    """Return an entry's session or, for a sessionless entry, the session that its command names.

    This stops the expiry of a session from overtaking the calls that the leader has accepted from that session.
    """
    if entry.session != NO_SESSION:
        return entry.session
    command = command_of(entry)
    return command.session if isinstance(command, (ExpireSession, UpdateReferences)) else NO_SESSION


class _ProposedBatch(msgspec.Struct, gc=False):
    slot: int
    n_entries: int
    size_bytes: int


class Backlog:
    """The commands that the leader has accepted and not yet executed, and their size.

    A command counts until its slot is applied here: while it waits to be proposed, while acceptors vote, and while user
    code holds up the executor. So this limit bounds every queue behind the leader. Parked calls do not count, so the
    release of a lock is accepted however many calls wait for the lock.
    """

    def __init__(self, config: Config) -> None:
        """Create an empty backlog. A command counts until it is applied, so the executor's queue is bounded too."""
        #: The entries that wait to be proposed, and their size.
        self.waiting: list[Entry] = []
        self._waiting_bytes = 0
        #: The batches that are proposed and not applied, in slot order.
        self._proposed: deque[_ProposedBatch] = deque()
        #: The number and the size of the waiting and the proposed entries together.
        self._n_entries = 0
        self._size_bytes = 0
        self._max_entries = config.max_queued_commands  # Above these two limits, clients are told to retry later.
        self._max_bytes = config.max_queued_bytes
        self._max_batch_bytes = min(_MAX_BATCH_BYTES, config.max_payload_bytes)

    def __len__(self) -> int:
        return self._n_entries

    def is_full_for(self, size_bytes: int) -> bool:
        """Return whether a client's entry of this size must be refused for now."""
        if self._n_entries >= self._max_entries:
            return True
        return size_bytes > _SMALL_BYTES and self._size_bytes >= self._max_bytes

    def add(self, entry: Entry, size_bytes: int) -> None:
        """Add an entry; ``size_bytes`` is its ``size_of``. The leader adds its own entries even to a full backlog."""
        self._n_entries += 1
        self._size_bytes += size_bytes
        self.waiting.append(entry)
        self._waiting_bytes += size_bytes

    def take_batch(self, slot: int) -> tuple[Entry, ...]:
        """Remove and return the entries to propose in ``slot``: as many as the limits allow, and at least one."""
        entries = self.waiting
        size_bytes = self._waiting_bytes
        if len(entries) <= _MAX_BATCH_COMMANDS and size_bytes <= self._max_batch_bytes:
            self.waiting = []
        else:
            running_totals = list(accumulate(map(size_of, entries[:_MAX_BATCH_COMMANDS])))
            n_fitting = max(1, bisect_right(running_totals, self._max_batch_bytes))
            self.waiting = entries[n_fitting:]
            entries = entries[:n_fitting]
            size_bytes = running_totals[n_fitting - 1]
            if n_fitting < len(running_totals):  # The byte limit was hit, so these sessions may be sending bulk data.
                self._move_to_back(set(map(_affected_session, entries)))  # Let other sessions' entries go first.
        self._waiting_bytes -= size_bytes
        self._proposed.append(_ProposedBatch(slot, len(entries), size_bytes))  # They count as backlog until applied.
        return tuple(entries)

    def _move_to_back(self, sessions: set[int]) -> None:
        """Let the other sessions go first. The sort is stable, so a session's entries keep their order (Rule R8)."""
        self.waiting.sort(key=lambda entry: _affected_session(entry) in sessions)

    def should_linger(self) -> bool:
        """Return whether the leader is busy, and its next batch is so small that it should wait for those in flight."""
        if self._n_entries < _BUSY_COMMANDS or not self._proposed:
            return False
        return len(self.waiting) < _EFFICIENT_COMMANDS and self._waiting_bytes < _EFFICIENT_BYTES

    def has_window(self, decided_below: int) -> bool:
        """Return whether the limit on bytes in flight allows another batch to be proposed."""
        if self._size_bytes < _MAX_BYTES_IN_FLIGHT:  # The usual case.
            return True
        if self._size_bytes - self._waiting_bytes < _MAX_BYTES_IN_FLIGHT:
            return True
        # However large a batch is, the acceptors may vote on the next batch while the executor works on this one.
        return len(self._proposed) == 1 and self._proposed[0].slot < decided_below

    def discard_applied(self, applied_slot: int) -> None:
        """Stop counting the entries in the slots below ``applied_slot``."""
        while self._proposed and self._proposed[0].slot < applied_slot:
            batch = self._proposed.popleft()
            self._n_entries -= batch.n_entries
            self._size_bytes -= batch.size_bytes

    def clear(self) -> None:
        """Discard all entries, because this replica has stopped leading."""
        self.waiting.clear()
        self._proposed.clear()
        self._n_entries = self._size_bytes = self._waiting_bytes = 0
