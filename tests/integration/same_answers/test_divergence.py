"""Replicas that differ are found out in a quiet ensemble, and replicas with equal library values are left alone."""

from __future__ import annotations

import os
from typing import Any

import numpy as np
import pandas as pd
import pytest

import concoord_ray as concoord
from concoord_ray.testing import Faults
from tests.integration.conftest import MakeEnsemble
from tests.integration.members import await_full_strength, leader
from tests.integration.waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.slow]


@concoord.replicated(determinism="ignore")
class Books:
    def __init__(self) -> None:
        self.rows = pd.DataFrame({"kind": pd.Categorical(["tea"]), "price": np.ones(1)})
        self.marks = 0

    def add(self, rows: pd.DataFrame) -> int:
        self.rows = pd.concat([self.rows, rows], ignore_index=True)
        return len(self.rows)

    def mark(self, parent: int) -> int:
        """Count a mark only in the executor of one replica."""
        self.marks += os.getppid() == parent
        return self.marks

    @concoord.readonly
    def summary(self) -> str:
        return str(self.rows.describe())


@pytest.mark.weekly
def test_the_followers_get_the_state_that_has_answered_and_the_status_tells(own_ensemble: MakeEnsemble) -> None:
    ensemble = own_ensemble(acceptors=1, election_timeout_s=4.0)  # A leader that stalls must stay the leader.
    books: Any = Books.options(name="books", ensemble=ensemble.name).remote()  # type: ignore[attr-defined]
    add = books.add.options(idempotency_key="first")
    rows = pd.DataFrame({"kind": pd.Categorical(["tea"]), "price": 2.0})
    assert add(rows) == add(rows.copy()) == 2
    with pytest.raises(concoord.IdempotencyError):
        add(rows.assign(kind=pd.Categorical(["rum"])))
    books.summary()

    def notes() -> list[str]:
        return [each for each in ensemble.status().notes if "replicated by state" in each]

    marked = leader(await_full_strength(ensemble.name))
    told = []

    def is_switched() -> bool:
        told.append(books.mark(marked.pid))
        return bool(notes())

    until(is_switched)
    assert told == list(range(1, len(told) + 1))

    faults = Faults(ensemble)
    faults.wait_ready()
    faults.kill_leader()
    assert books.mark(0) == told[-1]
    assert books.add(rows) == 3
    faults.wait_ready()
    note, *others = until(notes)
    assert others == []
    assert "called 'books' is replicated by state, because it has differed" in note
