"""Find the holders and waiters of all objects, for ``concoord.ps`` and ``concoord.inspect``.

This takes the leader about a millisecond when ten thousand calls wait. It counts all of them, but lists at most
``MOST_ROWS`` holders and waiters.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable
from itertools import islice
from reprlib import Repr
from typing import Any

from concoord_ray.protocol.commands import ObjectInfo
from concoord_ray.protocol.reports import ObjectUse
from concoord_ray.runtime.context import Held, Primitive, Waiter
from concoord_ray.runtime.inspection import holder_report, waiter_report
from concoord_ray.runtime.introspection import ADDRESS, text_of
from concoord_ray.runtime.limits import is_out_of_memory
from concoord_ray.store.sessions import Session

#: The maximum number of holders and waiters that one answer lists.
MOST_ROWS = 2_000
#: Characters shown of an object's repr.
_SHOWN = 2_000
#: Characters shown of each attribute, if the object has no repr of its own.
_BRIEF = 100


def uses(
    sessions: Iterable[Session], find: Callable[[int], ObjectInfo | None], limit: int, only: int | None = None
) -> tuple[int, tuple[ObjectUse, ...]]:
    """Count the objects in which these sessions hold a grant or wait, and report on up to ``limit`` of the objects.

    The objects with the most waiting calls come first. Each report lists at most ``limit`` holders and ``limit``
    waiters. If ``only`` is the id of a session, the reports list only the holders and waiters of that session. ``find``
    returns an object by its id.
    """
    by_object: dict[int, list[Primitive]] = {}
    for primitive in _in_use(sessions):
        by_object.setdefault(primitive.object_id, []).append(primitive)
    waits = {
        object_id: sum(len(queue) for primitive in primitives for queue in primitive._wait_queues())
        for object_id, primitives in by_object.items()
    }
    # Leave out objects without holders or waiters. Such an object can be in ``waits`` because a call that began in it
    # now waits in the queues of other primitives: for several locks, or for the lock of its condition.
    busy = [each for each, count in waits.items() if count or any(one._held()[0] for one in by_object[each])]
    room = MOST_ROWS
    first = []
    for object_id in heapq.nlargest(min(limit, MOST_ROWS), busy, key=waits.__getitem__):
        found = _use_of(object_id, find(object_id), by_object[object_id], min(limit, room // 2), only)
        room -= len(found.holders) + len(found.waiting)
        first.append(found)
    return len(busy), tuple(first)


def use(sessions: Iterable[Session], info: ObjectInfo, limit: int) -> ObjectUse:
    """Return the holders and waiters of one object, ``limit`` of each at most."""
    primitives = [primitive for primitive in _in_use(sessions) if primitive.object_id == info.object_id]
    return _use_of(info.object_id, info, primitives, limit)


def shown(instance: Any) -> str:
    """Return an object's repr, shortened. If its class defines no repr, show the class name and the attributes."""
    try:
        text = repr(instance)
    except BaseException as error:  # User code: the rest of the report is still given.
        if is_out_of_memory(error):
            raise
        return f"<__repr__ raised {type(error).__name__}: {text_of(error)}>"
    if text == object.__repr__(instance):
        brief = Repr()
        brief.maxstring = brief.maxother = _BRIEF
        attributes = (f"{name}={brief.repr(value)}" for name, value in getattr(instance, "__dict__", {}).items())
        text = f"{type(instance).__name__}({', '.join(attributes)})"
    text = ADDRESS.sub("", text)  # Addresses differ between replicas.
    return text if len(text) <= _SHOWN else f"{text[:_SHOWN]}... ({len(text)} characters)"


def _use_of(
    object_id: int, info: ObjectInfo | None, primitives: Iterable[Primitive], limit: int, only: int | None = None
) -> ObjectUse:
    """Count the holders and waiters of one object's primitives, and list the first ``limit`` of each.

    If ``only`` is the id of a session, other sessions are left out.
    """
    n_holders = n_waiting = 0
    holders: list[Held] = []
    waiters: list[Waiter] = []
    for primitive in primitives:
        count, held = primitive._held()
        if only is not None:
            held = [each for each in held if each.owner.session == only]
            count = len(held)
        n_holders += count
        holders += islice(held, limit)
        for queue in primitive._wait_queues():
            waiting = queue if only is None else [waiter for waiter in queue if waiter.session == only]
            n_waiting += len(waiting)
            waiters += islice(waiting, limit)
    holders.sort(key=lambda each: each.since_ns)
    name, class_name = (None, "") if info is None else (info.name, info.class_name)
    first = tuple(map(holder_report, holders[:limit])), tuple(map(waiter_report, waiters[:limit]))
    return ObjectUse(object_id, name, class_name, n_holders, n_waiting, *first)


def _in_use(sessions: Iterable[Session]) -> dict[Primitive, None]:
    """Return all primitives that these sessions hold or wait for, in deterministic order."""
    found: dict[Primitive, None] = {}
    for session in sessions:
        for held in session.holdings.values():
            found.update(held)
        if session.parked:
            found.update(dict.fromkeys(waiter.primitive for waiter in session.parked.values()))
    return found
