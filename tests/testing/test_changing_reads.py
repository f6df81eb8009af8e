"""A local ensemble notices a ``@readonly`` method that changes its object in a way that its code does not show."""

from __future__ import annotations

import functools
import io
import itertools
from collections import defaultdict
from typing import Any

import pytest

import concoord_ray as concoord

pytestmark = pytest.mark.usefixtures("concoord_local")


@concoord.replicated
class Catalogue:
    def __init__(self, tags: dict[str, Any]) -> None:
        self.items = [3, 1, 2]
        self.tags = tags
        self.turns = iter(["a", "b"])
        self.text = io.StringIO("ab")

    @concoord.readonly
    def by_a_library(self) -> Any:
        return self.text.read(1)

    @concoord.readonly
    def by_iterating(self) -> list[str]:
        return list(self.turns)

    @concoord.readonly
    def by_a_lookup(self) -> Any:
        return self.tags["missing"]

    @functools.cached_property
    def _largest(self) -> int:
        return max(self.items)

    @concoord.readonly
    def largest(self) -> int:
        return self._largest


@pytest.mark.parametrize("is_key", [False, True])
@pytest.mark.parametrize(
    ("method", "attribute"), [("by_a_library", "text"), ("by_iterating", "turns"), ("by_a_lookup", "tags")]
)
def test_a_local_ensemble_names_the_attribute_that_a_read_has_changed(
    method: str, attribute: str, *, is_key: bool
) -> None:
    options: Any = Catalogue.options(name="catalogue")
    catalogue = options.keyed(defaultdict(list))[1] if is_key else options.remote(defaultdict(list))
    assert catalogue.largest() == 3  # A cached property is no change.
    with pytest.raises(
        concoord.NotDeterministic, match=rf"Catalogue\.{method} is @readonly, but has changed self\.{attribute}\."
    ):
        getattr(catalogue, method)()


def test_a_cache_that_is_not_pickled_may_be_filled() -> None:
    @concoord.replicated
    class Model:
        def __init__(self) -> None:
            self.table: list[int] | None = None

        def __getstate__(self) -> dict[str, Any]:
            return {"table": None}

        @concoord.readonly
        def score(self, n: int) -> int:
            self.table = self.table or list(itertools.accumulate(range(9)))
            return self.table[n]

    assert Model.remote().score(3) == 6
