"""Issue fencing tokens, and the ids that are made of them, from one counter for the whole ensemble (Rule R19).

So tokens never repeat or fall, even if a lock is deleted and created again. ``protocol.fencing_tokens`` says where
the counter begins after a recovery.
"""

from __future__ import annotations

import functools
import hashlib

from concoord_ray.protocol.execution_marker import MARKER
from concoord_ray.state_machine.tables.replication_modes import ReplicationModes

#: The numbers from which ``new_ids`` draws. They have 16 digits, so a float or a JSON reader keeps them exactly.
_IDS = range(10**15, 9 * 10**15)
_IDS_PER_TOKEN = 1000


class TokenCounter:
    """Draws tokens, and gives each object the same ones as the leader did."""

    def __init__(self, modes: ReplicationModes, last_token: int) -> None:
        self._modes = modes
        #: The highest fencing token so far.
        self.last_token = last_token
        #: By object id: the counter before each of its draws in this slot. Recorded only if any object has a mode,
        #: since no copy is made otherwise.
        self.draws: dict[int, list[int]] = {}
        #: The same for the leader, from its copy of this slot.
        self._leaders_draws: dict[int, list[int]] = {}

    def begin_slot(self, leaders_draws: dict[int, list[int]]) -> None:
        """Forget the draws of the last slot. ``leaders_draws`` are the ``StateCopy.tokens`` of this one, or empty."""
        self.draws = {}
        self._leaders_draws = leaders_draws

    def next_token(self) -> int:
        """Return a fencing token that is greater than every token that the ensemble has issued before."""
        if self._modes:
            self._align_with_leader()
        self.last_token += 1
        return self.last_token

    def new_ids(self, ensemble: str, count: int) -> range:
        """Return ids that are made of fencing tokens, and so do not repeat even after a restore.

        Each ensemble starts at a random place in ``_IDS``. Two ensembles that have each drawn a million tokens overlap
        with a chance of one in four million. So do two runs of one ensemble that begin three months or more apart.
        """
        if self._modes:
            self._align_with_leader()
        place = _first_place_of(ensemble) + self.last_token * _IDS_PER_TOKEN
        first = _IDS[place % len(_IDS)]
        self.last_token += count // _IDS_PER_TOKEN + 1
        return range(first, first + count)

    def skip(self, count: int) -> None:
        """Pass over tokens that callers may have got, although this state does not know of them."""
        self.last_token += count

    def skip_to(self, token: int) -> None:
        """Pass over all tokens up to this one."""
        self.last_token = max(self.last_token, token)

    def adopt(self, last_token: int) -> None:
        """Take the counter from the leader's copy of a slot. It may fall, as no caller has seen the own draws."""
        self.last_token = last_token

    def _align_with_leader(self) -> None:
        """Set the counter to where the leader's was before the same draw of the running object, and record the draw.

        An object that is replicated by state may draw another number of tokens here than it did on the leader. Its copy
        repairs that object, but not a lock that has drawn the next token in the same slot.
        """
        object_id = MARKER.position().object_id
        own_draws = self.draws.setdefault(object_id, [])
        leaders_draws = self._leaders_draws.get(object_id, ())
        if len(own_draws) < len(leaders_draws):
            self.last_token = leaders_draws[len(own_draws)]
        own_draws.append(self.last_token)


@functools.lru_cache(maxsize=16)
def _first_place_of(ensemble: str) -> int:
    return int.from_bytes(hashlib.sha256(ensemble.encode()).digest()[:8], "big")
