"""``make bench ARGS=--interfaces``: containers, results, families and lookups by each way to call, next to an actor."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import ray
from ray.util.metrics import Counter

import concoord_ray as concoord
from tests.bench.measure import Row, latencies, rows

_ROUND_S = 0.15
_ACTOR_FROM_SHELL = "import ray; ray.init(); print(ray.get(ray.get_actor('plain', 'bench').read.remote(10)))"


class Service:
    def __init__(self) -> None:
        self.calls = Counter("bench_calls")

    def read(self, size: int) -> bytes:
        return bytes(size)

    def total(self, records: list[dict[str, int]]) -> int:
        return sum(record["amount"] for record in records)

    def count(self) -> None:
        self.calls.inc()


@ray.remote(num_cpus=0)
class _Plain(Service):
    """A plain actor in place of the built-in objects."""

    def __init__(self) -> None:
        super().__init__()
        self.elements: set[str] = set()
        self.values: dict[str, Any] = {}

    async def add_if_absent(self, element: str) -> bool:
        is_absent = element not in self.elements
        self.elements.add(element)
        return is_absent

    def update(self, values: dict[str, Any]) -> None:
        self.values.update(values)

    def alter_and_get(self, key: str, function: Callable[[Any], Any]) -> Any:
        self.values[key] = function(self.values[key])
        return self.values[key]

    def size(self) -> int:
        return len(self.values)

    def names(self, prefix: str) -> list[str]:
        return [key for key in self.values if key.startswith(prefix)]


def _compare(title: str, bare: Callable[[], object], ways: dict[str, Callable[[], object]], rounds: int) -> list[Row]:
    """Measure in rounds of about ``_ROUND_S`` for the slowest way."""
    base = f"bare: {title}"
    calls = {base: bare} | {f"{title}, {name}": way for name, way in ways.items()}
    slowest_s = 0.0
    for call in calls.values():
        call()
        began_s = time.perf_counter()
        call()
        slowest_s = max(slowest_s, time.perf_counter() - began_s)
    n_calls = max(1, int(_ROUND_S / slowest_s))
    return rows(latencies(calls, rounds=rounds, calls_per_round=n_calls, warm_up=0), base, {})


def _methods(ensemble: str, plain: Any, service: Any, rounds: int) -> list[Row]:
    loop = asyncio.new_event_loop()

    def each_way(title: str, handle: Any, name: str, *arguments: Any) -> list[Row]:
        method = getattr(handle, name)
        ways = {
            "direct": partial(method, *arguments),
            ".remote()": lambda: ray.get(method.remote(*arguments)),
            ".aio()": lambda: loop.run_until_complete(method.aio(*arguments)),
        }
        if handle is service:  # Built-in objects have no proxy.
            ways["proxy"] = partial(getattr(concoord.proxy(service, Service), name), *arguments)
        return _compare(title, lambda: ray.get(getattr(plain, name).remote(*arguments)), ways, rounds)

    elements = concoord.Set.options(ensemble=ensemble).remote()
    values = concoord.Map.options(ensemble=ensemble).remote()
    contents = {"short": [0], "long": list(range(10_000))}
    values.update(contents)
    ray.get(plain.update.remote(contents))
    found = each_way("a method with a metric", service, "count")
    for size in (10, 50_000):
        found += each_way(f"add_if_absent, {size:,} bytes", elements, "add_if_absent", "x" * size)
    for key in contents:
        found += each_way(f"alter_and_get, a {key} list", values, "alter_and_get", key, lambda v: v[::-1])
    for size in (3, 5_000):
        records = [{"id": number, "amount": number} for number in range(size)]
        found += each_way(f"{size:,} records as an argument", service, "total", records)
    for size in (300, 300_000, 70_000_000):
        found += each_way(f"a result of {size:,} bytes", service, "read", size)
    loop.close()
    return found


def _family(ensemble: str, n_keys: int, rounds: int) -> list[Row]:
    keys = [f"{number % 10}-{number}" for number in range(n_keys)]
    plain = _Plain.remote()
    plain.update.remote(dict.fromkeys(keys, 0))
    family = concoord.Counter.options(name=f"{n_keys} counters", ensemble=ensemble).keyed()
    assert all(each.value for each in family.each(keys).increment())
    cases = {
        "len": (lambda: ray.get(plain.size.remote()), partial(len, family)),
        "keys(prefix=)": (lambda: ray.get(plain.names.remote("3")), lambda: list(family.keys(prefix="3"))),
        "each": (lambda: ray.get([plain.count.remote() for _ in keys]), lambda: list(family.each().increment())),
    }
    return [
        row
        for title, (bare, ours) in cases.items()
        for row in _compare(f"{title}, {n_keys:,} keys", bare, {"direct": ours}, rounds)
    ]


def interfaces(ensemble: str, rounds: int) -> list[Row]:
    """Measure each case with a small and a large input."""
    actor_class = _Plain.options(name="plain", namespace="bench", get_if_exists=True)
    decorated: Any = concoord.replicated(type("Replicated", (Service,), {}))
    our_class = decorated.options(name="service", ensemble=ensemble, get_if_exists=True)
    plain, service = actor_class.remote(), our_class.remote()
    environment = os.environ | {"RAY_ADDRESS": ray.get_runtime_context().gcs_address}

    def python(*arguments: str) -> None:
        subprocess.run([sys.executable, *arguments], env=environment, capture_output=True, timeout=120, check=True)

    command = partial(python, "-m", "concoord_ray", "call", "--ensemble", ensemble, "service", "read", "10")
    return [
        *_methods(ensemble, plain, service, rounds),
        *_family(ensemble, 30, rounds),
        *_family(ensemble, 3_000, rounds),
        *_compare("get_if_exists", actor_class.remote, {"direct": our_class.remote}, rounds),
        *_compare("a call from a shell", partial(python, "-c", _ACTOR_FROM_SHELL), {"command": command}, rounds),
    ]
