"""Members of every role are killed while calls run on all paths: each call is answered, and takes effect once."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import ray

import concoord_ray as concoord
from concoord_ray import EnsembleStatus, MemberStatus
from concoord_ray.testing import Faults
from tests.integration.load import Load
from tests.integration.members import a_follower, a_voter, await_all_alive, await_restart, kill, leader
from tests.sim.linearizability import assert_linearizable
from tests.sim.models import Counter

pytestmark = [pytest.mark.ray, pytest.mark.usefixtures("cluster")]

Victim = Callable[[EnsembleStatus], MemberStatus]

#: Members to kill, each with the field of the status in which its successor appears.
VICTIMS: tuple[tuple[str, Victim], ...] = (
    ("replicas", leader),
    ("gateways", lambda status: status.gateways[0]),
    ("replicas", a_follower),
    ("registries", lambda status: status.registries[0]),
    ("acceptors", a_voter),
    ("replicas", leader),
)
CALLS_PER_PATH = 112


def test_two_thousand_calls_survive_the_death_of_each_role(concoord_faults: Faults) -> None:
    name = concoord_faults.wait_ready().name
    load = Load(concoord.Counter.options(name="counter", ensemble=name).remote(), "counter")
    for role, choose in VICTIMS:
        load.run(8, lambda: None)  # Start a gateway, and open all connections.
        victim = choose(await_all_alive(name))

        def disturb(victim: MemberStatus = victim) -> None:
            kill(victim)

        load.run(CALLS_PER_PATH, disturb)
        await_restart(name, role, victim)

    operations = load.operations()
    assert len(operations) >= 2000
    assert not any(operation.is_open for operation in operations)
    results = [operation.result for operation in operations if operation.op == "increment"]
    assert sorted(results) == list(range(1, load.increments + 1))
    assert concoord.get("counter", ensemble=name).getvalue() == load.increments
    assert_linearizable(operations, Counter())


def test_parked_calls_survive_the_death_of_leader_and_gateway_in_order(concoord_faults: Faults) -> None:
    name = concoord_faults.wait_ready().name
    semaphore = concoord.Semaphore.options(ensemble=name).remote(0)
    parked = [semaphore.acquire.remote() for _ in range(30)]
    assert ray.wait(parked, timeout=0.5)[0] == []

    def answered_in_order(first: int) -> None:
        for n in range(first, first + 10):
            semaphore.release()
            assert ray.wait(parked[n:], timeout=60)[0] == [parked[n]]
            assert ray.get(parked[n], timeout=60) is True

    answered_in_order(0)
    status = await_all_alive(name)
    kill(leader(status))
    answered_in_order(10)
    await_restart(name, "replicas", leader(status))
    status = await_all_alive(name)
    kill(status.gateways[0])
    kill(leader(status))
    answered_in_order(20)
