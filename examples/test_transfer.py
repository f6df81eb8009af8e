"""Unit tests of the bank in ``transfer.py``. They start no Ray: run ``pytest examples/test_transfer.py``."""

import pytest
import ray
from transfer import Account, DeclinedError, Transfer, open_bank

import concoord_ray as concoord
from concoord_ray.testing import LocalEnsemble, local


def balances(accounts: concoord.Family[Account]) -> tuple[int, int]:
    return accounts["alice"].balance(), accounts["bob"].balance()


@pytest.mark.usefixtures("concoord_local")
def test_a_repeated_transfer_pays_once() -> None:
    accounts, transfers = open_bank()
    transfers["rent"].run("alice", "bob", 300)
    transfers["rent"].run("alice", "bob", 300)
    assert balances(accounts) == (700, 1300)


@pytest.mark.usefixtures("concoord_local")
def test_a_suspicious_transfer_pays_nothing_and_returns_its_permit() -> None:
    accounts, transfers = open_bank()
    with pytest.raises(DeclinedError, match="suspicious"):
        transfers["yacht"].run("alice", "bob", 900)
    assert balances(accounts) == (1000, 1000)
    assert concoord.get("checks").value() == 2


def test_a_transfer_goes_on_when_its_caller_gives_up(concoord_local: LocalEnsemble) -> None:
    accounts, transfers = open_bank()
    with concoord.get("checks").holding(n=2):
        impatient = transfers["rent"].run.options(timeout=60).remote("alice", "bob", 300)
        concoord_local.advance(60)
        with pytest.raises(concoord.CallTimeout):
            ray.get(impatient)
        assert balances(accounts) == (1000, 1000)
    transfers["rent"].run("alice", "bob", 300)
    assert balances(accounts) == (700, 1300)


def test_a_declined_deposit_is_refunded_despite_a_restart_at_every_step() -> None:
    with local(restart_every_call=True):
        accounts, transfers = open_bank()
        accounts["bob"].freeze()
        with pytest.raises(DeclinedError, match="bob accepts no payments"):
            transfers["rent"].run("alice", "bob", 300)
        assert balances(accounts) == (1000, 1000)


@pytest.mark.parametrize("refusal", [concoord.Overloaded, concoord.Quarantined])
def test_a_deposit_that_the_ensemble_refuses_is_refunded(refusal: type[Exception]) -> None:
    @concoord.replicated
    class Refusing:
        def deposit(self, cents: int) -> None:
            raise refusal(f"{cents} cents were not deposited")

    with local(restart_every_call=True):
        accounts = open_bank()[0]
        payees = {"alice": accounts["alice"], "bob": Refusing.remote()}  # type: ignore[attr-defined]
        transfer = Transfer.remote(payees, concoord.Semaphore.remote(1))  # type: ignore[arg-type]
        for _ in range(2):
            with pytest.raises(DeclinedError, match="refunded: 300 cents"):
                transfer.run("alice", "bob", 300)
            assert accounts["alice"].balance() == 1000
