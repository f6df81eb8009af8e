"""Methods call tasks and actors of a real cluster, and the state keeps refs."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from pathlib import Path
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.on_ray.dispatcher.ref_store import GRACE_S
from concoord_ray.on_ray.ray_private.object_locations import location_of
from tests.executor.outgoing import programs
from tests.executor.outgoing.programs import EXPECTED, Refused, await_file, echo, refuse, remote, zeros
from tests.integration.drivers import Drivers
from tests.integration.failures.test_all_killed import has_ended
from tests.integration.outgoing.workers import Runner, Worker, dispatchers_pid, executions, get, replicated, work
from tests.integration.waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.timeout(600), pytest.mark.usefixtures("ensemble")]


@pytest.mark.parametrize("decorate", [remote(num_cpus=0), replicated], ids=["actor", "replicated"])
def test_programs_do_as_in_an_actor(decorate: Any, tmp_path: Path) -> None:
    handle = decorate(type("Programs", (programs.Programs,), {})).remote(str(tmp_path))
    assert {name: get(getattr(handle, name).remote()) for name in EXPECTED} == EXPECTED


@pytest.mark.weekly
def test_actors_handles_and_errors() -> None:
    runner = Runner.remote()
    assert get(runner.call_with_self.remote(remote(lambda handle: (handle.keep([5]), handle)[1]))) == runner
    worker = get(runner.call.remote(remote(lambda: Worker.options(name="made", lifetime="detached").remote())))
    for number in range(20):
        runner.drop.remote(worker.note, number)
    assert get(runner.call.remote(worker.note, 20)) == list(range(21))
    ray.kill(ray.get_actor("made"))
    with pytest.raises(ray.exceptions.RayActorError):
        until(lambda: not get(runner.call.remote(worker.note, 0)))
    with pytest.raises(Refused, match="in refuse"):
        get(runner.call.remote(refuse, 1))


@pytest.mark.weekly
def test_a_returned_ref_is_read_before_and_after_its_call_ends(tmp_path: Path) -> None:
    runner = Runner.remote()

    async def read() -> Any:  # Ray unpickles on a thread of its own here.
        ref = await runner.start.remote(await_file, str(tmp_path / "open"))
        (tmp_path / "open").touch()
        return await ref, await runner.finish.remote(), await (await runner.give.remote())

    assert asyncio.run(asyncio.wait_for(read(), 120)) == ("opened",) * 3
    assert len(get(runner.start(zeros, 1_000_000))) == len(get(runner.give())) == 1_000_000
    with pytest.raises(Refused):
        get(runner.start(refuse, 1))


def _is_freed(ref_id: bytes) -> bool:
    worker: Any = ray._private.worker.global_worker  # noqa: TID251
    return ref_id.hex() not in worker.core_worker.get_all_reference_counts()


@pytest.mark.weekly
def test_a_value_lives_while_the_state_or_a_reader_has_its_ref(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    queue: Any = concoord.Queue.options(name="of-refs").remote()
    runner = Runner.options(name="with-ref").remote()
    reader = Worker.remote()
    refs = [ray.put(bytes(200_000 + number)) for number in range(4)]
    ids = [location_of(ref).id for ref in refs]
    assert [runner.keep(refs[:1]), runner.keep(refs[:1]), runner.give() == refs[0]] == [False, True, True]
    for number in (1, 2, 3):
        queue.put([refs[number]])
    counter = concoord.Counter.remote(7)
    queue.put([counter.getvalue.remote(), echo.remote(8)])
    del refs
    get(reader.note.remote(queue.get.remote()))
    read_later = queue.get.remote()
    queue.get()
    runner.drop(refuse, 3)

    until(lambda: _is_freed(ids[3]))
    time.sleep(GRACE_S)  # The others would have gone by now.
    assert len(runner.finish()) == 200_000
    assert get(reader.read_first.remote()) == 200_001
    assert len(get(get(read_later)[0])) == 200_002
    until(lambda: any("ObjectRefs" in note and "'of-refs'" in note for note in concoord.status().notes))
    assert get(queue.get()) == [7, 8]
    concoord.backup(tmp_path / "backup")
    assert "not their values" in caplog.text
    assert "Refused: 3" in until(lambda: concoord.inspect("with-ref").timer_failure).traceback

    runner.keep(get(reader.put.remote(200_000)))
    ray.kill(reader)
    del read_later
    until(lambda: all(map(_is_freed, ids)))
    with pytest.raises(ray.exceptions.ObjectLostError):
        until(lambda: not get(runner.finish.remote()))  # The node drops its copy a moment after the owner's end.
    with pytest.raises(ray.exceptions.ObjectLostError):
        get(runner.give())
    concoord.delete(runner)
    concoord.delete(queue)


@pytest.mark.weekly
def test_rays_options_decide_what_runs_again_after_the_dispatchers_death(tmp_path: Path) -> None:
    runner = Runner.options(name="retrying").remote()
    plain, retrying = Worker.remote(), Worker.options(max_task_retries=1).remote()
    callees = {"task": work, "once": work.options(max_retries=0), "plain": plain.work, "retrying": retrying.work}
    refs = {name: runner.call.remote(callee, tmp_path / name) for name, callee in callees.items()}
    until(lambda: all(executions(tmp_path / name) for name in callees))
    os.kill(dispatchers_pid(), signal.SIGKILL)
    with pytest.raises(ray.exceptions.WorkerCrashedError):
        get(refs["once"])
    with pytest.raises(ray.exceptions.ActorUnavailableError):
        get(refs["plain"])
    assert [call.attempt for call in concoord.inspect("retrying").outgoing] == [2, 2]
    (tmp_path / "open").touch()
    assert get([refs["task"], refs["retrying"]]) == ["task", "retrying"]
    assert [len(executions(tmp_path / name)) for name in callees] == [2, 1, 1, 2]
    concoord.delete(runner)


@pytest.mark.weekly
def test_a_copy_waits_for_resume_and_a_deletion_cancels(tmp_path: Path) -> None:
    runner = Runner.options(name="original").remote()
    runner.start(work, tmp_path / "runs")
    until(lambda: executions(tmp_path / "runs"))
    concoord.backup(tmp_path / "backup")
    copy = concoord.restore("original", to="copy", source=tmp_path / "backup")
    concoord.delete(runner)
    until(lambda: has_ended(str(executions(tmp_path / "runs")[0])))
    until(lambda: any("held until" in note and "'copy'" in note for note in concoord.status().notes))
    assert [call.state for call in concoord.inspect("copy").outgoing] == ["held"]
    assert len(executions(tmp_path / "runs")) == 1
    (tmp_path / "open").touch()
    concoord.resume(copy)
    assert get(copy.finish.remote()) == "runs"
    concoord.delete(copy)


@pytest.mark.weekly
def test_tasks_have_the_environment_of_their_job_after_its_end(cluster: str, drivers: Drivers, tmp_path: Path) -> None:
    (tmp_path / "job").mkdir()
    (tmp_path / "job" / "library_of_job.py").write_text("NAME = 'library'\n")
    drivers.run(
        """
        import os, ray, concoord_ray as concoord
        ray.init(address, runtime_env={"working_dir": folder, "env_vars": {"TOKEN": "of the job"}})

        @ray.remote
        def look():
            import library_of_job
            return library_of_job.NAME, os.environ["TOKEN"]

        @concoord.replicated
        class Looking:
            def look(self):
                return look.remote()

        Looking.options(name="looking").remote()
        """,
        connect=False,
        address=cluster,
        folder=str(tmp_path / "job"),
    )
    concoord.backup(tmp_path / "backup")
    assert b"of the job" not in (tmp_path / "backup").read_bytes()
    assert get(concoord.get("looking").look()) == ("library", "of the job")
    concoord.delete("looking")
