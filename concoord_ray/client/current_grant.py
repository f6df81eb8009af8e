"""Track the ``with`` blocks of the running code, so that its ``extend``, ``lost`` or ``release`` means their grant.

Code belongs to the blocks that it is in, and to those in which its task or thread was started, even after they have
ended. A call names the innermost such block of its object, and the ensemble finds the grant (``objects.expiries``).
An ``acquire`` without ``with`` begins a block too, for the tasks and threads that its caller starts afterwards. That
one is *implicit*: it lasts until the caller acquires the object again, and does not bind the caller itself.

The blocks are in a context variable, which asyncio passes on to tasks. Python does not pass it on to threads. So the
first block of a process wraps ``Thread.start`` and ``ThreadPoolExecutor.submit``, as OpenTelemetry does for its spans.
No other context variable is passed on.
"""

from __future__ import annotations

import functools
import itertools
import os
import threading
import weakref
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from typing import Any

from msgspec.structs import replace

from concoord_ray.protocol.callers import IN_TASK, BlockId
from concoord_ray.protocol.commands import ObjectInfo

#: Ended blocks pile up in a chain of tasks, and implicit ones over a family's keys. Only the innermost so many stay.
_MOST_ENDED = 64

_numbers = itertools.count(1)
#: The blocks of the running code, the innermost last.
_blocks: ContextVar[tuple[BlockContext, ...]] = ContextVar("concoord_blocks", default=())
#: Returns them. Most calls are in none, and need no search.
running_blocks = _blocks.get
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=lambda: _blocks.set(()))


class BlockContext:
    """One block over some objects of a client, as the code in it sees it."""

    def __init__(self, client: object, objects: Iterable[ObjectInfo], holder: str, *, is_exact: bool = False) -> None:
        self.id = BlockId(holder, next(_numbers), is_exact)
        self.objects = {_key(client, each) for each in objects}
        self.is_implicit = False

    def enter(self, *, instead_of: BlockContext | None = None) -> None:
        """Let the running code, and what it starts from now on, belong to this block."""
        _pass_on_to_threads()
        outer = _blocks.get() if instead_of is None else _without(instead_of)
        if len(outer) > _MOST_ENDED:
            lasting = [each for each in outer[:-_MOST_ENDED] if each.id.is_open and not each.is_implicit]
            outer = (*lasting, *outer[-_MOST_ENDED:])
        _blocks.set((*outer, self))

    def leave(self) -> None:
        """End the block. What was started in it now belongs to a grant that is over. Safe to repeat, on any thread."""
        self.id = replace(self.id, is_open=False)
        _blocks.set(_without(self))

    def is_left_by(self, caller: str) -> bool:
        """Return whether this is the holder, past a block that was ended from elsewhere or by its Ray task's end."""
        if caller == self.id.holder:
            return not self.id.is_open
        return caller.partition(IN_TASK)[0] == self.id.holder.partition(IN_TASK)[0]


def _without(block: BlockContext) -> tuple[BlockContext, ...]:
    blocks = _blocks.get()
    return blocks[:-1] if blocks[-1:] == (block,) else tuple(each for each in blocks if each is not block)


def before_acquire(client: object, info: ObjectInfo, caller: str) -> BlockId:
    """Return the caller's own ``with`` block over this object, or else begin an implicit block and return that."""
    outer = _innermost(client, info, caller)
    if outer is not None and not outer.is_implicit and outer.id.holder == caller:
        return outer.id
    block = BlockContext(client, (info,), caller)
    block.is_implicit = True
    block.enter(instead_of=outer if outer and outer.is_implicit else None)
    return block.id


def current_block(client: object, info: ObjectInfo, caller: str, *, is_acquire: bool) -> BlockId | None:
    """Return the block that a call of an object belongs to, or None if there is none."""
    block = _innermost(client, info, caller)
    return None if block is None or (block.is_implicit and block.id.holder == caller and not is_acquire) else block.id


def _innermost(client: object, info: ObjectInfo, caller: str) -> BlockContext | None:
    key = _key(client, info)
    for block in reversed(_blocks.get()):
        if key in block.objects and not block.is_left_by(caller):
            return block
    return None


def _key(client: object, info: ObjectInfo) -> object:
    return weakref.ref(client), info.family or info.object_id, info.key_text


def _run_in(blocks: tuple[BlockContext, ...], function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    before = _blocks.set(blocks)
    try:
        return function(*args, **kwargs)
    finally:
        _blocks.reset(before)


def _run_thread(blocks: tuple[BlockContext, ...], thread: threading.Thread, run: Callable[[], None]) -> None:
    vars(thread).pop("run", None)  # It refers to the thread, which would then be freed only by the garbage collector.
    _run_in(blocks, run)


@functools.cache
def _pass_on_to_threads() -> None:
    """Pass the blocks on to new threads. In a pool they go to the job instead, since its thread runs others' too."""
    start = threading.Thread.start
    submit: Callable[..., Any] = ThreadPoolExecutor.submit

    @functools.wraps(start)
    def start_in_blocks(thread: threading.Thread) -> None:
        if blocks := _blocks.get():
            vars(thread)["run"] = functools.partial(_run_thread, blocks, thread, thread.run)
        start(thread)

    @functools.wraps(submit)
    def submit_in_blocks(pool: ThreadPoolExecutor, job: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if (blocks := _blocks.get()) and type(pool).__name__ != "InterpreterPoolExecutor":  # That pickles its jobs.
            job = functools.partial(_run_in, blocks, job)
        return _run_in((), submit, pool, job, *args, **kwargs)

    threading.Thread.start, ThreadPoolExecutor.submit = start_in_blocks, submit_in_blocks  # type: ignore[method-assign, assignment]
