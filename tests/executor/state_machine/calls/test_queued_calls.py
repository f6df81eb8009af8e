"""``max_concurrency`` in the state machine. One of the two machines is restored from a snapshot before every slot."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace

from concoord_ray.config import Config
from concoord_ray.executor.outgoing.call_arguments import encode_arguments
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.protocol.applied import TimerRaised
from concoord_ray.protocol.callers import CallSite
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import (
    Call,
    CallKey,
    Cancel,
    CloseSession,
    Construct,
    Delete,
    EndTask,
    Resume,
    decode_refusal,
)
from concoord_ray.protocol.user_code_faults import FaultKind
from concoord_ray.runtime.context import current
from concoord_ray.runtime.methods import acquires, blocking, readonly, releases
from concoord_ray.runtime.timer import call_later
from concoord_ray.threadingobject import DEvent, DLock
from tests.executor.state_machine.lifecycle.test_reinstate import copy_of
from tests.executor.state_machine.log import (
    Client,
    Handle,
    Log,
    calling,
    creation,
    for_good,
    refused,
    result,
    upgrading,
)
from tests.executor.state_machine.quarantine.test_quarantine import JudgedLog

IN_TASK = "main@task"


class Desk:
    def __init__(self) -> None:
        self.notes: list[Any] = []
        self.lock = DLock()
        self.bell = DEvent()

    async def work(self, name: str, seconds: float = 1) -> str:
        self.notes.append(f"+{name}")
        try:
            await asyncio.sleep(seconds)
        finally:
            self.notes.append(f"-{name}")
        return name

    async def tidy_up_slowly(self) -> None:
        try:
            await asyncio.sleep(100)
        finally:
            await self.work("tidying")

    def note(self, text: Any) -> int:
        self.notes.append(text)
        return len(self.notes)

    def draw(self) -> None:
        self.notes.append(current().effects.seed(current()))

    def fail(self) -> None:
        raise KeyError("unseen")

    def start(self) -> None:
        self.task = asyncio.create_task(self.work("task", 100))
        call_later(0.5, self.note, "timer")

    async def ask(self, other: Any) -> Any:
        return await other.note.remote("asked")

    async def pipeline(self, other: Any) -> Any:
        other.note.remote("sent")
        return await other.seen.remote()

    @blocking
    def wait(self) -> Any:
        return self.bell.wait()

    def try_lock(self) -> Any:
        return self.lock.acquire(blocking=False)

    @acquires
    def enter(self) -> Any:
        self.notes.append("enter")
        return self.lock.acquire()

    @releases
    def leave(self) -> None:
        self.notes.append("leave")
        self.lock.release()

    @releases
    def signal(self) -> None:
        self.notes.append("signal")

    @readonly
    def seen(self) -> list[Any]:
        return self.notes

    @readonly
    def is_locked(self) -> Any:
        return self.lock.locked()


class LoudDesk(Desk):
    def note(self, text: Any) -> int:
        return super().note(text.upper())


@pytest.fixture
def log() -> JudgedLog:
    return JudgedLog()


@pytest.fixture
def client(log: JudgedLog) -> Client:
    return log.open()


@pytest.fixture
def other(log: JudgedLog) -> Client:
    return log.open()


def new_desk(client: Client, limit: int, name: str = "desk") -> int:
    create = client.entry(replace(creation(Desk, name=name), max_concurrency=limit))
    return int(result(client.only(client.log.decide(create, for_good(client.session)))).object_id)


@pytest.fixture
def desk(client: Client) -> int:
    """A desk with a limit of 1, whose call "a" ends after one second."""
    desk = new_desk(client, 1)
    client.park(desk, "work", "a")
    return desk


def notes(log: Log, desk: int) -> Any:
    return result(Client(log, 999).read(desk, "seen"))


def results(replies: list[Reply]) -> list[Any]:
    return [result(reply) for reply in replies]


def keyed(call: Call, text: str = "k") -> Call:
    return replace(call, key=CallKey(text, call.args))


def test_calls_wait_in_order_until_fewer_than_the_limit_are_under_way(log: Log, client: Client, other: Client) -> None:
    desk = new_desk(client, 2)
    client.park(desk, "work", "a", 1)
    other.park(desk, "work", "b", 5)
    client.park(desk, "note", "plain")
    other.park(desk, "work", "c", 1)
    client.park(desk, "note", "last")
    assert notes(log, desk) == ["+a", "+b"]
    assert results(log.pass_time(1.1)) == ["a", 4]
    assert results(log.pass_time(1.1)) == ["c", 7]
    assert notes(log, desk) == ["+a", "+b", "-a", "plain", "+c", "-c", "last"]


def test_without_the_option_no_call_waits(client: Client) -> None:
    desk = new_desk(client, 0)
    client.park(desk, "work", "a")
    assert client.call(desk, "note", "plain") == 2


def test_only_the_tasks_of_calls_count(log: Log, client: Client) -> None:
    desk = new_desk(client, 1)
    client.call(desk, "start")
    client.park(desk, "wait")
    client.park(desk, "work", "a")
    client.call(desk, "signal")
    log.pass_time(0.6)
    assert client.call(desk, "seen") == ["+task", "+a", "signal", "timer"]


@pytest.mark.parametrize("timed_out", [False, True])
def test_a_cancelled_call_never_begins(log: Log, client: Client, desk: int, timed_out: bool) -> None:
    seq = client.park(desk, "note", "cancelled")
    client.park(desk, "note", "next")
    refusal = decode_refusal(client.send(Cancel(seq, timed_out))[0].payload)
    assert refusal.error == ("CallTimeout" if timed_out else "CallCancelled")
    assert ("has done nothing" in refusal.message) == timed_out
    log.pass_time(1.1)
    assert notes(log, desk) == ["+a", "-a", "next"]


def test_a_cancelled_call_counts_until_its_task_ends(log: Log, client: Client) -> None:
    desk = new_desk(client, 1)
    seq = client.park(desk, "tidy_up_slowly")
    client.park(desk, "note", "next")
    client.send(Cancel(seq))
    assert notes(log, desk) == ["+tidying"]
    assert results(log.pass_time(1.1)) == [3]


@pytest.mark.parametrize("ending", [CloseSession(), EndTask("task")])
def test_a_queued_call_outlives_its_caller_unless_it_takes(log: Log, other: Client, desk: int, ending: Any) -> None:
    other.park(desk, "enter", owner=IN_TASK)
    other.park(desk, "work", "b", owner=IN_TASK)
    other.park(desk, "note", "plain", owner=IN_TASK)
    other.park(desk, "signal", owner=IN_TASK)
    other.park(desk, "try_lock", owner=IN_TASK)
    other.send(ending)
    log.pass_time(1.1)
    assert notes(log, desk) == ["+a", "-a", "+b"]
    log.pass_time(1.1)
    assert notes(log, desk) == ["+a", "-a", "+b", "-b", "plain", "signal"]
    assert not result(other.read(desk, "is_locked"))
    assert log.applied.waiters == 0
    assert len(log.machines[0].state.sessions) == log.machines[0].state.sessions.n_processes


def test_the_end_of_a_session_denies_no_effect_to_a_call_that_will_run(other: Client, desk: int) -> None:
    other.park(desk, "note", "later")
    other.park(desk, "enter")
    assert [refused(reply) for reply in other.send(CloseSession())[:2]] == ["OutcomeUnknown", "SessionExpired"]


def test_a_call_that_its_client_has_abandoned_runs_without_a_second_reply(log: Log, other: Client, desk: int) -> None:
    other.send(Cancel(other.park(desk, "note", "abandoned"), is_abandoned=True))
    assert results(log.pass_time(1.1)) == ["a"]
    assert notes(log, desk) == ["+a", "-a", "abandoned"]


def test_calls_without_callers_draw_their_own_random_values_and_report_errors(log: Log, desk: int) -> None:
    for method in ("draw", "draw", "fail", "wait"):
        caller = log.open()
        caller.park(desk, method)
        caller.send(CloseSession())
    log.pass_time(1.1)
    (raised,) = log.applied.events_of(TimerRaised)
    assert "unseen" in raised.traceback
    assert len(set(notes(log, desk))) == 4
    assert log.applied.waiters == 0


def test_a_key_is_used_up_only_when_its_call_begins(log: Log, client: Client, other: Client, desk: int) -> None:
    for call in (keyed(calling(desk, "work", "b"), "async"), keyed(calling(desk, "note", "once"))):
        client.send(call)
        client.send(Cancel(client.seq))
        gone = log.open()
        gone.send(call)
        gone.send(CloseSession())
        assert other.send(call) == []
    assert results(log.pass_time(1.1)) == ["a"]
    assert results(log.pass_time(1.1)) == ["b", 5]
    assert notes(log, desk) == ["+a", "-a", "+b", "-b", "once"]


def test_reads_and_releases_wait_only_for_their_own_caller(log: Log, client: Client, other: Client, desk: int) -> None:
    other.park(desk, "work", "b")
    client.park(desk, "work", "c")
    assert refused(other.read(desk, "seen")) == "ProtocolViolation"  # Its client then sends it through the log.
    assert other.send(replace(calling(desk, "seen"), was_read=True)) == []
    other.park(desk, "signal")
    log.open().call(desk, "signal")
    assert results(log.pass_time(1.1)) == ["a", ["+a", "signal", "-a", "+b"], None]
    assert result(other.read(desk, "seen"))[-1] == "signal"


def test_a_read_goes_on_when_the_calls_before_it_are_cancelled(client: Client, desk: int) -> None:
    first = client.park(desk, "note", 1)
    second = client.park(desk, "note", 2)
    read = client.park(desk, "seen")
    assert read not in [reply.seq for reply in client.send(Cancel(second))]
    assert result(client.send(Cancel(first))[-1]) == ["+a"]


def test_a_read_does_not_wait_for_another_thread_that_is_blocked(client: Client, desk: int) -> None:
    assert client.send(replace(calling(desk, "note", 1, owner="thread"), site=CallSite(is_blocked=True))) == []
    assert result(client.read(desk, "seen")) == ["+a"]


@pytest.mark.parametrize("ending", [CloseSession(), EndTask("task")])
def test_a_queued_release_never_frees_the_next_holder(log: Log, client: Client, other: Client, ending: Any) -> None:
    desk = new_desk(client, 1)
    other.call(desk, "enter", owner=IN_TASK)
    client.park(desk, "enter")
    client.park(desk, "work", "a")
    other.park(desk, "note", "queued", owner=IN_TASK)
    other.park(desk, "leave", owner=IN_TASK)
    other.send(ending)
    log.pass_time(1.1)
    assert notes(log, desk) == ["enter", "enter", "+a", "leave", "-a", "queued"]
    assert result(client.read(desk, "is_locked"))


def test_the_read_of_an_object_waits_for_its_queued_call(log: Log, client: Client, desk: int) -> None:
    assert client.send(calling(new_desk(client, 0, "caller"), "pipeline", Handle(desk))) + log.settle() == []
    assert results(log.pass_time(1.1) + log.settle()) == ["a", ["+a", "-a", "sent"]]


def test_the_queued_call_of_a_deleted_object_runs(log: Log, client: Client, desk: int) -> None:
    caller = new_desk(client, 0, "caller")
    client.park(caller, "ask", Handle(desk))
    log.settle()
    client.send(Delete(caller))
    log.settle()
    log.pass_time(1.1)
    assert notes(log, desk) == ["+a", "-a", "asked"]
    assert log.settle() == []


def test_a_queued_call_keeps_the_objects_among_its_arguments(log: Log, other: Client, desk: int) -> None:
    unnamed = result(other.ask(creation(Desk))).object_id
    other.park(desk, "ask", Handle(unnamed))
    other.send(CloseSession())
    log.pass_time(1.1)
    log.settle()
    assert notes(log, unnamed) == ["asked"]


@pytest.mark.parametrize("is_deleted", [True, False])
def test_queued_calls_fail_with_the_data_of_their_object(log: Log, client: Client, desk: int, is_deleted: bool) -> None:
    client.park(desk, "note", 1)
    replies = client.send(Delete(desk) if is_deleted else Construct(desk, "main", encode_arguments((), {})))
    assert [refused(reply) for reply in replies[:2]] == ["NoSuchObject"] * 2
    assert log.pass_time(1.1) == []
    if not is_deleted:
        client.park(desk, "work", "b")
        client.park(desk, "note", "still limited")


@pytest.mark.parametrize("kind", [FaultKind.OTHER, FaultKind.PICKLING])
def test_a_quarantine_refuses_queued_calls_and_keeps_those_without_a_caller(
    log: JudgedLog, client: Client, other: Client, desk: int, kind: FaultKind
) -> None:
    client.park(desk, "note", "refused")
    other.park(desk, "note", "kept")
    other.send(CloseSession())
    assert [refused(reply) for reply in log.blame(desk, kind=kind)] == ["Quarantined"] * 2
    log.pass_time(5)
    client.send(Resume(desk))
    log.pass_time(0.1)
    assert client.call(desk, "note", "after") == 4
    assert notes(log, desk) == ["+a", "-a", "kept", "after"]


def test_a_restored_copy_has_the_limit_and_a_queue_of_its_own(
    log: Log, client: Client, other: Client, desk: int
) -> None:
    client.park(desk, "note", "with a caller")
    other.park(desk, "work", "b")
    other.send(CloseSession())
    copy = result(client.ask(copy_of(log, "desk"))).object_id
    client.send(Resume(copy))
    client.park(copy, "note", "new")
    log.pass_time(1.1)
    assert notes(log, copy) == ["+a", "-a", "+b", "-b", "new"]
    assert notes(log, desk) == ["+a", "-a", "with a caller", "+b"]


def test_a_queued_call_begins_in_the_class_of_an_upgrade_which_keeps_the_limit(
    log: Log, client: Client, desk: int
) -> None:
    client.park(desk, "note", "old")
    client.upgrade(desk, LoudDesk)
    client.park(desk, "note", "new")
    log.pass_time(1.1)
    assert notes(log, desk) == ["+a", "-a", "OLD", "NEW"]


@pytest.mark.parametrize(("limit", "begun"), [(2, "ab"), (0, "abc")])
def test_an_upgrade_to_the_same_class_raises_or_lifts_the_limit(
    log: Log, client: Client, desk: int, limit: int, begun: str
) -> None:
    client.park(desk, "work", "b")
    client.park(desk, "work", "c")
    command = replace(upgrading(desk, Desk), max_concurrency=limit)
    client.send(replace(command, is_dry_run=True))
    assert notes(log, desk) == ["+a"]
    assert result(client.ask(command))[0].version == 1
    assert notes(log, desk) == [f"+{name}" for name in begun]


def test_a_new_limit_counts_the_calls_that_are_under_way(log: Log, client: Client) -> None:
    desk = new_desk(client, 0)
    client.park(desk, "work", "a", 1)
    client.park(desk, "work", "b", 2)
    client.send(replace(upgrading(desk, Desk), max_concurrency=1))
    client.park(desk, "note", "queued")
    assert results(log.pass_time(1.1)) == ["a"]
    assert results(log.pass_time(1.1)) == ["b", 5]


def test_a_long_queue_takes_turns_with_other_commands_and_keeps_its_order(log: Log, client: Client, desk: int) -> None:
    assert log.decide(*(client.entry(calling(desk, "note", n)) for n in range(700))) == []
    assert 1 < len(log.pass_time(1.1)) < 700
    client.park(desk, "note", 700)
    log.pass_time(1)
    assert notes(log, desk)[2:] == list(range(701))


def test_the_queue_is_bounded_even_without_callers_and_a_release_is_never_refused() -> None:
    log = Log()
    log.machines = [StateMachine("here", Config(max_parked_calls=3)) for _ in range(2)]
    client = log.open()
    desk = new_desk(client, 1)
    client.park(desk, "work", "a")
    for _ in range(2):
        gone = log.open()
        gone.park(desk, "note", 1)
        gone.send(CloseSession())
    client.park(desk, "note", 2)
    assert refused(client.ask(keyed(calling(desk, "note", 3)))) == "Overloaded"
    client.call(desk, "signal")
    log.pass_time(1.1)
    assert result(client.ask(keyed(calling(desk, "note", 3)))) == 7
