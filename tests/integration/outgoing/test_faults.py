"""Generated controllers go on while processes and whole clusters are killed or paused."""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from tests.executor.outgoing.programs import remote
from tests.integration import members, sides
from tests.integration.drivers import Drivers
from tests.integration.machines import with_descendants
from tests.integration.outgoing.controllers import Recorder, check, check_actors, generate, living_actors, read_records
from tests.integration.outgoing.workers import Runner, dispatcher_of, dispatchers_pid, executions, get, replicated, work
from tests.integration.sides import Side
from tests.integration.waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.timeout(1500)]

SMALL = {"CONCOORD_ACCEPTORS": "1", "CONCOORD_REPLICAS": "1"}
N_STATEMENTS = 40


@pytest.fixture
def new_cluster() -> Iterator[Callable[..., Side]]:
    with contextlib.ExitStack() as started:
        yield lambda **variables: started.enter_context(contextlib.closing(Side(**variables)))


def kill_cluster(side: Side) -> None:
    pids = with_descendants(side.process.pid)
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)


# These run in a cluster's driver.


def run_as_actor(seed: int, folder: Path) -> Any:
    folder.mkdir()
    (folder / "open").touch()
    controller = remote(num_cpus=0)(generate(seed, N_STATEMENTS, folder / "main.py")).remote(folder, Recorder.remote())
    return get(controller.result.remote()), read_records(folder)


def start_controller(seed: int, folder: Path) -> None:
    concoord.init(timeout_s=150)
    assert dispatcher_of() is None
    actor = Recorder.options(name="recorder", lifetime="detached").remote()
    controller = replicated(generate(seed, N_STATEMENTS, folder / "main.py")).options(name="controller")
    sides.kept["result"] = controller.remote(folder, actor).result.remote()


def start_again() -> None:
    concoord.init(timeout_s=150)


def result() -> Any:
    return get(concoord.get("controller").result.remote())


def kill_leader() -> None:
    members.kill(members.await_all_alive("default").leader)


def pause_leader() -> None:
    old = members.leader(members.await_all_alive("default"))
    with members.paused((old,)):
        members.await_status("default", lambda status: status.leader and status.leader.index != old.index)


def kill_members() -> None:
    status = members.await_all_alive("default")
    for member in (*status.replicas, *status.acceptors):
        members.kill(member)


def restart() -> None:
    members.await_full_strength("default")
    concoord.restart()


def kill_dispatcher() -> None:
    os.kill(dispatchers_pid(), signal.SIGKILL)


def kill_dispatcher_for_good() -> None:
    ray.kill(dispatcher_of())


def pause_dispatcher() -> None:
    os.kill(pid := dispatchers_pid(), signal.SIGSTOP)
    assert dispatchers_pid() != pid


def go_on_for_a_while(folder: Path) -> None:
    """Let a few more calls begin, and hold up those that are running then."""
    count = len(read_records(folder))
    (folder / "open").touch()
    until(lambda: len(read_records(folder)) > count + 5, sides.PATIENCE_S, 0.01)
    (folder / "open").unlink()


@pytest.mark.parametrize("seed", range(3))
def test_faults_of_members_repeat_no_call_and_lose_none(seed: int, new_cluster: Any, tmp_path: Path) -> None:
    side = new_cluster()
    expected, of_actor = side(run_as_actor, seed, tmp_path / "actor")
    side(start_controller, seed, tmp_path)
    for fault in (kill_leader, pause_leader, kill_members, restart):
        go_on_for_a_while(tmp_path)
        side(fault)
    (tmp_path / "open").touch()
    assert side(result) == expected
    check(read_records(tmp_path), of_actor, n_losses=0)
    check_actors(tmp_path, n_losses=0)
    side(concoord.delete, "controller")
    until(lambda: not living_actors(tmp_path), sides.PATIENCE_S)


@pytest.mark.parametrize("seed", [3, 4])
def test_only_running_calls_with_retries_are_repeated(seed: int, new_cluster: Any, tmp_path: Path) -> None:
    side = new_cluster(CONCOORD_STORAGE=str(tmp_path / "state"), **SMALL)
    expected, of_actor = side(run_as_actor, seed, tmp_path / "actor")
    side(start_controller, seed, tmp_path)
    for fault in (kill_dispatcher, pause_dispatcher, kill_dispatcher_for_good):
        go_on_for_a_while(tmp_path)
        side(fault)
    go_on_for_a_while(tmp_path)
    with contextlib.suppress(ProcessLookupError):  # Ray ends idle workers.
        os.kill([pid for _, kind, _, pid in read_records(tmp_path) if kind in ("plain", "once")][-1], signal.SIGKILL)
    go_on_for_a_while(tmp_path)
    kill_cluster(side)
    side = new_cluster(CONCOORD_STORAGE=str(tmp_path / "state"), **SMALL)
    side(start_again)
    (tmp_path / "open").touch()
    assert side(result) == expected
    check(read_records(tmp_path), of_actor, n_losses=5)
    check_actors(tmp_path, n_losses=5)
    side(concoord.shutdown)
    until(lambda: not living_actors(tmp_path), sides.PATIENCE_S)


def start_work(path: Path, max_retries: int) -> None:
    Runner.options(name="working").remote().start(work.options(max_retries=max_retries), path)
    Runner.options(name="keeping").remote().keep([ray.put("value")])


def finish_work() -> Any:
    return get(concoord.get("working").finish.remote())


def check_value_is_lost() -> None:
    keeping = concoord.get("keeping")
    for read in (keeping.give, keeping.finish.remote):
        with pytest.raises(ray.exceptions.ObjectLostError):
            get(read())


def take_over() -> None:
    concoord.take_over()


def test_a_hand_over_uses_up_no_retry_and_loses_values(new_cluster: Any, tmp_path: Path) -> None:
    blue, green = (new_cluster(CONCOORD_ARCHIVE=(tmp_path / "archive").as_uri(), **SMALL) for _ in range(2))
    blue(start_again)
    green(start_again)
    blue(start_work, tmp_path / "runs", 0)
    until(lambda: executions(tmp_path / "runs"), sides.PATIENCE_S)
    green(take_over)
    until(lambda: len(executions(tmp_path / "runs")) == 2, sides.PATIENCE_S)
    assert executions(tmp_path / "runs")[1] in with_descendants(green.process.pid)
    green(check_value_is_lost)
    green(concoord.shutdown)
    until(lambda: len(executions(tmp_path / "runs")) == 3, sides.PATIENCE_S)
    (tmp_path / "open").touch()
    assert blue(finish_work) == "runs"


def start_from_a_driver_that_is_killed() -> None:
    source = """
        import time, ray, concoord_ray as concoord
        ray.init(address, runtime_env={"env_vars": {"TOKEN": "of the starter"}})
        concoord.init(timeout_s=150)
        print("started")
        time.sleep(600)
    """
    with Drivers(address := ray.get_runtime_context().gcs_address) as drivers:
        drivers.start(source, connect=False, address=address).line(sides.PATIENCE_S)
    assert get(concoord.get("working").call.remote(remote(lambda: os.environ["TOKEN"]))) == "of the starter"


def go_back_and_resume(backup: Path) -> None:
    sides.recover_from(str(backup))
    assert [call.state for call in concoord.inspect("working").outgoing] == ["held"]
    concoord.resume("working")
    with pytest.raises(ray.exceptions.WorkerCrashedError):  # It was running then, and has no retry.
        finish_work()


def test_a_shutdown_uses_up_no_retry_and_a_recovery_holds_calls(new_cluster: Any, tmp_path: Path) -> None:
    side = new_cluster(CONCOORD_STORAGE=str(tmp_path / "state"), **SMALL)
    side(start_work, tmp_path / "runs", 0)
    until(lambda: executions(tmp_path / "runs"), sides.PATIENCE_S)
    side(concoord.backup, tmp_path / "backup")
    side(concoord.shutdown)
    side(start_from_a_driver_that_is_killed)
    (tmp_path / "open").touch()
    assert side(finish_work) == "runs"
    side(go_back_and_resume, tmp_path / "backup")
    assert len(executions(tmp_path / "runs")) == 2
