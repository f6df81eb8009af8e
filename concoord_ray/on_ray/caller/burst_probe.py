"""Find out whether a worker's quick series of ``.remote()`` calls is a burst, whose refs it reads only afterwards.

A worker waits for a quick reply, which is best if it reads each ref at once. But in a burst, every call would wait for
the previous one. So now and then a call does not wait. In a burst, the next call then finds it in flight, and the
following calls are pipelined.
"""

from __future__ import annotations

import time

#: One in this many calls skips the wait, if they were all made within ``_SERIES_S``.
_SERIES_CALLS = 16
_SERIES_S = 0.05


class BurstProbe:
    """Counts the calls of a series. It needs no lock: a race only moves a probe."""

    def __init__(self) -> None:
        self._n_calls = 0
        self._began_s = 0.0

    def is_due(self) -> bool:
        """Count a call, and return whether it should skip the wait."""
        now_s = time.monotonic()
        if now_s > self._began_s + _SERIES_S or self._n_calls >= _SERIES_CALLS:
            self._began_s = now_s
            self._n_calls = 0
        self._n_calls += 1
        return self._n_calls == _SERIES_CALLS
