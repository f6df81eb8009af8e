"""When the leader proposes the entries of objects."""

from __future__ import annotations

from concoord_ray.roles.replication.outbox_schedule import OutboxSchedule


def test_an_offer_waits_for_the_last_and_for_the_slots_behind_that_but_not_for_later_ones() -> None:
    turns = OutboxSchedule()
    turns.take(slot=5)
    for applied_slot, next_slot, is_due in [(5, 7, False), (6, 8, False), (7, 9, False), (8, 12, True)]:
        turns.on_executed(applied_slot, next_slot)
        assert turns.is_due(applied_slot, next_slot) is is_due


def test_a_new_leadership_does_not_wait_for_a_lost_proposal() -> None:
    turns = OutboxSchedule()
    turns.take(slot=5)
    turns.begin_leading()
    assert turns.is_due(applied_slot=4, next_slot=6)
