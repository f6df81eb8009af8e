"""Seeds of every kind of simulation: none breaks an invariant, and each is the same run every time.

More of them: ``python -m tests.sim --kind KIND --seeds 20000``. ``CONCOORD_SIM_SEEDS`` sets how many run here.
"""

from __future__ import annotations

import os
from collections import Counter

import pytest

from tests.sim.run import report, run, run_many, summarize
from tests.sim.scenario import Kind, draw
from tests.support.seeds import PATIENCE_S, SEED, simulator_seeds

SEEDS = int(os.environ.get("CONCOORD_SIM_SEEDS", "500"))
#: Number of seeds that run whole roles: each takes as long as ten of consensus alone.
WHOLE = SEEDS // 3
JOBS = 2


def counts_of_sound_runs(kind: Kind, seeds: int) -> Counter[str]:
    """Run so many seeds, check that none breaks an invariant, and return the counts of their events."""
    summary = summarize(run_many(simulator_seeds(seeds), kind, JOBS), kind)
    print(f"\n{summary}")
    assert not summary.failures, "\n".join(report(each) for each in summary.failures[:3])
    assert summary.seeds == seeds
    return summary.counts


@pytest.mark.timeout(PATIENCE_S)
@pytest.mark.parametrize(
    ("kind", "seeds"),
    [
        (Kind.FULL, WHOLE),
        (Kind.THREADING, WHOLE),
        (Kind.LOCKS, WHOLE // 2),
        (Kind.GRANTS, WHOLE // 2),
        (Kind.WORK, WHOLE // 4),
        (Kind.BUGS, WHOLE // 4),
        (Kind.FLAKY, WHOLE // 4),
        (Kind.FICKLE, WHOLE // 4),
        (Kind.KEYS, WHOLE // 4),
        (Kind.STALLS, WHOLE // 4),
        (Kind.ARCHIVE, WHOLE),  # A takeover can end a run after few calls.
        (Kind.CLOCKS, WHOLE // 4),
        (Kind.IDLE, WHOLE // 4),
        (Kind.RESTORES, WHOLE // 4),
        (Kind.ORDER, WHOLE // 2),
        (Kind.DEPOSED, max(1, WHOLE // 16)),
        (Kind.ASYNC, WHOLE // 4),
        (Kind.QUEUED, max(1, WHOLE // 8)),
        (Kind.OUTBOX, max(1, WHOLE // 8)),
        (Kind.TRANSFERS, WHOLE // 2),
        (Kind.ERRORS, max(1, WHOLE // 8)),
        pytest.param(Kind.FLAKY_TRANSFERS, WHOLE // 4, marks=pytest.mark.weekly),
    ],
)
def test_the_whole_system_keeps_all_invariants(kind: Kind, seeds: int) -> None:
    counts = counts_of_sound_runs(kind, seeds)
    if SEED:  # A few fresh seeds may be untypical by chance. The fixed ones show that the runs prove something.
        return
    # Those clients pause, so that keys expire, or wait.
    least = 25 if kind in (Kind.IDLE, Kind.ASYNC, Kind.QUEUED) else 50
    assert counts["commands"] > least * seeds, "clients make hardly any calls: the run proves nothing"
    if kind in (Kind.TRANSFERS, Kind.FLAKY_TRANSFERS):
        assert counts["payments"] > 5 * seeds, "hardly any money moves"
    if kind is Kind.ERRORS:
        assert counts["errands"] > 10 * seeds, "hardly any errand is done"
    assert counts["undecided"] <= seeds // 100, "too many histories are too long to be judged"


@pytest.mark.timeout(PATIENCE_S)
def test_consensus_keeps_all_invariants() -> None:
    seeds = (20 if SEED else 4) * SEEDS  # They are quick, but fewer do where they are the same every time.
    counts = counts_of_sound_runs(Kind.PROTOCOL, seeds)
    assert counts["elections"] > 2 * seeds, "leaders hardly change: the run proves nothing"
    assert counts["views"] > seeds // 2, "views hardly change"
    assert counts["snapshots"] > seeds // 10, "replicas hardly ever fall behind the log"


@pytest.mark.timeout(PATIENCE_S)
def test_consensus_on_large_values_over_a_slow_network_keeps_all_invariants() -> None:
    seeds = SEEDS // 2
    counts = counts_of_sound_runs(Kind.THIN, seeds)
    assert counts["elections"] > 2 * seeds, "leaders hardly change: the run proves nothing"
    assert counts["slots"] > 5 * seeds, "hardly anything is decided"


@pytest.mark.parametrize(("kind", "seeds"), [(Kind.FULL, 2), (Kind.THREADING, 2), (Kind.PROTOCOL, 4)])
def test_a_seed_gives_the_same_trace_in_every_process(kind: Kind, seeds: int) -> None:
    """Also where Python hashes strings differently, as it does in each process."""
    here = [run(seed, kind).trace_hash for seed in range(seeds)]
    elsewhere = [outcome.trace_hash for outcome in run_many(range(seeds), kind, JOBS)]
    assert here == elsewhere
    assert len(set(here)) == len(here)


def test_scenarios_vary_in_disks_gateways_faults_network_and_sizes() -> None:
    scenarios = [draw(seed, Kind.FULL) for seed in range(200)]
    for several in (
        {each.is_synced for each in scenarios},
        {each.has_gateway for each in scenarios},
        {each.is_calm for each in scenarios},
        {each.network.slow_probability for each in scenarios},
        {each.window_bytes for each in scenarios},
        {each.config.acceptors for each in scenarios},
        {each.config.max_slots_in_flight for each in scenarios},
    ):
        assert len(several) > 1


def test_a_run_with_an_empty_plan_has_no_faults() -> None:
    outcome = run(1, Kind.FULL, plan=())
    assert outcome.failure == ""
    assert not outcome.faults
