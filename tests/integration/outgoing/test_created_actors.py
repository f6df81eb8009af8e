"""Methods create actors in a real cluster, and ``durable_map`` runs on it."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections import Counter
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from tests.executor.outgoing import actor_programs
from tests.executor.outgoing.actor_programs import EXPECTED, Tally, add_by_task
from tests.executor.outgoing.programs import remote
from tests.integration.drivers import Drivers
from tests.integration.outgoing.workers import dispatchers_pid, get, replicated
from tests.integration.waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.timeout(600), pytest.mark.usefixtures("ensemble")]

Keeper = replicated(type("Keeper", (actor_programs.Keeper,), {}))


def has_ended(pid: int) -> bool:
    return not Path(f"/proc/{pid}").exists()


@pytest.mark.weekly
@pytest.mark.parametrize("decorate", [remote(num_cpus=0), replicated], ids=["actor", "replicated"])
def test_programs_do_as_in_an_actor(decorate: Any) -> None:
    handle = decorate(type("Creating", (actor_programs.Creating,), {})).remote()
    assert {name: get(getattr(handle, name).remote()) for name in EXPECTED} == EXPECTED


@pytest.mark.weekly
def test_a_callers_handle_works_and_keeps_nothing_alive() -> None:
    keeper = Keeper.remote()

    async def create() -> Any:  # Ray unpickles on a thread of its own here.
        return await keeper.create.remote(Tally, 1)

    first, second = asyncio.run(asyncio.wait_for(create(), 120)), keeper.create(Tally)
    assert get(add_by_task.remote(first)) == (True, [1, "by a task"])
    assert type(keeper.give()) is ray.actor.ActorHandle
    assert keeper.give() == first
    pids = get([first.pid.remote(), second.pid.remote()])
    keeper.drop(first)
    until(lambda: has_ended(pids[0]))
    assert keeper.call(0, "pid") == pids[1]
    concoord.delete(keeper)
    until(lambda: has_ended(pids[1]))


@pytest.mark.weekly
def test_the_loss_of_the_dispatcher_is_a_restart() -> None:
    keeper = Keeper.options(name="keeper").remote()
    actors = [keeper.create(Tally, "new", max_restarts=restarts) for restarts in (0, 1, -1, -1)]
    ray.kill(actors[3])
    until(lambda: concoord.inspect("keeper").n_outgoing == 3, 60)
    for n_dead in (1, 2):
        living = range(n_dead - 1, 3)
        pids = [keeper.call(index, "pid") for index in living]
        keeper.call(2, "add", "old")
        os.kill(dispatchers_pid(), signal.SIGKILL)
        until(lambda: all(map(has_ended, pids)))  # noqa: B023
        until(lambda: concoord.inspect("keeper").n_outgoing == 3 - n_dead)  # noqa: B023
        assert [keeper.call(index, "add", 1) for index in living[1:]] == [["new", 1]] * (3 - n_dead)
        with pytest.raises(ray.exceptions.ActorDiedError, match="max_restarts"):
            keeper.call(n_dead - 1, "pid")
    with pytest.raises(ray.exceptions.ActorDiedError):
        keeper.call(3, "pid")
    with pytest.raises(ray.exceptions.RayActorError):
        get(actors[2].pid.remote())
    keeper.drop(actors[2])  # It still stands for the state's handle.
    until(lambda: not concoord.inspect("keeper").n_outgoing)


@pytest.mark.weekly
@pytest.mark.parametrize("is_named", [False, True])
def test_a_killed_job_leaves_only_a_named_objects_actors_and_what_they_use(drivers: Drivers, is_named: bool) -> None:
    source = """
        import os, signal

        @ray.remote(num_cpus=0)
        class Worker:
            def __init__(self, boss):
                self.boss = boss
                self.own = concoord.Counter.remote()

            def pid(self):
                self.boss.ping()
                self.own.increment()
                return os.getpid()

        @concoord.replicated
        class Boss:
            def __init__(self):
                self.worker = Worker.remote(self)

            def ping(self):
                pass

            def pid(self):
                return self.worker.pid.remote()

        boss = Boss.options(name="boss" if is_named else None).remote()
        print(ray.get(boss.pid()))
        signal.pause()
        """
    job = drivers.start(source, is_named=is_named)
    pid = int(job.line())
    job.kill()
    if is_named:
        time.sleep(25)  # The end of a job would be in the log by now.
        assert get(concoord.get("boss").pid()) == pid
        concoord.delete("boss")
    until(lambda: has_ended(pid), 120)


@pytest.mark.weekly
def test_a_dropped_actor_ends_gracefully(tmp_path: Path) -> None:
    keeper = Keeper.remote()
    writer = keeper.create(remote(actor_programs.Writer), tmp_path / "lines")
    keeper.call(0, "write", "line")
    keeper.drop(writer)
    until(lambda: (tmp_path / "lines").read_text().split() == ["line", "end"])


SCRIPT = """
    import dataclasses, os, pathlib, time

    @dataclasses.dataclass(frozen=True)
    class Shard:
        number: int

    @ray.remote(num_cpus=0)
    class Model:
        def __call__(self, shard):
            assert type(shard) is Shard
            with open(f"{folder}/runs", "a") as file:
                file.write(f"{shard.number} {os.getpid()}\\n")
            while shard.number >= 6 and not pathlib.Path(folder, "open").exists():
                time.sleep(0.05)
            assert shard.number != 2
            return Shard(-shard.number)

    results = concoord.durable_map(Model, map(Shard, range(12)), name="ingest", max_in_flight=2)
    print(results == {Shard(number): Shard(-number) for number in range(12)})
"""


def test_a_map_goes_on_without_its_driver_and_the_next_run_has_the_fix(drivers: Drivers, tmp_path: Path) -> None:
    def runs(column: int) -> list[int]:
        return list(map(int, (tmp_path / "runs").read_text().split()[column::2]))

    (tmp_path / "runs").touch()
    first = drivers.start(SCRIPT, folder=str(tmp_path))
    until(lambda: len(runs(0)) == 8, 120)
    first.kill()
    (tmp_path / "open").touch()
    until(lambda: "11 done, 1 failed" in concoord.inspect("ingest").text)
    fixed = SCRIPT.replace("assert shard.number != 2", "pass")
    assert drivers.run(fixed, folder=str(tmp_path), timeout_s=120) == ["True"]
    assert Counter(runs(0)) == Counter([*range(12), 2])
    until(lambda: all(map(has_ended, runs(1))))


def misbehave(item: str) -> str:
    if item == "crashes":
        os._exit(1)
    if item == "deaf":
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGALRM])
    time.sleep(600 if item in ("hangs", "deaf") else 0)
    return item


@pytest.mark.weekly
@pytest.mark.parametrize("is_pool", [False, True])
def test_an_item_that_crashes_or_hangs_fails_alone(is_pool: bool) -> None:
    model = type("Model", (), {"__call__": lambda _, item: misbehave(item)})
    function = remote(max_task_retries=0)(model) if is_pool else remote(max_retries=0)(misbehave)
    items = ["a", "crashes", "b", "c", "hangs", "d", "deaf"]
    with pytest.raises(concoord.ItemsFailed) as raised:
        concoord.durable_map(function, items, name=f"map-{is_pool}", chunksize=3, timeout=2, max_in_flight=3)
    assert list(raised.value.results) == list("abcd")
    assert "in misbehave" in raised.value.failures["hangs"]
    assert "does not stop at its timeout" in raised.value.failures["deaf"]


@pytest.mark.weekly
def test_the_wait_for_a_cpu_is_no_part_of_the_timeout_and_a_pool_need_not_fit() -> None:
    whole = remote(num_cpus=ray.cluster_resources()["CPU"])
    task = whole(lambda _: time.sleep(1))
    assert len(concoord.durable_map(task, range(6), name="tasks", timeout=4, max_in_flight=6)) == 6
    model = whole(type("Model", (), {"__init__": lambda *_: None, "__call__": lambda _, item: item}))
    assert len(concoord.durable_map(partial(model, 1), range(6), name="pool", max_in_flight=3)) == 6
    until(lambda: not concoord.inspect("pool").n_outgoing)


@pytest.mark.weekly
@pytest.mark.parametrize("has_cycle", [False, True])
def test_a_file_that_a_pool_never_closes_is_complete_when_the_map_returns(tmp_path: Path, has_cycle: bool) -> None:
    class Writer:
        def __init__(self) -> None:
            self.file = (tmp_path / "lines").open("a")
            self.itself = self if has_cycle else None

        def __call__(self, item: int) -> None:
            self.file.write(f"{item}\n")

    concoord.durable_map(Writer, range(20), name="lines", max_in_flight=2, redo=True)
    assert sorted(map(int, (tmp_path / "lines").read_text().split())) == list(range(20))


@pytest.mark.weekly
def test_a_pool_does_with_one_actor_that_can_load_and_raises_with_none(tmp_path: Path) -> None:
    class Model:
        def __init__(self) -> None:
            (tmp_path / "the only GPU").mkdir()

        def __call__(self, _: int) -> None:
            time.sleep(0.05)

    assert len(concoord.durable_map(Model, range(60), name="loading", max_in_flight=2)) == 60
    with pytest.raises(FileExistsError):
        concoord.durable_map(Model, range(70), name="loading", max_in_flight=2)
    crashing = type("Model", (Model,), {"__init__": lambda _: os._exit(1)})
    with pytest.raises(concoord.ConcoordError, match="No actor of 'loading' could start"):
        concoord.durable_map(crashing, range(70), name="loading", max_in_flight=1)
    until(lambda: not concoord.inspect("loading").n_outgoing)


@pytest.mark.weekly
def test_a_map_in_a_notebook_is_not_told_to_use_aio(caplog: pytest.LogCaptureFixture) -> None:
    async def cell() -> None:
        concoord.durable_map(time.sleep, [3], name="notebook")
        assert ".aio" not in caplog.text
        concoord.Event.remote().wait(3)
        assert ".aio" in caplog.text

    asyncio.run(cell())
