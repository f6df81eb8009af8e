"""Callers, the threads or tasks that make calls, and scopes, the sets of callers that end together (Rule R5).

"Job" means a Ray job here, except in ``BlockId``, where it is the work that a pool thread does for one request.
"""

from __future__ import annotations

import functools
import zlib
from typing import NamedTuple

import msgspec

from concoord_ray.protocol.tags import stored

#: Separates the thread's name from its Ray task in a caller's name.
IN_TASK = "@"


@stored("Scope")
class Scope(NamedTuple):
    """The callers whose locks and permits are released together.

    These are the callers in one Ray task of a session or, if ``task`` is empty, its callers outside of any task.
    """

    session: int
    task: str


@stored("CallSite")
class CallSite(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The origin of a call that may wait. It is used only in ``reports``, which explains the fields."""

    file: str = ""
    line: int = 0
    function: str = ""
    task: str = ""
    actor: str = ""
    in_block: bool = False
    is_blocked: bool = False
    has_timeout: bool = False


class JobEnvironment(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A summary of a process's ``runtime_env``. The ``runtime_env`` itself may contain secrets, so it is not stored."""

    #: A hash, which is empty for an empty ``runtime_env``. Ray names files by their contents, so it covers those too.
    digest: str
    #: Whether it has a ``working_dir`` or ``py_modules``. Ray keeps those only in the cluster that they were sent to.
    has_files: bool
    cluster: str


class Creator(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The Ray job and the source line that created an object. Each field is empty if unknown."""

    #: As ``ray_private.worker.current_job`` names it.
    job: str = ""
    file: str = ""
    line: int = 0
    #: Set only by a creator that will start a dispatcher for the object.
    environment: JobEnvironment | None = None
    #: The Ray namespace that the job was given, if the object has a name and no namespace of its own.
    namespace: str = ""


def cluster_of(name: str) -> str:
    """Return the cluster of a Ray job or a process, which is the first part of its name. Empty for an empty name."""
    return name.partition("/")[0]


def is_of_other_cluster(name: str, cluster: str) -> bool:
    """Return whether a Ray job or a process is outside of ``cluster``. False if either cluster is unknown."""
    return cluster != "" and cluster_of(name) not in ("", cluster)


def driver_of(job: str) -> str:
    """Return the name in ``Ended`` for a job whose driver has exited, but whose objects still run tasks or actors."""
    return f"{job}/driver"


def job_id_of(job: str) -> str:
    """Return Ray's id of a job that is named as in ``Creator.job``."""
    return job.rpartition("/")[2]


def extra_job_name(job: str, environment: JobEnvironment) -> str:
    """Return the name for an additional dispatcher of a Ray job. Serve applications, for example, share one job."""
    return f"{job}:{environment.digest[:6]}"


def base_job_name(job: str) -> str:
    """Undo ``extra_job_name``."""
    return job.partition(":")[0]


@stored("BlockId")
class BlockId(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The grant that a call names, or else the ``with`` block and the job it comes from (``client.current_grant``)."""

    #: The name of the caller that has entered the block. Empty outside of blocks.
    holder: str
    #: Increases with each block and job of a process. Outside of blocks, it is the number of the caller's last job.
    number: int
    #: Whether a release is only for the block's grant. Otherwise it may be a signal, as in ``threading``.
    is_exact: bool = False
    is_open: bool = True
    #: The number of the caller's job.
    job: int = 0
    #: Whether the block itself, or a ``Grant``, makes the call, as opposed to code inside the block.
    is_named: bool = False
    #: The numbers of the holder's other open blocks over the same object.
    outer: tuple[int, ...] = ()
    #: The holder's session, if the grant was passed to another process. The call then counts as the holder's.
    session: int = 0
    #: Whether the block's grant outlives the caller that has acquired it.
    is_detached: bool = False

    @property
    def names_detached_grant(self) -> bool:
        """Whether a ``holding(detach=True)`` block itself makes the call."""
        return self.is_named and self.is_detached


#: The ``job`` of a caller that has acquired nothing in its current job.
NO_JOB = 1
#: The block of a call that is outside of any block, and whose caller has acquired nothing in its current job.
NO_BLOCK = BlockId("", 0, job=NO_JOB)


@stored("Owner")
class Owner(msgspec.Struct, frozen=True, gc=False):
    """The caller of a method: one thread or asyncio task of one session, as ``threading`` distinguishes callers.

    Fields of this type are called ``owner`` in snapshots and reports. In prose, "owner" is reserved for archives.
    """

    session: int
    name: str
    #: The name that the caller has chosen for ``inspect()``. Comparisons of callers ignore it.
    label: str | None = None
    #: The site of the call that waits or has acquired. Comparisons ignore it too.
    site: CallSite | None = None
    #: The block that this call belongs to. Comparisons ignore it too.
    block: BlockId | None = None

    def __eq__(self, other: object) -> bool:
        return type(other) is Owner and self.session == other.session and self.name == other.name

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return zlib.crc32(self.name.encode(), self.session)  # The same in every process.

    @property
    def scope(self) -> Scope:
        """The scope that the caller belongs to."""
        return _scope_of(self.session, self.name)

    @property
    def thread(self) -> tuple[Scope, str]:
        """A key that all asyncio tasks of one thread share (``client.caller_names``)."""
        return self.scope, self.name.partition("/")[0]


@functools.lru_cache(maxsize=4096)
def _scope_of(session: int, owner: str) -> Scope:
    return Scope(session, owner.partition(IN_TASK)[2])


#: The holder of all grants that outlive their callers. No session has the id 0, so this caller never ends.
DETACHED = Owner(0, "detached")


def detached(caller: Owner) -> Owner:
    """Return ``DETACHED``, with the label and call site of the acquiring ``caller``, for reports."""
    block = None
    if caller.block is not None and caller.block.names_detached_grant:
        block = msgspec.structs.replace(caller.block, session=caller.session)  # Lets its ``Grant`` find the grant.
    return Owner(DETACHED.session, DETACHED.name, caller.label, caller.site, block)
