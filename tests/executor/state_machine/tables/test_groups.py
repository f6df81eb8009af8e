"""A user's object fails alone. Only shipped locks and conditions share state."""

from __future__ import annotations

import gc
import weakref
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray.objects import Condition, Lock
from concoord_ray.protocol.commands import CloseSession, Delete
from concoord_ray.threadingobject import DCondition
from tests.executor.state_machine.families.test_families import family, of_key
from tests.executor.state_machine.lifecycle.test_reinstate import copy_of, reinstated
from tests.executor.state_machine.log import Client, Handle, Log, calling, error, refused, result, upgrading
from tests.executor.state_machine.quarantine.test_quarantine import JudgedLog


@pytest.fixture
def log() -> JudgedLog:
    return JudgedLog()


class Visits:
    def __init__(self, lock: Any) -> None:
        self.lock = lock
        self.pages = {"home": 0}

    async def visit(self) -> int:
        async with self.lock:
            self.pages["home"] += 1
        return self.pages["home"]

    def store_view(self) -> None:
        self.names = self.pages.keys()

    def wrap(self) -> None:
        self.changed = DCondition(self.lock)


class OwnLock(Lock):
    pass


class OwnCondition(Condition):
    pass


def test_keys_that_share_a_lock_go_on_when_one_cannot_be_pickled() -> None:
    log = Log()
    client = log.open()
    lock = client.create(Lock)
    users = family(client, Visits, Handle(lock))

    def visit(keys: range) -> list[int]:
        replies = log.decide(*(client.entry(of_key(users, key, "visit")) for key in keys))
        return list(map(result, replies + log.settle()))

    assert visit(range(200)) == [1] * 200
    client.ask(of_key(users, 0, "store_view"))
    for machine in log.machines:
        (fault,) = machine.save().faults
        machine._faults.enforce([fault], None)
        machine.restore(machine.snapshot())
        machine.take_applied()
        assert [each.name for each in machine.quarantined] == ["all[0]"]
    assert refused(client.ask(of_key(users, 0, "visit"))) == "Quarantined"
    assert visit(range(1, 200)) == [2] * 199
    assert client.call(lock, "acquire") is True


def test_a_deleted_object_is_freed_although_another_has_its_handle(log: JudgedLog, client: Client) -> None:
    deleted = client.create(Visits, None)
    client.create(Visits, Handle(deleted))
    instance = weakref.ref(log.machines[0].objects[deleted].instance)
    client.ask(Delete(deleted))
    gc.collect()
    assert instance() is None


@pytest.mark.usefixtures("concoord_local")
def test_only_the_shipped_classes_themselves_share_a_lock() -> None:
    replicated: Any = concoord.replicated
    lock, own = concoord.Lock.remote(), replicated(OwnLock).remote()
    mistakes: list[Any] = [
        lambda: concoord.Condition.remote(own),
        lambda: replicated(OwnCondition).remote(lock),
        concoord.MultiLock([lock, own]).acquire,
        concoord.MultiLock([own, lock]).acquire,
        replicated(Visits).remote(lock).wrap,
    ]
    for mistake in mistakes:
        with pytest.raises(TypeError, match="cannot be shared in this way"):
            mistake()
    assert (lock.locked(), own.locked()) == (False, False)


def test_a_lock_or_condition_that_shares_state_gets_no_class_of_a_users(client: Client) -> None:
    alone, lock, left, right, gone = (client.create(Lock) for _ in range(5))
    condition, conditions = client.create(Condition, Handle(lock)), family(client, Condition, Handle(gone))
    client.call(left, "acquire_all", [Handle(right)])
    client.ask(Delete(gone))
    for shared, cls in ((lock, OwnLock), (right, OwnLock), (condition, OwnCondition), (conditions, OwnCondition)):
        assert isinstance(error(client.ask(upgrading(shared, cls, check=False))), concoord.UpgradeRefused)
    assert (client.upgrade(lock, Lock), client.upgrade(alone, OwnLock)) == (1, 2)


@pytest.mark.parametrize("is_copy", [False, True])
def test_a_condition_keeps_its_deleted_lock(log: JudgedLog, client: Client, is_copy: bool) -> None:
    lock, holder = client.create(Lock), log.open()
    condition = client.create(Condition, Handle(lock), name="changed")
    client.ask(Delete(lock))
    if is_copy:
        condition = reinstated(client, copy_of(log, "changed"))
    holder.call(condition, "acquire")
    client.park(condition, "acquire")
    assert result(client.only(holder.send(CloseSession()))) is True
    assert refused(client.ask(calling(lock, "locked"))) == "NoSuchObject"
