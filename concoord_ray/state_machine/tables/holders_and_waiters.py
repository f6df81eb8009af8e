"""Find the holders and waiters of all objects, for ``concoord.ps`` and ``concoord.inspect``.

This takes the leader about a millisecond when ten thousand calls wait. It counts all of them, but lists at most
``MOST_ROWS`` holders and waiters. The wait graph takes up to five times as long, if holders are waiting too. Each
object in use costs far more than a waiting call, so one read covers at most ``_MOST_OBJECTS`` of them.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Container, Iterable
from itertools import islice

from concoord_ray.protocol.commands import ObjectInfo
from concoord_ray.protocol.family_keys import shortened
from concoord_ray.protocol.reports import Contended, ObjectUse, WaitGraph
from concoord_ray.runtime.context import Contention, Held, Primitive, Waiter
from concoord_ray.runtime.inspection import holder_report, waiter_report
from concoord_ray.state_machine.tables.sessions import Session

#: The maximum number of holders and waiters that one answer lists.
MOST_ROWS = 2_000
_MOST_OBJECTS = 2_000


def page_in_use(sessions: Iterable[Session], after: int) -> tuple[list[Primitive], int]:
    """Return what these sessions use of the next objects above the id ``after``, and the next ``after``, or else 0."""
    primitives = [each for each in in_use(sessions) if each.object_id > after]
    if len(primitives) <= _MOST_OBJECTS:
        return primitives, 0
    last = sorted([each.object_id for each in primitives])[_MOST_OBJECTS - 1]
    return [each for each in primitives if each.object_id <= last], last


def uses(
    used: Iterable[Primitive], find: Callable[[int], ObjectInfo | None], limit: int, only: int | None = None
) -> tuple[int, tuple[ObjectUse, ...]]:
    """Count the objects in whose ``used`` primitives somebody holds or waits, and report on up to ``limit`` of them.

    The objects with the most waiting calls come first. Each report lists at most ``limit`` holders and ``limit``
    waiters. If ``only`` is the id of a session, the reports list only the holders and waiters of that session. ``find``
    returns an object by its id.
    """
    by_object: dict[int, list[Primitive]] = {}
    for primitive in used:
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
    primitives = [primitive for primitive in in_use(sessions) if primitive.object_id == info.object_id]
    return _use_of(info.object_id, info, primitives, limit)


def wait_graph(sessions: Iterable[Session], find: Callable[[int], ObjectInfo | None]) -> WaitGraph:
    """Return the holds and waits of the callers that both wait and are waited for. Only those can be in a deadlock."""
    waiting = {session.id: session for session in sessions if session.parked}
    found_in = filter(None, (primitive._contention() for primitive in in_use(waiting.values())))
    contentions = list(islice(found_in, _MOST_OBJECTS))
    holders = {_key(held) for each in contentions for held in each.granter._held()[1]}
    holding_sessions = waiting.keys() & {session for session, _ in holders}
    suspects = holders.intersection(_key(each) for one in holding_sessions for each in waiting[one].parked.values())
    room = MOST_ROWS
    is_complete = next(found_in, None) is None
    found = []
    for contention in contentions if suspects else ():
        held, needs = _among(contention, suspects)
        if needs and len(held) + len(needs) > room:
            is_complete = False
        elif needs:
            room -= len(held) + len(needs)
            object_id = contention.granter.object_id
            reports = tuple(map(holder_report, held)), tuple((waiter_report(each), amount) for each, amount in needs)
            doubts = contention.has_ttl, contention.may_be_signal
            found.append(Contended(object_id, *names_of(find(object_id)), *reports, *doubts))
    return WaitGraph(tuple(found), is_complete)


def _among(contention: Contention, owners: Container[tuple[int, str]]) -> tuple[list[Held], list[tuple[Waiter, int]]]:
    """Return the grants of these callers, and their calls that would still wait if all other holders had released.

    Of several calls of one caller, this keeps the one that blocks it, or else the first.
    """
    held = []
    of_others = 0
    for each in contention.granter._held()[1]:
        if _key(each) in owners:
            held.append(each)
        else:
            of_others += each.depth
    total = sum(each.depth for each in held)
    needs: dict[tuple[int, str], tuple[Waiter, int]] = {}
    for waiter, amount in contention.needs if held else ():
        owner = _key(waiter)
        site = waiter.owner.site
        is_blocked = site is not None and site.is_blocked
        # A call that needs more than is held waits for new permits, and not for a holder.
        if owner in owners and 0 < amount - of_others <= total and (is_blocked or owner not in needs):
            needs[owner] = waiter, amount - of_others
    return held, list(needs.values())


def _key(who: Held | Waiter) -> tuple[int, str]:
    """Return what identifies a caller. A tuple is hashed several times faster than an ``Owner``."""
    return who.owner.session, who.owner.name


def names_of(info: ObjectInfo | None) -> tuple[str | None, str]:
    """Return an object's name and that of its class; ``info`` is None if the object is deleted."""
    return (None, "") if info is None else (shortened(info.name), info.class_name)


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
    first = tuple(map(holder_report, holders[:limit])), tuple(map(waiter_report, waiters[:limit]))
    return ObjectUse(object_id, *names_of(info), n_holders, n_waiting, *first)


def in_use(sessions: Iterable[Session]) -> dict[Primitive, None]:
    """Return all primitives that these sessions hold or wait for, in deterministic order."""
    found: dict[Primitive, None] = {}
    for session in sessions:
        for held in session.holdings.values():
            found.update(held)
        if session.parked:
            found.update(dict.fromkeys(waiter.primitive for waiter in session.parked.values()))
    return found
