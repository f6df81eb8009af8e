"""Keep the user's log handlers off a client's event loop.

A handler that calls the ensemble would wait for the very loop that it runs on. A handler that hangs would prevent the
loop from renewing the session's lease. So every module that logs on that loop gets its logger from
``loop_safe_logger``, which queues the records for another thread.
"""

from __future__ import annotations

import logging
import queue
import threading
import time
import traceback

logger = logging.getLogger(__name__)

#: At most this many records wait for the handlers. Further records are dropped, and counted.
_MAX_RECORDS = 1000
#: In each second, the loop waits this long at most for the handlers.
_WAIT_BUDGET_S = 0.05

#: On a client's loop thread, the attribute ``logs`` is its ``LoopLogs``.
_this_thread = threading.local()


class LoopLogs:
    """The log records of one event loop, on their way to the thread that runs ``handle_all``."""

    def __init__(self) -> None:
        #: Each record comes with a lock that is released when it has been handled. None ends ``handle_all``.
        self._records: queue.SimpleQueue[tuple[logging.LogRecord, threading.Lock] | None] = queue.SimpleQueue()
        self._n_dropped = 0
        #: The second of the last record, and how long the loop may still wait in it.
        self._second = 0
        self._budget_s = 0.0
        self.has_ended = threading.Event()

    def begin(self) -> None:
        """Divert the records of the calling thread to this queue from now on."""
        _this_thread.logs = self
        loop_safe_logger("asyncio")  # The loop itself logs there.

    def end(self) -> None:
        """Let ``handle_all`` return after the records so far."""
        self._records.put(None)

    def add(self, record: logging.LogRecord) -> None:
        """Queue a record, and wait briefly for its handlers, so that a call's warning usually precedes its return."""
        if self._records.qsize() >= _MAX_RECORDS:
            self._n_dropped += 1
            return
        began_s = time.monotonic()
        if int(began_s) != self._second:  # This blocks the loop, so all waits in one second share a small budget.
            self._second = int(began_s)
            self._budget_s = _WAIT_BUDGET_S
        # The log thread releases this lock as a signal. An ``Event`` could deadlock: that thread might run a finalizer
        # that waits for the loop, while it holds the event's inner lock.
        handled = threading.Lock()
        handled.acquire()
        self._records.put((record, handled))
        handled.acquire(timeout=max(0, self._budget_s))
        self._budget_s -= time.monotonic() - began_s

    def handle_all(self) -> None:
        """On the log thread, pass the queued records to their handlers and report dropped records, until ``end``."""
        n_reported = 0
        for record, handled in iter(self._records.get, None):
            try:
                logging.getLogger(record.name).handle(record)
                if n_new := self._n_dropped - n_reported:  # The loop drops records while the queue is full.
                    n_reported += n_new
                    logger.warning("%d log records were dropped, since a log handler of this process was slow", n_new)
            except Exception:  # A handler or a filter has raised, so logging this error would fail too.
                traceback.print_exc()
            handled.release()  # Wake the loop, which waits briefly for each record.
        self.has_ended.set()  # A client that closes waits for this, so that its last records are not lost.


def loop_safe_logger(name: str) -> logging.Logger:
    """Return ``logging.getLogger(name)``, whose handlers from now on never run on a client's loop."""
    named = logging.getLogger(name)
    named.addFilter(_divert)
    return named


def _divert(record: logging.LogRecord) -> bool:
    """Queue a record if this is a client's loop. Return whether this thread is to handle it instead."""
    logs = getattr(_this_thread, "logs", None)
    if logs is not None:
        logs.add(record)
    return logs is None
