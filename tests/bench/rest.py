"""The cost of an ensemble while nobody calls it, next to as many empty Ray actors. Linux only."""

from __future__ import annotations

import os
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import ray

import concoord_ray as concoord
from concoord_ray.on_ray.caller.ensemble_connection import connection_to
from concoord_ray.on_ray.cluster import named_actors
from tests.bench.measure import Row, Samples, rows
from tests.integration.machines import with_descendants

_SETTLE_S = 5.0
_ROUNDS, _ROUND_S = 4, 2.5
#: Ray's tracing has a span for the sending of a call, and one for its execution.
_SPANS_OF_A_CALL = 2

#: Missed, at 1.6 to 1.7. The leader's heartbeats and pings, ten a second, are half of what members need
#: beyond an empty actor. Fewer of them would leave less margin before a busy leader is suspected.
_CPU_TARGET = 1.5


def cpu_s(pids: Iterable[int]) -> float:
    """Return the CPU time of the threads of processes and their children. /proc/PID/stat would round it to 10 ms."""
    processes = [Path(f"/proc/{each}") for pid in pids for each in with_descendants(pid)]
    return sum(int(stat.read_text().split()[0]) for each in processes for stat in each.glob("task/*/schedstat")) / 1e9


def _ask(asked: list[Any], function: Any) -> list[Any]:
    return ray.get([each.__ray_call__.remote(function) for each in asked])


def at_rest(ensemble: str) -> list[Row]:
    """Measure the CPU time of all actors of an ensemble, and count the spans of the Ray calls that they make."""

    class Empty:  # Pickled by value, like ``count_calls``, so that using it imports nothing.
        pass

    def count_calls(actor: Any) -> None:
        method: Any = ray.actor.ActorMethod
        remote, actor.calls = method.remote, 0

        def counted(*args: Any, **kwargs: Any) -> Any:
            actor.calls += 1
            return remote(*args, **kwargs)

        method.remote = counted

    ray.get(concoord.Counter.options(name="hits at rest", ensemble=ensemble).remote().increment.remote())
    time.sleep(_SETTLE_S)  # The gateway starts.
    members = [named_actors.find_actor(name) for name in named_actors.actor_names(connection_to(ensemble).plan)]
    actor: Any = ray.remote(num_cpus=0)(Empty)
    empty = [actor.remote() for _ in members]
    base, ours = f"CPU time a second of {len(empty)} empty actors", "CPU time a second of the members at rest"
    pids = {base: _ask(empty, lambda _: os.getpid()), ours: _ask(members, lambda _: os.getpid())}
    time.sleep(_SETTLE_S)
    _ask(members, count_calls)
    samples = {name: Samples() for name in pids}
    for _ in range(_ROUNDS):
        before = {name: cpu_s(each) for name, each in pids.items()}
        time.sleep(_ROUND_S)
        for name, each in pids.items():
            samples[name].rounds.append([(cpu_s(each) - before[name]) / _ROUND_S])
    spans = _SPANS_OF_A_CALL * sum(_ask(members, lambda member: member.calls))
    for each in empty:
        ray.kill(each)
    return [*rows(samples, base, {ours: _CPU_TARGET}), Row.of_count("spans in Ray's tracing in 10 s at rest", spans, 9)]
