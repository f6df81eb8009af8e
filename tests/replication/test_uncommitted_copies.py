"""A replica holds back what depends on its own copies, and proposes these until they are committed."""

from __future__ import annotations

from concoord_ray.protocol.applied import Applied, CopyMade, RepliesHeld, SlotEvent
from concoord_ray.protocol.batches import Batch, StateCopy
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import Entry, Outcome, Reading
from concoord_ray.replication.uncommitted_copies import Copies

FIRST = StateCopy(5, b"", b"first", (1,), {}, 6, b"abcdef")
SECOND = StateCopy(6, b"first", b"second", (1,), {}, 2, b"gh")
READING = Reading(Entry(1, -1, (), b""))


def reply(seq: int) -> Reply:
    return Reply(1, seq, Outcome.PLAIN, b"")


def with_own(*made: StateCopy) -> Copies:
    """Return the copies of a replica that has made these, each for a call whose seq is the slot."""
    copies = Copies()
    for copy in made:
        events: list[SlotEvent] = [CopyMade(copy), RepliesHeld((reply(copy.slot),))]
        copies.executed(Applied(copy.slot + 1, events=events, last_copy=copy.checksum))
    return copies


def decide(copies: Copies, slot: int, *pieces: StateCopy) -> object:
    copies.chain.add(slot, Batch(0, 0, (), copies=pieces))
    return copies.commit()


def test_a_read_waits_for_the_newest_copy_that_it_may_have_seen() -> None:
    copies = with_own(FIRST, SECOND)
    copies.hold(reply(-1), READING)
    assert decide(copies, 7, FIRST) is None
    assert copies.released == [reply(5)]
    assert decide(copies, 8, SECOND) is None
    assert copies.released == [reply(5), reply(6), reply(-1)]


def test_a_read_does_not_pass_a_later_one_of_its_session_that_has_run_before_it() -> None:
    copies = with_own(FIRST)
    copies.hold(reply(-2), READING)
    for _ in ("held", "released, and not sent yet"):
        assert [copies.holds_later_read(reply(seq)) for seq in (-1, -3)] == [True, False]
        decide(copies, 7, FIRST)


def test_another_leaders_copy_drops_the_replies_and_has_the_reads_run_again() -> None:
    copies = with_own(FIRST, SECOND)
    copies.hold(reply(-1), READING)
    other = StateCopy(5, b"", b"other", (1,), {}, 1, b"z")
    assert decide(copies, 7, other) == (FIRST, other)
    assert (copies.released, copies.first_own) == ([READING], None)


def test_a_new_leadership_proposes_the_copies_again_whose_slots_may_be_lost() -> None:
    copies = with_own(FIRST, SECOND)
    while copies.has_unproposed:
        copies.take_pieces(4)
    copies.propose_anew()
    for slot in (7, 8):
        decide(copies, slot, *copies.take_pieces(4))
    assert copies.released == [reply(5), reply(6)]
