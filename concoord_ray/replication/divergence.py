"""Have the leader mend the differences that followers find (Rule R26).

A follower learns from the digests in the log that it differs, and goes on executing. It tells the leader, again and
again until a copy has mended its state. Another reply alone only asks for a closer look at the object, since a sample
of a large state may have missed the difference. A follower that waits at a call which has raised only there reports
that too: its state may have differed since a moment before.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Iterable
from itertools import islice
from typing import Any, cast

from concoord_ray.config import Config
from concoord_ray.paxos.messages import Send
from concoord_ray.paxos.replica import Replica
from concoord_ray.protocol.commands import FaultKind, FaultRecord, may_be_mended
from concoord_ray.protocol.executor_results import Applied, Differences, Divergence

logger = logging.getLogger(__name__)

#: One report, and one batch, name at most this many objects to mend, and this many to examine.
_MOST_MENDS = 1000
_MOST_EXAMINED = 8
_OTHER_VARIABLES = (
    "%s has differed between executions, or a @readonly method changes it. The leader's value counts, but each "
    "difference costs a snapshot of the whole ensemble, and a failover before that may change the value. Keep it in an "
    "attribute of self, and not in a class attribute, a global or a cache."
)


class Mending:
    """One replica's reports of its differences; and while it leads, those that it has yet to act on."""

    def __init__(self, replica: Replica, config: Config) -> None:
        #: This replica's ``Applied.differences``, and the fault at which its executor waits. The role sets them.
        self.differences: tuple[FaultRecord, ...] = ()
        self.fault: FaultRecord | None = None
        #: The notes for the status.
        self.notes: tuple[Divergence, ...] = ()
        self._replica = replica
        self._config = config
        self._report_at_s = self._examine_at_s = 0.0
        self._mends: dict[int, FaultRecord] = {}
        self._examines: dict[int, None] = {}
        #: The last calls at which followers have waited for a copy.
        self._stops: deque[FaultRecord] = deque(maxlen=16)
        self._warned_of: set[str] = set()
        #: The last slot that this replica has proposed to mend differences.
        self._mended_slot = -2

    @property
    def has_work(self) -> bool:
        """Whether there is something to report or to propose, now or later."""
        return bool(self.differences or self._mends or self._examines)

    def executed(self, applied: Applied, now_s: float) -> None:
        """Handle the executor's results, and report what has differed."""
        if applied.notes is not None:
            for note in applied.notes:
                if note.slot == self._mended_slot + 1 and all(note.subject != each.subject for each in self.notes):
                    logger.warning("%s", note.text)
            self.notes = applied.notes
        for name in set(applied.other_variables) - self._warned_of if applied.other_variables else ():
            self._warned_of.add(name)
            logger.warning(_OTHER_VARIABLES, name)
        if applied.examined_s:
            self._examine_at_s = now_s + applied.examined_s
        if applied.other_replies or (self.differences and now_s >= self._report_at_s):
            self._report(applied.other_replies, now_s)

    def tick(self, now_s: float) -> None:
        """Repeat the report, which may be lost or have come too soon."""
        if not self._replica.is_leader:
            self._mends, self._examines = {}, {}
            self._stops.clear()
        if (self.differences or self.fault) and now_s >= self._report_at_s:
            self._report((), now_s)

    def _report(self, replies: Iterable[int], now_s: float) -> None:
        replica = self._replica
        states = [each for each in self.differences if each.kind is FaultKind.STATE][:_MOST_MENDS]
        if self.fault is not None and may_be_mended(self.fault):
            states.append(self.fault)
        report = Differences(replica.truncation.applied_slot, tuple(states), tuple(islice(replies, _MOST_MENDS)))
        if report.states:
            self._report_at_s = now_s + self._config.heartbeat_interval_s / 2
        elif not report.replies:
            return
        if replica.is_leader:  # Its own differences are for ``QuarantineProposer`` to judge.
            self._examines.update(dict.fromkeys(report.replies))
        elif replica.election.leader is not None:
            replica.outputs.send.append(Send((replica.election.leader,), cast("Any", report)))

    def receive(self, report: Differences) -> None:
        """Handle a follower's report. Its states do not count if the follower has yet to take the last mending copy."""
        if self._replica.is_leader and not self.differences:
            self._examines.update(dict.fromkeys(report.replies))
            for fault in report.states:
                if may_be_mended(fault) and fault not in self._stops:
                    self._stops.append(fault)
                    self.mend((fault,))
                elif report.slot > self._mended_slot + 1:
                    self.mend((fault,))

    def mend(self, faults: Iterable[FaultRecord]) -> None:
        """Have the next batch ask for a copy of these objects."""
        for fault in faults:
            self._mends.setdefault(fault.objects[0], fault)

    def take_mends(self) -> tuple[FaultRecord, ...]:
        """Return the ``Batch.mends`` of the leader's next slot."""
        mends, self._mends = tuple(islice(self._mends.values(), _MOST_MENDS)), {}
        if mends:
            self._mended_slot = self._replica.leader.next_slot
        return mends

    def take_examines(self, now_s: float) -> tuple[int, ...]:
        """Return the ``Batch.examines`` of the leader's next slot; none during the pause after the last."""
        examines = tuple(islice(self._examines, _MOST_EXAMINED)) if now_s >= self._examine_at_s else ()
        for object_id in examines:
            del self._examines[object_id]
        if examines:
            self._examine_at_s = now_s + self._config.heartbeat_interval_s / 2
        return examines
