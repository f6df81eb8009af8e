"""Groups: objects that may share state, because one was passed to another. A group is stored as a whole.

Sessions and deadlines live outside the groups, and refer to things inside them: a session to its waiters, to the
primitives that it holds and to its grants; a deadline to its alarm or waiter. These are the **inbound references** of a
group, and the things that they refer to are its **targets**. A snapshot stores an inbound reference as the index of its
target in the group's data. While those data are not loaded, a ``Stub`` stands in for each target.

A group is **frozen** when its code must not run, for example since its data cannot be loaded. Its inbound references
then move into a ``Frozen`` record, so that neither a timeout nor the end of a session runs its code. A single object is
**suspended** when its calls are refused while the rest of its group goes on.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

import msgspec

from concoord_ray import coroutines
from concoord_ray.protocol.callers import Creator, Scope
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.clocks import Clocks
from concoord_ray.protocol.commands import Call, ObjectInfo, Outcome
from concoord_ray.protocol.reports import TimerFailure
from concoord_ray.runtime.context import Alarm, Effects, Primitive
from concoord_ray.runtime.guards import GuardQueue
from concoord_ray.runtime.safe_repr import identity
from concoord_ray.state_machine.tables.deadlines import Deadlines
from concoord_ray.state_machine.tables.sessions import Answer, RevocableGrant, Session
from concoord_ray.state_machine.tables.user_code import Code

#: A group is first searched for unreachable objects after this many of its objects were deleted or lost their last
#: handle.
FIRST_SEARCH = 32


class Stub(Primitive):
    """A placeholder for a waiter, alarm, grant or primitive of a group that is not loaded or no longer exists.

    ``index`` locates the real target in the group's pickled data. The stub's hooks do nothing.
    """

    detail = None

    def __init__(self, object_id: int, index: int) -> None:
        self.object_id = object_id
        self.index = index
        self.deadline_ns: int | None = None

    @property
    def primitive(self) -> Stub:
        """The stub itself, so that it can also stand in for a waiter, an alarm or a grant."""
        return self


def object_id_of(target: Any) -> int:
    """Return the id of the object that a waiter, alarm, grant or primitive belongs to. The object may be deleted."""
    object_id: int = (target.primitive if isinstance(target, (Alarm, RevocableGrant)) else target).object_id
    return object_id


class Suspension(msgspec.Struct, frozen=True, array_like=True):
    """The state of a suspended object: the answer that its calls get."""

    outcome: Outcome
    payload: bytes
    #: Whether calls that give back a grant still run. False if such a call was itself at fault.
    runs_releases: bool


class KeptRelease(msgspec.Struct, frozen=True, array_like=True):
    """A call that gives back a grant, and came while its group was frozen. It runs when the group thaws."""

    slot: int
    session: int
    seq: int
    call: Call
    #: Whether the release is also among the kept calls of an ``Incident``. If so, the replay executes it, and it runs
    #: at the thaw only if the kept calls were discarded.
    is_in_incident: bool = False


class Frozen(msgspec.Struct):
    """The state of a group whose code must not run, for example because it is quarantined.

    ``outcome`` and ``payload`` are the answer that every call gets. The references from sessions and deadlines into the
    group are moved here until the group thaws.
    """

    outcome: Outcome
    payload: bytes
    #: Waiters whose calls have been given the group's ``answer``, but which are still in their queues.
    waiters: list[Any] = []
    #: The group's alarms, in the order in which they come due.
    alarms: list[Any] = []
    #: (scope, primitive) for each primitive of the group that a scope holds.
    holdings: list[tuple[Scope, Any]] = []
    #: (session, seq, grant) of calls that were answered before the group was frozen.
    grants: list[tuple[int, int, Any]] = []
    #: Grants of the calls in ``waiters``, and of cancelled calls, which must be given back.
    void_grants: list[Any] = []
    #: For a group that was copied from an earlier state: maps each object id in its pickled data to the present id. If
    #: this is not empty, all scopes in ``holdings`` count as ended.
    new_ids: dict[int, int] = {}
    releases: list[KeptRelease] = []
    #: For a group that was copied from another ensemble: how far this ensemble's clocks are ahead of those in its data.
    shift: Clocks | None = None

    @property
    def answer(self) -> Answer:
        """The answer to every call."""
        return Answer(self.outcome, self.payload)

    def replaced(self, replace: Callable[[Any], Any]) -> Frozen:
        """Return a copy in which ``replace`` has been applied to each waiter, alarm, primitive and grant."""
        return Frozen(
            self.outcome,
            self.payload,
            [replace(target) for target in self.waiters],
            [replace(target) for target in self.alarms],
            [(scope, replace(target)) for scope, target in self.holdings],
            [(session, seq, replace(target)) for session, seq, target in self.grants],
            [replace(target) for target in self.void_grants],
            self.new_ids,
            self.releases,
            self.shift,
        )


class Deleted(NamedTuple):
    """A deleted object. Other objects of its group may still refer to its instance or to its primitives."""

    info: ObjectInfo
    #: Returns the instance, or None if nothing refers to it.
    instance: Callable[[], Any]

    @classmethod
    def of(cls, info: ObjectInfo, instance: Any = None) -> Deleted:
        """Return the record of a deleted object. It refers to the instance weakly, if the class allows that."""
        return cls(info, weakref.ref(instance) if type(instance).__weakrefoffset__ else lambda: instance)


@dataclass(slots=True, eq=False)
class Group:
    """Objects that may share state, so that a command on one may change any of them. A group never splits."""

    objects: dict[int, Record] = field(default_factory=dict)
    deleted: dict[int, Deleted] = field(default_factory=dict)
    #: The code of the objects, and of the values that they were given, in order of arrival.
    codes: tuple[Code, ...] = ()
    #: The installed packages whose classes the group uses.
    installed: tuple[str, ...] = ()
    #: The group's pickled data; None once they are loaded. Empty if the data are missing.
    data: ChunkedBytes | None = None
    #: The reason why ``data`` are incomplete, because something could not be pickled. Empty if they are complete. Only
    #: an upgrade loads incomplete data.
    gap: str = ""
    frozen: Frozen | None = None
    #: Counts down to the next search for objects that nothing refers to.
    until_search: int = FIRST_SEARCH
    #: The ids of the objects that the last search found unreachable.
    unreached: tuple[int, ...] = ()
    #: False if no session or deadline refers into the group, so that a copy of it need not search them all.
    has_targets: bool = True

    @property
    def has_user_code(self) -> bool:
        """Whether the group has any class that is not shipped, be it that of an object or of a stored value."""
        return len(self.codes) > 1 or not self.codes[0].is_shipped or bool(self.installed)

    def has(self, target: Any) -> bool:
        """Return whether a waiter, alarm, grant or primitive belongs to this group."""
        object_id = object_id_of(target)
        return object_id in self.objects or object_id in self.deleted

    def add_installed(self, packages: Iterable[str]) -> None:
        """Record that the group uses classes of installed packages."""
        self.installed = tuple(dict.fromkeys((*self.installed, *packages)))

    def install(
        self,
        instances: dict[int, Any],
        guards: dict[int, GuardQueue],
        targets: list[Any],
        caches: dict[int, Any],
        tasks: dict[int, coroutines.Tasks],
    ) -> None:
        """Put unpickled data into the group's records. In a frozen group, also replace each ``Stub`` by its target."""
        for object_id, record in self.objects.items():
            record.instance, record.caches = instances[object_id], caches.get(object_id)
            record.tasks = tasks.get(object_id)
            record.guards = guards.get(object_id, record.guards)
            record.guards.object_id = object_id
            methods, about = record.code.interface_of(record.info.methods, record.info.about)
            record.info = msgspec.structs.replace(record.info, methods=methods, about=about)
        for object_id, each in self.deleted.items():
            self.deleted[object_id] = Deleted.of(each.info, instances.get(object_id))
        if self.frozen is not None and self.data is not None:
            self.frozen = self.frozen.replaced(lambda stub: targets[stub.index])
        self.data = None
        self.gap = ""


@dataclass(slots=True, eq=False)
class Record:
    """One replicated object. ``instance`` is None while its group's data are not loaded."""

    info: ObjectInfo
    code: Code
    group: Group
    instance: Any = None
    guards: GuardQueue = field(default_factory=GuardQueue)
    #: (version id, "module:Class") of the classes that the object had before, or that upgrades have sent for it.
    past_classes: tuple[tuple[bytes, str], ...] = ()
    timer_failure: TimerFailure | None = None
    suspension: Suspension | None = None
    #: The values that the object's calls have put into caches of ``functools``, by ``CommandCache.version``; and
    #: by (version, "clears"), the ``CommandCache.clears`` for which they hold.
    caches: dict[Any, Any] | None = None
    #: None until the object uses the event loop.
    tasks: coroutines.Tasks | None = None
    #: The wall time of its creation, and who has created it. They are only reported.
    created_ns: int = 0
    creator: Creator | None = None
    #: The session that has called it last, which gets the output of its timers. Replicas may differ in this.
    last_caller: int = 0

    def __post_init__(self) -> None:
        self.guards.object_id = self.info.object_id


class InboundReferences(NamedTuple):
    """The parts of the state machine that refer into groups: its sessions, deadlines and grants.

    The waiters, alarms, primitives and grants that they refer to are called *targets*.
    """

    sessions: dict[int, Session]
    timers: Deadlines
    #: Grants of calls that have no answer yet.
    grants: dict[tuple[int, int], list[RevocableGrant]]

    def all(self) -> Iterator[Any]:
        """Yield every waiter, alarm, primitive and grant that is referred to. Some may be yielded more than once."""
        for session in self.sessions.values():
            yield from session.parked.values()
            for held in session.holdings.values():
                yield from held
            for answer in session.answers.values():
                yield from answer.grants
        for grants in self.grants.values():
            yield from grants
        yield from self.timers.live()

    def of(self, group: Group) -> list[Any]:
        """Return the waiters, alarms, primitives and grants of a group that are referred to, without duplicates."""
        found: list[Any] = []
        if group.frozen is None:
            found += filter(group.has, self.all())
        else:
            group.frozen.replaced(found.append)
        return list({identity(target): target for target in found}.values())

    def replace(self, replace: Callable[[Any], Any]) -> None:
        """Make each inbound reference refer to ``replace(target)`` instead of its target."""
        for session in self.sessions.values():
            session.parked = {seq: replace(waiter) for seq, waiter in session.parked.items()}
            session.holdings = {scope: dict.fromkeys(map(replace, held)) for scope, held in session.holdings.items()}
            for seq, answer in session.answers.items():
                if answer.grants:
                    session.answers[seq] = answer._replace(grants=tuple(map(replace, answer.grants)))
        for grants in self.grants.values():
            grants[:] = map(replace, grants)
        self.timers.reset(map(replace, self.timers.live()))

    def set_aside(self, belongs: Callable[[Any], bool], frozen: Frozen) -> None:
        """Move the references to a group's alarms, held primitives and grants into ``frozen``.

        ``belongs`` selects the group's targets. The group's parked calls must have been answered already.
        """
        frozen.alarms += self.timers.remove(belongs)
        for session in self.sessions.values():
            for scope, held in list(session.holdings.items()):
                for primitive in list(filter(belongs, held)):
                    frozen.holdings.append((scope, primitive))
                    del held[primitive]
                if not held:
                    del session.holdings[scope]
            for seq, answer in session.answers.items():
                if answer.grants and belongs(answer.grants[0]):  # A call reaches only one group.
                    frozen.grants += ((session.id, seq, grant) for grant in answer.grants)
                    session.answers[seq] = answer._replace(grants=())

    def put_back(self, frozen: Frozen) -> list[tuple[Scope, Primitive]]:
        """Undo ``set_aside``. Return (scope, primitive) for each holder that has ended in the meantime."""
        for alarm in frozen.alarms:
            self.timers.set(alarm)
        for session_id, seq, grant in frozen.grants:
            answers = self.sessions[session_id].answers if session_id in self.sessions else {}
            if seq in answers:
                answers[seq] = answers[seq]._replace(grants=(*answers[seq].grants, grant))
        ended = []
        for scope, primitive in frozen.holdings:
            session = self.sessions.get(scope.session)
            if session is None or scope.task in session.ended_tasks or frozen.new_ids:
                ended.append((scope, primitive))
            else:
                session.holdings.setdefault(scope, {})[primitive] = None
        return ended


class TableEffects(Effects, Protocol):
    """The interface through which ``ObjectTable`` uses the state machine."""

    @property
    def inbound(self) -> InboundReferences:
        """The references from sessions and deadlines into groups."""

    def note_given(self, object_ids: Iterable[int], method: str) -> None:
        """Record that a user's method gets these objects as arguments, and so may change them."""
