"""An earlier state takes the place of an object, a key or a family, and their callers are told."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace

from concoord_ray.errors import GrantLost, HistoryLost, StorageError
from concoord_ray.executor.state_machine.core.replies import refuse
from concoord_ray.executor.state_machine.quarantine.quarantine import CannotExecute
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.objects import Condition, Counter, Lock, Map, Queue, RWLock, Semaphore, WorkQueue
from concoord_ray.protocol.applied import Audited
from concoord_ray.protocol.batches import Batch
from concoord_ray.protocol.callers import BlockId
from concoord_ray.protocol.commands import CallKey, CloseSession, Delete, RestoreObject, Resume
from concoord_ray.protocol.user_code_faults import FaultKind, FaultRecord
from concoord_ray.runtime.timer import call_later
from tests.executor.state_machine.families.test_families import family, of_key
from tests.executor.state_machine.lifecycle.test_reinstate import restart
from tests.executor.state_machine.log import Client, Handle, Log, calling, describe, error, refused, result
from tests.executor.state_machine.quarantine.test_quarantine import JudgedLog


def saved(log: Log, name: str, to: str = "") -> RestoreObject:
    """Return the command that puts an object back as it is now."""
    earlier = StateMachine("here")
    earlier.restore(log.machines[0].snapshot(), load=False)
    info = earlier.objects.find(name)
    assert info is not None
    command = replace(earlier.export_for_restore(info, to or name, "here"), replaces=True, saved_ns=log.time_ns)
    log.pass_time(0.01)
    return command


def put_back(client: Client, command: RestoreObject) -> list[Any]:
    """Restore in place, and return the replies to other calls. One machine restarts before and afterwards."""
    restart(client.log)
    replies = client.send(command)
    assert result(client.only(replies)).name == command.name
    restart(client.log)
    return [reply for reply in replies if reply is not client.only(replies)]


@pytest.fixture
def client() -> Client:
    return Log().open()


def test_an_object_keeps_its_id_and_is_listed_once(client: Client) -> None:
    hits = client.create(Counter, 7, name="hits")
    other = client.create(Counter, name="other")
    command = saved(client.log, "hits")
    client.call(hits, "increment")
    client.call(other, "increment")
    put_back(client, command)
    assert (client.call(hits, "increment"), client.call(other, "increment")) == (8, 2)
    assert client.log.machines[0].objects.ids_between(0, 100, 100) == [hits, other]


@pytest.mark.parametrize("is_deleted", [False, True])
def test_one_key_goes_back_and_the_others_stay(client: Client, is_deleted: bool) -> None:
    tenants = family(client, Counter)
    client.ask(of_key(tenants, 1, "increment", 900))
    command = saved(client.log, "all[1]")
    for key in (1, 2):
        client.ask(of_key(tenants, key, "increment", 5))
    if is_deleted:
        client.ask(Delete(tenants + 1))
    put_back(client, command)
    assert [result(client.ask(of_key(tenants, key, "increment"))) for key in (1, 2)] == [901, 6]


def test_a_family_loses_its_later_keys_and_regains_its_deleted_ones(client: Client) -> None:
    tenants = family(client, Counter, idle_ttl_s=80)
    for key in (1, 2):
        client.ask(of_key(tenants, key, "increment", 10 * key))
    command = saved(client.log, "all")
    client.ask(Delete(tenants + 1))
    for key in (2, 3):
        client.ask(of_key(tenants, key, "increment", 5))
    put_back(client, command)
    objects = client.log.machines[0].objects
    assert {info.name for info in objects.named()} == {"all", "all[1]", "all[2]"}
    assert [result(client.ask(of_key(tenants, key, "increment"))) for key in (1, 2, 3)] == [11, 21, 1]
    for _ in range(30):
        client.log.pass_time(10)
    assert len(objects) == 1


def test_a_late_release_frees_nothing_and_tokens_grow(client: Client) -> None:
    holder, waiter = client.log.open(), client.log.open()
    lock = client.create(Lock, name="lock")
    command = saved(client.log, "lock")
    token = holder.call(lock, "acquire_fenced")
    holder.park(lock, "lost")
    waiter.park(lock, "acquire", timeout=1)
    lost, waited = put_back(client, command)
    assert (result(lost), refused(waited)) == (True, "CallCancelled")
    assert client.log.pass_time(2) == []
    assert waiter.call(lock, "acquire_fenced") > token
    assert isinstance(error(holder.ask(calling(lock, "release"))), GrantLost)
    holder.ask(CloseSession())
    assert client.call(lock, "locked") is True
    assert not client.log.machines[0].state.revoked_grants.holders


def test_a_holder_may_acquire_again_and_release_that_grant(client: Client) -> None:
    permits = client.create(Semaphore, 2, name="permits")
    client.call(permits, "acquire")
    put_back(client, saved(client.log, "permits"))
    client.call(permits, "acquire")
    client.call(permits, "release")
    assert isinstance(error(client.ask(calling(permits, "release"))), GrantLost)
    assert client.call(permits, "value") == 2


def test_each_block_releases_only_its_own_grant(client: Client) -> None:
    def in_block(number: int, method: str) -> Any:
        return client.ask(replace(calling(permits, method), block=BlockId("main", number, is_named=True)))

    permits = client.create(Semaphore, 2, name="permits")
    command = saved(client.log, "permits")
    in_block(5, "acquire")
    put_back(client, command)
    in_block(6, "acquire")
    assert isinstance(error(in_block(5, "release")), GrantLost)
    assert (result(in_block(6, "release")), client.call(permits, "value")) == (None, 2)


def test_a_tombstone_outlasts_the_object_of_its_key(client: Client) -> None:
    other = client.log.open()
    locks = family(client, Lock)
    client.ask(of_key(locks, 1, "acquire"))
    put_back(client, saved(client.log, "all"))
    assert len(client.log.machines[0].objects) == 1
    assert result(other.ask(of_key(locks, 1, "acquire"))) is True
    assert isinstance(error(client.ask(of_key(locks, 1, "release"))), GrantLost)


@pytest.mark.parametrize("cls", [Lock, Semaphore])
def test_a_detached_grant_does_not_come_back(client: Client, cls: type) -> None:
    lock = client.create(cls, name="lock")
    client.call(lock, "acquire", detach=True)
    put_back(client, saved(client.log, "lock"))
    assert client.call(lock, "locked") is False
    assert client.log.machines[0].state.timers.pinned() == []


def test_an_item_that_was_in_flight_is_delivered_again(client: Client) -> None:
    jobs = client.create(WorkQueue, name="jobs", retry_delay=0)
    client.call(jobs, "put", "job")
    delivery = client.call(jobs, "receive")
    put_back(client, saved(client.log, "jobs"))
    again = client.call(jobs, "receive")
    assert [client.call(jobs, "ack", each) for each in (delivery, again)] == [False, True]


@pytest.mark.parametrize("is_watched_first", [False, True])
def test_watchers_must_read_again(client: Client, is_watched_first: bool) -> None:
    watcher = client.log.open()
    prices = client.create(Map, {"tea": 3}, name="prices")
    if is_watched_first:
        watcher.call(prices, "version")
    command = saved(client.log, "prices")
    version = watcher.call(prices, "version")
    watcher.park(prices, "changes", version)
    (reply,) = put_back(client, command)
    assert isinstance(error(reply), HistoryLost)
    latest = watcher.call(prices, "version")
    client.call(prices, "set", "tea", 4)
    for only in ({}, {"key": "tea"}):
        lost = error(watcher.ask(calling(prices, "changes", version, **only)))
        assert isinstance(lost, HistoryLost)
        assert "restore()" in str(lost)
        assert [change.value for change in watcher.call(prices, "changes", latest, **only)] == [4]


def test_the_watcher_of_a_key_that_the_saved_family_lacks_must_read_again(client: Client) -> None:
    maps = family(client, Map)
    command = saved(client.log, "all")
    client.ask(of_key(maps, 1, "set", "a", 1))
    version = result(client.ask(of_key(maps, 1, "version")))
    put_back(client, command)
    for name in "bc":
        client.ask(of_key(maps, 1, "set", name, 2))
    assert isinstance(error(client.ask(of_key(maps, 1, "changes", version))), HistoryLost)
    assert result(client.ask(of_key(maps, 1, "__len__"))) == 2


def test_only_the_idempotency_keys_of_undone_calls_are_dropped(client: Client) -> None:
    def pay(order: str) -> int:
        return int(result(client.ask(replace(calling(total, "increment"), key=CallKey(order, b"")))))

    total = client.create(Counter, name="total")
    pay("kept")
    command = saved(client.log, "total")
    pay("undone")
    put_back(client, command)
    assert [pay("kept"), pay("undone"), client.call(total, "getvalue")] == [1, 2, 2]


@pytest.mark.parametrize("loss", ["a deletion", "an earlier restore", "another ensemble"])
def test_a_restored_call_is_not_repeated_although_its_idempotency_key_was_lost(client: Client, loss: str) -> None:
    def pay(order: str) -> int:
        return int(result(client.ask(replace(of_key(tenants, 1, "increment"), key=CallKey(order, b"")))))

    tenants = family(client, Counter)
    pay("first")
    too_early = saved(client.log, "all[1]")
    pay("second")
    command = saved(client.log, "all[1]")
    if loss == "a deletion":
        client.ask(Delete(tenants + 1))
    elif loss == "an earlier restore":
        put_back(client, too_early)
    else:
        command = replace(command, time_ns=command.saved_ns)
    put_back(client, command)
    assert [pay("first"), pay("second"), pay("third")] == [1, 2, 3]


class Worker:
    def __init__(self, queue: Any) -> None:
        self.queue = queue
        self.rings = 0

    def ring_in(self, seconds: float) -> None:
        call_later(seconds, self.ring)

    def ring(self) -> int:
        self.rings += 1
        return self.rings

    async def take(self) -> Any:
        await asyncio.sleep(0)
        return await self.queue.get.remote()


def test_timers_and_calls_of_the_displaced_state_end_and_new_calls_are_not_held(client: Client) -> None:
    queue = client.create(Queue, name="queue")
    worker = client.create(Worker, Handle(queue), name="worker")
    client.call(worker, "ring_in", 5)
    command = saved(client.log, "worker")
    client.call(worker, "ring_in", 1)
    client.park(worker, "take")
    client.log.settle()
    (reply,) = put_back(client, command)
    assert refused(reply) == "CallCancelled"
    client.log.pass_time(6)
    client.log.settle()
    assert client.call(worker, "ring") == 2
    client.call(queue, "put", "item")
    assert client.finish(calling(worker, "take")) == "item"


def test_a_frozen_object_is_repaired_without_its_data(client: Client) -> None:
    lock = client.create(Lock, name="lock")
    command = saved(client.log, "lock")
    client.call(lock, "acquire")
    for machine in client.log.machines:
        machine.quarantine_modes.freeze(lock, refuse(StorageError("frozen")))
    put_back(client, command)
    assert client.log.open().call(lock, "acquire", blocking=False) is True
    assert isinstance(error(client.ask(calling(lock, "release"))), GrantLost)


def test_another_class_and_a_shared_lock_are_refused(client: Client) -> None:
    lock = client.create(Lock, name="lock")
    client.create(Condition, Handle(lock), name="condition")
    client.create(RWLock, name="other")
    family(client, RWLock)
    for name, to in (("lock", "lock"), ("condition", "other"), ("all", "other"), ("lock", "all[1]")):
        assert refused(client.ask(saved(client.log, name, to))) == "ConfigurationError"
    assert len(client.log.machines[0].objects) == 4


class Fragile:
    def __init__(self) -> None:
        self.count = 0

    def __setstate__(self, state: dict[str, int]) -> None:
        import os

        if os.environ.get("FRAGILE") and state["count"] == 0:
            raise ValueError("broken")
        vars(self).update(state)

    def add(self) -> int:
        self.count += 1
        return self.count


@pytest.mark.parametrize("was_answered", [False, True])
def test_data_that_do_not_load_lose_nothing(
    client: Client, monkeypatch: pytest.MonkeyPatch, was_answered: bool
) -> None:
    fragile = client.create(Fragile, name="fragile")
    command = saved(client.log, "fragile")
    client.call(fragile, "add")
    machine = client.log.machines[0]
    before, slot, now_ns = machine.snapshot(), machine.next_slot, client.log.time_ns

    def run(*commands: Any, faults: tuple[FaultRecord, ...] = ()) -> list[Any]:
        machine.apply_batch(machine.next_slot, Batch(now_ns, now_ns, tuple(map(client.entry, commands))), faults)
        return machine.take_applied().replies

    monkeypatch.setenv("FRAGILE", "1")
    with pytest.raises(CannotExecute) as failure:
        run(command)
    machine.restore(before)
    fault = failure.value.fault
    assert (fault.objects, fault.kind) == ((fragile,), FaultKind.UNPICKLING)
    if was_answered:  # The failure is in a replay, so the restore and the call after it must not be lost.
        fault = replace(fault, keeps_calls=True, answered_below=slot + 1)
        run(command, calling(fragile, "add"), calling(fragile, "add"), faults=(fault,))
        monkeypatch.delenv("FRAGILE")
        assert result(run(Resume(fragile), calling(fragile, "add"))[1]) == 3
    else:
        restored, added = run(command, calling(fragile, "add"), faults=(fault,))
        assert (refused(restored), result(added)) == ("Quarantined", 2)


def test_a_restore_in_place_is_one_audit_line_and_a_refused_one_is_none(client: Client) -> None:
    client.create(Counter, name="hits")
    client.create(Lock, name="lock")
    for to, expected in (("hits", ["restore in place of 'hits'"]), ("lock", [])):
        client.ask(saved(client.log, "hits", to))
        assert [line.text.partition(", by ")[0] for line in client.log.applied.events_of(Audited)] == expected


def test_an_object_with_retained_calls_is_refused_and_loses_none() -> None:
    log = JudgedLog()
    client = log.open()
    hits = client.create(Counter, name="hits")
    command = saved(log, "hits")
    client.call(hits, "increment")
    log.replay_with_fault(hits, len(log.batches) - 1)
    refusal = client.ask(command)
    assert refused(refusal) == "Quarantined"
    assert "answered calls that it has yet to replay" in describe(refusal)
    result(client.ask(Resume(hits)))
    assert client.call(hits, "getvalue") == 1
    result(client.ask(command))
    assert client.call(hits, "getvalue") == 0
