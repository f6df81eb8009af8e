"""Processes attached to an ensemble find its successor of the same name, after a shutdown or a recovery.

Ray actors and drivers live long, and need no restart for this.
"""

from __future__ import annotations

import asyncio
import pickle
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, cast

import pytest
import ray

import concoord_ray as concoord
from concoord_ray import Handle
from concoord_ray.on_ray.caller.ensemble_connection import EnsembleConnection
from tests.integration.conftest import MakeEnsemble
from tests.integration.waiting import PATIENCE_S, until

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.usefixtures("cluster")]

SMALL: dict[str, Any] = {"acceptors": 1, "replicas": 1}


class Resident:
    """A process that is attached to an ensemble, and has calls that wait in it."""

    def __init__(self, ensemble: str) -> None:
        self.ensemble = ensemble
        self.counter = concoord.get("counter", ensemble=ensemble)
        self.semaphore = concoord.get("semaphore", ensemble=ensemble)
        self.lock = concoord.get("lock", ensemble=ensemble)
        token = self.lock.acquire_fenced()
        self.told: list[BaseException | bool] = []
        self.counter.increment()
        self.parked = self.semaphore.acquire.remote()
        self.stops_calling = threading.Event()
        self.failed: list[BaseException] = []
        self.calling = threading.Thread(target=self._keep_calling, daemon=True)
        self.calling.start()
        for wait in (self.semaphore.acquire, lambda: self.lock.lost(token), self.semaphore.acquire):
            threading.Thread(target=self._wait, args=(wait,), daemon=True).start()

    def _wait(self, wait: Any) -> None:
        try:
            self.told.append(wait())
        except concoord.ConcoordError as error:
            self.told.append(error)

    def _keep_calling(self) -> None:
        while not self.stops_calling.wait(0.01):
            try:
                ray.get(self.counter.getvalue.remote(), timeout=PATIENCE_S)
            except Exception as error:
                self.failed.append(error)

    def strange_errors(self) -> list[str]:
        """Stop calling, and return the errors that are not ours."""
        self.stops_calling.set()
        self.calling.join(2 * PATIENCE_S)
        assert self.failed
        return [repr(error) for error in self.failed if not isinstance(error, concoord.ConcoordError)]

    def expiries(self) -> int:
        return sum(isinstance(error, concoord.SessionExpired) for error in self.failed)

    def told_so_far(self) -> list[BaseException | bool]:
        return self.told

    def parked_ends_with(self) -> str:
        """Return the error of the parked call. (Ray raises its own errors if they are returned.)"""
        try:
            ray.get(self.parked, timeout=PATIENCE_S)
        except Exception as error:
            return f"{type(error).__name__}: {error}"
        raise AssertionError("a call of a stopped ensemble was granted")

    def use_old_handles(self) -> list[BaseException]:
        """Return the error of each way to call."""
        told: list[BaseException] = []
        calls: list[Any] = [self.counter.increment, self.counter.getvalue, self.counter.increment.remote]
        for call in calls:
            try:
                call()
            except Exception as error:
                told.append(error)
        return told

    def use(self, handle: Handle[Any]) -> int:
        """Call a handle from another process."""
        return int(handle.increment())

    def get_again(self) -> int:
        return int(concoord.get("counter", ensemble=self.ensemble).increment())

    def names(self) -> list[str]:
        return concoord.list_objects(ensemble=self.ensemble)


@pytest.fixture
def resident(own_ensemble: MakeEnsemble) -> Iterator[Any]:
    name = own_ensemble("replaced", **SMALL).name
    concoord.Counter.options(name="counter", ensemble=name).remote(0)
    concoord.Semaphore.options(name="semaphore", ensemble=name).remote(0)
    concoord.Lock.options(name="lock", ensemble=name).remote()
    actor: Any = ray.remote(num_cpus=0)(Resident).remote(name)
    try:
        semaphore = concoord.get("semaphore", ensemble=name)
        until(lambda: len(semaphore.inspect().waiting) == 3)
        yield actor
    finally:
        kill: Any = ray.kill  # It has no types.
        kill(actor)


def check(resident: Any, value: int, handle: Any, *, is_recovery: bool) -> None:
    """Check an old process's view of the new ensemble, whose counter stands at ``value``."""
    asked_s = time.monotonic()
    assert ray.get(resident.names.remote(), timeout=PATIENCE_S) == ["counter", "semaphore", "lock"]
    if is_recovery:
        until(lambda: ray.get(resident.expiries.remote(), timeout=PATIENCE_S))
    assert ray.get(resident.get_again.remote(), timeout=PATIENCE_S) == value + 1
    print(f"found again after {time.monotonic() - asked_s:.2f} s")  # noqa: T201
    assert ray.get(resident.use.remote(handle), timeout=PATIENCE_S) == value + 2
    told = ray.get(resident.use_old_handles.remote(), timeout=PATIENCE_S)
    assert [type(error).__name__ for error in told] == ([] if is_recovery else ["NoSuchObject"] * 3)
    assert all("concoord.get" in str(error) for error in told)
    waited = until(lambda: len(found := ray.get(resident.told_so_far.remote(), timeout=PATIENCE_S)) == 3 and found)
    assert waited
    assert waited.count(True) == 1  # Its lock is lost, which ends the call of ``lost``.
    unknown = [error for error in waited if error is not True]
    assert [type(error) for error in unknown] == [concoord.OutcomeUnknown] * 2
    assert all("concoord.get" in str(error) for error in unknown)
    parked = ray.get(resident.parked_ends_with.remote(), timeout=2 * PATIENCE_S)
    assert parked.startswith("RayTaskError(OutcomeUnknown)")
    assert "concoord.get" in parked
    assert ray.get(resident.strange_errors.remote(), timeout=3 * PATIENCE_S) == []
    assert ray.get(resident.expiries.remote(), timeout=PATIENCE_S) == int(is_recovery)


def test_a_process_finds_the_new_ensemble_after_recover(resident: Any, tmp_path: Path) -> None:
    concoord.backup(tmp_path / "backup", "replaced")
    concoord.shutdown("replaced")
    new = concoord.recover("replaced", source=tmp_path / "backup", force=True, **SMALL)
    check(resident, 1, concoord.get("counter", ensemble=new.name), is_recovery=True)


class BoxState:
    """It keeps what it is given."""

    def __init__(self) -> None:
        self.content: Any = None

    def put(self, content: Any) -> None:
        self.content = content

    def take(self) -> Any:
        return self.content


Box = concoord.replicated(BoxState)


def test_handles_outlive_recoveries_and_reach_only_their_own_objects(
    own_ensemble: MakeEnsemble, tmp_path: Path
) -> None:
    name = own_ensemble("replaced", **SMALL).name
    counter: Any = concoord.Counter.options(name="counter", ensemble=name).remote(0)
    unnamed, box = concoord.Counter.options(ensemble=name).remote(7), Box.options(name="box", ensemble=name).remote()
    users = concoord.Counter.options(name="users", ensemble=name).keyed(0)
    table = concoord.Map.options(name="table", ensemble=name).remote()
    lock = concoord.Lock.options(name="lock", ensemble=name).remote()
    users[1].increment()
    box.put(unnamed)
    concoord.backup(tmp_path / "first", name)
    lost, watch = concoord.Counter.options(name="late", ensemble=name).remote(0), table.watch()
    pickled, unread = pickle.dumps(counter), box.take.remote()
    counter.increment()

    with pytest.raises(concoord.GrantLost, match="recovery"), lock:
        concoord.recover(name, source=tmp_path / "first", force=True)
    late = concoord.Counter.options(name="late", ensemble=name).remote(100)
    with pytest.raises(concoord.SessionExpired, match=r"kept up to 20\d\d-"):
        asyncio.run(counter.increment.aio())
    assert (counter.increment(), ray.get(users[1].increment.remote()), pickle.loads(pickled).getvalue()) == (1, 2, 1)
    assert {counter, unnamed} == {concoord.get("counter", ensemble=name), box.take()}
    assert ray.get(unread).increment() == 8
    box.put(users[1])
    with lock, pytest.raises(concoord.HistoryLost):
        next(watch)
    box.put(lost)
    for use in (lost.increment, lambda: box.take().increment(), partial(concoord.delete, lost)):
        with pytest.raises(concoord.NoSuchObject):
            use()
    assert (late.getvalue(), late == lost) == (100, False)

    of_second = concoord.get("counter", ensemble=name)
    concoord.recover(name, source=tmp_path / "first", force=True)  # The second ensemble is no ancestor of this one.
    concoord.Counter.options(name="late", ensemble=name).remote(200)
    with pytest.raises(concoord.SessionExpired):
        ray.get(of_second.increment.remote())
    assert (of_second.increment(), counter.increment()) == (1, 2)
    for handle in (lost, late):
        with pytest.raises(concoord.NoSuchObject):
            handle.getvalue()


def test_a_process_finds_the_new_ensemble_after_shutdown_and_init(resident: Any, own_ensemble: MakeEnsemble) -> None:
    concoord.shutdown("replaced")
    new = own_ensemble("replaced", **SMALL)
    counter = concoord.Counter.options(name="counter", ensemble=new.name).remote(10)
    concoord.Semaphore.options(name="semaphore", ensemble=new.name).remote(0)
    concoord.Lock.options(name="lock", ensemble=new.name).remote()
    check(resident, 10, counter, is_recovery=False)


def test_a_ref_that_is_made_during_a_shutdown_ends_with_our_error(
    own_ensemble: MakeEnsemble, monkeypatch: pytest.MonkeyPatch
) -> None:
    semaphore = concoord.Semaphore.options(ensemble=own_ensemble("replaced", **SMALL).name).remote(0)
    find_gateway, has_found = EnsembleConnection.gateway, threading.Event()

    def find_gateway_and_stall(connection: EnsembleConnection) -> Any:
        gateway = find_gateway(connection)
        has_found.set()
        until(lambda: connection.client.is_closed)
        time.sleep(0.5)  # A shutdown that does not wait for this call has killed the gateway by then.
        return gateway

    monkeypatch.setattr(EnsembleConnection, "gateway", find_gateway_and_stall)
    with ThreadPoolExecutor(1) as thread:
        made = thread.submit(semaphore.acquire.remote)
        assert has_found.wait(PATIENCE_S)
        concoord.shutdown("replaced")
    with pytest.raises((concoord.SessionExpired, concoord.OutcomeUnknown)):
        ray.get(made.result(), timeout=PATIENCE_S)


def test_a_holder_is_told_of_a_restart_and_others_go_on(own_ensemble: MakeEnsemble, tmp_path: Path) -> None:
    class Caller:
        def call(self, lock: Any, method: str) -> Any:
            try:
                return getattr(lock, method)()
            except concoord.ConcoordError as error:
                return type(error).__name__

    def call(caller: Any, method: str) -> Any:
        return ray.get(caller.call.remote(lock, method), timeout=PATIENCE_S)

    settings: dict[str, Any] = {"archive": tmp_path.as_uri(), "acceptors": 1, "replicas": 1, "session_ttl_s": 3.0}
    name, actor = own_ensemble("restarted", **settings).name, cast("Any", ray.remote(num_cpus=0)(Caller))
    lock = concoord.Lock.options(name="lock", ensemble=name).remote()
    holder, other = actor.remote(), actor.remote()
    assert (call(other, "locked"), call(holder, "acquire")) == (False, True)
    concoord.shutdown(name)
    own_ensemble(name, **settings)
    assert call(other, "acquire") is True
    assert (call(holder, "release"), call(holder, "locked")) == ("GrantLost", True)
