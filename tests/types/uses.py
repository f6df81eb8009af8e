"""Calls that type checkers accept or refuse. A needless ``ignore`` is an error for both, so such lines must fail."""

# pyright: reportUnnecessaryTypeIgnoreComment=error

from io import StringIO
from numbers import Complex
from typing import Literal

import ray
from typing_extensions import assert_type

import concoord_ray as concoord


@concoord.replicated(namespace="bank")
class Account(concoord.Typed):
    def __init__(self, balance: int = 0) -> None:
        self._balance = balance

    @concoord.method
    def deposit(self, amount: int) -> int:
        self._balance += amount
        return self._balance

    @concoord.method
    @concoord.acquires
    async def empty_into(self, other: "Account") -> str:
        return str(await other.deposit.aio(self._balance))


@concoord.replicated
class Untyped:
    size = 0


def proxies() -> None:
    assert_type(concoord.proxy(concoord.get("a"), StringIO), StringIO)
    assert_type(concoord.proxy(concoord.get("a"), Complex), Complex)  # It is abstract.
    assert_type(concoord.proxy(concoord.get("a"), Untyped).size, int)
    concoord.proxy(concoord.get("a"), StringIO).wirte("")  # type: ignore[attr-defined]


async def own_classes() -> None:
    account = assert_type(Account.options(name="a", get_if_exists=True).remote(100), Account)
    assert_type(await Account.aio(balance=1), Account)
    assert_type(concoord.get("a", Account), Account)
    assert_type(account.deposit(1), int)
    assert_type(await account.deposit.aio(1), int)
    assert_type(ray.get(account.deposit.options(timeout=1).remote(1)), int)
    assert_type(ray.get(account.deposit.remote(account.deposit.remote(1))), int)
    assert_type(account.empty_into(Account.remote()), str)
    assert_type(Account.__wrapped__(1).deposit(1), int)
    concoord.delete(account)

    Account.remote("100")  # type: ignore[arg-type]
    Account.options(name="a").remote("100")  # type: ignore[arg-type]
    Account.options(nmae="a")  # type: ignore[call-arg]
    account.depsit(1)  # type: ignore[attr-defined]
    account.deposit("1")  # type: ignore[arg-type]
    account.deposit.remote("1")  # type: ignore[call-overload]
    await account.deposit.aio()  # type: ignore[call-arg]


def locks() -> None:
    lock = assert_type(concoord.Lock.remote(), concoord.Lock)
    with concoord.get("lock", concoord.RLock) as token:
        assert_type(token, int)
    assert_type(ray.get(lock.acquire.remote(timeout=1)), bool)
    assert_type(concoord.RateLimiter.remote(rate=20).acquire(n=1), bool)

    concoord.RateLimiter.remote(rate=20).set_rate(0, burst=2)
    with lock.holding(ttl=5), concoord.Semaphore.remote().holding(ttl=5):
        assert_type(concoord.Semaphore.remote().lost(name="job"), bool)
    with lock.holding() as token, concoord.RWLock.remote().read() as is_held:
        assert_type((token, is_held), tuple[int, bool])

    lock.aquire()  # type: ignore[operator]
    lock.aquire.remote()  # type: ignore[attr-defined]
    lock.acquire.remote(nonsense=1)  # type: ignore[call-overload]
    concoord.Semaphore.remote("4")  # type: ignore[arg-type]


async def grants(lock: concoord.RLock, permits: concoord.Semaphore, either: concoord.RWLock) -> None:
    grant = assert_type(lock.holding(ttl=5), concoord.FencedGrant)
    assert_type((grant.acquire(), grant.token, grant.extend(5), await grant.lost.aio()), tuple[bool, int, bool, bool])
    assert_type(concoord.MultiLock([lock]).holding(ttl=5), concoord.FencedGrant)
    for other in (permits.holding(n=2), either.read(), either.write()):
        assert_type(other, concoord.Grant[bool])
        assert_type(await other.acquire.aio() and await other.extend.aio(1.5), bool)
        assert_type(await other.release.aio(), None)

    grant.extend("5")  # type: ignore[arg-type]
    grant.release(1)  # type: ignore[call-arg]
    grant.lost.remote()  # type: ignore[attr-defined]
    _ = permits.holding().token  # type: ignore[attr-defined]


async def families() -> None:
    users = assert_type(concoord.Lock.options(name="users").keyed(), concoord.Family[concoord.Lock])
    with users["alice"] as token, concoord.MultiLock([users[1], users[2]]):
        assert_type(token, int)
    limits = concoord.RateLimiter.options(name="tenants").keyed(rate=5, burst=10)
    assert_type(await limits["a"].acquire.aio(), bool)
    assert_type(concoord.Map[str, int].options(name="carts").keyed()["a"]["apples"], int)
    async with limits["a"]:
        assert_type((limits["a"].available(), await limits["a"].retry_after.aio(2)), tuple[int, float])
    with limits["a"]:
        limits["a"].refund(0.5)  # type: ignore[arg-type]
    accounts = Account.options(name="accounts").keyed(100)
    assert_type(accounts["a"].empty_into(accounts["b"]), str)
    concoord.upgrade(accounts, Account)
    concoord.delete(accounts)

    Account.options(name="accounts").keyed("100")  # type: ignore[arg-type]
    accounts[1.5]  # type: ignore[index]

    assert_type(concoord.Lock.options(name="all", ensemble=["a", "b"]).keyed()[1], concoord.Lock)
    sessions = Account.options(name="sessions", idle_ttl=1800).keyed(0)
    assert_type("a" in sessions and await sessions.contains.aio(1), bool)
    assert_type(next(sessions.keys()), str | int)
    assert_type([key async for key in sessions.keys()], list[str | int])  # noqa: SIM118
    assert_type(await limits.configure.aio(rate=10, burst=20), None)
    assert_type(concoord.key(), str | int)
    accounts.deposit(1)  # type: ignore[attr-defined]


async def containers() -> None:
    flags = concoord.Map[str, int].options(name="flags").remote()
    assert_type(flags["a"], int)
    assert_type(flags.get("a"), int | None)
    assert_type(flags.get("a", 0), int)
    assert_type(ray.get(flags.get.remote("a")), int | None)
    assert_type(await flags.get.options(timeout=1).aio("a", default=0), int | None)
    assert_type(flags.alter_and_get("a", lambda n: n + 1, default=0), int)
    assert_type(ray.get(flags.keys.remote()), list[str])
    async for change in flags.watch():
        assert_type(change.value, int | None)
    jobs = concoord.get("jobs", concoord.LifoQueue[bytes])
    assert_type(await jobs.get.aio(), bytes)
    assert_type(concoord.AtomicLong.remote().get(), int)
    concoord.Queue.remote().put(object())

    flags.set("a", "b")  # type: ignore[arg-type]
    flags.get.remote("a", nonsense=1)  # type: ignore[call-arg]
    await flags.get.options(timeout=1).aio(1)  # type: ignore[arg-type]
    flags[1] = 1  # type: ignore[index]
    jobs.put.remote("text")  # type: ignore[call-overload]
    concoord.Set[int].remote().add("a")  # type: ignore[arg-type]
    concoord.AtomicReference[str].remote("a").set(1)  # type: ignore[arg-type]


async def work_queues() -> None:
    jobs = concoord.WorkQueue[str].options(name="jobs").remote(max_attempts=3)
    delivery = assert_type(jobs.receive(timeout=1), concoord.Delivery[str])
    assert_type(await jobs.receive_many.aio(2), list[concoord.Delivery[str]])
    assert_type(ray.get(jobs.ack.remote(delivery)), bool)
    assert_type(jobs.extend(delivery.receipt, 5), bool)
    with jobs.processing() as first:
        assert_type(first.item, str)
    async with jobs.processing(timeout=1) as second:
        assert_type(second.attempt, int)
    assert_type(jobs.redrive(assert_type(jobs.dead_letters(), list[concoord.DeadLetter[str]])), int)
    assert_type(jobs.remove(assert_type(jobs.put("a", priority=1), int)), bool)
    assert_type(jobs.state(1), Literal["ready", "delayed", "in_flight", "dead"] | None)
    assert_type((jobs.release(delivery, delay=1), jobs.reject(delivery), jobs.purge()), tuple[bool, bool, int])
    assert_type(jobs.stats().done, int)
    concoord.WorkQueue.remote().put(object(), delay=1)

    jobs.put(1)  # type: ignore[arg-type]
    jobs.ack(delivery.id)  # type: ignore[arg-type]
    jobs.task_done()  # type: ignore[operator]
