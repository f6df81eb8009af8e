"""Give repeated timers a bounded share of the executor's time, in short turns (Rule R28).

A timer that a call has set costs about as much as that call. But a timer that sets the next, as in a loop around
``asyncio.sleep``, can take any amount of time without a caller. So it fires only in a **turn**: a slot that names its
object. The executor offers timers (``TurnWanted``), and says how long each turn took. The leader then pauses in
proportion, as Redis does between the cycles in which it expires keys. Timers that do not fit run late.
"""

from __future__ import annotations

from concoord_ray.protocol.applied import PollersSeen

#: The share of the time that turns may take, and the length of one.
_SHARE = 0.2
_TURN_NS = 2_000_000
#: A turn counts as this much longer, for the work that its slot is to the leader and the acceptors.
_SLOT_NS = 500_000
#: Time without turns is saved up to this length, so that a few timers in quick succession need no pause.
_MOST_SAVED_NS = 250_000_000
#: No pause is longer. Otherwise one slow callback would hold up all repeated timers for several times its length.
_LONGEST_PAUSE_NS = 250_000_000


class TimerTurns:
    """Decides when the next turn begins, and which timers it has. All times are ensemble time."""

    def __init__(self) -> None:
        #: The executor's last ``TurnWanted.offers``, and the slot that it had reached.
        self.offers: tuple[tuple[int, int], ...] = ()
        self._applied_slot = 0
        self._paused_until_ns = 0
        #: The number of timers that fit into a turn.
        self._size = 1
        #: The slot of this leadership's last turn, and its stamp.
        self._slot = -1
        self._began_ns = 0
        self._polling = PollersSeen("", until_ns=0)

    @property
    def due_ns(self) -> int | None:
        """The time of the next turn. None if no timer needs one, or the last turn is not executed yet."""
        if not self.offers or self._applied_slot <= self._slot:
            return None
        earliest_ns, _ = min(self.offers)
        return max(earliest_ns, self._paused_until_ns)

    def begin_leading(self) -> None:
        """Forget the turn of an earlier leadership, which may have been lost."""
        self._slot = -1
        self._size = 1

    def offer(self, offers: tuple[tuple[int, int], ...], applied_slot: int) -> None:
        """Take the executor's ``TurnWanted.offers`` after the slots below ``applied_slot``."""
        self.offers = offers
        self._applied_slot = applied_slot

    def take(self, slot: int, now_ns: int) -> tuple[int, ...]:
        """Return the ``Batch.turn`` of a slot."""
        self._slot = slot
        self._began_ns = now_ns
        return tuple(object_id for deadline_ns, object_id in self.offers if deadline_ns <= now_ns)[: self._size]

    def note_taken(self, n_timers: int, took_ns: int, n_answers: int, now_ns: int) -> None:
        """Set the pause after a turn that the executor has finished, and the size of the next."""
        paid_until_ns = max(self._paused_until_ns, now_ns - took_ns - _MOST_SAVED_NS)
        # A timer that ends a call is that call's work. Calls that sleep twice would otherwise get only the share.
        background = max(0.0, 1 - n_answers / n_timers)
        paid_until_ns += int(background * (took_ns + _SLOT_NS) / _SHARE)
        self._paused_until_ns = min(paid_until_ns, now_ns + _LONGEST_PAUSE_NS)
        # Behind a long queue of calls, or with slow acceptors, turns are rare. They are then longer, for their share.
        waited_ns = now_ns - self._began_ns - took_ns
        length_ns = max(_TURN_NS, int(_SHARE * waited_ns))
        self._size = max(1, n_timers * length_ns // max(1, took_ns))

    def note_polling(self, polling: PollersSeen) -> None:
        """Keep the executor's note on objects that poll."""
        self._polling = polling

    def describe_polling(self, now_ns: int) -> str:
        """Return the status's note on objects that poll; empty if none does."""
        return self._polling.text if self.offers and now_ns < self._polling.until_ns else ""
