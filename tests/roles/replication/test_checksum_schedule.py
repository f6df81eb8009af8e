"""A leader gives repeated examinations a share of the time."""

from __future__ import annotations

from concoord_ray.roles.replication.checksum_schedule import ChecksumSchedule
from concoord_ray.roles.replication.repair_backoff import MAX_TIME_SHARE


def test_only_a_repeated_examination_waits_and_only_until_the_state_has_differed() -> None:
    examinations = ChecksumSchedule()
    examinations.add([1], 0)
    assert examinations.take(10, 100.0) == (1,)
    examinations.add([1], 10)
    examinations.on_executed(11, 101.0)
    assert not examinations.has_work, "that replica had yet to execute the examination"
    examinations.add([1, 2], 11)
    assert examinations.take(11, 101.0) == (2,)
    examinations.on_executed(12, 101.0)
    assert examinations.take(12, 99.0 + 1.0 / MAX_TIME_SHARE) == ()
    assert examinations.take(12, 101.0 + 1.0 / MAX_TIME_SHARE) == (1,)
    examinations.on_executed(13, 102.0 + 1.0 / MAX_TIME_SHARE)
    examinations.discard([1])
    examinations.add([1], 13)
    assert examinations.take(13, 102.0 + 1.0 / MAX_TIME_SHARE) == (1,)
