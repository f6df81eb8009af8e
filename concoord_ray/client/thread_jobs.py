"""Find the asyncio task for which a worker thread of anyio runs a function, such as a FastAPI dependency.

anyio gives each function to any idle thread. A dependency that holds a lock is suspended at its ``yield``, and its
thread goes on to serve other requests. So the caller there is the task, and not the thread.

A task that is cancelled, as by a timeout, *abandons* its job, which runs on. That job and the task's later jobs run at
the same time, so they must be different callers.

anyio has no API for this. If its internals change, each thread counts as one caller again, and a test fails.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from types import FrameType
from typing import Any
from weakref import WeakKeyDictionary, ref

_ANYIO_BACKEND = "anyio._backends._asyncio"
#: By task, the thread and the future of the last job that has acted for it.
_last_jobs: WeakKeyDictionary[object, tuple[int, ref[asyncio.Future[Any]]]] = WeakKeyDictionary()


def is_anyio_worker() -> bool:
    """Return whether this thread belongs to anyio's pool."""
    return type(threading.current_thread()).__module__ == _ANYIO_BACKEND


def future_of_job(frame: FrameType | None) -> asyncio.Future[Any] | None:
    """Return the future that gets the result of the function that a worker thread is running, given its frame."""
    future = None
    while frame is not None:  # The outermost match is the worker's loop.
        if frame.f_code.co_name == "run" and frame.f_globals.get("__name__") == _ANYIO_BACKEND:
            future = frame.f_locals.get("future")
        frame = frame.f_back
    return future


def act_for_task(future: asyncio.Future[Any]) -> object:
    """Return the task for which this thread's job acts from now on, or None if the job is a caller of its own."""
    task = _task_awaiting(future)
    if task is None or (task in _last_jobs and _runs_abandoned(*_last_jobs[task])):
        return None
    _last_jobs[task] = threading.get_ident(), ref(future)
    return task


def _runs_abandoned(thread_id: int, job: ref[asyncio.Future[Any]]) -> bool:
    future = job()
    return future is not None and future.cancelled() and future_of_job(sys._current_frames().get(thread_id)) is future


def _task_awaiting(future: Any) -> object:
    """Return the task that has submitted a job, or None if it has stopped waiting. Any thread may call this."""
    running = asyncio.current_task(future.get_loop())  # Read this first: the task may be about to await the future.
    for callback, _context in future._callbacks or ():
        if hasattr(task := getattr(callback, "__self__", None), "get_coro"):
            return task
    return None if future.done() else running
