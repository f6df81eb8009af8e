"""A Ray program keeps its meaning: generated programs get the answers of the plain class, and kill no process."""

from __future__ import annotations

import ast
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.testing import Faults
from tests.integration import programs
from tests.integration.drivers import Drivers
from tests.support.seeds import SEED

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.timeout(900)]

CALLERS = ("driver", "task", "actor", "async actor")
_PATIENCE_S = 800.0


def start(caller: str, drivers: Drivers, ensemble: str, seeds: range, times: int) -> Callable[[], list[str]]:
    """Start to run programs in a process of their own. Return a function that waits for their differences."""
    if caller == "driver":
        driver = drivers.start(
            f"from tests.integration.programs import run_here; print(run_here({ensemble!r}, {seeds}, {times}))"
        )
        return lambda: list(ast.literal_eval(driver.finish(_PATIENCE_S)[-1]))
    actor: Any = {"actor": programs.InActor, "async actor": programs.InAsyncActor}.get(caller)
    function = programs.in_task if actor is None else (actor := actor.remote()).run
    ref = function.remote(ensemble, seeds, times)
    return lambda _kept=actor: list(ray.get(ref, timeout=_PATIENCE_S))


def seeds_for(caller: str, count: int) -> range:
    first = SEED + 100 * CALLERS.index(caller)
    return range(first, first + count)


@pytest.mark.parametrize("caller", CALLERS)
def test_many_programs_keep_their_meaning(caller: str, ensemble: concoord.Ensemble, drivers: Drivers) -> None:
    assert start(caller, drivers, ensemble.name, seeds_for(caller, 10), 3)() == []


@pytest.mark.parametrize(("times", "most_kills"), [(1, 4), (3, 12)])
def test_programs_keep_their_meaning_while_leaders_die(
    concoord_faults: Faults, drivers: Drivers, times: int, most_kills: int
) -> None:
    """The kills are limited, since each new replica takes seconds of CPU time from the programs."""
    name = concoord_faults.wait_ready().name
    with ThreadPoolExecutor(len(CALLERS)) as threads:
        runs = [threads.submit(start(caller, drivers, name, seeds_for(caller, 6), times)) for caller in CALLERS]
        n_killed = 0
        while n_killed < most_kills and not all(run.done() for run in runs):
            concoord_faults.kill_leader()
            concoord_faults.wait_ready()
            n_killed += 1
    assert [run.result() for run in runs] == [[]] * len(CALLERS)
