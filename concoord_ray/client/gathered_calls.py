"""Keep a grant revocable while it lies in an unfinished ``asyncio.gather``.

A ``gather`` that is cancelled, or fails, discards the results that have already arrived. If it has created a call's
task itself, no other code can read that task's result, so the lock or item can safely be given back.

asyncio has no API for these links. Where they are missing, a result counts as received when its task ends.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from functools import partial
from types import FrameType
from typing import Any
from weakref import WeakKeyDictionary

from concoord_ray.client.caller_names import current_task
from concoord_ray.client.pending_call import PendingCall
from concoord_ray.config import Config
from concoord_ray.protocol.net.loop_logs import loop_safe_logger

logger = loop_safe_logger(__name__)

#: The modules whose coroutines only pass a result on, as ``asyncio.wait_for`` does.
_TRANSPARENT_MODULES = (f"{__name__.partition('.')[0]}.", "asyncio.tasks")
_GATHER_CALLBACK = "gather.<locals>._done_callback"
#: A process's unfinished gathers may hold this share of its quota in the reply cache.
_SHARE_OF_QUOTA = 0.25
_NOT_GIVEN_BACK = (
    "A gather was cancelled or has failed after more than %d bytes of results had arrived, and what the further calls "
    "had taken cannot go back. Gather fewer at a time, or raise max_unacknowledged_bytes."
)


class Gather:
    """One ``asyncio.gather`` that holds grants."""

    def __init__(self, future: Any) -> None:
        #: The types of the coroutines that the ``gather`` runs. A child that is no task has None.
        self.coroutine_types = {type(getattr(child, "get_coro", lambda: None)()) for child in future._children}
        #: Whether ``GatherQuota`` has refused one of its results.
        self.is_over_quota = False
        self._listeners: list[Callable[[bool], None]] = []
        # Run before the awaiting tasks wake up, to see whether a late cancellation will hide the results from them.
        callbacks = list(future._callbacks or ())
        self._readers = [getattr(callback, "__self__", None) for callback, _ in callbacks if _is_reader(callback)]
        for callback, _ in callbacks:
            future.remove_done_callback(callback)
        future.add_done_callback(self._ended)
        for callback, context in callbacks:
            future.add_done_callback(callback, context=context)

    def on_end(self, listener: Callable[[bool], None]) -> None:
        """Call ``listener`` when the ``gather`` ends, with whether its results reach the code that awaits it."""
        self._listeners.append(listener)

    def _ended(self, future: Any) -> None:
        _gathers.pop(future, None)
        is_too_late = bool(self._readers) and all(getattr(task, "_must_cancel", False) for task in self._readers)
        is_returned = not future.cancelled() and future._exception is None and not is_too_late
        for listener in self._listeners:
            listener(is_returned)


class GatherQuota:
    """Bounds the replies that stay unacknowledged for a client's gathers.

    The ensemble refuses a process's calls while its unacknowledged replies exceed their quota. A ``gather`` that held
    that much would wait for calls that cannot run.
    """

    def __init__(self, config: Config) -> None:
        self._max_bytes = int(config.max_unacknowledged_bytes * _SHARE_OF_QUOTA)
        self._held_bytes = 0

    def reserve(self, gather: Gather, call: PendingCall) -> bool:
        """Count an answered call's reply until ``gather`` ends. Return False if it does not fit."""
        size_bytes = len(getattr(call.outcome, "payload", b""))
        if self._held_bytes + size_bytes <= self._max_bytes:
            self._held_bytes += size_bytes
            gather.on_end(partial(self._free, size_bytes))
            return True
        if not gather.is_over_quota:
            gather.is_over_quota = True
            gather.on_end(self._warn_if_discarded)
        return False

    def _free(self, size_bytes: int, _is_returned: bool) -> None:  # noqa: FBT001
        self._held_bytes -= size_bytes

    def _warn_if_discarded(self, is_returned: bool) -> None:  # noqa: FBT001
        if not is_returned:
            logger.warning(_NOT_GIVEN_BACK, self._max_bytes)


_gathers: WeakKeyDictionary[asyncio.Future[Any], Gather] = WeakKeyDictionary()


def find_gather() -> Gather | None:
    """Return the ``gather`` that alone receives what the calling coroutine returns, or None."""
    task: Any = current_task()
    if getattr(task, "_log_destroy_pending", True):  # ``gather`` clears this in the tasks that it creates.
        return None
    future = _gathering_future(task)
    if future is None or not _is_passed_to_task(sys._getframe(1), task.get_coro()):
        return None
    if future.done():  # Another of its children has failed. A new ``Gather`` ends in the loop's next iteration.
        return Gather(future)
    if future not in _gathers:
        _gathers[future] = Gather(future)
    return _gathers[future]


def _is_reader(callback: object) -> bool:
    """Return whether a done callback may read the results. From Python 3.14 on, ``gather`` adds one for bookkeeping."""
    return getattr(getattr(callback, "func", None), "__name__", "") != "_discard_awaited_by"


def _gathering_future(task: Any) -> Any:
    for callback, _context in task._callbacks or ():
        if getattr(callback, "__qualname__", "") == _GATHER_CALLBACK:
            cell = dict(zip(callback.__code__.co_freevars, callback.__closure__, strict=True)).get("outer")
            return None if cell is None else cell.cell_contents
    return None


def _is_passed_to_task(frame: FrameType | None, coroutine: Any) -> bool:
    """Return whether no user code lies between a running frame and its task's coroutine, which may be an ObjectRef."""
    if not hasattr(coroutine, "cr_frame"):
        return type(coroutine).__module__.startswith(_TRANSPARENT_MODULES)
    while frame is not None and frame.f_globals.get("__name__", "").startswith(_TRANSPARENT_MODULES):
        if frame is coroutine.cr_frame:
            return True
        frame = frame.f_back
    return False
