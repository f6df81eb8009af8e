"""``make bench ARGS=--loop``: ``await x.method.remote()`` in an async actor, next to the last release and an actor.

``.remote()`` may block the event loop while it waits for a reply. So each case also measures the loop's *lag*: how late
a task wakes up that sleeps for a millisecond at a time.
"""

from __future__ import annotations

import asyncio
import functools
import os
import signal
import statistics
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import ray

import concoord_ray as concoord
from tests.bench import network
from tests.bench.last_release import Driver, compare, drivers, join_ray, print_comparison, start_ray
from tests.bench.refs import bare_actor
from tests.deploy.hosts import FIRST, PATIENCE_S, Host, run_isolated
from tests.integration.members import await_full_strength, leader

_TICK_S = 0.001
_ROUND_S = 0.4
_CONTENDERS = 6
_TASKS = 100
_ROUND_TRIP_S = 0.002
_MEMBERS = {"members": "yes"}

Times = dict[str, list[float]]


async def _hold(semaphore: Any) -> None:
    await semaphore.acquire.remote()
    await semaphore.release.remote()


async def _increment(counter: Any) -> None:
    await counter.increment.remote()


async def _give_up(semaphore: Any) -> None:
    """Wait for a permit that never comes, as a request does whose client hangs up."""
    waiting = asyncio.ensure_future(semaphore.acquire.remote())
    await asyncio.sleep(0.01)
    waiting.cancel()


@ray.remote(num_cpus=0)
class _Caller:
    async def repeat(self, use: Callable[[Any], Any], handle: Any, n_tasks: int, *, ticks: bool) -> Times:
        """Have tasks use a handle again and again for a round."""
        began_s = time.perf_counter()
        lags_s: list[float] = []

        async def repeat() -> int:
            n_uses = 0
            while time.perf_counter() < began_s + _ROUND_S:
                await use(handle)
                n_uses += 1
            return n_uses

        work = asyncio.gather(*(repeat() for _ in range(n_tasks)))
        while ticks and not work.done():
            due_s = time.perf_counter() + _TICK_S
            await asyncio.sleep(_TICK_S)
            lags_s.append(max(0.0, time.perf_counter() - due_s))
        n_uses = sum(await work)
        times = {"time for each": [(time.perf_counter() - began_s) / n_uses]}
        return times | _lags(lags_s) if ticks else times


def _lags(lags_s: list[float]) -> Times:
    return {
        "lag, mean": [statistics.mean(lags_s)],
        "lag, 99th percentile": [sorted(lags_s)[int(0.99 * len(lags_s))]],
        "lag, longest": [max(lags_s)],
    }


@functools.cache
def _caller(_number: int) -> Any:
    return _Caller.options(label_selector={"members": "!yes"}).remote()


@functools.cache
def _object(kind: str, permits: int, *, is_actor: bool) -> Any:
    if is_actor:
        is_distant = network.ROUNDS in os.environ  # Then the actor is as far away as the members.
        return bare_actor(permits=permits, label_selector=_MEMBERS if is_distant else None)
    return concoord.Counter.remote() if kind == "counter" else concoord.Semaphore.remote(permits)


def _case(use: Any, *, permits: int = 1, n_tasks: int = 1, ticks: bool = True, is_actor: bool) -> Times:
    handle = _object("counter" if use is _increment else "semaphore", permits, is_actor=is_actor)
    times: Times = ray.get(_caller(0).repeat.remote(use, handle, n_tasks, ticks=ticks))
    return times


def _contend(*, is_actor: bool) -> Times:
    semaphore = _object("semaphore", 1, is_actor=is_actor)
    each = ray.get([_caller(number).repeat.remote(_hold, semaphore, 1, ticks=False) for number in range(_CONTENDERS)])
    return {"time for each": [1 / sum(1 / times["time for each"][0] for times in each)]}


def _lose_leader(signal_number: int, *, is_actor: bool) -> Times:
    """Send the leader a signal in the middle of a round. The round lasts until another replica leads."""
    pid = leader(await_full_strength("default")).pid
    assert pid is not None
    _case(_hold, is_actor=is_actor)  # The caller finds the present leader.
    running = _caller(0).repeat.remote(_hold, _object("semaphore", 1, is_actor=is_actor), 1, ticks=True)
    time.sleep(_ROUND_S / 2)
    os.kill(pid, signal_number)
    times: Times = ray.get(running)
    if signal_number == signal.SIGSTOP:
        os.kill(pid, signal.SIGCONT)
    return {measure: times_s for measure, times_s in times.items() if measure.startswith("lag")}


#: The cases that are measured with each kind of ensemble.
_LOADS = {
    "acquire and release, beside a ticker": partial(_case, _hold),
    "increment, beside a ticker": partial(_case, _increment),
    f"{_TASKS} tasks acquire and release": partial(_case, _hold, permits=_TASKS, n_tasks=_TASKS),
    f"{_TASKS} tasks increment": partial(_case, _increment, n_tasks=_TASKS),
}
_CALLS = {
    "acquire and release (target: 0.8 of the actor's)": partial(_case, _hold, ticks=False),
    "increment (target: 0.8 of the actor's)": partial(_case, _increment, ticks=False),
    "four tasks increment": partial(_case, _increment, n_tasks=4),
    f"{_TASKS} tasks want one permit": partial(_case, _hold, n_tasks=_TASKS),
}


def start_ensemble(**settings: Any) -> None:
    """Start the default ensemble."""
    concoord.init(**settings)


def print_cases(both: tuple[Driver, Driver], cases: dict[str, Any], rounds: int, *, has_actor: bool = True) -> None:
    """Measure and print each case."""
    for title, case in cases.items():
        print_comparison(title, compare(both, case, rounds, has_actor=has_actor))


def over_a_network() -> None:
    """Measure with all members on a second node. This runs on the first host of ``run_isolated``, and needs root."""
    head, node = hosts = [Host(1), Host(2)]
    delay_s = network.join_by_relay(hosts)
    head.start_ray("--head --port=6379 --num-cpus=0 --include-dashboard=false")
    node.start_ray(f"--address={FIRST}:6379 --num-cpus=0 --labels=members=yes")
    with drivers() as both:
        for driver in both:
            driver.run(join_ray, f"{FIRST}:6379")
        # The callers are what differs, so they share the last release's ensemble.
        both[1].run(start_ensemble, label_selector=_MEMBERS, timeout_s=PATIENCE_S)
        delay_s.value = _ROUND_TRIP_S / 2
        cases = {f"with a round trip of {_ROUND_TRIP_S * 1e3:g} ms: {title}": case for title, case in _LOADS.items()}
        print_cases(both, cases, int(os.environ[network.ROUNDS]))


PARTS = ("calls", "contention", "leader", "storage", "network")


def event_loops(rounds: int, part: str) -> None:
    """Measure one of ``PARTS``, and print it."""
    if part == "network":
        rounds_passed = patch.dict(os.environ, {network.ROUNDS: str(rounds)})
        with rounds_passed, tempfile.TemporaryDirectory(prefix="bench-") as directory:
            run_isolated(over_a_network, Path(directory))
        return
    with tempfile.TemporaryDirectory(prefix="bench-") as directory, drivers() as both:
        for driver in both:
            driver.run(start_ray)
            driver.run(start_ensemble, **{"storage": f"{directory}/{driver.name}"} if part == "storage" else {})
        if part == "calls":
            print_cases(both, _CALLS | _LOADS, rounds)
        elif part == "contention":
            print_cases(both, {"six async actors contend": _contend}, 2 * rounds)
            print_cases(both, {"a held lock": partial(_case, _give_up, permits=0)}, rounds)
        elif part == "leader":
            signals = {"a frozen leader": signal.SIGSTOP, "a dead leader": signal.SIGKILL}
            cases = {title: partial(_lose_leader, number) for title, number in signals.items()}
            print_cases(both, cases, rounds, has_actor=False)
        else:
            print_cases(both, {f"with storage=: {title}": case for title, case in _LOADS.items()}, rounds)
