"""A put that its process has not waited for outlives that process, as a call of an actor does."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from concoord_ray.objects import Queue, WorkQueue
from concoord_ray.protocol.batches import Batch
from concoord_ray.protocol.callers import CallSite
from concoord_ray.protocol.commands import NO_SLOT_AFTER, CloseSession, Entry, ExpireSession, encode_message
from tests.executor.state_machine.log import Log, calling, refused


def waiting_puts(kind, *, is_blocked=False):
    log = Log()
    producer, consumer = log.open(), log.open()
    jobs = consumer.create(kind, maxsize=1)
    for job in (1, 2, 3):
        producer.send(replace(calling(jobs, "put", job), site=CallSite(is_blocked=is_blocked)))
    return log, producer, consumer, jobs


def expiry(client, seen_slot):
    return Entry(0, 0, (), encode_message(ExpireSession(client.session, seen_slot)))


@pytest.mark.parametrize("kind", [Queue, WorkQueue])
@pytest.mark.parametrize("is_killed", [False, True])
def test_waiting_puts_are_completed_in_order(kind, is_killed):
    log, producer, consumer, jobs = waiting_puts(kind)
    log.decide(expiry(producer, NO_SLOT_AFTER) if is_killed else producer.entry(CloseSession()))
    if kind is Queue:
        assert consumer.call(jobs, "get_many", 5) == [1, 2, 3]
    else:
        assert [delivery.item for delivery in consumer.call(jobs, "receive_many", 5)] == [1, 2, 3]


def test_a_put_whose_caller_is_blocked_ends_with_its_process():
    log, producer, consumer, jobs = waiting_puts(Queue, is_blocked=True)
    log.decide(producer.entry(CloseSession()))
    assert consumer.call(jobs, "get_many", 5) == [1]


def test_a_process_that_was_only_silent_is_told_that_its_puts_had_no_effect():
    log, producer, consumer, jobs = waiting_puts(Queue)
    assert list(map(refused, log.decide(expiry(producer, NO_SLOT_AFTER - 1)))) == ["SessionExpired"] * 2
    assert consumer.call(jobs, "get_many", 5) == [1]


def test_a_slot_of_rc4_withdraws_the_puts():
    log, producer, _, _ = waiting_puts(Queue)
    machine = log.machines[0]
    closing = Batch(log.time_ns, log.time_ns, (producer.entry(CloseSession()),), rules_version=13)
    machine.apply_batch(machine.next_slot, closing)
    assert list(map(refused, machine.take_applied().replies[:2])) == ["SessionExpired"] * 2
