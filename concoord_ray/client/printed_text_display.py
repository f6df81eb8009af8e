"""Write the output of replicated methods to the calling process's stdout and stderr (``protocol.printed_text``)."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable

from concoord_ray.protocol.commands import encode_message
from concoord_ray.protocol.printed_text import Printed
from concoord_ray.roles.process.stream_writer import write_output

#: At most this much output is buffered for a blocked stream, such as a pipe to ``less``.
_QUEUE_BYTES = 16 << 20


class Printer:
    """Writes output in the order of its arrival.

    The client's loop only queues it: while a stream blocks, the loop could not renew the session's lease.
    """

    def __init__(self, write: Callable[[bytes], None] = write_output) -> None:
        self._write = write
        self._queue: deque[bytes] = deque()
        # Only the loop changes these two totals, so it needs no lock.
        self._queued_bytes = 0
        self._dropped_bytes = 0
        # The holder of ``_writing`` changes these two.
        self._written_bytes = 0
        self._reported_bytes = 0
        # Reentrant, because the garbage collector may run a finalizer that makes a call.
        self._writing = threading.RLock()

    def queue(self, output: bytes) -> None:
        """Buffer output for the next ``flush``, or drop and count it if the queue is full. Only the loop calls this."""
        if self._queued_bytes - self._written_bytes >= _QUEUE_BYTES:
            self._dropped_bytes += len(output)
        else:
            self._queued_bytes += len(output)
            self._queue.append(output)

    def write(self, output: bytes) -> None:
        """Write output on this thread, after all that is queued."""
        with self._writing:
            self.flush()
            self._write(output)

    def flush(self) -> None:
        """Write the queued output, or wait until another thread has written it. Report output that a full queue lost.

        The client's event loop only queues output, and leaves this to other threads. A blocked stream would otherwise
        stop the loop's keepalives, and the process would lose its session and its locks.
        """
        with self._writing:
            while self._queue:
                output = self._queue.popleft()
                self._written_bytes += len(output)
                self._write(output)
            if unreported_bytes := self._dropped_bytes - self._reported_bytes:
                self._reported_bytes += unreported_bytes
                notice = (
                    f"{unreported_bytes} bytes of output were dropped, since this process did not write it in time."
                )
                self._write(encode_message([Printed("concoord", is_stderr=True, data=notice.encode())]))
