"""Calls whose callers are cancelled or interrupted after the reply, calls on a closed client, unreadable results."""

from __future__ import annotations

import asyncio
import pickle
import queue
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from concoord_ray.client.call_tracker import CallTracker
from concoord_ray.client.calls import Encoded, portable, unpack
from concoord_ray.client.client_thread import Client
from concoord_ray.client.pending_call import PendingCall
from concoord_ray.errors import CallTimeout, ConcoordError, SessionExpired
from concoord_ray.objects import Counter, Lock
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import Call, ListObjects, MethodFlag, Outcome, encode_plain
from tests.support.local import local_ensemble
from tests.support.roles import NoDiscovery, boot

PATIENCE_S = 20.0
ACQUIRE = Call(1, "acquire", "1", b"")


class Answering:
    """Replaces steps of ``CallTracker``: answers every call at once, and records cancelled ones."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.answered: queue.Queue[PendingCall] = queue.Queue()
        self.cancelled: queue.Queue[PendingCall] = queue.Queue()
        monkeypatch.setattr(CallTracker, "begin", lambda _, call: self.begin(call))
        monkeypatch.setattr(CallTracker, "cancel", lambda _, call: self.cancelled.put(call))

    def begin(self, call: PendingCall) -> None:
        call.end(Reply(7, 1, Outcome.PLAIN, encode_plain(True)))
        self.answered.put(call)


@pytest.fixture
def client() -> Iterator[Client]:
    made = Client(boot(Role.CLIENT), NoDiscovery(), "a test")
    made.start()
    yield made
    made.close()


@pytest.fixture
def answering(monkeypatch: pytest.MonkeyPatch) -> Answering:
    return Answering(monkeypatch)


async def test_cancelling_an_await_after_its_reply_withdraws_the_call(client: Client, answering: Answering) -> None:
    task = asyncio.create_task(client.call_async(ACQUIRE, flags=MethodFlag.PARKS))
    await asyncio.sleep(0)
    call = answering.answered.get(timeout=PATIENCE_S)  # This event loop has not seen the reply yet.
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert answering.cancelled.get(timeout=PATIENCE_S) is call


def test_interrupting_a_wait_after_its_reply_withdraws_the_call(
    client: Client, answering: Answering, monkeypatch: pytest.MonkeyPatch
) -> None:
    wait = PendingCall.wait
    caller = threading.current_thread()

    def interrupted(call: PendingCall, timeout_s: float = -1) -> bool:
        has_ended = wait(call, timeout_s)
        if threading.current_thread() is not caller:  # A thread of an earlier test may still be making a call.
            return has_ended
        assert has_ended
        raise KeyboardInterrupt

    monkeypatch.setattr(PendingCall, "wait", interrupted)
    with pytest.raises(KeyboardInterrupt):
        client.call(ACQUIRE, flags=MethodFlag.PARKS)
    assert answering.cancelled.get(timeout=PATIENCE_S) is answering.answered.get()


def test_interrupting_the_start_of_a_call_withdraws_it(
    client: Client, answering: Answering, monkeypatch: pytest.MonkeyPatch
) -> None:
    begin = client.begin

    def interrupted(call: PendingCall) -> None:
        begin(call)
        raise KeyboardInterrupt

    monkeypatch.setattr(client, "begin", interrupted)
    with pytest.raises(KeyboardInterrupt):
        client.call(ACQUIRE, flags=MethodFlag.PARKS)
    assert answering.cancelled.get(timeout=PATIENCE_S) is answering.answered.get(timeout=PATIENCE_S)
    with pytest.raises(KeyboardInterrupt):
        asyncio.run(client.call_async(ACQUIRE, flags=MethodFlag.PARKS))
    assert answering.cancelled.get(timeout=PATIENCE_S) is answering.answered.get(timeout=PATIENCE_S)


def test_withdrawing_a_call_that_never_began_has_no_effect(client: Client) -> None:
    never = PendingCall(ACQUIRE, flags=MethodFlag.PARKS)
    client.cancel(never)
    known = threading.Event()
    client.on_loop(lambda _: known.set(), None)
    assert known.wait(PATIENCE_S)
    assert never.entry is None
    assert client._thread.is_alive()
    assert not client.is_closed


def test_stopping_a_client_twice_ends_its_thread_without_an_error(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """``close`` does this when Ray is shut down at that moment."""
    died: list[BaseException | None] = []
    monkeypatch.setattr(threading, "excepthook", lambda hooked: died.append(hooked.exc_value))

    def end() -> None:
        client._stop()
        client._loop.call_soon(client._stop)

    client._loop.call_soon_threadsafe(end)
    client._thread.join(PATIENCE_S)
    assert died == []
    assert client._loop.is_closed()


async def test_closing_a_coroutine_after_its_reply_withdraws_the_call(client: Client, answering: Answering) -> None:
    coroutine = client.call_async(ACQUIRE, flags=MethodFlag.PARKS)
    coroutine.send(None)
    call = answering.answered.get(timeout=PATIENCE_S)
    coroutine.close()
    assert answering.cancelled.get(timeout=PATIENCE_S) is call


def test_completed_calls_are_not_withdrawn(client: Client, answering: Answering) -> None:
    assert client.call(ACQUIRE, flags=MethodFlag.PARKS) is True
    assert asyncio.run(client.call_async(ACQUIRE, flags=MethodFlag.PARKS)) is True
    client.close()
    assert answering.cancelled.empty()
    assert all(answering.answered.get().is_received for _ in range(2))


def test_calls_fail_after_the_end_of_the_clients_loop(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """Another thread may have checked just before that the client is open."""
    first, second = PendingCall(ListObjects(), readonly=True), PendingCall(ListObjects(), readonly=True)
    abandon, is_last = client.tracker.abandon, threading.Event()

    def abandoned() -> None:
        abandon()
        if is_last.is_set():
            client.on_loop(client.tracker.begin, first)
        is_last.set()

    monkeypatch.setattr(client.tracker, "abandon", abandoned)
    client.close()
    client._thread.join(PATIENCE_S)
    client.on_loop(client.tracker.begin, second)
    for call in (first, second):
        assert call.wait(PATIENCE_S)
        with pytest.raises(SessionExpired):
            call.result()


def test_blocking_an_event_loop_logs_one_warning_per_place(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """As when two coroutines of an actor both use ``with lock:``."""

    async def hold() -> None:
        with lock:
            await asyncio.sleep(0)

    def wait() -> None:
        with pytest.raises(CallTimeout):
            lock.acquire.options(timeout=0.15)()

    async def main() -> None:
        async with lock:
            with pytest.raises(CallTimeout):
                lock.acquire.options(timeout=0.15)()
            for _ in range(2):
                wait()
        with monkeypatch.context() as patched:  # A call that ends in time gets no warning.
            patched.setattr("concoord_ray.client.client_thread._LOOP_BLOCKED_S", PATIENCE_S)
            await hold()

    monkeypatch.setattr("concoord_ray.client.client_thread._LOOP_BLOCKED_S", 0.001)
    with local_ensemble(monkeypatch) as ensemble:
        lock = ensemble.make(Lock)
        asyncio.run(main())
        with lock:
            wait()  # Without an event loop.
    warnings = [record.getMessage() for record in caplog.records]
    assert len(warnings) == 2
    assert all("test_client_thread.py" in each and "async with" in each for each in warnings)


# Leases.


def test_a_session_that_expires_is_replaced_unnoticed_unless_it_held_something(monkeypatch: pytest.MonkeyPatch) -> None:
    with local_ensemble(monkeypatch) as ensemble:
        lock, counter = ensemble.make(Lock), ensemble.make(Counter)
        with lock:
            counter.increment()
        ensemble.expire()
        assert counter.increment() == 2
        lock.acquire()
        ensemble.expire()
        with pytest.raises(SessionExpired):
            counter.increment()
        assert counter.increment() == 3


def test_the_longest_lease_counts_until_its_block_ends_also_in_a_new_session(monkeypatch: pytest.MonkeyPatch) -> None:
    def lease_s() -> int:
        counter.increment()
        (session,) = ensemble.executor.state.sessions.values()
        return round(session.ttl_ns / 1e9)

    with local_ensemble(monkeypatch, session_ttl_s=10.0) as ensemble:
        counter = ensemble.make(Counter)
        with ensemble.client.lease(100):
            with ensemble.client.lease(50):
                assert lease_s() == 100
            ensemble.expire()
            assert lease_s() == 100
        assert lease_s() == 10


# Results that the caller cannot unpickle.


class Stubborn:
    """Can be pickled but not unpickled."""

    def __init__(self, kind: type[BaseException]) -> None:
        self.kind = kind

    def __reduce__(self) -> tuple[object, tuple[type[BaseException]]]:
        return _raise, (self.kind,)


def _raise(kind: type[BaseException]) -> None:
    raise kind("no such thing here")


@pytest.mark.parametrize("kind", [ModuleNotFoundError, ValueError, SystemExit, GeneratorExit])
def test_the_error_for_an_unreadable_result_says_that_the_call_was_executed(kind: type[BaseException]) -> None:
    """Otherwise the caller might call again."""
    with pytest.raises(ConcoordError, match=f"was executed.*{kind.__name__}: no such thing here") as raised:
        unpack(Reply(1, 1, Outcome.VALUE, pickle.dumps(Stubborn(kind))))
    assert isinstance(raised.value.__cause__, kind)


def test_the_error_for_an_unreadable_result_of_a_ref_says_so_too() -> None:
    on_its_way = pickle.dumps(Encoded(portable(Reply(1, 1, Outcome.VALUE, pickle.dumps(Stubborn(ValueError))))))
    with pytest.raises(ConcoordError, match="was executed"):
        pickle.loads(on_its_way)


#: A lookup hangs, as on a GCS that is away, and the client must run a step meanwhile. Its threads end with it.
LOOKING_UP_AT_EXIT = """
import asyncio, atexit, sys, threading, time
from concoord_ray.client.client_thread import Client
from concoord_ray.paxos.messages import Role
from tests.support.roles import NoDiscovery, boot

def look_up(request):
    return asyncio.run_coroutine_threadsafe(asyncio.to_thread(request), client._loop)

def go_on():
    is_asked, is_back, has_stepped = (threading.Event() for _ in range(3))
    lookup = look_up(lambda: is_asked.set() or is_back.wait(60))
    is_asked.wait(20)
    client.on_loop(has_stepped.set)
    print(has_stepped.wait(20))
    is_back.set()
    print(lookup.result(20), type(look_up(lambda: 1 / 0).exception(20)).__name__)
    client.close(0.1)
    until_s = time.monotonic() + 20
    while len(sys._current_frames()) > n_threads + (where == "thread") and time.monotonic() < until_s:
        time.sleep(0.01)
    print(time.monotonic() < until_s)

where, pool = sys.argv[1:]
n_threads = len(sys._current_frames())
client = Client(boot(Role.CLIENT), NoDiscovery(), "a test")
client.start()
asyncio.run_coroutine_threadsafe(asyncio.sleep(0), client._loop).result(20)
if pool == "used":
    look_up(int).result(20)
if where == "hook":
    atexit.register(go_on)
else:
    threading.Thread(target=lambda: threading.main_thread().join() or go_on()).start()
"""


@pytest.mark.parametrize("pool", ["used", "unused"])
@pytest.mark.parametrize("where", ["thread", "hook"])
def test_a_hanging_lookup_holds_up_no_call_while_the_interpreter_exits(where: str, pool: str) -> None:
    command = [sys.executable, "-c", LOOKING_UP_AT_EXIT, where, pool]
    printed = subprocess.check_output(command, cwd=Path(__file__).parents[2], text=True, timeout=4 * PATIENCE_S)
    assert printed.split() == ["True", "True", "ZeroDivisionError", "True"]
