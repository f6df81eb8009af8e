"""The seeds of random values, by themselves."""

from __future__ import annotations

from concoord_ray.executor.state_machine.effects.random_seeds import RandomSeeds
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.protocol.execution_marker import Marker
from concoord_ray.runtime.context import CallContext, entered


def draw_for(*object_ids: int, entropy: bytes = b"entropy") -> list[tuple[float, bytes]]:
    """Return a random number and a seed for a timer of each of these objects, all in one slot."""
    machine = StateMachine("here")
    machine.state.entropy = entropy
    seeds = RandomSeeds(machine.state, Marker())
    drawn = []
    for object_id in object_ids:
        with entered(CallContext(machine.effects, 0, 0, "", object_id)) as context:
            drawn.append((seeds.new_generator().random(), seeds.seed_for(context)))
    return drawn


def test_no_two_draws_are_alike() -> None:
    numbers, seeds = zip(*draw_for(1, 1, 2), *draw_for(1, entropy=b"other"), strict=True)
    assert len(set(numbers)) == len(set(seeds)) == 4


def test_an_objects_draws_do_not_depend_on_those_of_others() -> None:
    assert draw_for(1, 2, 1, 2)[1::2] == draw_for(2, 2)
