"""Async methods through their handles, in a local ensemble."""

from __future__ import annotations

import asyncio
import linecache
import runpy
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.api.objects.class_warnings import EditedClassWarning
from concoord_ray.testing import local
from concoord_ray.testing.in_process import LocalEnsemble


@concoord.replicated
class Rendezvous:
    def __init__(self) -> None:
        self.changed = asyncio.Condition()
        self.arrived: list[str] = []

    async def meet(self, name: str, parties: int) -> list[str]:
        async with self.changed:
            self.arrived.append(name)
            self.changed.notify_all()
            await self.changed.wait_for(lambda: len(self.arrived) >= parties)
            return list(self.arrived)

    async def hold(self, seconds: float) -> str:
        async with self.changed:
            try:
                await asyncio.sleep(seconds)
            finally:
                self.arrived.append("holder")
        return "held"


@concoord.replicated
class EditedRendezvous:
    async def meet(self, name: str, parties: int) -> list[str]:
        """Only a docstring and the layout are new."""
        async with self.changed:
            self.arrived.append(name)
            self.changed.notify_all()

            await self.changed.wait_for(lambda: len(self.arrived) >= parties)
            return list(self.arrived)

    async def hold(self, seconds: float) -> str:
        await asyncio.sleep(seconds)
        return "slept"


@pytest.fixture
def ensemble() -> Iterator[LocalEnsemble]:
    with local() as started:
        yield started


@pytest.fixture
def meeting(ensemble: LocalEnsemble) -> Any:
    return Rendezvous.options(name="meeting").remote()


def line_of(statement: str) -> int:
    """Return the number of the first line of this file that begins with a statement."""
    lines = Path(__file__).read_text().splitlines()
    return next(number for number, line in enumerate(lines, 1) if line.lstrip().startswith(statement))


def test_a_waiting_call_shows_its_line_and_survives_a_restart(ensemble: LocalEnsemble, meeting: Any) -> None:
    first = meeting.meet.remote("a", 2)
    ensemble.wait_for_waiters()
    ensemble.restart()
    (waiting,) = concoord.inspect("meeting").use.waiting
    assert waiting.method == "meet"
    assert waiting.name == f"suspended in Rendezvous.meet at {__file__}:{line_of('await self.changed.wait_for')}"
    assert meeting.meet("b", 2) == ray.get(first) == ["a", "b"]


def test_a_timeout_ray_cancel_and_a_cancelled_aio_run_finally(ensemble: LocalEnsemble, meeting: Any) -> None:
    async def cancel_aio() -> None:
        task = asyncio.ensure_future(meeting.hold.aio(1000))
        await asyncio.to_thread(ensemble.wait_for_waiters)
        task.cancel()
        await asyncio.wait([task])

    with pytest.raises(concoord.CallTimeout):
        meeting.hold.options(timeout=0.01)(1000)
    ref = meeting.hold.remote(1000)
    ensemble.wait_for_waiters()
    ray.cancel(ref)
    assert meeting.meet("a", 0) == ["holder", "holder", "a"]
    asyncio.run(cancel_aio())
    assert meeting.meet("b", 0) == ["holder", "holder", "a", "holder", "b"]


def test_an_upgrade_leaves_only_the_changed_functions_in_older_code(ensemble: LocalEnsemble, meeting: Any) -> None:
    met = meeting.meet.remote("a", 3)
    held = meeting.hold.remote(1000)
    ensemble.wait_for_waiters(2)
    place = f"test_handles.py:{line_of('await asyncio.sleep(seconds)')}"
    with pytest.warns(EditedClassWarning, match=rf"older code: 1 call of hold, suspended in .*{place}\.$"):
        concoord.upgrade(meeting, EditedRendezvous)
    ensemble.advance(1000)
    assert ray.get(held) == "held"
    ensemble.restart()
    assert "EditedRendezvous.meet" in str(concoord.inspect("meeting").use.waiting[0].name)
    assert meeting.meet("b", 3) == ray.get(met) == ["a", "holder", "b"]


def test_keys_of_a_family_stay_while_a_call_is_suspended(ensemble: LocalEnsemble) -> None:
    rooms = Rendezvous.options(name="rooms", idle_ttl=10).keyed()
    first = rooms["busy"].meet.options(idempotency_key="a").remote("a", 2)
    assert rooms["idle"].meet("a", 1) == ["a"]
    ensemble.wait_for_waiters()
    ensemble.advance(100)
    assert rooms["idle"].meet("b", 1) == ["b"]
    assert rooms["busy"].meet("b", 2) == ray.get(first) == ["a", "b"]


class Order:
    def __init__(self) -> None:
        self.steps: list[str] = []
        self.approved = asyncio.Event()
        self.task = asyncio.create_task(self._run())

    async def _run(self) -> None:
        self.steps.append(f"charged at {concoord.now():.0f}")
        await self.approved.wait()

    async def approve(self) -> list[str]:
        self.approved.set()
        await self.task
        return self.steps

    def charges(self) -> list[str]:
        return self.steps


def test_a_key_stays_while_its_task_waits_for_an_event(ensemble: LocalEnsemble) -> None:
    orders = concoord.replicated(Order).options(name="orders", idle_ttl=10).keyed()
    charges = orders[17].charges()
    ensemble.advance(100)
    ensemble.restart()
    ensemble.advance(100)
    assert orders[17].approve() == charges
    ensemble.advance(100)
    assert 17 not in orders


def test_the_actor_of_rays_queue_runs_as_it_is(ensemble: LocalEnsemble, rays_queue: Any) -> None:
    queue: Any = concoord.replicated(type("Queue", (rays_queue._QueueActor,), {})).remote(1)
    late = queue.get.remote(timeout=5)
    got = queue.get.remote()
    ensemble.wait_for_waiters(2)
    ensemble.restart()
    ensemble.advance(5)
    with pytest.raises(rays_queue.Empty):
        ray.get(late)
    queue.put(1)
    assert ray.get(got) == 1


@concoord.replicated
class Inverter:
    def __init__(self) -> None:
        self.numbers: asyncio.Queue[int] = asyncio.Queue()
        self.task = asyncio.create_task(self._invert())

    async def _invert(self) -> float:
        return 1 / await self.numbers.get()

    def put(self, number: int) -> None:
        self.numbers.put_nowait(number)


def test_a_task_that_fails_when_a_call_wakes_it_is_logged(
    ensemble: LocalEnsemble, caplog: pytest.LogCaptureFixture
) -> None:
    Inverter.remote().put(0)
    assert "the task _invert of Inverter" in caplog.text
    assert "ZeroDivisionError" in caplog.text


MODULE = """
import asyncio
import concoord_ray as concoord

class Helper:
    async def nap(self):
        return await asyncio.sleep(0, "rested")

@concoord.replicated
class Sleeper:
    async def rest(self):
        return await Helper().nap()
"""


def test_a_class_needs_its_file_only_when_it_is_decorated(ensemble: LocalEnsemble, tmp_path: Path) -> None:
    path = tmp_path / "sleeper.py"
    path.write_text(MODULE)
    sleeper = runpy.run_path(str(path))["Sleeper"]
    path.unlink()
    linecache.clearcache()
    assert sleeper.remote().rest() == "rested"
