"""``concoord call``, ``inspect`` and ``lock`` as processes, with a class that they cannot import."""

from __future__ import annotations

import contextlib
import json
import os
import select
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator

import pytest

import concoord_ray as concoord
from tests.integration.conftest import MakeEnsemble
from tests.integration.drivers import ROOT
from tests.integration.tools.test_command import TIMEOUT_S, command

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.usefixtures("ensemble")]


def test_a_users_object_is_called_and_inspected(cluster: str) -> None:
    class Receipt:
        def __init__(self, by: str) -> None:
            self.by = by

    class Order:
        def approve(self, by: str) -> Receipt:
            print("This line is no part of the result.")  # noqa: T201
            self.receipt = Receipt(by)
            return self.receipt

    concoord.replicated(Order).options(name="shell orders").keyed()
    approved = command(cluster, "call", "shell orders[17]", "approve", "by=ann", "--json")
    assert (approved.returncode, json.loads(approved.stdout)) == (0, {"by": "ann"}), approved.stderr
    assert "State:\n  receipt  Receipt(by='ann')\n" in command(cluster, "inspect", "shell orders[17]").stdout


@contextlib.contextmanager
def locked(cluster: str, name: str, script: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run a shell script under a lock. It has a child, which keeps the output open for as long as it lives."""
    program = ["sh", "-c", f"{script}; sleep 1000 & echo runs; wait"]
    line = [sys.executable, "-m", "concoord_ray", "lock", name, "--address", cluster, "--", *program]
    with subprocess.Popen(line, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.PIPE, bufsize=0) as process:
        try:
            assert next_output(process) == b"runs\n"
            yield process
        finally:
            process.kill()


def next_output(process: subprocess.Popen[bytes]) -> bytes:
    """Return the next line, or nothing once all processes that could write one have ended."""
    assert process.stdout is not None
    assert select.select([process.stdout], [], [], TIMEOUT_S)[0], "a process is left, and is silent"
    return process.stdout.readline()


def test_a_signal_reaches_the_program_while_the_lock_is_still_held(cluster: str) -> None:
    script = "trap '' HUP; sleep 1000 & trap 'echo hup; wait' HUP; trap 'exit 5' TERM"
    with locked(cluster, "shell signals", script) as process:
        lock = concoord.get("shell signals")
        process.send_signal(signal.SIGHUP)
        assert next_output(process) == b"hup\n"
        assert [holder.name for holder in lock.inspect().holders] == ["sh"]
        process.terminate()
        assert (process.wait(TIMEOUT_S), next_output(process), lock.locked()) == (5, b"", False)


def test_ctrl_c_releases_the_lock_and_ends_the_command_by_that_signal(cluster: str) -> None:
    with locked(cluster, "shell interrupted", "true") as process:
        process.send_signal(signal.SIGINT)
        _, errors = process.communicate(timeout=TIMEOUT_S)
    assert (process.returncode, errors) == (-signal.SIGINT, b""), "a shell goes on with its script after an exit code"
    assert not concoord.get("shell interrupted").locked()


def test_the_program_and_its_children_die_with_a_killed_command(cluster: str) -> None:
    start = "import os, subprocess; subprocess.Popen(['sleep', '1000'], preexec_fn=os.setpgrp)"
    own_group = shlex.join([sys.executable, "-c", start])  # ``timeout`` makes a process group too.
    with locked(cluster, "shell killed", f"trap '' TERM HUP; {own_group}") as process:
        process.kill()
        assert next_output(process) == b""
    with concoord.get("shell killed").holding(timeout=TIMEOUT_S):
        pass


@pytest.mark.parametrize("method", ["force_release", "release"])
def test_the_program_is_stopped_when_its_lock_is_lost(cluster: str, method: str) -> None:
    with locked(cluster, "shell lost", "trap 'echo stops; exit 0' TERM") as process:
        getattr(concoord.get("shell lost"), method)()
        assert (next_output(process), next_output(process)) == (b"stops\n", b"")
        _, errors = process.communicate(timeout=TIMEOUT_S)
    assert process.returncode == 1
    assert b"'shell lost' was lost, so the program was stopped" in errors


def test_a_terminal_is_told_that_an_ensemble_starts(
    own_ensemble: MakeEnsemble, monkeypatch: pytest.MonkeyPatch
) -> None:
    screen, terminal = os.openpty()
    with open(screen, "rb", buffering=0) as shown, open(terminal, "w") as stderr:
        with monkeypatch.context() as patch:
            patch.setattr(sys, "stderr", stderr)
            concoord.init()  # It runs already.
            own_ensemble("watched", replicas=1, acceptors=1)
        print("end", file=stderr, flush=True)
        lines = iter(shown.readline, b"end\r\n")
        said = [line for line in lines if line.startswith(b"concoord: ")]
    assert said == [b"concoord: starting the ensemble 'watched'. This takes some seconds.\r\n"]
