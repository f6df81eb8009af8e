"""A class with a pydantic model has a longer version than the last release gave it, and is not migrated for that."""

from __future__ import annotations

from pathlib import Path
from typing import Any, cast

from msgspec.structs import replace

from concoord_ray.protocol.version_compatibility import LAST_RELEASE, RELEASE, refusal_of
from tests.coroutines.test_last_release import log_after
from tests.formats.write import _create
from tests.pickling.releases import Load
from tests.state_machine.log import Client, upgrading

SHOP = """
import pydantic

class Item(pydantic.BaseModel):
    count: int = 1

class Cart:
    def __init__(self): self.cents = 100
    def show(self): return self.cents, Item().count
"""
_WRITER = """
import pathlib, concoord_ray as concoord, MODULE

with concoord.testing.local() as ensemble:
    concoord.replicated(MODULE.Cart).options(name="cart").remote()
    pathlib.Path("snapshot").write_bytes(bytes(ensemble._clock.replicas[0].machine.snapshot()))
"""


def to_cents(cart: Any) -> None:
    cart.cents *= 100


def test_the_first_upgrade_brings_the_model_and_only_a_later_edit_migrates(load: Load, tmp_path: Path) -> None:
    def release(default: int) -> type:
        return cast(type, load(SHOP.replace("int = 1", f"int = {default}"), evaluates_annotations=True).Cart)

    module = release(1).__module__
    (tmp_path / f"{module}.py").write_text(SHOP)
    log = log_after(_WRITER.replace("MODULE", module), tmp_path)
    client = log.open()
    (cart,) = log.machines[0].objects.by_id
    for _ in range(2):
        client.upgrade(cart, release(2), to_cents)
        assert client.call(cart, "show") == (100, 2)
    client.upgrade(cart, release(3), to_cents)
    assert client.call(cart, "show") == (10_000, 3)


def test_a_caller_of_the_last_release_does_not_migrate_a_new_object(load: Load, client: Client) -> None:
    cls = load(SHOP).Cart
    cart = _create(client, "cart", cls)
    command = upgrading(cart, cls, to_cents)
    client.ask(replace(command, about=replace(command.about, class_id=command.about.class_id[:16])))
    assert client.call(cart, "show") == (100, 1)


def test_an_ensemble_of_the_last_release_is_not_asked_to_migrate(load: Load) -> None:
    cls = load(SHOP).Cart
    assert "uses pydantic" in str(refusal_of(upgrading(1, cls, to_cents), LAST_RELEASE))
    assert refusal_of(upgrading(1, cls, to_cents), RELEASE) is None
    assert refusal_of(upgrading(1, cls, to_cents, force=True), LAST_RELEASE) is None
    assert refusal_of(upgrading(1, cls), LAST_RELEASE) is None
