"""Decide which slots may be dropped from the log, on replicas and acceptors alike (Rule P13).

A slot is dropped only when every replica of the view has applied it, two replicas have its effects on disk, and the
archive (the copy in object storage) does not need it. The leader announces this watermark in its heartbeats and pings.

The watermark ``Truncation.below`` only grows, so any replica may propagate its value at any later time.
"""

from __future__ import annotations

from concoord_ray.config import Config
from concoord_ray.paxos.log import COPIES, NEVER, is_long
from concoord_ray.paxos.messages import View
from concoord_ray.paxos.progress import ProgressTracker

#: A log of this many bytes is truncated even if that drops only a few slots.
_TRUNCATE_LOG_BYTES = 4 << 20


class Truncation:
    """The point below which one replica knows that the log may be dropped."""

    def __init__(self, index: int, progress: ProgressTracker, config: Config) -> None:
        #: Every slot below this one may be dropped, and this replica drops it.
        self.below = 0
        #: The slots from this one on are retained for the archive. The archiver sets it.
        self.archive_slot = NEVER
        self._index = index
        self._progress = progress
        self._config = config
        # Must be well below ``max_log_bytes``: a full log stops growing, so it would never reach a higher threshold.
        self._threshold_bytes = min(_TRUNCATE_LOG_BYTES, config.max_log_bytes // 4)

    def follow(self, below: int) -> None:
        """Raise ``below`` to the point that the leader has announced in a heartbeat."""
        self.below = max(self.below, below)

    def advance(self, view: View, log_bytes: int) -> None:
        """Raise ``below`` if that drops many slots, or any of a large log. The leader calls this at each heartbeat."""
        safe_below = self._safe_below(view, log_bytes)
        n_droppable = safe_below - self.below
        if n_droppable >= self._config.truncate_slots or (n_droppable > 0 and log_bytes >= self._threshold_bytes):
            self.below = safe_below

    def durable_below(self, view: View) -> int:
        """Return the slot below which two replicas of the view have everything on disk.

        If no other replica of the view has reported its progress, only this replica counts.
        """
        durable_slots = [self._progress.durable_slot]
        for index in view.replicas:
            report = self._progress.report_of(index)
            if index != self._index and report is not None:
                durable_slots.append(report.durable_slot)
        return min(sorted(durable_slots, reverse=True)[:COPIES])

    def _safe_below(self, view: View, log_bytes: int) -> int:
        """Return the first slot that some replica, or the archive, may still need. ``log_bytes`` is the log's size."""
        progress = self._progress
        for index in view.replicas:
            if index != self._index and progress.report_of(index) is None:
                return self.below  # This replica of the view has not reported, and may need the entire retained log.
        applied_slots = [progress.applied_slot]
        for replica, report in progress.reports.items():
            # Until the log is long, also retain slots for a replica that waits to join the view. Otherwise each
            # snapshot that it fetches would be too old on arrival.
            if replica.index in view.replicas or not is_long(log_bytes, self._config):
                applied_slots.append(report.applied_slot)
        return min(*applied_slots, self.durable_below(view), self.archive_slot)
