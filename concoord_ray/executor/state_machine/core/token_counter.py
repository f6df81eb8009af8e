"""Issue fencing tokens, and the ids that are made of them, from one counter for the whole ensemble (Rule R19).

So tokens never repeat or fall, even if a lock is deleted and created again. ``protocol.fencing_tokens`` says where
the counter begins after a recovery.
"""

from __future__ import annotations

import functools
import hashlib

#: The numbers from which ``new_ids`` draws. They have 16 digits, so a float or a JSON reader keeps them exactly.
_IDS = range(10**15, 9 * 10**15)
_IDS_PER_TOKEN = 1000


class TokenCounter:
    """Draws tokens."""

    def __init__(self, last_token: int) -> None:
        #: The highest fencing token so far.
        self.last_token = last_token

    def next_token(self) -> int:
        """Return a fencing token that is greater than every token that the ensemble has issued before."""
        self.last_token += 1
        return self.last_token

    def new_ids(self, ensemble: str, count: int) -> range:
        """Return ids that are made of fencing tokens, and so do not repeat even after a restore.

        Each ensemble starts at a random place in ``_IDS``. Two ensembles that have each drawn a million tokens overlap
        with a chance of one in four million. So do two runs of one ensemble that begin three months or more apart.
        """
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


@functools.lru_cache(maxsize=16)
def _first_place_of(ensemble: str) -> int:
    return int.from_bytes(hashlib.sha256(ensemble.encode()).digest()[:8], "big")
