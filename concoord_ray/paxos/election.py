"""Leader election: when a replica suspects the leader, becomes a candidate, or withdraws (Rules P10 to P12).

After *Paxos Made Moderately Complex*, section 4.1, and Raft's pre-vote. A *scout* is a candidate in phase 1. Safety
never depends on this file, since ballots distinguish two replicas that both believe that they lead.

- A follower suspects its leader when the leader has been silent for a randomised election timeout, or when the
  connection to the leader closes. In the second case the candidacies are staggered, beginning with the next index. A
  follower that lags, or has diverged from the leader, comes last.
- A candidate whose only evidence is missing heartbeats first gives other replicas time to report that they still hear
  the leader. Otherwise two replicas that cannot reach each other would depose each other forever.
- A replica that has just started, and finds that there has been a leader before, first waits for an election timeout.
  Otherwise it could depose a working leader, possibly while its own log is still empty.
- If clients keep reporting that they cannot reach the leader, a follower takes over, even though it hears that leader
  itself. Followers forward no calls, so these clients would otherwise get no service.
- Phase 1 may take long if the acceptors have many values to report. So a scout starts to send heartbeats as soon as a
  majority has promised its ballot, since no other replica can decide anything from then on.
- If a leader is replaced before it is *stable* (continuously alive for a base timeout), as on CPU-starved nodes, its
  successor may do no better. So each such election doubles the timeout (``ElectionTimeout``), until a leader is stable.
"""

from __future__ import annotations

import math
import random
from collections.abc import Collection
from enum import Enum
from typing import NamedTuple

from concoord_ray.config import Config
from concoord_ray.paxos.messages import BOTTOM, Ballot, Member, ordinal_of

#: ``hears_leader`` is true for this many heartbeat intervals after a heartbeat from the leader.
_RECENT_HEARTBEATS = 3
#: The election timeout grows to at most this multiple. By default a leader that hangs is then still replaced before
#: calls raise QuorumLost.
_MAX_BACKOFF = 4
#: A raised timeout is halved after this many base timeouts without an election, since by then an election may help.
_BACKOFF_DECAY_TIMEOUTS = 40
#: Clients' probes count as one series for this many election timeouts after the first.
_PROBE_WINDOW_TIMEOUTS = 3


class ElectionTimeout:
    """The election timeout, with exponential backoff while elections produce no stable leader.

    A leader is **stable** once its signs of life have come without a gap for a base timeout. A leader that was stable
    until it fell silent has simply failed, so the following election causes no backoff.
    """

    def __init__(self, config: Config) -> None:
        self.timeout_s = self._base_s = config.election_timeout_s
        self._gap_s = _RECENT_HEARTBEATS * config.heartbeat_interval_s
        #: The ballot of the last sign of life. None if the next election is not caused by the leader's silence.
        self._ballot: Ballot | None = None
        #: The first and the last sign of life since the last gap.
        self._first_s = self._last_s = -math.inf
        #: When the timeout was last doubled or halved.
        self._changed_at_s = -math.inf

    def record_sign_of_life(self, ballot: Ballot, now_s: float) -> None:
        """Record that this ballot's leader is alive, and adjust the timeout: back off, reset or decay it.

        The evidence is a heartbeat or, on the leader itself, a majority's reply. Until the leader is stable, a raised
        timeout decays slowly, since after a long time without an election another leader may do better.
        """
        # ``_ballot`` is None at first, and after a closed connection or a view change: no timeout caused that election.
        follows_election = self._ballot is not None and self._ballot != ballot
        if follows_election and not self._is_stable:  # Here ``_is_stable`` still describes the previous leader.
            self.timeout_s = min(2 * self.timeout_s, _MAX_BACKOFF * self._base_s)
            self._changed_at_s = now_s
        if ballot != self._ballot or now_s - self._last_s > self._gap_s:
            self._first_s = now_s  # Stability is measured from here: the leader is new, or has been silent.
        self._ballot = ballot
        self._last_s = now_s
        if self._is_stable:
            self.timeout_s = self._base_s
        elif now_s - self._changed_at_s >= _BACKOFF_DECAY_TIMEOUTS * self._base_s:
            self.timeout_s = max(self.timeout_s / 2, self._base_s)
            self._changed_at_s = now_s

    def expect_election(self) -> None:
        """Exempt the next election from backoff: the leader's connection has closed, or its view has ended."""
        self._ballot = None

    @property
    def _is_stable(self) -> bool:
        return self._last_s - self._first_s >= self._base_s


class Candidacy(Enum):
    """A replica's state in the election."""

    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    SCOUT = "scout"
    LEADER = "leader"


class _Probe(NamedTuple):
    """When a client reported that it hears no leader, with the leader's ballot and the log's end at that time."""

    at_s: float
    ballot: Ballot
    next_slot: int


class LeaderElection:
    """Tracks the leader, and decides when this replica becomes a candidate. ``Replica`` sends the messages."""

    def __init__(self, me: Member, config: Config, *, rng: random.Random, now_s: float) -> None:
        self.candidacy = Candidacy.FOLLOWER
        #: The highest ballot whose leader this replica has heard of.
        self.leader_ballot = BOTTOM  # ``BOTTOM`` is below every real ballot.
        #: The leader that this replica follows, or None if the leader is unknown or suspected.
        self.leader: Member | None = None
        #: The highest ballot round seen in any message; this replica's next ballot has a higher round.
        self.highest_round = -1
        #: When this replica becomes a candidate, unless it hears from a leader before then.
        self.deadline_s = now_s
        #: When the leader's last heartbeat came.
        self.heard_at_s = -math.inf
        #: For a candidate: the earliest time to raise the ballot and start phase 1.
        self.scout_at_s = now_s
        #: Whether this replica must not lead, because its state is known to be wrong.
        self.is_barred = False
        self.backoff = ElectionTimeout(config)
        #: Whether ``deadline_s`` is a staggered start from ``schedule_candidacy``, and not an election timeout.
        self._is_staggered = False
        #: Whether this replica has just started: a majority has not yet answered any of its pre-votes.
        self._is_new = True
        self._first_probe = _Probe(-math.inf, BOTTOM, 0)  # The first recent report by a client that hears no leader.
        self._me = me
        self._heartbeat_interval_s = config.heartbeat_interval_s
        self._rng = rng

    def reset_deadline(self, now_s: float) -> None:
        """Postpone this replica's next candidacy by a randomised election timeout, so that another replica can lead."""
        self._is_staggered = False
        self.deadline_s = now_s + self.backoff.timeout_s * (1 + self._rng.random())

    def schedule_candidacy(self, now_s: float, n_replicas: int, first_ordinal: int = 0) -> None:
        """Schedule this replica's candidacy, staggered so that the replicas try one after another.

        The replicas go in the order of their ordinals, starting at ``first_ordinal`` and wrapping around.
        """
        self.leader = None
        self._is_staggered = True
        n_before = (ordinal_of(self._me.index) - first_ordinal) % n_replicas
        self.deadline_s = now_s + n_before * self._heartbeat_interval_s * (1 + self._rng.random())

    def schedule_candidacy_now(self, now_s: float) -> None:
        """Make this replica a candidate at the next tick, without staggering."""
        self.schedule_candidacy(now_s, n_replicas=1)

    def become_candidate(self, now_s: float) -> None:
        """Become a candidate.

        If the only reason is the leader's silence, delay phase 1 by a heartbeat interval, so that other replicas can
        report that they still hear the leader.
        """
        self.leader = None
        self.candidacy = Candidacy.CANDIDATE
        self.scout_at_s = now_s if self._is_staggered else now_s + self._heartbeat_interval_s
        self.reset_deadline(now_s)

    def become_leader(self, ballot: Ballot) -> None:
        """Record that this replica has ended phase 1 of ``ballot``."""
        self.candidacy = Candidacy.LEADER
        self.leader = self._me
        self.leader_ballot = ballot

    def withdraw(self, now_s: float) -> None:
        """Abandon the candidacy, because another replica hears from the leader."""
        self.candidacy = Candidacy.FOLLOWER
        self.reset_deadline(now_s)

    def follow(self, leader: Member | None, ballot: Ballot, now_s: float) -> None:
        """Become a follower of ``leader``, which is None if no leader is known, as after seeing a higher ballot."""
        self.candidacy = Candidacy.FOLLOWER
        self.leader = leader
        self.record_ballot(ballot)
        self.leader_ballot = max(self.leader_ballot, ballot)
        self.reset_deadline(now_s)

    def record_heartbeat(self, ballot: Ballot, now_s: float) -> None:
        """Record a heartbeat of the leader that this replica follows, and reset the election timeout."""
        self.heard_at_s = now_s
        self.backoff.record_sign_of_life(ballot, now_s)
        self.reset_deadline(now_s)

    def hears_leader(self, now_s: float) -> bool:
        """Return whether a heartbeat from the leader has arrived within the last few heartbeat intervals."""
        return now_s - self.heard_at_s <= _RECENT_HEARTBEATS * self._heartbeat_interval_s

    def record_probe(self, next_slot: int, applied_slot: int, now_s: float) -> bool:
        """Record a probe, a client's report that it hears no leader. Return whether this replica should try to lead.

        Probes must keep coming for half an election timeout, since the client may not have found a new leader yet. This
        replica must also have executed all slots that were in its log at the first probe. Otherwise it lags, and would
        serve all other clients worse than the current leader does.
        """
        if self.candidacy is not Candidacy.FOLLOWER or self.leader is None or not self.hears_leader(now_s):
            return False  # Without a working leader, the ordinary election timeout applies.
        first = self._first_probe
        timeout_s = self.backoff.timeout_s
        if first.ballot != self.leader_ballot or now_s - first.at_s > _PROBE_WINDOW_TIMEOUTS * timeout_s:
            first = self._first_probe = _Probe(now_s, self.leader_ballot, next_slot)  # Start a new series of probes.
        return now_s - first.at_s >= timeout_s / 2 and applied_slot >= first.next_slot

    def record_ballot(self, ballot: Ballot) -> None:
        """Record a ballot that an acceptor has promised, so that this replica's next ballot is higher."""
        self.highest_round = max(self.highest_round, ballot.round)

    def decide_to_scout(self, promised: Collection[Ballot], quorum: int, now_s: float) -> bool:
        """Return whether this candidate has won its pre-vote and starts phase 1, given the acceptors' promised ballots.

        The pre-vote is won once any ``quorum`` acceptors have answered. A replica that has just started abandons its
        first candidacy if those acceptors have promised an earlier leader. That leader may still be working, and may
        not have reached this replica yet.
        """
        if self.candidacy is not Candidacy.CANDIDATE or self.is_barred:
            return False  # A replica is barred from leading while its state is known to be wrong.
        if len(promised) < quorum or now_s < self.scout_at_s:
            return False  # Until ``scout_at_s``, other replicas may report that they still hear the leader.
        self.reset_deadline(now_s)  # Whatever follows, the next candidacy comes only after another election timeout.
        is_first_candidacy = self._is_new
        self._is_new = False
        has_unheard_leader = self.leader_ballot == BOTTOM and max(promised) != BOTTOM  # ``BOTTOM`` means no ballot.
        if is_first_candidacy and has_unheard_leader:
            self.candidacy = Candidacy.FOLLOWER
            return False
        return True

    def next_ballot(self) -> Ballot:
        """Return a ballot above every one seen.

        It includes this replica's incarnation, because after a restart the replica may reuse a round (Rule P1).
        """
        self.highest_round += 1
        return Ballot(self.highest_round, self._me.index, self._me.incarnation)
