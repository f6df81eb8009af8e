"""The choice of the replica whose snapshot becomes a backup."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import ray

from concoord_ray.api.ensembles.health import EnsembleStatus, MemberStatus
from concoord_ray.api.saved_state import backups
from concoord_ray.errors import CallTimeout, ConfigurationError, QuorumLost
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.on_ray.cluster import member_requests
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.protocol.outgoing import OutgoingSummary
from concoord_ray.protocol.snapshots import SnapshotFailed, SnapshotHeader, encode_header
from tests.support.cloud import mock_cloud


def replica(index: int, applied_slot: int, *, is_leader: bool = False, alive: bool = True) -> MemberStatus:
    return MemberStatus("replica", index, 7, "node", 1, None, alive, True, applied_slot, is_leader)


@pytest.fixture
def asked(monkeypatch: pytest.MonkeyPatch) -> list[tuple[int, int]]:
    """Record which replica is asked for a snapshot, and of which slot."""
    caught: list[tuple[int, int]] = []

    def snapshot_of(_: Any, index: int, slot: int, timeout_s: float) -> bytes:
        caught.append((index, slot))
        return bytes(StateMachine("e").snapshot())

    connection = SimpleNamespace(plan=SimpleNamespace(name="here", ensemble="e"))
    monkeypatch.setattr(backups, "connection_to", lambda _: connection)
    monkeypatch.setattr(backups, "current_run", lambda _: connection)
    monkeypatch.setattr(backups, "read_summary", lambda _: OutgoingSummary())
    monkeypatch.setattr(gcs, "check_is_owner", lambda *_: None)
    monkeypatch.setattr(member_requests, "snapshot_of", snapshot_of)
    return caught


@pytest.mark.parametrize(
    ("replicas", "expected"),
    [
        # A deposed leader that does not know it yet, while the real leader did not answer.
        ((replica(0, 10, is_leader=True), replica(1, 20, alive=False), replica(2, 19)), (2, 19)),
        ((replica(0, 10), replica(1, 20, is_leader=True), replica(2, 19)), (2, 20)),
        ((replica(0, 20, is_leader=True), replica(1, 30, alive=False)), (0, 20)),
    ],
)
def test_backup_covers_every_slot_that_a_live_replica_has_applied(
    asked: list[tuple[int, int]],
    replicas: tuple[MemberStatus, ...],
    expected: tuple[int, int],
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> None:
    leader = next(member for member in replicas if member.is_leader)
    status = EnsembleStatus("here", "e", 0, leader, replicas, (), (), ())
    monkeypatch.setattr(backups, "status", lambda _: status)
    backups.backup(tmp_path / "backup", "here")
    assert asked == [expected]


def test_backup_checks_the_path_before_it_asks_for_a_snapshot(
    asked: list[tuple[int, int]], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    leader = replica(0, 10, is_leader=True)
    monkeypatch.setattr(backups, "status", lambda _: EnsembleStatus("here", "e", 0, leader, (leader,), (), (), ()))
    for path in (tmp_path, tmp_path / "nowhere" / "backup"):
        with pytest.raises(ConfigurationError, match="directory"):
            backups.backup(path, "here")
    assert asked == []


@pytest.mark.usefixtures("asked")
def test_a_backup_that_lacks_an_object_replaces_none_unless_forced(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    leader, path = replica(0, 10, is_leader=True), tmp_path / "backup"
    snapshot = encode_header(SnapshotHeader("e", 10, gaps=("'orders' cannot be pickled",)))
    monkeypatch.setattr(backups, "status", lambda _: EnsembleStatus("here", "e", 0, leader, (leader,), (), (), ()))
    monkeypatch.setattr(member_requests, "snapshot_of", lambda *_: snapshot)
    path.write_bytes(b"the last good backup")
    with pytest.raises(SnapshotFailed, match=r"'orders' cannot be pickled.*force=True"):
        backups.backup(path, "here")
    assert path.read_bytes() == b"the last good backup"
    assert backups.backup(path, "here", force=True) == 10
    assert path.read_bytes().endswith(snapshot)
    assert "'orders' cannot be pickled" in caplog.text


@pytest.mark.usefixtures("asked")
def test_backup_outlasts_throttling(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    leader, statuses = replica(0, 10, is_leader=True), iter([503] * 6)
    monkeypatch.setattr(backups, "status", lambda _: EnsembleStatus("here", "e", 0, leader, (leader,), (), (), ()))
    with mock_cloud(tmp_path) as cloud:
        cloud.intercept = lambda *_: next(statuses, None)
        backups.backup("s3://team/monday", "here")
    assert list(cloud.objects) == ["monday"]


def test_backup_raises_quorum_lost_without_a_leader(
    asked: list[tuple[int, int]], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    status = EnsembleStatus("here", "e", 0, None, (replica(0, 10),), (), (), ())
    monkeypatch.setattr(backups, "status", lambda _: status)
    with pytest.raises(QuorumLost):
        backups.backup(tmp_path / "backup", "here", timeout_s=0.1)
    assert asked == []


def test_backup_waits_for_a_leader_that_is_too_late_for_one_status(
    asked: list[tuple[int, int]], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    leader = replica(0, 10, is_leader=True)
    statuses = (EnsembleStatus("here", "e", 0, reported, (leader,), (), (), ()) for reported in (None, *[leader] * 3))
    monkeypatch.setattr(backups, "status", lambda _: next(statuses))
    backups.backup(tmp_path / "backup", "here")
    assert asked == [(0, 10)]


def test_backup_asks_the_next_replica_if_one_is_silent_and_the_leader_last(
    monkeypatch: pytest.MonkeyPatch, asked: list[tuple[int, int]], tmp_path: Path
) -> None:
    replicas = (replica(0, 20, is_leader=True), replica(1, 18), replica(2, 19))
    monkeypatch.setattr(backups, "status", lambda _: EnsembleStatus("here", "e", 0, replicas[0], replicas, (), (), ()))
    answer = member_requests.snapshot_of
    silent = {2}

    def snapshot_of(plan: Any, index: int, slot: int, timeout_s: float) -> bytes:
        data = answer(plan, index, slot, timeout_s)
        if index in silent:
            raise ray.exceptions.GetTimeoutError("Get timed out")
        return data

    monkeypatch.setattr(member_requests, "snapshot_of", snapshot_of)
    backups.backup(tmp_path / "backup", "here")
    assert asked == [(2, 20), (1, 20)]
    silent.update({0, 1})
    with pytest.raises(CallTimeout, match=r"No replica of 'here'.*replica 2: .*replica 1: .*replica 0: ") as raised:
        backups.backup(tmp_path / "backup", "here", timeout_s=0.0)
    assert "recover" not in str(raised.value)
    assert asked[2:] == [(2, 20), (1, 20), (0, 20)]


@pytest.mark.usefixtures("asked")
def test_backup_tries_again_while_members_die(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    leader = replica(0, 10, is_leader=True)
    summaries = [QuorumLost("No leader was found."), OutgoingSummary(), OutgoingSummary()]
    snapshots = [ray.exceptions.ActorDiedError(), bytes(StateMachine("e").snapshot())]
    monkeypatch.setattr(backups, "_RETRY_INTERVAL_S", 0.0)
    monkeypatch.setattr(backups, "status", lambda _: EnsembleStatus("here", "e", 0, leader, (leader,), (), (), ()))
    monkeypatch.setattr(backups, "read_summary", Mock(side_effect=summaries))
    monkeypatch.setattr(member_requests, "snapshot_of", Mock(side_effect=snapshots))
    backups.backup(tmp_path / "backup", "here")
    assert (tmp_path / "backup").exists()


def test_backup_reads_again_if_the_leader_dies_after_its_read(
    asked: list[tuple[int, int]], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    leaders = [replica(0, 20, is_leader=True)]
    successors = (replica(1, slot, is_leader=True) for slot in (10, 20))

    def read(_: Any) -> OutgoingSummary:
        leaders[0] = next(successors)
        return OutgoingSummary()

    monkeypatch.setattr(backups, "read_summary", read)
    monkeypatch.setattr(
        backups, "status", lambda _: EnsembleStatus("here", "e", 0, leaders[0], (*leaders,), (), (), ())
    )
    backups.backup(tmp_path / "backup", "here")
    assert asked == [(1, 20)]
