"""Objects are found by name, listed and deleted, and mistakes in the use of a handle are refused at once."""

from __future__ import annotations

from typing import Any

import pytest
import ray

import concoord_ray as concoord
from tests.integration.samples import Journal, Tally

pytestmark = pytest.mark.usefixtures("concoord_local")


def test_a_name_finds_the_object() -> None:
    made = Journal.options(name="found by name").remote("first")
    found = concoord.get("found by name")
    assert found == made
    assert hash(found) == hash(made)
    assert found.name == made.name == "found by name"
    assert found.all() == ["first"]
    assert "found by name" in concoord.list_objects()
    assert "Journal" in repr(found)
    assert "found by name" in repr(found)


def test_an_object_without_a_name_is_not_listed() -> None:
    before = concoord.list_objects()
    made = Tally.remote()
    assert made.name is None
    assert concoord.list_objects() == before
    assert made != Tally.remote()


def test_names_are_listed_in_order_of_creation() -> None:
    names = ["listed b", "listed a", "listed c"]
    for name in names:
        Tally.options(name=name).remote()
    assert [name for name in concoord.list_objects() if name.startswith("listed ")] == names


def test_a_taken_name_is_refused_with_advice() -> None:
    Tally.options(name="taken").remote(1)
    with pytest.raises(concoord.ObjectExists, match=r"'taken'.*get_if_exists"):
        Tally.options(name="taken").remote(2)
    assert concoord.get("taken").get() == 1


def test_get_if_exists_without_a_name_is_a_mistake() -> None:
    with pytest.raises(concoord.ConfigurationError, match="needs a name"):
        Tally.options(get_if_exists=True)


def test_an_unknown_name_raises_no_such_object() -> None:
    with pytest.raises(concoord.NoSuchObject, match=r"'nobody'.*list_objects"):
        concoord.get("nobody")
    with pytest.raises(concoord.NoSuchObject):
        concoord.delete("nobody")


@pytest.mark.parametrize("by_handle", [True, False], ids=["by handle", "by name"])
def test_a_deleted_object_is_gone_and_its_name_is_free(by_handle: bool) -> None:
    name = f"deleted {by_handle}"
    old = Tally.options(name=name).remote(1)
    concoord.delete(old if by_handle else name)
    assert name not in concoord.list_objects()
    for call in (old.increment, old.get):
        with pytest.raises(concoord.NoSuchObject):
            call()
        with pytest.raises(concoord.NoSuchObject):
            ray.get(call.remote())
    with pytest.raises(concoord.NoSuchObject):
        concoord.delete(old)
    new = Tally.options(name=name).remote(2)
    assert new.get() == 2
    assert new != old


def test_private_and_unknown_methods_are_attribute_errors_at_once() -> None:
    tally = Tally.remote()
    for name in ("incremnt", "_value", "value"):
        with pytest.raises(AttributeError, match=name):
            getattr(tally, name)


@pytest.mark.parametrize("timeout", ["x", b"1", True, [1.0]])
def test_a_timeout_that_is_no_number_is_refused(timeout: Any) -> None:
    with pytest.raises(TypeError, match="positive number of seconds"):
        Tally.remote().increment.options(timeout=timeout)


@pytest.mark.parametrize("timeout", [0, -1, float("nan"), float("inf"), 1e300])
def test_a_timeout_out_of_range_is_refused(timeout: Any) -> None:
    with pytest.raises(ValueError, match="positive number of seconds"):
        Tally.remote().increment.options(timeout=timeout)


@pytest.mark.parametrize("function", [concoord.now, concoord.random])
def test_the_ensembles_time_and_randomness_are_only_for_methods(function: Any) -> None:
    with pytest.raises(RuntimeError, match="inside a method"):
        function()
