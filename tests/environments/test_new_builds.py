"""After a library's update, an upgrade loads unedited classes anew. ``library_updates.py`` has the real libraries."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray.testing import LocalEnsemble, local
from tests.runtime.pickling.releases import Load

LIBRARY = """
class Schema:
    def __init__(self):
        self.FIELD = 1

    def check(self):
        return self.FIELD

    def apply(self, method):
        return getattr(self, method)()

    def __getattr__(self, name):
        return object.__getattribute__(self, name)
"""
SHOP = """
import schemas

class Order:
    __schema__ = schemas.Schema()

def make_error():
    class Refused(Exception):
        about = Order
    return Refused

ERRORS = [make_error()]

class Shop:
    def __init__(self):
        self.orders = []

    def add(self, order):
        order.__schema__.check()
        self.orders.append(order)
        return [type(each) is Order for each in self.orders]

    def refuse(self, error):
        raise error if type(error) in ERRORS else TypeError

    def misspell(self):
        return Order.__schema__.chek()

    def misuse(self):
        return Order.__schema__.apply("meen")
"""


@pytest.fixture
def ensemble() -> Iterator[LocalEnsemble]:
    with local() as ensemble:
        yield ensemble


def deploy(load: Load) -> Any:
    """Install the old version of the library, and import the shop with it."""
    load(LIBRARY.replace("FIELD", "old"), "schemas", "/site-packages")
    module = load(SHOP, "shop")
    concoord.replicated(module.Shop)
    return module


def update(load: Load, ensemble: LocalEnsemble) -> Any:
    """Let the stored schemas have the attribute of the old version, and the code of the new one."""
    old = load("import schemas", "user").schemas.Schema
    new = load(LIBRARY.replace("FIELD", "new"), "next_schemas").Schema
    old.__init__, old.check.__code__ = new.__init__, new.check.__code__
    ensemble.restart()
    return load(SHOP, "shop")


def test_a_forced_upgrade_mends_one_object_while_another_has_the_old_classes(
    load: Load, ensemble: LocalEnsemble
) -> None:
    shop = deploy(load)
    other, mended = shop.Shop.remote(), shop.Shop.remote()
    mended.add(shop.Order())
    shop = update(load, ensemble)
    concoord.upgrade(mended, shop.Shop, force=True)
    ensemble.restart()
    assert mended.add(shop.Order()) == [True] * 2
    with pytest.raises(shop.ERRORS[0]):  # A class without a name is known only by its version.
        mended.refuse(shop.ERRORS[0]())
    with pytest.raises(AttributeError, match=r"'new'$"):
        other.add(shop.Order())

    shop = load(SHOP.replace("chek", "checked"), "shop")
    concoord.upgrade(mended, shop.Shop)
    assert mended.add(shop.Order()) == [True] * 3


@pytest.mark.usefixtures("ensemble")
def test_a_mistake_of_the_user_is_not_blamed_on_an_update(load: Load) -> None:
    shop = deploy(load).Shop.remote()
    with pytest.raises(AttributeError, match=r"'chek'$"):
        shop.misspell()
    with pytest.raises(AttributeError, match=r"'meen'$"):  # As pandas does in ``agg("meen")``.
        shop.misuse()


GENERIC = """
import typing, pydantic

T = typing.TypeVar("T")

class Page(pydantic.BaseModel, typing.Generic[T]):
    items: list[T]

class Book:
    def __init__(self):
        self.pages = []

    def add(self, item):
        self.pages.append(Page[int](items=[item]))
        return [page.items for page in self.pages]
"""


def test_an_object_with_a_generic_model_can_be_upgraded(load: Load, ensemble: LocalEnsemble) -> None:
    cls: Any = concoord.replicated(load(GENERIC, evaluates_annotations=True).Book)
    book = cls.remote()
    book.add("1")
    concoord.upgrade(book, cls, force=True)
    ensemble.restart()
    assert book.add("2") == [[1], [2]]


IDS = """
import itertools, typing, pydantic

numbers = itertools.count()

class Order(pydantic.BaseModel):
    id: int = pydantic.Field(default_factory=FACTORY)

class Stamp(pydantic.BaseModel):
    last: typing.ClassVar[int] = -1

    def draw(self):
        Stamp.last += 1
        return Stamp.last

class Shop:
    revision = 1

    def __init__(self, stamp):
        self.stamp = stamp

    def next_id(self):
        return Order().id if self.stamp is None else self.stamp.draw()
"""


@pytest.mark.parametrize("factory", ["lambda: next(numbers)", "numbers.__next__", "int"])
def test_no_forced_upgrade_gives_an_id_twice(factory: str, load: Load, ensemble: LocalEnsemble) -> None:
    def release(revision: int) -> Any:
        source = IDS.replace("FACTORY", factory).replace("revision = 1", f"revision = {revision}")
        module = load(source, evaluates_annotations=True)
        concoord.replicated(determinism="ignore")(module.Shop)
        return module

    first = release(1)
    shop = first.Shop.remote(first.Stamp() if factory == "int" else None)
    assert shop.next_id() == 0
    assert concoord.upgrade(shop, release(2).Shop).next_id() == 1
    assert concoord.upgrade(shop, release(1).Shop, force=True).next_id() == 2
    assert concoord.upgrade(shop, release(1).Shop, migrate=repr, force=True).next_id() == 3
    ensemble.restart()
    with pytest.raises(concoord.UpgradeRefused, match="would start anew"):
        concoord.upgrade(shop, release(1).Shop, force=True)
    assert shop.next_id() == 4


def test_a_new_object_shares_a_global_with_an_object_that_was_loaded_anew(load: Load, ensemble: LocalEnsemble) -> None:
    module = load(IDS.replace("FACTORY", "lambda: next(numbers)"), evaluates_annotations=True)
    cls: Any = concoord.replicated(determinism="ignore")(module.Shop)
    shops = [concoord.upgrade(shop, cls, force=True) for shop in (cls.remote(None), cls.remote(None))]
    shops.append(cls.remote(None))
    assert [shop.next_id() for shop in shops] == [0, 1, 2]
    ensemble.restart()
    shops.append(cls.remote(None))
    assert [shop.next_id() for shop in shops] == [3, 4, 5, 6]


SAVING = """
class Saving:
    revision = 1

    def __init__(self):
        self.kept = self.connection = 1

    def __getstate__(self):
        return {"kept": self.kept}
"""


@pytest.mark.usefixtures("ensemble")
def test_an_attribute_that_pickles_leave_out_is_not_missed(load: Load) -> None:
    stock: Any = concoord.Map.remote({"a": load(SAVING).Saving()})
    concoord.upgrade(stock, concoord.Map, classes=[load(SAVING.replace("revision", "edition")).Saving])
    assert stock["a"].kept == 1


UNNAMED = """
import dataclasses, pydantic

class Line(pydantic.BaseModel):
    n: int = 1

def make_key():
    @dataclasses.dataclass(frozen=True)
    class Key:
        about = Line
    return Key

class Tally:
    def __init__(self):
        self.counts = {}

    def add(self, key):
        self.counts[key] = self.counts.get(key, 0) + Line().n
        return list(self.counts.values())
"""


@pytest.mark.usefixtures("ensemble")
def test_a_key_whose_class_has_no_name_is_found_in_every_build(load: Load) -> None:
    module = load(UNNAMED, evaluates_annotations=True)
    cls: Any = concoord.replicated(module.Tally)
    key = module.make_key()()
    tally = cls.remote()
    assert tally.add(key) == [1]
    assert concoord.upgrade(tally, cls, force=True).add(key) == [2]
    assert concoord.upgrade(tally, cls, force=True, classes=[module.Line]).add(key) == [3]


ADAPTER = """
import pydantic

class Line(pydantic.BaseModel):
    n: int = 1

class Order(pydantic.BaseModel):
    lines: list[Line] = []

class Rush(Order):
    pass

LINES = pydantic.TypeAdapter(list[Line])

class Shop:
    def add(self, order):
        self.order = order
        return isinstance(order, Order) and len(LINES.validate_python([{}]))
"""


def test_a_global_adapter_does_not_count_as_changed(load: Load, ensemble: LocalEnsemble) -> None:
    module = load(ADAPTER, evaluates_annotations=True)
    cls: Any = concoord.replicated(module.Shop)
    shop = cls.remote()
    shop.add(module.Rush())
    ensemble.restart()
    assert concoord.upgrade(shop, cls, force=True).add(module.Rush()) == 1
