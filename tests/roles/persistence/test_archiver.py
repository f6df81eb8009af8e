"""The shipped roles with an asynchronous archive. The simulator has the faults; these tests have the real files."""

from __future__ import annotations

import asyncio
import logging
import queue
import re
import shutil
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from operator import attrgetter
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from concoord_ray import Counter, Map
from concoord_ray.api.ensembles.status_warnings import clock_notices
from concoord_ray.api.saved_state.restore_sources import read_source
from concoord_ray.errors import ArchiveUnavailable, ConcoordError, ConfigurationError
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.on_ray.cluster.archive_requests import best_report
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.on_ray.handover import driver_exit
from concoord_ray.on_ray.handover.claiming import members_answer
from concoord_ray.on_ray.handover.flush import await_archive
from concoord_ray.on_ray.handover.observer import Observation, Observer
from concoord_ray.paxos.messages import Member, Role
from concoord_ray.protocol.saved_state import SavedState
from concoord_ray.roles import registry
from concoord_ray.roles.messaging.member_directory import ArchiveReport
from concoord_ray.roles.persistence import archiver
from concoord_ray.storage.archive import upload_policy
from concoord_ray.storage.archive.bucket import Bucket
from concoord_ray.storage.archive.chain import Chain, key_of
from concoord_ray.storage.archive.listing import list_archives
from concoord_ray.storage.archive.manifest import Manifest, ManifestKind, RunInfo
from concoord_ray.storage.archive.ownership import DesiredState, Reason
from concoord_ray.storage.archive.point_in_time import state_at
from tests.executor.state_machine.log import calling
from tests.integration.waiting import until
from tests.support.certificates import use
from tests.support.members import PATIENCE_S, Members, members


class Archived:
    """An ensemble with one counter, and its archive."""

    def __init__(self, ensemble: Members, directory: Path) -> None:
        self.ensemble, self.directory = ensemble, directory
        self.chain = Chain(ensemble.config.archive, ensemble.name)
        self.counter = ensemble.create(Counter).object_id

    def add(self, count: int) -> None:
        for _ in range(count):
            self.ensemble.client.call(calling(self.counter, "increment"))

    def flush(self, timeout_s: float = PATIENCE_S) -> None:
        await_archive(self.ensemble.client, timeout_s)

    def last(self) -> Manifest:
        return self.chain.end().manifest

    def count_in(self, saved: SavedState) -> int:
        machine = StateMachine(saved.ensemble)
        if saved.snapshot:
            machine.restore(saved.snapshot)
        for slot, value in enumerate(saved.values, saved.first_slot):
            machine.apply(slot, value)
        (count,) = (each.getvalue() for _, each in machine.objects.instances(0, 1))
        return int(count)

    def count(self) -> int:
        return self.count_in(self.chain.state(self.last()))

    def take_over(self) -> RunInfo:
        """Claim the archive for another run."""
        other = replace(self.last().owner, run_id="other", ensemble="other", data_name="other")
        until(lambda: self.chain.claim(other, self.last()))
        return other

    def count_saved_by_fenced(self) -> tuple[int, str]:
        """Wait until the fenced run is over. Return the count in the state that it has saved, and where that is."""
        (source,) = re.findall(
            r"Its state is in (\S+?)(?::| on \S+:) give", self.await_report(attrgetter("is_over")).fenced
        )
        return self.count_in(read_source(source, self.ensemble.name, None, lambda *_: None).saved), source

    def await_leader(self) -> Member:
        return until(lambda: [report for report in self.ensemble.directory().members if report.is_leader])[0].member

    def await_report(self, holds: Callable[[ArchiveReport], object]) -> ArchiveReport:
        until_s = time.monotonic() + PATIENCE_S
        while (report := best_report(self.ensemble.directory().members)) is None or not holds(report):
            assert time.monotonic() < until_s, report
            time.sleep(0.01)
        return report


@pytest.fixture
def archived(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Archived]:
    monkeypatch.setattr(upload_policy, "_INTERVAL_S", 0.02)
    monkeypatch.setattr(upload_policy, "_UPLOAD_RETRY_S", 0.02)
    monkeypatch.setattr(archiver, "_FENCED_RETRY_S", 0.02)
    monkeypatch.setattr(registry, "_PUSH_INTERVAL_S", 0.02)
    with members(
        archive=f"file://{tmp_path}", archive_may_lose_calls=True, **getattr(request, "param", {})
    ) as ensemble:
        yield Archived(ensemble, tmp_path)


def refuse(*_: object) -> None:
    raise ArchiveUnavailable("The bucket is down.")


def test_after_a_flush_the_archive_has_every_call_of_its_time_and_no_secret(archived: Archived) -> None:
    archived.add(20)
    between_ns = time.time_ns()
    archived.add(5)
    archived.flush()
    assert archived.count() == 25
    assert archived.count_in(state_at(archived.chain, between_ns)) == 20
    secret = archived.ensemble.boot(Role.CLIENT, 0).secret
    with archived.ensemble.paused():
        assert not any(secret in path.read_bytes() for path in archived.directory.rglob("*") if path.is_file())


@pytest.mark.parametrize("is_flushed", [True, False])
def test_a_driver_does_not_wait_for_a_stopped_cluster_and_warns_of_unflushed_calls(
    archived: Archived, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, is_flushed: bool
) -> None:
    client = archived.ensemble.client
    plan = Plan.of(client.boot)
    connection = Mock(client=client, plan=plan, directory=archived.ensemble.directory())
    monkeypatch.setattr(driver_exit, "connections", lambda: [connection])
    monkeypatch.setattr(driver_exit, "_FLUSH_TIMEOUT_S", PATIENCE_S)
    monkeypatch.setattr(driver_exit, "_is_gcs_gone", lambda _: True)
    archived.add(3)
    assert driver_exit._flush_archives("", logging.CRITICAL)  # Live members need no GCS.
    assert archived.count() == 3
    archived.add(0 if is_flushed else 1)
    for index in range(plan.config.replicas):
        archived.ensemble.stop(Role.REPLICA, index)
    assert driver_exit._flush_archives("", logging.CRITICAL) is is_flushed
    assert ("the last calls may be lost" in caplog.text) is not is_flushed


@pytest.mark.parametrize("days", [8, -8])
def test_a_clock_that_was_wrong_is_reported_and_spoils_only_that_moment(archived: Archived, days: int) -> None:
    right_ns = time.time_ns
    archived.add(40)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(time, "time_ns", lambda: right_ns() + days * 86_400 * 10**9)
        archived.add(1)
        within_ns = right_ns()
        archived.flush()
        until(lambda: "by 691,200.0 s" in "".join(clock_notices(archived.ensemble.directory().members)), PATIENCE_S)
        archived.add(1)
    archived.add(38)
    after_ns = time.time_ns()
    archived.add(20)
    archived.flush()
    assert archived.count_in(state_at(archived.chain, after_ns)) == 80
    with pytest.raises(ConfigurationError, match="is ambiguous"):
        state_at(archived.chain, within_ns)


@pytest.mark.parametrize(
    "archived", [{"max_log_bytes": 1 << 16, "snapshot_log_bytes": 1 << 12, "truncate_slots": 8}], indirect=True
)
def test_calls_go_on_in_an_outage_with_a_bounded_log_and_the_gap_is_named(archived: Archived) -> None:
    archived.flush()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Bucket, "create", refuse)
        archived.add(600)
        within_ns = time.time_ns()
        archived.add(600)  # The log would be full by now.
        assert archived.await_report(lambda report: report.lag_s > 0).error == "The bucket is down."
        with pytest.raises(ArchiveUnavailable, match="still behind"):
            archived.flush(2.0)
    archived.flush()
    assert archived.count() == 1200
    archived.await_report(lambda report: report.lag_s == 0 and not report.error)
    with pytest.raises(ConcoordError, match="has a gap from"):
        state_at(archived.chain, within_ns)


def test_attempts_in_an_outage_carry_little_of_the_log(archived: Archived) -> None:
    sizes: queue.SimpleQueue[int] = queue.SimpleQueue()

    def refuse_and_measure(_bucket: Bucket, _key: str, data: bytes) -> None:
        sizes.put(len(data))
        refuse()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Bucket, "create", refuse)
        items = archived.ensemble.create(Map).object_id
        archived.await_report(lambda report: report.error)
        for _ in range(50):
            archived.ensemble.client.call(calling(items, "put", "key", bytes(20_000)))
        patch.setattr(Bucket, "create", refuse_and_measure)
        assert max(sizes.get(timeout=PATIENCE_S) for _ in range(2)) < 100_000
    archived.flush()


def test_uploads_that_keep_failing_are_tried_less_and_less_often(archived: Archived) -> None:
    archived.await_report(lambda report: report.snapshot_slot > 0)
    tried_at_s: queue.SimpleQueue[float] = queue.SimpleQueue()

    def note_and_refuse(*_: object) -> None:
        tried_at_s.put(time.monotonic())
        refuse()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Chain, "upload", note_and_refuse)
        shutil.rmtree(archived.directory / archived.ensemble.name / "snapshots")
        archived.add(3)
        *_, seventh_s, eighth_s = (tried_at_s.get(timeout=PATIENCE_S) for _ in range(8))
    assert eighth_s - seventh_s >= 20 * upload_policy._UPLOAD_RETRY_S
    archived.flush()
    assert archived.count() == 3


def test_a_late_upload_of_the_same_slot_replaces_no_snapshot(archived: Archived) -> None:
    archived.await_report(lambda report: report.snapshot_slot > 0)
    archived.flush()
    named = archived.last().snapshot
    assert named is not None
    late = replace(named, wall_ns=named.wall_ns - 1)
    archived.chain.upload(late, b"another replica's bytes", archived.ensemble.ensemble)
    assert archived.count() == 0


def delete(archived: Archived, piece: str) -> None:
    """Delete a folder of the archive, or one manifest that a restore needs."""
    with archived.ensemble.paused():
        if piece == "one manifest":
            archived.chain.bucket.delete([key_of(archived.last().first_manifest)])
        else:  # A write that is under way may have a file open.
            (archived.directory / archived.ensemble.name / piece).rename(archived.directory / "deleted")


@pytest.mark.parametrize("piece", ["snapshots", "log", "one manifest", ""])
def test_a_flush_returns_only_when_what_was_deleted_is_written_again(archived: Archived, piece: str) -> None:
    archived.await_report(lambda report: report.snapshot_slot > 0)
    archived.add(3)
    archived.flush()
    archived.flush()
    delete(archived, piece)
    archived.flush()
    assert archived.count() == 3


def test_a_deleted_manifest_is_noticed_without_a_flush(archived: Archived, monkeypatch: pytest.MonkeyPatch) -> None:
    archived.add(3)
    named = archived.await_report(lambda report: report.snapshot_slot > 0).snapshot_slot
    archived.flush()
    archived.flush()
    delete(archived, "one manifest")
    assert list_archives(archived.ensemble.config.archive)[0].faults
    monkeypatch.setattr(upload_policy, "_CHECK_INTERVAL_S", 0.02)
    archived.await_report(lambda report: report.snapshot_slot > named)
    assert archived.count() == 3


@pytest.mark.parametrize("archived", [{"replicas": 2}], indirect=True)
def test_the_next_leader_writes_a_deleted_log_again(archived: Archived) -> None:
    archived.add(3)
    archived.flush()
    archived.flush()
    leader = archived.await_leader()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Bucket, "create", refuse)
        delete(archived, "log")
        archived.ensemble.stop(Role.REPLICA, leader.index)
    archived.flush()
    assert archived.count() == 3


def test_a_flush_fails_if_the_archive_cannot_be_checked(archived: Archived, monkeypatch: pytest.MonkeyPatch) -> None:
    archived.flush()
    monkeypatch.setattr(Chain, "missing", refuse)
    with ThreadPoolExecutor(1) as pool:
        flushing = pool.submit(archived.flush, 0.5)
        assert archived.await_report(lambda report: report.error).error == "The bucket is down."
        assert isinstance(flushing.exception(), ConcoordError)


def test_an_orderly_end_leaves_a_snapshot_with_nothing_to_replay(archived: Archived) -> None:
    archived.add(10)

    async def end() -> None:
        archived.ensemble.roles[Role.REPLICA, 0].end_run()

    archived.ensemble._run(end())
    archived.await_report(lambda report: report.is_released)
    assert archived.last().kind is ManifestKind.RELEASE
    assert (archived.count(), archived.chain.state(archived.last()).values) == (10, ())


@pytest.mark.parametrize("archived", [{"archive_takeover_s": 0.3, "quorum_timeout_s": 3.0}], indirect=True)
def test_a_run_that_finds_another_owner_stops_serving_and_enters_its_last_view(archived: Archived) -> None:
    archived.flush()
    other = archived.take_over()
    assert "Another cluster has taken over" in archived.await_report(lambda report: report.fenced).fenced
    with pytest.raises(ConcoordError):
        archived.add(1)
    until(lambda: (view := archived.ensemble.directory().newest_view()) and view.is_last, PATIENCE_S)
    assert archived.last().owner == other


@pytest.mark.parametrize("may_write", [True, False])
def test_a_fenced_run_saves_the_calls_that_the_archive_lacks(archived: Archived, may_write: bool) -> None:
    archived.add(5)
    archived.await_report(lambda report: report.snapshot_slot > 0)
    archived.flush()
    create, test_thread = Bucket.create, threading.current_thread()

    def create_for_test_only(bucket: Bucket, key: str, data: bytes) -> bool:
        if threading.current_thread() is not test_thread:
            refuse()
        return create(bucket, key, data)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Bucket, "create", create_for_test_only)
        if not may_write:
            patch.setattr(Bucket, "put", refuse)
        archived.add(252)
        archived.take_over()
        count, source = archived.count_saved_by_fenced()
    archived.chain.prune(archived.last(), 0.0)
    assert count == 257
    assert list_archives(archived.ensemble.config.archive)[0].fenced == ((source,) if may_write else ())
    if not may_write:
        Path(source).unlink()


def test_a_run_saves_its_state_if_its_archive_was_deleted_and_begun_anew(archived: Archived) -> None:
    archived.add(5)
    archived.await_report(lambda report: report.snapshot_slot > 0)
    archived.flush()
    other = replace(archived.last().owner, run_id="other", ensemble="other", data_name="other")
    with archived.ensemble.paused():
        (archived.directory / archived.ensemble.name).rename(archived.directory / "deleted")
        assert archived.chain.claim(other, None)
    archived.add(1)
    assert archived.count_saved_by_fenced()[0] == 6


@pytest.mark.parametrize(
    "archived", [{"replicas": 2, "snapshot_log_bytes": 1 << 10, "truncate_slots": 8}], indirect=True
)
def test_a_replica_that_leads_next_goes_on_without_a_gap(archived: Archived) -> None:
    archived.flush()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Bucket, "create", refuse)
        archived.add(200)
        leader = archived.await_leader()
        archived.ensemble.stop(Role.REPLICA, leader.index)
        archived.add(1)
    archived.flush()
    assert archived.count() == 201
    assert not any(archived.chain.read(number + 1).follows_gap for number in range(archived.last().number))


def test_members_answer_only_while_they_run_and_for_their_own_ensemble(archived: Archived) -> None:
    archived.flush()
    last = archived.last()

    async def in_a_loop() -> bool:
        return members_answer(last.members, last.owner.ensemble)

    assert asyncio.run(in_a_loop())
    assert not members_answer(last.members, "other")
    archived.ensemble.stop(Role.REPLICA, 0)
    archived.ensemble.stop(Role.REGISTRY, 0)
    assert not members_answer(last.members, last.owner.ensemble)


def test_a_second_cluster_with_other_tls_settings_is_told_so(
    archived: Archived, monkeypatch: pytest.MonkeyPatch, certificates: Path
) -> None:
    archived.flush()
    use(monkeypatch, certificates)
    look = Observation(Observer(archived.ensemble.name, archived.ensemble.config), None, 0.0)
    assert "none of its members answers here (This process uses TLS" in look.explain(
        Reason.SILENCE, DesiredState.STAND_BY
    )


def test_a_flush_does_not_wait_for_the_interval(archived: Archived, monkeypatch: pytest.MonkeyPatch) -> None:
    archived.flush()
    monkeypatch.setattr(upload_policy, "_INTERVAL_S", 1000.0)
    for count in (1, 2):
        archived.add(1)
        archived.flush(5.0)  # Less than the time between two heartbeats.
        assert archived.count() == count
