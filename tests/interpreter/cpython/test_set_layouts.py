"""A restored set iterates and pops as the original does, and no layout makes a member unfindable."""

from __future__ import annotations

import enum
import io
import os
import pickle
import random
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from types import CodeType, GeneratorType
from typing import Any

import pytest

from concoord_ray.interpreter.cpython import set_layouts
from concoord_ray.interpreter.cpython.set_layouts import SetRecorder, load_layouts, order_constants
from tests.executor.state_machine.restored import AlwaysRestoredLog


class Colour(enum.Enum):
    RED = 1
    GREEN = 2


@dataclass(frozen=True)
class Host:
    name: str
    port: int | None


class Tags(set[Any]):
    def __iter__(self) -> Any:
        return iter(sorted(set.__iter__(self), key=repr))


class Reduced(set[Any]):
    """Pickles only its members that are not generators."""

    def __reduce__(self) -> Any:
        return Reduced, ([member for member in self if not isinstance(member, GeneratorType)],)


class Named:
    def __init__(self, name: str) -> None:
        self.name = name

    def __hash__(self) -> int:
        return hash(self.name)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Named) and other.name == self.name


class Recording(pickle.Pickler):
    def __init__(self, file: io.BytesIO) -> None:
        self.sets = SetRecorder()
        self.persistent_id = self.sets.record
        super().__init__(file, 5)


def dumps(value: Any) -> bytes:
    file = io.BytesIO()
    pickler = Recording(file)
    pickler.dump(value)
    pickler.sets.dump_layouts(pickler)
    return file.getvalue()


def loads(data: bytes) -> Any:
    unpickler = pickle.Unpickler(io.BytesIO(data))
    value = unpickler.load()
    load_layouts(unpickler)
    return value


def order(a_set: set[Any]) -> list[Any]:
    return list(set.__iter__(a_set))


MEMBERS: dict[str, Callable[[int], Any]] = {
    "ints": lambda number: number * 1024,
    "strings": str,
    "equal hashes": lambda number: (number // 4, -1 - number % 2, -1 - number // 2 % 2),
    "dataclasses": lambda number: Host(str(number), number % 3 or None),
    "mixed": lambda number: (None, Colour.RED, number / 3, frozenset({number, "a"}), b"%d" % number)[number % 5],
}


def change(a_set: set[Any], member: Callable[[int], Any], seed: int) -> list[Any]:
    """Change a set at random. Return what was popped, and the order at the end."""
    rng = random.Random(seed)
    size = rng.choice((3, 20, 300))
    popped = []
    for _ in range(rng.randrange(2 * size)):
        some = [member(rng.randrange(size)) for _ in range(rng.randrange(6))]
        rng.choice((a_set.update, a_set.update, a_set.difference_update, a_set.symmetric_difference_update))(some)
        if a_set and rng.random() < 0.5:
            popped.append(a_set.pop())
        if rng.random() < 0.005:
            a_set.clear()
    return [*popped, *order(a_set)]


def goes_on_alike(kind: type[set[Any]], member: Callable[[int], Any], seed: int, copied: Callable[[Any], Any]) -> bool:
    original = kind()
    change(original, member, seed)
    copy = copied(original)
    return order(copy) == order(original) and change(copy, member, -seed) == change(original, member, -seed)


def test_this_python_passes_the_self_test() -> None:
    assert set_layouts._can_read_tables()


@pytest.mark.parametrize("kind", [set, Tags])
@pytest.mark.parametrize("members", MEMBERS)
def test_a_restored_set_goes_on_as_the_original(kind: type[set[Any]], members: str) -> None:
    member = MEMBERS[members]
    assert all(goes_on_alike(kind, member, seed, lambda it: loads(dumps(it))) for seed in range(30))
    assert not all(goes_on_alike(kind, member, seed, lambda it: pickle.loads(pickle.dumps(it))) for seed in range(30))


@pytest.mark.parametrize("members", MEMBERS)
def test_sets_that_have_only_grown_go_on_as_the_originals(members: str) -> None:
    member, rng = MEMBERS[members], random.Random(0)
    originals = [{member(rng.randrange(1000)) for _ in range(rng.randrange(40))} for _ in range(100)]
    originals += [original.copy() for original in originals]  # A copy may have a table of another size.
    assert 0 < sum(map(set_layouts._needs_layout, originals)) < len(originals)
    for seed, (copy, original) in enumerate(zip(loads(dumps(originals)), originals, strict=True)):
        assert order(copy) == order(original)
        assert change(copy, member, seed) == change(original, member, seed)


def test_frozensets_keep_their_order_also_as_keys() -> None:
    originals = {frozenset(random.Random(seed).sample(range(0, 8000, 8), 20)): seed for seed in range(20)}
    restored = loads(dumps(originals))
    assert list(map(list, restored)) == list(map(list, originals))
    assert restored == originals


def test_a_subclass_that_pickles_itself_may_leave_members_out() -> None:
    assert loads(dumps(Reduced([1, (number for number in range(3))]))) == {1}
    assert all(goes_on_alike(Reduced, MEMBERS["ints"], seed, lambda it: loads(dumps(it))) for seed in range(10))


def test_a_layout_changes_no_reference_count() -> None:
    def counts(a_set: set[Any]) -> set[int]:
        return set(map(sys.getrefcount, a_set))

    original = {(number, 10**20 + number) for number in range(100)}
    assert counts(loads(dumps(original))) == counts(original)


def test_members_whose_hashes_have_changed_are_found() -> None:
    by_address = {object() for _ in range(50)}
    renamed = {Named(str(number)) for number in range(50)}
    for member in renamed:
        member.name += "!"
    not_numbers = {float("nan") for _ in range(50)}
    for restored in loads(dumps([by_address, renamed, not_numbers])):
        assert len(restored) == 50
        assert all(member in restored for member in list(restored))


def test_members_are_found_under_another_hash_seed() -> None:
    program = f"import sys; from {__name__} import loads; s = loads(sys.stdin.buffer.read()); "
    program += "assert len(s) == 200 and all(str(number) in s for number in range(200))"
    data = dumps(set(map(str, range(200))))
    environment = {**os.environ, "PYTHONHASHSEED": "12345"}
    subprocess.run([sys.executable, "-c", program], input=data, env=environment, check=True, timeout=60)


@pytest.mark.parametrize(
    ("listed", "slots"),
    [
        ([1, 2], b"\0\0\0\0\0\1\1\0"),
        ([1, 2], b"\2\1\1\2\2\2\2\2"),
        ([1, 2], b"\0\1\1\0"),
        ([1, 2], b"\0\1\1\0\0\0\0\0\0"),
        ([1, 2], b"\0\1\1\1\0\0\0\0"),
        ([1, 1], b"\0\1\1\0\0\0\0\0"),
        ([1], b"\0\1\0\0\0\0\0\0"),
    ],
    ids=["misplaced", "full", "too small", "odd size", "more slots", "a member twice", "a member less"],
)
def test_a_wrong_layout_leaves_the_set_as_it_is(listed: list[int], slots: bytes) -> None:
    a_set = {1, 2}
    before = set_layouts._read_table(a_set)
    set_layouts._apply_layout(a_set, (listed, slots, 3))
    assert set_layouts._read_table(a_set) == before


def test_a_python_that_fails_the_self_test_gets_plain_pickles(monkeypatch: pytest.MonkeyPatch) -> None:
    original = set(range(0, 8000, 64))
    with_layouts = dumps(original)
    monkeypatch.setattr(set_layouts, "_can_read_tables", lambda: False)
    monkeypatch.delattr(set_layouts, "_fields_of")
    assert loads(with_layouts) == loads(dumps(original)) == original


def test_the_order_of_a_set_literal_does_not_depend_on_how_it_was_built() -> None:
    def constant(members: list[int]) -> list[int]:
        inner = (lambda: None).__code__.replace(co_consts=(frozenset(members),))
        outer: CodeType = inner.replace(co_consts=(inner,))
        order_constants(outer)
        return list(outer.co_consts[0].co_consts[0])

    assert constant([-1, -2, 8, 16]) == constant([16, 8, -2, -1])


IN_A_GLOBAL = set(range(0, 4000, 40))


class Pools:
    in_the_class = set(range(0, 4000, 40))  # noqa: RUF012

    def __init__(self, given: set[int]) -> None:
        self.own: list[set[Any]] = [given, {"a", "b", "c", "d", "e", "f", "g"}, IN_A_GLOBAL]

    def turn(self) -> list[Any]:
        taken = []
        for pool in (*self.own, Pools.in_the_class):
            taken += [pool.pop(), *pool]
            pool.add(len(taken) * 64)
        return [*taken, *{"h", "i", "j", "k", "l", 8, 16, 24}]


class Link:
    def __init__(self, following: Link | None) -> None:
        self.following = following


class Chain:
    """It is nested so deeply that it is pickled out of order."""

    def __init__(self, length: int) -> None:
        self.pool = set(range(0, 4000, 40))
        self.head: Any = None
        for _ in range(length):
            self.head = Link(self.head)

    def turn(self) -> int:
        return self.pool.pop()


def test_snapshots_keep_the_sets_of_objects_arguments_classes_and_globals() -> None:
    client = AlwaysRestoredLog().open()  # It compares the replies of the original and of the restored state.
    pools = client.create(Pools, set(range(0, 4000, 40)))
    for _ in range(10):
        client.call(pools, "turn")


def test_snapshots_keep_the_sets_of_deeply_nested_objects() -> None:
    client = AlwaysRestoredLog().open()
    chain = client.create(Chain, 3000)
    assert len({client.call(chain, "turn") for _ in range(4)}) == 4
