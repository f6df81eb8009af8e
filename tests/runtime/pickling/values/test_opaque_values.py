"""Containers keep values as bytes. Replicas open one only to look at it, and nobody else can tell the difference."""

from __future__ import annotations

import asyncio
import gc
import pickle
import sys
import tracemalloc
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from fractions import Fraction
from typing import Any

import numpy as np
import pytest
import ray

import concoord_ray as concoord
from concoord_ray import objects
from concoord_ray.executor.state_machine.tables.groups import FIRST_SEARCH
from concoord_ray.objects.values import Map
from concoord_ray.objects.work_queue import WorkQueue
from concoord_ray.protocol.commands import Acknowledge, Delete, Shape, StoredParameter
from concoord_ray.runtime.pickling.values import caller_classes, opaque_values, values
from concoord_ray.runtime.references import Placeholder
from tests.executor.state_machine.log import Client, Handle, calling, error, result
from tests.executor.state_machine.restored import AlwaysRestoredLog
from tests.runtime.pickling.releases import Load
from tests.runtime.pickling.values.test_class_resolution import FIRST, SECOND, WIDER, _Log, drop_handles, nameless

LIBRARY = """
from concoord_ray.runtime.context import executing

opened_on_replicas = []
is_broken = False

def rebuild(n):
    if executing() is not None:
        opened_on_replicas.append(n)
    if is_broken and n < 0:
        raise ValueError(f"no thing is {n}")
    return Thing(n)

class Thing:
    def __init__(self, n): self.n = n
    def __reduce__(self): return rebuild, (self.n,)
    def __eq__(self, other): return type(other) is Thing and other.n == self.n
    def __lt__(self, other): return self.n < other.n
"""


@pytest.fixture
def library(load: Load, concoord_local: object) -> Any:
    """An installed library that records which of its values were unpickled on a replica."""
    return load(LIBRARY, "a_library", "/site-packages")


@pytest.fixture
def client() -> Client:
    return AlwaysRestoredLog().open()


@dataclass
class Job:
    payload: Any
    notes: list[Any] = field(default_factory=list)


Way = Callable[..., Any]
WAYS: dict[str, Way] = {
    "blocking": lambda method, *args, **kwargs: method(*args, **kwargs),
    "aio": lambda method, *args, **kwargs: asyncio.run(method.aio(*args, **kwargs)),
    "remote": lambda method, *args, **kwargs: ray.get(method.remote(*args, **kwargs)),
}
every_way = pytest.mark.parametrize("call", WAYS.values(), ids=WAYS.keys())


@every_way
@pytest.mark.parametrize("kind", [concoord.Queue, concoord.LifoQueue])
def test_a_queue_opens_nothing(library: Any, kind: Any, call: Way) -> None:
    queue, jobs = kind.remote(), [Job(library.Thing(n)) for n in range(5)]
    waiting = queue.get.remote()
    call(queue.put, jobs[0])
    assert ray.get(waiting) == jobs[0]
    call(queue.put_nowait, item=jobs[1])
    call(queue.put_many, jobs[2:])
    got = [call(queue.get), call(queue.get_nowait), *call(queue.get_many, 5)]
    assert sorted(got, key=lambda job: job.payload) == jobs[1:]
    assert library.opened_on_replicas == []


@every_way
def test_a_map_and_a_reference_open_nothing_unless_they_compare(library: Any, call: Way) -> None:
    a, b, c = map(library.Thing, range(3))
    table, cell = concoord.Map.remote({"a": a}), concoord.AtomicReference.remote(a)
    changes, versions = table.watch(after=0), cell.watch(after=0)
    table["b"] = b
    call(table.update, [("c", c)])
    assert [call(table.put, "a", c), call(table.setdefault, "d", a), call(table.get, "e", b)] == [a, a, b]
    assert [call(table.replace, "d", b), call(table.put_if_absent, "d", c), call(table.pop, "d")] == [a, b, b]
    assert call(table.items) == [("a", c), ("b", b), ("c", c)]
    assert [next(changes).value for _ in range(4)] == [a, b, c, c]
    assert [call(cell.get_and_set, b), call(cell.get), next(versions).value, next(versions).value] == [a, b, a, b]
    assert library.opened_on_replicas == []
    assert call(cell.compare_and_set, b, c)
    assert call(table.replace_if_same, "b", b, a)
    assert set(library.opened_on_replicas) == {1}
    assert (call(table.contains_value, a), call(table.remove_if_same, "a", a), call(cell.get)) == (True, False, c)


def test_the_objects_of_a_family_open_nothing(library: Any) -> None:
    cells = concoord.AtomicReference.options(name="cells").keyed(library.Thing(1))
    assert (cells["a"].get_and_set(library.Thing(2)), cells["a"].get()) == (library.Thing(1), library.Thing(2))
    assert library.opened_on_replicas == []


def test_a_priority_queue_opens_a_payload_only_on_a_tie(library: Any) -> None:
    queue, thing = concoord.PriorityQueue.remote(), library.Thing
    queue.put((2, thing(7)))
    queue.put_many([(1, thing(8)), (3, thing(9))])
    assert library.opened_on_replicas == []
    queue.put((2, thing(6)))
    assert set(library.opened_on_replicas) == {6, 7}
    assert queue.get_many(4) == [(1, thing(8)), (2, thing(6)), (2, thing(7)), (3, thing(9))]


def test_the_value_of_a_ref_is_opaque_unless_it_is_a_key_too(library: Any) -> None:
    source, table = concoord.AtomicReference.remote(library.Thing(1)), concoord.Map.remote()
    ray.get(table.set.remote("a", source.get.remote()))
    assert (table["a"], library.opened_on_replicas) == (library.Thing(1), [])
    source.set(range(3))
    both = source.get.remote()
    ray.get(table.set.remote(both, both))
    assert table[range(3)] == range(3)


@pytest.mark.parametrize(
    ("shape", "argument", "sent"),
    [
        (Shape.WHOLE, [1], "[1]"),
        (Shape.WHOLE, [*range(1000)], "?"),
        (Shape.EACH, (Job(1), 2), "[?, 2]"),
        (Shape.EACH, range(2), "range(0, 2)"),
        (Shape.VALUES, {1j: Job(1)}, "{1j: ?}"),
        (Shape.VALUES, [[1j, Job(1)], "ab"], "[(1j, ?), 'ab']"),
        (Shape.AFTER_FIRST, (Fraction(1), Job(1), Job(2)), "(Fraction(1, 1), ?, ?)"),
        (Shape.EACH_AFTER_FIRST, [(1, Job(1)), [1, Fraction(1)]], "[(1, ?), [1, Fraction(1, 1)]]"),
    ],
)
def test_only_what_is_merely_stored_is_made_opaque_however_it_is_passed(shape: Shape, argument: Any, sent: str) -> None:
    stored, key, ref = [StoredParameter("value", 1, shape)], Job(0), Placeholder
    (first, by_place, last), _ = opaque_values.make_arguments_opaque(stored, (key, argument, 9), {})
    _, named = opaque_values.make_arguments_opaque(stored, (key,), {"value": argument})
    of_key, by_ref = opaque_values.make_values_opaque(stored, (ref(0),), {"value": ref(1)}, [key, argument])
    assert {repr(each).replace("<a pickled value>", "?") for each in (by_place, named["value"], by_ref)} == {sent}
    assert (first, last, of_key) == (key, 9, key)
    assert opaque_values.make_values_opaque(stored, (ref(0), ref(0)), {}, [argument]) == [argument]


def test_an_idempotency_key_compares_the_values(library: Any) -> None:
    queue = concoord.Queue.remote()
    put = queue.put_nowait.options(idempotency_key="once")
    put(library.Thing(1))
    put(library.Thing(1))
    with pytest.raises(concoord.IdempotencyError):
        put(library.Thing(2))
    assert queue.qsize() == 1


# User code sees the values themselves.


class Reader:
    async def note(self, table: Any, key: str, text: str) -> Any:
        job = await table.get.remote(key)
        job.notes.append(text)
        return job

    async def take_payload(self, queue: Any) -> Any:
        return (await queue.get.remote())[1].payload

    async def receive_payload(self, queue: Any) -> Any:
        return (await queue.receive.remote()).item.payload


class Unwrapping(Map[str, Any]):
    def _write(self, key: str, value: Any, ttl: float | None, writer: Any) -> None:
        super()._write(key, Job(value.payload + 1), ttl, writer)

    def get(self, key: str) -> Any:
        return self[key].payload


@pytest.mark.usefixtures("concoord_local")
def test_a_users_method_gets_copies_of_the_real_values() -> None:
    table, queue = concoord.Map.remote({"a": Job(1), "b": Job(2)}), concoord.PriorityQueue.remote()
    reader = concoord.replicated(Reader).remote()
    assert reader.note(table, "a", "seen") == Job(1, ["seen"])
    assert table.values() == [Job(1), Job(2)]
    waiting = reader.take_payload.remote(queue)
    queue.put_many([(1, Job(3)), (2, Job(4))])
    assert (ray.get(waiting), reader.take_payload(queue)) == (3, 4)
    jobs = concoord.WorkQueue.remote()
    jobs.put(Job(6))
    assert reader.receive_payload(jobs) == 6
    assert concoord.AtomicReference.remote(Job(5)).apply(lambda job: job.payload) == 5


@pytest.mark.usefixtures("concoord_local")
def test_a_users_subclass_gets_real_values_also_from_before_an_upgrade() -> None:
    table = concoord.Map.options(name="table").remote({"old": Job(1)})
    stale_set = table.set
    concoord.upgrade("table", Unwrapping)
    stale_set("new", Job(2))
    assert (table.get("old"), table.get("new")) == (1, 3)


# Values that the caller cannot unpickle.


def test_one_bad_value_does_not_lose_the_others(library: Any) -> None:
    queue, table, things = concoord.Queue.remote(), concoord.Map.remote(), list(map(library.Thing, (1, -1, 2)))
    changes = table.watch()
    queue.put_many(things)
    table.update(dict(enumerate(things)))
    library.is_broken = True
    with pytest.raises(concoord.UnreadableValue, match="no thing is -1") as raised:
        queue.get_many(3)
    assert (raised.value.result, queue.qsize()) == (None, 3)
    with pytest.raises(concoord.UnreadableValue, match="no thing is -1") as raised:
        table.values()
    assert raised.value.result[::2] == things[::2]
    assert isinstance(raised.value.result[1], concoord.UnreadableValue)
    first, bad, last = (next(changes) for _ in things)
    assert (first.value, bad.key, last.value) == (things[0], 1, things[2])
    with pytest.raises(concoord.UnreadableValue, match="no thing is -1"):
        _ = bad.value
    assert "no thing is -1" in repr(bad)
    assert bad not in (first, last)
    library.is_broken = False
    assert pickle.loads(pickle.dumps(bad)).value == things[1]


@concoord.replicated
class Jobs(WorkQueue[Any]):
    """The replicas have the items of a user's subclass open."""


@every_way
@pytest.mark.parametrize("kind", [concoord.WorkQueue, Jobs])
def test_only_the_job_that_cannot_be_unpickled_fails(library: Any, kind: Any, call: Way) -> None:
    jobs, done = kind.remote(max_attempts=1), []
    call(jobs.put_many, [library.Thing(-3 if n == 3 else n) for n in range(10)])
    library.is_broken = True
    for delivery in call(jobs.receive_many, 10):
        try:
            done.append(delivery.item.n)
        except concoord.UnreadableValue as failure:
            call(jobs.nack, delivery, reason=str(failure))
        else:
            assert call(jobs.ack, delivery)
    assert done == [0, 1, 2, 4, 5, 6, 7, 8, 9]
    assert call(jobs.redrive, call(jobs.dead_letters)) == 1
    with pytest.raises(concoord.UnreadableValue), jobs.processing() as delivery:
        _ = delivery.item
    (letter,) = call(jobs.dead_letters)
    assert "no thing is -3" in letter.reason
    library.is_broken = False
    assert call(jobs.dead_letters)[0].item == library.Thing(-3)
    assert kind is not concoord.WorkQueue or library.opened_on_replicas == []


def test_a_failed_import_says_on_which_side(library: Any, monkeypatch: pytest.MonkeyPatch, client: Client) -> None:
    table = client.create(objects.Map)
    thing = opaque_values.make_opaque(library.Thing(1))
    with monkeypatch.context() as patch:
        patch.delitem(sys.modules, "a_library")
        client.call(table, "set", "a", thing)
        assert "rebuild cannot be imported on the replicas" in str(error(client.read(table, "contains_value", 1)))
        reply = client.log.machines[0].read(client.entry(calling(table, "get", "a")))
        assert reply is not None
        with pytest.raises(concoord.UnreadableValue, match=r"cannot be imported in the caller.*runtime_env"):
            opaque_values.decode_result(reply.payload, lambda *_: None)


# Versions of classes. The second replica is restored from a snapshot before every slot.


@pytest.mark.parametrize("name", ["Key", "Slotted", "Pair", "Plain"])
def test_a_later_release_reads_and_compares_the_opaque_values_of_an_earlier_one(
    client: Client, load: Load, name: str
) -> None:
    table = client.create(objects.Map, {"a": opaque_values.make_opaque(getattr(load(FIRST), name)(1))})
    new = getattr(load(SECOND), name)(1)
    assert type(client.call(table, "get", "a")) is type(new)
    assert result(client.read(table, "contains_value", opaque_values.make_opaque(new))) is True
    assert result(client.read(table, "contains_value", new)) is True
    assert client.call(table, "replace_if_same", "a", new, 2) is True


@pytest.mark.parametrize("name", ["Key", "Slotted", "Pair"])
def test_an_upgrade_reaches_opaque_values(client: Client, load: Load, name: str) -> None:
    cell = client.create(objects.AtomicReference, opaque_values.make_opaque([getattr(load(FIRST), name)(1)]))
    client.upgrade(cell, objects.AtomicReference, None, getattr(load(WIDER), name))
    assert client.call(cell, "apply", lambda keys: keys[0].zone) == 0


def test_an_upgrade_that_would_mix_up_opaque_values_is_refused(client: Client, load: Load) -> None:
    cell = client.create(objects.AtomicReference, opaque_values.make_opaque(load(WIDER).Pair(1, 2)))
    with pytest.raises(AssertionError, match="mixed up"):
        client.upgrade(cell, objects.AtomicReference, None, load(FIRST).Pair)


def test_migrate_gets_real_values(client: Client) -> None:
    table = client.create(objects.Map, {"a": opaque_values.make_opaque(Job(1))})
    client.upgrade(table, objects.Map, lambda copy: copy["a"].notes.append("migrated"), force=True)
    assert client.call(table, "get", "a") == Job(1, ["migrated"])


def test_code_of_another_python_is_not_run(client: Client, load: Load, monkeypatch: pytest.MonkeyPatch) -> None:
    module = load(FIRST)
    with monkeypatch.context() as patch:
        patch.setattr(opaque_values, "PYTHON", (3, 0))
        key, function = opaque_values.make_opaque(module.Key(1)), opaque_values.make_opaque(lambda: 1)
    assert opaque_values.decode_result(values.encode(key), lambda *_: None) == module.Key(1)
    load("")
    for value in (key, function):
        with pytest.raises(concoord.UnreadableValue, match=r"is for Python 3\.0"):
            opaque_values.decode_result(values.encode(value), lambda *_: None)


# Parts.


def test_a_handle_in_an_opaque_value_keeps_its_object_alive() -> None:
    client = _Log().open()
    table = client.create(objects.Map)
    for key in ("kept", *["replaced"] * 3 * FIRST_SEARCH):
        client.call(table, "set", key, opaque_values.make_opaque(Job(Handle(nameless(client, objects.Counter)))))
        drop_handles(client)
        client.send(Acknowledge(), (1, client.seq))
    job = caller_classes.decode(client.ask(calling(table, "get", "kept")).payload, lambda _, info: info.object_id)
    assert client.call(job.payload, "increment") == 1
    client.log.pass_time(61)
    client.log.pass_time(61)
    assert len(client.log.machines[1].objects) <= 2 * FIRST_SEARCH + 3
    client.ask(Delete(table))
    assert len(client.log.machines[1].objects) == 0


def test_the_code_of_a_class_is_stored_once(client: Client) -> None:
    queue = client.create(objects.Queue)
    sizes = []
    for n in range(3):
        client.call(queue, "put_nowait", opaque_values.make_opaque(Job(n)))
        client.send(Acknowledge(), (1, client.seq))
        sizes.append(len(client.log.machines[1].snapshot()))
    assert sizes[2] - sizes[1] < len(values.encode_class(Job)) / 5


@pytest.fixture
def peak_bytes() -> Iterator[Callable[[Callable[[], object]], int]]:
    def measure(work: Callable[[], object]) -> int:
        gc.collect()
        tracemalloc.reset_peak()
        before = tracemalloc.get_traced_memory()[0]
        work()
        return tracemalloc.get_traced_memory()[1] - before

    tracemalloc.start()
    yield measure
    tracemalloc.stop()


def test_an_opaque_value_adds_no_copy_of_an_array(peak_bytes: Callable[[Callable[[], object]], int]) -> None:
    array = np.ones(1 << 20)
    data = values.encode(opaque_values.make_opaque(array))
    assert peak_bytes(lambda: values.encode(opaque_values.make_opaque(array))) < 1.1 * peak_bytes(
        lambda: values.encode(array)
    )
    assert peak_bytes(lambda: opaque_values.decode_result(data, lambda *_: None)) < 1.1 * array.nbytes


@pytest.mark.usefixtures("concoord_local")
@pytest.mark.parametrize("order", ["C", "F"])
def test_an_array_arrives_writable(order: Any) -> None:
    array = np.arange(6).reshape((2, 3), order=order)
    array.flags.writeable = False
    got = concoord.AtomicReference.remote(array).get()
    assert (got.tolist(), got.flags.writeable) == (array.tolist(), True)


@pytest.mark.usefixtures("concoord_local")
def test_a_read_that_changes_an_array_changes_only_its_copy() -> None:
    class Clearing:
        def __eq__(self, array: Any) -> bool:
            if isinstance(array, Clearing):
                return True
            array.fill(0)
            return False

        __hash__ = None
        __array_ufunc__ = None  # So NumPy leaves the comparison to this class.

    arrays = concoord.Map.remote({"a": np.ones(3)})
    assert arrays.contains_value(Clearing()) is False
    assert arrays["a"].tolist() == [1, 1, 1]
