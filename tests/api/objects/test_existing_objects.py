"""``get_if_exists=True`` warns if the existing object has other arguments or another version of its class."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

import concoord_ray as concoord
from concoord_ray.api.objects import creation, spread_families
from concoord_ray.config import Config
from tests.executor.state_machine.log import Log, result


@pytest.fixture(autouse=True)
def ensemble(monkeypatch: pytest.MonkeyPatch) -> None:
    """An ensemble in this process."""
    caller = Log().open()
    tracker = SimpleNamespace(tasks=SimpleNamespace(watch_caller=lambda _: None))
    client = SimpleNamespace(call=lambda command: result(caller.ask(command)), tracker=tracker)
    connection = SimpleNamespace(client=client, plan=SimpleNamespace(name="default", ensemble="here", config=Config()))
    monkeypatch.setattr(creation, "attach_or_init", lambda _: connection)
    monkeypatch.setattr(spread_families, "has_ray", lambda: False)
    monkeypatch.setattr("concoord_ray.api.ensembles.ensemble.has_ray", lambda: False)
    monkeypatch.setattr(creation, "warn_of_libraries", lambda *_: None)


def gpus(*args: Any, **kwargs: Any) -> Any:
    return concoord.Semaphore.options(name="gpus", get_if_exists=True).remote(*args, **kwargs)


def test_get_if_exists_warns_of_other_arguments() -> None:
    gpus(4)
    with pytest.warns(
        concoord.ArgumentsIgnored, match=r"'gpus' exists and was created with value=4; value=8 is ignored"
    ):
        gpus(8)


@pytest.mark.parametrize(("args", "kwargs"), [((4,), {}), ((), {"value": 4}), ((), {}), ((), {"holders_only": False})])
def test_get_if_exists_does_not_warn_of_equal_arguments(args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    gpus(4)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        gpus(*args, **kwargs)


def test_get_if_exists_warns_if_a_condition_has_another_lock() -> None:
    locks = [concoord.Lock.options(name=name).remote() for name in ("one", "two")]
    conditions = concoord.Condition.options(name="shared", get_if_exists=True)
    conditions.remote(locks[0])
    conditions.remote(locks[0])
    with pytest.warns(concoord.ArgumentsIgnored, match="'two'"):
        conditions.remote(locks[1])


@dataclass
class Plan:
    limits: Any


_LONG = "x" * 1000


@pytest.mark.parametrize("way", ["remote", "keyed"])
@pytest.mark.parametrize(
    ("first", "equal", "other"),
    [
        (5, 5.0, "5"),
        (None, None, {}),
        (f"{_LONG}a{_LONG}", f"{_LONG}a{_LONG}", f"{_LONG}b{_LONG}"),
        ({"daily": 100, "on": {"a", "b"}}, {"on": {"b", "a"}, "daily": 100.0}, {"daily": 5, "on": {"a", "b"}}),
        (Plan([*range(99), 1]), Plan([*range(99), 1]), Plan([*range(99), 2])),
        (np.eye(99), np.asfortranarray(np.eye(99)), np.eye(99, k=1)),
        (lambda x: x + 1, lambda x: x + 1, lambda x: x + 2),
    ],
    ids=lambda value: type(value).__name__,
)
def test_any_argument_that_differs_is_warned_of(way: str, first: Any, equal: Any, other: Any) -> None:
    class Quota:
        def __init__(self, plan: Any = (), *more: Any, **named: Any) -> None: ...

    def creator(name: str) -> Any:
        return getattr(concoord.replicated(Quota).options(name=name, get_if_exists=True), way)

    ways: dict[str, Callable[[Any], Any]] = {
        "plan": creator("plan"),
        "more": partial(creator("more"), 0),
        "named": lambda value: creator("named")(any_name=value),
    }
    for name, create in ways.items():
        assert create(first) == create(equal)  # A warning would be an error.
        with pytest.warns(concoord.ArgumentsIgnored, match=f"with another value for {name}"):
            create(other)


def test_a_class_cannot_be_decorated_again_with_another_name() -> None:
    total = type("Total", (), {})
    sales = concoord.replicated(name="sales", get_if_exists=True)(total)
    assert concoord.replicated(name="sales", get_if_exists=True)(total) is sales
    for options in {"name": "refunds"}, {}:
        with pytest.raises(concoord.ConfigurationError, match=r"already decorated with name='sales'.*Total\.options"):
            concoord.replicated(**options)(total)
    assert sales.remote().name == "sales"


def clerk(greeting: str) -> Any:
    """Return a class ``Clerk``; another greeting makes it an edited version."""

    class Clerk:
        def greet(self) -> str:
            return greeting

    return concoord.replicated(Clerk).options(name="clerk", get_if_exists=True)


def test_get_if_exists_warns_once_of_an_edited_class() -> None:
    clerk("hello").remote()
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        clerk("hello").remote()
    edited = clerk("good day")
    place = rf"\(version \w+, {__file__}:\d+\)"
    with pytest.warns(concoord.EditedClassWarning, match=rf"'clerk' exists.*{place} than the one here {place}") as told:
        handles = [edited.remote() for _ in range(2)]
    assert [Path(warning.filename) for warning in told] == [Path(__file__)]
    assert handles[0] == handles[1]
