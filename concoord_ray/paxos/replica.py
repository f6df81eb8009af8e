"""The consensus core of one replica, as follower, candidate, leader and learner. It does no I/O.

``election`` decides when to lead, ``leader`` runs phase 1 (*scouting*) and phase 2, and ``log`` orders the decisions.
This module routes events between those parts, and sends and answers heartbeats. Its user feeds in events (``receive``,
``connected``, ``disconnected``, ``tick``), proposes values with ``leader.propose``, and carries out ``outputs``. A
*view* is the membership of one *epoch*, which a *stop-sign* in the log ends. The *executor* is the process that applies
the log. ``BOTTOM`` means "no ballot". A *thrifty quorum* asks the fastest majority of acceptors first, and the others
(the *reserve*) only if a reply is late. A replica's *link* is its round trip to a majority, and its *ordinal* is its
position among the replicas. A *run* lasts from the ensemble's start to its shutdown.

Reads use a read index (Rules R11 and R12): ``confirm`` starts a round of pings, and ``read_barrier`` is the slot to
wait for. If a majority answers with this leader's ballot, no later leader can have decided anything before the round
began. Nor can an earlier leader have ended the epoch, because this leader's phase 1 would have found the stop-sign.
"""

from __future__ import annotations

import math
import random
from operator import countOf

from msgspec.structs import replace

from concoord_ray.config import Config
from concoord_ray.errors import Diverged
from concoord_ray.paxos.decision_exchange import DecisionExchange
from concoord_ray.paxos.election import Candidacy, LeaderElection
from concoord_ray.paxos.epoch_sync import EpochSync
from concoord_ray.paxos.leader import Leader
from concoord_ray.paxos.log import Learner
from concoord_ray.paxos.membership import ViewPlanner
from concoord_ray.paxos.messages import (
    BOTTOM,
    Ballot,
    Behind,
    CatchUp,
    Decided,
    Decisions,
    Following,
    Heartbeat,
    Member,
    Message,
    NewerView,
    Outputs,
    P1b,
    P2b,
    Pong,
    Progress,
    Role,
    Send,
    TakeOver,
    ThriftyQuorum,
    View,
    following_view,
    ordinal_of,
    stop_sign,
)
from concoord_ray.paxos.progress import ProgressTracker
from concoord_ray.paxos.quorum_check import QuorumCheck
from concoord_ray.paxos.truncation import Truncation

#: ``majority_heard_at_s`` is recomputed only once it is this old, since that dominates the cost of handling a vote.
_HEARD_PRECISION_S = 0.01
#: A follower reports this quantile of its ``MajorityTimes``.
_UPPER_QUARTILE = 0.75


class Replica:
    """The consensus state of one replica: election, leadership and log. ``noop`` is the value that fills gaps."""

    def __init__(
        self, me: Member, view: View, config: Config, *, noop: bytes, rng: random.Random, now_s: float
    ) -> None:
        self.me = me
        self.view = view
        self._acceptors = frozenset(view.acceptors)
        #: The other replicas that the registries (the discovery service) list.
        self.peers: tuple[Member, ...] = ()
        self.outputs = Outputs()
        self._config = config
        self._noop = noop  # The value with which a new leader fills gaps in the log.

        # The log.
        self.learner = Learner()
        self.progress = ProgressTracker(me.index, config)
        self.truncation = Truncation(me.index, self.progress, config)
        self._exchange = DecisionExchange(self.outputs, self.learner, config)  # Sends and fetches decisions.
        #: The slot that this replica needed next when it found that other members had truncated it; None if that never
        #: happened. A replica that starts after the first epoch needs a snapshot from the outset.
        self._behind_at: int | None = 0 if view.first_slot > 0 else None

        # Leadership.
        self.leader = self._make_leader(view)
        self.election = LeaderElection(me, config, rng=rng, now_s=now_s)
        self.election.schedule_candidacy(now_s, len(view.replicas))  # At the start, the replicas try in turn.
        self.quorum_check = QuorumCheck(view, self.outputs, self.truncation, config)
        #: A majority of the view's acceptors has answered at or after this time.
        self.majority_heard_at_s = now_s
        self._next_heartbeat_s = now_s
        #: The ensemble's replicated clock, for heartbeats to carry. The user of this class sets it before each tick.
        self.time_ns = 0
        self.is_time_stopped = False
        #: Whether this leader pauses new slots and reads, to measure its link without its own traffic in the way.
        self.is_pausing = False
        #: A description of this replica's link, if that was slow while it led. As a follower it then continues to
        #: measure the link until it is fast again.
        self.slow_link = ""

        # Changes of the view.
        self.membership = ViewPlanner(me.index, self.progress, self.truncation, config)
        self._epoch_sync = EpochSync(self.progress, self.truncation, config, now_s)  # Waits for peers in a new epoch.
        #: Whether the run is to end. As leader this replica then serves no client, and proposes the last view.
        self.is_ending = view.is_last

    # Queries.

    @property
    def is_leader(self) -> bool:
        """Whether this replica leads: from the end of phase 1 until it sees a higher ballot."""
        return self.leader.is_leading

    @property
    def may_confirm(self) -> bool:
        """Whether ``confirm`` may be called. After a stop-sign, the next epoch may have another leader (Rule R12)."""
        return self.leader.may_propose and not self.is_pausing

    @property
    def read_barrier(self) -> int:
        """The slot below which everything must be applied before a read that arrives now is served."""
        return max(self.leader.adopted_below, self.learner.next_slot)

    @property
    def is_behind(self) -> bool:
        """Whether other members have dropped the slots that this replica needs next, so that it needs a snapshot."""
        # A leader is never behind: phase 1 has reported all slots that follow its log.
        return self._behind_at == self.learner.next_slot and not self.is_leader

    @property
    def pace(self) -> float:
        """The fraction of the time for which the executor may work. A leader lowers it to let followers catch up."""
        if not self.is_leader:
            return 1.0
        return min((report.pace for report in self.progress.reports.values()), default=1.0)

    @property
    def lagging(self) -> tuple[int, ...]:
        """On the leader, the indices of the view's replicas that have not caught up; otherwise empty."""
        if not self.is_leader:
            return ()
        return tuple(index for index in self.view.replicas if not self._is_up_to_date(index))

    def _is_up_to_date(self, index: int) -> bool:
        """Return whether a replica has executed what earlier leaders have decided, and keeps up with this leader."""
        if index == self.me.index:
            return self.progress.applied_slot >= self.leader.adopted_below
        report = self.progress.report_of(index)
        return report is not None and report.applied_slot >= self.leader.adopted_below and self.has_caught_up(index)

    def has_caught_up(self, index: int) -> bool:
        """Return whether the follower at an index is at most a few heartbeats behind this leader."""
        return self.progress.has_caught_up(index, self.view, self.truncation.below)

    def has_quorum(self, now_s: float) -> bool:
        """Return whether a majority of acceptors has answered within the last election timeout."""
        return now_s - self.majority_heard_at_s <= self.election.backoff.timeout_s

    def may_change_view(self, now_s: float) -> bool:
        """Return whether this replica leads, and could propose a stop-sign now."""
        return not self.view.is_last and self.leader.may_propose and self._epoch_sync.is_complete(self.view, now_s)

    def is_quiescent(self, now_s: float) -> bool:
        """Return whether this replica leads with no slot in flight, or follows a leader that it has recently heard."""
        if self.is_ending or self.is_behind:
            return False
        if self.is_leader:
            return self.leader.may_propose and self.leader.next_slot == self.learner.next_slot
        return self.election.leader is not None and self.election.hears_leader(now_s)

    @property
    def due_at_s(self) -> float:
        """When a quiescent replica next needs a ``tick``: for its heartbeat, or to suspect the leader."""
        return self._next_heartbeat_s if self.is_leader else self.election.deadline_s

    # Requests.

    def set_members(self, acceptors: tuple[Member, ...], replicas: tuple[Member, ...]) -> None:
        """Record the acceptors and replicas that the registries list, whether or not they are in the view."""
        self.peers = tuple(replica for replica in replicas if replica.index != self.me.index)
        self.progress.set_peers(self.peers)
        self.membership.set_acceptors(acceptors)

    def confirm(self, now_s: float) -> int:
        """Ping the acceptors to confirm that this replica still leads, and return the nonce of this round of pings.

        Once ``quorum_check.confirmed_nonce`` reaches that nonce, the reads that arrived before this call are confirmed.
        """
        return self.quorum_check.begin(self.view, now_s, is_thrifty=True).nonce

    def install(self, view: View, next_slot: int, now_s: float) -> bool:
        """Continue from a snapshot of all slots below ``next_slot``, with the ``view`` that applies from there on.

        Return False, and change nothing, if the log already reaches that slot.
        """
        if next_slot <= self.learner.next_slot:
            return False
        self.learner.jump(next_slot)
        self.outputs.decisions.clear()  # These decisions were waiting for execution, and the snapshot includes them.
        if view.epoch > self.view.epoch:
            self._enter_view(view, now_s)
        else:  # Any leadership or phase 1 began from the old log, so end it. A follower keeps its leader.
            self._step_down(None if self.is_leader else self.election.leader, BOTTOM, now_s)
        self._deliver(self.learner.take_ready(), now_s)  # Decisions that arrived early may now follow without a gap.
        if self.election.leader is None:  # Schedule a staggered candidacy, as a newly started replica does.
            self.election.schedule_candidacy(now_s, len(self.view.replicas))
        return True

    def redeliver_from(self, slot: int) -> bool:
        """Queue all decisions from ``slot`` on for execution again. Return False if that slot is not in the log."""
        if not self.learner.first_slot <= slot <= self.learner.next_slot:
            return False
        self.outputs.decisions[:] = self.learner.page(slot, self.learner.log_bytes)
        return True

    def end(self, now_s: float) -> None:
        """Serve no more clients, and propose the last view as soon as this replica can."""
        self.is_ending = True
        self._reconfigure(now_s)

    def abdicate(self, now_s: float) -> None:
        """Stop leading, and let another replica lead."""
        self._step_down(None, self.leader.ballot, now_s)

    def hand_over(self, index: int, now_s: float) -> bool:
        """Transfer the leadership to replica ``index``, and return whether the transfer was started.

        If that replica is not in the view or has not caught up, return False and keep leading.
        """
        if not self.leader.may_propose or index not in self.view.replicas or not self.has_caught_up(index):
            return False
        targets = tuple(peer for peer in self.peers if peer.index == index)
        if not targets:
            return False
        self._exchange.send_unsent(self.peers, self.view.epoch)  # Stepping down would drop the unsent decisions.
        self.outputs.send.append(Send(targets, TakeOver(self.view.epoch, self.leader.ballot)))  # Raft's TimeoutNow.
        self.abdicate(now_s)
        return True

    # Events.

    def receive(self, source: Member, message: Message, now_s: float) -> None:
        """Dispatch one message. An acceptor's reply also counts as a sign of life, for the leader's quorum check."""
        if not (type(message) is P2b or type(message) is Pong or type(message) is P1b):
            self._receive_from_replica(source, message, now_s)
            return
        self.membership.record_answer(source, now_s)  # An acceptor outside the view may be needed as a replacement.
        # Only answers from this view's acceptors, and for this epoch, count towards a majority.
        if source not in self._acceptors or message.epoch != self.view.epoch:
            return
        if now_s - self.majority_heard_at_s >= _HEARD_PRECISION_S:  # Recomputing this for every vote is too costly.
            heard_at_s = self.membership.majority_heard_at_s(self.view)
            self.majority_heard_at_s = max(self.majority_heard_at_s, heard_at_s)
        if type(message) is P2b:
            self._receive_p2b(source, message, now_s)
        elif type(message) is Pong:
            self._receive_pong(source, message, now_s)
        elif type(message) is P1b:
            self._receive_p1b(source, message, now_s)

    def _receive_from_replica(self, source: Member, message: Message, now_s: float) -> None:
        """Dispatch another replica's message, or a ``NewerView``, which acceptors send too."""
        if type(message) is Decisions:
            self._receive_decisions(source, message, now_s)
        elif type(message) is Heartbeat:
            self._receive_heartbeat(source, message, now_s)
        elif type(message) is Progress:
            self._receive_progress(source, message, now_s)  # A follower's reply to a heartbeat.
        elif type(message) is TakeOver:
            self._receive_take_over(message, now_s)  # The leader hands over to this replica.
        elif type(message) is CatchUp:
            self._receive_catch_up(source, message, now_s)  # A request for decisions.
        elif type(message) is Following:
            self._receive_following(message, now_s)  # The sender still hears the leader, so a candidate withdraws.
        elif type(message) is Behind and message.from_slot == self.learner.next_slot:
            self._behind_at = message.from_slot  # The sender has truncated the slot that we need: fetch a snapshot.
        elif type(message) is NewerView and message.view.epoch > self.view.epoch:
            # A replica enters a view only through its log or a snapshot, so fetch the decisions up to the stop-sign.
            self._exchange.ask(self.peers, self.view.epoch, now_s)

    def receive_probe(self, now_s: float) -> None:
        """Handle a client's report that it hears no leader. If such reports keep coming, become a candidate."""
        should_lead = self.election.record_probe(self.learner.next_slot, self.progress.applied_slot, now_s)
        if should_lead and not self.is_behind:
            self.election.schedule_candidacy_now(now_s)

    def connected(self, member: Member, now_s: float) -> None:
        """Handle a new connection to ``member``: resend any messages that the previous connection may have lost."""
        if member in self._acceptors:
            self.leader.resend_to(member)
            self.quorum_check.resend_to(member)
        elif member.role is Role.REPLICA:
            self._epoch_sync.connected(member, now_s)
            self._exchange.forget_request()
            if self.is_leader and member in self.peers:
                self._send_heartbeat((member,))

    def disconnected(self, member: Member, now_s: float) -> None:
        """Handle a closed connection: stop relying on a lost acceptor, or schedule a candidacy after a lost leader."""
        self._epoch_sync.disconnected(member)
        self.progress.forget_report(member)
        self.membership.disconnected(member)
        if member in self._acceptors:  # It may be in the thrifty quorum, so ask all acceptors.
            self.leader.thrifty_quorum = self.leader.bulk_quorum = self.quorum_check.thrifty_quorum = ThriftyQuorum(
                self.view.acceptors
            )
            self.leader.ask_reserve()
            self.quorum_check.ask_reserve()
        self._exchange.forget_request()  # A request for decisions may have been lost, so allow a retry at once.
        if member == self.election.leader:
            self.election.backoff.expect_election()  # The timeout did not cause this election, so do not raise it.
            # The replica after the lost leader tries first. A lagging replica would be slow to serve, and a diverged
            # replica may contradict earlier replies, so both try last.
            last = self.me if self.progress.is_lagging or self.progress.has_diverged else member
            self.election.schedule_candidacy(now_s, len(self.view.replicas), first_ordinal=ordinal_of(last.index) + 1)

    def tick(self, now_s: float) -> None:
        """Handle timeouts and periodic work. Call it several times per heartbeat interval; if idle, at ``due_at_s``."""
        # While the executor restores a snapshot, this replica could not answer calls, and so does not try to lead.
        is_restoring = self.progress.applied_slot < self.learner.first_slot
        if self.is_leader:
            self._tick_as_leader(now_s)
        elif now_s >= self.election.deadline_s and not is_restoring:
            self._become_candidate(now_s)
        else:
            self._scout_if_due(now_s)  # A candidate that has won its pre-vote starts phase 1.
        self.leader.tick(now_s)  # This retransmits p1a and p2a messages, and so is needed during phase 1 too.
        self.learner.truncate(min(self.truncation.below, self.progress.applied_slot))
        self.quorum_check.tick(self.leader, now_s)

    # Following.

    def _receive_heartbeat(self, source: Member, message: Heartbeat, now_s: float) -> None:
        """Follow a heartbeat's sender unless its ballot or epoch is stale, report progress, and fetch missing slots."""
        if message.epoch < self.view.epoch:
            self.outputs.send.append(Send((source,), NewerView(self.view)))
            return
        self.truncation.follow(message.truncate_below)  # Any leader's watermark stays valid, even a deposed leader's.
        if message.epoch > self.view.epoch:  # Ballots count only in their own epoch, so ignore its ballot (Rule P7).
            self._step_down(source, BOTTOM, now_s)
            # The new epoch's leader waits for lagging replicas, so report our epoch. Then fetch the stop-sign.
            self.outputs.send.append(Send((source,), self.progress.make_report(self.view.epoch)))
            self._exchange.ask((source,), self.view.epoch, now_s)
            return
        if self._is_superseded(message.ballot):
            return
        if self.is_leader or message.ballot != self.election.leader_ballot or self.election.leader is None:
            self._step_down(source, message.ballot, now_s)  # Start to follow the sender.
        self.election.record_heartbeat(message.ballot, now_s)
        self._answer_heartbeat(source, message, now_s)
        # The leader sends decisions before the heartbeat that counts them, so missing decisions were lost, not delayed.
        if message.decided > self.learner.next_slot:
            self._exchange.ask((source,), self.view.epoch, now_s)

    def _is_superseded(self, ballot: Ballot) -> bool:
        """Return whether this replica has heard of a leader with a higher ballot, or leads or scouts with one."""
        holds_ballot = self.is_leader or self.leader.is_scouting
        return ballot < self.election.leader_ballot or (holds_ballot and ballot < self.leader.ballot)

    def _answer_heartbeat(self, leader: Member, heartbeat: Heartbeat, now_s: float) -> None:
        """Report this follower's progress, and measure its latency to the acceptors if leadership may need to move.

        That is so if the leader's link is slow (``is_far``), or if this replica's link was slow while it led. The
        leader may hand over to a follower with a low ``majority_s``, so a lagging follower reports infinity.
        """
        progress = self.progress
        times = self.quorum_check.times
        report = progress.make_report(self.view.epoch)
        report = replace(
            report,
            majority_s=math.inf if progress.is_lagging else times.quantile_s(_UPPER_QUARTILE, now_s),
            pace=progress.asked_pace,  # A lagging follower throttles the leader's executor to this share of the time.
            keeps_up=report.applied_slot >= heartbeat.recent_slot,  # It is at most a few heartbeats behind.
            is_slow=progress.is_slow,  # It still lags, although it has throttled the leader as much as it may.
        )
        self.outputs.send.append(Send((leader,), report))
        if (heartbeat.is_far or self.slow_link) and self.quorum_check.round is None and times.is_due(now_s):
            self.quorum_check.begin(self.view, now_s)

    def _receive_take_over(self, message: TakeOver, now_s: float) -> None:
        # The message may be late, and must not depose a later leader than its sender.
        if message.epoch == self.view.epoch and message.ballot == self.election.leader_ballot:
            self.election.schedule_candidacy_now(now_s)

    def _step_down(self, leader: Member | None, ballot: Ballot, now_s: float) -> None:
        """Become a follower of ``leader``, or of nobody yet. ``ballot`` is its ballot, or ``BOTTOM`` if unknown."""
        self.leader.retire()
        self.quorum_check.end()
        self._exchange.unsent.clear()
        self.election.follow(leader, ballot, now_s)

    def _yield_to(self, promised: Ballot, now_s: float) -> None:
        """Handle an acceptor's promise of a higher ballot than this replica's own."""
        self.election.record_ballot(promised)
        if self.is_leader or self.leader.is_scouting:
            self._step_down(None, promised, now_s)

    # Campaigning.

    def _become_candidate(self, now_s: float) -> None:
        """Become a candidate, and ping the acceptors as a pre-vote: an isolated replica must not disrupt (Rule P10)."""
        self.leader.retire()
        self.quorum_check.end()
        self.election.become_candidate(now_s)
        # The local view may be stale. Peers reply with any missing decisions, and say whether they hear a leader.
        self._exchange.forget_request()
        self._exchange.ask(self.peers, self.view.epoch, now_s)
        if self.me.index in self.view.replicas and self.learner.next_slot >= self.view.first_slot:
            self.quorum_check.begin(self.view, now_s)

    def _receive_following(self, message: Following, now_s: float) -> None:
        """Withdraw a candidacy that has not raised its ballot yet, because another replica still hears the leader."""
        is_asking = self.election.candidacy is Candidacy.CANDIDATE and now_s < self.election.scout_at_s
        if is_asking and message.epoch == self.view.epoch and message.ballot >= self.election.leader_ballot:
            self.quorum_check.end()
            self.election.withdraw(now_s)

    def _scout_if_due(self, now_s: float) -> None:
        pings = self.quorum_check.round
        if pings is not None and self.election.decide_to_scout(pings.promised.values(), self.view.quorum, now_s):
            self._scout(now_s)

    def _scout(self, now_s: float) -> None:
        """Begin phase 1 with a new ballot."""
        self.quorum_check.end()
        self.election.candidacy = Candidacy.SCOUT
        self.leader.scout(self.election.next_ballot(), self.learner.next_slot, now_s)

    def _receive_pong(self, source: Member, message: Pong, now_s: float) -> None:
        """Count an acceptor's reply to the current round of pings, and act on a majority.

        A follower only records the latency, a candidate has won its pre-vote and starts phase 1, a scout starts to send
        heartbeats, and a leader has confirmed its leadership for pending reads.
        """
        leader = self.leader
        if message.promised > leader.ballot:
            self._yield_to(message.promised, now_s)  # A leader or scout is preempted, and steps down.
        pings = self.quorum_check.round
        if pings is None or pings.nonce != message.nonce:
            return
        if message.truncated_below > self.learner.next_slot and not leader.is_leading:
            self._behind_at = self.learner.next_slot  # The acceptor has truncated slots that we need: fetch a snapshot.
            return
        pings.promised[source] = message.promised
        if len(pings.promised) == leader.quorum:
            self.quorum_check.times.add(now_s - pings.began_at_s, now_s)
            if self.election.candidacy is Candidacy.FOLLOWER:  # A follower pings only to measure this latency.
                self.quorum_check.end()
        if not leader.is_leading:
            self._scout_if_due(now_s)
        if countOf(pings.promised.values(), leader.ballot) < leader.quorum:
            return  # No majority has promised this replica's own ballot.
        if leader.is_leading:
            self.quorum_check.end_confirmed(pings, leader.ballot)
        elif leader.is_scouting and not leader.dropped_below:  # If slots were truncated, this phase 1 may never end.
            # A majority has promised, but may take long to report its values. Heartbeats prevent the other replicas
            # from starting an election in the meantime.
            self.quorum_check.end()
            self.election.reset_deadline(now_s)
            self._send_heartbeat(self.peers)

    def _receive_p1b(self, source: Member, message: P1b, now_s: float) -> None:
        if message.promised > self.leader.ballot:
            self._yield_to(message.promised, now_s)
        elif self.leader.receive_p1b(source, message, self.learner.value_of, now_s):
            self._become_leader(now_s)
        elif self.learner.next_slot < self.leader.dropped_below:
            self._behind_at = self.learner.next_slot
        elif self.leader.dropped_below:  # We have learned the dropped slots since: restart phase 1 after them.
            self._scout(now_s)

    # Leading.

    def _become_leader(self, now_s: float) -> None:
        self.election.become_leader(self.leader.ballot)
        self._epoch_sync.hold_proposals(self.leader, now_s)
        self.progress.begin_leading()
        self._next_heartbeat_s = now_s
        self._tick_as_leader(now_s)

    def _receive_p2b(self, source: Member, message: P2b, now_s: float) -> None:
        decided = self.leader.receive_p2b(source, message, now_s)
        if decided is not None:
            self.leader.advance(now_s)
            ready = self.learner.learn(decided.slot, decided.value, is_final=False)
            self._exchange.unsent += ready
            self._deliver(ready, now_s)
        elif message.promised > self.leader.ballot:
            self._yield_to(message.promised, now_s)

    def _receive_progress(self, source: Member, message: Progress, now_s: float) -> None:
        if source in self.peers:  # Ignore reports of earlier incarnations.
            self.progress.record_report(source, message, now_s)
            self._epoch_sync.release_proposals_if_due(self.leader, now_s)

    def _tick_as_leader(self, now_s: float) -> None:
        """Step down if the quorum is lost. Otherwise send decisions, and run the work of each heartbeat interval."""
        # A leader that a majority keeps answering counts as stable, which resets the election timeout's backoff.
        self.election.backoff.record_sign_of_life(self.leader.ballot, self.majority_heard_at_s)
        # A leader without a quorum decides nothing, but its heartbeats would suppress elections (Rule P11).
        if not self.has_quorum(now_s):
            self.abdicate(now_s)
            return
        self._exchange.send_unsent(self.peers, self.view.epoch)
        self._epoch_sync.release_proposals_if_due(self.leader, now_s)  # Proposals wait for followers in a new epoch.
        if now_s >= self._next_heartbeat_s:
            self._next_heartbeat_s = now_s + self._config.heartbeat_interval_s
            self.leader.thrifty_quorum = ThriftyQuorum(self.view.acceptors)  # Ask all again, to find the quickest.
            self.progress.count_heartbeat(self.view)  # Detect silent and stalled followers.
            self.truncation.advance(self.view, self.learner.log_bytes)
            self._send_heartbeat(self.peers)
            # Find out which acceptors outside the view are alive, so that the next view can use them as replacements.
            self.quorum_check.probe(self.membership.acceptors_outside(self.view), self.view)
            self._reconfigure(now_s)

    def _send_heartbeat(self, to: tuple[Member, ...]) -> None:
        """Assert this replica's ballot, and announce how far the log is decided, applied and safe to truncate."""
        heartbeat = Heartbeat(
            epoch=self.view.epoch,
            ballot=self.leader.ballot,
            decided=self.learner.next_slot,
            truncate_below=self.truncation.below,
            time_ns=self.time_ns,  # The next leader continues the ensemble's clock from here.
            is_time_stopped=self.is_time_stopped,
            applied_slot=self.progress.applied_slot,  # Followers measure their lag against this.
            is_far=self.quorum_check.times.is_far,  # If this link is slow, followers measure theirs for a hand-over.
            recent_slot=self.progress.recent_slot,  # The applied slot a few heartbeats ago: reaching it is keeping up.
        )
        self.outputs.send.append(Send(to, heartbeat))

    # Views.

    def _reconfigure(self, now_s: float) -> None:
        """Propose a stop-sign to change the members or to shut down, if needed and the previous change is complete."""
        if not self.may_change_view(now_s):
            return
        view = self.view
        stop_slot = self.leader.next_slot
        following: View | None
        if self.is_ending:  # Leaders of a view with ``is_last`` serve no client, so the state is then final.
            following = replace(view, epoch=view.epoch + 1, first_slot=stop_slot + 1, is_last=True)
        else:
            following = self.membership.plan_next_view(view, stop_slot, self.learner.log_bytes, now_s)
        if following is not None:
            self.leader.propose(stop_sign(following), now_s)

    def _make_leader(self, view: View) -> Leader:
        return Leader(view, self.outputs, self._config, noop=self._noop)

    def _enter_view(self, view: View, now_s: float) -> None:
        """Switch to a new view, and reset all per-epoch state. If this replica led, it runs phase 1 again at once."""
        was_leading = self.is_leader
        if was_leading:  # The followers need the stop-sign, and stepping down would drop it.
            self._exchange.send_unsent(self.peers, self.view.epoch)
        self._step_down(None if was_leading else self.election.leader, BOTTOM, now_s)
        self.election.leader_ballot = BOTTOM  # Ballots count only in their own epoch (Rule P7).
        self.election.backoff.expect_election()  # Every epoch needs an election, so do not raise the timeout for it.

        self.view = view
        self._acceptors = frozenset(view.acceptors)
        self.is_ending |= view.is_last
        self.leader = self._make_leader(view)
        self.quorum_check.thrifty_quorum = ThriftyQuorum(view.acceptors)
        self.majority_heard_at_s = now_s  # The new acceptors get a full election timeout to answer.
        self._epoch_sync.begin_epoch(now_s, was_leading=was_leading)

        old_leader = self.election.leader
        if was_leading and self.me.index in view.replicas:
            self._scout(now_s)
        elif old_leader is not None and old_leader.index not in view.replicas:  # It will not lead again.
            first_ordinal = ordinal_of(old_leader.index) + 1  # The replicas try in turn, from the next position on.
            self.election.schedule_candidacy(now_s, len(view.replicas), first_ordinal)

    # Learning.

    def _deliver(self, ready: list[Decided], now_s: float) -> None:
        """Pass the ``ready`` decisions to ``outputs`` for execution, and enter the next view after each stop-sign."""
        while ready:
            self.outputs.decisions.extend(ready)
            following = following_view(ready[-1].value)  # The learner pauses at a stop-sign, so it can only be last.
            if following is None:
                return
            if following.epoch != self.view.epoch + 1 or following.first_slot != self.learner.next_slot:
                raise Diverged(f"slot {ready[-1].slot} ends epoch {self.view.epoch} with the wrong view {following}.")
            self._enter_view(following, now_s)
            ready = self.learner.take_ready()

    def _receive_decisions(self, source: Member, message: Decisions, now_s: float) -> None:
        slot_before = self.learner.next_slot
        for slot, value in enumerate(message.values, message.first_slot):
            self._deliver(self.learner.learn(slot, value, is_final=True), now_s)
        if slot_before < self.learner.next_slot < message.decided:  # This page extended the log, and more follow.
            self._exchange.ask((source,), self.view.epoch, now_s)

    def _receive_catch_up(self, source: Member, message: CatchUp, now_s: float) -> None:
        self._exchange.answer(source, message, self.view.epoch)
        # The sender may be a candidate that merely cannot reach the leader. It withdraws if this replica still can.
        election = self.election
        if election.leader not in (None, self.me, source) and election.hears_leader(now_s):
            self.outputs.send.append(Send((source,), Following(self.view.epoch, election.leader_ballot)))
