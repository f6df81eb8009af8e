"""The replicated clock, which advances only with the timestamps that the leader puts into batches.

*Ensemble time* is its monotonic time. The clocks that user code reads run slightly ahead of the timestamps: they tick
after each entry, so that no two calls read the same time. That offset is the *lead*.
"""

from __future__ import annotations

import msgspec

from concoord_ray.protocol.batches import Batch
from concoord_ray.protocol.clocks import SKEW_NS, TICK_NS


class LogClock(msgspec.Struct, kw_only=True):
    """Ensemble time and wall time (Rule R13). Neither ensemble time nor the time that code reads goes backwards."""

    #: Ensemble time, and the wall time of ``concoord.now()``.
    time_ns: int
    wall_ns: int
    #: The lead that all user code shares (``protocol.clocks``). Snapshots store this field and the next by name.
    lead_ns: int
    #: The additional lead of individual objects, by id. Timers and tasks have no log entry, and advance only their own
    #: object's clocks, so that no call's time depends on whether other objects are quarantined.
    own_leads_ns: dict[int, int]
    #: The ``Batch.horizon_ns`` that came with the last timestamp.
    horizon_ns: int | None

    def advance(self, batch: Batch) -> None:
        """Advance to a batch's timestamps, and reduce the leads by the elapsed time.

        The leads would otherwise grow with every entry, and the clocks of user code would drift away from real time.
        """
        elapsed_ns = batch.stamp_ns - self.time_ns
        wall_elapsed_ns = batch.wall_ns - self.wall_ns
        self.horizon_ns = batch.horizon_ns  # If set, the deadlines after this time are left to later slots.
        # Ignore a small backward step of wall time, such as two leaders' skew. A large step is a clock correction.
        if wall_elapsed_ns > 0 or wall_elapsed_ns < -SKEW_NS:
            self.wall_ns = batch.wall_ns
        if elapsed_ns <= 0:
            return
        self.time_ns = batch.stamp_ns
        if wall_elapsed_ns > 0:
            # Subtract only the time that has elapsed on both clocks, or one of them would appear to go backwards.
            left_ns = self.lead_ns - (elapsed_ns if elapsed_ns < wall_elapsed_ns else wall_elapsed_ns)
            self.lead_ns = left_ns if left_ns > 0 else 0  # Faster than min and max.
            if self.own_leads_ns and left_ns < 0:  # An object's timers and tasks give it an additional lead.
                # The shared lead is used up, so subtract the remainder from the per-object leads.
                leads_ns = self.own_leads_ns.items()
                self.own_leads_ns = {key: lead_ns + left_ns for key, lead_ns in leads_ns if lead_ns > -left_ns}

    def ahead_ns_of(self, object_id: int) -> int:
        """Return how far the clocks of an object's code are ahead of ``time_ns`` and ``wall_ns``."""
        if not self.own_leads_ns:
            return self.lead_ns
        return self.lead_ns + self.own_leads_ns.get(object_id, 0)

    def tick_all(self, by_ns: int = TICK_NS) -> None:
        """Advance the clocks that all user code reads. This is done after each entry."""
        self.lead_ns += by_ns

    def tick(self, object_id: int, by_ns: int = TICK_NS) -> None:
        """Advance one object's clocks, for code that runs without a log entry of its own, such as a timer."""
        self.own_leads_ns[object_id] = self.own_leads_ns.get(object_id, 0) + by_ns

    def tick_until_ahead(self, object_id: int, ahead_ns: int) -> None:
        """Raise an object's lead to at least ``ahead_ns``, so that a timer does not appear early to its callback."""
        self.tick(object_id, max(0, ahead_ns - self.ahead_ns_of(object_id)))
