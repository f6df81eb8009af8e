"""Which dispatchers a shutdown waits for."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from concoord_ray.config import Config
from concoord_ray.on_ray.cluster import dispatchers


@pytest.mark.parametrize(
    ("storage", "archive", "is_owner", "is_awaited"),
    [
        pytest.param("/disks", "", False, True, id="storage"),
        pytest.param("/disks", "file:///bucket", True, True, id="both, stopped by force"),
        pytest.param("/disks", "file:///bucket", False, False, id="both, released"),
        pytest.param("", "file:///bucket", True, False, id="archive"),
    ],
)
def test_a_shutdown_waits_for_dispatchers_only_while_members_with_disks_serve(
    monkeypatch: pytest.MonkeyPatch, storage: str, archive: str, is_owner: bool, is_awaited: bool
) -> None:
    parts = Mock(**{"jobs_with_dispatchers.return_value": ["job"], "find_run.return_value.is_owner": is_owner})
    for name in ("jobs_with_dispatchers", "named_actors", "member_requests", "records", "delete_dispatcher_records"):
        monkeypatch.setattr(dispatchers, name, getattr(parts, name))
    monkeypatch.setattr("concoord_ray.on_ray.cluster.records.gcs.find_run", parts.find_run)
    dispatchers.stop_dispatchers(Mock(config=Config(storage=storage, archive=archive)))
    assert parts.named_actors.find_actor.return_value.leave.remote.called is is_awaited
    assert parts.delete_dispatcher_records.called
