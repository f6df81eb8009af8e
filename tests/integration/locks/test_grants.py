"""A grant is a value that Ray tasks and actors can be given, and using it changes nothing of Python's."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from tests.integration.drivers import ROOT, Drivers
from tests.integration.waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.usefixtures("ensemble")]

WAIT_S = 120.0


@ray.remote(num_cpus=0)
def use(grant: Any, method: str, *args: Any) -> Any:
    try:
        return getattr(grant, method)(*args)
    except concoord.GrantLost:
        return "lost"


@pytest.mark.parametrize("kind", ["Lock", "RLock", "MultiLock", "Semaphore", "RWLock"])
def test_a_task_extends_and_releases_the_grant_that_it_is_given_and_no_later_one(kind: str) -> None:
    def in_task(method: str, *args: Any) -> Any:
        return ray.get(use.remote(grant, method, *args), timeout=WAIT_S)

    held = getattr(concoord, "Lock" if kind == "MultiLock" else kind).remote()
    other: Any = concoord.MultiLock([concoord.RLock.remote(), held]) if kind == "MultiLock" else held
    holding = other.write if kind == "RWLock" else other.holding
    grant = holding(ttl=600)
    assert grant.acquire() is in_task("extend", 600) is True
    lost = use.remote(grant, "lost")
    until(lambda: held.inspect().awaiting_loss)
    assert (in_task("release"), ray.get(lost, timeout=WAIT_S)) == (None, False)
    with holding(timeout=WAIT_S, ttl=600):
        assert [in_task("extend", 0.001), in_task("release"), in_task("lost")] == ["lost", "lost", True]
        with pytest.raises(concoord.GrantLost):
            grant.release()


def test_a_grant_travels_through_a_queue_and_ends_with_the_task_that_has_acquired_it() -> None:
    @ray.remote(num_cpus=0)
    def hold(permits: concoord.Semaphore, grants: Any, done: concoord.Event) -> None:
        grant = permits.holding(ttl=600)
        grant.acquire()
        grants.put(grant)
        done.wait(WAIT_S)

    permits, grants, done = concoord.Semaphore.remote(), concoord.Queue.remote(), concoord.Event.remote()
    holder = hold.remote(permits, grants, done)
    grant = grants.get(timeout=WAIT_S)
    assert grant.extend(600) is True
    done.set()
    ray.get(holder, timeout=WAIT_S)
    assert grant.lost() is True
    with pytest.raises(concoord.GrantLost):
        grant.release()
    assert permits.value() == 1


def test_the_heartbeats_of_many_requests_in_an_async_actor_renew_their_own_permits() -> None:
    class Service:
        async def serve(self, permits: Any, number: int) -> bool:
            """Let the heartbeat of every other request end its permit, and return whether the permit was lost."""
            try:
                async with (grant := permits.holding(ttl=600)):
                    extend = (grant if number % 4 < 2 else permits).extend
                    await asyncio.create_task(extend.aio(0.001 if number % 2 else 600))
                    await (grant.lost.aio() if number % 2 else asyncio.sleep(0.05))
            except concoord.GrantLost:
                return True
            return False

    service: Any = ray.remote(num_cpus=0)(Service).remote()
    permits = concoord.Semaphore.remote(8)
    lost = ray.get([service.serve.remote(permits, number) for number in range(40)], timeout=WAIT_S)
    assert (lost, permits.value()) == ([False, True] * 20, 8)
    ray.kill(service)


def test_a_driver_that_uses_everything_has_patched_nothing_of_pythons(drivers: Drivers, cluster: str) -> None:
    driver = drivers.process("-m", "tests.integration.unpatched", cluster, cwd=ROOT)
    assert driver.finish(WAIT_S)[-1] == "changed: []"
