"""The threads that the package runs in a user's process. They may still be at work after ``ray.shutdown``."""

from __future__ import annotations

import _thread
import threading
from collections.abc import Callable

from concoord_ray.interpreter.thread_pool import is_exit_error

_this_thread = threading.local()


def mark_as_background() -> None:
    """Record that this thread is the package's, and not the program's."""
    _this_thread.is_background = True


def is_background() -> bool:
    """Return whether this thread is the package's."""
    return hasattr(_this_thread, "is_background")


def in_background(function: Callable[..., object], *arguments: object) -> None:
    """Run a function on a new daemon thread, without waiting for that thread to start.

    ``Thread.start`` would wait. That can deadlock: the garbage collector may run a finalizer on the new thread, and the
    finalizer may make a call that needs the waiting thread.

    Python 3.12 starts no threads during exit, so the function then does not run. Calls in flight do not need it.
    """

    def run() -> None:
        mark_as_background()
        function(*arguments)

    try:
        _thread.start_new_thread(run, ())
    except RuntimeError as error:
        if not is_exit_error(error):
            raise
