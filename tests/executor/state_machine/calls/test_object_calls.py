"""Calls between objects, entry by entry: lost and repeated entries, quarantines, replays and copies (Rule R29)."""

from __future__ import annotations

import asyncio
import os
import re
from typing import Any

import pytest

from concoord_ray import acquires
from concoord_ray.config import Config
from concoord_ray.errors import Overloaded
from concoord_ray.executor.state_machine.effects import call_sender
from concoord_ray.executor.state_machine.inspection import outgoing_reports
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.objects import Counter, Event, Lock, Map, Queue
from concoord_ray.protocol.applied import ObjectEntries, ReplyDiverged
from concoord_ray.protocol.commands import (
    Delete,
    DiscardCalls,
    EndSession,
    Entry,
    ReferenceChange,
    Resume,
    UpdateReferences,
    encode_message,
)
from concoord_ray.protocol.object_sessions import REMEMBERED_SLOTS, session_of
from concoord_ray.protocol.user_code_faults import FaultKind
from tests.executor.state_machine.lifecycle.test_reinstate import copy_of
from tests.executor.state_machine.log import Client, Handle, Log, calling, creation, error, result
from tests.executor.state_machine.quarantine.test_quarantine import BOTH_KINDS, JudgedLog


class Caller:
    def __init__(self) -> None:
        self.seen: list[Any] = []

    def send(self, other: Any, method: str, *args: Any, times: int = 1) -> None:
        for _ in range(times):
            getattr(other, method).remote(*args)

    def ask(self, other: Any, method: str, *args: Any) -> None:
        self.task = asyncio.create_task(self._note(getattr(other, method).remote(*args)))

    def hold(self, lock: Any, until: Any) -> None:
        self.task = asyncio.create_task(self._note(self._hold(lock, until)))

    def give_up(self) -> None:
        self.task.cancel()

    def by_environment(self, counter: Any) -> None:
        for amount in os.environ["AMOUNTS"].split():
            counter.increment.remote(int(amount))

    def outcomes(self) -> list[Any]:
        return self.seen

    async def _hold(self, lock: Any, until: Any) -> None:
        async with lock:
            await until.wait.remote()

    async def _note(self, awaited: Any) -> None:
        try:
            self.seen.append(await awaited)
        except Exception as error:
            self.seen.append(type(getattr(error, "cause", error)).__name__)


@pytest.fixture
def log() -> JudgedLog:
    return JudgedLog()


@pytest.fixture
def client(log: JudgedLog) -> Client:
    return log.open()


@pytest.fixture
def caller(client: Client) -> int:
    return client.create(Caller, name="caller")


def settled(client: Client, object_id: int, method: str, *args: Any) -> Any:
    """Make a call between two runs of all that the objects have to say to each other."""
    client.log.settle()
    answer = client.call(object_id, method, *args)
    client.log.settle()
    return answer


# Changes of leader.


def test_entries_that_are_lost_or_repeated_execute_once_and_in_order(log: Log, client: Client, caller: int) -> None:
    counter = client.create(Counter)
    client.call(caller, "ask", Handle(counter), "increment", 1)
    client.call(caller, "ask", Handle(counter), "increment", 10)
    first, second = log.offered
    log.decide(second, first, first, second)
    log.decide(*log.offered * 2)
    log.decide(first, second)
    assert client.call(caller, "outcomes") == [1, 11]
    assert list(log.machines[0].state.sessions) == [client.session], "an idle object has no session"
    client.ask(Delete(caller))
    log.decide(first, second)
    assert settled(client, counter, "getvalue") == 11


def test_a_replica_that_has_loaded_a_snapshot_offers_what_is_open(log: JudgedLog, client: Client, caller: int) -> None:
    client.call(caller, "ask", Handle(client.create(Counter)), "increment")
    for _ in ("the call", "its answer"):
        assert log.restore().events_of(ObjectEntries) == [ObjectEntries(log.offered)]
        log.decide(*log.offered)


@pytest.mark.parametrize("answer_comes_first", [False, True])
def test_a_cancellation_that_crosses_its_answer_gives_the_item_back(
    log: Log, client: Client, caller: int, answer_comes_first: bool
) -> None:
    items = client.create(Queue)
    client.call(items, "put", "item")
    client.call(caller, "ask", Handle(items), "get")
    log.decide(*log.offered)
    (answer,) = log.offered
    client.call(caller, "give_up")
    (cancel,) = log.offered
    log.decide(*((answer, cancel) if answer_comes_first else (cancel, answer)))
    assert settled(client, items, "get_nowait") == "item"
    assert not log.machines[0].state.has_open_calls(caller)


# Bounds.


def test_a_flood_is_offered_in_parts_and_other_objects_get_their_turn(log: Log, client: Client, caller: int) -> None:
    counter, other = client.create(Counter), client.create(Caller)
    client.call(caller, "send", Handle(counter), "increment", times=200)
    client.call(other, "ask", Handle(counter), "getvalue")
    assert len(log.offered) < 100
    assert session_of(other) in {entry.session for entry in log.offered}
    assert settled(client, counter, "getvalue") == 200


def test_objects_keep_up_with_a_stream_of_calls_that_they_pass_on(log: Log, client: Client, caller: int) -> None:
    passing_on = calling(caller, "send", Handle(client.create(Counter)), "increment")
    for _ in range(6):
        log.decide(*(client.entry(passing_on) for _ in range(100)))
        log.decide(*log.offered)
    assert not log.machines[0].state.sent_calls.waiting


def test_calls_wait_while_the_answers_to_earlier_ones_take_too_much_room() -> None:
    log = Log()
    log.machines = [StateMachine("here", Config(max_unacknowledged_bytes=1 << 20)) for _ in range(2)]
    client = log.open()
    large = client.create(Map, {"key": bytes(20_000)})
    for _ in range(200):
        client.call(client.create(Caller), "send", Handle(large), "get", "key")
    while log.offered:
        log.decide(*log.offered[:10])
        assert log.machines[0].state.sessions.cached_bytes < 2 << 20


def offers_while(log: Log, cost_s: dict[bytes, float]) -> list[int]:
    """Execute all offers as if the entries with these words took so long. Return how many of those each has had."""
    counts = []
    while entries := log.offered:
        costs_s = [each_s for entry in entries for word, each_s in cost_s.items() if word in entry.command]
        counts.append(len(costs_s))
        for machine in log.machines:
            machine.batch_sizer.record_time(entries, sum(costs_s) + 1e-5 * len(entries))
        log.decide(*entries)
    return counts


def test_an_offer_has_as_many_calls_as_fit_into_its_time() -> None:
    log = Log()
    for machine in log.machines:
        machine.batch_sizer.is_timed = True
    client = log.open()
    caller, counter = client.create(Caller), client.create(Counter)

    def flood(method: str, cost_s: float) -> list[int]:
        client.call(caller, "send", Handle(counter), method, times=300)
        return offers_while(log, {method.encode(): cost_s})

    assert max(flood("increment", 1e-5)) >= 32
    assert max(flood("decrement", 0.01)) <= 8, "quick calls of another method say nothing"
    log.pass_time(2)
    assert max(flood("increment", 0.01)) <= 8, "nor do those of a while ago"


def test_slow_calls_keep_up_with_the_stream_that_makes_them(log: Log, client: Client, caller: int) -> None:
    passing_on = calling(caller, "send", Handle(client.create(Counter)), "increment")
    machine = log.machines[0]
    machine.batch_sizer.is_timed = True
    for _ in range(6):
        log.decide(*(client.entry(passing_on) for _ in range(20)))
        machine.batch_sizer.record_time(log.offered, took_s=len(log.offered))
        log.decide(*log.offered)
    assert not machine.state.sent_calls.waiting


class Second(Caller):
    pass


def test_the_open_calls_of_a_class_and_of_all_objects_are_bounded(
    log: JudgedLog, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (call_sender, outgoing_reports):
        monkeypatch.setattr(module, "MAX_CLASS_BYTES", 6 * 4096)
        monkeypatch.setattr(module, "MAX_TOTAL_BYTES", 8 * 4096)
    event, lock = client.create(Event), client.create(Lock)
    first, second, third, other = (client.create(cls) for cls in (Caller, Caller, Caller, Second))

    def refusal(caller: int, *args: Any, times: int) -> str:
        raised = error(client.ask(calling(caller, "send", Handle(event), "wait", *args, times=times))).__cause__
        assert type(raised) is Overloaded
        return str(raised)

    settled(client, first, "send", Handle(lock), "acquire")
    client.call(first, "send", Handle(event), "wait", times=4)
    assert log.machines[1].usage().warnings == ()
    assert "of the class Caller" in refusal(second, times=3)
    assert "above all those of Caller" in refusal(other, times=3)
    (warning,) = log.machines[1].usage().warnings
    assert re.match("100% of the room .* The class Caller uses most", warning)
    assert refusal(third, bytes(5000), times=1)
    settled(client, third, "send", Handle(event), "wait")  # An object's only call, if it is small.
    settled(client, first, "send", Handle(lock), "release")
    assert not client.call(lock, "locked")
    client.ask(Delete(first))
    log.blame(second, kind=FaultKind.HOOK)
    settled(client, other, "send", Handle(event), "wait")
    client.ask(Resume(second))
    settled(client, event, "set")
    sent = log.machines[1].state.sent_calls
    assert (sent.room, sent.bytes_by_class, sent.open_bytes) == ({}, {}, 0)


def test_objects_leave_processes_a_quarter_of_the_waiting_calls() -> None:
    log = Log()
    config = Config(max_parked_calls=8)
    log.machines = [StateMachine("here", config) for _ in range(2)]
    client = log.open()
    event, caller, other = client.create(Event), client.create(Caller), client.create(Second)
    client.park(event, "wait")
    for each in (other, *[caller] * 7):
        settled(client, each, "ask", Handle(event), "wait")
        log.machines[1].restore(log.machines[0].snapshot())
        for machine in log.machines:
            machine.take_applied()
    assert client.call(caller, "outcomes") == ["Overloaded"] * 2
    (warning,) = log.machines[1].usage().warnings
    assert "The class Caller has made most of them: 5." in warning
    client.park(event, "wait")


def test_objects_do_not_count_as_sessions_and_are_forgotten_in_the_end() -> None:
    log = Log()
    log.machines = [StateMachine("here", Config(max_sessions=2)) for _ in range(2)]
    client = log.open()
    event, callers = client.create(Event), [client.create(Caller) for _ in range(2)]
    for caller in callers:
        settled(client, caller, "send", Handle(event), "wait")
    log.open()
    client.ask(Delete(callers[0]))
    log.settle()
    for _ in range(REMEMBERED_SLOTS):
        log.decide()
    settled(client, event, "set")
    assert list(log.machines[0].state.sent_calls.executed) == callers[1:]


# The end of a caller.


def test_a_deleted_objects_calls_execute_before_its_waits_and_grants_end(client: Client, caller: int) -> None:
    counter, lock = client.create(Counter), client.create(Lock)
    client.call(caller, "send", Handle(lock), "acquire", times=2)
    client.call(caller, "send", Handle(counter), "increment")
    client.ask(Delete(caller))
    assert settled(client, counter, "getvalue") == 1
    assert not client.call(lock, "locked")
    assert list(client.log.machines[0].state.sessions) == [client.session]


@pytest.mark.parametrize("get_is", ["waiting", "proposed", "parked", "answered"])
def test_a_deleted_object_takes_no_item_with_it(log: Log, client: Client, caller: int, get_is: str) -> None:
    items = client.create(Queue)
    client.call(caller, "ask", Handle(items), "get")
    proposed = list(log.offered)
    if get_is in ("parked", "answered"):
        log.decide(*proposed)
    if get_is == "answered":
        client.call(items, "put", "item")
    client.ask(Delete(caller))
    if get_is != "answered":
        client.call(items, "put", "item")
    if get_is == "proposed":
        log.decide(*proposed)
    assert settled(client, items, "get_nowait") == "item"
    assert list(log.machines[0].state.sessions) == [client.session]


class Booker:
    async def book(self, confirmed: Any) -> None:
        await confirmed.wait.remote()

    @acquires
    async def take(self, confirmed: Any) -> None:
        await confirmed.wait.remote()


@BOTH_KINDS
@pytest.mark.parametrize("method", ["book", "take"])
def test_a_quarantine_cancels_nothing_down_the_chain(
    log: JudgedLog, client: Client, caller: int, kind: FaultKind, method: str
) -> None:
    booker, confirmed = client.create(Booker), client.create(Event)
    settled(client, caller, "ask", Handle(booker), method, Handle(confirmed))
    quarantined = booker if method == "book" else caller
    log.blame(quarantined, kind=kind)
    log.settle()
    client.ask(Resume(quarantined))
    assert settled(client, caller, "outcomes") == ["Quarantined"]
    assert len(client.call(confirmed, "inspect").waiting) == 1


def test_an_undone_call_sends_nothing(log: JudgedLog, client: Client, caller: int) -> None:
    counter = client.create(Counter)
    log.blame(caller, client.entry(calling(caller, "send", Handle(counter), "increment")))
    client.ask(Resume(caller))
    assert settled(client, counter, "getvalue") == 0


@BOTH_KINDS
def test_a_quarantined_caller_keeps_its_grants_and_answers_but_takes_no_more(
    log: JudgedLog, client: Client, caller: int, kind: FaultKind
) -> None:
    lock, event, items = client.create(Lock), client.create(Event), client.create(Queue)
    settled(client, caller, "hold", Handle(lock), Handle(event))
    settled(client, caller, "ask", Handle(items), "get")
    log.blame(caller, kind=kind)
    settled(client, event, "set")
    settled(client, items, "put", "item")
    assert client.call(items, "qsize") == 1
    assert client.call(lock, "inspect").holders[0].process.endswith("quarantined")
    client.ask(Resume(caller))
    assert settled(client, caller, "outcomes") == ["Quarantined", None]
    assert not client.call(lock, "locked")


@pytest.mark.parametrize("frozen", ["caller", "lock"])
def test_kill_session_works_in_quarantine(log: JudgedLog, client: Client, caller: int, frozen: str) -> None:
    lock, event = client.create(Lock), client.create(Event)
    frozen_id = caller if frozen == "caller" else lock
    settled(client, caller, "hold", Handle(lock), Handle(event))
    log.blame(frozen_id, kind=FaultKind.HOOK)
    result(client.ask(EndSession(session_of(caller), 10)))
    client.ask(Resume(frozen_id))
    assert client.call(lock, "acquire", blocking=False)
    settled(client, event, "set")
    assert client.call(caller, "outcomes") == ["GrantLost"]
    assert client.call(lock, "locked")


@BOTH_KINDS
def test_the_await_of_a_quarantined_callee_raises(log: JudgedLog, client: Client, caller: int, kind: FaultKind) -> None:
    event = client.create(Event)
    settled(client, caller, "ask", Handle(event), "wait")
    log.blame(event, kind=kind)
    settled(client, caller, "ask", Handle(event), "set")
    assert client.call(caller, "outcomes") == ["Quarantined"] * 2


def test_the_status_counts_the_objects_whose_work_has_raised(log: JudgedLog, client: Client) -> None:
    def notes() -> tuple[str, ...]:
        kept, restored = (machine.usage().notices_at(0) for machine in log.machines)
        assert kept == restored
        return kept

    counter = client.create(Counter)
    callers = [client.create(Caller, name=name) for name in "abcd"]
    assert notes() == ()
    for caller in (*callers, callers[0]):
        log.pass_time(60)
        settled(client, caller, "send", Handle(counter), "increment", "secret")
    (note,) = notes()
    assert re.findall(r"'(.)', at 1970-01-01 (\S+) UTC", note) == [
        ("a", "00:05:01"),
        ("d", "00:04:01"),
        ("c", "00:03:01"),
    ]
    assert "exception: 4." in note
    for caller in callers:
        client.ask(Delete(caller))
    assert notes() == ()


# Replays.


def test_a_callee_has_the_calls_of_an_object_that_cannot_be_replayed(
    log: JudgedLog, client: Client, caller: int
) -> None:
    stock = client.create(Counter, 10)
    slot = len(log.batches)
    for _ in range(3):
        settled(client, caller, "ask", Handle(stock), "decrement")
    client.call(caller, "ask", Handle(stock), "decrement")  # This one has not reached the log.
    log.replay_with_fault(caller, slot)
    assert log.quarantined() == {caller}
    assert settled(client, stock, "getvalue") == 7
    client.ask(Resume(caller))
    assert settled(client, caller, "outcomes") == [9, 8, 7, 6]
    assert client.call(stock, "getvalue") == 6


def test_a_kept_call_keeps_the_objects_among_its_arguments(log: JudgedLog, client: Client, caller: int) -> None:
    unnamed = result(client.ask(creation(Counter))).object_id
    slot = len(log.batches)
    client.call(caller, "ask", Handle(unnamed), "increment")
    log.decide(Entry(0, 0, (), encode_message(UpdateReferences(client.session, ReferenceChange.REMOVE))))
    log.settle()
    log.replay_with_fault(caller, slot)
    assert client.call(unnamed, "getvalue") == 1


@pytest.mark.parametrize("discards", [False, True])
def test_a_kept_call_is_answered_after_the_resume(log: JudgedLog, client: Client, caller: int, discards: bool) -> None:
    items = client.create(Queue)
    settled(client, caller, "ask", Handle(items), "get")
    slot = len(log.batches)
    client.call(items, "put", "first")
    client.call(items, "put", "second")
    client.call(caller, "ask", Handle(items), "get")
    log.decide(log.offered[-1])
    log.replay_with_fault(items, slot)
    assert settled(client, caller, "outcomes") == []
    if discards:
        client.ask(DiscardCalls(items))
    client.ask(Resume(items))
    assert settled(client, caller, "outcomes") == (["OutcomeUnknown"] * 2 if discards else ["first", "second"])


def test_a_grant_by_a_kept_call_is_held_after_the_resume(log: JudgedLog, client: Client, caller: int) -> None:
    lock = client.create(Lock)
    slot = len(log.batches) + 1
    settled(client, caller, "ask", Handle(lock), "acquire")
    log.replay_with_fault(lock, slot)
    client.ask(Resume(lock))
    assert settled(client, lock, "locked")
    client.ask(Delete(caller))
    assert not settled(client, lock, "locked")


def test_after_discard_calls_an_object_holds_nothing_and_its_new_calls_count(
    log: JudgedLog, client: Client, caller: int
) -> None:
    lock, event, counter = client.create(Lock), client.create(Event), client.create(Counter)
    settled(client, caller, "hold", Handle(lock), Handle(event))
    slot = len(log.batches)
    settled(client, caller, "ask", Handle(counter), "increment")
    log.replay_with_fault(caller, slot)
    client.ask(DiscardCalls(caller))
    assert settled(client, lock, "acquire", False)
    client.ask(Resume(caller))
    settled(client, caller, "ask", Handle(counter), "increment")
    assert client.call(caller, "outcomes") == ["OutcomeUnknown", 2]
    assert client.call(lock, "locked")


@pytest.mark.parametrize("replayed", ["", "5", "5 6"])
def test_the_logged_call_counts_if_a_replay_makes_others(
    log: JudgedLog, client: Client, caller: int, monkeypatch: pytest.MonkeyPatch, replayed: str
) -> None:
    counter = client.create(Counter)
    monkeypatch.setenv("AMOUNTS", "1 2")
    settled(client, caller, "by_environment", Handle(counter))
    monkeypatch.setenv("AMOUNTS", replayed)
    log.machines[0] = StateMachine("here")
    for slot, batch in enumerate(log.batches):
        log.machines[0].apply(slot, batch)
    log.applied = log.machines[0].take_applied()
    assert log.applied.events_of(ReplyDiverged)
    settled(client, caller, "ask", Handle(counter), "increment", 100)
    assert client.call(caller, "outcomes") == [103]


# Copies.


def test_a_copy_holds_nothing_and_its_calls_wait_for_a_resume(log: Log, client: Client, caller: int) -> None:
    lock, event, counter = client.create(Lock), client.create(Event), client.create(Counter)
    settled(client, caller, "hold", Handle(lock), Handle(event))
    copy = result(client.ask(copy_of(log, "caller"))).object_id
    client.ask(Resume(copy))
    settled(client, copy, "ask", Handle(counter), "increment")
    assert client.call(counter, "getvalue") == 0
    client.ask(Resume(copy, releases_calls=True))
    assert settled(client, copy, "outcomes") == ["OutcomeUnknown", 1]
    assert client.call(lock, "locked"), "the end of the copy's block must not free the original's grant"


def test_a_copy_that_is_deleted_before_its_resume_has_sent_nothing(log: Log, client: Client, caller: int) -> None:
    counter = client.create(Counter)
    copy = result(client.ask(copy_of(log, "caller"))).object_id
    client.ask(Resume(copy))
    client.call(copy, "send", Handle(counter), "increment")
    client.ask(Delete(copy))
    assert settled(client, counter, "getvalue") == 0
