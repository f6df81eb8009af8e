"""Leader election: when a replica suspects the leader, becomes a candidate, or gives up (Rules P10 to P12).

After *Paxos Made Moderately Complex*, section 4.1, and Raft's pre-vote. Safety never depends on this file, since
ballots tell apart two replicas that both believe that they lead.

- A follower suspects its leader when the leader has been silent for a randomised election timeout, or when the
  connection to the leader closes. In the second case the followers become candidates one after another, beginning with
  the next index. A follower that lags comes last.
- A candidate whose only evidence is missing heartbeats first gives other replicas time to report that they still hear
  the leader. Otherwise two replicas that cannot reach each other would depose each other forever.
- A replica that has just started, and finds that there has been a leader before, first waits for an election timeout.
  Otherwise it could depose a working leader, possibly while its own log is still empty.
- If clients keep reporting that they cannot reach the leader, a follower takes over, even though it hears that leader
  itself. Followers forward no calls, so these clients would otherwise get no service.
- Phase 1 may take long if the acceptors have many values to report. So a scout starts to send heartbeats as soon as a
  majority has promised its ballot, since no other replica can decide anything from then on.
- If a leader is replaced while it is not steady, as on nodes that are starved of CPU, the next one may be no better. So
  each such election doubles the timeout (``Patience``). It is back to normal as soon as a leader is steady.
"""

from __future__ import annotations

import math
import random
from collections import deque
from collections.abc import Collection
from enum import Enum
from typing import NamedTuple

import msgspec

from concoord_ray.config import Config
from concoord_ray.paxos.leader import LATE_S, Leader
from concoord_ray.paxos.log import Truncation
from concoord_ray.paxos.messages import BOTTOM, Ballot, Member, Outputs, Ping, Send, Thrift, View, ordinal_of

#: The nonce of pings that belong to no round.
_NO_ROUND = -1


class PingRound(msgspec.Struct, gc=False):
    """One ping to the acceptors of a view, and the ballots that they answered with."""

    nonce: int
    view: View
    began_at_s: float
    #: When the ping was last sent or repeated.
    sent_at_s: float
    #: The acceptors that were not asked yet.
    spared: tuple[Member, ...] = ()
    promised: dict[Member, Ballot] = {}

    def who_promised(self, ballot: Ballot) -> list[Member]:
        """Return the acceptors that have promised exactly this ballot, in the order of their answers."""
        return [acceptor for acceptor, promised in self.promised.items() if promised == ballot]


class QuorumCheck:
    """Pings the acceptors in rounds, to check that a majority is reachable and to learn their promised ballots.

    Candidates and leaders use it, and the leader also confirms reads with it. Followers use it only for their
    ``MajorityTimes``. At most one round is in flight.
    """

    def __init__(self, outputs: Outputs, truncation: Truncation, config: Config) -> None:
        self.round: PingRound | None = None
        self._outputs = outputs
        self._truncation = truncation
        self._config = config
        self._next_nonce = 0
        self._next_s = 0.0

    def begin(self, view: View, now_s: float, thrift: Thrift | None = None) -> PingRound:
        """Begin a round of pings. Answers to earlier rounds no longer count.

        Once per heartbeat interval a round goes to all acceptors, to learn which are alive and which answer fastest.
        Other rounds go first to the acceptors in ``thrift.asked`` only, if ``thrift`` is given.
        """
        if now_s >= self._next_s:
            self._next_s = now_s + self._config.heartbeat_interval_s
            thrift = None
        if thrift is None:
            thrift = Thrift(view.acceptors)
        self.round = PingRound(self._next_nonce, view, now_s, now_s, thrift.spared)
        self._next_nonce += 1
        self._send(thrift.asked, view, self.round.nonce)
        return self.round

    def answered(self, nonce: int) -> PingRound | None:
        """Return the current round of pings if it has this ``nonce``, and None otherwise."""
        return self.round if self.round is not None and self.round.nonce == nonce else None

    def ask_spared(self) -> None:
        """Ping the acceptors that the current round has left out so far."""
        if self.round is not None and self.round.spared:
            spared = self.round.spared
            self.round.spared = ()
            self._send(spared, self.round.view, self.round.nonce)

    def end(self) -> None:
        """End the round."""
        self.round = None

    def probe(self, acceptors: tuple[Member, ...], view: View) -> None:
        """Ping acceptors that are not in the view, to learn whether they live."""
        if acceptors:
            self._send(acceptors, view, _NO_ROUND)

    def resend_to(self, acceptor: Member) -> None:
        """Ping an acceptor again after reconnecting to it, unless it has answered the current round."""
        if self.round is not None and acceptor not in self.round.promised:
            self._send((acceptor,), self.round.view, self.round.nonce)

    def tick(self, leader: Leader, now_s: float) -> None:
        """Repeat unanswered pings. If this replica leads or scouts, begin a new round every heartbeat interval.

        A leader or scout also pings those acceptors again that answered with a ballot other than its own.
        """
        current = self.round
        holds_ballot = leader.is_leading or leader.is_scouting
        if current is None:
            if holds_ballot and now_s >= self._next_s:
                self.begin(leader.view, now_s)
        elif now_s - current.sent_at_s < self._config.retransmit_interval_s:
            if now_s - current.sent_at_s >= LATE_S:
                self.ask_spared()
        else:
            current.sent_at_s = now_s
            current.spared = ()
            promised = current.promised
            ballot = leader.ballot
            asked = [a for a in current.view.acceptors if a not in promised or (holds_ballot and promised[a] != ballot)]
            self._send(tuple(asked), current.view, current.nonce)

    def _send(self, to: tuple[Member, ...], view: View, nonce: int) -> None:
        self._outputs.send.append(Send(to, Ping(view.epoch, nonce, self._truncation.below)))


#: A replica that reaches a majority within this time is near enough, however near the others are.
NEAR_S = 0.01
#: ``MajorityTimes`` has this many samples, each the quickest round in a period of this length.
_SAMPLES = 24
_SAMPLE_S = 0.25
#: A leader asks the followers for their times once this many of its samples in a row are above ``NEAR_S``.
_FAR_SAMPLES = 3
#: The samples are void after this long without a new one.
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
        return min(list(self.samples_s)[-_FAR_SAMPLES:], default=0.0) > NEAR_S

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
        """Return the sample that this share of the samples is below, or infinity if there are too few recent ones."""
        are_enough = len(self.samples_s) == _SAMPLES and now_s - self._sampled_at_s <= _STALE_S
        return sorted(self.samples_s)[int(share * _SAMPLES)] if are_enough else math.inf


#: ``heard_lately`` is true for this many heartbeat intervals after a heartbeat from the leader.
_LATELY_STEPS = 3
#: The election timeout grows to at most this multiple. By default a leader that hangs is then still replaced before
#: calls raise QuorumLost.
_MOST_PATIENCE = 4
#: A longer timeout is halved after this many ordinary ones without an election, since by then an election may help.
_PATIENCE_LASTS = 40


class Patience:
    """The election timeout, which grows while elections do not help.

    A leader is **steady** once its signs of life have come without a gap for an ordinary timeout. A leader that was
    steady until it fell silent has simply failed, and the election after it changes nothing here.
    """

    def __init__(self, config: Config) -> None:
        self.timeout_s = self._ordinary_s = config.election_timeout_s
        self._gap_s = _LATELY_STEPS * config.heartbeat_interval_s
        #: The ballot of the last sign of life. None if the next election has another reason than the leader's silence.
        self._ballot: Ballot | None = None
        #: The first and the last sign of life since the last gap.
        self._first_s = self._last_s = self._changed_at_s = -math.inf

    def heard(self, ballot: Ballot, now_s: float) -> None:
        """Record a sign of life of this ballot's leader: a heartbeat, or on the leader itself a majority's answer."""
        if self._ballot not in (None, ballot) and not self._is_steady:
            self.timeout_s = min(2 * self.timeout_s, _MOST_PATIENCE * self._ordinary_s)
            self._changed_at_s = now_s
        if ballot != self._ballot or now_s - self._last_s > self._gap_s:
            self._first_s = now_s
        self._ballot = ballot
        self._last_s = now_s
        if self._is_steady:
            self.timeout_s = self._ordinary_s
        elif now_s - self._changed_at_s >= _PATIENCE_LASTS * self._ordinary_s:
            self.timeout_s = max(self.timeout_s / 2, self._ordinary_s)
            self._changed_at_s = now_s

    def expect_election(self) -> None:
        """Do not count the next election: the leader's connection has closed, or its view has ended."""
        self._ballot = None

    @property
    def _is_steady(self) -> bool:
        return self._last_s - self._first_s >= self._ordinary_s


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
        self.leader_ballot = BOTTOM
        #: The leader that this replica follows, or None if the leader is unknown or suspected.
        self.leader: Member | None = None
        #: The highest round seen anywhere; the next ballot goes above it.
        self.highest_round = -1
        self.deadline_s = now_s
        self.heard_at_s = -math.inf
        #: For a candidate: the earliest time to raise the ballot.
        self.scout_at_s = now_s
        #: Whether this replica must not lead, because its state is known to be wrong.
        self.is_barred = False
        self.patience = Patience(config)
        self._is_in_line = False
        self._is_new = True
        self._first_probe = _Probe(-math.inf, BOTTOM, 0)
        self._me = me
        self._line_step_s = config.heartbeat_interval_s
        self._rng = rng

    def wait(self, now_s: float) -> None:
        """Postpone this replica's next candidacy by a randomised election timeout, so that another replica can lead."""
        self._is_in_line = False
        self.deadline_s = now_s + self.patience.timeout_s * (1 + self._rng.random())

    def schedule_candidacy(self, now_s: float, replicas: int, behind: int) -> None:
        """Schedule this replica's candidacy, staggered so that the replicas try one after another.

        The replicas take turns in the order of ``ordinal_of(index)``, starting after ``behind`` and wrapping around at
        ``replicas``.
        """
        self.leader = None
        self._is_in_line = True
        places = (ordinal_of(self._me.index) - behind - 1) % replicas
        self.deadline_s = now_s + places * self._line_step_s * (1 + self._rng.random())

    def become_candidate(self, now_s: float) -> None:
        """Become a candidate.

        If the only reason is the leader's silence, delay phase 1 by a heartbeat interval, so that other replicas can
        report that they still hear the leader.
        """
        self.leader = None
        self.candidacy = Candidacy.CANDIDATE
        self.scout_at_s = now_s if self._is_in_line else now_s + self._line_step_s
        self.wait(now_s)

    def stand_back(self, now_s: float) -> None:
        """Give up the candidacy, because another replica hears from the leader."""
        self.candidacy = Candidacy.FOLLOWER
        self.wait(now_s)

    def follow(self, leader: Member | None, ballot: Ballot, now_s: float) -> None:
        """Become a follower of ``leader``, which is None if no leader is known, as after seeing a higher ballot."""
        self.candidacy = Candidacy.FOLLOWER
        self.leader = leader
        self.saw(ballot)
        self.leader_ballot = max(self.leader_ballot, ballot)
        self.wait(now_s)

    def heard_lately(self, now_s: float) -> bool:
        """Return whether the leader has said something within the last few heartbeats."""
        return now_s - self.heard_at_s <= _LATELY_STEPS * self._line_step_s

    def probed(self, next_slot: int, applied_slot: int, now_s: float) -> bool:
        """Record a probe, a client's report that it hears no leader. Return whether this replica should try to lead.

        Probes must keep coming for half an election timeout, since the client may not have found a new leader yet. This
        replica must also have executed all slots that were in its log at the first probe. Otherwise it lags, and would
        serve all other clients worse than the present leader does.
        """
        if self.candidacy is not Candidacy.FOLLOWER or self.leader is None or not self.heard_lately(now_s):
            return False
        first = self._first_probe
        timeout_s = self.patience.timeout_s
        if first.ballot != self.leader_ballot or now_s - first.at_s > 3 * timeout_s:
            first = self._first_probe = _Probe(now_s, self.leader_ballot, next_slot)
        return now_s - first.at_s >= timeout_s / 2 and applied_slot >= first.next_slot

    def saw(self, ballot: Ballot) -> None:
        """Remember a ballot that an acceptor has promised."""
        self.highest_round = max(self.highest_round, ballot.round)

    def may_scout(self, promised: Collection[Ballot], quorum: int, now_s: float) -> bool:
        """Return whether this candidate raises its ballot now, given the ballots that acceptors have promised.

        A replica that has just started gives up its first candidacy if the acceptors have promised some earlier leader.
        That leader may still be working, and may not have reached this replica yet.
        """
        if (
            self.is_barred
            or self.candidacy is not Candidacy.CANDIDATE
            or len(promised) < quorum
            or now_s < self.scout_at_s
        ):
            return False
        self.wait(now_s)
        is_new = self._is_new and self.leader_ballot == BOTTOM != max(promised)
        self._is_new = False
        if is_new:
            self.candidacy = Candidacy.FOLLOWER
        return not is_new

    def next_ballot(self) -> Ballot:
        """Return a ballot above every one seen, with this replica's incarnation in it (Rule P1)."""
        self.highest_round += 1
        return Ballot(self.highest_round, self._me.index, self._me.incarnation)
