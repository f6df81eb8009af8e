"""One object, or the whole ensemble, goes back to a moment in the archive or to a backup in a bucket."""

from __future__ import annotations

import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.api.saved_state import recovery_state
from concoord_ray.cli import saved_state
from concoord_ray.cli.main import main
from concoord_ray.protocol.family_keys import shard_of
from concoord_ray.testing import Faults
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


def test_a_key_and_a_family_are_restored_in_place_under_traffic_while_leaders_die(
    own_ensemble: MakeEnsemble, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ensemble = own_ensemble("in-place")
    name, backup = ensemble.name, str(tmp_path / "backup")
    monkeypatch.setattr(saved_state, "connect", lambda _: None)
    faults = Faults(ensemble)
    tenants = concoord.Counter.options(name="tenants", ensemble=name).keyed()
    lock = concoord.Lock.options(name="lock", ensemble=name).remote()
    prices = concoord.Map.options(name="prices", ensemble=name).remote()
    tenants["acme"].increment(900)
    concoord.backup(backup, ensemble=name)
    stop = threading.Event()

    def bill(key: str) -> list[int]:
        totals = [tenants[key].increment()]
        while not stop.wait(0.002):
            totals.append(tenants[key].increment())
        return [*totals, tenants[key].increment()]

    tenants["acme"].increment(10**6)
    with ThreadPoolExecutor(3) as pool:
        acme, other = pool.submit(bill, "acme"), pool.submit(bill, "other")
        try:
            killed = []

            def kill_at_the_swap(step: str, *_: int) -> None:
                if step == "Adding the object" and not killed:
                    killed.append(pool.submit(faults.kill_leader))

            concoord.restore("tenants['acme']", source=backup, replace=True, ensemble=name, progress=kill_at_the_swap)
            killed[0].result(120)
            faults.wait_ready()
            faults.kill_leader()
            tenants["acme"].getvalue()
        finally:
            stop.set()
        totals, others = acme.result(120), other.result(120)
    n_before = sum(total > 10**6 for total in totals)
    assert totals[n_before:] == list(range(901, 901 + len(totals) - n_before))
    assert others == list(range(1, len(others) + 1))

    assert main(["restore", "tenants", "--source", backup, "--replace", "--ensemble", name]) == 0
    assert (list(tenants.keys()), tenants["acme"].getvalue()) == (["acme"], 900)
    with pytest.raises(concoord.GrantLost), lock as token:
        concoord.restore("lock", source=backup, replace=True, ensemble=name)
    assert lock.acquire_fenced(timeout=30) > token
    watch = prices.watch(timeout=30)
    concoord.restore("prices", source=backup, replace=True, ensemble=name)
    with pytest.raises(concoord.HistoryLost, match="restore"):
        next(watch)


def test_an_object_that_is_restored_in_place_goes_on_calling_ray(own_ensemble: MakeEnsemble, tmp_path: Path) -> None:
    name, backup = own_ensemble("calling", acceptors=1, replicas=1).name, str(tmp_path / "backup")

    @ray.remote(num_cpus=0)
    def when_set(event: Any) -> bool:
        return bool(event.wait(120))

    @concoord.replicated
    class Caller:
        def start(self, event: Any) -> None:
            self.ref = when_set.remote(event)

        async def finish(self) -> Any:
            return await self.ref

    event = concoord.Event.options(name="event", ensemble=name).remote()
    caller = Caller.options(name="caller", ensemble=name).remote()
    finish = caller.finish.options(timeout=120)
    caller.start(event)
    concoord.backup(backup, ensemble=name)
    concoord.restore("caller", source=backup, replace=True, ensemble=name)
    event.set()
    assert finish() is True  # The task was still running.
    concoord.restore("caller", source=backup, replace=True, ensemble=name)
    with pytest.raises(concoord.OutcomeUnknown, match="restore"):
        finish()
    caller.start(event)
    assert finish() is True


@pytest.mark.weekly
def test_a_sharded_family_is_restored_in_place_shard_by_shard(own_ensemble: MakeEnsemble, tmp_path: Path) -> None:
    east, west = shards = [own_ensemble(name, acceptors=1, replicas=1).name for name in ("east", "west")]
    tenants = concoord.Counter.options(name="tenants", ensemble=shards).keyed()
    keys = {name: [key for key in range(20) if shard_of(str(key), (east, west)) == name][:3] for name in shards}
    saved = {key: 900 for name in shards for key in keys[name][:2]}  # The third key of each shard comes later.

    def contents(family: Any) -> dict[int, int]:
        return {key: value for key, value, _ in family.each().getvalue()}

    def restore(name: str, ensemble: str, backup: str) -> Any:
        return concoord.restore(name, source=tmp_path / backup, replace=True, ensemble=ensemble)

    list(tenants.each(saved).increment(900))
    for name in shards:
        concoord.backup(tmp_path / name, ensemble=name)
    list(tenants.each(keys[east] + keys[west]).increment())
    changed = contents(tenants)

    key = keys[west][0]
    with pytest.raises(concoord.ConfigurationError, match=f"belongs in '{west}'"):
        restore(f"tenants[{key}]", east, backup=west)
    with pytest.raises(concoord.ConfigurationError, match=f"belongs in '{west}'"):
        restore("tenants", east, backup=west)
    assert contents(tenants) == changed
    assert restore(f"tenants[{key}]", west, backup=west).getvalue() == 900
    assert contents(tenants) == changed | {key: 900}

    restore("tenants", west, backup=west)
    assert contents(tenants) == saved | {key: changed[key] for key in keys[east]}
    restored = restore("tenants", east, backup=east)
    found = concoord.Counter.options(name="tenants", ensemble=shards).keyed()
    assert restored == found == tenants
    assert contents(restored) == contents(found) == contents(tenants) == saved
    assert [tenants[keys[name][2]].increment() for name in shards] == [1, 1]
