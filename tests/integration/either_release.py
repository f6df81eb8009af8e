"""A job that makes everyday calls. Two releases run it, so it imports nothing of the tests.

Its arguments are the cluster's address, the ``PYTHONPATH`` of the other release, and the names of ensembles.
"""

from __future__ import annotations

import asyncio
import queue
import sys
import time
from typing import Any

import pytest
import ray

import concoord_ray as concoord


class Overdrawn(Exception):
    code = 402  # A reused worker of 1.0.0rc2 takes a discarded copy for a class without attributes.


@concoord.replicated
class Account(concoord.Typed):
    def __init__(self, balance: int = 0) -> None:
        self.balance, self.lock = balance, concoord.Lock()
        self.changed = asyncio.Event()

    def add(self, amount: int) -> dict[str, Any]:
        if self.balance + amount < 0:
            raise Overdrawn(amount)
        self.balance += amount
        self.changed.set()
        return {"balance": self.balance, "account": self}

    @concoord.readonly
    def read(self) -> int:
        return self.balance

    async def reach(self, least: int) -> int:
        while self.balance < least:
            self.changed.clear()
            await self.changed.wait()
        return self.balance


def call_locks(new: Any) -> None:
    locks = [new(concoord.Lock), new(concoord.RLock)]
    for lock in locks:
        with lock.holding(ttl=60) as token:
            lock.extend(60)
            assert lock.inspect().holders[0].token == token
        assert ray.get(lock.acquire.remote())
        lock.release()
    with concoord.MultiLock(locks):
        assert locks[1].locked()
    shared = new(concoord.RWLock)
    for block in (shared.read, shared.write):
        with block():
            assert shared.inspect().holders
    for cls in (concoord.Semaphore, concoord.BoundedSemaphore):
        permits = new(cls, 1)
        with permits:
            waiting = permits.acquire.remote()
        assert ray.get(waiting)
        permits.release()
        assert permits.acquire(ttl=60)
        permits.extend(60)
        permits.release()
        assert permits.value() == 1
    with (condition := new(concoord.Condition)):
        assert not condition.wait(0.01)
        condition.notify_all()
    with (election := new(concoord.Election)).leading(name="me"):
        assert election.leader()


def call_signals_and_queues(new: Any) -> None:
    event, latch = new(concoord.Event), new(concoord.CountDownLatch, 1)
    waiting = [event.wait.remote(), latch.wait.remote()]
    event.set()
    latch.count_down()
    assert ray.get(waiting) == [True, True]
    assert new(concoord.Barrier, 1).wait() == 0
    assert new(concoord.RateLimiter, 1, 1).acquire()
    for cls in (concoord.Queue, concoord.LifoQueue, concoord.PriorityQueue):
        items = new(cls)
        items.put((1, {"a": [2]}))
        assert ray.get(items.get.remote()) == (1, {"a": [2]})
        with pytest.raises(queue.Empty):
            items.get_nowait()
    jobs = new(concoord.WorkQueue)
    jobs.put_many([{"n": 1}, {"n": 2}])
    with jobs.processing() as delivery:
        assert delivery.item == {"n": 1}
    jobs.reject(ray.get(jobs.receive.remote()), "bad")
    assert ([each.item for each in jobs.dead_letters()], jobs.stats().delayed) == ([{"n": 2}], 0)


def call_values(new: Any) -> None:
    counter = new(concoord.Counter)
    assert [counter.increment.options(idempotency_key="once")() for _ in range(2)] == [1, 1]
    assert asyncio.run(counter.increment.aio()) == 2
    assert new(concoord.AtomicLong, 1).alter_and_get(lambda n: n + 1) == 2
    assert new(concoord.AtomicReference, [1]).compare_and_set([1], [2])
    table, members = new(concoord.Map), new(concoord.Set)
    changes = table.watch(table.version())
    table.set("a", {"b": {1}}, ttl=60)
    members.add("a")
    assert (next(changes).value, table["a"], "a" in members) == ({"b": {1}}, {"b": {1}}, True)


def call_own_class(name: str, ensemble: str) -> None:
    account: Any = Account.options(name=name, ensemble=ensemble).remote(1)
    reached = account.reach.remote(3)
    assert ray.get(account.add.remote(2)) == {"balance": 3, "account": account}
    assert (ray.get(reached), concoord.get(name, ensemble=ensemble).read()) == (3, 3)
    with pytest.raises(Overdrawn):
        ray.get(account.add.remote(-9))
    assert concoord.inspect(name, ensemble=ensemble).info.class_name == "Account"
    assert concoord.upgrade(account, Account, force=True).read() == 3
    accounts: Any = Account.options(name=f"{name}s", ensemble=ensemble).keyed(5)
    assert (accounts[17].add(1)["balance"], list(accounts.keys())) == (6, [17])
    assert {name, f"{name}s"} <= set(concoord.list_objects(ensemble=ensemble))
    concoord.delete(account)
    with pytest.raises(concoord.NoSuchObject):
        account.read()


def pass_handles(new: Any, ensemble: str, other: str) -> None:
    """Give handles and refs to a task of the other release, and use those that it returns."""

    def task(lock: Any, account: Any, refs: list[Any]) -> Any:
        assert concoord.__file__.startswith(other)
        with pytest.raises(Overdrawn):
            ray.get(refs[0])
        assert ray.get(refs[1])["account"].read() == 1
        with lock:
            return concoord.Counter.options(ensemble=ensemble).remote(7), [account.add.remote(1)]

    lock, account = new(concoord.Lock), new(Account)
    remote = ray.remote(task).options(runtime_env={"env_vars": {"PYTHONPATH": other}})
    with lock:
        returned = remote.remote(lock, account, [account.add.remote(-9), account.add.remote(1)])
        while not concoord.ps(ensemble=ensemble).n_waiting and not ray.wait([returned], timeout=0)[0]:
            time.sleep(0.1)
    counter, (added,) = ray.get(returned)
    assert (counter.increment(), ray.get(added)["account"].read()) == (8, 2)


def call_everything(ensemble: str, other: str) -> None:
    def new(cls: Any, *arguments: Any) -> Any:
        return cls.options(ensemble=ensemble).remote(*arguments)

    concoord.init(ensemble, acceptors=1, replicas=1, timeout_s=200)
    call_locks(new)
    call_signals_and_queues(new)
    call_values(new)
    call_own_class(f"account of {ray.get_runtime_context().get_job_id()}", ensemble)
    pass_handles(new, ensemble, other)
    give_up_s = time.monotonic() + 150
    while (status := concoord.status(ensemble)).leader is None:  # One that takes a second to answer is left out.
        assert time.monotonic() < give_up_s, status
        time.sleep(0.1)


if __name__ == "__main__":
    ray.init(sys.argv[1], log_to_driver=False)
    for each in sys.argv[3:]:
        call_everything(each, sys.argv[2])
