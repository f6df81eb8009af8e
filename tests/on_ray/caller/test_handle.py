"""Handles offer the methods of their objects, and no attributes to set."""

from __future__ import annotations

import pickle
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray.objects import Counter, Map
from concoord_ray.on_ray.caller.handle import Handle
from concoord_ray.on_ray.caller.methods import Method
from concoord_ray.protocol.commands import ObjectInfo
from concoord_ray.runtime.methods import method_flags
from tests.executor.state_machine.log import calling
from tests.executor.state_machine.methods.test_method_calls import Shelf
from tests.support.members import members


def a_handle() -> Handle[Any]:
    return Handle("default", "an id", ObjectInfo(7, "hits", "Counter", method_flags(Counter)))


@pytest.mark.parametrize("name", ["value", "increment", "name", "_value"])
def test_handles_are_read_only(name: str) -> None:
    handle = a_handle()
    with pytest.raises(AttributeError, match=rf"cannot set '{name}' of .*'hits'.* only through its methods"):
        setattr(handle, name, 3)
    assert pickle.loads(pickle.dumps(handle)) == handle


def test_dir_lists_the_methods_of_a_handle() -> None:
    listed = dir(a_handle())
    assert {"increment", "decrement", "getvalue", "name"} <= set(listed)
    assert listed == sorted(set(listed))


def test_handles_have_the_operators_of_their_class(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Method, "__call__", lambda method, *args: (method.__name__, args))
    info = ObjectInfo(7, "prices", "Map", method_flags(Map))
    prices = pickle.loads(pickle.dumps(Handle("default", "an id", info)))
    assert prices["bread"] == ("__getitem__", ("bread",))
    assert bool(a_handle()) is True
    with pytest.raises(TypeError, match="not subscriptable"):
        a_handle()["bread"]


def test_a_with_block_names_the_method_that_the_object_lacks() -> None:
    turnstile: Handle[Any] = Handle("default", "an id", ObjectInfo(7, "gate", "Turnstile", {"acquire": 0}))
    with pytest.raises(TypeError, match="has no release method"), turnstile:
        pass


@pytest.mark.parametrize("name", ["", 5])
def test_invalid_object_names_are_refused(name: Any) -> None:
    told = f"name={name!r}: an object's name is a string with at least one character"
    with pytest.raises(concoord.ConfigurationError, match=told):
        concoord.replicated(name=name)(type("Account", (), {}))
    with pytest.raises(concoord.ConfigurationError, match=told):
        concoord.Lock.options(name=name)


@pytest.mark.parametrize("name", ["name", "concoord_reference", "concoord_connection"])
def test_replicated_refuses_methods_with_names_of_handle_attributes(name: str) -> None:
    """Also inherited methods. The handle's own attribute would shadow them."""
    base = type("Base", (), {name: lambda self: 1})
    with pytest.raises(
        concoord.ConfigurationError, match=rf"Account\.{name} .*'{name}' is an attribute of every handle"
    ):
        concoord.replicated(type("Account", (base,), {"__qualname__": "Account"}))
    concoord.replicated(type("Account", (), {name: 1, "names": lambda self: 1}))


def test_init_refuses_a_name_that_is_no_string() -> None:
    """It does so before it starts Ray."""
    with pytest.raises(concoord.ConfigurationError, match="ensemble=5: use 1 to 64 letters"):
        concoord.init(5)


def test_an_object_that_a_method_returns_is_a_handle() -> None:
    with members() as ensemble:
        shelf = ensemble.create(Shelf, name="shelf")
        returned = ensemble.client.call(calling(shelf.object_id, "keep", 5))
    assert returned == Handle("here", ensemble.ensemble, shelf)
    assert returned.name == "shelf"
