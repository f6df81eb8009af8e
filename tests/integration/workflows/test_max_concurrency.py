"""``max_concurrency`` on Ray: it means what it does for actors, and queued calls keep their places."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.testing import Faults, local
from tests.integration.waiting import PATIENCE_S, until
from tests.integration.workflows import ported_programs as ported
from tests.integration.workflows.limited_programs import Counter, Gate, Program, execute, generate
from tests.support.seeds import SEED

pytestmark = [pytest.mark.ray, pytest.mark.timeout(600)]

N_PROGRAMS = 10
N_PORTS = 5
replicated: Any = concoord.replicated


def as_actor(cls: type) -> Any:
    # Ray changes the methods of the class that it gets, so the actors have a subclass.
    return ray.remote(num_cpus=0)(type(cls.__name__, (cls,), {}))


def run(program: Program, decorate: Callable[[type], Any]) -> list[Any]:
    counters = [decorate(Counter).options(max_concurrency=limit).remote(limit) for limit in program.limits]
    return execute(program, decorate(Gate).remote(), counters)


@pytest.mark.usefixtures("ensemble")
@pytest.mark.parametrize("number", [pytest.param(n, marks=[pytest.mark.weekly] * (n > 0)) for n in range(N_PROGRAMS)])
def test_a_generated_program_gives_the_same_results_as_with_actors(number: int) -> None:
    program = generate(number and SEED + number)
    expected = run(program, as_actor)
    assert run(program, replicated) == expected
    for has_snapshots in (False, True):
        with local(restart_every_call=has_snapshots):
            assert run(program, replicated) == expected


@pytest.mark.usefixtures("ensemble")
@pytest.mark.parametrize("number", [pytest.param(n, marks=[pytest.mark.weekly] * (n > 0)) for n in range(N_PORTS)])
def test_a_port_gives_the_same_results_as_the_plain_actor_that_it_came_from(number: int) -> None:
    steps = ported.generate(SEED + number) if number else ported.SIMPLEST
    expected = ported.execute(steps, as_actor(ported.PlainWriter).remote(), as_actor(ported.Sink).remote())
    writer = replicated(max_concurrency=1)(type("Writer", (ported.PortedWriter,), {}))
    sink = replicated(type("Sink", (ported.Sink,), {}))
    assert ported.execute(steps, writer.remote(), sink.remote()) == expected
    in_task = ray.remote(num_cpus=0)(ported.execute).remote(steps, writer.remote(), sink.remote())
    assert ray.get(in_task, timeout=PATIENCE_S) == expected


@replicated(max_concurrency=1)
class Journal:
    def __init__(self) -> None:
        self.lines: list[Any] = []

    async def wait(self, event: Any) -> None:
        await event.wait.remote()

    def write(self, line: Any) -> None:
        self.lines.append(line)

    @concoord.releases
    def sign(self) -> None:
        self.lines.append("signed")

    @concoord.readonly
    def read(self) -> list[Any]:
        return self.lines


@pytest.mark.weekly
def test_queued_calls_can_be_cancelled_and_keep_their_places_through_a_failover(own_ensemble: Any) -> None:
    ensemble = own_ensemble("queued")
    any_journal: Any = Journal
    journal = any_journal.options(ensemble="queued").remote()
    event = concoord.Event.options(ensemble="queued").remote()
    refs = [journal.wait.remote(event), *(journal.write.remote(n) for n in range(5))]
    before = journal.read.remote()
    refs += [journal.write.remote(5), journal.sign.remote()]
    assert not event.is_set()  # A read of another object waits for none of them.
    ray.cancel(refs.pop(3))
    until(lambda: [use.n_waiting for use in concoord.ps(ensemble="queued").used if use.class_name == "Journal"] == [8])
    Faults(ensemble).kill_leader()
    refs.append(journal.write.remote(6))
    event.set()
    assert journal.read() == [0, 1, 3, 4, 5, "signed", 6]
    assert ray.get(before, timeout=PATIENCE_S) == [0, 1, 3, 4]
    ray.get(refs, timeout=PATIENCE_S)
