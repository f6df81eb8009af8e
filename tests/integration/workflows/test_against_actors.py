"""Ray is the oracle: a generated program gives the same results with replicated objects as with actors."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.testing import local
from tests.integration.waiting import PATIENCE_S, until
from tests.integration.workflows.programs import Node, Program, execute, generate
from tests.support.seeds import SEED

pytestmark = [pytest.mark.ray, pytest.mark.timeout(600)]

N_FOR_EACH_CHANGE = 3
N_PROGRAMS = 30


def is_dead(actor: Any) -> bool:
    try:
        ray.get(actor.all_shelves.remote(), timeout=PATIENCE_S)
    except ray.exceptions.RayActorError:
        return True
    return False


class Oracle:
    """Runs programs on actors, which it keeps for the next program."""

    def __init__(self) -> None:
        self.actors: list[Any] = []
        # Ray changes the methods of the class that it gets, so the actors have a subclass.
        self._class: Any = ray.remote(type("Node", (Node,), {}))

    def run(self, program: Program) -> list[Any]:
        while len(self.actors) < program.n_nodes:
            self.actors.append(self._class.options(num_cpus=0).remote())
        return execute(program, self.actors[: program.n_nodes], self._kill)

    def _kill(self, actor: Any) -> None:
        self.actors.remove(actor)
        ray.kill(actor)
        until(lambda: is_dead(actor))


@pytest.fixture(scope="module")
def oracle(cluster: str) -> Iterator[Oracle]:
    oracle = Oracle()
    yield oracle
    for actor in oracle.actors:
        ray.kill(actor)


def run_replicated(program: Program) -> list[Any]:
    nodes = [concoord.replicated(Node).remote() for _ in range(program.n_nodes)]
    seen = execute(program, nodes, concoord.delete)
    # The nodes have each other's handles, so they would stay.
    for index in set(range(program.n_nodes)) - {each.deleted for each in program.rounds}:
        concoord.delete(nodes[index])
    return seen


@pytest.mark.usefixtures("ensemble")
@pytest.mark.parametrize(
    "number", [pytest.param(n, marks=[pytest.mark.weekly] * (n >= N_FOR_EACH_CHANGE)) for n in range(N_PROGRAMS)]
)
def test_objects_call_each_other_as_actors_do(oracle: Oracle, number: int) -> None:
    program = generate(number if number < N_FOR_EACH_CHANGE else SEED + number)  # Seed 0 deletes a node.
    expected = oracle.run(program)
    assert run_replicated(program) == expected
    for has_snapshots in (False, True):
        with local(restart_every_call=has_snapshots):
            assert run_replicated(program) == expected
