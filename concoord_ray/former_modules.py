"""The former modules of functions and classes that have moved, under which pickles still name them.

A pickle names a function or class by its module. A stored class may be older than the move, and release 0.5.0 still
writes the former names: for the relay of Ray Client, for the tasks of ``recover``, and in a decorated class.

Ray reads some of these pickles, so the names must be importable. ``aliases`` supplies the modules that are
gone, and those that still exist use ``find_moved`` as their ``__getattr__``. This release writes only present names.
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
    "cluster.gcs": {"Plan": "cluster.run_plan", "Rescued": "cluster.run_plan"},
    "pickling.code_versions": {"StateProperty": "pickling.function_caches", "_new_cache": "pickling.function_caches"},
}
#: The modules that are gone, each with the one that has its pickled names now.
RENAMED = {
    "api.restarting": "api.restart_members",
    "caller": "client_on_ray",
    "caller.object_refs": "client_on_ray.object_refs",
    "caller.relay": "client_on_ray.relay",
    "disk.files": "disk.snapshot_format",
    "disk.log_files": "disk.decided_log_files",
}


def find_moved(former_module: str, name: str) -> Any:
    """Return what the module with this full name had under ``name``. Raises AttributeError."""
    present_module = MOVED[former_module.removeprefix(f"{_PACKAGE}.")].get(name)
    if present_module is None:
        raise AttributeError(f"module {former_module!r} has no attribute {name!r}")
    return getattr(import_module(f"{_PACKAGE}.{present_module}"), name)
