"""Pickling of values, classes and exceptions: they arrive with the reader's own classes."""

from __future__ import annotations

import builtins
import enum
import gc
import importlib
import pickle
import sys
import types
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import cloudpickle
import pytest

from concoord_ray.errors import NoSuchObject
from concoord_ray.executor.outgoing.call_arguments import encode_arguments
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.runtime.pickling.class_versions import sent_by_value
from concoord_ray.runtime.pickling.values import caller_classes, values
from concoord_ray.runtime.pickling.values.class_resolution import ClassTable
from concoord_ray.runtime.pickling.values.exceptions import RemoteTraceback, decode_exception, encode_exception
from concoord_ray.runtime.pickling.values.values import encode_class
from tests.executor.state_machine.log import Log, calling, creation, no_handles, result


class Plain(Exception):
    pass


class Custom(Exception):
    """An exception that plain pickle cannot restore."""

    def __init__(self, code: int, *, why: str) -> None:
        super().__init__(f"{code}: {why}")
        self.code = code
        self.why = why


class NoSuper(ValueError):
    def __init__(self, code: int, why: str) -> None:
        self.code = code


class OddUnicode(UnicodeDecodeError):
    def __init__(self, text: str) -> None:
        self.text = text


class Holder:
    class Plain(Exception):
        """A nested class with the name of a top-level one."""


def round_trip(error: BaseException) -> BaseException:
    return decode_exception(encode_exception(error), no_handles)


def failure(code: Callable[[], Any]) -> BaseException:
    try:
        code()
    except Exception as error:
        return error
    raise AssertionError("it raised nothing")


def _import_nothing() -> None:
    import a_module_that_is_not_there  # noqa: F401


@pytest.mark.parametrize(
    "error",
    [
        Plain("a", 1),
        Plain(),
        Custom(7, why="because"),
        NoSuper(7, "because"),
        NoSuchObject("gone"),
        OddUnicode("odd"),
        KeyError("key"),
        StopIteration(5),
        UnicodeDecodeError("utf-8", b"\xff", 0, 1, "bad"),
        failure(lambda: open("/no/such/file")),  # noqa: SIM115
        failure(lambda: int("x")),
        failure(_import_nothing),
        failure(lambda: [].nope),
        failure(lambda: 1 / 0),
        failure(lambda: compile("1 +", "f.py", "exec")),
        OSError(28, "no space", "a", None, "b"),
    ],
    ids=lambda error: type(error).__name__,
)
def test_exceptions_keep_type_message_and_attributes(error: BaseException) -> None:
    arrived = round_trip(error)
    assert type(arrived) is type(error)
    assert str(arrived) == str(error)
    assert repr(arrived.args) == repr(error.args)
    assert {k: v for k, v in vars(arrived).items() if k != "__notes__"} == vars(error)
    assert isinstance(arrived.__cause__, RemoteTraceback)
    for name in ("filename", "filename2", "errno", "name", "value", "code", "reason", "lineno"):
        assert getattr(arrived, name, None) == getattr(error, name, None)


def test_exceptions_carry_the_replicas_traceback() -> None:
    def deep_inside() -> None:
        raise Plain("here")

    arrived = round_trip(failure(deep_inside))
    assert "deep_inside" in str(arrived.__cause__)


@pytest.mark.skipif(sys.version_info < (3, 11), reason="notes came with 3.11")
def test_exceptions_keep_their_notes() -> None:
    error: Any = Plain("x")
    error.add_note("look at the other log")
    assert vars(round_trip(error))["__notes__"] == ["look at the other log"]


@pytest.mark.skipif(sys.version_info < (3, 11), reason="groups came with 3.11")
def test_exception_groups_keep_their_members() -> None:
    group = vars(builtins)["ExceptionGroup"]("both", [ValueError(1), KeyError("k")])
    arrived: Any = round_trip(group)
    assert type(arrived) is type(group)
    assert [repr(one) for one in arrived.exceptions] == ["ValueError(1)", "KeyError('k')"]


def test_exceptions_inside_values_keep_type_and_attributes() -> None:
    (arrived,) = caller_classes.decode(values.encode([Custom(7, why="because")]), no_handles)
    assert type(arrived) is Custom
    assert (str(arrived), arrived.code, arrived.why) == ("7: because", 7, "because")


def test_unpicklable_arguments_of_exceptions_are_sent_as_their_repr() -> None:
    generator = (letter for letter in "abc")
    error = Plain("kept", generator)
    error.lock = generator
    arrived = round_trip(error)
    assert type(arrived) is Plain
    shown = repr(generator).partition(" at 0x")[0] + ">"  # Addresses differ between replicas.
    assert arrived.args == ("kept", shown)
    assert vars(arrived)["lock"] == shown


@pytest.mark.parametrize(
    "value", [None, 1, "s", b"b", (1, "a"), [1, [2]], {"k": {1, 2}}, (1, (2,)), 10**30, float("inf"), {Plain: 1}]
)
def test_values_survive_encoding(value: Any) -> None:
    assert caller_classes.decode(values.encode(value), no_handles) == value


def test_empty_arguments_take_no_bytes() -> None:
    assert encode_arguments((), {}) == b""


# The reader's own classes.


SOURCE = """
import enum
import gc
import importlib
class MyError(Exception):
    pass
class Colour(enum.Enum):
    RED = 1
class Outer:
    class MyError(Exception):
        pass
def local():
    class MyError(Exception):
        pass
    return MyError
def another():
    class Kept(Exception):
        pass
    return Kept
Kept = another()
"""


@pytest.fixture
def shipped() -> Iterator[Callable[[str], Any]]:
    """Sends the value of an expression from a writer's module to a reader with its own copy of the module."""
    name = "a_users_own_module"

    def load(where: str) -> types.ModuleType:
        module = types.ModuleType(name)
        module.__file__ = f"/somewhere/{name}.py"
        vars(module)["WHERE"] = where
        exec(SOURCE, vars(module))
        sys.modules[name] = module
        return module

    def ship(expression: str) -> Any:
        load("writer")
        encoded = values.encode(eval(expression, vars(sys.modules[name])))
        load("reader")
        return caller_classes.decode(encoded, no_handles)

    yield ship
    del sys.modules[name]
    sent_by_value._by_value.pop(name, None)
    cloudpickle.unregister_pickle_by_value(types.ModuleType(name))


@pytest.mark.parametrize("expression", ["MyError", "Colour", "Outer", "Outer.MyError"])
def test_classes_arrive_as_the_readers_own(shipped: Callable[[str], Any], expression: str) -> None:
    cls = shipped(expression)
    assert cls is eval(expression, vars(sys.modules["a_users_own_module"]))


def test_enum_members_arrive_as_the_readers_own(shipped: Callable[[str], Any]) -> None:
    assert shipped("Colour.RED") is sys.modules["a_users_own_module"].Colour.RED


def test_a_local_class_is_not_mistaken_for_a_top_level_class(shipped: Callable[[str], Any]) -> None:
    assert shipped("local()") is not sys.modules["a_users_own_module"].MyError


def test_a_local_class_stored_in_the_module_arrives_as_the_readers_own(shipped: Callable[[str], Any]) -> None:
    assert shipped("Kept") is sys.modules["a_users_own_module"].Kept


def test_a_nested_class_is_not_mistaken_for_a_top_level_class() -> None:
    error = round_trip(Holder.Plain("nested"))
    assert type(error) is Holder.Plain


@pytest.mark.parametrize(
    ("file", "by_value"),
    [
        ("/srv/project/pkg/__init__.py", True),
        ("/srv/me/.local/lib/python3.11/site-packages/pkg/__init__.py", False),
        ("/usr/lib/python3/dist-packages/pkg.py", False),
        (enum.__file__, False),
        (pickle.__file__ + "-and-more/pkg.py", False),
        (None, False),
    ],
)
def test_only_uninstalled_modules_are_pickled_by_value(file: str | None, by_value: bool) -> None:
    name = "a_package_somewhere"
    module = types.ModuleType(name)
    module.__file__ = file
    sys.modules[name] = module
    try:
        sent_by_value.register_if_by_value(name)
        assert sent_by_value._by_value[name] is by_value
    finally:
        del sys.modules[name], sent_by_value._by_value[name]
        if by_value:
            cloudpickle.unregister_pickle_by_value(module)


# Chunked bytes equal the bytes written to them, however they were cut, and large values are not copied.


def test_large_bytes_are_pickled_without_a_copy_but_bytearrays_are_copied() -> None:
    large, changing = bytes(100_000), bytearray(3 << 20)
    chunks = ChunkedBytes()
    pickle.Pickler(chunks, 5).dump((large, changing))
    assert any(piece is large for piece in chunks.pieces)
    assert all(type(piece) is bytes for piece in chunks.pieces)
    changing[:] = b"x" * len(changing)
    assert pickle.Unpickler(chunks.reader()).load() == (large, bytearray(3 << 20))


# Enums of uninstalled modules keep the attributes of their members.


class Planet(enum.Enum):
    """The example of Python's own documentation."""

    EARTH = (5.9, 6.3)
    MARS = (6.4, 3.3)

    def __init__(self, mass: float, radius: float) -> None:
        self.mass = mass
        self.radius = radius


class Coordinate(bytes, enum.Enum):
    """From there too: the data of a member differ from its value."""

    label: str

    def __new__(cls, value: int, label: str) -> Coordinate:
        member = bytes.__new__(cls, [value])
        member._value_ = value
        member.label = label
        return member

    PX = (1, "P.X")
    PY = (2, "P.Y")


@dataclass
class Animal:
    size: str
    legs: int = 4


class Creature(Animal, enum.Enum):
    BEETLE = "small", 6
    DOG = "medium"


class State(enum.Enum):
    DONE = 1
    FINISHED = 1  # noqa: PIE796  # An alias.
    FAILED = 2


class Permission(enum.Flag):
    READ = 1
    WRITE = 2
    BOTH = 3


class Level(enum.IntEnum):
    LOW = 1
    HIGH = 2


def description(cls: Any) -> dict[str, Any]:
    """Describe the members, by all their names."""
    return {
        name: (
            each.name,
            repr(each.value),
            bytes(each) if isinstance(each, bytes) else 0,
            *(getattr(each, attribute, None) for attribute in ("mass", "label", "legs")),
        )
        for name, each in cls.__members__.items()
    }


@pytest.mark.parametrize("cls", [Planet, Coordinate, Creature, State, Permission, Level])
def test_enum_members_keep_their_attributes(cls: Any) -> None:
    copy = ClassTable({}).load(encode_class(cls))
    assert copy is not cls
    assert description(copy) == description(cls)


class Map:
    """A replicated class whose methods use an enum."""

    def __init__(self) -> None:
        self.home = Planet.EARTH

    def move(self, to: Planet) -> tuple[bool, float]:
        self.home = to
        return self.home is Planet.MARS, to.mass


def test_enum_arguments_are_the_members_that_methods_use() -> None:
    log = Log()
    client = log.open()
    created = result(client.ask(creation(Map)))
    assert result(client.ask(calling(created.object_id, "move", Planet.MARS))) == (True, 6.4)


def test_an_open_file_is_refused_but_a_standard_stream_is_not(monkeypatch: pytest.MonkeyPatch) -> None:
    with open(__file__) as file:
        with pytest.raises(TypeError, match="open file"):
            values.encode([file])
        monkeypatch.setattr(sys, "stderr", file)
        assert caller_classes.decode(values.encode([file]), no_handles) == [file]


def test_a_scripts_class_is_searched_once_until_a_newer_copy_comes(monkeypatch: pytest.MonkeyPatch) -> None:
    def copy_from_ray() -> type:
        return type("PointOfScript", (), {"__module__": "__main__"})

    def arrives_as() -> type:
        return type(caller_classes.decode(encoded, no_handles))

    first = copy_from_ray()
    encoded = values.encode(first())
    assert arrives_as() is first
    with monkeypatch.context() as patched:
        patched.delattr(caller_classes, "_local_class")
        assert arrives_as() is first
    second = copy_from_ray()
    assert arrives_as() is second


def test_an_empty_copy_that_ray_has_discarded_is_not_taken_for_the_callers_class() -> None:
    rays: Any = importlib.import_module("ray.cloudpickle")
    cls = type("Overdrawn", (Exception,), {"__module__": "__main__"})  # As in a worker, no module has it.
    encoded = encode_exception(cls())
    gc.disable()
    try:
        assert rays.loads(rays.dumps(cls)) is cls
        assert type(decode_exception(encoded, no_handles)) is cls
    finally:
        gc.enable()
