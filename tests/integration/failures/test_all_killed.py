"""With default settings, the death of all of an ensemble's processes at once loses nothing."""

from __future__ import annotations

import importlib
from concurrent.futures import ThreadPoolExecutor

import pytest

import concoord_ray as concoord
from tests.integration.conftest import MakeEnsemble
from tests.integration.load import Load
from tests.integration.members import await_all_alive, data_directory, kill
from tests.integration.waiting import PATIENCE_S, until

pytestmark = [pytest.mark.ray, pytest.mark.timeout(600)]


def live_processes() -> dict[int, int]:
    """Return the parent of each process that has not ended. Ray's own copy of psutil knows every system."""
    processes = [each.info for each in importlib.import_module("psutil").process_iter(["pid", "ppid", "status"])]
    return {each["pid"]: each["ppid"] for each in processes if each["status"] != "zombie"}


def has_ended(pid: int | str) -> bool:
    return int(pid) not in live_processes()


def test_counts_locks_and_waiting_calls_survive_the_death_of_all_members(own_ensemble: MakeEnsemble) -> None:
    name = own_ensemble("all-killed", quorum_timeout_s=120.0).name  # A busy machine starts processes slowly.
    counter, lock = concoord.Counter.options(ensemble=name).remote(), concoord.Lock.options(ensemble=name).remote()
    jobs = concoord.Queue.options(ensemble=name).remote()
    load = Load(counter, "counter")
    load.run(8, lambda: None)
    with ThreadPoolExecutor(1) as pool:
        job = pool.submit(jobs.get, timeout=2 * PATIENCE_S)
        assert lock.acquire()
        until(lambda: jobs.inspect().waiting)
        before = await_all_alive(name)
        everybody = (*before.acceptors, *before.replicas, *before.registries, *before.gateways)
        replicas = {replica.pid for replica in before.replicas}
        executors = {pid for pid, parent in live_processes().items() if parent in replicas}

        def kill_all() -> None:
            for member in everybody:
                kill(member)

        load.run(40, kill_all)
        assert counter.getvalue() == load.increments
        lock.release()
        jobs.put("a job")
        assert job.result(PATIENCE_S) == "a job"
    assert executors
    until(lambda: all(map(has_ended, executors)))
    after = await_all_alive(name)
    assert [each.incarnation for each in after.acceptors] == [each.incarnation for each in before.acceptors]
    data = data_directory(after.acceptors[0]).parent
    concoord.shutdown(name)
    until(lambda: not data.exists())
