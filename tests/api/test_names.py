"""Valid names of objects."""

from __future__ import annotations

from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray.api import ensemble
from concoord_ray.errors import ConfigurationError


@pytest.mark.parametrize("name", ["\ud800", "", object(), 1.5, True, None, b"name"])
def test_invalid_object_names_are_refused_without_an_ensemble(name: Any) -> None:
    with pytest.raises(ConfigurationError, match="name="):
        ensemble.get(name)
    with pytest.raises(ConfigurationError, match="name="):
        ensemble.delete(name)
    if name is not None:
        with pytest.raises(ConfigurationError, match="name="):
            concoord.Counter.options(name=name)
