"""Send a snapshot from one replica to another, in chunks.

A replica that needs slots which no other replica still has in its log pulls a snapshot, chunk by chunk. The receiver
picks any replica that answers, and requests one chunk at a time. So a large snapshot never fills a connection that
other messages need, and the sender need not track the receivers' progress. The sender takes a snapshot unless it has
one that is new enough, and drops it when nobody has pulled for a while. The leader is asked last: it has other work.

``above`` is always the slot that a snapshot must be beyond to be useful to the receiver. A sender gives each snapshot a
``number``, so that chunks of two snapshots are never mixed. A receiver's first pull accepts ``_ANY`` number.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from concoord_ray.config import Config
from concoord_ray.paxos.messages import Member, SnapshotChunk, SnapshotComing, SnapshotPull
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.user_code_faults import FaultRecord

#: Another replica is asked after this many retransmission intervals of silence.
_SILENT_INTERVALS = 20
#: A replica that answers that it is taking a snapshot is waited for up to this many retransmission intervals.
_TAKING_INTERVALS = 240
#: A request is retried after this multiple of the last reply's latency, so as not to flood a slow connection.
_REPEAT_FACTOR = 4
#: The snapshot number in a pull that accepts any snapshot which is new enough.
_ANY = -1
#: Size of the part of a snapshot in one message.
_CHUNK_BYTES = 1 << 20
#: Time before a snapshot that nobody fetches is dropped from memory.
RETAIN_S = 10.0


class Snapshot(NamedTuple):
    """The state with the effects of all slots below ``slot``, as bytes (``snapshots.snapshot``)."""

    slot: int
    data: ChunkedBytes
    #: One for each group that could not be pickled, and is not quarantined yet. A snapshot with faults is only good for
    #: a backup or a recovery: other replicas may be able to pickle those groups.
    faults: Sequence[FaultRecord] = ()
    #: Whether the state has a divergence that the log has not reported (Rule R27). It is then only good for a recovery.
    is_in_doubt: bool = False


def make_refusal(slot: int) -> SnapshotChunk:
    """Return the answer of a replica that has no state beyond this slot. The receiver then asks another replica."""
    return SnapshotChunk(slot=slot, number=_ANY, offset=0, size_bytes=0, data=b"")


class SnapshotSource:
    """The sending side: serves one replica's snapshots to others."""

    def __init__(self) -> None:
        self._held: Snapshot | None = None
        #: Number of the held snapshot, unique in this process.
        self._number = 0
        self._pulled_at_s = 0.0
        #: The replicas that wait for a snapshot to be taken, with their requests.
        self._waiting: dict[Member, SnapshotPull] = {}

    @property
    def is_wanted(self) -> bool:
        """Whether a replica waits for a snapshot to be taken."""
        return bool(self._waiting)

    def answer(
        self, receiver: Member, pull: SnapshotPull, first_slot: int, next_slot: int, now_s: float
    ) -> SnapshotChunk | SnapshotComing:
        """Return the requested chunk, a refusal, or ``SnapshotComing`` if a snapshot has to be taken first.

        This replica's log goes from ``first_slot`` to ``next_slot``. It refuses unless it is ahead of the receiver.
        """
        if next_slot <= pull.above:
            return make_refusal(next_slot)
        held = self._held
        # A snapshot from before the log's beginning would leave the receiver without the slots that follow it.
        min_slot = max(first_slot, pull.above + 1)
        if held is not None and held.slot >= min_slot and pull.number in (_ANY, self._number):
            self._pulled_at_s = now_s
            return self._cut_chunk(held, pull.offset)
        self._waiting[receiver] = pull
        return SnapshotComing(pull.above)

    def publish(self, snapshot: Snapshot, now_s: float) -> list[tuple[Member, SnapshotChunk]]:
        """Hold a new snapshot to serve, and return its first chunk for each waiting replica that can use it."""
        self._held = snapshot
        self._number += 1
        self._pulled_at_s = now_s
        waiting = self._waiting
        self._waiting = {}
        return [(to, self._cut_chunk(snapshot, 0)) for to, pull in waiting.items() if snapshot.slot > pull.above]

    def refuse_waiting(self) -> list[tuple[Member, SnapshotChunk]]:
        """Return a refusal for each waiting replica, because this replica cannot take a snapshot."""
        waiting = self._waiting
        self._waiting = {}
        return [(to, make_refusal(pull.above)) for to, pull in waiting.items()]

    def drop(self) -> None:
        """Drop the held snapshot, which must not be sent any more."""
        self._held = None

    def tick(self, now_s: float) -> None:
        """Drop the held snapshot if nobody pulls it."""
        if self._held is not None and now_s - self._pulled_at_s > RETAIN_S:
            self._held = None

    def _cut_chunk(self, held: Snapshot, offset: int) -> SnapshotChunk:
        data = held.data.cut(offset, _CHUNK_BYTES)
        return SnapshotChunk(slot=held.slot, number=self._number, offset=offset, size_bytes=len(held.data), data=data)


class SnapshotSink:
    """The receiving side: pulls a snapshot for a replica that is behind."""

    def __init__(self, config: Config) -> None:
        """Create the receiving side, with no transfer in progress."""
        self._interval_s = config.retransmit_interval_s
        self._source: Member | None = None  # The replica that is being pulled from, if any.
        #: The source's number of the snapshot that is arriving, and its bytes so far.
        self._number = _ANY
        self._received = ChunkedBytes()
        #: The times when this source was first asked, last answered, and was last asked.
        self._chosen_at_s = 0.0
        self._heard_at_s = 0.0
        self._asked_at_s = 0.0
        #: The time after which the last request is repeated.
        self._repeat_after_s = self._interval_s

    def stop(self) -> None:
        """Stop pulling: nothing is missing any more."""
        if self._source is not None:
            self._source = None
            self._discard_chunks()

    def tick(self, above: int, sources: tuple[Member, ...], now_s: float) -> list[tuple[Member, SnapshotPull]]:
        """Return the ``SnapshotPull`` to send now, if any, with its destination.

        An unanswered pull is retried with exponential backoff. After a timeout, the next of ``sources`` is tried.
        """
        if not sources:
            return []
        is_silent = now_s - self._heard_at_s > max(_SILENT_INTERVALS * self._interval_s, self._repeat_after_s)
        if self._source not in sources or is_silent:
            self._choose_next_source(sources, now_s)
        elif now_s - self._asked_at_s >= self._repeat_after_s:
            self._repeat_after_s *= 2
        else:
            return []
        return self._ask(above, now_s)

    def extend_timeout(self, source: Member, now_s: float) -> None:
        """Extend the timeout for the sending replica, which has said that it is still taking the snapshot."""
        if source == self._source and now_s - self._chosen_at_s < _TAKING_INTERVALS * self._interval_s:
            self._heard_at_s = now_s
            self._repeat_after_s = self._interval_s * _REPEAT_FACTOR

    def receive(
        self, source: Member, chunk: SnapshotChunk, above: int, now_s: float
    ) -> tuple[Snapshot | None, list[tuple[Member, SnapshotPull]]]:
        """Append a received chunk. Return the snapshot if it is now complete (else None), and the pulls to send."""
        if source != self._source:
            return None, []
        if chunk.slot <= above:  # A refusal. Count the source as silent, so that the next tick tries another source.
            self._heard_at_s = -math.inf
            return None, []
        if chunk.offset == 0 and self._number == _ANY:
            self._number = chunk.number
        elif chunk.offset == 0 and chunk.number != self._number:  # The source has a new snapshot: restart.
            self._discard_chunks()
            return None, self._ask(above, now_s)
        if not self._is_next(chunk):  # A duplicate, stale or malformed chunk.
            return None, []
        # Adapt the retry timeout to this chunk's latency. It was first requested when the previous chunk arrived.
        took_s = min(now_s - self._heard_at_s, _SILENT_INTERVALS * self._interval_s)
        self._repeat_after_s = max(self._interval_s, _REPEAT_FACTOR * took_s)
        self._heard_at_s = now_s
        self._received.write(chunk.data)
        if len(self._received) < chunk.size_bytes:
            return None, self._ask(above, now_s)
        complete = Snapshot(chunk.slot, self._received)
        self._discard_chunks()
        return complete, []

    def _is_next(self, chunk: SnapshotChunk) -> bool:
        """Return whether a chunk continues the bytes so far, and stays within the size that it announces."""
        if chunk.number != self._number or chunk.offset != len(self._received):
            return False
        return 0 < len(chunk.data) <= chunk.size_bytes - chunk.offset

    def _choose_next_source(self, sources: tuple[Member, ...], now_s: float) -> None:
        position = sources.index(self._source) + 1 if self._source in sources else 0
        self._source = sources[position % len(sources)]
        self._discard_chunks()
        self._repeat_after_s = self._interval_s
        self._chosen_at_s = self._heard_at_s = now_s

    def _ask(self, above: int, now_s: float) -> list[tuple[Member, SnapshotPull]]:
        assert self._source is not None
        self._asked_at_s = now_s
        return [(self._source, SnapshotPull(above, self._number, offset=len(self._received)))]

    def _discard_chunks(self) -> None:
        self._number = _ANY
        self._received = ChunkedBytes()
