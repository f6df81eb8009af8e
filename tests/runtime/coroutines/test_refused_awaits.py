"""An await that is refused has taken nothing, however often that happens."""

from __future__ import annotations

import asyncio
import re
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, nullcontext
from contextvars import ContextVar
from typing import Any

import pytest

from tests.executor.state_machine.log import Client, Log, calling, error
from tests.runtime.coroutines.restored import RebornLog

MATCH: ContextVar[Any] = ContextVar("match")


def unpicklable() -> Any:
    return re.match("a", "a")


class Proxy:
    def __init__(self, target: Any) -> None:
        self.target = target

    def __getattr__(self, name: str) -> Any:
        return getattr(self.target, name)


def set_stray_variable() -> None:
    ContextVar[int]("stray").set(1)


class Worker:
    def __init__(self) -> None:
        self.jobs: asyncio.Queue[int] = asyncio.Queue()
        self.done: list[Any] = []
        self.shared: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def put(self, job: int) -> None:
        self.jobs.put_nowait(job)

    def state(self) -> tuple[int, list[Any], bool]:
        return self.jobs.qsize(), self.done, self.shared.cancelled()

    def _awaitable(self, form: str) -> Any:
        get = self.jobs.get
        forms: dict[str, Any] = {
            "gather": lambda: asyncio.gather(get(), asyncio.gather(get()), self.shared),
            "task": lambda: asyncio.create_task(get()),
            "shield": lambda: asyncio.shield(get()),
            "wait": lambda: asyncio.wait([asyncio.create_task(get())]),
            "wait_for": lambda: asyncio.wait_for(get(), 5),
            "wait_for a shared future": lambda: asyncio.wait_for(self.shared, 5),
            "as_completed": lambda: next(asyncio.as_completed([asyncio.create_task(get())])),
        }
        return forms[form]()

    async def _mark(self) -> None:
        self.done.append("unrelated")

    async def once(self, form: str) -> None:
        self.task = asyncio.create_task(self._mark())
        with nullcontext(unpicklable()):
            await self._awaitable(form)

    @contextmanager
    def _matching(self) -> Iterator[None]:
        found = unpicklable()
        yield
        found.group()

    async def in_manager(self) -> None:
        with self._matching():
            job = await self.jobs.get()
        self.done.append(job)

    async def in_target(self) -> None:
        found = unpicklable()
        self.done[found.start() : 0] = [await self.jobs.get()]

    async def in_proxy(self) -> None:
        self.done.append((Proxy(1), await self.jobs.get()))

    async def in_context(self) -> None:
        MATCH.set(unpicklable())
        self.done.append((await self.jobs.get(), MATCH.get().group()))

    async def in_stray_context(self) -> None:
        set_stray_variable()
        await self.jobs.get()

    async def hides_in_context(self) -> None:
        MATCH.set([*range(1000), unpicklable()])
        await asyncio.sleep(1)

    async def _work(self, method: str) -> None:
        found = unpicklable()
        while True:
            try:
                if not method:
                    self.done.append((await self.jobs.get(), found.group()))
                else:
                    await getattr(self, method)()
            except TypeError:
                continue

    def start(self, method: str) -> None:
        self.task = asyncio.create_task(self._work(method))

    async def stop(self) -> None:
        self.task.cancel()
        await asyncio.wait([self.task])

    @asynccontextmanager
    async def _releasing(self) -> AsyncIterator[None]:
        try:
            yield
        finally:
            self.done.append(await asyncio.sleep(0, "released"))

    async def cleans_up(self) -> None:
        found = unpicklable()
        async with self._releasing():
            await self.jobs.get()
            found.group()

    async def makes_task(self, **options: Any) -> None:
        await asyncio.Task(self.jobs.get(), loop=asyncio.get_running_loop(), **options)


@pytest.fixture
def client() -> Client:
    return RebornLog().open()


@pytest.mark.parametrize(
    "form", ["gather", "task", "shield", "wait", "wait_for", "wait_for a shared future", "as_completed"]
)
def test_only_what_was_started_for_the_await_is_cancelled(client: Client, form: str) -> None:
    worker = client.create(Worker)
    assert "cannot keep" in str(error(client.ask(calling(worker, "once", form))))
    client.call(worker, "put", 1)
    assert client.call(worker, "state") == (1, ["unrelated"], False)


@pytest.mark.parametrize(
    ("method", "text"),
    [
        ("in_manager", r"yield in Worker._matching at .* the variable 'found'"),
        ("in_target", "the variable 'found'"),
        ("in_context", r"in_context at .* the context variable 'match' since that has a Match"),
        ("in_proxy", "has a Proxy"),
        ("in_stray_context", "the context variable 'stray'"),
        ("makes_task", r"Write asyncio.create_task"),
    ],
)
def test_the_error_comes_at_once_and_names_the_cause(client: Client, method: str, text: str) -> None:
    assert re.search(text, str(error(client.ask(calling(client.create(Worker), method)))))


@pytest.mark.skipif(sys.version_info < (3, 12), reason="eager tasks are new in Python 3.12")
def test_an_eager_task_of_asyncio_is_refused_too(client: Client) -> None:
    reply = client.ask(calling(client.create(Worker), "makes_task", eager_start=True))
    assert "Write asyncio.create_task" in str(error(reply))


@pytest.mark.parametrize("method", ["", "in_manager", "in_context"])
def test_a_loop_that_catches_the_error_loses_no_job_and_can_be_cancelled(client: Client, method: str) -> None:
    worker = client.create(Worker)
    client.call(worker, "start", method)
    for job in range(3):
        client.call(worker, "put", job)
        client.log.pass_time(1.1)
    n_left, done, _ = client.call(worker, "state")
    assert n_left + len(done) == 3
    client.call(worker, "stop")


def test_the_cleanup_after_a_refusal_may_wait(client: Client) -> None:
    worker = client.create(Worker)
    assert "the variable 'found'" in str(error(client.ask(calling(worker, "cleans_up"))))
    assert client.call(worker, "state") == (0, ["released"], False)


def test_a_snapshot_drops_a_context_variable_that_the_suspension_has_missed() -> None:
    client = Log().open()
    client.park(client.create(Worker), "hides_in_context")
    for machine in client.log.machines:
        machine.save()
        assert machine.save()[1] == []
    assert "the context variable 'match'" in str(error(client.log.pass_time(1)[0]))
