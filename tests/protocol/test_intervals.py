"""Intervals behave like a set of numbers, and stay small."""

from __future__ import annotations

import itertools
import random

import pytest

from concoord_ray.protocol.intervals import Intervals


@pytest.mark.parametrize(
    ("added", "ranges"),
    [
        ([], ()),
        ([(1, 1)], ((1, 1),)),
        ([(1, 1), (2, 2)], ((1, 2),)),
        ([(2, 2), (1, 1)], ((1, 2),)),
        ([(1, 1), (3, 3)], ((1, 1), (3, 3))),
        ([(1, 1), (3, 3), (2, 2)], ((1, 3),)),
        ([(5, 9), (1, 20)], ((1, 20),)),
        ([(1, 5), (7, 9), (4, 8)], ((1, 9),)),
        ([(1, 2), (10, 11), (20, 21), (3, 19)], ((1, 21),)),
        ([(1, 5), (2, 3)], ((1, 5),)),
    ],
)
def test_intervals_are_sorted_disjoint_and_not_adjacent(
    added: list[tuple[int, int]], ranges: tuple[tuple[int, int], ...]
) -> None:
    numbers = Intervals()
    for first, last in added:
        numbers.add(first, last)
    assert numbers.ranges() == ranges


@pytest.mark.parametrize("seed", range(20))
def test_intervals_contain_the_same_numbers_as_a_set(seed: int) -> None:
    rng = random.Random(seed)
    numbers, model = Intervals(), set[int]()
    for _ in range(60):
        first = rng.randrange(80)
        last = first + rng.choice((0, 0, 0, 1, 5))
        numbers.add(first, last)
        model.update(range(first, last + 1))
        assert {n for n in range(100) if n in numbers} == model
    ranges = numbers.ranges()
    assert all(later[0] > earlier[1] + 1 for earlier, later in itertools.pairwise(ranges))


def test_consecutive_seqs_are_one_interval() -> None:
    numbers = Intervals()
    for seq in range(1, 10_000):
        numbers.add(seq, seq)
    assert numbers.ranges() == ((1, 9_999),)
