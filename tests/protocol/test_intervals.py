"""Intervals behave like a set of numbers, and stay small."""

from __future__ import annotations

import random

import pytest

from concoord_ray.protocol.intervals import Intervals


@pytest.mark.parametrize("seed", range(20))
def test_intervals_contain_the_same_numbers_as_a_set(seed: int) -> None:
    rng = random.Random(seed)
    numbers, model = Intervals(), set[int]()
    for _ in range(60):
        first = rng.randrange(80)
        last = first + rng.choice((0, 0, 0, 1, 5, 15))
        numbers.add(first, last)
        model.update(range(first, last + 1))
        assert {n for n in range(100) if n in numbers} == model
        firsts, lasts = (sorted(n for n in model if n + step not in model) for step in (-1, 1))
        assert numbers.ranges() == tuple(zip(firsts, lasts, strict=True))
