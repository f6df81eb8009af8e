"""Move money between two objects in one call: it happens once and as a whole, and nobody sees half of it."""

import time

import ray

import concoord_ray as concoord


@concoord.replicated
class Account(concoord.Typed):
    def __init__(self, cents: int) -> None:
        self._cents = cents

    @concoord.method
    def transfer(self, to: "Account", cents: int) -> None:
        """A handle among the arguments arrives as the object itself."""
        if not 0 <= cents <= self._cents:  # Check first: an exception does not undo what a method has changed.
            raise ValueError(f"cannot transfer {cents} of {self._cents} cents")
        self._cents -= cents
        to._cents += cents

    @concoord.method
    @concoord.readonly
    def balance(self) -> int:
        return self._cents


@ray.remote
def pay(payer: Account, payee: Account, cents: int) -> None:
    for _ in range(100):
        payer.transfer(payee, cents)
        time.sleep(0.03)


alice, bob = Account.remote(1000), Account.remote(1000)
ray.get([pay.remote(alice, bob, 3), pay.remote(bob, alice, 1)])
print(f"alice: {alice.balance()}, bob: {bob.balance()}")
