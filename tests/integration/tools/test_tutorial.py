"""The tutorial of ConCoord, typed as it is printed: each terminal is a process of its own, and so is each client."""

from __future__ import annotations

import re
import signal
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from concoord_ray import EnsembleStatus
from concoord_ray.cli.classic.log_receiver import LogReceiver
from concoord_ray.on_ray.cluster.records import gcs
from tests.integration.drivers import Driver, Drivers
from tests.integration.members import await_status
from tests.integration.waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.timeout(600)]

#: The tutorial's object, indented as a browser shows it.
SEMAPHORE = """\
from concoord.threadingobject.dsemaphore import DSemaphore

class Semaphore:
  def __init__(self, count=1):
    self.semaphore = DSemaphore(count)

  def __repr__(self):
    return repr(self.semaphore)

  def acquire(self, _concoord_command):
    try:
        return self.semaphore.acquire(_concoord_command)
    except Exception as e:
      raise e

  def release(self, _concoord_command):
    try:
      return self.semaphore.release(_concoord_command)
    except Exception as e:
      raise e

  def __str__(self):
    return str(self.semaphore)
"""

#: Types what follows at a Python prompt, which prints the value of an expression.
PROMPT = """\
import code, sys
prompt = code.InteractiveInterpreter()
for line in sys.argv[1].splitlines():
    prompt.runsource(line)
"""

NAME = "semaphore.Semaphore"


class Terminals:
    """Types commands in the directory of the tutorial."""

    def __init__(self, directory: Path, drivers: Drivers) -> None:
        self.directory = directory
        self._drivers = drivers
        (directory / "semaphore.py").write_text(SEMAPHORE)
        self.type("object", "-o", NAME, "-p", "1").finish()

    def type(self, *arguments: str) -> Driver:
        return self._drivers.command(*arguments, cwd=self.directory)

    def nameserver(self, boot: str) -> str:
        """Start a nameserver for semaphoredomain, and return its address."""
        port = str(free_port())
        terminal = self.type("nameserver", "-n", "semaphoredomain", "-o", NAME, "-b", boot, "-t", "1", "-p", port)
        assert terminal.line() == f"semaphoredomain is served at 127.0.0.1:{port}. Ctrl-C ends this."
        return f"127.0.0.1:{port}"

    def python(self, *lines: str) -> Driver:
        return self._drivers.process("-c", PROMPT, "\n".join(lines), cwd=self.directory)


@pytest.fixture
def terminals(tmp_path: Path, drivers: Drivers) -> Terminals:
    return Terminals(tmp_path, drivers)


@pytest.fixture
def logdaemon() -> Iterator[tuple[str, set[str]]]:
    """The address of a log receiver, and the names of the members that have sent it a log."""
    sources: set[str] = set()
    receiver = LogReceiver("127.0.0.1", 0, lambda record: sources.add(vars(record)["source"].partition(" of ")[0]))
    yield str(receiver.address), sources
    receiver.close()


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as reserved:
        port: int = reserved.getsockname()[1]
        return port


def find_line(terminal: Driver, pattern: str) -> re.Match[str]:
    """Return the next line of a terminal that matches a pattern."""
    while not (found := re.search(pattern, terminal.line())):
        pass
    return found


def ready(*terminals: Driver) -> list[str]:
    """Wait until the terminals' members are ready, and return their names."""
    return sorted(find_line(each, rf"^(\w+ \d+) of {NAME} is ready")[1] for each in terminals)


def members() -> tuple[int, int]:
    """Return the numbers of replicas and acceptors in the view."""

    def has_heard_the_view(status: EnsembleStatus) -> bool:
        return status.leader is not None and all(acceptor.alive for acceptor in status.acceptors if acceptor.in_view)

    status = await_status(NAME, has_heard_the_view)
    return sum(replica.in_view for replica in status.replicas), sum(acceptor.in_view for acceptor in status.acceptors)


def test_the_tutorial_prints_what_it_says(terminals: Terminals, logdaemon: tuple[str, set[str]]) -> None:
    port, (log_address, logged) = free_port(), logdaemon
    here = f"127.0.0.1:{port}"
    first = terminals.type("replica", "-o", NAME, "-a", "127.0.0.1", "-p", str(port), "-w", "data")
    acceptor = terminals.type("acceptor", "-b", here)
    begin = ("from semaphoreproxy import Semaphore", f's = Semaphore("{here}")')
    client = terminals.python(*begin, "s.acquire()", "i = 10", "i += 5", "s", "s.release()", "s")
    assert client.finish() == ["True", "<DSemaphore count=0>", "<DSemaphore count=1>"]
    assert ready(first, acceptor) == ["acceptor 0", "replica 0"]
    assert members() == (1, 1), "the first acceptor takes over what the ensemble was founded with"

    nameserver = terminals.nameserver(here)
    second = terminals.type("replica", "-b", f"127.0.0.1:1,{here}")
    others = [terminals.type("acceptor", "-b", here, "-d", "-l", log_address) for _ in range(2)]
    assert ready(second, *others) == ["acceptor 1", "acceptor 2", "replica 1"]
    assert members() == (2, 3)
    find_line(others[0], "accepted slot")
    until(lambda: logged == {"acceptor 1", "acceptor 2"})

    # A waiting call survives the death of terminals, even of the one whose address its client has used.
    holder = terminals.python(*begin, "s.acquire()", "import time", "time.sleep(1000)")
    assert holder.line() == "True"
    waiting = terminals.python(*begin, "print('calls', flush=True)", "s.acquire()")
    assert waiting.line() == "calls"
    for terminal in (first, others[0], acceptor):
        terminal.kill()
    assert members() == (2, 3), "members outlive their terminals"
    holder.kill()
    assert waiting.finish() == ["True"]

    # The nameserver answers with the live replicas, though it started from the address of a killed one.
    asked = f"import os; os.environ['CONCOORD_NAMESERVER'] = {nameserver!r}"
    by_name = terminals.python(asked, begin[0], 's = Semaphore("semaphoredomain")', "s")
    assert by_name.finish() == ["<DSemaphore count=1>"]

    # New terminals take over the members of the killed ones.
    first = terminals.type("replica", "-o", NAME, "-p", str(port))
    others[0], acceptor = (terminals.type("acceptor", "-b", here) for _ in range(2))
    assert len(set(ready(first, others[0], acceptor))) == 3
    assert members() == (2, 3)
    refused = terminals.type("replica", "-o", NAME)
    assert refused.exit_code() == 2
    assert "runs already" in refused.stderr()

    # The members leave: one, two at once, all.
    assert first.end(signal.SIGINT) == 0
    with socket.create_server(("127.0.0.1", port)):
        assert members() == (1, 3)
    find_line(second, "goes on with replica 0")
    for terminal in others:
        terminal.send_signal(signal.SIGTERM)
    assert [terminal.exit_code() for terminal in others] == [0, 0]
    assert members() == (1, 1)
    assert acceptor.end(signal.SIGHUP) == 0
    assert gcs.find_plan(NAME) is not None, "the only acceptor stays for the last terminal"
    assert second.end(signal.SIGINT) == 0
    assert gcs.find_plan(NAME) is None
    assert (terminals.directory / "data" / NAME).is_dir(), "the next replica -w goes on from there"


@pytest.mark.weekly
def test_the_log_daemon_and_the_terminal_show_the_start_and_the_first_slots(terminals: Terminals) -> None:
    port, log_port = free_port(), free_port()
    daemon = terminals.type("logdaemon", "-p", str(log_port))
    replica = terminals.type("replica", "-o", NAME, "-p", str(port), "-l", f"127.0.0.1:{log_port}", "-d")
    begin = ("from semaphoreproxy import Semaphore", f's = Semaphore("127.0.0.1:{port}")')
    assert terminals.python(*begin, "s.acquire()", "s.release()").finish() == ["True"]
    for terminal in (replica, daemon):
        for line in ("listens on", "is in view 0", "leads", r"slot \d+: .*acquire\(\)", r"slot \d+: .*release\(\)"):
            find_line(terminal, f"replica0.* {line}")
    assert replica.end(signal.SIGINT) == 0
