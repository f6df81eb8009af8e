"""After a fault at any line of an order, its quota is spent once, its stock is taken once, and its permit is back.

One order is stopped at each line, so that one fault strikes them all. Others run meanwhile, and are struck in between.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from tests.integration import members
from tests.integration.conftest import MakeEnsemble
from tests.integration.waiting import PATIENCE_S, until

pytestmark = [pytest.mark.ray, pytest.mark.timeout(900)]

#: The last two have the one GPU, and wait for it.
STOPS = ("before spend", "after spend", "before take", "after take", "in render", "at the semaphore")


@ray.remote(num_cpus=0)
def render(sku: Path) -> str:
    sku.touch()
    give_up_s = time.monotonic() + 4 * PATIENCE_S
    while sku.name == "in render" and not sku.with_name("go on").exists() and time.monotonic() < give_up_s:
        time.sleep(0.05)
    return f"picture {sku.name}"


class Order:
    def __init__(self, stock: Any, gpus: Any, quotas: Any) -> None:
        self.stock, self.gpus, self.quotas = stock, gpus, quotas

    async def run(self, user: str, sku: Path) -> Any:
        await self.quotas[user].spend.remote(1)
        await self.stock.take.remote(sku)
        async with self.gpus:
            return await render.remote(sku)


class Book:
    """A quota or a stock. It stops at a gate before or after an entry, if it is told to."""

    def __init__(self, gate: Any) -> None:
        self.gate = gate
        self.stop = ""
        self.entries: list[Any] = []

    def stop_at(self, stop: str) -> None:
        self.stop = stop

    async def spend(self, amount: int) -> None:
        await self._enter(amount, "spend", self.stop)

    async def take(self, sku: Path) -> None:
        await self._enter(sku.name, "take", sku.name)

    async def _enter(self, entry: Any, verb: str, stop: str) -> None:
        if stop == f"before {verb}":
            await self.gate.wait.remote()
        self.entries.append(entry)
        if stop == f"after {verb}":
            await self.gate.wait.remote()

    def read(self) -> list[Any]:
        return self.entries


class Shop:
    """Places the orders, since a recovery ends the calls of a process."""

    def __init__(self) -> None:
        self.refs: dict[str, Any] = {}

    def place(self, order: Any, sku: Path) -> None:
        self.refs[sku.name] = order.run.remote(sku.name, sku)

    async def keep_placing(self, order: Any, folder: Path) -> None:
        self.is_open = True
        self.placing = asyncio.create_task(self._place_in_turn(order, folder))

    async def _place_in_turn(self, order: Any, folder: Path) -> None:
        while self.is_open:
            self.place(order, folder / (name := str(len(self.refs))))
            await self.refs[name]

    async def close(self) -> dict[str, str]:
        self.is_open = False
        await self.placing
        return {name: await ref for name, ref in self.refs.items()}


def kill_leader(name: str, _folder: Path) -> None:
    members.kill(members.await_full_strength(name).leader)


def kill_all(name: str, _folder: Path) -> None:
    status = members.await_all_alive(name)
    for member in (*status.replicas, *status.acceptors, *status.registries, *status.gateways):
        members.kill(member)


def restart(name: str, _folder: Path) -> None:
    members.await_full_strength(name)
    concoord.restart(name)


def recover(name: str, _folder: Path) -> None:
    for acceptor in members.await_full_strength(name).acceptors:
        members.kill_with_data(acceptor)
    members.await_status(name, lambda status: status.leader is None)
    concoord.recover(name, force=True, timeout_s=PATIENCE_S)


def recover_backup(name: str, folder: Path) -> None:
    concoord.backup(folder / "backup", name)
    concoord.recover(name, source=folder / "backup", force=True, timeout_s=PATIENCE_S)
    for held in ("stock", "quotas", "shop", "stopped", "running"):  # As its warning advises.
        concoord.resume(held, ensemble=name)


@pytest.mark.parametrize(
    "fault",
    [
        kill_all,
        *(pytest.param(each, marks=pytest.mark.weekly) for each in (kill_leader, restart, recover, recover_backup)),
    ],
)
def test_an_order_goes_on_from_each_line(
    own_ensemble: MakeEnsemble, tmp_path: Path, fault: Callable[[str, Path], None]
) -> None:
    name = own_ensemble(quorum_timeout_s=PATIENCE_S).name

    def named(cls: Any, what: str) -> Any:
        return cls.options(name=what, ensemble=name)

    books, orders = concoord.replicated(Book), concoord.replicated(Order)
    gate = named(concoord.Event, "gate").remote()
    gpus = named(concoord.Semaphore, "gpus").remote(1)
    other_gpus = named(concoord.Semaphore, "other gpus").remote(1)
    stock = named(books, "stock").remote(gate)
    quotas = named(books, "quotas").keyed(gate)
    shop = named(concoord.replicated(Shop), "shop").remote()
    stopped = named(orders, "stopped").remote(stock, gpus, quotas)
    for stop in STOPS:
        quotas[stop].stop_at(stop)
        shop.place(stopped, tmp_path / stop)
        if stop == "in render":
            until((tmp_path / stop).exists)
    until(lambda: len(gate.inspect().waiting) == 4 and gpus.inspect().waiting)
    shop.keep_placing(named(orders, "running").remote(stock, other_gpus, quotas), tmp_path)
    until(lambda: len(stock.read()) > len(STOPS))

    fault(name, tmp_path)
    with contextlib.suppress(concoord.SessionExpired):  # A recovery ends the session of this process.
        stock.read()

    assert gpus.value() == 0
    assert len(gate.inspect().waiting) == 4
    gate.set()
    (tmp_path / "go on").touch()
    pictures = shop.close.options(timeout=PATIENCE_S)()
    assert pictures == {sku: f"picture {sku}" for sku in (*STOPS, *pictures)}
    assert sorted(stock.read()) == sorted(pictures)
    assert ray.get([quotas[user].read.remote() for user in pictures], timeout=PATIENCE_S) == [[1]] * len(pictures)
    assert (gpus.value(), other_gpus.value()) == (1, 1)
