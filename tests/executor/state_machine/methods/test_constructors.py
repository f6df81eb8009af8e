"""Constructors, also those that run again for an object that exists."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from concoord_ray import call_later
from concoord_ray.executor.outgoing.call_arguments import encode_arguments
from concoord_ray.objects import Counter, Lock, Queue, Semaphore
from concoord_ray.protocol.commands import Construct, Create, Delete, Lookup
from tests.executor.state_machine.log import Client, Handle, Log, calling, creation, error, refused, result
from tests.executor.state_machine.restored import AlwaysRestoredLog
from tests.executor.state_machine.samples import Blocker, Register


def test_a_constructor_that_raises_or_waits_or_cannot_be_decoded_leaves_no_object(log: Log, client: Client) -> None:
    undecodable = Create("r", False, b"id", "X", b"no pickle", {}, b"", "main")
    commands = creation(Register, "fail", name="r"), creation(Blocker, wait=True, name="r"), undecodable
    assert [type(error(client.ask(each))) for each in commands][:2] == [ValueError, TypeError]
    assert refused(log.look(Lookup("r"))) == "NoSuchObject"
    assert log.machines[0].state.sessions[client.session].parked == {}
    client.create(Register, name="r")


def test_a_class_is_dropped_with_its_last_object(log: Log, client: Client) -> None:
    one, other = client.create(Counter), client.create(Counter)
    table = log.machines[0].objects
    client.ask(construct_again(other, 3))
    client.send(Delete(one))
    assert refused(client.ask(construct_again(one))) == "NoSuchObject"
    assert len(table.library.codes) == 1
    client.send(Delete(other))
    assert table.library.codes == {}


# ``Construct`` runs the constructor of an object again: a new object gets the same id and name.


class Gate:
    """It is open while the given counter is above zero."""

    def __init__(self, counter: Any) -> None:
        if counter is None:
            raise ValueError("no counter")
        self.counter = counter

    async def is_open(self) -> bool:
        return bool(await self.counter.getvalue.remote() > 0)


def construct_again(object_id: int, *args: Any, **kwargs: Any) -> Construct:
    return Construct(object_id, "main", encode_arguments(args, kwargs))


def test_a_reconstructed_object_keeps_only_its_id_and_name(client: Client) -> None:
    counter = client.create(Counter, 5, name="hits")
    assert result(client.ask(construct_again(counter, 7))) is None
    assert client.call(counter, "increment") == 8
    assert result(client.ask(creation(Counter, name="hits", get_if_exists=True))).object_id == counter


def test_calls_that_wait_in_a_reconstructed_object_fail(client: Client, other: Client) -> None:
    semaphore = client.create(Semaphore, 0)
    seq = other.park(semaphore, "acquire")
    replies = client.send(construct_again(semaphore, 1))
    (told,) = [each for each in replies if (each.session, each.seq) == (other.session, seq)]
    assert refused(told) == "NoSuchObject"
    assert client.call(semaphore, "acquire") is True


def test_a_reconstruction_that_raises_keeps_the_old_object(client: Client) -> None:
    gate = client.create(Gate, Handle(client.create(Counter, 1)))
    assert type(error(client.ask(construct_again(gate, None)))) is ValueError
    assert client.finish(calling(gate, "is_open")) is True


def test_a_reconstruction_that_waits_keeps_the_old_object(client: Client, other: Client) -> None:
    blocker = client.create(Blocker)
    seq = other.park(blocker, "take_permit")
    assert type(error(client.ask(construct_again(blocker, wait=True)))) is TypeError
    replies = client.send(calling(blocker, "put_permit"))
    assert [result(each) for each in replies if (each.session, each.seq) == (other.session, seq)] == [True]


def test_a_reconstructed_object_calls_its_new_arguments(client: Client) -> None:
    first, second = client.create(Counter), client.create(Counter)
    gate = client.create(Gate, Handle(first))
    client.ask(construct_again(gate, Handle(second)))
    client.call(second, "increment")
    assert client.finish(calling(gate, "is_open")) is True


class Reporter:
    """Tells a queue of each part of its code that runs."""

    def __init__(self, queue: Any, name: str) -> None:
        self.queue, self.name = queue, name
        self._tell("constructor")
        call_later(1, lambda: self._tell("timer"))
        self.task = asyncio.create_task(self._work())
        if name == "bad":
            raise ValueError(name)

    def _tell(self, part: str) -> Any:
        return self.queue.put.remote(f"{self.name} {part}")

    async def _work(self) -> None:
        await self._tell("start")
        await asyncio.sleep(2)
        self._tell("task")

    async def hold(self, lock: Any) -> None:
        async with lock:
            try:
                await asyncio.sleep(100)
            finally:
                self._tell("cleanup")


@pytest.mark.parametrize(
    ("name", "later"),
    [("new", ["new constructor", "new start", "new timer", "new task"]), ("bad", ["old timer", "old task"])],
)
def test_timers_tasks_calls_and_grants_are_those_of_the_last_construction_that_worked(name: str, later: Any) -> None:
    log = AlwaysRestoredLog()
    client = log.open()
    queue, lock = client.create(Queue), client.create(Lock)
    reporter = client.create(Reporter, Handle(queue), "old")
    client.park(reporter, "hold", Handle(lock))
    log.settle()
    client.ask(construct_again(reporter, Handle(queue), name))
    for _ in range(4):
        log.settle()
        log.pass_time(1)
    told = [client.call(queue, "get") for _ in range(client.call(queue, "qsize"))]
    assert told == ["old constructor", "old start", *later]
    assert client.call(lock, "locked") is (name == "bad")
