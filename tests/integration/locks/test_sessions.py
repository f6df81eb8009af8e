"""A process's locks are released when it ends: at once if it exits normally, else when its lease expires."""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Iterator
from typing import Any

import pytest

import concoord_ray as concoord
from tests.integration.conftest import INIT_TIMEOUT_S, MakeEnsemble
from tests.integration.drivers import Drivers
from tests.integration.members import kill, paused
from tests.integration.waiting import until

pytestmark = pytest.mark.ray

#: Long enough for a busy machine, short enough for a test.
TTL_S = 3.0

HOLD = """
import time
lock = concoord.get("lock", ensemble=name)
semaphore = concoord.get("semaphore", ensemble=name)
print(lock.acquire(), ray.get(semaphore.acquire.remote()), flush=True)
"""


@pytest.fixture(scope="module")
def short_lived(cluster: str) -> Iterator[str]:
    """An ensemble with short leases."""
    with contextlib.ExitStack() as started:
        started.callback(concoord.shutdown, "short-lived")
        settings: dict[str, Any] = {"acceptors": 1, "replicas": 2, "session_ttl_s": TTL_S, "timeout_s": INIT_TIMEOUT_S}
        yield concoord.init("short-lived", **settings).name


@pytest.fixture
def name(short_lived: str) -> Iterator[str]:
    """The ensemble, with a lock and a semaphore of one permit."""
    lock = concoord.Lock.options(name="lock", ensemble=short_lived).remote()
    semaphore = concoord.Semaphore.options(name="semaphore", ensemble=short_lived).remote(1)
    yield short_lived
    concoord.delete(lock, force=True)
    concoord.delete(semaphore, force=True)


@pytest.mark.parametrize("end", ["", "raise SystemExit(0)"])
def test_an_exit_releases_locks_at_once(name: str, drivers: Drivers, end: str) -> None:
    """The process ends its session before it exits, so no lease has to expire."""
    drivers.run(HOLD + end, name=name)
    assert concoord.get("lock", ensemble=name).acquire(blocking=False) is True
    assert concoord.get("semaphore", ensemble=name).acquire(blocking=False) is True


def test_ray_shutdown_releases_locks(name: str, drivers: Drivers) -> None:
    holder = drivers.start(HOLD + "ray.shutdown()\nprint('shut', flush=True)\ntime.sleep(600)", name=name)
    assert holder.line() == "True True"
    assert holder.line() == "shut"
    assert concoord.get("lock", ensemble=name).acquire(timeout=TTL_S + 30) is True


def test_after_an_expired_session_the_next_call_opens_another(name: str, drivers: Drivers) -> None:
    counter = concoord.Counter.options(name="counter", ensemble=name, get_if_exists=True).remote()
    holder = drivers.start(
        """
import time
counter = concoord.get("counter", ensemble=name)
concoord.get("lock", ensemble=name).acquire()
print(counter.increment(), flush=True)
while True:
    try:
        counter.decrement(0)
    except concoord.SessionExpired as error:
        print("expired", flush=True)
        break
    time.sleep(0.05)
print(counter.increment(), ray.get(counter.increment.remote()))
""",
        name=name,
    )
    assert holder.line() == "1"
    semaphore = concoord.get("semaphore", ensemble=name)
    os.kill(holder.pid, signal.SIGSTOP)
    # Time for the lease to expire, by the ensemble's own clock.
    assert semaphore.acquire()
    assert semaphore.acquire(timeout=2 * TTL_S) is False
    os.kill(holder.pid, signal.SIGCONT)
    assert holder.line() == "expired"
    assert holder.line() == "2 3"
    assert counter.getvalue() == 3
    holder.finish()


def test_a_live_process_keeps_its_lease_through_leader_changes_and_while_it_holds_the_gil(
    name: str, drivers: Drivers
) -> None:
    """A new leader restarts the lease, and a process that is silent for less than the TTL does not lose it.

    The silences are short, so that the rest of the TTL is left for a busy machine. Together they last over two TTLs.
    """
    holder = drivers.start(
        """
        import ctypes
        lock = concoord.get("lock", ensemble=name)
        token = lock.acquire_fenced()
        print("held", flush=True)
        for _ in range(8):
            ctypes.PyDLL(None).usleep(int(silent_s * 1e6))  # It holds the GIL, so no other thread runs.
            lock.locked()
        lock.release(token=token)
        print("released", flush=True)
        """,
        name=name,
        silent_s=0.3 * TTL_S,
    )
    assert holder.line() == "held"
    for _ in range(2):
        leader = until(lambda: concoord.status(name).leader)
        kill(leader)
        until(lambda pid=leader.pid: all(r.alive and r.pid != pid for r in concoord.status(name).replicas))
    assert holder.line() == "released"
    holder.finish()


def test_a_process_may_hold_the_gil_for_long_if_it_holds_nothing_or_has_a_lease(name: str, drivers: Drivers) -> None:
    source = """
    import contextlib, ctypes
    semaphore, lock = (concoord.get(each, ensemble=name) for each in ("semaphore", "lock"))
    with contextlib.ExitStack() as stack:
        if holds:
            stack.enter_context(semaphore)
            stack.enter_context(concoord.lease(600, ensemble=name))
        ctypes.PyDLL(None).usleep(int(silent_s * 1e6))
    with lock:
        print("unharmed")
    """
    for driver in [drivers.start(source, name=name, holds=holds, silent_s=1.4 * TTL_S) for holds in (False, True)]:
        assert driver.line() == "unharmed"
        driver.finish()


HOLD_AND_AWAIT_LOSS = """
import threading
lock = concoord.Lock.options(name="lock", ensemble=name).remote()
grant = lock.holding()
print(grant.acquire(), flush=True)
ref = lock.lost.remote()
direct = threading.Thread(target=lambda: print("direct", grant.lost(), flush=True))
direct.start()
print("remote", ray.get(ref), flush=True)
direct.join()
"""


def test_a_process_cut_off_from_the_ensemble_loses_its_lock_by_its_own_lease_timer(
    own_ensemble: MakeEnsemble, drivers: Drivers
) -> None:
    ensemble = own_ensemble(acceptors=1, replicas=1, session_ttl_s=3.0)
    holder = drivers.start(HOLD_AND_AWAIT_LOSS, name=ensemble.name)
    assert holder.line() == "True"
    lock = concoord.get("lock", ensemble=ensemble.name)
    until(lambda: len(lock.inspect().awaiting_loss) == 2)
    with paused(ensemble.status().replicas):
        assert {holder.line(), holder.line()} == {"direct True", "remote True"}
