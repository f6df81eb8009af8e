"""No backup, snapshot or log has a secret, their files are private, and a recovery changes the ensemble's secret."""

from __future__ import annotations

import base64
import os
import shutil
from collections import defaultdict
from pathlib import Path
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray.cli.classic.join_ticket import known_token
from concoord_ray.cli.classic.private_files import users_token
from concoord_ray.on_ray.cluster.records.gcs import find_plan
from concoord_ray.on_ray.ray_private.local_processes import user_clusters
from concoord_ray.paxos.messages import Accepted
from concoord_ray.storage.disk.vote_log import SEGMENT_PREFIX, read_segment
from tests.integration.conftest import MakeEnsemble

pytestmark = [pytest.mark.ray, pytest.mark.weekly]

NAME = "secretive"


def secret() -> bytes:
    plan = find_plan(NAME)
    assert plan is not None
    return plan.secret


def contents(folder: Path) -> dict[str, bytes]:
    """Return the files below a folder by name. Of an acceptor's segments, return only the values of the log."""
    found: dict[str, bytes] = defaultdict(bytes)
    for path in filter(Path.is_file, folder.rglob("*")):
        if path.name.startswith(SEGMENT_PREFIX):
            records = read_segment(path)[1]
            found["log"] += b"".join(each.pvalue.value for each in records if isinstance(each, Accepted))
        else:
            found[path.name.partition("-")[0]] += path.read_bytes()
    return found


def test_no_backup_snapshot_or_log_has_a_secret(own_ensemble: MakeEnsemble, tmp_path: Path) -> None:
    settings: dict[str, Any] = {"replicas": 1, "acceptors": 1, "storage": tmp_path / "data"}
    ensemble = own_ensemble(NAME, **settings)
    lock = concoord.Lock.options(ensemble=NAME).remote()
    values = concoord.Map.options(name="values", ensemble=NAME).remote()
    with lock:
        values["key"] = ["a stored value", lock, values, ensemble]
        concoord.backup(tmp_path / "backup", NAME)
    old = secret()
    assert repr(old) not in repr(find_plan(NAME))
    (tmp_path / "copy").mkdir(0o700)
    for path in list((tmp_path / "data").rglob(f"{SEGMENT_PREFIX}*")):  # A snapshot may let the acceptor drop these.
        shutil.copy(path, tmp_path / "copy")
    concoord.shutdown(NAME)
    concoord.recover(NAME, source=tmp_path / "backup", **settings)
    new = secret()
    assert new != old
    concoord.shutdown(NAME)

    found = contents(tmp_path)
    assert {name for name, data in found.items() if b"a stored value" in data} >= {"backup", "snapshot", "log"}
    rays = os.environ.get("RAY_AUTH_TOKEN") or (Path.home() / ".ray" / "auth_token").read_text()
    for each in (old, new, rays.encode(), users_token().encode(), known_token(None).key):
        for form in (each, each.hex().encode(), base64.b64encode(each)[:-4]):
            assert [name for name, data in found.items() if form in data] == []
    private = [*tmp_path.iterdir(), *tmp_path.rglob(f"{SEGMENT_PREFIX}*"), *tmp_path.rglob("snapshot-*")]
    assert [path for path in private if path.stat().st_mode & 0o077] == []


def test_the_cluster_is_found_among_this_users_processes(cluster: str) -> None:
    assert cluster in user_clusters()
