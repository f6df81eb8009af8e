"""Calls behind an executor that is slow or stopped, in real processes: timeouts hold, and the cause has a name."""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from concoord_ray.client.pending_call import PARKS
from concoord_ray.errors import CallTimeout, OutcomeUnknown
from concoord_ray.executor.state_machine.inspection import lookups_and_listings
from concoord_ray.objects import Condition, Counter, Lock
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.commands import ListObjects
from concoord_ray.roles.telemetry import metric_definitions
from concoord_ray.runtime.methods import readonly
from tests.executor.state_machine.log import calling
from tests.integration.waiting import until
from tests.support.members import PATIENCE_S, Members, members


class Slow:
    def wait_for_file(self, path: str) -> None:
        while not Path(path).exists():
            time.sleep(0.01)

    @readonly
    def ponder(self, seconds: float) -> int:
        time.sleep(seconds)
        return os.getpid()


@pytest.fixture(scope="module")
def here() -> Iterator[Members]:
    with members(cancel_timeout_s=2.0, election_timeout_s=5.0) as made:
        yield made


def leader_of(here: Members) -> Any:
    (report,) = until(lambda: [each for each in here.directory().members if each.is_leader])
    return here.roles[Role.REPLICA, report.member.index]


def test_timeouts_behind_a_hanging_method_name_it_and_late_grants_are_given_back(
    here: Members, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    slow, lock = here.create(Slow).object_id, here.create(Lock).object_id
    hanging = here.client.submit(calling(slow, "wait_for_file", str(tmp_path / "go")))
    try:
        until(lambda: here.client.tracker.requests.slow_method == "Slow.wait_for_file")
        trying = here.client.submit(calling(lock, "acquire", blocking=False), flags=PARKS, wait_s=0.0)
        sessionless = here.another_client()
        with pytest.raises(CallTimeout, match=r"retry is safe.*behind Slow\.wait_for_file"):
            sessionless.call(calling(lock, "acquire", timeout=0.1), flags=PARKS, wait_s=0.1)
        sessionless.close(0.1)
        with pytest.raises(OutcomeUnknown, match=r"releases any grant.*behind Slow\.wait_for_file"):
            trying.result(PATIENCE_S)
        with pytest.raises(CallTimeout, match=r"behind Slow\.wait_for_file"):
            here.client.call(calling(lock, "locked"), readonly=True, timeout_s=0.01)
        until(lambda: "slow method in 'here': Slow.wait_for_file has run for" in caplog.text)
    finally:
        (tmp_path / "go").touch()
    hanging.result(PATIENCE_S)
    until(lambda: not here.client.call(calling(lock, "locked")))
    leader = leader_of(here)
    assert leader.messenger.local_report().load.methods[0].method == "Slow.wait_for_file"
    load = leader.messenger.local_report().load
    assert (load.objects[0][0], load.callers[0][0]) == (f"Slow, object {slow}", "session 1 (a test)")
    assert leader.measure().counts[metric_definitions.BUSY, ""] >= 1.0


def test_a_call_that_was_parked_late_times_out_with_its_usual_result(here: Members) -> None:
    """For the ensemble it has an hour left, but its caller's time is over."""
    lock = here.create(Lock).object_id
    here.client.call(calling(lock, "acquire"))
    late = calling(lock, "acquire", timeout=3600, owner="another")
    assert here.client.submit(late, flags=PARKS, wait_s=0.0).result(PATIENCE_S) is False


def test_a_condition_waits_for_its_lock_beyond_its_timeout(here: Members) -> None:
    condition = here.create(Condition).object_id
    here.client.call(calling(condition, "acquire"))
    other = here.client.submit(calling(condition, "acquire", owner="another"))
    waiting = here.client.submit(calling(condition, "wait", 0.01), flags=PARKS, wait_s=0.01)
    other.result(PATIENCE_S)
    time.sleep(1.5 * here.config.cancel_timeout_s)
    here.client.call(calling(condition, "release", owner="another"))
    assert waiting.result(PATIENCE_S) is False


def test_a_leader_hands_over_if_its_executor_is_stopped_but_not_for_a_slow_read() -> None:
    with members(replicas=3, election_timeout_s=3.0) as here:
        slow, counter = here.create(Slow).object_id, here.create(Counter).object_id
        until(lambda: min(here.applied_slots()) == max(here.applied_slots()))
        old = leader_of(here)
        reading = here.client.submit(calling(slow, "ponder", 6.0), readonly=True)
        until(lambda: reading.done() or old._supervisor.status.executing)
        assert here.client.call(calling(counter, "increment")) == 1  # The followers have executed it long before.
        pid = reading.result(PATIENCE_S)
        assert pid == old._supervisor._executor.pid
        os.kill(pid, signal.SIGSTOP)
        assert here.client.submit(calling(counter, "getvalue"), readonly=True).result(PATIENCE_S) == 1
        assert leader_of(here) is not old
        os.kill(pid, signal.SIGCONT)
        assert here.client.call(calling(counter, "increment")) == 2
        until(lambda: min(here.applied_slots()) == max(here.applied_slots()))


def slow_down_listings(seconds: float) -> None:
    """Let the list of objects take this long in this executor."""
    list_objects = lookups_and_listings._HANDLERS[ListObjects]

    def slowly(*args: Any) -> Any:
        time.sleep(seconds)
        return list_objects(*args)

    lookups_and_listings._HANDLERS[ListObjects] = slowly


class Crowd:
    def __init__(self, seconds: float) -> None:
        slow_down_listings(seconds)


def test_leaders_do_not_pass_a_slow_listing_around() -> None:
    with members(replicas=3, election_timeout_s=3.0) as here:
        here.create(Crowd, 6.0)
        until(lambda: min(here.applied_slots()) == max(here.applied_slots()))
        old = leader_of(here)
        assert here.client.submit(ListObjects(), readonly=True).result(PATIENCE_S)
        assert leader_of(here) is old


class Threaded:
    def start(self, name: str) -> None:
        thread = threading.Thread(target=time.sleep, args=(3600,), daemon=True)
        thread.start()
        Path(f"/proc/self/task/{thread.native_id}/comm").write_text(name)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells the names of threads")
def test_the_thread_that_pyarrow_starts_is_no_reason_to_load_the_state_anew() -> None:
    with members() as here:
        threaded, supervisor = here.create(Threaded).object_id, leader_of(here)._supervisor
        for name, is_missed in (("jemalloc_bg_thd", False), ("a pool", True)):
            here.client.call(calling(threaded, "start", name))
            slot = max(here.applied_slots())
            until(lambda: supervisor._next_slot >= slot and not supervisor.rollback._ahead_bytes)  # noqa: B023
            assert supervisor._snapshots.fork_misses_threads is is_missed


class NotesNiceness:
    def __getstate__(self) -> dict[str, str]:
        return {"note": f"pickled at niceness {os.nice(0)}."}


def test_a_snapshot_gives_way_to_calls_unless_they_wait_for_it() -> None:
    with members(replicas=1) as here:
        here.create(NotesNiceness)
        leader = leader_of(here)
        usual = NotesNiceness().__getstate__()["note"].encode()
        assert usual not in here._run(leader.snapshot(0))
        leader.stop_serving()
        until(lambda: usual in here._run(leader.snapshot(0)))  # One may have been under way.
