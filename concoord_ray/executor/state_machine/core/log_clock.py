"""The time that the log has reached, and how far the clocks of users' code are ahead of it."""

from __future__ import annotations

import msgspec

from concoord_ray.protocol.batches import Batch
from concoord_ray.protocol.clocks import SKEW_NS, TICK_NS


class LogClock(msgspec.Struct, kw_only=True):
    """Only the stamps of batches move the time (Rule R13). Ensemble time never falls, nor does what code reads."""

    #: Ensemble time, and the wall time of ``concoord.now()``.
    time_ns: int
    wall_ns: int
    #: How far the clocks that users' code reads are ahead of these, so that no two calls read the same time
    #: (``protocol.clocks``). Snapshots store this field and the next by their names.
    lead_ns: int
    #: How much further ahead some objects' clocks are. Timers and tasks have no entry, and move only the clocks of
    #: their object, so that no call's time depends on whether other objects are quarantined.
    own_leads_ns: dict[int, int]
    #: The ``Batch.horizon_ns`` that came with the last stamp.
    horizon_ns: int | None

    def advance(self, batch: Batch) -> None:
        """Move to the stamps of a batch, and let them catch up with the clocks that users' code reads.

        Those clocks would otherwise get further ahead with every entry, and drift away from real time.
        """
        passed_ns = batch.stamp_ns - self.time_ns
        wall_passed_ns = batch.wall_ns - self.wall_ns
        self.horizon_ns = batch.horizon_ns
        # After a small step back, as between two leaders' clocks, wall time waits for the clock to catch up.
        if wall_passed_ns > 0 or wall_passed_ns < -SKEW_NS:
            self.wall_ns = batch.wall_ns
        if passed_ns <= 0:
            return
        self.time_ns = batch.stamp_ns
        if wall_passed_ns > 0:
            # Only the time that has passed on both clocks counts, or one of them would seem to go back.
            left_ns = self.lead_ns - (passed_ns if passed_ns < wall_passed_ns else wall_passed_ns)
            self.lead_ns = left_ns if left_ns > 0 else 0  # Faster than min and max.
            if self.own_leads_ns and left_ns < 0:
                # The stamps have caught up with the common clocks. The rest counts for those further ahead.
                leads_ns = self.own_leads_ns.items()
                self.own_leads_ns = {key: lead_ns + left_ns for key, lead_ns in leads_ns if lead_ns > -left_ns}

    def ahead_ns_of(self, object_id: int) -> int:
        """Return how far the clocks of an object's code are ahead of ``time_ns`` and ``wall_ns``."""
        if not self.own_leads_ns:
            return self.lead_ns
        return self.lead_ns + self.own_leads_ns.get(object_id, 0)

    def tick_all(self, by_ns: int = TICK_NS) -> None:
        """Move on the clocks that all code reads, as after each entry."""
        self.lead_ns += by_ns

    def tick(self, object_id: int, by_ns: int = TICK_NS) -> None:
        """Move on the clocks that the code of an object reads, around code that has no entry of its own."""
        self.own_leads_ns[object_id] = self.own_leads_ns.get(object_id, 0) + by_ns

    def tick_until_ahead(self, object_id: int, ahead_ns: int) -> None:
        """Put an object's clocks at least this far ahead, so that a timer does not seem early to its own callback."""
        self.tick(object_id, max(0, ahead_ns - self.ahead_ns_of(object_id)))
