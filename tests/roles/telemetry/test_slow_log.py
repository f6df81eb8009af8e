"""The slow log, fed with the samples that a supervisor would take."""

from __future__ import annotations

import pytest

from concoord_ray.protocol.execution_marker import Position
from concoord_ray.protocol.user_code_faults import FaultKind
from concoord_ray.roles.telemetry.slow_log import SlowLog

TICK_S = 0.02


def run(log: SlowLog, method: str, seconds: float, times: int = 1, kind: FaultKind = FaultKind.OTHER) -> None:
    """Sample calls of a method, or an idle executor if ``method`` is empty."""
    at = Position(1, 1, 0, 7, method, kind, False) if method else None
    for _ in range(times):
        for tick in range(round(seconds / TICK_S)):
            log.sample(at, tick * TICK_S if at else 0.0, TICK_S)


def test_a_slow_method_gets_one_line_with_advice_in_half_a_minute() -> None:
    log = SlowLog(0.1)
    run(log, "Model.predict", 0.2, times=100)
    (line,) = log.take_lines()
    assert line.startswith("Model.predict has run for 1.")
    assert "up to 0.20 s per call" in line
    assert "an ensemble of its own" in line
    run(log, "Model.predict", 0.2, times=100)
    assert len(log.take_lines()) == 1


@pytest.mark.parametrize(("hook", "named"), [("__getstate__", "pickling"), ("__setstate__", "unpickling")])
def test_slow_pickling_is_not_blamed_on_a_hook_that_the_class_may_lack(hook: str, named: str) -> None:
    log = SlowLog(0.1)
    run(log, hook, 2.0, kind=FaultKind.PICKLING)
    (line,) = log.take_lines()
    assert [each.method for each in log.load().methods] == [log.blocker] == [f"{named} of object 7"]
    assert hook not in line
    assert "Keep that state smaller" in line


def test_quick_calls_a_hiccup_and_a_first_constructor_get_no_line() -> None:
    log = SlowLog(0.1)
    run(log, "Counter.increment", TICK_S, times=500)
    run(log, "Counter.increment", 0.5)
    run(log, "Model.__init__", 5.0, kind=FaultKind.CONSTRUCTOR)
    assert log.take_lines() == []
    run(log, "Model.__init__", 2.0, kind=FaultKind.CONSTRUCTOR)
    assert len(log.take_lines()) == 1


def test_the_load_has_the_shares_of_the_methods_and_forgets_them() -> None:
    log = SlowLog(0.1)
    run(log, "Counter.increment", TICK_S, times=50)
    run(log, "", 5.0)
    run(log, "Model.predict", 0.2, times=20)
    load = log.load()
    assert (load.period_s, load.busy, log.busy_s) == pytest.approx((10.0, 0.5, 5.0))
    assert [each.method for each in load.methods] == ["Model.predict", "Counter.increment"]
    assert [each.share for each in load.methods] == pytest.approx([0.4, 0.1])
    assert [each.longest_s for each in load.methods] == pytest.approx([0.2, 0.0])
    assert log.blocker == "Model.predict"
    run(log, "", 31.0)
    assert (log.load().busy, log.load().methods, log.blocker) == (0, (), "")


def test_the_load_names_the_busiest_objects_and_callers_as_far_as_the_executor_has_described_them() -> None:
    log = SlowLog(0.1)
    for object_id, session, ticks in ((7, 1, 200), (8, 1, 100), (7, 2, 150), (8, 0, 50)):
        for _ in range(ticks):
            log.sample(Position(1, 1, 0, object_id, "Map.set", FaultKind.OTHER, False, session), 0.0, TICK_S)
    assert (sorted(log.take_sampled()), log.take_sampled()) == ([(7, 1), (7, 2), (8, 0), (8, 1)], [])
    log.learn_names({7: "the map"}, {1: "flood.py"})
    load = log.load()
    assert dict(load.objects) == pytest.approx({"the map": 0.7, "object 8": 0.3})
    assert dict(load.callers) == pytest.approx({"session 1 (flood.py)": 0.6, "session 2": 0.3})


def test_slow_pickling_is_shown_with_the_name_of_its_object() -> None:
    log = SlowLog(0.1)
    run(log, "__getstate__", 0.5, kind=FaultKind.PICKLING)
    log.learn_names({7: "Map, object 7 called 'flags'"}, {})
    named = "pickling of Map, object 7 called 'flags'"
    assert [each.method for each in log.load().methods] == [named]
    run(log, "__getstate__", 2.0, kind=FaultKind.PICKLING)
    (line,) = log.take_lines()
    assert line.startswith(f"{named} has run")


@pytest.mark.parametrize(("cpu_share", "is_slow"), [(0.02, False), (0.5, True)])
def test_a_wait_for_a_cpu_does_not_make_a_method_slow(cpu_share: float, is_slow: bool) -> None:
    log = SlowLog(0.1)
    at = Position(1, 1, 0, 7, "Model.predict", FaultKind.OTHER, False)
    for tick in [*range(50)] * 10:
        log.sample(at, tick * TICK_S, TICK_S, starved_s=(1 - cpu_share) * TICK_S)
    assert len(log.take_lines()) == is_slow
    assert log.load().methods[0].longest_s == pytest.approx(0.5 if is_slow else 0.0)
    assert ("Model.predict" if is_slow else "gets no CPU") in log.blocker
