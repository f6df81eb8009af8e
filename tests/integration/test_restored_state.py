"""Replicas restored from snapshots have the same state, and objects that prevent a snapshot or a restore are named."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray import MemberStatus
from concoord_ray.caller.ensemble_connection import connection_to
from concoord_ray.cluster import actors
from concoord_ray.protocol.commands import Flush
from tests.integration.conftest import MakeEnsemble
from tests.integration.members import a_follower, await_full_strength, await_restart, kill, kill_with_data, leader
from tests.integration.waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.slow]


class CacheState:
    def __init__(self) -> None:
        self.until: dict[str, float] = {}

    def put(self, key: str, for_s: float) -> None:
        self.until[key] = concoord.now() + for_s

    @concoord.readonly
    def has(self, key: str) -> bool:
        return self.until[key] > concoord.now()

    @concoord.readonly
    def time(self) -> float:
        return concoord.now()


Cache = concoord.replicated(CacheState)


def test_reads_see_the_time_advance_without_writes(own_ensemble: MakeEnsemble) -> None:
    name = "cache"
    own_ensemble(name)
    cache = Cache.options(name="cache", ensemble=name).remote()
    lock = concoord.Lock.options(name="lock", ensemble=name).remote()
    cache.put("a", 2.0)
    lock.acquire()
    began_s = time.monotonic()
    assert cache.has("a")
    time.sleep(3.0)
    assert not cache.has("a")
    (holder,) = lock.inspect().holders
    assert holder.for_s == pytest.approx(time.monotonic() - began_s, abs=1.0)
    before_s = time.time()
    told_s = cache.time()
    assert before_s <= told_s <= time.time()
    kill(leader(await_full_strength(name)))
    assert cache.time() >= told_s
    (holder,) = lock.inspect().holders
    assert holder.for_s == pytest.approx(time.monotonic() - began_s, abs=1.0)


RETRY_S = 1.0


class DelicateState:
    """Cannot be restored while the file ``obstacle`` exists, except in a process that has executed its calls."""

    def __init__(self, obstacle: str) -> None:
        self.obstacle = obstacle
        self.count = 0

    def increment(self) -> int:
        os.environ["DELICATE_HAS_RUN"] = "1"
        self.count += 1
        return self.count

    def __getstate__(self) -> dict[str, Any]:
        return {"obstacle": self.obstacle, "count": self.count}

    def __setstate__(self, state: dict[str, Any]) -> None:
        if Path(state["obstacle"]).exists() and "DELICATE_HAS_RUN" not in os.environ:
            raise ZeroDivisionError("in the way")
        self.__dict__.update(state)


Delicate = concoord.replicated(determinism="ignore")(DelicateState)


def test_status_names_an_object_that_cannot_be_restored_until_it_can(
    own_ensemble: MakeEnsemble, tmp_path: Path
) -> None:
    name, obstacle, data = "delicate", tmp_path / "obstacle", tmp_path / "data"
    own_ensemble(name, storage=str(data), disk_retry_s=RETRY_S, snapshot_log_bytes=4 << 10)
    counter = Delicate.options(name="counter", ensemble=name).remote(str(obstacle))
    assert [counter.increment() for _ in range(300)][-1] == 300
    follower = a_follower(await_full_strength(name))

    def now() -> MemberStatus:
        return concoord.status(name).replicas[follower.index]

    def failed_restore() -> str:
        fault = now().fault or ""
        return fault if "ZeroDivisionError: in the way (raised in " in fault else ""

    until(lambda: list(data.glob(f"*/*/replica-{follower.index}/snapshot-*")))
    obstacle.touch()
    kill(follower)
    for already in range(300, 303):
        assert "DelicateState, object 1 called 'counter'" in until(failed_restore)
        assert counter.increment() == already + 1
        time.sleep(RETRY_S)  # By then the replica tries again.
    obstacle.unlink()
    assert counter.increment() == 304
    reached = max(each.applied_slot or 0 for each in concoord.status(name).replicas)
    until(lambda: now().fault is None and (now().applied_slot or 0) >= reached)


def test_each_start_tries_missing_code_again(own_ensemble: MakeEnsemble, tmp_path: Path) -> None:
    name, obstacle, settings = "delicate", tmp_path / "obstacle", {"acceptors": 1, "replicas": 1}
    own_ensemble(name, storage=str(tmp_path / "data"), **settings)
    counter = Delicate.options(name="counter", ensemble=name).remote(str(obstacle))
    counter.increment()
    concoord.shutdown(name)
    obstacle.touch()
    own_ensemble(name, storage=str(tmp_path / "data"), **settings)
    with pytest.raises(concoord.Quarantined, match="in the way"):
        counter.increment()
    concoord.backup(tmp_path / "backup", name)
    concoord.shutdown(name)
    obstacle.unlink()
    own_ensemble(name, storage=str(tmp_path / "data"), **settings)
    assert counter.increment() == 2
    concoord.recover(name, source=tmp_path / "backup", force=True)
    assert concoord.get("counter", ensemble=name).increment() == 2


class TurnsState:
    def __init__(self) -> None:
        self.given = 0
        self.turns: dict[str, Any] = {}

    def give(self) -> int:
        self.given += 1
        return self.given

    def spoil(self) -> None:
        self.turns["next"] = (number for number in range(3))


class MendedState(TurnsState):
    def spoil(self) -> None: ...


Turns = concoord.replicated(TurnsState)


def truncated_below(name: str) -> int:
    """Return the slot below which the leader has truncated the log, as far as the acceptors know."""
    plan = connection_to(name).plan
    reports = actors.describe(plan, actors.members_of(plan)).reports
    return max((report.dropped_below for report in reports.values()), default=0)


def test_an_object_that_cannot_be_pickled_is_quarantined_and_the_others_are_saved(
    own_ensemble: MakeEnsemble, tmp_path: Path
) -> None:
    name = "spoilt"
    own_ensemble(name, truncate_slots=1)
    turns = Turns.options(name="turns", ensemble=name).remote()
    large = concoord.Map.options(name="large", ensemble=name).remote({"a": bytes(2 << 20)})
    assert [turns.give() for _ in range(100)][-1] == 100
    turns.spoil()
    spoilt_below = connection_to(name).client.call(Flush())
    concoord.backup(tmp_path / "backup", name)
    (found,) = until(lambda: concoord.status(name).quarantined)
    assert "TurnsState, object 1 called 'turns': self.turns['next'] (generator)" in found.cause
    until(lambda: truncated_below(name) >= spoilt_below)  # Otherwise a new replica could execute ``spoil`` again.
    for index in range(3):  # Until no replica is left that had the generator.
        lost = await_full_strength(name).replicas[index]
        kill_with_data(lost)
        await_restart(name, "replicas", lost)
        until(lambda: all((replica.applied_slot or 0) > 100 for replica in concoord.status(name).replicas))
    assert len(large["a"]) == 2 << 20
    with pytest.raises(concoord.Quarantined, match="stays quarantined"):
        concoord.resume(turns)
    assert concoord.upgrade(turns, MendedState).give() == 101
    until(lambda: {replica.fault for replica in concoord.status(name).replicas} == {None})
