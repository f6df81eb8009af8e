"""One replica in consensus: elections, stepping down, catching up, and the confirmation of reads."""

from __future__ import annotations

import math

import pytest
from msgspec.structs import replace

from concoord_ray.config import Config
from concoord_ray.paxos.election import Candidacy
from concoord_ray.paxos.leader import LATE_S
from concoord_ray.paxos.messages import (
    BOTTOM,
    Ballot,
    CatchUp,
    Decided,
    Decisions,
    Heartbeat,
    Member,
    Message,
    P1a,
    P1b,
    P2a,
    P2b,
    Ping,
    Pong,
    Progress,
)
from concoord_ray.paxos.replica import Replica
from tests.paxos.pieces import CONFIG, acceptance, acceptor, ballot, follower, promise, replica, sent, view


def pong_from(one: Replica, *indices: int, promised: Ballot = BOTTOM, now_s: float = 0.0) -> None:
    """Answer the ping that ``one`` has just sent."""
    nonce = next(m.nonce for _, m in reversed(sent(one.outputs)) if isinstance(m, Ping))
    for index in indices:
        one.receive(acceptor(index), Pong(0, promised, nonce, 0), now_s)


def scout(index: int = 0, now_s: float = 0.0, config: Config = CONFIG) -> Replica:
    """Return a replica in phase 1."""
    one = follower(index, now_s, config=config)
    one.tick(now_s + index)
    pong_from(one, 0, 1, now_s=now_s + index)
    assert one.election.candidacy is Candidacy.SCOUT
    sent(one.outputs)
    return one


def leader(now_s: float = 0.0, config: Config = CONFIG) -> Replica:
    one = scout(now_s=now_s, config=config)
    for index in (0, 1):
        one.receive(acceptor(index), promise(one.leader.ballot), now_s)
    assert (one.is_leader, one.election.candidacy) == (True, Candidacy.LEADER)
    sent(one.outputs)
    return one


def sent_decisions(one: Replica) -> list[tuple[tuple[Member, ...], Message]]:
    """Return the decisions that were sent since the last call."""
    return [(send.to, send.message) for send in one.outputs.take().send if isinstance(send.message, Decisions)]


def pinged(one: Replica) -> list[Member]:
    """Return the acceptors that were pinged since the last call."""
    return [to for to, message in sent(one.outputs) if isinstance(message, Ping)]


def decide(one: Replica, value: bytes, now_s: float = 0.0) -> int:
    slot = one.leader.propose(value, now_s)
    for index in (0, 1):
        one.receive(acceptor(index), acceptance(one.leader.ballot, slot), now_s)
    return slot


# Elections.


def test_a_candidate_first_asks_whether_it_reaches_a_majority() -> None:
    one = follower()
    one.tick(0.0)
    assert {type(message) for _, message in sent(one.outputs)} == {Ping, CatchUp}
    assert one.election.candidacy is Candidacy.CANDIDATE
    for no_majority in (acceptor(0), acceptor(1, incarnation=1), acceptor(1, incarnation=2), replica(1), acceptor(0)):
        one.receive(no_majority, Pong(0, BOTTOM, 0, 0), 0.0)
    assert one.election.candidacy is Candidacy.CANDIDATE
    one.receive(acceptor(2), Pong(0, BOTTOM, 0, 0), 0.0)
    assert [message for _, message in sent(one.outputs)] == [P1a(view(), one.leader.ballot, 0)] * 3


def test_a_candidate_raises_its_ballot_above_all_it_has_heard_of() -> None:
    one = follower(now_s=0.0)
    one.receive(replica(1), Heartbeat(0, ballot(3, 1), 0, 0), 0.0)
    one.disconnected(replica(1), 0.0)
    one.tick(1.0)
    pong_from(one, 0, promised=ballot(7, 2), now_s=1.0)
    one.receive(acceptor(1), Pong(0, ballot(5, 1), 0, 0), 1.0)
    assert one.leader.ballot == ballot(8, 0)


def test_a_candidate_ignores_answers_to_an_earlier_ping() -> None:
    one = follower()
    one.tick(0.0)
    one.tick(10.0)
    for index in range(3):
        one.receive(acceptor(index), Pong(0, BOTTOM, 0, 0), 10.0)
    assert one.election.candidacy is Candidacy.CANDIDATE


def test_a_restarted_replica_does_not_depose_a_live_leader() -> None:
    """It learns from the acceptors that there is one, and waits an election timeout to hear from it."""
    one = follower(0, incarnation=1)
    one.tick(0.0)
    pong_from(one, 0, 1, promised=ballot(4, 1))
    assert [message for _, message in sent(one.outputs) if isinstance(message, P1a)] == []
    one.tick(0.1)
    one.receive(replica(1), Heartbeat(0, ballot(4, 1), 0, 0), 0.2)
    assert one.election.leader == replica(1)
    assert one.election.candidacy is Candidacy.FOLLOWER


def test_a_restarted_replica_starts_an_election_if_it_hears_from_no_leader() -> None:
    one = follower(0, incarnation=1)
    one.tick(0.0)
    pong_from(one, 0, 1, promised=ballot(4, 1))
    one.tick(2 * CONFIG.election_timeout_s)
    pong_from(one, 0, 1, promised=ballot(4, 1), now_s=2.0)
    assert not one.leader.is_scouting, "others may hear from a leader"
    one.tick(2 * CONFIG.election_timeout_s + CONFIG.heartbeat_interval_s)
    assert one.leader.ballot > ballot(4, 1)
    assert one.leader.is_scouting


def test_incarnations_use_different_ballots() -> None:
    lives = [follower(0, incarnation=n).election.next_ballot() for n in range(3)]
    assert len(set(lives)) == 3


@pytest.mark.parametrize(("index", "is_lagging", "place"), [(2, False, 0), (0, False, 1), (2, True, 2)])
def test_the_replica_after_a_lost_leader_runs_first_unless_it_lags(index: int, is_lagging: bool, place: int) -> None:
    one = follower(index)
    one.receive(replica(1), Heartbeat(0, ballot(1, 1), 0, 0), 5.0)
    for other in (replica(2 - index), replica(1, incarnation=1), acceptor(1)):
        one.disconnected(other, 5.0)
    assert one.election.leader == replica(1)
    assert one.election.deadline_s >= 5.0 + CONFIG.election_timeout_s
    one.progress.is_lagging = is_lagging
    one.disconnected(replica(1), 6.0)
    assert 6 + 0.1 * place <= one.election.deadline_s <= 6 + 0.2 * place


@pytest.mark.parametrize(
    ("heard", "follows"),
    [(ballot(9, 1), True), (ballot(0, 2), True), (Ballot(-1, 2, 3), False)],
)
def test_a_leader_follows_a_higher_ballot_only(heard: Ballot, follows: bool) -> None:
    one = leader()
    source = Member(replica(0).role, heard.replica, heard.incarnation)
    one.receive(source, Heartbeat(0, heard, 0, 0), 0.1)
    assert one.is_leader is not follows
    assert (one.election.leader == source) is follows


def test_a_follower_follows_the_sender_of_the_highest_ballot_that_it_has_heard() -> None:
    one, followed = follower(), []
    for number, index in ((1, 1), (2, 2), (1, 1), (2, 2), (3, 1)):
        one.receive(replica(index), Heartbeat(0, ballot(number, index), 0, 0), 0.0)
        followed.append(one.election.leader)
    assert followed == [replica(index) for index in (1, 2, 2, 2, 1)]


@pytest.mark.parametrize(
    "message", [P1b(0, ballot(0), ballot(5, 1), 0, (), None, 0), P2b(0, ballot(0), ballot(5, 1), 0)]
)
def test_a_leader_that_is_preempted_steps_down(message: P1b | P2b) -> None:
    one = leader()
    one.leader.propose(b"v", 0.0)
    one.receive(acceptor(2), message, 0.0)
    assert not one.is_leader
    assert one.leader.slots_in_flight == 0
    assert one.election.next_ballot() > ballot(5, 1)


def test_a_leader_without_a_majority_abdicates() -> None:
    one = leader()
    one.tick(CONFIG.election_timeout_s)
    led = [one.is_leader]
    one.receive(acceptor(0), Pong(0, one.leader.ballot, 99, 0), 1.5)
    one.receive(acceptor(1, incarnation=1), Pong(0, BOTTOM, 99, 0), 1.5)
    one.tick(1.6)
    assert [*led, one.is_leader] == [True, False]
    assert not one.has_quorum(1.6)


def test_a_leader_that_hears_only_from_replicas_abdicates() -> None:
    one = leader()
    for tenth in range(1, 12):
        one.receive(replica(1), CatchUp(0, 0), tenth / 10)
        one.tick(tenth / 10)
    assert not one.is_leader


@pytest.mark.parametrize("answering", [(0, 1), (0,), ()])
def test_a_scout_continues_while_a_majority_promises_its_ballot(answering: tuple[int, ...]) -> None:
    """A promise may carry 50 MB over a slow network. A higher ballot would have them sent again."""
    one = scout()
    beats = []
    for step in range(1, 100):
        one.tick(step / 10)
        messages = [message for _, message in sent(one.outputs)]
        for ping in [message for message in messages if isinstance(message, Ping)]:
            for index in answering:
                one.receive(acceptor(index), Pong(0, one.leader.ballot, ping.nonce, 0), step / 10)
        beats += [message for message in messages if isinstance(message, Heartbeat)]
    goes_on = len(answering) == 2
    assert one.leader.is_scouting is goes_on
    assert {beat.ballot for beat in beats} == ({one.leader.ballot} if goes_on else set())
    assert goes_on is (len(beats) > 90)


def test_a_preempted_scout_gives_up_and_sends_no_heartbeats() -> None:
    one = scout()
    one.tick(0.2)
    pong_from(one, 0, promised=one.leader.ballot, now_s=0.2)
    one.tick(0.5)
    pong_from(one, 1, 2, promised=ballot(9, 1), now_s=0.5)
    assert not [message for _, message in sent(one.outputs) if isinstance(message, Heartbeat)]
    assert not one.leader.is_scouting


# Deciding and learning.


def test_decisions_are_sent_to_the_current_incarnations_of_all_other_replicas_once_per_tick() -> None:
    one, peers = leader(), (replica(1, incarnation=1), replica(2))
    one.set_members((), (replica(0), *peers))
    decide(one, b"v")
    decide(one, b"w")
    one.tick(0.0)
    assert one.outputs.decisions == [Decided(0, b"v"), Decided(1, b"w")]
    assert sent_decisions(one) == [(peers, Decisions(0, 0, (b"v", b"w"), 2))]
    one.tick(0.0)
    assert sent_decisions(one) == []


def test_decisions_around_a_known_slot_are_sent_with_the_right_slots() -> None:
    """A late message of an earlier leader has brought slot 1, which is therefore not sent again."""
    one = scout()
    number, old = one.leader.ballot, Ballot(-1, 2, 7)
    for index in (0, 1):
        shown = [(old, slot, b"%d" % slot) for slot in range(4)]
        one.receive(acceptor(index), promise(number, *shown), 0.0)
    for slot in range(4):
        for index in (0, 1):
            one.receive(acceptor(index), acceptance(number, slot), 0.0)
        if slot == 0:
            one.receive(replica(2), Decisions(0, 1, (b"1",), 0), 0.0)
    assert one.learner.next_slot == 4
    sent(one.outputs)
    one.tick(0.02)
    assert [message for _, message in sent_decisions(one)] == [
        Decisions(0, 0, (b"0",), 4),
        Decisions(0, 2, (b"2", b"3"), 4),
    ]


def test_a_leader_that_steps_down_leaves_its_untold_decisions_to_the_next_leader() -> None:
    one = leader()
    decide(one, b"a")
    one.abdicate(0.0)
    one.tick(10.0)
    pong_from(one, 0, 1, now_s=10.0)
    one.tick(10.0 + CONFIG.heartbeat_interval_s)
    for index in (0, 1):
        one.receive(acceptor(index), promise(one.leader.ballot, from_slot=1), 10.2)
    one.tick(10.2)
    assert one.is_leader
    assert sent_decisions(one) == []


def test_the_next_page_of_decisions_is_requested_at_once() -> None:
    """One page per election timeout would be too slow."""
    one = follower()
    one.receive(replica(1), Decisions(0, 0, (b"0", b"1"), 5), 0.0)
    assert sent(one.outputs) == [(replica(1), CatchUp(0, 2))]
    one.receive(replica(1), Decisions(0, 0, (b"0", b"1"), 5), 0.0)
    one.receive(replica(1), Decisions(0, 2, (b"2", b"3", b"4"), 5), 0.0)
    assert sent(one.outputs) == []


@pytest.mark.parametrize("sizes", [[1], [9, 9, 9], [5, 5, 5, 5], [30], [1, 30, 1]])
def test_decisions_are_sent_in_pages_of_limited_size(sizes: list[int]) -> None:
    one = leader(config=replace(CONFIG, catch_up_page_bytes=10))
    for size in sizes:
        decide(one, b"x" * size)
    one.tick(0.02)
    pages = [message for _, message in sent_decisions(one) if isinstance(message, Decisions)]
    assert [len(value) for page in pages for value in page.values] == sizes
    assert all(len(page.values) == 1 or sum(map(len, page.values)) <= 10 for page in pages)
    assert [page.first_slot for page in pages] == [
        sum(len(earlier.values) for earlier in pages[:at]) for at in range(len(pages))
    ]


def test_a_follower_that_misses_a_decision_asks_for_it() -> None:
    behind, ahead = follower(2), follower(1)
    for slot in range(3):
        ahead.receive(replica(0), Decisions(0, slot, (b"%d" % slot,), 0), 0.0)
    behind.receive(replica(0), Decisions(0, 2, (b"2",), 0), 0.0)
    behind.receive(replica(1), Heartbeat(0, ballot(1, 1), 3, 0), 0.0)
    assert sent(behind.outputs) == [(replica(1), Progress(0, 0, 0, keeps_up=True)), (replica(1), CatchUp(0, 0))]
    ahead.outputs.take()
    ahead.receive(replica(2), CatchUp(0, 0), 0.0)
    for to, message in sent(ahead.outputs):
        assert to == replica(2)
        behind.receive(replica(1), message, 0.0)
    assert behind.outputs.take().decisions == [Decided(0, b"0"), Decided(1, b"1"), Decided(2, b"2")]


def test_answers_of_another_epoch_are_ignored() -> None:
    one = leader()
    slot = one.leader.propose(b"v", 0.0)
    number = one.leader.ballot
    for index in range(3):
        one.receive(acceptor(index), P2b(1, number, number, slot), 0.0)
        one.receive(acceptor(index), P2b(1, ballot(0), ballot(8, 1), slot), 0.0)
    assert one.is_leader
    assert one.learner.next_slot == 0


# Reads.


def test_a_read_is_confirmed_by_a_majority_that_still_promises_this_ballot() -> None:
    one = leader()
    nonce = one.confirm(0.0)
    one.receive(acceptor(0), Pong(0, one.leader.ballot, nonce, 0), 0.0)
    assert one.quorum_check.confirmed_nonce < nonce
    one.receive(acceptor(0), Pong(0, one.leader.ballot, nonce, 0), 0.0)
    one.receive(acceptor(1, incarnation=1), Pong(0, one.leader.ballot, nonce, 0), 0.0)
    one.receive(acceptor(1), Pong(0, BOTTOM, nonce, 0), 0.0)
    assert one.quorum_check.confirmed_nonce < nonce
    one.receive(acceptor(2), Pong(0, one.leader.ballot, nonce, 0), 0.0)
    assert one.quorum_check.confirmed_nonce == nonce


def test_a_round_that_began_before_the_read_does_not_confirm_it() -> None:
    one = leader()
    before = one.confirm(0.0)
    nonce = one.confirm(0.0)
    for index in range(3):
        one.receive(acceptor(index), Pong(0, one.leader.ballot, before, 0), 0.0)
    assert one.quorum_check.confirmed_nonce < before < nonce


def test_reads_ask_only_the_quickest_majority_until_an_answer_is_late() -> None:
    one = leader()
    nonce = one.confirm(0.0)
    for index in (2, 0):
        one.receive(acceptor(index), Pong(0, one.leader.ballot, nonce, 0), 0.0)
    sent(one.outputs)
    one.confirm(0.0)
    assert pinged(one) == [acceptor(0), acceptor(2)]
    one.tick(0.99 * LATE_S)
    assert pinged(one) == []
    one.tick(LATE_S)
    assert pinged(one) == [acceptor(1)]
    one.confirm(CONFIG.heartbeat_interval_s)
    assert len(pinged(one)) == 3, "once in a heartbeat interval all are asked, since another may be quicker now"


def test_a_pong_with_a_higher_promise_ends_the_leadership() -> None:
    one = leader()
    nonce = one.confirm(0.0)
    one.receive(acceptor(0), Pong(0, ballot(5, 1), nonce, 0), 0.0)
    assert not one.is_leader
    for index in (1, 2):
        one.receive(acceptor(index), Pong(0, one.leader.ballot, nonce, 0), 0.0)
    assert one.quorum_check.confirmed_nonce < nonce


def test_nonces_are_not_reused_in_the_next_leadership() -> None:
    one = leader()
    first = one.confirm(0.0)
    one.receive(acceptor(0), P2b(0, ballot(0), ballot(5, 1), 0), 0.0)
    one.tick(5.0)
    pong_from(one, 0, 1, promised=ballot(5, 1), now_s=5.0)
    one.tick(5.0 + CONFIG.heartbeat_interval_s)
    for index in (0, 1):
        one.receive(acceptor(index), promise(one.leader.ballot), 5.1)
    assert one.is_leader
    assert one.confirm(5.0) > first
    assert one.quorum_check.confirmed_nonce < first


def test_the_read_barrier_covers_adopted_and_decided_slots() -> None:
    one = scout()
    number = one.leader.ballot
    old = Ballot(-1, 2, 7)
    one.receive(acceptor(0), promise(number, (old, 0, b"a"), (old, 4, b"e")), 0.0)
    one.receive(acceptor(1), promise(number), 0.0)
    assert one.read_barrier == 5
    assert one.leader.propose(b"mine", 0.0) == 5
    for slot in range(6):
        for index in (0, 1):
            one.receive(acceptor(index), acceptance(number, slot), 0.0)
    assert one.read_barrier == 6


def test_pings_are_resent_to_acceptors_that_have_not_answered() -> None:
    one = leader()
    nonce = one.confirm(0.0)
    sent(one.outputs)
    one.receive(acceptor(1), Pong(0, one.leader.ballot, nonce, 0), 0.0)
    one.tick(CONFIG.retransmit_interval_s)
    again = [to for to, message in sent(one.outputs) if message == Ping(0, nonce, 0)]
    assert again == [acceptor(0), acceptor(2)]
    one.connected(acceptor(2), 0.3)
    assert (acceptor(2), Ping(0, nonce, 0)) in sent(one.outputs)


# Proposals.


def test_p2a_is_never_sent_with_two_values_in_one_ballot() -> None:
    one = leader()
    given: dict[tuple[Ballot, int], bytes] = {}
    for number in range(20):
        one.leader.propose(b"%d" % number, number / 100)
        one.tick(number / 20)
        one.connected(acceptor(2), number / 20)
        for _, message in sent(one.outputs):
            if isinstance(message, P2a):
                assert given.setdefault((message.ballot, message.slot), message.value) == message.value
    assert len(given) == 20


# Slow links and followers that lag.


def test_a_leader_says_that_it_is_far_after_three_slow_rounds_in_a_row() -> None:
    one, said = leader(), []
    for now_s, took_s in enumerate((0.02, 0.02, 0.02, 0.005), 1):
        one.confirm(now_s)
        pong_from(one, 0, 1, promised=one.leader.ballot, now_s=now_s + took_s)
        one.connected(replica(1), now_s + 0.5)
        said += [each.is_far for _, each in sent(one.outputs) if isinstance(each, Heartbeat)]
    assert said == [False, False, True, False]


@pytest.mark.parametrize(("is_far", "slow_link"), [(False, ""), (True, ""), (False, "slow")])
def test_a_follower_measures_its_link_only_if_that_or_the_leaders_is_slow(is_far: bool, slow_link: str) -> None:
    one, heartbeat, n_rounds = follower(), Heartbeat(0, ballot(1, 1), 0, 0, is_far=is_far), 0
    one.slow_link, one.progress.asked_pace = slow_link, 0.5
    for beat in range(72):
        for _ in range(2):
            one.receive(replica(1), heartbeat, beat / 8)
        for to, each in sent(one.outputs):
            if isinstance(each, Ping):
                n_rounds += to == acceptor(0)
                one.receive(to, Pong(0, ballot(1, 1), each.nonce, 0), beat / 8 + (to.index + 1) / 64 + beat / 4096)
    assert n_rounds == (24 if is_far or slow_link else 0)
    for one.progress.is_lagging, majority_s in (
        (True, math.inf),
        (False, 2 / 64 + 54 / 4096 if n_rounds else math.inf),
    ):
        one.receive(replica(1), heartbeat, 9.0)
        assert sent(one.outputs)[0] == (replica(1), Progress(0, 0, 0, majority_s=majority_s, pace=0.5, keeps_up=True))


@pytest.mark.parametrize(("applied_slot", "keeps_up"), [(6, False), (7, True)])
def test_a_follower_says_whether_it_has_come_as_far_as_the_leader_lately(applied_slot: int, keeps_up: bool) -> None:
    one, other = leader(), follower(1)
    for one.progress.applied_slot in range(5, 10):
        one.tick(one.due_at_s)
    *_, heartbeat = (each for _, each in sent(one.outputs) if isinstance(each, Heartbeat))
    assert (heartbeat.applied_slot, heartbeat.recent_slot) == (9, 7)
    other.progress.applied_slot, other.progress.is_slow = applied_slot, not keeps_up
    other.receive(one.me, heartbeat, 1.0)
    assert sent(other.outputs) == [(one.me, Progress(0, applied_slot, 0, keeps_up=keeps_up, is_slow=not keeps_up))]


@pytest.mark.parametrize(
    ("progress", "unanswered", "has_caught_up", "is_good_successor"),
    [
        (Progress(0, 9, 0), 3, True, True),
        (Progress(1, 9, 0), 0, False, False),
        (Progress(0, 8, 0), 0, False, False),
        (Progress(0, 0, 0, keeps_up=True), 2, True, True),
        (Progress(0, 0, 0, keeps_up=True), 3, False, False),
        (Progress(0, 0, 0, is_slow=True), 0, False, True),
    ],
)
def test_a_replica_has_caught_up_by_its_slot_or_by_its_recent_word(
    progress: Progress, unanswered: int, has_caught_up: bool, is_good_successor: bool
) -> None:
    one = leader()
    one.set_members(view().acceptors, (replica(1), replica(102)))
    one.progress.applied_slot = 9
    for beat in range(4):
        one.tick(one.due_at_s)
        for peer in one.peers if beat == 3 - unanswered else ():
            one.receive(peer, progress, 0.0)
    assert one.lagging == ((2,) if has_caught_up else (1, 2))
    assert one.membership._replica_for(2, one.view) == (102 if is_good_successor else 2)


def test_only_a_leader_keeps_the_slowest_pace_that_is_asked_for() -> None:
    one = leader()
    for index, pace in ((1, 0.5), (2, 0.75)):
        one.receive(replica(index), Progress(0, 0, 0, pace=pace), 0.0)
    assert one.pace == 0.5
    one.abdicate(0.0)
    assert one.pace == 1
