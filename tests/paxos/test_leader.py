"""Phases 1 and 2 (*Paxos Made Moderately Complex*, figures 6 and 7)."""

from __future__ import annotations

import pytest

from concoord_ray.paxos.leader import LATE_S, Leader
from concoord_ray.paxos.messages import Ballot, Decided, P1a, P1b, P2a, P2b, ThriftyQuorum
from tests.paxos.pieces import (
    NOOP,
    acceptance,
    acceptor,
    answers,
    ballot,
    joined,
    no_decisions,
    promise,
    proposals,
    replica,
    scouting,
    sent_by,
    view,
)

B1, B2, B3, B4, MINE = ballot(1, 2), ballot(2), ballot(3, 1), ballot(4), ballot(9)
#: Two of five acceptors answer repeatedly, all answer other ballots, and members outside the view answer this one.
NO_MAJORITY = [(acceptor(index), MINE) for index in (0, 0, 1, 1, 0)]
NO_MAJORITY += [(acceptor(index), other) for index in range(5) for other in (B4, ballot(10, 1))]
NO_MAJORITY += [(stranger, MINE) for stranger in (acceptor(2, incarnation=1), acceptor(7), replica(2))]


def leading(number: Ballot = MINE, acceptors: int = 3) -> Leader:
    """Return a leader whose phase 1 has found no accepted values."""
    leader = scouting(number, acceptors=acceptors)
    for index in range(view(acceptors).quorum):
        leader.receive_p1b(acceptor(index), promise(number), no_decisions, 0.0)
    assert leader.is_leading
    sent_by(leader)
    return leader


@pytest.mark.parametrize("order", [(0, 1), (1, 0), (2, 0), (1, 2)])
def test_the_value_of_the_highest_ballot_is_proposed_again(order: tuple[int, int]) -> None:
    """The order of the promises does not matter. ConCoord's own pmax ignored ballots."""
    shows = {
        0: promise(MINE, (B3, 0, b"three"), (B1, 1, b"one")),
        1: promise(MINE, (B1, 0, b"one"), (B4, 1, b"four")),
        2: promise(MINE, (B2, 0, b"two"), (B2, 1, b"two")),
    }
    leader = scouting(MINE)
    ended = [leader.receive_p1b(acceptor(i), shows[i], no_decisions, 0.0) for i in order]
    assert ended == [False, True]
    ballots = {0: {0: B3, 1: B1, 2: B2}, 1: {0: B1, 1: B4, 2: B2}}
    names = {B1: b"one", B2: b"two", B3: b"three", B4: b"four"}
    assert proposals(leader) == {slot: names[max(ballots[slot][i] for i in order)] for slot in (0, 1)}


def test_phase_2_starts_only_after_a_majority_of_the_view_has_promised_this_ballot() -> None:
    leader = scouting(MINE, acceptors=5)
    for source, number in NO_MAJORITY:
        assert not leader.receive_p1b(source, promise(number), no_decisions, 0.0)
    assert leader.is_scouting
    assert leader.receive_p1b(acceptor(2), promise(MINE), no_decisions, 0.0)
    assert leader.is_leading


def test_a_promise_counts_once_all_its_pages_have_arrived() -> None:
    leader = scouting(MINE)
    assert not leader.receive_p1b(acceptor(0), promise(MINE, (B1, 0, b"a"), next_slot=4), no_decisions, 0.0)
    assert sent_by(leader) == [(acceptor(0), P1a(view(), MINE, 4))]
    assert not leader.receive_p1b(acceptor(1), promise(MINE), no_decisions, 0.0)
    repeated = promise(MINE, (B1, 0, b"a"), next_slot=4)
    assert not leader.receive_p1b(acceptor(0), repeated, no_decisions, 0.0)
    assert leader.receive_p1b(acceptor(0), promise(MINE, (B1, 4, b"b"), from_slot=4), no_decisions, 0.0)
    assert proposals(leader) == {0: b"a", 1: NOOP, 2: NOOP, 3: NOOP, 4: b"b"}


def test_the_refusal_of_an_earlier_scout_is_not_a_promise() -> None:
    """A late p1a of this replica's earlier ballot is refused with its current ballot, but without any values."""
    holder = joined(0)
    answers(holder, P2a(0, B1, 0, b"chosen"))
    answers(holder, P1a(view(), B4, 0))
    (refusal,) = answers(holder, P1a(view(), B2, 0))
    leader = scouting(B4)
    assert not leader.receive_p1b(acceptor(1), promise(B4), no_decisions, 0.0)
    assert isinstance(refusal, P1b)
    assert not leader.receive_p1b(acceptor(0), refusal, no_decisions, 0.0)
    assert leader.is_scouting
    (page,) = answers(holder, P1a(view(), B4, 0))
    assert isinstance(page, P1b)
    assert leader.receive_p1b(acceptor(0), page, no_decisions, 0.0)
    assert proposals(leader) == {0: b"chosen"}


def test_the_refusal_of_an_earlier_proposal_is_not_an_acceptance() -> None:
    """A late p2a of this replica's earlier ballot is refused with its current ballot, but nothing was accepted."""
    one = joined(0)
    answers(one, P1a(view(), B4, 0))
    (refusal,) = answers(one, P2a(0, B2, 0, b"old"))
    leader = leading(B4)
    leader.propose(b"new", 0.0)
    assert leader.receive_p2b(acceptor(1), acceptance(B4, 0), 0.0) is None
    assert isinstance(refusal, P2b)
    assert leader.receive_p2b(acceptor(0), refusal, 0.0) is None
    assert leader.receive_p2b(acceptor(0), acceptance(B4, 0), 0.0) == Decided(0, b"new")


def test_decided_slots_are_not_proposed_again() -> None:
    leader = scouting(MINE)
    known = {1: b"decided"}.get
    leader.receive_p1b(acceptor(0), promise(MINE, (B1, 0, b"a"), (B1, 1, b"decided"), (B1, 2, b"c")), known, 0.0)
    leader.receive_p1b(acceptor(1), promise(MINE), known, 0.0)
    assert proposals(leader) == {0: b"a", 2: b"c"}
    assert leader.adopted_below == 3
    assert leader.propose(b"d", 0.0) == 3


def test_a_slot_is_decided_once_when_a_majority_of_the_view_has_accepted_this_ballot() -> None:
    leader = leading(acceptors=5)
    slot = leader.propose(b"v", 0.0)
    for source, number in NO_MAJORITY:
        assert leader.receive_p2b(source, acceptance(number, slot), 0.0) is None
    assert leader.receive_p2b(acceptor(2), acceptance(MINE, slot), 0.0) == Decided(slot, b"v")
    assert leader.receive_p2b(acceptor(3), acceptance(MINE, slot), 0.0) is None


def test_a_retired_leader_decides_nothing_and_starts_anew_with_its_next_ballot() -> None:
    leader = leading()
    slot = leader.propose(b"old", 0.0)
    leader.receive_p2b(acceptor(0), acceptance(MINE, slot), 0.0)
    leader.retire()
    assert leader.receive_p2b(acceptor(1), acceptance(MINE, slot), 0.0) is None
    assert leader.slots_in_flight == 0
    later = ballot(11)
    leader.scout(later, 0, 1.0)
    assert not leader.receive_p1b(acceptor(0), promise(MINE), no_decisions, 1.0)
    leader.receive_p1b(acceptor(0), promise(later), no_decisions, 1.0)
    leader.receive_p1b(acceptor(1), promise(later), no_decisions, 1.0)
    sent_by(leader)
    assert leader.propose(b"new", 1.0) == 0
    assert leader.receive_p2b(acceptor(1), acceptance(later, 0), 0.0) is None
    assert leader.receive_p2b(acceptor(0), acceptance(MINE, 0), 0.0) is None
    assert leader.receive_p2b(acceptor(0), acceptance(later, 0), 0.0) == Decided(0, b"new")


def test_values_are_resent_to_acceptors_that_have_not_accepted() -> None:
    leader = leading()
    slot = leader.propose(b"v", 0.0)
    sent_by(leader)
    leader.receive_p2b(acceptor(2), acceptance(MINE, slot), 0.0)
    leader.tick(0.2)
    assert sent_by(leader) == []
    leader.tick(0.25)
    repeated = P2a(0, MINE, slot, b"v")
    assert [one for one in sent_by(leader) if isinstance(one[1], P2a)] == [
        (acceptor(0), repeated),
        (acceptor(1), repeated),
    ]


def test_phase_2_asks_the_fastest_majority_first() -> None:
    leader = leading()

    def asked() -> list[int]:
        return [to.index for to, message in sent_by(leader) if isinstance(message, P2a)]

    leader.propose(b"a", 0.0)
    assert asked() == [0, 1, 2]
    for source in (2, 0):
        leader.receive_p2b(acceptor(source), acceptance(MINE, 0), 0.0)
    leader.propose(b"b", 1.0)
    assert asked() == [0, 2]
    leader.tick(1.0 + LATE_S / 2)
    assert asked() == []
    leader.tick(1.0 + LATE_S)
    assert asked() == [1]
    leader.tick(1.0 + 2 * LATE_S)
    assert asked() == []


def test_a_bulk_value_goes_to_the_last_acceptor_only_if_it_is_late_for_its_size() -> None:
    leader = leading()

    def asked() -> list[int]:
        return [to.index for to, message in sent_by(leader) if isinstance(message, P2a)]

    leader.propose(b"a", 0.0)
    for source in (2, 0):
        leader.receive_p2b(acceptor(source), acceptance(MINE, 0), 0.0)
    sent_by(leader)
    leader.thrifty_quorum = ThriftyQuorum(view().acceptors)  # As at each heartbeat.
    leader.propose(bytes(10 << 20), 1.0)
    assert asked() == [0, 2]
    leader.tick(1.0 + 2 * LATE_S)
    assert asked() == []
    leader.tick(1.0 + 10 * LATE_S)
    assert asked() == [1]
    leader.propose(b"b", 2.0)
    assert asked() == [0, 1, 2]


def test_a_reconnected_acceptor_gets_unanswered_messages_again() -> None:
    leader = leading()
    slot = leader.propose(b"v", 0.0)
    sent_by(leader)
    leader.resend_to(acceptor(2))
    assert sent_by(leader) == [(acceptor(2), P1a(view(), MINE, 0)), (acceptor(2), P2a(0, MINE, slot, b"v"))]
    leader.receive_p2b(acceptor(2), acceptance(MINE, slot), 0.0)
    leader.receive_p1b(acceptor(2), promise(MINE), no_decisions, 0.0)
    leader.resend_to(acceptor(2))
    assert sent_by(leader) == []


def test_phase_1_keeps_asking_until_every_acceptor_has_joined() -> None:
    leader = leading()
    leader.tick(0.3)
    assert sent_by(leader) == [(acceptor(2), P1a(view(), MINE, 0))]
    assert not leader.receive_p1b(acceptor(2), promise(MINE, (B1, 5, b"late")), no_decisions, 0.3)
    leader.tick(0.6)
    assert sent_by(leader) == []
    assert leader.next_slot == 0
