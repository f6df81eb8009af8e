"""Track a call's context, so that an ``extend``, ``lost`` or ``release`` without a token finds the right grant.

A *grant* is an acquired lock or permit. The ensemble selects it (``objects.grant_selection``) from two facts, which are
stored in context variables and sent with the call as a ``BlockId``:

- The enclosing ``with`` blocks. Python propagates them to asyncio tasks and ``asyncio.to_thread``, but not to threads.
- The caller's *job*. A pool's thread serves one request after another, so the thread owns a grant only within the job
  (request) that acquired it. Any other thread, and a task, has one job for its whole life.

Code inside a block only hints at a grant. A block's own calls *name* it, and an *exact* release frees no other grant.
"""

from __future__ import annotations

import itertools
import os
import sys
import time
import weakref
from collections.abc import Iterable
from contextvars import ContextVar
from types import FrameType
from typing import NamedTuple

from msgspec.structs import replace

from concoord_ray.client.client_thread import Client
from concoord_ray.client.pending_call import ACQUIRES
from concoord_ray.protocol.callers import IN_TASK, NO_JOB, BlockId
from concoord_ray.protocol.commands import ObjectInfo


class _KnownJob(NamedTuple):
    """A job that has acquired something."""

    caller: str
    #: The result of ``_future_of_job`` at its first acquire.
    future: object
    number: int


#: Ended blocks accumulate in a chain of tasks. Only this many of the innermost are retained.
_MAX_ENDED_BLOCKS = 64

#: The numbers of blocks and jobs. They start at the current time, because a recovered ensemble may reuse a session id.
_numbers = itertools.count(time.time_ns() // 1000)
#: The blocks of the running code, the innermost last.
_blocks: ContextVar[tuple[BlockContext, ...]] = ContextVar("concoord_blocks", default=())
#: The last job that has acquired something in this context.
_job: ContextVar[_KnownJob] = ContextVar("concoord_job", default=_KnownJob("", None, 0))  # noqa: B039  # It is a tuple.
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=lambda: _blocks.set(()))


class BlockContext:
    """One block over some objects of a client, as the code in it sees it."""

    def __init__(
        self,
        client: object,
        objects: Iterable[ObjectInfo],
        holder: str,
        *,
        is_exact: bool = False,
        is_detached: bool = False,
    ) -> None:
        """Give a new ``with`` block a unique id, by which calls in the block later select its grant."""
        job = job_of(holder, is_acquire=True)  # ``holder`` names the thread or task that enters the ``with`` block.
        # The id that the block's own acquire and release carry. A detached grant outlives its holder.
        self.id = BlockId(holder, next(_numbers), is_exact=is_exact, job=job, is_named=True, is_detached=is_detached)
        self.objects = {_key(client, info) for info in objects}  # Later calls of these objects belong to the block.

    def enter(self) -> None:
        """Make the running code, and the tasks that it starts from now on, belong to this block."""
        outer = _blocks.get()
        if len(outer) > _MAX_ENDED_BLOCKS:
            still_open = (block for block in outer[:-_MAX_ENDED_BLOCKS] if block.id.is_open)
            outer = (*still_open, *outer[-_MAX_ENDED_BLOCKS:])
        _blocks.set((*outer, self))

    def leave(self) -> None:
        """End the block. Idempotent, and callable from any thread.

        Tasks that were started in the block retain it in their contexts, so their calls refer to an ended grant.
        """
        self.id = replace(self.id, is_open=False)
        _blocks.set(tuple(block for block in _blocks.get() if block is not self))

    def is_left_by(self, caller: str) -> bool:
        """Return whether ``caller`` has left this block, although its context still contains the block.

        That is true of the holder once the block was ended from elsewhere, and of the holder's thread in a later Ray
        task. An asyncio task that was started in the block never leaves it.
        """
        if caller == self.id.holder:
            return not self.id.is_open
        return caller.partition(IN_TASK)[0] == self.id.holder.partition(IN_TASK)[0]


def origin_of(client: Client, info: ObjectInfo, caller: str, flags: int) -> BlockId | None:
    """Return the ``BlockId`` to send with a call that does not identify a grant explicitly.

    It describes the innermost enclosing block over the object ``info``, with the holder's other open blocks in
    ``outer``. Outside any block, it has no holder, and carries the numbers of the caller's current job and of its last
    job that acquired a grant. Return None if there is neither a block nor such a job.
    """
    key = _key(client, info)
    job = job_of(caller, is_acquire=flags & ACQUIRES != 0)
    around = [block.id for block in _blocks.get() if key in block.objects and not block.is_left_by(caller)]
    if around:
        inner = around.pop()
        outer = tuple(block.number for block in around if block.is_open and block.holder == inner.holder)
        return replace(inner, is_exact=False, job=job, is_named=False, outer=outer)
    last_job = _job.get()
    return BlockId("", last_job.number, job=job) if last_job.caller == caller else None


def job_of(caller: str, *, is_acquire: bool) -> int:
    """Return the number of the caller's job. The first acquire allocates a number; until then it is ``NO_JOB``."""
    last_job = _job.get()
    if last_job.caller == caller and (last_job.future is None or last_job.future == _future_of_job()):
        return last_job.number
    if not is_acquire:
        return NO_JOB
    job = _KnownJob(caller, _future_of_job(), next(_numbers))
    _job.set(job)
    return job.number


def _future_of_job() -> object:
    """Return a weak reference to the future of the job that this thread runs for a ``ThreadPoolExecutor``, or None.

    This identifies the job where the context cannot: ``asyncio.to_thread`` and anyio give each job a separate context,
    but ``submit`` and ``run_in_executor`` do not.
    """
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        is_in_pool = frame.f_globals.get("__name__") == "concurrent.futures.thread"
        if is_in_pool and (future := getattr(frame.f_locals.get("self"), "future", None)) is not None:
            return weakref.ref(future)
        frame = frame.f_back
    return None


def _key(client: object, info: ObjectInfo) -> object:
    """Return a value that is equal for all handles of one object, or of one key of a family."""
    return weakref.ref(client), info.family or info.object_id, info.key_text
