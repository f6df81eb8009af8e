"""Values of the usual libraries: equal ones have one fingerprint and one digest, and different ones have two.

Each library has a list of values that all differ, and some ways to store a value differently. The laws run over both.
"""

from __future__ import annotations

import array
import collections
import contextlib
import copy
import dataclasses
import decimal
import functools
import io
import pickle
import tracemalloc
from collections.abc import Callable, Iterator
from operator import attrgetter
from typing import Any

import numpy as np
import pandas as pd
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.runtime.pickling.digests import fingerprints
from concoord_ray.runtime.pickling.digests.state_digests import Sampler, digest_graph
from concoord_ray.runtime.pickling.state.state import StatePickler
from concoord_ray.runtime.pickling.user_code.code_parts import full_digest
from concoord_ray.runtime.pickling.values.unpickling import Unpickler
from tests.runtime.pickling.class_versions.test_code_digests import different


def fingerprint(value: Any) -> bytes:
    return fingerprints.fingerprint(value, lambda _: None)


def sampled(value: Any, budget: int = 100_000, seed: int = 1) -> bytes:
    return Sampler(seed).digest_of_state(value, budget)


def whole(value: Any) -> bytes:
    digest = digest_graph(value)
    assert digest is not None
    return digest


def restored(value: Any) -> Any:
    """Return a value as a replica has it after a snapshot."""
    file = ChunkedBytes()
    StatePickler(file).dump(value)
    return Unpickler(file.reader(), {}).load()


@dataclasses.dataclass
class Cart:
    prices: list[int]

    @functools.cached_property
    def total(self) -> int:
        return sum(self.prices)


def pythons() -> Iterator[Any]:
    yield from (collections.deque([1], maxlen) for maxlen in (None, 1, 2))
    yield from (collections.defaultdict(factory) for factory in (None, int, list))
    yield from (array.array("b", [1]), array.array("B", [1]), array.array("B", [2]), bytearray([1]), bytearray([2]))
    yield from (Cart([1, 2]), Cart([2, 1]))
    for names in (("a b", "c"), ("a", "b c")):
        cart = Cart([])
        vars(cart).update(dict.fromkeys(names))
        yield cart


def numpys() -> Iterator[Any]:
    for dtype in ("i8", "u8", "i4", "f8", "f2", "g", "c16", "G", "?", "U3", "S3", "T", "O", "m8[s]", "M8[s]", "M8[ns]"):
        yield from (
            np.array(items).astype(dtype) for items in ([0, 1], [1, 0], [[0, 1]], [[0, 1, 1], [0, 0, 1]], 1, [])
        )
    yield from (
        np.longlong(7),
        np.float32(1),
        np.float64(1),
        np.float64(2),
        np.str_("a"),
        np.datetime64("2020"),
        np.dtype("i4"),
    )
    yield from (np.array([1 + np.finfo("g").eps], "g"), np.array([1], "g"), np.array([np.nan]), np.ma.masked)
    for names in ("ab", "ac"):
        padded = np.dtype([(names[0], "i1"), (names[1], "f8", 2)], align=True)
        yield from (np.array([(1, (2, last))], padded) for last in (3, 4))
    for mask in ([False, False], [False, True], [True, False]):
        yield from (np.ma.array([1, 2], "u1", mask=mask), np.ma.array([1, 2], "u1", mask=mask, fill_value=7))
    yield from (np.random.default_rng(1), np.random.default_rng(2), np.random.RandomState(1))


def columns() -> Iterator[Any]:
    for dtype in ("i8", "f8", "O", "Int64", "Float64", "Sparse[int]", "category", "M8[s]", "M8[ns]", "m8[ns]"):
        yield from (pd.Series(items).astype(dtype) for items in ([1, 2, 2], [2, 1, 2], [1, 3, 3], [1, 2]))
    for dtype in ("Int64", "boolean", "f8"):
        yield from (pd.Series([0, last], dtype=dtype) for last in (0, None))
    for dtype in ("string", "category", "O"):
        yield from (pd.Series(["a", last], dtype=dtype) for last in ("b", "c", "", None))
    yield from (pd.Series(pd.Categorical(["a"], ["a", "z"], ordered)) for ordered in (False, True))
    yield from (pd.Series(pd.date_range("2020", periods=2, tz=zone)) for zone in ("UTC", "Europe/London"))
    yield from (pd.Series(pd.period_range(ordinal, periods=2, freq="D")) for ordinal in ("2020", "2021"))
    yield from (pd.Series(pd.interval_range(0, 2, closed=side)) for side in ("left", "right"))


def pandas_values() -> Iterator[Any]:
    for column in columns():
        yield from (column, column.array, pd.DataFrame({"n": 1, "x": column, "m": 2}))
        if not isinstance(column.dtype, pd.SparseDtype):
            yield pd.Series(0, pd.Index(column, name="i"))
    yield from (pd.Series([1], name=name) for name in ("a", "b"))
    yield from (pd.DataFrame([[1, 2]], columns=list(names)) for names in ("ab", "ba", "aa"))
    yield from (pd.MultiIndex.from_tuples([(1, "a"), (2, last)]) for last in "ab")
    yield from (pd.RangeIndex(3), pd.RangeIndex(1, 4), pd.date_range("2020", periods=3), pd.DataFrame())
    yield from (pd.Timestamp(1), pd.Timestamp(2), pd.Timedelta(1), pd.NaT, pd.NA)
    yield pd.DataFrame({"a": [1, 1]}).groupby("a")
    described = pd.DataFrame()
    described.attrs["unit"] = "m"
    yield described


def arrows() -> Iterator[Any]:
    pa = pytest.importorskip("pyarrow")
    kinds: list[Any] = [(each, 1, 2) for each in (pa.int8(), pa.float64(), pa.time64("ns"), pa.timestamp("ns", "UTC"))]
    kinds += [(each, "a", "b") for each in (pa.string(), pa.string_view(), pa.dictionary(pa.int8(), pa.string()))]
    kinds += [(each(pa.time64("ns")), [1], [2]) for each in (pa.list_, pa.large_list, lambda of: pa.list_(of, 1))]
    kinds += [
        (pa.bool_(), False, True),
        (pa.decimal128(5), decimal.Decimal(1), decimal.Decimal(2)),
        (pa.struct({"a": pa.int8()}), {"a": 1}, {"a": None}),
        (pa.map_(pa.string(), pa.int8()), [("a", 1)], [("a", 2)]),
        (pa.uuid(), bytes(16), b"x" * 16),
    ]
    for kind, one, other in kinds:
        for items in ([one, other], [other, one], [one, None], [None, one], [other, other], []):
            column = pa.array(items, kind)
            yield from (column, pa.table({"x": column}), pd.Series(pd.arrays.ArrowExtensionArray(column)))
    yield from (pa.table({"y": [1]}), pa.table({"z": [1]}), pa.record_batch({"y": [1]}), pa.nulls(1), pa.nulls(2))
    yield from (pa.scalar(1), pa.scalar(2), pa.scalar("a"), pa.scalar([1]), pa.scalar(None))
    for codes in ([0, 1], [1, 0]):
        yield pa.UnionArray.from_sparse(pa.array(codes, pa.int8()), [pa.array([1, 2]), pa.array([1, 2])])


def tensors() -> Iterator[Any]:
    torch = pytest.importorskip("torch")
    for dtype in (torch.int64, torch.float32, torch.bfloat16, torch.complex128, torch.bool):
        yield from (torch.tensor(each).to(dtype) for each in ([0, 1], [1, 0], [[0, 1, 1], [0, 0, 1]], 1, []))
    yield from (torch.ones(1, requires_grad=True), torch.ones(1), torch.nn.Parameter(torch.ones(1)))
    yield from (torch.tensor([0, last]).to_sparse() for last in (1, 2))
    for weight in (1, 2):
        model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2))
        for each in model.parameters():
            torch.nn.init.constant_(each, weight)
        model(torch.eye(2)).sum().backward()
        yield from (model, model.state_dict(), torch.Generator().manual_seed(weight))
        yield torch.optim.Optimizer(model.parameters(), {"lr": 1})


@functools.cache
def order_class() -> Any:
    pydantic = pytest.importorskip("pydantic")

    class Order(pydantic.BaseModel, extra="allow"):
        tags: set[str]
        note: str | None = None
        _secret: int = 0

        @functools.cached_property
        def total(self) -> int:
            return len(self.tags)

    Order.__qualname__ = "Order"
    globals()["Order"] = Order  # So that pickle finds it.
    return Order


def models() -> Iterator[Any]:
    order = order_class()
    yield from (order(tags={"a", "b"}), order(tags={"a"}), order(tags={"a"}, note="x"), order(tags={"a"}, more=1))
    private = order(tags={"a"})
    private._secret = 1
    yield private


def look_at(value: Any) -> None:
    """Do what a ``@readonly`` method may do on the leader alone. It fills caches, and joins the blocks of a table."""
    looks: list[Any] = [repr, *map(attrgetter, ("total", "fill_value", "is_unique", "dtypes", "null_count", "ngroups"))]
    for look in looks:
        with contextlib.suppress(AttributeError, ValueError, NotImplementedError, FutureWarning):  # Not all have it.
            look(value)
    if isinstance(value, pd.DataFrame):
        value._consolidate_inplace()


def stored_otherwise(value: Any) -> Iterator[Any]:
    """Yield values that are equal to ``value``, but lie differently in memory."""
    yield from (copy.deepcopy(value), pickle.loads(pickle.dumps(value)))
    package = type(value).__module__.partition(".")[0]
    if type(value) is np.ndarray and value.ndim:
        yield from (np.asfortranarray(value), np.repeat(value, 2, axis=0)[::2])
        if value.dtype.kind != "T":
            yield value.astype(value.dtype.newbyteorder())
    elif isinstance(value, (pd.DataFrame, pd.Series)) and len(value):
        yield from (value.copy(), pd.concat([value, value]).iloc[len(value) :].set_axis(value.index))
    elif package == "pyarrow" and type(value).__name__ == "Table":
        yield __import__("pyarrow").concat_tables([value[:1], value[1:], value])[: len(value)]
    elif package == "pyarrow" and type(value).__name__.endswith("Array"):
        yield __import__("pyarrow").concat_arrays([value, value])[len(value) :]
    elif type(value).__name__ == "Tensor" and value.ndim and not value.is_sparse:
        yield from (value.repeat_interleave(2, dim=0)[::2], value.t().contiguous().t())


LIBRARIES = pytest.mark.parametrize("values", [pythons, numpys, pandas_values, arrows, tensors, models])
Values = Callable[[], Iterator[Any]]


@LIBRARIES
@pytest.mark.parametrize("hashed", [fingerprint, sampled, whole])
def test_different_values_are_told_apart(values: Values, hashed: Callable[[Any], bytes]) -> None:
    seen: dict[bytes, Any] = {}
    for value in values():
        assert seen.setdefault(hashed(value), value) is value


@LIBRARIES
def test_equal_values_have_one_fingerprint(values: Values) -> None:
    for value, again in zip(values(), values(), strict=True):
        look_at(again)
        assert len({fingerprint(each) for each in (value, again, *stored_otherwise(value))}) == 1, value


@LIBRARIES
def test_neither_a_snapshot_nor_a_read_changes_a_digest(values: Values) -> None:
    for seed, value in enumerate(values()):
        copied = restored(value)
        look_at(value)
        assert whole(value) == whole(copied), value
        for budget in (100_000, 20 + seed % 100):
            assert sampled(value, budget, seed) == sampled(copied, budget, seed), value


def test_the_values_of_the_standard_library_are_told_apart_and_survive_a_snapshot() -> None:
    values = different()
    assert len(set(map(sampled, values))) == len(values)
    assert list(map(sampled, values)) == list(map(sampled, different()))


@pytest.mark.parametrize("hashed", [fingerprint, sampled, whole, full_digest])
def test_a_look_at_the_attributes_of_a_value_changes_no_hash(hashed: Callable[[Any], bytes]) -> None:
    """A snapshot takes such a look, and Python then gives the value a ``__dict__``."""
    for value in (functools.partial(max, 1), io.BytesIO(b"a"), io.StringIO("a"), OSError(2, "gone"), *pythons()):
        before = hashed(value)
        getattr(value, "__dict__", None)
        assert hashed(value) == before, value


def test_a_cache_in_an_attribute_counts_as_its_function() -> None:
    cached = functools.lru_cache(lambda number: number)
    assert sampled(cached) == sampled(restored(cached))
    assert fingerprint(cached) != fingerprint(functools.lru_cache(lambda number: -number))


def test_a_read_that_fills_a_lazy_property_of_pytorch_changes_no_digest() -> None:
    torch = pytest.importorskip("torch")
    dice = torch.distributions.Categorical(torch.ones(6))
    before = sampled(dice)
    dice.entropy()
    assert sampled(dice) == before != sampled(torch.distributions.Categorical(torch.arange(6.0)))


def test_what_lies_under_a_missing_item_does_not_count() -> None:
    mask = np.array([False, True])
    for make in (np.ma.masked_array, pd.arrays.IntegerArray):
        assert fingerprint(make(np.array([1, 2]), mask)) == fingerprint(make(np.array([1, 3]), mask))
    assert fingerprint(np.array([np.nan])) == fingerprint(-np.array([np.nan]))


def test_a_cached_property_counts_in_a_fingerprint_if_it_is_no_mere_cache() -> None:
    discounted = Cart([1, 2])
    discounted.total = 1
    assert fingerprint(discounted) != fingerprint(Cart([1, 2]))


_CELLS = st.lists(st.sampled_from([None, 0, 1, 2]), min_size=2, max_size=2)
_TABLES = st.lists(st.tuples(st.sampled_from(["f8", "Int8", "category", "string"]), _CELLS), min_size=1, max_size=2)


@settings(deadline=None, max_examples=50)
@given(_TABLES, st.data())
def test_tables_have_one_fingerprint_exactly_if_pandas_finds_them_equal(table: list[Any], data: st.DataObject) -> None:
    changed = data.draw(st.permutations([*table[data.draw(st.integers(0, 1)) :], *data.draw(_TABLES)[1:]]))
    one, other = (
        pd.DataFrame({f"c{n}": pd.Series(cells, dtype="O").astype(dtype) for n, (dtype, cells) in enumerate(each)})
        for each in (table, changed)
    )
    assert (fingerprint(one) == fingerprint(other)) == one.equals(other)


LARGE: dict[str, Callable[[], Any]] = {
    "array": lambda: np.zeros((2000, 2000)).T,
    "bytes": lambda: bytearray(32_000_000),
    "table": lambda: pd.DataFrame(np.zeros((2_000_000, 2))),
    "wide table": lambda: pd.DataFrame(np.zeros((200, 20_000))),
    "labels": lambda: pd.MultiIndex.from_product([range(2000), range(2000)]),
}


@pytest.mark.parametrize("kind", LARGE)
def test_a_large_value_is_sampled_without_a_copy(kind: str) -> None:
    value = LARGE[kind]()
    tracemalloc.start()
    try:
        sampled(value, 500)
        assert tracemalloc.get_traced_memory()[1] < 2_000_000
    finally:
        tracemalloc.stop()


def test_every_sample_of_a_large_state_has_what_was_added_last() -> None:
    def state(number: int, place: str) -> Cart:
        cart = Cart([])
        vars(cart).update({name: {n: {"id": n} for n in range(5000)} for name in "abc"})
        vars(cart)[place]["new"] = {"id": number}
        return cart

    for place in "abc":
        one, other = state(1, place), state(2, place)
        assert all(sampled(one, 1000, seed) != sampled(other, 1000, seed) for seed in range(5))


def test_some_sample_finds_a_difference_anywhere_in_a_table() -> None:
    same = pd.DataFrame(np.zeros((20_000, 3)))
    for row in (0, 9000, 19_999):
        other = same.copy()
        other.iloc[row, 1] = 1
        assert any(sampled(same, 500, seed) != sampled(other, 500, seed) for seed in range(200))
