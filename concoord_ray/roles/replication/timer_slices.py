"""Give repeated timers a bounded share of the executor's time, in short time slices (Rule R28).

A timer that a call has set costs about as much as that call. But a timer that sets the next timer, as in a loop around
``asyncio.sleep``, can use any amount of time without a caller. So such a timer fires only in a **time slice**: a slot
that names its object. The executor lists candidates (``SliceWanted``), and reports how long each slice took. The leader
then pauses in proportion, as Redis does between its key expiry cycles. Timers that do not fit run late.
"""

from __future__ import annotations

from concoord_ray.protocol.applied import PollersSeen

#: The share of the time that slices may use, and the target length of one slice.
_SHARE = 0.2
_SLICE_NS = 2_000_000
#: A slice counts as this much longer, for the work that its slot causes the leader and the acceptors.
_SLOT_NS = 500_000
#: Unused time accumulates as credit up to this length, so that a few timers in quick succession need no pause.
_MAX_CREDIT_NS = 250_000_000
#: No pause is longer. Otherwise one slow callback would hold up all repeated timers for several times its length.
_MAX_PAUSE_NS = 250_000_000


class TimerSlices:
    """Decides when the next time slice begins, and which timers fire in it. All times are ensemble time."""

    def __init__(self) -> None:
        #: The executor's last ``SliceWanted.offers``, and the slot that it had reached.
        self.candidates: tuple[tuple[int, int], ...] = ()
        self._applied_slot = 0
        self._paused_until_ns = 0
        #: The number of timers that fit into a slice.
        self._size = 1
        #: The slot of this leadership's last slice, and its stamp.
        self._slot = -1
        self._began_ns = 0
        self._polling = PollersSeen("", until_ns=0)

    @property
    def due_ns(self) -> int | None:
        """The time of the next slice. None if no timer needs one, or the last slice is not executed yet."""
        if not self.candidates or self._applied_slot <= self._slot:
            return None
        earliest_ns, _ = min(self.candidates)
        return max(earliest_ns, self._paused_until_ns)

    def begin_leading(self) -> None:
        """Discard the slice of an earlier leadership, which may have been lost."""
        self._slot = -1
        self._size = 1

    def set_candidates(self, candidates: tuple[tuple[int, int], ...], applied_slot: int) -> None:
        """Record the executor's (deadline, object id) candidates after the slots below ``applied_slot``."""
        self.candidates = candidates
        self._applied_slot = applied_slot

    def take(self, slot: int, now_ns: int) -> tuple[int, ...]:
        """Start a slice in ``slot``, and return its ``Batch.time_slice``: the ids of the objects whose timers fire."""
        self._slot = slot
        self._began_ns = now_ns
        return tuple(object_id for deadline_ns, object_id in self.candidates if deadline_ns <= now_ns)[: self._size]

    def on_slice_executed(self, n_timers: int, took_ns: int, n_answers: int, now_ns: int) -> None:
        """Compute the pause after a slice that the executor has finished, and the size of the next slice.

        The slice fired ``n_timers`` timers in ``took_ns``, and answered ``n_answers`` calls. Its cost is paid off by a
        pause, as in a token bucket. The next slice gets as many timers as should fit into its target length.
        """
        paid_until_ns = max(self._paused_until_ns, now_ns - took_ns - _MAX_CREDIT_NS)  # Idle time is capped credit.
        # A timer that completes a call is not background work. Calls that sleep twice would otherwise be throttled.
        background = max(0.0, 1 - n_answers / n_timers)
        paid_until_ns += int(background * (took_ns + _SLOT_NS) / _SHARE)  # ``_SLOT_NS``: consensus overhead.
        self._paused_until_ns = min(paid_until_ns, now_ns + _MAX_PAUSE_NS)  # Or one slow timer would block all.
        # Behind a long queue of calls, or with slow acceptors, slices are rare. Lengthen them to maintain their share.
        waited_ns = now_ns - self._began_ns - took_ns
        length_ns = max(_SLICE_NS, int(_SHARE * waited_ns))
        self._size = max(1, n_timers * length_ns // max(1, took_ns))

    def record_polling(self, polling: PollersSeen) -> None:
        """Store the executor's notice about objects that poll."""
        self._polling = polling

    def describe_polling(self, now_ns: int) -> str:
        """Return the status notice about objects that poll; empty if none does."""
        return self._polling.text if self.candidates and now_ns < self._polling.until_ns else ""
