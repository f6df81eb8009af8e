"""The package works, and says what is lost, if Ray's private names are gone or have other signatures."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, cast

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.on_ray.caller.ensemble_connection import detach
from concoord_ray.on_ray.ray_private import (
    actor_handles,
    key_value_store,
    object_locations,
    ref_counts,
    refs_without_tasks,
    running_task,
    self_test,
    shutdown,
    worker,
)
from concoord_ray.on_ray.ray_private import cluster as of_cluster
from concoord_ray.on_ray.ray_private.key_value_store import Records
from tests.integration.conftest import INIT_TIMEOUT_S
from tests.integration.drivers import Drivers
from tests.integration.objects.test_object_lifetime import still_exists, use, weak_handle
from tests.integration.samples import Tally
from tests.integration.waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.usefixtures("cluster")]

#: Changes all private names of Ray but its key-value store, for this package. ``how`` is "removed" or "signatures".
CHANGE = '''
import importlib
import operator

import ray

from concoord_ray.on_ray import ray_private
from concoord_ray.on_ray.ray_private import cluster, key_value_store, ref_counts, refs_without_tasks, running_task
from concoord_ray.on_ray.ray_private import actor_handles, object_locations, self_test, shutdown, worker


class Changed:
    """Stands for a private part of Ray in which every function needs a new argument."""

    def __init__(self, real):
        self.real = real

    def __getattr__(self, name):
        found = getattr(self.real, name)
        if callable(found):
            return lambda *arguments, new_argument, **more: None
        return Changed(found) if name in ("worker", "global_worker", "core_worker", "state", "ray") else found


class Public:
    def __getattr__(self, name):
        if name.startswith("_") and how == "removed":
            raise AttributeError(name)
        return Changed(ray._private) if name == "_private" else getattr(ray, name)


def find(module, path):
    if module == "ray" or "_kv" in module:
        return ray_private.find(module, path)
    if how == "removed":
        raise AttributeError(path)
    return operator.attrgetter(path)(Changed(importlib.import_module(module)))


worker.ray = refs_without_tasks.ray = Public()
for changed in (cluster, key_value_store, ref_counts, refs_without_tasks, running_task, self_test, shutdown, worker):
    changed.find = find
actor_handles.find = object_locations.find = find
if how == "removed":
    running_task._LOOP = None
'''


LIVE = """
import asyncio, logging, os, runpy, signal, sys, time
logging.getLogger("concoord_ray.api").addHandler(logging.StreamHandler(sys.stdout))
runpy.run_path(site)
os.environ["PYTHONPATH"] = os.path.dirname(site) + os.pathsep + os.environ["PYTHONPATH"]
import ray
import concoord_ray as concoord
from concoord_ray.on_ray.ray_private import cluster, worker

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
until_s = time.monotonic() + patience_s
while not any("a task that has ended keeps its locks" in note for note in concoord.status().notes):
    assert time.monotonic() < until_s
    time.sleep(0.1)

concoord.shutdown()
concoord.init(storage=storage, timeout_s=patience_s)
print(concoord.get("hits").increment())
concoord.shutdown()
ray.shutdown()
"""


@pytest.mark.timeout(600)
def test_an_ensemble_works_without_the_private_names_of_ray(drivers: Drivers, tmp_path: Path) -> None:
    """The ensemble starts, is called on every path, loses its leader, and starts again from its data."""
    site = tmp_path / "sitecustomize.py"
    site.write_text(f'how = "removed"{CHANGE}')  # Python runs it first in every process that has it on its path.
    found = drivers.run(
        LIVE, connect=False, timeout_s=230, site=str(site), storage=str(tmp_path / "data"), patience_s=INIT_TIMEOUT_S
    )
    warned = [line for line in found if line.startswith("With Ray")]
    assert [line for line in found if line not in warned] == ["1 2 3", "4", "True True", "True", "5"]
    assert sum("a task that has ended keeps" in line for line in warned) == 1  # Once, though ``init`` ran twice.


@pytest.fixture(params=["removed", "signatures"])
def change(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> Iterator[Callable[[], None]]:
    """A function that changes Ray's private names in this process, until the test ends.

    No connection to the ensemble outlasts the change or its end. It would keep what it has found out about Ray. And it
    would take the new ``connection_id`` for a ``ray.shutdown``, and end its session in the middle of a test.
    """
    finding = (of_cluster, key_value_store, ref_counts, refs_without_tasks, running_task, self_test, shutdown, worker)
    others = ((worker, "ray"), (refs_without_tasks, "ray"), (running_task, "_LOOP"))
    for module, name in (*others, *((module, "find") for module in (*finding, actor_handles, object_locations))):
        monkeypatch.setattr(module, name, getattr(module, name))

    def apply() -> None:
        detach("default")
        exec(CHANGE, {"how": request.param})

    yield apply
    detach("default")


def test_the_trial_passes_on_this_ray_and_reports_each_change() -> None:
    @ray.remote(num_cpus=0)
    class Trying:
        async def losses(self, source: str, how: str) -> str:
            exec(source, {"how": how})
            return "\n".join(await asyncio.to_thread(self_test.run_self_test, lambda: True))

    actor = cast("Any", Trying).remote()
    assert ray.get(actor.losses.remote("", ""), timeout=120) == ""
    of_signatures: tuple[str, ...] = (
        "retried in the same",
        "list of jobs",
        "import shutdown",
        "start of a local Ray",
        "is dropped",
        "another process",
        "keeps its CPU",
    )
    of_signatures += ("store an ObjectRef", "handle of an actor")
    of_signatures += ("compiled to C", "is copied", "concoord drain", "--address", "Ray Client", "with its job")
    of_names: tuple[str, ...] = (*of_signatures, "keeps its locks", "runtime_env", "calls are slower", "concoord ps")
    of_names += ("log files", "log_to_driver", "second ray.init")
    for how, expected in (("signatures", of_signatures), ("removed", of_names)):
        losses = ray.get(actor.losses.remote(CHANGE, how), timeout=120)
        assert [each for each in expected if each not in losses] == [], losses
        assert len(losses.splitlines()) == len(expected), losses
    ray.kill(actor)


def test_a_newer_ray_is_reported_once_and_fails_no_probe(
    ensemble: concoord.Ensemble, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    until(lambda: ensemble.status().is_ready)
    assert [note for note in ensemble.status().notes if "Ray 2" in note] == []
    monkeypatch.setattr(self_test, "NEWEST_TESTED", (2, 9))
    concoord.init()
    status = concoord.init().status()
    assert caplog.text.count("is newer than 2.9") == " ".join(status.notes).count("is newer than 2.9") == 1
    assert not any("is newer" in warning for warning in status.warnings)


@pytest.mark.usefixtures("ensemble")
def test_calls_work_without_the_private_names(change: Callable[[], None]) -> None:
    change()
    lock, counter = concoord.Lock.remote(), concoord.Counter.remote()
    assert (counter.increment(), ray.get(counter.increment.remote(), timeout=60)) == (1, 2)
    with lock:
        waiting = lock.acquire.remote(timeout=0.1)
        assert ray.get(waiting, timeout=60) is False
    assert (running_task.task_attempt(), of_cluster.draining_nodes()) == (0, set())
    assert refs_without_tasks.taskless_refs() is None
    assert of_cluster.cluster_address("auto") == "auto"


def test_own_refs_are_read_by_other_processes(cluster: str) -> None:
    """Before and after their value is known, and after their owner has dropped them."""
    own = refs_without_tasks.taskless_refs()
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


def test_the_worker_id_is_the_same_without_the_private_names(change: Callable[[], None]) -> None:
    known = worker.worker_id()
    assert known
    change()
    assert worker.worker_id() == known
    assert not worker.is_worker()


@pytest.mark.usefixtures("ensemble")
def test_an_object_given_to_a_task_is_never_deleted_without_reference_counts(change: Callable[[], None]) -> None:
    change()
    assert ref_counts.new_token(lambda: None) is None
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
    found = key_value_store.records()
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
