"""Handles in other processes: tasks, actors, other drivers, forked children."""

from __future__ import annotations

import multiprocessing
import operator
import os
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from concoord_ray import Handle
from tests.integration.conftest import MakeEnsemble
from tests.integration.drivers import Drivers
from tests.integration.samples import Tally, by_aio, by_direct, by_remote

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.usefixtures("ensemble")]


@ray.remote
def use_in_a_task(tally: Handle[Any]) -> tuple[int, int]:
    return ray.get(tally.increment.remote()), tally.increment()


class Worker:
    def __init__(self, tally: Handle[Any]) -> None:
        self.tally = tally

    def work(self) -> int:
        result: int = self.tally.increment()
        return result

    def work_by_ray(self) -> int:
        result: int = ray.get(self.tally.increment.remote())
        return result


class AsyncWorker:
    async def work(self, tally: Handle[Any]) -> tuple[int, int]:
        return await tally.increment.aio(), await tally.increment.remote()


def test_a_handle_works_in_sync_and_async_actors() -> None:
    tally = Tally.remote()
    worker: Any = ray.remote(Worker).remote(tally)
    another: Any = ray.remote(AsyncWorker).remote()
    assert ray.get(worker.work.remote(), timeout=60) == 1
    assert ray.get(worker.work_by_ray.remote(), timeout=60) == 2
    assert ray.get(another.work.remote(tally), timeout=60) == (3, 4)
    for actor in (worker, another):
        ray.kill(actor)


def test_an_exception_class_of_an_ended_script_still_reaches_callers(drivers: Drivers) -> None:
    drivers.run(
        """
        class Strange(Exception):
            def __init__(self, *, why):
                super().__init__("strange: " + why)
                self.why = why

        @concoord.replicated
        class Stranger:
            def act(self):
                raise Strange(why="no reason")

        Stranger.options(name="stranger").remote()
        """
    )
    stranger = concoord.get("stranger")
    for call in (by_direct, by_remote, by_aio):
        with pytest.raises(Exception, match="strange: no reason") as caught:
            call(stranger.act)
        assert "Strange" in type(caught.value).__name__
        assert caught.value.why == "no reason"


def test_a_forked_child_can_make_direct_calls(drivers: Drivers) -> None:
    printed = drivers.run(
        """
        import os
        counter = concoord.Counter.remote()
        counter.increment()
        child = os.fork()
        if child == 0:
            code = 1
            try:
                for n in range(2, 12):
                    assert counter.increment() == n
                try:
                    counter.increment.remote()
                except concoord.ConfigurationError as error:
                    assert "fork" in str(error)
                    code = 0
            finally:
                os._exit(code)
        print(os.waitpid(child, 0)[1])
        print(counter.increment(), ray.get(counter.increment.remote()))
        """
    )
    assert printed == ["0", "12 13"]


@ray.remote(max_calls=1)
def use_in_a_child(counter: Any, start_method: str) -> Any:
    with multiprocessing.get_context(start_method).Pool(1) as pool:
        return pool.apply_async(operator.methodcaller("increment"), (counter,)).get(60)


@ray.remote(max_calls=1)
def look_up_in_a_fork(ensemble: str) -> Any:
    with multiprocessing.get_context("fork").Pool(1) as pool:
        return pool.apply_async(concoord.get, ("counter",), {"ensemble": ensemble}).get(60)


@pytest.mark.parametrize("start_method", ["fork", "spawn", "forkserver"])
def test_a_child_can_call_a_handle_that_its_parent_has_never_called(start_method: str) -> None:
    assert ray.get(use_in_a_child.remote(concoord.Counter.remote(), start_method), timeout=120) == 1


def test_a_fork_that_cannot_find_an_ensemble_says_so_at_once() -> None:
    with pytest.raises(concoord.ConfigurationError, match="Get a handle before you fork"):
        ray.get(look_up_in_a_fork.remote("unknown"), timeout=120)


def test_a_handle_reaches_its_own_ensemble_from_a_task(own_ensemble: MakeEnsemble) -> None:
    private = own_ensemble(acceptors=1, replicas=1)
    tally = Tally.options(name="private", ensemble=private.name).remote()
    assert ray.get(use_in_a_task.remote(tally), timeout=60) == (1, 2)
    assert "private" not in concoord.list_objects()
    assert concoord.list_objects(ensemble=private.name) == ["private"]
    assert os.getpid() not in {replica.pid for replica in private.status().replicas}
