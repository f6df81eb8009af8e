"""One object, or the whole ensemble, goes back to a moment in the archive or to a backup in a bucket."""

from __future__ import annotations

import json
import time
from datetime import datetime, timedelta
from pathlib import Path

import pytest

import concoord_ray as concoord
from concoord_ray.api.saved_state import recovery_state
from concoord_ray.cli import saved_state
from concoord_ray.cli.main import main
from tests.integration.conftest import MakeEnsemble

pytestmark = [pytest.mark.ray, pytest.mark.timeout(600)]


def now() -> datetime:
    """Return a moment that is clearly between the calls before and after."""
    time.sleep(0.01)
    moment = datetime.now().astimezone()
    time.sleep(0.01)
    return moment


def test_an_object_comes_back_beside_the_others_and_then_the_ensemble_goes_back_and_forth(
    own_ensemble: MakeEnsemble, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    url, backup = f"file://{tmp_path}/archive", f"file://{tmp_path}/archive/monday"
    name = own_ensemble("undo", archive=url, acceptors=1, replicas=1).name
    monkeypatch.setattr(saved_state, "connect", lambda _: None)
    empty = now()
    prices = concoord.Map.options(name="prices", ensemble=name).remote()
    hits = concoord.Counter.options(name="hits", ensemble=name).remote()
    prices.set("tea", 3)
    assert main(["backup", backup, "--ensemble", name]) == 0
    prices.set("tea", 4)
    hits.increment()
    before = now()
    prices.clear()
    hits.increment()

    assert concoord.restore("prices", at=before, to="old", ensemble=name).get("tea") == 4
    assert concoord.restore("prices", source=backup, to="monday", ensemble=name).get("tea") == 3
    assert (prices.get("tea"), hits.increment()) == (None, 3)
    with pytest.raises(concoord.ObjectExists):
        concoord.restore("prices", at=before, ensemble=name)
    with pytest.raises(concoord.NoSuchObject, match="no object called 'prices'"):
        concoord.restore("prices", at=empty, to="none", ensemble=name)
    with pytest.raises(concoord.ConfigurationError, match="begins at"):
        concoord.restore("prices", at=before - timedelta(days=1), to="none", ensemble=name)
    concoord.delete("hits", ensemble=name)
    assert main(["restore", "hits", "--at", before.isoformat(), "--ensemble", name]) == 0
    assert concoord.get("hits", ensemble=name).increment(10) == 11
    latest = now()

    with pytest.raises(concoord.ConfigurationError, match="force=True"):
        concoord.recover(name, source=url, at=before)
    monkeypatch.setattr(recovery_state, "flush_if_recent", lambda *_: None)  # As if ``before`` were long ago.
    concoord.recover(name, source=url, at=before, force=True)
    assert concoord.list_objects(ensemble=name) == ["prices", "hits"]
    assert concoord.get("prices", ensemble=name).get("tea") == 4
    assert main(["recover", "--ensemble", name, "--at", latest.isoformat(), "--force"]) == 0
    assert concoord.get("hits", ensemble=name).getvalue() == 11

    concoord.shutdown(name)
    capsys.readouterr()
    assert main(["archive", url, "--json"]) == 0
    (listed,) = json.loads(capsys.readouterr().out)
    assert (listed["name"], listed["is_released"]) == (name, True)
    assert datetime.fromisoformat(listed["earliest"]) < empty < latest < datetime.fromisoformat(listed["latest"])
    assert main(["archive", url]) == 0
    assert listed["snapshots"][-1]["url"] in capsys.readouterr().out
