"""Sessions: the seqs that they have executed, what their end releases, and the objects that they keep."""

from __future__ import annotations

import asyncio

import pytest

from concoord_ray.objects import Condition, Counter, Lock, Semaphore
from concoord_ray.protocol.applied import SessionEnded
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import (
    NO_SLOT_AFTER,
    CloseSession,
    Delete,
    Entry,
    ExpireSession,
    HandleRef,
    Outcome,
    ReferenceChange,
    UpdateReferences,
    decode_refusal,
    encode_message,
)
from concoord_ray.threadingobject import DSemaphore
from tests.executor.state_machine.log import Client, Handle, Log, calling, creation, refused, result
from tests.executor.state_machine.samples import Blocker

# The end of a session: its waiting calls are answered, and what it held goes to other sessions.


def expire(log: Log, session: int, seen_slot: int = 1_000) -> list[Reply]:
    return log.decide(Entry(0, 0, (), encode_message(ExpireSession(session, seen_slot))))


def woken(replies: list[Reply]) -> list[tuple[int, int]]:
    return [(r.session, r.seq) for r in replies if r.outcome.name in ("VALUE", "PLAIN")]


@pytest.mark.parametrize("cleanly", [True, False])
def test_locks_of_an_ended_session_go_to_the_first_waiter(cleanly: bool, log: Log) -> None:
    dead, first, second = log.open(), log.open(), log.open()
    lock = dead.create(Lock)
    dead.call(lock, "acquire")
    waiting = first.park(lock, "acquire")
    second.park(lock, "acquire")
    replies = dead.send(CloseSession()) if cleanly else expire(log, dead.session)
    assert woken(replies)[0] == (first.session, waiting)
    assert (second.session, second.seq) not in woken(replies)
    assert log.applied.events_of(SessionEnded) == [SessionEnded(dead.session)]
    assert not cleanly or result(dead.only(replies)) is None
    assert (expire(log, dead.session), log.applied.events_of(SessionEnded)) == ([], []), "a session ends once"


def test_an_expired_session_is_not_granted_a_lock_that_it_waits_for(log: Log) -> None:
    """The session waits for a lock that it holds itself."""
    dead, other = log.open(), log.open()
    lock = dead.create(Lock)
    dead.call(lock, "acquire")
    mine = dead.park(lock, "acquire")
    theirs = other.park(lock, "acquire")
    replies = expire(log, dead.session)
    assert [(r.session, r.seq) for r in replies] == [(dead.session, mine), (other.session, theirs)]
    assert refused(replies[0]) == "SessionExpired"
    assert result(replies[1]) is True


def test_sessions_that_end_in_one_batch_leave_no_lock_held(log: Log) -> None:
    first, second, last = log.open(), log.open(), log.open()
    lock = last.create(Lock)
    first.call(lock, "acquire")
    second.park(lock, "acquire")
    waiting = last.park(lock, "acquire")
    ends = [Entry(0, 0, (), encode_message(ExpireSession(one.session, 1_000))) for one in (first, second)]
    assert woken(log.decide(*ends))[-1] == (last.session, waiting)


def test_all_parked_calls_of_an_expired_session_are_answered(log: Log) -> None:
    dead = log.open()
    locks = [dead.create(Blocker) for _ in range(3)]
    parked = [dead.park(lock, "take_permit") for lock in locks]
    replies = expire(log, dead.session)
    assert [(r.seq, refused(r)) for r in replies] == [(seq, "SessionExpired") for seq in parked]


class Tally:
    """Counts, and then waits."""

    def __init__(self) -> None:
        self.count = 0
        self.permits = DSemaphore(0)

    def count_and_wait(self) -> bool:
        self.count += 1
        return self.permits.acquire()

    async def count_and_sleep(self) -> None:
        self.count += 1
        await asyncio.sleep(3600)


@pytest.mark.parametrize(
    ("method", "refusal", "text"),
    [("count_and_wait", "SessionExpired", "remains in effect"), ("count_and_sleep", "OutcomeUnknown", "it goes on")],
)
def test_waiting_callers_of_an_expired_session_learn_that_their_methods_had_begun(
    log: Log, method: str, refusal: str, text: str
) -> None:
    dead = log.open()
    tally = dead.create(Tally)
    parked = dead.park(tally, method)
    (at_the_end,) = expire(log, dead.session)
    (to_a_retry,) = log.decide(dead.again(parked, calling(tally, method)))
    for reply in (at_the_end, to_a_retry):
        assert refused(reply) == refusal
        assert text in decode_refusal(reply.payload).message


def test_an_expired_session_executes_nothing(log: Log) -> None:
    dead, other = log.open(), log.open()
    counter = dead.create(Counter)
    expire(log, dead.session)
    assert refused(dead.ask(calling(counter, "increment"))) == "SessionExpired"
    assert refused(dead.ask(creation(Counter))) == "SessionExpired"
    assert result(other.read(counter, "getvalue")) == 0


def test_an_expiry_is_void_if_the_session_was_active_since(log: Log, client: Client) -> None:
    counter = client.create(Counter)
    seen = log.machines[0].next_slot - 1
    client.call(counter, "increment")
    assert expire(log, client.session, seen) == []
    assert log.applied.events_of(SessionEnded) == []
    assert client.call(counter, "increment") == 2


@pytest.mark.parametrize(("taken", "given_back"), [(1, 0), (2, 1), (3, 3), (2, 2)])
def test_an_expired_session_gives_back_only_the_permits_it_still_holds(log: Log, taken: int, given_back: int) -> None:
    dead, other = log.open(), log.open()
    semaphore = dead.create(Semaphore, 3)
    for _ in range(taken):
        dead.call(semaphore, "acquire")
    for _ in range(given_back):
        dead.call(semaphore, "release")
    expire(log, dead.session)
    assert result(other.read(semaphore, "describe")) == "<DSemaphore count=3>"


def test_an_expired_session_does_not_free_a_lock_that_it_had_released(log: Log) -> None:
    dead, other = log.open(), log.open()
    lock = dead.create(Lock)
    dead.call(lock, "acquire")
    dead.call(lock, "release")
    other.call(lock, "acquire")
    expire(log, dead.session)
    assert result(other.read(lock, "locked")) is True


# Deletion.


def test_calls_that_wait_in_a_deleted_object_fail_and_do_not_time_out(client: Client, other: Client) -> None:
    lock = client.create(Lock)
    client.call(lock, "acquire")
    parked = other.park(lock, "acquire", timeout=1.0)
    told, reply = client.send(Delete(lock))
    assert client.log.pass_time(5.0) == []
    assert (told.session, told.seq, refused(told)) == (other.session, parked, "NoSuchObject")
    assert result(reply) is None
    assert refused(client.ask(calling(lock, "release"))) == "NoSuchObject"
    assert refused(client.ask(Delete(lock))) == "NoSuchObject"


def test_a_lock_that_was_taken_through_a_deleted_object_is_still_released(log: Log) -> None:
    dead, other = log.open(), log.open()
    lock = dead.create(Lock)
    door = dead.create(Condition, Handle(lock))
    dead.call(door, "acquire")
    dead.send(Delete(door))
    waiting = other.park(lock, "acquire")
    assert woken(expire(log, dead.session)) == [(other.session, waiting)]


# Lifetime of objects without a name.


def keep(log: Log, session: int, what: ReferenceChange, *holds: HandleRef, last_session: int = 0) -> None:
    log.decide(Entry(0, 0, (), encode_message(UpdateReferences(session, what, holds, last_session))))


def unnamed(client: Client) -> int:
    object_id: int = result(client.ask(creation(Counter))).object_id
    return object_id


def exists(log: Log, *objects: int) -> list[bool]:
    asking = log.open()
    return [asking.ask(calling(each, "getvalue")).outcome is not Outcome.REFUSED for each in objects]


def test_unnamed_objects_are_deleted_with_the_session_that_keeps_them(log: Log) -> None:
    creator, killed = log.open(), log.open()
    first, second = unnamed(creator), unnamed(killed)
    named = result(creator.ask(creation(Counter, name="hits"))).object_id
    creator.send(CloseSession())
    assert exists(log, first, second, named) == [False, True, True]
    log.decide(Entry(0, 0, (), encode_message(ExpireSession(killed.session, NO_SLOT_AFTER))))
    assert exists(log, second, named) == [False, True]


def test_a_new_session_can_take_over_the_objects_of_an_expired_one(log: Log) -> None:
    paused = log.open()
    counter = unnamed(paused)
    log.decide(Entry(0, 0, (), encode_message(ExpireSession(paused.session, NO_SLOT_AFTER - 1))))
    assert exists(log, counter) == [True]
    again = log.open()
    keep(log, again.session, ReferenceChange.TRANSFER, last_session=paused.session)
    again.send(CloseSession())
    assert exists(log, counter) == [False]


def test_unnamed_objects_are_deleted_with_their_last_handle(log: Log) -> None:
    creator, other = log.open(), log.open()
    counter = unnamed(creator)
    for number in (1, 2):
        keep(log, other.session, ReferenceChange.ADD, HandleRef(counter, number))
    keep(log, creator.session, ReferenceChange.REMOVE, HandleRef(counter))
    for _ in range(2):  # The command is sent twice.
        keep(log, other.session, ReferenceChange.REMOVE, HandleRef(counter, 1))
    assert exists(log, counter) == [True]
    keep(log, other.session, ReferenceChange.REMOVE, HandleRef(counter, 2))
    assert exists(log, counter) == [False]


def test_objects_under_way_to_another_process_survive_the_end_of_their_giver(log: Log) -> None:
    giver, receiver = log.open(), log.open()
    given, received = unnamed(giver), unnamed(giver)
    keep(log, giver.session, ReferenceChange.ADD_IN_TRANSIT, HandleRef(given), HandleRef(received))
    keep(log, receiver.session, ReferenceChange.ADD, HandleRef(received, 1))
    keep(log, giver.session, ReferenceChange.REMOVE, HandleRef(received))
    giver.send(CloseSession())
    assert exists(log, given, received) == [True, True]
    receiver.send(CloseSession())
    assert exists(log, given, received) == [True, False]
    assert not log.machines[0].state.refcounts


def test_objects_kept_for_good_are_not_deleted_with_their_handles(log: Log) -> None:
    creator = log.open()
    counter = unnamed(creator)
    keep(log, creator.session, ReferenceChange.PIN, HandleRef(counter))
    keep(log, creator.session, ReferenceChange.ADD, HandleRef(counter, 1))
    keep(log, creator.session, ReferenceChange.REMOVE)
    assert exists(log, counter) == [True]


def test_calls_that_wait_in_an_object_fail_when_its_last_handle_goes(log: Log) -> None:
    creator, other = log.open(), log.open()
    lock = result(creator.ask(creation(Lock))).object_id
    creator.call(lock, "acquire")
    waiting = other.park(lock, "acquire")
    replies = log.decide(
        Entry(0, 0, (), encode_message(UpdateReferences(creator.session, ReferenceChange.REMOVE, (HandleRef(lock),))))
    )
    assert [refused(each) for each in replies if each.seq == waiting] == ["NoSuchObject"]
