"""One replica's log: decisions in order, the exchange of missing ones, and truncation.

Invariants:

- a slot has one executed value. If a different value is learned for the slot, the replica stops (``Diverged``) before
  it executes anything wrong;
- slots are passed to the executor in order, without gaps, each once;
- ``Truncation.below`` only grows. Once Rule P13 has allowed a slot to be dropped, that is never revoked. So any
  replica may pass the value on at any later time.
"""

from __future__ import annotations

import math
from collections import deque
from typing import NamedTuple

from concoord_ray.config import Config
from concoord_ray.errors import Diverged
from concoord_ray.paxos.messages import (
    Behind,
    CatchUp,
    Decided,
    Decisions,
    Member,
    Outputs,
    Progress,
    Send,
    View,
    is_stop_sign,
)


class _Beyond(NamedTuple):
    """A decision that cannot be executed yet, because the decision of an earlier slot is missing."""

    value: bytes
    is_final: bool


class Learner:
    """The decided log from ``first_slot`` on, and decisions beyond its first gap.

    This is the learner of *Paxos Made Moderately Complex*, section 2.1. A decision that another replica sends is
    **final**: that replica has no gap below it. A decision that this replica makes as leader, beyond a gap, may be
    void, because a stop-sign may turn up in the gap (Rule P6). It becomes final when the gap is filled without a
    stop-sign; until then a final value for the same slot replaces it.
    """

    def __init__(self, first_slot: int = 0) -> None:
        #: The first slot whose decision is not known.
        self.next_slot = first_slot
        #: The first slot whose value is kept; the values below it are dropped.
        self.first_slot = first_slot
        self.log_bytes = 0
        self._log: list[bytes] = []
        self._beyond: dict[int, _Beyond] = {}

    def value_of(self, slot: int) -> bytes | None:
        """Return the decided value of a slot, None if it is not known or not kept any more."""
        if slot < self.next_slot:
            return self._log[slot - self.first_slot] if slot >= self.first_slot else None
        beyond = self._beyond.get(slot)
        return None if beyond is None else beyond.value

    def grown_since(self, slot: int) -> tuple[int, int]:
        """Return the number and total size in bytes of the values in the log from ``slot`` on."""
        values = self._log[max(0, slot - self.first_slot) :]
        return len(values), sum(map(len, values))

    def learn(self, slot: int, value: bytes, *, is_final: bool) -> list[Decided]:
        """Record a decision, and return the slots that are now ready to execute. Decisions may repeat or be reordered.

        The result stops after the first stop-sign. In that case, enter the next view and then call ``ready`` for the
        remaining slots.
        """
        if slot == self.next_slot and not self._beyond:
            return [self._append(value)]
        if slot < self.next_slot:
            if self.value_of(slot) not in (None, value):
                raise Diverged(f"slot {slot} was decided twice with different values; this replica stops.")
            return []
        known = self._beyond.get(slot)
        if known is None or (is_final and not known.is_final):
            self._beyond[slot] = _Beyond(value, is_final)
        elif known.value != value and is_final == known.is_final:
            raise Diverged(f"slot {slot} was decided twice with different values; this replica stops.")
        return self.ready()

    def ready(self) -> list[Decided]:
        """Append to the log, and return, the decisions that follow it without a gap, up to the next stop-sign."""
        ready: list[Decided] = []
        while self._beyond and (following := self._beyond.pop(self.next_slot, None)) is not None:
            ready.append(self._append(following.value))
            if is_stop_sign(following.value):
                self._beyond = {slot: beyond for slot, beyond in self._beyond.items() if beyond.is_final}
                break
        return ready

    def _append(self, value: bytes) -> Decided:
        slot = self.next_slot
        self._log.append(value)
        self.log_bytes += len(value)
        self.next_slot = slot + 1
        return Decided(slot, value)

    def truncate(self, below: int) -> None:
        """Drop the values of all slots before ``below``."""
        count = min(below, self.next_slot) - self.first_slot
        if count > 0:
            self.log_bytes -= sum(map(len, self._log[:count]))
            del self._log[:count]
            self.first_slot += count

    def jump(self, next_slot: int) -> None:
        """Discard the log and continue at ``next_slot``, after installing a snapshot that covers all earlier slots."""
        self.first_slot = self.next_slot = next_slot
        self._log.clear()
        self.log_bytes = 0
        self._beyond = {slot: beyond for slot, beyond in self._beyond.items() if slot >= next_slot and beyond.is_final}

    def page(self, from_slot: int, page_bytes: int) -> list[Decided]:
        """Return the decisions from ``from_slot`` on that fit into ``page_bytes``. The first may exceed that size."""
        page: list[Decided] = []
        size = 0
        for slot in range(max(from_slot, self.first_slot), self.next_slot):
            value = self._log[slot - self.first_slot]
            if page and size + len(value) > page_bytes:
                break
            page.append(Decided(slot, value))
            size += len(value)
        return page


class LogRepair:
    """Fetches missing decisions from other replicas, and sends this replica's decisions to other replicas.

    Decisions travel in pages: ``Decisions`` messages of about ``catch_up_page_bytes``. A replica requests one page at a
    time. It repeats a request with growing timeouts, because a slow connection would otherwise fill up with copies of
    the same page.
    """

    def __init__(self, outputs: Outputs, learner: Learner, config: Config) -> None:
        self._outputs = outputs
        self._learner = learner
        self._page_bytes = config.catch_up_page_bytes
        self._first_patience_s = config.retransmit_interval_s
        self._last_patience_s = 4 * config.election_timeout_s
        self._patience_s = self._first_patience_s
        self._asked_slot = -1
        self._asked_at_s = 0.0
        #: Decisions of this leadership that the other replicas have not been told yet.
        self.gathered: list[Decided] = []

    def ask(self, peers: tuple[Member, ...], epoch: int, now_s: float) -> None:
        """Ask ``peers`` for the decisions after the end of this log, unless the same request was sent recently."""
        slot = self._learner.next_slot
        if slot == self._asked_slot:
            if now_s - self._asked_at_s < self._patience_s:
                return
            self._patience_s = min(2 * self._patience_s, self._last_patience_s)
        else:
            self._patience_s = self._first_patience_s
        if peers:
            self._asked_slot = slot
            self._asked_at_s = now_s
            self._outputs.send.append(Send(peers, CatchUp(epoch, slot)))

    def forget(self) -> None:
        """Let the next ``ask`` send at once, because the last request may be lost or another replica may know more."""
        self._asked_slot = -1

    def answer(self, source: Member, message: CatchUp, epoch: int) -> None:
        """Answer a ``CatchUp`` with one ``Decisions`` message, or with ``Behind`` if those slots were dropped."""
        if message.from_slot < self._learner.first_slot:
            self._outputs.send.append(Send((source,), Behind(epoch, message.from_slot)))
        else:
            self.tell((source,), self._learner.page(message.from_slot, self._page_bytes), epoch)

    def tell_gathered(self, to: tuple[Member, ...], epoch: int) -> None:
        """Send the decisions in ``gathered``."""
        gathered = self.gathered
        self.gathered = []
        self.tell(to, gathered, epoch)

    def tell(self, to: tuple[Member, ...], decided: list[Decided], epoch: int) -> None:
        """Send ``decided``, which must be in slot order, split into ``Decisions`` messages of bounded size.

        Each message holds consecutive slots. A leader's own list may skip slots that it learned from another replica
        first, so a gap starts a new message.
        """
        if not to:
            return
        page: list[Decided] = []
        size = 0
        for one in decided:
            is_next = not page or one.slot == page[-1].slot + 1
            if page and (not is_next or size + len(one.value) > self._page_bytes):
                self._tell_page(to, page, epoch)
                page = []
                size = 0
            page.append(one)
            size += len(one.value)
        if page:
            self._tell_page(to, page, epoch)

    def _tell_page(self, to: tuple[Member, ...], page: list[Decided], epoch: int) -> None:
        values = tuple([decided.value for decided in page])
        self._outputs.send.append(Send(to, Decisions(epoch, page[0].slot, values, self._learner.next_slot)))


#: A replica counts as stalled after lagging without progress for this many election timeouts. A replica whose address
#: is unknown may also be silent for this long before it counts as away.
_STALLED_ELECTIONS = 10
#: A replica has caught up if it is no more than this many heartbeats behind the leader.
_CAUGHT_UP_HEARTBEATS = 3
#: A slot that the log never reaches.
NEVER = 1 << 62
#: How many replicas (or all, if there are fewer) must have a slot's effects on disk before it is dropped.
COPIES = 2
#: A log of this many bytes is truncated even if that drops only a few slots.
_TRUNCATE_LOG_BYTES = 4 << 20


class Truncation:
    """Tracks the progress of the other replicas, and decides which slots may be dropped from the log (Rule P13).

    A replica's silence is counted in unanswered heartbeats, not in seconds, because a leader that is new or was paused
    has sent nothing to answer. A replica whose address is not known from the registries gets no heartbeats but may be
    alive, so it is allowed ten times as much silence.
    """

    def __init__(self, index: int, config: Config) -> None:
        #: Every slot below this one may be dropped, and this replica drops it.
        self.below = 0
        #: This replica has applied every slot below this one.
        self.applied_slot = 0
        #: This replica has the effects of every slot below this one on disk.
        self.durable_slot = 0
        #: The slot at which the executor waits because of a fault, or ``NEVER``. After a rollback it may be below
        #: ``applied_slot``.
        self.stopped_slot = NEVER
        #: The slots from this one on are kept for the archive.
        self.archive_slot = NEVER
        #: Whether this replica's state is known to be wrong.
        self.is_wrong = False
        self._index = index
        self._config = config
        #: The last progress report of each other replica, and when it came.
        self.progress: dict[Member, Progress] = {}
        self.told_at_s: dict[Member, float] = {}
        #: The indices of the replicas whose addresses are known. Only these are sent heartbeats.
        self._asked: set[int] = set()
        #: By index: how many heartbeats of this leadership in a row were not answered.
        self._unanswered: dict[int, float] = {}
        #: By index: the slot that the replica had applied, and for how many heartbeats it has been behind without
        #: progress.
        self._stalled: dict[int, tuple[int, int]] = {}
        #: This replica's ``applied_slot`` at each of the last few heartbeats.
        self._applied_lately: deque[int] = deque(maxlen=_CAUGHT_UP_HEARTBEATS)
        # Must be well below ``max_log_bytes``: a full log stops growing, so it would never reach a higher threshold.
        self._worth_bytes = min(_TRUNCATE_LOG_BYTES, config.max_log_bytes // 4)
        self._patience_heartbeats = math.ceil(config.election_timeout_s / config.heartbeat_interval_s)

    def own_progress(self, epoch: int) -> Progress:
        """Return this replica's own progress report."""
        return Progress(epoch, min(self.applied_slot, self.stopped_slot), self.durable_slot, self.is_wrong)

    def progressed(self, replica: Member, progress: Progress, now_s: float) -> None:
        """Record another replica's progress report."""
        self.progress[replica] = progress
        self.told_at_s[replica] = now_s
        self._unanswered.pop(replica.index, None)

    def retain(self, replicas: tuple[Member, ...]) -> None:
        """Set the replicas whose addresses are known, and forget the progress of all other replicas."""
        self._asked = {replica.index for replica in replicas}
        for replica in [replica for replica in self.progress if replica not in replicas]:
            self.disconnected(replica)

    def disconnected(self, replica: Member) -> None:
        """Forget how far a replica has come, since its connection is closed."""
        self.progress.pop(replica, None)
        self.told_at_s.pop(replica, None)

    def progress_of(self, index: int) -> Progress | None:
        """Return the last progress report of the replica at an index, None if there is none."""
        return next((progress for member, progress in self.progress.items() if member.index == index), None)

    def ask_anew(self) -> None:
        """Reset the counts of unanswered heartbeats, at the start of a leadership."""
        self._unanswered.clear()
        self._stalled.clear()
        self._applied_lately.clear()

    @property
    def recent_slot(self) -> int:
        """The ``applied_slot`` that this leader had ``_CAUGHT_UP_HEARTBEATS`` heartbeats ago."""
        return min(self._applied_lately, default=self.applied_slot)

    def has_caught_up(self, index: int, view: View, *, or_is_slow: bool = False) -> bool:
        """Return whether replica ``index`` is in the epoch of ``view``, and at most a few heartbeats behind.

        The reports of a far replica are always old, so its own word counts too, as long as the reports keep coming.
        With ``or_is_slow``, it is enough that the replica has come as near as it can under the present load.
        """
        progress = self.progress_of(index)
        if progress is None or progress.epoch != view.epoch:
            return False
        answers = self._unanswered.get(index, 0) < _CAUGHT_UP_HEARTBEATS
        is_near = answers and (progress.keeps_up or (or_is_slow and progress.is_slow))
        return progress.applied_slot >= max(self.below, view.first_slot, 0 if is_near else self.recent_slot)

    def is_away(self, index: int) -> bool:
        """Return whether the replica at an index has left heartbeats unanswered for an election timeout."""
        return self._unanswered.get(index, 0) > self._patience_heartbeats

    def is_stalled(self, index: int) -> bool:
        """Return whether the replica at an index answers, but has long been behind without progress."""
        return self._stalled.get(index, (0, 0))[1] > _STALLED_ELECTIONS * self._patience_heartbeats

    def present(self, view: View) -> int:
        """Return how many other replicas of the view have reported lately."""
        return sum(index != self._index and self.progress_of(index) is not None for index in view.replicas)

    def heard(self, below: int) -> None:
        """Raise ``below`` to the truncation point that the leader has announced in a heartbeat."""
        self.below = max(self.below, below)

    def decide(self, view: View, learner: Learner) -> None:
        """Count unanswered heartbeats, and advance the truncation point ``below`` if enough of the log can be dropped.

        The leader calls this before each heartbeat.
        """
        self._applied_lately.append(self.applied_slot)
        for index in {*view.replicas, *(replica.index for replica in self.progress)} - {self._index}:
            weight = 1.0 if index in self._asked else 1 / _STALLED_ELECTIONS
            self._unanswered[index] = self._unanswered.get(index, 0.0) + weight
        for silent in [replica for replica in self.progress if self.is_away(replica.index)]:
            self.disconnected(silent)
        for replica, progress in self.progress.items():
            slot, heartbeats = self._stalled.get(replica.index, (-1, 0))
            is_stuck = slot == progress.applied_slot < self.applied_slot
            self._stalled[replica.index] = progress.applied_slot, heartbeats + 1 if is_stuck else 0
        safe = self._safe_below(view, learner.log_bytes)
        is_worth_it = safe > self.below and learner.log_bytes >= self._worth_bytes
        if safe - self.below >= self._config.truncate_slots or is_worth_it:
            self.below = safe

    def _safe_below(self, view: View, log_bytes: int) -> int:
        """Return the first slot that some replica may still need.

        Until the log exceeds half of its limit (``is_long``), slots are also kept for replicas that are waiting to join
        the view. Otherwise those replicas would never catch up.
        """
        applied = [self.applied_slot]
        for index in view.replicas:
            if index != self._index and self.progress_of(index) is None:
                return self.below
        for member, progress in self.progress.items():
            if member.index in view.replicas or not is_long(log_bytes, self._config):
                applied.append(progress.applied_slot)
        return min(*applied, self.durable_below(view), self.archive_slot)

    def durable_below(self, view: View) -> int:
        """Return the slot below which two replicas of the view have everything on disk.

        If no other replica of the view has reported its progress, only this replica counts.
        """
        durable = [self.durable_slot]
        for index in view.replicas:
            progress = self.progress_of(index)
            if index != self._index and progress is not None:
                durable.append(progress.durable_slot)
        return sorted(durable, reverse=True)[:COPIES][-1]


def is_long(log_bytes: int, config: Config) -> bool:
    """Return whether the log exceeds half of its limit. From then on, the leader stops waiting for absent replicas."""
    return 2 * log_bytes > config.max_log_bytes
