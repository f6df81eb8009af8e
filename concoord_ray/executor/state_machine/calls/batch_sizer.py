"""Adaptive sizing of outbox batches: the object-to-object calls and replies that the leader proposes together.

Clients' calls wait behind such a batch, so it is limited in entries, bytes and estimated execution time. As in
``client.pacing``, a new kind of entry starts in a small batch, and its measured cost sizes the next batch.

The sizes are only a hint for the leader. They are not in snapshots, and may differ between replicas.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import islice

from concoord_ray.config import Config
from concoord_ray.executor.state_machine.state import ReplicatedState
from concoord_ray.protocol.commands import Call, Deliver, Entry
from concoord_ray.protocol.decoding import command_of

#: The limits of one batch. An entry above the byte limit is proposed alone.
_BATCH_ENTRIES = 64
_BATCH_BYTES = 1 << 20
_BATCH_S = 0.05
_ENVELOPE_BYTES = 40
#: The entry limit grows by this much per client entry since the last batch, up to ``_MAX_ENTRIES``. Otherwise a stream
#: of client calls that each call another object would outrun those nested calls.
_ENTRIES_PER_CLIENT_ENTRY = 8
_MAX_ENTRIES = 4096
#: A batch may have this many entries, however slow. For the same reason as above, it may have four more per nested call
#: of a client entry: the request and the reply, both for that call and for one call that it makes in turn.
_MIN_ENTRIES = 2
_ENTRIES_PER_NESTED_CALL = 4
#: The assumed cost of a new kind of entry, chosen so that eight fit in a batch; and the minimum cost of any entry.
_DEFAULT_COST_S = _BATCH_S / 8.5
_MIN_COST_S = 1e-6
#: A measured cost expires after this time, since the same method may now take longer.
_COST_TTL_NS = 1_000_000_000
_MAX_KINDS = 1000

#: The class whose code an entry runs, and the method. The method is empty for a reply.
_Kind = tuple[str, str]


class BatchSizer:
    """Limits the size of outbox batches."""

    def __init__(self, state: ReplicatedState, config: Config) -> None:
        self._state = state
        self._max_bytes = min(_BATCH_BYTES, config.max_payload_bytes // 2)
        #: Whether the executor calls ``record_time``. The state machine itself reads no clock.
        self.is_timed = False
        #: The entry limit of the next batch, and how many entries are exempt from its time limit.
        self.max_entries = _BATCH_ENTRIES
        self._min_entries = _MIN_ENTRIES
        #: Since the last batch: the number of clients' entries, and an allowance of entries for the object-to-object
        #: calls that they caused. Both enlarge the next batch, or clients would cause calls faster than those are sent.
        self._n_client_entries = self._n_nested_entries = 0
        #: By (class, method): the seconds that an entry takes, and the replicated time at which that was measured.
        self._costs: dict[_Kind, tuple[float, int]] = {}

    def record_client_slot(self, n_entries: int, n_sent: int) -> None:
        """Record a slot with ``n_entries`` client entries, during which objects sent ``n_sent`` commands."""
        self._n_client_entries += n_entries
        self._n_nested_entries += min(_ENTRIES_PER_NESTED_CALL * n_sent, _ENTRIES_PER_CLIENT_ENTRY * n_entries)

    def record_outbox_slot(self) -> None:
        """Record that an outbox batch was executed, and set the limits of the next batch."""
        self.max_entries = min(_MAX_ENTRIES, _BATCH_ENTRIES + _ENTRIES_PER_CLIENT_ENTRY * self._n_client_entries)
        self._min_entries = max(_MIN_ENTRIES, self._n_nested_entries)
        self._n_client_entries = self._n_nested_entries = 0

    def record_time(self, entries: Sequence[Entry], took_s: float) -> None:
        """Update the cost estimates, dividing a batch's time among its entries in proportion to their expected cost."""
        kinds = list(map(self._kind_of, entries))
        expected_s = {kind: self._cost_s(kind) for kind in kinds}
        factor = took_s / sum(map(expected_s.__getitem__, kinds))
        if len(self._costs) > _MAX_KINDS:
            self._costs = {}
        for kind, cost_s in expected_s.items():
            self._costs[kind] = max(_MIN_COST_S, cost_s * factor), self._state.clock.time_ns

    def take_batch(self, candidates: Iterable[Entry]) -> list[Entry]:
        """Return the longest prefix of ``candidates`` that fits the entry, byte and time limits of one batch."""
        entries: list[Entry] = []
        size_bytes = 0
        for entry in islice(candidates, self.max_entries):
            size_bytes += len(entry.command) + _ENVELOPE_BYTES
            if entries and size_bytes > self._max_bytes:  # An oversized entry goes alone.
                break
            entries.append(entry)
        if self.is_timed and len(entries) > self._min_entries:  # The minimum ensures progress with slow entries.
            del entries[max(self._min_entries, self._count_in_time(entries)) :]
        return entries

    def _count_in_time(self, entries: Sequence[Entry]) -> int:
        left_s = _BATCH_S
        for count, entry in enumerate(entries):
            left_s -= self._cost_s(self._kind_of(entry))
            if left_s < 0:
                return count
        return len(entries)

    def _cost_s(self, kind: _Kind) -> float:
        cost_s, measured_ns = self._costs.get(kind, (_DEFAULT_COST_S, 0))
        return cost_s if self._state.clock.time_ns - measured_ns < _COST_TTL_NS else _DEFAULT_COST_S

    def _kind_of(self, entry: Entry) -> _Kind:
        command = command_of(entry)
        if type(command) is Call:
            return self._state.objects.class_name(command.object_id), command.method
        return self._state.objects.class_name(command.object_id) if type(command) is Deliver else "", ""
