"""Classes that depend on the order of sets, on ``hash`` or on ``numpy.empty`` work as they do in one process.

They do so through every fault, and no replica ever needs a copy of another's state.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import concoord_ray as concoord
from concoord_ray.protocol.decoding import decode_outline
from concoord_ray.storage.disk.decided_log_files import read_saved
from concoord_ray.testing import Faults
from tests.integration.conftest import MakeEnsemble
from tests.integration.members import await_all_alive, kill

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.timeout(600)]


@dataclass(frozen=True)
class Host:
    name: str
    port: int | None


class Worker:
    def __init__(self, number: int) -> None:
        self.number = number


@concoord.replicated
class Pools:
    def __init__(self) -> None:
        self.codes = {f"code {number}" for number in range(100_000)}
        self.ports = set(range(8000, 9000, 8))
        self.hosts = {Host(f"node {number}", number % 2 or None) for number in range(200)}
        self.workers = {Worker(number) for number in range(1000)}
        self.inboxes = {asyncio.Queue[str](size) for size in range(100)}
        self.frames = np.empty((100, 1000))
        self.taken: list[Any] = []

    def take(self) -> Any:
        port = self.ports.pop()
        self.ports.add(port + 1024)
        self.taken.append((self.codes.pop(), port, self.hosts.pop().name, [tag for tag in {"a", "b", "c", "d", "e"}]))  # noqa: C416, PLC0208
        self.taken[-1] += self.workers.pop().number, self.inboxes.pop().maxsize
        self.frames[len(self.taken)] = np.empty(1000) + 1
        return self.taken[-1]

    def tell(self) -> Any:
        return self.taken, list(self.codes)[:50], list(self.ports), hash(("text", None)), self.frames.sum()


def adding(tag: str) -> Callable[[list[str]], list[str]]:
    return lambda old: list({*old, tag})


def test_sets_repeat_through_a_failover_the_death_of_all_members_a_backup_and_a_restore(
    own_ensemble: MakeEnsemble, tmp_path: Path
) -> None:
    storage = tmp_path / "storage"
    ensemble = own_ensemble("sets", storage=str(storage), archive=f"file://{tmp_path}/archive", quorum_timeout_s=120.0)
    name = ensemble.name
    pools: Any = Pools.options(name="pools", ensemble=name).remote()
    tags = concoord.Map.options(name="tags", ensemble=name).remote()
    tags.set("all", [])
    taken = []

    def work() -> Any:
        """Make more calls, and return all that the objects then have."""
        for _ in range(5):
            taken.append(pools.take())
            tags.alter_and_get("all", adding(taken[-1][0]))
        told = pools.tell()
        assert (told[0], told[-1]) == (taken, 1000 * len(taken))
        return told, tags.get("all")

    def check_log() -> None:
        concoord.flush(name)
        logs = [saved.values for saved in map(read_saved, storage.rglob("replica-*")) if saved is not None]
        assert any(logs)
        assert not any(decode_outline(value).differences for values in logs for value in values)
        assert not ensemble.status().quarantined

    before = work()
    Faults(ensemble).kill_leader()
    assert (pools.tell(), tags.get("all")) == before

    at_backup = work()
    concoord.backup(str(tmp_path / "backup"), name)
    before = work()
    check_log()
    status = await_all_alive(name)
    for member in (*status.acceptors, *status.replicas):
        kill(member)
    assert (pools.tell(), tags.get("all")) == before

    time.sleep(0.01)
    moment = datetime.now().astimezone()
    time.sleep(0.01)
    work()
    check_log()
    for copy, (told, _) in (
        (concoord.restore("pools", at=moment, to="earlier", ensemble=name), before),
        (concoord.restore("pools", source=str(tmp_path / "backup"), to="saved", ensemble=name), at_backup),
    ):
        assert copy.tell() == told
        assert [copy.take() for _ in range(5)] == taken[len(told[0]) :][:5]
    assert len({code for code, *_ in taken}) == len(taken)
