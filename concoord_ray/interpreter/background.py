"""The threads that the package runs in a user's process, and for which no call waits."""

from __future__ import annotations

import _thread
from collections.abc import Callable

from concoord_ray.interpreter.thread_pool import is_exit_error


def in_background(function: Callable[..., object], *arguments: object) -> None:
    """Run a function on a new daemon thread, without waiting for that thread to start.

    ``Thread.start`` would wait. That can deadlock: the garbage collector may run a finalizer on the new thread, and the
    finalizer may make a call that needs the waiting thread.

    Python 3.12 starts no threads during exit, so the function then does not run. Calls in flight do not need it.
    """
    try:
        _thread.start_new_thread(function, arguments)
    except RuntimeError as error:
        if not is_exit_error(error):
            raise
