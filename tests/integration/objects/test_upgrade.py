"""An application goes through releases while it runs, and a backup of another Python starts."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path
from typing import Any, cast

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.protocol.commands import Lookup
from tests.formats import app
from tests.formats.write import FOLDER
from tests.integration.conftest import MakeEnsemble
from tests.integration.drivers import Drivers
from tests.integration.members import await_full_strength, kill, leader
from tests.integration.waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.timeout(600)]

#: Release n keeps its count in units of 10 ** -n, so that a migration that is missed or repeated shows.
TALLY = """
from dataclasses import dataclass
import concoord_ray as concoord
from concoord_ray.threadingobject import DLock

@dataclass(frozen=True)
class Key:
    name: str
    def release(self): return {release}

@concoord.replicated(name="tally", ensemble="releases")
class Tally:
    def __init__(self): self.counts, self.calls, self.is_open, self.lock = {{}}, [0] * 4, True, DLock()
    def add(self, key, sender):
        self.counts[key] = self.counts.get(key, 0) + 10 ** {release}
        self.calls[sender] += 1
        return self.is_open
    def close(self): self.is_open = False
    def acquire(self): return self.lock.acquire()
    def release(self): self.lock.release()
    @concoord.readonly
    def report(self): return self.calls, [(key.release(), n / 10 ** {release}) for key, n in self.counts.items()]

def migrate(tally):
    tally.counts = {{key: 10 * count for key, count in tally.counts.items()}}
"""

WORKER = """
import sys, time
sys.path.insert(0, folder)
from tally import Key, Tally, migrate
tally = concoord.upgrade(Tally.options(get_if_exists=True).remote(), Tally, migrate, release=release)
print("upgraded")
calls = 1
while tally.add(Key("all"), release):
    calls += 1
    time.sleep(0.002)
    if calls % 50 == 0:
        concoord.upgrade("tally", Tally, migrate, release=release)
print(calls)
"""


def test_three_releases_under_load_count_exactly(own_ensemble: MakeEnsemble, drivers: Drivers, tmp_path: Path) -> None:
    """The application is an installed package that the replicas lack. Workers of all releases run to the end."""
    own_ensemble("releases", storage=str(tmp_path / "data"), session_ttl_s=60.0)
    workers = []

    def deploy(release: int, *, by_command: bool = False) -> None:
        folder = tmp_path / str(release) / "site-packages"
        folder.mkdir(parents=True)
        (folder / "tally.py").write_text(TALLY.format(release=release))
        if by_command:
            arguments: tuple[str, ...] = (
                "upgrade",
                "tally",
                "-o",
                "tally.Tally",
                "--migrate",
                "tally.migrate",
                "--ensemble",
                "releases",
            )
            arguments += "--release", str(release)
            trial = drivers.command(*arguments, "--dry-run", cwd=folder).finish()
            assert f"from version {release - 1} to {release}" in "".join(trial)
            assert f"'tally' has version {release}" in drivers.command(*arguments, cwd=folder).finish()[-1]
        workers.append(drivers.start(WORKER, folder=str(folder), release=release))
        assert workers[-1].line() == "upgraded"
        await_more_calls(concoord.get("tally", ensemble="releases"), release)

    deploy(1)
    tally = concoord.get("tally", ensemble="releases")
    tally.acquire()
    waiting = tally.acquire.remote()
    until(lambda: concoord.inspect("tally", ensemble="releases").use.n_waiting)
    for release in (2, 3):
        deploy(release, by_command=release == 3)
        kill(leader(await_full_strength("releases")))
    await_more_calls(tally, 3)
    tally.close()
    calls = [int(worker.finish()[-1]) for worker in workers]
    assert tally.report() == ([0, *calls], [(3, sum(calls))])
    report = concoord.inspect("tally", ensemble="releases")
    assert (report.version, report.use.n_holders, report.use.n_waiting) == (3, 1, 1)
    tally.release()
    assert ray.get(waiting, timeout=60) is True
    assert report.release == "3"
    until(lambda: any("has release 3" in note for note in concoord.status("releases").notes))


def await_more_calls(tally: Any, releases: int) -> None:
    """Wait until each worker has repeated its upgrade."""
    before = tally.report()[0]
    until(lambda: all(tally.report()[0][each + 1] > before[each + 1] + 60 for each in range(releases)), 90)


class Before:
    def __init__(self) -> None:
        self.reads = 0

    @concoord.readonly
    def read(self) -> int:
        return self.reads

    def removed(self) -> None: ...


class After:
    reads: int

    def read(self) -> int:
        self.reads += 1
        return self.reads

    def added(self) -> str:
        return "added"

    def __len__(self) -> int:
        return self.reads


@pytest.mark.weekly
@pytest.mark.usefixtures("ensemble")
def test_old_handles_reach_the_new_methods() -> None:
    old: Any = concoord.ReplicatedClass[..., Any](Before, name="changing").remote()
    concoord.upgrade("changing", After)
    assert [old.read(), asyncio.run(old.read.aio()), ray.get(old.read.remote(), timeout=60)] == [1, 2, 3]
    in_task: Any = ray.remote(lambda handle: ray.get(handle.read.remote()))
    assert ray.get(in_task.remote(old), timeout=90) == 4
    for _ in range(2):  # Before and after the handle has learned of the upgrade.
        with pytest.raises(AttributeError, match="no public method 'removed' in version 2"):
            old.removed()
        assert old.added() == "added"
    assert len(old) == 4
    concoord.delete(old)


@pytest.mark.weekly
@pytest.mark.usefixtures("ensemble")
def test_stored_handles_keep_their_objects_alive() -> None:
    table: Any = concoord.Map.remote()
    table.set("c", concoord.Counter.remote())
    witness = cast("Any", concoord.Counter.remote()).concoord_reference()[1]
    client = table.concoord_connection().client

    def are_handles_dropped() -> bool:
        return client.submit(Lookup("", witness), readonly=True).exception(60) is not None

    until(are_handles_dropped)
    assert [table.get("c").increment() for _ in range(3)] == [1, 2, 3]


@pytest.mark.weekly
@pytest.mark.filterwarnings("ignore:Jobs.add changes")
def test_a_backup_of_another_python_is_recovered(cluster: str) -> None:
    backup = max(each for each in FOLDER.glob("*.backup") if f"3{sys.version_info.minor}" not in each.name)
    try:
        concoord.recover("moved", source=backup, replicas=2, acceptors=1)
        assert concoord.get("Counter", ensemble="moved").increment() == 42
        with pytest.raises(concoord.Quarantined, match="is for Python"):
            concoord.get("jobs", ensemble="moved").check()
        jobs = concoord.upgrade("jobs", app.Jobs, ensemble="moved", check=False)  # Its class attribute starts anew.
        assert jobs.check()[:2] == [[1], 0]
    finally:
        concoord.shutdown("moved")
