"""A leader's writes to the archive, and their times. The bucket takes every manifest; tests/sim has one that fails."""

from __future__ import annotations

import itertools

import pytest
from msgspec.structs import replace

from concoord_ray.objects import AtomicLong, Counter
from concoord_ray.protocol.applied import Applied
from concoord_ray.storage.archive.manifest import NO_STATE, Manifest, ManifestKind, RunInfo
from concoord_ray.storage.archive.timeline import Timeline
from concoord_ray.storage.archive.upload_policy import ChainWriter
from tests.executor.state_machine.log import SECOND_NS
from tests.support.cluster import Cluster

RUN = RunInfo("run", "here", 0, "disks", 1, "3")


class Writing:
    """The writer of a leader that has executed a few slots, after a claim of the chain up to ``next_slot``."""

    def __init__(self, next_slot: int = 0) -> None:
        self.cluster = Cluster()
        self.client = self.cluster.client()
        self.counter = self.client.create(Counter)
        self.replica = self.cluster.leader.core.replica
        self.writer = ChainWriter(RUN, self.cluster.config)
        self.writer.record_end(Manifest(1, ManifestKind.CLAIM, RUN, 0, 0, next_slot), is_intact=True, was_writing=False)

    def upload(self, *, has_failed: bool = False, size_bytes: int = 100) -> bool:
        """Take and upload a snapshot if one is due. Return whether one was."""
        now_s = self.cluster.now_s
        self.writer.begin_snapshot(self.replica, now_s)
        is_due = (
            self.writer.next_snapshot.begin_upload(
                self.replica.progress.applied_slot, size_bytes, round(now_s * SECOND_NS)
            )
            is not None
        )
        if is_due:
            self.writer.record_upload(now_s, has_failed=has_failed)
        return is_due

    def manifest(self, ahead_ns: int = 0) -> Manifest:
        now_ns = round(self.cluster.now_s * SECOND_NS)
        manifest, self.log = self.writer.next_manifest(self.replica, (), self.cluster.now_s, now_ns + ahead_ns, now_ns)
        self.writer.record_end(manifest, is_intact=True, was_writing=True)
        return manifest


@pytest.mark.parametrize(("is_ending", "waits_s"), [(False, [3, 3, 3, 6, 12, 24, 60, 60]), (True, [3] * 8)])
def test_failed_uploads_are_repeated_ever_more_rarely_unless_the_run_is_ending(
    is_ending: bool, waits_s: list[int]
) -> None:
    writing = Writing()
    writing.replica.is_ending = is_ending
    writing.replica.view = replace(writing.replica.view, is_last=is_ending)
    attempts = []
    for second in range(200, 400):
        writing.cluster.now_s = second
        if writing.upload(has_failed=True):
            attempts.append(second)
    assert [later - earlier for earlier, later in itertools.pairwise(attempts)][:8] == waits_s


def test_an_idle_chain_gets_a_snapshot_after_every_512_manifests() -> None:
    writing, seconds = Writing(), []
    for writing.cluster.now_s in range(100, 1200):
        writing.manifest()
        seconds += [writing.cluster.now_s] * writing.upload()
    assert seconds == [100, 612, 1124]


def test_the_manifest_after_a_failure_is_small_and_the_next_has_the_rest(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("concoord_ray.storage.archive.upload_policy._RETRY_BYTES", 1)
    writing = Writing()
    writing.writer.record_failure(0.0)
    written = [(writing.manifest().next_slot, writing.log and writing.log.first_slot) for _ in range(3)]
    assert written == [(1, 0), (2, 1), (2, None)]


def test_a_chain_that_begins_with_a_snapshot_has_the_time_of_that_snapshot() -> None:
    writing = Writing(NO_STATE)
    taken_ns = round(writing.cluster.now_s * SECOND_NS)
    assert writing.upload()
    writing.cluster.now_s += 60
    manifest = writing.manifest()
    assert (manifest.follows_gap, manifest.next_slot) == (True, writing.replica.progress.applied_slot)
    assert [Timeline(manifest.stretches).spans_containing(each) for each in (taken_ns - 1, taken_ns)] == [[], [0]]


def test_a_clock_that_jumps_ahead_while_a_leader_writes_is_not_taken_for_a_stop() -> None:
    writing = Writing()
    writing.manifest()
    assert writing.manifest(ahead_ns=100 * SECOND_NS).stretches[-1].jump_ns == 100 * SECOND_NS
    writing.writer.may_have_stopped, writing.writer.has_written = True, False  # As for the next leader.
    assert [each.jump_ns for each in writing.manifest(ahead_ns=200 * SECOND_NS).stretches] == [100 * SECOND_NS, 0]
    assert len(writing.manifest().following(ManifestKind.LOG, RUN, 0).stretches) == 1


@pytest.mark.parametrize("is_named", [False, True], ids=["the snapshot is new", "the last manifest names it"])
def test_a_run_is_released_by_the_first_manifest_that_has_its_final_state_in_a_snapshot(is_named: bool) -> None:
    writing = Writing()
    assert writing.upload()
    if is_named:
        assert writing.manifest().kind is ManifestKind.LOG
    replica = writing.replica
    replica.view = replace(replica.view, is_last=True, first_slot=replica.progress.applied_slot)
    assert (writing.manifest().kind, writing.writer.is_released) == (ManifestKind.RELEASE, True)


@pytest.mark.parametrize("is_wanted", [False, True])
def test_a_manifest_waits_for_its_turn_unless_somebody_waits_for_its_snapshot(is_wanted: bool) -> None:
    writing = Writing()
    writing.manifest()
    writing.writer.wanted_slot = int(is_wanted)
    assert writing.upload()
    due = [writing.writer.is_manifest_due(writing.replica, writing.cluster.now_s + later_s) for later_s in (0, 1.5)]
    assert due == [is_wanted, True]


@pytest.mark.parametrize(("size_bytes", "due_s"), [(100, 10), (16 << 20, 1024)])
def test_a_slot_with_code_makes_one_snapshot_due_the_sooner_the_smaller_the_state(size_bytes: int, due_s: int) -> None:
    writing = Writing()
    started_s = writing.cluster.now_s
    assert writing.upload(size_bytes=size_bytes)
    writing.manifest()
    writing.client.call(writing.client.create(AtomicLong), "alter_and_get", lambda value: value + 1)
    writing.manifest()
    seconds = []
    for second in range(2, 3000, 2):
        writing.cluster.now_s = started_s + second + 0.001
        if writing.upload(size_bytes=size_bytes):
            seconds.append(second)
            writing.manifest()
    assert seconds == [due_s]


@pytest.mark.parametrize("by_check", [False, True])
def test_a_flush_ends_with_a_check_and_a_missing_manifest_is_made_good_by_a_snapshot(by_check: bool) -> None:
    writing = Writing()
    writer, now_s, last = writing.writer, writing.cluster.now_s, writing.manifest()
    writer.flushed_slot = last.next_slot
    for missing, pause_s, checked_slot in ((None, 1, NO_STATE), ([], 30, last.next_slot)):
        writer.record_check(last, missing, 0.0)
        assert [writer.is_check_due(each) for each in (pause_s - 0.1, pause_s)] == [False, True]
        assert writer.checked_slot == checked_slot
    assert (writer.is_behind(writing.replica), writer.progress_at_s) == (False, now_s)
    writer.record_check(last, [1], 0.0) if by_check else writer.record_end(last, is_intact=False, was_writing=True)
    assert (writer.is_behind(writing.replica), writer.is_check_due(now_s)) == (True, False)
    assert writing.upload()
    assert (writing.manifest().follows_gap, writer.next_slot) == (False, last.next_slot)


@pytest.mark.parametrize(("ensemble", "disks"), [("here", "others"), ("here", "disks"), ("recovered", "others")])
@pytest.mark.parametrize("has_stopped", [False, True])
def test_another_owner_ends_all_writes_and_may_show_a_release(ensemble: str, disks: str, has_stopped: bool) -> None:
    writing = Writing()
    writer = writing.writer
    claim = Manifest(2, ManifestKind.CLAIM, RunInfo("next", ensemble, 1, disks, 1, "3"), 0, 0, 0)
    writer.has_stopped = has_stopped
    writer.record_end(claim, is_intact=True, was_writing=True)
    writer.follow(0)
    assert (writer.successor, writer.next_slot, writer.progress_at_s) == (claim, NO_STATE, None)
    assert not any((writer.has_written, writer.is_manifest_due(writing.replica, 1000.0), writing.upload()))
    assert writer.is_released == (has_stopped and (ensemble, disks) == ("here", "others"))


def test_the_archive_stays_behind_while_the_slots_that_it_lacks_are_executed_again() -> None:
    writing = Writing()
    last = writing.manifest()
    for next_slot in (last.next_slot + 5, last.next_slot):
        writing.cluster.leader.core.executed(Applied(next_slot=next_slot), writing.cluster.now_s)
        assert writing.writer.is_behind(writing.replica)


@pytest.mark.parametrize(("later_s", "wall_later_s", "is_trusted"), [(14, 14, True), (16, 0, False), (0, 16, False)])
def test_a_put_is_trusted_only_if_retention_cannot_have_freed_its_number(
    later_s: float, wall_later_s: int, is_trusted: bool
) -> None:
    writing = Writing()
    wall_ns = writing.manifest().wall_ns + wall_later_s * SECOND_NS
    assert writing.writer.trusts_put(writing.cluster.now_s + later_s, wall_ns) is is_trusted
