"""Decide how many of the objects' entries go into one offer, and so what a client's call may have to wait for.

A process paces its calls by the time that they take (``client.pacing``), and offers follow the same rule: one begins
with a few entries of a kind, and the time that they have taken decides how many fit into the next.

The sizes are only advice to the leader. No snapshot has them, and replicas may differ in them.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import islice

from concoord_ray.config import Config
from concoord_ray.executor.state_machine.state import ReplicatedState
from concoord_ray.protocol.commands import Call, Deliver, Entry
from concoord_ray.protocol.decoding import command_of

#: The limits of one offer. A larger entry is offered alone.
_OFFERED_ENTRIES = 64
_OFFERED_BYTES = 1 << 20
_OFFERED_S = 0.05
_ENVELOPE_BYTES = 40
#: An offer grows by this much for each entry that clients have had between two offers, up to the second number. Else a
#: stream of calls that each call another object would outrun those calls.
_ENTRIES_PER_CLIENTS = 8
_MOST_ENTRIES = 4096
#: So many entries are offered however slow they are. For the same reason, so are some more for each call that clients'
#: entries have made: that call, its answer, and the same for a call that it makes.
_LEAST_ENTRIES = 2
_ENTRIES_PER_PASSED_ON = 4
#: An entry of a new kind counts as this long, so that eight calls go together. No entry counts as less than the second.
_UNKNOWN_S = _OFFERED_S / 8.5
_LEAST_S = 1e-6
#: After a pause of this length a kind is measured anew, since the same method may now take longer.
_KNOWN_NS = 1_000_000_000
_MOST_KINDS = 1000

#: The class whose code an entry runs, and the method. An answer has no method.
_Kind = tuple[str, str]


class OfferSizes:
    """Cuts offers to size."""

    def __init__(self, state: ReplicatedState, config: Config) -> None:
        self._state = state
        self._offered_bytes = min(_OFFERED_BYTES, config.max_payload_bytes // 2)
        #: Whether somebody calls ``note_time``. The state machine reads no clock itself.
        self.is_timed = False
        #: The most entries of the next offer, and how many of them need not fit into its time.
        self.n_most = _OFFERED_ENTRIES
        self._n_least = _LEAST_ENTRIES
        #: Since the last offer: the clients' entries, and the commands that these have made objects send.
        self._n_of_clients = self._n_passed_on = 0
        #: The seconds that an entry of each kind takes, and the ensemble time at which that was measured.
        self._costs: dict[_Kind, tuple[float, int]] = {}

    def note_clients_slot(self, n_entries: int, n_sent: int) -> None:
        """Record a slot of clients' entries, in which objects have sent so many commands."""
        self._n_of_clients += n_entries
        self._n_passed_on += min(_ENTRIES_PER_PASSED_ON * n_sent, _ENTRIES_PER_CLIENTS * n_entries)

    def note_objects_slot(self) -> None:
        """Record that an offer is executed, and set the size of the next."""
        self.n_most = min(_MOST_ENTRIES, _OFFERED_ENTRIES + _ENTRIES_PER_CLIENTS * self._n_of_clients)
        self._n_least = max(_LEAST_ENTRIES, self._n_passed_on)
        self._n_of_clients = self._n_passed_on = 0

    def note_time(self, entries: Sequence[Entry], took_s: float) -> None:
        """Share the time of an offer's slot among its entries, in proportion to what was expected of them."""
        kinds = list(map(self._kind_of, entries))
        expected_s = {kind: self._cost_s(kind) for kind in kinds}
        factor = took_s / sum(map(expected_s.__getitem__, kinds))
        if len(self._costs) > _MOST_KINDS:
            self._costs = {}
        for kind, cost_s in expected_s.items():
            self._costs[kind] = max(_LEAST_S, cost_s * factor), self._state.clock.time_ns

    def first_of(self, candidates: Iterable[Entry]) -> list[Entry]:
        """Return the entries that fit into an offer."""
        entries: list[Entry] = []
        size_bytes = 0
        for entry in islice(candidates, self.n_most):
            size_bytes += len(entry.command) + _ENVELOPE_BYTES
            if entries and size_bytes > self._offered_bytes:
                break
            entries.append(entry)
        if self.is_timed and len(entries) > self._n_least:
            del entries[max(self._n_least, self._count_in_time(entries)) :]
        return entries

    def _count_in_time(self, entries: Sequence[Entry]) -> int:
        left_s = _OFFERED_S
        for count, entry in enumerate(entries):
            left_s -= self._cost_s(self._kind_of(entry))
            if left_s < 0:
                return count
        return len(entries)

    def _cost_s(self, kind: _Kind) -> float:
        cost_s, measured_ns = self._costs.get(kind, (_UNKNOWN_S, 0))
        return cost_s if self._state.clock.time_ns - measured_ns < _KNOWN_NS else _UNKNOWN_S

    def _kind_of(self, entry: Entry) -> _Kind:
        command = command_of(entry)
        if type(command) is Call:
            return self._state.objects.class_name(command.object_id), command.method
        return self._state.objects.class_name(command.object_id) if type(command) is Deliver else "", ""
