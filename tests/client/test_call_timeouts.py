"""When a caller gives up on a method's own timeout that the ensemble does not answer, and when it must not."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from concoord_ray.client import call_lifecycle, call_replies, call_timeouts, call_tracker, session_connection
from concoord_ray.client.pending_call import PARKS, PendingCall
from concoord_ray.errors import CallCancelled, OutcomeUnknown
from concoord_ray.protocol.client_messages import HeldUp
from concoord_ray.protocol.commands import Cancel, EndWait, ObjectInfo
from tests.client.test_call_lifecycle import Process, acquire
from tests.support.roles import Sent


class Caller(Process):
    """A process whose clock and timers move only when the test says so."""

    def __init__(self, sent: Sent, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now_s = time.monotonic()
        self._timers: list[tuple[float, Callable[[], None]]] = []
        for module in (call_lifecycle, call_replies, call_timeouts, call_tracker, session_connection):
            monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: self.now_s))
        monkeypatch.setattr(asyncio, "get_running_loop", lambda: self)
        super().__init__(sent, cancel_timeout_s=3.0)

    def receive(self, message: Any) -> None:
        self.tracker.requests.receive(0, message, self.now_s)
        self.tracker.flush()

    def call_later(self, delay_s: float, step: Callable[[Any], None], function: Callable[[], None]) -> Any:
        timer = (self.now_s + delay_s, lambda: step(function))
        self._timers.append(timer)
        return SimpleNamespace(cancel=lambda: self._timers.remove(timer) if timer in self._timers else None)

    def tries(self) -> PendingCall:
        """Start a call like ``acquire(blocking=False)``."""
        call = PendingCall(acquire("1"), flags=PARKS, wait_s=0.0)
        self.tracker.begin(call)
        self.tracker.flush()
        return call

    def pause(self, seconds: float) -> None:
        """Let time pass without running, and then run the timers that are due."""
        self.now_s += seconds
        for timer in [each for each in self._timers if each[0] <= self.now_s]:
            self._timers.remove(timer)
            timer[1]()

    def run(self, seconds: float) -> None:
        for _ in range(round(seconds * 100)):
            self.pause(0.01)

    def answer_slowly(self, calls: list[PendingCall]) -> None:
        for call in calls:
            assert call.entry is not None
            self.answer(call.entry.seq)
            self.run(0.1)


@pytest.fixture
def caller(sent: Sent, monkeypatch: pytest.MonkeyPatch) -> Caller:
    return Caller(sent, monkeypatch)


def test_a_call_is_given_up_and_cancelled_just_before_cancel_timeout_s(caller: Caller) -> None:
    call = caller.tries()
    caller.run(2.6)
    assert call.outcome is None
    caller.run(0.3)
    with pytest.raises(OutcomeUnknown):
        call.result()
    assert [command for _, command in caller.commands()][1:] == [EndWait(1), Cancel(1)]


def test_time_in_which_the_caller_held_the_gil_does_not_count(caller: Caller) -> None:
    call = caller.tries()
    for _ in range(2):
        caller.pause(4.0)
    caller.answer(1, True)
    assert call.result() is True


def test_one_slow_moment_does_not_fail_the_rest_of_a_burst(caller: Caller) -> None:
    """A run of the garbage collector makes any method slow, and it is then said to be in the way for a second."""
    burst, call = [caller.begin() for _ in range(75)], caller.tries()
    caller.answer_slowly(burst[:50])
    caller.receive(HeldUp("Queue.put_nowait"))
    caller.answer_slowly(burst[50:63])
    caller.receive(HeldUp(""))
    caller.answer_slowly(burst[63:])
    assert call.outcome is None


def test_a_call_is_given_up_behind_a_burst_of_its_own_slow_calls(caller: Caller) -> None:
    burst, call = [caller.begin() for _ in range(29)], caller.tries()
    caller.receive(HeldUp("Model.predict"))
    caller.answer_slowly(burst)
    with pytest.raises(OutcomeUnknown, match=r"behind Model\.predict"):
        call.result()


def test_a_call_is_not_given_up_while_its_end_is_behind_a_later_burst(caller: Caller) -> None:
    """It may be a ``Condition.wait`` that waits for its lock. Only the answer to ``EndWait`` can tell."""
    call, burst = caller.tries(), [caller.begin() for _ in range(50)]
    caller.answer_slowly(burst)
    (end_wait,) = (seq for seq, command in caller.commands() if type(command) is EndWait)
    caller.answer(end_wait)
    caller.run(10)
    assert call.outcome is None


@pytest.mark.parametrize("is_answered", [False, True])
def test_many_late_timeouts_cause_few_commands(sent: Sent, monkeypatch: pytest.MonkeyPatch, is_answered: bool) -> None:
    monkeypatch.setattr(call_timeouts, "_MAX_END_WAITS", 2)
    caller = Caller(sent, monkeypatch)
    _, _, *rest = (caller.tries() for _ in range(50))
    if is_answered:
        caller.answer_slowly(rest[:0:-1])
    else:
        caller.run(3)
    assert [command for _, command in caller.commands() if type(command) is EndWait] == [EndWait(1), EndWait(2)]
    assert (rest[0].outcome is None) is is_answered


def _send_by_fast_path(caller: Caller, call: PendingCall) -> int:
    entry = caller.tracker.assign_seq(call)
    assert entry is not None
    call.sent_by_fast_path = True
    return entry.seq


def test_a_call_that_the_fast_path_has_sent_is_not_held_back_and_gets_its_result(caller: Caller) -> None:
    plain = ObjectInfo(1, None, "Plain", {})
    slow = PendingCall(acquire("1"), about=plain)
    slow.deadline_s = caller.now_s + 0.2
    seq = _send_by_fast_path(caller, slow)
    with_ref = PendingCall(acquire("2"), is_blocked=False, about=plain)
    caller.tracker.await_arguments(with_ref)
    for call in (with_ref, slow):
        caller.tracker.begin(call)
    caller.run(0.3)
    assert slow.outcome is None
    caller.answer(seq, "done")
    assert slow.result() == "done"


def test_a_call_that_times_out_while_its_own_thread_still_has_it_is_cancelled_by_the_log(caller: Caller) -> None:
    """A local ensemble's clock may move on just before that thread executes the call."""
    call = PendingCall(acquire("1"), flags=PARKS)
    caller.tracker.timeouts.time_out(call)
    seq = _send_by_fast_path(caller, call)
    caller.tracker.begin(call)
    caller.run(0.01)
    assert call.outcome is None
    assert caller.commands()[-1][1] == Cancel(seq, timed_out=True)


def test_a_call_that_is_cancelled_after_its_session_has_ended_may_have_run(caller: Caller) -> None:
    call = caller.begin()
    caller.tracker.sessions.forget()
    caller.tracker.cancel(call)
    with pytest.raises(CallCancelled, match="remains in effect"):
        call.result()
