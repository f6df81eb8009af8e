"""A thread pool that still works while the interpreter exits.

Python stops all thread pools when the main thread ends, before it waits for other threads and runs ``atexit`` handlers.
Python 3.12 then refuses new threads too. But calls continue in those threads, and a driver releases its archives in
such a handler. So this is the only pool that the package uses.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, TypeVar

_Result = TypeVar("_Result")


def is_exit_error(error: RuntimeError) -> bool:
    """Return whether Python has refused a thread, or work for a pool, because the interpreter is exiting."""
    return "interpreter shutdown" in str(error)


class ThreadPool(ThreadPoolExecutor):
    """Runs work on its threads, and on the submitting thread once the interpreter is exiting."""

    _is_closed = False

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:  # noqa: FBT001, FBT002
        """Refuse further work, also while the interpreter exits."""
        self._is_closed = True
        super().shutdown(wait, cancel_futures=cancel_futures)

    def submit(self, function: Callable[..., _Result], /, *args: Any, **kwargs: Any) -> Future[_Result]:
        """Start a call, and return its future. If the interpreter is exiting, run the call on this thread instead."""
        try:
            return super().submit(function, *args, **kwargs)
        except RuntimeError as error:
            # At exit, a pool's threads shut it down themselves, and its error then does not name the interpreter.
            if self._is_closed or "shutdown" not in str(error):
                raise
        future: Future[_Result] = Future()
        try:
            future.set_result(function(*args, **kwargs))
        except Exception as error:
            future.set_exception(error)
        return future
