"""Reports on who holds what, and who waits for what and for how long, to find out why a job is stuck.

``inspect`` reports on one primitive, ``uses`` on all objects of the ensemble. The latter takes the leader about a
millisecond when ten thousand calls wait: it counts all of them, but lists at most ``MOST_ROWS`` holders and waiters.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import chain, islice
from reprlib import Repr
from typing import Any

import msgspec

from concoord_ray.rsm.codec import said
from concoord_ray.rsm.command import ObjectInfo
from concoord_ray.rsm.context import current, is_out_of_memory
from concoord_ray.rsm.pickling import ADDRESS
from concoord_ray.rsm.sessions import Session
from concoord_ray.rsm.wait_queue import Held, Primitive, Waiter

#: Most holders and waiters in one answer.
MOST_ROWS = 2_000
#: Limits of an object's measured snapshot size (bytes) and of its shown repr (characters).
MOST_BYTES = 1 << 20
_SHOWN = 2_000
#: Characters shown of each attribute, if the object has no repr of its own.
_BRIEF = 100


@dataclass(frozen=True, slots=True)
class Holder:
    """One holder: ``process`` is its program, pid and host, ``owner`` its thread or task there."""

    process: str
    session: int
    owner: str
    #: Seconds since it became the holder.
    for_s: float
    #: The fencing token of its grant, if there is one.
    token: int | None = None
    #: Levels of an RLock, or permits of a semaphore.
    depth: int = 1
    #: The name that it gave when it acquired, None if none.
    name: str | None = None


@dataclass(frozen=True, slots=True)
class Waiting:
    """One waiting call, and for how many seconds it has waited."""

    process: str
    session: int
    owner: str
    for_s: float
    #: The name that it gave when it began to wait, None if none.
    name: str | None = None
    #: The method called.
    method: str = ""


@dataclass(frozen=True, slots=True)
class Inspection:
    """One primitive at one moment. ``waiting`` is in the order in which calls will be served."""

    #: The primitive's repr.
    primitive: str
    holders: tuple[Holder, ...] = ()
    waiting: tuple[Waiting, ...] = ()
    #: Calls that wait for the loss of the present grant.
    awaiting_loss: tuple[Waiting, ...] = ()


@dataclass(frozen=True, slots=True)
class ObjectUse:
    """Holders of one object and calls that wait in it: how many there are, and the first of them."""

    object_id: int
    #: None if the object is nameless.
    name: str | None
    #: Empty if the object is deleted, but what it contained is still held or used.
    class_name: str
    n_holders: int = 0
    n_waiting: int = 0
    #: The longest first.
    holders: tuple[Holder, ...] = ()
    #: In the order in which they will be served.
    waiting: tuple[Waiting, ...] = ()


@dataclass(frozen=True, slots=True)
class Uses:
    """Holders and waiters in an ensemble at one moment."""

    #: Counts of objects, sessions (client processes), and waiting calls.
    n_objects: int
    n_sessions: int
    n_waiting: int
    #: Number of objects held or waited for.
    n_used: int
    #: The first of those objects, most waiting calls first.
    used: tuple[ObjectUse, ...]


@dataclass(frozen=True, slots=True)
class SessionUses:
    """The objects that one session holds or waits for."""

    session: int
    #: The process's program, pid and host.
    process: str
    n_waiting: int
    n_used: int
    used: tuple[ObjectUse, ...]


@dataclass(frozen=True, slots=True)
class ObjectReport:
    """One object at one moment."""

    info: ObjectInfo
    #: "module.Class" of the object.
    origin: str
    #: The shortened ``repr``; its attributes if it has no repr of its own.
    text: str
    #: Size in a snapshot, None if that is more than ``MOST_BYTES``, or if there is a fault.
    size_bytes: int | None
    use: ObjectUse
    #: Reason why it cannot be in a snapshot, as far as can be seen here; else empty.
    fault: str = ""

    @property
    def version(self) -> int:
        """1 at first, and one more with each upgrade."""
        return self.info.version


#: Reports are sent as MessagePack: pickling them takes ten times as long.
decode_uses = msgspec.msgpack.Decoder(Uses).decode
decode_session_uses = msgspec.msgpack.Decoder(SessionUses).decode
decode_report = msgspec.msgpack.Decoder(ObjectReport).decode


def inspect(primitive: Primitive, awaiting_loss: Iterable[Waiter] = ()) -> Inspection:
    """Return the present state of one primitive."""
    holders = tuple(map(_holder, primitive.held()[1]))
    waiting = tuple(map(_waiting, chain.from_iterable(primitive.queues())))
    return Inspection(repr(primitive), holders, waiting, tuple(map(_waiting, awaiting_loss)))


def uses(
    sessions: Iterable[Session], find: Callable[[int], ObjectInfo | None], limit: int, only: int | None = None
) -> tuple[int, tuple[ObjectUse, ...]]:
    """Count the objects in which these sessions hold or wait for something, and return the first ``limit`` of them.

    Most waiting calls come first. Each lists ``limit`` holders and waiters at most; with ``only``, just those of that
    session. ``find`` returns an object by its id.
    """
    by_object: dict[int, list[Primitive]] = {}
    for primitive in _in_use(sessions):
        by_object.setdefault(primitive.object_id, []).append(primitive)
    waits = {
        object_id: sum(len(queue) for primitive in primitives for queue in primitive.queues())
        for object_id, primitives in by_object.items()
    }
    # Leave out unused objects. A call that waits for several locks, or its condition's lock, is in other primitives'
    # queues.
    busy = [each for each, count in waits.items() if count or any(primitive.held()[0] for primitive in by_object[each])]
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
    """Return an object's shortened repr; its class and attributes if it has no repr of its own."""
    try:
        text = repr(instance)
    except BaseException as error:  # User code: the rest of the report is still given.
        if is_out_of_memory(error):
            raise
        return f"<__repr__ raised {type(error).__name__}: {said(error)}>"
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
    """Return the first holders and waiters of these primitives of one object; with ``only``, of that session."""
    n_holders = n_waiting = 0
    holders: list[Held] = []
    waiters: list[Waiter] = []
    for primitive in primitives:
        count, held = primitive.held()
        if only is not None:
            held = [each for each in held if each.owner.session == only]
            count = len(held)
        n_holders += count
        holders += islice(held, limit)
        for queue in primitive.queues():
            waiting = queue if only is None else [waiter for waiter in queue if waiter.session == only]
            n_waiting += len(waiting)
            waiters += islice(waiting, limit)
    holders.sort(key=lambda each: each.since_ns)
    name, class_name = (None, "") if info is None else (info.name, info.class_name)
    first = tuple(map(_holder, holders[:limit])), tuple(map(_waiting, waiters[:limit]))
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


def _holder(held: Held) -> Holder:
    owner, effects = held.owner, current().effects
    for_s = (effects.time_ns - held.since_ns) / 1e9
    return Holder(
        effects.describe(owner.session), owner.session, owner.name, for_s, held.token, held.depth, owner.label
    )


def _waiting(waiter: Waiter) -> Waiting:
    owner, effects = waiter.owner, current().effects
    for_s = (effects.time_ns - waiter.parked_at_ns) / 1e9
    process = effects.describe(waiter.session)
    return Waiting(process, waiter.session, owner.name, for_s, owner.label, waiter.method)
