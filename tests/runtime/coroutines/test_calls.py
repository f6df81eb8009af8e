"""A suspended call is a waiter like any other: what ends it, what it survives, and what its tasks do."""

from __future__ import annotations

import asyncio
import contextlib
import math
from typing import Any
from unittest import mock

import pytest
from msgspec.structs import replace

from concoord_ray.config import Config
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.executor.state_machine.tables.answers import value
from concoord_ray.protocol.applied import TimerRaised
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import CallKey, Cancel, CloseSession, Construct, Delete, EndTask
from concoord_ray.runtime.coroutines import frames
from concoord_ray.runtime.methods import acquires, readonly
from concoord_ray.runtime.timer import call_later
from tests.executor.state_machine.log import Client, Log, calling, error, refused, result
from tests.runtime.coroutines.restored import RebornLog


class Gate:
    def __init__(self) -> None:
        self.opened = asyncio.Event()
        self.lock = asyncio.Lock()
        self.queue: asyncio.Queue[int] = asyncio.Queue()
        self.notes: list[Any] = []

    async def enter(self, name: str = "") -> str:
        self.notes.append(f"came {name}")
        try:
            await self.opened.wait()
        except asyncio.CancelledError:
            self.notes.append(f"cancelled {name}")
            raise
        self.notes.append(f"passed {name}")
        return name

    @acquires
    async def take(self) -> str:
        return await self.enter("taker")

    async def get(self) -> int:
        return await asyncio.wait_for(self.queue.get(), 5)

    async def spin(self) -> None:
        while not self.opened.is_set():  # noqa: ASYNC110
            await asyncio.sleep(0)

    async def ping_pong(self) -> None:
        while True:
            await asyncio.gather(asyncio.create_task(self.lock.acquire()))
            self.lock.release()

    async def fail(self) -> None:
        await asyncio.sleep(1)
        raise KeyError("the key")

    async def await_failure_later(self) -> str:
        task = asyncio.create_task(self.fail())
        assert isinstance(task, asyncio.Task)
        await asyncio.sleep(2)
        try:
            await task
        except KeyError:
            return "caught"
        return "missed"

    async def retry(self) -> None:
        while True:
            with contextlib.suppress(KeyError):
                await asyncio.wait_for(asyncio.create_task(self.fail()), 5)
            for attempt in asyncio.as_completed([self.fail(), self.fail()]):
                with contextlib.suppress(KeyError):
                    await attempt

    async def supervise(self, retrieves: bool = True) -> None:
        failing = asyncio.create_task(self.fail())
        await asyncio.wait([failing, asyncio.create_task(asyncio.sleep(3))])
        if retrieves:
            self.notes.append(repr(failing.exception()))
        await asyncio.sleep(math.inf)

    async def supervise_badly(self) -> None:
        await self.supervise(retrieves=False)

    async def fire_and_forget(self) -> None:
        asyncio.create_task(self.fail()).add_done_callback(self.notes.append)
        await asyncio.sleep(math.inf)

    def start(self, method: str) -> None:
        asyncio.create_task(self._run(getattr(self, method)))  # noqa: RUF006

    async def _run(self, method: Any) -> None:
        await method()

    def open_later(self) -> None:
        call_later(1, self.start, "_open")

    async def _open(self) -> None:
        self.opened.set()

    def open(self) -> None:
        self.opened.set()

    def put(self, item: int) -> None:
        self.queue.put_nowait(item)

    @readonly
    async def peek(self) -> None:
        await self.opened.wait()

    def state(self) -> tuple[list[Any], bool]:
        return self.notes, self.lock.locked()


class Ticker:
    def __init__(self) -> None:
        self.times: list[float] = []
        self.task = asyncio.get_event_loop().create_task(self._tick())

    async def _tick(self) -> None:
        while True:
            self.times.append(asyncio.get_running_loop().time())
            await asyncio.sleep(1)

    def seen(self) -> list[float]:
        return self.times


@pytest.fixture
def client() -> Client:
    return RebornLog().open()


@pytest.fixture
def gate(client: Client) -> int:
    return client.create(Gate)


def results(replies: list[Reply]) -> list[Any]:
    return [result(reply) for reply in replies]


def test_waiters_wake_in_their_order_and_in_the_slot_that_wakes_them(client: Client, gate: int) -> None:
    for name in "abc":
        client.park(gate, "enter", name)
    assert client.log.applied.waiters == 3
    assert results(client.send(calling(gate, "open"))) == [None, "a", "b", "c"]
    assert client.log.applied.waiters == 0


@pytest.mark.parametrize(("timed_out", "refusal"), [(False, "CallCancelled"), (True, "CallTimeout")])
def test_a_cancellation_is_raised_at_the_await(client: Client, gate: int, timed_out: bool, refusal: str) -> None:
    seq = client.park(gate, "enter", "a")
    assert refused(client.send(Cancel(seq, timed_out))[0]) == refusal
    assert client.call(gate, "state")[0] == ["came a", "cancelled a"]


@pytest.mark.parametrize("ending", [CloseSession(), EndTask("task")])
def test_a_call_outlives_its_caller_unless_it_takes(client: Client, gate: int, ending: Any) -> None:
    other = client.log.open()
    other.park(gate, "enter", "a", owner="main@task")
    other.park(gate, "take", owner="main@task")
    other.send(ending)
    client.call(gate, "open")
    assert client.call(gate, "state")[0] == ["came a", "came taker", "cancelled taker", "passed a"]


def test_the_end_of_a_session_denies_no_effect_to_a_call_that_goes_on(client: Client, gate: int) -> None:
    client.park(gate, "enter", "a")
    client.park(gate, "take")
    assert [refused(reply) for reply in client.send(CloseSession())[:2]] == ["OutcomeUnknown", "SessionExpired"]


def test_a_repeat_with_the_same_key_waits_for_the_first_call(client: Client, gate: int) -> None:
    call = replace(calling(gate, "enter", "a"), key=CallKey("key", b"a"))
    first = client.log.open()
    assert first.send(call) == []
    first.send(CloseSession())
    assert client.send(call) == []
    assert refused(client.ask(replace(call, key=CallKey("key", b"b")))) == "IdempotencyError"
    assert results(client.send(calling(gate, "open"))) == [None, "a"]
    assert result(client.ask(call)) == "a"
    assert client.call(gate, "state")[0] == ["came a", "passed a"]


def test_a_cancelled_call_has_used_up_its_key(client: Client, gate: int) -> None:
    call = replace(calling(gate, "enter", "a"), key=CallKey("key", b"a"))
    client.send(call)
    client.send(Cancel(client.seq))
    assert "What it did before remains" in str(error(client.ask(call)))
    assert client.call(gate, "state")[0] == ["came a", "cancelled a"]


def test_the_limit_on_waiting_calls_refuses_only_those_that_have_to_wait() -> None:
    log = Log()
    log.machines = [StateMachine("here", Config(max_parked_calls=1)) for _ in range(2)]
    client = log.open()
    gate = client.create(Gate)
    client.park(gate, "enter", "a")
    assert type(error(client.ask(calling(gate, "enter", "b")))).__name__ == "OutcomeUnknown"
    client.call(gate, "put", 7)
    assert client.call(gate, "get") == 7
    assert client.call(gate, "state")[0] == ["came a", "came b", "cancelled b"]
    assert log.applied.events_of(TimerRaised) == []


def test_a_task_of_the_constructor_goes_on_by_the_ensembles_clock_and_ends_with_its_object(client: Client) -> None:
    ticker = client.create(Ticker)
    for _ in range(3):
        client.log.pass_time(1)
    times = client.call(ticker, "seen")
    assert [round(time - times[0], 3) for time in times] == [0, 1, 2, 3]
    client.ask(Delete(ticker))
    client.log.pass_time(1)
    assert client.log.applied.next_deadline_ns is None


def test_a_new_construction_replaces_the_tasks(client: Client) -> None:
    ticker = client.create(Ticker)
    client.ask(Construct(ticker, "main", b""))
    client.log.pass_time(1)
    assert len(client.call(ticker, "seen")) == 2
    assert len(client.log.machines[0].state.timers.live()) == 1


def test_a_tasks_exception_is_reported_with_its_lines_unless_it_is_awaited(client: Client, gate: int) -> None:
    log = client.log
    client.call(gate, "start", "fail")
    log.pass_time(1)
    (raised,) = log.applied.events_of(TimerRaised)
    assert raised.timer.startswith("the task _run of Gate")
    text = raised.traceback
    assert "in _run\n    await method()\n" in text
    assert 'in fail\n    raise KeyError("the key")\n' in text
    client.park(gate, "await_failure_later")
    log.pass_time(1)
    assert log.applied.events_of(TimerRaised) == []
    assert results(log.pass_time(1)) == ["caught"]
    assert log.applied.events_of(TimerRaised) == []


def test_an_exception_that_a_background_task_catches_is_not_reported(client: Client, gate: int) -> None:
    client.call(gate, "start", "retry")
    for _ in range(3):
        client.log.pass_time(1)
        assert client.log.applied.events_of(TimerRaised) == []


@pytest.mark.parametrize(
    ("method", "reports"), [("supervise", [0, 0, 0]), ("supervise_badly", [0, 0, 1]), ("fire_and_forget", [1, 0, 0])]
)
def test_a_failure_is_reported_only_after_the_wait_for_it(method: str, reports: list[int]) -> None:
    client = (Log() if any(reports) else RebornLog()).open()  # A restored exception is reported without its traceback.
    client.call(client.create(Gate), "start", method)
    for expected in reports:
        client.log.pass_time(1)
        assert len(client.log.applied.events_of(TimerRaised)) == expected


def test_a_long_call_forgets_the_failed_tasks_that_it_has_awaited(client: Client, gate: int) -> None:
    client.park(gate, "retry")
    for _ in range(8):
        client.log.pass_time(1)
    tasks: Any = client.log.machines[0].objects[gate].tasks
    assert len(tasks.pending[1].failed) == 2  # Those of the last ``as_completed``.


@pytest.mark.parametrize("method", ["spin", "ping_pong"])
def test_tasks_that_never_wait_let_other_calls_run(method: str) -> None:
    client = Log().open()
    gate = client.create(Gate)
    client.park(gate, method)
    assert client.call(gate, "open") is None
    assert results(client.log.pass_time(0.01)) == ([None] if method == "spin" else [])


def test_a_read_cannot_wait(client: Client, gate: int) -> None:
    assert "a @readonly method cannot wait" in str(error(client.read(gate, "peek")))


@pytest.mark.parametrize("is_frozen", [False, True])
def test_no_task_runs_during_a_quarantine(client: Client, gate: int, is_frozen: bool) -> None:
    def on_both(act: Any) -> None:
        for machine in client.log.machines:
            act(machine)
            machine.effects.run_callbacks()
            machine.take_applied()

    def begin(machine: StateMachine) -> None:
        if is_frozen:
            machine.quarantine_modes.freeze(gate, value(None))
        else:
            machine.quarantine_modes.suspend(machine.objects[gate], value(None), runs_releases=True, task=0)

    client.park(gate, "enter", "a")
    client.call(gate, "start", "fail")
    on_both(begin)
    client.log.pass_time(5)
    assert client.log.applied.events_of(TimerRaised) == []
    assert client.log.machines[0].objects[gate].instance.notes == ["came a"]
    on_both(lambda machine: machine.quarantine_modes.thaw(gate))
    client.log.pass_time(0.01)
    assert len(client.log.applied.events_of(TimerRaised)) == 1
    assert client.call(gate, "state")[0] == ["came a", "cancelled a"]


def test_a_function_of_asyncio_is_not_looked_up_again_for_each_call() -> None:
    client = Log().open()
    gate = client.create(Gate)
    client.call(gate, "put", 7)
    client.call(gate, "put", 8)
    assert client.call(gate, "get") == 7
    with mock.patch.object(frames, "Definition", wraps=frames.Definition) as made:
        assert client.call(gate, "get") == 8
    assert asyncio.Queue.get.__code__ not in [call.args[0] for call in made.call_args_list]


class Topic:
    def __init__(self) -> None:
        self.subscribers: dict[asyncio.Queue[str], None] = {}

    async def listen(self, name: int) -> int:
        queue: asyncio.Queue[str] = asyncio.Queue()
        self.subscribers[queue] = None
        await queue.get()
        del self.subscribers[queue]
        return name

    def publish(self) -> None:
        for queue in self.subscribers:
            queue.put_nowait("news")


def test_subscribers_in_a_dict_wake_in_their_order(client: Client) -> None:
    """The manual recommends this in place of a set, whose order follows the addresses of the queues."""
    topic = client.create(Topic)
    for name in range(8):
        client.park(topic, "listen", name)
    assert results(client.send(calling(topic, "publish"))) == [None, *range(8)]
