"""``concoord replica`` and ``concoord acceptor`` report errors in one line, before they start anything."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import ray

from concoord_ray.cli.classic import foreground_member, starting_ray, terminal_signals
from concoord_ray.cli.classic.join_ticket import Endpoint
from concoord_ray.cli.classic.log_receiver import LogReceiver
from concoord_ray.cli.main import main
from concoord_ray.errors import ConfigurationError
from concoord_ray.objects import Counter
from concoord_ray.on_ray.caller import ray_connection
from tests.support.certificates import use
from tests.support.members import PATIENCE_S, members

ROOT = Path(__file__).resolve().parents[3]
TOKEN = "a long and random text"


@pytest.fixture(autouse=True)
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The commands' working directory. Connecting to Ray is an error."""

    def started(*_: Any) -> None:
        raise AssertionError("it went on to Ray")

    for name in ("connect", "connect_or_start"):
        monkeypatch.setattr(foreground_member, name, started)
    monkeypatch.setattr(foreground_member, "_FIND_TIMEOUT_S", 0.2)
    monkeypatch.setattr(signal, "signal", lambda *_: None)  # This process keeps its own handlers.
    monkeypatch.chdir(tmp_path)
    return tmp_path


def refusal(capsys: pytest.CaptureFixture[str], *arguments: str) -> str:
    """Run a command that fails, and return its one line of output."""
    assert main(arguments) in (1, 2)
    said = capsys.readouterr()
    assert said.out == ""
    assert said.err.count("\n") == 1
    assert said.err.startswith(f"concoord {arguments[0]}: ")
    return said.err


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        ("replica", "Say which object"),
        ("acceptor", "Say which ensemble"),
        ("replica -o semaphore", "module.Class"),
        ("replica -o semaphore.Semafore", "Semaphore"),
        ("replica -o nowhere.Thing", "There is no module"),
        ("replica -o counter.Counter -a 192.0.2.1", "192.0.2.1:14000: "),
        ("replica -o counter.Counter -a nowhere.invalid", "nowhere.invalid"),
        ("replica -o counter.Counter -p 70000", "port 70000"),
        ("replica -o counter.Counter -p -1", "port -1"),
        ("replica -o counter.Counter -l host:port", "host:port"),
        ("replica -o counter.Counter -l :::", ":::"),
        ("acceptor -b host:port", "host:port"),
        ("acceptor -b 127.0.0.1:1", "No ensemble was found at 127.0.0.1:1"),
        ("replica -b 127.0.0.1:1,127.0.0.1:2", "No ensemble was found at 127.0.0.1:1,127.0.0.1:2"),
    ],
)
def test_invalid_arguments_are_reported(capsys: pytest.CaptureFixture[str], arguments: str, said: str) -> None:
    assert said in refusal(capsys, *arguments.split())


def test_a_port_in_use_is_reported(capsys: pytest.CaptureFixture[str]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        assert f"127.0.0.1:{port}" in refusal(capsys, "replica", "-o", "counter.Counter", "-p", str(port))


@pytest.mark.parametrize(
    ("source", "said"),
    [
        ("class Thing:\n    def __init__(self, size): ...", "missing a required argument: 'size'"),
        ("import time\nclass Thing:\n    def now(self): return time.process_time()", "time"),
        ("import nothing.of.the.kind", "cannot be imported"),
    ],
)
def test_a_class_that_cannot_be_replicated_is_refused(
    capsys: pytest.CaptureFixture[str], directory: Path, source: str, said: str
) -> None:
    name = f"thing_{abs(hash(source))}"
    (directory / f"{name}.py").write_text(source)
    assert main(["replica", "-o", f"{name}.Thing"]) in (1, 2)
    assert said in capsys.readouterr().err


def test_joining_fails_with_a_wrong_token_object_or_storage(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(foreground_member, "_FIND_TIMEOUT_S", PATIENCE_S)
    with members() as ensemble:
        ticket = ensemble.ticket(ensemble.create(Counter, name="counter.Counter"))
        endpoint = Endpoint("127.0.0.1", 0, lambda: ticket, token=TOKEN)
        there = ("-b", f"127.0.0.1:{endpoint.address[1]}")
        try:
            assert "a different token" in refusal(capsys, "acceptor", *there, "-t", "a guess")
            assert "has counter.Counter, not lock.Lock" in refusal(
                capsys, "replica", *there, "-t", TOKEN, "-o", "lock.Lock"
            )
            assert "only while its nodes run" in refusal(capsys, "acceptor", *there, "-t", TOKEN, "-w", "data")
            assert "192.0.2.1:14100" in refusal(capsys, "acceptor", *there, "-t", TOKEN, "-a", "192.0.2.1")
        finally:
            endpoint.close()


def test_errors_of_ray_init_are_reported_in_one_line(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    """For example that the cluster has another version."""

    def refuse(**_: object) -> None:
        os.write(2, b"a remark of C++")
        raise RuntimeError("Version mismatch: The cluster was started with:\n    Ray: 2.0.0\n    Python: 3.7")

    monkeypatch.setattr(ray, "init", refuse)
    refusal = pytest.raises(ConfigurationError, match=r"was started with: Ray: 2\.0\.0 Python: 3\.7")
    with socket.create_server(("", 0)) as listening, refusal:  # Ray looks at this machine's outer address.
        ray_connection.connect(f"127.0.0.1:{listening.getsockname()[1]}")
    assert capfd.readouterr().err == ""


@pytest.mark.skipif(sys.version_info < (3, 11), reason="the server here sends no TLS alert, as that of Ray does")
def test_wrong_tls_settings_are_reported_before_ray_tries_them(
    monkeypatch: pytest.MonkeyPatch, certificates: Path
) -> None:
    use(monkeypatch, certificates)
    monkeypatch.setattr(ray_connection, "find_cluster", lambda address: address)
    monkeypatch.delattr(ray, "init")
    with contextlib.closing(LogReceiver("127.0.0.1", 0, lambda _: None)) as server:  # Any server with TLS will do.
        with pytest.raises(ConfigurationError, match=r"TLS certificate of .* does not name 127\.0\.0\.1"):
            ray_connection.connect(str(server.address))
        monkeypatch.delenv("RAY_USE_TLS")
        with pytest.raises(ConfigurationError, match="uses TLS, and this process does not"):
            ray_connection.connect(str(server.address))


def test_a_command_does_not_join_another_users_cluster_by_itself(monkeypatch: pytest.MonkeyPatch) -> None:
    own: dict[str, bool] = {}
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setattr("concoord_ray.on_ray.caller.ray_connection.cluster_address", lambda _: "192.0.2.1:1")
    monkeypatch.setattr(ray_connection, "_check_reachable", lambda _: None)
    monkeypatch.setattr(ray_connection, "user_clusters", lambda: own)
    with pytest.raises(ConfigurationError, match=r"no node of yours.*--address 192\.0\.2\.1:1"):
        ray_connection.find_cluster("auto")
    assert ray_connection.find_cluster("192.0.2.1:1") == "192.0.2.1:1"
    assert not starting_ray._has_local_cluster()
    own.update({"192.0.2.1:2": True, "192.0.2.1:3": True})
    assert starting_ray._has_local_cluster()
    assert ray_connection.find_cluster("auto") in own


def test_a_missing_ray_is_reported_in_one_line() -> None:
    """Commands that need no Ray work without it."""
    source = "import sys; sys.modules['ray'] = None; from concoord_ray.cli.main import main; sys.exit(main())"
    for arguments, exit_code, said in (("replica -o counter.Counter", 2, "pip install ray"), ("--help", 0, "object")):
        done = subprocess.run(
            [sys.executable, "-c", source, *arguments.split()],
            capture_output=True,
            text=True,
            timeout=60,
            cwd=ROOT,
            check=False,
        )
        assert (done.returncode, said in done.stdout + done.stderr) == (exit_code, True), done
        assert done.stderr.count("\n") <= 1


def test_start_ray_demands_a_private_token_and_uses_a_private_directory(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    command, token = directory / "ray", directory / ".ray" / "auth_token"
    command.write_text('#!/bin/sh\necho "$RAY_AUTH_MODE" "$RAY_TMPDIR" > seen\n')
    command.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(directory / "python"))
    monkeypatch.setattr(os, "environ", {"HOME": str(directory), "RAY_TMPDIR": str(directory)})
    assert re.fullmatch(r"127\.0\.0\.1:\d+", starting_ray.start_ray())
    mode, files = (directory / "seen").read_text().split()
    assert (mode, Path(files).stat().st_mode & 0o777, token.stat().st_mode & 0o777) == ("token", 0o700, 0o600)
    before = token.read_text()
    token.chmod(0o644)  # As Ray writes it before 2.61.
    starting_ray.start_ray()
    assert (token.read_text(), token.stat().st_mode & 0o777) == (before, 0o600)
    command.write_text("#!/bin/sh\necho one\necho why\nexit 3\n")
    with pytest.raises(ConfigurationError, match="none can be started: why"):
        starting_ray.start_ray()


def test_ctrl_c_is_an_orderly_end_as_soon_as_the_prompt_offers_it(monkeypatch: pytest.MonkeyPatch) -> None:
    ending = terminal_signals.EndSignals()
    monkeypatch.setattr(terminal_signals, "say", lambda _: ending._on_signal(signal.SIGINT, None))
    assert ending.wait("Ctrl-C leaves.") == ""


def test_ctrl_c_is_heard_although_it_does_not_interrupt_the_wait() -> None:
    """That happens by chance if it comes just before the wait, and always if another thread receives it."""
    program = """
import signal, threading
from concoord_ray.cli.classic.terminal_signals import EndSignals
signal.signal(signal.SIGINT, signal.SIG_DFL)  # The tests may run where it is ignored.
ending = EndSignals()
threading.Timer(0.5, lambda: signal.pthread_kill(threading.get_ident(), signal.SIGINT)).start()
ending.wait("Ctrl-C leaves.")
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=PATIENCE_S)
