"""Misbehaving exceptions and results reach their callers on every path, and all replicas keep running.

``tests/executor/state_machine/test_bad_input.py`` has more cases; here are those that could break Ray or the caller's
process.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any, NoReturn

import pytest
import ray

import concoord_ray as concoord
from concoord_ray import Handle
from tests.integration.members import await_all_alive
from tests.integration.samples import Call, by_aio, by_remote, every_path

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.usefixtures("ensemble")]


class NoAttributes(Exception):
    """An exception without readable attributes."""

    def __getattribute__(self, name: str) -> Any:
        raise ZeroDivisionError(name)


class NoText(Exception):
    def __str__(self) -> str:
        raise LookupError("no text")

    __repr__ = __str__


class NoArgs(Exception):
    @property
    def args(self) -> Any:
        raise LookupError("no args")


class OddPickle(Exception):
    def __reduce__(self) -> Any:
        return int, ("not a number",)


class AnySay:
    """Has every attribute, and can be called."""

    def __getattr__(self, name: str) -> Any:
        return AnySay()

    def __call__(self, *_: Any) -> Any:
        return AnySay()


class MessState:
    def __init__(self) -> None:
        self.calls = 0
        self.other: Any = None

    def fail(self, kind: type[Exception]) -> NoReturn:
        self.calls += 1
        raise kind("on purpose")

    def give(self, kind: type) -> Any:
        self.calls += 1
        return kind()

    def keep(self, other: Any) -> None:
        self.other = other

    def give_kept(self) -> Any:
        return self.other

    @concoord.readonly
    def counted(self) -> int:
        return self.calls


Mess = concoord.replicated(determinism="ignore")(MessState)


@pytest.fixture(scope="module")
def mess(ensemble: concoord.Ensemble) -> Iterator[Handle[Any]]:
    """One object for all tests. At the end no replica may have restarted."""
    before = [replica.incarnation for replica in await_all_alive(ensemble.name).replicas]
    made: Handle[Any] = Mess.options(name="mess", ensemble=ensemble.name).remote()
    yield made
    assert [replica.incarnation for replica in await_all_alive(ensemble.name).replicas] == before
    concoord.delete(made)


@every_path
@pytest.mark.parametrize("kind", [NoAttributes, NoText, NoArgs, OddPickle])
def test_an_unusual_exception_reaches_its_caller(call: Call, kind: type[Exception], mess: Handle[Any]) -> None:
    before = call(mess.counted)
    told = error_of(call, mess.fail, kind)
    if kind is NoAttributes and call is by_remote:  # Ray cannot serialize it.
        assert told is ray.exceptions.UnserializableException
    else:
        assert kind in told.__mro__
    assert call(mess.counted) == before + 1


def error_of(call: Call, method: Any, *args: Any) -> type:
    """Return the type of a call's exception. It is caught at once, since some of these break asyncio's own tasks."""

    async def main() -> type:
        try:
            await method.aio(*args)
        except Exception as error:
            return type(error)
        raise AssertionError("nothing was raised")

    if call is by_aio:
        return asyncio.run(main())
    try:
        call(method, *args)
    except Exception as error:
        return type(error)
    raise AssertionError("nothing was raised")


@every_path
def test_an_object_with_every_attribute_can_be_a_result(call: Call, mess: Handle[Any]) -> None:
    assert type(call(mess.give, AnySay)).__name__ == "AnySay"
    mess.keep(AnySay())
    assert type(call(mess.give_kept)).__name__ == "AnySay"
