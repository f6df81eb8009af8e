"""Sets of plain objects have one order on all replicas, and their numbers show nowhere."""

from __future__ import annotations

import asyncio
import copy
import random
import threading
from collections import defaultdict
from collections.abc import Hashable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar, Protocol, runtime_checkable

import pytest
from msgspec.structs import replace

from concoord_ray.api.class_checks.timed_reads import timed_reads
from concoord_ray.executor.sandbox.sandbox import SANDBOX
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.objects.locks import Lock
from concoord_ray.protocol.commands import MethodFlag, needs_log
from concoord_ray.runtime import hash_numbers
from concoord_ray.runtime.methods import readonly
from concoord_ray.runtime.pickling.state import state
from tests.executor.state_machine.log import Client, Log, calling, creation, refused, result
from tests.executor.state_machine.quarantine.test_quarantine import JudgedLog
from tests.executor.state_machine.restored import RestoredLog, comparable
from tests.executor.state_machine.snapshots.test_snapshot import run_in_new_process


class Seat:
    pass


class Slotted:
    __slots__ = ("near",)


class WeaklySlotted(Slotted):
    __slots__ = ("__weakref__",)


@dataclass(eq=False, frozen=True, slots=True)
class Record:
    row: int = 0


class Reducing:
    def __reduce__(self) -> Any:
        return Reducing, ()


class Failure(Exception):
    pass


class Inbox(asyncio.Queue[int]):
    pass


class Room:
    def __init__(self) -> None:
        self.seats: list[Any] = []
        self.free: set[Any] = set()
        self.visits: dict[Any, int] = defaultdict(int)

    async def add(self, make: Any) -> None:
        self.seats += [make() for _ in range(20)]

    def open(self) -> list[int]:
        self.free.update(self.seats)
        return list(map(self.seats.index, self.free))

    def take(self) -> int:
        return self.seats.index(self.free.pop())

    def run(self, function: Any) -> Any:
        return function(self)

    @readonly
    def look(self, function: Any) -> Any:
        return function(self)


@pytest.fixture
def log() -> Iterator[JudgedLog]:
    """Return a log that compares each answer with that of a replica which has just loaded a snapshot."""
    with SANDBOX:
        yield JudgedLog()


@pytest.fixture
def client(log: Log) -> Client:
    return log.open()


@pytest.fixture
def room(client: Client) -> int:
    client.call(object_id := client.create(Room), "add", Seat)
    return object_id


@pytest.mark.parametrize(
    "make",
    [
        *(Seat, Slotted, WeaklySlotted, Record, Reducing, Failure, Inbox),
        *(asyncio.Queue, asyncio.PriorityQueue, asyncio.Lock, asyncio.Event, asyncio.Condition),
        *(asyncio.BoundedSemaphore, asyncio.Future),
        lambda: asyncio.gather(asyncio.Future()),
        lambda: asyncio.create_task(asyncio.sleep(0)),
        lambda: (1, frozenset({Seat()})),
    ],
)
def test_a_set_pops_alike_on_a_restored_replica(client: Client, make: Any) -> None:
    client.call(room := client.create(Room), "add", make)
    order = client.call(room, "open")
    assert [client.call(room, "take") for _ in range(2)] == order[:2]
    assert sorted(client.call(room, "open")) == list(range(20))


class Tangle:
    def __init__(self) -> None:
        self.nodes: list[Any] = []
        self.pairs: dict[Any, int] = {}

    def step(self, seed: int) -> Any:
        choice = random.Random(seed).choice
        for _ in range(5):
            node: Any = choice((Seat, Slotted))()
            node.near = set()
            self.nodes.append(node)
        for _ in range(30):
            choice(self.nodes).near ^= {choice(self.nodes)}
            self.pairs[choice(self.nodes), self] = seed
        popped = [self.nodes.index(node.near.pop()) for node in self.nodes[::3] if node.near]
        return popped, [self.pairs[pair] for pair in set(self.pairs)]


def test_random_histories_with_cycles_go_on_alike_in_another_process(tmp_path: Path) -> None:
    log = RestoredLog()
    client = log.open()
    tangles = [client.create(Tangle) for _ in range(10)]
    for seed, tangle in enumerate(tangles * 4):
        client.call(tangle, "step", seed)
    snapshot = bytes(log.machines[0].snapshot())
    replies = [client.ask(calling(tangle, "step", seed)) for seed, tangle in enumerate(tangles * 3, 100)]
    _, elsewhere = run_in_new_process(tmp_path, 1, snapshot, log.batches[-len(replies) :])
    assert comparable(elsewhere) == comparable(replies)


def test_a_first_hash_in_a_read_that_saves_or_a_snapshot_leaves_no_trace() -> None:
    class Counting(Room):
        def __getstate__(self) -> dict[str, Any]:
            return vars(self) | {"n_seats": len(set(self.seats))}

    log = RestoredLog()
    client = log.open()
    create = creation(Counting)
    saving = create.methods | {"look": int(MethodFlag.READONLY | MethodFlag.MAY_SAVE)}
    client.call(room := result(client.ask(replace(create, methods=saving))).object_id, "add", Seat)
    read = calling(room, "look", lambda room: dict.fromkeys(room.seats[::-1], "saved")[room.seats[0]])
    assert result(log.look(read)) == "saved"
    log.machines[0].snapshot()
    assert len(client.call(room, "open")) == 20


@pytest.mark.parametrize(
    "look", [lambda room: room.visits[room.seats[0]], lambda room: room.visits.setdefault(room.seats[0], 0)]
)
def test_a_read_that_needs_a_new_number_goes_through_the_log(log: Log, client: Client, room: int, look: Any) -> None:
    read = calling(room, "look", look)
    assert refused(log.look(read)) == "ProtocolViolation"
    assert result(client.ask(replace(read, was_read=True))) == result(log.look(read)) == 0
    assert client.call(room, "run", lambda room: (room.seats[0] in room.visits, len(room.visits))) == (True, 1)


def test_a_read_that_goes_through_the_log_leaves_no_half_filled_attribute(log: Log, client: Client, room: int) -> None:
    def look(room: Any) -> int:
        if not hasattr(room, "index"):
            room.index = {}
            room.index.update(dict.fromkeys(room.seats))
        return len(room.index)

    read = calling(room, "look", look)
    assert refused(log.look(read)) == "ProtocolViolation"
    assert result(client.ask(replace(read, was_read=True))) == 20


class Hall(Room):
    SHARED: ClassVar[dict[Any, int]] = {}

    def __init__(self) -> None:
        super().__init__()
        self.seats = [Seat() for _ in range(20)]
        self.pairs = [(seat, 0) for seat in self.seats]
        self.memos: dict[str, Any] = {}

    @readonly
    def fill_memo(self) -> int:
        memos = self.memos
        if "rows" not in memos:
            memos["rows"] = {}
            for row, seat in enumerate(self.seats):
                memos["rows"][seat, "front"] = row
        return int(memos["rows"][self.seats[7], "front"])

    @readonly
    def fill_shared(self) -> int:
        return self.SHARED.setdefault(self.seats[7], 6 + len(self.SHARED))

    @readonly
    def save_visits(self, path: Path) -> int:
        path.write_text(str(self.visits[self.seats[7]]))
        return 6 + len(self.visits)

    @readonly
    def save_pairs(self, path: Path) -> None:
        path.write_text(str(len(set(self.pairs))))

    @readonly
    def collect(self) -> Any:
        rows, counts, groups = [], {"all": 0}, defaultdict(list)
        for row, seat in enumerate(self.seats):
            rows.append(row if seat in self.free else None)
            counts[str(row)] = self.visits.get(seat, 0)
            counts["all"] += 1
            groups[row % 2].append(row)
        return rows, counts, groups

    @readonly
    def count(self) -> None:
        self.memos["reads"] += 1


def create_hall(client: Client) -> int:
    create = creation(Hall)
    create = replace(create, methods=create.methods | timed_reads(Hall, create.methods))
    return int(result(client.ask(create)).object_id)


def test_a_read_may_change_the_containers_that_it_has_made() -> None:
    flags = timed_reads(Hall, creation(Hall).methods)
    assert {name for name in flags if needs_log(flags[name])} == {"fill_memo", "fill_shared", "count"}


@pytest.mark.parametrize("method", ["fill_memo", "fill_shared"])
def test_a_read_that_writes_hashes_in_the_log_and_keeps_its_keys(method: str) -> None:
    client = Log().open()
    read = replace(calling(hall := create_hall(client), method), was_read=True)
    result(client.ask(read))
    assert client.call(hall, "run", lambda hall: len(set(hall.seats))) == 20
    assert result(client.ask(read)) == {"fill_memo": 7, "fill_shared": 6}[method]


def test_a_read_that_saves_runs_to_its_end_and_keeps_its_keys(tmp_path: Path) -> None:
    log = Log()
    client = log.open()
    read = calling(hall := create_hall(client), "save_visits", tmp_path / "file")
    assert result(log.look(read)) == 7
    assert client.call(hall, "run", lambda hall: len(set(hall.seats))) == 20
    assert result(log.look(read)) == 7


def test_a_read_that_saves_leaves_no_hash_in_a_tuple(tmp_path: Path) -> None:
    client = RestoredLog().open()
    result(client.log.look(calling(hall := create_hall(client), "save_pairs", tmp_path / "file")))
    assert client.call(hall, "run", lambda hall: {(seat, 0) for seat in hall.seats} == set(hall.pairs))
    assert len(client.call(hall, "open")) == 20


def test_neither_attributes_nor_copies_nor_callers_have_the_number(client: Client, room: int) -> None:
    def hashes(room: Room) -> int:
        seat = room.seats[0]
        return len({hash(seat), hash(copy.copy(seat)), hash(copy.deepcopy(seat))})

    assert client.call(room, "run", hashes) == 3
    assert client.call(room, "run", lambda room: vars(room.seats[0])) == {}
    reply = client.log.look(calling(room, "look", lambda room: room.seats[0]))
    assert (type(result(reply)), b"hash" in reply.payload.replace(b"test_hash", b"")) == (Seat, False)


def test_an_upgrade_keeps_the_order(client: Client, room: int) -> None:
    class Larger(Room): ...

    order = client.call(room, "open")
    client.upgrade(room, Larger, lambda room: setattr(room, "spare", {Seat()}))
    assert client.call(room, "open") == order
    assert client.call(room, "run", lambda room: hash(*room.spare)) < 1 << 30


def test_numbers_do_not_depend_on_the_quarantine_of_another_group(log: JudgedLog, client: Client) -> None:
    class Sharing:
        LISTED: ClassVar[list[Seat]] = [Seat(), Seat()]
        IN_SET: ClassVar[set[Seat]] = {Seat(), Seat()}

        def draw(self) -> list[int]:
            return list(map(hash, [vars(self).setdefault("own", Seat()), *self.LISTED, *self.IN_SET]))

    first, second = client.create(Sharing), client.create(Sharing)
    _, reply = log.decide(client.entry(calling(first, "draw")), client.entry(calling(second, "draw")))
    log.replay_with_fault(first, len(log.batches) - 1)
    assert client.call(second, "draw") == result(reply)


def test_a_snapshot_without_numbers_loads_alike_everywhere(monkeypatch: pytest.MonkeyPatch) -> None:
    log = RestoredLog()
    client = log.open()
    client.call(room := client.create(Room), "add", Seat)
    client.call(room, "open")
    monkeypatch.setattr(state, "are_numbers_in_use", bool)
    snapshot = log.machines[0].snapshot()
    log.machines = [StateMachine("here"), StateMachine("here")]
    for machine in log.machines:
        machine.restore(snapshot)
    assert len(client.call(room, "open")) == 20


def test_a_plain_base_does_not_hide_the_hash_of_another(client: Client, room: int) -> None:
    @runtime_checkable
    class Sized(Protocol):
        def __len__(self) -> int: ...

    class Name(Seat, str):
        __slots__ = ()

    class Settings(Seat, dict[str, int]): ...

    class Guarded(Seat, Lock): ...

    class Delegating(Seat):
        def __hash__(self) -> int:
            return super().__hash__()

    def check(room: Room) -> list[bool]:
        room.seats = [Delegating() for _ in range(20)]
        lock = Guarded()
        return [Name("a") in {"a", "b"}, not isinstance(Settings(), Hashable), isinstance([], Sized), lock in {lock, 1}]

    assert client.call(room, "run", check) == [True] * 4
    assert client.call(room, "open") == client.call(room, "open")


def test_a_number_ends_with_its_object(client: Client, room: int) -> None:
    before = len(hash_numbers._entries)
    client.call(room, "run", lambda _: len({make() for make in (Seat, Slotted) * 100}))
    assert len(hash_numbers._entries) <= before


def test_the_queues_of_other_threads_keep_their_hashes() -> None:
    def in_thread(_: Room) -> bool:
        queue: Any = asyncio.Queue()
        thread = threading.Thread(target=hash, args=(queue,))
        thread.start()
        thread.join(60)
        return hash_numbers.number_of(queue) is None

    with SANDBOX:
        client = RestoredLog().open()
        assert client.call(client.create(Room), "run", in_thread)
    assert asyncio.Queue.__hash__ is asyncio.Future.__hash__ is object.__hash__
