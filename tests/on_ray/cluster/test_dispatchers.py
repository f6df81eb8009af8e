"""Which dispatchers a shutdown waits for."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from concoord_ray.config import Config
from concoord_ray.errors import ConfigurationError
from concoord_ray.on_ray.cluster import dispatchers
from concoord_ray.on_ray.dispatcher import loop
from concoord_ray.on_ray.dispatcher.ref_store import RefStore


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
    assert parts.named_actors.find_actor.return_value.leave.options.return_value.remote.called is is_awaited
    assert parts.delete_dispatcher_records.called


@pytest.mark.parametrize("is_attached", [False, True])
def test_a_dispatcher_that_cannot_call_the_stopping_ensemble_leaves_at_once(
    monkeypatch: pytest.MonkeyPatch, is_attached: bool
) -> None:
    """A dispatcher that starts just before the shutdown cannot connect any more."""
    monkeypatch.setattr(loop, "RETRY_S", 0.0)
    link, done = Mock(config=Config(), **{"call.return_value": 1}), Mock()
    dispatcher = loop.Dispatcher("job", link, RefStore(), Mock())
    if is_attached:
        dispatcher._attach()
    link.call.side_effect = ConfigurationError("The ensemble is being stopped.")
    dispatcher.leave(done)
    dispatcher.run_once()
    done.assert_called_once()
