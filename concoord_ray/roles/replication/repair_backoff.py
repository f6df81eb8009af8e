"""Exponential backoff for the repairs of a divergent follower (Rule R28).

A **repair** restores the leader's snapshot in a new executor, and an object that diverges in every call would need
repairs back to back. So each repair is followed by a pause. The pauses double, and are always long enough that repairs
take at most ``MAX_TIME_SHARE`` of the time.
"""

from __future__ import annotations

from math import inf

#: Repairs take at most this share of the time, and so do repeated full checksums.
MAX_TIME_SHARE = 0.05
_FIRST_PAUSE_S = 1.0
_MAX_PAUSE_S = 300.0


class RepairBackoff:
    """One follower's repair in progress, and the pause before its next repair."""

    def __init__(self) -> None:
        #: When the current repair began. None between two repairs.
        self._began_s: float | None = None
        self._pause_s = _FIRST_PAUSE_S
        #: The end of the exponential backoff, and of the pause that enforces ``MAX_TIME_SHARE``.
        self._backoff_until_s = -inf
        self._share_until_s = -inf

    def begin_if_due(self, now_s: float) -> bool:
        """Begin a repair if the pause is over. Return whether a repair is in progress."""
        if self._began_s is None and now_s >= max(self._backoff_until_s, self._share_until_s):
            if now_s >= self._backoff_until_s + _MAX_PAUSE_S:  # The last divergence was long ago.
                self._pause_s = _FIRST_PAUSE_S
            self._began_s = now_s
        return self._began_s is not None

    def end(self, now_s: float) -> None:
        """Begin the pause, if a repair was in progress. The repair has finished, or is no longer needed."""
        if self._began_s is None:
            return
        self._share_until_s = self._began_s + (now_s - self._began_s) / MAX_TIME_SHARE
        self._backoff_until_s = now_s + self._pause_s
        self._pause_s = min(2 * self._pause_s, _MAX_PAUSE_S)
        self._began_s = None

    def reset(self) -> None:
        """Reset the backoff: a new divergence should not wait for the pauses that another object has caused."""
        self._pause_s = _FIRST_PAUSE_S
        self._backoff_until_s = -inf

    def skip(self) -> None:
        """End the pause at once, because the ensemble is stopping and has no calls to disturb."""
        self._backoff_until_s = self._share_until_s = -inf
