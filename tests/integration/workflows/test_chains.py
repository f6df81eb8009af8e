"""A cancellation and the end of an owner travel along a chain of calls as they do with Ray's actors."""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.testing import local
from tests.executor.outgoing.programs import remote
from tests.integration.drivers import Drivers
from tests.integration.outgoing.workers import replicated
from tests.integration.waiting import PATIENCE_S, until
from tests.integration.workflows import chains
from tests.support.seeds import SEED

pytestmark = [pytest.mark.ray, pytest.mark.timeout(600), pytest.mark.usefixtures("ensemble")]

N_FOR_EACH_CHANGE = 2
N_CHAINS = 12
# Ray changes the methods of the class that it gets, so the actors have a subclass.
create_actor = remote(num_cpus=0)(type("Node", (chains.Node,), {})).remote


@pytest.fixture(scope="module")
def actors(cluster: str) -> Iterator[list[Any]]:
    actors = [create_actor() for _ in range(chains.N_NODES)]
    yield actors
    for actor in actors:
        ray.kill(actor)


def outcomes(chain: chains.Link, nodes: list[Any], create: Callable[[], Any]) -> Any:
    return chains.cancel(chain, nodes), chains.drop(chain, nodes, create)


def replicated_outcomes(chain: chains.Link) -> Any:
    create = replicated(chains.Node).remote
    nodes = [create() for _ in range(chains.N_NODES)]
    try:
        return outcomes(chain, nodes, create)
    finally:
        for node in nodes:  # They have each other's handles, so they would stay.
            concoord.delete(node)


@pytest.mark.parametrize(
    "number", [pytest.param(n, marks=[pytest.mark.weekly] * (n >= N_FOR_EACH_CHANGE)) for n in range(N_CHAINS)]
)
def test_chains_end_as_those_of_actors_do(actors: list[Any], number: int) -> None:
    chain = chains.generate(number if number < N_FOR_EACH_CHANGE else SEED + number)
    expected = outcomes(chain, actors, create_actor)
    assert expected[0] == dict.fromkeys(chain.begun(), "cancelled")
    assert replicated_outcomes(chain) == expected
    for has_snapshots in (False, True):
        with local(restart_every_call=has_snapshots):
            assert replicated_outcomes(chain) == expected


@remote(num_cpus=0)
def book(folder: Path) -> None:
    (folder / "begun").touch()
    try:
        for _ in range(round(PATIENCE_S * 20)):
            time.sleep(0.05)
    except KeyboardInterrupt:
        (folder / "cancelled").touch()
        raise


class Agency:
    async def trip(self, folder: Any) -> None:
        await book.remote(folder)

    def start(self, jobs: Any, done: Any) -> None:
        self.task = asyncio.create_task(self.work(jobs, done))

    async def work(self, jobs: Any, done: Any) -> None:
        while True:
            await done.put.remote(await jobs.get.remote())


def test_ctrl_c_stops_the_task_that_a_method_awaits(drivers: Drivers, tmp_path: Path) -> None:
    agency = replicated(Agency).options(name="agency").remote()
    source = "import pathlib; concoord.get('agency').trip(pathlib.Path(folder))"
    driver = drivers.start(source, folder=str(tmp_path))
    until((tmp_path / "begun").exists)
    driver.send_signal(signal.SIGINT)
    until((tmp_path / "cancelled").exists)
    concoord.delete(agency)


JOB = """
    from tests.integration.workflows.test_chains import Agency
    jobs, done = concoord.get("jobs"), concoord.get("done")
    worker = concoord.replicated(Agency).remote()
    ref = getattr(worker, method).remote(jobs, done)
    jobs.put("first")
    print(done.get())
"""


@pytest.mark.parametrize("method", ["start", pytest.param("work", marks=pytest.mark.weekly)])
def test_a_worker_ends_with_its_job(drivers: Drivers, method: str) -> None:
    jobs, done = (concoord.Queue.options(name=name).remote() for name in ("jobs", "done"))
    assert drivers.run(JOB, method=method) == ["first"]
    until(lambda: not jobs.inspect().waiting)
    jobs.put("second")
    assert (jobs.get_nowait(), done.qsize()) == ("second", 0)
    for queue in (jobs, done):
        concoord.delete(queue)
