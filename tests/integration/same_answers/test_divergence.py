"""Replicas that differ are found out in a quiet ensemble, and replicas with equal library values are left alone."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

import concoord_ray as concoord
from concoord_ray.testing import Faults
from tests.integration.conftest import MakeEnsemble
from tests.integration.members import await_full_strength, leader
from tests.integration.waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.weekly]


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


def test_the_status_tells_of_a_difference_and_a_backup_has_the_leaders_state(
    own_ensemble: MakeEnsemble, tmp_path: Path
) -> None:
    ensemble = own_ensemble(acceptors=1, election_timeout_s=4.0)  # A leader that stalls must stay the leader.
    books: Any = Books.options(name="books", ensemble=ensemble.name).remote()
    add = books.add.options(idempotency_key="first")
    rows = pd.DataFrame({"kind": pd.Categorical(["tea"]), "price": 2.0})
    assert add(rows) == add(rows.copy()) == 2
    with pytest.raises(concoord.IdempotencyError):
        add(rows.assign(kind=pd.Categorical(["rum"])))
    books.summary()

    marked = leader(await_full_strength(ensemble.name))
    assert books.mark(marked.pid) == 1
    (warning,) = until(lambda: ensemble.status().drifting)
    assert "called 'books' differs between the replicas in self.marks" in warning
    concoord.backup(tmp_path / "backup", ensemble.name)
    assert concoord.restore("books", source=tmp_path / "backup", to="saved", ensemble=ensemble.name).mark(0) == 1

    faults = Faults(ensemble)
    faults.wait_ready()
    faults.kill_leader()
    assert books.add(rows) == 3
    faults.wait_ready()
    assert "'books' differs between the replicas" in until(lambda: ensemble.status().drifting)[0]
    assert not ensemble.status().quarantined
