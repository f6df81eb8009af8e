"""Snapshots: a restored state machine goes on as the original. Primitives are in tests/objects/test_snapshots."""

from __future__ import annotations

import os
import pickle
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from concoord_ray.executor.state_machine.state import StoredState
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.objects import Condition, Lock, Semaphore
from concoord_ray.protocol import execution_marker, snapshots
from concoord_ray.protocol.applied import LeaseGranted, SessionEnded
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import Cancel, CloseSession, EndTask, Entry, OpenSession, encode_message
from concoord_ray.protocol.snapshots import SnapshotUnusable
from concoord_ray.runtime.context import CallContext
from tests.executor.state_machine.log import SECOND_NS, Client, Handle, calling, creation, error, refused, result
from tests.executor.state_machine.restored import RestoredLog, comparable
from tests.executor.state_machine.samples import Register
from tests.runtime.pickling import shop


@pytest.fixture
def log() -> RestoredLog:
    return RestoredLog()


# Classes.


def test_restored_values_have_the_classes_that_methods_use(log: RestoredLog, client: Client) -> None:
    one = client.create(shop.Shop)
    other = client.create(shop.Shop)
    for each in (one, other):
        client.call(each, "stock", "a")
    assert isinstance(error(client.ask(calling(one, "fail"))), shop.OutOfStock)
    for _ in range(3):
        log.restore()
        for each in (one, other):
            fault = client.call(each, "judge")
            assert "False" not in fault
            assert "'opened': 2" in fault
        client.call(one, "stock", "b")
        again = error(client.ask(calling(one, "fail_again")))
        assert isinstance(again, shop.OutOfStock)
        assert again.wanted == 7


def test_later_arguments_have_the_restored_classes(log: RestoredLog, client: Client) -> None:
    register, one = client.create(Register), client.create(shop.Shop)
    client.call(one, "stock", "a", shop.Colour.GREEN)
    client.call(register, "append", shop.Box("in no shop"))
    log.restore()
    assert client.call(one, "is_item", shop.Item("a")) is True
    assert client.call(one, "stock", "b", shop.Colour.GREEN) == 2
    assert "False" not in client.call(one, "judge")
    assert type(result(client.ask(calling(register, "get")))[0]) is shop.Box


def test_executors_of_one_process_share_no_classes(log: RestoredLog, client: Client) -> None:
    shops = [client.create(shop.Shop) for _ in range(3)]
    client.call(shops[0], "stock", "a")
    log.restore()
    client.create(shop.Shop)
    assert "'opened': 4" in client.call(shops[0], "judge")
    assert shop.Shop.opened == 0
    assert shop.ORDERS_SEEN == []


class Witness:
    """Notes which object would be blamed if its own pickling or unpickling crashed."""

    def __getstate__(self) -> Any:
        from concoord_ray.protocol.execution_marker import MARKER

        return [MARKER.position().object_id]

    def __setstate__(self, state: Any) -> None:
        from concoord_ray.protocol.execution_marker import MARKER

        self.blamed = [*state, MARKER.position().object_id]


def test_a_crash_while_an_object_is_saved_or_loaded_would_be_blamed_on_that_object(log: RestoredLog) -> None:
    client = log.open()
    ids = [client.create(Witness) for _ in range(3)]
    log.machines[0].snapshot()
    assert execution_marker.MARKER.position().object_id == 0
    log.restore()
    assert execution_marker.MARKER.position().object_id == 0
    assert [each.blamed for _, each in log.machines[1].objects.instances()] == [[each, each] for each in ids]


_NEW_PROCESS = """
import pickle, sys
from concoord_ray.executor.state_machine.state_machine import StateMachine
data, batches = pickle.load(sys.stdin.buffer)
machine, replies = StateMachine("here"), []
if data is not None:
    machine.restore(data)
for batch in batches:
    machine.apply(machine.next_slot, batch)
    replies += [(r.session, r.seq, int(r.outcome), r.payload) for r in machine.take_applied().replies]
assert not [name for name in sys.modules if name.partition(".")[0] == "tests"]
pickle.dump((machine.snapshot(), replies), sys.stdout.buffer)
"""


def run_in_new_process(
    cwd: Path, hash_seed: int, data: bytes | None, batches: list[bytes]
) -> tuple[bytes, list[Reply]]:
    done = subprocess.run(
        [sys.executable, "-c", _NEW_PROCESS],
        input=pickle.dumps((data, batches)),
        env={**os.environ, "PYTHONHASHSEED": str(hash_seed)},
        cwd=cwd,
        capture_output=True,
        check=True,
        timeout=60,
    )
    data, replies = pickle.loads(done.stdout)
    return data, [Reply(*reply) for reply in replies]


def test_new_processes_continue_from_snapshots_without_the_users_modules(tmp_path: Path, log: RestoredLog) -> None:
    first, second = log.open(), log.open()
    one = first.create(shop.Shop, name="one")
    other = second.create(shop.Shop)
    second.send(calling(one, "sell"))
    cuts = [len(log.batches)]
    first.call(one, "stock", "a", shop.Colour.GREEN)
    second.send(calling(other, "fail"))
    first.call(one, "take")
    second.send(calling(one, "take"))
    cuts.append(len(log.batches))
    for each in (one, other):
        first.call(each, "stock", "b")
    first.send(calling(one, "stock", "c"))  # This lets ``sell`` go on.
    first.send(calling(one, "judge"))
    second.send(calling(other, "judge"))
    first.send(calling(one, "is_item", shop.Item("b")))
    first.send(calling(other, "fail_again"))
    first.send(CloseSession())  # This frees the lock.
    alone = StateMachine("here")
    for slot, batch in enumerate(log.batches):
        alone.apply(slot, batch)
    expected = comparable(alone.take_applied().replies)
    replies: list[tuple[int, int, str]] = []
    data = None
    for hash_seed, (begin, end) in enumerate(zip([0, *cuts], [*cuts, None], strict=True)):
        data, some = run_in_new_process(tmp_path, hash_seed, data, log.batches[begin:end])
        replies += comparable(some)
    assert replies == expected
    fault_records = [outcome for _, _, outcome in replies if "'self': True" in outcome]
    assert len(fault_records) == 2
    assert "False" not in "".join(fault_records)


# Calls and sessions.


def test_commands_do_not_execute_again_after_a_restore(log: RestoredLog) -> None:
    client, gone = log.open(), log.open()
    register = client.create(Register)
    append = calling(register, "append", "once")
    client.ask(append)
    kept = client.seq
    client.ask(append)
    client.call(register, "who", owner="x")
    acknowledged = client.seq
    client.send(calling(register, "who"), (acknowledged, acknowledged))
    gone.ask(append)
    gone.send(CloseSession())
    client.send(Cancel(40))
    log.restore()
    assert [result(reply) for reply in log.decide(client.again(kept, append))] == [1]
    assert [refused(reply) for reply in log.decide(client.again(acknowledged, append))] == ["OutcomeUnknown"]
    assert [refused(reply) for reply in log.decide(gone.again(1, append))] == ["OutcomeUnknown"]
    assert [refused(reply) for reply in log.decide(gone.again(9, append))] == ["SessionExpired"]
    assert [refused(reply) for reply in log.decide(client.again(40, append))] == ["CallCancelled"]
    assert len(client.call(register, "get")) == 3


def test_ids_and_tokens_continue_after_a_restore(log: RestoredLog, client: Client) -> None:
    register, lock = client.create(Register), client.create(Lock, name="lock")
    token = client.call(lock, "acquire_fenced")
    log.restore()
    opening = Entry(0, 1001, (), encode_message(OpenSession(SECOND_NS, "again")))
    assert [result(reply) for reply in log.decide(opening)] == [client.session]
    assert log.open().session == client.session + 1
    assert refused(client.ask(creation(Lock, name="lock"))) == "ObjectExists"
    assert client.create(Register) == lock + 2  # The refused creation has taken an id too.
    assert client.call(lock, "force_release") is True
    assert client.call(lock, "acquire_fenced") == token + 2
    assert len({client.call(register, "draw") for _ in range(3)}) == 3


def test_deadlines_survive_a_restore(log: RestoredLog) -> None:
    holder, one, other, late = log.open(), log.open(), log.open(), log.open()
    lock = holder.create(Lock)
    holder.call(lock, "acquire")
    one.park(lock, "acquire", timeout=2)
    withdrawn = other.park(lock, "acquire", timeout=5)
    other.send(Cancel(withdrawn))
    other.park(lock, "acquire", timeout=2)
    applied = log.restore()
    assert len(log.machines[1].state.timers) == 2
    assert log.applied.next_deadline_ns == applied.next_deadline_ns == 3 * SECOND_NS
    late.park(lock, "acquire", timeout=2)
    assert log.pass_time(1.5) == []
    log.restore()
    assert [(r.session, result(r)) for r in log.pass_time(0.5)] == [
        (one.session, False),
        (other.session, False),
        (late.session, False),
    ]


def test_an_ended_task_holds_no_lock_after_a_restore(log: RestoredLog, client: Client) -> None:
    lock = client.create(Lock)
    client.send(EndTask("task"))
    log.restore()
    assert client.call(lock, "acquire", owner="late@task") is True
    assert result(client.read(lock, "locked")) is False


def test_cancel_releases_locks_after_a_restore(log: RestoredLog) -> None:
    holder, waiter = log.open(), log.open()
    lock = holder.create(Lock)
    conditions = [holder.create(Condition, Handle(lock)) for _ in range(2)]
    holder.call(conditions[0], "acquire")
    waiting = waiter.park(conditions[1], "acquire")
    log.restore()
    holder.send(Cancel(holder.seq))
    assert result(holder.read(lock, "locked")) is True
    log.restore()
    waiter.send(Cancel(waiting))
    assert result(holder.read(lock, "locked")) is False


def test_a_restore_reports_opened_and_ended_sessions(log: RestoredLog) -> None:
    one, other = log.open(ttl_s=3), log.open(ttl_s=4)
    machine = StateMachine("here")
    machine.restore(log.machines[0].snapshot())
    leases = [LeaseGranted(one.session, 3 * SECOND_NS), LeaseGranted(other.session, 4 * SECOND_NS)]
    assert machine.take_applied().events_of(LeaseGranted) == leases
    one.send(CloseSession())
    late = log.open()
    machine.restore(log.machines[0].snapshot())
    applied = machine.take_applied()
    assert [lease.session for lease in applied.events_of(LeaseGranted)] == [other.session, late.session]
    assert applied.events_of(SessionEnded) == [SessionEnded(one.session)]
    assert applied.next_slot == log.machines[0].next_slot


def test_waiting_calls_keep_their_order_after_a_restore(log: RestoredLog) -> None:
    holder, other = log.open(), log.open()
    lock = holder.create(Lock)
    holder.call(lock, "acquire")
    waiting = [other.entry(calling(lock, "acquire", owner=str(n), timeout=5 + n % 7)) for n in range(20_000)]
    log.decide(*waiting)
    log.restore()
    assert log.machines[1].state.sessions.n_parked == 20_000
    replies = [reply for _ in range(50) for reply in holder.send(calling(lock, "release")) if reply.session == 2]
    assert [reply.seq for reply in replies] == [entry.seq for entry in waiting[:50]]
    assert len(log.pass_time(30)) == 20_000 - 50


def test_a_command_that_an_object_keeps_survives_a_restore() -> None:
    class Keeper:
        command: Any = None

        def keep(self, _concoord_command: CallContext) -> bool:
            is_known = self.command is not None and self.command.effects is _concoord_command.effects
            self.command = _concoord_command
            return is_known

    log = RestoredLog()
    client = log.open()
    keeper = client.create(Keeper)
    assert client.call(keeper, "keep") is False
    log.restore()
    assert client.call(keeper, "keep") is True


# Deep graphs.


@dataclass
class Link:
    key: tuple[int, Any]
    before: Any = None
    after: Any = None


class Chain:
    """A doubly linked list, with a deep tree."""

    def __init__(self, length: int = 0) -> None:
        self.by_key: dict[Any, Link] = {}
        self.first: Link | None = None
        last = None
        for number in range(length):
            last = self._append(last, number)

    def _append(self, last: Link | None, number: int) -> Link:
        entry = self.by_key[shop.Key(shop.Place(number, "x"), shop.Colour.RED)] = Link((number, {number}), last)
        if last is None:
            self.first = entry
        else:
            last.after = entry
        return entry

    def walk(self) -> list[Any]:
        entry, seen, before = self.first, 0, None
        while entry is not None:
            assert entry.before is before
            assert self.by_key[shop.Key(shop.Place(seen, "x"), shop.Colour.RED)] is entry
            assert entry.key == (seen, {seen})
            seen, before, entry = seen + 1, entry, entry.after
        return [seen, len(self.by_key)]


def test_long_linked_lists_are_restored_without_deep_recursion(log: RestoredLog, client: Client) -> None:
    chain = client.create(Chain, 20_000)
    parked = client.create(Semaphore, 0)
    client.park(parked, "acquire")
    log.restore()
    assert result(client.ask(calling(chain, "walk"))) == [20_000, 20_000]
    assert len(client.send(calling(parked, "release"))) == 2


class City:
    """Hashed by its name, which a city does not have yet if it is restored as a key of its neighbour."""

    def __init__(self, name: str) -> None:
        self.roads: dict[City, int] = {}
        self.name = name

    def __hash__(self) -> int:
        return hash(self.name)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, City) and other.name == self.name


class Map:
    def __init__(self) -> None:
        self.start = City("a")

    def build(self) -> None:
        city = City("b")
        self.start.roads[city] = 7
        city.roads[self.start] = 8

    def way(self) -> list[int]:
        city = City("b")
        return [self.start.roads[city], next(iter(self.start.roads)).roads[City("a")]]


def test_keys_in_each_others_dicts_are_hashed_once_they_are_restored(log: RestoredLog, client: Client) -> None:
    one = client.create(Map)
    client.call(one, "build")
    log.restore()
    assert result(client.ask(calling(one, "way"))) == [7, 8]


# The format.


def test_the_header_has_ensemble_slot_view_and_python_version(log: RestoredLog) -> None:
    log.open()
    header = snapshots.header(log.machines[0].snapshot(b"the view"))
    assert (header.ensemble, header.next_slot, header.extra) == ("here", 1, b"the view")
    assert header.python == sys.version_info[:2]


def _spoiled(data: bytes) -> dict[str, bytes]:
    size = int.from_bytes(data[6:10], "big")
    return {
        "empty": b"",
        "garbage": b"garbage that is long enough",
        "cut in the header": data[: size // 2],
        "cut": data[:-20],
        "another format": data[:4] + b"\x00\xff" + data[6:],
        "a damaged header": data[:10] + bytes(size) + data[10 + size :],
        "a damaged core": data[: 10 + size] + b"\x80\x05garbage.",
    }


@pytest.mark.parametrize("how", _spoiled(bytes(100)))
def test_a_failed_restore_changes_nothing(how: str, log: RestoredLog, client: Client) -> None:
    register = client.create(Register, 1)
    data = _spoiled(bytes(log.machines[0].snapshot()))[how]
    with pytest.raises(SnapshotUnusable):
        log.machines[1].restore(data)
    assert client.call(register, "append", 2) == 2
    log.restore()


def test_another_ensembles_snapshot_is_refused() -> None:
    with pytest.raises(SnapshotUnusable, match="there"):
        StateMachine("here").restore(StateMachine("there").snapshot())


def test_no_field_of_a_snapshot_is_left_at_its_default(monkeypatch: pytest.MonkeyPatch) -> None:
    state = StateMachine("here").state
    monkeypatch.setattr("concoord_ray.executor.state_machine.state.StoredState", dict)
    written: Any = state.to_stored(lambda _: (0, 0))
    assert set(written) == set(StoredState.__struct_fields__)
