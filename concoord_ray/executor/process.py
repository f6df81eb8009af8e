"""The executor process: the only process of a replica that runs user code.

It has one thread, so that it is safe to fork, and handles one request of its replica at a time. A fork serves as a
standby to roll back to after a crash, or takes a snapshot. Each process has its own socket, and its own **marker**:
shared memory that shows the replica which user code is running. ``supervision.executor_process`` is the replica's end
of the connection, and ``supervision.supervisor`` decides what to request.
"""

from __future__ import annotations

import contextlib
import faulthandler
import gc
import mmap
import os
import pickle
import resource
import select
import signal
import socket
import struct
import sys
import threading
from pathlib import Path
from typing import Any

import msgspec

from concoord_ray.executor.handler import RequestHandler
from concoord_ray.executor.sandbox.captured_stdout import capture_output
from concoord_ray.executor.sandbox.sandbox import SANDBOX
from concoord_ray.executor.sandbox.side_effects import watch_side_effects
from concoord_ray.interpreter.allocator import retain_until_trimmed
from concoord_ray.protocol.commands import encode_message
from concoord_ray.protocol.execution_marker import MARKER, SIZE_BYTES
from concoord_ray.protocol.executor_messages import (
    READ_BYTES,
    Execute,
    ExecutorRequest,
    ExecutorResponse,
    Fork,
    Forked,
    Save,
)
from concoord_ray.protocol.executor_results import Usage
from concoord_ray.protocol.net.frames import FrameParser, Payload, frames
from concoord_ray.runtime.context import Inside

#: Snapshots have a lower priority than calls, unless the calls wait for them.
_NICENESS = 5
#: A dying replica's descriptors close one by one. Standard input closes at most this long after the socket.
_DYING_S = 1.0
#: The thread in which jemalloc returns memory to the system. A fork works without it. ``import pyarrow`` starts one.
_ALLOCATOR_THREAD = b"jemalloc_bg_thd\n"


_decode = msgspec.msgpack.Decoder(ExecutorRequest).decode


class _ReplicaConnection:
    """The blocking connection to the replica, and the file for this process's marker and crash report."""

    def __init__(self, socket_descriptor: int, marker_descriptor: int) -> None:
        """Take over the socket, and map the marker file, which also receives this process's traceback on a crash."""
        self._socket = socket.socket(fileno=socket_descriptor)
        self._socket.settimeout(None)
        self._socket.set_inheritable(False)  # Otherwise a subprocess of user code would keep it open after a crash.
        self._marker_descriptor = marker_descriptor
        self._parser = FrameParser()
        #: Requests that have arrived and were not handled yet, still encoded.
        self._received: list[Payload] = []
        #: The socket and the marker file for the next forked child. They came with the last ``Fork`` request.
        self._descriptors: tuple[int, ...] = ()
        #: The forked processes that have not been reaped yet.
        self._children: list[int] = []
        MARKER.memory = mmap.mmap(marker_descriptor, SIZE_BYTES)
        faulthandler.enable(marker_descriptor, all_threads=False)

    def receive(self) -> ExecutorRequest:
        """Block for the next request, and store any descriptors sent with it for ``fork``. Raises EOFError on close."""
        while not self._received:
            data, ancillary, _, _ = self._socket.recvmsg(READ_BYTES, 64)  # 64 bytes for ancillary data.
            if not data:
                raise EOFError
            if ancillary:
                _level, _kind, descriptors = ancillary[0]
                self._descriptors = struct.unpack("2i", descriptors)  # The child's socket and marker file.
            self._received = self._parser.feed(data) or self._parser.read_remainder(self._socket.recv_into)
        payload = self._received.pop(0)
        request: ExecutorRequest = _decode(payload if isinstance(payload, bytes) else payload.head)
        if not isinstance(payload, bytes):  # A large log value follows the request unencoded, to avoid a copy.
            assert type(request) is Execute, "only the last value of a job is attached"
            request.values.append(payload.value)
        return request

    def respond(self, response: ExecutorResponse) -> None:
        """Send a response."""
        self._socket.sendall(frames(encode_message(response)))

    def leave(self) -> None:
        """In a newly forked process, close the socket and stop writing to the marker: both belong to the parent."""
        self._socket.close()
        MARKER.memory = bytearray(SIZE_BYTES)

    def fork(self, usage: Usage, *, is_trimmed: bool) -> _ReplicaConnection:
        """Fork, and report the child's pid. Return this connection in the parent, and a new connection in the child.

        The response also piggybacks the state's resource ``usage``, so that calls need not compute it, and whether free
        memory was returned to the OS (``is_trimmed``). If it was not, another fork is needed.
        """
        self._children = [pid for pid in self._children if not _has_ended(pid)]  # This reaps exited children.
        try:
            pid = os.fork()
        except OSError:
            pid = 0  # In ``Forked``, 0 means that the fork failed.
        else:
            if pid == 0:
                os.close(self._marker_descriptor)
                return _ReplicaConnection(*self._descriptors)  # The socket and marker that came with the request.
            self._children.append(pid)
        for descriptor in self._descriptors:  # Only the child uses these.
            os.close(descriptor)
        self.respond(Forked(pid=pid, has_threads=_has_threads(), usage=usage, is_trimmed=is_trimmed))
        return self


def _has_threads() -> bool:
    """Return whether a library has started a thread. A fork copies no such thread, so the library may fail there."""
    try:
        threads = list(Path("/proc/self/task").iterdir())
    except OSError:  # Not Linux: only Python's own threads can be counted.
        return threading.active_count() > 1
    names = []
    for thread in threads:
        with contextlib.suppress(OSError):  # The thread has exited.
            names.append((thread / "comm").read_bytes())
    return len(names) - names.count(_ALLOCATOR_THREAD) > 1


def _has_ended(pid: int) -> bool:
    """Return whether a child has ended, and reap it if so."""
    try:
        ended_pid, _ = os.waitpid(pid, os.WNOHANG)
    except ChildProcessError:  # SIGCHLD is ignored, as in Ray's workers: the kernel has reaped it.
        return True
    return ended_pid != 0


def _on_gc(phase: str, _: Any) -> None:
    """Record in the marker whether the garbage collector runs, since a finalizer may crash or hang in any call."""
    MARKER.collecting(is_running=phase == "start")


def main(socket_descriptor: int, marker_descriptor: int) -> None:
    """Serve the replica until it closes the connection. Standard input supplies the arguments of ``RequestHandler``.

    Standard input then stays open for as long as the replica lives. The replica's executor processes form one process
    group, and the first of them to see standard input close kills the whole group. Otherwise an executor that is stuck
    in a method would never notice that the replica has died.
    """
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # A core dump would delay the standby's start.
    # If one of these signals were sent to the process group, it would end the standby too.
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)
    sys.breakpointhook = lambda *_, **__: None  # A debugger has no terminal here, and would block all calls.
    Inside.is_executor = True
    capture_output()  # What a method prints goes to its caller.
    retain_until_trimmed()  # Make malloc reuse freed memory, until ``handler.trim`` returns it before a fork.
    with SANDBOX, contextlib.suppress(EOFError, OSError):  # The sandbox makes clocks and random numbers deterministic.
        handler = RequestHandler(*pickle.load(sys.stdin.buffer))
        connection = _ReplicaConnection(socket_descriptor, marker_descriptor)
        # Any forked child closes its parent's socket, and stops writing to its parent's marker.
        os.register_at_fork(after_in_child=lambda: connection.leave())  # noqa: PLW0108  # Forks rebind ``connection``.
        watch_side_effects(handler.machine)
        gc.freeze()  # Later collections need not scan the objects from start-up.
        gc.callbacks.append(_on_gc)  # The marker then shows whether a crash happened in a finalizer.
        while True:
            request = connection.receive()
            if type(request) is Fork:
                connection = connection.fork(handler.machine.usage(), is_trimmed=handler.trim())
                continue
            if type(request) is Save and request.is_in_background:
                os.nice(_NICENESS)
            handler.handle(request, connection.respond)
            del request  # The next request can then reuse the memory of a large one.
    # The socket has closed. If standard input closes too, the replica has died, and did not just drop this process.
    readable, _, _ = select.select([0], [], [], _DYING_S)
    if readable:
        os.killpg(0, signal.SIGKILL)
    os._exit(0)
