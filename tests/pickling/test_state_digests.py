"""The digest of a whole state: it finds every difference, and its short cuts make none."""

from __future__ import annotations

import collections
from collections.abc import Callable
from typing import Any

import pytest

from concoord_ray.pickling import state_digests
from concoord_ray.pickling.state_digests import WholeHasher
from tests.pickling.test_code_digests import Deriving, Frozen, Point, different
from tests.pickling.test_value_parts import whole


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
    monkeypatch.setattr(state_digests, "_VALUES_PER_PROGRESS", 3)
    states = [container(row(100 if n == changed else n) for n in range(8)) for changed in range(-1, 8)]
    assert len(set(map(whole, states))) == len(states)


def test_it_does_not_matter_which_members_of_a_set_are_encoded_in_bulk(monkeypatch: pytest.MonkeyPatch) -> None:
    rows = [Row(a=1, b=2), Row(b=3, a=4), Row(a="x" * 999), Row(a=[1]), Row(b=2**70, a=0), Row(a=5), (1, 2), (3,), 7]
    digests = set()
    for chunk_size in (1, 2, 3, 100):
        monkeypatch.setattr(state_digests, "_VALUES_PER_PROGRESS", chunk_size)
        digests |= {whole(set(rows)), whole({*reversed(rows)})}
    assert len(digests) == 1


def test_neither_a_cached_property_nor_the_order_of_attributes_counts() -> None:
    asked = Deriving(1)
    assert asked.double == 2
    assert whole([asked, Deriving(2)]) == whole([Deriving(1), Deriving(2)])
    assert whole([Row(a=1, b=2)]) == whole([Row(b=2, a=1)])
    assert whole([Row(a=2**70, b=[2])]) == whole([Row(b=[2], a=2**70)])


def test_a_long_walk_reports_progress() -> None:
    reports: list[None] = []
    WholeHasher(lambda: reports.append(None)).digest([Row(n=n) for n in range(30_000)])
    assert len(reports) >= 3


def test_the_digest_of_a_graph_with_countless_paths_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    def clique(first: int) -> list[Any]:
        nodes = [Row(n=n) for n in (first, *range(20))]
        for node in nodes:
            vars(node)["others"] = nodes.copy()
        return nodes

    monkeypatch.setattr(state_digests, "_MOST_CYCLES", 1000)
    monkeypatch.setattr(state_digests, "_TANGLED_BUDGET", 5000)
    assert whole(clique(-1)) == whole(clique(-1)) != whole(clique(-2))
