"""Sampled digests: equal for equal values, different for different values, bounded in cost, and as they are stored."""

from __future__ import annotations

import collections
import copy
import dataclasses
import datetime as dt
import decimal
import enum
import fractions
import functools
import math
import os
import pathlib
import pickle
import random
import re
import struct
import subprocess
import sys
import threading
import types
import uuid
from collections.abc import Callable
from http import HTTPStatus
from typing import Any, NamedTuple

import attrs
import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from concoord_ray.objects import Condition, Lock, Queue
from concoord_ray.runtime import stack_and_memory_limits
from concoord_ray.runtime.pickling.class_versions.code_digests import digest
from concoord_ray.runtime.pickling.function_caches import CommandCache, StateProperty
from concoord_ray.runtime.pickling.value_parts import MAX_DEPTH, MAX_SCAN_ITEMS
from concoord_ray.runtime.seeded_samples import random_index
from tests.executor.state_machine.log import Client, Handle, Log, calling

BUDGET = 100_000


def of(value: Any, budget: int = BUDGET, seed: int = 1) -> bytes:
    return digest(value, budget=budget, seed=seed)


def pickled_copy(value: Any) -> Any:
    """Return a copy as restored from a snapshot."""
    return pickle.loads(pickle.dumps(value))


class Colour(enum.Enum):
    RED = 1
    BLUE = 2


class Level(enum.IntFlag):
    LOW = 1
    HIGH = 2


class Point(NamedTuple):
    x: int
    y: int


@dataclasses.dataclass
class Account:
    owner: str
    balance: float
    history: list[Any] = dataclasses.field(default_factory=list)


@dataclasses.dataclass(frozen=True, slots=True)
class Frozen:
    a: int
    b: Any


class Slotted:
    __slots__ = ("__secret", "unset", "x")

    def __init__(self, x: Any) -> None:
        self.x = x
        self.__secret = x


class MoreSlots(Slotted):
    """With a ``__dict__`` as well."""


class Struct(msgspec.Struct):
    a: int
    b: Any


class Stack(list[Any]):
    def __init__(self, *items: Any, name: str = "") -> None:
        super().__init__(items)
        self.name = name

    def __iter__(self) -> Any:
        raise AssertionError("not to be iterated by its own method")


class Table(dict[Any, Any]):
    def items(self) -> Any:
        raise AssertionError("nor this")

    def __iter__(self) -> Any:
        raise AssertionError("nor this")


class Celsius(float):
    pass


class Flags(set[Any]):
    pass


class Money(decimal.Decimal):
    pass


class Failure(Exception):
    def __init__(self, code: int) -> None:
        super().__init__("failed")
        self.code = code


class Hostile:
    """An object that must not be compared, hashed or printed."""

    def __init__(self, name: str) -> None:
        self.name = name

    def __eq__(self, other: object) -> bool:
        raise AssertionError("compared")

    def __hash__(self) -> int:
        if _hashing:
            return len(self.name)
        raise AssertionError("hashed")

    def __repr__(self) -> str:
        raise AssertionError("shown")

    __str__ = __repr__

    def __bool__(self) -> bool:
        raise AssertionError("judged")

    def __len__(self) -> int:
        raise AssertionError("measured")


_hashing: list[bool] = []


class HostileType(type):
    def __hash__(cls) -> int:
        raise AssertionError("hashed")

    def __eq__(cls, other: object) -> bool:
        raise AssertionError("compared")


class OfHostileType(metaclass=HostileType):
    def __init__(self) -> None:
        self.x = 1


class Caching:
    """Caches results, which ``__getstate__`` leaves out."""

    def __init__(self, x: int) -> None:
        self.x = x
        self.cache: dict[int, int] = {}

    def __getstate__(self) -> dict[str, Any]:
        return {"x": self.x}

    @functools.cached_property
    def double(self) -> int:
        return 2 * self.x


class Deriving:
    def __init__(self, x: int) -> None:
        self.x = x

    @functools.cached_property
    def double(self) -> int:
        return 2 * self.x


@attrs.frozen(cache_hash=True, slots=False)
class Hashed:
    x: int


class Raising:
    def __init__(self, error: type[BaseException]) -> None:
        self.error = error

    def __reduce__(self) -> str:
        raise self.error


def different() -> tuple[Any, ...]:
    """Values that all differ from each other."""
    return (
        None, 0, False, 0.0, -0.0, math.nan, struct.unpack("<d", struct.pack("<Q", 0x7FF8000000000001))[0], math.inf,
        0j, 1, True, 1.0, -1, 2**63, 2**64, 2**200, -(2**200), "", b"", bytearray(), "a", b"a", bytearray(b"a"),
        "\udcff", "\udcfe", "x" * 1000, "x" * 1001, [], (), {}, set(), frozenset(), [None], [[]], [[], []],
        [[[]]], [1, 2], [2, 1], (1, 2), [(1, 2)], [1, [2]], [[1], 2], ["ab", "c"], ["a", "bc"], {1, 2},
        frozenset({1, 2}), {1}, {True}, {(1, 2), (3,)}, {(1, 2), (3, 4)}, {frozenset({1}), frozenset({2})},
        {frozenset({1, 2}), frozenset()}, {1: 2}, {2: 1}, {1: 2, 3: 4}, {3: 4, 1: 2}, {1: [2]}, {(1, 2): 3},
        collections.OrderedDict({1: 2, 3: 4}), collections.OrderedDict({3: 4, 1: 2}),
        collections.defaultdict(list, {1: 2}), collections.Counter({1: 2}), collections.deque([1, 2]),
        Colour.RED, Colour.BLUE, Level.LOW, Level.LOW | Level.HIGH, Level(0), Point(1, 2), Point(2, 1),
        Account("a", 1.0), Account("a", 2.0), Account("a", 1.0, [1]), Frozen(1, [2]), Frozen(1, [3]), Slotted(1),
        Slotted(2), MoreSlots(1), Struct(1, [2]), Struct(1, [3]), Stack(1, 2), Stack(1, 2, name="a"),
        Stack(1, [2], name="a"), Table({1: 2}), Celsius(1.0), Flags({1, 2}), Money("1.0"), decimal.Decimal("1.0"),
        decimal.Decimal("1.00"), decimal.Decimal("NaN"), fractions.Fraction(1, 3), fractions.Fraction(2, 3),
        dt.datetime.fromisoformat("2024-01-02"), dt.datetime.fromisoformat("2024-01-03"),
        dt.datetime(2024, 1, 3, tzinfo=dt.timezone.utc), dt.date(2024, 1, 2), dt.timedelta(1), uuid.UUID(int=1),
        uuid.UUID(int=2), pathlib.PurePosixPath("a/b"), pathlib.PurePosixPath("a/c"), random.Random(1),
        random.Random(2), range(3), range(4), slice(1, 2), re.compile("a"), re.compile("b"),
        types.SimpleNamespace(a=1), types.SimpleNamespace(a=2), functools.partial(max, 1), functools.partial(max, 2),
        Failure(1), Failure(2), ValueError("a"), ValueError("b"), KeyError("a"), Account, Frozen, int, pickled_copy, of,
        len, [1].append, [2].append, Account("a", 1.0).__eq__, math, Ellipsis, NotImplemented, object(),
        threading.Lock(), (n for n in ""), Caching(1), Caching(2), Deriving(1), OfHostileType(),
    )  # fmt: skip


COUNT = len(different())


@pytest.mark.parametrize("n", range(COUNT))
def test_equal_values_have_equal_digests(n: int) -> None:
    one, other = different()[n], different()[n]
    assert of(one) == of(other)
    assert of([1, {"a": one}]) == of([1, {"a": other}])
    assert len(of(one)) == 16
    assert of(one, 2000) == of(one), "it has fewer nodes than that"


def test_different_values_have_different_digests_even_when_nested() -> None:
    digests = [of(value) for value in different()]
    assert [n for n, each in enumerate(digests) if digests.index(each) < n] == []
    assert len({of([{"a": (1, value, [0])}, 2]) for value in different()}) == COUNT


def test_restored_values_have_the_same_digest() -> None:
    restored = 0
    for value in different():
        try:
            copied = pickled_copy(value)
        except (TypeError, AttributeError, AssertionError, pickle.PicklingError):
            continue
        restored += 1
        assert of(copied) == of(value), type(value)
    assert restored > COUNT - 15


_plain = st.none() | st.booleans() | st.integers() | st.floats() | st.text() | st.binary()
_keys = st.integers() | st.text() | st.tuples(st.integers(), st.text())
_graphs = st.recursive(
    _plain | st.frozensets(_keys),
    lambda inner: (
        st.lists(inner)
        | st.dictionaries(_keys, inner)
        | st.tuples(inner, inner)
        | st.builds(Frozen, st.integers(), inner)
        | st.builds(Account, st.text(), st.floats(), st.lists(inner))
    ),
)


@settings(deadline=None)  # A busy machine may take any time.
@given(_graphs, st.integers(0, 2**64))
def test_copies_have_equal_digests_even_when_sampled(value: Any, seed: int) -> None:
    for other in (pickled_copy(value), copy.deepcopy(value)):
        for budget in (BUDGET, 20, 3, 0):
            assert of(other, budget, seed) == of(value, budget, seed)


@given(_graphs, _graphs)
def test_digests_are_equal_exactly_if_the_values_are(a: Any, b: Any) -> None:
    assert (of(a) == of(b)) == (repr(_sorted(a)) == repr(_sorted(b)))


def _sorted(value: Any) -> Any:
    """Return a value with its sets in sorted order."""
    if isinstance(value, frozenset):
        return ["set", *sorted(map(repr, value))]
    if isinstance(value, (list, tuple)):
        return [type(value).__name__, *map(_sorted, value)]
    if isinstance(value, dict):
        return ["dict", *map(_sorted, value.items())]
    if isinstance(value, (Frozen, Account)):
        return [type(value).__name__, *(_sorted(getattr(value, f.name)) for f in dataclasses.fields(value))]
    if isinstance(value, float):
        return struct.pack("<d", value)
    return value


# Order.


def test_the_history_of_a_set_does_not_affect_its_digest() -> None:
    grown = set(range(1000))
    for n in range(8, 1000):
        grown.discard(n)
    assert of(grown) == of(set(range(8)))
    words = [f"w{n}" for n in range(50)]
    assert of(set(words)) == of({*words[25:], *words})


def test_digests_are_independent_of_hash_randomization() -> None:
    script = (
        "import enum, collections\n"
        "from concoord_ray.runtime.pickling.class_versions.code_digests import digest\n"
        "class Node:\n"
        "    def __init__(self, name): self.name, self.peers = name, set()\n"
        "nodes = [Node(f'n{i}') for i in range(6)]\n"
        "for i, node in enumerate(nodes): node.peers |= {nodes[(i + 1) % 6], nodes[(i + 2) % 6]}\n"
        "state = [{f'w{i}' for i in range(99)}, {('a', i) for i in range(9)}, {frozenset('abc'), frozenset('de')},\n"
        "         set(nodes), collections.Counter('abca'), {'x': {'y', 'z'}}]\n"
        "junk = [object() for _ in range({junk})]\n"
        "print([digest(state, budget=b, seed=3).hex() for b in (10000, 200, 50, 7)])\n"
    )
    said = {
        subprocess.run(
            [sys.executable, "-c", script.replace("{junk}", str(seed * 1000))],
            env={**os.environ, "PYTHONHASHSEED": str(seed)},
            capture_output=True, text=True, timeout=60, check=True,
        ).stdout
        for seed in (1, 2, 3)
    }  # fmt: skip
    assert len(said) == 1


class Listed(set[Any]):
    def __reduce__(self) -> Any:
        return Listed, (list(self),)


def test_the_digest_of_a_set_that_is_pickled_as_a_list_ignores_order() -> None:
    one, other = Listed([0, 8]), Listed([8, 0])
    assert list(one) != list(other)
    assert of(one) == of(other)


def test_printing_pandas_or_numpy_values_keeps_their_digest() -> None:
    pandas, numpy = pytest.importorskip("pandas"), pytest.importorskip("numpy")
    for value in (pandas.date_range("2020", periods=3), numpy.ma.array([1, 2], mask=[0, 1])):
        before = of(value)
        repr(value)
        assert of(value) == before


def test_attribute_order_does_not_affect_the_digest() -> None:
    one, other = _Identity(1), _Identity.__new__(_Identity)
    other.peers, other.value = [], 1
    assert list(vars(one)) == list(vars(other))[::-1]
    assert of(one) == of(other)


def test_the_order_of_an_ordered_dict_affects_its_digest() -> None:
    moved = collections.OrderedDict({1: "a", 2: "b"})
    moved.move_to_end(1)
    assert of(moved) == of(collections.OrderedDict({2: "b", 1: "a"})) != of(collections.OrderedDict({1: "a", 2: "b"}))


# Sharing and cycles.


def test_shared_references_do_not_affect_the_digest() -> None:
    shared = [1, [2]]
    assert of([shared, shared]) == of([[1, [2]], [1, [2]]])
    constant = (1, (2, [3]))
    assert of({"a": constant, "b": constant}) == of({"a": pickled_copy(constant), "b": pickled_copy(constant)})


def test_cycles_of_different_length_have_different_digests() -> None:
    def ring(size: int) -> list[Any]:
        nodes: list[list[Any]] = [[n] for n in range(size)]
        for n, node in enumerate(nodes):
            node.append(nodes[(n + 1) % size])
        return nodes[0]

    assert of(ring(3)) == of(ring(3)) == of(pickled_copy(ring(3)))
    assert len({of(ring(n)) for n in range(1, 6)}) == 5
    for budget in (1, 5, 20):
        assert of(ring(1000), budget) == of(ring(1000), budget)


def test_set_order_does_not_affect_the_digest_of_cycles() -> None:
    def graph(order: list[int]) -> set[Any]:
        nodes = [types.SimpleNamespace(name=n) for n in range(4)]
        unique = [_Identity(n) for n in nodes]
        for n, node in enumerate(unique):
            node.peers = [unique[(n + 1) % 4], unique[(n + 2) % 4]]
        return {_Identity([unique[n]]) for n in order}

    for budget in (BUDGET, 60, 20):
        assert len({of(graph(list(order)), budget) for order in ([0, 1, 2, 3], [3, 2, 1, 0], [2, 0, 3, 1])}) == 1


class _Identity:
    def __init__(self, value: Any) -> None:
        self.value = value
        self.peers: list[Any] = []


def test_lists_nested_deeper_than_the_stack_have_digests() -> None:
    def deep(size: int, end: int) -> Any:
        value: Any = end
        for _ in range(size):
            value = [value]
        return value

    depth = 20 * sys.getrecursionlimit()
    assert of(deep(depth, 1)) == of(deep(depth, 1)) != of(deep(5, 1))
    assert of(deep(MAX_DEPTH, 1)) == of(deep(MAX_DEPTH, 1)) != of(deep(MAX_DEPTH, 2))


# Users' code.


def test_digests_call_no_eq_hash_or_repr_of_users() -> None:
    one, other = Hostile("a"), Hostile("bb")
    _hashing.append(True)
    entries = {one: 1, other: 2}
    ordered = collections.OrderedDict([(one, 1), (other, 2)])
    holders: list[Any] = [{one}, frozenset({one}), {(one, 1)}, entries, ordered, [one, other], Frozen(1, one)]
    _hashing.clear()
    for budget in (BUDGET, 3):
        for holder in holders:
            assert of(holder, budget) == of(holder, budget)
    for holder in holders:
        assert of(holder, 30) == of(holder), "it has fewer nodes than that"
    assert of([OfHostileType, OfHostileType()]) == of([OfHostileType, OfHostileType()])
    assert of(holders[5]) != of([one, one])


def test_digests_cover_only_what_getstate_returns() -> None:
    asked, fresh = Caching(1), Caching(1)
    asked.cache[1] = 1
    assert asked.double == 2
    assert of(asked) == of(fresh) == of(pickled_copy(asked)) != of(Caching(2))


def test_cached_properties_and_hashes_do_not_affect_the_digest() -> None:
    hashed = Hashed(1)
    hash(hashed)
    assert of(hashed) == of(Hashed(1)) == of(pickled_copy(hashed)) != of(Hashed(2))
    asked, path, key = Deriving(1), pathlib.PurePosixPath("a/b"), pathlib.PurePosixPath("a/b")
    assert asked.double == 2
    assert of(asked) == of(Deriving(1))
    assert {path: str(path)}[key] == "a/b"
    assert of(path) == of(key) == of(pathlib.PurePosixPath("a/b"))


def test_iterators_keep_their_digest_when_pickled() -> None:
    values = collections.OrderedDict({1: 2})
    for iterator in (iter([1]), iter({1}), iter(values), iter(values.items())):
        next(iterator)
        assert of(pickled_copy(iterator)) == of(iterator)


@pytest.mark.parametrize("error", [TypeError, SystemExit, KeyboardInterrupt, RecursionError])
def test_objects_that_raise_when_pickled_count_by_type(error: type[BaseException]) -> None:
    assert of([Raising(error), 1]) == of([Raising(error), 1]) != of([Raising(error), 2])
    assert of([Raising(error), 1]) != of([object(), 1])


def test_a_memory_error_is_raised_only_without_free_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    of([1, Raising(MemoryError)])  # The error is the object's own.
    monkeypatch.setattr(stack_and_memory_limits, "has_memory", lambda: False)
    with pytest.raises(MemoryError):
        of([1, Raising(MemoryError)])


# The package's own state.


def _busy() -> tuple[Log, Client, int, int]:
    """Return a log with sessions, a held lock, and calls that wait for it, for a queue and for timeouts."""
    log = Log()
    holder, waiter = log.open(), log.open()
    lock, queue = holder.create(Lock, name="lock"), holder.create(Queue, 1)
    condition = waiter.create(Condition, Handle(lock))
    holder.call(lock, "acquire")
    for n in range(5):
        waiter.park(lock, "acquire", timeout=10.0 + n)
    waiter.park(lock, "lost", holder.call(lock, "inspect").holders[0].token)
    holder.call(queue, "put", {"item": 1})
    waiter.park(queue, "put", {"item": 2})
    assert waiter.call(condition, "inspect").waiting == ()
    return log, holder, lock, queue


@pytest.mark.parametrize("budget", [BUDGET, 300, 40])
def test_executors_of_the_same_log_have_equal_digests(budget: int) -> None:
    log, holder, lock, queue = _busy()
    one, other = ([instance for _, instance in machine.objects.instances()] for machine in log.machines)
    seen = set()
    for command in (calling(queue, "get"), calling(lock, "release"), calling(queue, "get")):
        holder.ask(command)
        restored = pickled_copy(one)
        assert of(one, budget) == of(other, budget) == of(restored, budget)
        seen.add(of(one))
    assert len(seen) == 3


def test_a_new_waiter_changes_the_digest() -> None:
    log, holder, lock, _ = _busy()
    instance = log.machines[0].objects[lock].instance
    before = of(instance)
    holder.park(lock, "acquire")
    after = of(instance)
    assert before != after == of(log.machines[1].objects[lock].instance) == of(pickled_copy(instance))


# Bounds.


class _Counting(list[Any]):
    """Counts the reads of its state."""

    seen = 0

    def __getstate__(self) -> dict[str, Any]:
        type(self).seen += 1
        return {}


@pytest.mark.parametrize(
    "graph",
    [
        lambda item: [item() for _ in range(3000)],
        lambda item: {n: item() for n in range(3000)},
        lambda item: {n: [item(), item()] for n in range(1500)},
        lambda item: [[item() for _ in range(60)] for _ in range(60)],
        lambda item: collections.deque(item() for _ in range(3000)),
        lambda item: Stack(*(item() for _ in range(3000))),
        lambda item: {_Identity(item()) for _ in range(3000)},
        lambda item: functools.reduce(lambda below, _: [item(), below], range(3000), None),
        lambda item: functools.reduce(lambda below, _: [below, below, item()], range(3000), None),
        lambda item: [Account("a", 1.0, [item()]) for _ in range(3000)],
    ],
)
@pytest.mark.parametrize("budget", [0, 1, 10, 300])
def test_the_budget_limits_how_much_state_is_read(graph: Callable[[Any], Any], budget: int) -> None:
    value = graph(_Counting)
    _Counting.seen = 0
    of(value, budget)
    assert _Counting.seen <= 2 * budget + 2  # Once in a full digest that exceeds the budget, and once in the sample.


SAMPLED: dict[str, Callable[[int], Any]] = {
    "list": lambda n: [0] * n + [1] + [0] * (499 - n),
    "tuple": lambda n: (0,) * n + (1,) + (0,) * (499 - n),
    "list of lists": lambda n: [[[0, int(i * 25 + j == n)] for j in range(25)] for i in range(20)],
    "dict": lambda n: {i: int(i == n) for i in range(500)},
    "dict of dicts": lambda n: {i: {"a": [int(i == n)]} for i in range(500)},
    "ordered dict": lambda n: collections.OrderedDict((i, int(i == n)) for i in range(500)),
    "deque": lambda n: collections.deque(int(i == n) for i in range(500)),
    "text": lambda n: "0" * n * 40 + "1" + "0" * (499 - n) * 40,
    "bytes": lambda n: b"0" * n * 40 + b"1" + b"0" * (499 - n) * 40,
    "bytearray": lambda n: bytearray(b"0" * n * 40 + b"1" + b"0" * (499 - n) * 40),
    "texts": lambda n: re.findall(".{800}", "0" * n * 40 + "1" + "0" * (499 - n) * 40 + "0" * 39),
    "accounts": lambda n: [Account("a", float(i == n), [i]) for i in range(500)],
    "attributes": lambda n: types.SimpleNamespace(**{f"a{i}": [int(i == n)] for i in range(500)}),
    "two parts": lambda n: Frozen(1, [[0] * 400, [int(i == n) for i in range(500)]]),
    "set": lambda n: set(range(500)) | {1000 + n},
}


@pytest.mark.parametrize("kind", SAMPLED)
def test_sampled_digests_find_any_difference_with_some_seed(kind: str) -> None:
    make = SAMPLED[kind]
    same = make(-1 if kind not in {"list", "tuple", "text", "bytes", "bytearray", "texts"} else 250)
    for place in (0, 3, 111, 499):
        other = make(place)
        assert of(other) != of(same)
        assert any(of(other, 60, seed * 1000) != of(same, 60, seed * 1000) for seed in range(3000)), place


@pytest.mark.parametrize("make", [dict.fromkeys, collections.deque], ids=["dict", "deque"])
def test_a_sample_does_not_walk_to_the_oldest_entries(make: Callable[[Any], Any]) -> None:
    """The walk would write to each entry, and so copy all memory that the executor shares with its standby."""
    numbers = list(range(3 * MAX_SCAN_ITEMS))
    same = make(numbers)
    old = make([-1 - n if n < 2 * MAX_SCAN_ITEMS else n for n in numbers])
    new = make([n if n < 2 * MAX_SCAN_ITEMS else -n for n in numbers])
    for seed in range(20):
        assert of(old, 60, seed) == of(same, 60, seed) != of(new, 60, seed)
    assert of(old) != of(same), "with room for all, all count"


def test_sampled_digests_always_find_a_different_length() -> None:
    for kind in (list, tuple, set, collections.deque):
        assert of(kind(range(5000)), 50) != of(kind(range(5001)), 50)
    assert of(bytes(10**5), 50) != of(bytes(10**5 + 1), 50)
    assert of(set(range(10**5)), 50) == of(set(range(1, 10**5 + 1)), 50), "a large set counts by its length"


def test_spread_is_even_for_seeds_that_grow_in_any_steps() -> None:
    for step in (1, 10, 987, 1024, 10**6):
        reached = collections.Counter(random_index(n * step, 2, 10) for n in range(1000))
        assert sorted(reached) == list(range(10))
        assert min(reached.values()) > 60


def test_large_numpy_arrays_are_sampled() -> None:
    numpy = pytest.importorskip("numpy")
    zeros, one = numpy.zeros((1000, 100)), numpy.zeros((1000, 100))
    one[500, 50] = 1
    assert of(zeros) == of(pickled_copy(zeros)) == of(numpy.asfortranarray(zeros)) != of(one)
    assert len({of(zeros), of(zeros.T), of(zeros.astype("f4"))}) == 3
    assert any(of(zeros, 100, seed) != of(one, 100, seed) for seed in range(3000))
    odd = [zeros[::2, ::3], numpy.array(1), numpy.zeros((0, 3)), numpy.array(["2024"], "M8[D]"), zeros[0] > 0]
    odd += [numpy.array([[1], "a"], dtype=object), numpy.zeros(2, "i4,f8"), numpy.ma.masked_equal([1, 2], 2)]
    for array in odd:
        assert of(array) == of(pickled_copy(array)) != of(zeros)


# Stored digests.


def test_digests_are_those_that_the_last_release_has_stored() -> None:
    numpy = pytest.importorskip("numpy")
    builtins = [2**70, "x" * 9000, {1, (2, 3)}, dict.fromkeys(range(500)), collections.deque([1.5], 3), iter([1])]
    objects = [dt.date(2020, 1, 2), types.SimpleNamespace(b=1, a=[2]), HTTPStatus.OK, math, int, ...]
    arrays = [numpy.arange(900.0).reshape(30, 30), numpy.ma.array([1, 2], mask=[0, 1])]
    # If these two move, every class with a ``functools.cache`` may get another version.
    caches = [CommandCache.__new__(CommandCache), StateProperty(len)]
    assert [of(values, 300, 0).hex() for values in (builtins, objects, arrays, caches)] == [
        "8c81aeaec0cb2f9f98e2aa6e8ab3bf77",
        "d3b1fba1f2f58aabb44ed81aae51ee0b",
        "375614f2346647ccc639826c5f6b07b1",
        "ed9c84a9c7e2a955fc466f4d668c0cde",
    ]
