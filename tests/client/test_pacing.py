"""A loop of pipelined calls stays a short way ahead of the ensemble, unless that does not answer at all."""

from __future__ import annotations

import math
from concurrent.futures import ThreadPoolExecutor

import pytest
from msgspec.structs import replace

from concoord_ray.client import pacing
from concoord_ray.client.pacing import Mark, Pacer
from concoord_ray.client.pending_call import GIVES_BACK, NO_RESULT, PARKS, PendingCall
from concoord_ray.protocol.commands import About, Call, Help
from tests.client.test_call_order import FIRST, Caller
from tests.support.roles import Sent

PATIENCE_S = 20.0
USERS = replace(FIRST, about=About(help={"read": Help("", None)}))


def call_of(method: str, args: bytes = b"", value: bytes = b"", flags: int = 0) -> PendingCall:
    command = Call(1, method, "1", args, values=(value,))
    return PendingCall(command, readonly="read" in method, flags=flags, is_blocked=False, about=USERS)


def waits_among(calls: list[PendingCall]) -> list[int]:
    """Return the positions of the calls that wait, if marks have their turn only when somebody waits for them."""
    waits: list[int] = []
    paced: list[PendingCall] = []

    class LazyMark(Mark):
        def wait_for_turn(self, deadline_s: float) -> None:
            waits.append(len(paced))
            self.end(NO_RESULT)

    pacer = Pacer(LazyMark)
    for call in calls:
        pacer.pace(call)
        paced.append(call)
    return waits


@pytest.mark.parametrize(
    ("calls", "waits"),
    [
        ([call_of("write")], [256, 384]),
        ([call_of("read")], [240, 368]),
        ([call_of("write"), call_of("shipped read")], [256, 384]),
        ([call_of("write"), call_of("read")], [32, 48]),
        ([call_of("write", args=bytes(1 << 20))], [8, 12]),
        ([call_of("write", value=bytes(1 << 20))], [8, 12]),
        ([call_of("release", flags=GIVES_BACK)], []),
    ],
)
def test_a_loop_gets_two_stretches_ahead(calls: list[PendingCall], waits: list[int]) -> None:
    assert waits_among(calls * 400)[:2] == waits


async def test_an_event_loop_is_not_blocked() -> None:
    assert waits_among([call_of("write")] * 400) == []


def test_a_loop_waits_only_once_for_an_ensemble_that_does_not_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pacing, "_PATIENCE_S", 0.05)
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
    monkeypatch.setattr(pacing, "_PATIENCE_S", 2 * PATIENCE_S)
    caller, mark = Caller(sent), Mark()
    caller.make("w1", flags=PARKS)
    caller.step(caller.tracker.place_mark, mark)
    caller.make("w2")
    assert (caller.out(), mark.ending) == (["w1", "EndWait", "w2"], None)
    with ThreadPoolExecutor(2) as pool:
        waits = [pool.submit(mark.wait_for_turn, math.inf) for _ in range(2)]
        caller.reply("EndWait")
        for wait in waits:
            wait.result(PATIENCE_S)
    assert caller.out() == []
