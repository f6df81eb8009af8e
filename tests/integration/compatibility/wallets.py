"""A class with ``max_concurrency``. As a program, this calls the function that it is given."""

from __future__ import annotations

import asyncio
import sys
from typing import Any

import ray

import concoord_ray as concoord

PATIENCE_S = 180.0


@concoord.replicated(max_concurrency=1)
class Wallet(concoord.Typed):
    def __init__(self) -> None:
        self.coins = 100

    def refill(self) -> None:
        self.coins = 100

    @concoord.readonly
    def count(self) -> int:
        return self.coins

    async def buy(self) -> int:
        if self.coins >= 60:
            await asyncio.sleep(3)
            self.coins -= 60
        return self.coins


def create(name: str) -> None:
    Wallet.options(name=name).remote()


def coins_after_three_buys(name: str) -> int:
    wallet: Any = concoord.get(name)
    wallet.refill()
    buys = [wallet.buy.remote() for _ in range(3)]
    assert wallet.count() <= 100  # Beside queued calls, the ensemble has the caller repeat a read through the log.
    return int(min(ray.get(buys, timeout=PATIENCE_S)))


def create_in_the_old_ensemble() -> None:
    create("new caller's")
    assert coins_after_three_buys("new caller's") == 40


def upgrade_in_the_new_ensemble() -> None:
    for name in ("old caller's", "new caller's"):
        concoord.upgrade(concoord.get(name), Wallet)
    assert coins_after_three_buys("new caller's") == 40


if __name__ == "__main__":
    ray.init(sys.argv[2], log_to_driver=False)
    globals()[sys.argv[1]]()
