"""A loop of pipelined calls stays a short way ahead of the ensemble, unless that does not answer at all."""

from __future__ import annotations

import math
from concurrent.futures import ThreadPoolExecutor

import pytest

from concoord_ray.client import pacing
from concoord_ray.client.pacing import Mark, Pacer
from concoord_ray.client.pending_call import NO_RESULT, PARKS, RELEASES, PendingCall
from concoord_ray.protocol.commands import Call
from tests.client.test_call_order import FIRST, Caller
from tests.support.roles import Sent

PATIENCE_S = 20.0


def call_of(method: str, args: bytes = b"", value: bytes = b"", flags: int = 0) -> PendingCall:
    command = Call(1, method, "1", args, values=(value,))
    return PendingCall(command, flags=flags, is_blocked=False, about=FIRST)


class Ensemble:
    """Executes paced calls one after the other on virtual time, and answers each after a delay."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, delay_s: float = 0.001) -> None:
        monkeypatch.setattr(pacing, "time", self)
        self.now_s = self.busy_until_s = 0.0
        #: The longest time for which another thread's call would have waited behind these.
        self.longest_wait_s = 0.0
        self.delay_s = delay_s
        self.pacer = Pacer(self._place_mark)

    def monotonic(self) -> float:
        return self.now_s

    def loop(self, call: PendingCall, each_s: float, n_calls: int = 2000) -> None:
        for _ in range(n_calls):
            self.pacer.pace(call)
            self.busy_until_s = max(self.busy_until_s, self.now_s) + each_s
            self.longest_wait_s = max(self.longest_wait_s, self.busy_until_s - self.now_s)

    def _place_mark(self) -> Mark:
        mark, turn_s = Mark(), max(self.now_s, self.busy_until_s + self.delay_s)

        def wait_for_turn(_deadline_s: float) -> None:
            self.now_s = max(self.now_s, turn_s)
            mark.ended_at_s = turn_s

        vars(mark)["wait_until_reached"] = wait_for_turn
        return mark


@pytest.mark.parametrize("each_s", [0.0001, 0.003, 0.015, 0.045])
@pytest.mark.parametrize("before", ["nothing", "another method", "a pause"])
def test_a_loop_keeps_others_waiting_briefly(monkeypatch: pytest.MonkeyPatch, each_s: float, before: str) -> None:
    ensemble = Ensemble(monkeypatch)
    if before != "nothing":
        ensemble.loop(call_of("get" if before == "a pause" else "put"), 0.0001)
        ensemble.now_s += 2 * (before == "a pause")
    ensemble.loop(call_of("get"), each_s)
    assert ensemble.longest_wait_s < 0.5


@pytest.mark.parametrize("large", [call_of("put", args=bytes(1 << 20)), call_of("put", value=bytes(1 << 20))])
def test_large_arguments_count_at_once(monkeypatch: pytest.MonkeyPatch, large: PendingCall) -> None:
    ensemble = Ensemble(monkeypatch)
    ensemble.loop(call_of("put"), 0.0001)
    ensemble.loop(large, 0.03)
    assert ensemble.longest_wait_s < 0.5


@pytest.mark.parametrize("delay_s", [0.001, 0.2, 0.9])
def test_a_delay_that_is_not_theirs_keeps_no_calls_short(monkeypatch: pytest.MonkeyPatch, delay_s: float) -> None:
    ensemble = Ensemble(monkeypatch)
    ensemble.loop(call_of("put"), 0.0001)
    ensemble.delay_s = delay_s
    ensemble.loop(call_of("put"), 0.0001, 10_000)
    assert ensemble.now_s < 1.2 + 80 * delay_s  # It takes 40 round trips at least.


def test_releases_and_the_first_calls_never_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    ensemble = Ensemble(monkeypatch)
    ensemble.loop(call_of("put"), 1, n_calls=8)
    ensemble.loop(call_of("release", flags=RELEASES), 1)
    assert ensemble.now_s == 0


async def test_an_event_loop_is_not_blocked(monkeypatch: pytest.MonkeyPatch) -> None:
    ensemble = Ensemble(monkeypatch)
    ensemble.loop(call_of("put"), 1)
    assert ensemble.now_s == 0


def test_a_loop_waits_only_once_for_an_ensemble_that_does_not_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pacing, "_MAX_WAIT_S", 0.05)
    late = Mark()
    unused = [Mark(), late]
    pacer, call = Pacer(unused.pop), call_of("write")
    for _ in range(20_000):
        pacer.pace(call)
    assert len(unused) == 1
    late.end(NO_RESULT)
    pacer.pace(call)
    assert not unused


def test_a_mark_wakes_all_threads_when_earlier_calls_have_had_their_turn(
    sent: Sent, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pacing, "_MAX_WAIT_S", 2 * PATIENCE_S)
    caller, mark = Caller(sent), Mark()
    caller.make("w1", flags=PARKS)
    caller.step(caller.tracker.enqueue_mark, mark)
    caller.make("w2")
    assert (caller.out(), mark.outcome) == (["w1", "EndWait", "w2"], None)
    with ThreadPoolExecutor(2) as pool:
        waits = [pool.submit(mark.wait_until_reached, math.inf) for _ in range(2)]
        caller.reply("EndWait")
        for wait in waits:
            wait.result(PATIENCE_S)
    assert caller.out() == []
