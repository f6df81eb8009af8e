"""Snapshots between replicas: their transfer in chunks over a lossy network, and the schedule of those on disk."""

from __future__ import annotations

import random
from typing import Any

import pytest
from msgspec.structs import replace

from concoord_ray.config import Config
from concoord_ray.paxos.log import Learner
from concoord_ray.paxos.messages import Behind, Progress, SnapshotChunk, SnapshotComing, SnapshotPull
from concoord_ray.paxos.replica import Replica
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.commands import FaultRecord
from concoord_ray.protocol.snapshots import SnapshotHeader, encode_header
from concoord_ray.replication import snapshot_transfer, trial_snapshots
from concoord_ray.replication.snapshot_schedule import SnapshotSchedule
from concoord_ray.replication.snapshot_transfer import KEEP_S, Snapshot, SnapshotSink, SnapshotSource, make_refusal
from concoord_ray.replication.state_replacement import StateReplacement
from concoord_ray.replication.trial_snapshots import Trials
from tests.paxos.pieces import NOOP, ballot, replica, sent, view

CONFIG = Config()
ME, ONE, OTHER = replica(0), replica(1), replica(2)
WHOLE = Snapshot(50, ChunkedBytes([bytes(range(40)), bytes(range(40, 95))]))


@pytest.fixture(autouse=True)
def many_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot_transfer, "_CHUNK_BYTES", 10)


def source(snapshot: Snapshot = WHOLE) -> SnapshotSource:
    made = SnapshotSource()
    made.answer(ME, SnapshotPull(0, -1, 0), 0, snapshot.slot, 0.0)
    made.offer(snapshot, 0.0)
    return made


def transferred(sink: SnapshotSink, sources: dict[int, SnapshotSource], loss: float, seed: int = 0) -> Snapshot:
    """Pull a whole snapshot over a network that loses messages."""
    rng = random.Random(seed)
    now_s = 0.0
    for _ in range(20_000):
        now_s += 0.05
        asking = sink.tick(0, tuple(replica(index) for index in sources), now_s)
        while asking:
            (to, pull), *asking = asking
            answer = sources[to.index].answer(ME, pull, 0, 50, now_s) if rng.random() >= loss else None
            if isinstance(answer, SnapshotChunk) and rng.random() >= loss:
                whole, asking = sink.receive(to, answer, 0, now_s)
                if whole is not None:
                    return whole
    raise AssertionError("it never becomes whole")


@pytest.mark.parametrize("loss", [0.0, 0.3, 0.5])
def test_a_snapshot_arrives_whole_even_if_the_first_source_never_sends_one(loss: float) -> None:
    assert transferred(SnapshotSink(CONFIG), {1: SnapshotSource(), 2: source()}, loss) == WHOLE


def test_a_snapshot_is_taken_on_request_and_dropped_without_requests() -> None:
    one = SnapshotSource()
    assert one.answer(ME, SnapshotPull(3, -1, 0), 0, 50, 0.0) == SnapshotComing(3)
    wanted = [one.is_wanted]
    assert one.offer(WHOLE, 1.0) == [(ME, SnapshotChunk(50, 1, 0, 95, bytes(range(10))))]
    wanted.append(one.is_wanted)
    assert wanted == [True, False]
    assert one.answer(OTHER, SnapshotPull(3, 1, 90), 0, 60, 2.0) == SnapshotChunk(50, 1, 90, 95, bytes(range(90, 95)))
    one.tick(2.0 + KEEP_S + 0.1)
    assert one.answer(OTHER, SnapshotPull(3, 1, 90), 0, 60, 20.0) == SnapshotComing(3)
    assert one.is_wanted


@pytest.mark.parametrize(("above", "first_slot", "is_sent"), [(49, 50, True), (50, 0, False), (3, 51, False)])
def test_a_held_snapshot_must_help_and_reach_the_log(above: int, first_slot: int, is_sent: bool) -> None:
    assert isinstance(source().answer(ME, SnapshotPull(above, -1, 0), first_slot, 80, 1.0), SnapshotChunk) == is_sent


def test_another_source_is_asked_if_the_first_has_no_newer_state() -> None:
    """A retired replica may be the only one that still has its state."""
    sink = SnapshotSink(CONFIG)
    ((to, pull),) = sink.tick(7, (ONE, OTHER), 0.0)
    assert to == ONE
    answer = SnapshotSource().answer(ME, pull, 0, 7, 0.0)
    assert isinstance(answer, SnapshotChunk)
    assert sink.receive(ONE, answer, 7, 0.0) == (None, [])
    ((to, _),) = sink.tick(7, (ONE, OTHER), 0.02)
    assert to == OTHER


def begun(sink: SnapshotSink, one: SnapshotSource) -> SnapshotPull:
    """Receive the first chunk, and return the request for the next."""
    ((to, pull),) = sink.tick(0, (ONE,), 0.0)
    first = one.answer(ME, pull, 0, 50, 0.0)
    assert isinstance(first, SnapshotChunk)
    _, ((_, following),) = sink.receive(to, first, 0, 0.0)
    return following


@pytest.mark.parametrize("slot", [50, 60])
def test_the_transfer_restarts_if_the_source_has_taken_another_snapshot(slot: int) -> None:
    """Even one of the same slot: chunks of two snapshots are never mixed."""
    sink, one = SnapshotSink(CONFIG), source()
    pull = begun(sink, one)
    assert (pull.number, pull.offset) == (1, 10)
    later = Snapshot(slot, ChunkedBytes([b"another" * 9]))
    one.offer(later, 0.1)
    assert one.answer(ME, pull, 0, 60, 0.1) == SnapshotComing(0)
    ((_, chunk),) = one.offer(later, 0.2)
    whole, asking = sink.receive(ONE, chunk, 0, 0.2)
    assert whole is None
    assert [pull.offset for _, pull in asking] == [0]
    assert transferred(sink, {1: one}, 0.0) == later


def asked_at(sink: SnapshotSink, until_s: float) -> list[float]:
    """Return the times at which the sink asks if nothing arrives."""
    times = [step / 100 for step in range(1, int(until_s * 100))]
    return [now_s for now_s in times if sink.tick(0, (ONE,), now_s)]


def test_chunks_are_not_requested_again_too_soon_over_a_slow_network() -> None:
    """Otherwise copies fill a connection on which a chunk takes longer than the pause between requests."""
    sink, one = SnapshotSink(CONFIG), source()
    pull = begun(sink, one)
    chunk = one.answer(ME, pull, 0, 50, 0.0)
    assert isinstance(chunk, SnapshotChunk)
    assert len(asked_at(sink, 1.0)) <= 2
    sink.receive(ONE, chunk, 0, 1.0)  # It took a second.
    sink.tick(0, (ONE,), 1.0)
    again = [1 + step / 100 for step in range(1, 500) if sink.tick(0, (ONE,), 1 + step / 100)]
    assert again[0] >= 4.9


def test_a_source_that_is_taking_a_snapshot_is_given_time() -> None:
    """This may take longer than the timeout for silent sources, and the next source would have to take one too."""
    sink = SnapshotSink(CONFIG)
    sink.tick(0, (ONE, OTHER), 0.0)
    asked = set()
    for step in range(1, 30):
        asked |= {to for to, _ in sink.tick(0, (ONE, OTHER), float(step))}
        sink.wait(ONE, float(step))
    assert asked == {ONE}
    for step in range(30, 120):  # But not forever.
        asked |= {to for to, _ in sink.tick(0, (ONE, OTHER), float(step))}
        sink.wait(ONE, float(step))
    assert asked == {ONE, OTHER}


def test_chunks_of_another_source_or_offset_or_beyond_the_announced_size_are_ignored() -> None:
    sink = SnapshotSink(CONFIG)
    sink.tick(0, (ONE,), 0.0)
    assert sink.receive(OTHER, SnapshotChunk(50, 1, 0, 95, bytes(10)), 0, 0.0) == (None, [])
    assert sink.receive(ONE, SnapshotChunk(50, 1, 20, 95, bytes(10)), 0, 0.0) == (None, [])
    assert sink.receive(ONE, SnapshotChunk(50, 1, 0, 15, bytes(10)), 0, 0.0)[1]
    assert sink.receive(ONE, SnapshotChunk(50, 1, 10, 15, bytes(10)), 0, 0.0) == (None, [])
    assert sink.receive(ONE, SnapshotChunk(50, 1, 10, 15, b""), 0, 0.0) == (None, [])
    whole, _ = sink.receive(ONE, SnapshotChunk(50, 1, 10, 15, bytes(5)), 0, 0.0)
    assert whole == Snapshot(50, ChunkedBytes([bytes(15)]))


# The schedule of a replica's snapshots to its disk.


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
    schedule.add_age(given.get("age_s", 0))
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


# Trial snapshots.


def next_trial_s(trials: Trials) -> float:
    return next(step / 2 for step in range(100) if trials.is_due(follower(), step / 2))


@pytest.mark.parametrize(("size_bytes", "pause_s"), [(1, 1.0), (1 << 20, 2.0), (4 << 20, 8.0)])
def test_a_larger_state_is_tried_more_rarely(size_bytes: int, pause_s: float) -> None:
    trials = Trials()
    trials.succeeded(Snapshot(5, ChunkedBytes([bytes(size_bytes)])), 0.0)
    assert next_trial_s(trials) == pause_s


@pytest.mark.parametrize("has_failed", [False, True])
def test_a_fault_record_ends_the_pause_after_a_trial_only_if_that_has_failed(has_failed: bool) -> None:
    state = StateReplacement(follower(), CONFIG)
    state.offer_snapshot(Snapshot(5, WHOLE.data), 0.0)
    if has_failed:
        state.snapshot_failed("a generator", (), 0.0)
    assert next_trial_s(state.trials) == (trial_snapshots.SNAPSHOT_RETRY_S if has_failed else 1.0)
    state.obey((), 10, is_late=False, now_s=0.0)
    assert next_trial_s(state.trials) == (0.0 if has_failed else 1.0)


# Skipping ahead.


@pytest.mark.parametrize("gaps", [(), ("an object that cannot be pickled",)])
@pytest.mark.parametrize(("speed", "state_mb", "asks"), [(0.1, 0, True), (0.1, 100, False), (0, 0, False)])
def test_a_follower_that_lags_skips_to_a_snapshot_if_that_is_quicker_and_lacks_nothing(
    speed: float, state_mb: int, asks: bool, gaps: tuple[str, ...]
) -> None:
    one = follower(0)
    one.set_members((), (ONE,))
    state = StateReplacement(one, CONFIG)
    state.offer_snapshot(Snapshot(0, ChunkedBytes([bytes(MB)] * state_mb)), 0.0)
    for slot in range(100):
        one.learner.learn(slot, NOOP, is_final=True)
        one.progress.applied_slot = int(speed * slot)
        state.lag.record_heartbeat(slot, slot * CONFIG.heartbeat_interval_s)
    state.tick(10.0)
    assert sent(one.outputs) == [(ONE, SnapshotPull(state.lag.skip_above or 0, -1, 0))] * asks
    state.go_on_from(encode_header(SnapshotHeader("here", 97, gaps=gaps)), 10.0)
    skips = asks and not gaps
    assert (state.install is not None) == skips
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
        if "out of step" in troubles:
            self.state.obey([FaultRecord((), "", "", source=ONE)], 15, is_late=False, now_s=0.0)
        if "stopped" in troubles:
            self.state.fault_records.stopped_at(FaultRecord((1,), "it", "crashed", 14), 0.0)
        self.state.differs_at = 15 if "differs" in troubles else 0


@pytest.mark.parametrize(
    ("troubles", "asked", "above"),
    [
        ("behind, slow, differs", OTHER, 20),
        ("differs", ONE, 14),
        ("out of step", OTHER, 14),
        ("stopped, slow, differs", OTHER, 14),
    ],
)
def test_a_follower_pulls_a_snapshot_beyond_its_trouble_and_goes_on_from_it(
    troubles: str, asked: Any, above: int
) -> None:
    one, data = Following(), encode_header(SnapshotHeader("here", above + 1))
    one.state.go_on_from(encode_header(SnapshotHeader("here", 19)), 0.0)
    assert (one.tick(0.0), one.state.install, one.state.wants_trial) == ([], None, True)
    one.suffer(troubles)
    assert one.tick(9.0) == [(asked, SnapshotPull(above, -1, 0))]
    assert one.state.has_work == one.replica.progress.is_wrong == (troubles == "out of step")
    one.state.receive(asked, SnapshotChunk(above + 1, 1, 0, len(data), data), 9.0)
    assert one.state.install == ChunkedBytes.of(data)
    assert [each.slot for each in one.replica.outputs.decisions] == list(range(above + 1, 20))
    assert (one.state.wants_trial, one.replica.election.is_barred) == (False, False)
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


def test_a_replica_that_is_out_of_step_leads_only_if_nobody_else_does_and_then_its_state_counts() -> None:
    one = follower()
    state, patience_s = StateReplacement(one, CONFIG), 3 * CONFIG.election_timeout_s
    state.obey((), 10, is_late=True, now_s=0.0)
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
    assert not state.is_wrong
    assert [each.source for each in state.fault_records.take_due(patience_s)] == [one.me]
