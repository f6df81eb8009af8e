"""When a replica takes another's snapshot in place of its own state, and when it gives its own away."""

from __future__ import annotations

from typing import Any

import pytest

from concoord_ray.config import Config
from concoord_ray.paxos.messages import Behind, SnapshotChunk, SnapshotComing, SnapshotPull
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.snapshots import SnapshotHeader, encode_header
from concoord_ray.protocol.user_code_faults import FaultRecord
from concoord_ray.roles.replication.snapshot_transfer import Snapshot, make_refusal
from concoord_ray.roles.replication.state_replacement import StateReplacement
from tests.paxos.pieces import NOOP, ballot, replica, sent
from tests.roles.replication.test_snapshot_schedule import MB, follower

CONFIG = Config()
ONE = replica(1)
OTHER = replica(2)


# Skipping ahead.


@pytest.mark.parametrize("gaps", [(), ("an object that cannot be pickled",)])
@pytest.mark.parametrize(("speed", "state_mb", "asks"), [(0.1, 0, True), (0.1, 100, False), (0, 0, False)])
def test_a_follower_that_lags_skips_to_a_snapshot_if_that_is_quicker_and_lacks_nothing(
    speed: float, state_mb: int, asks: bool, gaps: tuple[str, ...]
) -> None:
    one = follower(0)
    one.set_members((), (ONE,))
    state = StateReplacement(one, CONFIG)
    state.publish_snapshot(Snapshot(0, ChunkedBytes([bytes(MB)] * state_mb)), 0.0)
    for slot in range(100):
        one.learner.learn(slot, NOOP, is_final=True)
        one.progress.applied_slot = int(speed * slot)
        state.lag.record_heartbeat(slot, slot * CONFIG.heartbeat_interval_s)
    state.tick(10.0)
    assert sent(one.outputs) == [(ONE, SnapshotPull(state.lag.skip_above or 0, -1, 0))] * asks
    state.restore_if_useful(encode_header(SnapshotHeader("here", 97, gaps=gaps)), 10.0)
    skips = asks and not gaps
    assert (state.to_restore is not None) == skips
    assert [each.slot for each in one.outputs.decisions] == [97, 98, 99] * skips
    assert (one.learner.first_slot, state.lag.skip_above) == (97 * skips, None)


# Repairs.


class Following:
    """A follower of replica 1 that has executed 20 slots."""

    def __init__(self) -> None:
        self.replica = one = follower(20)
        self.state = StateReplacement(one, CONFIG)
        one.set_members((), (ONE, OTHER))
        one.election.follow(ONE, ballot(1, 1), 0.0)
        for slot in range(20):
            one.learner.learn(slot, NOOP, is_final=True)

    def tick(self, now_s: float) -> list[Any]:
        self.state.tick(now_s)
        return sent(self.replica.outputs)

    def suffer(self, troubles: str) -> None:
        if "slow" in troubles:
            self.state.lag._skip_above = 99
        if "behind" in troubles:
            self.replica.receive(ONE, Behind(1, 20), 0.0)
        if "contradicts" in troubles:
            self.state.on_fault_records([FaultRecord((), "", "", source=ONE)], 15, is_late=False, now_s=0.0)
        if "stopped" in troubles:
            self.state.fault_records.stopped_at(FaultRecord((1,), "it", "crashed", 14), 0.0)
        self.state.leaders_state_from = 15 if "differs" in troubles else 0


@pytest.mark.parametrize(
    ("troubles", "asked", "above"),
    [
        ("behind, slow, differs", OTHER, 20),
        ("differs", ONE, 14),
        ("contradicts", OTHER, 14),
        ("stopped, slow, differs", OTHER, 14),
    ],
)
def test_a_follower_pulls_a_snapshot_beyond_its_trouble_and_goes_on_from_it(
    troubles: str, asked: Any, above: int
) -> None:
    one, data = Following(), encode_header(SnapshotHeader("here", above + 1))
    one.state.restore_if_useful(encode_header(SnapshotHeader("here", 19)), 0.0)
    assert (one.tick(0.0), one.state.to_restore, one.state.wants_dry_run) == ([], None, True)
    one.suffer(troubles)
    assert one.tick(9.0) == [(asked, SnapshotPull(above, -1, 0))]
    assert one.state.has_work == one.replica.progress.contradicts_log == (troubles == "contradicts")
    one.state.receive(asked, SnapshotChunk(above + 1, 1, 0, len(data), data), 9.0)
    assert one.state.to_restore == ChunkedBytes.of(data)
    assert [each.slot for each in one.replica.outputs.decisions] == list(range(above + 1, 20))
    assert (one.state.wants_dry_run, one.replica.election.is_barred) == (False, False)
    one.replica.election.leader = OTHER
    assert one.tick(99.0) == []


@pytest.mark.parametrize("trouble", ["lags", "stopped"])
def test_a_follower_offers_only_a_state_that_it_will_soon_have_and_says_if_it_cannot_pickle_it(trouble: str) -> None:
    one, fault = Following(), FaultRecord((1,), "__getstate__", "raised")
    one.replica.progress.is_lagging, one.replica.progress.applied_slot = (
        trouble == "lags",
        14 if trouble == "lags" else 0,
    )
    one.suffer(trouble)
    for above in (14, 13):
        one.state.receive(OTHER, SnapshotPull(above, -1, 0), 0.0)
    assert one.state.has_work
    one.state.snapshot_failed("a generator", [fault, fault], 0.0)
    assert one.tick(0.0) == [
        (OTHER, make_refusal(14)),
        (OTHER, SnapshotComing(13)),
        (OTHER, make_refusal(13)),
        (ONE, fault),
    ]


def test_a_replica_that_contradicts_the_log_leads_only_if_nobody_else_does_and_then_its_state_counts() -> None:
    one = follower()
    state, patience_s = StateReplacement(one, CONFIG), 3 * CONFIG.election_timeout_s
    state.on_fault_records((), 10, is_late=True, now_s=0.0)
    barred = []
    for now_s in (0.99 * patience_s, patience_s):
        state.tick(now_s)
        barred.append(one.election.is_barred)
    assert barred == [True, False]
    one.election.leader = ONE
    state.tick(patience_s)
    assert one.election.is_barred
    one.leader.is_leading = True
    state.tick(patience_s)
    assert not state.contradicts_log
    assert [each.source for each in state.fault_records.take_due(patience_s)] == [one.me]
