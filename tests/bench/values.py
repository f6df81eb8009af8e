"""Measure direct calls that take or return rows, dataclasses, models and arrays, next to an async actor."""

from __future__ import annotations

import datetime as dt
import uuid
from dataclasses import dataclass
from typing import Any

import numpy as np
import pandas as pd
import pydantic
import ray

import concoord_ray as concoord
from tests.bench.measure import Row, latencies, rows

_ACTOR = "async Ray actor"


@dataclass
class Order:
    """A row as a dataclass."""

    id: int
    name: str
    score: float
    tags: list[str]


class OrderModel(pydantic.BaseModel):
    """A row as a model."""

    id: int
    name: str
    score: float
    tags: list[str]


class Event(pydantic.BaseModel):
    """A model whose fields have their own ways to be pickled."""

    id: uuid.UUID
    at: dt.datetime
    name: str


class PlainOrder:
    """A row as an instance of a plain class."""

    def __init__(self, **fields: Any) -> None:
        vars(self).update(fields)


class Shelf:
    """An object that takes and returns values."""

    def __init__(self, value: Any) -> None:
        self.value = value

    def give(self) -> Any:
        """Return the stored value. It is not ``@readonly``, so every replica pickles and hashes that."""
        return self.value

    def take(self, value: Any) -> int:
        """Return the length of the argument."""
        return len(value)

    def echo(self, value: Any) -> Any:
        """Return the argument."""
        return value


class AsyncShelf(Shelf):
    """The same as an async actor."""

    async def store(self, value: Any) -> None:
        """Replace the stored value."""
        self.value = value


def _compare(name: str, target: float, ours: Any, theirs: Any, args: tuple[Any, ...], *, rounds: int) -> Row:
    calls = {_ACTOR: lambda: ray.get(theirs.remote(*args)), name: lambda: ours(*args)}
    _, row = rows(latencies(calls, rounds=rounds, calls_per_round=25, warm_up=10), _ACTOR, {name: target})
    return row


def ordinary_values(ensemble: str, rounds: int) -> list[Row]:
    """Measure each kind of value."""
    dicts: list[Any] = [{"id": n, "name": f"row {n}", "score": n / 7, "tags": ["a", "b"]} for n in range(1000)]
    random = np.random.default_rng(0).random
    cases = [
        ("returns 1,000 dicts that each have a list", 1.2, "give", dicts),
        ("returns 1,000 dicts with integer keys", 1.2, "give", [dict(enumerate(row.values())) for row in dicts]),
        ("returns a dict of 1,000 dicts by number", 1.2, "give", dict(enumerate(dicts))),
        ("1,000 dataclasses, there and back", 1.2, "echo", [Order(**row) for row in dicts]),
        ("1,000 pydantic models, there and back", 1.2, "echo", [OrderModel(**row) for row in dicts]),
        ("1,000 plain instances, there and back", 1.2, "echo", [PlainOrder(**row) for row in dicts]),
        ("returns an array of 1 MB", 1.8, "give", random(1_000_000 // 8)),
        ("returns an array of 100 kB", 1.2, "give", random(100_000 // 8)),
        ("takes an array of 100 kB", 1.2, "take", random(100_000 // 8)),
    ]
    return [*_compare_all(cases, ensemble, rounds), _in_a_task(ensemble, rounds)]


def library_results(ensemble: str, rounds: int) -> list[Row]:
    """Measure results that consist of libraries' objects."""
    times = [dt.datetime(2030, 1, 1, tzinfo=dt.timezone.utc) + dt.timedelta(seconds=n) for n in range(5000)]
    table = pd.DataFrame({"id": range(10), "name": list("abcdefghij"), "score": np.arange(10) / 7})
    events = [Event(id=uuid.uuid4(), at=at, name=str(at)) for at in times[:1000]]
    cases = [
        ("returns a DataFrame of 10 rows", 1.5, "give", table),
        ("returns 5,000 datetimes", 1.5, "give", [at.replace(tzinfo=None) for at in times]),
        ("returns 1,000 models with UUIDs", 1.5, "give", events),
    ]
    return _compare_all(cases, ensemble, rounds)


def _compare_all(cases: list[tuple[str, float, str, Any]], ensemble: str, rounds: int) -> list[Row]:
    """Measure each (name, target, method of ``Shelf``, value)."""
    actor_class: Any = ray.remote(num_cpus=0)(AsyncShelf)
    actor = actor_class.remote(None)
    shelves = concoord.replicated(Shelf).options(ensemble=ensemble)
    found = []
    for name, target, method, value in cases:
        stored = value if method == "give" else None
        args = () if method == "give" else (value,)
        ray.get(actor.store.remote(stored))
        shelf = shelves.remote(stored)
        found.append(_compare(name, target, getattr(shelf, method), getattr(actor, method), args, rounds=rounds))
    return found


def _in_a_task(ensemble: str, rounds: int) -> Row:
    """Measure a class of the driver's script, which a task cannot look up in any module."""
    actor_class: Any = ray.remote(num_cpus=0)(AsyncShelf)
    actor = actor_class.remote(None)
    shelf = concoord.replicated(Shelf).options(ensemble=ensemble).remote(None)
    point: Any = dataclass(type("Point", (), {"__module__": "__main__", "__annotations__": {"x": int, "y": int}}))

    @ray.remote
    def task() -> Row:
        return _compare("a script's dataclass, in a task", 0.4, shelf.echo, actor.echo, (point(1, 2),), rounds=rounds)

    return ray.get(task.remote())
