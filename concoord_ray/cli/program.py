"""Run a program that does not outlive this process, for ``concoord lock``.

The program runs in a new POSIX session, which its children share. It can still read and write a terminal, but the
terminal's Ctrl-C reaches only this process, which forwards it once.

No handler runs after SIGKILL. So a *watcher*, a process in a third session, reads a pipe from this process, and kills
the program's session when the pipe closes. The program waits at a *gate*, another pipe, until its watcher is running.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TextIO

from concoord_ray.cli import process_sessions

#: The time between SIGTERM and SIGKILL.
GRACE_S = 5.0
_POLL_INTERVAL_S = 0.01
_FORWARDED = (
    *(signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM),
    *(signal.SIGUSR1, signal.SIGUSR2, signal.SIGWINCH),
)
#: $1 is the gate's file descriptor, and the other arguments are the program. It uses /dev/fd as ``<&`` takes one digit.
_GATE = 'read _ <"/dev/fd/$1" && shift && exec "$@"'


class RunningProgram:
    """A running program, with the processes that it has started."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self._process = process
        #: The signals that have been forwarded.
        self.signals: set[int] = set()

    def wait(self, until: Callable[[], bool]) -> int | None:
        """Return the program's exit code as a shell reports it, or None as soon as ``until`` returns True."""
        while (code := self._process.poll()) is None or self._are_children_stopping():
            if until():
                return None
            time.sleep(_POLL_INTERVAL_S)
        return code if code >= 0 else 128 - code

    def forward(self, number: int) -> None:
        """Send a signal to all processes of the program."""
        self.signals.add(number)
        process_sessions.send(self._process.pid, number)

    def stop(self) -> None:
        """Terminate the program's remaining processes: with SIGTERM, and after ``GRACE_S`` with SIGKILL."""
        until_s = time.monotonic() + GRACE_S
        if signal.SIGTERM not in self.signals:  # Many servers treat a second SIGTERM as a request to abort.
            self.forward(signal.SIGTERM)
        while process_sessions.groups_in(self._process.pid) and time.monotonic() < until_s:
            time.sleep(_POLL_INTERVAL_S)
        process_sessions.kill(self._process.pid)
        self._process.wait()

    def _are_children_stopping(self) -> bool:
        # A shell script dies of SIGTERM at once, while the step that it runs may still be saving its work.
        return signal.SIGTERM in self.signals and bool(process_sessions.groups_in(self._process.pid))


def inherited_descriptors() -> list[int]:
    """Return the file descriptors that a child would inherit from this process, beside the three standard ones."""
    inherited = []
    for entry in Path("/dev/fd").iterdir():
        with contextlib.suppress(OSError):  # One entry was the descriptor of this listing, and is closed now.
            if int(entry.name) > 2 and os.get_inheritable(int(entry.name)):
                inherited.append(int(entry.name))
    return inherited


@contextlib.contextmanager
def running(
    command: Sequence[str], environment: Mapping[str, str], stdout: TextIO, descriptors: Sequence[int] = ()
) -> Iterator[RunningProgram]:
    """Start a program under a watcher, and forward signals to it. Leaving the block stops its remaining processes."""
    gate, opener = os.pipe()
    with open(opener, "wb", buffering=0) as gate_opener, open(gate, "rb"):
        line = ["/bin/sh", "-c", _GATE, "concoord lock", str(gate), *command]  # Wait at the gate, then ``exec``.
        passed = [gate, *descriptors]  # ``descriptors`` are further files that the program inherits.
        process = subprocess.Popen(line, env=environment, stdout=stdout, pass_fds=passed, start_new_session=True)
        program = RunningProgram(process)
        with _watching(process.pid), _forwarding_signals_to(program):
            try:
                gate_opener.write(b"\n")  # Open the gate: the watcher is running now.
                yield program
            finally:
                program.stop()


@contextlib.contextmanager
def _watching(session: int) -> Iterator[None]:
    """Start a watcher process that kills a POSIX session if this process dies within the block."""
    line = [sys.executable, "-I", "-S", process_sessions.__file__, str(session)]
    nowhere = subprocess.DEVNULL
    watcher = subprocess.Popen(line, stdin=subprocess.PIPE, stdout=nowhere, stderr=nowhere, start_new_session=True)
    try:
        yield
    finally:
        watcher.communicate(b"\n")  # Dismiss the watcher without a kill, since the session id may soon be reused.


@contextlib.contextmanager
def _forwarding_signals_to(program: RunningProgram) -> Iterator[None]:
    """Forward signals to a program within the block. A signal that is ignored, as under ``nohup``, stays ignored."""
    before = {
        number: signal.signal(number, lambda received, _: program.forward(received))
        for number in _FORWARDED
        if signal.getsignal(number) is not signal.SIG_IGN
    }
    # Ctrl-Z would suspend only this process, and the program would keep running while the lock expires.
    before[signal.SIGTSTP] = signal.signal(signal.SIGTSTP, signal.SIG_IGN)
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, signal.SIG_DFL if handler is None else handler)  # None: not installed by Python.
