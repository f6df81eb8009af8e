"""Start, fork, watch and kill executor processes (``executor.process``), without blocking the replica's event loop.

An executor is the child process in which a replica runs all user code. The two talk over a socket pair. The executor
also publishes what it is running in a shared file, its **marker**, which stays readable after a hang or crash.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import pickle
import re
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import cast

import msgspec

from concoord_ray.config import LARGEST_FRAME_BYTES
from concoord_ray.interpreter.process_stat import ProcessStat, read_stat
from concoord_ray.protocol.commands import LARGE_BYTES, encode_message
from concoord_ray.protocol.execution_marker import SIZE_BYTES, Position, position_in
from concoord_ray.protocol.executor_messages import READ_BYTES, Execute, ExecutorRequest, ExecutorResponse, Fork
from concoord_ray.protocol.lineage import hash_seed_of
from concoord_ray.protocol.net.frames import Attached, FrameParser, cut, frames
from concoord_ray.roles.messaging.member_directory import Boot
from concoord_ray.roles.process.memory_monitor import MemoryUse, memory_use
from concoord_ray.roles.process.process_priority import make_expendable
from concoord_ray.storage.disk.console import CONSOLE

#: The executor's program. Python starts without ``site``, because ``hash_of_none`` must run before all other modules.
#: The program then takes over the replica's ``sys.path``, to find this package and the users' libraries.
_PROGRAM = (
    "import sys; sys.path[:] = filter(None, sys.path); "  # A types.py in the working directory would hide Python's.
    "import os; os.setpgid(0, 0); "
    "sys.path.append(sys.argv[3]); import hash_of_none; hash_of_none.make_constant(); sys.path.pop(); "
    "import site; site.main(); sys.path[:] = sys.argv[4:]; "
    "from concoord_ray.executor.process import main; main(int(sys.argv[1]), int(sys.argv[2]))"
)
_CPYTHON_FOLDER = Path(__file__).parents[2] / "interpreter" / "cpython"
#: The thread pools of numerical libraries do not survive a fork.
_ONE_THREAD = dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"), "1")
#: The signal's name and the innermost frame in a report of ``faulthandler``.
_CRASH = re.compile(r'Fatal Python error: (.*)\n(?s:.*?)File "(.*)", line (\d+)')
#: Stands for a process that has ended, and for every process on a system without /proc.
_UNKNOWN = ProcessStat(state="", parent=0, cpu_s=0.0, start_ticks=0)
_decode = msgspec.msgpack.Decoder(ExecutorResponse).decode

#: A function that is called with each response of a process, and with None when the process has died.
Receiver = Callable[["ExecutorProcess", "ExecutorResponse | None"], None]


class ExecutorProcess:
    """One executor process as its replica sees it, with the connection to it.

    The process is started either by ``spawn``, or by calling ``fork`` on another ``ExecutorProcess``.
    """

    def __init__(self, receiver: Receiver) -> None:
        """Create the socket pair and the marker. The process itself is started by ``spawn`` or a parent's ``fork``."""
        #: For a forked process, 0 until the response ``Forked`` has arrived.
        self.pid = 0
        self._receiver = receiver  # Called with each response, and with None when the process has died.
        self._loop = asyncio.get_running_loop()
        self._socket, self._other_end = socket.socketpair()  # The replica's end, and the end for the new process.
        self._socket.setblocking(False)  # noqa: FBT003
        self._file = _marker_file()
        self._spawned: subprocess.Popen[bytes] | None = None  # None for a fork.
        self._parser = FrameParser()
        self._unsent: list[memoryview] = []  # Encoded requests that the socket has not accepted yet.
        self._stream: Iterator[ExecutorRequest] = iter(())  # Further requests, encoded only as the socket drains.
        #: The process's CPU time at the last ``measure_starved_s``.
        self._cpu_s = 0.0
        self.is_open = True  # Until ``kill``.
        self._loop.add_reader(self._socket.fileno(), self._read)

    def spawn(self, boot: Boot) -> None:
        """Start a new interpreter with an empty state. ``kill_all`` ends it and all its forks.

        All executors of an ensemble get the same hash seed, so that they iterate over sets of strings in the same
        order. ``_ONE_THREAD`` turns off the thread pools of numerical libraries, which would not survive a fork.
        """
        descriptors = self._other_end.fileno(), self._file
        with CONSOLE.pipe_to(1) as stdout, CONSOLE.pipe_to(2) as stderr:  # Relayed to this process's own streams.
            self._spawned = subprocess.Popen(
                [sys.executable, "-u", "-S", "-c", _PROGRAM, *map(str, (*descriptors, _CPYTHON_FOLDER, *sys.path))],
                stdin=subprocess.PIPE,
                stdout=stdout,
                stderr=stderr,
                bufsize=0,
                pass_fds=descriptors,
                env={**os.environ, **_ONE_THREAD, "PYTHONHASHSEED": str(hash_seed_of(boot.ensemble))},
            )
        self._other_end.close()
        self.pid = self._spawned.pid
        make_expendable(self.pid)  # If memory runs out, the kernel kills the executor rather than the replica.
        assert self._spawned.stdin is not None
        self._spawned.stdin.write(pickle.dumps((boot.ensemble, boot.config)))  # The executor reads this at startup.

    def fork(self) -> ExecutorProcess:
        """Ask the executor process, which must be idle, to fork. Return the new process.

        The fork takes a snapshot, or sleeps as a standby that replaces the executor after a crash. It gets its socket
        and marker by descriptor passing. Once the original process responds with ``Forked``, call ``on_forked`` on the
        result, or ``kill`` if the fork failed.
        """
        child = ExecutorProcess(self._receiver)
        try:
            socket.send_fds(self._socket, [frames(encode_message(Fork()))], [child._other_end.fileno(), child._file])
        except OSError as error:
            child.kill()
            if not isinstance(error, ConnectionError):  # That means the executor has died, which ``_read`` reports.
                raise
        return child

    def on_forked(self, pid: int) -> None:
        """Record that this process has been forked, and so has received its end of the connection."""
        self.pid = pid
        self._other_end.close()  # Only now: on macOS, a socket that is closed while in transit can arrive dead.

    def send(self, request: ExecutorRequest) -> None:
        """Send a request. The process must be idle, so the socket has space. ``_write`` sends what does not fit."""
        if type(request) is Execute and request.values and not request.reads and len(request.values[-1]) > LARGE_BYTES:
            # The last log value to execute is large, so send it as an attachment, which avoids copying it into the
            # message. The remainder (``head``) must then fit into one frame, which is not certain if it has reads.
            head = encode_message(msgspec.structs.replace(request, values=request.values[:-1]))
            self._unsent += map(memoryview, cut(Attached(head, request.values[-1]), LARGEST_FRAME_BYTES))
            self._loop.add_writer(self._socket.fileno(), self._write)
            return
        frame = frames(encode_message(request))
        try:
            sent = self._socket.send(frame)
        except ConnectionError:  # ``_read`` reports the death.
            return
        if sent < len(frame):
            self._unsent.append(memoryview(frame)[sent:])
            self._loop.add_writer(self._socket.fileno(), self._write)

    def stream(self, requests: Iterator[ExecutorRequest]) -> None:
        """Send requests to the executor process, which must be idle, as fast as it reads them."""
        self._stream = requests
        self._loop.add_writer(self._socket.fileno(), self._write)

    def position(self) -> Position:
        """Read the process's marker, which says what user code it is running, or was running when it died."""
        return position_in(os.pread(self._file, SIZE_BYTES, 0))

    def memory_use(self) -> MemoryUse | None:
        """Measure the memory of the process and of its node. Returns None if that is not possible."""
        return memory_use(self.pid)

    def is_stopped(self) -> bool:
        """Return whether a signal or a debugger has stopped the process. Always False except on Linux."""
        return self._stat().state in ("T", "t")

    def is_asleep(self) -> bool:
        """Return whether the process waits for something other than a CPU or a disk. Always True except on Linux."""
        return self._stat().state in ("S", "")

    def measure_starved_s(self, elapsed_s: float) -> float:
        """Return for how much of the time since the last call the process was runnable or stopped, but got no CPU.

        The kernel's counter would not do, since it grows only when the wait is over. Always 0 except on Linux.
        """
        stat = self._stat()
        used_s = stat.cpu_s - self._cpu_s
        self._cpu_s = stat.cpu_s
        return max(0.0, elapsed_s - used_s) if stat.state in ("R", "T") else 0.0

    def _stat(self) -> ProcessStat:
        try:
            return read_stat(self.pid)
        except OSError:
            return _UNKNOWN

    def cause_of_death(self) -> str:
        """Return a ``FaultRecord.cause`` that says how the process died, from its crash report if there is one."""
        crash = _CRASH.search(os.pread(self._file, 4096, SIZE_BYTES).decode(errors="replace"))
        if crash is None:
            return "ended its process (it exited, was killed, or ran out of memory)"
        signal_name, file, line = crash.groups()
        return f"crashed its process ({signal_name} at {file}:{line})"

    def kill(self) -> None:
        """End the process. The receiver is not called for it again. Safe to repeat."""
        if self.is_open:
            self.is_open = False
            if self.pid:  # Still 0 for a fork that is not confirmed. That exits when its socket is closed.
                with contextlib.suppress(ProcessLookupError):
                    os.kill(self.pid, signal.SIGKILL)
            self._loop.remove_reader(self._socket.fileno())
            self._loop.remove_writer(self._socket.fileno())
            self._socket.close()
            self._other_end.close()
            os.close(self._file)

    def kill_all(self) -> None:
        """Kill a spawned process and its whole process group."""
        self.kill()
        if self._spawned is not None:
            with self._spawned, contextlib.suppress(ProcessLookupError, PermissionError):  # All have ended.
                os.killpg(self._spawned.pid, signal.SIGKILL)
            self._spawned = None

    def _write(self) -> None:
        """When the socket is writable, send ``_unsent``, or else the next of the requests passed to ``stream``."""
        if not self._unsent:
            request = next(self._stream, None)
            if request is None:
                self._loop.remove_writer(self._socket.fileno())
                return
            self._unsent.append(memoryview(frames(encode_message(request))))
        with contextlib.suppress(BlockingIOError, ConnectionError):  # If the process has died, ``_read`` reports it.
            sent = self._socket.sendmsg(self._unsent)
            while self._unsent and sent >= len(self._unsent[0]):
                sent -= len(self._unsent.pop(0))
            if sent:
                self._unsent[0] = self._unsent[0][sent:]

    def _read(self) -> None:
        """Pass the responses that have arrived to the receiver. End of file means death, and is reported as None."""
        try:
            data = self._socket.recv(READ_BYTES)
        except BlockingIOError:
            return
        except ConnectionError:
            data = b""
        if not data:
            self._receiver(self, None)
            self.kill()
            return
        for payload in self._parser.feed(data):
            if self.is_open:  # The receiver may have killed this process for an earlier response.
                self._receiver(self, _decode(cast("bytes", payload)))


def _marker_file() -> int:
    """Create an anonymous file for an executor's marker (``protocol.execution_marker``), and return its descriptor.

    If the executor crashes, ``faulthandler`` writes its report after the marker.
    """
    if hasattr(os, "memfd_create"):
        descriptor = os.memfd_create("concoord-marker")
    else:
        descriptor, path = tempfile.mkstemp()
        os.unlink(path)
    os.write(descriptor, bytes(SIZE_BYTES))  # A marker of zeros means that no user code is running.
    return descriptor
