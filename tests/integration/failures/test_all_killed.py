"""With default settings, the death of all of an ensemble's processes at once loses nothing."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import concoord_ray as concoord
from tests.integration.conftest import MakeEnsemble
from tests.integration.load import Load
from tests.integration.members import await_all_alive, data_directory, kill
from tests.integration.waiting import PATIENCE_S, until

pytestmark = [pytest.mark.ray, pytest.mark.timeout(600)]


def children_of(pid: int | None) -> list[str]:
    return [child for path in Path(f"/proc/{pid}/task").glob("*/children") for child in path.read_text().split()]


def has_ended(pid: str) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except (FileNotFoundError, ProcessLookupError):
        return True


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
        executors = [child for replica in before.replicas for child in children_of(replica.pid)]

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
