"""The operator's tools: ``ps``, ``inspect``, ``kill-session``, ``cancel-call`` and ``web``."""

from __future__ import annotations

import asyncio
import json
import re
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.cli.main import SUBCOMMANDS, main
from concoord_ray.protocol.reports import ObjectUse
from tests.integration.drivers import ROOT
from tests.integration.tools.test_command import TIMEOUT_S, command
from tests.integration.waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.usefixtures("ensemble")]


@contextmanager
def running(cluster: str, *arguments: str) -> Iterator[subprocess.Popen[str]]:
    """Run a command until the block ends, and stop it by Ctrl-C."""
    line = [sys.executable, "-m", "concoord_ray", *arguments, "--address", cluster]
    with subprocess.Popen(line, cwd=ROOT, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.send_signal(signal.SIGINT)
            process.wait(TIMEOUT_S)


class Worker:
    """An actor that holds a lock."""

    def hold(self, lock: Any) -> int:
        token = lock.acquire_fenced(name="night shift")
        assert isinstance(token, int)
        return token

    def release(self, lock: Any) -> str:
        try:
            lock.release()
        except concoord.ConcoordError as error:
            return type(error).__name__
        return "released"


def use_of(name: str) -> ObjectUse | None:
    return next((use for use in concoord.ps().used if use.name == name), None)


def shown(cluster: str, *arguments: str) -> Any:
    """Return a command's ``--json`` output, while Ray's own log is enabled in the process."""
    done = command(cluster, *arguments, "--json", RAY_LOG_TO_STDERR="1", RAY_BACKEND_LOG_LEVEL="info")
    assert done.returncode == 0, done.stderr
    assert "core_worker" in done.stderr
    return json.loads(done.stdout)


def test_commands_find_inspect_and_free_a_stuck_lock_and_print_json(
    cluster: str, capsys: pytest.CaptureFixture[str]
) -> None:
    lock = concoord.Lock.options(name="stuck").remote()
    in_ray: Any = ray.remote(num_cpus=0)(Worker)
    worker = in_ray.remote()
    token = ray.get(worker.hold.remote(lock))
    waiting = lock.acquire.remote()
    until(lambda: (use := use_of("stuck")) is not None and use.n_waiting == 1)

    found = {"status": shown(cluster, "status"), "ls": shown(cluster, "ls", "--ensemble", "default")}
    assert found["status"]["leader"]["alive"]
    assert "stuck" in found["ls"]
    found["ps"] = shown(cluster, "ps", "--limit", "100")
    (use,) = (use for use in found["ps"]["used"] if use["name"] == "stuck")
    (holder,) = use["holders"]
    assert (holder["token"], holder["name"], use["n_waiting"]) == (token, "night shift", 1)
    found["inspect"] = shown(cluster, "inspect", "stuck")
    assert (found["inspect"]["repr"], found["inspect"]["holders"][0]["token"]) == ("<DLock locked>", token)

    session = str(holder["session"])
    found["kill-session"] = shown(cluster, "kill-session", session)
    assert found["kill-session"]["used"][0]["name"] == "stuck"
    assert ray.get(waiting, timeout=TIMEOUT_S) is True, "the next in line has it"
    assert ray.get(worker.release.remote(lock)) == "GrantLost"
    for arguments, said in (
        (["kill-session", session], "There is no session"),
        (["inspect", "never created"], "No object is called 'never created'"),
    ):
        failed = command(cluster, *arguments)
        assert (failed.returncode, failed.stdout, said in failed.stderr) == (2, "", True), failed
    lock.release()
    tested_elsewhere = {"call", "archive"}
    assert set(found) | tested_elsewhere == {each for each in SUBCOMMANDS if "--json" in help_of(each, capsys)}


def test_a_command_cancels_a_suspended_call(cluster: str) -> None:
    class Door:
        async def knock(self) -> None:
            await asyncio.Event().wait()

    door = concoord.replicated(Door).options(name="door").remote()
    ref = door.knock.remote()
    (call,) = until(lambda: [call for call in concoord.ps().suspended.calls if call.method == "knock"])
    assert call.id in command(cluster, "ps").stdout
    assert command(cluster, "cancel-call", call.id).stdout == "The call of Door.knock is cancelled.\n"
    with pytest.raises(concoord.CallCancelled):
        ray.get(ref, timeout=TIMEOUT_S)
    assert command(cluster, "cancel-call", call.id).returncode == 2


class Crosser:
    def cross(self, first: Any, second: Any, both_hold: Any) -> None:
        with first:
            both_hold.wait()
            second.acquire()


def queue_up(lock: Any) -> None:
    with lock:
        pass


def test_ps_names_the_actors_of_a_deadlock_and_the_task_behind_it(cluster: str) -> None:
    left, right = (concoord.Lock.options(name=name).remote() for name in ("left", "right"))
    both_hold = concoord.Barrier.remote(2)
    in_ray: Any = ray.remote(num_cpus=0)(Crosser)
    actors = in_ray.options(name="ann").remote(), in_ray.remote()
    try:
        actors[0].cross.remote(left, right, both_hold)
        actors[1].cross.remote(right, left, both_hold)
        until(lambda: concoord.inspect("left").deadlocks)
        behind = ray.remote(num_cpus=0)(queue_up).remote(left)
        until(lambda: concoord.inspect("left").use.n_waiting == 2)
        seen: Any = left.inspect()
        assert [(each.actor, each.task, each.function, each.file) for each in (*seen.holders, *seen.waiting)] == [
            ("ann", "", "cross", __file__),
            ("Crosser", "", "cross", __file__),
            ("", "queue_up", "queue_up", __file__),
        ]
        assert re.search(r"DEADLOCK.*actor ann +waits for right", command(cluster, "ps").stdout, re.DOTALL)
    finally:
        for actor in actors:
            ray.kill(actor)
    ray.get(behind, timeout=TIMEOUT_S)
    assert not concoord.inspect("left").deadlocks


def help_of(subcommand: str, capsys: pytest.CaptureFixture[str]) -> str:
    with pytest.raises(SystemExit):
        main([subcommand, "--help"])
    return capsys.readouterr().out


def test_the_web_page_lists_a_held_lock(cluster: str) -> None:
    lock = concoord.Lock.options(name="<b>shown</b>").remote()
    with lock, running(cluster, "web", "-p", "0", "--limit", "100") as process:
        assert process.stdout is not None
        url = next(word for word in process.stdout.readline().split() if word.startswith("http"))

        def names() -> list[str]:
            with urllib.request.urlopen(url.replace("/?", "/state?"), timeout=TIMEOUT_S) as answer:
                state = json.load(answer)
            return [use["name"] for use in (state["uses"]["seen"] or {"used": ()})["used"]]

        until(lambda: "<b>shown</b>" in names())


@pytest.mark.skipif(sys.platform != "linux", reason="Only Linux has oom_score_adj.")
def test_the_kernel_kills_an_executor_before_its_replica_and_a_task_before_any_member() -> None:
    def adjustment(pid: int | str | None) -> int:
        return int(Path(f"/proc/{pid}/oom_score_adj").read_text())

    status = until(lambda: found if (found := concoord.status()).is_ready else None)
    assert ray.get(ray.remote(adjustment).remote("self")) == 1000
    for member in (*status.replicas, *status.acceptors, *status.registries):
        assert adjustment(member.pid) == adjustment("self")
    threads = Path(f"/proc/{status.replicas[0].pid}/task").iterdir()
    (executor,) = (child for thread in threads for child in (thread / "children").read_text().split())
    assert adjustment(executor) > min(adjustment("self"), 999)
