"""``family[key]`` is an ordinary handle."""

from __future__ import annotations

import asyncio
import enum
import pickle
from functools import partial
from math import nan
from typing import Any

import numpy as np
import pytest
import ray

import concoord_ray as concoord
from concoord_ray.objects.locks import Lock
from concoord_ray.testing import LocalEnsemble

pytestmark = pytest.mark.usefixtures("concoord_local")


@concoord.replicated
class Account(concoord.Typed):
    def __init__(self, balance: int, notes: list[str] | None = None) -> None:
        if balance < 0:
            raise ValueError("in debt")
        self._balance, self._notes = balance, notes

    @concoord.method
    def deposit(self, amount: int) -> int:
        self._balance += amount
        return self._balance

    @concoord.method
    async def pay(self, other: Any, amount: int) -> Any:
        self._balance -= amount
        await other.deposit.remote(amount)
        return other

    @concoord.readonly
    def whose(self) -> str | int:
        return concoord.key()

    @concoord.method
    def note(self, text: str) -> list[str]:
        assert self._notes is not None
        self._notes.append(text)
        return self._notes

    @concoord.method
    @concoord.readonly
    def balance(self) -> int:
        return self._balance


@pytest.fixture
def accounts() -> concoord.Family[Account]:
    return Account.options(name="accounts").keyed(100, notes=[])


@pytest.fixture
def locks() -> concoord.Family[concoord.Lock]:
    return concoord.Lock.options(name="users").keyed()


def test_the_first_call_creates_the_object_in_each_way_to_call(accounts: concoord.Family[Account]) -> None:
    assert ("accounts['a']" in repr(accounts["a"]), concoord.list_objects()) == (True, ["accounts"])
    assert [accounts[1].deposit(1), ray.get(accounts[2].deposit.remote(2))] == [101, 102]
    assert asyncio.run(accounts[3].deposit.aio(3)) == 103
    assert [accounts[4].balance(), ray.get(accounts[5].balance.remote()), accounts[6].balance()] == [100] * 3
    assert asyncio.run(accounts[7].balance.aio()) == 100
    assert concoord.list_objects() == ["accounts", *(f"accounts[{key}]" for key in range(1, 8))]
    assert [accounts[key].note("own") for key in (1, 2)] == [["own"], ["own"]]


def test_a_lock_is_there_only_while_it_is_used(locks: concoord.Family[concoord.Lock]) -> None:
    with locks["a"] as first, locks["b"].holding(ttl=5):
        assert (locks["a"].acquire(blocking=False), locks["c"].locked()) == (False, False)
        assert [use.name for use in concoord.ps().used] == ["users['a']", "users['b']"]
        found = concoord.get("users['a']", concoord.Lock)
        for held in (locks, locks["a"]):
            with pytest.raises(concoord.ObjectHeld, match="users"):
                concoord.delete(held)
    assert concoord.list_objects() == ["users"]
    with found as second, concoord.MultiLock([locks["b"], locks["c"]]):
        assert second > first
        assert [locks[key].locked() for key in "abc"] == [True] * 3
    assert concoord.list_objects() == ["users"]


def test_a_rate_limiter_goes_when_it_has_filled_up(concoord_local: LocalEnsemble) -> None:
    limits = concoord.RateLimiter.options(name="tenants").keyed(rate=1, burst=2)
    assert [limits["a"].acquire(blocking=False) for _ in range(3)] == [True, True, False]
    concoord_local.restart()
    concoord_local.advance(1.9)
    assert limits["a"].acquire(2, blocking=False) is False
    concoord_local.advance(1.2)
    assert concoord.list_objects() == ["tenants"]


def test_keys_are_strings_or_integers(accounts: Any) -> None:
    class Color(str, enum.Enum):
        RED = "red"

    assert len({accounts[key] for key in (1, "1", "'1'", "", -1, 1 << 100)}) == 6
    assert (accounts[np.int64(1)], accounts[Color.RED]) == (accounts[1], accounts["red"])
    for key in (True, np.True_, 1.0, None, b"1", (1,)):
        with pytest.raises(TypeError, match="a string or an integer"):
            accounts[key]


def test_families_and_their_handles_travel(accounts: concoord.Family[Account]) -> None:
    again, one = pickle.loads(pickle.dumps((accounts, accounts["a"])))
    assert again == accounts == concoord.get("accounts") == Account.options(name="accounts").keyed(100)
    assert one.pay(again["b"], 30) == accounts["b"]
    ray.get(one.pay.remote(one.pay.remote(again["c"], 1), 2))
    assert [accounts[key].balance() for key in "abc"] == [67, 130, 103]
    queue = concoord.Queue.remote()
    queue.put({"who": accounts["d"]})
    assert queue.get()["who"].deposit(1) == accounts["d"].balance() == 101


def test_an_idempotency_key_counts_once_for_each_key(accounts: concoord.Family[Account]) -> None:
    assert [accounts[key].deposit.options(idempotency_key="gift")(5) for key in "aab"] == [105] * 3
    assert accounts["b"].balance() == 105


def test_a_key_begins_anew_after_its_deletion_and_ends_with_its_family(accounts: concoord.Family[Account]) -> None:
    one = accounts["a"]
    one.deposit(1)
    for _ in range(2):
        concoord.delete(one)
    assert one.deposit(2) == 102
    concoord.delete(accounts)
    assert concoord.list_objects() == []
    for use in (one.balance, lambda: one.deposit(1), lambda: concoord.delete(one)):
        with pytest.raises(concoord.NoSuchObject):
            use()


def test_old_handles_reach_the_methods_of_an_upgrade(accounts: Any) -> None:
    class Doubling(Account):
        def double(self) -> int:
            return self.deposit(self._balance)

    old, before = accounts["a"], pickle.dumps(accounts)
    old.deposit(1)
    with pytest.raises(concoord.ConfigurationError, match="upgrade the family"):
        concoord.upgrade(old, Doubling)
    concoord.upgrade(accounts, Doubling)
    assert [old.double(), accounts["b"].double(), pickle.loads(before)["a"].double()] == [202, 200, 404]


def test_mistakes_are_refused_at_once(accounts: Any) -> None:
    cls: Any = Account
    cls.options(name="one").remote(1)
    cls.options(name="later[1]").remote(1)
    mistakes: list[tuple[Any, type[Exception], str]] = [
        (lambda: cls.keyed(1), concoord.ConfigurationError, "needs a name"),
        (lambda: cls.options(name="other").keyed(), TypeError, "balance"),
        (lambda: concoord.RateLimiter.options(name="other").keyed(-1), ValueError, "rate"),
        (cls.options(name="debts").keyed(-1)[1].balance, ValueError, "in debt"),
        (lambda: cls.options(name="one").keyed(1), concoord.ObjectExists, "not a family"),
        (lambda: cls.options(name="accounts", get_if_exists=True).remote(1), concoord.ObjectExists, "a family"),
        (concoord.Lock.options(name="accounts").keyed, concoord.ObjectExists, "Account"),
        (cls.options(name="later").keyed(1)[1].balance, concoord.ObjectExists, "not of that family"),
        (lambda: cls.options(name="accounts[1]").remote(1), concoord.ObjectExists, "belongs to the family"),
        (lambda: accounts.deposit(1), AttributeError, r"family\[key\]"),
        (lambda: accounts[2].pay(accounts, 1), AttributeError, r"family\[key\]"),
        (accounts.__enter__, TypeError, r"family\[key\]"),
        (lambda: list(accounts), TypeError, "iterable"),
        (lambda: 1.5 in accounts, TypeError, "a string or an integer"),
        (lambda: accounts.configure(credit=1), TypeError, "balance"),
        (lambda: concoord.WorkQueue.options(name="jobs").keyed().configure(maxsize="1"), TypeError, "maxsize"),
        (lambda: cls.options(name="other", idle_ttl=5).remote(1), concoord.ConfigurationError, "keyed"),
        *(
            (partial(cls.options, idle_ttl=each), concoord.ConfigurationError, "seconds")
            for each in (0, "1", True, nan)
        ),
        (concoord.get("one").whose, RuntimeError, "family"),
    ]
    for mistake, kind, text in mistakes:
        with pytest.raises(kind, match=text):
            mistake()
    with pytest.warns(concoord.ArgumentsIgnored):
        cls.options(name="accounts").keyed(5)
    with pytest.raises(concoord.ObjectExists, match="idle_ttl=None, and not 5"):
        cls.options(name="accounts", idle_ttl=5).keyed(100)
    assert accounts[3].balance() == 100


@pytest.mark.parametrize(("keys", "unused"), [([1, 0, -(1 << 100)], 2), (["1", "", "it's]"], "2")])
def test_keys_are_asked_for_and_listed_without_creating_any(
    accounts: Any, monkeypatch: pytest.MonkeyPatch, keys: list[Any], unused: Any
) -> None:
    async def listed() -> list[Any]:
        return [key async for key in accounts.keys() if await accounts.contains.aio(key)]  # noqa: SIM118

    monkeypatch.setattr("concoord_ray.executor.state_machine.inspection.object_listings._PAGE_IDS", 2)
    for key in keys:
        accounts[key].deposit(1)
        for _ in range(2):
            concoord.Counter.options(lifetime="detached").remote()
    assert (keys[0] in accounts, unused in accounts, ray.get(accounts.contains.remote(unused))) == (True, False, False)
    assert list(accounts.keys()) == asyncio.run(listed()) == [accounts[key].whose() for key in keys] == keys
    concoord.delete(accounts)
    for use in (lambda: 1 in accounts, lambda: list(accounts.keys())):
        with pytest.raises(concoord.NoSuchObject):
            use()


def test_an_object_knows_its_key_even_if_another_calls_it(accounts: Any, concoord_local: LocalEnsemble) -> None:
    @concoord.replicated
    class Named:
        def __init__(self, shared: Any) -> None:
            self._key = concoord.key()

        def keys(self) -> list[Any]:
            return [self._key]

        async def rename_later(self, other: Any = None) -> Any:
            if other:
                return await other.rename_later.remote()
            concoord.call_later(1, lambda: setattr(self, "_key", concoord.key() * 2))
            return None

    @concoord.replicated
    class Labelled(Lock):
        def __init__(self) -> None:
            super().__init__()
            self._key = concoord.key()

        def _is_as_new(self, new: Any) -> bool:
            return super()._is_as_new(new)

    assert Labelled.options(name="labelled").keyed()["a"].acquire()
    named: Any = Named.options(name="named").keyed(accounts["a"])
    assert named[7].keys() == [7]
    concoord.upgrade(named, Named, lambda it: setattr(it, "_key", -int(concoord.key())), force=True)
    assert named[7].keys() == [-7]
    named[1].rename_later(named[7])
    concoord_local.advance(1.1)
    assert named[7].keys() == [14]


def test_configure_takes_any_argument_and_records_it_alike_on_all_replicas(accounts: Any) -> None:
    class Plan: ...

    values: list[Any] = [accounts["a"], [accounts["a"]], Plan(), {"of": Plan}, lambda: 1]
    for value in values:
        accounts.configure(value)
        Account.options(name="accounts").keyed(value)  # A warning would be an error.
        assert "0x" not in concoord.get("accounts").concoord_info().given["balance"]


def test_a_used_queue_goes_when_the_local_clock_moves(concoord_local: LocalEnsemble) -> None:
    queues = concoord.Queue[int].options(name="queues").keyed()
    queues["a"].put(1)
    queues["a"].task_done(queues["a"].get())
    concoord_local.advance(1.1)
    assert "a" not in queues


def test_a_read_keeps_an_idle_key_and_a_watch_notices_its_end(concoord_local: LocalEnsemble) -> None:
    carts = concoord.Map[int, int].options(name="carts", idle_ttl=100).keyed()
    carts["a"][0] = 1
    watch = carts["a"].watch(after=0)
    assert next(watch).key == 0
    for seconds in (99.9, 5, 99.9, 12.4, 99.9):
        concoord_local.restart()
        concoord_local.advance(seconds)
        assert carts["a"].size() == 1
    concoord_local.advance(125.1)
    assert "a" not in carts
    carts["a"].update({1: 1, 2: 2})
    with pytest.raises(concoord.HistoryLost):
        next(watch)


def test_configure_reaches_new_objects_and_leaves_own_settings(concoord_local: LocalEnsemble) -> None:
    def settings() -> dict[Any, str]:
        return {key: concoord.inspect(f"limits[{key!r}]").text.partition(" ")[2] for key in list(limits.keys())}

    creator = concoord.RateLimiter.options(name="limits")
    limits = creator.keyed(rate=1, burst=2)
    for key in ("busy", "own", "pinned"):
        limits[key].acquire()
    limits["own"].set_rate(7)
    ray.get(concoord.get("limits").configure.remote(2, 3))
    asyncio.run(limits.configure.options(idempotency_key="once").aio(rate=3, burst=4))
    limits["pinned"].set_rate(1)
    limits["new"].acquire()
    concoord_local.restart()
    concoord.upgrade(limits, concoord.RateLimiter, force=True)
    kept = {"own": "rate=7 burst=2>", "pinned": "rate=1 burst=2>"}
    assert settings() == {"busy": "rate=1 burst=2>", "new": "rate=3 burst=4>", **kept}
    concoord_local.advance(3)
    assert settings() == kept
    creator.keyed(3, burst=4)
    creator.keyed(rate=1)
    with pytest.raises(concoord.ObjectExists, match="rate=3, and not 7"):
        creator.keyed(rate=7)
