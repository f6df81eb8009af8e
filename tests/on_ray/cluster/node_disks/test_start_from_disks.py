"""The search for the ensemble to restart from the nodes' disks."""

from __future__ import annotations

import math
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import ray

from concoord_ray.config import Config
from concoord_ray.errors import ConfigurationError, OtherVersion, StorageFailed
from concoord_ray.on_ray.cluster import member_requests
from concoord_ray.on_ray.cluster.head_marker import write_marker
from concoord_ray.on_ray.cluster.node_disks import disk_scan, start_from_disks
from concoord_ray.on_ray.cluster.node_disks.disk_scan import DiskScan, select_usable
from concoord_ray.on_ray.cluster.node_disks.node_disk import NodeData, scan_disk
from concoord_ray.on_ray.cluster.node_disks.return_to_data import _moves_to_data, find_data_nodes
from concoord_ray.on_ray.cluster.node_disks.start_from_disks import choose_run, find_data
from concoord_ray.on_ray.cluster.node_disks.state_on_disks import decided_values, find_saved
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.on_ray.cluster.records.layout import Layout
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.paxos.membership import Size
from concoord_ray.paxos.messages import Joined, Member, Record, Role, View
from concoord_ray.protocol.net.handshake import Address
from concoord_ray.protocol.snapshots import OLDEST_FORMAT
from concoord_ray.roles.acceptor import metadata_of
from concoord_ray.roles.messaging.member_directory import Boot, MemberReport
from concoord_ray.storage.archive.manifest import Manifest, ManifestKind, RunInfo
from concoord_ray.storage.disk.acceptor_state import Stored
from concoord_ray.storage.disk.snapshot_files import STARTED_MARKER
from tests.storage.disk.pieces import HIGH, accepted, flip, last_segment, opened
from tests.storage.disk.remnants import ENSEMBLE, FIRST, NAME, Disk, acceptor, dropped, proposed, view

OTHER = "f" * 32
Finds = list[tuple[str, NodeData]]


@pytest.fixture
def disk(tmp_path: Path) -> Disk:
    """A disk with all that a restart needs."""
    disk = Disk(tmp_path)
    disk.vote_all(FIRST)
    return disk


def finds(disk: Disk, patience_s: float = 0.0) -> Finds:
    return [("node", kept) for kept in scan_disk(str(disk.root), NAME, patience_s)]


def test_judge_prefers_a_recovered_ensemble_to_its_source(disk: Disk, tmp_path: Path) -> None:
    Disk(tmp_path, OTHER, generation=1_700_000_000).vote(0, FIRST)
    found, _ = choose_run(str(tmp_path), NAME, select_usable(finds(disk), {"node"}))
    assert found is not None
    assert (found.plan.ensemble, found.plan.generation) == (OTHER, 1_700_000_000)


def test_the_disks_of_an_archives_run_are_not_usable_once_a_recovery_has_replaced_it(
    disk: Disk, tmp_path: Path
) -> None:
    assert select_usable(finds(disk), {"node"}, ENSEMBLE)
    assert not select_usable(finds(disk), {"node"}, OTHER)
    Disk(tmp_path, OTHER, generation=1_700_000_000).vote(0, FIRST)
    assert not select_usable(finds(disk), {"node"}, ENSEMBLE)


def test_judge_refuses_two_unrelated_ensembles(disk: Disk, tmp_path: Path) -> None:
    later = Disk(tmp_path, OTHER, generation=1_800_000_000_000_000)
    later.metadata = msgspec.structs.replace(later.metadata, is_first=True)
    later.vote(0, FIRST)
    with pytest.raises(ConfigurationError, match=f"{ENSEMBLE}, {OTHER}"):
        choose_run(str(tmp_path), NAME, select_usable(finds(disk), {"node"}))


def test_judge_reports_data_without_metadata_as_incomplete(tmp_path: Path) -> None:
    disk = Disk(tmp_path)
    disk.save(3)
    assert choose_run(str(tmp_path), NAME, finds(disk)) == (None, "")  # Nothing was ever in it.
    disk.save(3, 50)
    found, lack = choose_run(str(tmp_path), NAME, finds(disk))
    assert found is None
    assert ENSEMBLE in lack


def test_judge_reports_a_replica_whose_acceptor_was_deleted(tmp_path: Path) -> None:
    disk = Disk(tmp_path)
    (disk.save(0) / STARTED_MARKER).touch()
    assert ENSEMBLE in choose_run(str(tmp_path), NAME, finds(disk))[1]
    with opened(disk.directory(Role.ACCEPTOR, 0), ensemble=ENSEMBLE):
        pass
    assert choose_run(str(tmp_path), NAME, finds(disk)) == (None, ""), "an acceptor that has answered nothing"


@pytest.mark.parametrize("role", [Role.ACCEPTOR, Role.REPLICA])
def test_data_of_too_old_a_release_are_refused_and_left_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, answers: Scans, role: Role
) -> None:
    disk = Disk(tmp_path)
    with monkeypatch.context() as earlier:
        for module in ("snapshot_format", "watermark", "acceptor_storage"):
            earlier.setattr(f"concoord_ray.storage.disk.{module}.FILE_FORMAT", OLDEST_FORMAT - 1)
        earlier.setattr("concoord_ray.storage.disk.watermark.check_format", lambda *_: None)
        directory = disk.vote(0, FIRST) if role is Role.ACCEPTOR else disk.save(0, 50)
    before = {path: path.read_bytes() for path in directory.iterdir()}
    answers.left += [scan(disk)]
    with pytest.raises(OtherVersion, match="First take the state over"):
        find_data(str(tmp_path), NAME, until_s=math.inf)
    assert {path: path.read_bytes() for path in directory.iterdir()} == before


def test_judge_refuses_data_of_another_python_without_any_snapshot(tmp_path: Path) -> None:
    """A replica would run the compiled code in the log, and write snapshots that the right Python refuses."""
    boot = Boot(NAME, ENSEMBLE, b"s" * 32, Config(storage=str(tmp_path)), Role.ACCEPTOR, 0, "namespace")
    disk, minor = Disk(tmp_path), sys.version_info.minor
    with opened(disk.directory(Role.ACCEPTOR, 0), ensemble=ENSEMBLE) as data:
        data.append([metadata_of(boot, FIRST), Joined(FIRST)])
    found = finds(disk)
    assert choose_run(str(tmp_path), NAME, found)[0] is not None
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(sys, "version_info", SimpleNamespace(minor=minor + 1))
        with pytest.raises(ConfigurationError, match=rf"written by Python 3\.{minor},"):
            choose_run(str(tmp_path), NAME, found)


def test_judge_reports_an_ensemble_without_metadata_beside_a_complete_one(disk: Disk, tmp_path: Path) -> None:
    (known,) = finds(disk)
    unknown = ("another node", NodeData(OTHER, {}, {3: 50}, may_have_begun=True))
    assert OTHER in choose_run(str(tmp_path), NAME, [known, unknown])[1]


def test_judge_takes_the_settings_of_the_acceptor_that_has_voted_last(disk: Disk, tmp_path: Path) -> None:
    disk.metadata = msgspec.structs.replace(disk.metadata, config=msgspec.msgpack.encode(Config(archive="s3://added")))
    disk.vote(1, accepted(0))
    found, _ = choose_run(str(tmp_path), NAME, finds(disk))
    assert found is not None
    assert found.plan.config.archive == "s3://added"


def test_judge_takes_the_storage_directory_of_the_caller(disk: Disk) -> None:
    found, lack = choose_run("/elsewhere", NAME, finds(disk))
    assert found is not None
    assert (found.plan.config.storage, lack) == ("/elsewhere", "")


def test_usable_prefers_nodes_with_room_if_they_share_a_disk(disk: Disk, tmp_path: Path) -> None:
    ((_, kept),) = finds(disk)
    everywhere = [(node, kept) for node in ("a", "head", "m", "z")]
    found, _ = choose_run(str(tmp_path), NAME, select_usable(everywhere, {"a", "m", "z"}))
    assert found is not None
    assert found.layout is not None
    assert found.layout.nodes == {0: "a", 1: "m", 2: "z"}
    alone = select_usable([("head", kept)], {"a"})
    assert alone == [("head", kept)]


class Scans:
    """Scripted scans of the nodes, each first quick and then complete; the last is repeated."""

    def __init__(self) -> None:
        self.left: list[tuple[Finds, Finds]] = []
        #: Number of complete scans.
        self.readings = 0
        self._read: Finds = []

    def ask(self, storage: str, name: str, patience_s: float = 0.0, data_name: str = "") -> DiskScan:
        if patience_s:
            self.readings += 1
            return DiskScan(self._read, {})
        found, self._read = self.left.pop(0) if len(self.left) > 1 else self.left[0]
        return DiskScan(found, {})


def scan(disk: Disk) -> tuple[Finds, Finds]:
    return finds(disk, -1.0), finds(disk, 60.0)


@pytest.fixture
def answers(monkeypatch: pytest.MonkeyPatch) -> Scans:
    scans = Scans()
    monkeypatch.setattr(gcs, "find_plan", lambda _: None)
    monkeypatch.setattr(start_from_disks, "_POLL_S", 0.0)
    monkeypatch.setattr(start_from_disks, "_IN_USE_TIMEOUT_S", 0.05)
    monkeypatch.setattr(disk_scan, "scan_nodes", scans.ask)
    return scans


def test_find_data_waits_for_nodes_that_join_later(disk: Disk, tmp_path: Path, answers: Scans) -> None:
    little = Disk(tmp_path / "little")
    little.vote(0, FIRST)
    answers.left += [scan(little), scan(little), scan(disk)]
    found = find_data(str(tmp_path), NAME, until_s=math.inf)
    assert found is not None
    assert len(answers.left) == 1


def test_no_empty_ensemble_begins_while_the_head_has_a_marker(disk: Disk, tmp_path: Path, answers: Scans) -> None:
    head, storage = Disk(tmp_path / "head"), str(tmp_path)
    write_marker(head.root / NAME / ENSEMBLE, disk.metadata.generation)
    answers.left += [scan(head)]
    with pytest.raises(ConfigurationError, match=f"no node with the data.*remove {storage}/{NAME}/{ENSEMBLE} on the"):
        find_data(storage, NAME, until_s=0.0)
    assert find_data(storage, NAME, until_s=0.0, awaits_marked=False) is None
    joined = [("head", data) for _, data in finds(head)] + finds(disk)
    answers.left += [(joined, joined)]
    found = find_data(storage, NAME, until_s=math.inf)
    assert found is not None
    assert found.layout is not None
    assert set(found.layout.nodes.values()) == {"node"}


@pytest.mark.parametrize("difference", [-1, 0, 1])
def test_data_do_not_start_if_the_marker_is_of_their_recovery(disk: Disk, answers: Scans, difference: int) -> None:
    write_marker(disk.root / NAME / OTHER, disk.metadata.generation + difference)
    answers.left += [scan(disk)]
    if difference > 0:
        with pytest.raises(ConfigurationError, match=f"no node with the data of {OTHER}"):
            find_data(str(disk.root), NAME, until_s=0.0)
    else:
        assert find_data(str(disk.root), NAME, until_s=0.0) is not None


def test_find_data_names_missing_acceptors_in_its_error(tmp_path: Path, answers: Scans) -> None:
    little = Disk(tmp_path)
    little.vote(0, FIRST)
    answers.left += [scan(little)]
    with pytest.raises(ConfigurationError, match="the data of 1, 2 are not there"):
        find_data(str(tmp_path), NAME, until_s=0.0)


def test_find_data_waits_a_while_for_directories_in_use(disk: Disk, tmp_path: Path, answers: Scans) -> None:
    ((node, kept),) = finds(disk)
    acceptors = {**kept.acceptors, 2: None}
    busy = msgspec.structs.replace(kept, acceptors=acceptors, in_use={"a directory": "process 7"})
    in_use = ([(node, busy)], [(node, busy)])
    answers.left += [in_use, in_use, scan(disk)]
    assert find_data(str(tmp_path), NAME, until_s=math.inf) is not None
    assert len(answers.left) == 1
    answers.left = [in_use]
    found = find_data(str(tmp_path), NAME, until_s=math.inf)
    assert found is not None
    answers.left = [([(node, msgspec.structs.replace(busy, acceptors=dict.fromkeys(acceptors)))], [])]
    with pytest.raises(ConfigurationError, match=r"a directory is in use by process 7.*ray start --head") as refusal:
        find_data(str(tmp_path), NAME, until_s=math.inf)
    assert "recover" not in str(refusal.value)


@pytest.mark.parametrize(
    ("record", "snapshot_slot", "is_used"),
    [(accepted(48), 40, False), (accepted(49), 40, True), (dropped(50), 50, True), (accepted(0), 50, True)],
)
def test_find_data_passes_over_a_copy_that_is_behind_the_archive(
    disk: Disk, answers: Scans, record: Record, snapshot_slot: int, is_used: bool
) -> None:
    disk.vote(0, record)
    disk.save(0, snapshot_slot)
    answers.left += [scan(disk)]
    archived = Manifest(9, ManifestKind.LOG, RunInfo("run", ENSEMBLE, 0, ENSEMBLE, 1, "3.11"), 0, 0, next_slot=50)
    assert (find_data(str(disk.root), NAME, math.inf, archived) is not None) == is_used


def runs(index: int, run_id: int = 1, view: View | None = FIRST, dropped_below: int = 0) -> MemberReport:
    """Return the report of a live acceptor."""
    return MemberReport(acceptor(index, run_id), Address("h", 1), "n", 1, view, dropped_below=dropped_below)


def replicates(index: int, applied_slot: int) -> MemberReport:
    """Return the report of a live replica."""
    return MemberReport(Member(Role.REPLICA, index, 9), Address("h", 1), "n", 1, FIRST, applied_slot=applied_slot)


AWAY = {0: "x", 1: "x", 2: "x"}


def test_acceptors_return_to_their_data_if_there_is_no_majority_without(disk: Disk) -> None:
    ((_, kept),) = finds(disk)

    def idle(*indices: int) -> dict[str, NodeData]:
        return {f"n{i}": msgspec.structs.replace(kept, acceptors={i: kept.acceptors[i]}, replicas={}) for i in indices}

    newborn = [runs(index, run_id=2) for index in range(3)]
    assert _moves_to_data(AWAY, newborn, idle(0, 1, 2)) == {0: "n0", 1: "n1", 2: "n2"}
    assert _moves_to_data(AWAY, [runs(0), *newborn[1:]], idle(0, 1, 2)) == {1: "n1", 2: "n2"}, "a voter stays"
    assert _moves_to_data({0: "x", 1: "", 2: ""}, [runs(0)], idle(1)) == {1: "n1"}
    assert not _moves_to_data(AWAY, [runs(0), runs(1), newborn[2]], idle(2)), "a majority votes"
    assert not _moves_to_data(AWAY, [], {"a": kept, "x": kept, "z": kept}), "they are starting, on a shared disk"
    assert not _moves_to_data(AWAY, [], {}), "nothing is known"
    later = View(5, tuple(acceptor(index, 2) for index in range(3)), (0, 1, 2), 900)
    assert not _moves_to_data(AWAY, [runs(0, 2, later), replicates(0, 900)], idle(0, 1, 2)), (
        "they were replaced long ago"
    )


def test_acceptors_of_a_run_from_an_archive_return_to_their_data(disk: Disk, monkeypatch: pytest.MonkeyPatch) -> None:
    plan = Plan(NAME, ENSEMBLE, b"", Config(storage=str(disk.root)), data_name=f"{ENSEMBLE}.run")
    (disk.root / NAME / ENSEMBLE).rename(disk.root / NAME / plan.data_name)
    monkeypatch.setattr(disk_scan, "scan_nodes", lambda *_, **__: DiskScan(finds(disk), {}))
    monkeypatch.setattr(member_requests, "describe", lambda *_: SimpleNamespace(reports={}))
    assert find_data_nodes(plan, Layout(Size(3, 3), AWAY)) == dict.fromkeys(AWAY, "node")


def test_a_replica_returns_to_the_only_snapshot(disk: Disk) -> None:
    ((_, kept),) = finds(disk)
    voting, empty = [runs(index, dropped_below=500) for index in range(3)], [replicates(index, 0) for index in range(3)]
    idle = {"n": msgspec.structs.replace(kept, acceptors={}, replicas={0: 500})}
    assert _moves_to_data(AWAY, [*voting, *empty], idle) == {0: "n"}
    assert not _moves_to_data(AWAY, [*voting[:2], *empty], idle), "its acceptor is needed where it is"
    assert not _moves_to_data(AWAY, [*voting, *empty[:2], replicates(2, 500)], idle)
    assert not _moves_to_data(AWAY, [*voting, empty[0]], idle), "the others may have it"
    assert not _moves_to_data(AWAY, [*map(runs, range(3)), *empty], idle), "the acceptors have the whole log"


class Nodes:
    """Scripted rounds of Ray's list of nodes, and of the results of tasks on them; the last is repeated."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *rounds: dict[str, list[NodeData] | Exception | None]) -> None:
        self._rounds = list(rounds)
        self._now: dict[str, list[NodeData] | Exception | None] = {}
        monkeypatch.setattr(gcs, "find_plan", lambda _: None)
        monkeypatch.setattr(start_from_disks, "_POLL_S", 0.0)
        monkeypatch.setattr(disk_scan, "_on", lambda node, _: SimpleNamespace(remote=lambda *_: node))
        for name in ("nodes", "wait", "get"):
            monkeypatch.setattr(ray, name, getattr(self, name))

    def nodes(self) -> list[dict[str, Any]]:
        self._now = self._rounds.pop(0) if len(self._rounds) > 1 else self._rounds[0]
        about = {"Alive": True, "Resources": {"memory": 1e9}, "NodeManagerAddress": "10.0.0.1"}
        return [{"NodeID": node, **about} for node in self._now]

    def wait(self, asked: list[str], **_: Any) -> tuple[list[str], list[str]]:
        return [n for n in asked if self._now[n] is not None], [n for n in asked if self._now[n] is None]

    def get(self, node: str) -> bytes:
        said = self._now[node]
        if isinstance(said, Exception):
            raise said
        return msgspec.msgpack.encode(said)


def test_find_data_waits_for_nodes_that_do_not_answer(
    disk: Disk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a restart of Ray's GCS, the nodes of before count as alive until it notices."""
    kept = scan_disk(str(disk.root), NAME)
    gone = ray.exceptions.TaskUnschedulableError("The node specified via NodeAffinitySchedulingStrategy is gone")
    Nodes(monkeypatch, {"head": [], "old": None}, {"head": [], "old": gone}, {"head": [], "new": kept})
    assert find_data(str(tmp_path), NAME, until_s=math.inf) is not None


@pytest.mark.parametrize(
    ("answer", "why"),
    [
        (None, r"node second \(10.0.0.1\) does not answer"),
        (StorageFailed("/x: I/O error"), "node second .* cannot read .* I/O error"),
    ],
)
def test_no_empty_ensemble_begins_while_a_node_may_have_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, answer: Exception | None, why: str
) -> None:
    Nodes(monkeypatch, {"head": [], "second": answer})
    with pytest.raises(ConfigurationError, match=why):
        find_data(str(tmp_path), NAME, until_s=0.0)


def test_a_recovery_passes_over_a_silent_node_only_if_forced_or_if_it_has_died(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    Nodes(monkeypatch, {"head": [], "second": None})
    with pytest.raises(ConfigurationError, match=r"later state may exist: node second .* does not answer.*force=True"):
        find_saved(str(tmp_path), NAME, None)
    assert find_saved(str(tmp_path), NAME, None, force=True) is None
    Nodes(monkeypatch, {"head": [], "second": ray.exceptions.NodeDiedError("It has died.")}, {"head": []})
    assert find_saved(str(tmp_path), NAME, None) is None


def test_find_data_names_silent_nodes_in_its_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    little = Disk(tmp_path)
    little.vote(0, FIRST)
    Nodes(monkeypatch, {"first": scan_disk(str(tmp_path), NAME), "second": None})
    with pytest.raises(
        ConfigurationError, match=r"the data of 1, 2 are not there.*node second \(10.0.0.1\) does not answer"
    ) as refusal:
        find_data(str(tmp_path), NAME, until_s=0.0)
    assert "recover" not in str(refusal.value)


def test_find_data_ignores_a_node_without_the_package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    Nodes(monkeypatch, {"head": [], "other": ray.exceptions.RayTaskError("look", "No module", ImportError("concoord"))})
    assert find_data(str(tmp_path), NAME, until_s=0.0) is None


def test_find_data_refuses_a_node_with_another_version(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    said = "_look() takes 2 positional arguments but 3 were given"
    Nodes(monkeypatch, {"head": [], "other": ray.exceptions.RayTaskError("look", said, TypeError(said))})
    with pytest.raises(ConfigurationError, match=r"node other .* cannot list its data: .*takes 2"):
        find_data(str(tmp_path), NAME, until_s=0.0)


def test_find_data_fails_if_the_newest_data_leave_between_two_scans(
    disk: Disk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    older = scan_disk(str(tmp_path), NAME)
    later = Disk(tmp_path / "later", OTHER, generation=1_700_000_000)
    later.vote_all(FIRST)
    newest = scan_disk(str(later.root), NAME)
    for left in ([], older):
        Nodes(monkeypatch, {"head": left, "data": newest}, {"head": left})
        with pytest.raises(ConfigurationError, match="no node with its data is in the cluster"):
            find_data(str(tmp_path), NAME, until_s=0.0)


def test_unreadable_data_of_a_replaced_ensemble_are_ignored(disk: Disk, tmp_path: Path) -> None:
    for index in range(3):
        disk.save(index, 5000)
        flip(last_segment(disk.directory(Role.ACCEPTOR, index)), 20, 0xFF)
    later = Disk(tmp_path, OTHER, generation=1_700_000_000)
    later.metadata = msgspec.structs.replace(later.metadata, replaced=(ENSEMBLE,))
    later.vote_all(FIRST)
    found, lack = choose_run(str(tmp_path), NAME, select_usable(finds(disk), {"node"}))
    assert found is not None
    assert (found.plan.ensemble, found.plan.replaced, lack) == (OTHER, (ENSEMBLE,), "")


def test_a_directory_that_was_renamed_is_refused(disk: Disk, tmp_path: Path) -> None:
    directory = disk.directory(Role.ACCEPTOR, 0).parent
    directory.rename(directory.with_name("put-aside"))
    with pytest.raises(ConfigurationError, match=f"put-aside has the data of {ENSEMBLE}"):
        choose_run(str(tmp_path), NAME, finds(disk))


def test_find_data_returns_none_without_data(tmp_path: Path, answers: Scans) -> None:
    answers.left.append(([], []))
    assert find_data(str(tmp_path), NAME, until_s=0.0) is None


def test_find_data_returns_none_once_another_process_has_a_plan(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gcs, "find_plan", lambda _: "a plan")
    assert find_data(str(tmp_path), NAME, until_s=0.0) is None


def damaged(disk: Disk, *slots: int, indices: tuple[int, ...] = (0, 1, 2)) -> list[str]:
    """Write damaged snapshots, and return their paths."""
    paths = [disk.save(index, *slots) / f"snapshot-{slot:020}" for index in indices for slot in slots]
    for path in paths:
        flip(path, -1, 1)
    return sorted(map(str, paths))


def test_find_data_fails_at_once_if_every_snapshot_is_damaged(disk: Disk, tmp_path: Path, answers: Scans) -> None:
    disk.vote_all(dropped(50))
    paths = damaged(disk, 50, 60)
    answers.left += [scan(disk)]
    with pytest.raises(ConfigurationError) as raised:
        find_data(str(tmp_path), NAME, until_s=math.inf)
    text = str(raised.value)
    assert "has dropped the log below slot 50, and no replica's snapshot goes so far" in text
    assert f"Damaged, and not used: {', '.join(paths)}." in text
    assert "from a backup with concoord.recover('default', source=..., storage=" in text
    assert answers.readings == 1


def test_one_intact_snapshot_is_enough(
    disk: Disk, tmp_path: Path, answers: Scans, caplog: pytest.LogCaptureFixture
) -> None:
    disk.vote_all(dropped(50))
    paths = damaged(disk, 60, indices=(0, 2))
    disk.save(1, 50)
    answers.left += [scan(disk)]
    assert find_data(str(tmp_path), NAME, until_s=math.inf) is not None
    assert all(path in caplog.text for path in paths)


def test_damaged_snapshots_are_ignored_if_the_log_is_complete(disk: Disk, tmp_path: Path, answers: Scans) -> None:
    damaged(disk, 60)
    answers.left += [scan(disk)]
    assert find_data(str(tmp_path), NAME, until_s=math.inf) is not None


def test_find_data_reads_unchanged_disks_once_while_it_waits_for_a_snapshot(
    disk: Disk, tmp_path: Path, answers: Scans
) -> None:
    disk.vote_all(dropped(50))
    damaged(disk, 60, indices=(0, 2))
    without = scan(disk)
    disk.save(1, 60)
    answers.left += [without, without, without, scan(disk)]
    assert find_data(str(tmp_path), NAME, until_s=math.inf) is not None
    assert answers.readings == 2


def test_find_data_explains_how_to_recover_without_readable_acceptors(
    disk: Disk, tmp_path: Path, answers: Scans
) -> None:
    disk.save(0, 40)
    directories = [disk.directory(Role.ACCEPTOR, index) for index in range(3)]
    for directory in directories:
        flip(last_segment(directory), 20, 0xFF)
    answers.left += [scan(disk)]
    with pytest.raises(ConfigurationError) as raised:
        find_data(str(tmp_path), NAME, until_s=0.0)
    text = str(raised.value)
    assert f"no acceptor of {ENSEMBLE} is there and readable" in text
    assert f"Damaged, and not used: {', '.join(map(str, directories))}." in text
    assert f"concoord recover --ensemble {NAME} --storage {tmp_path})" in text
    assert "move its directory elsewhere" in text


def test_find_data_waits_for_a_readable_acceptor(disk: Disk, tmp_path: Path, answers: Scans) -> None:
    whole = scan(disk)
    flip(last_segment(disk.directory(Role.ACCEPTOR, 0)), 20, 0xFF)
    ((_, damaged),) = finds(disk)
    partly = [("node", msgspec.structs.replace(damaged, acceptors={0: None}))]
    answers.left += [(partly, partly), (partly, partly), whole]
    assert find_data(str(tmp_path), NAME, until_s=math.inf) is not None
    assert len(answers.left) == 1


def test_find_data_fails_at_once_if_a_majority_is_damaged(disk: Disk, tmp_path: Path, answers: Scans) -> None:
    for index in range(3):
        disk.save(index)
    for index in range(2):
        flip(last_segment(disk.directory(Role.ACCEPTOR, index)), 20, 0xFF)
    answers.left += [scan(disk)]
    with pytest.raises(ConfigurationError, match="the data of 0, 1 are not there"):
        find_data(str(tmp_path), NAME, until_s=math.inf)


def test_journals_give_only_what_a_majority_has_accepted_in_one_ballot_up_to_the_first_gap() -> None:
    both: set[Stored] = {Joined(FIRST), accepted(0, b"a"), accepted(1, b"b"), accepted(3, b"d")}
    journals: list[set[Stored]] = [{*both, accepted(2, b"c")}, {*both, accepted(2, b"c", HIGH)}]
    assert [decided_values(journals, slot) for slot in (0, 1, 2, 3)] == [(b"a", b"b"), (b"b",), (), (b"d",)]


def test_journals_are_read_across_a_stop_sign_and_without_its_void_slots() -> None:
    second = view(1, (0, 1, 2), first_slot=1)
    old: set[Stored] = {Joined(FIRST), proposed(second), accepted(1, b"void")}
    new: set[Stored] = {*old, Joined(second), accepted(1, b"valid", HIGH, 1)}
    assert decided_values([old, old], 1) == ()
    assert decided_values([new, new], 0) == (proposed(second).pvalue.value, b"valid")
