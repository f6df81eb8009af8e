"""Decide when a follower that differs may take the leader's snapshot again (Rule R28).

Such a **repair** starts a new executor, and an object that differs in every call would need one after the other. So
each repair is followed by a pause. The pauses double, and are never so short that repairs would take more than
``SHARE`` of the time.
"""

from __future__ import annotations

from math import inf

#: Repairs take at most this share of the time, and so do repeated examinations.
SHARE = 0.05
_FIRST_PAUSE_S = 1.0
_LONGEST_PAUSE_S = 300.0


class RepairPauses:
    """The repair that one follower has under way, and the pause before its next one."""

    def __init__(self) -> None:
        #: When the present repair has begun. None between two repairs.
        self._began_s: float | None = None
        self._pause_s = _FIRST_PAUSE_S
        #: The end of the pause that doubles, and of the one that keeps the share.
        self._doubled_until_s = -inf
        self._share_until_s = -inf

    def begin_if_due(self, now_s: float) -> bool:
        """Begin a repair if the pause is over. Return whether one is under way."""
        if self._began_s is None and now_s >= max(self._doubled_until_s, self._share_until_s):
            if now_s >= self._doubled_until_s + _LONGEST_PAUSE_S:  # The last difference was long ago.
                self._pause_s = _FIRST_PAUSE_S
            self._began_s = now_s
        return self._began_s is not None

    def end(self, now_s: float) -> None:
        """Begin the pause, if a repair was under way. It has ended, or is no longer needed."""
        if self._began_s is None:
            return
        self._share_until_s = self._began_s + (now_s - self._began_s) / SHARE
        self._doubled_until_s = now_s + self._pause_s
        self._pause_s = min(2 * self._pause_s, _LONGEST_PAUSE_S)
        self._began_s = None

    def start_over(self) -> None:
        """Forget the doubling: a new difference should not wait for the pauses that another object has caused."""
        self._pause_s = _FIRST_PAUSE_S
        self._doubled_until_s = -inf

    def skip(self) -> None:
        """End the pause at once, because the ensemble stops and has no calls to disturb."""
        self._doubled_until_s = self._share_until_s = -inf
