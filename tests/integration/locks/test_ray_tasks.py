"""A Ray task's holdings end with the task, not with the worker that ran it, and no sooner.

Those of a dead process end as soon as its node's gateway detects the death. A task that waits gives its CPU back.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import ray
from msgspec.structs import replace

import concoord_ray as concoord
from concoord_ray import Handle
from concoord_ray.cli.classic.join_ticket import Endpoint
from concoord_ray.cli.classic.proxy import Proxy
from concoord_ray.client.caller_names import current_owner
from concoord_ray.objects import Lock
from concoord_ray.on_ray.caller.ensemble_connection import connection_to
from concoord_ray.protocol.callers import IN_TASK
from tests.executor.state_machine.log import calling
from tests.integration.conftest import CANCEL_TIMEOUT_S, INIT_TIMEOUT_S
from tests.integration.drivers import Drivers
from tests.integration.members import kill
from tests.integration.waiting import until
from tests.support.members import members
from tests.support.ray_private import ONE_ITEM_AT_A_TIME

pytestmark = pytest.mark.ray

#: Long enough that no test waits for a lease to run out.
TTL_S = 600.0
WAIT_S = 60.0
#: Much longer than the gateway takes to see that a worker is idle.
LONG_S = 1.5

#: Takes a lock, and says when a gateway has accepted its connection. Only from then on is its death noticed at once.
HOLDER = """
import time
lock = concoord.get(lock_name, ensemble=name)
print(lock.acquire(), flush=True)
gateway, watcher = lock.concoord_connection().client.tracker.gateway, None
for _ in range(6000):
    if (member := gateway.member) not in (None, watcher):
        watcher = member
        print("watched", flush=True)
    time.sleep(0.1)
"""


@pytest.fixture(scope="module")
def name(cluster: str) -> Iterator[str]:
    """An ensemble with leases that outlast every test."""
    timeouts: dict[str, Any] = {"session_ttl_s": TTL_S, "cancel_timeout_s": CANCEL_TIMEOUT_S}
    yield concoord.init("tasks", acceptors=1, replicas=2, timeout_s=INIT_TIMEOUT_S, **timeouts).name
    concoord.shutdown("tasks")


def lock_in(name: str) -> Any:
    return concoord.Lock.options(ensemble=name).remote()


def test_the_lock_of_a_killed_driver_is_released_at_once(name: str, drivers: Drivers) -> None:
    lock = concoord.Lock.options(name="held", ensemble=name).remote()
    holder = drivers.start(HOLDER, name=name, lock_name="held")
    assert holder.line() == "True"
    assert holder.line() == "watched"
    mine = lock.acquire.remote()
    assert ray.wait([mine], timeout=1)[0] == []
    holder.kill()
    assert ray.get(mine, timeout=WAIT_S) is True


def test_a_killed_actor_loses_its_lock_and_its_place_in_the_queue(name: str) -> None:
    @ray.remote
    class Worker:
        def hold(self, lock: Handle[Any]) -> int:
            lock.acquire()
            lock.concoord_connection().gateway()  # It may still be starting, and only then watches this process.
            return os.getpid()

        def wait(self, lock: Handle[Any]) -> None:
            lock.acquire()

    held, wanted = lock_in(name), lock_in(name)
    wanted.acquire()
    worker = Worker.remote()
    pid = ray.get(worker.hold.remote(held), timeout=WAIT_S)
    worker.wait.remote(wanted)
    until(lambda: len(wanted.inspect().waiting) == 1)
    os.kill(pid, signal.SIGKILL)
    assert held.acquire(timeout=WAIT_S) is True
    until(lambda: len(wanted.inspect().waiting) == 0)
    wanted.release()
    assert wanted.acquire(timeout=WAIT_S) is True


def test_a_restarted_gateway_still_detects_dead_processes(name: str, drivers: Drivers) -> None:
    lock = concoord.Lock.options(name="held again", ensemble=name).remote()
    holder = drivers.start(HOLDER, name=name, lock_name="held again")
    assert holder.line() == "True"
    assert holder.line() == "watched"
    (gateway,) = until(lambda: [g for g in concoord.status(name).gateways if g.alive])
    kill(gateway)
    until(lambda: [g for g in concoord.status(name).gateways if g.alive and g.pid != gateway.pid])
    assert holder.line() == "watched"
    assert ray.get(lock.locked.remote(), timeout=WAIT_S) is True
    mine = lock.acquire.remote()
    assert ray.wait([mine], timeout=2)[0] == []  # Time for the new gateway to read the holder's pid.
    holder.kill()
    assert ray.get(mine, timeout=WAIT_S) is True


def test_the_lock_and_permit_of_a_ray_task_are_released_when_it_ends(name: str) -> None:
    @ray.remote
    def forget(lock: Handle[Any], semaphore: concoord.Semaphore) -> bool:
        return bool(lock.acquire() and ray.get(semaphore.acquire.remote()))

    lock, semaphore = lock_in(name), concoord.Semaphore.options(ensemble=name).remote(1)
    assert ray.get(forget.remote(lock, semaphore), timeout=WAIT_S) is True
    assert lock.acquire(timeout=WAIT_S) is True
    assert semaphore.acquire(timeout=WAIT_S) is True


def test_an_actor_keeps_its_lock_between_its_tasks(name: str) -> None:
    @ray.remote
    class Worker:
        def take(self, lock: Handle[Any]) -> bool:
            return bool(lock.acquire())

        def give(self, lock: Handle[Any]) -> None:
            lock.release()

    lock = concoord.RLock.options(ensemble=name).remote()
    worker = Worker.remote()
    assert ray.get(worker.take.remote(lock), timeout=WAIT_S)
    assert lock.acquire(timeout=2) is False
    ray.get(worker.give.remote(lock), timeout=WAIT_S)
    assert lock.acquire(timeout=WAIT_S) is True


def test_a_task_that_uses_only_a_proxy_releases_its_lock(cluster: str) -> None:
    @ray.remote(runtime_env={"env_vars": {"WORKER": "a new one, which has seen no handle"}})
    def take(where: str) -> tuple[Any, str]:
        return Proxy(where)._concoord_call("acquire", (), {}), current_owner()

    with members(session_ttl_s=TTL_S) as here:
        info = here.create(Lock, name="of a proxy")
        with closing(Endpoint("127.0.0.1", 0, lambda: here.ticket(info))) as endpoint:
            is_taken, owner = ray.get(take.remote(f"127.0.0.1:{endpoint.address[1]}"), timeout=WAIT_S)
            assert is_taken
            assert IN_TASK in owner
            until(lambda: not here.client.call(calling(info.object_id, "locked"), readonly=True))


def test_a_task_keeps_its_locks_while_its_threads_call(name: str) -> None:
    """In Ray each thread has its own task id. A call with another id must not end the task's holdings."""

    @ray.remote
    def hold(mine: Handle[Any], its: Handle[Any], done: concoord.Event) -> None:
        mine.acquire()
        thread = threading.Thread(target=its.acquire)
        thread.start()
        thread.join()
        ray.get(ray.remote(lambda: None).remote())  # Blocked in Ray's own code, a task still runs.
        assert done.wait(timeout=WAIT_S)

    mine, its, done = lock_in(name), lock_in(name), concoord.Event.options(ensemble=name).remote()
    holding = hold.remote(mine, its, done)
    until(its.locked)
    assert mine.acquire(timeout=LONG_S) is False
    assert its.acquire(blocking=False) is False
    done.set()
    ray.get(holding, timeout=WAIT_S)
    assert mine.acquire(timeout=WAIT_S) is True
    assert its.acquire(timeout=WAIT_S) is True


def test_the_lock_of_a_thread_is_released_when_its_task_ends(name: str) -> None:
    @ray.remote
    def hold(lock: Handle[Any], done: concoord.Event) -> None:
        def work() -> None:
            lock.acquire()
            assert done.wait(timeout=WAIT_S)

        thread = threading.Thread(target=work)
        thread.start()
        thread.join()

    lock, done = lock_in(name), concoord.Event.options(ensemble=name).remote()
    holding = hold.remote(lock, done)
    until(lock.locked)
    assert lock.acquire(timeout=LONG_S) is False
    done.set()
    ray.get(holding, timeout=WAIT_S)
    assert lock.acquire(timeout=WAIT_S) is True


def test_a_thread_that_outlives_its_task_holds_locks_for_the_process(name: str, tmp_path: Path) -> None:
    @ray.remote
    def leave(lock: Handle[Any], path: Path) -> None:
        def work() -> None:
            until(path.exists)
            lock.acquire()

        threading.Thread(target=work, daemon=True).start()

    lock, path = lock_in(name), tmp_path / "go"
    ray.get(leave.remote(lock, path), timeout=WAIT_S)
    path.touch()
    until(lock.locked)
    assert lock.acquire(timeout=LONG_S) is False


def test_a_generator_task_keeps_its_lock_between_items(name: str) -> None:
    """Between items its worker looks idle."""
    options: dict[str, Any] = {"num_returns": "streaming", **ONE_ITEM_AT_A_TIME}

    def count(lock: Handle[Any]) -> Iterator[int]:
        with lock:
            for number in range(3):  # noqa: UP028 (Ray sends into a generator, which "yield from" passes on)
                yield number
        lock.acquire()

    lock = lock_in(name)
    counting: Any = ray.remote(**options)(count).remote(lock)
    assert ray.get(next(counting), timeout=WAIT_S) == 0
    assert lock.acquire(timeout=LONG_S) is False
    assert [ray.get(ref, timeout=WAIT_S) for ref in counting] == [1, 2]
    assert lock.acquire(timeout=WAIT_S) is True


def test_a_retried_task_does_not_own_the_lock_of_its_first_attempt(name: str, tmp_path: Path) -> None:
    """Both attempts have the same task id, and often the same worker."""

    @ray.remote(max_retries=3, retry_exceptions=True)
    def enter(lock: concoord.RLock, path: Path) -> int:
        assert lock.acquire(timeout=WAIT_S)
        if not path.exists():
            path.touch()
            raise ValueError
        depth: int = lock.inspect().holders[0].depth
        return depth

    lock = concoord.RLock.options(ensemble=name).remote()
    assert ray.get(enter.remote(lock, tmp_path / "ran"), timeout=WAIT_S) == 1


def test_the_lock_of_a_task_is_released_though_its_worker_runs_another_task(name: str, tmp_path: Path) -> None:
    """The other task does not use the ensemble."""

    @ray.remote(num_cpus=0.1)
    def forget(lock: Handle[Any]) -> int:
        lock.acquire()
        return os.getpid()

    @ray.remote(num_cpus=0.1)
    def work(path: Path) -> None:
        (path.parent / str(os.getpid())).touch()
        until(path.exists)

    lock, path = lock_in(name), tmp_path / "go"
    forgetting = forget.remote(lock)
    working: list[Any] = []
    try:
        pid = ray.get(forgetting, timeout=WAIT_S)
        while pid not in started(tmp_path):
            assert len(working) < 20, "no task came to the worker"
            working.append(work.remote(path))
            until(lambda: len(started(tmp_path)) == len(working))
        assert lock.acquire(timeout=WAIT_S) is True
    finally:
        path.touch()
        ray.get(working, timeout=WAIT_S)


def started(folder: Path) -> list[int]:
    """Return the process ids of the workers that have started a task."""
    return [int(note.name) for note in folder.glob("[0-9]*")]


def test_the_pending_acquire_of_an_ended_task_does_not_keep_the_lock(name: str) -> None:
    @ray.remote
    def leave(lock: Handle[Any]) -> None:
        lock.acquire.remote()

    lock = lock_in(name)
    token = lock.acquire_fenced()
    ray.get(leave.remote(lock), timeout=WAIT_S)
    lock.release(token=token)
    assert lock.acquire(timeout=WAIT_S) is True


def test_a_task_gives_its_cpu_back_in_every_way_to_wait(name: str) -> None:
    """The task has all CPUs of the cluster, and each of its waits ends only when another task has run."""

    def wake(step: Callable[..., Any], *handles: Any) -> Any:
        return ray.remote(step).remote(*handles)

    @ray.remote(num_cpus=ray.cluster_resources()["CPU"])
    def wait(queue: Any, first: Any, second: Any, values: Any) -> list[Any]:
        client = connection_to(name).client
        until(lambda: queue.empty() and client._fast_path.connection())
        wake(lambda queue: queue.put("item"), queue)
        seen = [queue.get(timeout=WAIT_S)]
        wake(lambda lock: lock.force_release(), first)
        with first.holding(timeout=WAIT_S):
            seen.append("with")
        wake(lambda lock: lock.force_release(), second)
        with concoord.MultiLock([first, second]):
            seen.append("both")
        changes = values.watch(timeout=WAIT_S)
        wake(lambda values: values.__setitem__("key", 1), values)
        seen.append(next(changes).key)
        with patch.object(client.windows[0], "_config", replace(client.boot.config, max_calls_per_process=1)):
            values.__setitem__.remote("late", wake(lambda: 2))
            seen.append(ray.get(values.__getitem__.remote("late")))  # It waits for room in the window.
        return seen

    first, second = lock_in(name), lock_in(name)
    assert first.acquire()
    assert second.acquire()
    queue, values = concoord.Queue.options(ensemble=name).remote(), concoord.Map.options(ensemble=name).remote()
    assert ray.get(wait.remote(queue, first, second, values), timeout=2 * WAIT_S) == ["item", "with", "both", "key", 2]
