"""A leader proposes a fault record once, when others have had time to do better, and says what was answered."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from concoord_ray.paxos.messages import Progress
from concoord_ray.protocol.batches import Batch, SlotDigests
from concoord_ray.protocol.commands import encode_message
from concoord_ray.protocol.user_code_faults import OUTSIDE_LOG, FaultKind, FaultRecord
from concoord_ray.roles.replication.state_replacement import StateReplacement
from tests.paxos.pieces import CONFIG, replica
from tests.paxos.test_replica import decide, leader

FAULT = FaultRecord((1,), "it", "crashed", 1, 0)
IN_DOUBT, KEPT = {"answered_below": 3}, {"answered_below": 3, "keeps_calls": True}
RAISED = {"applied_below": 2, "checked_slots": 1, "raised": ((1, 1),)}


@pytest.mark.parametrize(
    ("fault", "adopted_below", "later", "waits_s", "added"),
    [
        ({}, 1, {}, 0.375, {}),
        ({"is_missing_code": True}, 1, {}, 0, {}),
        ({"slot": OUTSIDE_LOG}, 1, {}, 0, {"slot": 3, "entry": -1}),
        # An earlier leader may have answered the call. It has, if a later batch shows that it has executed the slot.
        ({}, 3, {"applied_below": 1, "digests": (SlotDigests(0, {}, {}),)}, 0.125, IN_DOUBT),
        ({}, 3, RAISED, 0.125, KEPT),
        ({}, 3, {"digests": (SlotDigests(1, {}, {}),)}, 0.125, KEPT),
        ({"kind": FaultKind.REPLY}, 3, {}, 0.125, KEPT),
        ({"is_missing_code": True}, 3, {}, 0.125, KEPT),
        ({"kind": FaultKind.CONSTRUCTOR}, 3, RAISED, 0.125, {}),
    ],
)
def test_a_fault_is_proposed_once_after_its_wait(
    fault: dict[str, Any], adopted_below: int, later: dict[str, Any], waits_s: float, added: dict[str, Any]
) -> None:
    one, found = leader(), replace(FAULT, **fault)
    for fields in ({}, {}, later):
        decide(one, encode_message(Batch(0, 0, (), **fields)))
    one.leader.adopted_below, one.progress.applied_slot = adopted_below, 1
    state = StateReplacement(one, CONFIG)
    state.tick(0.125)  # It has led for nearly an election timeout.
    state.fault_records.stopped_at(found, 1.0)
    due = [(tick / 8, each) for tick in range(16) for each in state.fault_records.take_due(1 + tick / 8)]
    assert due == [(waits_s, replace(found, **added))]


def test_a_leader_with_a_fault_steps_down_only_for_a_sound_replica_that_has_passed_it() -> None:
    one, leads = leader(), []
    state = StateReplacement(one, CONFIG)
    state.fault_records.stopped_at(FAULT, 0.0)
    for index, applied_slot, contradicts_log in ((1, 1, False), (1, 2, True), (101, 2, False), (1, 2, False)):
        one.progress.record_report(replica(index), Progress(0, applied_slot, 0, contradicts_log), 0.0)
        state.tick(0.0)
        leads.append(one.is_leader)
    assert leads == [True, True, True, False]


@pytest.mark.parametrize("contradicts", [False, True])
def test_a_leaders_own_differences_are_due_together_once_it_has_executed_all_slots(contradicts: bool) -> None:
    one = leader()
    for _ in range(3):
        decide(one, encode_message(Batch(0, 0, ())))
    one.leader.adopted_below, one.progress.applied_slot = 3, 2
    state = StateReplacement(one, CONFIG)
    state.tick(0.0)
    states = tuple(replace(FAULT, objects=(each,), kind=FaultKind.STATE) for each in (1, 2, 3))
    replies = tuple(replace(each, kind=FaultKind.REPLY) for each in states[:2] * contradicts)
    state.fault_records.stopped_at(None, 0.0, states + replies)
    assert (one.progress.stopped_slot, state.fault_records.take_due(9.0)) == (1, ())
    one.progress.applied_slot = 3
    assert state.fault_records.take_due(9.0) == (tuple(replace(each, **KEPT) for each in replies) or states)
    assert state.fault_records.take_due(9.0) == ()
