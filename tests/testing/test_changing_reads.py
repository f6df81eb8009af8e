"""A ``@readonly`` method that changes its object is refused by the decorator, or noticed by a local ensemble."""

from __future__ import annotations

import functools
import itertools
import time
from collections import defaultdict
from typing import Any

import pytest

import concoord_ray as concoord

pytestmark = pytest.mark.usefixtures("concoord_local")


def with_read(body: str) -> type:
    """Return a class whose ``@readonly`` method has this one line."""
    namespace: dict[str, Any] = {"__name__": __name__, "readonly": concoord.readonly}
    exec(f"class Ids:\n @readonly\n def next(self, key=0):\n  {body}", namespace)
    cls: type = namespace["Ids"]
    return cls


@pytest.mark.parametrize(
    ("line", "target"),
    [
        ("self.n += 1", "self.n"),
        ("self.n = key", "self.n"),
        ("key, self.n = 1, 2", "self.n"),
        ("del self.n", "self.n"),
        ("self.stats.reads += 1", "self.stats.reads"),
        ("self.counts[key] = 1", "self.counts[...]"),
        ("self.counts['all'] += 1", "self.counts[...]"),
        ("self.n += len([self for _ in 'ab'])", "self.n"),
    ],
)
def test_the_decorator_refuses_a_plain_write(line: str, target: str) -> None:
    with pytest.raises(concoord.NotDeterministic, match=r"Ids\.next is @readonly, but changes") as refusal:
        concoord.replicated(with_read(line))
    assert f"{target} = ..." in str(refusal.value)


@pytest.mark.parametrize(
    "line",
    [
        "key.total = self.n",
        "key[self.n] = self.m",
        "key[0] = self.n",
        "key[self.n] += self.m",
        "key.total += self.n",
        "return (n := self.n) and n.real",
        "return self.n or key.real",
        "return 0 < self.n < key.real",
    ],
)
def test_the_decorator_accepts_a_read_of_self_beside_another_write(line: str) -> None:
    concoord.replicated(with_read(line))


@concoord.replicated
class Catalogue:
    def __init__(self) -> None:
        self.items = [3, 1, 2]
        self.tags: Any = defaultdict(list)
        self.nested: Any = defaultdict(functools.partial(defaultdict, int))
        self.n = 0
        self.serials = itertools.count()
        self.turns = iter(["a", "b"])
        self.visits: Any = defaultdict(lambda: {"at": time.time()})

    def _bump(self) -> None:
        self.n += 1

    @concoord.readonly
    def by_a_helper(self) -> None:
        self._bump()

    @concoord.readonly
    def by_sorting(self) -> None:
        self.items.sort()

    @concoord.readonly
    def by_a_new_key(self) -> None:
        self.tags["new"].append(1)

    @concoord.readonly
    def by_counting(self) -> int:
        return next(self.serials)

    @concoord.readonly
    def by_iterating(self) -> str:
        return next(self.turns)

    @concoord.readonly
    def look_up(self) -> Any:
        return self.tags["missing"], self.nested["a"]["b"], list(self.visits["new"])

    @functools.cached_property
    def _largest(self) -> int:
        return max(self.items)

    @concoord.readonly
    def largest(self) -> int:
        return self._largest


@pytest.mark.parametrize("is_key", [False, True])
@pytest.mark.parametrize(
    ("method", "attribute"),
    [
        ("by_a_helper", "n"),
        ("by_sorting", "items"),
        ("by_a_new_key", "tags"),
        ("by_counting", "serials"),
        ("by_iterating", "turns"),
    ],
)
def test_a_local_ensemble_names_the_attribute_that_a_read_has_changed(
    method: str, attribute: str, *, is_key: bool
) -> None:
    options: Any = Catalogue.options(name="catalogue")
    catalogue = options.keyed()[1] if is_key else options.remote()
    assert catalogue.largest() == 3  # A cached property is no change.
    with pytest.raises(
        concoord.NotDeterministic, match=rf"Catalogue\.{method} is @readonly, but has changed self\.{attribute}\."
    ):
        getattr(catalogue, method)()


def test_the_lookup_of_a_missing_key_only_warns() -> None:
    catalogue = Catalogue.remote()
    with pytest.warns(concoord.NondeterminismWarning, match=r"defaultdict in self\.tags and self\.nested"):
        assert catalogue.look_up() == ([], 0, ["at"])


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
