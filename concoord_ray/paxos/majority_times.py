"""Measure how long a replica takes to reach a majority of the acceptors, for ``replication.leadership_transfer``."""

from __future__ import annotations

import math
from collections import deque

#: A latency up to this is good enough for a leader, even if other replicas have lower latencies.
NEAR_S = 0.01
#: ``MajorityTimes`` holds this many samples, each the fastest round in a period of this length.
_SAMPLES = 24
_SAMPLE_S = 0.25
#: A leader asks the followers for their times once this many of its samples in a row are above ``NEAR_S``.
_FAR_SAMPLES = 3
#: The samples are stale after this long without a new sample.
_STALE_S = 3.0


class MajorityTimes:
    """The recent round-trip time of one replica's pings to a majority of the acceptors.

    A leader compares its quickest sample with the followers' upper quartiles. Random delays and busy nodes make some
    rounds slow, but hardly all rounds of one replica while most rounds of another are quick.
    """

    def __init__(self) -> None:
        self.samples_s: deque[float] = deque(maxlen=_SAMPLES)
        self._sampled_at_s = -math.inf

    @property
    def is_far(self) -> bool:
        """Whether the last few samples were all slow."""
        latest_s = list(self.samples_s)[-_FAR_SAMPLES:]
        return min(latest_s, default=0.0) > NEAR_S

    def is_due(self, now_s: float) -> bool:
        """Return whether a round that ended now would begin a new sample."""
        return not self.samples_s or now_s - self._sampled_at_s >= _SAMPLE_S

    def add(self, took_s: float, now_s: float) -> None:
        """Record a round that a majority has just answered."""
        if now_s - self._sampled_at_s > _STALE_S:
            self.samples_s.clear()
        if self.is_due(now_s):
            self.samples_s.append(took_s)
            self._sampled_at_s = now_s
        elif took_s < self.samples_s[-1]:
            self.samples_s[-1] = took_s

    def quantile_s(self, share: float, now_s: float) -> float:
        """Return the ``share`` quantile of the samples, or infinity if there are too few recent samples."""
        if len(self.samples_s) != _SAMPLES or now_s - self._sampled_at_s > _STALE_S:
            return math.inf
        return sorted(self.samples_s)[int(share * _SAMPLES)]
