"""Objects that share memory still do after a restore: arrays and views, buffers, dicts, nested functions."""

from __future__ import annotations

import functools
import itertools
import mmap
import pickle
import random
import re
import sys
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from types import MappingProxyType
from typing import Any

import numpy as np
import pandas as pd
import pytest

from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.protocol.snapshots import SnapshotFailed
from concoord_ray.runtime.pickling.class_versions.code_digests import digest
from tests.executor.state_machine.log import calling, creation, error
from tests.executor.state_machine.restored import RestoredLog, comparable
from tests.executor.state_machine.snapshots.test_snapshot import run_in_new_process

#: Iterators of ``itertools`` can be pickled until Python 3.14.
pytestmark = pytest.mark.filterwarnings("ignore:Pickle, copy, and deepcopy support:DeprecationWarning")

RECORD = np.dtype([("n", "i4"), ("x", "f8")])


class Holder:
    """Keeps the result of ``make``. ``run`` shows what ``change`` does to it."""

    def __init__(self, make: Callable[[], Any], change: Callable[[Any], Any]) -> None:
        self.held = make()
        self.change = change

    def run(self) -> str:
        try:
            return repr(self.change(self.held))
        except Exception as raised:
            return f"{type(raised).__name__}: {raised}"


def viewed(make: Callable[[], Any], view: Callable[[Any], Any]) -> Callable[[], Any]:
    """Return a function that makes an object and a view of it."""

    def pair() -> Any:
        made = make()
        return made, view(made)

    return pair


def write(to: Any, place: Any, value: Any) -> Any:
    to[place] = value
    return to


def counter() -> tuple[Callable[[], int], Callable[[], int]]:
    count = 0

    def increment() -> int:
        nonlocal count
        count += 1
        return count

    return increment, lambda: count


def nested() -> Callable[[int], int]:
    def factorial(n: int) -> int:
        return n * factorial(n - 1) if n else 1

    return factorial


def passed(iterator: Iterator[Any], steps: int = 1) -> Iterator[Any]:
    for _ in range(steps):
        next(iterator)
    return iterator


def grid() -> Any:
    return np.arange(12.0).reshape(3, 4).copy()


def boxes() -> Any:
    return np.array([[1, "a"], [[2], None]], dtype=object)


class Tagged(np.ndarray[Any, Any]):
    """A subclass from NumPy's guide, whose attribute pickle loses."""

    tag = ""

    def __array_finalize__(self, obj: Any) -> None:
        self.tag = getattr(obj, "tag", "new")


def records() -> Any:
    return np.zeros(3, RECORD)


def unwritable() -> Any:
    made = grid()
    made.flags.writeable = False
    return made


def writable_part() -> Any:
    made = grid()
    part = made[0]
    made.flags.writeable = False
    return part, made


def dropped() -> Any:
    """Return two views of an array that nothing else refers to."""
    made = grid()
    return made[0], made[:, 0]


def mapping() -> dict[str, Any]:
    return {"a": 1, "b": 2, "c": 3}


def given(value: Any, name: str = "note") -> Any:
    setattr(value, name, KeyError("why"))
    return value


class Shape:
    """Chooses its class by its arguments, which pickle does not pass."""

    def __new__(cls, size: int = 0) -> Any:
        return super().__new__(cls if size else Dot)


class Dot(Shape): ...


def through_view(pair: Any) -> Any:
    pair[1][...] = 7
    return pair[0].tolist()


def through_owner(pair: Any) -> Any:
    pair[0][...] = 7
    return pair[1].tolist()


KEPT: dict[str, tuple[Callable[[], Any], Callable[[Any], Any]]] = {
    "a row": (viewed(grid, lambda a: a[0]), through_view),
    "every other column, backwards": (viewed(grid, lambda a: a[:, ::-2]), through_view),
    "a view of a view": (viewed(grid, lambda a: a.T[1:][1:]), through_view),
    "another type": (viewed(grid, lambda a: a.view("i8")), through_view),
    "two views without their array": (dropped, through_view),
    "windows that overlap": (viewed(grid, lambda a: np.lib.stride_tricks.sliding_window_view(a[0], 2)), through_owner),
    "a broadcast": (viewed(grid, lambda a: np.broadcast_to(a, (2, 3, 4))), through_owner),
    "a subclass": (viewed(grid, lambda a: a.view(Tagged)), through_view),
    "a masked array": (viewed(grid, lambda a: np.ma.masked_array(a, a > 5)), through_owner),
    "objects": (viewed(boxes, lambda a: a[:, 0]), through_view),
    "a field": (viewed(records, lambda a: a["x"]), through_view),
    "a record": (viewed(records, lambda a: a[1]), lambda p: (write(p[1], "n", 5), p[0].tolist())),
    "a recarray": (viewed(records, lambda a: a.view(np.recarray)), lambda p: (write(p[1].x, 1, 5), p[0].tolist())),
    "a buffer": (viewed(lambda: bytearray(8), lambda b: np.frombuffer(b, "i2")[1:]), lambda p: (write(p[1], 0, 5), p)),
    "a view of bytes": (lambda: np.frombuffer(bytes(range(64)), "i2")[3::2], lambda a: (a.tolist(), a.flags.writeable)),
    "a column that NumPy has unpickled": (
        lambda: pickle.loads(pickle.dumps(np.eye(200)[:, 3])),
        lambda a: (write(a, 0, 5), a.sum()),
    ),
    "a view of what may not be written": (
        writable_part,
        lambda p: (write(p[0], 0, 9), p[1], p[1].flags.writeable),
    ),
    "an array that owns its memory": (lambda: [grid()], lambda p: (p[0].resize((5, 5)), p[0].sum())),
    "an unwritable array": (unwritable, lambda a: (write(a.flags, "WRITEABLE", True), write(a, 0, 5))),
    "the order in memory": (
        lambda: np.zeros((2, 3, 4)).transpose(1, 0, 2) + 1,
        lambda a: (write(a.reshape(-1), 0, 5), write(a.transpose(1, 0, 2).reshape(-1), 0, 6), a.sum(), a.strides),
    ),
    "columns first": (lambda: np.asfortranarray(grid()), lambda a: (write(a.reshape(-1), 0, 5), a.strides, a.sum())),
    "an empty array": (lambda: np.empty((0, 3)), lambda a: a.shape),
    "a proxy": (viewed(mapping, MappingProxyType), lambda p: (write(p[0], "d", 4), dict(p[1]))),
    "a place in a list": (viewed(lambda: [1, 2, 3], lambda x: passed(iter(x))), lambda p: (p[0].append(4), list(p[1]))),
    "a cycle": (viewed(lambda: [1, 2, 3], itertools.cycle), lambda p: [next(p[1]) for _ in range(5)]),
    "closures of one variable": (counter, lambda p: (p[0](), p[1]())),
    "a function that calls itself": (nested, lambda f: f(5)),
    "a method of a list": (viewed(list, lambda x: functools.partial(x.append, 1)), lambda p: (p[1](), p[0])),
    "a default factory": (viewed(list, lambda x: defaultdict(lambda: x)), lambda p: (p[1][1].append(2), p[0])),
    "an attribute of a Counter": (lambda: given(Counter("aab")), lambda c: (c, c.note)),
    "an attribute of a Random": (lambda: given(random.Random(1)), lambda r: (r.random(), r.note)),
    "the cause of an error": (lambda: given(ValueError(1), "__cause__"), lambda e: (e, e.__cause__)),
    "a class that __new__ would replace": (lambda: [Shape(1), Shape()], lambda p: [type(each).__name__ for each in p]),
    "a vectorized function": (lambda: np.vectorize(abs, otypes=[int]), lambda f: f([-1])),
}  # fmt: skip
if sys.version_info >= (3, 14):  # Python no longer pickles the iterators of itertools.
    del KEPT["a cycle"]


@pytest.mark.parametrize("what", KEPT)
def test_shared_memory_survives_a_restore(what: str) -> None:
    restore_and_run(*KEPT[what])


def restore_and_run(make: Callable[[], Any], change: Callable[[Any], Any]) -> None:
    log = RestoredLog()
    client = log.open()
    holder = client.create(Holder, make, change)
    for _ in range(3):  # Snapshots of a restored state must work too.
        log.restore()
        log.machines.reverse()
        client.call(holder, "run")


def test_a_new_process_can_restore_arrays(tmp_path: Path) -> None:
    log = RestoredLog()
    client = log.open()
    holder = client.create(Holder, viewed(grid, lambda a: a[0]), through_view)
    replies = client.send(calling(holder, "run"))
    data, _ = run_in_new_process(tmp_path, 0, None, log.batches[:2])
    _, others = run_in_new_process(tmp_path, 0, data, log.batches[2:])
    assert comparable(others) == comparable(replies)


def table() -> Any:
    return pd.DataFrame({"a": [1, 2, 3], "b": [1.0, 2.0, 3.0], "c": ["x", "y", "z"]})


@pytest.mark.parametrize(
    "view",
    [
        lambda t: t.copy(deep=False),
        lambda t: t[["a"]],
        lambda t: t.set_index("a"),
        lambda t: t["a"],
        lambda t: t["a"].to_numpy(),
    ],
)
def test_restored_pandas_tables_share_memory_as_before(view: Callable[[Any], Any]) -> None:
    """Tables of pandas share memory until one of them is changed."""

    def change(pair: Any) -> Any:
        pair[0].loc[1, "a"] = 9
        return pair

    restore_and_run(viewed(table, view), change)


def test_restored_tensors_share_their_storage() -> None:
    torch = pytest.importorskip("torch")
    restore_and_run(viewed(lambda: torch.zeros(2, 3), lambda t: t[0]), through_view)
    restore_and_run(viewed(lambda: torch.zeros(2, 3), lambda t: t.T[1:].view(torch.int32)), through_owner)
    for made in (viewed(lambda: torch.zeros(2), lambda t: t.numpy()), viewed(lambda: np.zeros(2), torch.from_numpy)):
        assert "shares memory" in str(error(RestoredLog().open().ask(creation(Holder, made, through_view))))


def test_restored_tensors_keep_their_gradients() -> None:
    torch = pytest.importorskip("torch")

    class Trainer:
        def __init__(self) -> None:
            self.weights = [torch.nn.Parameter(torch.ones(1)), torch.ones(1, requires_grad=True)]

        def accumulate(self) -> list[float]:
            self.loss = (2 * self.weights[0] + 3 * self.weights[1]).sum()
            self.loss.backward()
            return [each.grad.item() for each in self.weights]

    log = RestoredLog()
    client = log.open()
    trainer = client.create(Trainer)
    client.call(trainer, "accumulate")
    log.restore()
    assert client.call(trainer, "accumulate") == [4, 6]


REFUSED: dict[str, Callable[[], Any]] = {
    "memoryview": lambda: memoryview(bytearray(8)),
    "dict_keys": lambda: mapping().keys(),
    "dict_values": lambda: mapping().values(),
    "dict_items": lambda: mapping().items(),
    "odict_keys": lambda: OrderedDict(mapping()).keys(),
    "odict_values": lambda: OrderedDict(mapping()).values(),
    "odict_items": lambda: OrderedDict(mapping()).items(),
    "odict_iterator": lambda: iter(OrderedDict(mapping())),
    "dict_keyiterator": lambda: iter(mapping()),
    "dict_valueiterator": lambda: iter(mapping().values()),
    "dict_itemiterator": lambda: enumerate(mapping().items()),
    "dict_reversekeyiterator": lambda: reversed(mapping()),
    "set_iterator": lambda: iter({1, 2}),
}


@pytest.mark.parametrize("kind", REFUSED)
def test_views_and_iterators_that_pickle_would_copy_are_refused_by_name(kind: str) -> None:
    log, make = RestoredLog(), REFUSED[kind]
    client = log.open()
    refusal = error(client.ask(creation(Holder, make, repr)))
    assert re.search(rf"self\.held \({kind}\) cannot be pickled.* Store that object", str(refusal))
    late = client.create(Holder, list, lambda held: held.append(make()))
    client.call(late, "run")
    with pytest.raises(SnapshotFailed, match=rf"object {late}: self\.held\[0\] \({kind}\)"):
        log.machines[0].snapshot()


def mapped(size: int) -> Any:
    return np.frombuffer(mmap.mmap(-1, size), "u1")


def test_arrays_that_share_a_memory_map_are_refused() -> None:
    log = RestoredLog()
    client = log.open()
    client.create(Holder, lambda: mapped(8), through_view)
    refusal = error(client.ask(creation(Holder, viewed(lambda: mapped(8), lambda a: a[1:]), through_view)))
    assert re.search(r"self\.held\[1\] \(numpy.ndarray\).* shares memory .*array\.copy\(\)", str(refusal))
    late = client.create(Holder, lambda: [mapped(8)], lambda p: p.append(p[0][1:]))
    client.call(late, "run")
    with pytest.raises(SnapshotFailed, match=rf"object {late}: self\.held\[1\] \(numpy.ndarray\).* shares memory"):
        log.machines[0].snapshot()


class Ledger:
    """Objects that share memory in many ways. Each call of ``step`` changes them in one of these ways."""

    def __init__(self) -> None:
        self.table = np.arange(24.0).reshape(4, 6).copy()
        self.rows = list(self.table)
        self.columns = {name: self.table[:, place] for place, name in enumerate("abcdef")}
        self.raw = bytearray(48)
        self.words = np.frombuffer(self.raw, "i4")
        self.bytes = np.frombuffer(self.raw, "u1")[8:40:2]
        self.things = np.array([[], {}, None, 1], dtype=object)
        self.last = self.things[2:]
        self.names = MappingProxyType(self.columns)
        self.turn = iter([0, 1, 2, 3] * 1000)
        self.count, self.seen = counter()

    def step(self, choice: int, place: int, value: int) -> str:
        ways: list[Callable[[], Any]] = [
            lambda: write(self.table[place % 4], place % 6, value),
            lambda: write(self.rows[place % 4], slice(None), value),
            lambda: write(self.columns["abcdef"[place % 6]], place % 4, value),
            lambda: write(self.words, place % 12, value),
            lambda: write(self.bytes, place % 16, value % 256),
            lambda: self.things[0].append(value),
            lambda: write(self.last, place % 2, self.rows[place % 4]),
            lambda: write(self.columns, "abcdef"[place % 6], self.table.T[value % 6]),
            lambda: setattr(self, "rows", list(self.table[::-1])),
            lambda: setattr(self, "table", self.table.T.copy().T if value % 2 else self.table),
            lambda: write(self.rows[next(self.turn)], 0, self.count()),
            lambda: write(self.table.reshape(-1), place % 24, value),
        ]
        ways[choice % len(ways)]()
        shown = self.table, self.rows, self.columns, self.raw, self.words, bytes(self.bytes), self.things, self.names
        return f"{shown!r} {self.seen()}"


@pytest.mark.parametrize("seed", range(10))
def test_a_replica_restored_many_times_equals_one_that_was_never_restored(seed: int) -> None:
    rng = random.Random(seed)
    log = RestoredLog()
    client = log.open()
    ledger = client.create(Ledger)
    for _ in range(150):
        client.ask(calling(ledger, "step", rng.randrange(100), rng.randrange(100), rng.randrange(1000)))
        states = [executor.objects.instances()[0][1] for executor in log.machines]
        assert len({digest(state, budget=10_000, seed=0) for state in states}) == 1
        if rng.random() < 0.2:
            restored = StateMachine("here")
            restored.restore(log.machines[1].snapshot())
            restored.take_applied()
            log.machines[1] = restored
