"""The tags by which pickles refer to this package's classes and functions, wherever these live.

Snapshots and logs outlive releases, so a tag is never changed, removed or used again:

- To **move or rename** something, change its home in ``HOMES``. If it existed in state format 6, whose pickles have no
  tags, also add its former home to ``MOVED``.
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
    **_tags("shipped", "shipped", f"{_BLOCKING} {_VALUES}"),
    **_tags("object", "objects.synchronization", _BLOCKING),
    **_tags("object", "objects.values", f"{_VALUES} Job _Group _Presence"),
    **_tags("lock", "threadingobject.locks", "DBarrier DCondition DCountDownLatch DEvent DLock DMultiLock DRLock"),
    **_tags("lock", "threadingobject.locks", "DRWLock Claim Grant Mode _RWGrant _RWHold"),
    **_tags("queue", "threadingobject.queues", "DLifoQueue DPriorityQueue DQueue _Got _Item _Put"),
    **_tags("semaphore", "threadingobject.semaphores", "DBoundedSemaphore DSemaphore Hold Holdings"),
    **_tags("wait", "rsm.wait_queue", "Alarm Condition GuardQueue Held Parked Primitive SeveralQueues WaitQueue"),
    **_tags("wait", "rsm.wait_queue", "Waiter _Place"),
    **_tags("wait", "rsm.timer", "Timer call_later"),
    **_tags("rate", "threadingobject.rate_limiter", "DRateLimiter"),
    **_tags("watch", "objects.history", "Change History _Write"),
    **_tags("code", "typed", "Typed"),
    **_tags("call", "rsm.command", "About Call Help ObjectInfo Parameter"),
    **_tags("call", "rsm.context", "CallContext Owner Scope now random"),
    **_tags("call", "rsm.codec", "Placeholder _handle_of rebuild_error"),
    **_tags("call", "rsm.inspection", "Holder Inspection Waiting"),
    **_tags("call", "rsm.sessions", "Grant"),
    **_tags("code", "rsm.methods", "Guard"),
    **_tags("code", "rsm.classes", "StateProperty _fill_dispatcher _new_cache _new_dispatcher"),
    **_tags("code", "rsm.codec", "_class_of _sentinel"),
    **_tags("code", "rsm.enums", "member_of"),
    **_tags("group", "rsm.group_data", "_bound _removed _supplied"),
    **_tags("memory", "rsm.sharing", "_array_view _broken_iterator _fill_array _fill_cell _iterator _memoryview"),
    **_tags("memory", "rsm.sharing", "_owning_array _set_attributes _storage _typed_storage"),
}
_TAGS = {home: tag for tag, home in HOMES.items()}

#: The version of each tag's attributes, if it is not 1.
VERSIONS = {
    f"{family}/{name}": 2 for family in ("object", "shipped") for name in ("AtomicLong", "AtomicReference", "Map")
}

#: Present homes, by the module and name that pickles without tags have.
MOVED = {(f"{PACKAGE}.rsm.snapshot", home[1]): home for tag, home in HOMES.items() if tag.startswith("memory/")}
MOVED |= {home: (f"{PACKAGE}.objects.subclasses", home[1]) for tag, home in HOMES.items() if tag.startswith("shipped/")}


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
