"""Valid names of objects."""

from __future__ import annotations

from typing import Any

import pytest

import concoord_ray as concoord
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
