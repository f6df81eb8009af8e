"""A key or a value that ``==`` could never find is refused, and any other is found."""

from __future__ import annotations

import datetime as dt
import enum
import math
from dataclasses import dataclass
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

import concoord_ray as concoord
from concoord_ray.testing import LocalEnsemble

pytestmark = pytest.mark.usefixtures("concoord_local")


class Plain:
    pass


@dataclass(frozen=True)
class Box:
    content: Any


class Suit(enum.Enum):
    HEARTS = 1


UNEQUAL = [math.nan, (1, np.nan), Box(math.nan), Plain(), (1, Box(Plain())), object(), Decimal("nan")]


@pytest.mark.parametrize("key", UNEQUAL)
def test_a_key_that_no_call_could_find_is_refused(key: Any) -> None:
    items, members = concoord.Map.remote(), concoord.Set.remote()
    takes_key: list[Any] = [items.set, items.put, items.put_if_absent, items.setdefault, items.alter_and_get]
    takes_many: list[Any] = [items.update, members.update, concoord.Map.remote, concoord.Set.remote]
    writes = [partial(write, key, str) for write in takes_key] + [partial(each, {0: 0, key: 1}) for each in takes_many]
    for write in (*writes, partial(members.add, key)):
        with pytest.raises(TypeError, match=r"no call could find it.*a string or a number"):
            write()
    assert len(items) == len(members) == 0


@pytest.mark.parametrize("value", [*UNEQUAL, np.ones(2), {"weights": np.ones(2)}, pd.DataFrame({"a": [1]})])
def test_a_comparison_that_could_never_hold_is_refused(value: Any) -> None:
    items, reference = concoord.Map.remote({"a": value}), concoord.AtomicReference.remote(value)
    for compare in (
        partial(items.replace_if_same, "a", items["a"], 1),
        partial(items.remove_if_same, "a", value),
        partial(items.contains_value, value),
        partial(reference.compare_and_set, value, 1),
    ):
        with pytest.raises(TypeError, match=r"does not equal a copy.*alter_and_get"):
            compare()
    assert items.alter_and_get("a", lambda _: 1) == 1


@pytest.mark.parametrize("value", [np.ones(2), pd.DataFrame({"a": [1]})])
def test_only_the_first_caller_sets_an_empty_reference_to_an_array(value: Any) -> None:
    reference = concoord.AtomicReference.remote()
    assert [reference.compare_and_set(None, value) for _ in range(2)] == [True, False]


def test_all_that_equals_its_copy_is_found(concoord_local: LocalEnsemble) -> None:
    @dataclass(frozen=True)
    class Local:
        n: int

    counter = concoord.Counter.remote()
    values = [1.5, (1, "a"), Box(Suit.HEARTS), Local(1), Plain, len, Path("a"), dt.date.min, np.int64(7), Box(counter)]
    items = concoord.Map.options(name="maps").keyed()["one"]
    for value in (*values, counter):
        assert not items.contains_value(value)
        items.set(value, value)
        concoord_local.restart()
        assert items.contains_value(value)
        assert items.replace_if_same(value, items[value], value)
        assert items.remove_if_same(value, value)


def test_a_map_in_an_attribute_finds_objects_by_their_identity() -> None:
    @concoord.replicated
    class Owner:
        def __init__(self) -> None:
            self.token = Plain()
            self.items: Any = concoord.Map({self.token: self.token})

        def remove(self) -> list[bool]:
            return [self.items.remove_if_same(self.token, value) for value in (Plain(), self.token)]

    cls: Any = Owner
    assert cls.remote().remove() == [False, True]


def test_migrate_can_give_a_map_keys_of_a_new_class() -> None:
    items = concoord.Map.remote({"a": 1})
    concoord.upgrade(items, concoord.Map, lambda self: self.set(Box("a"), self.pop("a")), force=True)
    assert items[Box("a")] == 1
