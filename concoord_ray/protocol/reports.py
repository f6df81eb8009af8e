"""The reports of ``concoord.ps`` and ``inspect``: who holds what, who waits for what, and for how long."""

from __future__ import annotations

from dataclasses import dataclass

import msgspec

from concoord_ray.protocol.commands import ObjectInfo
from concoord_ray.protocol.tags import stored

#: An object's size in a snapshot is measured only up to this.
MOST_BYTES = 1 << 20


@stored("Holder")
@dataclass(frozen=True, slots=True)
class Holder:
    """A holder of a lock or a permit.

    ```python
    lock = concoord.Lock.remote()
    with lock.holding(name="nightly build") as token:
        holder = lock.inspect().holders[0]
        print(holder.name, holder.token == token)  # nightly build True
    ```

    ``process`` names the holder's program, pid and host, and ``owner`` names its thread or task in that process.
    ``task``, ``actor``, ``file`` and ``function`` are empty if there is none, or if the method that acquired is not
    marked as one that may wait. A detached grant has the ``session`` 0.

    If the holder is a replicated object, ``process`` has its class and name, and ``owner`` its asyncio task.
    """

    process: str
    session: int
    owner: str
    #: Seconds since it became the holder.
    for_s: float
    #: The fencing token of its grant, if there is one.
    token: int | None = None
    #: How many times the holder has acquired an RLock, or how many permits of a semaphore it holds.
    depth: int = 1
    #: The name that it gave when it acquired, None if none.
    name: str | None = None
    #: The name of its Ray task, which is that of the task's function unless ``options(name=...)`` gave another.
    task: str = ""
    #: The name of its Ray actor, or the actor's class if it has no name.
    actor: str = ""
    #: The line of the caller's code that acquired, and the function that has this line.
    file: str = ""
    line: int = 0
    function: str = ""
    #: Whether that line entered a ``with`` block.
    in_block: bool = False


@stored("Waiting")
@dataclass(frozen=True, slots=True)
class Waiting:
    """One waiting call, and for how many seconds it has waited. The fields that ``Holder`` has too mean the same.

    ```python
    permits = concoord.Semaphore.remote(0)
    attempt = permits.acquire.remote(name="importer")
    print(permits.inspect().waiting[0].name)  # importer
    ```
    """

    process: str
    session: int
    owner: str
    for_s: float
    #: The name that it gave when it began to wait, None if none. For an async method, the line of its await.
    name: str | None = None
    #: The method called.
    method: str = ""
    task: str = ""
    actor: str = ""
    file: str = ""
    line: int = 0
    function: str = ""
    #: Whether the caller does nothing else until the call ends. False if it only started the call, as by ``.remote()``.
    is_blocked: bool = False
    #: Whether the call has a timeout, as an argument of the method or in ``options``.
    has_timeout: bool = False


@stored("Inspection")
@dataclass(frozen=True, slots=True)
class Inspection:
    """The holders and waiting calls of one primitive. ``waiting`` is in the order in which calls will be served.

    ```python
    lock = concoord.Lock.remote()
    with lock:
        inspection = lock.inspect()
        print(len(inspection.holders), len(inspection.waiting))  # 1 0
    ```
    """

    #: The primitive's repr.
    primitive: str
    holders: tuple[Holder, ...] = ()
    waiting: tuple[Waiting, ...] = ()
    #: Calls that wait for the loss of the present grant.
    awaiting_loss: tuple[Waiting, ...] = ()


@dataclass(frozen=True, slots=True)
class ObjectUse:
    """The holders of one object, and the calls that wait in it.

    ```python
    with concoord.Lock.options(name="books").remote():
        use = concoord.ps().used[0]
        print(use.name, use.n_holders, use.n_waiting)  # books 1 0
    ```

    ``n_holders`` and ``n_waiting`` are the full counts. ``holders`` and ``waiting`` may list only the first few.
    """

    object_id: int
    #: None if the object is nameless.
    name: str | None
    #: Empty if the object is deleted, while a primitive that it contained is still held or waited for.
    class_name: str
    n_holders: int = 0
    n_waiting: int = 0
    #: Sorted by how long they have held, the longest first.
    holders: tuple[Holder, ...] = ()
    #: In the order in which they will be served.
    waiting: tuple[Waiting, ...] = ()
    #: If a call has waited ten seconds for more permits than there are, a text that names it. Otherwise empty.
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
    #: Why the cycle may end by itself, such as a timeout. If this is empty, the deadlock is certain: it lasts until one
    #: of the callers is interrupted or ended, or somebody else releases its lock.
    doubt: str = ""


@dataclass(frozen=True, slots=True)
class Contended:
    """A lock or semaphore of an object, with the holders that are waiting too, and the waiters that are holders too."""

    object_id: int
    name: str | None
    class_name: str
    holders: tuple[Holder, ...]
    #: At most one call of each caller, and how much of the ``depth`` of ``holders`` must be released before its turn.
    needs: tuple[tuple[Waiting, int], ...]
    #: As in ``runtime.context.Contention``.
    has_ttl: bool = False
    may_be_signal: bool = False


@dataclass(frozen=True, slots=True)
class WaitGraph:
    """The holds and waits that may be part of a deadlock, at one moment."""

    contended: tuple[Contended, ...] = ()
    #: False if there were too many. A primitive is left out as a whole, which can hide a deadlock but not feign one.
    is_complete: bool = True


@dataclass(frozen=True, slots=True)
class OutgoingCall:
    """A call of a Ray task or actor that a replicated object has made, and whose outcome is not in the log yet.

    A call of another object is listed only until it is executed. If it then has to wait, it is a ``Waiting``.

    ```py
    for call in concoord.inspect("ingest").outgoing:
        print(call.target, call.state, call.age_s)
    ```
    """

    object_id: int
    #: The object's name, None if it has none; and its class.
    name: str | None
    class_name: str
    #: The task, or the actor's class and method, as in "embed" or "Worker.step".
    target: str
    age_s: float
    #: 1 at first, and one more each time that the call was lost with its dispatcher or its cluster.
    attempt: int
    #: "queued" until a dispatcher has taken the call, and then "submitted"; "held" while it waits for ``resume``;
    #: "waits for files" until a job with a ``working_dir`` or ``py_modules`` takes the object over.
    state: str
    #: The line that has called ``.remote()``.
    file: str
    line: int


@dataclass(frozen=True, slots=True)
class OlderTasks:
    """The calls or background tasks of an object that began before an upgrade, and wait at one place in older code."""

    #: The object, or the family for the tasks of all its keys; its name, None if it has none; and its class.
    object_id: int
    name: str | None
    class_name: str
    #: The method that was called, or the function that was started.
    method: str
    #: False for a background task.
    is_call: bool
    #: The await, as "Class.method at file:line".
    place: str
    count: int

    def __str__(self) -> str:
        kind = ("call" if self.is_call else "task") + ("" if self.count == 1 else "s")
        return f"{self.count:,} {kind} of {self.method}, suspended in {self.place}"


@dataclass(frozen=True, slots=True)
class UpgradeReport:
    """The result of ``concoord.upgrade(..., dry_run=True)``. ``print`` shows what the upgrade would do."""

    #: The object's version before and after. They are equal if it has this version of the class, or has had it.
    old_version: int
    new_version: int
    #: For how many objects ``migrate`` runs: one, or one for each key of a family.
    n_migrated: int = 0
    #: Whether the object was upgraded to this class without this ``migrate`` function, which now does not run.
    skips_migrate: bool = False
    #: The calls and tasks that go on with older code.
    older: tuple[OlderTasks, ...] = ()
    #: The number of calls and tasks that are cancelled: those that another version of Python has suspended, and one
    #: that has hung or crashed and would keep older code.
    n_cancelled: int = 0
    #: Whether the object has had this version of its class, or of one in ``classes``, and keeps its later one.
    keeps_later: bool = False

    def __str__(self) -> str:
        if self.new_version == self.old_version:
            lines = [f"The object would stay at version {self.old_version}."]
        else:
            lines = [f"The object would go from version {self.old_version} to {self.new_version}."]
        if self.keeps_later:
            lines.append(
                "It has had this version of the class before. To go back, pass force=True (--force), which runs "
                "migrate again."
            )
        if self.n_migrated:
            lines.append("migrate would run" + ("." if self.n_migrated == 1 else f" for {self.n_migrated:,} keys."))
        if self.skips_migrate:
            lines.append(
                "migrate would be skipped, though it has not run for this class. To run it, pass force=True (--force)."
            )
        if self.n_cancelled:
            lines.append(f"Calls and tasks that cannot go on would be cancelled: {self.n_cancelled:,}.")
        if self.older:
            lines += "These would go on with older code:", *(f"  {tasks}" for tasks in self.older)
        return "\n".join(lines)


@dataclass(frozen=True, slots=True)
class Uses:
    """Holders and waiters in an ensemble at one moment.

    ```python
    with concoord.Lock.remote():
        uses = concoord.ps()
        print(uses.n_used, uses.n_waiting, uses.deadlocks)  # 1 0 ()
    ```
    """

    #: Counts of objects, sessions (client processes), and waiting calls.
    n_objects: int
    n_sessions: int
    n_waiting: int
    #: Number of objects held or waited for.
    n_used: int
    #: The first of those objects, most waiting calls first.
    used: tuple[ObjectUse, ...]
    #: The deadlocks among all objects, also those that ``used`` leaves out. The certain ones come first.
    deadlocks: tuple[Deadlock, ...] = ()
    #: True if thousands of holders were waiting, so that not all were searched for deadlocks.
    may_miss_deadlocks: bool = False
    #: The number of unfinished calls of Ray tasks and actors, and the oldest of them.
    n_outgoing: int = 0
    outgoing: tuple[OutgoingCall, ...] = ()
    #: The calls and tasks that run an older version of their object's class; ``limit`` places at most.
    older: tuple[OlderTasks, ...] = ()


@dataclass(frozen=True, slots=True)
class SessionUses:
    """The objects that one session holds or waits for.

    ```py
    ended = concoord.kill_session(42)
    print(ended.process, [use.name for use in ended.used])
    ```
    """

    session: int
    #: The process's program, pid and host; or the object's class and name.
    process: str
    n_waiting: int
    n_used: int
    used: tuple[ObjectUse, ...]


@dataclass(frozen=True, slots=True)
class ListedObject:
    """One row of ``concoord ls --all``."""

    object_id: int
    name: str | None
    class_name: str
    #: The Unix time of its creation.
    created_s: float
    #: Ray's id of the job that has created it, and the line. These are empty if unknown, and for the object of a key.
    job: str
    file: str
    line: int


def has_text(described: ListedObject | ObjectInfo, text: str) -> bool:
    """Return whether an object's name or class contains a text, in upper or lower case."""
    return text.casefold() in f"{described.name or ''}\n{described.class_name}".casefold()


@dataclass(frozen=True, slots=True)
class TimerFailure:
    """The last exception that a callback of an object's timers has raised.

    ```py
    if failure := concoord.inspect("auction").timer_failure:
        print(failure.count, failure.traceback)
    ```
    """

    #: How many times the object's timers have raised in all.
    count: int
    #: The Unix time of the last exception.
    at_s: float
    traceback: str


@dataclass(frozen=True, slots=True)
class StateEntry:
    """One attribute of an object, or one entry of a map or set, as shortened text."""

    #: The attribute's name, or the repr of the key.
    name: str
    #: The repr of the value. It is empty for the member of a set.
    text: str
    #: A value that the replicas keep as bytes. ``concoord.inspect`` makes ``text`` of it, and leaves this empty.
    pickled: bytes = b""


@dataclass(frozen=True, slots=True)
class ObjectReport:
    """A description of one object: its class, its state as text, its size, and who holds or waits for it.

    ```python
    concoord.Map.options(name="prices").remote({"tea": 3, "milk": 1})
    print([entry.text for entry in concoord.inspect("prices").state])  # ['3', '1']
    ```
    """

    info: ObjectInfo
    #: "module.Class" of the object.
    origin: str
    #: The shortened ``repr``; its attributes if it has no repr of its own.
    text: str
    #: Size in a snapshot, None if that is more than ``MOST_BYTES``, or if there is a fault.
    size_bytes: int | None
    use: ObjectUse
    #: The reason why the object cannot be in a snapshot, if measuring its size has shown one. Otherwise empty.
    fault: str = ""
    #: None if none of its timers has raised.
    timer_failure: TimerFailure | None = None
    #: The deadlocks that the object is part of.
    deadlocks: tuple[Deadlock, ...] = ()
    #: The warning of the status, if the object differs between the replicas. Otherwise empty.
    difference: str = ""
    #: The number of unfinished calls of Ray tasks and actors, and the oldest of them.
    n_outgoing: int = 0
    outgoing: tuple[OutgoingCall, ...] = ()
    #: The first attributes or entries of the object, and the number of all.
    state: tuple[StateEntry, ...] = ()
    n_state: int = 0
    #: The calls and tasks that run an older version of the class; ``limit`` places at most.
    older: tuple[OlderTasks, ...] = ()

    @property
    def version(self) -> int:
        """1 at first, and one more with each upgrade."""
        return self.info.version


#: Reports are sent as MessagePack: pickling them takes ten times as long.
decode_uses = msgspec.msgpack.Decoder(Uses).decode
decode_session_uses = msgspec.msgpack.Decoder(SessionUses).decode
decode_wait_graph = msgspec.msgpack.Decoder(WaitGraph).decode
decode_report = msgspec.msgpack.Decoder(ObjectReport).decode
decode_upgrade_report = msgspec.msgpack.Decoder(UpgradeReport).decode
