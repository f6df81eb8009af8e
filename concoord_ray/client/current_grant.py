"""Tell the ensemble where a call comes from, for an ``extend``, ``lost`` or ``release`` that names no grant.

The ensemble chooses the grant (``objects.grant_selection``) from two facts, which context variables keep:

- The ``with`` blocks that the code is in. Python passes them on to tasks and to ``asyncio.to_thread``, not to threads.
- The caller's *job*. A pool's thread works for one request after another, so a grant is a thread's own only within the
  job that has acquired it. Any other thread, and a task, has one job for its whole life.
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

from msgspec.structs import replace

from concoord_ray.client.client_thread import Client
from concoord_ray.client.pending_call import TAKES
from concoord_ray.protocol.callers import IN_TASK, NO_JOB, BlockId
from concoord_ray.protocol.commands import ObjectInfo

#: Ended blocks pile up in a chain of tasks. Only the innermost so many stay.
_MOST_ENDED = 64

#: The numbers of blocks and jobs. They begin at the time, because a recovered ensemble may repeat a session's number.
_numbers = itertools.count(time.time_ns() // 1000)
#: The blocks of the running code, the innermost last.
_blocks: ContextVar[tuple[BlockContext, ...]] = ContextVar("concoord_blocks", default=())
#: The last job that has acquired something in this context: its caller, its ``_future_of_job``, and its number.
_job: ContextVar[tuple[str, object, int]] = ContextVar("concoord_job", default=("", None, 0))
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=lambda: _blocks.set(()))


class BlockContext:
    """One block over some objects of a client, as the code in it sees it."""

    def __init__(self, client: object, objects: Iterable[ObjectInfo], holder: str, *, is_exact: bool = False) -> None:
        self.id = BlockId(holder, next(_numbers), is_exact, job=job_of(holder, is_acquire=True), is_named=True)
        self.objects = {_key(client, each) for each in objects}

    def enter(self) -> None:
        """Let the running code, and the tasks that it starts from now on, belong to this block."""
        outer = _blocks.get()
        if len(outer) > _MOST_ENDED:
            outer = (*(each for each in outer[:-_MOST_ENDED] if each.id.is_open), *outer[-_MOST_ENDED:])
        _blocks.set((*outer, self))

    def leave(self) -> None:
        """End the block. Tasks that were started in it now mean a grant that is over. Safe to repeat, on any thread."""
        self.id = replace(self.id, is_open=False)
        _blocks.set(tuple(each for each in _blocks.get() if each is not self))

    def is_left_by(self, caller: str) -> bool:
        """Return whether this is the holder, past a block that was ended from elsewhere or by its Ray task's end."""
        if caller == self.id.holder:
            return not self.id.is_open
        return caller.partition(IN_TASK)[0] == self.id.holder.partition(IN_TASK)[0]


def origin_of(client: Client, info: ObjectInfo, caller: str, flags: int) -> BlockId | None:
    """Return the ``block`` of a call that names no grant."""
    key = _key(client, info)
    job = job_of(caller, is_acquire=flags & TAKES != 0)
    blocks = [each.id for each in _blocks.get() if key in each.objects and not each.is_left_by(caller)]
    block = BlockId("", _job.get()[2], job=job) if _job.get()[0] == caller else None
    if blocks:
        inner = blocks.pop()
        outer = tuple(each.number for each in blocks if each.is_open and each.holder == inner.holder)
        block = replace(inner, is_exact=False, job=job, is_named=False, outer=outer)
    return block


def job_of(caller: str, *, is_acquire: bool) -> int:
    """Return the number of the caller's job. It gets one with its first acquire, and until then has ``NO_JOB``."""
    known, future, number = _job.get()
    if known == caller and (future is None or future == _future_of_job()):
        return number
    if not is_acquire:
        return NO_JOB
    _job.set((caller, _future_of_job(), number := next(_numbers)))
    return number


def _future_of_job() -> object:
    """Return a weak reference to the future of the job that this thread runs for a ``ThreadPoolExecutor``, or None.

    ``asyncio.to_thread`` and anyio give each job a context of its own, but ``submit`` and ``run_in_executor`` do not.
    """
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        is_pools = frame.f_globals.get("__name__") == "concurrent.futures.thread"
        if is_pools and (future := getattr(frame.f_locals.get("self"), "future", None)) is not None:
            return weakref.ref(future)
        frame = frame.f_back
    return None


def _key(client: object, info: ObjectInfo) -> object:
    return weakref.ref(client), info.family or info.object_id, info.key_text
