"""An object from an earlier state is added beside the running ones, as a copy that shares nothing with them."""

from __future__ import annotations

from typing import Any

import pytest

from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.objects import Condition, Lock, Map
from concoord_ray.protocol.commands import CloseSession, Delete, RestoreObject, Resume
from concoord_ray.runtime.timer import call_later
from tests.executor.state_machine.log import Client, Handle, Log, calling, refused, result


class Alarmed:
    def __init__(self) -> None:
        self.rings = 0
        call_later(5.0, self.ring)

    def ring(self) -> None:
        self.rings += 1

    def count(self) -> int:
        return self.rings


class Louder(Alarmed):
    def count(self) -> int:
        return 10 * self.rings


def copy_of(log: Log, name: str) -> RestoreObject:
    """Return the command that adds an object, as it is now, under the name "copy"."""
    earlier = StateMachine("here")
    earlier.restore(log.machines[0].snapshot(), load=False)
    info = earlier.objects.find(name)
    assert info is not None
    return earlier.export_for_restore(info, "copy", "here")


def reinstated(client: Client, command: RestoreObject, *, resumes: bool = True) -> Any:
    """Add an object, and return its id. One of the two machines restarts from a snapshot before each step."""
    object_id = result(client.ask(command)).object_id
    restart(client.log)
    if resumes:
        assert result(client.ask(Resume(object_id))) is None
        restart(client.log)
    return object_id


def restart(log: Log) -> None:
    log.machines[1].restore(log.machines[0].snapshot())
    log.machines[1].take_applied()


@pytest.fixture
def client() -> Client:
    return Log().open()


def test_a_cleared_map_comes_back_beside_itself(client: Client) -> None:
    prices = client.create(Map, name="prices")
    client.call(prices, "set", "tea", 3)
    command = copy_of(client.log, "prices")
    client.call(prices, "clear")
    copy = reinstated(client, command)
    client.call(copy, "set", "milk", 1)
    assert (client.call(copy, "get", "tea"), client.call(prices, "__len__")) == (3, 0)
    assert refused(client.ask(command)) == "ObjectExists"


def test_the_copy_of_a_lock_is_free_although_its_holder_and_its_waiter_live(client: Client) -> None:
    other = client.log.open()
    lock = client.create(Lock, name="lock")
    assert client.call(lock, "acquire")
    other.park(lock, "acquire")
    copy = reinstated(client, copy_of(client.log, "lock"))
    assert (client.call(copy, "locked"), client.call(lock, "locked")) == (False, True)
    third = client.log.open()
    assert third.call(copy, "acquire")
    client.ask(Delete(lock))
    restart(client.log)  # The holding is stored with the copy's group, or it would be lost here.
    third.ask(CloseSession())
    assert client.call(copy, "locked") is False


def test_objects_that_shared_state_with_it_are_copied_without_names_and_go_with_it(client: Client) -> None:
    lock = client.create(Lock, name="lock")
    client.create(Condition, Handle(lock), name="condition")
    copy = reinstated(client, copy_of(client.log, "condition"))
    objects = client.log.machines[0].objects
    assert ([info.name for info in objects.named()], len(objects)) == (["lock", "condition", "copy"], 4)
    assert client.call(copy, "acquire")
    assert client.call(lock, "locked") is False
    client.ask(Delete(copy))
    assert len(objects) == 2


@pytest.mark.parametrize("is_upgraded", [False, True])
def test_the_timer_of_a_deleted_object_rings_in_its_copy(client: Client, is_upgraded: bool) -> None:
    original = client.create(Alarmed, name="alarmed")
    command = copy_of(client.log, "alarmed")
    client.ask(Delete(original))
    copy = reinstated(client, command, resumes=not is_upgraded)
    if is_upgraded:  # As when its old class cannot be loaded any more.
        assert refused(client.ask(calling(copy, "count"))) == "Quarantined"
        client.upgrade(copy, Louder)
    client.log.pass_time(6.0)
    assert client.call(copy, "count") == (10 if is_upgraded else 1)


def test_bytes_that_are_no_group_are_refused(client: Client) -> None:
    assert refused(client.ask(RestoreObject("copy", 1, b"junk"))) == "ProtocolViolation"
