"""Ping the acceptors in rounds, to check that a majority is reachable and to learn which ballots they have promised.

- A candidate raises its ballot and *scouts* (runs phase 1) only after such a round. With this pre-vote, an isolated
  replica deposes no leader (Rule P10).
- A leader begins a round at every heartbeat, and steps down if no majority answers (CheckQuorum, Rule P11).
- A leader confirms reads with a round (read index, Rule R11).
- A follower pings only to measure its latency (``MajorityTimes``).

A *thrifty* round first pings only the fastest majority, and the remaining acceptors (the *reserve*) if a reply is late.
"""

from __future__ import annotations

import msgspec

from concoord_ray.config import Config
from concoord_ray.paxos.leader import LATE_S, Leader
from concoord_ray.paxos.majority_times import MajorityTimes
from concoord_ray.paxos.messages import Ballot, Member, Outputs, Ping, Send, ThriftyQuorum, View
from concoord_ray.paxos.truncation import Truncation

#: The nonce of pings that belong to no round. It is below the nonces of all rounds.
_NO_ROUND = -1


class PingRound(msgspec.Struct, gc=False):
    """One ping to the acceptors of a view, and the ballots that they answered with."""

    nonce: int
    view: View
    began_at_s: float
    #: When the ping was last sent or repeated.
    sent_at_s: float
    #: The acceptors that were not asked yet.
    reserve: tuple[Member, ...] = ()
    promised: dict[Member, Ballot] = {}


class QuorumCheck:
    """One replica's rounds of pings. At most one round is in flight."""

    def __init__(self, view: View, outputs: Outputs, truncation: Truncation, config: Config) -> None:
        self.round: PingRound | None = None  # The round in flight.
        #: The nonce (number) of the last round that a majority has answered with this replica's ballot while it led.
        self.confirmed_nonce = _NO_ROUND
        #: The acceptors that answer pings fastest. This is separate from ``Leader.thrifty_quorum``, because an acceptor
        #: with a slow disk may answer pings quickly and p2a messages slowly.
        self.thrifty_quorum = ThriftyQuorum(view.acceptors)
        self.times = MajorityTimes()  # How long recent rounds took to reach a majority.
        self._outputs = outputs
        self._truncation = truncation  # Each ping also tells the acceptors how far they may truncate the log.
        self._config = config
        self._next_nonce = 0
        #: From this time on, the next round goes to all acceptors.
        self._ask_all_at_s = 0.0

    def begin(self, view: View, now_s: float, *, is_thrifty: bool = False) -> PingRound:
        """Begin a round of pings. Answers to earlier rounds no longer count.

        Once per heartbeat interval, even a thrifty round goes to all acceptors, to learn which are alive and fastest.
        """
        if now_s >= self._ask_all_at_s:
            self._ask_all_at_s = now_s + self._config.heartbeat_interval_s
            is_thrifty = False
        quorum = self.thrifty_quorum if is_thrifty else ThriftyQuorum(view.acceptors)
        nonce = self._next_nonce
        self._next_nonce += 1
        self.round = PingRound(nonce=nonce, view=view, began_at_s=now_s, sent_at_s=now_s, reserve=quorum.reserve)
        self._ping(quorum.asked, view, nonce)
        return self.round

    def end(self) -> None:
        """End the round."""
        self.round = None

    def end_confirmed(self, confirmed: PingRound, ballot: Ballot) -> None:
        """End a round in which a majority has answered with ``ballot``, which is this leader's."""
        self.confirmed_nonce = confirmed.nonce
        if not confirmed.reserve:  # All acceptors were asked, so those that have answered are the fastest majority.
            quickest = [acceptor for acceptor, promised in confirmed.promised.items() if promised == ballot]
            self.thrifty_quorum = ThriftyQuorum.of(confirmed.view, quickest)
        self.round = None

    def ask_reserve(self) -> None:
        """Ping the reserve acceptors, which the current round has left out so far."""
        if self.round is not None and self.round.reserve:
            reserve = self.round.reserve
            self.round.reserve = ()
            self._ping(reserve, self.round.view, self.round.nonce)

    def probe(self, acceptors: tuple[Member, ...], view: View) -> None:
        """Ping acceptors that are not in the view, to learn whether they are alive."""
        if acceptors:
            self._ping(acceptors, view, _NO_ROUND)

    def resend_to(self, acceptor: Member) -> None:
        """Ping an acceptor again after reconnecting to it, unless it has answered the current round."""
        if self.round is not None and acceptor not in self.round.promised:
            self._ping((acceptor,), self.round.view, self.round.nonce)

    def tick(self, leader: Leader, now_s: float) -> None:
        """Repeat unanswered pings. If this replica leads or scouts, begin a new round every heartbeat interval."""
        local_ballot = leader.ballot if leader.is_leading or leader.is_scouting else None
        if self.round is None:
            if local_ballot is not None and now_s >= self._ask_all_at_s:  # ``begin`` moves it on by an interval.
                self.begin(leader.view, now_s)
            return
        waited_s = now_s - self.round.sent_at_s
        if waited_s >= self._config.retransmit_interval_s:
            self._repeat(self.round, local_ballot, now_s)  # Also ask acceptors that had not promised this ballot yet.
        elif waited_s >= LATE_S:  # This is much shorter than the retransmission interval.
            self.ask_reserve()

    def _repeat(self, current: PingRound, local_ballot: Ballot | None, now_s: float) -> None:
        """Ping again each acceptor that has not answered, or has not answered with this leader's or scout's ballot."""
        current.sent_at_s = now_s
        current.reserve = ()
        missing = []
        for acceptor in current.view.acceptors:
            promised = current.promised.get(acceptor)
            # An acceptor may have answered before it got the p1a, and have promised the ballot since.
            if promised is None or (local_ballot is not None and promised != local_ballot):
                missing.append(acceptor)
        self._ping(tuple(missing), current.view, current.nonce)

    def _ping(self, to: tuple[Member, ...], view: View, nonce: int) -> None:
        self._outputs.send.append(Send(to, Ping(view.epoch, nonce, self._truncation.below)))
