"""Cancel is a logged command: it withdraws a waiting call, gives back a grant, or leaves the call applied."""

from __future__ import annotations

from typing import Any

import pytest

from concoord_ray import objects
from concoord_ray.objects import Condition, Counter, Lock, Semaphore
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import Acknowledge, Cancel, CancelResult, CloseSession, decode_refusal
from concoord_ray.runtime.methods import readonly
from concoord_ray.threadingobject import DLock
from tests.executor.state_machine.log import Client, Log, calling, refused, result
from tests.executor.state_machine.samples import Blocker


@pytest.mark.parametrize("why", ["CallCancelled", "CallTimeout"])
def test_a_parked_call_that_is_cancelled_or_times_out_leaves_the_queue(log: Log, why: str) -> None:
    holder, cancelled, next_one = log.open(), log.open(), log.open()
    lock = holder.create(Lock)
    holder.call(lock, "acquire")
    parked = cancelled.park(lock, "acquire")
    next_one.park(lock, "acquire")
    told, reply = cancelled.send(Cancel(parked, timed_out=why == "CallTimeout"))
    assert (told.seq, refused(told)) == (parked, why)
    assert result(reply) == CancelResult.WITHDRAWN
    woken, _ = holder.send(calling(lock, "release"))
    assert woken.session == next_one.session


def test_a_call_that_arrives_after_its_cancel_is_refused(log: Log, client: Client) -> None:
    counter = client.create(Counter)
    late = client.entry(calling(counter, "increment"))
    assert result(client.ask(Cancel(late.seq))) == CancelResult.WITHDRAWN
    (reply,) = log.decide(late)
    assert refused(reply) == "CallCancelled"
    assert result(client.read(counter, "getvalue")) == 0


@pytest.mark.parametrize("was_woken", [False, True])
def test_a_cancelled_acquire_releases_the_lock(log: Log, client: Client, other: Client, was_woken: bool) -> None:
    lock = client.create(Lock)
    client.call(lock, "acquire")
    if was_woken:
        client.park(lock, "acquire")
        other.call(lock, "release")
    granted = client.seq
    other.park(lock, "acquire")
    replies = client.send(Cancel(granted))
    assert [(r.session, r.seq) for r in replies] == [
        (other.session, other.seq),
        (client.session, granted),
        (client.session, client.seq),
    ]
    assert result(replies[-1]) == CancelResult.RELEASED
    (again,) = log.decide(client.again(granted, calling(lock, "acquire")))
    assert refused(again) == "CallCancelled"


class Pair:
    """Two locks that are taken by one call."""

    def __init__(self) -> None:
        self.first = DLock()
        self.second = DLock()

    def both(self) -> bool:
        self.first.acquire(blocking=False)
        return self.second.acquire()

    def only_second(self) -> bool:
        return self.second.acquire()

    def free_second(self) -> None:
        self.second.release()

    @readonly
    def locked(self) -> tuple[bool, bool]:
        return self.first.locked(), self.second.locked()


def grants_kept(log: Log) -> int:
    return max(len(machine.state.grants) for machine in log.machines)


@pytest.mark.parametrize("waits", [False, True])
def test_cancel_releases_all_locks_that_a_call_has_taken(waits: bool, log: Log) -> None:
    other, client = log.open(), log.open()
    pair = client.create(Pair)
    if waits:
        other.call(pair, "only_second")
        granted = client.park(pair, "both")
        other.call(pair, "free_second")
    else:
        client.call(pair, "both")
        granted = client.seq
    assert result(client.ask(Cancel(granted))) == CancelResult.RELEASED
    assert result(client.read(pair, "locked")) == (False, False)
    assert grants_kept(log) == 0


@pytest.mark.parametrize("how", ["cancelled", "given up", "session ended"])
def test_locks_taken_by_a_waiting_call_are_released_when_it_ends(log: Log, how: str) -> None:
    other, client = log.open(), log.open()
    pair = client.create(Pair)
    other.call(pair, "only_second")
    parked = client.park(pair, "both")
    if how == "cancelled":
        assert result(client.ask(Cancel(parked))) == CancelResult.WITHDRAWN
    elif how == "given up":
        client.send(Acknowledge(), (parked, parked))
    else:
        client.send(CloseSession())
    assert result(other.read(pair, "locked")) == (False, True)
    assert grants_kept(log) == 0


#: By case: class, arguments, a method that is granted at once, its arguments, and a method that shows the state.
UNDONE: dict[str, tuple[type, tuple[Any, ...], str, tuple[Any, ...], str]] = {
    "lock": (objects.Lock, (), "acquire", (), "locked"),
    "rlock": (objects.RLock, (), "acquire_fenced", (), "inspect"),
    "semaphore": (objects.Semaphore, (3,), "acquire", (True, None, 2), "inspect"),
    "condition's lock": (objects.Condition, (), "acquire", (), "inspect"),
    "read lock": (objects.RWLock, (), "acquire_read", (), "inspect"),
    "write lock": (objects.RWLock, (), "acquire_write", (), "inspect"),
    "leadership": (objects.Election, (), "campaign", (), "leader"),
    "queue": (objects.Queue, (), "put", (1,), "qsize"),
    "items": (objects.PriorityQueue, (), "put_many", ([1, 2],), "qsize"),
    "item without owner": (objects.Queue, (), "put_nowait", (1,), "qsize"),
}


@pytest.mark.parametrize("name", UNDONE)
def test_cancel_undoes_acquires_and_puts(name: str, client: Client) -> None:
    cls, args, method, arguments, state = UNDONE[name]
    thing = client.create(cls, *args)
    before = result(client.read(thing, state))
    client.call(thing, method, *arguments)
    assert result(client.read(thing, state)) != before
    assert result(client.ask(Cancel(client.seq))) == CancelResult.RELEASED
    assert result(client.read(thing, state)) == before


#: Calls that stay applied, since others may have gone on because of them.
STAYING: dict[str, tuple[type, tuple[Any, ...], str, str]] = {
    "barrier": (objects.Barrier, (1,), "wait", "inspect"),
    "counter": (Counter, (), "increment", "getvalue"),
    "event": (objects.Event, (), "set", "is_set"),
    "latch": (objects.CountDownLatch, (2,), "count_down", "count"),
    "shutdown": (objects.Queue, (), "shutdown", "inspect"),
}


@pytest.mark.parametrize("name", STAYING)
def test_cancel_does_not_undo_ordinary_methods_or_signals(name: str, client: Client) -> None:
    cls, args, method, state = STAYING[name]
    thing = client.create(cls, *args)
    client.call(thing, method)
    after = result(client.read(thing, state))
    assert result(client.ask(Cancel(client.seq))) == CancelResult.APPLIED
    assert result(client.read(thing, state)) == after


def test_the_notification_of_a_cancelled_waiter_goes_to_the_next(log: Log) -> None:
    client, other, notifier = log.open(), log.open(), log.open()
    condition = client.create(objects.Condition)
    waiting = []
    for each in (client, other):
        each.call(condition, "acquire")
        waiting.append(each.park(condition, "wait"))
    notifier.call(condition, "acquire")
    notifier.call(condition, "notify")
    notifier.send(calling(condition, "release"))
    woken = [reply for reply in client.send(Cancel(waiting[0])) if reply.session == other.session]
    assert [(reply.seq, result(reply)) for reply in woken] == [(waiting[1], True)]


def test_a_repeated_cancel_releases_the_permit_only_once(log: Log, client: Client) -> None:
    semaphore = client.create(Semaphore, 1)
    client.call(semaphore, "acquire")
    granted = client.seq
    cancel = client.entry(Cancel(granted))
    log.decide(cancel)
    log.decide(cancel)
    assert result(client.ask(Cancel(granted))) == CancelResult.APPLIED
    assert result(client.read(semaphore, "describe")) == "<DSemaphore count=1>"


def test_cancel_does_not_release_a_lock_that_another_session_now_holds(client: Client, other: Client) -> None:
    lock = client.create(Lock)
    client.call(lock, "acquire")
    granted = client.seq
    other.call(lock, "release")
    other.call(lock, "acquire")
    client.send(Cancel(granted))
    assert result(client.read(lock, "locked")) is True


def test_cancel_keeps_an_acknowledged_grant(client: Client) -> None:
    lock = client.create(Lock)
    client.call(lock, "acquire")
    granted = client.seq
    client.send(Acknowledge(), (granted, granted))
    assert result(client.ask(Cancel(granted))) == CancelResult.APPLIED
    assert result(client.read(lock, "locked")) is True


def test_a_timeout_after_the_grant_has_no_effect(log: Log) -> None:
    """The caller still waits, and its reply is on the way."""
    holder, client = log.open(), log.open()
    lock = holder.create(Lock)
    holder.call(lock, "acquire")
    parked = client.park(lock, "acquire")
    holder.call(lock, "release")
    assert result(client.ask(Cancel(parked, timed_out=True))) == CancelResult.APPLIED
    assert result(client.read(lock, "locked")) is True
    (again,) = log.decide(client.again(parked, calling(lock, "acquire")))
    assert result(again) is True


def test_cancelling_a_failed_acquire_releases_nothing(client: Client, other: Client) -> None:
    lock = client.create(Lock)
    other.call(lock, "acquire")
    assert client.call(lock, "acquire", blocking=False) is False
    assert result(client.ask(Cancel(client.seq))) == CancelResult.APPLIED
    assert result(client.read(lock, "locked")) is True


def test_a_session_cancels_only_its_own_calls(log: Log) -> None:
    holder, waiting, other = log.open(), log.open(), log.open()
    lock = holder.create(Lock)
    holder.call(lock, "acquire")
    parked = waiting.park(lock, "acquire")
    other.seq = parked
    assert result(other.ask(Cancel(parked))) == CancelResult.WITHDRAWN
    woken, _ = holder.send(calling(lock, "release"))
    assert (woken.session, woken.seq) == (waiting.session, parked)


def test_a_cancelled_acquire_takes_no_permit(client: Client) -> None:
    blocker = client.create(Blocker)
    parked = client.park(blocker, "take_permit")
    client.send(Cancel(parked))
    client.call(blocker, "put_permit")
    assert result(client.read(blocker, "describe")) == "<DLock unlocked> <DSemaphore count=1>"


def text(reply: Reply) -> str:
    assert refused(reply) == "CallTimeout"
    return decode_refusal(reply.payload).message


def test_timeouts_of_calls_that_did_not_run_say_that_a_retry_is_safe(log: Log, client: Client) -> None:
    late = client.entry(calling(client.create(Counter), "increment"))
    client.send(Cancel(late.seq, timed_out=True))
    (unsent,) = log.decide(late)
    assert "had no effect: a retry is safe" in text(unsent)


def test_the_timeout_of_a_condition_wait_says_that_the_lock_was_released(client: Client, other: Client) -> None:
    """Another session may hold the lock by then, and a retry raises."""
    condition = client.create(Condition)
    client.call(condition, "acquire")
    told, _ = client.send(Cancel(client.park(condition, "wait"), timed_out=True))
    assert other.call(condition, "acquire", blocking=False) is True
    assert "had no effect" not in text(told)
    assert "Condition.wait has released its lock" in text(told)
