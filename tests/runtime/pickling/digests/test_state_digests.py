"""The digest of a whole state: it finds every difference, and its short cuts make none."""

from __future__ import annotations

import collections
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from concoord_ray.runtime.pickling.digests import state_digests
from tests.runtime.pickling.class_versions.test_code_digests import Deriving, Frozen, Point, different
from tests.runtime.pickling.test_value_parts import whole


class Row:
    """An ordinary object. All have one hash, so a set of them is in the order in which they were added."""

    def __init__(self, **attributes: Any) -> None:
        vars(self).update(attributes)

    def __hash__(self) -> int:
        return 0


def test_the_values_of_the_standard_library_are_told_apart() -> None:
    digests = list(map(whole, different()))
    assert len(set(digests)) == len(digests)
    assert digests == list(map(whole, different()))


@pytest.mark.parametrize("container", [list, set, collections.deque, lambda rows: dict(enumerate(rows))])
@pytest.mark.parametrize(
    "row", [int, lambda n: (n, "a"), lambda n: Row(n=n), lambda n: Frozen(n, 1), lambda n: Point(n, 1)]
)
def test_a_difference_in_any_row_is_found(
    monkeypatch: pytest.MonkeyPatch, container: Callable[[Any], Any], row: Callable[[int], Any]
) -> None:
    monkeypatch.setattr(state_digests, "SHORT_ROW", 3)
    states = [container(row(100 if n == changed else n) for n in range(8)) for changed in range(-1, 8)]
    assert len(set(map(whole, states))) == len(states)


def test_the_order_of_a_set_does_not_count() -> None:
    mixed = [Row(a=1, b=2), Row(b=3, a=4), Row(a="x" * 9999), Row(a=[1]), Row(b=2**70, a=0), Row(a=5), (1, 2), (3,), 7]
    rows: list[Any]
    for rows in (mixed, [Row(n=n) for n in range(100)], ring(range(30))):
        assert whole(set(rows)) == whole({*reversed(rows)})


def test_neither_a_cached_property_nor_the_order_of_attributes_counts() -> None:
    asked = Deriving(1)
    assert asked.double == 2
    assert whole([asked, Deriving(2)]) == whole([Deriving(1), Deriving(2)])
    assert whole([asked] * 100) == whole([Deriving(1)] * 100)
    assert whole([Row(a=1, b=2)]) == whole([Row(b=2, a=1)])
    assert whole([Row(a=2**70, b=[2])]) == whole([Row(b=[2], a=2**70)])


def ring(numbers: Any) -> list[Any]:
    nodes = [Row(n=n) for n in numbers]
    for index, node in enumerate(nodes):
        vars(node)["before"] = {nodes[index - 1]}
    return nodes


def test_a_difference_is_found_however_far_into_a_cycle_or_a_chain() -> None:
    numbers = list(range(300))
    changed = [*numbers[:150], -1, *numbers[151:]]
    swapped = [*numbers[:150], 151, 150, *numbers[152:]]
    rings = [ring(each) for each in (numbers, numbers, changed, swapped)]
    assert len({whole(nodes[-1]) for nodes in rings}) == 3
    for nodes in rings:
        del nodes[0].before
    assert len({whole(nodes[-1]) for nodes in rings}) == 3


@pytest.mark.parametrize("make", [lambda: [[1]], lambda: "x".ljust(9999), lambda: ring(range(3))])
def test_a_shared_value_counts_as_equal_copies_do(make: Callable[[], Any]) -> None:
    assert whole([make()] * 2) == whole([make(), make()])


def test_a_sample_finds_a_difference_in_any_of_many_small_arrays() -> None:
    def samples(arrays: list[Any]) -> list[bytes]:
        return [state_digests.Sampler(seed).digest_of_state(arrays, 2000) for seed in range(6)]

    weights = np.arange(256.0).reshape(16, 16)
    usual = samples([weights] * 200)
    assert samples([np.asfortranarray(weights).astype(">f8")] * 200) == usual
    other_item = weights.copy()
    other_item[7, 7] = 0
    for index, other in ((0, other_item), (100, weights.reshape(8, 32)), (199, weights.view("i8"))):
        assert samples([*[weights] * index, other, *[weights] * (199 - index)]) != usual
