"""An object's calls follow its jobs' files, and outlast lost dispatchers, on a real cluster."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from pathlib import Path
from typing import Any

import pytest
import ray
from ray.util.placement_group import PlacementGroup
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

import concoord_ray as concoord
from concoord_ray.api import outgoing_calls
from concoord_ray.on_ray.caller.ensemble_connection import connection_to
from concoord_ray.on_ray.cluster.dispatchers import jobs_with_dispatchers
from tests.executor.outgoing.programs import echo, remote, zeros
from tests.integration.conftest import INIT_TIMEOUT_S, MakeEnsemble
from tests.integration.drivers import Drivers
from tests.integration.outgoing.workers import Runner, dispatchers_pid, executions, get, replicated, work
from tests.integration.waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.timeout(600), pytest.mark.usefixtures("ensemble")]

JOB = """
    import os, pathlib, time, ray, concoord_ray as concoord
    ray.init(address, runtime_env=runtime_env)

    @ray.remote(num_cpus=0)
    def look(gate, *earlier):
        import helper
        pathlib.Path(gate + ".begun").touch()
        while not os.path.exists(gate):
            time.sleep(0.05)
        return *earlier, helper.VERSION, os.environ["TOKEN"]

    @concoord.replicated(ensemble=ensemble)
    class Looking:
        def start(self, gate):
            self.first = look.remote(gate)

        def look(self, gate):
            return look.remote(gate)

        def both(self, gate):
            return look.remote(gate, self.first)

    if does_upgrade:
        concoord.upgrade("following", Looking)
    else:
        Looking.options(name="following", get_if_exists=True).remote()
"""


class Submissions:
    """Runs ``JOB`` with the versions of a helper module and of a variable."""

    def __init__(self, cluster: str, drivers: Drivers, folder: Path, ensemble: str = "default") -> None:
        self._values: dict[str, Any] = {"address": cluster, "ensemble": ensemble}
        self._drivers = drivers
        self._folder = folder

    def run(self, version: str | None, *, does_upgrade: bool = False) -> str:
        """Return what the job has logged. Without a version it has no environment."""
        runtime_env = {}
        if version is not None:
            (self._folder / version).mkdir(exist_ok=True)
            (self._folder / version / "helper.py").write_text(f"VERSION = {version!r}\n")
            runtime_env = {"working_dir": str(self._folder / version), "env_vars": {"TOKEN": version.upper()}}
        job = self._drivers.start(
            JOB, connect=False, runtime_env=runtime_env, does_upgrade=does_upgrade, **self._values
        )
        job.finish()
        return job.stderr()


def test_an_upgrade_moves_later_calls_to_its_job(cluster: str, drivers: Drivers, tmp_path: Path) -> None:
    jobs = Submissions(cluster, drivers, tmp_path)
    jobs.run("old")
    following = concoord.get("following")
    following.start(str(tmp_path / "gate"))
    until((tmp_path / "gate.begun").exists)
    assert "keep the modules" not in jobs.run("new", does_upgrade=True)
    is_open = str(tmp_path / "old")
    both = following.both(is_open)
    assert get(following.look(is_open)) == ("new", "NEW")
    (tmp_path / "gate").touch()
    assert get(both) == (("old", "OLD"), "new", "NEW")
    for version in ("old", None):
        assert "keep the modules" in jobs.run(version, does_upgrade=True)
    assert get(following.look(is_open)) == ("new", "NEW")
    concoord.delete(following)


@pytest.mark.parametrize("is_resumed", [False, True])
def test_calls_wait_for_files_after_a_start_without_them(
    cluster: str, drivers: Drivers, own_ensemble: MakeEnsemble, tmp_path: Path, is_resumed: bool
) -> None:
    settings: dict[str, Any] = {"storage": str(tmp_path / "state"), "acceptors": 1, "replicas": 1}
    name = own_ensemble(f"files-{is_resumed}", **settings).name
    jobs = Submissions(cluster, drivers, tmp_path, name)
    jobs.run("old")
    concoord.shutdown(name)
    concoord.init(name, timeout_s=INIT_TIMEOUT_S, **settings)
    following = concoord.get("following", ensemble=name)
    ref = following.look(str(tmp_path / "old"))
    until(lambda: any("working_dir" in note and "'following'" in note for note in concoord.status(name).notes))
    assert [call.state for call in concoord.inspect("following", ensemble=name).outgoing] == ["waits for files"]
    if is_resumed:
        concoord.resume(following)
        with pytest.raises(ModuleNotFoundError):
            get(ref)
    else:
        jobs.run("new")
        assert get(ref) == ("new", "NEW")


NIGHT = """
    class Model:
        def __call__(self, item):
            return -item

    concoord.durable_map(abs, range(3), name="tasks", max_in_flight=1, redo=[1])
    print(concoord.durable_map(Model, range(3), name="actors", max_in_flight=1, redo=[1]))
"""


def test_an_ended_job_leaves_a_dispatcher_only_for_objects_other_than_finished_maps(
    cluster: str, drivers: Drivers, own_ensemble: MakeEnsemble, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outgoing_calls, "_DISPATCHER_WARNING_THRESHOLD", 1)
    monkeypatch.setenv("CONCOORD_ENSEMBLE", "nights")
    settings: dict[str, Any] = {"storage": str(tmp_path / "state"), "acceptors": 1, "replicas": 1}
    plan = connection_to(own_ensemble("nights", **settings).name).plan
    assert drivers.run(NIGHT) == ["{0: 0, 1: -1, 2: -2}"]
    until(lambda: not jobs_with_dispatchers(plan))
    concoord.shutdown("nights")
    concoord.init("nights", timeout_s=INIT_TIMEOUT_S, **settings)
    assert not jobs_with_dispatchers(plan)
    assert drivers.run(NIGHT) == ["{0: 0, 1: -1, 2: -2}"]

    Submissions(cluster, drivers, tmp_path, "nights").run(None)
    until(lambda: (status := concoord.status("nights")).is_ready and "1 ended jobs" in str(status.warnings))
    concoord.delete("following", ensemble="nights")
    until(lambda: not concoord.status("nights").warnings)


def kill_dispatcher() -> None:
    os.kill(pid := dispatchers_pid(), signal.SIGKILL)
    until(lambda: dispatchers_pid() != pid)


def test_losses_use_up_no_retry_but_lose_a_large_result(tmp_path: Path) -> None:
    class Chain:
        def load(self) -> None:
            self.data = zeros.remote(200_000)

        async def total(self) -> Any:
            return await echo.remote(self.data)

        async def run(self, task: Any, path: Path) -> Any:
            return await asyncio.gather(*(task.remote(path) for _ in range(300)))

    chain = replicated(Chain).options(name="chain").remote()
    chain.load()
    until(lambda: not concoord.inspect("chain").outgoing)
    ref = chain.run.remote(work.options(max_retries=1, num_cpus=ray.cluster_resources()["CPU"]), tmp_path / "runs")
    for count in range(1, 5):
        until(lambda: len(executions(tmp_path / "runs")) == count)  # noqa: B023
        kill_dispatcher()
    (tmp_path / "open").touch()
    assert get(ref) == ["runs"] * 300
    with pytest.raises(ray.exceptions.ObjectLostError, match="do both in one task"):
        get(chain.total.remote())
    concoord.delete(chain)


def test_a_call_that_keeps_killing_the_dispatcher_is_given_up_and_no_other(tmp_path: Path) -> None:
    class Fatal:
        def __reduce__(self) -> Any:
            return os._exit, (1,)

    @remote(num_cpus=0, max_retries=-1)
    def poison() -> Fatal:
        return Fatal()

    runner = Runner.remote()
    bystander = runner.call.remote(work, tmp_path / "runs")
    with pytest.raises(ray.exceptions.WorkerCrashedError, match="poison is given up: 3 dispatchers have crashed"):
        ray.get(runner.call.remote(poison), timeout=400)
    (tmp_path / "open").touch()
    assert get(bystander) == "runs"


def test_a_placement_group_of_another_cluster_raises() -> None:
    runner = Runner.remote()
    own = ray.util.placement_group([{"CPU": 1}])
    earlier = PlacementGroup(ray.PlacementGroupID.from_random(), own.bundle_specs)
    in_own, in_earlier = (
        echo.options(scheduling_strategy=PlacementGroupSchedulingStrategy(group)) for group in (own, earlier)
    )
    assert get(runner.call.remote(in_own, 1)) == 1
    ray.util.remove_placement_group(own)
    with pytest.raises(ray.exceptions.TaskPlacementGroupRemoved, match="earlier cluster"):
        get(runner.call.remote(in_earlier, 1))


def test_a_deletion_frees_the_cpu_of_a_task_that_hangs(tmp_path: Path) -> None:
    @remote(num_cpus=ray.cluster_resources()["CPU"])
    def hang() -> None:
        (tmp_path / "begun").touch()
        time.sleep(10_000)  # Ray's KeyboardInterrupt does not end this.

    runner = Runner.remote()
    runner.drop(hang)
    until((tmp_path / "begun").exists)
    concoord.delete(runner)
    assert get(echo.remote(1)) == 1


def test_self_is_a_handle_in_a_constructor_and_names_the_copy_in_a_copy(tmp_path: Path) -> None:
    @remote(num_cpus=0)
    def report(handle: Any, path: Path) -> None:
        work.remote.__wrapped__(path)
        handle.note()

    class Reported:
        def __init__(self, path: Path) -> None:
            self.count = 0
            report.remote(self, path)

        def note(self, by: int = 1) -> int:
            self.count += by
            return self.count

    original = replicated(Reported).options(name="reported").remote(tmp_path / "runs")
    concoord.backup(tmp_path / "backup")
    copy = concoord.restore("reported", to="reported again", source=tmp_path / "backup")
    (tmp_path / "open").touch()
    concoord.resume(copy)
    until(lambda: original.note(0) + copy.note(0) == 2)
    assert copy.note(0) == 1
    concoord.delete(original)
    concoord.delete(copy)
