"""The reach of a fault record, and the end of a quarantine. The faults are made up, so no code has to crash."""

from __future__ import annotations

import copy
import gc
import itertools
import os
import re
import weakref
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

import concoord_ray as concoord
from concoord_ray.executor.state_machine.quarantine.quarantine import CannotExecute
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.objects import Condition, Lock, Map, Semaphore, WorkQueue
from concoord_ray.protocol.applied import FaultRecordsExecuted, QuarantinesChanged
from concoord_ray.protocol.batches import Batch
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import (
    CallKey,
    Cancel,
    CloseSession,
    Delete,
    DiscardCalls,
    Entry,
    ListMissingCode,
    Resume,
    encode_message,
)
from concoord_ray.protocol.decoding import decode_batch
from concoord_ray.protocol.user_code_faults import AFTER_ENTRIES, FaultKind, FaultRecord
from concoord_ray.threadingobject import DLock, DQueue
from tests.executor.state_machine.log import (
    Client,
    Handle,
    calling,
    creation,
    describe,
    error,
    refused,
    result,
    upgrading,
)
from tests.executor.state_machine.restored import AlwaysRestoredLog, comparable

#: One fault that suspends an object, and one that freezes its group.
BOTH_KINDS = pytest.mark.parametrize("kind", [FaultKind.OTHER, FaultKind.HOOK], ids=["suspended", "frozen"])


class JudgedLog(AlwaysRestoredLog):
    def decide(self, *entries: Entry, **fields: Any) -> list[Reply]:
        before, replies = self.machines[0].quarantined, super().decide(*entries, **fields)
        told = next((event.quarantined for event in self.applied.events_of(QuarantinesChanged)), before)
        untold = set(self.machines[0].quarantined) ^ set(told)
        assert {each.method for each in untold} <= {"restore()"}, "only a copy that awaits its Resume is not reported"
        return replies

    def blame(self, object_id: int, *entries: Entry, method: str = "it", **more: Any) -> list[Reply]:
        """Decide a slot with a fault record about its first entry, or on its timers if it has none."""
        fault = FaultRecord((object_id,), method, "crashed", len(self.batches), 0 if entries else -1)
        self.restore()
        return self._carry(replace(fault, **more), entries)

    def replay_with_fault(
        self, object_id: int, slot: int, kind: FaultKind = FaultKind.OTHER, saved: Any = None, *others: Any, **more: Any
    ) -> None:
        """Execute the log again, or its part after a snapshot, with a fault that keeps calls from this slot on."""
        fault = FaultRecord((object_id,), "it", "crashed", slot, 0 if saved is None else -1, kind, keeps_calls=True)
        fault = replace(fault, answered_below=len(self.batches), **more)
        self.machines = [StateMachine("here"), StateMachine("here")]
        for machine in self.machines:
            if saved is not None:
                machine.restore(saved)
            for batch in self.batches[machine.next_slot :]:
                machine.apply_batch(machine.next_slot, decode_batch(batch), [fault, *others])
            machine.take_applied()
        self._carry(fault, ())

    def quarantined(self) -> set[int]:
        return {each.object_id for each in self.machines[1].quarantined}

    def _carry(self, fault: FaultRecord, entries: tuple[Entry, ...]) -> list[Reply]:
        batch = Batch(self.time_ns, self.time_ns, entries, fault_records=(fault,))
        for machine in self.machines:
            machine.apply_batch(len(self.batches), batch, [fault])
        self.batches.append(encode_message(batch))
        first, second = (machine.take_applied() for machine in self.machines)
        self.applied = first
        assert comparable(first.replies) == comparable(second.replies)
        assert first.events_of(FaultRecordsExecuted) == [FaultRecordsExecuted((fault,), is_late=False)]
        assert first.events_of(QuarantinesChanged) == [QuarantinesChanged(self.machines[0].quarantined)]
        assert fault not in self.machines[0].state.quarantines.pending
        return first.replies


@pytest.fixture
def log() -> JudgedLog:
    return JudgedLog()


class Worker:
    def __init__(self, other: Any = None) -> None:
        self.other, self.lock, self.total = other, DLock(), 0

    def add(self, amount: int = 1) -> int:
        self.total += amount
        return self.total

    def add_later(self, seconds: float) -> None:
        concoord.call_later(seconds, lambda: self.add(10))

    def acquire(self) -> Any:
        return self.lock.acquire()

    def release(self) -> None:
        self.lock.release()


class Fixed(Worker):
    def add(self, amount: int = 1) -> int:
        self.total += 100 * amount
        return self.total


def test_a_crash_costs_only_the_object_that_was_called(log: JudgedLog, client: Client) -> None:
    lock = client.create(Lock)
    bad, good = (client.create(Condition, Handle(lock)) for _ in range(2))
    client.call(lock, "acquire")
    dropped, served = client.park(bad, "acquire"), client.park(good, "acquire")
    replies = log.blame(bad, client.entry(calling(bad, "notify")))
    assert {each.seq: refused(each) for each in replies} == {dropped: "Quarantined", client.seq: "Quarantined"}
    assert [each.seq for each in client.send(calling(lock, "release"))] == [served, client.seq]
    client.call(client.create(Map), "set", "bad", Handle(bad))
    client.ask(Resume(good))
    assert log.quarantined() == {bad}
    client.ask(Delete(bad))
    assert log.quarantined() == set()


@pytest.mark.parametrize(
    ("more", "is_frozen", "text"),
    [
        ({}, False, "no longer waiting. Give it fixed code with concoord.upgrade('bad',"),
        ({}, False, "lose its data with concoord.delete('bad')"),
        ({"answered_below": 9}, False, "in slots 3 to 8, their changes are undone"),
        ({"kind": FaultKind.REPLY}, True, "All answered calls are kept. If a library"),
        ({"kind": FaultKind.PICKLING, "method": "pickling"}, True, "None in place of a generator"),
        ({"keeps_calls": True}, True, "put back what is missing"),
        ({"entry": AFTER_ENTRIES}, False, "no longer waiting"),
    ],
)
def test_a_fault_has_the_mildest_effect_that_avoids_it_and_callers_learn_what_to_do(
    log: JudgedLog, client: Client, more: dict[str, Any], is_frozen: bool, text: str
) -> None:
    lock = client.create(Lock)
    log.blame(bad := client.create(Condition, Handle(lock), name="bad"), **more)
    told = describe(client.ask(calling(bad, "notify")))
    assert (log.quarantined(), text in told) == ({lock, bad} if is_frozen else {bad}, True)
    assert re.findall(r"share state with it \((.+?)\)", told) == ["1"] * is_frozen


@pytest.mark.parametrize("kind", [FaultKind.OTHER, FaultKind.FINALIZER])
def test_a_deleted_object_is_freed_unless_its_finalizer_crashes(log: JudgedLog, client: Client, kind: Any) -> None:
    log.blame(bad := client.create(Worker), kind=kind)
    instance = weakref.ref(log.machines[0].objects[bad].instance)
    client.ask(Delete(bad))
    gc.collect()
    assert (instance() is None) is (kind is FaultKind.OTHER)


def test_a_command_that_brings_the_fault_is_only_refused(log: JudgedLog, client: Client) -> None:
    bad = client.create(Worker)
    faults: list[tuple[Any, dict[str, Any], str]] = [
        (upgrading(bad, Fixed), {}, "it crashed. The call was undone"),
        (upgrading(bad, Fixed), {"kind": FaultKind.REPLAY}, "stays quarantined"),
        (Resume(bad), {}, "stays quarantined"),
        (calling(bad, "add"), {"is_missing_code": True}, "ModuleNotFoundError"),
    ]
    for command, more, text in faults:
        refusal, next_one = log.blame(bad, client.entry(command), client.entry(calling(bad, "add", 0)), **more)
        assert (text in describe(refusal), result(next_one), log.quarantined()) == (True, 0, set())


def test_a_fault_record_that_comes_too_late_suspends_the_present_state(log: JudgedLog, client: Client) -> None:
    bad, machine = client.create(Worker, Handle(client.create(Lock))), log.machines[0]
    late = FaultRecord((bad,), "it", "crashed", 1, 0, answered_below=2, keeps_calls=True)
    machine.apply_batch(machine.next_slot, Batch(0, 0, (), fault_records=(late,)))
    (executed,) = machine.take_applied().events_of(FaultRecordsExecuted)
    assert (executed.is_late, len(machine.quarantined)) == (True, 1)
    assert re.search(r"crashed on other replicas.*waiting\. Give", describe(log.look(calling(bad, "missing"))))


@pytest.mark.parametrize("ending", ["resume", "upgrade", "delete"])
def test_the_timers_of_a_suspended_object_wait(log: JudgedLog, client: Client, ending: str) -> None:
    lock = client.create(Lock)
    bad, good = (client.create(Worker, Handle(lock)) for _ in range(2))
    for each, seconds in ((bad, 1), (good, 1), (bad, 5)):
        client.call(each, "add_later", seconds)
    log.blame(bad)
    log.pass_time(2)
    assert client.call(good, "add", 0) == 10
    endings: dict[str, Any] = {"resume": Resume(bad), "upgrade": upgrading(bad, Fixed), "delete": Delete(bad)}
    client.ask(endings[ending])
    log.pass_time(1)
    if ending == "delete":
        assert log.machines[0].state.timers.live() == []
    else:
        assert client.call(bad, "add", 0) == (10 if ending == "resume" else 1000)


def test_one_resume_ends_a_freeze_and_the_suspension_before_it(log: JudgedLog, client: Client) -> None:
    lock = client.create(Lock)
    bad = client.create(Worker, Handle(lock))
    client.call(bad, "add_later", 1)
    log.blame(bad)
    log.pass_time(2)
    log.blame(bad, kind=FaultKind.PICKLING)
    assert log.quarantined() == {bad}
    client.ask(Resume(bad))
    log.pass_time(1)
    assert client.call(bad, "add") == 11


@BOTH_KINDS
@pytest.mark.parametrize("is_cancelled", [False, True])
@pytest.mark.parametrize("cls", [Lock, Semaphore])
def test_a_grant_is_given_back_during_a_quarantine(
    log: JudgedLog, client: Client, kind: FaultKind, is_cancelled: bool, cls: type
) -> None:
    lock = client.create(cls)
    client.call(lock, "acquire")
    log.blame(lock, kind=kind)
    result(client.ask(Cancel(client.seq) if is_cancelled else calling(lock, "release")))
    assert refused(client.ask(calling(lock, "acquire"))) == "Quarantined"
    client.ask(Resume(lock))
    assert [client.call(lock, "acquire", False) for _ in range(2)] == [True, False]


@BOTH_KINDS
def test_an_item_that_is_done_during_a_quarantine_is_not_redelivered(log: JudgedLog, kind: FaultKind) -> None:
    client, worker = log.open(), log.open()
    queue = client.create(WorkQueue)
    client.call(queue, "put", "job")
    delivery = worker.call(queue, "receive")
    log.blame(queue, kind=kind)
    worker.call(queue, "ack", delivery)
    worker.send(CloseSession())
    client.ask(Resume(queue))
    client.call(queue, "put", "next")
    log.pass_time(3600)
    assert client.call(queue, "receive").item == "next"
    client.park(queue, "receive")


def test_a_release_through_a_suspended_object_frees_a_shared_lock_unless_it_is_at_fault(
    log: JudgedLog, client: Client
) -> None:
    lock = client.create(Lock)
    bad = client.create(Condition, Handle(lock))
    client.call(bad, "acquire")
    result(*log.blame(bad, client.entry(calling(bad, "release")), method="a task"))
    client.call(lock, "acquire")
    client.call(bad, "release")
    client.ask(Resume(bad))
    assert client.call(bad, "acquire") is True
    replies = log.blame(bad, client.entry(calling(bad, "release")), method="Condition.release")
    assert [refused(each) for each in (*replies, client.ask(calling(bad, "release")))] == ["Quarantined"] * 2
    assert result(client.read(lock, "locked")) is True


@BOTH_KINDS
def test_an_upgrade_with_unchanged_code_leaves_a_quarantine(log: JudgedLog, client: Client, kind: FaultKind) -> None:
    bad = client.create(Worker)
    log.blame(bad, kind=kind)
    assert (client.upgrade(bad, Worker), log.quarantined()) == (1, {bad})
    assert (client.upgrade(bad, Fixed), log.quarantined()) == (2, set())


def test_a_migration_cancels_a_timer_of_a_frozen_group(log: JudgedLog, client: Client) -> None:
    class Ticking(Worker):
        def start(self) -> None:
            self.timer = concoord.call_later(1, self.add)

    bad = client.create(Ticking)
    client.call(bad, "start")
    log.blame(bad, kind=FaultKind.HOOK)
    client.upgrade(bad, Fixed, lambda it: it.timer.cancel())
    log.pass_time(2)
    assert client.call(bad, "add", 0) == 0


def test_a_timer_that_is_put_on_hold_again_has_one_deadline(log: JudgedLog, client: Client) -> None:
    bad = client.create(Worker)
    client.call(bad, "add_later", 1)
    for _ in range(3):
        log.blame(bad)
        log.pass_time(2)
        assert len(log.machines[0].state.timers.live()) == 1
        client.ask(Resume(bad))


@BOTH_KINDS
def test_a_wait_that_a_quarantine_has_ended_does_not_release_the_lock_of_another(
    log: JudgedLog, client: Client, kind: FaultKind
) -> None:
    lock, other = client.create(Lock), log.open()
    condition = client.create(Condition, Handle(lock))
    client.call(condition, "acquire")
    client.park(condition, "wait")
    other.call(lock, "acquire")
    log.blame(condition, kind=kind)
    client.ask(calling(condition, "release"))  # The end of its ``with`` block.
    client.ask(Resume(condition))
    assert result(client.read(lock, "locked")) is True


def test_a_second_fault_in_the_entry_of_a_refused_upgrade_quarantines(log: JudgedLog, client: Client) -> None:
    """The entry's acknowledgements are executed even so, and may wake a task."""
    bad, machine = client.create(Worker), log.machines[0]
    fault_records = (FaultRecord((bad,), "a task", "crashed", machine.next_slot, 0),) * 2
    machine.apply_batch(machine.next_slot, Batch(0, 0, (client.entry(upgrading(bad, Fixed)),)), fault_records)
    assert len(machine.quarantined) == 1


@pytest.mark.parametrize("extra", [b"", b"\x91" * 100_000 + b"\x00"], ids=["cut short", "nested too deeply"])
def test_a_fault_record_on_an_entry_that_cannot_be_decoded_still_quarantines(
    log: JudgedLog, client: Client, extra: bytes
) -> None:
    """The fault was in a task that the entry's acknowledgements have woken."""
    bad = client.create(Worker)
    command = b"\x92" + encode_message(CloseSession())[1:] + extra
    log.blame(bad, replace(client.entry(CloseSession()), command=command))
    assert log.quarantined() == {bad}


# Kept calls.


def in_cents(worker: Any) -> None:
    worker.total *= 100


def test_a_trial_replays_the_kept_calls_on_a_copy(log: JudgedLog, client: Client) -> None:
    bad, slot = client.create(Worker), len(log.batches)
    client.call(bad, "add", 1)
    log.replay_with_fault(bad, slot)
    assert result(client.ask(replace(upgrading(bad, Fixed, force=True), is_dry_run=True)))[0].version == 1
    assert log.quarantined() == {bad}
    client.ask(Resume(bad))
    assert client.call(bad, "add", 1) == 2


def test_the_fixed_class_gets_the_kept_calls(log: JudgedLog, client: Client) -> None:
    bad = client.create(Worker)
    client.call(bad, "add", 1)
    slot = len(log.batches)
    client.call(bad, "add", 2)
    client.upgrade(bad, Worker)
    client.call(bad, "acquire")
    client.call(bad, "add", 4)
    log.replay_with_fault(bad, slot)
    client.call(bad, "release")
    assert (client.upgrade(bad, Worker), log.quarantined()) == (1, {bad})
    assert isinstance(error(client.ask(upgrading(bad, Fixed, lambda _: 1 / 0))), ZeroDivisionError)
    assert (client.upgrade(bad, Fixed, in_cents, force=True), log.quarantined()) == (2, set())
    assert (client.call(bad, "add", 0), client.call(bad, "acquire")) == (700, True)


@pytest.mark.parametrize(("keeps", "total"), [(False, 1), (True, 3)])
def test_a_call_that_another_fault_record_has_skipped_is_replayed_only_if_that_keeps_it(
    log: JudgedLog, keeps: bool, total: int
) -> None:
    client = log.open()
    bad, slot = client.create(Worker), len(log.batches)
    for amount in (1, 2):
        client.call(bad, "add", amount)
    skipping = FaultRecord((bad,), "add", "crashed", slot + 1, 0, answered_below=slot + 2 + keeps, keeps_calls=keeps)
    log.replay_with_fault(bad, slot, FaultKind.OTHER, None, skipping)
    client.ask(Resume(bad))
    assert client.call(bad, "add", 0) == total


@pytest.mark.parametrize("is_upgraded", [False, True])
def test_an_earlier_fault_does_not_lose_the_calls_that_a_shorter_incident_has_kept(
    log: JudgedLog, client: Client, is_upgraded: bool
) -> None:
    """One replay fails at the second call. After a refused call, another replay fails at the first."""
    bad, slot = client.create(Worker), len(log.batches)
    for amount in (1, 2, 4):
        client.call(bad, "add", amount)
    shorter = FaultRecord((bad,), "it", "crashed", slot + 1, 0, answered_below=len(log.batches), keeps_calls=True)
    log.replay_with_fault(bad, slot + 1)
    assert refused(client.ask(calling(bad, "add", 8))) == "Quarantined"
    log.replay_with_fault(bad, slot, FaultKind.OTHER, None, shorter)
    client.ask(upgrading(bad, Fixed, force=True) if is_upgraded else Resume(bad))
    assert client.call(bad, "add", 0) == (700 if is_upgraded else 7)


def test_the_fixed_class_gets_the_calls_from_its_own_fault_on(log: JudgedLog, client: Client) -> None:
    first, bad, slot = client.create(Worker), client.create(Worker), len(log.batches)
    for each, amount in ((first, 1), (bad, 1), (bad, 2)):
        client.call(each, "add", amount)
    later = FaultRecord((bad,), "add", "crashed", slot + 2, 0, answered_below=slot + 3, keeps_calls=True)
    log.replay_with_fault(first, slot, FaultKind.OTHER, None, later)
    client.upgrade(bad, Fixed)
    assert (client.call(bad, "add", 0), log.quarantined()) == (201, {first})
    client.ask(Resume(first))
    assert (client.call(first, "add", 0), log.machines[0].state.quarantines.incidents) == (1, {})


@pytest.mark.parametrize(
    ("step", "text", "is_forced"), [("5", "answers differently", True), ("x", "raises when it is replayed", False)]
)
def test_a_quarantine_lasts_while_its_own_kept_call_ends_otherwise_than_its_caller_was_told(
    log: JudgedLog, client: Client, monkeypatch: pytest.MonkeyPatch, step: str, text: str, is_forced: bool
) -> None:
    class Fickle(Worker):
        def step(self, variable: str) -> int:
            return self.add(int(os.environ.get(variable, "1")))

    class Later(Fickle): ...

    bad, other, slot = client.create(Fickle), client.create(Fickle), len(log.batches)
    for each, variable in ((bad, "NO_STEP"), (other, "OTHER_STEP"), (bad, "OWN_STEP")):
        client.call(each, "step", variable)
    log.decide(compares=True)
    log.pass_time(1)
    log.replay_with_fault(bad, slot)
    monkeypatch.setenv("OTHER_STEP", step)
    monkeypatch.setenv("OWN_STEP", step)
    for command in (Resume(bad), upgrading(bad, Later)):
        with pytest.raises(CannotExecute, match=text) as caught:
            client.ask(command)
        assert (caught.value.fault.objects, caught.value.fault.method) == ((bad,), "replaying 2 answered calls")
    monkeypatch.setenv("OWN_STEP", step if is_forced else "1")
    client.upgrade(bad, Later, force=is_forced)
    assert client.call(bad, "add", 0) == (6 if is_forced else 2)


@pytest.mark.parametrize("method", ["acquire_all", "misspelt"], ids=["in one group", "in their own groups"])
@pytest.mark.parametrize("resumed", range(4))
def test_locks_that_kept_calls_have_joined_resume_together_as_if_nothing_had_failed(
    log: JudgedLog, client: Client, resumed: int, method: str
) -> None:
    *chain, apart = (client.create(Lock) for _ in range(5))
    slot = len(log.batches)
    client.call(chain[0], "acquire")
    for first, second in itertools.pairwise(chain):
        client.ask(calling(first, method, [Handle(second)], timeout=0))
        client.call(apart, "acquire", False)
    locked = [client.call(each, "locked") for each in (*chain, apart)]
    log.replay_with_fault(chain[0], slot)
    assert log.quarantined() == set(chain)
    client.ask(Resume(chain[resumed]))
    assert log.quarantined() == set()
    assert [client.call(each, "locked") for each in (*chain, apart)] == locked


@pytest.mark.parametrize("fate", ["executed", "refused", "kept"])
def test_a_creation_uses_up_its_id_whatever_becomes_of_it(log: JudgedLog, client: Client, fate: str) -> None:
    """Otherwise the fault record about the constructor would name the next object too."""
    faulty, slot = client.create(Worker) + 1, len(log.batches)
    if fate == "refused":
        (reply,) = log.blame(faulty, client.entry(creation(Worker)), kind=FaultKind.CONSTRUCTOR)
        assert refused(reply) == "Quarantined"
    else:
        assert client.create(Worker) == faulty
    if fate == "kept":
        log.replay_with_fault(faulty, slot, FaultKind.CONSTRUCTOR)
    assert client.create(Worker) == faulty + 1


def delicate(obstacle: Path) -> type:
    """Return a class whose objects cannot be loaded while a file exists."""

    class Delicate(Worker):
        def __setstate__(self, state: Any) -> None:
            assert not obstacle.exists()
            vars(self).update(state)

    return Delicate


def test_the_fixed_class_gets_the_kept_calls_of_an_object_that_cannot_be_loaded(
    log: JudgedLog, client: Client, tmp_path: Path
) -> None:
    bad = client.create(delicate(tmp_path / "obstacle"))
    client.call(bad, "acquire")
    client.park(bad, "acquire")
    saved, slot = log.machines[0].snapshot(), len(log.batches)
    client.send(calling(bad, "release"))
    client.call(bad, "add", 2)
    (tmp_path / "obstacle").touch()
    log.replay_with_fault(bad, slot, FaultKind.UNPICKLING, saved)
    client.upgrade(bad, Fixed)
    assert client.call(bad, "add", 0) == 200
    client.park(bad, "acquire")  # The call that waited in the snapshot has the lock.


def test_objects_that_cannot_be_loaded_are_resumed_one_by_one(log: JudgedLog, client: Client, tmp_path: Path) -> None:
    both = first, second = tuple(client.create(delicate(tmp_path / name)) for name in "ab")
    saved, slot = log.machines[0].snapshot(), len(log.batches)
    log.decide(*(client.entry(calling(each, "add", 2)) for each in both))
    for name in "ab":
        (tmp_path / name).touch()
    log.replay_with_fault(first, slot, FaultKind.UNPICKLING, saved, objects=both, is_missing_code=True)
    log.blame(client.create(Worker))
    assert result(log.look(ListMissingCode())) == [[first, second]]
    (tmp_path / "a").unlink()
    client.ask(Resume(first))
    assert (client.call(first, "add", 0), result(log.look(ListMissingCode()))) == (2, [[second]])


@pytest.mark.parametrize("at_fault", ["constructor", "upgrade"])
def test_the_fixed_class_takes_the_place_of_a_class_that_a_kept_call_brings(
    log: JudgedLog, client: Client, at_fault: str
) -> None:
    class Faulty(Worker):
        def __init__(self) -> None:
            self.total = -1

    slot = len(log.batches)
    bad = result(client.ask(creation(Faulty if at_fault == "constructor" else Worker, name="bad"))).object_id
    if at_fault == "upgrade":
        slot = len(log.batches)
        client.upgrade(bad, Faulty)
    client.call(bad, "add", 2)
    log.replay_with_fault(bad, slot, FaultKind.CONSTRUCTOR if at_fault == "constructor" else FaultKind.OTHER)
    client.upgrade(bad, Fixed)
    client.upgrade(bad, Faulty)  # A worker with the old code starts.
    assert client.call(bad, "add", 1) == 300


def test_an_upgrade_is_refused_if_a_kept_upgrade_would_replace_it(log: JudgedLog, client: Client) -> None:
    class Other(Worker): ...

    bad, slot = client.create(Worker), len(log.batches)
    client.call(bad, "add")
    client.upgrade(bad, Other)
    log.replay_with_fault(bad, slot)
    with pytest.raises(CannotExecute, match="resume the object before"):
        client.upgrade(bad, Fixed, force=True)


def test_a_migration_starts_a_timer_in_an_object_that_cannot_be_loaded(
    log: JudgedLog, client: Client, tmp_path: Path
) -> None:
    bad = client.create(delicate(tmp_path / "obstacle"))
    saved, slot = log.machines[0].snapshot(), len(log.batches)
    client.call(bad, "add", 2)
    (tmp_path / "obstacle").touch()
    log.replay_with_fault(bad, slot, FaultKind.UNPICKLING, saved)
    client.upgrade(bad, Fixed, lambda it: concoord.call_later(1, it.add))
    log.pass_time(2)
    assert client.call(bad, "add", 0) == 300


@pytest.mark.parametrize("discards", [False, True])
@pytest.mark.parametrize("cls", [Lock, Semaphore])
def test_a_release_among_kept_calls_is_made_once(log: JudgedLog, client: Client, cls: type, discards: bool) -> None:
    lock = client.create(cls)
    client.call(lock, "acquire")
    slot = len(log.batches)
    client.call(lock, "acquire", False)
    for method in ("release", "acquire", "release"):
        client.call(lock, method)
    log.replay_with_fault(lock, slot)
    if discards:
        client.ask(DiscardCalls(lock))
    client.ask(Resume(lock))
    assert [client.call(lock, "acquire", False) for _ in range(2)] == [True, False]


@pytest.mark.parametrize("is_kept", [False, True])
def test_a_release_with_a_key_is_made_once(log: JudgedLog, client: Client, is_kept: bool) -> None:
    permits = client.create(Semaphore, 0)
    release, slot = replace(calling(permits, "release"), key=CallKey("once", b"")), len(log.batches)
    if is_kept:
        client.ask(release)
        log.replay_with_fault(permits, slot)
    else:
        log.blame(permits, kind=FaultKind.HOOK)
    for command in (release, release, Resume(permits), release):
        result(client.ask(command))
    assert [client.call(permits, "acquire", False) for _ in range(2)] == [True, False]


def test_a_repeated_release_is_refused_while_its_caller_holds_a_frozen_lock(log: JudgedLog, client: Client) -> None:
    lock = client.create(Lock)
    release = replace(calling(lock, "release"), key=CallKey("once", b""))
    for command in (calling(lock, "acquire"), release, calling(lock, "acquire")):
        result(client.ask(command))
    log.blame(lock, kind=FaultKind.HOOK)
    assert refused(client.ask(release)) == "IdempotencyError"


# Values that cannot be pickled.


class Reader(Worker):
    def in_attribute(self) -> None:
        self.rows = (n for n in range(3))

    def in_timer(self) -> None:
        concoord.call_later(5, self.read, (n for n in range(3)))

    def in_waiter(self) -> Any:
        self.queue: Any = DQueue(1)
        self.queue.put_nowait("first")
        return self.queue.put(n for n in range(3))

    def in_queue(self) -> None:
        self.queue = DQueue()
        self.queue.put_nowait(n for n in range(3))

    def read(self, rows: Any) -> None: ...


def spoil(log: JudgedLog, client: Client, object_id: int, method: str) -> FaultRecord:
    """Call a method that stores a generator, and freeze its group. The second machine is then restored with a gap."""
    first = log.machines[0]
    log.machines[1] = StateMachine("here")
    first.apply_batch(first.next_slot, Batch(0, 0, (client.entry(calling(object_id, method)),)))
    (fault,) = first.save().faults
    record = replace(fault, slot=first.next_slot)
    first.apply_batch(first.next_slot, Batch(0, 0, (), fault_records=(record,)), [record])
    first.take_applied()
    log.batches += [b"", b""]
    return fault


@pytest.mark.parametrize(
    ("method", "text"),
    [
        ("in_attribute", "Reader, object 1: self.rows (generator)"),
        ("in_timer", "Reader, object 1: a value of a pending timer (generator)"),
        ("in_waiter", "Reader, object 1: self.queue._putters"),
        ("in_queue", "Reader, object 1: self.queue._items"),
    ],
)
def test_a_value_that_cannot_be_pickled_is_found_anywhere(
    log: JudgedLog, client: Client, method: str, text: str
) -> None:
    bad = client.create(Reader)
    assert text in spoil(log, client, bad, method).cause


class Copying(Reader):
    def __getstate__(self) -> Any:
        return copy.deepcopy({**vars(self), "lock": None})


class Refusing(Reader):
    def __getstate__(self) -> Any:
        if hasattr(self, "rows"):
            raise TypeError("cannot pickle 'Refusing' object")
        return vars(self)


class Outer(Worker):
    def in_attribute(self) -> None:
        self.inner = Copying()
        self.inner.in_attribute()


@pytest.mark.parametrize("cls", [Copying, Refusing, Outer])
def test_an_upgrade_does_not_put_none_in_place_of_an_object_with_data(
    log: JudgedLog, client: Client, cls: type
) -> None:
    bad = client.create(cls)
    spoil(log, client, bad, "in_attribute")
    first = log.machines[0]
    first.apply_batch(first.next_slot, Batch(0, 0, (client.entry(upgrading(bad, Fixed)),)))
    assert "cannot pickle" in str(error(client.only(first.take_applied().replies)))
