"""Limits of a process's pending calls: callers wait their turn in order, and are refused if nothing moves."""

from __future__ import annotations

import asyncio
import time
from types import SimpleNamespace

import pytest

from concoord_ray.client import in_flight_limit
from concoord_ray.client.in_flight_limit import AdmissionQueue, RefLimit, Window
from concoord_ray.client.pending_call import NO_RESULT, RELEASES, PendingCall
from concoord_ray.config import Config
from concoord_ray.errors import Overloaded
from concoord_ray.protocol.commands import Call

PATIENCE_S = 20.0
LARGE = 2000


def call_of(size_bytes: int = 1, flags: int = 0) -> PendingCall:
    return PendingCall(Call(1, "method", "1", bytes(size_bytes)), flags=flags)


def full_window(*, is_for_parking: bool = False, patience_s: float = 0.01) -> tuple[Window, PendingCall]:
    """Return a window for three calls, and the one large call that fills it."""
    config = Config(max_calls_per_process=3, max_bytes_per_process=100, quorum_timeout_s=patience_s)
    window, large = Window(config, AdmissionQueue(), lambda: False, is_for_parking=is_for_parking), call_of(LARGE)
    window.wait(large)
    window.enter(large)
    return window, large


def test_coroutines_enter_in_order_as_far_as_they_fit_and_pass_on_unused_turns() -> None:
    window, large = full_window()
    entered: dict[int, PendingCall] = {}

    async def enter(number: int) -> None:
        await window.wait_async(str(number))
        if number != 2:  # As if its arguments could not be pickled.
            window.enter(entered.setdefault(number, call_of()))

    async def main() -> None:
        tasks = [asyncio.create_task(enter(number)) for number in range(6)]
        await asyncio.sleep(0.01)
        assert not entered
        window.leave(large)
        tasks[0].cancel()
        await tasks[4]
        await asyncio.sleep(0.01)
        assert list(entered) == [1, 3, 4]
        await asyncio.to_thread(window.leave, entered[1])
        await tasks[5]

    asyncio.run(asyncio.wait_for(main(), PATIENCE_S))


@pytest.mark.parametrize("is_for_parking", [False, True])
def test_a_stuck_window_refuses_a_thread_but_no_release_and_no_small_call(is_for_parking: bool) -> None:
    window, _ = full_window(is_for_parking=is_for_parking)
    with pytest.raises(Overloaded, match="max_bytes_per_process"):
        window.wait(call_of(LARGE))
    window.wait(call_of(LARGE, flags=RELEASES))
    for small in (call_of(), call_of()):
        window.wait(small)
        window.enter(small)
    with pytest.raises(Overloaded, match="max_calls_per_process"):
        window.wait(call_of())


@pytest.mark.parametrize(("size_bytes", "refused_at_s"), [(LARGE, 65), (1, 15)])
def test_a_thread_waits_as_long_as_the_calls_that_fill_the_window_get_answered(
    monkeypatch: pytest.MonkeyPatch, size_bytes: int, refused_at_s: int
) -> None:
    """For 50 s, another thread takes each place that becomes free."""
    window, _ = full_window(is_for_parking=True, patience_s=15)
    clock: SimpleNamespace = SimpleNamespace(now_s=0, monotonic=lambda: clock.now_s)

    def sleep(*_: object) -> None:
        clock.now_s += 1
        if clock.now_s <= 50:
            window.enter(other := call_of(size_bytes))
            window.leave(other)

    monkeypatch.setattr(in_flight_limit, "time", clock)
    monkeypatch.setattr(in_flight_limit, "Sleeper", lambda: SimpleNamespace(sleep=sleep))
    with pytest.raises(Overloaded):
        window.wait(call_of(LARGE))
    assert clock.now_s == refused_at_s


async def test_a_blocked_event_loop_does_not_wait_for_its_own_coroutines() -> None:
    window, large = full_window(patience_s=PATIENCE_S)
    large.end(NO_RESULT)
    with pytest.raises(Overloaded):
        window.wait(call_of(LARGE), may_block=lambda: False)
    window.wait(call_of(LARGE))


async def test_a_stuck_window_blocks_an_event_loop_only_once_until_it_moves(monkeypatch: pytest.MonkeyPatch) -> None:
    window, large = full_window(patience_s=15)
    sleeps: list[float] = []
    monkeypatch.setattr(in_flight_limit, "time", SimpleNamespace(monotonic=lambda: len(sleeps)))
    monkeypatch.setattr(in_flight_limit, "Sleeper", lambda: SimpleNamespace(sleep=sleeps.append))
    for blocked_s in (15, 30):
        for _ in range(3):
            with pytest.raises(Overloaded):
                window.wait(call_of(LARGE))
        assert len(sleeps) == blocked_s
        window.leave(large)
        window.enter(large)


async def test_a_stuck_window_of_calls_that_may_wait_refuses_a_coroutine() -> None:
    window, _ = full_window(is_for_parking=True)
    with pytest.raises(Overloaded, match=r"may wait.*max_calls_per_process"):
        await asyncio.wait_for(window.wait_async("caller"), PATIENCE_S)


async def test_a_waiting_coroutine_holds_up_its_own_caller_but_no_consumer() -> None:
    window, large = full_window(is_for_parking=True, patience_s=PATIENCE_S)
    other = Window(Config(), window.admission_queue, lambda: False, is_for_parking=False)
    turns = (window.wait_async("producer"), other.wait_async("producer"), window.wait_async("producer", is_small=True))
    waiting = [asyncio.create_task(turn) for turn in turns]
    await asyncio.sleep(0)
    await window.wait_async("consumer", is_small=True)
    await other.wait_async("consumer")
    with pytest.raises(Overloaded):
        await window.wait_async("impatient", timeout_s=0.01)
    assert not any(task.done() for task in waiting)
    window.leave(large)
    await asyncio.wait_for(asyncio.gather(*waiting), PATIENCE_S)
    assert not window.admission_queue.callers


def test_a_call_is_refused_while_too_many_refs_wait() -> None:
    refs = [1, 2]
    limit = RefLimit(Config(max_waiting_refs_per_process=2, quorum_timeout_s=0.05), refs, lambda: False)
    with pytest.raises(Overloaded, match="max_waiting_refs_per_process"):
        limit.wait(call_of(), lambda: True)
    limit.wait(call_of(flags=RELEASES), lambda: True)
    refs.pop()
    limit.wait(call_of(), lambda: True)


def test_a_call_waits_for_a_ref_as_long_as_refs_resolve() -> None:
    class Draining:
        ends_at_s = time.monotonic() + 0.6

        def __len__(self):
            return max(0, int((self.ends_at_s - time.monotonic()) * 1000))

    refs = Draining()
    RefLimit(Config(max_waiting_refs_per_process=2, quorum_timeout_s=0.1), refs, lambda: False).wait(
        call_of(), lambda: True
    )
    assert len(refs) < 2


def test_a_call_waits_for_a_ref_only_until_its_deadline() -> None:
    limit = RefLimit(Config(max_waiting_refs_per_process=1, quorum_timeout_s=1), [1], lambda: False)
    call = call_of()
    call.deadline_s = time.monotonic()
    with pytest.raises(Overloaded):
        limit.wait(call, lambda: time.monotonic() < call.deadline_s + 0.5 or pytest.fail("it has waited on"))
