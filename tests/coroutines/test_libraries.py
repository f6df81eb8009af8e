"""An async library works across snapshots, and a Python with another asyncio is noticed."""

from __future__ import annotations

import asyncio
import importlib
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray.coroutines import asyncio_private, checks


class UsesLibraries:
    def __init__(self) -> None:
        self.n_attempts = 0

    async def retry(self) -> int:
        tenacity = importlib.import_module("tenacity")
        async for attempt in tenacity.AsyncRetrying(wait=tenacity.wait_fixed(0.01)):
            with attempt:
                self.n_attempts += 1
                await asyncio.sleep(0)
                assert self.n_attempts == 3
        return self.n_attempts

    async def move_on(self) -> Any:
        anyio = importlib.import_module("anyio")
        async with anyio.Lock():
            with anyio.move_on_after(0.01) as scope:
                await anyio.sleep(20)
        return scope.cancelled_caught


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(("library", "method", "expected"), [("tenacity", "retry", 3), ("anyio", "move_on", True)])
def test_a_library_goes_on(library: str, method: str, expected: Any, restarts: bool) -> None:
    pytest.importorskip(library)
    with concoord.testing.local(restart_every_call=restarts):
        cls: Any = concoord.replicated(determinism="ignore")(type("Uses", (UsesLibraries,), {}))
        assert getattr(cls.remote(), method)() == expected


def test_the_decorator_refuses_a_cache_of_tasks_that_all_objects_would_share() -> None:
    cached = pytest.importorskip("async_lru").alru_cache(asyncio.sleep)
    with pytest.raises(concoord.NotDeterministic, match="'_cached' has an alru_cache"):
        concoord.replicated(type("Caches", (UsesLibraries,), {"_cached": cached}))


def test_the_trial_of_asyncio_passes() -> None:
    assert asyncio_private.failed_assumption() == ""


def test_another_asyncio_costs_only_the_classes_that_use_it(monkeypatch: pytest.MonkeyPatch) -> None:
    class Sleeps:
        async def sleep(self) -> None:
            await asyncio.sleep(0)

    class Plain:
        def one(self) -> int:
            return 1

    monkeypatch.setattr(checks, "failed_assumption", asyncio_private.failed_assumption.__wrapped__)
    monkeypatch.setattr(asyncio_private, "_BARE_YIELD", None)
    with concoord.testing.local():
        with pytest.raises(concoord.ConfigurationError, match=r"Sleeps uses asyncio.*is_bare_yield"):
            concoord.replicated(Sleeps).remote()
        assert concoord.replicated(Plain).remote().one() == 1
