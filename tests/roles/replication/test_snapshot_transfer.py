"""Snapshots between replicas: their transfer in chunks over a lossy network."""

from __future__ import annotations

import random

import pytest

from concoord_ray.config import Config
from concoord_ray.paxos.messages import SnapshotChunk, SnapshotComing, SnapshotPull
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.roles.replication import snapshot_transfer
from concoord_ray.roles.replication.snapshot_transfer import RETAIN_S, Snapshot, SnapshotSink, SnapshotSource
from tests.paxos.pieces import replica

CONFIG = Config()
ME, ONE, OTHER = replica(0), replica(1), replica(2)
WHOLE = Snapshot(50, ChunkedBytes([bytes(range(40)), bytes(range(40, 95))]))


@pytest.fixture(autouse=True)
def many_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot_transfer, "_CHUNK_BYTES", 10)


def source(snapshot: Snapshot = WHOLE) -> SnapshotSource:
    made = SnapshotSource()
    made.answer(ME, SnapshotPull(0, -1, 0), 0, snapshot.slot, 0.0)
    made.publish(snapshot, 0.0)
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
    assert one.publish(WHOLE, 1.0) == [(ME, SnapshotChunk(50, 1, 0, 95, bytes(range(10))))]
    wanted.append(one.is_wanted)
    assert wanted == [True, False]
    assert one.answer(OTHER, SnapshotPull(3, 1, 90), 0, 60, 2.0) == SnapshotChunk(50, 1, 90, 95, bytes(range(90, 95)))
    one.tick(2.0 + RETAIN_S + 0.1)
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
    one.publish(later, 0.1)
    assert one.answer(ME, pull, 0, 60, 0.1) == SnapshotComing(0)
    ((_, chunk),) = one.publish(later, 0.2)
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
        sink.extend_timeout(ONE, float(step))
    assert asked == {ONE}
    for step in range(30, 120):  # But not forever.
        asked |= {to for to, _ in sink.tick(0, (ONE, OTHER), float(step))}
        sink.extend_timeout(ONE, float(step))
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
