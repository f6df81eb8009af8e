"""Large arguments reach every replica whole, and are not copied more often than they must be."""

from __future__ import annotations

import asyncio
import contextlib
import tracemalloc
from typing import Any

import numpy as np
import pytest

from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.paxos.messages import Ballot, Decisions, P2a, Role
from concoord_ray.protocol.batches import Batch
from concoord_ray.protocol.client_messages import Leading, Read, Request
from concoord_ray.protocol.commands import LARGE_BYTES, Entry, Resume, encode_message
from concoord_ray.protocol.decoding import decode_batch
from concoord_ray.protocol.net.frames import Attached
from concoord_ray.protocol.user_code_faults import FaultRecord
from concoord_ray.roles.messaging.wire import WireMessage, encode, from_attached, to_payload
from concoord_ray.roles.replication.replica_core import ReplicaCore
from concoord_ray.runtime.methods import readonly
from tests.executor.state_machine.log import Log, calling, refused, result
from tests.executor.state_machine.restored import RestoredLog
from tests.integration.waiting import until
from tests.support.members import NO_ELECTION, Members

VALUE = bytes(range(256)) * (LARGE_BYTES // 256 + 1)


class Model:
    def __init__(self) -> None:
        self.weights: Any = None
        self.has_weights = asyncio.Event()

    def put(self, weights: Any) -> None:
        weights += 1  # In place, so it must be writable.
        self.weights = weights
        self.has_weights.set()

    @readonly
    def distance(self, other: Any) -> float:
        return float(abs(self.weights - other).sum())

    async def later(self, other: Any) -> float:
        await self.has_weights.wait()
        return self.distance(other)

    def size(self, data: Any) -> tuple[str, int]:
        return type(data).__name__, len(data)


@pytest.mark.parametrize(
    "message",
    [
        Request(Entry(1, 2, ((1, 1),), VALUE)),
        Read(Entry(1, 2, (), VALUE)),
        P2a(0, Ballot(1, 0, 7), 5, VALUE),
        Decisions(0, 5, (b"small", VALUE), 7),
    ],
    ids=lambda message: type(message).__name__,
)
def test_a_large_value_is_sent_as_it_is(message: WireMessage) -> None:
    payload = to_payload(message)
    assert isinstance(payload, Attached)
    assert payload.value is VALUE
    assert len(payload.head) < 100
    assert from_attached(payload) == message


def test_a_value_that_is_attached_to_another_message_is_refused() -> None:
    with pytest.raises(ValueError, match="Leading"):
        from_attached(Attached(encode(Leading()), VALUE))


def test_every_replica_gets_a_writable_array_of_its_own() -> None:
    weights = np.arange(200_000.0)
    weights.flags.writeable = False
    with contextlib.closing(Members(acceptors=3, replicas=3)) as members:
        model = members.create(Model).object_id
        members.client.call(calling(model, "put", weights))
        assert members.client.call(calling(model, "distance", weights), readonly=True) == len(weights)
        assert members.client.call(calling(model, "size", VALUE)) == ("bytes", len(VALUE))
        for index in range(3):
            ((_, instance),) = members.state(index, load=True).state.objects.instances()
            assert (instance.weights == weights + 1).all()


def test_only_the_leaders_executor_sends_replies_also_after_a_failover(monkeypatch: pytest.MonkeyPatch) -> None:
    def answer(core: ReplicaCore, reply: Any) -> None:
        answering.add(core.replica.me.index)
        original(core, reply)

    original = ReplicaCore.answer
    answering: set[int] = set()
    with contextlib.closing(Members(acceptors=3, replicas=3, **NO_ELECTION)) as members:
        call = calling(members.create(Model).object_id, "size", b"a")
        monkeypatch.setattr(ReplicaCore, "answer", answer)
        members.client.call(call)
        until(lambda: len(set(members.applied_slots())) == 1)
        (leader,) = answering
        members.stop(Role.REPLICA, leader)
        assert members.client.call(call) == ("bytes", 1)


def test_a_large_call_that_waits_is_in_snapshots() -> None:
    log, weights = RestoredLog(), np.arange(100_000.0)
    waiter, writer = log.open(), log.open()
    model = writer.create(Model)
    waiter.park(model, "later", weights)
    log.restore()
    assert [result(reply) for reply in writer.send(calling(model, "put", weights))] == [None, len(weights)]


def test_a_large_call_that_is_kept_by_a_quarantine_runs_when_its_object_resumes() -> None:
    log, weights = Log(), np.arange(100_000.0)
    client = log.open()
    model = client.create(Model)
    machine = log.machines[0]
    slot = machine.next_slot
    fault = FaultRecord((model,), "put", "crashed", slot, 0, answered_below=slot + 1, keeps_calls=True)
    kept = encode_message(Batch(log.time_ns, log.time_ns, (client.entry(calling(model, "put", weights)),)))
    machine.apply_batch(slot, decode_batch(kept), [fault])
    machine.apply_batch(slot + 1, Batch(log.time_ns, log.time_ns, (), fault_records=(fault,)))
    assert refused(client.only(machine.take_applied().replies)) == "OutcomeUnknown"
    restored = StateMachine("here")
    restored.restore(machine.snapshot())
    for each in (machine, restored):
        each.apply_batch(slot + 2, Batch(log.time_ns, log.time_ns, (client.again(99, Resume(model)),)))
        ((_, instance),) = each.state.objects.instances()
        assert (instance.weights == weights + 1).all()


def test_the_state_machine_copies_an_array_once() -> None:
    log, weights = RestoredLog(), np.arange(1_000_000.0)
    client = log.open()
    command = encode_message(calling(client.create(Model), "put", weights))
    batch = encode_message(Batch(0, 0, (Entry(client.session, 99, (), command),)))
    machine = log.machines[0]
    tracemalloc.start()
    try:
        machine.apply(machine.next_slot, batch)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert weights.nbytes < peak_bytes < 1.2 * weights.nbytes
