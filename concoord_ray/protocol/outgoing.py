"""The records by which an ensemble and its dispatchers exchange outgoing calls (see ``executor.outgoing``).

A dispatcher is the Ray actor that submits the Ray calls of one job's replicated objects. It fetches requests
(``DispatchRequest``) and reports completions (``Completions``).
"""

from __future__ import annotations

import re
from enum import IntEnum
from typing import NamedTuple

import msgspec

from concoord_ray.protocol.callers import JobEnvironment
from concoord_ray.protocol.tags import stored

#: A result of this size or more stays in the object store, unless a method awaits it. It is Ray's own limit.
LARGE_RESULT_BYTES = 100 << 10
#: One exchange carries at most this many requests or results, and about this many bytes, since it delays other calls.
EXCHANGE_CALLS = 256
EXCHANGE_BYTES = 1 << 20

#: The cluster in a call's target, if a method has created the actor. The call's last ref is then the actor's handle.
CREATED = "created by a method"
#: The ensemble in a persistent id of a call's arguments, if that ref of the call is such an actor's handle.
ACTOR_ARGUMENT = 0
#: The method name of a call that is a ``ray.kill``. Its keywords are those of ``ray.kill``.
KILL = "__ray_kill__"
#: The module name of ``durable_map``'s class. It is outside of this package, to be sent and upgraded like user code.
MAP_MODULE = "concoord_durable_map"

_KEY_PREFIX = "concoord-ref|"
_KEY = re.compile(rb"concoord-ref\|[\w/.:-]*\|\w*\|[\w.]+;")
NOT_BY_RAY_CLIENT = "Through Ray Client, an actor's handle cannot be stored, nor a stored one called. Use a task."


class RefKey(NamedTuple):
    """The name under which a dispatcher holds a value. Its text can be found in a pickle without unpickling."""

    #: The job whose dispatcher holds the value.
    job: str
    #: Empty for a value in the object store, which the dispatchers of several ensembles may hold.
    ensemble: str
    #: Ray's id of a value in the object store; for a result, the id of the calling object and the id of the ref.
    name: str

    def __str__(self) -> str:
        return f"{_KEY_PREFIX}{self.job}|{self.ensemble}|{self.name};"

    @classmethod
    def parse(cls, text: str) -> RefKey:
        """Undo ``str``."""
        return cls(*text[len(_KEY_PREFIX) : -1].split("|"))


def key_of_result(job: str, ensemble: str, object_id: int, ref_id: str) -> str:
    """Return the key for a result of an outgoing call."""
    return str(RefKey(job, ensemble, f"{object_id}.{ref_id}"))


def keys_in(data: bytes) -> list[str]:
    """Return the keys of the refs in a pickle or a message."""
    return [key.decode() for key in _KEY.findall(data)]


@stored("ResultKind")
class ResultKind(IntEnum):
    """The kinds of ``RefResult``."""

    #: The payload is the pickled value.
    VALUE = 0
    #: The task has raised the pickled exception, and the text is its traceback.
    RAISED = 1
    #: The call has failed in another way, as by the death of its actor. The payload is the pickled error.
    FAILED = 2
    #: The value is in the object store. The payload is an encoded ``ObjectLocation``, and the text is the value's key.
    STORED = 3
    #: The payload is the value as MessagePack. Only the reply of another replicated object has this kind.
    PLAIN = 4


#: The beginning of an error's text, which is in logs, and so must not change.
#: Older logs have another text, after which the value is lost.
TOO_LARGE_TO_AWAIT = "The result is too large to await"


@stored("RefResult")
class RefResult(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """All that the replicas know of a ref's value."""

    kind: ResultKind
    payload: bytes
    text: str = ""

    @property
    def is_too_large(self) -> bool:
        """Whether this is the error for a value that does not fit into the log, and stays in the object store."""
        return self.kind is ResultKind.FAILED and self.text.startswith(TOO_LARGE_TO_AWAIT)


class ObjectLocation(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The location of a value in Ray's object store: all that a process needs to make an ``ObjectRef`` of it."""

    cluster: str
    id: bytes
    owner_address: bytes
    #: The value itself, as serialized by Ray, if no process holds it.
    inline: bytes = b""


class SentRef(NamedTuple):
    """A ref as it is sent out of the ensemble. It has no ``result`` while its call is unfinished."""

    key: str
    result: RefResult | None
    #: The ``Ref.id``, if the ref is the result of an outgoing call. Ray's ref for that result has a different id.
    result_id: str = ""


class Grounds(IntEnum):
    """The reason for which a Ray job claims an object's outgoing calls. ``tables.dispatchers`` has the rules."""

    GET_IF_EXISTS = 0
    RESUME = 1
    UPGRADE = 2
    FORCED_UPGRADE = 3


class TaskHistory(msgspec.Struct, frozen=True, array_like=True):
    """The environments and the tasks that an object, or a family with its keys, has had."""

    #: The environments of its creator and of its upgrades, the current environment last.
    environments: tuple[JobEnvironment, ...] = ()
    #: Whether its calls wait for a dispatcher with a ``working_dir`` or ``py_modules``.
    needs_files: bool = False
    #: By the digest of each task of its classes, the variable that referred to the task, as in "ingest:embed".
    variables: dict[bytes, str] = {}


@stored("CopiedObject")
class CopiedObject(NamedTuple):
    """The fields of its ``ObjectInfo`` in which a copy differs from its original."""

    object_id: int
    name: str | None
    family: int
    key_text: str


class CallSpec(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A call, as a dispatcher needs it."""

    #: The name of the task, or of the actor's method.
    name: str
    #: For a task: the key of its code in ``DispatchRequests.code``. For an actor: the fields of its ``ActorHandle``.
    target: bytes | tuple[bytes, str, str, bytes]
    #: The pickled (args, kwargs, options), and the refs in them.
    arguments: bytes
    refs: list[SentRef]
    #: For each result, whether a method awaits it already.
    awaited: list[bool]
    #: Whether an earlier dispatcher may have submitted the call, and how many dispatchers were lost while holding it.
    is_repeat: bool
    n_losses: int
    #: Whether the task is the class of an actor, which the call creates (``outgoing.actors``).
    creates_actor: bool = False
    #: How many of those losses were consecutive and unproductive: no call at least as old finished in between.
    n_fruitless_losses: int = 0
    #: The copies that replace the objects in ``arguments``, by the ids of the originals.
    copies: dict[int, CopiedObject] = {}


class DispatchRequest(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request to a dispatcher: submit a call, fetch its values, or cancel it."""

    object_id: int
    call_id: str
    #: Incremented when the request changes: when the call is cancelled, and when a value is wanted.
    revision: int
    #: None if this dispatcher has the call already.
    submission: CallSpec | None
    #: The results whose values are wanted, by their index.
    fetch: dict[int, RefResult]
    #: The keywords of ``ray.cancel``, if that was called.
    cancel: dict[str, bool] | None

    def as_creation(self) -> DispatchRequest:
        """Return a copy of this request whose submission creates an actor."""
        assert self.submission is not None
        return msgspec.structs.replace(self, submission=msgspec.structs.replace(self.submission, creates_actor=True))


class DispatchRequests(msgspec.Struct, array_like=True):
    """The reply to an ``Exchange``: the dispatcher's next requests."""

    requests: list[DispatchRequest] = []
    #: The pickled tasks, by their digests.
    code: dict[bytes, bytes] = {}
    #: The objects that were deleted. Their calls are to be cancelled.
    deleted: list[int] = []
    #: Whether more requests are pending than fit into this reply.
    has_more: bool = False


class Completions(msgspec.Struct, array_like=True):
    """A dispatcher's acknowledgements and completions for one object. Applying them is idempotent."""

    #: The id of the call and the revision, for each request that the dispatcher has received.
    received: list[tuple[str, int]] = []
    #: The id of the call, the index of the result, and the result.
    results: list[tuple[str, int, RefResult]] = []
    #: The failed refs that were dropped, by id, each with whether it was passed to another process.
    dropped: dict[str, bool] = {}
    #: Whether the dispatcher acknowledges the object's deletion.
    knows_deletion: bool = False


class RefsInUse(msgspec.Struct, frozen=True, array_like=True):
    """The reply to a ``FindRefs``."""

    #: The keys of the job's dispatcher that the replicated state still references.
    keys: set[str]
    #: The object and the ref's id for each error that no method has read, and whether its ref was dropped.
    unread: list[tuple[int, str, bool]]
    #: Whether the job has objects that may call Ray, other than finished maps.
    has_objects: bool
    #: For the keys in ``FindRefs.awaited`` whose calls have moved to another job: their keys in that job.
    moved: dict[str, str] = {}


class OutgoingSummary(msgspec.Struct, frozen=True, array_like=True):
    """The reply to a ``DescribeOutgoing``."""

    #: The jobs that need a dispatcher, and those of them whose calls wait for one.
    jobs: list[str] = []
    stalled_jobs: list[str] = []
    #: Texts that name the objects whose calls are on hold, and the objects with refs. Each is empty if there are none.
    held: str = ""
    with_refs: str = ""
    #: The same for the objects whose calls wait for a job with files.
    without_files: str = ""
    #: The jobs that have unfinished calls, or actors, of an object which needs no handle to live.
    working_jobs: list[str] = []
    #: A text that names the objects that would end with the jobs of other clusters, and that no caller references.
    of_other_clusters: str = ""
