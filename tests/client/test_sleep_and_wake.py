"""A Ray task that waits for long does so by a bell, which frees its CPU; a short wait does not involve Ray."""

from __future__ import annotations

import threading
from typing import Any
from unittest.mock import Mock

import pytest

from concoord_ray.client import caller_names
from concoord_ray.client.sleep_and_wake import HOLD_CPU_S, Sleeper

PATIENCE_S = 30.0


@pytest.fixture
def tasks(monkeypatch: pytest.MonkeyPatch) -> Any:
    fake = Mock(is_actor=False)
    monkeypatch.setattr(caller_names, "ray_tasks", fake)
    return fake


def test_a_short_wait_asks_for_no_bell_until_such_waits_add_up(tasks: Any) -> None:
    woken, polling = Sleeper(), Sleeper()
    woken.wake()
    assert woken.sleep()
    assert not polling.sleep(HOLD_CPU_S * 0.6)
    tasks.new_wake_signal.assert_not_called()
    assert not polling.sleep(HOLD_CPU_S * 0.6)
    tasks.new_wake_signal.return_value.wait.assert_called_once_with(pytest.approx(HOLD_CPU_S * 0.2))


def test_waking_rings_the_bell(tasks: Any) -> None:
    sleeper, bell = Sleeper(), tasks.new_wake_signal.return_value
    bell.wait.side_effect = sleeper.wake
    assert sleeper.sleep()
    bell.fire.assert_called_once()


def test_a_wake_up_while_the_bell_is_made_is_not_lost(tasks: Any) -> None:
    sleeper, bell = Sleeper(), Mock()

    def new_bell() -> Any:
        sleeper.wake()
        return bell

    tasks.new_wake_signal = new_bell
    assert sleeper.sleep()
    bell.wait.assert_not_called()


def test_a_thread_without_a_bell_waits_all_the_same(tasks: Any) -> None:
    sleeper = Sleeper()
    tasks.new_wake_signal = threading.Timer(HOLD_CPU_S, sleeper.wake).start
    assert sleeper.sleep(PATIENCE_S)
