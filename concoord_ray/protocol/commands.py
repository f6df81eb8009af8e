"""The commands that clients send, their outcomes, and the descriptions of classes and objects that travel in them.

A client's request is an ``Entry``: one command of one session, numbered by the client. The leader puts the waiting
entries into the value of one slot (``batches``). ``Entry.command`` stays bytes until the executor decodes it.

The descriptions, such as ``ObjectInfo`` and ``About``, cannot move to another module: handles are pickled with them,
and the last release's callers look for them here.
"""

from __future__ import annotations

from enum import IntEnum, IntFlag
from typing import NamedTuple, Union

import msgspec

from concoord_ray.protocol.callers import BlockId, CallSite, Creator, JobEnvironment
from concoord_ray.protocol.family_keys import FamilyKey
from concoord_ray.protocol.outgoing import CallNews, Grounds, TaskHistory
from concoord_ray.protocol.tags import stored

#: A command or batch above this size is sent and decoded without copying it. For smaller ones a copy is faster.
LARGE_BYTES = 256 << 10
#: In place of a session's number: the message or entry belongs to no session.
NO_SESSION = 0


class Entry(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """One command of one session. ``acks`` are ranges [first, last] of seqs whose replies the client has.

    ``NO_SESSION`` stands for the ensemble itself; ``OpenSession``, ``ExpireSession`` and ``Keep`` use it.
    """

    session: int
    seq: int
    acks: tuple[tuple[int, int], ...]
    command: bytes
    #: The seqs of the session's commands that must be executed first. Until they are, this one gets ``OUT_OF_ORDER``.
    #: An object's commands are all in order. Only its releases have this, and name their acquires by it.
    after: tuple[int, ...] = ()
    #: Whether the command gets ``DEFERRED`` in place of Overloaded, so that it can be sent again with its seq.
    may_defer: bool = False


#: Two values of ``Refusal.error`` that are no errors. The session records neither, and so the commands that come after
#: the entry wait until its client has sent it again (Rule R8).
OUT_OF_ORDER = "OutOfOrder"
DEFERRED = "Deferred"


class Reading(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A read that a leader has accepted and not answered."""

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
    #: Gives a grant back, as ``release`` does. The call is executed even if the caller is cancelled or times out.
    GIVES_BACK = 64
    #: Acquires a grant, as ``acquire`` does. The call is cancelled when nobody can receive its result any more.
    TAKES = 128
    #: A property: a call returns its value.
    PROPERTY = 256
    #: Has its whole effect when it returns, and none while it waits or if it raises. A cancellation undoes the effect.
    UNDOABLE = 512
    #: Needs only the receipt of a ``Delivery`` among its arguments, and only the ids of dead letters.
    BY_RECEIPT = 1024
    #: Leaves a line in the leader's log, which names the call's site.
    AUDITED = 2048
    #: Belongs to a class with async code, and so runs with an event loop (``coroutines``).
    ON_LOOP = 4096
    #: Is async, and has an await. It may have effects before it waits, and goes on if its caller dies. An object also
    #: gives this flag to the plain methods whose calls it may queue (``with_queueing``).
    SUSPENDS = 8192
    #: The object's ``allow_out_of_order_execution`` is True, or False. All its methods have the same of these, or none.
    OUT_OF_ORDER = 1 << 14
    IN_ORDER = 1 << 15
    #: Is a read that runs only once the log has the present time, so that it need not run again
    #: (``class_checks.timed_reads``).
    NEEDS_TIME = 1 << 16
    #: Is a read that seems to write a file. Its client sends it a second time only after a failure.
    MAY_SAVE = 1 << 17
    #: Is a read that seems to change a value, as by filling a memo.
    MAY_CHANGE = 1 << 18
    #: Belongs to a shipped lock or condition, which gets the locks among its arguments themselves, and not handles.
    SHARES_LOCKS = 1 << 19
    #: Belongs to an object with ``max_concurrency``.
    LIMITED = 1 << 20


_SHARES_LOCKS = int(MethodFlag.SHARES_LOCKS)


def shares_locks(methods: dict[str, int]) -> bool:
    """Return whether a class has ``SHARES_LOCKS``. All its methods have that flag, or none has."""
    return bool(next(iter(methods.values()), 0) & _SHARES_LOCKS)


def any_has(methods: dict[str, int], flag: MethodFlag) -> bool:
    """Return whether one of a class's methods has a flag."""
    return any(flags & flag for flags in methods.values())


def queues_in_order(methods: dict[str, int]) -> bool:
    """Return whether an object's calls may wait, under a limit and in order, as those of a ported plain actor do."""
    wanted = MethodFlag.PARKS | MethodFlag.LIMITED | MethodFlag.IN_ORDER
    return any(flags & wanted == wanted for flags in methods.values())


def with_queueing(methods: dict[str, int], max_concurrency: int) -> dict[str, int]:
    """Return a class's flags for an object with this limit. Its handles must expect a plain method's call to wait."""
    if not max_concurrency:
        return methods
    waits = MethodFlag.PARKS | MethodFlag.SUSPENDS if any_has(methods, MethodFlag.SUSPENDS) else MethodFlag.PLAIN
    left_alone = MethodFlag.READONLY | MethodFlag.GIVES_BACK | MethodFlag.PARKS | MethodFlag.IN_CALLER
    return {
        name: int(flags | MethodFlag.LIMITED | (0 if flags & left_alone else waits)) for name, flags in methods.items()
    }


#: A method's flags contain this once for each ref beyond the first that its ``.remote()`` returns (``num_returns``).
FURTHER_REF = 1 << 32
#: If a ``Create`` finds an object with another limit, its result has that limit in ``ObjectInfo.given``, by this name.
OTHER_LIMIT = "option max_concurrency"
#: A method that every object has. It returns True.
READY = "__ray_ready__"
#: The calls of ``concoord.proxy``, which every object of a user's class takes. The first two are reads.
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
    #: Whether the process shows what its calls print. If it does not, the leader does.
    shows_output: bool = False
    #: The level of the ``ray.LoggingConfig`` of the process's job; 0 if that has none.
    log_level: int = 0


class CloseSession(_Command, frozen=True, array_like=True, tag=2):
    """End the entry's own session, because its process exits cleanly. An object loses its waits and grants by it."""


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
    """The layout of an argument whose values a container only stores."""

    #: The argument is one value.
    WHOLE = 0
    #: The argument is a collection of values.
    EACH = 1
    #: The argument is a mapping, or a collection of pairs. The keys are not only stored.
    VALUES = 2
    #: If the argument is a tuple, its items after the first are values. The first is needed for an order.
    AFTER_FIRST = 3
    #: The argument is a collection of what ``AFTER_FIRST`` describes.
    EACH_AFTER_FIRST = 4


@stored("StoredParameter")
class StoredParameter(msgspec.Struct, frozen=True, array_like=True):
    """A parameter of a method whose values the object only stores, so that the caller makes them opaque."""

    name: str
    #: None if it can only be given by name.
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

    #: The method that gets the grant. It is called with the block's arguments, and refuses by returning False, or 0 in
    #: place of a token.
    enter: str
    #: The method that gives the grant back. Empty if the grant is used up, like a rate limiter's permit.
    leave: str
    #: The parameter in which ``leave`` gets the result of ``enter``, such as "token". Empty if it has none.
    grant: str = ""
    #: The block's arguments that ``leave`` gets too.
    shared: tuple[str, ...] = ()
    #: Whether ``leave`` is told of an exception in the block: by ``error``, its text, and by ``is_interrupted``, which
    #: is True for a cancellation, Ctrl-C and the like.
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
    #: "file:line" of its source, empty if unknown. For a library's class, a hash of its package follows.
    place: str = ""
    #: By method name; empty for a shipped class, and only the summary line for a method inherited from one. A name that
    #: is not among the object's methods is that of a class method which only callers may run, and its text says why.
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
    #: Becomes ``ObjectInfo.ensembles``. An existing family of this name must have the same.
    ensembles: tuple[str, ...] = ()
    creator: Creator | None = None
    #: As in ``Call``.
    addition: str = ""
    #: For ``lifetime="non_detached"``: the creating process, as ``ray_private.worker.own_process`` names it, or "" if
    #: it is outside of Ray. The object is deleted when that process ends.
    ends_with: str | None = None
    #: Whether the ensemble has no archive, so that the processes of all other clusters are known to have ended.
    is_only_cluster: bool = False
    #: Whether the class needs an event loop.
    uses_asyncio: bool = False
    #: The most calls of the object that may be under way; 0 for no limit.
    max_concurrency: int = 0


class LinkShards(_Command, frozen=True, array_like=True, tag=43):
    """Set ``ObjectInfo.shards`` of a family, once all its ensembles have it. The result is the new ``ObjectInfo``."""

    object_id: int
    shards: tuple[tuple[str, int], ...]


class Upgrade(_Command, frozen=True, array_like=True, tag=18):
    """Give an object another class; see ``upgrades.upgrade``.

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
    #: Whether to upgrade even if the object has, or has had, these versions, or its kept calls get other replies.
    force: bool = False
    #: Like ``classes``, but found by the caller's process instead of named by the user. A change in these classes alone
    #: does not count as a new version of the object.
    spares: dict[bytes, bytes] = {}
    #: Identifies a forced upgrade of a family in several ensembles, so that its repeat skips the shards it has reached.
    upgrade_id: bytes = b""
    #: For the leader's log, as in the other commands that ``lifecycle.audit`` knows.
    site: CallSite | None = None
    uses_asyncio: bool = False
    #: The attributes that the new constructor always assigns.
    constructed: tuple[str, ...] = ()
    #: The names of ``classes``, as "module:Class".
    class_names: tuple[str, ...] = ()
    #: Whether to upgrade even if that would break the object; see ``upgrades.upgrade_checks``.
    skips_checks: bool = False
    #: Whether only to find out what would happen.
    is_trial: bool = False
    #: The version of ``migrate``, which is equal in all processes.
    migration_id: bytes = b""
    #: It is made for this object in the same step, so that no new task runs with the old modules.
    claim: ClaimCalls | None = None
    #: Whether it stays out of the leader's log and the object's history, as for each run of a ``durable_map``.
    is_routine: bool = False
    #: As in ``Create``. With None the object keeps its limit, which the options of its creation may have given it.
    max_concurrency: int | None = None


class Delete(_Command, frozen=True, array_like=True, tag=5):
    """Delete an object. Calls parked in it fail with ``NoSuchObject``."""

    object_id: int
    #: Whether to delete it even while somebody holds a grant of it.
    force: bool = True
    #: Whether only to find out if it would be refused.
    is_trial: bool = False
    #: Whether only to delete the objects of a family's keys, and to set ``ObjectInfo.is_closed``.
    keeps_name: bool = False
    site: CallSite | None = None


@stored("CallKey")
class CallKey(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The idempotency key of a call."""

    text: str
    #: A hash of the call's arguments, which is the same for equal arguments in every process.
    fingerprint: bytes


@stored("Call")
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
    #: The keys whose objects the call needs. If ``object_id`` is a family, the first of them is called. The handles of
    #: the others are in the arguments.
    family_keys: tuple[FamilyKey, ...] = ()
    #: The ``with`` block of the object that the call belongs to.
    block: BlockId | None = None
    #: Whether the call was first sent as a read, and has to go through the log after all.
    was_read: bool = False
    #: The key in ``version_compatibility.ADDITIONS`` of a keyword in ``args`` that older ensembles lack. Only the
    #: caller reads it.
    addition: str = ""


class Cancel(_Command, frozen=True, array_like=True, tag=7):
    """Withdraw call ``seq`` of the entry's own session: take it out of its queue, or give its grant back."""

    seq: int
    #: The caller's own ``timeout`` expired: the call ends with CallTimeout, not CallCancelled. The caller still waits
    #: for the outcome, and may have received a grant already. So an earlier grant is not given back.
    timed_out: bool = False
    #: Nobody has asked for this: the client has given up for lack of a leader. The call leaves its queue as if its
    #: caller had died, so an async method goes on.
    is_abandoned: bool = False
    #: With ``timed_out``: if the call is a condition's wait, it is answered once it has its lock again.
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


class Lookup(_Command, frozen=True, array_like=True, tag=9):
    """Read: return the object called ``name``, or the one with ``object_id`` if that is given."""

    name: str
    object_id: int = 0
    #: Whether to return instead the classes that the object has received in arguments, as "module:Class".
    stored_classes: bool = False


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
    #: Whether to return a ``reports.ListedObject`` in place of each name.
    details: bool = False
    #: The page has only the objects that ``reports.has_text`` finds this in.
    containing: str = ""
    #: Whether a family stands for its keys. The page then has only the keys that ``containing`` singles out.
    folds_keys: bool = False


class Flush(_Command, frozen=True, array_like=True, tag=47):
    """Ask the leader to check the archive, as soon as that has this slot. The result is the number of the next slot.

    This is no read, because it needs a slot of its own: a check that covers that slot cannot be older than the flush.
    """


class KeptUntil(_Command, frozen=True, array_like=True, tag=70):
    """Read: return the wall time up to which recoveries have kept the state that a client of ``ensemble`` has seen."""

    ensemble: str


class ListMissingCode(_Command, frozen=True, array_like=True, tag=71):
    """Read: return the ids of the objects that are quarantined only for missing code, in one list for each cause."""


class HasGrants(_Command, frozen=True, array_like=True, tag=72):
    """Read: return whether another session holds anything, or may have held anything when it ended."""

    session: int


class EndTask(_Command, frozen=True, array_like=True, tag=11):
    """End a Ray task of the entry's own session (Rule R5).

    What the task holds, such as locks and permits, is released. Its calls that wait for such things are cancelled.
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

    Calls parked in it fail with ``NoSuchObject``. If the constructor raises, the object stays as it is.
    """

    object_id: int
    owner: str
    #: The same as in ``Create``.
    args: bytes


class ListUses(_Command, frozen=True, array_like=True, tag=14):
    """Read: return a page of who holds and who waits for what, as (encoded ``reports.Uses``, the next ``after``).

    With a ``session``, the report is that session's ``SessionUses``. ``limit`` bounds the number of objects listed, and
    of the holders and waiters of each.
    """

    limit: int
    session: int = 0
    #: The page has the objects with the next ids above this. The last page returns 0 for it.
    after: int = 0


class ListWaits(_Command, frozen=True, array_like=True, tag=61):
    """Read: return an encoded ``reports.WaitGraph``, in which the caller can look for deadlocks."""


class DescribeObject(_Command, frozen=True, array_like=True, tag=15):
    """Read: return an encoded ``reports.ObjectReport`` with ``limit`` holders and waiters at most."""

    name: str
    limit: int
    #: If this is given, it counts instead of ``name``.
    object_id: int = 0
    #: Whether the caller wants only the size. The report then has no repr, state, holders or waiters.
    only_size: bool = False


class EndSession(_Command, frozen=True, array_like=True, tag=16):
    """End another session as if its process had died. The result, ``SessionUses``, says what it held and waited for."""

    session: int
    limit: int
    site: CallSite | None = None


class HandleRef(NamedTuple):
    """One process's reference to a nameless object. Each handle that reaches the process has a number of its own."""

    object_id: int
    #: 0 for the process that created the object.
    number: int = 0


class Keeping(IntEnum):
    """The ways in which a process's references to nameless objects can change."""

    #: Add the references: the process has handles.
    KEEPS = 0
    #: Add the references, and note that handles are on their way to other processes.
    GIVES = 1
    #: Remove the references: the process has no handles any more.
    LETS_GO = 2
    #: Keep the objects until they are deleted explicitly; or, with ``Keep.job``, until that job has ended.
    FOR_GOOD = 3
    #: Move the references of the process's previous session to its new session.
    GOES_ON = 4


#: Placeholder for the sender's own session, filled in when the command is sent.
OWN = 0


class Keep(_Command, frozen=True, array_like=True, tag=17):
    """Update the set of nameless objects for which the process of ``session`` has handles.

    A nameless object is deleted when nothing refers to it any more.

    ``what`` applies to the references in ``holds``, or to all of the process's references if ``holds`` is empty. A
    retry is harmless. ``tables.handle_references`` has the rules.
    """

    session: int
    what: Keeping
    holds: tuple[HandleRef, ...] = ()
    last_session: int = 0
    #: The process's job, as in ``Creator``. Without one, an object that would be kept for the job is kept for good.
    job: str = ""


class Ended(_Command, frozen=True, array_like=True, tag=52):
    """Drop what these Ray jobs and processes have kept alive, named as in ``Keep.job`` and ``Create.ends_with``."""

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
    #: Whether the object's outgoing calls may leave from now on, if they are held. Only a user's ``resume`` says so.
    releases_calls: bool = False


class DiscardCalls(_Command, frozen=True, array_like=True, tag=20):
    """Drop the answered calls that a quarantined object has yet to replay (Rule R22). The result is their number."""

    object_id: int


class Reinstate(_Command, frozen=True, array_like=True, tag=40):
    """Add a copy of a group from an earlier state, quarantined until a ``Resume`` loads it. No user code runs.

    The object that had ``object_id`` in that state is now called ``name``, and the result is its ``ObjectInfo``. The
    locks that it shares have no names. All get new ids. A family comes with the groups of all its keys.
    """

    name: str
    object_id: int
    #: The encoded group, as made by ``StateMachine.reinstatement``.
    group: bytes
    #: The ensemble time of that state if it is another ensemble's. The copy's deadlines then move to this one's clock.
    time_ns: int | None = None
    site: CallSite | None = None
    #: The objects that may call Ray, by their ids in that state.
    enlisted: tuple[int, ...] = ()
    #: The job and the history of the object, if it is enlisted.
    served_as: tuple[str, TaskHistory] | None = None


# Outgoing calls. Jobs are named as in ``Creator``, and ``protocol.outgoing`` has the answers.


class Enlist(_Command, frozen=True, array_like=True, tag=80):
    """Record that an object may call Ray, so that it needs a dispatcher. The result is the object's job."""

    object_id: int


class ClaimCalls(_Command, frozen=True, array_like=True, tag=86):
    """Ask that an object's calls go to the caller's job from now on.

    The result is the job that has them then, or "" if the claim is not granted or the object is not enlisted.
    """

    object_id: int
    grounds: Grounds
    job: str
    environment: JobEnvironment
    #: Whether the caller is in another cluster than the members, and so than the dispatchers.
    is_guest: bool = False
    #: Whether only to find out the result.
    is_trial: bool = False


class Attach(_Command, frozen=True, array_like=True, tag=81):
    """Become a job's dispatcher, in the place of any other. The result is the new term, or 0 for a refusal."""

    job: str
    #: The ``Plan.first_run_id`` of the dispatcher's cluster.
    site: str
    environment: JobEnvironment | None = None


class Exchange(_Command, frozen=True, array_like=True, tag=82):
    """Bring a dispatcher's news, by object id. The result is the encoded ``Orders``, or None if the term is over."""

    job: str
    term: int
    news: dict[int, CallNews]
    #: The digests of the tasks that the dispatcher has.
    known_code: tuple[bytes, ...] = ()
    #: Whether the term ends here in order, so that even tasks without retries run again.
    is_last: bool = False


class AwaitOrders(_Command, frozen=True, array_like=True, tag=83):
    """Wait until an ``Exchange`` is worthwhile."""

    job: str
    term: int


class FindRefs(_Command, frozen=True, array_like=True, tag=84):
    """Read: return the encoded ``RefsInUse`` for a job's dispatcher."""

    job: str
    #: The keys of results that readers wait for. Each counts as in use while its call is unfinished.
    awaited: tuple[str, ...] = ()
    #: Whether to collect Python's garbage first, which takes a while.
    collects: bool = False


class DescribeOutgoing(_Command, frozen=True, array_like=True, tag=85):
    """Read: return the encoded ``OutgoingSummary``."""

    #: The reader's cluster, if it wants ``OutgoingSummary.of_other_clusters``.
    cluster: str = ""


# The leader proposes these for objects that call other objects, without a session.


class Deliver(_Command, frozen=True, array_like=True, tag=90):
    """Give an object the answer to its call ``seq``, and acknowledge that answer."""

    object_id: int
    seq: int
    #: The object's last command that was executed when the call had this answer. A later ``Cancel`` may change it.
    executed_seq: int
    outcome: Outcome
    payload: bytes


class ReportError(_Command, frozen=True, array_like=True, tag=91):
    """Report the error of a call whose ref the object has dropped without reading it."""

    object_id: int
    ref_id: str


class WithdrawWaits(_Command, frozen=True, array_like=True, tag=92):
    """Withdraw the calls with which a quarantined object waits to acquire something."""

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
    Lookup,
    ListObjects,
    Flush,
    KeptUntil,
    ListMissingCode,
    HasGrants,
    EndTask,
    Resize,
    Construct,
    ListUses,
    ListWaits,
    DescribeObject,
    EndSession,
    Keep,
    Ended,
    Resume,
    DiscardCalls,
    Reinstate,
    Enlist,
    ClaimCalls,
    Attach,
    Exchange,
    AwaitOrders,
    FindRefs,
    DescribeOutgoing,
    Deliver,
    ReportError,
    WithdrawWaits,
]


@stored("ObjectInfo")
class ObjectInfo(msgspec.Struct, frozen=True, array_like=True):
    """An object's description for its handles."""

    object_id: int
    name: str | None
    class_name: str
    methods: dict[str, int]
    #: The constructor's arguments as text, by name (``digests.constructor_arguments``).
    given: dict[str, str] = {}
    about: About = About()
    #: 1 at first, and one more with each upgrade.
    version: int = 1
    #: The id of the family that the object is, or belongs to; otherwise 0.
    family: int = 0
    #: The text of the object's key in its family; empty for the family itself.
    key_text: str = ""
    #: For a family that spreads over several ensembles: their names. Each has a *shard*, a family with some of the
    #: keys.
    ensembles: tuple[str, ...] = ()
    #: The ensemble's id and the family's id for each shard. While this is empty, not all shards are known to exist, and
    #: no key may be called: a process with another list may yet take the name in one of these ensembles.
    shards: tuple[tuple[str, int], ...] = ()
    #: Whether this shard is being deleted. It serves no key, but keeps the name until the same is true of all shards.
    is_closed: bool = False

    @property
    def is_family(self) -> bool:
        """Whether this describes a family."""
        return self.family != 0 and not self.key_text

    @property
    def target(self) -> int | FamilyKey:
        """The id by which a handle names the object. A key may get another object at any time, so it names itself."""
        return (self.family, self.key_text) if self.key_text else self.object_id

    @classmethod
    def unknown(cls, target: int | FamilyKey) -> ObjectInfo:
        """Return the description for a handle that has only its ``target``, as that of a deleted object."""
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


#: Shortcuts for the path of every call. Up to Python 3.11, looking up an enum member takes as long as three function
#: calls.
PLAIN = Outcome.PLAIN
REFUSED = Outcome.REFUSED


class Refusal(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """A ``ConcoordError``, by the name of its class."""

    error: str
    message: str
    #: With ``SessionExpired``: the session held nothing and waited for nothing, so the call may move to a new one.
    was_idle: bool = False


class CancelResult(IntEnum):
    """The effect of a ``Cancel``."""

    #: The call had not run and never will, or it was taken out of its queue.
    WITHDRAWN = 0
    #: The call had run, and what it granted was given back.
    GIVEN_BACK = 1
    #: The call had run, and its effects stay.
    APPLIED = 2


#: Types whose values survive MessagePack unchanged, except for a few extreme values.
PLAIN_TYPES = frozenset({int, float, bool, str, bytes, type(None)})

# Everything is encoded as MessagePack. ``decoding`` has the decoders that only members need.
encode_message = msgspec.msgpack.Encoder().encode
encode_plain = encode_message
decode_plain = msgspec.msgpack.Decoder().decode
decode_refusal = msgspec.msgpack.Decoder(Refusal).decode
