"""A construct or value that cannot be kept is refused with its line, and costs no object."""

from __future__ import annotations

import asyncio
import collections
import re
import sqlite3
import sys
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest

import concoord_ray as concoord
from concoord_ray.errors import NotDeterministic
from concoord_ray.executor.state_machine.effects import effects
from concoord_ray.protocol.user_code_faults import FaultKind
from concoord_ray.runtime.pickling.state.probe_pickling import is_savable
from tests.executor.state_machine.log import Client, Log, calling, error, result
from tests.runtime.coroutines.restored import RebornLog
from tests.runtime.coroutines.test_identities import check
from tests.runtime.pickling.releases import Load


class Keeper:
    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.table = collections.OrderedDict(a=1, b=2)
        self.queue: asyncio.Queue[int] = asyncio.Queue()

    async def needs_generator(self) -> int:
        numbers = {"inner": (n for n in range(3))}
        async with self.lock:
            await asyncio.wait_for(self.queue.get(), 5)
        return next(numbers["inner"])

    async def needs_connection(self) -> None:
        with closing(sqlite3.connect(":memory:")):
            await asyncio.sleep(1)

    async def leaves_match(self) -> str:
        found = re.match("a", "ab")
        text = found.group() if found else ""
        await asyncio.sleep(1)
        return text

    async def reads_match_again(self) -> None:
        found = re.match("a", "ab")
        for _ in range(2):
            assert found
            await asyncio.sleep(1)

    async def hides_generator(self) -> int:
        items: list[Any] = [*range(1000), (n for n in range(3))]
        await asyncio.sleep(1)
        return len(items)

    async def keeps_arrays(self, size: int) -> int:
        arrays = [np.ones(size) for _ in range(50)]
        await asyncio.sleep(1)
        return sum(map(len, arrays))

    async def loops(self, view: str) -> list[Any]:
        seen = []
        for item in getattr(self.table, view)():
            seen.append(item)
            await asyncio.sleep(1)
        return seen

    async def awaits_thread(self) -> None:
        start = asyncio.get_running_loop().run_in_executor
        await start(None, print)

    def set(self, key: str, value: int) -> None:
        self.table[key] = value

    def is_usable(self) -> bool:
        self.queue.put_nowait(1)
        return not self.lock.locked()

    def size(self) -> int:
        return self.queue.qsize()


@pytest.fixture
def client() -> Client:
    return RebornLog().open()


@pytest.mark.parametrize(
    ("method", "text"),
    [
        (
            "needs_generator",
            r"needs_generator at .*test_refusals.py:\d+ cannot keep the variable 'numbers'.* generator",
        ),
        ("needs_connection", r"needs_connection at .*test_refusals.py:\d+ cannot keep .* Connection"),
        ("awaits_thread", "cannot use a thread"),
    ],
)
def test_an_await_that_cannot_be_kept_raises_and_cleans_up(client: Client, method: str, text: str) -> None:
    keeper = client.create(Keeper)
    failure = error(client.ask(calling(keeper, method)))
    assert type(failure) is TypeError
    assert re.search(text, str(failure))
    assert client.call(keeper, "is_usable")
    assert client.call(keeper, "size") == 1


def test_a_variable_that_is_left_over_does_no_harm(client: Client) -> None:
    client.park(client.create(Keeper), "leaves_match")
    assert result(client.log.pass_time(1)[0]) == "a"


@pytest.mark.parametrize("size", [10, 10_000])
def test_arrays_are_kept_and_one_pickler_tries_them(client: Client, size: int) -> None:
    keeper = client.create(Keeper)
    with mock.patch.object(effects, "is_savable", wraps=is_savable) as tried:
        client.park(keeper, "keeps_arrays", size)
    assert tried.call_count == len(client.log.machines)
    assert result(client.log.pass_time(1)[0]) == 50 * size


def test_a_variable_that_was_dropped_says_so_when_it_is_read(client: Client) -> None:
    client.park(client.create(Keeper), "reads_match_again")
    assert "cannot keep the variable 'found'" in str(error(client.log.pass_time(1)[0]))


def test_a_snapshot_drops_a_variable_that_the_suspension_has_missed() -> None:
    client = Log().open()
    client.park(client.create(Keeper), "hides_generator")
    for machine in client.log.machines:
        (fault,) = machine.save()[1]
        assert fault.kind is FaultKind.CACHE  # Its record has all replicas drop the variable, and quarantines nothing.
        assert machine.save()[1] == []
    assert "cannot keep the variable 'items'" in str(error(client.log.pass_time(1)[0]))


@pytest.mark.parametrize(("view", "seen"), [("keys", ["a", "b"]), ("values", [1, 3]), ("items", [("a", 1), ("b", 3)])])
def test_a_loop_over_a_dict_follows_it(client: Client, view: str, seen: list[Any]) -> None:
    keeper = client.create(Keeper)
    client.park(keeper, "loops", view)
    client.call(keeper, "set", "b", 3)
    client.log.pass_time(1)
    assert result(client.log.pass_time(1)[0]) == seen
    client.park(keeper, "loops", view)
    client.call(keeper, "set", "c", 4)
    assert "changed size during iteration" in str(error(client.log.pass_time(1)[0]))


WITHOUT_SOURCE = """
import asyncio
class Typed:
    async def ready(self):
        return await self._one()
    async def _one(self):
        return 1
    async def wait(self):
        await asyncio.sleep(1)
"""


def test_a_function_without_source_runs_until_it_has_to_wait(client: Client) -> None:
    namespace: dict[str, Any] = {"__name__": "typed_in"}
    exec(WITHOUT_SOURCE, namespace)
    with pytest.raises(NotDeterministic, match="wait cannot be suspended, because it has no source text"):
        concoord.replicated(namespace["Typed"])
    typed = client.create(namespace["Typed"])
    assert client.call(typed, "ready") == 1
    assert "cannot be suspended in wait (<string>:8)" in str(error(client.ask(calling(typed, "wait"))))
    assert client.log.applied.next_deadline_ns is None


class AwaitsExecutor:
    async def ask(self, loop: Any) -> Any:
        return await self._ask(loop)

    async def _ask(self, loop: Any) -> Any:
        return await loop.run_in_executor(None, print)


class AwaitsThread:
    async def ask(self) -> None:
        await asyncio.to_thread(print)


class AwaitsInGuard:
    async def ask(self, value: int) -> None:
        match value:
            case 1 if await asyncio.sleep(0, result=True):
                pass


@pytest.mark.parametrize(
    ("cls", "text"),
    [
        (AwaitsExecutor, "AwaitsExecutor._ask awaits a thread"),
        (AwaitsThread, r"asyncio.to_thread\(\)"),
        (AwaitsInGuard, "has an await in the guard of a case"),
    ],
)
def test_the_decorator_refuses_what_it_can_see(cls: type, text: str) -> None:
    with pytest.raises(NotDeterministic, match=rf"{text}.*test_refusals.py:\d+"):
        concoord.replicated(cls)


COMPENSATING = """
import asyncio

class Trip:
    async def book(self, fails):
        await asyncio.sleep(0.5)
        if fails:
            raise ValueError("no room")

    async def plan(self):
        failed = ()
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self.book(False))
                tasks.create_task(self.book(True))
        CLAUSE as group:
            failed = group.exceptions
            INSIDE
        await asyncio.sleep(0.5)
        return repr(failed)
"""


@pytest.mark.skipif(sys.version_info < (3, 11), reason="except* is new in Python 3.11")
def test_the_advice_for_an_await_in_except_star_works(load: Load, tmp_path: Path) -> None:
    def trip(clause: str, inside: str) -> Any:
        source = COMPENSATING.replace("CLAUSE", clause).replace("INSIDE", inside)
        path = tmp_path / f"trip{len(source)}.py"
        path.write_text(source)
        return load(source, path.stem, str(tmp_path)).Trip

    with pytest.raises(
        NotDeterministic, match=r"except\* clause: .*:16\. Save .* after the try .*except ExceptionGroup"
    ):
        concoord.replicated(trip("except* ValueError", "await asyncio.sleep(0.5)"))
    check(trip("except* ValueError", "pass"), "plan")
    check(trip("except ExceptionGroup", "await asyncio.sleep(0.5)"), "plan")


def test_the_decorator_refuses_a_lock_that_all_objects_would_share() -> None:
    with pytest.raises(NotDeterministic, match=r"'guard' is an asyncio.Lock that all objects of Shared would share"):
        concoord.replicated(type("Shared", (Keeper,), {"guard": asyncio.Lock()}))
