"""``recover`` begins an ensemble again from what is left, also when it is interrupted, or others interfere."""

from __future__ import annotations

import logging
import shutil
from pathlib import Path

import pytest

from concoord_ray.api.ensembles import ensemble
from concoord_ray.api.ensembles.health import EnsembleStatus
from concoord_ray.api.saved_state import recovery, rescue_directory
from concoord_ray.config import Config
from concoord_ray.errors import CallTimeout, ConfigurationError, StorageError
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.on_ray.cluster.records.gcs import Run
from concoord_ray.on_ray.cluster.records.run_plan import Plan, Rescued
from concoord_ray.paxos.messages import Role, View
from concoord_ray.protocol.saved_state import SavedState
from concoord_ray.protocol.snapshots import header
from concoord_ray.storage.disk.decided_log_files import read_saved
from concoord_ray.storage.disk.snapshot_format import write_file
from tests.support.fake_cluster import Cluster, Died, Elsewhere, Paused, die, holder, state

OLD = "e" * 32


def fail() -> None:
    raise ConfigurationError("No room")


@pytest.fixture
def lost(cluster: Cluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Cluster:
    """A cluster whose ensemble has lost its majority; two replicas have its state."""
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    plan = Plan("here", OLD, b"s" * 32, Config())
    assert gcs.propose(Run(plan), gcs.find_record("here"))
    ensemble.init("here")
    cluster.replicas.update({(OLD, 0): 480, (OLD, 1): 500})
    return cluster


def begins_at(cluster: Cluster) -> int:
    """Return the first slot of the ensemble that holds the name, by its view and its replicas' initial state."""
    view = gcs.find_view(holder())
    assert view is not None
    assert header(cluster.seeds[holder().ensemble]).next_slot == view.first_slot
    return view.first_slot


def recover_and_die(cluster: Cluster, point: str) -> None:
    """Recover the ensemble in a process that dies at this point."""
    cluster.at(point, die)
    with pytest.raises(Died):
        recovery.recover("here")


def kept() -> Rescued:
    """Return the place of the state that an unfinished recovery has kept."""
    rescued = holder().rescued
    assert rescued is not None
    return rescued


def test_recover_begins_at_the_slot_of_the_most_advanced_replica(lost: Cluster, tmp_path: Path) -> None:
    new = recovery.recover("here")
    assert new.id == holder().ensemble != OLD
    assert holder().generation
    assert holder().rescued is None, "the kept state is forgotten once the ensemble runs"
    assert begins_at(lost) == 500
    assert lost.runs_of("here") == {holder().run_id}
    assert list(tmp_path.iterdir()) == []


def test_init_waits_for_the_end_of_a_recovery(lost: Cluster) -> None:
    recovering = Paused(lost, "seed", lambda: recovery.recover("here"))
    with pytest.raises(ConfigurationError, match=r"recovery.*not finished.*concoord\.recover\('here'\)"):
        ensemble.init("here", timeout_s=0.0)
    waiting = Elsewhere(lambda: ensemble.init("here"))
    recovering.finish()
    waiting.finish()
    assert begins_at(lost) == 500


def test_init_begins_no_other_ensemble_during_a_recovery(lost: Cluster) -> None:
    """Even if it has waited for the end of the old one."""
    recovering = Paused(lost, "leave", lambda: recovery.recover("here"))
    waiting = Elsewhere(lambda: ensemble.init("here"))
    recovering.finish()
    waiting.finish()
    assert begins_at(lost) == 500


@pytest.mark.parametrize("point", ["leave", "start", "started", "seed", "seeded"])
def test_an_interrupted_recovery_can_be_repeated(lost: Cluster, point: str, tmp_path: Path) -> None:
    recover_and_die(lost, point)
    with pytest.raises(ConfigurationError):
        ensemble.init("here", timeout_s=0.0)
    recovery.recover("here")
    assert begins_at(lost) == 500
    assert lost.runs_of("here") == {holder().run_id}
    assert list(tmp_path.iterdir()) == []


def test_a_failed_recovery_says_where_the_state_is_kept(lost: Cluster) -> None:
    lost.at("seed", fail)
    with pytest.raises(ConfigurationError, match=r"No room.*is kept in (\S+) on .*concoord\.recover") as raised:
        recovery.recover("here")
    rescued = kept()
    assert str(rescued) in str(raised.value)
    assert (read_saved(Path(rescued.path)) or SavedState(OLD)).next_slot == 500
    with pytest.raises(ConfigurationError, match=rescued.path):
        ensemble.init("here", timeout_s=0.0)


def test_init_says_where_an_interrupted_recovery_keeps_the_state(lost: Cluster) -> None:
    """It does not advise a shutdown of the half-stopped ensemble, which would lose the state."""
    recover_and_die(lost, "leave")
    rescued = kept()
    with pytest.raises(ConfigurationError, match=rf"{rescued.path}.*concoord\.recover\('here'\)"):
        ensemble.init("here", timeout_s=0.0)


def test_an_interrupted_recovery_of_a_healthy_ensemble_can_be_repeated(
    lost: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    recover_and_die(lost, "leave")
    monkeypatch.setattr(EnsembleStatus, "is_healthy", property(lambda _: True))
    recovery.recover("here")
    assert begins_at(lost) == 500
    with pytest.raises(ConfigurationError, match="nothing to recover"):
        recovery.recover("here")


@pytest.mark.parametrize("has_source", [False, True])
def test_an_ensemble_that_is_only_electing_a_leader_is_not_replaced(
    lost: Cluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, has_source: bool
) -> None:
    write_file(tmp_path / "backup", state(OLD, 300), ensemble=OLD, slot=300)
    looks = iter([False, False, True])
    monkeypatch.setattr(EnsembleStatus, "is_healthy", property(lambda _: next(looks)))
    monkeypatch.setattr(recovery, "_GRACE_ELECTIONS", 10)
    with pytest.raises(ConfigurationError, match="has a majority and a leader"):
        recovery.recover("here", source=tmp_path / "backup" if has_source else None)
    assert holder().ensemble == OLD


def test_an_interrupted_recovery_after_a_shutdown_can_be_repeated(
    lost: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    lost.at("leave", die)
    with pytest.raises(Died):
        ensemble.shutdown("here")
    with monkeypatch.context() as patched:
        patched.setattr(gcs, "erase", lambda *_: die())
        with pytest.raises(Died):
            recovery.recover("here")
    recovery.recover("here")
    assert begins_at(lost) == 500


def test_shutdown_after_an_interrupted_recovery_logs_the_kept_file(
    lost: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    recover_and_die(lost, "leave")
    rescued = kept()
    caplog.clear()
    ensemble.shutdown("here")
    assert rescued.path in caplog.text
    recovery.recover("here", source=rescued.path)
    assert begins_at(lost) == 500


def test_the_state_is_kept_in_the_storage_directory_if_there_is_one(cluster: Cluster, tmp_path: Path) -> None:
    plan = Plan("here", OLD, b"s" * 32, Config(storage=str(tmp_path)))
    rescued = rescue_directory.rescue(plan, saved := SavedState(OLD, b"", (b"slot 0", b"slot 1")))
    assert read_saved(Path(rescued.path)) == saved
    assert Path(rescued.path).is_relative_to(tmp_path / "here")
    assert Path(rescued.path).stat().st_mode & 0o777 == 0o700
    rescue_directory.discard_rescued(rescued)
    assert list((tmp_path / "here").iterdir()) == []


def test_recover_names_the_machine_that_has_the_kept_state(lost: Cluster) -> None:
    recover_and_die(lost, "seed")
    rescued = kept()
    shutil.rmtree(rescued.path)
    with pytest.raises(ConfigurationError, match=rf"{rescued.path} on \S+, which is not on this machine.*source="):
        recovery.recover("here")


def test_the_later_of_two_recoveries_wins(lost: Cluster) -> None:
    first = Paused(lost, "seed", lambda: recovery.recover("here"))
    second = recovery.recover("here")
    with pytest.raises(ConfigurationError, match="was stopped while it was starting"):
        first.finish()
    assert holder().ensemble == second.id
    assert begins_at(lost) == 500
    assert lost.runs_of("here") == {holder().run_id}


def test_an_interrupted_recovery_from_a_backup_can_be_repeated(lost: Cluster, tmp_path: Path) -> None:
    write_file(tmp_path / "backup", state(OLD, 300), ensemble=OLD, slot=300)
    lost.at("seed", die)
    with pytest.raises(Died):
        recovery.recover("here", source=tmp_path / "backup")
    with pytest.raises(ConfigurationError, match="source="):
        ensemble.init("here", timeout_s=0.0)
    with pytest.raises(ConfigurationError, match=r"from a backup.*source="):
        recovery.recover("here")
    recovery.recover("here", source=tmp_path / "backup")
    assert begins_at(lost) == 300


def test_recover_fails_if_another_process_decides_the_view(lost: Cluster) -> None:
    view = gcs.find_view(holder())
    assert view is not None

    def begin(other: View = view) -> None:
        gcs.propose_view(holder(), other)

    lost.at("seeded", begin)
    with pytest.raises(ConfigurationError, match="started by another process, at slot 0, not 500"):
        recovery.recover("here")


def test_recover_takes_the_state_of_the_most_advanced_stopped_replica(lost: Cluster) -> None:
    lost.replicas.update({(OLD, 0): 510, (OLD, 1): 500, (OLD, 2): 530})
    lost.left.update({(OLD, 0): "a slot that kills", (OLD, 2): "a slot that kills"})
    recovery.recover("here")
    assert begins_at(lost) == 530


def test_recover_ignores_a_stopped_replica_that_was_behind(lost: Cluster) -> None:
    lost.replicas[OLD, 0] = 400
    lost.left[OLD, 0] = "its disk"
    recovery.recover("here")
    assert begins_at(lost) == 500


def test_recover_asks_the_next_replica_if_the_most_advanced_is_silent(
    lost: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    lost.silent.add(1)
    with caplog.at_level(logging.WARNING):
        recovery.recover("here")
    assert begins_at(lost) == 480
    assert "replica 1 of 'here', at slot 500, gives no state" in caplog.text


def test_recover_changes_nothing_if_no_replica_answers(lost: Cluster) -> None:
    lost.silent.update({0, 1})
    with pytest.raises(CallTimeout, match=r"No replica of 'here'.*Try again.*replica 1: .*replica 0: "):
        recovery.recover("here")
    assert holder().ensemble == OLD
    assert gcs.is_running(holder())


def test_a_backup_with_other_bytes_in_it_is_refused_before_anything_is_stopped(lost: Cluster, tmp_path: Path) -> None:
    path, running = tmp_path / "backup", set(lost.running)
    write_file(path, b"else" + state(OLD, 300)[4:], ensemble=OLD, slot=300)
    written = path.read_bytes()
    with pytest.raises(StorageError, match="not a snapshot"):
        recovery.recover("here", source=path)
    assert (holder().ensemble, lost.running, path.read_bytes()) == (OLD, running, written)
    assert gcs.is_running(holder())


def test_a_repeated_recovery_uses_the_kept_state(lost: Cluster) -> None:
    """The most advanced replica may have been stopped by then."""
    recover_and_die(lost, "leave")
    assert holder().ensemble == OLD
    lost.running.discard(holder().actor_name(Role.REPLICA, 1))
    recovery.recover("here")
    assert begins_at(lost) == 500
