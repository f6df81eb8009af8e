"""The former modules of functions and classes that have moved, under which pickles still name them.

A pickle names a function or class by its module. A stored class may be older than the move, and release 0.5.0 still
writes the former names: for the relay of Ray Client, for the tasks of ``recover``, and in a decorated class.

Ray reads some of these pickles, so the names must be importable. ``FormerModuleFinder`` supplies the modules that are
gone, and those that still exist use ``find_moved`` as their ``__getattr__``. This release writes only present names.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from typing_extensions import override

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
    "api.restarting": {"restart": "api.restart_members"},
    "caller": {},
    "caller.object_refs": {"_is_unseen": "client_on_ray.object_refs"},
    "caller.relay": {"RelayActor": "client_on_ray.relay", "_as_ray_raises": "client_on_ray.relay"},
    "cluster.gcs": {"Plan": "cluster.run_plan", "Rescued": "cluster.run_plan"},
    "disk.files": {"OtherFormat": "disk.snapshot_format"},
    "disk.log_files": {"read_saved": "disk.decided_log_files"},
    "pickling.code_versions": {"StateProperty": "pickling.function_caches", "_new_cache": "pickling.function_caches"},
}
_GONE = frozenset({"api.restarting", "caller", "caller.object_refs", "caller.relay", "disk.files", "disk.log_files"})


def find_moved(former_module: str, name: str) -> Any:
    """Return what the module with this full name had under ``name``. Raises AttributeError."""
    present_module = MOVED[former_module.removeprefix(f"{_PACKAGE}.")].get(name)
    if present_module is None:
        raise AttributeError(f"module {former_module!r} has no attribute {name!r}")
    return getattr(import_module(f"{_PACKAGE}.{present_module}"), name)


class FormerModuleFinder(MetaPathFinder, Loader):
    """Supplies the modules that are gone. They have nothing but the names in ``MOVED``."""

    @override
    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        package, _, module = fullname.partition(".")
        if package != _PACKAGE or module not in _GONE:
            return None
        return ModuleSpec(fullname, self, is_package=module == "caller")

    @override
    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__getattr__"] = partial(find_moved, module.__name__)
