"""``concoord init --wait-for-nodes 3`` goes on with two nodes only if they can continue the saved ensemble."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

from concoord_ray.api.ensembles.ensemble import Ensemble, init
from concoord_ray.cli import init as init_command
from concoord_ray.cli.main import make_parser
from concoord_ray.errors import ConfigurationError
from concoord_ray.on_ray.cluster.node_disks import disk_scan
from concoord_ray.on_ray.cluster.node_disks.disk_scan import DiskScan
from concoord_ray.on_ray.cluster.node_disks.node_disk import scan_disk
from concoord_ray.on_ray.cluster.placement import ray_nodes
from concoord_ray.on_ray.cluster.placement.placement import Node
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.on_ray.handover import observer
from tests.storage.disk.remnants import ENSEMBLE, FIRST, NAME, Disk


@pytest.fixture(autouse=True)
def scans(cluster: object, monkeypatch: pytest.MonkeyPatch) -> list[DiskScan]:
    """The results of the next scans of a cluster with two nodes. The last is repeated."""
    left: list[DiskScan] = []
    monkeypatch.setattr(disk_scan, "scan_nodes", lambda *_, **__: left.pop(0) if len(left) > 1 else left[0])
    for module in (init_command, ray_nodes):
        monkeypatch.setattr(module, "find_nodes", lambda *_: {node: Node(node) for node in "01"})
    monkeypatch.setattr("concoord_ray.on_ray.cluster.members.draining_nodes", set)
    monkeypatch.setattr(init_command, "connect", lambda _: None)
    monkeypatch.setattr(init_command, "_POLL_INTERVAL_S", 0.0)
    monkeypatch.setattr(init_command, "_SCAN_INTERVAL_S", 0.0)
    monkeypatch.setattr(Ensemble, "status", lambda _: SimpleNamespace(is_ready=True, warnings=(), notes=()))
    return left


def scan_of(root: Path, n_with_data: int) -> DiskScan:
    finds = []
    for index in range(n_with_data):
        disk = Disk(root / f"{index}-of-{n_with_data}")
        disk.vote(index, FIRST)
        finds += [(str(index), data) for data in scan_disk(str(disk.root), NAME, 0.0)]
    return DiskScan(finds, {})


def start(storage: Path, *flags: str) -> None:
    arguments = ["init", "--wait-for-nodes=3", f"--storage={storage}", "--timeout=30", *flags]
    options = make_parser("init").parse_args(arguments)
    assert options.run(options) == 0


def test_the_wait_ends_when_a_majority_has_brought_its_data(tmp_path: Path, scans: list[DiskScan]) -> None:
    scans += [scan_of(tmp_path, n_with_data) for n_with_data in range(3)]
    start(tmp_path)
    plan = gcs.find_plan(NAME)
    assert plan is not None
    assert plan.ensemble == ENSEMBLE


@pytest.mark.parametrize("n_with_data", [0, 1])
def test_with_fewer_data_it_waits_for_all(tmp_path: Path, scans: list[DiskScan], n_with_data: int) -> None:
    scans.append(scan_of(tmp_path, n_with_data))
    with pytest.raises(ConfigurationError, match="2 of 3 nodes have joined the cluster before the timeout"):
        start(tmp_path, "--timeout=0.1")


@pytest.mark.parametrize("has_archive", [False, True])
def test_no_empty_ensemble_begins_if_the_data_leave_after_the_wait(
    tmp_path: Path, scans: list[DiskScan], has_archive: bool
) -> None:
    scans += [scan_of(tmp_path, 2), scan_of(tmp_path, 0)]
    flags = [f"--archive={tmp_path.as_uri()}/archive"] if has_archive else []
    with pytest.raises(ConfigurationError, match="have left the cluster during its start"):
        start(tmp_path, *flags)
    assert gcs.find_plan(NAME) is None


def test_another_process_may_start_the_ensemble_after_the_wait(
    tmp_path: Path, scans: list[DiskScan], monkeypatch: pytest.MonkeyPatch
) -> None:
    find_data = vars(observer)["find_data"]

    def come_too_late(*arguments: object, **options: object) -> object:
        monkeypatch.setattr(observer, "find_data", find_data)
        init(storage=tmp_path)
        return find_data(*arguments, **options)

    monkeypatch.setattr(observer, "find_data", come_too_late)
    scans.append(scan_of(tmp_path, 2))
    start(tmp_path)
