"""A class with a pydantic model has a longer version than the last release gave it, and is not migrated for that."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any, cast

from msgspec.structs import replace

from concoord_ray.pickling.values import encode
from concoord_ray.protocol.version_compatibility import LAST_RELEASE, RELEASE, refusal_of
from tests.coroutines.test_last_release import log_after
from tests.formats.write import _create
from tests.pickling.releases import Load
from tests.state_machine.log import Client, upgrading
from tests.support.last_release import unpack_last_release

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


def test_a_model_that_only_a_task_uses_leaves_the_former_version(load: Load, tmp_path: Path) -> None:
    source = SHOP.replace("class Cart:", "import ray\n@ray.remote\ndef count(): return Item().count\nclass Cart:")
    source = source.replace("self.cents, Item().count", "self.cents if self else count.remote()")
    cls = load(source, evaluates_annotations=True).Cart
    (tmp_path / f"{cls.__module__}.py").write_text(source)
    log = log_after(_WRITER.replace("MODULE", cls.__module__), tmp_path)
    client = log.open()
    (cart,) = log.machines[0].objects.by_id
    client.upgrade(cart, cls, to_cents)
    assert client.call(cart, "show") == 100


_KEYS = """
import pydantic, typing
T = typing.TypeVar("T")

class Key(pydantic.BaseModel, typing.Generic[T], frozen=True):
    part: T

Made = pydantic.create_model("Nameless", part=(int, 1), __config__={"frozen": True})

def keys(): return [Key(part=1), Key[str](part="a"), Made()]
"""
_KEY_WRITER = """
import pathlib, concoord_ray as concoord, MODULE

with concoord.testing.local() as ensemble:
    stored = concoord.Map.options(name="stored").remote()
    for key in MODULE.keys():
        stored.set(key, key)
    pathlib.Path("snapshot").write_bytes(bytes(ensemble._clock.replicas[0].machine.snapshot()))
"""


def test_generic_and_nameless_models_of_the_last_release_are_found(load: Load, tmp_path: Path) -> None:
    module = load(_KEYS, evaluates_annotations=True)
    (tmp_path / f"{module.__name__}.py").write_text(_KEYS)
    log = log_after(_KEY_WRITER.replace("MODULE", module.__name__), tmp_path)
    client = log.open()
    (stored,) = log.machines[0].objects.by_id
    named, generic, nameless = module.keys()
    assert [client.call(stored, "get", key) for key in (named, generic)] == [named, generic]
    assert client.call(stored, "get", nameless).part == 1


def test_a_model_that_the_last_release_has_sent_in_classes_can_be_edited(load: Load, tmp_path: Path) -> None:
    source = SHOP.replace("self.cents, Item().count", "self.cents, type(self.item)().count").replace(
        "class Cart:", "class Cart:\n    def put(self, item): self.item = item"
    )
    module = load(source, evaluates_annotations=True).__name__
    (tmp_path / f"{module}.py").write_text(source)
    more = '.remote().put(MODULE.Item()); concoord.upgrade("cart", MODULE.Cart, classes=[MODULE.Item])'
    log = log_after(_WRITER.replace(".remote()", more).replace("MODULE", module), tmp_path)
    client = log.open()
    (cart,) = log.machines[0].objects.by_id
    for _ in range(2):
        edited = load(source.replace("int = 1", "int = 2"), evaluates_annotations=True)
        client.upgrade(cart, edited.Cart, to_cents, edited.Item)
        assert client.call(cart, "show") == (100, 2)


_READER = """
import pathlib, MODULE
from concoord_ray.pickling.caller_classes import decode

assert decode(pathlib.Path("result").read_bytes(), None)[:2] == MODULE.keys()[:2]
"""


def test_a_caller_of_the_last_release_can_read_a_model(load: Load, tmp_path: Path) -> None:
    module = load(_KEYS, evaluates_annotations=True)
    (tmp_path / f"{module.__name__}.py").write_text(_KEYS)
    (tmp_path / "result").write_bytes(encode(module.keys()))
    command = [sys.executable, "-c", _READER.replace("MODULE", module.__name__)]
    environment = os.environ | {"PYTHONPATH": unpack_last_release(tmp_path)}
    subprocess.run(command, cwd=tmp_path, env=environment, check=True, timeout=100)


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
