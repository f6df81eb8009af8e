"""Tests of handles under a framework's inspection, and of methods with a library's decorator."""

from __future__ import annotations

import asyncio
import collections.abc
import contextlib
import inspect
import sys
from collections.abc import Iterator
from types import ModuleType
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray.runtime.pickling.class_versions.code_versions import version_of

pytestmark = pytest.mark.usefixtures("restarting")


@pytest.fixture
def restarting() -> Iterator[None]:
    with concoord.testing.local(restart_every_call=True):
        yield


def protocols_of(value: Any) -> set[str]:
    names = "Awaitable", "Iterable", "AsyncIterable", "Sized", "Container"
    return {name for name in names if isinstance(value, getattr(collections.abc, name))}


def test_a_handle_claims_only_the_protocols_that_work() -> None:
    class Inspector:
        async def look(self, handle: Any, family: Any) -> Any:
            return protocols_of(handle) | protocols_of(family), await family.__contains__.remote("key")

    cls: Any = concoord.replicated(Inspector)
    handle = cls.remote()
    family = cls.options(name="inspectors").keyed()
    assert not inspect.isawaitable(handle)
    assert protocols_of(handle) == protocols_of(handle.look) == set()
    assert protocols_of(family) == {"Container", "Sized"}
    assert handle.look(handle, family) == (set(), False)


def class_with_wrapt(factor: int) -> Any:
    @pytest.importorskip("wrapt").decorator
    def scaled(wrapped: Any, _instance: Any, args: Any, _kwargs: Any) -> Any:
        return wrapped(factor * args[0])

    class Echo:
        @scaled
        async def echo(self, number: int) -> int:
            return await asyncio.sleep(0.01, number)

    return concoord.replicated(Echo)


def test_a_decorator_of_wrapt_is_sent_and_counts_for_the_version() -> None:
    assert class_with_wrapt(3).remote().echo(2) == 6
    assert (
        version_of(class_with_wrapt(3)).id == version_of(class_with_wrapt(3)).id != version_of(class_with_wrapt(4)).id
    )


def test_a_decorator_that_cannot_be_pickled_is_named() -> None:
    class Span(contextlib.ContextDecorator):
        def __init__(self) -> None:
            self.events = (event for event in "ab")

    class Traced:
        @Span()
        def work(self) -> None:
            pass

    with pytest.raises(
        TypeError, match=r"Traced\.work cannot go to replicas: its decorator @Span\(\) keeps a generator"
    ):
        concoord.replicated(Traced).remote()


def test_a_tool_that_has_rewritten_an_async_method_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    class Rewritten:
        async def wait(self) -> None:
            await asyncio.sleep(0)

    code = Rewritten.wait.__code__
    Rewritten.wait.__code__ = code.replace(co_names=(code.co_names[0], "_cell_abcd_sleep"))
    monkeypatch.setitem(sys.modules, "marimo", ModuleType("marimo"))
    with pytest.raises(concoord.NotDeterministic, match=r"marimo has changed its code.*leading underscore"):
        concoord.replicated(Rewritten)
