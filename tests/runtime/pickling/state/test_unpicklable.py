"""Unpicklable state is refused when an object is created, or else named when a snapshot is taken."""

from __future__ import annotations

import gc
import re
import sys
import threading
from collections.abc import Callable
from typing import Any

import pytest

from concoord_ray.objects import Condition, Lock
from concoord_ray.protocol.batches import Batch
from concoord_ray.protocol.commands import Delete, encode_message
from concoord_ray.protocol.snapshots import SnapshotFailed
from tests.executor.state_machine.log import Client, Handle, Log, calling, creation, error
from tests.executor.state_machine.restored import RestoredLog
from tests.executor.state_machine.samples import Register
from tests.objects.test_primitives import calls_of
from tests.runtime.pickling.shop import Place


def closed_over() -> Callable[[], Any]:
    local = threading.local()
    return lambda: local


def bad(attribute: Callable[[], Any]) -> type:
    class Bad:
        def __init__(self) -> None:
            self.jobs: list[Any] = []
            self.put("constructed")

        def put(self, name: str) -> None:
            self.jobs.append({name: attribute()})

    return Bad


class Proxy:
    """Cannot be restored: ``__getattr__`` recurses while ``attributes`` is missing."""

    def __init__(self) -> None:
        self.attributes = {"a": 1}

    def __getattr__(self, name: str) -> Any:
        return self.attributes[name]


class WithoutItsLock:
    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.items = [1]

    def __getstate__(self) -> dict[str, Any]:
        return {"items": self.items}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.items = state["items"]
        self.lock = threading.Lock()

    def count(self) -> int:
        with self.lock:
            return len(self.items)


@pytest.fixture
def log() -> RestoredLog:
    return RestoredLog()


@pytest.mark.parametrize(
    ("attribute", "named"),
    [
        (threading.local, r"self\.jobs\[0\]\['constructed'\] \(_thread._local\)"),
        (lambda: (number for number in range(3)), r"self\.jobs\[0\]\['constructed'\] \(generator\)"),
        (closed_over, r"self\.jobs\[0\]\['constructed'\]\.<local> \(_thread._local\)"),
    ],
)
def test_objects_with_unpicklable_attributes_are_not_created(attribute: Callable[[], Any], named: str) -> None:
    log = RestoredLog()
    client = log.open()
    refusal = error(client.ask(creation(bad(attribute), name="bad")))
    assert isinstance(refusal, TypeError)
    assert re.search(named, str(refusal))
    assert " at 0x" not in str(refusal)
    assert log.machines[0].objects.instances() == []
    client.create(Register, name="bad")


def test_objects_that_cannot_be_restored_are_not_created(log: RestoredLog) -> None:
    refusal = error(log.open().ask(creation(Proxy)))
    assert isinstance(refusal, TypeError)
    assert "__getattr__" in str(refusal) or "__getstate__" in str(refusal)


def test_snapshots_use_getstate_and_setstate(log: RestoredLog, client: Client) -> None:
    one = client.create(WithoutItsLock)
    log.restore()
    assert client.call(one, "count") == 1


def _waited_for(client: Client, size: int) -> int:
    """Return a lock with this many waiting calls."""
    lock = client.create(Lock)
    client.call(lock, "acquire")
    client.log.decide(*(client.entry(calling(lock, "acquire", owner=str(n))) for n in range(size)))
    return lock


def _full(client: Client, size: int) -> int:
    return client.create(Register, *(Place(n, "x") for n in range(size)))


@pytest.mark.parametrize(("cls", "shared"), [(Condition, _waited_for), (Register, _full)])
def test_the_cost_of_creating_an_object_is_independent_of_its_arguments(
    cls: type, shared: Callable[[Client, int], int]
) -> None:
    """The check of a new object does not look into the objects among its arguments."""
    # cloudpickle caches what it finds in a function while that lives. The first log fills the cache, and stays.
    gc.collect()
    costs, logs = [], [Log(), Log(), Log()]
    for size, log in zip((10, 10, 5_000), logs, strict=True):
        client = log.open()
        client.create(cls, Handle(shared(client, 1)))  # The replicas compare a sample of a class's first object.
        given = shared(client, size)
        create = client.entry(creation(cls, Handle(given)))
        costs.append(calls_of(log.machines[0], encode_message(Batch(log.time_ns, log.time_ns, (create,)))))
        assert len(log.machines[0].objects.instances()) == 4
    assert abs(costs[1] - costs[2]) < 50


@pytest.mark.parametrize("name", ["late", None])
def test_a_failed_snapshot_names_the_attribute_that_became_unpicklable(name: str | None) -> None:
    class Late:
        def __init__(self) -> None:
            self.deep: dict[str, Any] = {"locals": []}

        def spoil(self) -> None:
            self.deep["locals"].append(threading.local())

        def mend(self) -> None:
            self.deep["locals"].clear()

    log = RestoredLog()
    client = log.open()
    register = client.create(Register)
    late = client.create(Late, name=name)
    client.call(register, "append", Handle(late))
    client.call(late, "spoil")
    with pytest.raises(SnapshotFailed, match="local") as failed:
        log.machines[0].snapshot()
    assert failed.value.object_id == late
    assert "self.deep['locals'][0]" in str(failed.value)
    client.call(late, "mend")
    log.restore()
    assert client.send(Delete(late))


def test_memory_errors_while_a_snapshot_is_taken_are_raised() -> None:
    class Hungry:
        is_hungry = False

        def __getstate__(self) -> dict[str, Any]:
            if type(self).is_hungry:
                raise MemoryError
            return {}

        def eat(self) -> None:
            type(self).is_hungry = True

    log = RestoredLog()
    client = log.open()
    client.call(client.create(Hungry), "eat")
    with pytest.raises(MemoryError):
        log.machines[0].snapshot()


class Nest:
    def __init__(self) -> None:
        self.nested: list[Any] = []

    def nest(self, depth: int) -> None:
        for _ in range(depth):
            self.nested = [self.nested]

    def unnest(self) -> None:
        while self.nested:  # Or Python would free it by recursion.
            self.nested = self.nested.pop()


@pytest.mark.skipif((3, 12) <= sys.version_info < (3, 13), reason="its first releases have a lower limit of their own")
def test_lists_deeper_than_the_recursion_limit_survive_a_restore(log: RestoredLog, client: Client) -> None:
    nest = client.create(Nest)
    client.call(nest, "nest", 1500)
    log.restore()
    client.call(nest, "unnest")


def test_a_failed_snapshot_names_objects_that_are_nested_too_deeply(log: RestoredLog, client: Client) -> None:
    nest = client.create(Nest)
    client.call(nest, "nest", 100_000)
    with pytest.raises(SnapshotFailed, match="Nest, object 1: self is nested too deeply"):
        log.machines[0].snapshot()
    client.call(nest, "unnest")
    log.restore()


class Unique:
    def __reduce__(self) -> Any:
        return int, ("there is no second one",)


class Shy:
    def __init__(self) -> None:
        self.parts: list[Any] = []

    def grow(self) -> None:
        self.parts.append(Unique())


def test_a_snapshot_that_cannot_be_restored_fails(log: RestoredLog, client: Client) -> None:
    client.create(Register)
    shy = client.create(Shy)
    client.call(shy, "grow")
    with pytest.raises(SnapshotFailed, match="Shy, object 2") as failed:
        log.machines[0].snapshot()
    assert failed.value.object_id == shy
