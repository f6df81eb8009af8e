"""The former modules of functions and classes that have moved, under which pickles still name them.

A pickle names a function or class by its module. A stored class keeps its bytes from one release to the next, so it may
be older than the move. The former modules use ``find_moved`` as their ``__getattr__``.

The last release and this one write only present names. If you move something that goes to a task or an actor of the
last release, that release must find it too (``tests/formats/test_former_modules.py``).
"""

from __future__ import annotations

from importlib import import_module
from typing import Any

_PACKAGE = __name__.partition(".")[0]
#: By former module, each name that has moved, with its present module.
MOVED: dict[str, dict[str, str]] = {
    "api.decorator": {
        "ArgumentsIgnored": "api.class_warnings",
        "EditedClassWarning": "api.class_warnings",
        "LibraryMismatch": "api.class_warnings",
        "ReplicatedClass": "api.creation",
        "_Copying": "api.creation",
        "upgrade": "api.upgrading",
    },
    "api.ensemble": {
        "delete": "api.deletion",
        "get": "api.lookup",
        "inspect": "api.inspection",
        "kill_session": "api.sessions",
        "lease": "api.sessions",
        "list_objects": "api.lookup",
        "ps": "api.inspection",
        "resume": "api.resuming",
    },
    "api.recovery": {"backup": "api.backups", "restore": "api.restoring"},
    "pickling.code_versions": {"StateProperty": "pickling.function_caches", "_new_cache": "pickling.function_caches"},
}


def find_moved(former_module: str, name: str) -> Any:
    """Return what the module with this full name had under ``name``. Raises AttributeError."""
    present_module = MOVED[former_module.removeprefix(f"{_PACKAGE}.")].get(name)
    if present_module is None:
        raise AttributeError(f"module {former_module!r} has no attribute {name!r}")
    return getattr(import_module(f"{_PACKAGE}.{present_module}"), name)
