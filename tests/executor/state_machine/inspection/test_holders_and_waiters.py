"""Reports of holders and waiters over all objects of an ensemble: one read, bounded, the same on every replica."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest

from concoord_ray.client.pagination import read_lock_table
from concoord_ray.executor.state_machine.inspection import holders_and_waiters
from concoord_ray.objects import Condition, Lock, Queue, RWLock, Semaphore, WorkQueue
from concoord_ray.protocol.commands import (
    Command,
    DescribeObject,
    EndSession,
    Entry,
    ListLockTable,
    ListWaits,
    encode_message,
)
from concoord_ray.protocol.reports import (
    SessionUses,
    Uses,
    decode_lock_table,
    decode_report,
    decode_session_lock_table,
    decode_wait_graph,
)
from tests.executor.state_machine.log import Client, Handle, Log, calling, refused, result


class Shelf:
    """Has an attribute, no repr, and calls that wait in an async method."""

    def __init__(self) -> None:
        self.books = ["Emma"]

    async def borrow(self) -> str:
        await asyncio.Event().wait()
        return self.books.pop()

    def spoil(self) -> None:
        self.books = (each for each in "ab")

    def fill(self, n: int) -> None:
        self.books.extend("x" * n)


class Sour:
    """Its repr raises."""

    def __repr__(self) -> str:
        raise ValueError("not today")


def ask(log: Log, command: Command) -> Any:
    """Return the result of a read, which must be the same on both replicas."""
    replies = [executor.read(Entry(9, -1, (), encode_message(command))) for executor in log.machines]
    assert replies[0] is not None
    assert replies[0] == replies[1]
    return result(replies[0])


def uses(log: Log, limit: int = 10) -> Uses:
    """Return the report, which must be the same if each page has one object, but for the order of equals."""
    whole = read_lock_table(partial(ask, log), ListLockTable(limit), decode_lock_table)
    with patch("concoord_ray.executor.state_machine.inspection.holders_and_waiters._MAX_OBJECTS", 1):
        paged = read_lock_table(partial(ask, log), ListLockTable(limit), decode_lock_table)
    assert (paged.n_used, [each.n_waiting for each in paged.used]) == (
        whole.n_used,
        [each.n_waiting for each in whole.used],
    )
    return whole


def test_the_report_lists_holders_and_waiters_of_all_objects(log: Log) -> None:
    first, second = log.open(), log.open()
    lock = first.create(Lock, name="ledger")
    pool = first.create(Semaphore, 3, name="gpus")
    first.create(Lock, name="idle")
    token = first.call(lock, "acquire_fenced", name="nightly build")
    first.call(pool, "acquire", n=2)
    log.pass_time(5)
    second.park(lock, "acquire", owner="7/2@task")
    log.pass_time(2.5)

    found = uses(log)
    assert (found.n_objects, found.n_sessions, found.n_waiting, found.n_used) == (3, 2, 1, 2)
    log.machines[1].restore(log.machines[1].snapshot())
    assert uses(log) == found
    ledger, gpus = found.used
    assert (ledger.name, ledger.class_name, ledger.n_holders, ledger.n_waiting) == ("ledger", "Lock", 1, 1)
    (holder,), (waiting,) = ledger.holders, ledger.waiting
    assert (holder.session, holder.process, holder.token, holder.for_s) == (first.session, "a test", token, 7.5)
    assert holder.name == "nightly build"
    assert (waiting.session, waiting.owner) == (second.session, "7/2@task")
    assert (waiting.method, waiting.for_s) == ("acquire", 2.5)
    assert [(each.depth, each.token) for each in gpus.holders] == [(2, None)]


def test_the_report_is_limited_to_the_objects_with_most_waiters(log: Log, client: Client) -> None:
    locks = [client.create(Lock, name=f"lock-{number}") for number in range(5)]
    for number, lock in enumerate(locks):
        client.call(lock, "acquire")
        for _ in range(number):
            client.park(lock, "acquire")
    found = uses(log, limit=2)
    assert found.n_used == 5
    shown = [(each.name, each.n_waiting, len(each.waiting)) for each in found.used]
    assert shown == [("lock-4", 4, 2), ("lock-3", 3, 2)]


def test_the_report_lists_calls_that_wait_in_async_methods_and_joins(log: Log, client: Client) -> None:
    shelf = client.create(Shelf, name="shelf")
    jobs = client.create(WorkQueue, name="jobs")
    table = client.create(RWLock, name="table")
    client.park(shelf, "borrow")
    client.call(jobs, "put", 1)
    client.call(jobs, "receive")
    client.park(jobs, "join")
    client.call(table, "acquire_read")
    found = {each.name: each for each in uses(log).used}
    assert [each.method for each in found["shelf"].waiting] == ["borrow"]
    assert [each.method for each in found["jobs"].waiting] == ["join"]
    assert (found["jobs"].n_holders, found["table"].n_holders) == (1, 1)


def test_a_shared_lock_is_reported_under_its_own_object_with_the_notified_waiters(log: Log, client: Client) -> None:
    lock = client.create(Lock, name="lock")
    condition = client.create(Condition, Handle(lock), name="full")
    client.call(condition, "acquire")
    client.park(condition, "wait")
    client.call(condition, "acquire")
    assert {each.name: (each.n_holders, each.n_waiting) for each in uses(log).used} == {"lock": (1, 0), "full": (0, 1)}
    client.call(condition, "notify")
    assert [(each.name, each.n_holders, each.n_waiting) for each in uses(log).used] == [("lock", 1, 1)]


def test_a_call_for_several_locks_is_reported_at_the_one_that_is_held(log: Log) -> None:
    holder, client = log.open(), log.open()
    left, right = holder.create(Lock, name="left"), holder.create(Lock, name="right")
    holder.call(right, "acquire")
    client.park(left, "acquire_all", [Handle(right)])
    assert [(each.name, each.n_waiting) for each in uses(log).used] == [("right", 1)]


def test_holders_of_a_deleted_object_are_reported_without_its_name(log: Log, client: Client) -> None:
    lock = client.create(Lock, name="lock")
    client.call(lock, "acquire")
    for executor in log.machines:
        assert executor.state.delete_object(lock)
    (found,) = uses(log).used
    assert (found.name, found.class_name, found.n_holders) == (None, "", 1)


def test_a_description_has_the_class_text_size_and_waiters_of_an_object(log: Log, client: Client) -> None:
    shelf = client.create(Shelf, name="shelf")
    client.park(shelf, "borrow")
    report = decode_report(ask(log, DescribeObject("shelf", 10)))
    assert (report.info.class_name, set(report.info.methods)) == ("Shelf", {"borrow", "fill", "spoil"})
    assert report.text == "Shelf(books=['Emma'])"
    assert report.size_bytes is not None
    assert 0 < report.size_bytes < 1_000
    assert report.use.n_waiting == 1
    client.call(client.create(Queue, name="jobs"), "put", "x" * 5_000)
    assert 5_000 < (decode_report(ask(log, DescribeObject("jobs", 10))).size_bytes or 0) < 6_000


def test_the_description_of_a_large_object_is_cut_and_has_no_size(log: Log, client: Client) -> None:
    shelf = client.create(Shelf, name="shelf")
    client.call(shelf, "fill", 2_000_000)
    report = decode_report(ask(log, DescribeObject("shelf", 10)))
    assert report.size_bytes is None
    assert len(report.text) < 2_100


def test_the_description_of_an_unpicklable_object_names_the_fault(log: Log, client: Client) -> None:
    shelf = client.create(Shelf, name="shelf")
    client.call(shelf, "spoil")
    report = decode_report(ask(log, DescribeObject("shelf", 10)))
    assert "generator" in report.fault
    assert report.size_bytes is None
    assert report.text.startswith("Shelf(books=<generator")


def test_the_description_shows_the_error_of_a_repr_that_raises(log: Log) -> None:
    log.open().create(Sour, name="sour")
    assert decode_report(ask(log, DescribeObject("sour", 10))).text == "<__repr__ raised ValueError: not today>"


def end(client: Client, session: int) -> SessionUses:
    replies = client.send(EndSession(session, 10))
    return decode_session_lock_table(result(client.only(replies)))


def test_ending_a_session_reports_and_releases_what_it_holds(log: Log) -> None:
    operator, stuck, next_one = log.open(), log.open(), log.open()
    lock = stuck.create(Lock, name="ledger")
    other = next_one.create(Lock, name="other")
    next_one.call(other, "acquire")
    stuck.call(lock, "acquire")
    waits = stuck.park(other, "acquire")
    next_one.park(lock, "acquire")
    next_one.park(lock, "acquire")

    seen = read_lock_table(partial(ask, log), ListLockTable(10, stuck.session), decode_session_lock_table)
    assert (held := end(operator, stuck.session)) == seen
    assert (held.process, held.n_waiting, held.n_used) == ("a test", 1, 2)
    assert [(each.name, each.n_holders, each.n_waiting) for each in held.used] == [("ledger", 1, 0), ("other", 0, 1)]

    told = {(reply.session, reply.seq): reply for reply in log.applied.replies}
    assert refused(told[stuck.session, waits]) == "SessionExpired"
    assert result(told[next_one.session, next_one.seq - 1]) is True, "the next in line has the lock"
    assert refused(stuck.ask(calling(lock, "release"))) == "SessionExpired"


@pytest.mark.parametrize("command", [EndSession(77, 10), ListLockTable(10, 77)])
def test_unknown_sessions_are_refused(log: Log, command: EndSession | ListLockTable, client: Client) -> None:
    assert refused((client.ask if isinstance(command, EndSession) else log.look)(command)) == "ConfigurationError"


@pytest.mark.parametrize(("most", "n_listed"), [("_MAX_OBJECTS", 0), ("MAX_ROWS", 0), ("", 2)])
def test_the_wait_graph_says_if_it_is_cut(log: Log, client: Client, other: Client, most: str, n_listed: int) -> None:
    left, right = client.create(Lock), client.create(Lock)
    for each, own in ((client, left), (other, right)):
        each.call(own, "acquire")
    for each, wanted in ((client, right), (other, left), (log.open(), left)):
        each.park(wanted, "acquire")
    with patch.dict(vars(holders_and_waiters), {"_MAX_OBJECTS": 2, "MAX_ROWS": 4} | {most: 1}):
        graph = decode_wait_graph(ask(log, ListWaits()))
        page, after = holders_and_waiters.page_in_use(
            holders_and_waiters.in_use(log.machines[0].state.sessions.values()), 0
        )
    assert (len(page), after) == ((1, left) if most == "_MAX_OBJECTS" else (2, 0))
    assert ([len(each.needs) for each in graph.contended], graph.is_complete) == ([1] * n_listed, not most)
