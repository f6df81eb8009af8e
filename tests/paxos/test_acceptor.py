"""The acceptor's rules (*Paxos Made Moderately Complex*, section 2.2)."""

from __future__ import annotations

import pytest

from concoord_ray.paxos.acceptor import Acceptor
from concoord_ray.paxos.messages import (
    BOTTOM,
    Accepted,
    Ballot,
    Joined,
    NewerView,
    P1a,
    P1b,
    P2a,
    P2b,
    Ping,
    Pong,
    Promised,
    PValue,
    Record,
    Truncated,
    View,
)
from tests.paxos.pieces import acceptor, answers, ballot, joined, replica, sent, view

LOW, MIDDLE, HIGH = ballot(1), ballot(2), ballot(3)


def test_a_promise_is_never_taken_back() -> None:
    one = joined()
    answers(one, P1a(view(), HIGH, 0))
    assert answers(one, P1a(view(), LOW, 0)) == [P1b(0, LOW, HIGH, 0, (), None, 0)]
    assert answers(one, P2a(0, LOW, 0, b"late")) == [P2b(0, LOW, HIGH, 0)]
    assert answers(one, P1a(view(), HIGH, 0)) == [P1b(0, HIGH, HIGH, 0, (), None, 0)]


def test_a_pvalue_is_accepted_in_the_promised_ballot_or_a_higher_one() -> None:
    one = joined()
    answers(one, P1a(view(), MIDDLE, 0))
    assert answers(one, P2a(0, LOW, 0, b"low")) == [P2b(0, LOW, MIDDLE, 0)]
    assert answers(one, P2a(0, MIDDLE, 0, b"middle")) == [P2b(0, MIDDLE, MIDDLE, 0)]
    assert answers(one, P2a(0, HIGH, 0, b"high")) == [P2b(0, HIGH, HIGH, 0)]
    assert answers(one, P1a(view(), MIDDLE, 0)) == [P1b(0, MIDDLE, HIGH, 0, (), None, 0)], "an acceptance is a promise"
    assert answers(one, P1a(view(), HIGH, 0)) == [P1b(0, HIGH, HIGH, 0, (PValue(HIGH, 0, b"high"),), None, 0)]


@pytest.mark.parametrize("from_slot", [0, 1, 2])
def test_p1b_lists_the_highest_ballot_of_each_slot_that_was_asked_for(from_slot: int) -> None:
    one, highest = joined(), (PValue(LOW, 0, b"a"), PValue(MIDDLE, 1, b"c"))[from_slot:]
    for number, slot, value in ((LOW, 0, b"a"), (LOW, 1, b"b"), (MIDDLE, 1, b"c")):
        answers(one, P2a(0, number, slot, value))
    assert answers(one, P1a(view(), HIGH, from_slot)) == [P1b(0, HIGH, HIGH, from_slot, highest, None, 0)]


def test_answers_come_with_the_records_to_persist_first() -> None:
    one = Acceptor(acceptor(0), page_bytes=100)
    one.receive(replica(0), P1a(view(), LOW, 0))
    asked = one.outputs.take()
    assert asked.persist == [Joined(view()), Promised(0, LOW)]
    assert len(asked.send) == 1
    one.receive(replica(0), P2a(0, LOW, 0, b"v"))
    assert one.outputs.take().persist == [Accepted(0, PValue(LOW, 0, b"v"))]


def test_duplicates_are_answered_but_not_persisted_again() -> None:
    one = joined()
    first = answers(one, P2a(0, LOW, 0, b"v"))
    one.receive(replica(0), P2a(0, LOW, 0, b"v"))
    again = one.outputs.take()
    assert [send.message for send in again.send] == first
    assert again.persist == []
    one.receive(replica(0), P1a(view(), LOW, 0))
    assert one.outputs.take().persist == []


@pytest.mark.parametrize("page_bytes", [1, 3, 5, 1000])
def test_p1b_pages_show_every_slot_once(page_bytes: int) -> None:
    one = joined(page_bytes=page_bytes)
    accepted = {0: b"a", 1: b"bbbb", 3: b"c", 7: b"dd"}
    for slot, value in accepted.items():
        answers(one, P2a(0, LOW, slot, value))
    shown: list[tuple[int, bytes]] = []
    from_slot: int | None = 0
    while from_slot is not None:
        (page,) = answers(one, P1a(view(), HIGH, from_slot))
        assert isinstance(page, P1b)
        assert len(page.accepted) == 1 or sum(len(p.value) for p in page.accepted) <= page_bytes
        shown += [(p.slot, p.value) for p in page.accepted]
        from_slot = page.next_slot
    assert shown == list(accepted.items())


def test_a_preempted_ballot_gets_no_further_values() -> None:
    one = joined(page_bytes=1)
    for slot in range(2):
        answers(one, P2a(0, LOW, slot, b"v"))
    (page,) = answers(one, P1a(view(), MIDDLE, 0))
    assert isinstance(page, P1b)
    assert page.next_slot == 1
    answers(one, P1a(view(), HIGH, 0), replica(1))
    assert answers(one, P1a(view(), MIDDLE, 1)) == [P1b(0, MIDDLE, HIGH, 1, (), None, 0)]


def test_an_acceptor_takes_part_only_in_a_view_that_names_its_incarnation() -> None:
    reborn = Acceptor(acceptor(0, incarnation=1), page_bytes=100)
    reborn.receive(replica(0), P1a(view(), LOW, 0))
    reborn.receive(replica(0), P2a(0, LOW, 0, b"v"))
    asked = reborn.outputs.take()
    assert asked.persist == []
    assert asked.send == []
    assert reborn.view is None


def test_an_epoch_has_one_view() -> None:
    """Two views for one epoch would be two ensembles with one name, each with a majority of its own."""
    one = joined()
    other = View(0, (acceptor(0), acceptor(8), acceptor(9)), view().replicas)
    assert answers(one, P1a(other, HIGH, 0)) == []
    assert not one.join(other)
    assert answers(one, P1a(view(), LOW, 0)) == [P1b(0, LOW, LOW, 0, (), None, 0)]


def test_a_pong_contains_the_promise_and_the_nonce() -> None:
    fresh = Acceptor(acceptor(0), page_bytes=100)
    fresh.receive(replica(0), Ping(0, 7, 0))
    assert sent(fresh.outputs) == [(replica(0), Pong(0, BOTTOM, 7, 0))]
    one = joined()
    answers(one, P1a(view(), HIGH, 0))
    one.receive(replica(1), Ping(0, 8, 0))
    assert sent(one.outputs) == [(replica(1), Pong(0, HIGH, 8, 0))]


def test_an_ended_epoch_is_served_until_it_is_dropped() -> None:
    """A lagging replica learns the stop-sign from it."""
    one = joined()
    answers(one, P2a(0, MIDDLE, 0, b"stop"))
    newer = view(epoch=1, first_slot=1)
    answers(one, P1a(newer, LOW, 1))
    shown = P1b(0, HIGH, HIGH, 0, (PValue(MIDDLE, 0, b"stop"),), None, 0)
    assert answers(one, P1a(view(), HIGH, 0)) == [shown]
    one.receive(replica(0), Ping(1, 1, 1))
    one.outputs.take()
    for message in (P1a(view(), HIGH, 0), P2a(0, HIGH, 0, b"v"), Ping(0, 1, 0)):
        one.receive(replica(2), message)
        assert sent(one.outputs) == [(replica(2), NewerView(newer))]


def test_truncated_slots_are_reported_as_dropped() -> None:
    one = joined()
    for slot in range(5):
        answers(one, P2a(0, LOW, slot, b"%d" % slot))
    one.receive(replica(0), Ping(0, 1, 3))
    assert one.outputs.take().persist == [Truncated(3, 0)]
    page = (PValue(LOW, 3, b"3"), PValue(LOW, 4, b"4"))
    assert answers(one, P1a(view(), MIDDLE, 0)) == [P1b(0, MIDDLE, MIDDLE, 0, page, None, 3)]
    one.receive(replica(0), Ping(0, 2, 1))
    assert one.truncated_below == 3
    assert one.outputs.take().persist == []


def test_proposals_for_truncated_slots_are_answered_but_not_stored() -> None:
    """Such a proposal is late: all replicas have executed its slot."""
    one = joined()
    answers(one, P2a(0, LOW, 0, b"v"))
    one.receive(replica(0), Ping(0, 1, 1))
    one.outputs.take()
    one.receive(replica(0), P2a(0, LOW, 0, b"v"))
    outputs = one.outputs.take()
    assert outputs.persist == []
    assert [send.message for send in outputs.send] == [P2b(0, LOW, LOW, 0)]


def test_a_dropped_epoch_is_never_joined_again() -> None:
    """The acceptor has lost its promises and values there."""
    one = joined()
    answers(one, P1a(view(epoch=1, first_slot=4), LOW, 4))
    one.receive(replica(0), Ping(1, 1, 4))
    records: list[Record] = [Joined(view(epoch=1, first_slot=4)), Promised(1, LOW), Truncated(4, 1)]
    for acceptor_ in (one, restored(records)):
        acceptor_.outputs.take()
        assert not acceptor_.join(view())
        assert answers(acceptor_, P1a(view(), HIGH, 0)) == [NewerView(view(epoch=1, first_slot=4))]


def restored(records: list[Record]) -> Acceptor:
    one = Acceptor(acceptor(0), page_bytes=1000)
    one.restore(records)
    return one


@pytest.mark.parametrize("is_compacted", [False, True])
def test_durable_records_restore_the_acceptor(is_compacted: bool) -> None:
    one = Acceptor(acceptor(0), page_bytes=1000)
    one.receive(replica(0), P1a(view(), LOW, 0))
    one.receive(replica(0), P2a(0, LOW, 0, b"a"))
    one.receive(replica(1), P2a(0, MIDDLE, 0, b"b"))
    one.receive(replica(1), P1a(view(), HIGH, 0))
    restored = Acceptor(acceptor(0), page_bytes=1000)
    restored.restore(one.records() if is_compacted else one.outputs.take().persist)
    assert restored.view == view()
    assert answers(restored, P1a(view(), MIDDLE, 0)) == [P1b(0, MIDDLE, HIGH, 0, (), None, 0)]
    assert answers(restored, P1a(view(), HIGH, 0)) == [P1b(0, HIGH, HIGH, 0, (PValue(MIDDLE, 0, b"b"),), None, 0)]


def test_ballots_are_ordered_by_round_then_replica_then_incarnation() -> None:
    ordered = [BOTTOM, Ballot(0, 0, 1), Ballot(0, 0, 2), Ballot(0, 1, 0), Ballot(1, 0, 0)]
    assert sorted(ordered, reverse=True) == ordered[::-1]


@pytest.mark.parametrize(("acceptors", "quorum"), [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3), (7, 4)])
def test_two_majorities_share_an_acceptor(acceptors: int, quorum: int) -> None:
    assert view(acceptors).quorum == quorum
    assert 2 * quorum > acceptors
