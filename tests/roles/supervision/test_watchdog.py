"""Which hangs and deaths of an executor are blamed on user code."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from concoord_ray.roles.supervision.watchdog import Deaths, Watchdog

TIMEOUT_S = 1.0


def process_in(object_id: int, *, is_collecting: bool = False) -> Mock:
    """Return a process whose marker stands still. The fault at its position is only the text of the cause."""
    position = Mock(step=1, slot=5, object_id=object_id, is_collecting=is_collecting, fault=lambda cause: cause)
    return Mock(position=lambda: position, memory_use=lambda: None, cause_of_death=lambda: "crashed")


def test_a_hang_is_blamed_at_once() -> None:
    watchdog = Watchdog(TIMEOUT_S)
    process = process_in(7)
    assert [watchdog.must_stop(process, 0.6) for _ in range(3)] == [False, False, True]
    assert str(watchdog.blame(process)) == "did not return within method_timeout_s=1"


def test_the_timeout_begins_anew_when_the_marker_moves() -> None:
    watchdog = Watchdog(TIMEOUT_S)
    for step in range(5):
        process = process_in(7)
        process.position().step = step
        assert not watchdog.must_stop(process, 0.6)


def test_the_executors_own_code_may_take_longer() -> None:
    watchdog = Watchdog(TIMEOUT_S)
    process = process_in(0)
    assert [watchdog.must_stop(process, 20.0) for _ in range(3)] == [False, False, True]
    assert watchdog.blame(process) is None


def test_a_death_is_blamed_only_if_it_repeats_in_the_same_place() -> None:
    watchdog = Watchdog(TIMEOUT_S)
    assert watchdog.blame(process_in(7)) is None
    assert watchdog.blame(process_in(8)) is None
    assert str(watchdog.blame(process_in(8))) == "crashed"
    watchdog.clear_last_death()
    assert watchdog.blame(process_in(8)) is None


def test_a_death_in_the_garbage_collector_is_not_blamed_on_the_method() -> None:
    watchdog = Watchdog(TIMEOUT_S)
    for _ in range(3):
        assert watchdog.blame(process_in(7, is_collecting=True), may_collect=True) is None


def test_too_many_unexplained_deaths_in_a_row_end_the_replica() -> None:
    deaths = Deaths()
    for _ in range(2):
        deaths.clear()
        for _ in range(7):
            deaths.add_unexplained()
    with pytest.raises(RuntimeError, match="8 times in a row"):
        deaths.add_unexplained()
