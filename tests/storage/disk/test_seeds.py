"""Seeds: a recovered ensemble's initial state is on disk before it begins, and counts only once it has begun."""

from __future__ import annotations

import itertools
import os
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from concoord_ray.on_ray.cluster.node_disks.node_disk import NO_SNAPSHOT, NodeData, scan_disk
from concoord_ray.on_ray.cluster.node_disks.start_from_disks import choose_run
from concoord_ray.paxos.messages import Role
from concoord_ray.storage.disk.snapshot_files import SnapshotFiles
from tests.storage.disk.pieces import flip
from tests.storage.disk.remnants import ENSEMBLE, FIRST, NAME, Disk, view

SLOT = 50
#: The first view of a recovered ensemble.
BEGUN = view(0, (0, 1, 2), first_slot=SLOT)


class Died(BaseException):
    """The machine lost its power."""


class Power:
    """Raises ``Died`` at a given file operation and at all later ones."""

    def __init__(self, steps: int) -> None:
        self._left = steps
        self.is_lost = False

    def step(self, do: Callable[..., Any]) -> Callable[..., Any]:
        def done(*args: Any, **settings: Any) -> Any:
            if self._left == 0:
                self.is_lost = True
                raise Died
            self._left -= 1
            return do(*args, **settings)

        return done


def deaths(do: Callable[[], None]) -> Iterator[bool]:
    """Repeat ``do``, each time dying a step later, until it completes."""
    for steps in itertools.count():
        power = Power(steps)
        of_paths: dict[str, Any] = {name: power.step(getattr(Path, name)) for name in ("rename", "replace", "unlink")}
        with suppress(Died), patch.object(os, "fsync", power.step(os.fsync)), patch.multiple(Path, **of_paths):
            do()
        yield power.is_lost
        if not power.is_lost:
            return


def finds(disk: Disk, node: str = "node") -> list[tuple[str, NodeData]]:
    return [(node, kept) for kept in scan_disk(str(disk.root), NAME, 60.0)]


@pytest.fixture
def disk(tmp_path: Path) -> Disk:
    return Disk(tmp_path, first=BEGUN)


def files_of(disk: Disk) -> closing[SnapshotFiles]:
    return closing(SnapshotFiles(disk.directory(Role.REPLICA, 0), ensemble=ENSEMBLE))


def test_an_ensemble_that_never_began_is_not_restarted(disk: Disk) -> None:
    for index in range(3):
        disk.save_seed(index, SLOT)
    assert choose_run(str(disk.root), NAME, finds(disk)) == (None, "")


def test_the_previous_ensemble_is_restarted_if_the_recovered_one_never_began(disk: Disk, tmp_path: Path) -> None:
    disk.save_seed(0, SLOT)
    old = Disk(tmp_path / "old")
    old.vote_all(FIRST)
    ((_, kept),) = finds(old)
    found, lack = choose_run(
        str(disk.root), NAME, [*finds(disk), ("node", NodeData("f" * 32, {}, {}, may_have_begun=False)), ("node", kept)]
    )
    assert found is not None
    assert lack == ""


def test_a_seed_on_any_node_counts_once_the_ensemble_has_begun(disk: Disk, tmp_path: Path) -> None:
    disk.vote_all(BEGUN)
    assert "no replica's snapshot" in choose_run(str(disk.root), NAME, finds(disk))[1]
    other = Disk(tmp_path / "other")
    other.save_seed(3, SLOT)
    found, lack = choose_run(str(disk.root), NAME, [*finds(disk), *finds(other, "other node")])
    assert found is not None
    assert found.layout is not None
    assert (lack, found.layout.nodes[3]) == ("", "other node")


def test_a_damaged_seed_does_not_count(disk: Disk) -> None:
    directory = disk.save_seed(0, SLOT)
    disk.vote_all(BEGUN)
    assert finds(disk)[0][1].replicas == {0: SLOT}
    seed = directory / f"seed-{SLOT:020}"
    flip(seed, seed.stat().st_size - 1, 1)
    assert finds(disk)[0][1].replicas == {0: NO_SNAPSHOT}


def test_a_crash_while_a_seed_is_written_leaves_nothing_to_restart(disk: Disk) -> None:
    def write() -> None:
        with files_of(disk) as files:
            files.write_bootstrap(SLOT, b"a seed")

    seen = []
    for has_died in deaths(write):
        assert choose_run(str(disk.root), NAME, finds(disk)) == (None, "")
        seen.append(has_died)
    assert seen == [True] * (len(seen) - 1) + [False]
    assert len(seen) > 3
    assert [path.name for path in disk.directory(Role.REPLICA, 0).iterdir() if path.suffix] == []


def test_a_crash_while_a_seed_becomes_a_snapshot_loses_nothing(disk: Disk) -> None:
    disk.save_seed(0, SLOT)
    disk.vote_all(BEGUN)

    def begin() -> None:
        with files_of(disk) as files:
            files.adopt_bootstrap()

    for has_died in deaths(begin):
        found, lack = choose_run(str(disk.root), NAME, finds(disk))
        assert found is not None
        assert lack == ""
        assert finds(disk)[0][1].replicas == {0: SLOT}
        if not has_died:
            with files_of(disk) as files:
                assert files.newest() == (SLOT, b"a seed")


def test_a_seed_counts_for_the_reach_of_its_directory(disk: Disk) -> None:
    disk.save_seed(0, SLOT)
    with files_of(disk) as files:
        assert files.reach == SLOT
