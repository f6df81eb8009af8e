"""The commands that clients send, their outcomes, and the descriptions of classes and objects that travel in them.

A client's request is an ``Entry``: one command of one session, with a sequence number (``seq``) from the client. The
leader batches pending entries into the value of one slot (``batches``). Only the executor decodes ``Entry.command``.

The descriptions, such as ``ObjectInfo`` and ``About``, cannot move to another module: handles are pickled with them,
and the previous release's callers look for them here. A class's ``methods`` map each name to its ``MethodFlag`` bits.
"""

from __future__ import annotations

from enum import IntEnum, IntFlag
from typing import Any, NamedTuple, Union

import msgspec

from concoord_ray.protocol.callers import BlockId, CallSite, Creator, JobEnvironment
from concoord_ray.protocol.deployments import Deployment, Fingerprints
from concoord_ray.protocol.family_keys import FamilyKey
from concoord_ray.protocol.outgoing import Completions, Grounds, TaskHistory
from concoord_ray.protocol.sandboxing import DEFAULT_SANDBOXING, Sandboxing
from concoord_ray.protocol.tags import stored

#: A command or batch above this size is sent and decoded without copying it. For smaller ones a copy is faster.
LARGE_BYTES = 256 << 10
#: The session number of a message or entry that belongs to no session.
NO_SESSION = 0


class Entry(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """One command of one session. ``acks`` are ranges [first, last] of seqs whose replies the client has received.

    ``NO_SESSION`` stands for the ensemble itself; ``OpenSession``, ``ExpireSession`` and ``UpdateReferences`` use it.
    """

    session: int
    seq: int
    acks: tuple[tuple[int, int], ...]
    command: bytes
    #: The seqs of the session's commands that must be executed first. Until then, this entry gets ``OUT_OF_ORDER``.
    #: An object's commands always execute in order. Only its releases set this field, to identify their acquires.
    after: tuple[int, ...] = ()
    #: Whether the command gets ``DEFERRED`` instead of Overloaded, so that it can be retried with the same seq.
    may_defer: bool = False


#: Two values of ``Refusal.error`` that ask for a retry. The session records neither, so the commands that are ordered
#: after the entry wait until its client has retried it (Rule R8).
OUT_OF_ORDER = "OutOfOrder"
DEFERRED = "Deferred"


class Reading(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A pending read: accepted by a leader, and not answered yet."""

    entry: Entry
    #: Slots from this one on were stamped after the read arrived.
    since_slot: int = -1


class MethodFlag(IntFlag):
    """Properties of a method that handles must know."""

    PLAIN = 0
    #: Runs on the leader without entering the log; still linearizable.
    READONLY = 1
    #: Takes ``_concoord_command``.
    TAKES_COMMAND = 2
    #: May park its caller.
    PARKS = 4
    #: Waits for the loss of a grant. If its lease may have expired, the client itself ends the call with True.
    AWAITS_LOSS = 8
    #: Runs in the caller's process, and calls other methods from there. ``About.in_caller`` says which.
    IN_CALLER = 16
    #: Releases a grant. The call is executed even if the caller is cancelled or times out.
    RELEASES = 64
    #: Acquires a grant. The call is cancelled when no caller can receive its result any more.
    ACQUIRES = 128
    #: A property: a call returns its value.
    PROPERTY = 256
    #: Has its whole effect when it returns, and none while it waits or if it raises. A cancellation undoes the effect.
    UNDOABLE = 512
    #: Needs only the receipt of a ``Delivery`` among its arguments, and only the ids of dead letters.
    BY_RECEIPT = 1024
    #: Writes a line with the call's source location to the leader's log.
    AUDITED = 2048
    #: Belongs to a class with async code, and so runs with an event loop (``coroutines``).
    ON_LOOP = 4096
    #: Is async, and contains an await. It may have effects before it waits, and continues if its caller dies. An object
    #: also gives this flag to the plain methods whose calls it may queue (``with_queueing``).
    SUSPENDS = 8192
    #: The object's ``allow_out_of_order_execution`` is True, or False. All its methods have the same flag, or neither.
    OUT_OF_ORDER = 1 << 14
    IN_ORDER = 1 << 15
    #: Is a read that runs only once the log's clock is current, to avoid a second run (``class_checks.timed_reads``).
    NEEDS_TIME = 1 << 16
    #: Is a read that seems to write a file. Its client retries it only after a failure.
    MAY_SAVE = 1 << 17
    #: Is a read that seems to change a value, as by filling a memo.
    MAY_CHANGE = 1 << 18
    #: Belongs to a built-in lock or condition, whose lock arguments are the lock objects themselves, not handles.
    SHARES_LOCKS = 1 << 19
    #: Belongs to an object with ``max_concurrency``.
    LIMITED = 1 << 20
    #: Keeps its argument in a library's variable, so a strict object refuses it. The last line of its help says why.
    LOSES_STATE = 1 << 24
    #: With ``LOSES_STATE``: only if a property has chosen the library's variable, and not an attribute.
    IF_SHARED = 1 << 25
    #: Is a read that ``may_need_log``, and that its creator has checked for I/O. Its callers send it to the log.
    NEEDS_LOG = 1 << 26


_SHARES_LOCKS = int(MethodFlag.SHARES_LOCKS)
_NEEDS_LOG = int(MethodFlag.NEEDS_LOG)
_MAY_CHANGE = int(MethodFlag.MAY_CHANGE)
_WAYS_TO_WRITE = _MAY_CHANGE | int(MethodFlag.MAY_SAVE)


def needs_log(flags: int) -> bool:
    """Return whether a ``@readonly`` method goes through the log, since only the leader would have its changes."""
    return flags & _NEEDS_LOG != 0


def may_need_log(flags: int) -> bool:
    """Return whether a read seems to change a value, and not to save a file, which every replica would then do.

    Without ``NEEDS_LOG``, the leader decides (``methods.stored_reads``).
    """
    return flags & _WAYS_TO_WRITE == _MAY_CHANGE


def shares_locks(methods: dict[str, int]) -> bool:
    """Return whether a class has ``SHARES_LOCKS``. Either all of its methods have that flag, or none does."""
    return bool(next(iter(methods.values()), 0) & _SHARES_LOCKS)


def any_has(methods: dict[str, int], flag: MethodFlag) -> bool:
    """Return whether one of a class's methods has a flag."""
    return any(flags & flag for flags in methods.values())


def queues_in_order(methods: dict[str, int]) -> bool:
    """Return whether an object's calls may queue in order under ``max_concurrency``, as in a ported plain Ray actor."""
    wanted = MethodFlag.PARKS | MethodFlag.LIMITED | MethodFlag.IN_ORDER
    return any(flags & wanted == wanted for flags in methods.values())


def with_queueing(methods: dict[str, int], max_concurrency: int) -> dict[str, int]:
    """Return the method flags for an object with ``max_concurrency``, whose plain methods may have to queue."""
    if not max_concurrency:
        return methods
    waits = MethodFlag.PARKS | MethodFlag.SUSPENDS if any_has(methods, MethodFlag.SUSPENDS) else MethodFlag.PLAIN
    left_alone = MethodFlag.READONLY | MethodFlag.RELEASES | MethodFlag.PARKS | MethodFlag.IN_CALLER
    return {
        name: int(flags | MethodFlag.LIMITED | (0 if flags & left_alone else waits)) for name, flags in methods.items()
    }


#: Added to a method's flags once for each extra ref that its ``.remote()`` returns (``num_returns``).
FURTHER_REF = 1 << 32
#: The key in ``ObjectInfo.given`` under which a ``Create`` reports an existing object's different ``max_concurrency``.
OTHER_LIMIT = "option max_concurrency"
#: A method that every object has. It returns True.
READY = "__ray_ready__"
#: The calls of ``concoord.proxy``, which every object of a user-defined class accepts. The first two are reads.
PROXY_DESCRIBE = "concoord_describe"
PROXY_COPY = "concoord_copy"
PROXY_GET = "concoord_get"
PROXY_CALL = "concoord_call"


class _Command(msgspec.Struct, frozen=True, array_like=True, tag_field="type", gc=False):
    """Base of all commands."""


class OpenSession(_Command, frozen=True, array_like=True, tag=1):
    """Open a session with the lease ``ttl_ns``. The result is its number, which is never used again.

    The entry's seq is a random nonce chosen by the client, so that a retry gets the session of the first attempt.
    """

    ttl_ns: int
    description: str
    #: Whether the process displays the output of its calls. Otherwise the leader displays it.
    shows_output: bool = False
    #: The level of the ``ray.LoggingConfig`` of the process's job; 0 if that has none.
    log_level: int = 0


class CloseSession(_Command, frozen=True, array_like=True, tag=2):
    """End the entry's own session, because its process exits cleanly. For an object, end its waits and grants."""


#: ``ExpireSession.seen_slot`` if the process is known to be dead: the session ends whatever it logged.
NO_SLOT_AFTER = 2**62


class ExpireSession(_Command, frozen=True, array_like=True, tag=3):
    """End ``session``, which was silent for the length of its lease.

    The command has no effect if the session logged anything after ``seen_slot``. A gateway that saw the process die
    sets ``seen_slot`` to ``NO_SLOT_AFTER``. The command is answered only if the entry's seq is not 0.
    """

    session: int
    seen_slot: int


@stored("Parameter")
class Parameter(msgspec.Struct, frozen=True, array_like=True):
    """A parameter of a method, as shown by ``help``."""

    name: str
    #: ``inspect.Parameter.kind``.
    kind: int
    #: Source text, empty if there is none.
    annotation: str = ""
    default: str = ""


@stored("Help")
class Help(msgspec.Struct, frozen=True, array_like=True):
    """A method's ``help`` text."""

    doc: str
    #: None if it has no signature.
    parameters: tuple[Parameter, ...] | None
    returns: str = ""


@stored("Shape")
class Shape(IntEnum):
    """Where an argument contains values that a container stores without inspecting them (opaque values)."""

    #: The argument is one value.
    WHOLE = 0
    #: The argument is a collection of values.
    EACH = 1
    #: The argument is a mapping, or a collection of pairs. Only the values are opaque, not the keys.
    VALUES = 2
    #: If the argument is a tuple, the items after the first are values. The first item is needed for ordering.
    AFTER_FIRST = 3
    #: The argument is a collection of ``AFTER_FIRST`` items.
    EACH_AFTER_FIRST = 4


@stored("StoredParameter")
class StoredParameter(msgspec.Struct, frozen=True, array_like=True):
    """A parameter of a method whose values the object only stores, so that the caller makes them opaque."""

    name: str
    #: None if the parameter is keyword-only.
    position: int | None
    shape: Shape


@stored("WaitParameters")
class WaitParameters(msgspec.Struct, frozen=True, array_like=True):
    """The parameters by which the caller of a blocking method limits its wait, as in ``threading`` and ``queue``."""

    #: The method's positional parameters.
    positional: tuple[str, ...] = ()
    #: The default of ``timeout``, in seconds.
    timeout_s: float | None = None
    #: Whether the method waits if the caller gives neither ``blocking`` nor ``block``.
    blocks: bool = True


@stored("BlockCalls")
class BlockCalls(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Declares a method, such as ``Lock.holding``, that makes a ``with`` block from two other methods."""

    #: The method that acquires the grant. It is called with the block's arguments, and refuses by returning False, or 0
    #: instead of a token.
    enter: str
    #: The method that releases the grant. Empty if the grant is consumed, like a rate limiter's permit.
    leave: str
    #: The parameter in which ``leave`` receives the result of ``enter``, such as "token". Empty if there is none.
    grant: str = ""
    #: The block's arguments that are also passed to ``leave``.
    shared: tuple[str, ...] = ()
    #: Whether an exception in the block is reported to ``leave``: ``error`` is its text, and ``is_interrupted`` is True
    #: for a cancellation, Ctrl-C and the like.
    reports_errors: bool = False
    #: The block's parameters.
    parameters: tuple[str, ...] = ()


@stored("WaitLoop")
class WaitLoop(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Declares a method that calls ``wait`` until a predicate of the caller holds, as ``Condition.wait_for`` does."""


@stored("WatchLoop")
class WatchLoop(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Declares a method that returns an iterator over the results of ``changes``, as ``Map.watch`` does."""


#: The kinds of method that run in the caller's process.
InCaller = Union[BlockCalls, WaitLoop, WatchLoop]


@stored("About")
class About(msgspec.Struct, frozen=True, array_like=True):
    """A class's description for processes outside the ensemble."""

    #: ``Create.class_id``.
    class_id: bytes = b""
    #: Its source location, "file:line", or empty if unknown. For a library's class, a hash of its package follows.
    place: str = ""
    #: By method name; empty for a built-in class, and only the summary line for a method inherited from one. A name
    #: that is not in the object's methods is a class method that only callers may run, and its text says why.
    help: dict[str, Help] = {}
    #: The module that defines it.
    module: str = ""
    #: A hash of its source text, which unlike ``class_id`` is equal under every Python; empty if unknown.
    source: bytes = b""
    #: The minor version of the Python that sent it.
    python: int = 0
    #: By method name, for the blocking methods whose wait can be limited.
    waits: dict[str, WaitParameters] = {}
    #: By method name, for the methods that run in the caller's process.
    in_caller: dict[str, InCaller] = {}
    #: By method name, for the methods and the constructor of a container.
    stores: dict[str, tuple[StoredParameter, ...]] = {}


class Create(_Command, frozen=True, array_like=True, tag=4):
    """Create an object. ``cls`` is the pickled class (by value), ``args`` the encoded (args, kwargs).

    ``class_id`` is equal for classes of the same name and content.
    """

    name: str | None
    get_if_exists: bool
    class_id: bytes
    class_name: str
    cls: bytes
    methods: dict[str, int]
    args: bytes
    owner: str
    #: "module.Class": an existing object of this name must be of that class. Empty allows any.
    origin: str = ""
    #: Becomes ``ObjectInfo.given``.
    given: dict[str, str] = {}
    about: About = About()
    #: Whether to create a family, whose objects get ``args``.
    is_family: bool = False
    #: The keys whose handles are in ``args``.
    family_keys: tuple[FamilyKey, ...] = ()
    #: For a family: the time without a call after which the object for a key is deleted.
    idle_ttl_s: float | None = None
    #: Becomes ``ObjectInfo.ensembles``. An existing family of this name must have the same list.
    ensembles: tuple[str, ...] = ()
    creator: Creator | None = None
    #: As in ``Call``.
    addition: str = ""
    #: For ``lifetime="non_detached"``: the creating process, as ``ray_private.worker.current_process`` names it, or ""
    #: if it is outside of Ray. The object is deleted when that process ends.
    ends_with: str | None = None
    #: Whether the ensemble has no archive, which implies that the processes of all other clusters have exited.
    is_only_cluster: bool = False
    #: Whether the class needs an event loop.
    uses_asyncio: bool = False
    #: The maximum number of the object's calls in progress; 0 for no limit.
    max_concurrency: int = 0
    #: What identifies the class as its author wrote it, by part (``deployments``). Empty if it was not computed.
    fingerprints: dict[str, Fingerprints] = {}
    #: The texts of the settings that an existing object must have, or have had, by their names in ``given``.
    settings: dict[str, str] = {}
    #: The object's time zone, and what its code is refused at run time.
    sandboxing: Sandboxing = DEFAULT_SANDBOXING


class LinkShards(_Command, frozen=True, array_like=True, tag=43):
    """Set ``ObjectInfo.shards`` of a family, once all its shards exist. The result is the new ``ObjectInfo``."""

    object_id: int
    shards: tuple[tuple[str, int], ...]


class Upgrade(_Command, frozen=True, array_like=True, tag=18):
    """Replace an object's class; see ``upgrades.upgrade``.

    The result is its ``ObjectInfo``, the number of cancelled tasks by their await, and an encoded ``UpgradeReport``.
    ``class_name``, ``cls``, ``methods``, ``about`` and ``uses_asyncio`` are as in ``Create``.
    """

    object_id: int
    class_name: str
    cls: bytes
    methods: dict[str, int]
    about: About
    #: The pickled function that adapts the object, empty if there is none.
    migrate: bytes = b""
    #: New versions of the classes whose instances the object stores, pickled, by class id.
    classes: dict[bytes, bytes] = {}
    #: Whether to upgrade even if the object has, or has had, these versions, or its retained calls get other replies.
    force: bool = False
    #: Like ``classes``, but found by the caller's process instead of named by the user. A change in these classes alone
    #: does not count as a new version of the object.
    spares: dict[bytes, bytes] = {}
    #: Identifies a forced upgrade of a sharded family, so that a retry skips the shards that are already upgraded.
    upgrade_id: bytes = b""
    #: The caller's source location, for the audit log (``lifecycle.audit``), as in the other audited commands.
    site: CallSite | None = None
    uses_asyncio: bool = False
    #: The attributes that the new constructor always assigns.
    constructed: tuple[str, ...] = ()
    #: The names of ``classes``, as "module:Class".
    class_names: tuple[str, ...] = ()
    #: Whether to upgrade even if that would break the object; see ``groups.upgrade_checks``.
    skips_checks: bool = False
    #: Whether this is a dry run.
    is_dry_run: bool = False
    #: The version of ``migrate``, which is equal in all processes.
    migration_id: bytes = b""
    #: A claim that is applied atomically with the upgrade, so that no new task runs with the old modules.
    claim: ClaimCalls | None = None
    #: Whether to omit the upgrade from the audit log and the object's history, as for each run of a ``durable_map``.
    is_routine: bool = False
    #: As in ``Create``. With None the object keeps its current limit, which may come from its creation options.
    max_concurrency: int | None = None
    #: The fingerprints of all its code. Without them only class ids are compared (``upgrades.version_rules``).
    deployment: Deployment | None = None
    #: The user's build number or version, which ``packaging`` can order; empty for none.
    release: str = ""
    #: The object's new ``Sandboxing.time_zone``, which applies after ``migrate``. With None it keeps its zone.
    time_zone: str | None = None
    #: Whether the class has opted out of refusals for nondeterminism, which ends ``Sandboxing.is_strict``.
    is_lenient: bool = False


class Delete(_Command, frozen=True, array_like=True, tag=5):
    """Delete an object. Calls parked in it fail with ``NoSuchObject``."""

    object_id: int
    #: Whether to delete the object even while one of its grants is held.
    force: bool = True
    #: Whether this is a dry run, which only checks that the deletion would not be refused.
    is_dry_run: bool = False
    #: Whether only to delete the objects of a family's keys, and to set ``ObjectInfo.is_closed``.
    keeps_name: bool = False
    site: CallSite | None = None


@stored("CallKey")
class CallKey(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The idempotency key of a call."""

    text: str
    #: A hash of the call's arguments, which is the same for equal arguments in every process.
    fingerprint: bytes


@stored("Call", version=2)
class Call(_Command, frozen=True, array_like=True, tag=6):
    """Call a method. ``owner`` names the thread or task within the session; ``args`` is the encoded (args, kwargs).

    ``values`` are the encoded values for ``Placeholder`` arguments, which were ObjectRefs in the caller.
    """

    object_id: int
    method: str
    owner: str
    args: bytes
    values: tuple[bytes, ...] = ()
    key: CallKey | None = None
    #: Set if the call may wait, or is audited.
    site: CallSite | None = None
    #: The keys whose objects the call needs. If ``object_id`` is a family, the first key is the callee. The remaining
    #: keys have handles in the arguments.
    family_keys: tuple[FamilyKey, ...] = ()
    #: The ``with`` block of the object that the call belongs to.
    block: BlockId | None = None
    #: Whether the call was first sent as a read, and has to go through the log after all.
    was_read: bool = False
    #: The key in ``version_compatibility.ADDITIONS`` of a keyword in ``args`` that older ensembles do not support. Only
    #: the caller reads this field.
    addition: str = ""
    #: Whether the reply should include what the method has changed in its arguments. Proxies ask for that.
    returns_arguments: bool = False


class Cancel(_Command, frozen=True, array_like=True, tag=7):
    """Cancel call ``seq`` of the entry's own session: remove it from its queue, or release its grant."""

    seq: int
    #: The caller's own ``timeout`` expired: the call ends with CallTimeout, not CallCancelled. The caller still waits
    #: for the outcome, and may have received a grant already. So a grant that was already made is not released.
    timed_out: bool = False
    #: The client has abandoned the call because there was no leader; the caller did not cancel it. The call leaves its
    #: queue as if its caller had died, so an async method continues.
    is_abandoned: bool = False
    #: With ``timed_out``: if the call is a condition's wait, it is answered once it has reacquired its lock.
    regains_lock: bool = False


class EndWait(_Command, frozen=True, array_like=True, tag=37):
    """Let call ``seq`` of the entry's own session time out now, if it is parked with a timeout.

    The replicas count a method's timeout from the call's slot. If the call was slow to reach the log, the timeout ends
    sooner by the caller's clock, and the client sends this command.
    """

    seq: int


class Acknowledge(_Command, frozen=True, array_like=True, tag=8):
    """A command that does nothing. A client sends it only to deliver the acknowledgements in ``Entry.acks``.

    The reply to this command needs no acknowledgement.
    """


class ReadResult(_Command, frozen=True, array_like=True, tag=110):
    """Read: return a ``ResultPiece`` of the cached reply to call ``seq`` of the entry's own session."""

    seq: int
    offset: int


class Lookup(_Command, frozen=True, array_like=True, tag=9):
    """Read: return the object called ``name``, or the one with ``object_id`` if that is given."""

    name: str
    object_id: int = 0
    #: Whether to return instead the classes that the object has received in arguments, as "module:Class".
    stored_classes: bool = False


class ListVersions(_Command, frozen=True, array_like=True, tag=73):
    """Read: return the encoded ``deployments.ObjectVersions`` of an object or a family."""

    object_id: int
    #: Whether to include the classes of its stored values, and its variables.
    with_stored: bool = False
    #: The names of the parts whose pickled classes are wanted.
    pickles: tuple[str, ...] = ()
    #: Whether to leave out the classes that only a search of the state would find.
    is_quick: bool = False


class ListObjects(_Command, frozen=True, array_like=True, tag=10):
    """Read: return a page of the named objects, encoded as ([(id, name), ...], after, below).

    ``after`` and ``below`` are those for the next page; ``after`` is 0 if there is none.
    """

    #: Whether to return the objects without a name too.
    unnamed: bool = False
    #: The page has only ids between these two. If ``below`` is 0, it is the id of the next new object.
    after: int = 0
    below: int = 0
    #: If this is the id of a family, the page has only the objects for its keys, with key texts in place of names.
    family: int = 0
    #: Whether to return a ``reports.ListedObject`` instead of each name.
    details: bool = False
    #: A filter: the page lists only objects whose name or class contains this text (``reports.has_text``).
    containing: str = ""
    #: Whether to collapse keys into their family. The page then lists only the keys that ``containing`` singles out.
    folds_keys: bool = False
    #: Whether to return the number of ``family``'s keys instead of their list. An older ensemble returns the list.
    counts: bool = False


class Flush(_Command, frozen=True, array_like=True, tag=47):
    """Ask the leader to check the archive once this slot is archived. The result is the number of the next slot.

    This is not a read, because it needs its own slot: a check that covers that slot cannot be older than the flush.
    """


class RecoveredUntil(_Command, frozen=True, array_like=True, tag=70):
    """Read: return the recovery point, the wall time up to which recoveries preserved the state of ``ensemble``."""

    ensemble: str


class ListMissingCode(_Command, frozen=True, array_like=True, tag=71):
    """Read: return the ids of the objects that are quarantined only for missing code, in one list for each cause."""


class HasGrants(_Command, frozen=True, array_like=True, tag=72):
    """Read: return whether another session holds anything, or may have held anything when it ended."""

    session: int


class EndTask(_Command, frozen=True, array_like=True, tag=11):
    """End a Ray task of the entry's own session (Rule R5).

    The task's grants, such as locks and permits, are released. Its calls that wait for a grant are cancelled.
    """

    task: str


class Resize(_Command, frozen=True, array_like=True, tag=12):
    """Set how many acceptors and replicas the ensemble is to have; the leader then proposes a view of that size.

    None leaves a number unchanged. The result is (this command's slot, acceptors, replicas): views that begin above
    that slot have this size, or that of a later ``Resize``.
    """

    acceptors: int | None
    replicas: int | None


class Construct(_Command, frozen=True, array_like=True, tag=13):
    """Run an object's constructor again. The object keeps its id and its name, and nothing else.

    Calls parked in it fail with ``NoSuchObject``. If the constructor raises, the object is unchanged.
    """

    object_id: int
    owner: str
    #: The same as in ``Create``.
    args: bytes


class ListLockTable(_Command, frozen=True, array_like=True, tag=14):
    """Read: return a page of the lock table (holders and waiters), as (encoded ``reports.Uses``, next ``after``).

    With a ``session``, the report is that session's ``SessionUses``. ``limit`` bounds the number of objects listed, and
    of the holders and waiters of each.
    """

    limit: int
    session: int = 0
    #: The pagination cursor: the page lists the objects with the next ids above it. The last page returns 0 for it.
    after: int = 0


class ListWaits(_Command, frozen=True, array_like=True, tag=61):
    """Read: return an encoded ``reports.WaitGraph``, in which the caller can look for deadlocks."""


class DescribeObject(_Command, frozen=True, array_like=True, tag=15):
    """Read: return an encoded ``reports.ObjectReport`` with ``limit`` holders and waiters at most."""

    name: str
    limit: int
    #: If given, this takes precedence over ``name``.
    object_id: int = 0
    #: Whether the caller wants only the size. The report then has no repr, state, holders or waiters.
    only_size: bool = False


class EndSession(_Command, frozen=True, array_like=True, tag=16):
    """End another session as if its process had died. The result, ``SessionUses``, says what it held and waited for."""

    session: int
    limit: int
    site: CallSite | None = None


class CancelCall(_Command, frozen=True, array_like=True, tag=140):
    """Cancel a suspended call of any session, or of none. The result is its "Class.method"."""

    object_id: int
    #: The number of the call's task; or, for a call that ``is_queued``, the checksum of its command.
    number: int
    is_queued: bool = False
    site: CallSite | None = None


class ListFigures(_Command, frozen=True, array_like=True, tag=141):
    """Read: return an encoded ``monitoring.Overview``."""


class HandleRef(NamedTuple):
    """One process's reference to an unnamed object. Each handle that reaches the process has a distinct number."""

    object_id: int
    #: 0 for the process that created the object.
    number: int = 0


class ReferenceChange(IntEnum):
    """The reference counting operations by which a process changes its references to unnamed objects."""

    #: Add the references: the process has handles.
    ADD = 0
    #: Add the references, and record that handles are in transit to other processes.
    ADD_IN_TRANSIT = 1
    #: Remove the references: the process has dropped its handles.
    REMOVE = 2
    #: Pin the objects until they are deleted explicitly; or, with ``UpdateReferences.job``, until that job has ended.
    PIN = 3
    #: Transfer the references of the process's previous session to its new session.
    TRANSFER = 4


#: Placeholder for the sender's own session, filled in when the command is sent.
OWN = 0


class UpdateReferences(_Command, frozen=True, array_like=True, tag=17):
    """Distributed reference counting: update the unnamed objects to which the process of ``session`` has handles.

    An unnamed object is deleted when nothing refers to it any more.

    ``change`` applies to ``references``, or to all of the process's references if that is empty. The
    command is idempotent. ``tables.handle_references`` has the rules.
    """

    session: int
    change: ReferenceChange
    references: tuple[HandleRef, ...] = ()
    last_session: int = 0
    #: The process's Ray job, as in ``Creator``. If empty, an object that would be pinned for the job is pinned forever.
    job: str = ""


class Ended(_Command, frozen=True, array_like=True, tag=52):
    """Drop the references of ended Ray jobs and processes, named as in ``Creator`` and ``Create.ends_with``."""

    names: tuple[str, ...]
    #: If this is given, the jobs and processes of all other clusters have ended too.
    only_cluster: str = ""


class SetLease(_Command, frozen=True, array_like=True, tag=30):
    """Change the lease of the entry's own session, and renew it."""

    ttl_ns: int


class Resume(_Command, frozen=True, array_like=True, tag=19):
    """End the quarantine of an object, and of those quarantined with it. No effect if it is not quarantined."""

    object_id: int
    site: CallSite | None = None
    #: Whether to resume sending the object's outgoing calls, if they are on hold. Only a user's ``resume`` sets this.
    releases_calls: bool = False


class DiscardCalls(_Command, frozen=True, array_like=True, tag=20):
    """Discard the retained calls that a quarantined object has yet to replay (Rule R22). The result is their number."""

    object_id: int


class RestoreObject(_Command, frozen=True, array_like=True, tag=40):
    """Restore a copy of a group from an earlier state, quarantined until a ``Resume`` loads it. No user code runs.

    The object that had ``object_id`` in that state is now called ``name``, and the result is its ``ObjectInfo``. The
    locks that it shares are unnamed. All objects get new ids. A family comes with the groups of all its keys.
    """

    name: str
    object_id: int
    #: The encoded group, as made by ``StateMachine.export_for_restore``.
    group: bytes
    #: The ensemble time of that state, if it comes from another ensemble. Deadlines are then shifted to the local
    #: clock.
    time_ns: int | None = None
    site: CallSite | None = None
    #: The objects that may call Ray, by their ids in that state.
    registered: tuple[int, ...] = ()
    #: The object's Ray job and task history, if it is registered as calling Ray (``RegisterObject``).
    served_as: tuple[str, TaskHistory] | None = None
    #: Whether the copy takes the place and the id of the object called ``name``, or of that key. It then loads at once.
    replaces: bool = False
    #: With ``replaces``: the ensemble time of that state. The object's idempotency keys from after it are dropped.
    saved_ns: int = 0
    #: With ``replaces``: the idempotency keys of that state, as ``KeyTable.export`` encodes them.
    used_keys: bytes = b""


# Outgoing calls. Ray jobs are named as in ``Creator``, and ``protocol.outgoing`` defines the replies.


class RegisterObject(_Command, frozen=True, array_like=True, tag=80):
    """Register an object as one that may call Ray, so that it needs a dispatcher. The result is the object's job."""

    object_id: int


class ClaimCalls(_Command, frozen=True, array_like=True, tag=86):
    """Ask that an object's outgoing calls run in the caller's Ray job from now on.

    The result is the job that then runs them, or "" if the claim is refused or the object is not registered.
    """

    object_id: int
    grounds: Grounds
    job: str
    environment: JobEnvironment
    #: Whether the caller is in a different cluster from the members, and therefore from the dispatchers.
    is_guest: bool = False
    #: Whether this is a dry run.
    is_dry_run: bool = False


class Attach(_Command, frozen=True, array_like=True, tag=81):
    """Become a job's dispatcher, replacing any previous dispatcher. The result is the new term, or 0 for a refusal."""

    job: str
    #: The ``Plan.first_run_id`` of the dispatcher's cluster.
    site: str
    environment: JobEnvironment | None = None


class Exchange(_Command, frozen=True, array_like=True, tag=82):
    """Deliver completions, by object id, and fetch the encoded ``DispatchRequests``; None if the term is over."""

    job: str
    term: int
    completions: dict[int, Completions]
    #: The digests of the tasks whose code the dispatcher already has.
    known_code: tuple[bytes, ...] = ()
    #: Whether the term ends gracefully with this exchange, so that even tasks without retries run again.
    is_last: bool = False


class AwaitRequests(_Command, frozen=True, array_like=True, tag=83):
    """A dispatcher's long poll: wait until an ``Exchange`` is worthwhile."""

    job: str
    term: int


class FindRefs(_Command, frozen=True, array_like=True, tag=84):
    """Read: return the encoded ``RefsInUse`` for a job's dispatcher."""

    job: str
    #: The keys of results that readers wait for. Each counts as in use while its call is unfinished.
    awaited: tuple[str, ...] = ()
    #: Whether to run Python's garbage collector first, which is slow.
    collects: bool = False


class DescribeOutgoing(_Command, frozen=True, array_like=True, tag=85):
    """Read: return the encoded ``OutgoingSummary``."""

    #: The reader's cluster, if it wants ``OutgoingSummary.of_other_clusters``.
    cluster: str = ""


# The leader proposes these for objects that call other objects, without a session.


class ResultPiece(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A part of a reply's payload (``result_pieces``)."""

    outcome: Outcome
    #: The size and the checksum of the whole payload.
    size_bytes: int
    checksum: int
    offset: int
    data: bytes


class Deliver(_Command, frozen=True, array_like=True, tag=90):
    """Deliver the reply to an object's call ``seq``, and acknowledge that reply."""

    object_id: int
    seq: int
    #: The seq of the object's last executed command when this reply was read. A later ``Cancel`` may change the reply.
    executed_seq: int
    outcome: Outcome
    payload: bytes
    #: Replaces ``payload`` if that is too large for one slot. The reply is delivered with its last piece.
    piece: ResultPiece | None = None


class ReportError(_Command, frozen=True, array_like=True, tag=91):
    """Report the error of a call whose ref the object has dropped without reading it."""

    object_id: int
    ref_id: str


class DropCall(_Command, frozen=True, array_like=True, tag=111):
    """Cancel an object's acquiring call ``seq``, whose ref the object has dropped without reading it."""

    object_id: int
    seq: int


class WithdrawWaits(_Command, frozen=True, array_like=True, tag=92):
    """Cancel a quarantined object's blocked acquires."""

    object_id: int


Command = Union[
    OpenSession,
    CloseSession,
    SetLease,
    ExpireSession,
    Create,
    LinkShards,
    Upgrade,
    Delete,
    Call,
    Cancel,
    EndWait,
    Acknowledge,
    ReadResult,
    Lookup,
    ListVersions,
    ListObjects,
    Flush,
    RecoveredUntil,
    ListMissingCode,
    HasGrants,
    EndTask,
    Resize,
    Construct,
    ListLockTable,
    ListWaits,
    DescribeObject,
    EndSession,
    CancelCall,
    ListFigures,
    UpdateReferences,
    Ended,
    Resume,
    DiscardCalls,
    RestoreObject,
    RegisterObject,
    ClaimCalls,
    Attach,
    Exchange,
    AwaitRequests,
    FindRefs,
    DescribeOutgoing,
    Deliver,
    ReportError,
    DropCall,
    WithdrawWaits,
]


@stored("ObjectInfo")
class ObjectInfo(msgspec.Struct, frozen=True, array_like=True):
    """An object's description for its handles."""

    object_id: int
    name: str | None
    class_name: str
    methods: dict[str, int]
    #: The constructor's arguments as text, by name (``creation.constructor_arguments``).
    given: dict[str, str] = {}
    about: About = About()
    #: Starts at 1, and is incremented by each upgrade.
    version: int = 1
    #: The id of the family that the object is, or belongs to; otherwise 0.
    family: int = 0
    #: The text of the object's key in its family; empty for the family itself.
    key_text: str = ""
    #: For a family that spans several ensembles: their names. Each hosts a *shard*, a family with some of the keys.
    ensembles: tuple[str, ...] = ()
    #: The ensemble's id and the family's id for each shard. While this is empty, not all shards are known to exist, and
    #: no key may be called: a process with a different list may yet take the name in one of these ensembles.
    shards: tuple[tuple[str, int], ...] = ()
    #: Whether this shard is being deleted. It serves no key, but reserves the name until all shards are closed.
    is_closed: bool = False

    @property
    def is_family(self) -> bool:
        """Whether this describes a family."""
        return self.family != 0 and not self.key_text

    @property
    def target(self) -> int | FamilyKey:
        """The target of a handle: the object's id, or its family key, since a key's object can be replaced."""
        return (self.family, self.key_text) if self.key_text else self.object_id

    @classmethod
    def unknown(cls, target: int | FamilyKey) -> ObjectInfo:
        """Return a placeholder description for a handle that has only its ``target``, as for a deleted object."""
        if isinstance(target, int):
            return cls(target, None, "object", {}, version=0)
        family_id, key_text = target
        return cls(family_id, f"[{key_text}]", "object", {}, version=0, family=family_id, key_text=key_text)


class Quarantine(msgspec.Struct, frozen=True):
    """A quarantined object. ``method`` and ``cause`` may be those of a lock that it shares state with."""

    object_id: int
    name: str | None
    class_name: str
    method: str
    cause: str

    def __str__(self) -> str:
        name = f"#{self.object_id}" if self.name is None else repr(self.name)
        return f"{self.class_name} {name} is quarantined: {self.method} {self.cause.rstrip('.')}."


class Outcome(IntEnum):
    """The kind of a command's result."""

    #: ``payload`` is the pickled result.
    VALUE = 0
    #: ``payload`` is MessagePack: a number, str, bytes, bool or None. Needs no classes.
    PLAIN = 3
    #: The method raised; ``payload`` is the encoded exception.
    RAISED = 1
    #: The ensemble refused the command; ``payload`` is an encoded ``Refusal``.
    REFUSED = 2


#: Aliases for the hot path. Up to Python 3.11, looking up an enum member takes as long as three function calls.
PLAIN = Outcome.PLAIN
REFUSED = Outcome.REFUSED


class Refusal(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """A ``ConcoordError``, by the name of its class."""

    error: str
    message: str
    #: With ``SessionExpired``: the session held nothing and waited for nothing, so the call may move to a new one.
    was_idle: bool = False
    #: With ``ResultTooLarge``: the result is in the reply cache, and ``ReadResult`` returns its pieces.
    has_pieces: bool = False


class CancelResult(IntEnum):
    """The effect of a ``Cancel``."""

    #: The call had not run and never will, or it was removed from its queue.
    WITHDRAWN = 0
    #: The call had run, and its grant was released.
    RELEASED = 1
    #: The ``Cancel`` undid nothing: the call had run and its effects remain, was already cancelled, or still waits.
    APPLIED = 2


#: Types whose values survive MessagePack unchanged, except for a few extreme values.
PLAIN_TYPES = frozenset({int, float, bool, str, bytes, type(None)})

# Everything is encoded as MessagePack. ``decoding`` has the decoders that only members need.
encode_message = msgspec.msgpack.Encoder().encode
encode_plain = encode_message
decode_plain = msgspec.msgpack.Decoder().decode
decode_refusal = msgspec.msgpack.Decoder(Refusal).decode
_decode_plain_arguments = msgspec.msgpack.Decoder(tuple[tuple[Any, ...], dict[str, Any]]).decode
#: The first byte of a pair in MessagePack. No pickle begins with it.
_PAIR = 0x92


def named(info: ObjectInfo) -> str:
    """Return the class, id and name of an object, for errors."""
    return f"{info.class_name}, object {info.object_id}" + (f" called {info.name!r}" if info.name else "")


def plain_arguments(data: bytes) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
    """Decode ``Call.args`` as (args, kwargs). Return None if it is a pickle."""
    if not data:
        return (), {}
    return _decode_plain_arguments(data) if data[0] == _PAIR else None
