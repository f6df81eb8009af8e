"""From Python 3.14 on, an annotation may name what does not exist yet, or only for type checkers."""

from __future__ import annotations

import functools
import sys

import pytest

from concoord_ray.runtime.pickling.class_versions.code_versions import version_of
from concoord_ray.testing import local
from tests.runtime.pickling.releases import Load

pytestmark = pytest.mark.skipif(sys.version_info < (3, 14), reason="annotations are lazy from Python 3.14 on")

SHOP = """
import functools, inspect, typing
from dataclasses import dataclass
import concoord_ray as concoord

if typing.TYPE_CHECKING:
    from decimal import Decimal

@dataclass
class Item:
    price: Decimal
    next: Item | None = None

class Plain:
    size: int

class Pair(typing.NamedTuple):
    left: Decimal
    right: Pair | None

@concoord.replicated
class Shop:
    items: list[Item]
    owner: Decimal

    def __init__(self, start: Decimal = 0):
        self.items, self.start = [], start

    def add(self, item: Item, other: Shop | None = None) -> list[Decimal]:
        def price(of: Decimal = item) -> Decimal:
            return of.price
        self.items.append(item)
        self.last = price
        return [self.doubled(each.price) for each in self.items]

    @functools.cache
    def doubled(self, price: Decimal) -> Decimal:
        return 2 * price

    @concoord.acquires
    def take(self, least: Decimal, like: Shop | None = None) -> Pair:
        return Pair(self.last(), None)

    def hints(self):
        return typing.get_type_hints(Plain)
"""


def test_a_class_with_such_annotations_is_replicated(load: Load) -> None:
    module = load(SHOP, evaluates_annotations=True)
    with local() as ensemble:
        shop = module.Shop.remote(1)
        assert shop.add(module.Item(2, module.Item(3))) == [4]
        ensemble.restart()
        assert shop.take(1) == (2, None)
        assert shop.hints() == {"size": int}
        assert module.Shop.options(name="shops").keyed(1)["a"].add(module.Item(5)) == [10]
        assert "like: Shop | None = None" in str(module.inspect.signature(shop.take)).replace(f"{module.__name__}.", "")


def test_the_annotations_of_a_model_are_part_of_its_version(load: Load) -> None:
    load = functools.partial(load, evaluates_annotations=True)
    source = "import pydantic\nclass Order(pydantic.BaseModel):\n    amount: int\n"
    before = version_of(load(source).Order)
    assert version_of(load(source).Order).id == before.id
    assert version_of(load(source.replace("int", "str")).Order).id != before.id
