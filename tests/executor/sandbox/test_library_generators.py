"""The shared generators of libraries are seeded from a call's draws, and get their own states back."""

from __future__ import annotations

import random

import numpy as np

from concoord_ray.executor.sandbox.library_generators import LibraryGenerators
from concoord_ray.executor.sandbox.randomness import Draws
from concoord_ray.runtime.random_generators import STDLIB_RANDOM


def test_only_new_generators_are_added_and_never_that_of_random() -> None:
    generators = LibraryGenerators()
    assert generators.add([("lib:a", random.Random()), (STDLIB_RANDOM, random.Random())]) == ["lib:a"]
    assert generators.add([("lib:a", random.Random()), ("lib:b", np.random.default_rng())]) == ["lib:b"]


def test_a_generator_draws_by_the_seed_and_its_place_until_the_seeding_is_undone() -> None:
    first = random.Random(1)
    second = random.Random(1)
    generators = LibraryGenerators()
    places = generators.add([("lib:first", first), ("lib:second", second)])
    drawn = []
    for seed in (b"a", b"b", b"a"):
        generators.seed(Draws(seed), places)
        drawn.append((first.random(), second.random()))
    assert drawn[0] == drawn[2]
    assert len({*drawn[0], *drawn[1]}) == 4
    generators.restore_unseeded()
    assert first.random() == second.random() == random.Random(1).random()
