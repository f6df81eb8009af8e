"""When a follower checks that its state can still be pickled."""

from __future__ import annotations

import pytest

from concoord_ray.config import Config
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.roles.replication import dry_run_snapshots
from concoord_ray.roles.replication.dry_run_snapshots import DryRunSchedule
from concoord_ray.roles.replication.snapshot_transfer import Snapshot
from concoord_ray.roles.replication.state_replacement import StateReplacement
from tests.roles.replication.test_snapshot_schedule import follower

CONFIG = Config()


def next_trial_s(trials: DryRunSchedule) -> float:
    return next(step / 2 for step in range(100) if trials.is_due(follower(), step / 2))


@pytest.mark.parametrize(("size_bytes", "pause_s"), [(1, 1.0), (1 << 20, 2.0), (4 << 20, 8.0)])
def test_a_larger_state_is_tried_more_rarely(size_bytes: int, pause_s: float) -> None:
    trials = DryRunSchedule()
    trials.succeeded(Snapshot(5, ChunkedBytes([bytes(size_bytes)])), 0.0)
    assert next_trial_s(trials) == pause_s


@pytest.mark.parametrize("has_failed", [False, True])
def test_a_fault_record_ends_the_pause_after_a_trial_only_if_that_has_failed(has_failed: bool) -> None:
    state = StateReplacement(follower(), CONFIG)
    state.publish_snapshot(Snapshot(5, ChunkedBytes([b"state"])), 0.0)
    if has_failed:
        state.snapshot_failed("a generator", (), 0.0)
    assert next_trial_s(state.dry_runs) == (dry_run_snapshots.SNAPSHOT_RETRY_S if has_failed else 1.0)
    state.on_fault_records((), 10, is_late=False, now_s=0.0)
    assert next_trial_s(state.dry_runs) == (0.0 if has_failed else 1.0)
