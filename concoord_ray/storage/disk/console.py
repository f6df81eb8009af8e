"""A member's standard output and error, which never wait for a disk and never fail.

Ray points both at files in its temporary directory. If that disk stalled, a log line would stop the member's event
loop, and a library that writes in a method would get its object quarantined. If it were full, that write would raise on
one replica only. So the output goes into a bounded queue, and a thread writes it. Output that does not fit, or cannot
be written, is dropped, and a later line says how much.

The descriptors 1 and 2 themselves stay as they are, so that the report of a crash still reaches Ray's files.
"""

from __future__ import annotations

import contextlib
import io
import logging
import os
import sys
import threading
from collections import deque
from collections.abc import Iterator
from typing import Any

from typing_extensions import override

_QUEUE_BYTES = 4 << 20
#: The memory of an item in the queue, besides its bytes.
_ITEM_BYTES = 100
_READ_BYTES = 64 << 10
#: How long an exiting process waits for its output to be written.
_DRAIN_S = 1.0


class QueuedConsole:
    """Writes to this process's descriptors from a thread. Thread-safe."""

    def __init__(self) -> None:
        self._is_active = False
        #: Descriptors and their output. An item stays here while it is written.
        self._queue: deque[tuple[int, bytes]] = deque()
        self._queued_bytes = 0
        self._dropped_bytes = 0
        self._changed = threading.Condition()

    def install(self) -> None:
        """Permanently redirect ``sys.stdout``, ``sys.stderr`` and the log handlers that use them into the queue."""
        self._is_active = True
        threading.Thread(target=self._run, name="concoord-console", daemon=True).start()
        old_stdout = sys.stdout
        old_stderr = sys.stderr
        sys.stdout = self._stream(1)
        sys.stderr = self._stream(2)
        for handler in logging.getLogger().handlers:
            if isinstance(handler, logging.StreamHandler):
                if handler.stream is old_stdout:
                    handler.setStream(sys.stdout)
                elif handler.stream is old_stderr:
                    handler.setStream(sys.stderr)
        self._at_exit = _AtExit(self)  # Drains the queue at ``logging.shutdown``. ``logging`` holds it only weakly.

    @contextlib.contextmanager
    def pipe_to(self, descriptor: int) -> Iterator[int | None]:
        """Yield a pipe that queues output for ``descriptor``, so that a child started in the block avoids the disk too.

        Without ``install`` this yields None, so that the child inherits the descriptor.
        """
        if not self._is_active:
            yield None
            return
        reading, writing = os.pipe()
        try:
            threading.Thread(
                target=self._forward, args=(reading, descriptor), name="concoord-pipe", daemon=True
            ).start()
            yield writing
        finally:
            os.close(writing)  # The child has its own copy. When the child exits, the thread reads EOF and ends.

    def write(self, descriptor: int, data: bytes) -> None:
        """Queue output, or drop it if the queue is full."""
        with self._changed:
            if self._queued_bytes > _QUEUE_BYTES:
                self._dropped_bytes += len(data)
            else:
                self._queue.append((descriptor, data))
                self._queued_bytes += _ITEM_BYTES + len(data)
                self._changed.notify_all()

    def drain(self) -> None:
        """Wait until the queued output is written, for at most ``_DRAIN_S``."""
        with self._changed:
            self._changed.wait_for(lambda: not self._queue, _DRAIN_S)

    def _stream(self, descriptor: int) -> io.TextIOWrapper:
        return io.TextIOWrapper(_QueuedStream(self, descriptor), "utf-8", "backslashreplace", write_through=True)

    def _forward(self, reading: int, descriptor: int) -> None:
        with open(reading, "rb", buffering=0) as pipe:
            while data := pipe.read(_READ_BYTES):
                self.write(descriptor, data)

    def _run(self) -> None:
        """On the writer thread, drain the queue for ever, and report dropped output once writes succeed again."""
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._queue)
                descriptor, data = self._queue[0]  # It stays queued until written, so that ``drain`` waits for it.
            lost_bytes = _write_all(descriptor, data)
            with self._changed:
                self._queue.popleft()
                self._queued_bytes -= _ITEM_BYTES + len(data)
                self._dropped_bytes += lost_bytes
                if self._dropped_bytes and not lost_bytes and not self._queue:
                    dropped = self._dropped_bytes
                    self._dropped_bytes = 0
                    self.write(2, b"\n%d bytes of output were dropped: the disk did not take them\n" % dropped)
                self._changed.notify_all()


def _write_all(descriptor: int, data: bytes) -> int:
    """Write as much as possible, and return the number of bytes that are left."""
    remainder = memoryview(data)
    with contextlib.suppress(OSError):
        while remainder:
            remainder = remainder[os.write(descriptor, remainder) :]
    return len(remainder)


class _QueuedStream(io.RawIOBase):
    """The binary stream of one descriptor."""

    name = "<console>"

    def __init__(self, console: QueuedConsole, descriptor: int) -> None:
        self._console = console
        self._descriptor = descriptor

    @override
    def writable(self) -> bool:
        return True

    @override
    def fileno(self) -> int:
        return self._descriptor

    @override
    def write(self, data: Any) -> int:
        self._console.write(self._descriptor, bytes(data))
        return len(data)


class _AtExit(logging.Handler):
    """Handles no records. ``logging.shutdown`` closes it, which a member also calls before ``os._exit``."""

    def __init__(self, console: QueuedConsole) -> None:
        super().__init__()
        self._console = console

    @override
    def close(self) -> None:
        self._console.drain()
        super().close()


#: The descriptors are those of the process, so there is one console.
CONSOLE = QueuedConsole()
