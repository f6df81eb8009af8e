"""Plans of faults: what they contain, and how they shrink. ``test_seeds`` and ``test_mutants`` carry them out."""

from __future__ import annotations

import random
from dataclasses import replace

from tests.sim.faults import FaultKind, FaultProfile, Plan, make_plan, shrink

NAMES = ("n0", "n1", "n2", "n3", "n4")


def test_a_long_plan_has_every_kind_of_fault_in_time_order() -> None:
    profile = FaultProfile(
        storm_s=300.0, mean_interval_s=0.5, wipe=1.0, damage=1.0, blackout=1.0, resize=1.0, move=1.0, stall=1.0
    )
    plan = make_plan(random.Random(1), replace(profile, wrong_wall=1.0, late_replies=1.0), NAMES)
    assert {fault.kind for fault in plan} == set(FaultKind)
    assert [fault.at_s for fault in plan] == sorted(fault.at_s for fault in plan)


def test_a_plan_follows_from_its_seed_alone_and_weight_zero_means_never() -> None:
    profile = FaultProfile(crash=0.0)
    assert make_plan(random.Random(3), profile, NAMES) == make_plan(random.Random(3), profile, NAMES)
    kinds = {fault.kind for seed in range(50) for fault in make_plan(random.Random(seed), profile, NAMES)}
    assert FaultKind.CRASH not in kinds
    assert FaultKind.WIPE not in kinds


def test_shrinking_a_plan_leaves_only_the_faults_that_matter() -> None:
    plan = make_plan(random.Random(9), FaultProfile(storm_s=60.0), NAMES)
    needed = (plan[4], plan[17], plan[-1])
    runs = 0

    def fails(part: Plan) -> bool:
        nonlocal runs
        runs += 1
        return all(fault in part for fault in needed)

    assert shrink(plan, fails) == needed
    assert runs <= 200
