"""Replicated Python objects and fault-tolerant distributed threading on Ray, by Paxos.

``import concoord_ray as concoord``; the README begins with an example.

Each public name is imported when it is first used (PEP 562), so a process that only uses a proxy never imports Ray,
which need not be installed there.
"""

import os
import sys
from importlib import import_module
from types import FunctionType
from typing import Any

from concoord_ray.interpreter.aliases import AliasFinder
from concoord_ray.on_ray import exit_hook

#: The module of each public name. ``__init__.pyi`` repeats them for type checkers.
_MODULES = {
    "backup": "api.saved_state.backups",
    "ArgumentsIgnored": "api.objects.class_warnings",
    "EditedClassWarning": "api.objects.class_warnings",
    "LibraryMismatch": "api.objects.class_warnings",
    "ReplicatedClass": "api.objects.creation",
    "replicated": "api.objects.decorator",
    "delete": "api.objects.deletion",
    "NondeterminismWarning": "api.class_checks.determinism",
    "durable_map": "api.durable_map.durable_maps",
    "Ensemble": "api.ensembles.ensemble",
    "flush": "api.ensembles.ensemble",
    "init": "api.ensembles.ensemble",
    "shutdown": "api.ensembles.ensemble",
    "status": "api.ensembles.ensemble",
    "take_over": "api.ensembles.ensemble",
    "Handle": "on_ray.caller.handle",
    "Method": "on_ray.caller.methods",
    "proxy": "api.objects.proxies",
    "EnsembleStatus": "api.ensembles.health",
    "MemberStatus": "api.ensembles.health",
    "inspect": "api.operations.inspection",
    "ps": "api.operations.inspection",
    "get": "api.objects.lookup",
    "list_objects": "api.objects.lookup",
    "recover": "api.saved_state.recovery",
    "restart": "api.operations.restart_members",
    "restore": "api.saved_state.restoring",
    "resume": "api.operations.resuming",
    "cancel_call": "api.operations.sessions",
    "kill_session": "api.operations.sessions",
    "lease": "api.operations.sessions",
    "AtomicLong": "api.shipped",
    "AtomicReference": "api.shipped",
    "Barrier": "api.shipped",
    "BoundedSemaphore": "api.shipped",
    "Condition": "api.shipped",
    "CountDownLatch": "api.shipped",
    "Counter": "api.shipped",
    "Election": "api.shipped",
    "Event": "api.shipped",
    "LifoQueue": "api.shipped",
    "Lock": "api.shipped",
    "Map": "api.shipped",
    "MultiLock": "api.shipped",
    "PriorityQueue": "api.shipped",
    "Queue": "api.shipped",
    "RLock": "api.shipped",
    "RWLock": "api.shipped",
    "RateLimiter": "api.shipped",
    "Semaphore": "api.shipped",
    "Set": "api.shipped",
    "WorkQueue": "api.shipped",
    "upgrade": "api.objects.upgrading",
    "ArchiveUnavailable": "errors",
    "CallCancelled": "errors",
    "CallTimeout": "errors",
    "ConcoordError": "errors",
    "ConfigurationError": "errors",
    "Diverged": "errors",
    "FrameTooLarge": "errors",
    "GrantLost": "errors",
    "HistoryLost": "errors",
    "IdempotencyError": "errors",
    "ItemsFailed": "errors",
    "NoSuchObject": "errors",
    "NotDeterministic": "errors",
    "ObjectExists": "errors",
    "ObjectHeld": "errors",
    "OtherVersion": "errors",
    "OutcomeUnknown": "errors",
    "Overloaded": "errors",
    "ProtocolViolation": "errors",
    "Quarantined": "errors",
    "QuorumLost": "errors",
    "ResultTooLarge": "errors",
    "SessionExpired": "errors",
    "ShutDown": "errors",
    "StorageCorrupt": "errors",
    "StorageError": "errors",
    "StorageFailed": "errors",
    "Unauthorized": "errors",
    "UnreadableValue": "errors",
    "UpgradeRefused": "errors",
    "Change": "protocol.changes",
    "Watch": "protocol.changes",
    "DeadLetter": "protocol.deliveries",
    "Delivery": "protocol.deliveries",
    "QueueStats": "protocol.deliveries",
    "SnapshotFailed": "protocol.snapshots",
    "SnapshotUnusable": "protocol.snapshots",
    "key": "runtime.context",
    "now": "runtime.context",
    "random": "runtime.context",
    "FencedGrant": "runtime.methods",
    "Grant": "runtime.methods",
    "acquires": "runtime.methods",
    "blocking": "runtime.methods",
    "readonly": "runtime.methods",
    "releases": "runtime.methods",
    "Timer": "runtime.timer",
    "call_later": "runtime.timer",
    "Family": "runtime.typed",
    "Typed": "runtime.typed",
    "method": "runtime.typed",
}

__all__ = sorted(_MODULES)  # noqa: PLE0605
# Saved classes may refer to these old names of ``acquires`` and ``releases``.
_MODULES |= {"takes": "runtime.methods", "gives_back": "runtime.methods"}


def __getattr__(name: str) -> Any:
    """Import a public name on first use, and cache it in this module."""
    if name == "__version__":
        return import_module(f"{__name__}.protocol.version_compatibility").RELEASE
    if name == "testing":
        return import_module(f"{__name__}.testing")
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    public = getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)
    if _MODULES[name].startswith("api.") and type(public) is FunctionType:  # Not a class or an instance.
        public.__module__ = __name__  # Pickles then use the public path, which is the same in every release.
    globals()[name] = public
    return public


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


if sys.platform == "win32":
    _is_command = os.path.basename(sys.argv[0]) in ("concoord", "concoord.exe", "-m")
    _refusal = SystemExit if _is_command else ImportError  # A command prints the sentence without a traceback.
    raise _refusal("On Windows, concoord_ray needs WSL: run 'wsl --install', and install and use the package there.")

sys.meta_path.insert(0, AliasFinder())
exit_hook.install()
