"""A replica checks its replies and states against the digests that the leader has logged."""

from __future__ import annotations

import sys
import warnings
from datetime import date, timedelta
from functools import lru_cache, partial
from typing import Any, cast

import numpy as np
import pytest
from msgspec.structs import replace

from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.objects import Counter, Map, Queue
from concoord_ray.protocol.applied import SystemStateDiverged
from concoord_ray.protocol.batches import Batch
from concoord_ray.protocol.user_code_faults import FaultKind, FaultRecord
from concoord_ray.runtime.methods import readonly
from concoord_ray.threadingobject import DQueue
from tests.executor.state_machine.log import SECOND_NS, Client, Log, calling, describe, result, upgrading
from tests.executor.state_machine.quarantine.test_quarantine import Worker
from tests.runtime.pickling.releases import Load


class Oracle:
    """Answers with whatever the test has put into it."""

    answer: Any = None

    def __init__(self) -> None:
        self.queue: Any = DQueue()

    def ask(self) -> Any:
        if isinstance(self.answer, Exception):
            raise self.answer
        return self if self.answer is NotImplemented else self.answer

    @readonly
    def peek(self) -> None: ...

    def wait(self, _concoord_command: Any) -> Any:
        return self.queue.get(_concoord_command=_concoord_command)

    def hand_on(self) -> None:
        self.queue.put(self.answer)


def faults(answered: Any, replayed: Any, method: str = "ask", between: Any = lambda: None) -> list[FaultRecord]:
    """Return what a replica finds whose answer was ``replayed``, even after a snapshot that came before the check."""
    log = Log()
    client = log.open()
    oracle = client.create(Oracle)
    waiting = (client.entry(calling(oracle, "wait")),) if method == "hand_on" else ()
    batch = Batch(0, 0, (*waiting, client.entry(calling(oracle, method))))
    for machine, answer in zip(log.machines, (answered, replayed), strict=True):
        machine.objects[oracle].instance.answer = answer
        machine.objects[oracle].instance.hidden = machine is log.machines[0]
        machine.apply_batch(machine.next_slot, batch)
        between()
    restored = StateMachine("here")
    restored.restore(log.machines[1].snapshot())
    assert restored.take_applied().digests[-1:] == log.machines[1].take_applied().digests, "it may have to log them"
    restored.apply_batch(restored.next_slot, Batch(0, 0, (), digests=tuple(log.machines[0].take_applied().digests)))
    assert restored.state.checks.unchecked == {}
    return list(restored.state.checks.other_replies.values())


class Model:
    def __init__(self, **attributes: Any) -> None:
        vars(self).update(attributes)


@pytest.mark.parametrize("replayed", [KeyError("a"), "a", ["a"]])
def test_an_exception_counts_by_its_class_and_a_fault_names_its_method(replayed: Any) -> None:
    assert not faults(ValueError(f"bad {id(1)}"), ValueError("worded otherwise"))
    assert not faults(NotImplemented, NotImplemented), "the object itself counts as a handle, whatever its state"
    (fault,) = faults(ValueError("a"), replayed)
    assert (fault.method, fault.entry) == ("Oracle.ask", 0)


def test_the_answer_to_a_call_that_has_waited_is_checked_too() -> None:
    assert [each.method for each in faults(1, 2, "hand_on")] == ["Oracle.wait or Oracle.hand_on"]


def test_of_a_librarys_object_only_public_attributes_count_and_only_in_one_version(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    package = sys.modules[__name__.partition(".")[0]]
    appear = partial(monkeypatch.setattr, package, "__version__", "1", raising=False)  # As by the package's import.
    assert not faults(Model(size=1, _cache=1), Model(size=1, _cache=1), between=appear)
    assert not faults(Model(size=1, _cache=1), Model(size=1, _cache=2))
    assert faults(Model(size=1), Model(size=2))
    assert not faults(Model(size=1), Model(length=1), between=lambda: setattr(package, "__version__", "2"))
    assert faults(1, 2, between=lambda: setattr(package, "__version__", "3"))


@pytest.mark.parametrize(
    ("cls", "call", "is_digested"), [(Queue, ("qsize",), False), (Map, ("alter_and_get", "key", lambda _: 1), True)]
)
def test_digests_are_kept_only_of_a_users_code(cls: type, call: Any, is_digested: bool) -> None:
    log = Log()
    client = log.open()
    entry, machine = client.entry(calling(client.create(cls), *call)), log.machines[0]
    machine.apply_batch(machine.next_slot, Batch(0, 0, (entry,)))
    assert any(each.digests.by_object for each in machine.state.checks.unchecked.values()) is is_digested


def test_digests_are_kept_until_the_leader_has_logged_theirs_or_later_ones() -> None:
    client = Log().open()
    oracle, machine = client.create(Oracle), client.log.machines[0]
    client.log.pass_time(0)
    slots = range(machine.next_slot, machine.next_slot + 3)
    for slot, method in zip(slots, ("ask", "wait", "hand_on"), strict=True):
        machine.apply_batch(slot, Batch(0, 0, (client.entry(calling(oracle, method)),)))
    applied = machine.take_applied()
    digests = [each.by_object for each in applied.digests[:2]]
    assert digests == [{oracle: 0x49662D3D}, {oracle: 0xCB13377F}], "later releases check logs with such digests"
    machine.state.checks.check(applied.digests[1], applied)
    assert (applied.unchecked_slot, machine.take_applied().unchecked_slot) == (slots[0], slots[2])


def test_a_read_that_fills_a_cache_goes_through_the_log() -> None:
    class Lazy:
        @readonly
        @lru_cache  # noqa: B019
        def make(self, is_storable: bool) -> Any:
            return [self] if is_storable else (each for each in "a")

        @readonly
        def use(self, is_storable: bool = True) -> bool:
            return bool(self.make(is_storable))

    client = Log().open()
    lazy = client.create(Lazy)
    assert "fills a cache" in describe(client.read(lazy, "use"))
    with warnings.catch_warnings(record=True) as warned:
        warnings.simplefilter("always")
        for is_storable in (True, False):
            assert result(client.ask(replace(calling(lazy, "use", is_storable), was_read=True)))
    assert (len(warned), client.log.applied.digests) == (2, [])
    client.log.machines[0].restore(client.log.machines[0].snapshot())
    assert result(client.read(lazy, "use"))


# States.


def compared(log: Log, **fields: Any) -> list[list[int]]:
    """Let both machines compare, and check against the first. Return the objects that each has digested."""
    for machine in log.machines:
        machine.apply_batch(machine.next_slot, Batch(log.time_ns, log.time_ns, (), compares=True, **fields))
    digests = [machine.take_applied().digests for machine in log.machines]
    for machine in log.machines:
        machine.apply_batch(machine.next_slot, Batch(0, 0, (), digests=tuple(digests[0])))
    log._slot += 2
    return [[object_id for each in own for object_id in each.states if object_id > 0] for own in digests]


def test_a_large_array_earns_a_pause_as_a_large_list_does(log: Log, client: Client) -> None:
    worker = client.create(Worker, np.zeros(100_000))
    compared(log)
    client.call(worker, "add")
    assert cast("int", log.machines[0].state.comparisons.compare_at_ns) - log.time_ns > 0.1 * SECOND_NS


@pytest.mark.parametrize(
    "make",
    [
        lambda: [np.ones((16, 16)) for _ in range(200)],
        lambda: [np.float32(1) for _ in range(50)],
        lambda: {date(2026, 1, 1) + timedelta(days) for days in range(100)},
    ],
)
def test_values_that_are_costly_to_read_earn_a_longer_pause_however_they_are_shared(
    log: Log, client: Client, make: Any
) -> None:
    worker = client.create(Worker)
    first, second = (machine.objects[worker].instance for machine in log.machines)
    first.weights = [make()] * 2
    second.weights = [make(), make()]
    compared(log)
    (paused_until_ns,) = {machine.state.comparisons.paused_until_ns for machine in log.machines}
    assert paused_until_ns - log.time_ns > 0.25 * SECOND_NS


def test_called_objects_are_compared_after_a_pause(log: Log, client: Client) -> None:
    client.call(client.create(Counter), "increment")
    assert log.applied.compare_at_ns is None
    small, large = client.create(Worker), client.create(Worker, list(range(10_000)))
    assert compared(log) == [[small, large]] * 2
    pauses_s = []
    for _ in range(2):
        client.call(small, "add")
        assert not log.applied.digests[0].states
        pauses_s.append((cast("int", log.machines[0].state.comparisons.compare_at_ns) - log.time_ns) / SECOND_NS)
        assert compared(log) == [[small]] * 2
    assert (pauses_s[0] > 0.1, pauses_s[1]) == (True, 0.03), "a large state earns a longer pause"
    assert (log.machines[0].state.comparisons.compare_at_ns, compared(log)) == (None, [[], []])


def test_many_objects_are_compared_at_once(log: Log, client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("concoord_ray.executor.state_machine.tables.comparison_schedule._MANY_OBJECTS", 100)
    client.create(Worker)
    compared(log)
    for pause_ns in (*[30_000_000] * 99, 0):
        client.create(Worker)
        assert log.applied.compare_at_ns == log.time_ns + pause_ns
    assert list(map(len, compared(log))) == [100, 100]


@pytest.mark.parametrize(
    ("drifts", "answers", "kinds"),
    [
        (False, True, []),
        (True, False, [FaultKind.STATE]),
        (True, True, [FaultKind.STATE, FaultKind.REPLY]),
    ],
)
def test_only_another_reply_with_another_state_is_a_contradiction(
    drifts: bool, answers: bool, kinds: list[FaultKind], monkeypatch: pytest.MonkeyPatch
) -> None:
    client = Log().open()
    oracle, machines = client.create(Oracle), client.log.machines
    machines[1].objects[oracle].instance.__dict__.update({"drift": 1} if drifts else {})
    batch = Batch(0, 0, (client.entry(calling(oracle, "ask")),), compares=True)
    for machine, answer in zip(machines, (False, answers), strict=True):
        monkeypatch.setattr(type(machine.objects[oracle].instance), "answer", answer)
        machine.apply_batch(machine.next_slot, batch)
    machines[1].apply_batch(machines[1].next_slot, Batch(0, 0, (), digests=tuple(machines[0].take_applied().digests)))
    machines[0].restore(machines[1].snapshot())
    assert [each.kind for each in machines[0].take_applied().differences] == kinds


@pytest.mark.parametrize(
    "make",
    [
        lambda odd: {*range(100_000), odd},
        lambda odd: {Model(number=number) for number in (*range(5_000), odd)},
        lambda odd: {-1: [odd], **dict.fromkeys(range(100_000))},
        lambda odd: [*range(100_000), {"deep": Model(number=odd)}, *range(100_000)],
    ],
    ids=["set", "set of objects", "dict", "list"],
)
def test_an_examination_finds_what_a_sample_misses(log: Log, client: Client, make: Any) -> None:
    worker = client.create(Worker)
    log.machines[0].objects[worker].instance.lock = make(-1)
    for odd, checksums, is_found in ((-1, (worker,), False), (-2, (), False), (-2, (worker,), True)):
        log.machines[1].objects[worker].instance.lock = make(odd)
        for machine in log.machines:
            machine.state.comparisons.uncompared[worker] = None
        assert compared(log, checksums=checksums) == [[worker]] * 2
        assert bool(log.machines[1].state.checks.other_states) is is_found


VARIABLES = """
import concoord_ray, decimal, functools, os
MEMO, OWNERS, TAKEN, MONEY, model = {}, {}, [], decimal.Context(prec=6), None
def replica(): return os.environ["REPLICA"]
weight, listed = functools.cache(lambda tag: len(tag)), functools.cache(lambda key: [replica()])
class Shop:
    sold = ""
    def in_another_order(self): return sum(map(weight, sorted(["a", "bb"], reverse=replica() == "1")))
    def with_other_keys(self): weight(replica())
    def in_a_cache(self): listed(1)
    def in_a_dict(self): OWNERS["job"] = replica()
    def in_a_list(self): TAKEN.append(replica())
    def in_the_class(self): Shop.sold = replica()
    @concoord_ray.readonly
    def read(self):
        global model
        model, MEMO[3] = decimal.Context(), MONEY.divide(1, 3)
"""


@pytest.mark.parametrize(
    ("method", "name"),
    [
        ("in_another_order", ""),
        ("with_other_keys", ""),
        ("in_a_cache", "listed"),
        ("in_a_dict", "OWNERS"),
        ("in_a_list", "TAKEN"),
        ("in_the_class", "Shop.sold"),
    ],
)
def test_variables_are_compared_but_not_what_reads_and_the_order_of_calls_leave_in_them(
    load: Load, method: str, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = Log().open()
    shop, (leader, follower) = client.create(load(VARIABLES).Shop), client.log.machines
    result(client.log.look(calling(shop, "read")))
    batch = Batch(0, 0, (client.entry(calling(shop, method)),), compares=True)
    for index, machine in enumerate((leader, follower)):
        monkeypatch.setenv("REPLICA", str(index))
        machine.apply_batch(machine.next_slot, batch)
    follower.apply_batch(follower.next_slot, Batch(0, 0, (), digests=tuple(leader.take_applied().digests)))
    differed = follower.take_applied().events_of(SystemStateDiverged)
    assert [variable.partition(":")[2] for event in differed for variable in event.variables] == [name] * bool(name)
    assert bool(differed) is bool(name)


def test_a_report_that_comes_again_after_the_upgrade_does_not_blame_the_new_class() -> None:
    log = Log()
    client = log.open()
    model = client.create(Model)
    machine = log.machines[0]

    def is_reported_after(batch: Batch) -> bool:
        machine.apply_batch(machine.next_slot, batch)
        return model in machine.state.differing

    def report_of_last_slot() -> Batch:
        fault = FaultRecord((model,), "self.address", "differs", slot=machine.next_slot - 1, kind=FaultKind.STATE)
        return Batch(0, 0, (), differences=(fault,))

    first_report = report_of_last_slot()
    assert is_reported_after(first_report)
    mended = type("Model", (Model,), {"is_mended": True})
    assert not is_reported_after(Batch(0, 0, (client.entry(upgrading(model, mended)),)))
    machine.restore(machine.snapshot())
    assert not is_reported_after(first_report)
    assert is_reported_after(report_of_last_slot())
