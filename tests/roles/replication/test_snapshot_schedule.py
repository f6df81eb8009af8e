"""When a replica takes a snapshot for its disk."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import replace

from concoord_ray.config import Config
from concoord_ray.paxos.log import Learner
from concoord_ray.paxos.messages import Progress
from concoord_ray.paxos.replica import Replica
from concoord_ray.roles.replication.snapshot_schedule import SnapshotSchedule
from tests.paxos.pieces import NOOP, replica, view

SCHEDULED = Config(snapshot_log_bytes=1000)
EMPTY, MB = Learner(), 1 << 20


def follower(applied_slot: int = 10, first_slot: int = 0) -> Replica:
    one = Replica(
        replica(0), view(epoch=1, first_slot=first_slot), SCHEDULED, noop=NOOP, rng=random.Random(0), now_s=0.0
    )
    one.progress.applied_slot = applied_slot
    return one


def is_due(**given: int) -> bool:
    """Return whether a snapshot is due after one of slot 5. A full log has 80 MB, and 16,384 slots count for 1 MB."""
    config = Config(snapshot_log_bytes=MB, max_log_bytes=80 * MB, storage="/data" if "storage" in given else "")
    schedule, one = SnapshotSchedule(config), follower(given.get("applied", 10), given.get("epoch_from", 0))
    one.view, one.leader.is_leading = replace(one.view, is_last="ends" in given), "absent" in given
    one.learner.jump(given.get("log_from", 0))
    for index in range(1, 3 - given.get("absent", 0)):
        one.progress.record_report(replica(index), Progress(1, 10, 0), 0.0)
    schedule.record_durable(5, given.get("last_bytes", 1))
    schedule.record_growth(given.get("slots", 0), given.get("log_bytes", 0))
    schedule.add_age(given.get("age_s", 1))
    schedule.want(given.get("wanted", 0))
    schedule.is_missing = "missing" in given
    return schedule.is_due(one)


@pytest.mark.parametrize(
    ("given", "name", "least"),
    [
        ({}, "log_bytes", MB),
        ({}, "slots", 16384),
        ({}, "age_s", 8),
        ({"log_bytes": MB}, "applied", 6),
        # Bulk data cause one snapshot a second, unless they would fill the log.
        ({"log_bytes": 9 * MB}, "age_s", 1),
        ({"age_s": 0}, "log_bytes", 20 * MB),
        # A large snapshot is worth its cost only later. But a full log takes no more slots, so it would stay full.
        ({"last_bytes": 5 * MB, "log_bytes": MB}, "slots", 4 * 16384),
        ({"last_bytes": 100 * MB, "slots": 16384}, "log_bytes", 20 * MB),
        # The disk alone must be enough for a restart.
        ({}, "epoch_from", 6),
        ({}, "log_from", 6),
        ({}, "wanted", 6),
        ({"missing": True}, "applied", 5),
        ({"ends": True, "log_bytes": MB}, "wanted", 6),
        # A leader leaves them to two followers, except for a few for its own disk.
        ({"log_bytes": 9 * MB}, "absent", 1),
        ({"absent": 0, "storage": True}, "log_bytes", 4 * MB),
        ({"absent": 0, "storage": True}, "wanted", 6),
    ],
)
def test_a_snapshot_is_due_from_a_threshold_on(given: dict[str, int], name: str, least: int) -> None:
    assert [is_due(**given, **{name: each}) for each in (least - 1, least)] == [False, True]


def test_slots_logged_during_a_snapshot_count_for_the_next() -> None:
    """Otherwise a log that fills up meanwhile would stay full."""
    config = Config(snapshot_log_bytes=1000, max_log_bytes=8000)
    schedule = SnapshotSchedule(config)
    one = follower(applied_slot=20)
    for slot in range(20):
        one.learner.learn(slot, bytes(400), is_final=True)
    one.learner.take_ready()
    schedule.record_growth(20, 8000)
    assert schedule.begin_write(2, one.learner)
    schedule.finish_write(2, 100_000)
    assert schedule.is_due(one)


def test_the_snapshots_of_a_slowly_changing_state_take_less_than_100_mb_a_day() -> None:
    schedule, count = SnapshotSchedule(Config(storage="/data")), 0
    one = follower()
    for second in range(1, 86400):
        one.progress.applied_slot = 2 * second
        schedule.record_growth(2, 200)
        schedule.add_age(1.0)
        if schedule.is_due(one) and schedule.begin_write(2 * second, EMPTY):
            schedule.finish_write(2 * second, 2_000_000)
            count += 1
    assert 25 < count < 50


def test_snapshots_are_written_one_at_a_time_and_only_for_newer_slots() -> None:
    schedule = SnapshotSchedule(SCHEDULED)
    schedule.record_growth(1, 1000)
    assert schedule.begin_write(10, EMPTY)
    assert not schedule.begin_write(11, EMPTY)
    assert not schedule.is_due(follower(applied_slot=20))
    assert schedule.durable_slot == 0, "what is being written may be lost"
    schedule.finish_write(10, 300)
    assert schedule.durable_slot == 10
    assert not schedule.begin_write(10, EMPTY)
    assert not schedule.is_due(follower(applied_slot=20)), "the log has not grown since"
    for _ in range(2):
        schedule.is_missing = True
        assert schedule.begin_write(10, EMPTY)
        schedule.abandon_write()
    assert not schedule.is_due(follower())
