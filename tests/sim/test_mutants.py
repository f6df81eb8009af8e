"""Every known mistake is found within its stated number of seeds; without it, the seed that found it passes.

``test_seeds`` and ``test_storage`` show that the code without mistakes passes these seeds.
"""

from __future__ import annotations

import multiprocessing
from typing import cast

import pytest

from tests.sim import (
    archive_mutants,
    errors_mutants,
    mutants,
    order_mutants,
    outbox_mutants,
    state_machine_mutants,
    storage_mutants,
    transfers_mutants,
)
from tests.sim.mutants import Mutant
from tests.sim.run import Outcome, run
from tests.support.seeds import PATIENCE_S

JOBS = 2
MODULES = (
    mutants,
    state_machine_mutants,
    storage_mutants,
    archive_mutants,
    order_mutants,
    outbox_mutants,
    transfers_mutants,
    errors_mutants,
)
MUTANTS = [each for module in MODULES for each in vars(module).values() if isinstance(each, Mutant)]


def caught(index: int) -> Outcome | None:
    """The first seed that breaks with this mutant by an invariant that it was made to break; None if none does."""
    mutant = MUTANTS[index]
    with mutant.patch():
        for seed in mutant.seeds:
            outcome = run(seed, mutant.kind)
            if outcome.invariant in mutant.invariants:
                return outcome
    return None


@pytest.fixture(scope="module")
def outcomes(request: pytest.FixtureRequest) -> dict[int, Outcome | None]:
    """The outcomes of the mutants that this run has selected, by index. They run side by side."""
    selected = [each for each in request.session.items if isinstance(each, pytest.Function)]
    cases = [each for each in selected if each.function is test_a_mutant_is_caught]
    indices = [cast("int", each.callspec.params["index"]) for each in cases]
    with multiprocessing.get_context("spawn").Pool(JOBS) as pool:
        return dict(zip(indices, pool.map(caught, indices, chunksize=1), strict=True))


def test_what_each_mutant_replaces_still_exists() -> None:
    """Most mutants run only weekly, which is too late to learn of a renamed method."""
    for mutant in MUTANTS:
        with mutant.patch():
            pass


@pytest.mark.timeout(PATIENCE_S)
@pytest.mark.parametrize(
    "index",
    [pytest.param(at, id=each.name, marks=[pytest.mark.weekly] * each.is_weekly) for at, each in enumerate(MUTANTS)],
)
def test_a_mutant_is_caught(index: int, outcomes: dict[int, Outcome | None]) -> None:
    mutant, outcome = MUTANTS[index], outcomes[index]
    assert outcome is not None, f"{len(mutant.seeds)} seeds did not find it: {mutant.name}"
    assert run(outcome.seed, mutant.kind).failure == ""
