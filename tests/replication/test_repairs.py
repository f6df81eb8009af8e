"""A leader repairs small objects at once, and gives large repairs and repeated examinations a share of the time."""

from __future__ import annotations

from concoord_ray.protocol.copy_chain import REPAIR_SLOT_BYTES, SMALL_COPY_BYTES
from concoord_ray.protocol.user_code_faults import FaultKind, FaultRecord
from concoord_ray.replication.repairs import SHARE, Examinations, Repairs

NOTHING = (), ()


def difference(object_id: int, size_bytes: int = 100) -> FaultRecord:
    return FaultRecord((object_id,), "", "", 0, kind=FaultKind.STATE, size_bytes=size_bytes)


def test_a_small_object_is_repaired_in_the_slot_that_logs_its_difference_and_a_large_one_is_not() -> None:
    repairs = Repairs()
    small, large = difference(1), difference(2, SMALL_COPY_BYTES + 1)
    repairs.add(small, 0)
    repairs.add(large, 0)
    assert repairs.take(10, 10, 0.0) == ((large, small), (1,))
    assert not repairs.has_work


def test_a_report_from_before_the_repair_does_not_count_as_another_difference() -> None:
    repairs = Repairs()
    repairs.add(difference(1), 0)
    repairs.take(10, 10, 0.0)
    repairs.add(difference(1), 9)
    assert repairs.take(20, 20, 0.0) == NOTHING
    repairs.add(difference(1), 10)
    assert repairs.take(20, 20, 0.0)[1] == (1,)


def test_many_small_objects_are_repaired_in_several_slots_with_calls_between_them() -> None:
    repairs, fitting = Repairs(), REPAIR_SLOT_BYTES // SMALL_COPY_BYTES
    for object_id in range(fitting + 1):
        repairs.add(difference(object_id, SMALL_COPY_BYTES), 0)
    assert repairs.take(10, 10, 0.0)[1] == tuple(range(fitting))
    assert repairs.take(11, 10, 0.0) == NOTHING
    assert repairs.take(11, 11, 0.0)[1] == (fitting,)


def test_large_repairs_take_their_share_of_the_time_and_small_ones_do_not_wait_for_them() -> None:
    repairs = Repairs()
    repairs.unrepaired = ((1, REPAIR_SLOT_BYTES), (2, REPAIR_SLOT_BYTES))
    assert repairs.take(10, 10, 100.0) == ((), (1,))
    repairs.unrepaired = repairs.unrepaired[1:]
    repairs.note_committed(10, 101.0)
    assert repairs.take(11, 11, 1000.0) == NOTHING, "its copy is not committed yet"
    repairs.note_committed(11, 102.0)
    repairs.add(difference(3), 11)
    assert repairs.take(12, 12, 102.0)[1] == (3,)
    assert repairs.take(13, 13, 99.0 + 2.0 / SHARE) == NOTHING
    assert repairs.take(13, 13, 101.0 + 2.0 / SHARE) == ((), (2,))


def test_only_a_repeated_examination_waits_and_only_until_the_state_has_differed() -> None:
    examinations = Examinations()
    examinations.add([1], 0)
    assert examinations.take(10, 100.0) == (1,)
    examinations.add([1], 10)
    examinations.note_executed(11, 101.0)
    assert not examinations.has_work, "that replica had yet to execute the examination"
    examinations.add([1, 2], 11)
    assert examinations.take(11, 101.0) == (2,)
    examinations.note_executed(12, 101.0)
    assert examinations.take(12, 99.0 + 1.0 / SHARE) == ()
    assert examinations.take(12, 101.0 + 1.0 / SHARE) == (1,)
    examinations.note_executed(13, 102.0 + 1.0 / SHARE)
    examinations.forget([1])
    examinations.add([1], 13)
    assert examinations.take(13, 102.0 + 1.0 / SHARE) == (1,)
