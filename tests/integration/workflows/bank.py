"""The chaos test's workflows: accounts that pay each other without end, under a semaphore that the driver shares."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

import ray

import concoord_ray as concoord
from tests.integration.waiting import PATIENCE_S, until

_N_ACCOUNTS = 4
_PERMITS = 2
_OPENING_BALANCE = 1000


class Account:
    """It would accept a deposit twice."""

    def __init__(self, desks: Any) -> None:
        self.desks = desks
        self.balance = _OPENING_BALANCE
        self.n_paid = 0
        self.received: list[int] = []
        self.is_open = True

    async def begin(self, payee: Any) -> None:
        self.paying = asyncio.create_task(self._keep_paying(payee))

    async def _keep_paying(self, payee: Any) -> None:
        while self.is_open:
            async with self.desks:
                await self._pay(payee)
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(self.desks.acquire.aio(), 0.01)
                await self._pay(payee)
                await self.desks.release.remote()

    async def _pay(self, payee: Any) -> None:
        amount = 1 + self.n_paid % 9
        self.balance -= amount
        self.n_paid = await payee.deposit.remote(self.n_paid, amount)
        await asyncio.sleep(0.02)

    def deposit(self, number: int, amount: int) -> int:
        self.balance += amount
        self.received.append(number)
        return number + 1

    async def close(self) -> int:
        self.is_open = False
        await self.paying
        return self.n_paid

    def books(self) -> tuple[int, list[int]]:
        return self.balance, self.received


class Bank:
    """A ring of accounts, which begin to pay at once."""

    def __init__(self, ensemble: str) -> None:
        self._desks = concoord.Semaphore.options(ensemble=ensemble).remote(_PERMITS)
        family: Any = concoord.replicated(Account).options(name="accounts", ensemble=ensemble).keyed(self._desks)
        self._accounts = [family[index] for index in range(_N_ACCOUNTS)]
        for index, account in enumerate(self._accounts):
            account.begin(self._accounts[index - 1])

    def visit(self) -> None:
        """Compete with the accounts for a permit."""
        with self._desks.holding(timeout=PATIENCE_S):
            assert len(self._desks.inspect().holders) <= _PERMITS

    def close(self) -> int:
        """End the payments, and return their number. Raises unless the money and the permits are exact."""
        n_paid = ray.get([account.close.remote() for account in self._accounts], timeout=PATIENCE_S)
        balances, received = zip(*(account.books() for account in self._accounts), strict=True)
        assert sum(balances) == _N_ACCOUNTS * _OPENING_BALANCE, f"the balances are {balances}"
        for index, count in enumerate(n_paid):
            assert count, "an account has paid nothing"
            assert received[index - 1] == list(range(count)), f"{count} payments have arrived as {received[index - 1]}"
        until(lambda: not self._desks.inspect().holders)  # The last cancellation may still be on its way.
        assert self._desks.value() == _PERMITS
        return sum(n_paid)
