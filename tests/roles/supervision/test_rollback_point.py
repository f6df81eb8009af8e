"""The state to which an executor goes back, and the log that is kept for it."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.executor_messages import Piece, Restore
from concoord_ray.protocol.snapshots import SnapshotUnusable
from concoord_ray.roles.supervision.rollback_point import RollbackPoint


def with_slots(count: int, size_bytes: int = 1) -> RollbackPoint:
    point = RollbackPoint()
    point.on_fork(needs_another=False)
    point.log += [bytes([slot % 256]) * size_bytes for slot in range(count)]
    return point


def test_a_new_standby_replaces_the_old_one_and_the_log_below_it() -> None:
    point = with_slots(5)
    old = Mock()
    point.move_to(1, standby=old)
    point.fault_records = [Mock(slot=2), Mock(slot=3)]
    point.move_to(3, standby=Mock())
    old.kill.assert_called_once()
    assert point.take_job_values(3, 5) == [b"\3", b"\4"]
    assert [record.slot for record in point.fault_records] == [3]


def test_a_job_is_bounded_in_slots_and_in_bytes() -> None:
    assert len(with_slots(1000).take_job_values(0, 1000)) == 512
    assert len(with_slots(3, size_bytes=3 << 20).take_job_values(0, 3)) == 2


def test_the_standby_ages_only_once_the_executor_has_gone_on() -> None:
    point = with_slots(1)
    assert not point.age(60.0)
    point.take_job_values(0, 1)
    assert not point.age(0.6)
    assert point.age(0.6)
    assert point.needs_standby


def test_without_forks_a_snapshot_is_wanted_only_if_there_is_no_state_or_a_long_log() -> None:
    point = with_slots(1)

    def wants_snapshot() -> bool:
        point.on_unusable_fork()
        return point.wants_snapshot

    assert wants_snapshot()
    point.move_to(1, snapshot=ChunkedBytes.of(b"state"))
    assert not wants_snapshot()
    point.log += [b"call"] * 5000
    assert wants_snapshot()


def test_an_object_that_crashes_a_restore_is_left_out_once() -> None:
    point = RollbackPoint()
    point.reset(10, ChunkedBytes.of(b"state"))
    point.leave_out(Mock(objects=(7,)))
    assert list(point.restore_requests()) == [Piece(b"state"), Restore([7])]
    with pytest.raises(SnapshotUnusable):
        point.leave_out(Mock(objects=(7,)))
