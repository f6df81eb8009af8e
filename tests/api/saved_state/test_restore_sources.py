"""Backups go to URLs and come back from them, and a source or a time that cannot work is refused with the reason."""

from __future__ import annotations

from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import Any

import pytest

from concoord_ray.api.saved_state.backups import backup_writer
from concoord_ray.api.saved_state.restore_sources import checked_time, read_source
from concoord_ray.errors import ConfigurationError, StorageCorrupt
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.on_ray.cluster.progress import ignore_progress
from tests.storage.disk.pieces import flip

SNAPSHOT = bytes(StateMachine("e").snapshot())


def test_a_backup_at_a_url_is_the_same_as_in_a_file(tmp_path: Path) -> None:
    path = tmp_path / "new" / "monday"
    backup_writer(f"file://{path}")(SNAPSHOT)
    assert path.stat().st_mode & 0o777 == 0o600
    for source in (f"file://{path}", path):
        assert read_source(source, "default", None, ignore_progress).saved.snapshot == SNAPSHOT
        with pytest.raises(ConfigurationError, match="at= needs an archive"):
            read_source(source, "default", 1, ignore_progress)
    flip(path, -1, 1)
    with pytest.raises(StorageCorrupt, match=f"file://{path}: its content does not match"):
        read_source(f"file://{path}", "default", None, ignore_progress)


def test_a_url_with_nothing_at_it_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match="no backup there, and no archive of an ensemble called 'default'"):
        read_source(f"file://{tmp_path}/nothing", "default", None, ignore_progress)


@pytest.mark.parametrize("url", ["s3://team", "s3://team/backups/", "ftp://team/monday"])
def test_a_backup_needs_the_url_of_one_object(url: str) -> None:
    with pytest.raises(ConfigurationError, match=f"path='{url}'"):
        backup_writer(url)


@pytest.mark.parametrize(
    "at", ["yesterday", 17, datetime.now(timezone.utc) + timedelta(days=1)], ids=["text", "number", "future"]
)
def test_a_time_is_a_datetime_in_the_past(at: Any) -> None:
    with pytest.raises(ConfigurationError, match="at="):
        checked_time(at)
