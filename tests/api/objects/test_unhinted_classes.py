"""An old worker does not choose the version of a class that has no hint, and that a release has not stored yet."""

from __future__ import annotations

from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray.api.objects.spare_classes import spare_classes
from concoord_ray.testing import LocalEnsemble
from tests.api.objects.deploying import Release, release_fixture  # noqa: F401

SHOP = """
    import concoord_ray as concoord

    @concoord.replicated
    class Cart:
        def __init__(self):
            self.items = []
        def add(self, item):
            self.items.append(item)
        def gross(self):
            return [item.gross() for item in sorted(self.items)]
"""
MODELS = """
    import dataclasses

    @dataclasses.dataclass
    class Tax:
        def percent(self):
            return 10

    @dataclasses.dataclass(order=True)
    class Item:
        net: int
        tax: Tax = dataclasses.field(default_factory=Tax, compare=False)
        def gross(self):
            return self.net + self.tax.percent()

    class Database:
        def get(self): ...
        def append(self): ...
        def connect(self): ...
"""


def _deploy(release: Release, number: int | None, *edits: str) -> Any:
    models = release(MODELS, *edits, name="models")
    concoord.upgrade("cart", release(SHOP).Cart, release=number)
    return models


@pytest.mark.parametrize("is_family", [False, True])
@pytest.mark.parametrize("edit", [("10", "20"), ("self.net +", "self.net + 10 +")])
def test_the_value_gets_the_class_of_the_release(
    release: Release, concoord_local: LocalEnsemble, edit: tuple[str, str], *, is_family: bool
) -> None:
    named = release(SHOP).Cart.options(name="cart")
    carts = [*map(named.keyed().__getitem__, "ab")] if is_family else [named.remote()]
    carts[0].gross()
    _deploy(release, 2, *edit)
    concoord_local.restart()
    old = _deploy(release, 1)
    for cart in carts:
        cart.add(old.Item(100))
        cart.add(old.Item(200))
    concoord_local.restart()
    _deploy(release, 2, *edit)
    assert [cart.gross() for cart in carts] == [[120, 220]] * len(carts)
    assert concoord.inspect("cart").version == 1


def test_an_edited_order_counts(release: Release) -> None:
    edits = "(order=True)", "", "def gross", "def __lt__(self, other): return self.net < other.net\n    def other"
    shop = release(SHOP, "item.gross()", "item.net")
    cart = shop.Cart.remote()
    release(MODELS, *edits, " < ", " > ", name="models")
    concoord.upgrade(cart, shop.Cart, release=2)
    old = release(MODELS, *edits, name="models")
    for net in 1, 2:
        cart.add(old.Item(net))
    assert cart.gross() == [2, 1]


@pytest.mark.parametrize("number", [1, 2, None])
def test_a_class_that_has_not_arrived_is_no_part_of_a_version(release: Release, number: int | None) -> None:
    cart = release(SHOP).Cart.options(name="cart").remote()
    _deploy(release, 1)
    cart.add(_deploy(release, number, "10", "20").Item(100))
    assert (cart.gross(), concoord.inspect("cart").version) == ([120], 1)


def test_a_value_that_does_not_fit_keeps_its_class(release: Release) -> None:
    cart = release(SHOP).Cart.options(name="cart").remote()
    _deploy(release, 2, "net: int", "net: int\n    unit: str")
    cart.add(release(MODELS, name="models").Item(100))
    assert cart.gross() == [110]


def test_only_classes_that_the_object_may_call_are_sent(release: Release) -> None:
    cart = release(SHOP).Cart

    def sent(*edits: str) -> set[str]:
        release(MODELS, *edits, name="models")
        return {name for name in spare_classes(cart, []) if name.startswith("models:")}

    assert sent() == {"models:Item"}
    assert sent("def gross", "rows = (x for x in ())\n    def gross") == set()  # It cannot be pickled.
    assert sent("def gross", "table = bytes(1 << 20)\n    def gross") == set()
