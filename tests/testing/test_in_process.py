"""Users' code runs unchanged on a local ensemble, whose clock the test moves."""

from __future__ import annotations

import asyncio
import importlib
import multiprocessing
import os
import queue
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.on_ray.caller import ensemble_connection
from concoord_ray.runtime.pickling.values.unpickling import import_name
from concoord_ray.testing import LocalEnsemble, in_process, local
from tests.package.test_documents import ROOT, TEXTS, blocks

PATIENCE_S = 20.0
pytestmark = pytest.mark.usefixtures("concoord_local")


@concoord.replicated
class Clock(concoord.Typed):
    def __init__(self, every_s: float = 10.0) -> None:
        self.every_s = every_s
        self.ticks: list[float] = []
        self.ticked = asyncio.Event()
        self.kept: Any = None
        concoord.call_later(every_s, self._tick)

    def _tick(self) -> None:
        self.ticks.append(concoord.now())
        self.ticked.set()
        concoord.call_later(self.every_s, self._tick)

    @concoord.method
    async def after(self, n: int) -> list[float]:
        while len(self.ticks) < n:
            self.ticked.clear()
            await self.ticked.wait()
        return self.ticks

    def keep_generator(self) -> None:
        self.kept = (each for each in self.ticks)

    def keep_stubborn(self) -> None:
        self.kept = Stubborn()

    def divide_later(self) -> None:
        concoord.call_later(1, divmod, 1, 0)

    def pause(self) -> None:
        breakpoint()


class Stubborn:
    def __reduce__(self) -> Any:
        return divmod, (1, 0)


@concoord.replicated
class Doubled(concoord.Typed):
    def __init__(self) -> None:
        self._value = 0

    def twice(self) -> int:
        return 2 * self._value


@pytest.fixture
def pool() -> Iterator[ThreadPoolExecutor]:
    threads = ThreadPoolExecutor(4)
    yield threads
    threads.shutdown(wait=False)


def is_ready(ref: Any) -> bool:
    return bool(ray.wait([ref], timeout=0)[0])


def test_the_public_functions_work_on_every_name_of_an_ensemble() -> None:
    ensemble = concoord.init("production", replicas=5, storage="nowhere")
    concoord.Counter.options(name="hits", ensemble="production").remote(7)
    concoord.Counter.options(name="hits").remote(1)
    assert concoord.get("hits").increment() == 2
    assert (concoord.list_objects(), concoord.ps().n_objects, concoord.inspect("hits").info.name) == (
        ["hits"],
        1,
        "hits",
    )
    concoord.delete("hits")
    ensemble.shutdown()  # It has storage, so its objects stay.
    assert (concoord.list_objects(), concoord.get("hits", ensemble="production").getvalue()) == ([], 7)
    for needs_members in (ensemble.status, ensemble.resize, concoord.recover, lambda: concoord.backup("nowhere")):
        with pytest.raises(concoord.ConfigurationError, match="concoord_ensemble"):
            needs_members()


def test_advance_fires_each_timer_at_its_own_time(concoord_local: LocalEnsemble) -> None:
    began, ref = concoord_local.now, Clock.remote().after.remote(3)
    concoord_local.advance(29.999)
    assert not is_ready(ref)
    concoord_local.advance(5)
    assert [tick - began for tick in ray.get(ref, timeout=0)] == pytest.approx([10, 20, 30], abs=2e-5)
    with pytest.raises(ValueError, match="advance"):
        concoord_local.advance(-1)


def test_advance_ends_every_kind_of_timeout(concoord_local: LocalEnsemble, pool: ThreadPoolExecutor) -> None:
    def hold() -> None:
        with lock.holding(timeout=100):
            raise AssertionError("the test holds the lock")

    def wait_for() -> Any:
        with condition:
            return condition.wait_for(lambda: False, 100)

    lock, condition = concoord.Lock.remote(), concoord.Condition.remote()
    lock.acquire()
    calls = hold, lock.acquire.options(timeout=100), lambda: lock.acquire(timeout=100), wait_for
    held, limited, *timed = futures = [pool.submit(call) for call in calls]
    concoord_local.wait_for_waiters(4)
    concoord_local.advance(90)
    assert not any(future.done() for future in futures)
    concoord_local.advance(10)
    assert [type(each.exception(PATIENCE_S)) for each in (held, limited)] == [concoord.CallTimeout] * 2
    assert [each.result(PATIENCE_S) for each in timed] == [False, False]
    with pytest.raises(concoord.CallTimeout, match="0 calls wait"):
        concoord_local.wait_for_waiters(timeout=0)


def test_threads_and_coroutines_exclude_each_other(pool: ThreadPoolExecutor) -> None:
    def add() -> None:
        for _ in range(25):
            with lock:
                number.set(number.get() + 1)

    async def add_async() -> None:
        for _ in range(25):
            async with lock:
                await number.set.aio(await number.get.aio() + 1)

    async def both() -> None:
        await asyncio.gather(add_async(), add_async())

    lock, number = concoord.Lock.remote(), concoord.AtomicLong.remote()
    changes, threads = number.watch(), [pool.submit(add) for _ in range(3)]
    asyncio.run(both())
    assert [thread.result(PATIENCE_S) for thread in threads] == [None] * 3
    assert [next(changes).value for _ in range(125)] == list(range(1, 126))


def test_refs_can_be_read_awaited_passed_cancelled_and_dropped() -> None:
    async def awaited() -> Any:
        return await jobs.qsize.remote()

    jobs: Any = concoord.Queue.remote()
    with pytest.raises(queue.Empty) as caught:
        ray.get(jobs.get_nowait.remote())
    assert isinstance(caught.value, ray.exceptions.RayTaskError)
    cancelled, dropped, first = (jobs.get.remote() for _ in range(3))
    with pytest.raises(ray.exceptions.GetTimeoutError):
        ray.get(first, timeout=0)
    ray.cancel(cancelled)
    del dropped
    second = jobs.put.remote(first)
    jobs.put("job")
    assert ray.get([first, second], timeout=PATIENCE_S) == ["job", None]
    assert ray.wait([first, second]) == ([first], [second])
    assert asyncio.run(awaited()) == 1
    with pytest.raises(ray.exceptions.TaskCancelledError):
        ray.get(cancelled)


def test_a_restart_keeps_holders_waiters_timers_and_keys(concoord_local: LocalEnsemble) -> None:
    lock, counter, ticked = concoord.Semaphore.remote(), concoord.Counter.remote(), Clock.remote().after.remote(1)
    lock.acquire()
    waiting, increment = lock.acquire.remote(), counter.increment.options(idempotency_key="a")
    increment()
    concoord_local.restart()
    assert not is_ready(waiting)
    lock.release()
    concoord_local.advance(10)
    assert (is_ready(waiting), is_ready(ticked), increment()) == (True, True, 1)


@pytest.mark.parametrize(("method", "told"), [("keep_generator", r"self\.kept"), ("keep_stubborn", "not unpickled")])
def test_a_restart_shows_state_that_no_snapshot_can_hold(concoord_local: LocalEnsemble, method: str, told: str) -> None:
    clock = Clock.remote()
    getattr(clock, method)()
    with pytest.raises(concoord.SnapshotFailed, match=f"Clock.*{told}"):
        concoord_local.restart()
    assert clock.after(0) == []


def test_an_object_can_be_upgraded() -> None:
    counter: Any = concoord.Counter.remote()
    assert concoord.upgrade(counter, Doubled, lambda it: setattr(it, "_value", 4)).twice() == 8


def test_advance_raises_the_error_of_a_timer(concoord_local: LocalEnsemble) -> None:
    clock = Clock.remote()
    clock.divide_later()
    with pytest.raises(concoord.ConcoordError, match="ZeroDivisionError"):
        concoord_local.advance(10)
    concoord_local.advance(10)
    assert len(clock.after(0)) == 2


def test_a_fault_that_needs_a_fault_record_stops_the_ensemble() -> None:
    class Missing:
        def __reduce__(self) -> Any:
            return import_name, ("no_such_module",)

    with pytest.raises(concoord.ConcoordError, match=r"has stopped.*no_such_module"):
        concoord.Map[Any, int].remote().set(Missing(), 1)
    with pytest.raises(concoord.NoSuchObject):
        concoord.list_objects()


def test_an_expired_session_loses_its_lock(concoord_local: LocalEnsemble) -> None:
    lock = concoord.Lock.remote()
    lock.acquire()
    concoord_local.expire_session()
    with pytest.raises(concoord.SessionExpired):
        lock.release()
    assert not lock.locked()


def test_a_breakpoint_stops_on_the_callers_thread_where_handles_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    def at_the_prompt() -> None:
        threads.append(threading.current_thread())
        with pytest.raises(concoord.ConfigurationError, match="inside a replicated method"):
            clock.after(0)
        for name in ("running", "new"):
            with pytest.raises(concoord.ConfigurationError, match="inside a replicated method"):
                concoord.list_objects(ensemble=name)

    concoord.init("running")
    threads: list[threading.Thread] = []
    clock = Clock.remote()
    monkeypatch.setattr(sys, "breakpointhook", at_the_prompt)
    clock.pause()
    assert threads == [threading.current_thread()]


def test_a_handle_of_an_earlier_block_reaches_no_object_of_a_later_one() -> None:
    with concoord.testing.local():
        old = concoord.Counter.options(name="hits").remote()
    concoord.Counter.options(name="hits").remote()
    with pytest.raises(concoord.NoSuchObject, match=r"concoord\.get"):
        old.increment()


SHOP = """
import concoord_ray as concoord
visits = concoord.Counter.options(name="visits", get_if_exists=True).remote(10)
lock = concoord.Lock.remote()
changed = concoord.Condition.options(name="changed").remote(lock)
"""


def test_the_objects_of_a_module_are_new_in_each_block(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "imported_shop.py").write_text(SHOP)
    monkeypatch.syspath_prepend(tmp_path)
    shop = importlib.import_module("imported_shop")
    try:
        assert shop.visits.increment(5) == 15
        for _ in range(2):
            with concoord.testing.local():
                assert concoord.get("visits") == shop.visits
                assert (shop.visits.increment(), shop.changed.acquire(False), shop.lock.locked()) == (11, True, True)
        assert (shop.visits.getvalue(), shop.lock.locked()) == (15, False)
    finally:
        del sys.modules["imported_shop"]
    with concoord.testing.local():
        assert concoord.ps().n_objects == 0


def exchange_rate(currency: str) -> float:
    return {"EUR": 1.0}[currency]


@concoord.replicated
class Prices(concoord.Typed):
    def convert(self, currency: str, audit: Any = str) -> float:
        audit(currency)
        return 10 * exchange_rate(currency)


@pytest.mark.parametrize("autospec", [None, True])
def test_a_method_uses_the_tests_own_mocks(concoord_local: LocalEnsemble, autospec: bool | None) -> None:
    audit = mock.Mock()
    with mock.patch(f"{__name__}.exchange_rate", return_value=2.0, autospec=autospec) as rate:
        prices = Prices.remote()
        concoord_local.restart()
        assert prices.convert("CHF", audit) == 20
    rate.assert_called_once_with("CHF")
    audit.assert_called_once_with("CHF")
    assert Prices.remote().convert("EUR") == 10


def test_a_handle_of_a_real_ensemble_does_not_reach_it(monkeypatch: pytest.MonkeyPatch) -> None:
    counter: Any = concoord.Counter.remote()
    monkeypatch.setitem(ensemble_connection._connections, "default", counter.concoord_connection())
    with concoord.testing.local(), pytest.raises(concoord.NoSuchObject):
        counter.increment()


def test_a_call_that_nobody_could_end_raises_instead_of_hanging(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(in_process, "_DEADLOCK_CHECK_S", 0.01)
    monkeypatch.setattr(threading, "enumerate", lambda: [threading.current_thread()])  # Other tests may leave threads.
    jobs = concoord.Queue[str].remote()
    with pytest.raises(concoord.ConfigurationError, match=r"get would wait for ever.*timeout"):
        jobs.get()
    with pytest.raises(queue.Empty):
        jobs.get(timeout=0.05)
    jobs.put("job")
    assert jobs.get() == "job"


def test_a_call_waits_while_another_thread_may_end_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(in_process, "_DEADLOCK_CHECK_S", 0.001)
    ready = concoord.Event.remote()
    threading.Timer(0.05, ready.set).start()
    assert ready.wait()


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_is_told_that_it_cannot_reach_the_ensemble() -> None:
    def in_child() -> None:
        with pytest.raises(concoord.ConfigurationError, match="concoord_ensemble"):
            counter.increment()

    counter = concoord.Counter.remote()
    child = multiprocessing.get_context("fork").Process(target=in_child)
    child.start()
    child.join(PATIENCE_S)
    exit_code = child.exitcode
    child.kill()
    assert exit_code == 0


def test_a_method_that_calls_ray_get_is_still_refused() -> None:
    class Getter:
        def fetch(self, ref: Any) -> Any:
            return ray.get(ref)

    for _ in range(2):  # The second check finds no new modules, and would use the table of the first.
        with concoord.testing.local(), pytest.raises(concoord.NotDeterministic, match=r"ray\.get"):
            concoord.replicated(Getter)


def test_the_documented_tests_pass_without_ray(tmp_path: Path) -> None:
    """Each block of the page that begins with a file's name is added to that file."""
    for code in blocks("py", TEXTS[ROOT / "docs" / "your-tests.md"]):
        if code.startswith("# ") and "(concoord_faults)" not in code:
            with (tmp_path / code.split()[1].rstrip(",")).open("a") as file:
                file.write(code)
    for example in ROOT.glob("examples/*transfer.py"):
        (tmp_path / example.name).write_text(example.read_text())
    (tmp_path / "conftest.py").write_text("import ray\ndef pytest_sessionfinish(): assert not ray.is_initialized()\n")
    command, environment = [sys.executable, "-m", "pytest", "-q", "-W", "error"], os.environ | {"PYTHONPATH": str(ROOT)}
    done = subprocess.run(
        command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=100, check=False
    )
    assert (done.returncode, "14 passed" in done.stdout) == (0, True), done.stdout + done.stderr


def test_real_time_does_not_end_the_timeout_of_a_method() -> None:
    with local(cancel_timeout_s=0.01) as ensemble:
        waiting = concoord.Event.remote().wait.remote(0.02)
        time.sleep(0.2)
        ensemble.advance(0.01)
        assert ray.wait([waiting], timeout=0)[0] == []
        ensemble.advance(0.02)
        assert ray.get(waiting) is False


def test_a_task_that_is_cancelled_after_the_block_does_not_start_ray() -> None:
    has_begun = threading.Event()
    may_end = threading.Event()

    @ray.remote
    def work() -> None:
        has_begun.set()
        may_end.wait(PATIENCE_S)

    @concoord.replicated
    class Job(concoord.Typed):
        def start(self) -> None:
            self.ref = work.remote()

    earlier_threads = set(threading.enumerate())
    with mock.patch.object(ray, "cancel") as of_ray:  # The real function would call ray.init.
        with local():
            job = Job.remote()
            job.start()
            assert has_begun.wait(PATIENCE_S)
            (dispatcher,) = (each for each in set(threading.enumerate()) - earlier_threads if "dispatcher" in each.name)
        dispatcher.join(PATIENCE_S)
    may_end.set()
    assert not dispatcher.is_alive()
    of_ray.assert_not_called()


def test_a_returned_handle_leaves_no_answer_in_the_state() -> None:
    handles: Any = concoord.Map.remote({"hits": concoord.Counter.remote()})
    assert [handles["hits"].increment() for _ in range(20)][-1] == 20
    replica = handles.concoord_connection().client.replica
    replica.settle()
    (session,) = replica.machine.state.sessions.values()
    assert len(session.answers) <= 1  # The next call acknowledges the last.
