"""Equal results have one digest, and different ones have two."""

from __future__ import annotations

import pickle
from datetime import date
from types import SimpleNamespace
from typing import Any

import numpy as np
import pandas as pd
import pytest

from tests.machine.test_reply_digests import Model, faults


def clique(last: int) -> list[Any]:
    """Return nodes that all refer to each other."""
    nodes = [Model(n=n) for n in (*range(20), last)]
    for node in nodes:
        vars(node)["others"] = nodes.copy()
    return nodes


@pytest.mark.parametrize(
    ("answered", "replayed"),
    [
        (1, 2),
        (0, False),
        (None, date(2020, 1, 1)),
        (date(2020, 1, 1), date(2020, 1, 2)),
        ([1, 2], [2, 1]),
        ([0] * 999 + [1], [0] * 1000),
        ([2**70], [2**71]),
        *(
            [{"a": [wrap(index == 617 and n) for index in range(1000)]} for n in (1, 2)]
            for wrap in (str, lambda n: (n,), lambda n: {"n": n}, lambda n: {"n": {n}}, lambda n: Model(n=n))
        ),
        [np.arange(10**5) == n for n in (50_000, 50_001)],
        [clique(last) for last in (1, 2)],
        ({"a": 1, "b": 2}, {"a": 2, "b": 1}),
        ({(1,): 1, None: 2}, {(1,): 2, None: 1}),
        (SimpleNamespace(_a=1), SimpleNamespace(_a=2)),
        (np.arange(3), np.arange(1, 4)),
        [{"table": pd.DataFrame({"a": [n], "b": ["x"], "c": [0.5]})} for n in (1, 2)],
    ],
    ids=lambda each: type(each).__name__,
)
def test_another_answer_is_a_fault(answered: Any, replayed: Any) -> None:
    assert faults(answered, replayed)


@pytest.mark.parametrize(
    ("answered", "replayed"),
    [
        ([(1, 2)] * 2, [(1, 2), pickle.loads(pickle.dumps((1, 2)))]),
        (set([0, 8]), set([8, 0])),  # noqa: C405
        (dict.fromkeys(range(500)), dict.fromkeys(reversed(range(500)))),
        ({"a": 1, "b": 2}, {"b": 2, "a": 1}),
        ({(1,): 1, None: 2}, {None: 2, (1,): 1}),
        (np.eye(2), np.asfortranarray(np.eye(2))),
        (np.dtype(np.longlong), pickle.loads(pickle.dumps(np.dtype(np.longlong)))),
        (set(clique(1)), set(clique(1))),
        (NotImplemented, NotImplemented),  # The object itself, whose state differs.
    ],
    ids=["shared", "set", "dict", "flat dict", "other keys", "array", "dtype", "cycles", "handle"],
)
def test_an_equal_answer_is_no_fault(answered: Any, replayed: Any) -> None:
    assert faults(answered, replayed) == []
