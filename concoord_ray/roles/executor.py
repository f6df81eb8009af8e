"""The executor process: the only process of a replica that runs user code.

It has one thread, so that it is safe to fork, and handles one request of its replica at a time. ``roles.process`` is
the replica's end of the connection, and ``roles.supervisor`` decides what to request.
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
import time
import traceback
from collections.abc import Callable
from typing import Any, Union

import msgspec

from concoord_ray.config import Config
from concoord_ray.rsm.codec import ChunkedBytes, said
from concoord_ray.rsm.command import OUTSIDE_LOG, Reading, Reply, Verdict, decode_batch, encode_message
from concoord_ray.rsm.executor import Applied, Executor
from concoord_ray.rsm.marker import MARKER, SIZE_BYTES, mark
from concoord_ray.rsm.quarantine import CannotExecute
from concoord_ray.rsm.snapshot import SnapshotFailed, SnapshotUnusable

#: The length of a message, which precedes it.
LENGTH = struct.Struct("=Q")
#: Size of one read from the socket; larger ones make malloc map memory each time.
READ_BYTES = 64 << 10
#: Size of the part of a snapshot in one message.
PIECE_BYTES = 1 << 20
#: A job ends after the slot that passes this time, so that its replies leave and no crash makes it run again.
_JOB_S = 0.25
#: Snapshots have a lower priority than calls.
_NICENESS = 5
#: The longest time between the closing of two descriptors of a dying replica.
_DYING_S = 1.0


class _Message(msgspec.Struct, array_like=True, gc=False):
    """Base of the messages between a replica and its executor processes."""


class Execute(_Message, tag=1):
    """Execute the next slots, with the verdicts on them, and then reads. The response is ``Executed``."""

    values: list[bytes]
    verdicts: list[Verdict]
    reads: list[Reading]
    #: Never collect the cycles that exist after this job, because a finalizer among them has crashed or hung.
    keeps_garbage: bool = False


class Executed(_Message, tag=2):
    """The results of a job. It may have ended before its last slot or read."""

    applied: Applied | None
    #: One for each read that ran; None if it has to run again later.
    replies: list[Reply | None]


class Fork(_Message, tag=3):
    """Start a copy of this process, on the socket and marker file that come with the message."""


class Forked(_Message, tag=4):
    """The response to ``Fork``; ``pid`` is 0 if the system refused."""

    pid: int
    #: Whether a library has started threads, which the copy lacks.
    has_threads: bool = False


class Piece(_Message, tag=5):
    """The next part of a snapshot, before ``Restore`` or ``Saved``."""

    data: bytes


class Restore(_Message, tag=6):
    """Restore the pieces sent so far, but for the objects in ``skip``. The response is ``Executed``."""

    skip: list[int]


class Save(_Message, tag=7):
    """Take a snapshot, without the data of those ``unsavable`` objects that are quarantined."""

    unsavable: list[int]


class Saved(_Message, tag=8):
    """The response to ``Save``, after its pieces."""

    slot: int
    omitted: list[int]


class Failed(_Message, tag=9):
    """The response to a request that raised. The process's state is undefined from now on."""

    #: Without ``objects`` if no user code is to blame.
    fault: Verdict


Request = Union[Execute, Fork, Piece, Restore, Save]
Response = Union[Executed, Forked, Piece, Saved, Failed]
_decode = msgspec.msgpack.Decoder(Request).decode


class RequestHandler:
    """Handles all requests but ``Fork``, on one executor. The simulator runs it without a process."""

    def __init__(self, ensemble: str, config: Config, generation: int) -> None:
        self.executor = Executor(ensemble, config, generation=generation)
        self._pieces: list[bytes] = []

    def handle(self, request: Request, respond: Callable[[Response], None]) -> None:
        """Handle a request, and pass its responses to ``respond``."""
        try:
            if type(request) is Execute:
                respond(self._execute(request))
            elif type(request) is Piece:
                self._pieces.append(request.data)
            elif type(request) is Restore:
                respond(self._restore(request))
            elif type(request) is Save:
                self._save(request, respond)
        except BaseException as error:  # User code may raise anything, also where no call can take it as its result.
            respond(Failed(_fault_of(error)))

    def _execute(self, job: Execute) -> Executed:
        executor, applied, until_s = self.executor, None, time.monotonic() + _JOB_S
        replies: list[Reply | None] = []
        end = executor.next_slot + len(job.values)
        if job.keeps_garbage:
            gc.freeze()
            gc.disable()
        for value in job.values:
            executor.apply_batch(executor.next_slot, decode_batch(value), job.verdicts)
            if executor.next_slot < end and time.monotonic() > until_s:
                break
        if job.values:
            applied = executor.take_applied()
        MARKER.slot = OUTSIDE_LOG
        if executor.next_slot == end:
            for MARKER.entry, reading in enumerate(job.reads):
                replies.append(executor.read(reading.entry, reading.since_slot))
        if job.keeps_garbage:
            gc.freeze()
            gc.enable()
        mark(0, "")
        return Executed(applied, replies)

    def _restore(self, request: Restore) -> Executed:
        data, self._pieces = ChunkedBytes(self._pieces), []
        self.executor.restore(data, request.skip)
        # Otherwise the garbage collector scans a million new objects three times, for some 0.2 s each. The price: a
        # cycle among these objects is never collected.
        gc.freeze()
        return Executed(self.executor.take_applied(), [])

    def _save(self, request: Save, respond: Callable[[Response], None]) -> None:
        executor = self.executor
        omitted = [each.object_id for each in executor.quarantined if each.object_id in request.unsavable]
        data = executor.snapshot(executor.stop_sign, omitted)
        for begin in range(0, len(data), PIECE_BYTES):
            respond(Piece(data.cut(begin, PIECE_BYTES)))
        respond(Saved(executor.next_slot, omitted))


def _fault_of(error: BaseException) -> Verdict:
    """Return where an exception has stopped the executor, and who is to blame."""
    if type(error) is CannotExecute:
        return error.fault
    if type(error) is SnapshotFailed:
        return Verdict((error.object_id,) if error.object_id else (), "__getstate__", str(error))
    if type(error) is SnapshotUnusable:
        return Verdict((), "", str(error))
    at = MARKER.position()
    if at.object_id and (at.slot, at.entry) == (MARKER.slot, MARKER.entry):
        return at.fault(f"raised {type(error).__name__}: {said(error)}")
    return Verdict((), "", "".join(traceback.format_exception(error)))


class _Connection:
    """The blocking connection to the replica, and the file in which this process leaves its marker and last words."""

    def __init__(self, socket_descriptor: int, marker_descriptor: int) -> None:
        self._socket = socket.socket(fileno=socket_descriptor)
        self._socket.setblocking(True)
        self._socket.set_inheritable(False)  # Else a program that user code starts would hide this process's death.
        self._file = marker_descriptor
        self._buffer = bytearray()
        #: The descriptors that came with the last ``Fork``.
        self._descriptors: tuple[int, ...] = ()
        self._children: list[int] = []
        MARKER.memory = mmap.mmap(marker_descriptor, SIZE_BYTES)
        faulthandler.enable(marker_descriptor, all_threads=False)

    def receive(self) -> Request:
        """Wait for the next request. Raises EOFError if the replica has closed the connection."""
        buffer = self._buffer
        while len(buffer) < LENGTH.size or len(buffer) < (end := LENGTH.size + LENGTH.unpack_from(buffer)[0]):
            data, ancillary, _, _ = self._socket.recvmsg(READ_BYTES, 64)
            if not data:
                raise EOFError
            if ancillary:
                self._descriptors = struct.unpack("2i", ancillary[0][2])
            buffer += data
        request: Request = _decode(memoryview(buffer)[LENGTH.size : end])
        del buffer[:end]
        return request

    def respond(self, response: Response) -> None:
        """Send a response."""
        payload = encode_message(response)
        self._socket.sendall(LENGTH.pack(len(payload)) + payload)

    def leave(self) -> None:
        """Let go of the socket and the marker, in a child process: they are its parent's."""
        self._socket.close()
        MARKER.memory = bytearray(SIZE_BYTES)

    def fork(self) -> _Connection:
        """Handle ``Fork``. Returns the connection of the process that it returns in."""
        self._children = [pid for pid in self._children if not _has_ended(pid)]
        try:
            pid = os.fork()
        except OSError:
            pid = 0
        else:
            if pid == 0:
                os.close(self._file)
                return _Connection(*self._descriptors)
            self._children.append(pid)
        for descriptor in self._descriptors:
            os.close(descriptor)
        self.respond(Forked(pid, _has_threads()))
        return self


def _has_threads() -> bool:
    try:
        return len(os.listdir("/proc/self/task")) > 1
    except OSError:  # Not Linux: only Python's own are known.
        return threading.active_count() > 1


def _has_ended(pid: int) -> bool:
    try:
        return os.waitpid(pid, os.WNOHANG)[0] != 0
    except ChildProcessError:  # SIGCHLD is ignored, as in Ray's workers: the kernel has reaped it.
        return True


def _note_collection(phase: str, _: Any) -> None:
    MARKER.collecting(is_running=phase == "start")


def main(socket_descriptor: int, marker_descriptor: int) -> None:
    """Serve the replica until it closes the connection. Standard input has the arguments of ``RequestHandler``.

    Standard input then stays open for as long as the replica lives. The first process to see it close kills all the
    replica's executor processes, which are one process group: another one may be in a method that never ends.
    """
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # A core dump would delay the standby's start.
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):  # Sent to the group, they would end the standby too.
        signal.signal(number, signal.SIG_IGN)
    with contextlib.suppress(EOFError, OSError):
        handler = RequestHandler(*pickle.load(sys.stdin.buffer))
        connection = _Connection(socket_descriptor, marker_descriptor)
        os.register_at_fork(after_in_child=lambda: connection.leave())  # noqa: PLW0108  # Each fork has another.
        gc.freeze()
        gc.callbacks.append(_note_collection)
        while True:
            request = connection.receive()
            if type(request) is Fork:
                connection = connection.fork()
                continue
            if type(request) is Save:
                os.nice(_NICENESS)
            handler.handle(request, connection.respond)
    if select.select([0], [], [], _DYING_S)[0]:
        os.killpg(0, signal.SIGKILL)
    os._exit(0)
