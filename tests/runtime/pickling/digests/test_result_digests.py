"""Equal results have one digest, and different ones have two."""

from __future__ import annotations

import copy
import pickle
import sys
import uuid
from collections import OrderedDict, deque
from dataclasses import dataclass
from datetime import date, datetime, timedelta, timezone
from decimal import Decimal
from functools import cached_property
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from concoord_ray.runtime.pickling.digests import result_digests
from concoord_ray.runtime.pickling.values.opaque_values import encode_result
from tests.executor.state_machine.comparisons.test_divergence_checks import Model, faults


def clique(last: int) -> list[Any]:
    """Return nodes that all refer to each other."""
    nodes = [Model(n=n) for n in (*range(20), last)]
    for node in nodes:
        vars(node)["others"] = nodes.copy()
    return nodes


@pytest.mark.parametrize(
    ("answered", "replayed"),
    [
        (1, 2),
        (0, False),
        (None, date(2020, 1, 1)),
        (date(2020, 1, 1), date(2020, 1, 2)),
        ([1, 2], [2, 1]),
        ([0] * 999 + [1], [0] * 1000),
        ([2**70], [2**71]),
        *(
            [{"a": [wrap(index == 617 and n) for index in range(1000)]} for n in (1, 2)]
            for wrap in (str, lambda n: (n,), lambda n: {"n": n}, lambda n: {"n": {n}}, lambda n: Model(n=n))
        ),
        [np.arange(10**5) == n for n in (50_000, 50_001)],
        [clique(last) for last in (1, 2)],
        ({"a": 1, "b": 2}, {"a": 2, "b": 1}),
        ({(1,): 1, None: 2}, {(1,): 2, None: 1}),
        (OrderedDict(a=1, b=2), OrderedDict(b=2, a=1)),
        (OrderedDict(a=1), OrderedDict(a=2)),
        ([{1: 1, "a": 1}], [{1: 1, "a": 2}]),
        (deque([1, 2]), deque([2, 1])),
        ({(1,), None}, {(2,), None}),
        (SimpleNamespace(_a=1), SimpleNamespace(_a=2)),
        (np.arange(3), np.arange(1, 4)),
        [{"table": pd.DataFrame({"a": [n], "b": ["x"], "c": [0.5]})} for n in (1, 2)],
    ],
    ids=lambda each: type(each).__name__,
)
def test_another_answer_is_a_fault(answered: Any, replayed: Any) -> None:
    assert faults(answered, replayed)


@pytest.mark.parametrize(
    ("answered", "replayed"),
    [
        ([(1, 2)] * 2, [(1, 2), pickle.loads(pickle.dumps((1, 2)))]),
        ([2**70] * 2, [2**70, int(str(2**70))]),
        *((wrap(set([0, 8])), wrap(set([8, 0]))) for wrap in (set, lambda s: [[s]], lambda s: [{"a": s}])),  # noqa: C405
        (dict.fromkeys(range(500)), dict.fromkeys(reversed(range(500)))),
        ({"a": 1, "b": 2}, {"b": 2, "a": 1}),
        ([{"a": 1, "b": 2}], [{"b": 2, "a": 1}]),
        ({(1,): 1, None: 2}, {None: 2, (1,): 1}),
        (np.eye(2), np.asfortranarray(np.eye(2))),
        (np.dtype(np.longlong), pickle.loads(pickle.dumps(np.dtype(np.longlong)))),
        (set(clique(1)), set(clique(1))),
        (NotImplemented, NotImplemented),  # The object itself, whose state differs.
    ],
    ids=lambda each: type(each).__name__,
)
def test_an_equal_answer_is_no_fault(answered: Any, replayed: Any) -> None:
    assert faults(answered, replayed) == []


def hashed(value: Any, seed: int = 0) -> bytes:
    return result_digests.ResultHasher(seed, ()).hashed(value)


@pytest.mark.parametrize(("size", "seeds"), [(4, 6), (5, 3), (8, 3), (9, 2)])
def test_seeds_share_out_the_objects_of_a_long_list_and_all_see_its_plain_rows(
    monkeypatch: pytest.MonkeyPatch, size: int, seeds: int
) -> None:
    monkeypatch.setattr(result_digests, "_RESULT_ITEMS", 4)
    objects = [lambda n: deque([n]), lambda n: date(2020, 1, 1 + n)]
    plain = [str, lambda n: [n], lambda n: {"n": n}, lambda n: Model(n=n), lambda n: [{1: n}]]
    rows: dict[Any, int] = dict.fromkeys(objects, seeds) | dict.fromkeys(plain, 6)
    for row, expected in rows.items():
        same, *changed = ([row(at == place) for at in range(size)] for place in range(-1, size))
        assert {sum(hashed(each, seed) != hashed(same, seed) for seed in range(6)) for each in changed} == {expected}
    mixed = [[(0,)] * size + [[n]] for n in (1, 2)]
    assert all(hashed(mixed[0], seed) != hashed(mixed[1], seed) for seed in range(6))


def test_only_so_many_levels_and_unordered_entries_count(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(result_digests, "_RESULT_DEPTH", 2)
    monkeypatch.setattr(result_digests, "_RESULT_ENTRIES", 1)
    counted = [({"a": {n}}, {n + 0.5}, {n, 9}) for n in (1, 2)]
    ignored = [({"a": {"b": {n}}}, {n + 0.5, 9.5}) for n in (1, 2)]
    assert all(hashed(one) != hashed(other) for one, other in zip(*counted, strict=True))
    assert all(hashed(one) == hashed(other) for one, other in zip(*ignored, strict=True))


def test_a_digest_names_the_versions_that_it_depends_on(monkeypatch: pytest.MonkeyPatch) -> None:
    hasher = result_digests.ResultHasher(0, ())
    hasher.hashed([date.min, Model(), pd.DataFrame({"a": [1]}), np.random.SeedSequence(1)])
    assert hasher.versions.items() >= {
        *(("python", str(sys.version_info.minor)), ("tests", "")),
        *(("pandas major", pd.__version__.split(".")[0]), ("numpy", np.__version__)),
    }
    monkeypatch.setattr(sys.modules["tests"], "__version__", "1", raising=False)
    assert hashed(Model(_cache=1)) == hashed(Model(_cache=2)), "a library's private attributes do not count"


# Tables.


@dataclass
class Order:
    item: Any

    @cached_property
    def label(self) -> str:
        return "an order"


class OrderModel(pydantic.BaseModel, extra="allow"):
    item: Any = None

    @cached_property
    def label(self) -> str:
        return "an order"


class Pair(NamedTuple):
    item: Any
    tags: Any


class Forgetful(Order):
    def __getstate__(self) -> Any:
        return {"item": self.item}


class ForgetfulModel(OrderModel):
    def __getstate__(self) -> Any:
        return {"item": self.item}


ROWS: dict[str, Any] = {
    "dict": lambda n: {"n": n, "tags": ["a"] * (n % 3)},
    "integer keys": lambda n: {1: n, 2: ["a"]},
    "keys of its own": lambda n: {n: "a"},
    "set": lambda n: {n, -1},
    "optional": lambda n: [n] if n % 2 else None,
    "dataclass": lambda n: Order([Order(n)]),
    "model": lambda n: OrderModel(item=[n]),
    "extra field": lambda n: OrderModel.model_validate({"more": n}),
    "plain class": lambda n: Model(n=n, tags=["a"]),
    "time": lambda n: datetime(2030, 1, 1, tzinfo=timezone.utc) + timedelta(seconds=n),
    "decimal": Decimal,
}


@pytest.mark.parametrize("row", [*ROWS.values(), lambda n: Pair(n, []), Forgetful], ids=[*ROWS, "named", "forgetful"])
def test_every_row_of_a_table_counts_and_so_does_their_order(row: Any) -> None:
    tables = [[row(99 if n == changed else n) for n in range(20)] for changed in range(21)]
    tables.append(tables[0][::-1])
    assert len(set(map(hashed, tables))) == len(tables)


def count_calls(function: Any, *args: Any) -> int:
    calls = []
    tracer = sys.gettrace()
    sys.settrace(lambda *_: calls.append(1))
    try:
        function(*args)
    finally:
        sys.settrace(tracer)
    return len(calls)


@pytest.mark.parametrize("kind", ROWS)
def test_no_python_code_runs_for_each_row_of_a_table(kind: str) -> None:
    rows = list(map(ROWS[kind], range(5000)))
    assert count_calls(hashed, rows) < 1000
    assert count_calls(hashed, {"by number": dict(enumerate(rows))}) < 1000


class Reduced:
    def __init__(self, reduced: Any) -> None:
        self.reduced = reduced

    def __reduce__(self) -> Any:
        if isinstance(self.reduced, Exception):
            raise self.reduced
        return self.reduced


STATES: list[Any] = [None, 1, [1], (1, 2), {}, {"a": 1}, {"a": 2**70}, {"b": 1}, {"a": 1, "b": 2}, {"b": 3, "a": 4}]
STATES += [{1: 1}, {"__dict__": 1}, {"__dict__": {"a": 1}}, (None, {"a": 1}), ({"a": 1}, {"b": 1}), (1, {"a": 1})]
REDUCTIONS: list[Any] = [(int, (), state) for state in STATES]
REDUCTIONS += ["a name", ValueError(), StopIteration(), (int, (1,)), (int, (2,)), (str, (1,)), (int, (1, 2)), (int,)]
REDUCTIONS += [
    (int, tuple(range(70))),
    (int, (), None, None, None),
    (int, (), None, [1]),
    (int, (), None, None, [(1, 2)]),
]


def test_reading_objects_in_bulk_changes_no_digest(monkeypatch: pytest.MonkeyPatch) -> None:
    """Logs have the digests of objects that were read one by one."""
    tables: list[Any] = [[*map(Reduced, [one] * 4), Reduced(other)] for one in REDUCTIONS for other in REDUCTIONS]
    tables += [[uuid.UUID(int=n << 100) for n in range(5)], [ForgetfulModel(item=n) for n in range(5)]]
    tables.append([(row, row) for row in map(Forgetful, range(5))])

    def digests_and_work() -> list[tuple[bytes, int]]:
        hashers = [result_digests.ResultHasher(0, ()) for _ in tables]
        return [(hasher.hashed(table), hasher._work) for hasher, table in zip(hashers, tables, strict=True)]

    in_bulk = digests_and_work()
    monkeypatch.setattr(result_digests, "reduce_each", lambda *_: [])
    assert digests_and_work() == in_bulk


def test_pickling_a_table_runs_python_code_for_no_field() -> None:
    rows = [Order([n, "a", 0.5]) for n in range(1000)]
    encode_result(rows, dict)  # This pickles the class.
    assert count_calls(encode_result, rows, dict) < 1.5 * len(rows)


@pytest.mark.parametrize("cls", [Order, OrderModel, Forgetful, ForgetfulModel])
def test_caches_in_some_rows_make_no_difference(cls: Any) -> None:
    rows = [cls(item=n) for n in range(10)]
    before = hashed(rows)
    assert rows[3].label
    if "__getstate__" in vars(cls):
        vars(rows[0])["connection"] = 1
    assert hashed(rows) == before


def test_rows_may_have_two_copies_of_their_class() -> None:
    first, second = (type("Twin", (Order,), {}) for _ in range(2))
    assert hashed([first(1), second(1)] * 5) == hashed([first(1)] * 10)


@pytest.mark.parametrize("cls", [Order, Forgetful])
def test_the_state_of_a_replicated_object_in_a_table_does_not_count(cls: Any) -> None:
    one, other = (result_digests.ResultHasher(0, [own]).hashed([cls(0), own] * 5) for own in (cls(1), cls(2)))
    assert one == other


def unshared(value: Any) -> Any:
    """Return an equal value in which no container is shared, and each dict has the opposite order."""
    if type(value) is dict:
        return {key: unshared(value[key]) for key in reversed(value)}
    if type(value) is list:
        return list(map(unshared, value))
    return Order(unshared(value.item)) if type(value) is Order else copy.deepcopy(value)


KEYS = st.integers(0, 2) | st.sampled_from("ab")
VALUES = st.recursive(
    KEYS | st.none() | st.dates() | st.sets(KEYS) | st.just(2**70) | st.just("long" * 999),
    lambda inner: st.lists(inner).map(lambda items: items * 4) | st.dictionaries(KEYS, inner) | st.builds(Order, inner),
    max_leaves=12,
)


@given(st.lists(VALUES, max_size=3))
@settings(deadline=None)
def test_neither_sharing_nor_the_order_of_keys_counts_in_a_table(rows: list[Any]) -> None:
    assert hashed(rows * 4) == hashed(unshared(rows * 4)) == hashed(unshared(rows) + rows * 3)


@pytest.mark.parametrize("dtype", ["float32", "float64", "longlong", "bool"])
def test_a_column_of_numpy_scalars_is_read_whole(dtype: str) -> None:
    def hashed(scores: list[Any]) -> bytes:
        return result_digests.ResultHasher(0, ()).hashed(dict(enumerate(scores)))

    scores = list(np.ones(10_002, dtype))
    restored = pickle.loads(pickle.dumps(scores[:5])) + scores[5:]
    assert hashed(scores) == hashed(restored)
    restored[1] = np.zeros(1, dtype)[0]  # A sample would skip this one.
    assert hashed(scores) != hashed(restored)
