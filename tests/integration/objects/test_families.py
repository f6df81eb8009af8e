"""Families on Ray: their handles work in tasks, and their keys outlast the leader, a crash and a deletion."""

from __future__ import annotations

import asyncio
import ctypes
from multiprocessing import get_context
from operator import methodcaller
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.client.client_thread import Client
from concoord_ray.on_ray.caller.ensemble_connection import connections
from concoord_ray.testing import Faults
from tests.integration.conftest import MakeEnsemble
from tests.integration.members import await_all_alive, await_full_strength, kill, leader, paused
from tests.integration.waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.timeout(600), pytest.mark.usefixtures("cluster")]


def test_keys_outlast_the_leader_a_crash_and_a_deletion(concoord_faults: Faults, tmp_path: Path) -> None:
    @concoord.replicated(determinism="ignore")
    class Cell:
        def __init__(self, value: int) -> None:
            self.value = value

        def set(self, value: int) -> None:
            self.value = value

        @concoord.readonly
        def get(self) -> int:
            return self.value

        def crash(self) -> None:
            ctypes.string_at(0)

    @ray.remote
    def count(locks: Any, cells: Any, times: int) -> None:
        for turn in range(times):
            with locks[str(turn % 3)]:
                cells[turn % 3].set(cells[turn % 3].get() + 1)

    concoord_faults.wait_ready()
    ensemble = concoord_faults.ensemble
    locks = concoord.Lock.options(name="locks", ensemble=ensemble.name).keyed()
    limits = concoord.RateLimiter.options(name="limits", ensemble=ensemble.name).keyed(rate=5, burst=10)
    cells = Cell.options(name="cells", ensemble=ensemble.name).keyed(0)
    counting = [count.remote(locks, cells, 150) for _ in range(2)]
    with locks["held"]:
        until(lambda: cells[0].get() > 2)
        kill(leader(await_full_strength(ensemble.name)))
        assert ray.get(locks["held"].acquire.remote(blocking=False)) is False
    ray.get(counting)
    assert (asyncio.run(limits["a"].acquire.aio()), ray.get(locks["new"].locked.remote())) == (True, False)
    names = ["locks", "limits", "cells", "cells[0]", "cells[1]", "cells[2]"]
    brief = Cell.options(name="brief", ensemble=ensemble.name, idle_ttl=0.5).keyed(0)
    ray.get(brief.configure.remote(5))
    assert brief["a"].get() == 5
    until(lambda: concoord.list_objects(ensemble=ensemble.name) == [*names, "brief"])
    assert (list(cells.keys()), ray.get(cells.contains.remote(3))) == ([0, 1, 2], False)

    for key in (9, 0):
        with pytest.raises(concoord.Quarantined):
            cells[key].crash()
    assert [cells[9].get(), cells[1].get(), concoord.resume(cells[0]).get()] == [0, 100, 100]

    concoord.backup(tmp_path / "backup", ensemble.name)
    concoord.delete(cells[2])
    concoord.restore("cells[2]", source=tmp_path / "backup", ensemble=ensemble.name)
    assert cells[2].get() == 100
    copy = concoord.restore("cells", to="copy", source=tmp_path / "backup", ensemble=ensemble.name)
    assert [copy[key].get() for key in (0, 1, 9)] == [100, 100, 0]


def test_a_family_in_two_ensembles_needs_only_that_of_a_key(own_ensemble: MakeEnsemble, tmp_path: Path) -> None:
    def counters() -> Any:
        return concoord.Counter.options(name="all", ensemble=["one", "two"]).keyed()

    @ray.remote(max_calls=1)
    def in_new_process(family: Any) -> tuple[int, set[str]]:
        return (family or counters())[0].increment(), {each.plan.name for each in connections()} & {"one", "two"}

    @ray.remote(max_calls=1)
    def in_a_fork(family: Any) -> Any:
        with patch.object(Client, "wait_until_open") as wait, get_context("fork").Pool(1) as pool:
            assert not wait.called
            return pool.apply_async(methodcaller("getvalue"), (family[0],)).get(60)

    first = await_all_alive(own_ensemble("one", acceptors=1, replicas=1, storage=tmp_path / "one").name)
    own_ensemble("two", acceptors=1, replicas=1)
    concoord.backup(tmp_path / "before", "two")
    family = counters()
    assert ray.get(family.configure.remote(0)) is None
    with paused((*first.replicas, *first.acceptors, *first.registries)):
        assert ray.get(in_new_process.remote(family)) == (1, {"two"})
        assert ray.get(in_new_process.remote(None))[0] == ray.get(in_a_fork.remote(family)) == 2

    concoord.backup(tmp_path / "backup", "two")
    for name, to in (("all[0]", None), ("all", "copy")):
        with pytest.raises(concoord.ConfigurationError, match="belongs in 'two'"):
            concoord.restore(name, to=to, source=tmp_path / "backup", ensemble="one")
    concoord.recover("two", source=tmp_path / "before", force=True)
    assert ray.get(in_new_process.remote(None))[0] == 1
    concoord.shutdown("two")
    own_ensemble("two", acceptors=1, replicas=1)
    with pytest.raises(concoord.ConfigurationError, match="cannot be changed"):
        concoord.Counter.options(name="all", ensemble="two").keyed()
    concoord.shutdown("one")
    with pytest.raises(concoord.ConfigurationError, match=r"start \['one'\] once more"):
        concoord.Counter.options(name="all", ensemble="two").keyed()
    own_ensemble("one", acceptors=1, replicas=1, storage=tmp_path / "one")
    concoord.restore("all", source=tmp_path / "backup", ensemble="two")
    assert concoord.get("all", ensemble="one")[0].getvalue() == 2
