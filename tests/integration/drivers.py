"""Other processes that are drivers of the same Ray cluster, as other users of it would be."""

from __future__ import annotations

import contextlib
import os
import queue
import re
import signal
import subprocess
import sys
import tempfile
import textwrap
import threading
from pathlib import Path
from types import TracebackType
from typing import IO, Any

from tests.integration.waiting import PATIENCE_S

ROOT = Path(__file__).resolve().parents[2]

#: Prefixes of Ray's own output in every driver, with or without ``log_to_driver``: that many processes were started,
#: say.
_OF_RAY = ("(raylet)", "\x1b[33m(raylet)")

_CONNECT = """\
import ray
import concoord_ray as concoord
ray.init(address={address!r}, log_to_driver={log_to_driver})
"""


def last_error(output: str) -> str:
    """Return the end of the last traceback in a process's output, as one line for the summary of a test run."""
    found = re.findall(r'^  File (".*", line \d+).*\n(?:    .*\n)*(\S.*)', output, re.MULTILINE)
    return " at ".join(reversed(found[-1])) if found else "no traceback"


class Driver:
    """A Python process. What it prints is read line by line; what it writes to stderr is kept for failures."""

    def __init__(self, *arguments: str, cwd: Path = ROOT, **environment: str) -> None:
        self._stderr: IO[bytes] = tempfile.TemporaryFile()  # noqa: SIM115 (close closes it)
        #: All lines so far, Ray's too. A line of Ray's may end with one of the program's, if both print at once.
        self.printed: list[str] = []
        self._lines: queue.SimpleQueue[str | None] = queue.SimpleQueue()
        self._process = subprocess.Popen(
            [sys.executable, "-u", *arguments],
            cwd=cwd,
            env={**os.environ, "PYTHONPATH": str(ROOT), **environment},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=self._stderr,
            text=True,
            start_new_session=True,
        )
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    @property
    def pid(self) -> int:
        """Its process id."""
        return self._process.pid

    def line(self, timeout_s: float = PATIENCE_S) -> str:
        """The next line that it prints."""
        try:
            line = self._lines.get(timeout=timeout_s)
        except queue.Empty:
            raise AssertionError(f"the driver printed nothing for {timeout_s} s; stderr: {self.stderr()}") from None
        assert line is not None, f"the driver ended with {self._process.wait(PATIENCE_S)}; stderr: {self.stderr()}"
        return line

    def finish(self, timeout_s: float = PATIENCE_S) -> list[str]:
        """Wait until the process has ended successfully. Return the lines that were not read yet."""
        self.exit_code(timeout_s)
        self._reader.join(timeout_s)
        lines = []
        while (line := self._lines.get(timeout=timeout_s)) is not None:
            lines.append(line)
        self._lines.put(None)
        code, stderr = self._process.returncode, self.stderr()
        assert code == 0, f"the driver ended with {code}: {last_error(stderr)}\n{stderr}"
        return lines

    def send_signal(self, number: signal.Signals) -> None:
        """Send a signal to its process group, as a terminal does."""
        os.killpg(self._process.pid, number)

    def exit_code(self, timeout_s: float = PATIENCE_S) -> int:
        """Wait for the end of the process. If that does not come, show what it has written, and raise."""
        try:
            return self._process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            sys.stderr.write(f"The driver has not ended. Its last lines: {self.printed[-5:]}; stderr: {self.stderr()}")
            raise

    def end(self, number: signal.Signals) -> int:
        """Send a signal, and wait for the end of the process."""
        self.send_signal(number)
        return self.exit_code()

    def kill(self) -> None:
        """Kill the process and its children by SIGKILL."""
        with contextlib.suppress(ProcessLookupError):  # The whole group has ended.
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait(PATIENCE_S)

    def stderr(self) -> str:
        """The text written to stderr so far."""
        self._stderr.seek(0)
        return self._stderr.read().decode(errors="replace")

    def close(self) -> None:
        """Kill the process if it still runs, and close its pipes."""
        self.kill()
        self._reader.join(PATIENCE_S)
        if self._process.stdout is not None:
            self._process.stdout.close()
        self._stderr.close()

    def _read(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            self.printed.append(line)
            if not line.startswith(_OF_RAY):
                self._lines.put(line.rstrip("\n"))
        self._lines.put(None)


class Drivers:
    """Starts drivers of one cluster, and kills those that still run at the end."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._started: list[Driver] = []

    def __enter__(self) -> Drivers:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        for driver in self._started:
            driver.close()

    def start(self, source: str, *, connect: bool = True, log_to_driver: bool = False, **values: Any) -> Driver:
        """Run Python source in a new process; ``values`` are variables in it, by their repr.

        With ``connect``, it begins with ``ray`` and ``concoord`` imported and connected.
        """
        prelude = _CONNECT.format(address=self._address, log_to_driver=log_to_driver) if connect else ""
        given = "".join(f"{name} = {value!r}\n" for name, value in values.items())
        driver = Driver("-c", prelude + given + textwrap.dedent(source))
        self._started.append(driver)
        return driver

    def process(self, *arguments: str, cwd: Path) -> Driver:
        """Run the interpreter with these arguments in a directory."""
        driver = Driver(*arguments, cwd=cwd, RAY_ADDRESS=self._address)
        self._started.append(driver)
        return driver

    def command(self, *arguments: str, cwd: Path) -> Driver:
        """Run a ``concoord`` command in a directory."""
        return self.process("-m", "concoord_ray", *arguments, cwd=cwd)

    def run(self, source: str, *, connect: bool = True, timeout_s: float = PATIENCE_S, **values: Any) -> list[str]:
        """Run source to its end, and return the lines that it printed."""
        return self.start(source, connect=connect, **values).finish(timeout_s)
