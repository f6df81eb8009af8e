"""``concoord logdaemon`` as a process: its output, its files and its end."""

from __future__ import annotations

import contextlib
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from concoord_ray.cli.main import main
from concoord_ray.logs import Line
from concoord_ray.protocol.net.handshake import Address

PATIENCE_S = 60.0


@contextlib.contextmanager
def running(*arguments: str) -> Iterator[tuple[subprocess.Popen[str], Address]]:
    """Run the command, and yield its process and address."""
    with subprocess.Popen(
        [sys.executable, "-m", "concoord_ray", "logdaemon", "-p", "0", *arguments],
        stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
    ) as daemon:  # fmt: skip
        try:
            assert daemon.stderr is not None
            yield daemon, Address.parse(daemon.stderr.readline().split()[4].rstrip("."), 0)
        finally:
            daemon.kill()


def send(to: Address, texts: list[str]) -> None:
    """Send lines, and return when all are taken."""
    lines = [Line(1.5, 30, "a.b", text, "replica 1") for text in texts]
    with socket.create_connection(to, PATIENCE_S) as connection:
        connection.sendall(b"".join(msgspec.json.encode(line) + b"\n" for line in lines))
        connection.shutdown(socket.SHUT_WR)
        assert connection.recv(1) == b""


def test_logdaemon_prints_lines_and_writes_them_to_rotating_files(tmp_path: Path) -> None:
    texts = [f"{number} {'x' * 8000}" for number in range(500)]
    with running("--file", str(tmp_path / "log"), "--file-mb", "1", "--files", "2") as (daemon, address):
        send(address, ["hello"])
        assert daemon.stdout is not None
        assert daemon.stdout.readline().endswith("WARNING [replica 1] a.b: hello\n")
        drain = subprocess.Popen(["cat"], stdin=daemon.stdout, stdout=subprocess.DEVNULL)
        send(address, texts)
        daemon.send_signal(signal.SIGINT)
        assert daemon.wait(PATIENCE_S) == 130
        drain.wait(PATIENCE_S)
        assert daemon.stderr is not None
        assert daemon.stderr.read() == ""
    assert sorted(path.name for path in tmp_path.iterdir()) == ["log", "log.1", "log.2"]
    assert {path.stat().st_mode & 0o777 for path in tmp_path.iterdir()} == {0o600}
    kept = "".join((tmp_path / name).read_text() for name in ("log.2", "log.1", "log"))
    numbers = [int(line.split("a.b: ")[1].split()[0]) for line in kept.splitlines()]
    assert numbers == list(range(numbers[0], 500))


def test_logdaemon_ends_when_its_output_is_closed() -> None:
    with running() as (daemon, address):
        assert daemon.stdout is not None
        daemon.stdout.close()
        send(address, ["hello"])
        assert daemon.wait(PATIENCE_S) == 128 + signal.SIGPIPE
        assert daemon.stderr is not None
        assert daemon.stderr.read() == ""


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["-p", "99999"], "port 99999 is not between 0 and 65535"),
        (["-a", "192.0.2.7"], "cannot listen on 192.0.2.7:12000"),
        (["-f", "/"], "--file /: Is a directory"),
        (["-f", "/no/such/directory/log"], "No such file or directory"),
        (["-f", "log", "--files", "0"], "give numbers of at least 1"),
    ],
)
def test_invalid_arguments_are_refused_in_one_line(
    capsys: pytest.CaptureFixture[str], arguments: list[str], said: str
) -> None:
    assert main(["logdaemon", *arguments]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert said in line
