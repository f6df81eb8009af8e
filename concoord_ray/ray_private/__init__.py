"""Everything that the package assumes about Ray beyond its public interface. No other module relies on these things.

``worker`` has what concerns one process: its connection, its tasks and its ObjectRefs. ``cluster`` has what concerns
nodes, their processes, jobs and the GCS, ``actor_handles`` the handles of actors, and ``shutdown`` the end of a driver.
``self_test`` tries each capability once, so that a user is told what is lost.

The docstring of each function ends with "If Ray's internals change:", which says how it goes on without the private
name: by public names, or by reporting that it cannot do the work. Elsewhere ruff refuses Ray's private modules
(``TID251``), and ``tests/package/test_house.py`` refuses private attributes of Ray's public objects.

To add a capability: look the name up with ``find`` at each use, never at import; fall back under
``except signs_of_change()``; and give it a trial, and a way to break it in
``tests/integration/compatibility/test_ray_private.py``.
"""

from __future__ import annotations

import importlib
from contextvars import ContextVar
from typing import Any

#: True while ``self_test`` runs. Nothing falls back then, so that the trial sees what has failed.
IN_TRIAL = ContextVar("IN_TRIAL", default=False)


def find(module: str, path: str) -> Any:
    """Return the attribute of a module of Ray that has this dotted name. Raises ImportError or AttributeError."""
    found: Any = importlib.import_module(module)
    for name in path.split("."):
        found = getattr(found, name)
    return found


def signs_of_change() -> tuple[type[Exception], ...]:
    """Return the exceptions to fall back on: those of a name that is gone, or that has another signature or shape."""
    return () if IN_TRIAL.get() else (ImportError, AttributeError, TypeError, LookupError)
