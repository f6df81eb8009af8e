"""Issue fencing tokens, and unique ids derived from them, from one counter for the whole ensemble (Rule R19).

Tokens therefore never repeat or decrease, even if a lock is deleted and created again. ``protocol.fencing_tokens`` says
where the counter starts after a recovery.
"""

from __future__ import annotations

import functools
import hashlib

#: The range of ``new_ids``. These numbers have 16 digits, so a float or a JSON parser represents them exactly.
_IDS = range(10**15, 9 * 10**15)
_IDS_PER_TOKEN = 1000


class TokenCounter:
    """The ensemble's counter of fencing tokens."""

    def __init__(self, last_token: int) -> None:
        #: The highest fencing token so far.
        self.last_token = last_token

    def next_token(self) -> int:
        """Return a fencing token that is greater than every token that the ensemble has issued before."""
        self.last_token += 1
        return self.last_token

    def new_ids(self, ensemble: str, count: int) -> range:
        """Return ``count`` unique ids. They are derived from fencing tokens, so they do not repeat after a restore.

        Each ensemble starts at a random offset in ``_IDS``. Two ensembles that have each issued a million tokens
        overlap with a chance of one in four million. So do two runs of one ensemble that start at least three months
        apart.
        """
        first = self.next_id(ensemble)
        self.last_token += count // _IDS_PER_TOKEN + 1
        return range(first, first + count)

    def next_id(self, ensemble: str) -> int:
        """Return the first id that ``new_ids`` would return now."""
        offset = _first_offset_of(ensemble) + self.last_token * _IDS_PER_TOKEN
        return _IDS[offset % len(_IDS)]

    def skip(self, count: int) -> None:
        """Skip tokens that callers may have received, although this state has no record of them."""
        self.last_token += count

    def skip_to(self, token: int) -> None:
        """Skip all tokens up to and including this one."""
        self.last_token = max(self.last_token, token)


@functools.lru_cache(maxsize=16)
def _first_offset_of(ensemble: str) -> int:
    return int.from_bytes(hashlib.sha256(ensemble.encode()).digest()[:8], "big")
