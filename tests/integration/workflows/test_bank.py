"""The chaos test's check of its accounts can fail."""

from __future__ import annotations

import pytest

from concoord_ray.testing import local
from tests.integration.workflows.bank import Bank
from tests.sim.transfers_mutants import _delivers_twice


def run_bank() -> int:
    with local() as ensemble:
        bank = Bank("default")
        ensemble.advance(0.5)
        return bank.close()


def test_the_books_show_a_double_delivery() -> None:
    assert run_bank() > 10
    with _delivers_twice.patch(), pytest.raises(AssertionError, match="the balances are"):
        run_bank()
