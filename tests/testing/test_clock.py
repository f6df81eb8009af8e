"""The clock of a local ensemble stands still, until ``advance`` moves it or a caller has waited for a deadline.

``test_like_ray.py`` shows that no wait hangs. These tests show that the clock moves no further than it has to.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.testing import LocalEnsemble, clock
from tests.integration.samples import Call, every_path

PATIENCE_S = 20.0
#: Long enough for the clock to look at the waiting callers several times.
A_WHILE_S = 0.05


@concoord.replicated
class Alarms(concoord.Typed):
    def __init__(self) -> None:
        self.rung: list[float] = []

    def set(self, seconds: float) -> None:
        concoord.call_later(seconds, self._ring)

    def set_faulty(self, seconds: float) -> None:
        concoord.call_later(seconds, divmod, 1, 0)

    def _ring(self) -> None:
        self.rung.append(concoord.now())

    def times(self) -> list[float]:
        return self.rung


@every_path
def test_a_wait_moves_the_clock_exactly_to_its_end(concoord_local: LocalEnsemble, call: Call) -> None:
    began, alarms, event = concoord_local.now, Alarms.options(ensemble="other").remote(), concoord.Event.remote()
    for seconds in (1 / 64, 1 / 32 + 1e-4):
        alarms.set(seconds)
    assert call(event.wait, 1 / 32) is False
    time.sleep(A_WHILE_S)
    assert concoord_local.now - began == 1 / 32
    assert alarms.times() == pytest.approx([began + 1 / 64], abs=2e-5)


@every_path
def test_a_callers_timeout_is_on_the_same_clock(concoord_local: LocalEnsemble, call: Call) -> None:
    began = concoord_local.now
    with pytest.raises(concoord.CallTimeout):
        call(concoord.Event.remote().wait.options(timeout=1 / 32))
    assert concoord_local.now - began == 1 / 32


def test_ray_wait_moves_the_clock_only_to_the_first_ref(concoord_local: LocalEnsemble) -> None:
    began, event = concoord_local.now, concoord.Event.remote()
    later, first = event.wait.remote(1 / 32 + 1e-4), event.wait.remote(1 / 32)
    assert ray.wait([later, first]) == ([first], [later])
    time.sleep(A_WHILE_S)
    assert concoord_local.now - began == 1 / 32


def test_a_wait_that_ends_before_its_deadline_leaves_the_clock_alone(concoord_local: LocalEnsemble) -> None:
    began, event = concoord_local.now, concoord.Event.remote()
    with pytest.raises(ray.exceptions.GetTimeoutError):
        ray.get(event.wait.remote(600), timeout=A_WHILE_S)
    threading.Timer(A_WHILE_S, event.set).start()
    assert (event.wait(600), concoord_local.now) == (True, began)


def test_refs_that_nobody_reads_any_more_leave_the_clock_alone(concoord_local: LocalEnsemble) -> None:
    async def give_up() -> None:
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(endless, 0.001)

    began, event = concoord_local.now, concoord.Event.remote()
    endless: Any = event.wait.remote()
    asyncio.run(give_up())
    ray.wait([endless], timeout=0.001)
    unread = [event.wait.remote(0.001), event.wait.options(timeout=0.001).remote()]
    time.sleep(A_WHILE_S)
    assert (concoord_local.now, ray.wait(unread, timeout=0)[0]) == (began, [])


def test_calls_that_get_new_answers_are_no_wait(concoord_local: LocalEnsemble, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clock, "_POLLING_NS", 0)
    began, counter = concoord_local.now, concoord.Counter.remote()
    Alarms.remote().set(0.001)
    for _ in range(30):
        counter.increment()
        assert counter.getvalue() == counter.getvalue()
        time.sleep(0.002)
    assert concoord_local.now == began


def test_a_waiting_thread_does_not_finish_what_advance_has_left(
    concoord_local: LocalEnsemble, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(clock, "_HOLD_NS", 600 * 10**9)
    began, event = concoord_local.now, concoord.Event.remote()
    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(event.wait, 600)
        concoord_local.wait_for_waiters()
        concoord_local.advance(600 - 1 / 1024)
        time.sleep(A_WHILE_S)
        seen = concoord_local.now - began, waiting.done()
        assert event.wait(1 / 32) is False  # A wait of the test itself counts at once.
    assert (seen, waiting.result()) == ((600 - 1 / 1024, False), False)


def test_a_thread_that_the_test_joins_after_advance_does_not_hang(
    concoord_local: LocalEnsemble, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(clock, "_HOLD_NS", 10**7)
    concoord_local.advance(3600)
    with ThreadPoolExecutor() as threads:
        assert threads.submit(concoord.Event.remote().wait, 0.01).result(PATIENCE_S) is False


@mock.patch.object(clock, "_POLLING_NS", 10**18)  # On a slow machine, the loop would count as one that polls.
def test_a_deadline_that_is_renewed_during_a_wait_is_not_cut_short(concoord_local: LocalEnsemble) -> None:
    """The test plays the clock's thread, so that the outcome does not depend on the speed of the machine."""
    began, leases, its_clock = concoord_local.now, concoord.Map[str, int].remote(), concoord_local._clock
    waiting = concoord.Event.remote().wait.remote(4)
    with its_clock._moving:
        waiting.future()
        for _ in range(24):
            leases.set("lease", 1, ttl=1)
            its_clock._count_wait(250_000_000)
            assert "lease" in leases
    assert (ray.get(waiting, timeout=0), concoord_local.now - began) == (False, 4)


def test_a_timer_that_raises_during_a_wait_is_logged(
    concoord_local: LocalEnsemble, caplog: pytest.LogCaptureFixture
) -> None:
    alarms = Alarms.remote()  # The object would end with its last handle, and its timer too.
    alarms.set_faulty(0.01)
    assert concoord.Event.remote().wait(0.02) is False
    concoord_local.advance(0)  # This waits for the clock's thread.
    assert "ZeroDivisionError" in caplog.text


@pytest.mark.usefixtures("concoord_local")
def test_the_clock_does_not_use_the_mocks_of_a_test() -> None:
    with mock.patch("time.sleep") as sleep, mock.patch("time.monotonic_ns", return_value=5):
        assert not ray.get(concoord.Event.remote().wait.remote(timeout=0.02), timeout=PATIENCE_S)
    sleep.assert_not_called()
