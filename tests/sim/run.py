"""Run seeds: one from its seed and its plan of faults, or many over several processes; shrink the plan of a failure."""

from __future__ import annotations

import multiprocessing
import traceback
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial

from tests.sim.archive import ArchivedStack
from tests.sim.clock import Livelock
from tests.sim.errors_workload import ErrorsAreTrue
from tests.sim.faults import Nemesis, Plan, make_plan, shrink
from tests.sim.final_checks import (
    AnswersStayTrue,
    BarrierRoundsAreComplete,
    CallersOrder,
    EveryJobIsDoneOnce,
    EveryKeyCountsOnce,
    ItemsExpireOnTime,
    KeysEndOnlyWhenIdle,
    Linearizable,
    MutualExclusion,
    NoFailureWithoutFaults,
    NoReleaseIsRefused,
    NoStaleTime,
    NothingIsLeftHeld,
    OnlyTheBugIsQuarantined,
    TimeFollowsTheClocks,
    UnpicklableIsQuarantined,
)
from tests.sim.full_stack import FullStack
from tests.sim.invariants import AnyDiskRestoresAPrefix, Broken
from tests.sim.outbox_workload import CallsLeaveOnce
from tests.sim.protocol import ProtocolOnly
from tests.sim.scenario import Kind, Scenario, draw
from tests.sim.transfers_workload import MoneyIsExact
from tests.sim.wrong_clocks import WrongClocksStack

_STACKS = {Kind.ARCHIVE: ArchivedStack, Kind.CLOCKS: WrongClocksStack}
_SLICE_S = 0.1


@dataclass(slots=True)
class Outcome:
    """The result of one seed. Small enough to send between processes."""

    seed: int
    kind: Kind
    plan: Plan
    #: Empty if all is well.
    failure: str = ""
    invariant: str = ""
    trace_hash: str = ""
    tail: str = ""
    virtual_s: float = 0.0
    events: int = 0
    faults: Counter[str] = field(default_factory=Counter)
    counts: Counter[str] = field(default_factory=Counter)

    def __str__(self) -> str:
        state = f"FAILED: {self.failure}" if self.failure else "ok"
        return f"{self.kind.value} seed {self.seed}: {state}"


class Liveness:
    """After all is healed a leader leads within ten election timeouts, and every call ends within ``patience_s``."""


def run(seed: int, kind: Kind, *, plan: Plan | None = None, full_trace: bool = False, tail_lines: int = 40) -> Outcome:
    """Simulate one seed, and judge it."""
    scenario = draw(seed, kind)
    stack = _STACKS.get(kind) or (FullStack if kind.has_clients else ProtocolOnly)
    cluster: FullStack | ProtocolOnly = stack(scenario, full_trace=full_trace)
    hosts = [host.name for host in cluster.hosts()]
    if plan is None:
        plan = make_plan(cluster.scheduler.stream("plan"), scenario.faults, hosts, scenario.partners)
    nemesis = Nemesis(cluster.network, cluster)
    outcome = Outcome(seed, kind, plan)
    try:
        cluster.start()
        nemesis.start(plan, scenario.faults.storm_s)
        cluster.world.run(scenario.faults.storm_s)
        cluster.network.calm()
        if isinstance(cluster, ArchivedStack):
            if not cluster.may_end:
                _check_full(cluster, scenario, outcome)
            cluster.check_archive()
        elif isinstance(cluster, FullStack):
            _check_full(cluster, scenario, outcome)
        else:
            _check_protocol(cluster)
    except Broken as broken:
        outcome.failure, outcome.invariant = str(broken), broken.invariant
    except Livelock as livelock:
        outcome.failure, outcome.invariant = str(livelock), "Livelock"
    except Exception as error:  # The code under test failed in a way that no invariant foresees.
        outcome.failure, outcome.invariant = traceback.format_exc(), type(error).__name__
    finally:
        cluster.close()
    _measure(cluster, nemesis, outcome)
    if outcome.failure or full_trace:
        outcome.tail = cluster.world.trace.tail(tail_lines)
    return outcome


def _measure(cluster: FullStack | ProtocolOnly, nemesis: Nemesis, outcome: Outcome) -> None:
    outcome.trace_hash = cluster.world.trace.digest()
    outcome.virtual_s = cluster.scheduler.now_s
    outcome.events = cluster.scheduler.events
    outcome.faults = nemesis.counts
    outcome.counts.update(cluster.watch.counts)
    outcome.counts["views"] = len(cluster.watch.epochs.views) - 1
    outcome.counts["slots"] = len(cluster.watch.slots.decided)
    if isinstance(cluster, FullStack):
        outcome.counts["calls"] = cluster.record.calls
        outcome.counts.update({f"lost: {what}": count for what, count in cluster.record.lost.items()})


def _await_leader(cluster: FullStack | ProtocolOnly) -> None:
    limit_s = cluster.scenario.elections_until_leader * cluster.scenario.config.election_timeout_s
    for _ in range(round(limit_s / _SLICE_S)):
        if cluster.leaders:
            return
        cluster.world.run(_SLICE_S)
    raise Broken(Liveness(), f"no leader {limit_s:.1f} s after all was healed")


def _check_protocol(cluster: ProtocolOnly) -> None:
    cluster.is_winding_down = True
    _await_leader(cluster)
    for _ in range(round(cluster.scenario.patience_s / _SLICE_S)):
        if cluster.is_settled():
            return
        cluster.world.run(_SLICE_S)
    raise Broken(Liveness(), f"not every replica has learned every decided slot: {cluster.progress()}")


def _check_compared(cluster: FullStack) -> None:
    """Check that the last calls are compared too, although the ensemble is quiet now."""
    invariant = cluster.watch.compared
    for _ in range(round(cluster.scenario.patience_s / _SLICE_S)):
        if invariant.waiting:
            cluster.world.run(_SLICE_S)
    invariant.check(cluster.scheduler.now_s, is_over=True)


def _check_full(cluster: FullStack, scenario: Scenario, outcome: Outcome) -> None:
    cluster.is_winding_down = True
    _await_leader(cluster)
    _settle(cluster, scenario)
    cluster.audit()
    _settle(cluster, scenario)
    record, ended_ns = cluster.record, cluster.watch.ended_sessions_ns
    operations = record.operations(ended_ns.keys())
    for lock in ("lock", "rlock"):
        MutualExclusion(lock).check(record, ended_ns)
    ErrorsAreTrue().check(record, operations, cluster.watch)
    NothingIsLeftHeld().check(operations)
    BarrierRoundsAreComplete().check(operations)
    EveryJobIsDoneOnce().check(operations)
    EveryKeyCountsOnce().check(operations)
    OnlyTheBugIsQuarantined().check(operations, cluster.watch)
    AnswersStayTrue().check(operations, cluster.watch)
    NoReleaseIsRefused().check(operations)
    UnpicklableIsQuarantined().check(operations)
    outcome.counts["fault_records"] = len(cluster.watch.fault_records)
    outcome.counts["failed replays"] = sum(each.keeps_calls for each in cluster.watch.fault_records)
    NoStaleTime().check(record)
    TimeFollowsTheClocks().check(record)
    ItemsExpireOnTime().check(operations)
    KeysEndOnlyWhenIdle().check(operations)
    CallersOrder().check(operations)
    CallsLeaveOnce().check(operations, record.executions)
    outcome.counts["outgoing_calls"] = len(record.executions)
    MoneyIsExact().check(operations, cluster.watch)
    linearizable = Linearizable()
    linearizable.check(operations)
    outcome.counts["undecided"] = linearizable.undecided.total()
    outcome.counts["expired"] = len(ended_ns)
    if scenario.is_calm:
        elections = cluster.watch.counts["elections"]
        NoFailureWithoutFaults().check(record, elections, has_failing_steps=scenario.kind is Kind.ERRORS)
    _check_compared(cluster)
    if scenario.is_synced:
        _await_disks(cluster, scenario)


def _await_disks(cluster: FullStack, scenario: Scenario) -> None:
    """Check that the disk of each replica of the view soon restores all that the replica has executed by now."""
    invariant, decided = AnyDiskRestoresAPrefix(), cluster.watch.slots.decided
    lives = [life for life in cluster.replicas.values() if life.has_begun and life.replica.view.has(life.me)]
    behind = {life.role._snapshot_store.directory: life.replica.progress.applied_slot for life in lives}
    for _ in range(round(scenario.patience_s / _SLICE_S)):
        behind = {path: slot for path, slot in behind.items() if invariant.check(path, decided) < slot}
        if not behind:
            return
        cluster.world.run(_SLICE_S)
    raise Broken(invariant, f"{[path.name for path in behind]} do not reach the slots {list(behind.values())}")


def _settle(cluster: FullStack, scenario: Scenario) -> None:
    for _ in range(round(scenario.patience_s / _SLICE_S)):
        is_over = not cluster.unfinished() and not cluster.unanswered() and not cluster.ghosts()
        if cluster.leaders and is_over:
            return
        cluster.world.run(_SLICE_S)
    waiting = "; ".join(f"{thread.name} waits for {thread.waits_for}" for thread in cluster.unfinished())
    what = waiting or f"{cluster.unanswered()} calls are not answered; ghosts of sessions: {cluster.ghosts()}"
    raise Broken(Liveness(), f"{scenario.patience_s:.0f} s after all was healed: {what}")


@dataclass(slots=True)
class Summary:
    """The sums over some seeds."""

    kind: Kind
    seeds: int = 0
    virtual_s: float = 0.0
    events: int = 0
    faults: Counter[str] = field(default_factory=Counter)
    counts: Counter[str] = field(default_factory=Counter)
    failures: list[Outcome] = field(default_factory=list)

    def add(self, outcome: Outcome) -> None:
        self.seeds += 1
        self.virtual_s += outcome.virtual_s
        self.events += outcome.events
        self.faults.update(outcome.faults)
        self.counts.update(outcome.counts)
        if outcome.failure:
            self.failures.append(outcome)

    def __str__(self) -> str:
        rows = [
            ("seeds", f"{self.seeds} {self.kind.value}, {len(self.failures)} failed"),
            ("virtual time", f"{self.virtual_s / 3600:.2f} h, {self.events:,} events"),
            *((name, f"{self.counts[name]:,}") for name in sorted(self.counts)),
            *((f"fault: {name}", f"{self.faults[name]:,}") for name in sorted(self.faults) if "skipped" not in name),
        ]
        return "\n".join(f"  {name:<24} {text}" for name, text in rows)


def run_many(seeds: Iterable[int], kind: Kind, jobs: int) -> Iterator[Outcome]:
    """The outcomes of these seeds, in order. ``jobs`` processes share the work; 1 runs here."""
    one = partial(run, kind=kind)
    if jobs <= 1:
        yield from map(one, seeds)
        return
    # Spawned, not forked: a child must not inherit the threads of the test process.
    with multiprocessing.get_context("spawn").Pool(jobs) as pool:
        yield from pool.imap(one, seeds, chunksize=4)


def summarize(outcomes: Iterable[Outcome], kind: Kind, stop_at_failures: int = 10) -> Summary:
    """Add outcomes up, until that many have failed."""
    summary = Summary(kind)
    for outcome in outcomes:
        summary.add(outcome)
        if len(summary.failures) >= stop_at_failures:
            break
    return summary


def shrunk(outcome: Outcome, max_runs: int = 100) -> Outcome:
    """The same failure (of the same invariant) with as few faults as can be found in ``max_runs`` runs."""

    def fails(plan: Plan) -> bool:
        return run(outcome.seed, outcome.kind, plan=plan).invariant == outcome.invariant

    plan = shrink(outcome.plan, fails, max_runs)
    return run(outcome.seed, outcome.kind, plan=plan)


def report(outcome: Outcome) -> str:
    """Describe a failure: the seed, how to run it again, the faults, the last lines of the trace."""
    again = f"python -m tests.sim --kind {outcome.kind.value} --seed {outcome.seed}"
    faults = "\n".join(map(str, outcome.plan)) or "    none"
    return (
        f"{outcome.kind.value} seed {outcome.seed} failed: {outcome.failure}\n"
        f"Run it again: {again} [--trace]\nFaults:\n{faults}\n{outcome.tail}"
    )
