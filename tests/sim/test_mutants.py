"""Every known mistake is found within its stated number of seeds; without it, the seed that found it passes.

``test_seeds`` and ``test_storage`` show that the code without mistakes passes these seeds.
"""

from __future__ import annotations

import multiprocessing
from collections.abc import Iterator

import pytest

from tests.sim.archive_mutants import ARCHIVE, CLOCKS
from tests.sim.mutants import DISKS, LARGE_VALUES, PAXOS, SCRATCH, STALLS, VIEWS
from tests.sim.run import Outcome, run
from tests.sim.state_machine_mutants import COMPARISONS, GRANTS, LOCKS, QUARANTINES, STATE_MACHINE, THREADING
from tests.sim.storage_mutants import STORAGE
from tests.support.seeds import PATIENCE_S

JOBS = 2
MUTANTS = (
    *PAXOS,
    *STATE_MACHINE,
    *THREADING,
    *LOCKS,
    *GRANTS,
    *QUARANTINES,
    *COMPARISONS,
    *VIEWS,
    *DISKS,
    *STORAGE,
    *SCRATCH,
    *STALLS,
    *LARGE_VALUES,
    *ARCHIVE,
    *CLOCKS,
)


def caught(index: int) -> Outcome | None:
    """The first seed that breaks with this mutant by an invariant that it was made to break; None if none does."""
    mutant = MUTANTS[index]
    with mutant.patch():
        for seed in range(mutant.first_seed, mutant.first_seed + mutant.seeds):
            outcome = run(seed, mutant.kind)
            if outcome.invariant in mutant.invariants:
                return outcome
    return None


@pytest.fixture(scope="module")
def outcomes() -> Iterator[list[Outcome | None]]:
    """The outcomes of all mutants, which run side by side."""
    with multiprocessing.get_context("spawn").Pool(JOBS) as pool:
        yield pool.map(caught, range(len(MUTANTS)), chunksize=1)


@pytest.mark.slow
@pytest.mark.timeout(PATIENCE_S)
@pytest.mark.parametrize("index", range(len(MUTANTS)), ids=[mutant.name for mutant in MUTANTS])
def test_a_mutant_is_caught(index: int, outcomes: list[Outcome | None]) -> None:
    mutant, outcome = MUTANTS[index], outcomes[index]
    assert outcome is not None, f"{mutant.seeds} seeds did not find it: {mutant.name}"
    assert run(outcome.seed, mutant.kind).failure == ""
