"""The arguments of the ``concoord`` command, and its errors."""

from __future__ import annotations

import re
import socket
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from concoord_ray.api.saved_state import recovery
from concoord_ray.cli import saved_state
from concoord_ray.cli.main import SUBCOMMANDS as ALL_SUBCOMMANDS
from concoord_ray.cli.main import main, make_parser
from concoord_ray.config import USER_SETTINGS
from concoord_ray.errors import ConfigurationError
from concoord_ray.on_ray.cluster.records.settings import config_of

#: Each subcommand with its required arguments.
SUBCOMMANDS = (
    ["init"],
    ["status"],
    ["ls"],
    ["ps"],
    ["inspect", "ledger"],
    ["call", "ledger", "locked"],
    ["delete", "17"],
    ["kill-session", "7"],
    ["web"],
    ["resize", "--replicas", "2"],
    ["backup", "file"],
    ["recover"],
    ["restore", "ledger", "--at", "10m ago"],
    ["shutdown"],
)


def refusal(capsys: pytest.CaptureFixture[str], *arguments: str) -> str:
    """Return the command's standard error when it exits with 2 and has printed nothing else."""
    try:
        exit_code: int | str | None = main(arguments)
    except SystemExit as exited:  # argparse's own.
        exit_code = exited.code
    assert exit_code == 2
    said = capsys.readouterr()
    assert said.out == ""
    assert "Traceback" not in said.err
    return said.err


def test_the_defaults_are_those_of_the_library() -> None:
    options = make_parser().parse_args(["init"])
    assert (options.name, options.replicas, options.acceptors, options.registries) == ("default", None, None, None)
    assert (options.placement, options.wait_for_nodes, options.address) == (None, 0, "auto")


@pytest.mark.parametrize("arguments", [command for command in SUBCOMMANDS if command != ["ls"]])
def test_subcommands_use_the_ensemble_named_default(arguments: list[str]) -> None:
    """Without a name ``ls`` lists the ensembles instead."""
    assert make_parser().parse_args(arguments).name == "default"


@pytest.mark.parametrize("arguments", SUBCOMMANDS)
def test_every_subcommand_takes_an_address(arguments: list[str]) -> None:
    assert make_parser().parse_args([*arguments, "--address", "192.0.2.1:6379"]).address == "192.0.2.1:6379"


def test_subcommands_take_the_ensemble() -> None:
    parser = make_parser()
    others = ["restart"], ["archive"], ["resume", "x"], ["lock", "x"], ["upgrade", "x", "-o", "a.B"]
    for arguments in (*SUBCOMMANDS, *others):
        assert parser.parse_args([*arguments, "--ensemble", "shop"]).name == "shop"


@pytest.mark.parametrize("command", [[], *([command] for command in ALL_SUBCOMMANDS)], ids=str)
def test_no_command_takes_an_abbreviated_flag(capsys: pytest.CaptureFixture[str], command: list[str]) -> None:
    assert "error: " in refusal(capsys, *command, "--hel")


@pytest.mark.parametrize("command", ["init", "restart"])
def test_each_setting_has_a_flag(command: str) -> None:
    options = make_parser(command).parse_args([command, *(f"--{name.replace('_', '-')}=7" for name in USER_SETTINGS)])
    assert {int(getattr(options, name)) for name in USER_SETTINGS} == {7}


def test_help_lists_each_subcommand_once_under_its_task(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as exited:
        main(["--help"])
    assert exited.value.code == 0
    said = capsys.readouterr().out
    assert "start, check and stop an ensemble:\n  init          start an ensemble\n" in said
    assert "save state, and bring it back:\n  backup " in said
    assert re.findall(r"^ {2,4}(\w[\w-]*)  ", said, re.MULTILINE) == list(ALL_SUBCOMMANDS)


def test_restart_offers_no_setting_that_only_tests_use(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["restart", "--help"])
    said = capsys.readouterr().out
    assert "--session-ttl-s" in said
    assert "--truncate-slots" not in said


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        ([], "COMMAND"),
        (["begin"], "invalid choice: 'begin'"),
        (["init", "--replicas", "three"], "invalid int value: 'three'"),
        (["init", "--nodes", "3"], "unrecognized arguments: --nodes 3"),
        (["init", "--replicas", "0"], "replicas=0: an ensemble needs at least one"),
        (["init", "--placement", "WIDE"], "placement='WIDE': use SPREAD"),
        (["init", "--session-ttl-s", "long"], "--session-ttl-s='long': give a number"),
        (["init", "--session-ttl-s", "-1"], "session_ttl_s=-1.0"),
        (["init", "--timeout", "0"], "give a positive number of seconds"),
        (["init", "--timeout", "nan"], "give a positive number of seconds"),
        (["ps", "--interval", "0"], "'0': give a number from 0.1 to 86400"),
        (["ps", "--limit", "0"], "give a number from 1 to 100000"),
        (["ps", "--limit", "many"], "'many': give a number from 1"),
        (["kill-session", "all"], "invalid int value: 'all'"),
        (["recover", "--ensemble", "x", "--source", "/no/such/file"], "there is no such file"),
        (["recover", "--ensemble", "x", "--source", "/"], "this is a directory"),
        (["backup"], "the following arguments are required: FILE"),
        (["resize"], "Say how many there should be"),
    ],
)
def test_invalid_arguments_are_refused_before_connecting_to_ray(
    capsys: pytest.CaptureFixture[str], arguments: list[str], said: str
) -> None:
    assert said in refusal(capsys, *arguments)


@pytest.mark.parametrize("subcommand", SUBCOMMANDS)
def test_subcommands_refuse_an_address_without_a_ray_cluster(
    capsys: pytest.CaptureFixture[str], subcommand: list[str]
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as reserved:
        port = reserved.getsockname()[1]
    said = refusal(capsys, *subcommand, "--address", f"127.0.0.1:{port}")
    assert "No Ray cluster answers at" in said
    assert f":{port}" in said


@pytest.mark.parametrize("address", ["http://127.0.0.1:8265", "nonsense", "127.0.0.1:port"])
def test_invalid_addresses_are_refused(capsys: pytest.CaptureFixture[str], address: str) -> None:
    assert address in refusal(capsys, "ls", "--address", address)


def test_an_interrupt_during_imports_ends_the_command_without_a_traceback() -> None:
    script = """
import os, signal, sys
class Interrupt:
    def find_spec(name, *_):
        if name == "concoord_ray.protocol.net":
            os.kill(os.getpid(), signal.SIGINT)
sys.meta_path.insert(0, Interrupt)
sys.argv = ["concoord", "logdaemon"]
from concoord_ray.cli.main import main
sys.exit(main())
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, timeout=60, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (130, b"", b"")


def test_an_address_for_jobs_in_the_environment_is_refused(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAY_ADDRESS", "http://127.0.0.1:8265")
    assert "http://127.0.0.1:8265 is for jobs" in refusal(capsys, "status")


def test_recover_resolves_a_relative_storage_path(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """A relative path is relative to the command's working directory, not to that of the roles."""
    asked: list[str] = []

    def recovered(_: str, *, storage: str | None, **__: Any) -> SimpleNamespace:
        asked.append(config_of(storage=storage).storage)
        return SimpleNamespace(id="e")

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(saved_state, "connect", lambda _: None)
    monkeypatch.setattr(recovery, "recover", recovered)
    for more in ([], ["--storage", "data"]):
        assert main(["recover", "--ensemble", "x", *more]) == 0
    assert asked == ["", str(tmp_path / "data")]


@pytest.mark.parametrize("command", ["init", "restart", "recover"])
def test_a_setting_is_emptied_only_by_its_own_flag(command: str) -> None:
    parser = make_parser(command)
    for flag in ("--storage", "--archive"):
        with pytest.raises(ConfigurationError, match=f"{flag} is empty"):
            parser.parse_args([command, flag, ""])
    options = parser.parse_args([command, "--no-archive", "--timeout", "2 minutes"])
    assert (options.storage, options.archive, options.timeout) == (None, "", 120)
