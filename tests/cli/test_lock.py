"""``concoord lock`` on a local ensemble. Its signals and its death are in ``tests/integration/tools``."""

from __future__ import annotations

import os
import select
import signal
import sys
from pathlib import Path

import pytest

import concoord_ray as concoord
from concoord_ray.cli.program import running
from tests.cli.conftest import Shell

PATIENCE_S = 20.0


def test_the_program_gets_its_arguments_and_a_token_and_gives_its_exit_code(shell: Shell) -> None:
    earlier = concoord.Lock.remote().acquire_fenced()
    program = "sh", "-c", 'echo $CONCOORD_FENCING_TOKEN "$@"; exit 7', "sh", "--ensemble", "--", "a"
    exit_code, output, errors = shell("lock", "books", "--", *program)
    token, *arguments = output.split()
    assert (exit_code, arguments, errors) == (7, ["--ensemble", "--", "a"], "")
    assert int(token) > earlier
    assert not concoord.get("books").locked()
    assert shell("lock", "books", "--", "sh", "-c", "kill -TERM $$")[0] == 143


def test_the_program_does_not_run_without_a_permit(shell: Shell) -> None:
    gpus = concoord.Semaphore.options(name="gpus").remote(2)
    gpus.acquire()
    line = "lock", "gpus", "--permits", "2", "--timeout", "0", "--", "echo", "ran"
    assert shell(*line) == (0, "ran\n", "")
    gpus.acquire()
    exit_code, output, errors = shell(*line)
    assert (exit_code, output) == (75, "")
    assert "was not free within 0 s" in errors
    assert shell("lock", "new", "--permits", "3", "--", "true")[0] == 0
    assert concoord.get("new").value() == 3


@pytest.mark.parametrize(
    ("words", "text"),
    [
        ("books true", "after two dashes"),
        ("books --", "after two dashes"),
        ("books -- no-such-program", "There is no program 'no-such-program'"),
        ("flags -- true", "is a Map, not a lock"),
        ("books --permits 1 -- true", "is a Lock. Leave out --permits"),
        ("gpus --permits 3 -- true", "created with 2 permits"),
        ("locks[1] -- true", "No object is called 'locks[1]'"),
        ("#99 -- true", "id 99"),
    ],
)
def test_a_wrong_command_line_gives_exit_code_2(shell: Shell, words: str, text: str) -> None:
    concoord.Map.options(name="flags").remote()
    concoord.Lock.options(name="books").remote()
    concoord.Semaphore.options(name="gpus").remote(2)
    exit_code, _, errors = shell("lock", *words.split())
    assert exit_code == 2
    assert text in errors


def test_the_program_inherits_open_files(shell: Shell, tmp_path: Path) -> None:
    with (tmp_path / "log").open("w") as log:
        os.set_inheritable(log.fileno(), True)
        assert shell("lock", "books", "--", "sh", "-c", f"echo hi >/dev/fd/{log.fileno()}")[0] == 0
    assert (tmp_path / "log").read_text() == "hi\n"


def test_a_scripts_step_gets_one_sigterm_and_all_the_time_that_it_needs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("concoord_ray.cli.program.GRACE_S", 0.0)
    step = """
import signal, time
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
print("runs", flush=True)
signal.sigwait({signal.SIGTERM})
time.sleep(0.2)
print("saved", signal.sigpending())
"""
    reading, writing = os.pipe()
    with os.fdopen(reading) as output:
        line = ["sh", "-c", '"$@"; echo next step', "sh", sys.executable, "-c", step]
        with os.fdopen(writing, "w") as stdout, running(line, os.environ, stdout) as program:
            assert output.readline() == "runs\n"
            program.forward(signal.SIGTERM)
            assert program.wait(until=lambda: False) == 143
        assert output.read() == "saved set()\n"


@pytest.mark.parametrize("has_own_group", [False, True])
def test_children_that_ignore_sigterm_end_with_the_program(
    monkeypatch: pytest.MonkeyPatch, has_own_group: bool
) -> None:
    monkeypatch.setattr("concoord_ray.cli.program.GRACE_S", 0.05)
    reading, writing = os.pipe()
    with os.fdopen(reading, "rb") as output:
        group = 0 if has_own_group else "os.getpgrp()"  # ``timeout`` makes a group of its own.
        start = f"import os, subprocess; subprocess.Popen(['sleep', '100'], preexec_fn=lambda: os.setpgid(0, {group}))"
        line = ["sh", "-c", "trap '' TERM; \"$@\"; exit 3", "sh", sys.executable, "-c", start]
        with os.fdopen(writing, "w") as stdout, running(line, os.environ, stdout) as program:
            assert program.wait(until=lambda: False) == 3
        assert select.select([output], [], [], PATIENCE_S)[0], "the child still has the pipe open"
        assert output.read() == b""
