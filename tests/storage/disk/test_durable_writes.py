"""New files and directories are synced before anything depends on them."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from concoord_ray.storage.disk import durable_writes
from concoord_ray.storage.disk.durable_writes import make_directory, replace_file, sync_directory
from concoord_ray.storage.disk.snapshot_files import SnapshotFiles
from concoord_ray.storage.disk.snapshot_format import write_file


@contextmanager
def synced(root: Path) -> Iterator[list[Path]]:
    """Record the synced paths, in order. They must be above or below ``root``."""
    fsync, seen = os.fsync, []

    def sync(descriptor: int) -> None:
        fsync(descriptor)
        paths = (*root.parents, root, *root.rglob("*"))
        seen.append(next(path for path in paths if os.path.samestat(path.stat(), os.fstat(descriptor))))

    with patch.object(os, "fsync", sync):
        yield seen


def test_the_parents_of_new_directories_are_synced(tmp_path: Path) -> None:
    with synced(tmp_path) as seen:
        make_directory(tmp_path / "a" / "b" / "c")
    assert [path for path in seen if path.is_relative_to(tmp_path)] == [tmp_path, tmp_path / "a", tmp_path / "a" / "b"]


def test_a_directory_may_have_a_relative_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with synced(tmp_path) as seen:
        make_directory(Path("a", "b"))
    assert seen[-2:] == [tmp_path, tmp_path / "a"]
    assert (tmp_path / "a" / "b").is_dir()


def test_new_directories_are_accessible_only_to_their_owner(tmp_path: Path) -> None:
    """They will contain the ensemble's secret."""
    make_directory(tmp_path / "a" / "b")
    assert [path.stat().st_mode & 0o777 for path in (tmp_path / "a", tmp_path / "a" / "b")] == [0o700, 0o700]


def test_a_backup_is_accessible_only_to_its_owner(tmp_path: Path) -> None:
    backup = tmp_path / "backup"
    backup.touch(0o644)
    write_file(backup, b"state", ensemble="e", slot=7)
    assert backup.stat().st_mode & 0o777 == 0o600


def test_the_parents_of_directories_made_by_another_process_are_synced(tmp_path: Path) -> None:
    """That may be the acceptor's previous process, killed before it synced them."""
    (tmp_path / "a" / "b").mkdir(parents=True)
    with synced(tmp_path) as seen:
        make_directory(tmp_path / "a" / "b")
    assert [path for path in seen if path.is_relative_to(tmp_path)] == [tmp_path, tmp_path / "a"]


def test_parents_without_write_access_are_not_synced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This process may not be allowed to sync them."""
    (tmp_path / "ours").mkdir()
    monkeypatch.setattr(os, "access", lambda path, mode: path != tmp_path.parent)
    with synced(tmp_path) as seen:
        make_directory(tmp_path / "ours")
    assert seen == [tmp_path]


def test_a_volume_without_full_sync_gets_an_ordinary_sync(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """That is an SMB or FUSE volume on macOS."""
    monkeypatch.setattr(durable_writes, "sys", Mock(platform="darwin"))
    monkeypatch.setattr(durable_writes, "fcntl", Mock(fcntl=Mock(side_effect=OSError(errno.ENOTSUP, "unsupported"))))
    with synced(tmp_path) as seen:
        replace_file(tmp_path / "file", [b"state"])
    assert [path.name.partition(".")[0] for path in seen] == ["file", tmp_path.name]
    monkeypatch.setattr(durable_writes, "fcntl", Mock(fcntl=Mock(side_effect=OSError(errno.EIO, "broken"))))
    with pytest.raises(OSError, match="broken"):
        replace_file(tmp_path / "file", [b"state"])


def test_a_volume_may_lack_the_sync_of_directories(tmp_path: Path) -> None:
    with patch.object(os, "fsync", side_effect=[OSError(errno.EINVAL, "unsupported"), OSError(errno.EIO, "broken")]):
        sync_directory(tmp_path)
        with pytest.raises(OSError, match="broken"):
            sync_directory(tmp_path)


def test_snapshots_of_an_earlier_process_are_synced_before_they_count(tmp_path: Path) -> None:
    """The log is truncated once they count."""
    write_file(tmp_path / f"snapshot-{7:020}", b"state", ensemble="e", slot=7)
    with synced(tmp_path) as seen:
        snapshots = SnapshotFiles(tmp_path, ensemble="e")
    assert tmp_path in seen
    assert snapshots.reach == 7
    snapshots.close()
