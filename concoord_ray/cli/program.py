"""Run a program that does not outlive this process, for ``concoord lock``.

The program has a session of its own, and so a process group that its children share. It can still read and write a
terminal, but the terminal's Ctrl-C reaches only this process, which passes it on once.

No handler runs after SIGKILL. So a *watcher*, a shell outside of both process groups, reads a pipe from this process,
and kills the program's group when the pipe closes. The program waits at a *gate*, another pipe, until its watcher runs.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TextIO

#: The time between SIGTERM and SIGKILL.
GRACE_S = 5.0
_POLL_INTERVAL_S = 0.01
_PASSED_ON = (
    *(signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM),
    *(signal.SIGUSR1, signal.SIGUSR2, signal.SIGWINCH),
)
#: The first argument is the gate's file descriptor, and the others are the program. A shell's ``<&`` takes one digit.
_GATE = 'read _ <"/dev/fd/$1" && shift && exec "$@"'
#: The argument is the program's process group. A line in the pipe says that the group has ended.
_WATCHER = 'read _ || kill -s KILL -- "-$1"'


class RunningProgram:
    """A running program, with the processes that it has started."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self._process = process

    def wait(self, until: Callable[[], bool]) -> int | None:
        """Return the program's exit code as a shell reports it, or None as soon as ``until`` returns True."""
        while (code := self._process.poll()) is None:
            if until():
                return None
            time.sleep(_POLL_INTERVAL_S)
        return code if code >= 0 else 128 - code

    def send(self, number: int) -> bool:
        """Send a signal to the program's process group, and return whether that still has a process."""
        try:
            os.killpg(self._process.pid, number)
        except (ProcessLookupError, PermissionError):  # macOS raises the second if only zombies are left.
            return False
        return True

    def stop(self) -> None:
        """End all processes that are left of the program: by SIGTERM, and after ``GRACE_S`` by SIGKILL."""
        until_s = time.monotonic() + GRACE_S
        is_left = self.send(signal.SIGTERM)
        while is_left and time.monotonic() < until_s:
            time.sleep(_POLL_INTERVAL_S)
            self._process.poll()  # Until it is reaped, it counts as a member of its group.
            is_left = self.send(0)
        if is_left:
            self.send(signal.SIGKILL)
        self._process.wait()


@contextlib.contextmanager
def running(command: Sequence[str], environment: Mapping[str, str], stdout: TextIO) -> Iterator[RunningProgram]:
    """Start a program, and pass this process's signals on to it. The end of the block stops what is left of it."""
    gate, opener = os.pipe()
    with open(opener, "wb", buffering=0) as gate_opener, open(gate, "rb"):
        line = ["/bin/sh", "-c", _GATE, "concoord lock", str(gate), *command]
        process = subprocess.Popen(line, env=environment, stdout=stdout, pass_fds=[gate], start_new_session=True)
        program = RunningProgram(process)
        with _watching(process.pid), _passing_signals_to(program):
            try:
                gate_opener.write(b"\n")
                yield program
            finally:
                program.stop()


@contextlib.contextmanager
def _watching(group: int) -> Iterator[None]:
    """Have a process group killed if this process dies within the block."""
    line = ["/bin/sh", "-c", _WATCHER, "watcher", str(group)]
    nowhere = subprocess.DEVNULL
    watcher = subprocess.Popen(line, stdin=subprocess.PIPE, stdout=nowhere, stderr=nowhere, start_new_session=True)
    try:
        yield
    finally:
        watcher.communicate(b"\n")  # The group's number may soon be that of another.


@contextlib.contextmanager
def _passing_signals_to(program: RunningProgram) -> Iterator[None]:
    """Pass signals on to a program within the block. One that is ignored, as under ``nohup``, stays so."""
    before = {
        number: signal.signal(number, lambda received, _: program.send(received))
        for number in _PASSED_ON
        if signal.getsignal(number) is not signal.SIG_IGN
    }
    # Ctrl-Z would stop only this process, and the program would go on while the lock expires.
    before[signal.SIGTSTP] = signal.signal(signal.SIGTSTP, signal.SIG_IGN)
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, signal.SIG_DFL if handler is None else handler)
