"""Valid names of objects."""

from __future__ import annotations

from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray.api import names
from concoord_ray.errors import ConfigurationError


@pytest.mark.parametrize("name", ["\ud800", "", object(), 1.5, True, None, b"name"])
def test_invalid_object_names_are_refused_without_an_ensemble(name: Any) -> None:
    with pytest.raises(ConfigurationError, match="name="):
        concoord.get(name)
    with pytest.raises(ConfigurationError, match="name="):
        concoord.delete(name)
    if name is not None:
        with pytest.raises(ConfigurationError, match="name="):
            concoord.Counter.options(name=name)


@pytest.mark.parametrize("name", [".", ".."])
def test_an_ensemble_cannot_have_a_name_that_leads_out_of_its_directory(name: str) -> None:
    for start in (concoord.init, concoord.take_over, concoord.recover):
        with pytest.raises(concoord.ConfigurationError, match=r"but not '\.' or '\.\.'"):
            start(name)


@pytest.mark.parametrize(
    ("name", "namespace", "expected"), [("jobs", None, "jobs"), ("jobs", "a", "a/jobs"), ("a/jobs", "a", "a/jobs")]
)
def test_a_namespace_is_prefixed_once(name: str, namespace: str | None, expected: str) -> None:
    assert names.full_name(name, namespace) == expected


@pytest.mark.parametrize("option", [[], ["a", "a"], {"a"}, 5], ids=str)
def test_a_list_of_ensembles_has_different_names_in_an_order(option: Any) -> None:
    assert names.ensembles_in(["b", "a"]) == ("b", "a")
    with pytest.raises(ConfigurationError, match="a list of different names"):
        names.ensembles_in(option)


def test_an_ensemble_is_named_by_its_keyword() -> None:
    with concoord.testing.local():
        first = concoord.init(ensemble="shop")
        assert first.name == "shop"
        assert concoord.take_over(ensemble="shop").id == first.id
        concoord.shutdown(ensemble="shop")
        assert concoord.init(ensemble="shop").id != first.id


@pytest.mark.parametrize("function", ["init", "take_over", "recover", "restart"])
def test_name_is_not_taken_for_a_setting_of_the_default_ensemble(function: str) -> None:
    with pytest.raises(ConfigurationError, match="has no setting name"):
        getattr(concoord, function)(name="shop")
