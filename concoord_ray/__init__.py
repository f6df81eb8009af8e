"""Replicated Python objects and fault-tolerant distributed threading on Ray, by Paxos.

``import concoord_ray as concoord``; the README begins with an example.

All public names but the errors are imported when they are first used (PEP 562), so a process that only uses a proxy
never imports Ray, which need not be installed there.

``import concoord`` also gives this package, for objects that were written for ConCoord.
No module is loaded twice: ``concoord.threadingobject.dsemaphore`` is the module that has ``DSemaphore`` here, in every
process that has imported ``concoord_ray``, replicas included. Any other installed module or package called ``concoord``
takes precedence.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType
from typing import TYPE_CHECKING, Any

from concoord_ray.errors import (
    CallCancelled,
    CallTimeout,
    ConcoordError,
    ConfigurationError,
    Diverged,
    FrameTooLarge,
    HistoryLost,
    NoSuchObject,
    NotDeterministic,
    ObjectExists,
    OutcomeUnknown,
    Overloaded,
    ProtocolViolation,
    Quarantined,
    QuorumLost,
    ResultTooLarge,
    SessionExpired,
    ShutDown,
    StorageCorrupt,
    StorageError,
    StorageFailed,
    Unauthorized,
)

if TYPE_CHECKING:
    from concoord_ray.api.decorator import (
        ArgumentsIgnored,
        EditedClassWarning,
        LibraryMismatch,
        ReplicatedClass,
        replicated,
        upgrade,
    )
    from concoord_ray.api.determinism import NondeterminismWarning
    from concoord_ray.api.ensemble import (
        Ensemble,
        delete,
        get,
        init,
        inspect,
        kill_session,
        lease,
        list_objects,
        ps,
        resume,
        shutdown,
        status,
    )
    from concoord_ray.api.handle import Handle, Method
    from concoord_ray.api.recovery import backup, recover
    from concoord_ray.api.shipped import (
        AtomicLong,
        AtomicReference,
        Bank,
        Barrier,
        BinaryTree,
        BoundedSemaphore,
        Condition,
        CountDownLatch,
        Counter,
        Dict,
        Election,
        Event,
        JobManager,
        LifoQueue,
        Lock,
        Log,
        Map,
        Membership,
        MeshMembership,
        MultiLock,
        NameserverCoord,
        Pinger,
        PriorityQueue,
        Queue,
        RateLimiter,
        RLock,
        RWLock,
        Semaphore,
        Set,
        Stack,
    )
    from concoord_ray.api.typed import Typed, method
    from concoord_ray.client.watch import Watch
    from concoord_ray.cluster.members import EnsembleStatus, MemberStatus
    from concoord_ray.objects.history import Change
    from concoord_ray.protocol.snapshots import SnapshotFailed, SnapshotUnusable
    from concoord_ray.runtime.context import now, random
    from concoord_ray.runtime.methods import blocking, gives_back, readonly, takes, when
    from concoord_ray.runtime.timer import Timer, call_later

__all__ = [
    "ArgumentsIgnored",
    "AtomicLong",
    "AtomicReference",
    "Bank",
    "Barrier",
    "BinaryTree",
    "BoundedSemaphore",
    "CallCancelled",
    "CallTimeout",
    "Change",
    "ConcoordError",
    "Condition",
    "ConfigurationError",
    "CountDownLatch",
    "Counter",
    "Dict",
    "Diverged",
    "EditedClassWarning",
    "Election",
    "Ensemble",
    "EnsembleStatus",
    "Event",
    "FrameTooLarge",
    "Handle",
    "HistoryLost",
    "JobManager",
    "LibraryMismatch",
    "LifoQueue",
    "Lock",
    "Log",
    "Map",
    "MemberStatus",
    "Membership",
    "MeshMembership",
    "Method",
    "MultiLock",
    "NameserverCoord",
    "NoSuchObject",
    "NondeterminismWarning",
    "NotDeterministic",
    "ObjectExists",
    "OutcomeUnknown",
    "Overloaded",
    "Pinger",
    "PriorityQueue",
    "ProtocolViolation",
    "Quarantined",
    "Queue",
    "QuorumLost",
    "RLock",
    "RWLock",
    "RateLimiter",
    "ReplicatedClass",
    "ResultTooLarge",
    "Semaphore",
    "SessionExpired",
    "Set",
    "ShutDown",
    "SnapshotFailed",
    "SnapshotUnusable",
    "Stack",
    "StorageCorrupt",
    "StorageError",
    "StorageFailed",
    "Timer",
    "Typed",
    "Unauthorized",
    "Watch",
    "backup",
    "blocking",
    "call_later",
    "delete",
    "get",
    "gives_back",
    "init",
    "inspect",
    "kill_session",
    "lease",
    "list_objects",
    "method",
    "now",
    "ps",
    "random",
    "readonly",
    "recover",
    "replicated",
    "resume",
    "shutdown",
    "status",
    "takes",
    "upgrade",
    "when",
]

#: The module that has each public name, for ``__getattr__``; ``shipped`` has the others. The imports under
#: ``TYPE_CHECKING`` are only for type checkers. No module may have the name of a public object: importing it would
#: replace that object here.
_HOMES = {
    name: module
    for module, *names in (
        (
            "api.decorator",
            "ArgumentsIgnored",
            "EditedClassWarning",
            "LibraryMismatch",
            "ReplicatedClass",
            "replicated",
            "upgrade",
        ),
        ("api.determinism", "NondeterminismWarning"),
        (
            "api.ensemble",
            "Ensemble",
            "delete",
            "resume",
            "get",
            "init",
            "inspect",
            "kill_session",
            "lease",
            "list_objects",
            "ps",
            "shutdown",
            "status",
        ),
        ("api.recovery", "backup", "recover"),
        ("api.handle", "Handle", "Method"),
        ("cluster.members", "EnsembleStatus", "MemberStatus"),
        ("client.watch", "Watch"),
        ("objects.history", "Change"),
        ("api.typed", "Typed", "method"),
        ("runtime.timer", "Timer", "call_later"),
        ("runtime.context", "now", "random"),
        ("runtime.methods", "blocking", "gives_back", "readonly", "takes", "when"),
        ("protocol.snapshots", "SnapshotFailed", "SnapshotUnusable"),
    )
    for name in names
}


if not TYPE_CHECKING:  # Type checkers would take every name for an existing one.

    def __getattr__(name: str) -> Any:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        found = globals()[name] = getattr(import_module(f"{__name__}.{_HOMES.get(name, 'api.shipped')}"), name)
        return found


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


# ConCoord's names of modules.


class _AliasLoader(Loader):
    """Returns a module that is already imported."""

    def __init__(self, module: ModuleType) -> None:
        self._module = module
        self._spec = module.__spec__

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        """See ``Loader``."""
        return self._module

    def exec_module(self, module: ModuleType) -> None:
        """See ``Loader``. The import system has just set the alias's spec on the module."""
        module.__spec__ = self._spec


class _AliasFinder(MetaPathFinder):
    """Finds ``concoord`` and its modules."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """See ``MetaPathFinder``. It must come first: Python's own finder would load the files a second time."""
        top, _, inner = fullname.partition(".")
        if top != "concoord" or (sys.modules.get(top) is not sys.modules[__name__] if inner else self._is_taken()):
            return None
        package, *module_name = inner.split(".", 1)
        real = ".".join((__name__, "objects" if package == "object" else package, *module_name)).rstrip(".")
        if find_spec(real) is None:
            return None
        module = import_module(real)
        return ModuleSpec(
            fullname, _AliasLoader(module), origin=module.__file__, is_package=hasattr(module, "__path__")
        )

    def _is_taken(self) -> bool:
        """Return whether another module has the name. A directory without ``__init__.py`` does not count."""
        specs = (finder.find_spec("concoord", None) for finder in sys.meta_path if type(finder).__module__ != __name__)
        return any(spec is not None and spec.origin is not None for spec in specs)


def _name_modules_by_class(package: str) -> None:
    """Let each class of a package be imported from a module of its own, as in ConCoord.

    ``objects.rlock`` is then the module that has ``RLock``.
    """
    home = sys.modules[package]
    for name in vars(home)["__all__"]:
        module = sys.modules[getattr(home, name).__module__]
        setattr(home, name.lower(), sys.modules.setdefault(f"{package}.{name.lower()}", module))


sys.meta_path.insert(0, _AliasFinder())
