"""``max_concurrency`` as a program sees it. The ensemble is saved and loaded at every step."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.testing import LocalEnsemble, local
from tests.integration.waiting import until

replicated: Any = concoord.replicated
PATIENCE_S = 30


@pytest.fixture(autouse=True)
def ensemble() -> Iterator[LocalEnsemble]:
    with local(restart_every_call=True) as ensemble:
        yield ensemble


@ray.remote
def price_of_tea() -> int:
    return 60


@replicated
class Prices:
    def __init__(self, is_open: bool = True) -> None:
        self.opened = asyncio.Event()
        if is_open:
            self.open()

    def open(self) -> None:
        self.opened.set()

    async def of(self, _item: str) -> int:
        await self.opened.wait()
        return 60


@replicated
class Wallet:
    def __init__(self, prices: Any) -> None:
        self.prices = prices
        self.coins = 100

    async def buy(self) -> int:
        if self.coins >= 60:
            price = await self.prices.of.remote("tea")
            self.coins -= price
        return self.coins

    def add(self, coins: int) -> int:
        self.coins += coins
        return self.coins

    @concoord.readonly
    def balance(self) -> int:
        return self.coins


AnyPrices: Any = Prices
AnyWallet: Any = Wallet
OneAtATime = AnyWallet.options(max_concurrency=1)


@pytest.fixture
def prices() -> Any:
    """Prices that are told only after ``open``."""
    return AnyPrices.remote(is_open=False)


def buy_thrice(wallet: Any, prices: Any) -> Any:
    refs = [wallet.buy.remote() for _ in range(3)]
    prices.open()
    return ray.get(refs, timeout=PATIENCE_S)


@pytest.mark.parametrize(("limit", "expected"), [(1, [40, 40, 40]), (None, [40, -20, -80])])
def test_the_limit_keeps_a_wallet_from_being_overdrawn(prices: Any, limit: int | None, expected: list[int]) -> None:
    assert buy_thrice(AnyWallet.options(max_concurrency=limit).remote(prices), prices) == expected


@replicated(max_concurrency=1)
class SafeWallet(AnyWallet):
    pass


@pytest.mark.parametrize(("options", "expected"), [({}, [40, 40, 40]), ({"max_concurrency": 3}, [40, -20, -80])])
def test_a_subclass_keeps_the_limit_unless_it_gives_another(prices: Any, options: Any, expected: list[int]) -> None:
    gold_wallet = replicated(**options)(type("GoldWallet", (SafeWallet,), {}))
    assert buy_thrice(gold_wallet.remote(prices), prices) == expected


def test_each_key_of_a_family_has_the_limit_and_is_not_idle_while_calls_wait(
    ensemble: LocalEnsemble, prices: Any
) -> None:
    wallets = OneAtATime.options(name="wallets", idle_ttl=10).keyed(prices)
    refs = [wallets["ann"].buy.remote(), wallets["ann"].add.remote(1)]
    assert wallets["bob"].add(1) == 101
    ensemble.advance(15)
    assert "bob" not in wallets
    refs.append(wallets["ann"].balance.remote())
    prices.open()
    assert ray.get(refs, timeout=PATIENCE_S) == [40, 41, 41]


def test_a_plain_call_is_shown_and_can_be_cancelled_or_time_out_or_have_a_key(prices: Any) -> None:
    wallet = OneAtATime.remote(prices)
    bought = wallet.buy.remote()
    cancelled = wallet.add.remote(1000)
    once = [wallet.add.options(idempotency_key="gift").remote(1) for _ in range(2)]
    waiting = [call for use in concoord.ps().used for call in use.waiting if call.method == "add"]
    assert [call.name for call in waiting] == ["queued by max_concurrency=1"] * 3
    ray.cancel(cancelled)
    with pytest.raises(concoord.CallTimeout, match="has done nothing"):
        wallet.add.options(timeout=0.01)(1000)
    balance = wallet.balance.remote()
    prices.open()
    assert ray.get([bought, *once, balance], timeout=PATIENCE_S) == [40, 41, 41, 41]


def test_a_queued_call_keeps_its_unnamed_object_alive(prices: Any) -> None:
    wallet = OneAtATime.remote(prices)
    refs = [wallet.buy.remote(), wallet.add.remote(1)]
    del wallet
    prices.open()
    assert ray.get(refs, timeout=PATIENCE_S) == [40, 41]


@replicated(max_concurrency=1)
class Sleeper:
    async def sleep(self) -> None:
        await asyncio.sleep(1e6)

    def add(self) -> None:
        pass


def test_the_log_names_the_queued_calls_of_an_object_that_ends(
    ensemble: LocalEnsemble, caplog: pytest.LogCaptureFixture
) -> None:
    any_sleeper: Any = Sleeper
    sleeper = any_sleeper.remote()
    sleeper.sleep.remote()
    sleeper.add.remote()
    ensemble.expire_session()
    del sleeper
    deadline = time.monotonic() + PATIENCE_S
    while "has ended" not in caplog.text and time.monotonic() < deadline:  # Another thread reports a dropped handle.
        time.sleep(0.01)
        ensemble.advance(10)
    assert "unfinished calls: its method sleep, a queued call of add." in caplog.text


def test_a_call_that_can_never_begin_is_reported(prices: Any) -> None:
    wallet = OneAtATime.remote(prices)
    refs = [wallet.buy.remote(), wallet.add.remote(1)]
    for method in (lambda: wallet.add(1), wallet.balance):
        with pytest.raises(concoord.ConfigurationError, match="for ever"):
            method()
    del refs


def test_an_existing_object_gets_the_limit_by_an_upgrade(prices: Any) -> None:
    AnyWallet.options(name="wallet").remote(prices)
    finding = OneAtATime.options(name="wallet", get_if_exists=True)
    with pytest.raises(concoord.ObjectExists, match="max_concurrency=None, and not 1"):
        finding.remote(prices)
    concoord.upgrade("wallet", OneAtATime)
    assert buy_thrice(finding.remote(prices), prices) == [40, 40, 40]


def test_concurrency_groups_are_refused_if_a_method_awaits() -> None:
    options = {"max_concurrency": 1, "concurrency_groups": {"io": 2}}
    assert replicated(**options)(type("Plain", (), {"method": lambda _: 1})).remote().method() == 1
    with pytest.raises(concoord.ConfigurationError, match=r"cannot have concurrency_groups.*asyncio\.Semaphore"):
        AnyWallet.options(**options)


@pytest.mark.parametrize("is_family", [False, True])
def test_a_higher_limit_is_refused_with_advice_that_ends_a_stall(prices: Any, is_family: bool) -> None:
    def find(limit: int | None) -> Any:
        finding = AnyWallet.options(name="wallet", get_if_exists=True, max_concurrency=limit)
        return finding.keyed(prices) if is_family else finding.remote(prices)

    wallet = find(1)["ann"] if is_family else find(1)
    refs = [wallet.buy.remote(), wallet.add.remote(1)]
    with pytest.raises(concoord.ObjectExists, match=r"max_concurrency=1, and not 2.*options\(max_concurrency=2\)"):
        find(2)
    concoord.upgrade("wallet", AnyWallet.options(max_concurrency=2))
    assert ray.get(refs[1], timeout=PATIENCE_S) == 101
    assert find(2) == find(1) == find(None)


def test_a_shipped_class_has_no_limit() -> None:
    queues: list[Any] = [concoord.Queue.options(max_concurrency=limit).remote() for limit in (1, None)]
    assert queues[0].concoord_info().methods == queues[1].concoord_info().methods


@pytest.mark.parametrize("limit", [0, -1, 1.5, "1"])
def test_a_limit_that_is_no_count_is_refused(limit: Any) -> None:
    with pytest.raises(concoord.ConfigurationError, match="at least 1"):
        AnyWallet.options(max_concurrency=limit)


class Blocks:
    def buy(self) -> Any:
        return ray.get(price_of_tea.remote())


class BlocksBesideAsync(Blocks):
    async def sell(self) -> None:
        pass


class BlocksAtFirst:
    def __init__(self) -> None:
        self.price = ray.wait([price_of_tea.remote()])

    def buy(self) -> None:
        pass


@pytest.mark.parametrize("determinism", ["refuse", "ignore"])
@pytest.mark.parametrize(
    ("cls", "advised"),
    [
        (Blocks, {"Make the method async", "max_concurrency=1"}),
        (BlocksBesideAsync, {"Make the method async"}),
        (BlocksAtFirst, {"pass it in"}),
    ],
)
def test_the_refusal_of_blocking_fits_the_method_and_its_class(cls: type, advised: set[str], determinism: str) -> None:
    with pytest.raises((concoord.NotDeterministic, TypeError)) as caught:
        replicated(determinism=determinism)(type("Shop", (cls,), {})).remote().buy()
    assert {
        text for text in ("Make the method async", "max_concurrency=1", "pass it in") if text in str(caught.value)
    } == advised


@pytest.mark.parametrize("determinism", ["refuse", "ignore"])
def test_the_refusal_of_blocking_advises_no_limit_to_a_class_that_has_one(determinism: str) -> None:
    with pytest.raises((concoord.NotDeterministic, TypeError), match="Make the method async") as caught:
        replicated(determinism=determinism, max_concurrency=2)(type("Shop", (Blocks,), {})).remote().buy()
    assert "max_concurrency=" not in str(caught.value)


@replicated(max_concurrency=1)
class Advised:
    def __init__(self) -> None:
        self.ref = price_of_tea.remote()

    async def price(self) -> Any:
        return await self.ref

    def me(self) -> Any:
        return self

    def find(self, name: str) -> Any:
        return concoord.get(name)


def test_the_advice_for_a_constructor_and_for_rays_lookups_can_be_followed() -> None:
    any_advised: Any = Advised
    shop = any_advised.options(name="shop").remote()
    assert (shop.price(), shop.me(), shop.find("shop")) == (60, shop, shop)


def is_pending(ref: Any) -> bool:
    return not ray.wait([ref], timeout=0)[0]


@pytest.mark.parametrize(
    ("options", "expected"), [({}, 161), ({"allow_out_of_order_execution": True}, 101), ({"max_concurrency": 2}, 101)]
)
@pytest.mark.parametrize("is_upgraded", [False, True])
def test_with_a_limit_of_one_no_call_passes_one_that_lacks_an_argument(
    prices: Any, options: Any, expected: int, is_upgraded: bool
) -> None:
    wallet = OneAtATime.options(**options).remote(prices)
    if is_upgraded:
        concoord.upgrade(wallet, Wallet, force=True)
    refs = [wallet.add.remote(prices.of.remote("tea")), wallet.add.remote(1)]
    prices.open()
    assert ray.get(refs, timeout=PATIENCE_S)[1] == expected


@pytest.mark.parametrize("is_key", [False, True])
def test_ready_is_queued_like_a_plain_method(prices: Any, is_key: bool) -> None:
    wallet = OneAtATime.options(name="wallets").keyed(prices)["ann"] if is_key else OneAtATime.remote(prices)
    wallet.buy.remote()
    ready = wallet.__ray_ready__.remote()
    assert is_pending(ready)
    prices.open()
    assert ray.get(ready, timeout=PATIENCE_S) is True


@pytest.mark.parametrize("limit", [1, 2, None])
def test_terminate_waits_for_earlier_calls_even_if_they_lack_arguments(prices: Any, limit: int | None) -> None:
    wallet = AnyWallet.options(max_concurrency=limit).remote(prices)
    gifts: Any = concoord.Queue.remote()
    refs = [wallet.buy.remote(), wallet.add.remote(gifts.get.remote())]
    refs += [wallet.__ray_terminate__.remote() for _ in range(2)]
    prices.open()
    assert ray.get(refs[0], timeout=PATIENCE_S) == 40
    assert is_pending(refs[2])
    gifts.put(1)
    assert ray.get(refs, timeout=PATIENCE_S) == [40, 41, None, None]
    with pytest.raises(concoord.NoSuchObject):
        wallet.balance()


@pytest.mark.parametrize("options", [{}, {"max_concurrency": 1}, {"allow_out_of_order_execution": False}])
def test_a_read_and_a_deletion_pass_a_terminate_that_waits(prices: Any, options: Any) -> None:
    wallet = AnyWallet.options(**options).remote(prices)
    bought = wallet.buy.remote()
    end = wallet.__ray_terminate__.remote()
    assert ray.get(wallet.balance.remote(), timeout=PATIENCE_S) == 100
    concoord.delete(wallet)
    assert ray.get(end, timeout=PATIENCE_S) is None
    with pytest.raises(concoord.NoSuchObject):
        ray.get(bought, timeout=PATIENCE_S)


def test_a_terminate_that_waits_long_names_the_call_and_the_way_out(
    prices: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("concoord_ray.client.call_lifecycle._EXPLAIN_AFTER_S", 0)
    ray.get(AnyWallet.remote(prices).__ray_terminate__.remote(), timeout=PATIENCE_S)  # It has nothing to explain.
    wallet = AnyWallet.options(name="ann").remote(prices)
    refs = [wallet.buy.remote(), wallet.__ray_terminate__.remote()]
    (warning,) = until(lambda: caplog.messages)
    assert all(words in warning for words in ("Wallet 'ann'", "buy()", "concoord.delete"))
    prices.open()
    assert ray.get(refs, timeout=PATIENCE_S) == [40, None]


def test_a_deletion_passes_a_call_that_lacks_an_argument(prices: Any) -> None:
    wallet = OneAtATime.remote(prices)
    added = wallet.add.remote(prices.of.remote("tea"))
    concoord.delete(wallet)
    prices.open()
    with pytest.raises(concoord.NoSuchObject):
        ray.get(added, timeout=PATIENCE_S)


def test_terminate_fails_if_its_earlier_calls_go_on_without_their_caller(ensemble: LocalEnsemble, prices: Any) -> None:
    wallet = OneAtATime.remote(prices)
    refs = [wallet.buy.remote(), wallet.add.remote(1), wallet.__ray_terminate__.remote()]
    ensemble.expire_session()
    with pytest.raises(concoord.OutcomeUnknown, match="not deleted"):
        ray.get(refs[-1], timeout=PATIENCE_S)
    with contextlib.suppress(concoord.SessionExpired):
        prices.open()
    prices.open()
    assert wallet.add(0) == 41


def test_the_handle_for_an_edited_class_has_a_terminate_that_waits(prices: Any) -> None:
    def construct(self: Any, prices: Any) -> None:
        self.prices = prices
        self.coins = 100

    plain = type("Wallet", (), {"__init__": construct, "buy": lambda self: self.coins})
    replicated(plain).options(name="wallet").remote(prices)
    handle = AnyWallet.options(name="wallet", get_if_exists=True).remote(prices)
    concoord.upgrade("wallet", Wallet)
    refs = [handle.buy.remote(), handle.__ray_terminate__.remote()]
    prices.open()
    assert ray.get(refs, timeout=PATIENCE_S) == [40, None]


def test_a_cancelled_terminate_lets_later_calls_go(prices: Any) -> None:
    wallet = OneAtATime.remote(prices)
    refs = [wallet.buy.remote(), wallet.__ray_terminate__.remote(), wallet.add.remote(1)]
    ray.cancel(refs.pop(1))
    prices.open()
    assert ray.get(refs, timeout=PATIENCE_S) == [40, 41]


def test_terminate_waits_neither_for_another_thread_nor_in_a_shipped_class(
    ensemble: LocalEnsemble, prices: Any
) -> None:
    event: Any = concoord.Event.remote()
    waiting = event.wait.remote()
    with ThreadPoolExecutor() as pool:
        asking = pool.submit(prices.of.options(timeout=2 * PATIENCE_S), "tea")
        ensemble.wait_for_waiters(2)
        ray.get([prices.__ray_terminate__.remote(), event.__ray_terminate__.remote()], timeout=PATIENCE_S)
    assert isinstance(asking.exception(), concoord.NoSuchObject)
    assert not is_pending(waiting)
