"""``@replicated`` leaves a class usable in replicated code, and refuses direct calls elsewhere."""

from __future__ import annotations

import copy
import inspect
import pickle
import typing
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray import objects
from concoord_ray.objects import Lock as PlainLock
from concoord_ray.runtime.methods import method_flags
from tests.executor.state_machine.log import calling, result
from tests.executor.state_machine.restored import RestoredLog


@concoord.replicated
class Node:
    """A tree that makes its own branches."""

    EMPTY: typing.ClassVar[Node]

    def __init__(self, value: int = 0) -> None:
        self.value = value
        self.left: Node | None = None

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Node) and other.value == self.value

    def __hash__(self) -> int:
        return hash(self.value)

    def __repr__(self) -> str:
        return f"Node({self.value})"

    def grow(self, value: int) -> Node:
        self.left = [Node(item) for item in (value,)][0]  # noqa: RUF015
        return self.left

    def is_empty(self) -> bool:
        return self == Node.EMPTY

    def show(self) -> str:
        return f"{type(self).__name__} {super().__eq__(self)} {isinstance(self.left, Node)}"

    @staticmethod
    def parse(text: str) -> Node:
        return Node(int(text))

    @classmethod
    def root(cls) -> Node:
        return cls(1)

    def remote(self) -> str:
        """A user's method whose name handles use otherwise."""
        return "the user's"


NODE: Any = Node
Node.EMPTY = NODE.__wrapped__(0)


def test_a_replicated_class_works_as_a_plain_one_on_replicas() -> None:
    log = RestoredLog()
    client = log.open()
    tree = client.create(Node, 0)
    assert client.call(tree, "is_empty") is True
    grown = client.call(tree, "grow", 5)
    assert type(grown) is Node
    log.restore()
    assert client.call(tree, "show") == "Node True True"
    assert client.call(tree, "parse", "7") == grown.grow(7)
    assert client.call(tree, "remote") == "the user's"


def test_a_replicated_class_keeps_its_type_signature_and_source() -> None:
    node = NODE.__wrapped__(3)
    assert type(node) is Node
    assert node.grow(4) == Node.parse("4")
    assert Node.root().value == 1
    assert pickle.loads(pickle.dumps(node)) == copy.deepcopy(node) == node
    assert pickle.loads(pickle.dumps(NODE.__wrapped__))(3) == node
    assert node.remote() == "the user's"
    assert typing.get_type_hints(Node.grow)["return"] is Node
    assert str(inspect.signature(Node)) == "(value: 'int' = 0) -> 'None'"
    assert "class Node:" in inspect.getsource(Node)


def by_name() -> None:
    Node(3)


def by_a_helper() -> None:
    def make(cls: Callable[[int], Any]) -> Any:
        return cls(3)

    make(Node)


def of_the_package() -> None:
    concoord.Lock()


@pytest.mark.parametrize("call", [by_name, by_a_helper, of_the_package])
def test_calling_a_replicated_class_outside_of_replicated_code_fails(call: Callable[[], None]) -> None:
    with pytest.raises(TypeError, match=r"is replicated: create one with \w+\.remote\(.*\w+\.__wrapped__\("):
        call()


def test_the_plain_shipped_classes_can_be_called() -> None:
    assert isinstance(objects.Counter(3), objects.Counter)
    assert issubclass(typing.cast("Any", concoord.Counter), objects.Counter)


def test_a_subclass_is_plain_until_it_is_decorated() -> None:
    class Leaf(NODE):
        pass

    assert Leaf(2).value == 2
    with pytest.raises(AttributeError, match="type object 'Leaf' has no attribute 'options'"):
        Leaf.options(name="x")
    leaf: Any = concoord.replicated(Leaf)
    assert leaf is Leaf
    with pytest.raises(TypeError, match=r"Leaf\.remote"):
        Leaf(2)
    assert NODE.options is not None


def test_replicated_can_be_repeated_and_mixed_with_dataclass() -> None:
    replicated: Any = concoord.replicated

    @dataclass
    @replicated(name="one")
    @replicated
    @dataclass
    class Pair:
        left: int
        right: int = 2

        def sum(self) -> int:
            return self.left + self.right

    log = RestoredLog()
    client = log.open()
    assert client.call(client.create(Pair, 1), "sum") == 3
    assert method_flags(Pair) == {"sum": 0}


class Tagged:
    """A class whose arguments go to ``__new__`` alone."""

    text: str

    def __new__(cls, text: str = "", *, tag: str = "") -> Tagged:
        made = super().__new__(cls)
        made.text = f"{tag}:{text}"
        return made

    def read(self) -> str:
        return self.text


def test_a_class_without_its_own_init_can_be_replicated() -> None:
    tagged: Any = concoord.replicated(Tagged)
    assert tagged.__wrapped__("a", tag="b").text == "b:a"
    log = RestoredLog()
    client = log.open()
    assert client.call(client.create(Tagged, "a", tag="b"), "read") == "b:a"
    empty: Any = concoord.replicated(type("Empty", (), {}))
    empty.__wrapped__()
    with pytest.raises(TypeError, match="argument"):
        empty.__wrapped__(1)


# Subclasses of replicated classes, also of the shipped ones.


LOCK: Any = concoord.Lock


@concoord.replicated
class Counted(LOCK):
    """Counts how often it was acquired."""

    def __init__(self) -> None:
        super().__init__()
        self.acquired = 0

    @concoord.blocking
    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        self.acquired += 1
        taken: bool = super().acquire(blocking, timeout)
        return taken

    def count(self) -> int:
        return self.acquired


PARENT: Any = Counted


@concoord.replicated
class Twice(PARENT):
    def count(self) -> int:
        counted: int = super().count()
        return 2 * counted


def test_a_subclass_inherits_the_methods_of_its_replicated_bases() -> None:
    assert Twice.__mro__[1:4] == (Counted, concoord.Lock, PlainLock)
    assert {"acquire", "release", "acquire_fenced", "lost", "count"} <= set(method_flags(Twice))


def test_objects_of_a_subclass_work_after_a_restore() -> None:
    log = RestoredLog()
    one, other = log.open(), log.open()
    object_id = one.create(Twice)
    assert one.call(object_id, "acquire") is True
    other.park(object_id, "acquire")
    log.restore()
    assert sorted(map(str, map(result, one.send(calling(object_id, "release"))))) == ["None", "True"]
    assert one.call(object_id, "count") == 4


def test_an_undecorated_subclass_is_an_ordinary_class() -> None:
    class Local(LOCK):
        pass

    assert isinstance(Local(), PlainLock)
    with pytest.raises(AttributeError, match="remote"):
        Local.remote()
