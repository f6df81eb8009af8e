"""Measure a direct write by the size of its argument, next to an async actor and to the floor: ``empty_chain.py``."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import ray

import concoord_ray as concoord
from tests.bench.empty_chain import empty_chain
from tests.bench.measure import Row, latencies, rows
from tests.bench.refs import bare_actor

#: The share of an async actor's time that a direct call without an argument should take.
DIRECT_CALL_TARGET = 1 / 3

_ACTOR = "async Ray actor"
_CHAIN = "empty chain"
_OURS = "direct call"
_10_MB_TARGETS = {_ACTOR: 8.0, _CHAIN: 2.0}


class Sink:
    """An object that is given arrays. As a Ray actor it is an async one."""

    async def take(self, array: Any) -> int:
        """Return the array's length."""
        return len(array)


def _compare(
    ways: dict[str, Callable[[], object]], argument: str, targets: dict[str, float], *, rounds: int, calls: int
) -> list[Row]:
    """Let the ways take turns, and compare them with the actor. Then compare the direct call with the chain.

    ``targets`` has the highest ratio that the direct call should have, by counterpart.
    """
    samples = latencies(ways, rounds=rounds, calls_per_round=calls, warm_up=2 * calls)
    named = {f"{way}, {argument}": times for way, times in samples.items()}
    found = rows(named, f"{_ACTOR}, {argument}", {f"{_OURS}, {argument}": targets.get(_ACTOR, 0.0)})
    chain = f"{_CHAIN}, {argument}"
    again = "the same direct call, next to the chain"
    _, next_to_chain = rows({chain: samples[_CHAIN], again: samples[_OURS]}, chain, {again: targets.get(_CHAIN, 0.0)})
    return [*found, next_to_chain]


def next_to_the_floor(ensemble: str, rounds: int) -> list[Row]:
    """Measure calls without an argument, and with NumPy arrays of 100 kB, 1 MB and 10 MB."""
    bare_counter = bare_actor()
    counter = concoord.Counter.options(ensemble=ensemble).remote()
    actor_class: Any = ray.remote(num_cpus=0)(Sink)
    bare_sink = actor_class.remote()
    sink = concoord.replicated(Sink).options(ensemble=ensemble).remote()
    nothing = memoryview(b"")

    def with_array(size_bytes: int) -> dict[str, Callable[[], object]]:
        array = np.random.default_rng(0).random(size_bytes // 8)
        return {
            _ACTOR: lambda: ray.get(bare_sink.take.remote(array)),
            _CHAIN: lambda: chain.call(array.data),
            _OURS: lambda: sink.take(array),
        }

    without_argument: dict[str, Callable[[], object]] = {
        _ACTOR: lambda: ray.get(bare_counter.increment.remote()),
        _CHAIN: lambda: chain.call(nothing),
        _OURS: counter.increment,
    }
    with empty_chain() as chain:
        return [
            *_compare(without_argument, "no argument", {_ACTOR: DIRECT_CALL_TARGET}, rounds=rounds, calls=200),
            *_compare(with_array(100_000), "array of 100 kB", {_ACTOR: 1.0}, rounds=rounds, calls=100),
            *_compare(with_array(1_000_000), "array of 1 MB", {_ACTOR: 1.2}, rounds=rounds, calls=50),
            *_compare(with_array(10_000_000), "array of 10 MB", _10_MB_TARGETS, rounds=rounds, calls=5),
        ]
