"""Everything that the package assumes about Ray beyond its public interface. No other module relies on these things.

- ``worker``: a process's connection to Ray, also by Ray Client. ``shutdown``: the end of a driver.
- ``running_task``: which task a worker runs, and whether that has ended.
- ``ref_counts``: Ray's reference counting. ``refs_without_tasks``: ObjectRefs that a process resolves itself.
- ``actor_handles``: the handles of actors as bytes.
- ``remote_functions``, ``object_locations``: the same for tasks and refs.
- ``cluster``: nodes, jobs and the GCS. ``key_value_store``: the records in the GCS.
- ``local_processes``: the raylets, the GCS and the autoscaler that run on this machine.
- ``self_test`` probes each capability once, so that users are told which features do not work.

The docstring of each function ends with "If Ray's internals change:", which describes its fallback: public names, or
reporting that it cannot do the work. Elsewhere ruff refuses Ray's private modules (``TID251``), and
``tests/package/test_house.py`` refuses private attributes of Ray's public objects.

To add a capability: look the name up with ``find`` at each use, never at import; fall back under
``except signs_of_change()``; add a probe to ``self_test``; and add a way to break it to
``tests/integration/compatibility/test_ray_private.py``.
"""

from __future__ import annotations

import importlib
from contextvars import ContextVar
from typing import Any

from concoord_ray.errors.advice import advice_on_patches

#: True while ``self_test`` runs. Fallbacks are then disabled, so that the probe sees the failure.
IN_SELF_TEST = ContextVar("IN_SELF_TEST", default=False)


def find(module: str, path: str) -> Any:
    """Return the attribute of a module of Ray that has this dotted name. Raises ImportError or AttributeError."""
    attribute: Any = importlib.import_module(module)
    for name in path.split("."):
        attribute = getattr(attribute, name)
    return attribute


def advice_on_change(*classes: type) -> str:
    """Return advice for a failed assumption. A library may have patched Ray, or one of these Ray classes."""
    patches = advice_on_patches(importlib.import_module("ray"), *classes)
    return patches or "Update concoord_ray, or use a Ray that it was tested with."


def signs_of_change() -> tuple[type[Exception], ...]:
    """Return the exceptions that trigger a fallback: a private name is gone, or has another signature or shape."""
    return () if IN_SELF_TEST.get() else (ImportError, AttributeError, TypeError, LookupError)
