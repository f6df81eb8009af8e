"""The modules in which release 0.4.0 had things that have moved since, and that pickles name.

A pickle names a function or class by its module. Such pickles pass between releases: a laptop sends its relay to the
head through Ray Client, ``recover`` runs a task on a node, and a user's task or stored class may name ``concoord.get``.

- **To read theirs,** a former module still gives these names. ``FormerModuleFinder`` supplies the modules that are
  gone, and those that still exist use ``find_moved`` as their ``__getattr__``.
- **For them to read ours,** ``formerly_in`` has our pickles name the former module too. Public functions need no
  decorator: they are pickled as members of the package itself.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, TypeVar

from typing_extensions import override

_Code = TypeVar("_Code", bound=Callable[..., Any])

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


def formerly_in(former_module: str) -> Callable[[_Code], _Code]:
    """Return a decorator by which pickles name a class or function as a member of its former module."""

    def rename(code: _Code) -> _Code:
        assert code.__name__ in MOVED[former_module]
        code.__module__ = f"{_PACKAGE}.{former_module}"
        if former_module in _GONE:  # cloudpickle sends code by value unless its module is loaded.
            import_module(code.__module__)
        return code

    return rename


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
