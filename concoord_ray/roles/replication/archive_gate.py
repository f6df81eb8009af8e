"""Synchronous archiving: the leader executes a slot only when the archive has it (Rule A7). This does no I/O.

The archive is then the write-ahead log. So the leader's state has nothing that the archive lacks, and neither has any
reply. A read runs on that state at once. Followers answer nobody, and execute what is decided as usual.

**Group commit.** One upload is in flight. Commands that arrive meanwhile wait in the backlog, so that their slots get
their timestamps just before their own upload. When an upload ends, the next waits briefly for the callers that it has
answered, like PostgreSQL's ``commit_delay``. They would otherwise form two groups, which wait for each other in turn.

**An outage** looks like a lost quorum to clients: the leader says that it does not lead, and expires no session. It
keeps the calls that it has accepted, or a slow upload would make their clients send them again, without end. If the
outage lasts, it hands over, since another node may reach the bucket. Ensemble time stands still meanwhile, and during
any slow upload. So a grant arrives with its ``ttl`` still ahead of it, and no deadlines pile up.

**A new leader** may have executed unarchived slots as a follower. It accepts no call until it has archived its whole
log. The same holds while the archive is being repaired after a deletion (Rule A8).
"""

from __future__ import annotations

import logging
import math

from concoord_ray.config import Config
from concoord_ray.paxos.log import NEVER
from concoord_ray.paxos.replica import Replica
from concoord_ray.roles.replication.ensemble_clock import EnsembleClock
from concoord_ray.storage.archive.manifest import NO_STATE

logger = logging.getLogger(__name__)

#: Ensemble time stands still once a request has taken this long.
_SLOW_S = 0.5
#: A request counts as an outage after this many election timeouts, plus the time for its bytes at this rate.
_OVERDUE_ELECTIONS = 2
_MIN_BYTES_PER_S = 1 << 20
#: In an outage, this many replicas get their turn to lead before a waiting call fails.
_TURNS = 3


class ArchiveGate:
    """Decides what one replica may propose, execute and serve while it leads, from the progress of the archive."""

    def __init__(self, replica: Replica, clock: EnsembleClock, config: Config) -> None:
        #: The slots from this one on wait for the archive. It is ``NEVER`` unless this replica has accepted calls.
        self.executable_below = NEVER
        #: Whether this replica leads, but accepts no call because of the archive.
        self.is_closed = False
        #: If positive, the next upload waits until the backlog has this many commands. The archiver ends that wait.
        self.expected_commands = 0
        self._replica = replica
        self._clock = clock
        self._config = config
        #: The archive has every slot below this one.
        self._archived_slot = NO_STATE
        #: Whether this leader has written to the archive, and whether its last request has failed.
        self._has_written = False
        self._has_failed = False
        #: The end of the log when the last upload ended. The first decision beyond it closes the next upload's group.
        self._group_slot = 0
        #: When the request in flight becomes slow, and overdue. Infinite if there is none.
        self._slow_at_s = self._overdue_at_s = math.inf
        #: Since when this leader's requests have failed or been overdue. None if they succeed.
        self.outage_since_s: float | None = None

    # Queries.

    @property
    def admits_slot(self) -> bool:
        """Whether a slot that is proposed now would go into the next upload, without waiting for another."""
        return not self.is_closed and self._replica.learner.next_slot <= self._group_slot

    @property
    def wants_upload(self) -> bool:
        """Whether decided slots wait for the archive, and their group is complete."""
        replica = self._replica
        if replica.learner.next_slot <= self._archived_slot or replica.leader.slots_in_flight:
            return False
        return not (self.expected_commands and self.admits_slot)

    @property
    def needs_slot(self) -> bool:
        """Whether to propose an empty batch: the archive needs a snapshot, and an empty log has none."""
        return self._has_written and self._archived_slot == NO_STATE and self._replica.leader.next_slot == 0

    # Events. ``update`` has to follow each.

    def begin_request(self, size_bytes: int, now_s: float) -> None:
        """Record that a request begins, which reads the end of the chain or appends this much of the log."""
        self._group_slot = self._archived_slot
        self._slow_at_s = now_s + _SLOW_S
        self._overdue_at_s = now_s + _OVERDUE_ELECTIONS * self._config.election_timeout_s
        self._overdue_at_s += size_bytes / _MIN_BYTES_PER_S

    def end_request(self, *, has_failed: bool) -> None:
        """Record the end of that request."""
        self._slow_at_s = self._overdue_at_s = math.inf
        self._has_failed = has_failed

    def record_progress(self, next_slot: int, *, has_written: bool, n_commands: int = 0) -> None:
        """Record that the archive can restore the slots below ``next_slot``, which may be ``NO_STATE``.

        ``n_commands`` is the size of the backlog. The callers of all these commands are expected in the next group.
        """
        self._has_written = has_written
        if next_slot == NO_STATE:
            self._archived_slot = NO_STATE
        elif next_slot > self._archived_slot:
            self._archived_slot = next_slot
            self._group_slot = self._replica.learner.next_slot
            self.expected_commands = n_commands

    def update(self, now_s: float) -> bool:
        """Open or close the gate, and stop or start the clock. Return whether the accepted calls must be discarded.

        They must, before any further result is handled, once unarchived slots may execute.
        """
        replica = self._replica
        leads = replica.is_leader and not replica.is_ending
        is_out = leads and (self._has_failed or now_s >= self._overdue_at_s)
        if not is_out:
            self.outage_since_s = None
        elif self.outage_since_s is None:
            self.outage_since_s = now_s

        was_holding = self.executable_below != NEVER
        # The read barrier includes adopted slots that are not decided yet. Reads wait for no slot beyond the archive.
        may_begin = self._has_written and not is_out and self._archived_slot >= replica.read_barrier
        is_holding = leads and self._archived_slot != NO_STATE and (was_holding or may_begin)
        self.executable_below = self._archived_slot if is_holding else NEVER
        self.is_closed = leads and (is_out or not is_holding)
        if replica.is_leader:  # A follower's clock follows the heartbeats.
            self._clock.set_stopped(now_s, is_stopped=self.is_closed or (leads and now_s >= self._slow_at_s))
        return was_holding and not is_holding

    def hand_over_if_due(self, now_s: float) -> None:
        """After a lasting outage, hand the leadership to the next replica that has caught up."""
        if self.outage_since_s is None or now_s - self.outage_since_s < self._config.quorum_timeout_s / _TURNS:
            return
        replica = self._replica
        for index in sorted(replica.view.replicas, key=lambda index: (index <= replica.me.index, index)):
            if replica.hand_over(index, now_s):
                logger.warning("%s hands over to replica %d: it cannot write to the archive", replica.me, index)
                return
