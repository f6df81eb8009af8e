"""Consensus in one replica, which follows, campaigns, leads and learns.

``election`` says when to lead, ``leader`` runs phases 1 and 2, and ``log`` puts decisions in order. The replica's role
feeds events in (``receive``, ``connected``, ``disconnected``, ``tick``, ``propose``, ``confirm``) and performs
``outputs``.

A leader executes its decisions at once, but sends them to the followers only once a tick. No client waits for a
follower, and waking the followers for every slot would cost as much as the slot itself. If the leader dies before it
has sent some decisions, the next leader finds them in phase 1.

Reads follow Rules R11 and R12: ``confirm`` begins a round of pings, and ``read_barrier`` is the slot to wait for. If a
majority answers with this leader's ballot, no later leader can have decided anything before the round began. Nor can an
earlier leader have ended the epoch, because this leader's phase 1 would have found the stop-sign.
"""

from __future__ import annotations

import math
import random
from operator import countOf

from msgspec.structs import replace

from concoord_ray.config import Config
from concoord_ray.errors import Diverged
from concoord_ray.paxos.election import Candidacy, LeaderElection, MajorityTimes, QuorumCheck
from concoord_ray.paxos.leader import Leader
from concoord_ray.paxos.log import Learner, LogRepair, Truncation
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
    Thrift,
    View,
    following_view,
    ordinal_of,
    stop_sign,
)

#: The next view change waits at most this many election timeouts for replicas that are still in an earlier epoch.
_PATIENCE_ELECTIONS = 10
#: A replica that has reported nothing for this many heartbeats is not waited for.
_SILENT_HEARTBEATS = 5


#: ``majority_heard_at_s`` is recomputed only once it is this old, since that costs more than the rest of handling an
#: acceptor's answer.
_HEARD_PRECISION_S = 0.01


class EpochSync:
    """Tracks which replicas have entered the current epoch, so that the leader can wait for the rest.

    A replica enters the next epoch as soon as its log reaches a stop-sign, and may then be the only replica that knows
    of that epoch. Two things wait until the other replicas have followed:

    - **The first proposal** (Rule P9).
    - **The next view change**, which may remove members that a lagging replica still needs. It also waits until the
      slots before this epoch are on disk, because a replica that restarts from an older snapshot would lag again.

    A new leader does not know the other replicas' epochs, so it first waits for a progress report from every connected
    replica. A replica that is silent or takes too long is not waited for, and catches up from the leader later.
    """

    def __init__(self, truncation: Truncation, config: Config, now_s: float) -> None:
        self._truncation = truncation
        self._config = config
        #: The connected replicas, each with the time at which it connected.
        self._connected_at_s: dict[Member, float] = {}
        #: The replicas that had long been silent when this replica entered the epoch.
        self._silent: set[Member] = set()
        self._leads_on = False
        self._began_at_s = now_s
        self._held_at_s = now_s

    def begin(self, now_s: float, *, leads_on: bool) -> None:
        """Begin an epoch. ``leads_on`` is true if this replica led the previous epoch and starts phase 1 at once."""
        self._began_at_s = now_s
        self._leads_on = leads_on
        for replica, opened_at_s in self._connected_at_s.items():
            if now_s - opened_at_s >= self._config.election_timeout_s and self._truncation.is_away(replica.index):
                self._silent.add(replica)

    def connected(self, replica: Member, now_s: float) -> None:
        """Record that a connection to ``replica`` has opened."""
        self._connected_at_s[replica] = now_s
        self._silent.discard(replica)

    def disconnected(self, replica: Member) -> None:
        """Record that the connection to ``replica`` has closed."""
        self._connected_at_s.pop(replica, None)
        self._silent.discard(replica)

    def hold(self, leader: Leader, now_s: float) -> None:
        """Hold back new proposals if phase 1, which has just ended, found no value in this epoch (Rule P9).

        Proposals are never held back in epoch 0.
        """
        leader.is_held = leader.view.epoch > 0 and leader.adopted_below == leader.view.first_slot
        self._held_at_s = now_s
        if not self._leads_on:
            self._silent.clear()
        self._leads_on = False
        self._truncation.ask_anew()

    def let_go(self, leader: Leader, now_s: float) -> None:
        """Allow proposals again once the connected replicas have entered the epoch, or after an election timeout."""
        if leader.is_held and (
            now_s - self._held_at_s >= self._config.election_timeout_s or self._has_entered(leader.view, now_s)
        ):
            leader.is_held = False

    def is_complete(self, view: View, now_s: float) -> bool:
        """Return whether the change to ``view`` is complete, so that the next view change may begin.

        It is complete when no replica needs the previous epoch any more. This replica must also have applied all slots
        of the previous epoch, since one of them may hold a resize.
        """
        if self._truncation.applied_slot < view.first_slot:
            return False
        if now_s - self._held_at_s < self._config.election_timeout_s and self._awaits_word(view):
            return False
        is_patient = now_s - self._began_at_s < _PATIENCE_ELECTIONS * self._config.election_timeout_s
        if is_patient and any(progress.epoch < view.epoch for progress in self._truncation.progress.values()):
            return False
        return self._truncation.durable_below(view) >= view.first_slot

    def _awaited(self, view: View) -> set[Member]:
        """Return the connected replicas to wait for.

        A successor that has yet to replace a replica of the view is left out: calls must not wait while it fetches a
        snapshot.
        """
        held = {ordinal_of(index): index for index in view.replicas}
        return {each for each in self._connected_at_s if each.index <= held.get(ordinal_of(each.index), each.index)}

    def _awaits_word(self, view: View) -> bool:
        """Return whether a connected replica has reported nothing yet, and is not known to be silent."""
        known = self._truncation.progress.keys() | self._silent
        return not self._awaited(view) <= known

    def _has_entered(self, view: View, now_s: float) -> bool:
        told_at_s = self._truncation.told_at_s
        lately_s = now_s - _SILENT_HEARTBEATS * self._config.heartbeat_interval_s
        return not self._awaits_word(view) and not any(
            progress.epoch < view.epoch and told_at_s[replica] >= lately_s
            for replica, progress in self._truncation.progress.items()
            if replica in self._awaited(view)
        )


class Replica:
    """The consensus state of one replica: election, leadership and log. ``noop`` is the value that fills gaps."""

    def __init__(
        self, me: Member, view: View, config: Config, *, noop: bytes, rng: random.Random, now_s: float
    ) -> None:
        self.me = me
        self.view = view
        #: Whether the run is to end. As leader this replica then serves no client, and proposes the last view.
        self.is_ending = view.is_last
        self.outputs = Outputs()
        self.learner = Learner()
        self._config = config
        self._noop = noop
        self.leader = self._leader_of(view)
        #: The acceptors that answer pings soonest. This is separate from ``Leader.thrift``, because an acceptor with a
        #: slow disk may answer pings quickly and p2a messages slowly.
        self._read_thrift = Thrift(view.acceptors)
        self.election = LeaderElection(me, config, rng=rng, now_s=now_s)
        self.election.schedule_candidacy(now_s, len(view.replicas), behind=-1)
        #: The last ping round that a majority answered with this leadership's ballot.
        self.confirmed_nonce = -1
        self.majority_heard_at_s = now_s
        self.majority_times = MajorityTimes()
        #: Set by ``replication.leadership_transfer``: whether this leader starts no slots or reads for now, and a text
        #: on its link if that was slow while it led. As a follower it then goes on measuring, until the link is quick
        #: again.
        self.is_pausing, self.slow_link = False, ""
        #: Set by ``replication.catching_up``: whether this follower lags, and for ``Progress``, what it does about it.
        self.is_lagging, self.asked_pace, self.is_slow = False, 1.0, False
        self.truncation = Truncation(me.index, config)
        self._acceptors = frozenset(view.acceptors)
        self.membership = ViewPlanner(me.index, config)
        #: Ensemble time for heartbeats, set by the role.
        self.time_ns = 0
        #: The other replicas that the registries list.
        self.peers: tuple[Member, ...] = ()
        #: The slot that this replica needed next when it found that other members had dropped it. None if that never
        #: happened.
        self._behind_at: int | None = 0 if view.first_slot > 0 else None
        self._quorum_check = QuorumCheck(self.outputs, self.truncation, config)
        self._next_heartbeat_s = now_s
        self._log_repair = LogRepair(self.outputs, self.learner, config)
        self._epoch_sync = EpochSync(self.truncation, config, now_s)

    # Called by the role.

    @property
    def is_leader(self) -> bool:
        """Whether this replica leads: from the end of phase 1 until it sees a higher ballot."""
        return self.leader.is_leading

    @property
    def read_barrier(self) -> int:
        """The slot below which everything must be applied before a read that arrives now is served."""
        return max(self.leader.adopted_below, self.learner.next_slot)

    @property
    def lagging(self) -> tuple[int, ...]:
        """On the leader, the indices of the view's replicas that have not caught up; otherwise empty.

        Each must have executed what earlier leaders have decided, and a follower must also keep up with this leader.
        """
        truncation = self.truncation
        view = self.view

        def lags(index: int) -> bool:
            if index == self.me.index:
                return truncation.applied_slot < self.leader.adopted_below
            progress = truncation.progress_of(index) if truncation.has_caught_up(index, view) else None
            return progress is None or progress.applied_slot < self.leader.adopted_below

        return tuple(filter(lags, view.replicas)) if self.is_leader else ()

    def has_quorum(self, now_s: float) -> bool:
        """Return whether a majority of acceptors has answered within the last election timeout."""
        return now_s - self.majority_heard_at_s <= self.election.patience.timeout_s

    def propose(self, value: bytes, now_s: float) -> int:
        """Propose a value for the next slot, and return the slot. Call this only on the leader."""
        return self.leader.propose(value, now_s)

    @property
    def may_confirm(self) -> bool:
        """Whether ``confirm`` may be called now, to confirm this leadership for reads (Rule R12)."""
        return self.leader.may_propose and not self.is_pausing

    @property
    def pace(self) -> float:
        """The share of the time for which the executor may work. It is below 1 on a leader whose followers catch up."""
        return min((each.pace for each in self.truncation.progress.values() if self.is_leader), default=1.0)

    @property
    def is_behind(self) -> bool:
        """Whether other members have dropped the slots that this replica needs next, so that it needs a snapshot."""
        # A leader is never behind: phase 1 has reported all slots that follow its log.
        return self._behind_at == self.learner.next_slot and not self.is_leader

    def is_at_rest(self, now_s: float) -> bool:
        """Return whether this replica leads without a slot in flight, or follows a leader that it hears."""
        if self.is_ending or self.is_behind:
            return False
        if self.is_leader:
            return self.leader.may_propose and self.leader.next_slot == self.learner.next_slot
        return self.election.leader is not None and self.election.heard_lately(now_s)

    @property
    def due_at_s(self) -> float:
        """When a replica at rest next needs a ``tick``: for its heartbeat, or to suspect the leader."""
        return self._next_heartbeat_s if self.is_leader else self.election.deadline_s

    def set_members(self, acceptors: tuple[Member, ...], replicas: tuple[Member, ...]) -> None:
        """Record the acceptors and replicas that the registries list, whether or not they are in the view."""
        self.peers = tuple(replica for replica in replicas if replica.index != self.me.index)
        self.truncation.retain(self.peers)
        self.membership.set_acceptors(acceptors)

    def install(self, view: View, next_slot: int, now_s: float) -> bool:
        """Continue from a snapshot of all slots below ``next_slot``. Return False if the log is that long already."""
        if next_slot <= self.learner.next_slot:
            return False
        self.learner.jump(next_slot)
        self.outputs.decisions.clear()
        if view.epoch > self.view.epoch:
            self._enter(view, now_s)
        else:
            self._step_down(None if self.is_leader else self.election.leader, BOTTOM, now_s)
        self._hand_on(self.learner.ready(), now_s)
        if self.election.leader is None:  # Campaign in turn, as a newly started replica does.
            self.election.schedule_candidacy(now_s, len(self.view.replicas), behind=-1)
        return True

    def again_from(self, slot: int) -> bool:
        """Queue all decisions from ``slot`` on for execution again. Return False if the log lacks that slot."""
        reaches_back = self.learner.first_slot <= slot <= self.learner.next_slot
        if reaches_back:
            self.outputs.decisions[:] = self.learner.page(slot, self.learner.log_bytes)
        return reaches_back

    def may_change_view(self, now_s: float) -> bool:
        """Return whether this replica leads, and could propose a stop-sign now."""
        return not self.view.is_last and self.leader.may_propose and self._epoch_sync.is_complete(self.view, now_s)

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
        to = tuple(peer for peer in self.peers if peer.index == index and index in self.view.replicas)
        if not (to and self.leader.may_propose and self.truncation.has_caught_up(index, self.view)):
            return False
        self._log_repair.tell_gathered(self.peers, self.view.epoch)
        self.outputs.send.append(Send(to, TakeOver(self.view.epoch, self.leader.ballot)))
        self.abdicate(now_s)
        return True

    def confirm(self, now_s: float) -> int:
        """Ping the acceptors to confirm that this replica still leads, and return the nonce of this round of pings.

        Once ``confirmed_nonce`` reaches that nonce, the reads that arrived before this call are confirmed.
        """
        return self._quorum_check.begin(self.view, now_s, self._read_thrift).nonce

    # Events.

    def receive(self, source: Member, message: Message, now_s: float) -> None:
        """Handle one message from an acceptor or another replica."""
        if type(message) is P2b or type(message) is Pong or type(message) is P1b:
            self.membership.heard(source, now_s)
            # Only answers from this view's acceptors, and for this epoch, count towards a majority.
            if source in self._acceptors and message.epoch == self.view.epoch:
                if now_s - self.majority_heard_at_s >= _HEARD_PRECISION_S:
                    heard_at_s = self.membership.majority_heard_at_s(self.view)
                    self.majority_heard_at_s = max(self.majority_heard_at_s, heard_at_s)
                if type(message) is P2b:
                    self._receive_p2b(source, message, now_s)
                elif type(message) is Pong:
                    self._receive_pong(source, message, now_s)
                elif type(message) is P1b:
                    self._receive_p1b(source, message, now_s)
        elif type(message) is Decisions:
            self._receive_decisions(source, message, now_s)
        elif type(message) is Heartbeat:
            self._receive_heartbeat(source, message, now_s)
        elif type(message) is Progress and source in self.peers:  # Ignore reports of earlier incarnations.
            self.truncation.progressed(source, message, now_s)
            self._epoch_sync.let_go(self.leader, now_s)
        else:
            self._receive_rare(source, message, now_s)

    def _receive_rare(self, source: Member, message: Message, now_s: float) -> None:
        if type(message) is TakeOver:
            if (message.epoch, message.ballot) == (self.view.epoch, self.election.leader_ballot):
                self.election.schedule_candidacy(now_s, 1, behind=-1)
        elif type(message) is CatchUp:
            self._receive_catch_up(source, message, now_s)
        elif type(message) is Following:
            self._receive_following(message, now_s)
        elif type(message) is Behind and message.from_slot == self.learner.next_slot:
            self._behind_at = message.from_slot
        elif type(message) is NewerView and message.view.epoch > self.view.epoch:
            self._log_repair.ask(self.peers, self.view.epoch, now_s)

    def connected(self, member: Member, now_s: float) -> None:
        """Handle a new connection to ``member``: resend any messages that the previous connection may have lost."""
        if member in self._acceptors:
            self.leader.resend_to(member)
            self._quorum_check.resend_to(member)
        elif member.role is Role.REPLICA:
            self._epoch_sync.connected(member, now_s)
            self._log_repair.forget()
            if self.is_leader and member in self.peers:
                self._send_heartbeat((member,))

    def disconnected(self, member: Member, now_s: float) -> None:
        """Handle a closed connection to ``member``. If that member was the leader, schedule a candidacy at once."""
        self._epoch_sync.disconnected(member)
        self.truncation.disconnected(member)
        self.membership.disconnected(member)
        if member in self._acceptors:
            self.leader.thrift = self._read_thrift = Thrift(self.view.acceptors)
            self.leader.ask_spared()
            self._quorum_check.ask_spared()
        self._log_repair.forget()
        if member == self.election.leader:
            self.election.patience.expect_election()
            last = self.me if self.is_lagging else member
            self.election.schedule_candidacy(now_s, len(self.view.replicas), behind=ordinal_of(last.index))

    def tick(self, now_s: float) -> None:
        """Handle timeouts and periodic work. Call this several times per heartbeat interval, or see ``due_at_s``."""
        if self.is_leader:
            self._lead(now_s)
        elif now_s >= self.election.deadline_s and self.truncation.applied_slot >= self.learner.first_slot:
            self._become_candidate(now_s)  # Not during a restore: this replica could not answer calls yet.
        else:
            self._scout_if_due(now_s)
        self.leader.tick(now_s)
        self.learner.truncate(min(self.truncation.below, self.truncation.applied_slot))
        self._quorum_check.tick(self.leader, now_s)

    # Following and campaigning.

    def probed(self, now_s: float) -> None:
        """Handle a client's report that it hears no leader. If such reports keep coming, become a candidate."""
        if self.election.probed(self.learner.next_slot, self.truncation.applied_slot, now_s) and not self.is_behind:
            self.election.schedule_candidacy(now_s, 1, behind=-1)

    def _receive_heartbeat(self, source: Member, message: Heartbeat, now_s: float) -> None:
        if message.epoch < self.view.epoch:
            self.outputs.send.append(Send((source,), NewerView(self.view)))
            return
        self.truncation.heard(message.truncate_below)
        if message.epoch > self.view.epoch:  # Its ballot is not comparable with ours (Rule P7).
            self._step_down(source, BOTTOM, now_s)
            self.outputs.send.append(Send((source,), self.truncation.own_progress(self.view.epoch)))
            self._log_repair.ask((source,), self.view.epoch, now_s)
            return
        if message.ballot < self.election.leader_ballot:
            return
        if self.leader.ballot > message.ballot and (self.is_leader or self.leader.is_scouting):
            return
        if self.is_leader or message.ballot != self.election.leader_ballot or self.election.leader is None:
            self._step_down(source, message.ballot, now_s)
        self.election.heard_at_s = now_s
        self.election.patience.heard(message.ballot, now_s)
        self.election.wait(now_s)
        majority_s = math.inf if self.is_lagging else self.majority_times.quantile_s(0.75, now_s)
        own = self.truncation.own_progress(self.view.epoch)
        keeps_up = own.applied_slot >= message.recent_slot
        progress = replace(own, majority_s=majority_s, pace=self.asked_pace, keeps_up=keeps_up, is_slow=self.is_slow)
        self.outputs.send.append(Send((source,), progress))
        if (message.is_far or self.slow_link) and not self._quorum_check.round and self.majority_times.is_due(now_s):
            self._quorum_check.begin(self.view, now_s)
        # The leader sends decisions before the heartbeat that counts them, so missing ones are not just late.
        if message.decided > self.learner.next_slot:
            self._log_repair.ask((source,), self.view.epoch, now_s)

    def _receive_following(self, message: Following, now_s: float) -> None:
        is_asking = self.election.candidacy is Candidacy.CANDIDATE and now_s < self.election.scout_at_s
        if is_asking and message.epoch == self.view.epoch and message.ballot >= self.election.leader_ballot:
            self._quorum_check.end()
            self.election.stand_back(now_s)

    def _become_candidate(self, now_s: float) -> None:
        """Become a candidate, and ask whether a majority of acceptors can be reached (Rule P10)."""
        self.leader.retire()
        self._quorum_check.end()
        self.election.become_candidate(now_s)
        # Our view may have ended long ago. Peers answer with the decisions that we lack, and say if they hear a leader.
        self._log_repair.forget()
        self._log_repair.ask(self.peers, self.view.epoch, now_s)
        if self.me.index in self.view.replicas and self.learner.next_slot >= self.view.first_slot:
            self._quorum_check.begin(self.view, now_s)

    def _scout_if_due(self, now_s: float) -> None:
        asked = self._quorum_check.round
        if asked is not None and self.election.may_scout(asked.promised.values(), self.view.quorum, now_s):
            self._scout(now_s)

    def _scout(self, now_s: float) -> None:
        self._quorum_check.end()
        self.election.candidacy = Candidacy.SCOUT
        self.leader.scout(self.election.next_ballot(), self.learner.next_slot, now_s)

    def _receive_pong(self, source: Member, message: Pong, now_s: float) -> None:
        if message.promised > self.leader.ballot:
            self._preempted(message.promised, now_s)
        if (answered := self._quorum_check.answered(message.nonce)) is None:
            return
        if message.truncated_below > self.learner.next_slot and not self.is_leader:
            self._behind_at = self.learner.next_slot  # It has dropped slots that we lack, so ignore its answer.
            return
        answered.promised[source] = message.promised
        if len(answered.promised) == self.leader.quorum:
            self.majority_times.add(now_s - answered.began_at_s, now_s)
            if self.election.candidacy is Candidacy.FOLLOWER:
                self._quorum_check.end()
        if not self.leader.is_leading:
            self._scout_if_due(now_s)
        if countOf(answered.promised.values(), self.leader.ballot) < self.leader.quorum:
            return
        if self.leader.is_leading:
            self.confirmed_nonce = answered.nonce
            if not answered.spared:  # All acceptors were asked, so those that have answered are the quickest.
                self._read_thrift = Thrift.of(self.view, answered.who_promised(self.leader.ballot))
            self._quorum_check.end()
        elif self.leader.is_scouting and not self.leader.dropped_below:  # Phase 1 may be long: send heartbeats now.
            self._quorum_check.end()
            self.election.wait(now_s)
            self._send_heartbeat(self.peers)

    def _receive_p1b(self, source: Member, message: P1b, now_s: float) -> None:
        if message.promised > self.leader.ballot:
            self._preempted(message.promised, now_s)
        elif self.leader.receive_p1b(source, message, self.learner.value_of, now_s):
            self.election.candidacy = Candidacy.LEADER
            self.election.leader = self.me
            self.election.leader_ballot = self.leader.ballot
            self._next_heartbeat_s = now_s
            self._epoch_sync.hold(self.leader, now_s)
            self._lead(now_s)
        elif self.learner.next_slot < self.leader.dropped_below:
            self._behind_at = self.learner.next_slot
        elif self.leader.dropped_below:  # We have learned the dropped slots since: restart phase 1 after them.
            self._scout(now_s)

    # Leading.

    def _receive_p2b(self, source: Member, message: P2b, now_s: float) -> None:
        decided = self.leader.receive_p2b(source, message)
        if decided is not None:
            self.leader.advance(now_s)
            ready = self.learner.learn(decided.slot, decided.value, is_final=False)
            self._log_repair.gathered += ready
            self._hand_on(ready, now_s)
        elif message.promised > self.leader.ballot:
            self._preempted(message.promised, now_s)

    def _lead(self, now_s: float) -> None:
        self.election.patience.heard(self.leader.ballot, self.majority_heard_at_s)
        if not self.has_quorum(now_s):
            self._step_down(None, self.leader.ballot, now_s)
            return
        self._log_repair.tell_gathered(self.peers, self.view.epoch)
        self._epoch_sync.let_go(self.leader, now_s)
        if now_s >= self._next_heartbeat_s:
            self._next_heartbeat_s = now_s + self._config.heartbeat_interval_s
            self.leader.thrift = Thrift(self.view.acceptors)  # Ask all acceptors again, to find the quickest.
            self.truncation.decide(self.view, self.learner)
            self._send_heartbeat(self.peers)
            self._quorum_check.probe(self.membership.candidates(self.view), self.view)
            self._reconfigure(now_s)

    def _preempted(self, promised: Ballot, now_s: float) -> None:
        self.election.saw(promised)
        if self.is_leader or self.leader.is_scouting:
            self._step_down(None, promised, now_s)

    def _step_down(self, leader: Member | None, ballot: Ballot, now_s: float) -> None:
        self.leader.retire()
        self._quorum_check.end()
        self._log_repair.gathered.clear()
        self.election.follow(leader, ballot, now_s)

    # Views.

    def _reconfigure(self, now_s: float) -> None:
        """Propose a stop-sign if the membership should change and the last view change is complete."""
        view = self.view
        if self.may_change_view(now_s):
            slot = self.leader.next_slot
            log_bytes = self.learner.log_bytes
            following = (
                replace(view, epoch=view.epoch + 1, first_slot=slot + 1, is_last=True)
                if self.is_ending
                else self.membership.following(view, slot, self.truncation, log_bytes, now_s)
            )
            if following is not None:
                self.leader.propose(stop_sign(following), now_s)

    def _leader_of(self, view: View) -> Leader:
        return Leader(view, self.outputs, self._config, noop=self._noop)

    def _enter(self, view: View, now_s: float) -> None:
        """Enter a view. If this replica led, it runs phase 1 of the new epoch at once."""
        was_leading = self.is_leader
        if was_leading:
            self._log_repair.tell_gathered(self.peers, self.view.epoch)
        self._step_down(None if was_leading else self.election.leader, BOTTOM, now_s)
        self.election.leader_ballot = BOTTOM
        self.election.patience.expect_election()
        self.view = view
        self.is_ending |= view.is_last
        self.leader = self._leader_of(view)
        self._read_thrift = Thrift(view.acceptors)
        self._acceptors = frozenset(view.acceptors)
        self.majority_heard_at_s = now_s
        self._epoch_sync.begin(now_s, leads_on=was_leading)
        if was_leading and self.me.index in view.replicas:
            self._scout(now_s)
        elif (leader := self.election.leader) is not None and leader.index not in view.replicas:
            self.election.schedule_candidacy(now_s, len(view.replicas), behind=ordinal_of(leader.index))

    # Learning.

    def _hand_on(self, ready: list[Decided], now_s: float) -> None:
        """Pass the ``ready`` decisions to ``outputs`` for execution, and enter the next view after each stop-sign."""
        while ready:
            self.outputs.decisions.extend(ready)
            following = following_view(ready[-1].value)
            if following is None:
                return
            if (following.epoch, following.first_slot) != (self.view.epoch + 1, self.learner.next_slot):
                raise Diverged(f"slot {ready[-1].slot} ends epoch {self.view.epoch} with the wrong view {following}.")
            self._enter(following, now_s)
            ready = self.learner.ready()

    def _receive_decisions(self, source: Member, message: Decisions, now_s: float) -> None:
        before = self.learner.next_slot
        for slot, value in enumerate(message.values, message.first_slot):
            self._hand_on(self.learner.learn(slot, value, is_final=True), now_s)
        if before < self.learner.next_slot < message.decided:  # There are more pages.
            self._log_repair.ask((source,), self.view.epoch, now_s)

    def _receive_catch_up(self, source: Member, message: CatchUp, now_s: float) -> None:
        self._log_repair.answer(source, message, self.view.epoch)
        election = self.election
        if election.leader not in (None, self.me, source) and election.heard_lately(now_s):
            self.outputs.send.append(Send((source,), Following(self.view.epoch, election.leader_ballot)))

    def _send_heartbeat(self, to: tuple[Member, ...]) -> None:
        decided = self.learner.next_slot
        below = self.truncation.below
        of_leader = self.truncation.applied_slot, self.majority_times.is_far, self.truncation.recent_slot
        heartbeat = Heartbeat(self.view.epoch, self.leader.ballot, decided, below, self.time_ns, *of_leader)
        self.outputs.send.append(Send(to, heartbeat))
