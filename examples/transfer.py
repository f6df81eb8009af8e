"""A small bank whose objects call each other. Whatever dies during a transfer, no cent is lost or paid twice.

``test_transfer.py`` has its unit tests.
"""

import asyncio
import time

import ray

import concoord_ray as concoord


class DeclinedError(Exception):
    """The bank has said no, and has changed nothing."""


#: After these errors a deposit has changed nothing. For the last two, that needs a ``deposit`` that never awaits.
_REFUSALS = (DeclinedError, concoord.Overloaded, concoord.Quarantined)


@ray.remote
def is_suspicious(cents: int) -> bool:
    """Stand in for a slow service that checks for fraud. Unlike a method, a task may use the network."""
    time.sleep(0.05)
    return cents > 500


@concoord.replicated
class Account(concoord.Typed):
    def __init__(self, cents: int) -> None:
        self._cents = cents
        self._is_frozen = False

    @concoord.method
    def withdraw(self, cents: int) -> None:
        if not 0 < cents <= self._cents:  # Check first: an exception does not undo what a method has changed.
            raise DeclinedError(f"{concoord.key()} cannot pay {cents} of {self._cents} cents")
        self._cents -= cents

    @concoord.method
    def deposit(self, cents: int, is_refund: bool = False) -> None:
        if self._is_frozen and not is_refund:
            raise DeclinedError(f"{concoord.key()} accepts no payments")
        self._cents += cents

    @concoord.method
    def freeze(self) -> None:
        self._is_frozen = True

    @concoord.method
    @concoord.readonly
    def balance(self) -> int:
        return self._cents


@concoord.replicated
class Transfer(concoord.Typed):
    """One payment. Its key is the payment's id, so a caller that asks again only learns the outcome."""

    def __init__(self, accounts: concoord.Family[Account], checks: concoord.Semaphore) -> None:
        self._accounts = accounts
        self._checks = checks
        self._work: asyncio.Task[None] | None = None

    @concoord.method
    async def run(self, payer: str, payee: str, cents: int) -> None:
        if self._work is None:
            self._work = asyncio.create_task(self._move(self._accounts[payer], self._accounts[payee], cents))
        await asyncio.shield(self._work)  # A caller that gives up must not stop the money half-way.

    async def _move(self, payer: Account, payee: Account, cents: int) -> None:
        async with self._checks:
            if await is_suspicious.remote(cents):
                raise DeclinedError(f"a payment of {cents} cents is suspicious")
        await payer.withdraw.remote(cents)
        try:
            await payee.deposit.aio(cents)
        except _REFUSALS as refusal:  # Not any error: after a timeout, for example, the money may have arrived.
            await payer.deposit.remote(cents, is_refund=True)
            raise DeclinedError(f"the payment was refunded: {refusal}") from refusal


def open_bank() -> tuple[concoord.Family[Account], concoord.Family[Transfer]]:
    """Create the bank's objects, or find them if they exist."""
    accounts = Account.options(name="accounts").keyed(1000)
    checks = concoord.Semaphore.options(name="checks", get_if_exists=True).remote(2)  # All that the service allows.
    return accounts, Transfer.options(name="transfers", idle_ttl=24 * 3600).keyed(accounts, checks)


if __name__ == "__main__":
    accounts, transfers = open_bank()
    payments = [("alice", "bob", 6), ("bob", "alice", 2)] * 50
    ray.get([transfers[number].run.remote(*payment) for number, payment in enumerate(payments)])
    print(f"alice: {accounts['alice'].balance()}, bob: {accounts['bob'].balance()}")
