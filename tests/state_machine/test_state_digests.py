"""Which objects the replicas compare, and when."""

from __future__ import annotations

from typing import Any

import pytest

from concoord_ray.objects import Counter
from concoord_ray.protocol.commands import RULES_0_2, RULES_VERSION, Batch
from concoord_ray.runtime.methods import readonly
from tests.state_machine.log import SECOND_NS, Client, Log
from tests.state_machine.test_families import ask, family
from tests.state_machine.test_quarantine import Worker


class Readable(Worker):
    @readonly
    def peek(self) -> None: ...


def compare(log: Log, rules_version: int = RULES_VERSION) -> list[Any]:
    for machine in log.machines:
        machine.apply_batch(machine.next_slot, Batch(0, 0, (), rules_version=rules_version, compares=True))
    return [report.objects for machine in log.machines for report in machine.take_applied().digests]


def test_each_object_of_a_users_class_is_compared_a_second_after_its_code_has_run(log: Log, client: Client) -> None:
    client.call(client.create(Counter), "increment")
    assert not log.applied.compare_at_ns
    one, due_ns = client.create(Worker, name="one"), log.time_ns + SECOND_NS
    client.call(one, "add_later", 0.5)
    log.pass_time(0.5)
    client.upgrade(one, Readable)
    for method in ("peek", "peek", "missing"):
        client.read(one, method)
    ask(client, family(client, Worker), 1, "add")
    assert log.applied.compare_at_ns == due_ns
    log.machines[1].restore(log.machines[0].snapshot())
    client.read(one, "peek")
    log.machines[1].objects[one].instance.total += 1
    ours, theirs = compare(log)
    assert [(each.name, each.ran, each.reads, each in theirs) for each in ours] == [
        ("one", ("__init__", "add_later", "<lambda>", "migrate"), ("peek",), False),
        ("all", ("__init__",), (), True),
        ("all[1]", ("__init__", "add"), (), True),
    ]
    assert (log.machines[0].state.compare_at_ns, compare(log)) == (None, [(), ()])


def test_many_objects_are_compared_at_once(log: Log, client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("concoord_ray.state_machine.state_digests._MANY_OBJECTS", 100)
    for delay_ns in (*[SECOND_NS] * 99, 0):
        client.create(Worker)
        assert log.applied.compare_at_ns == log.time_ns + delay_ns
    assert list(map(len, compare(log))) == [100, 100]


def test_a_log_of_an_earlier_release_is_not_compared(log: Log) -> None:
    assert compare(log, RULES_0_2) == []
