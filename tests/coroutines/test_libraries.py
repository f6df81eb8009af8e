"""An async library works across snapshots, and a Python with another asyncio is noticed."""

from __future__ import annotations

import asyncio
import importlib
import sys
import weakref
from collections.abc import Callable
from contextvars import ContextVar
from types import ModuleType
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray.coroutines import asyncio_private, checks
from concoord_ray.pickling import context_variables, library_sentinels
from concoord_ray.pickling.values import encode
from concoord_ray.protocol.snapshots import SnapshotFailed
from tests.coroutines.restored import RebornLog
from tests.state_machine.log import Log, creation, error, result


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


@pytest.mark.thorough
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(("library", "method", "expected"), [("tenacity", "retry", 3), ("anyio", "move_on", True)])
def test_a_library_goes_on(library: str, method: str, expected: Any, restarts: bool) -> None:
    pytest.importorskip(library)
    with concoord.testing.local(restart_every_call=restarts):
        cls: Any = concoord.replicated(determinism="ignore")(type("Uses", (UsesLibraries,), {}))
        assert getattr(cls.remote(), method)() == expected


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
MARKERS, LIMITS, TAGS = [], {"most": 1}, {"a"}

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
    for search in ("_instances", "_sentinels", "_collections"):
        vars(library_sentinels)[search].cache_clear()
    return install


class UsesGlobals:
    async def hold(self, level: int) -> Any:
        settings, unset = the_library().DEFAULTS, the_library().Settings.UNSET
        settings.level = level
        await asyncio.sleep(1)
        return settings.level, settings is the_library().DEFAULTS, unset is the_library().Settings.UNSET

    async def hold_collections(self, most: int) -> Any:
        names = "MARKERS", "LIMITS", "TAGS"
        held = {name: getattr(the_library(), name) for name in names}
        self.limits = held["LIMITS"]
        self.limits["most"] = most
        await asyncio.sleep(1)
        assert self.limits is held["LIMITS"]
        return self.limits["most"], [name for name in names if held[name] is getattr(the_library(), name)]

    async def trace(self) -> list[int]:
        for number, variable in enumerate(the_library().variables()):
            variable.set(number)
        await asyncio.sleep(1)
        return [variable.get(None) for variable in the_library().variables()]


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("call", "expected"),
    [
        pytest.param(("hold", 1), (1, True, True), id="its own instance"),
        pytest.param(("hold", 2), (2, False, True), id="a copy of a changed instance"),
        pytest.param(("hold_collections", 1), (1, ["MARKERS", "LIMITS", "TAGS"]), id="its own collections"),
        pytest.param(("hold_collections", 2), (2, ["MARKERS", "TAGS"]), id="a copy of a changed collection"),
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


@pytest.mark.thorough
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


def test_a_signal_that_knows_its_receivers_by_address_is_refused() -> None:
    signal = type("Signal", (), {"__module__": "blinker.base"})
    with pytest.raises(TypeError, match="memory addresses"):
        encode(type("NamedSignal", (signal,), {})())


class Emits:
    def __init__(self, *, at_once: bool) -> None:
        if at_once:
            self.connect()

    def connect(self, *, weak: bool = False) -> None:
        self.signal = type("Signal", (), {"__module__": "blinker.base"})()
        self.signal.receivers = {1: weakref.ref(self) if weak else abs}

    def send(self, value: int) -> list[int]:
        return [receiver(value) for receiver in self.signal.receivers.values()]


def test_a_snapshot_holds_the_signals_that_the_last_release_could_hold() -> None:
    client = RebornLog().open()
    assert "memory addresses" in str(error(client.ask(creation(Emits, at_once=True))))
    object_id = client.create(Emits, at_once=False)
    client.call(object_id, "connect")
    assert client.call(object_id, "send", -1) == [1]
    client.call(object_id, "connect", weak=True)
    with pytest.raises(SnapshotFailed, match=r"cannot pickle 'Signal' object.*memory addresses"):
        client.log.machines[0].snapshot()
