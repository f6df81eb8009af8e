"""The ``concoord`` command against a real cluster, as a process of its own."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

import concoord_ray as concoord
from tests.integration.members import await_full_strength, kill_with_data

pytestmark = [pytest.mark.ray, pytest.mark.weekly]

TIMEOUT_S = 90


def command(cluster: str, *arguments: str, **environment: str) -> subprocess.CompletedProcess[str]:
    """Run a ``concoord`` command to its end, without a terminal; leave out what Ray prints in every driver."""
    done = subprocess.run(
        [sys.executable, "-m", "concoord_ray", *arguments, "--address", cluster],
        cwd=Path(concoord.__file__).parents[1],
        env=os.environ | environment,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    done.stdout = "".join(line for line in done.stdout.splitlines(keepends=True) if "(raylet)" not in line)
    return done


def test_commands_start_inspect_and_stop_an_ensemble(cluster: str) -> None:
    started = command(
        cluster, "init", "--ensemble", "shell", "--replicas", "2", "--acceptors", "1", "--wait-for-nodes", "1"
    )
    try:
        assert (started.returncode, started.stderr) == (0, "")
        assert started.stdout == "Ensemble 'shell' runs: acceptors 1, replicas 2, registries 1, placement SPREAD.\n"
        again = command(cluster, "init", "--ensemble", "shell")
        assert "acceptors 1, replicas 2" in again.stdout, "its own settings hold"

        concoord.Counter.options(name="hits", ensemble="shell").remote()
        assert "shell" in command(cluster, "ls").stdout.splitlines()
        assert command(cluster, "ls", "--ensemble", "shell").stdout == "hits\n"

        table = command(cluster, "status", "--ensemble", "shell", "--wait-ready")
        assert table.returncode == 0
        assert table.stdout.count("\nreplica ") == 2
        told = json.loads(command(cluster, "status", "--ensemble", "shell", "--wait-ready", "--json").stdout)
        (acceptor,) = await_full_strength("shell").acceptors
        assert told["acceptors"][0]["pid"] == acceptor.pid
        kill_with_data(acceptor)
        lost = command(cluster, "status", "--ensemble", "shell")
        assert lost.returncode == 1
        assert "NO MAJORITY" in lost.stdout
    finally:
        unasked = command(cluster, "shutdown", "--ensemble", "shell")
        stopped = command(cluster, "shutdown", "--ensemble", "shell", "--yes")
    assert unasked.returncode == 2
    assert "erases all of its objects, which cannot be listed now" in unasked.stderr
    assert stopped.stdout == "Ensemble 'shell' is stopped.\n"
    assert "shell" not in command(cluster, "ls").stdout.splitlines()


def test_commands_back_up_resize_and_recover_an_ensemble(cluster: str, tmp_path: Path) -> None:
    storage, copy = str(tmp_path / "data"), str(tmp_path / "backup")
    started = command(
        cluster, "init", "--ensemble", "kept", "--replicas", "1", "--acceptors", "1", "--storage", storage
    )
    try:
        assert f"storage {storage}.\n" in started.stdout, started.stderr
        counter = concoord.Counter.options(name="hits", ensemble="kept").remote()
        counter.increment()
        saved = command(cluster, "backup", copy, "--ensemble", "kept")
        assert f"'kept' is in {copy}, as it was at slot " in saved.stdout, saved.stderr
        counter.increment()
        resized = command(cluster, "resize", "--ensemble", "kept", "--replicas", "2")
        assert resized.stdout == "Ensemble 'kept' has acceptors 1, replicas 2.\n", resized.stderr
        needless = command(cluster, "recover", "--ensemble", "kept")
        assert (needless.returncode, needless.stdout) == (2, "")
        assert "nothing to recover" in needless.stderr
        refused = command(cluster, "recover", "--ensemble", "kept", "--source", copy)
        assert (refused.returncode, refused.stdout) == (2, "")
        assert "--force" in refused.stderr
        again = command(cluster, "recover", "--ensemble", "kept", "--source", copy, "--force")
        assert "Ensemble 'kept' runs again, as " in again.stdout, again.stderr
        with pytest.raises(concoord.SessionExpired, match="kept up to"):
            counter.getvalue()
        assert counter.getvalue() == 1, "the backup is of before the second call"
    finally:
        command(cluster, "shutdown", "--ensemble", "kept")


def test_commands_fail_for_a_missing_ensemble(cluster: str) -> None:
    for subcommand in ("status", "ls", "shutdown", "resize --acceptors 1", "backup file", "ps", "web"):
        done = command(cluster, *subcommand.split(), "--ensemble", "nowhere")
        assert done.returncode == 2
        assert "no ensemble called 'nowhere'" in done.stderr
        assert "Traceback" not in done.stderr


def test_init_waits_for_nodes_until_its_timeout(cluster: str) -> None:
    done = command(cluster, "init", "--ensemble", "wide", "--wait-for-nodes", "2", "--timeout", "1")
    assert done.returncode == 2
    assert "1 of 2 nodes have joined" in done.stderr


def test_a_command_with_a_wrong_token_says_where_to_find_it(cluster: str, tmp_path: Path) -> None:
    """Ray makes a token for every local cluster."""
    wrong = {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": "0" * 64, "HOME": str(tmp_path)}
    for environment in (wrong, {"RAY_AUTH_MODE": "disabled"}):
        done = command(cluster, "ls", **environment)
        assert done.returncode == 2
        assert "Cannot join the Ray cluster" in done.stderr
        assert "~/.ray/auth_token" in done.stderr
        assert "Traceback" not in done.stderr
