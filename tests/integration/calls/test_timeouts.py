"""The timeouts of calls, also while members are paused or dead: every call ends in time, with the right error."""

from __future__ import annotations

import contextlib
import functools
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.on_ray.caller.ensemble_connection import connection_to
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.testing import Faults
from tests.integration.conftest import INIT_TIMEOUT_S, MakeEnsemble
from tests.integration.drivers import Drivers
from tests.integration.members import await_all_alive, await_status, leader, paused
from tests.integration.samples import PATHS, Tally
from tests.integration.waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.timeout(600)]

#: Additional time on a busy machine.
SLACK_S = 6.0
LIMIT_S = 1.0
GRACE_S = 1.5


class SleeperState:
    """Has a slow method, which blocks the log."""

    def __init__(self) -> None:
        self.calls = 0

    def sleep(self, duration_s: float) -> None:
        time.sleep(duration_s)

    def count(self) -> int:
        self.calls += 1
        return self.calls

    @concoord.readonly
    def get(self) -> int:
        return self.calls


def outcomes_of(calls: list[Callable[[], Any]]) -> list[tuple[Any, float]]:
    """Make all calls at once. Return the result or exception of each, and how long it took."""

    def end(call: Callable[[], Any]) -> tuple[Any, float]:
        began_s = time.monotonic()
        try:
            result = call()
        except Exception as error:
            result = error
        return result, time.monotonic() - began_s

    with ThreadPoolExecutor(len(calls)) as pool:
        return list(pool.map(end, calls))


def every_way(method: Any) -> list[Callable[[], Any]]:
    """Return a call of the method for each path."""
    return [functools.partial(path, method) for path in PATHS]


def limited(method: Any) -> list[Callable[[], Any]]:
    """Return a call of the method for each path, with a timeout."""
    return every_way(method.options(timeout=LIMIT_S))


@pytest.fixture(scope="module")
def sleeping(cluster: str) -> Iterator[str]:
    timeouts: dict[str, Any] = {"cancel_timeout_s": GRACE_S, "quorum_timeout_s": 4.0, "election_timeout_s": 3.0}
    yield concoord.init("sleeping", timeout_s=INIT_TIMEOUT_S, **timeouts).name
    concoord.shutdown("sleeping")


def test_a_call_that_times_out_behind_a_slow_one_fails_with_outcome_unknown(sleeping: str) -> None:
    slow = concoord.replicated(determinism="ignore")(SleeperState).options(ensemble=sleeping).remote()
    lock = concoord.Lock.options(ensemble=sleeping).remote()
    slow.count()
    lock.acquire()
    lock.release()
    connection_to(sleeping).gateway()  # Its start is no part of the calls' times.
    with ThreadPoolExecutor(1) as pool:
        call = pool.submit(slow.sleep, 11.0)
        until(lambda: connection_to(sleeping).client.tracker.requests.slow_method == "SleeperState.sleep")
        own = [functools.partial(path, lock.acquire, True, LIMIT_S) for path in PATHS]
        # Not all at once: a write behind an unanswered pipelined read is never sent, so its outcome would be known.
        of_reads = outcomes_of(limited(slow.get))
        of_writes = outcomes_of([*own, *limited(slow.count), *limited(lock.acquire)])
        call.result(60)
    assert [timing.method for timing in await_all_alive(sleeping).load.methods][:1] == ["SleeperState.sleep"]
    for error, took_s in of_writes:
        assert isinstance(error, concoord.OutcomeUnknown), error
        assert "may yet be" in str(error)
        assert "behind SleeperState.sleep" in str(error)
        assert LIMIT_S < took_s < LIMIT_S + GRACE_S + SLACK_S
    for error, took_s in of_reads:
        assert isinstance(error, concoord.CallTimeout), error
        assert took_s < LIMIT_S + SLACK_S
    counted = slow.count()
    assert 2 < counted <= 5  # Applied later, unless the withdrawal arrived first.
    assert lock.acquire(timeout=30) is True  # The grants of the calls that timed out were released.
    lock.release()
    assert slow.count.options(timeout=30)() == counted + 1


def test_a_slow_method_causes_no_election_and_is_shown_in_status(sleeping: str) -> None:
    slow = concoord.replicated(determinism="ignore")(SleeperState).options(ensemble=sleeping).remote()
    before = await_all_alive(sleeping)
    with ThreadPoolExecutor(1) as pool:
        call = pool.submit(slow.sleep, 8.0)  # Longer than any election timeout.
        await_status(sleeping, lambda status: status.leader and status.leader.executing == "SleeperState.sleep")
        call.result(60)
    after = await_all_alive(sleeping)
    assert leader(after).incarnation == leader(before).incarnation
    assert [r.incarnation for r in after.replicas] == [r.incarnation for r in before.replicas]
    assert slow.count() == 1
    await_status(sleeping, lambda status: status.leader and status.leader.executing is None)


def test_every_call_ends_while_all_replicas_are_paused(sleeping: str) -> None:
    tally = Tally.options(ensemble=sleeping).remote()
    semaphore = concoord.Semaphore.options(ensemble=sleeping).remote(0)
    for path in PATHS:
        path(tally.increment)
    parked = semaphore.acquire.remote()
    assert ray.wait([parked], timeout=6.0)[0] == []  # Longer than a leader may be silent.
    with paused(await_all_alive(sleeping).replicas):
        bounded = outcomes_of(limited(tally.increment))
        unbounded = outcomes_of([*every_way(tally.increment), *every_way(tally.get)])
        with pytest.raises(concoord.OutcomeUnknown):
            ray.get(parked, timeout=30)
        unsent = outcomes_of([*limited(tally.increment), *limited(tally.get)])
    assert [type(error) for error, _ in bounded[1:]] == [concoord.OutcomeUnknown] * 2
    assert all(took_s < LIMIT_S + GRACE_S + SLACK_S for _, took_s in bounded)
    for error, took_s in unbounded:
        assert isinstance(error, (concoord.QuorumLost, concoord.OutcomeUnknown)), error
        assert "hangs" in str(error)
        assert took_s < 4.0 + SLACK_S
    for error, took_s in unsent:
        assert isinstance(error, concoord.CallTimeout), error
        assert took_s < LIMIT_S + SLACK_S
    until(lambda: _works(tally))
    assert [path(tally.get) for path in PATHS] == [tally.get()] * 3
    semaphore.release()
    assert semaphore.acquire(timeout=30) is True


def _works(tally: Any) -> bool:
    with contextlib.suppress(concoord.ConcoordError):
        for path in PATHS:
            path(tally.increment)
        return True
    return False


def test_a_new_process_needs_no_registry_even_after_a_replica_has_restarted(
    own_ensemble: MakeEnsemble, drivers: Drivers
) -> None:
    ensemble = own_ensemble("unheard", acceptors=3, replicas=3)
    Tally.options(name="hits", ensemble=ensemble.name).remote().increment()
    Faults(ensemble).kill_leader()
    status = await_all_alive(ensemble.name)
    addresses = {each.address for each in (*status.replicas, *status.registries)}

    def is_recorded() -> bool:
        run = gcs.find_record(ensemble.name).run
        return run is not None and {each.address for each in run.directory.members} == addresses

    until(is_recorded)
    with paused(status.registries):
        calling = drivers.start("print('got', concoord.get('hits', ensemble=name).increment())", name=ensemble.name)
        assert "got 2" in "".join(calling.finish())
    assert "Task was destroyed" not in calling.stderr()
