"""The tags by which pickles refer to this package's classes and functions, wherever these live.

Snapshots and logs outlive releases, so a tag is never changed, removed or used again:

- To **move or rename** something, change its home in ``HOMES``.
- To **change the attributes** of a class, raise its number in ``VERSIONS``, and let it accept the older attributes
  too, by defaults on the class or by ``__setstate__``. A release refuses versions that it does not know.

``tests/formats`` records the attributes of each tag and version, and fails if they change.
"""

from __future__ import annotations

import importlib
import pickle
from typing import Any

PACKAGE = __name__.partition(".")[0]

_BLOCKING = """Barrier BoundedSemaphore Condition CountDownLatch Election Event LifoQueue Lock PriorityQueue Queue RLock
    RWLock RateLimiter Semaphore"""
_VALUES = """AtomicLong AtomicReference Bank BinaryTree Counter JobManager Log Map Membership MeshMembership
    NameserverCoord Pinger Set Stack"""


def _tags(family: str, module: str, names: str) -> dict[str, tuple[str, str]]:
    return {f"{family}/{name.lstrip('_')}": (f"{PACKAGE}.{module}", name) for name in names.split()}


#: Module and name in this release, by tag.
HOMES = {
    **_tags("shipped", "api.shipped", f"{_BLOCKING} {_VALUES}"),
    **_tags("object", "objects.synchronization", _BLOCKING),
    **_tags("object", "objects.values", f"{_VALUES} Job _MeshGroup _Presence"),
    **_tags("lock", "objects.locks", "DBarrier DCondition DCountDownLatch DEvent DLock DMultiLock DRLock"),
    **_tags("lock", "objects.locks", "DRWLock Claim Grant Mode _RWGrant _RWHold"),
    **_tags("queue", "objects.queues", "DLifoQueue DPriorityQueue DQueue _Got _Item _Put"),
    **_tags("semaphore", "objects.semaphores", "DBoundedSemaphore DSemaphore Hold Holdings"),
    **_tags("wait", "runtime.waiting", "Parked SeveralQueues WaitQueue"),
    **_tags("wait", "runtime.context", "Alarm Held Primitive Waiter"),
    **_tags("wait", "runtime.guards", "GuardInputs GuardQueue _Place"),
    **_tags("wait", "runtime.timer", "Timer call_later"),
    **_tags("rate", "objects.rate_limiter", "DRateLimiter"),
    **_tags("watch", "objects.history", "Change History _Write"),
    **_tags("code", "api.typed", "Typed"),
    **_tags("call", "protocol.commands", "About Call Help ObjectInfo Parameter"),
    **_tags("call", "runtime.context", "CallContext now random"),
    **_tags("call", "protocol.owners", "Owner Scope"),
    **_tags("call", "pickling.values", "Placeholder _handle_of rebuild_error"),
    **_tags("call", "protocol.reports", "Holder Inspection Waiting"),
    **_tags("call", "store.sessions", "RevocableGrant"),
    **_tags("code", "runtime.methods", "Guard"),
    **_tags("code", "pickling.versions", "StateProperty _fill_dispatcher _new_cache _new_dispatcher"),
    **_tags("code", "pickling.values", "_class_of _sentinel"),
    **_tags("code", "pickling.enums", "member_of"),
    **_tags("group", "store.group_data", "_bound _removed _supplied"),
    **_tags(
        "memory", "pickling.shared_memory", "_array_view _broken_iterator _fill_array _fill_cell _iterator _memoryview"
    ),
    **_tags("memory", "pickling.shared_memory", "_owning_array _set_attributes _storage _typed_storage"),
}
_TAGS = {home: tag for tag, home in HOMES.items()}

#: The version of each tag's attributes, if it is not 1.
VERSIONS = {
    f"{family}/{name}": 2 for family in ("object", "shipped") for name in ("AtomicLong", "AtomicReference", "Map")
}

#: Present homes, by the module and name that pickles without tags have.
MOVED = {home: (f"{PACKAGE}.objects.subclasses", home[1]) for tag, home in HOMES.items() if tag.startswith("shipped/")}


def reduce_tagged(code: Any) -> Any:
    """Return how to pickle a class or function by its tag; None if it has none."""
    tag = _TAGS.get((code.__module__, code.__name__))
    return None if tag is None else (tagged, (tag, VERSIONS.get(tag, 1)))


def home_of(tag: str, version: int) -> tuple[str, str]:
    """Return module and name of a tag. Raises UnpicklingError if a later release wrote it."""
    if tag not in HOMES or version > VERSIONS.get(tag, 1):
        raise pickle.UnpicklingError(f"version {version} of {tag} is from a later release: update {PACKAGE} here")
    return HOMES[tag]


def tagged(tag: str, version: int) -> Any:
    """Return the class or function of a tag. Pickles name this function, so it never moves."""
    module, name = home_of(tag, version)
    return getattr(importlib.import_module(module), name)
