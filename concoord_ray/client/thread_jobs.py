"""Find the asyncio task for which a worker thread of anyio runs a function, such as a FastAPI dependency.

anyio gives each function to any idle thread. A dependency that holds a lock is suspended at its ``yield``, and its
thread goes on to serve other requests. So the caller there is the task, and not the thread.

anyio has no API for this. If its internals change, each thread counts as one caller again, and a test fails.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from types import FrameType
from typing import Any

_ANYIO_BACKEND = "anyio._backends._asyncio"


def is_anyio_worker() -> bool:
    """Return whether this thread belongs to anyio's pool."""
    return type(threading.current_thread()).__module__ == _ANYIO_BACKEND


def future_of_job() -> asyncio.Future[Any] | None:
    """Return the future that gets the result of the function that this worker thread is running."""
    future = None
    frame: FrameType | None = sys._getframe()
    while frame is not None:  # The outermost match is the worker's loop.
        if frame.f_code.co_name == "run" and frame.f_globals.get("__name__") == _ANYIO_BACKEND:
            future = frame.f_locals.get("future")
        frame = frame.f_back
    return future


def task_awaiting(future: Any) -> object:
    """Return the task that has submitted a job, or None if it has stopped waiting. Any thread may call this."""
    running = asyncio.current_task(future.get_loop())  # Read this first: the task may be about to await the future.
    for callback, _context in future._callbacks or ():
        if hasattr(task := getattr(callback, "__self__", None), "get_coro"):
            return task
    return None if future.done() else running
