"""A test may replace functions while a thread of a local ensemble is inside the sandbox."""

from __future__ import annotations

import contextlib
import itertools
import logging
from functools import partial
from typing import Any
from unittest import mock

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.executor.sandbox.sandbox import SANDBOX
from concoord_ray.testing import local

#: The sandbox is entered and left twice, and the mock once.
N_STEPS = 6
NAMES = ("get", "wait", "put", "cancel", "kill", "init")


@pytest.fixture(autouse=True)
def _fake_ray(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in NAMES:
        monkeypatch.setattr(ray, name, lambda *_, **__: "of Ray")
    monkeypatch.setattr(logging.Logger, "isEnabledFor", logging.Logger.isEnabledFor)  # No mock may reach other tests.


def call(name: str) -> Any:
    return getattr(ray, name)(None)


def spy(outer: Any, argument: None) -> str:
    return f"seen {outer(argument)}"


@pytest.mark.parametrize(("begin", "end"), list(itertools.combinations(range(N_STEPS), 2)))
def test_a_mock_and_the_sandbox_begin_and_end_in_any_order(begin: int, end: int) -> None:
    with contextlib.ExitStack() as sandbox, contextlib.ExitStack() as mocks:
        for step in range(N_STEPS):
            if step == begin:
                mocks.enter_context(mock.patch.object(logging.Logger, "isEnabledFor", return_value="mocked"))
                for name in NAMES:
                    mocks.enter_context(mock.patch.object(ray, name, partial(spy, getattr(ray, name))))
            elif step == end:
                mocks.close()
            elif SANDBOX.has_this_thread:
                sandbox.close()
            else:
                sandbox.enter_context(SANDBOX)
            is_mocked = begin <= step < end
            assert set(map(call, NAMES)) == {"seen of Ray" if is_mocked else "of Ray"}
            assert logging.root.isEnabledFor(logging.CRITICAL) == ("mocked" if is_mocked else True)


def test_a_local_ensemble_begins_while_another_executes_a_slot() -> None:
    with contextlib.ExitStack() as stack:
        with SANDBOX:
            stack.enter_context(local())
        assert ray.get(concoord.Counter.remote().increment.remote()) == 1
    assert set(map(call, NAMES)) == {"of Ray"}


def test_wrappers_that_mocks_put_back_do_not_pile_up() -> None:
    original = ray.get
    for _ in range(3):
        with contextlib.ExitStack() as mocks, SANDBOX:
            mocks.enter_context(mock.patch.object(ray, "get"))
    with SANDBOX:
        pass
    assert ray.get is original
