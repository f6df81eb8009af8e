"""The package works on a Ray that has none of the private names of ``ray_private`` but its key-value store."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import ray
from ray.util.client import ray as client

import concoord_ray as concoord
from concoord_ray.errors import ConfigurationError
from concoord_ray.ray_private import cluster as of_cluster
from concoord_ray.ray_private import worker
from concoord_ray.ray_private.worker import Records
from tests.integration.conftest import INIT_TIMEOUT_S
from tests.integration.drivers import Drivers
from tests.integration.samples import Tally
from tests.integration.test_object_lifetime import still_exists, use, weak_handle
from tests.integration.waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.usefixtures("cluster")]

#: Removes Ray's private names. Python runs ``sitecustomize.py`` first in every process that has it on its path.
TAKE_AWAY = '''
import ray

from concoord_ray.ray_private import cluster, worker


class Public:
    """Ray without its private names."""

    def __getattr__(self, name):
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(ray, name)


worker.ray = Public()
worker.find = cluster.find = lambda module, path, find=worker.find: find(module, path if "_kv" in module else "gone")
worker._LOOP = None
'''


LIVE = """
import asyncio, os, runpy, signal
runpy.run_path(site)
os.environ["PYTHONPATH"] = os.path.dirname(site) + os.pathsep + os.environ["PYTHONPATH"]
import ray
import concoord_ray as concoord
from concoord_ray.ray_private import cluster, worker

async def awaited():
    return await counter.increment.aio()

@ray.remote
def hold(lock):
    return lock.acquire(), os.getpid(), worker.is_worker()

ray.init(address="local", num_cpus=2, include_dashboard=False, log_to_driver=False)
concoord.init(acceptors=1, replicas=2, storage=storage, session_ttl_s=3.0, timeout_s=patience_s)
counter = concoord.Counter.options(name="hits").remote()
print(counter.increment(), ray.get(counter.increment.remote()), asyncio.run(awaited()))
os.kill(concoord.status().leader.pid, signal.SIGKILL)
print(counter.increment())

lock = concoord.Lock.remote()
has_it, pid, *known = ray.get(hold.remote(lock))
print(has_it, *known)
os.kill(pid, signal.SIGKILL)
print(lock.acquire(timeout=patience_s))

concoord.shutdown()
concoord.init(storage=storage, timeout_s=patience_s)
print(concoord.get("hits").increment())
concoord.shutdown()
ray.shutdown()
"""


@pytest.mark.slow
@pytest.mark.timeout(240)
def test_an_ensemble_works_without_the_private_names_of_ray(drivers: Drivers, tmp_path: Path) -> None:
    """The ensemble starts, is called on every path, loses its leader, and starts again from its data."""
    site = tmp_path / "sitecustomize.py"
    site.write_text(TAKE_AWAY)
    found = drivers.run(
        LIVE, connect=False, timeout_s=230, site=str(site), storage=str(tmp_path / "data"), patience_s=INIT_TIMEOUT_S
    )
    assert found == ["1 2 3", "4", "True True", "True", "5"]


@pytest.fixture
def _public(monkeypatch: pytest.MonkeyPatch) -> None:
    """Remove every private name from this process, until the test ends."""
    for name in ("ray", "find", "_LOOP"):
        monkeypatch.setattr(worker, name, getattr(worker, name))
    monkeypatch.setattr(of_cluster, "find", vars(of_cluster)["find"])
    exec(TAKE_AWAY, {})


def test_own_refs_are_read_by_other_processes(cluster: str) -> None:
    """Before and after their value is known, and after their owner has dropped them."""
    own = worker.own_refs()
    assert own is not None

    @ray.remote
    def read(refs: list[ray.ObjectRef[Any]]) -> list[Any]:
        return [len(ray.get(ref)) for ref in refs]

    small, large, failed = own.new(), own.new(), own.new()
    reading = read.remote([small, large])
    assert ray.wait([small], timeout=0.1) == ([], [small])
    own.resolve(small.binary(), "known")
    own.resolve(large.binary(), bytes(2 << 20))
    own.resolve(failed.binary(), ray.exceptions.RayTaskError("method", "why", ValueError("why")))
    assert ray.get(small, timeout=60) == "known"
    del small, large
    assert ray.get(reading, timeout=60) == [5, 2 << 20]
    with pytest.raises(ValueError, match="why"):
        ray.get(failed, timeout=60)


def test_own_refs_are_not_available_without_the_private_names(request: pytest.FixtureRequest) -> None:
    request.getfixturevalue("_public")
    assert worker.own_refs() is None


LEAVING = """
import threading
import ray
import concoord_ray as concoord

counter = concoord.get(name, ensemble=ensemble)
is_calling = threading.Barrier(4)

def call():
    ray.get(counter.increment.remote())
    is_calling.wait()
    try:
        while True:
            counter.increment.remote()
    except Exception as error:
        pass

threads = [threading.Thread(target=call) for _ in range(3)]
for thread in threads:
    thread.start()
is_calling.wait()
ray.shutdown()
for thread in threads:
    thread.join()
print("left", ray.is_initialized())
"""


def test_a_process_may_leave_ray_while_its_threads_call(ensemble: concoord.Ensemble, drivers: Drivers) -> None:
    """Ray's core ends the process if it is used while it is taken down."""
    name = "called while leaving"
    counter = concoord.Counter.options(name=name).remote()
    assert drivers.run(LEAVING, name=name, ensemble=ensemble.name) == ["left False"]
    concoord.delete(counter)


def test_the_worker_id_is_the_same_without_the_private_names(request: pytest.FixtureRequest) -> None:
    known = worker.worker_id()
    assert known
    request.getfixturevalue("_public")
    assert worker.worker_id() == known
    assert not worker.is_worker()


def test_an_object_given_to_a_task_is_never_deleted_without_reference_counts(request: pytest.FixtureRequest) -> None:
    request.getfixturevalue("ensemble")
    request.getfixturevalue("_public")
    assert worker.new_token(lambda: None) is None
    tally = Tally.remote()
    after = weak_handle(tally)
    assert ray.get(use.remote(tally), timeout=60) == 1
    other = Tally.remote()
    gone = weak_handle(other)
    del tally, other
    until(lambda: not still_exists(gone))
    assert still_exists(after)
    concoord.delete(after)


@pytest.fixture
def records() -> Iterator[Records]:
    found = worker.records()
    yield found
    for key in found.keys("test:"):
        found.delete(key)


def test_records_are_put_once_or_replaced_and_deleted(records: Records) -> None:
    assert records.get("test:a") is None
    assert records.put("test:a", b"\0first", overwrite=False) is False
    assert records.put("test:a", b"late", overwrite=False) is True
    assert records.get("test:a") == b"\0first"
    assert records.put("test:a", b"second", overwrite=True) is True
    assert records.put("test:ab", b"", overwrite=True) is False
    assert (records.get("test:a"), records.get("test:ab")) == (b"second", b"")
    assert sorted(records.keys("test:")) == ["test:a", "test:ab"]
    records.delete("test:a")
    records.delete("test:a")
    assert records.keys("test:") == ["test:ab"]


def test_concurrent_puts_of_a_record_have_one_winner(records: Records) -> None:
    """The start and the end of an ensemble depend on this."""
    with ThreadPoolExecutor(8) as threads:
        existed = list(threads.map(lambda n: records.put("test:race", b"%d" % n, overwrite=False), range(8)))
    assert existed.count(False) == 1
    assert records.get("test:race") == b"%d" % existed.index(False)


@pytest.mark.usefixtures("_public")
def test_cluster_address_returns_its_argument_without_the_private_names(cluster: str) -> None:
    assert of_cluster.cluster_address(cluster) == cluster
    assert of_cluster.cluster_address("auto") == "auto"


def test_ray_client_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """Through Ray Client a process would find ensembles, but could not connect to them."""
    monkeypatch.setattr(client, "is_connected", lambda: True)
    for call in (concoord.init, concoord.status, concoord.shutdown, lambda: concoord.get("x", ensemble="unknown")):
        with pytest.raises(ConfigurationError, match="Ray Client"):
            call()
