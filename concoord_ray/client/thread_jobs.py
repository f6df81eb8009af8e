"""Find the asyncio task for which a worker thread of anyio runs a function, such as a FastAPI dependency.

anyio gives each function to any idle thread. A dependency that holds a lock is suspended at its ``yield``, and its
thread goes on to serve other requests. So the caller there is the task, and not the thread.

A task that is cancelled, as by a timeout, may *abandon* its job, which runs on. That job and the task's later jobs run
at the same time, so they must be different callers.

anyio has no API for this. If its internals change, each thread counts as one caller again, and a test fails.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from types import FrameType
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, ref

_ANYIO_BACKEND = "anyio._backends._asyncio"
#: By task, the thread and the future of the last job that has acted for it.
_last_jobs: WeakKeyDictionary[object, tuple[int, ref[asyncio.Future[Any]]]] = WeakKeyDictionary()


class ThreadJob(NamedTuple):
    """A function that a worker thread is running."""

    #: The future that gets the result, and the cancel scope in which the task waits for it.
    future: asyncio.Future[Any]
    scope: Any

    @property
    def is_abandoned(self) -> bool:
        """Whether the task has stopped waiting. From anyio 4.17 on, it then leaves the future pending."""
        return self.future.cancelled() or not getattr(self.scope, "_active", True)


def is_anyio_worker() -> bool:
    """Return whether this thread belongs to anyio's pool."""
    return type(threading.current_thread()).__module__ == _ANYIO_BACKEND


def running_job(frame: FrameType | None) -> ThreadJob | None:
    """Return the job of a worker thread, given its frame."""
    job = None
    while frame is not None:  # The outermost match has taken the job from the worker's queue.
        if frame.f_globals.get("__name__") == _ANYIO_BACKEND and "future" in (variables := frame.f_locals):
            job = ThreadJob(variables["future"], variables.get("cancel_scope"))
        frame = frame.f_back
    return job


def act_for_task(job: ThreadJob) -> object:
    """Return the task for which this thread's job acts from now on, or None if the job is a caller of its own."""
    task = _task_awaiting(job)
    if task is None or (task in _last_jobs and _runs_abandoned(*_last_jobs[task])):
        return None
    _last_jobs[task] = threading.get_ident(), ref(job.future)
    return task


def _runs_abandoned(thread_id: int, future_ref: ref[asyncio.Future[Any]]) -> bool:
    future = future_ref()
    if future is None or (future.done() and not future.cancelled()):
        return False
    job = running_job(sys._current_frames().get(thread_id))
    return job is not None and job.future is future and job.is_abandoned


def _task_awaiting(job: ThreadJob) -> object:
    """Return the task that has submitted a job, or None if it has stopped waiting. Any thread may call this."""
    running = asyncio.current_task(job.future.get_loop())  # Read this first: the task may be about to await the future.
    awaited = _waiter_of(job.future) or job.future
    for callback in _callbacks_of(awaited):
        if hasattr(task := getattr(callback, "__self__", None), "get_coro"):
            return task
    return None if awaited.done() or job.is_abandoned else running


def _waiter_of(future: asyncio.Future[Any]) -> Any:
    """Return the future that a task awaits in ``asyncio.wait([future])``, as anyio does from 4.17 on; or None."""
    for callback in _callbacks_of(future):
        if getattr(callback, "__qualname__", "") == "_wait.<locals>._on_completion":
            return callback.__closure__[callback.__code__.co_freevars.index("waiter")].cell_contents
    return None


def _callbacks_of(future: Any) -> list[Any]:
    return [callback for callback, _context in future._callbacks or ()]
