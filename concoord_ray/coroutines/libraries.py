"""Keep what an async library knows of a suspended task, in places that no pickle of the task would reach."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pkgutil import resolve_name
from types import SimpleNamespace
from typing import Any

from concoord_ray.coroutines import asyncio_private


def records_of(task: Any) -> Iterator[tuple[str, Any]]:
    """Yield ("module:name", record) for each global ``WeakKeyDictionary`` that has a task, as anyio's for its scopes.

    The table is looked for in the module of the record's class.
    """
    for table in asyncio_private.weak_tables_with(task):
        record = table.get(task)
        module = type(record).__module__
        for name, value in getattr(sys.modules.get(module), "__dict__", {}).items():
            if value is table:
                yield f"{module}:{name}", record


def put_back(task: Any, records: list[tuple[str, Any]]) -> None:
    """Give the libraries their records of a task that was loaded."""
    for table, record in records:
        resolve_name(table)[task] = record


def detach_from_thread(value: Any) -> None:
    """Let tenacity find its progress on any thread, since a local ensemble resumes a task on any.

    It has that in a ``threading.local``. ``pickling.dropped_attributes`` takes it into snapshots.
    """
    if str(type(value).__module__).startswith("tenacity.") and "_local" in getattr(value, "__dict__", ()):
        vars(value)["_local"] = SimpleNamespace(**vars(vars(value)["_local"]))
