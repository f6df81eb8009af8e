"""Users' own classes keep their identity in replicated objects, whichever process sent them."""

from __future__ import annotations

import inspect
import pickle
import warnings
from pathlib import Path
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from tests.integration.drivers import Drivers
from tests.integration.samples import Call, every_path

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.usefixtures("ensemble")]

#: A user's module, which is not installed.
MODEL = '''
import abc, enum
from dataclasses import dataclass
from typing import Generic, NamedTuple, Protocol, TypeVar, runtime_checkable

T = TypeVar("T")

@dataclass(frozen=True)
class Key:
    name: str

@dataclass(frozen=True, slots=True)
class SlotKey:
    name: str

class State(enum.Enum):
    RUN = 1
    DONE = 2
    def is_over(self):
        return self is State.DONE

class Refused(Exception):
    def __init__(self, code, *, why):
        super().__init__(f"{code}: {why}")
        self.code = code

class User:
    class NotFound(Exception): pass
    class Name(str): pass

class Order:
    class NotFound(Exception): pass

class Point(NamedTuple):
    x: int

class Box(Generic[T]):
    def __init__(self, value): self.value = value
    def __eq__(self, other): return isinstance(other, Box) and other.value == self.value
    def __hash__(self): return hash(self.value)

class Shape(abc.ABC):
    @abc.abstractmethod
    def area(self): ...

class Square(Shape):
    def area(self): return 4

@runtime_checkable
class HasArea(Protocol):
    def area(self): ...

def local():
    class Local(Exception):
        def f(self): return 1
    class Marker(Exception): pass
    return Local, Marker
Local, Marker = local()

def samples():
    return [Key("a"), SlotKey("a"), State.DONE, User.Name("a"), Point(1), Box(State.DONE), (Key("b"), State.RUN)]

class Judge:
    """Checks the classes of its arguments."""
    def __init__(self):
        self.kept = {}
    def keep(self, *samples):
        for sample in samples:
            self.kept[sample] = type(sample)
        return len(self.kept)
    def judge(self, key, slots, state, name, point, box, square, error, local, marker):
        return [
            type(key) is Key, type(slots) is SlotKey, state is State.DONE, state.is_over(), type(name) is User.Name,
            type(point) is Point, isinstance(box, Box), isinstance(square, Shape), isinstance(square, HasArea),
            isinstance(error, User.NotFound) and not isinstance(error, Order.NotFound),
            isinstance(local, Local), isinstance(marker, Marker),
        ]
    def refuse(self, how):
        raise [Refused(7, why="no"), User.NotFound("x"), Local("x"), Marker("x")][how]
    def give(self):
        return samples()

class Store:
    """Keeps values of classes that it does not import."""
    def __init__(self):
        self.kept = set()
    def keep(self, *samples):
        self.kept.update(samples)
        return len(self.kept)

def check(judge, store):
    """Call both objects from this process, and collect the results."""
    told = [judge.keep(*samples()), store.keep(*samples())]
    told += judge.judge(*samples()[:-1], Square(), User.NotFound(), Local(), Marker())
    for how, kind in enumerate([Refused, User.NotFound, Local, Marker]):
        try:
            judge.refuse(how)
        except kind as error:
            told.append(type(error) is kind)
        except Exception as error:
            told.append(repr(error))
    given = judge.give()
    return told + [given == samples(), given[2] is State.DONE, type(given[0]) is Key]

def wrong(told):
    return [(place, each) for place, each in enumerate(told) if each not in (True, 7)]
'''

#: Runs ``check`` in a driver, a task, and an actor.
ASK = """
@ray.remote
def in_a_task(judge, store):
    return check(judge, store)

@ray.remote
class Asker:
    def ask(self, judge, store):
        return check(judge, store)

Judges, Stores = concoord.replicated(Judge), concoord.replicated(Store)
judge = Judges.options(name=name + " judge", get_if_exists=True).remote()
store = Stores.options(name=name + " store", get_if_exists=True).remote()
told = [check(judge, store), *ray.get([in_a_task.remote(judge, store), Asker.remote().ask.remote(judge, store)])]
print([wrong(each) for each in told])
"""


@pytest.mark.parametrize("is_script", [True, False], ids=["script", "module"])
def test_a_class_is_the_same_class_whichever_process_sent_it(drivers: Drivers, tmp_path: Path, is_script: bool) -> None:
    """The class is in a script that runs twice, or in a module that is not installed."""
    (tmp_path / "users_model.py").write_text(MODEL)
    source = MODEL if is_script else "from users_model import *\n"
    connect = f"""
import sys, ray, concoord_ray as concoord
sys.path.insert(0, {str(tmp_path)!r})
ray.init({ray.get_runtime_context().gcs_address!r}, runtime_env={{"working_dir": {str(tmp_path)!r}}})
"""
    for _ in range(2):
        printed = drivers.run(connect + source + ASK, connect=False, name=f"of a script: {is_script}")
        assert printed == ["[[], [], []]"]


@concoord.replicated
class Money:
    """An amount, whose methods speak of the class by its name."""

    ZERO: Any

    def __init__(self, cents: int = 0) -> None:
        self.cents = cents
        self.parts: list[Money] = []

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Money) and other.cents == self.cents

    def __hash__(self) -> int:
        return hash(self.cents)

    def add(self, other: Money | int, *, note: str = "none") -> Money:
        """Add an amount.

        The result is what there is then.
        """
        self.cents += other.cents if isinstance(other, Money) else other
        self.parts.append(Money(self.cents))
        return self.parts[-1]

    def is_zero(self) -> bool:
        return bool(self == Money.ZERO) and super().__init__() is None

    def options(self) -> str:
        return "a method of the user's"


Money.ZERO = Money.__wrapped__(0)
MONEY: Any = Money


@every_path
def test_a_method_can_use_its_replicated_class_by_name(call: Call) -> None:
    money = MONEY.remote()
    assert call(money.is_zero) is True
    five = call(money.add, Money.__wrapped__(5))
    assert type(five) is Money
    assert five == call(money.add, 0)
    assert five.add(2).cents == 7  # It is an ordinary object here, and its methods make others.
    assert call(money.options) == "a method of the user's"
    assert [type(part) for part in ray.get(parts_of.remote(five))] == [Money]


@ray.remote
def parts_of(money: Any) -> Any:
    return money.parts


def test_a_handle_shows_the_signatures_and_docstrings_of_its_methods(drivers: Drivers) -> None:
    handle = MONEY.options(name="with help").remote()
    assert str(inspect.signature(handle.add)) == "(other: Money | int, *, note: str = 'none') -> Money"
    assert inspect.signature(pickle.loads(pickle.dumps(handle)).add).parameters["note"].default == "none"
    printed = drivers.run(
        """
        import inspect, pydoc
        add = concoord.get("with help").add
        print(inspect.signature(add), add.__doc__.splitlines()[0])
        print("The result is what there is then." in pydoc.render_doc(add))
        """
    )
    assert printed == ["(other: Money | int, *, note: str = 'none') -> Money Add an amount.", "True"]


@every_path
def test_a_method_can_write_to_its_array_argument(call: Call) -> None:
    numpy = pytest.importorskip("numpy")

    class Adder:
        def add(self, arrays: Any) -> Any:
            arrays["nested"][0] += 1
            return arrays["nested"][0].sum()

    adder = concoord.replicated(Adder).remote()
    given = {"nested": [numpy.zeros((500, 500))]}
    assert [call(adder.add, each) for each in (given, ray.put(given))] == [250_000, 250_000]
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert given["nested"][0].sum() == 0
