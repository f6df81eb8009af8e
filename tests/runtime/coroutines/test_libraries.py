"""An async library works across snapshots, and a Python with another asyncio is noticed."""

from __future__ import annotations

import asyncio
import importlib
import sys
from collections.abc import Callable
from contextvars import ContextVar
from types import ModuleType
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray.runtime.coroutines import asyncio_private, checks
from concoord_ray.runtime.pickling.python_types import context_variables, library_sentinels
from concoord_ray.runtime.pickling.values.values import encode
from tests.executor.state_machine.log import Log, result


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


@pytest.mark.parametrize("restarts", [False, True])
def test_tenacity_goes_on(restarts: bool) -> None:
    pytest.importorskip("tenacity")
    with concoord.testing.local(restart_every_call=restarts):
        cls: Any = concoord.replicated(determinism="ignore")(type("Uses", (UsesLibraries,), {}))
        assert cls.remote().retry() == 3


LIBRARY = """
import contextvars

class Settings:
    UNSET = object()

    def __init__(self):
        self.level = 1

class Tracer:
    of_class = contextvars.ContextVar("of class")

    def __init__(self):
        self.current = contextvars.ContextVar("of instance")

DEFAULTS = Settings()
TRACER = Tracer()
ON_DEMAND = {}

def variables():
    return Tracer.of_class, TRACER.current, ON_DEMAND.setdefault("key", contextvars.ContextVar("on demand"))
"""


def the_library() -> Any:
    return importlib.import_module("stateful_library")


@pytest.fixture
def install(monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """Import a library. Return a function that imports it anew, as a restarted replica does."""

    def install() -> None:
        library = ModuleType("stateful_library")
        exec(LIBRARY, vars(library))
        monkeypatch.setitem(sys.modules, library.__name__, library)

    install()
    for search in ("_instances", "_sentinels"):
        vars(library_sentinels)[search].cache_clear()
    return install


class UsesGlobals:
    async def hold(self, level: int) -> Any:
        settings, unset = the_library().DEFAULTS, the_library().Settings.UNSET
        settings.level = level
        await asyncio.sleep(1)
        return settings.level, settings is the_library().DEFAULTS, unset is the_library().Settings.UNSET

    async def trace(self) -> list[int]:
        for number, variable in enumerate(the_library().variables()):
            variable.set(number)
        await asyncio.sleep(1)
        return [variable.get(None) for variable in the_library().variables()]


@pytest.mark.parametrize(
    ("call", "expected"),
    [
        pytest.param(("hold", 1), (1, True, True), id="its own instance"),
        pytest.param(("hold", 2), (2, False, True), id="a copy of a changed instance"),
        pytest.param(("trace",), [0, 1, 2], id="context variables"),
    ],
)
def test_a_new_process_finds_what_a_library_keeps(install: Any, call: tuple[Any, ...], expected: Any) -> None:
    log = Log()
    client = log.open()
    client.park(client.create(UsesGlobals), *call)
    snapshot = log.machines[0].snapshot()
    install()
    for machine in log.machines:
        machine.restore(snapshot)
        machine.take_applied()
    assert result(log.pass_time(2)[0]) == expected


@pytest.mark.usefixtures("install")
def test_a_caller_sends_its_own_variable_by_value_though_a_library_leads_to_it() -> None:
    own = the_library().ON_DEMAND["notebook"] = ContextVar[int]("own")
    context_variables.search_libraries()
    assert b"stateful_library" not in encode(own)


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
