"""Which arguments count as equal: for an idempotency key, and for an object that exists already."""

from __future__ import annotations

import cmath
import datetime as dt
import functools
import math
import sys
from collections import OrderedDict
from dataclasses import dataclass
from decimal import Decimal
from http import HTTPStatus
from types import FunctionType, MappingProxyType
from typing import Any

import cloudpickle
import numpy as np
import pandas as pd
import pydantic
import pytest

from concoord_ray.on_ray.caller import handle
from tests.client.test_idempotency_keys import PAYMENT, Item, Payment, fingerprint, nested


class Deposit:
    @dataclass
    class Request:
        amount: int


class Withdrawal:
    @dataclass
    class Request:
        amount: int


def test_nested_classes_with_one_name_are_told_apart() -> None:
    assert fingerprint(Deposit.Request(5)) != fingerprint(Withdrawal.Request(5))
    assert fingerprint(Deposit.Request) != fingerprint(Withdrawal.Request)


def cycle() -> dict[str, Any]:
    made: dict[str, Any] = {}
    made["self"] = made
    return made


def adding(amount: int) -> Any:
    return lambda value: value + amount


def categories(last: str) -> pd.DataFrame:
    return pd.DataFrame({"kind": pd.Categorical(["a", last]), "count": 1, "price": 2})


def using_global(amount: int) -> Any:
    return FunctionType((lambda value: value + SHARED).__code__, {"SHARED": amount, "__name__": "__main__"})


class Route(pydantic.BaseModel):
    weights: list[float] = [0, 1]
    status: int = HTTPStatus.OK


SHARED = ["x"]
EQUAL = {
    "order of a dict": ({"a": 1, "b": {"c": 2, "d": 3}}, {"b": {"d": 3, "c": 2}, "a": 1}),
    "order of a set": ({0, 8, Item("a")}, {Item("a"), 8, 0}),
    "shared or copied": ([SHARED, SHARED], [["x"], ["x"]]),
    "layout of an array": (np.arange(6).reshape(2, 3), np.asfortranarray(np.arange(6).reshape(2, 3))),
    "copy of a table": (categories("b"), categories("b").copy()),
    "cycle": (cycle(), cycle()),
    "model and its JSON": (PAYMENT, Payment.model_validate_json(PAYMENT.model_dump_json())),
    "defaults of a model": (Route(), Route.model_validate_json(Route().model_dump_json())),
    "zeros of a decimal": (Decimal("19.9"), Decimal("19.90")),
    "function": (adding(1), adding(1)),
    "function in a worker": (adding(1), cloudpickle.loads(cloudpickle.dumps(adding(1)))),
}
DIFFERENT = {
    "end of a long list": ([*range(50_000), 1], [*range(50_000), 2]),
    "end of a long text": ("x" * 100_000 + "a", "x" * 100_000 + "b"),
    "item of an array": (np.zeros(50_000), np.concatenate([np.zeros(49_999), [1.0]])),
    "pairs of a dict": ({"a": 1, "b": 2}, {"a": 2, "b": 1}),
    "order of an OrderedDict": (OrderedDict(a=1, b=2), OrderedDict(b=2, a=1)),
    "nesting": ([[1], 2], [[1, 2]]),
    "type": (1, True),
    "attribute": ({Item("a")}, {Item("b")}),
    "closure": (adding(1), adding(2)),
    "body of a lambda": (lambda value: value + 1, lambda value: value - 1),
    "constant of a lambda": (lambda value: value + 1, lambda value: value + 2),
    "default of a lambda": (lambda value, by=1: value + by, lambda value, by=2: value + by),
    "keys of a dict": ({"a": 1}.keys(), {"b": 1}.keys()),
    "proxy of a dict": (MappingProxyType({"a": 1}), MappingProxyType({"a": 2})),
    "iterator": (iter([1]), iter([2])),
    "mask of an array": (np.ma.array([1, 2], mask=[False, True]), np.ma.array([1, 2], mask=[True, False])),
    "label of a category": (categories("b"), categories("c")),
    "global of a lambda": (using_global(1), using_global(2)),
    "parameters of a lambda": (lambda a, b: a, lambda b, a: b),
    "closure of a wrapper": (functools.wraps(cycle)(adding(1)), functools.wraps(cycle)(adding(2))),
    "kind of iterator": (map(bool, [1]), filter(bool, [1])),
    "module of a function": (math.sqrt, cmath.sqrt),
    "module of a class": tuple(type("Order", (), {"__module__": module})() for module in ("shop", "billing")),
    "field of a model": (PAYMENT, PAYMENT.model_copy(update={"fee": 0.5})),
    "fraction in a model": (Route(weights=[0.5]), Route(weights=[0.25])),
    "offset of a time": (PAYMENT.at, PAYMENT.at.replace(tzinfo=None)),
    "last digit of a long decimal": (Decimal("1" * 50), Decimal("1" * 49 + "2")),
    "date": (dt.date(2020, 1, 1), dt.date(2020, 1, 2)),
}


@pytest.mark.parametrize("case", EQUAL)
def test_equal_arguments_have_one_fingerprint(case: str) -> None:
    assert len(set(map(fingerprint, EQUAL[case]))) == 1


@pytest.mark.parametrize("case", DIFFERENT)
def test_different_arguments_have_different_fingerprints(case: str) -> None:
    assert len(set(map(fingerprint, DIFFERENT[case]))) == 2


def test_a_shared_part_is_hashed_once() -> None:
    assert fingerprint(nested(60, 1, width=2)) != fingerprint(nested(60, 2, width=2))


def test_the_classes_of_methods_keep_the_names_that_stored_hashes_contain() -> None:
    """A handle's method may be an argument of a call with an idempotency key, or a global of a replicated class."""
    for name in ("Method", "_GivingBack", "_Iter", "_WithSeveralRefs", "_SpreadContains", "_SpreadConfigure"):
        cls = getattr(handle, name)
        assert (cls.__module__, cls.__qualname__) == ("concoord_ray.on_ray.caller.handle", name)


def test_a_fingerprint_is_the_one_that_the_last_release_has_stored() -> None:
    value = [dt.date(2020, 1, 2), Decimal("1.50"), np.arange(3.0), HTTPStatus.OK, math, int, ..., OrderedDict(a=1)]
    stored = (
        "c123c2eaabf3b47014e03cb3d9aeb74c1ea4" if sys.version_info < (3, 11) else "c12387c35262eb4c18a84819bddbc87bd810"
    )
    assert fingerprint(value).hex() == stored


# The arguments of a constructor.
