"""Thread pools that still work while the interpreter exits.

Python stops all thread pools when the main thread ends, before it waits for other threads and runs ``atexit`` handlers.
Python 3.12 then refuses new threads too. But calls continue in those threads, and a driver releases its archives in
such a handler. So these are the only pools that the package uses.
"""

from __future__ import annotations

import queue
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any, TypeVar

from typing_extensions import override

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
        """Start a call, and return its future, also while the interpreter exits."""
        try:
            return super().submit(function, *args, **kwargs)
        except RuntimeError as error:
            # At exit, a pool's threads shut it down themselves, and its error then does not name the interpreter.
            if self._is_closed or "shutdown" not in str(error):
                raise
        future: Future[_Result] = Future()
        self._run_at_exit(partial(_resolve, future, partial(function, *args, **kwargs)))
        return future

    def _run_at_exit(self, work: Callable[[], None]) -> None:
        work()


class LoopPool(ThreadPool):
    """The default executor of an event loop, which must never run the work itself, since the work may block.

    Its owner starts a spare daemon thread in ``serve_at_exit`` beforehand, because Python 3.12 starts none at exit.
    """

    def __init__(self, initializer: Callable[[], None]) -> None:
        super().__init__(initializer=initializer)
        #: The work for the spare thread; None ends that thread.
        self._work_at_exit: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()

    def serve_at_exit(self) -> None:
        """Run the work that is submitted while the interpreter exits. Returns after ``shutdown``."""
        for work in iter(self._work_at_exit.get, None):
            work()

    @override
    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        self._work_at_exit.put(None)
        super().shutdown(wait, cancel_futures=cancel_futures)

    @override
    def _run_at_exit(self, work: Callable[[], None]) -> None:
        self._work_at_exit.put(work)


def _resolve(future: Future[_Result], function: Callable[[], _Result]) -> None:
    """Call a function, unless its future is cancelled, and store the outcome there."""
    if not future.set_running_or_notify_cancel():
        return
    try:
        future.set_result(function())
    except Exception as error:
        future.set_exception(error)
