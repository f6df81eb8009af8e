"""The texts by which ``get_if_exists`` compares the arguments of constructors."""

from __future__ import annotations

import datetime as dt
import sys
from collections import deque
from types import SimpleNamespace
from typing import Any

import cloudpickle
import numpy as np
import pytest

from concoord_ray.executor.creation.constructor_arguments import argument_texts, default_texts, texts_differ
from concoord_ray.protocol.commands import ObjectInfo
from tests.client.test_idempotency_keys import MAP, Item
from tests.runtime.pickling.digests.test_fingerprints import DIFFERENT, adding


class Quota:
    def __init__(self, plan: Any = 5, *, unit: str = "s") -> None: ...


def text(value: Any) -> str:
    return argument_texts(Quota, (value,), {}, lambda each: each if type(each) is ObjectInfo else None)["plan"]


@pytest.mark.parametrize(
    ("value", "stored"),
    [
        (5.0, "5.0"),
        ("x" * 78, repr("x" * 78)),
        ([1.0, 1.5], "[1.0, 1.5] (hash 9f50a110167e)"),
        (MAP, "<concoord handle Map #1>"),
        (ObjectInfo(1, "prices", "Map", {}), "<concoord handle Map 'prices'>"),
    ],
)
def test_the_text_of_an_argument_is_the_one_that_ensembles_have_stored(value: Any, stored: str) -> None:
    assert text(value) == stored


def test_the_hash_of_objects_in_an_argument_is_the_one_that_the_last_release_has_stored() -> None:
    value = [dt.date(2020, 1, 2), SimpleNamespace(b=1.0), np.arange(3.0), deque([1], 2), int]
    assert text(value).endswith("(hash 2fe247e4defa)" if sys.version_info < (3, 11) else "(hash 85b94aec6103)")


def test_a_replica_shows_an_object_by_its_class_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    in_caller = text([Item("a"), 0.5])
    monkeypatch.setattr("concoord_ray.executor.creation.constructor_arguments.executing", object)
    assert text([Item("a"), 0.5]) == in_caller.replace("Item(name='a')", "<Item>") != in_caller


@pytest.mark.parametrize(
    ("first", "equal", "other"),
    [
        (5, 5.0, "5"),
        ({"a": 1, "b": 2}, {"b": 2.0, "a": 1}, {"a": 1, "b": 2.5}),
        ([MAP], [ObjectInfo(1, None, "Map", {}, version=2)], [ObjectInfo(2, None, "Map", {})]),
        (adding(1), cloudpickle.loads(cloudpickle.dumps(adding(1))), adding(2)),
        (*DIFFERENT["module of a class"], object()),
    ],
)
def test_the_texts_of_arguments_differ_exactly_if_their_values_do(first: Any, equal: Any, other: Any) -> None:
    assert (texts_differ(text(first), text(equal)), texts_differ(text(first), text(other))) == (False, True)


def test_texts_are_found_for_defaults_and_without_a_signature() -> None:
    assert (default_texts(Quota), default_texts(dict)) == ({"plan": "5", "unit": "'s'"}, {})
    assert [*argument_texts(dict, (), {"a": 1}, lambda _: None)] == ["args", "kwargs"]
