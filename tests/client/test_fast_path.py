"""The fast path: a connection of its own to the leader, on which a thread makes blocking calls."""

from __future__ import annotations

import contextlib
import gc
import os
import select
import signal
import socket
import threading
import time
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from concoord_ray.client.fast_path import REPLY_TIMEOUT_S, FastConnection
from concoord_ray.client.pending_call import PendingCall
from concoord_ray.errors import CallTimeout, OutcomeUnknown
from concoord_ray.objects import Counter, Lock, Semaphore
from concoord_ray.on_ray.caller import handle
from concoord_ray.on_ray.caller.handle import Handle
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.client_messages import Burst, Busy, Leading, NotLeader, Reply, ServiceMessage
from concoord_ray.protocol.commands import Entry, MethodFlag, Outcome
from concoord_ray.protocol.net.frames import FrameParser, frame
from concoord_ray.protocol.net.handshake import ConnectorHandshake
from concoord_ray.roles.messaging.wire import encode
from tests.executor.state_machine.log import calling
from tests.executor.state_machine.samples import Register
from tests.integration.waiting import until
from tests.support.members import NO_ELECTION, Members, members
from tests.support.members import PATIENCE_S as TEST_PATIENCE_S

ACQUIRE, RELEASE = MethodFlag.PARKS | MethodFlag.TAKES_COMMAND, MethodFlag.RELEASES | MethodFlag.TAKES_COMMAND


@pytest.fixture
def here(request: pytest.FixtureRequest) -> Iterator[Members]:
    with members(**getattr(request, "param", NO_ELECTION)) as made:
        yield made


@pytest.fixture
def no_collector() -> Iterator[None]:
    """Keep interrupts out of the finalizers of the members' garbage, where Python would report them as errors."""
    gc.disable()
    yield
    gc.enable()


def fast_path(here: Members) -> FastConnection:
    """Make calls until there is a fast path, and return it."""
    counter = here.create(Counter).object_id
    until_s = time.monotonic() + TEST_PATIENCE_S
    while (path := here.client._fast_path.connection()) is None:
        assert time.monotonic() < until_s
        here.client.call(calling(counter, "getvalue"), readonly=True)
    return path


def patient_fast_path(here: Members, monkeypatch: pytest.MonkeyPatch) -> FastConnection:
    """Return a fast path that the next calls take, and that no reply closes by being late on a busy machine.

    No other one can be opened meanwhile, since a socket takes no such timeout.
    """
    path = fast_path(here)
    monkeypatch.setattr("concoord_ray.client.fast_path.REPLY_TIMEOUT_S", TEST_PATIENCE_S / 2)
    monkeypatch.setattr("concoord_ray.client.fast_path._LATE_S", TEST_PATIENCE_S)
    until(lambda: here.client.tracker._order.is_clear and not here.client._inbox)
    return path


def exchanges(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return a list that gets the number of each entry that the fast path answers."""
    seen: list[int] = []
    exchange = FastConnection.exchange

    def counted(path: FastConnection, entry: Entry, **how: Any) -> Reply | Busy | None:
        reply = exchange(path, entry, **how)
        seen.append(entry.seq)
        return reply

    monkeypatch.setattr(FastConnection, "exchange", counted)
    return seen


def test_the_fast_path_answers_calls_and_reads(here: Members, monkeypatch: pytest.MonkeyPatch) -> None:
    patient_fast_path(here, monkeypatch)
    seen = exchanges(monkeypatch)
    counter = here.create(Counter).object_id
    assert [here.client.call(calling(counter, "increment")) for _ in range(3)] == [1, 2, 3]
    assert here.client.call(calling(counter, "getvalue"), readonly=True) == 3
    assert len(seen) == 5


def test_the_fast_path_takes_arguments_that_need_no_pieces(here: Members, monkeypatch: pytest.MonkeyPatch) -> None:
    register = here.create(Register).object_id
    path = patient_fast_path(here, monkeypatch)
    seen = exchanges(monkeypatch)
    here.client.call(calling(register, "append", bytes(path.max_command_bytes)))
    assert not seen
    until(lambda: here.client.tracker._order.is_clear)
    here.client.call(calling(register, "append", bytes(100_000)))
    assert len(seen) == 1


def test_a_brief_wait_needs_no_other_thread(here: Members, monkeypatch: pytest.MonkeyPatch) -> None:
    patient_fast_path(here, monkeypatch)
    call = PendingCall(calling(here.create(Counter).object_id, "increment"))
    until(lambda: here.client.tracker._order.is_clear)
    with loop_held(here, TEST_PATIENCE_S):
        assert here.client.run_briefly(call, TEST_PATIENCE_S / 2)
    assert call.result() == 1


def test_a_first_call_waits_briefly_although_its_client_is_still_starting(here: Members) -> None:
    call = PendingCall(calling(here.create(Counter).object_id, "increment"))
    with contextlib.closing(here.another_client()) as client:
        client.on_loop(until, lambda: any(call in arguments for _, arguments in client._inbox.copy()))
        assert client.run_briefly(call, TEST_PATIENCE_S)


def test_calls_that_outlast_a_brief_wait_run_once_and_keep_the_connection(
    here: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, permits = patient_fast_path(here, monkeypatch), here.create(Semaphore, 0).object_id
    for method, flags in (("release", RELEASE), ("acquire", ACQUIRE), ("describe", 0)) * 3:
        call = PendingCall(calling(permits, method), flags=flags)
        here.client.run_briefly(call, 0.0)
        assert call.sent_by_fast_path
        assert call.wait(TEST_PATIENCE_S)
        call.result()
        until(lambda: not here.client._inbox)
    assert path.descriptor() >= 0
    call = PendingCall(calling(permits, "acquire"), flags=ACQUIRE)
    assert not here.client.run_briefly(call, 0.05), "no permit is left"


def test_a_brief_wait_gives_the_connection_up_in_the_middle_of_a_reply() -> None:
    """Otherwise large replies, which the loop fetches too, could pile up behind a connection that is hardly read."""
    here, there = socket.socketpair()
    path = FastConnection.__new__(FastConnection)
    path._sock, path._parser, path._readable = here, FrameParser(1 << 20), select.poll()
    path._readable.register(here, select.POLLIN)
    with here, there:
        assert path.exchange(Entry(5, 7, (), b"command"), readonly=False, wait_s=0.001) is None
        there.sendall(frame(encode(Reply(5, 7, Outcome.PLAIN, bytes(100))))[:50])
        with pytest.raises(ConnectionAbortedError):
            path.exchange(Entry(5, 8, (), b"command"), readonly=False, wait_s=0.1)


def test_replicas_forget_replies_that_they_sent_over_the_fast_path(here: Members) -> None:
    fast_path(here)
    counter = here.create(Counter).object_id
    for _ in range(50):
        here.client.call(calling(counter, "increment"))
    (session,) = here.state().state.sessions.values()
    assert len(session.answers) < 5


def test_grants_over_the_fast_path_are_acknowledged(here: Members) -> None:
    fast_path(here)
    permits = here.create(Semaphore, 100).object_id
    for _ in range(20):
        here.client.call(calling(permits, "acquire"), flags=ACQUIRE)
    until(lambda: not any(session.answers for session in here.state().state.sessions.values()))


def test_the_next_call_does_not_acknowledge_a_grant_that_is_being_cancelled(
    here: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The interrupt comes when the result is taken, and the loop hears of it only after calls of two threads."""

    def interrupted(call: PendingCall) -> None:
        patched.undo()
        call.result()
        other = threading.Thread(target=here.client.call, args=(calling(counter, "increment"),))
        other.start()
        other.join(TEST_PATIENCE_S)
        raise KeyboardInterrupt

    fast_path(here)
    lock, counter = here.create(Lock).object_id, here.create(Counter).object_id
    with loop_held(here, 0.5):  # No longer, since the call after the interrupt waits for the loop.
        with monkeypatch.context() as patched:
            patched.setattr(PendingCall, "result", interrupted)
            with pytest.raises(KeyboardInterrupt):
                here.client.call(calling(lock, "acquire"), flags=ACQUIRE)
        here.client.call(calling(counter, "increment"))
    assert here.client.call(calling(lock, "acquire"), flags=ACQUIRE, timeout_s=TEST_PATIENCE_S) is True


@contextlib.contextmanager
def loop_held(here: Members, longest_s: float) -> Iterator[None]:
    """Keep the client's loop from running during a block, but for no more than ``longest_s``."""
    is_held, may_go_on = threading.Event(), threading.Event()

    def hold() -> None:
        is_held.set()
        may_go_on.wait(longest_s)

    here.client._loop.call_soon_threadsafe(hold)
    assert is_held.wait(TEST_PATIENCE_S)
    try:
        yield
    finally:
        may_go_on.set()


def test_a_blocking_call_does_not_overtake_submitted_ones(here: Members) -> None:
    fast_path(here)
    counter = here.create(Counter).object_id
    for n in range(1, 200, 2):
        submitted = here.client.submit(calling(counter, "increment"))
        assert here.client.call(calling(counter, "increment")) == n + 1
        assert submitted.result(TEST_PATIENCE_S) == n


def test_a_slow_call_moves_to_the_event_loop_and_runs_once(here: Members, monkeypatch: pytest.MonkeyPatch) -> None:
    path = patient_fast_path(here, monkeypatch)
    lock, other = here.create(Lock).object_id, here.another_client()
    other.call(calling(lock, "acquire"), flags=ACQUIRE)
    release = threading.Timer(3 * REPLY_TIMEOUT_S, lambda: other.call(calling(lock, "release"), flags=RELEASE))
    release.start()
    assert here.client.call(calling(lock, "acquire"), flags=ACQUIRE) is True
    release.join()
    path._late_at_s = 0.0  # As without the extra patience.
    here.client._fast_path.tick()
    assert path.descriptor() >= 0, "it was not to blame"
    here.client.call(calling(lock, "release"), flags=RELEASE)
    assert here.client.call(calling(lock, "locked"), readonly=True) is False
    other.close()


@pytest.mark.skipif(not hasattr(signal, "setitimer"), reason="needs a timer of the system")
def test_a_call_times_out_though_the_process_gets_signals_all_the_time(here: Members) -> None:
    """Each one starts the kernel's timeout for the reply anew."""
    fast_path(here)
    lock, other = here.create(Lock).object_id, here.another_client()
    other.call(calling(lock, "acquire"), flags=ACQUIRE)
    at_last = threading.Timer(TEST_PATIENCE_S, other.close)
    at_last.start()
    before = signal.signal(signal.SIGALRM, lambda *_: None)
    signal.setitimer(signal.ITIMER_REAL, REPLY_TIMEOUT_S / 4, REPLY_TIMEOUT_S / 4)
    try:
        with pytest.raises(CallTimeout):
            here.client.call(calling(lock, "acquire"), flags=ACQUIRE, timeout_s=3 * REPLY_TIMEOUT_S)
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
        at_last.cancel()
        other.close()


@pytest.mark.parametrize("answer", [Busy(5, 7), NotLeader(1, has_quorum=True)])
def test_exchange_returns_busy_and_raises_if_the_replica_does_not_lead(answer: ServiceMessage) -> None:
    """A replica that has lost its leadership may have proposed the entry, which a later leader then executes."""
    here, there = socket.socketpair()
    path = FastConnection.__new__(FastConnection)
    path._sock, path._parser = here, FrameParser(1 << 20)
    with here, there:
        earlier = frame(encode(Leading())) + frame(encode(Busy(5, 6)))
        there.sendall(earlier + frame(encode(answer)))
        if isinstance(answer, Busy):
            assert path.exchange(Entry(5, 7, (), b"command"), readonly=False) == answer
        else:
            with pytest.raises(ConnectionAbortedError):
                path.exchange(Entry(5, 7, (), b"command"), readonly=False)


def test_exchange_finds_its_reply_in_a_burst_with_late_ones() -> None:
    here, there = socket.socketpair()
    path = FastConnection.__new__(FastConnection)
    path._sock, path._parser = here, FrameParser(1 << 20)
    late, own = (Reply(5, seq, Outcome.PLAIN, b"") for seq in (6, 7))
    with here, there:
        there.sendall(frame(encode(Burst([late, late]))) + frame(encode(Burst([late, own, late]))))
        assert path.exchange(Entry(5, 7, (), b"command"), readonly=False) == own


@pytest.mark.parametrize("here", [{"election_timeout_s": 0.5}], indirect=True)
def test_a_call_without_a_leader_times_out_without_effect(here: Members) -> None:
    """The fast path sends nothing to a replica that has said that it does not lead."""
    path = fast_path(here)
    counter = here.create(Counter).object_id
    here.stop(Role.ACCEPTOR, 0)
    until_s = time.monotonic() + TEST_PATIENCE_S
    while here.client.tracker.leader == path.leader:
        assert time.monotonic() < until_s
        time.sleep(0.01)
    with pytest.raises(CallTimeout, match="no effect"):
        here.client.call(calling(counter, "increment"), timeout_s=0.3)


def test_only_one_fast_path_is_opened_at_a_time(here: Members, monkeypatch: pytest.MonkeyPatch) -> None:
    counter, opened, may_open = here.create(Counter).object_id, [], threading.Event()
    shake_hands = FastConnection._shake_hands

    def slowly(path: FastConnection, handshake: ConnectorHandshake) -> None:
        opened.append(path)
        may_open.wait(TEST_PATIENCE_S)
        shake_hands(path, handshake)

    monkeypatch.setattr(FastConnection, "_shake_hands", slowly)
    for _ in range(50):
        here.client.call(calling(counter, "getvalue"), readonly=True)
    assert len(until(lambda: opened)) == 1
    opened.clear()
    may_open.set()
    fast_path(here)


def test_a_call_replaces_a_fast_path_that_was_closed(here: Members, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patched:
        path = patient_fast_path(here, patched)
        counter = here.create(Counter).object_id
        here.client.call(calling(counter, "increment"))
    path._sock.shutdown(2)
    assert here.client.call(calling(counter, "increment")) == 2
    assert path.descriptor() == -1
    del path
    assert fast_path(here).descriptor() >= 0


@pytest.mark.parametrize("is_sent", [False, True])
@pytest.mark.parametrize(("method", "flags"), [("acquire", ACQUIRE), ("release", RELEASE)])
def test_an_interrupted_acquire_or_release_leaves_the_lock_free(
    here: Members, monkeypatch: pytest.MonkeyPatch, is_sent: bool, method: str, flags: int
) -> None:
    patient_fast_path(here, monkeypatch)
    lock = here.create(Lock).object_id
    if method == "release":
        here.client.call(calling(lock, "acquire"), flags=ACQUIRE)
    interrupt(monkeypatch, is_sent=is_sent)
    with pytest.raises(KeyboardInterrupt):
        here.client.call(calling(lock, method), flags=flags)
    other = here.another_client()
    assert other.call(calling(lock, "acquire"), flags=ACQUIRE, timeout_s=TEST_PATIENCE_S) is True
    other.close()


def interrupt(monkeypatch: pytest.MonkeyPatch, *, is_sent: bool) -> None:
    """Interrupt the next exchange, as Ctrl-C does: before it, or when its reply has come."""
    exchange = FastConnection.exchange

    def interrupted(path: FastConnection, entry: Entry, **how: bool) -> Reply | Busy | None:
        monkeypatch.setattr(FastConnection, "exchange", exchange)
        if is_sent:
            exchange(path, entry, **how)
        raise KeyboardInterrupt

    monkeypatch.setattr(FastConnection, "exchange", interrupted)


@pytest.mark.skipif(not hasattr(signal, "setitimer"), reason="needs a timer of the system")
@pytest.mark.usefixtures("no_collector")
def test_interrupts_at_any_moment_leave_no_lock_held(here: Members) -> None:
    """A signal handler raises, as for Ctrl-C, a few microseconds later each time."""

    class Interrupt(BaseException):
        pass

    def raise_it(*_: Any) -> None:
        raise Interrupt

    fast_path(here)
    lock, other = here.create(Lock).object_id, here.another_client()
    before = signal.signal(signal.SIGALRM, raise_it)
    try:
        for n in range(200):
            is_taken = False
            try:
                signal.setitimer(signal.ITIMER_REAL, 20e-6 + n * 5e-6)
                is_taken = here.client.call(calling(lock, "acquire"), flags=ACQUIRE)
                signal.setitimer(signal.ITIMER_REAL, 0)
            except Interrupt:
                pass
            if is_taken:
                here.client.call(calling(lock, "release"), flags=RELEASE)
            assert other.call(calling(lock, "acquire"), flags=ACQUIRE, timeout_s=TEST_PATIENCE_S) is True
            other.call(calling(lock, "release"), flags=RELEASE)
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
        other.close()


@pytest.mark.skipif(not hasattr(signal, "setitimer"), reason="needs a timer of the system")
@pytest.mark.usefixtures("no_collector")
def test_interrupts_at_any_moment_of_a_with_block_return_its_permit_once(
    here: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Interrupt(BaseException):
        pass

    def raise_it(*_: Any) -> None:
        raise Interrupt

    def free() -> Any:
        return here.client.call(calling(info.object_id, "value"), readonly=True)

    info = here.create(Semaphore, 2)
    connection = SimpleNamespace(client=here.client, plan=SimpleNamespace(ensemble=here.ensemble))
    monkeypatch.setattr(handle, "connection_to", lambda *_: connection)
    semaphore: Handle[Semaphore] = Handle("here", here.ensemble, info)
    with monkeypatch.context() as patched:
        patient_fast_path(here, patched)
        seen = exchanges(patched)
        with semaphore:
            assert free() == 1
    assert len(seen) == 3
    assert free() == 2
    before = signal.signal(signal.SIGALRM, raise_it)
    try:
        for n in range(300):
            with contextlib.suppress(Interrupt):
                signal.setitimer(signal.ITIMER_REAL, 20e-6 + n * 5e-6)
                with semaphore:
                    pass
                signal.setitimer(signal.ITIMER_REAL, 0)
            until_s = time.monotonic() + TEST_PATIENCE_S
            while (left := free()) != 2:
                assert left < 2
                assert time.monotonic() < until_s
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
    time.sleep(0.2)  # A second release would come with the client's next tick.
    assert free() == 2


def test_finalizers_can_make_calls(here: Members) -> None:
    """The garbage collector runs them on any thread, also while another call is numbered or the client's loop runs."""
    counter = here.create(Counter).object_id
    ended: list[int] = []
    clients_threads = (threading.current_thread(), here.client._thread)

    class Resource:
        def __init__(self) -> None:
            self.itself = self

        def __del__(self) -> None:
            if (
                threading.current_thread() in clients_threads
            ):  # Not on the members' threads, which stand for other processes.
                with contextlib.suppress(OutcomeUnknown):  # On the client's own thread, which cannot wait for itself.
                    here.client.call(calling(counter, "increment"))
            ended.append(1)

    before = gc.get_threshold()
    gc.set_threshold(7, 2, 2)
    try:
        for _ in range(300):
            Resource()
            here.client.call(calling(counter, "getvalue"), readonly=True)
    finally:
        gc.set_threshold(*before)
    gc.collect()
    assert len(ended) == 300


def test_the_clients_descriptors_include_the_fast_path(here: Members) -> None:
    path = fast_path(here)
    assert path.descriptor() in here.client.descriptors()
    assert os.fstat(path.descriptor())
