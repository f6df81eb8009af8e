"""The reports of ``concoord.ps`` and ``inspect``: who holds what, who waits for what, and for how long."""

from __future__ import annotations

from dataclasses import dataclass, field

import msgspec

from concoord_ray.protocol.commands import ObjectInfo
from concoord_ray.protocol.monitoring import RecentCall, SuspendedCalls
from concoord_ray.protocol.tags import stored

#: An object's size in a snapshot is measured only up to this.
MAX_MEASURED_BYTES = 1 << 20


@stored("Holder")
@dataclass(frozen=True, slots=True)
class Holder:
    """A caller that holds a lock or a permit, as reported by ``inspect`` and ``ps``.

    ``task``, ``actor``, ``file`` and ``function`` are empty if they do not apply, or if the acquiring method is not
    marked as blocking.

    Examples:
        ```python
        lock = concoord.Lock.remote()
        with lock.holding(name="nightly build") as token:
            holder = lock.inspect().holders[0]
            print(holder.name, holder.token == token)  # nightly build True
        ```
    """

    #: The holder's program, pid and host. For a replicated object, its class and name.
    process: str
    #: The number of the holder's session, for ``kill_session``. It is 0 for a detached grant.
    session: int
    #: The holder's thread or asyncio task.
    owner: str
    #: How long it has held the grant, in seconds.
    for_s: float
    #: The fencing token of its grant, if there is one.
    token: int | None = None
    #: How many times the holder has acquired an RLock, or how many permits of a semaphore it holds.
    depth: int = 1
    #: The ``name`` that it passed when it acquired the grant, or None.
    name: str | None = None
    #: The name of its Ray task, which defaults to the name of the task's function.
    task: str = ""
    #: The name of its Ray actor, or the actor's class if it has no name.
    actor: str = ""
    #: The source file of the acquiring call.
    file: str = ""
    #: The line number of the acquiring call.
    line: int = 0
    #: The function that made the acquiring call.
    function: str = ""
    #: Whether the grant was acquired by entering a ``with`` block.
    in_block: bool = False


@stored("Waiting")
@dataclass(frozen=True, slots=True)
class Waiting:
    """A call that is waiting in an object, as reported by ``inspect`` and ``ps``.

    Examples:
        ```python
        permits = concoord.Semaphore.remote(0)
        attempt = permits.acquire.remote(name="importer")
        print(permits.inspect().waiting[0].name)  # importer
        ```
    """

    #: The caller's program, pid and host. For a replicated object, its class and name.
    process: str
    #: The number of the caller's session, for ``kill_session``.
    session: int
    #: The caller's thread or asyncio task.
    owner: str
    #: How long the call has waited, in seconds.
    for_s: float
    #: The ``name`` that the caller passed, or None. For an async method, the line of its ``await``.
    name: str | None = None
    #: The method called.
    method: str = ""
    #: The name of the caller's Ray task, if any.
    task: str = ""
    #: The name or class of the caller's Ray actor, if any.
    actor: str = ""
    #: The source file of the call.
    file: str = ""
    #: The line number of the call.
    line: int = 0
    #: The function that made the call.
    function: str = ""
    #: Whether the caller is blocked until the call ends. False if it only started the call, as with ``.remote()``.
    is_blocked: bool = False
    #: Whether the call has a timeout, as an argument of the method or in ``options``.
    has_timeout: bool = False


@stored("Inspection")
@dataclass(frozen=True, slots=True)
class Inspection:
    """The holders and waiting calls of a lock or another primitive, as returned by its ``inspect()`` method.

    Examples:
        ```python
        lock = concoord.Lock.remote()
        with lock:
            inspection = lock.inspect()
            print(len(inspection.holders), len(inspection.waiting))  # 1 0
        ```
    """

    #: The primitive's repr.
    primitive: str
    #: The callers that hold a grant.
    holders: tuple[Holder, ...] = ()
    #: The waiting calls, in the order in which they will be served.
    waiting: tuple[Waiting, ...] = ()
    #: The calls of ``lost``, which wait for a grant to end.
    awaiting_loss: tuple[Waiting, ...] = ()


@dataclass(frozen=True, slots=True)
class ObjectUse:
    """The holders of one object, and the calls that wait in it.

    Examples:
        ```python
        with concoord.Lock.options(name="books").remote():
            use = concoord.ps().used[0]
            print(use.name, use.n_holders, use.n_waiting)  # books 1 0
        ```
    """

    #: The object's id.
    object_id: int
    #: The object's name, or None if it is unnamed.
    name: str | None
    class_name: str
    #: The total number of holders. ``holders`` may list only the first few.
    n_holders: int = 0
    #: The total number of waiting calls. ``waiting`` may list only the first few.
    n_waiting: int = 0
    #: The holders, longest-standing first.
    holders: tuple[Holder, ...] = ()
    #: The waiting calls, in the order in which they will be served.
    waiting: tuple[Waiting, ...] = ()
    #: Describes a call that has waited ten seconds for more permits than exist, if there is one. Otherwise empty.
    obstacle: str = ""


@dataclass(frozen=True, slots=True)
class Deadlock:
    """Callers that wait for each other in a cycle.

    ```py
    for deadlock in concoord.ps().deadlocks:
        print([use.name for use in deadlock.objects])
    ```
    """

    #: The objects in the cycle. Each lists and counts only the holders and waiters that are part of the cycle.
    objects: tuple[ObjectUse, ...]
    #: Why the cycle may resolve itself, such as a timeout. If this is empty, the deadlock is certain: it lasts until
    #: one of the callers is interrupted or killed, or another caller releases its lock.
    doubt: str = ""


@dataclass(frozen=True, slots=True)
class Contended:
    """A lock or semaphore in the wait-for graph, with its holders that also wait, and its waiters that also hold."""

    object_id: int
    name: str | None
    class_name: str
    holders: tuple[Holder, ...]
    #: At most one call per caller, and how much of the ``depth`` of ``holders`` must be released before it is served.
    needs: tuple[tuple[Waiting, int], ...]
    #: As in ``runtime.primitives.Contention``.
    has_ttl: bool = False
    may_be_signal: bool = False


@dataclass(frozen=True, slots=True)
class WaitGraph:
    """The wait-for graph: the holds and waits that may be part of a deadlock, at one moment."""

    contended: tuple[Contended, ...] = ()
    #: False if the graph was truncated. Whole primitives are omitted, which can hide a deadlock but not invent one.
    is_complete: bool = True


@dataclass(frozen=True, slots=True)
class OutgoingCall:
    """An unfinished call from a replicated object to a Ray task, an actor or another object.

    A call to another object is listed only until it is executed. If it then has to wait, it appears as a ``Waiting``.

    Examples:
        ```py
        for call in concoord.inspect("ingest").outgoing:
            print(call.target, call.state, call.age_s)
        ```
    """

    #: The id of the calling object.
    object_id: int
    #: The name of the calling object, or None if it is unnamed.
    name: str | None
    #: The name of the calling object's class.
    class_name: str
    #: The task, or the actor's class and method, as in "embed" or "Worker.step".
    target: str
    #: The time since the call was made, in seconds.
    age_s: float
    #: The attempt number. It starts at 1, and increases each time the call is lost with its dispatcher or its cluster.
    attempt: int
    #: "queued" until a dispatcher has taken the call, and then "submitted"; "held" while it waits for ``resume``;
    #: "waits for files" until a job with a ``working_dir`` or ``py_modules`` takes the object over.
    state: str
    #: The source file of the ``.remote()`` call.
    file: str
    #: The line number of the ``.remote()`` call.
    line: int


@dataclass(frozen=True, slots=True)
class OlderTasks:
    """The calls or background tasks of an object that are suspended at one ``await`` in code from before an upgrade."""

    #: The id of the object. For the tasks of a family's keys, the id of the family.
    object_id: int
    #: The object's name, or None if it is unnamed.
    name: str | None
    #: It is empty if the object was deleted while a primitive inside it is still in use.
    class_name: str
    #: The method that was called, or the function that was started.
    method: str
    #: True for calls, and False for background tasks.
    is_call: bool
    #: The location of the ``await``, as "Class.method at file:line".
    place: str
    #: The number of calls or tasks that are suspended there.
    count: int

    def __str__(self) -> str:
        kind = ("call" if self.is_call else "task") + ("" if self.count == 1 else "s")
        return f"{self.count:,} {kind} of {self.method}, suspended in {self.place}"


@dataclass(frozen=True, slots=True)
class UpgradeReport:
    """The result of ``concoord.upgrade(..., dry_run=True)``. ``print`` shows what the upgrade would do."""

    #: The object's version before the upgrade.
    old_version: int
    #: The object's version after the upgrade. It equals ``old_version`` if the object has this code already, or a
    #: higher release.
    new_version: int
    #: The number of objects for which ``migrate`` runs: one, or one for each key of a family.
    n_migrated: int = 0
    #: Whether ``migrate`` is skipped although it has never run. Such an upgrade is refused, so callers see False.
    skips_migrate: bool = False
    #: The calls and tasks that continue with older code.
    older: tuple[OlderTasks, ...] = ()
    #: The number of calls and tasks that are cancelled, because they were suspended under another Python version, or
    #: because they hung or crashed and would keep the old code.
    n_cancelled: int = 0
    #: Whether the object keeps its current version, because it has a later release.
    keeps_later: bool = False

    def __str__(self) -> str:
        """Describe what an upgrade of an object's class would do. ``migrate`` is the user's hook to convert state."""
        if self.new_version == self.old_version:
            lines = [f"The object would stay at version {self.old_version}."]
        else:
            lines = [f"The object would go from version {self.old_version} to {self.new_version}."]
        if self.keeps_later:
            lines.append("It has a later release. To go back, give this code a higher one.")
        if self.n_migrated:  # A family has one object for each key.
            lines.append("migrate would run" + ("." if self.n_migrated == 1 else f" for {self.n_migrated:,} keys."))
        if self.n_cancelled:
            lines.append(f"Calls and tasks that cannot go on would be cancelled: {self.n_cancelled:,}.")
        if self.older:  # Calls and tasks that are suspended at an ``await`` in the old code.
            lines += "These would go on with older code:", *(f"  {tasks}" for tasks in self.older)
        return "\n".join(lines)


@dataclass(frozen=True, slots=True)
class Uses:
    """The holders, waiters and deadlocks of a whole ensemble, as returned by ``concoord.ps``.

    Examples:
        ```python
        with concoord.Lock.remote():
            uses = concoord.ps()
            print(uses.n_used, uses.n_waiting, uses.deadlocks)  # 1 0 ()
        ```
    """

    #: The number of objects in the ensemble.
    n_objects: int
    #: The number of sessions (client processes).
    n_sessions: int
    #: The number of waiting calls, including those whose caller is gone.
    n_waiting: int
    #: The number of objects that are held or waited for.
    n_used: int
    #: Up to ``limit`` of the objects in use, those with the most waiting calls first.
    used: tuple[ObjectUse, ...]
    #: The deadlocks among all objects, including objects that ``used`` omits. Certain deadlocks come first.
    deadlocks: tuple[Deadlock, ...] = ()
    #: True if thousands of holders were waiting, so that not all were searched for deadlocks.
    may_miss_deadlocks: bool = False
    #: The number of unfinished calls from objects to Ray tasks and actors.
    n_outgoing: int = 0
    #: The oldest of the unfinished outgoing calls.
    outgoing: tuple[OutgoingCall, ...] = ()
    #: The calls and tasks that run an older version of their object's class; ``limit`` locations at most.
    older: tuple[OlderTasks, ...] = ()
    #: The calls of async methods that are suspended, even if their callers are gone.
    suspended: SuspendedCalls = field(default_factory=SuspendedCalls)


@dataclass(frozen=True, slots=True)
class SessionUses:
    """The objects that one session holds or waits for, as returned by ``kill_session``.

    Examples:
        ```py
        ended = concoord.kill_session(42)
        print(ended.process, [use.name for use in ended.used])
        ```
    """

    #: The session number.
    session: int
    #: The process's program, pid and host; or the object's class and name.
    process: str
    #: The number of its waiting calls.
    n_waiting: int
    #: The number of objects that it holds or waits for.
    n_used: int
    #: Up to ``limit`` of the objects that it holds or waits for.
    used: tuple[ObjectUse, ...]


@dataclass(frozen=True, slots=True)
class ListedObject:
    """One row of ``concoord ls --all``."""

    object_id: int
    name: str | None
    class_name: str
    #: The Unix time of its creation.
    created_s: float
    #: Ray's id of the job that created it, and the source line. These are empty if unknown, and for a key's object.
    job: str
    file: str
    line: int


def has_text(described: ListedObject | ObjectInfo, text: str) -> bool:
    """Return whether an object's name or class name contains ``text``, ignoring case."""
    return text.casefold() in f"{described.name or ''}\n{described.class_name}".casefold()


@dataclass(frozen=True, slots=True)
class TimerFailure:
    """The most recent exception from a callback of an object's timers.

    Examples:
        ```py
        if failure := concoord.inspect("auction").timer_failure:
            print(failure.count, failure.traceback)
        ```
    """

    #: The total number of exceptions that the object's timers have raised.
    count: int
    #: The Unix time of the last exception.
    at_s: float
    #: The traceback of the last exception.
    traceback: str


@dataclass(frozen=True, slots=True)
class StateEntry:
    """One attribute of an object, or one entry of a map or set, as shortened text."""

    #: The attribute's name, or the repr of the key.
    name: str
    #: The repr of the value. It is empty for the member of a set.
    text: str
    #: A value that the replicas store as bytes. ``concoord.inspect`` converts it to ``text``, and leaves this empty.
    pickled: bytes = b""


@dataclass(frozen=True, slots=True)
class ObjectReport:
    """An object's class, state, size, holders and waiters, as returned by ``concoord.inspect``.

    Examples:
        ```python
        concoord.Map.options(name="prices").remote({"tea": 3, "milk": 1})
        print([entry.text for entry in concoord.inspect("prices").state])  # ['3', '1']
        ```
    """

    #: The object's id, name, class name and methods.
    info: ObjectInfo
    #: "module.Class" of the object.
    origin: str
    #: The shortened ``repr``; its attributes if it has no repr of its own.
    text: str
    #: The object's size in a snapshot. None if it is larger than 1 MiB, or if there is a ``fault``.
    size_bytes: int | None
    #: The object's holders and waiting calls.
    use: ObjectUse
    #: Why the object cannot be saved in a snapshot, if measuring its size revealed a reason. Otherwise empty.
    fault: str = ""
    #: The last exception from the object's timers, or None if there has been none.
    timer_failure: TimerFailure | None = None
    #: The deadlocks that the object is part of.
    deadlocks: tuple[Deadlock, ...] = ()
    #: A warning if the object's state differs between replicas. Otherwise empty.
    difference: str = ""
    #: The number of the object's unfinished calls to Ray tasks and actors.
    n_outgoing: int = 0
    #: The oldest of the unfinished outgoing calls.
    outgoing: tuple[OutgoingCall, ...] = ()
    #: The object's first attributes, or the first entries of a map or set, each with a ``name`` and a shortened
    #: ``text``.
    state: tuple[StateEntry, ...] = ()
    #: The total number of attributes or entries.
    n_state: int = 0
    #: The calls and tasks that run an older version of the class; ``limit`` locations at most.
    older: tuple[OlderTasks, ...] = ()
    #: The ``release`` of the object's latest upgrade, or of its family's. Empty if none was ever given.
    release: str = ""
    #: The object's suspended calls, even if their callers are gone.
    suspended: SuspendedCalls = field(default_factory=SuspendedCalls)
    #: The numbers that the metrics have of a built-in object, such as ``{"depth": 3}``. A family has its keys' sums.
    figures: dict[str, float] = field(default_factory=dict)
    #: The last ten calls that the leader has seen end, the latest first.
    last_calls: tuple[RecentCall, ...] = ()

    @property
    def version(self) -> int:
        """The object's version, which starts at 1 and increases with each upgrade."""
        return self.info.version


#: Reports are sent as MessagePack: pickling them takes ten times as long.
decode_lock_table = msgspec.msgpack.Decoder(Uses).decode
decode_session_lock_table = msgspec.msgpack.Decoder(SessionUses).decode
decode_wait_graph = msgspec.msgpack.Decoder(WaitGraph).decode
decode_report = msgspec.msgpack.Decoder(ObjectReport).decode
decode_upgrade_report = msgspec.msgpack.Decoder(UpgradeReport).decode
