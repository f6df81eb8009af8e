"""A leader's picture of how far the other replicas have come."""

from __future__ import annotations

from concoord_ray.paxos.messages import Progress
from concoord_ray.paxos.progress import ProgressTracker
from tests.paxos.pieces import CONFIG, replica, view

HEARTBEATS_PER_ELECTION = round(CONFIG.election_timeout_s / CONFIG.heartbeat_interval_s)


def test_a_replica_that_gets_no_heartbeats_is_allowed_more_silence() -> None:
    progress = ProgressTracker(0, CONFIG)
    progress.set_peers((replica(1),))
    progress.record_report(replica(1), Progress(0, 5, 0), 0.0)
    for _ in range(HEARTBEATS_PER_ELECTION + 1):
        progress.count_heartbeat(view())
    assert (progress.is_away(1), progress.is_away(2)) == (True, False)
    assert progress.report_of(1) is None


def test_only_replicas_of_the_view_with_a_good_state_count_as_beyond_a_slot() -> None:
    progress = ProgressTracker(0, CONFIG)
    progress.record_report(replica(1), Progress(0, 8, 0), 0.0)
    progress.record_report(replica(2), Progress(0, 9, 0, contradicts_log=True), 0.0)
    progress.record_report(replica(102), Progress(0, 9, 0), 0.0)
    assert [list(progress.replicas_beyond(slot, view())) for slot in (7, 8)] == [[replica(1)], []]


def test_a_replica_that_waits_at_a_fault_reports_no_later_slot() -> None:
    progress = ProgressTracker(0, CONFIG)
    progress.applied_slot = 9
    progress.stopped_slot = 4
    assert progress.make_report(0).applied_slot == 4
