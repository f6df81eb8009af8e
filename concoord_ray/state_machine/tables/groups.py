"""Groups: objects that may share state, because one was passed to another. A group is stored as a whole.

Sessions and deadlines refer to waiters, alarms, primitives and grants inside a group. These are the group's *targets*
(``inbound_references``).

A group is **frozen** when its code must not run, for example since its data cannot be loaded. Its inbound references
then move into a ``Frozen`` record, so that neither a timeout nor the end of a session runs its code. A single object is
**suspended** when its calls are refused while the rest of its group goes on.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import msgspec

from concoord_ray import coroutines
from concoord_ray.pickling.code_versions import version_of
from concoord_ray.protocol.callers import Creator, Scope
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.clocks import Clocks
from concoord_ray.protocol.commands import Call, ObjectInfo, Outcome
from concoord_ray.protocol.reports import TimerFailure
from concoord_ray.runtime.context import Alarm, Primitive
from concoord_ray.state_machine.tables.answers import Answer, RevocableGrant
from concoord_ray.state_machine.tables.user_code import Code, Library

#: The id of an object, and the index of a target in the data of that object's group.
TargetKey = tuple[int, int]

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
        return msgspec.structs.replace(
            self,
            waiters=[replace(target) for target in self.waiters],
            alarms=[replace(target) for target in self.alarms],
            holdings=[(scope, replace(target)) for scope, target in self.holdings],
            grants=[(session, seq, replace(target)) for session, seq, target in self.grants],
            void_grants=[replace(target) for target in self.void_grants],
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
    #: False if the group has one shipped class and no other, not even that of a stored value. Every call asks.
    has_user_code: bool = field(init=False)

    def __post_init__(self) -> None:
        self._note_classes()

    def _note_classes(self) -> None:
        self.has_user_code = len(self.codes) != 1 or not self.codes[0].is_shipped or bool(self.installed)

    @property
    def first_id(self) -> int:
        """The id of the object that stands for the group, as when pickling it crashes the executor."""
        return next(iter(self.objects))

    @property
    def is_running(self) -> bool:
        """Whether the group is loaded, and not frozen."""
        return self.frozen is None and self.data is None

    def has(self, target: Any) -> bool:
        """Return whether a waiter, alarm, grant or primitive belongs to this group."""
        object_id = object_id_of(target)
        return object_id in self.objects or object_id in self.deleted

    def stored_classes(self) -> list[str]:
        """Return "module:Class" of the classes that the group was given in arguments."""
        of_objects = {record.code for record in self.objects.values()}
        full_names: list[str] = []
        for code in self.codes:
            if code not in of_objects:
                full_names += code.names or [code.stored.full_name]
        return full_names

    def set_codes(self, codes: Iterable[Code], library: Library) -> None:
        """Replace the group's codes. The new ones are retained first, so that the library keeps those that stay."""
        before = self.codes
        self.codes = tuple(map(library.retain, dict.fromkeys(codes)))
        self._note_classes()
        for code in before:
            library.release(code)

    def add_code(self, code: Code, library: Library) -> Code:
        """Record that the group uses a ``Code``. Return the library's own ``Code`` with that id."""
        if all(known.id != code.id for known in self.codes):
            self.codes += (library.retain(code),)
            self.add_installed(code.stored.installed)
        return library.codes[code.id]

    def add_classes(self, received: Iterable[type], packages: Iterable[str], library: Library) -> None:
        """Record the classes and installed packages of values that the group was given, and may have stored."""
        for cls in received:
            if all(version_of(cls).id not in code.classes for code in self.codes):
                self.add_code(library.code_of(cls), library)
        self.add_installed(packages)

    def add_installed(self, packages: Iterable[str]) -> None:
        """Record that the group uses classes of installed packages."""
        self.installed = tuple(dict.fromkeys((*self.installed, *packages)))
        self._note_classes()

    def install(
        self,
        instances: dict[int, Any],
        targets: list[Any],
        caches: dict[int, Any],
        tasks: dict[int, coroutines.Tasks],
    ) -> None:
        """Put unpickled data into the group's records. In a frozen group, also replace each ``Stub`` by its target."""
        for object_id, record in self.objects.items():
            record.instance = instances[object_id]
            record.caches = caches.get(object_id)
            record.tasks = tasks.get(object_id)
            # The class is loaded now, and a shipped one may have more methods than in the release that stored it.
            methods, about = record.code.interface_of(record.info.methods, record.info.about)
            record.info = msgspec.structs.replace(record.info, methods=methods, about=about)
        for object_id, deleted in self.deleted.items():
            self.deleted[object_id] = Deleted.of(deleted.info, instances.get(object_id))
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

    @property
    def is_usable(self) -> bool:
        """Whether the object is loaded, and neither frozen nor suspended."""
        return self.suspension is None and self.group.is_running

    def may_be_of_class(self, origin: str) -> bool:
        """Return whether the class ``origin``, as "module.Class", may be a version of a class that the object has had.

        An empty ``origin`` matches any class. The module ``__main__`` matches any module, because other processes
        import a script under the name of its file.
        """
        if not origin:
            return True
        past_names = [full_name for _, full_name in self.past_classes if full_name]
        for full_name in (self.code.stored.full_name, *past_names):
            module, _, qualname = full_name.partition(":")
            if origin.endswith(f".{qualname}"):
                asked_module = origin.removesuffix(f".{qualname}")
                if module == asked_module or "__main__" in (module, asked_module):
                    return True
        return False
