"""Checks at the end of a run with clients: their histories are linearizable, and nothing is left held or lost."""

from __future__ import annotations

from collections import Counter as Tally
from collections.abc import Mapping
from itertools import pairwise, permutations

from concoord_ray.protocol.clocks import SKEW_NS
from concoord_ray.protocol.reports import Inspection
from tests.sim import models
from tests.sim.call_history import Operation, Raised
from tests.sim.expiry_workload import IDLE_TTL_S
from tests.sim.invariants import Broken, Watch
from tests.sim.linearizability import Undecided, check
from tests.sim.locks_workload import LATCH
from tests.sim.models import Model
from tests.sim.threading_workload import CAPACITY, SHARED_PERMITS
from tests.sim.workload import PERMITS, Record

_MODELS: dict[str, Model] = {
    "counter": models.Counter(),
    "register": models.Register(),
    "clock": models.Clock(),
    "lock": models.Mutex(tokens=True),
    "semaphore": models.Semaphore(permits=PERMITS),
    "rlock": models.Mutex(tokens=True),
    "bounded": models.Semaphore(permits=PERMITS, bounded=True),
    "event": models.Event(),
    "buffer": models.Buffer(CAPACITY),
    "locks": models.Locks(),
    "rwlock": models.Locks(is_fair=True),
    "lingering": models.Mutex(tokens=True),
    "latch": models.Latch(LATCH),
    "store": models.Buffer(CAPACITY),
    "permits": models.Semaphore(permits=SHARED_PERMITS, is_fair=True),
}


class Linearizable:
    """Per object, some order of the calls explains every answer (the search is bounded; ``undecided`` counts)."""

    def __init__(self, max_configurations: int = 60_000) -> None:
        self.undecided: Tally[str] = Tally()
        self._max_configurations = max_configurations

    def check(self, operations: list[Operation]) -> None:
        by_object: dict[str, list[Operation]] = {}
        for operation in operations:
            by_object.setdefault(operation.object, []).append(operation)
        for name, own in by_object.items():
            model = models.Name() if name.startswith("name ") else _MODELS.get(name)
            if model is None:
                continue
            try:
                violations = check(own, model, self._max_configurations)
            except Undecided:
                self.undecided[name] += 1
            else:
                if violations:
                    raise Broken(self, "\n\n".join(map(str, violations)))


class CallersOrder:
    """The calls of one thread take effect in the order in which it made them, reads included (Rule R8).

    Linearizability does not say so, since the calls of a burst overlap in time.
    """

    def check(self, operations: list[Operation]) -> None:
        earlier: dict[int | str, Operation] = {}
        for operation in operations:
            if operation.object != "turns" or operation.is_open:
                continue
            if operation.op == "overtaken":  # This also has the calls that were cancelled or given up.
                if operation.result:
                    raise Broken(self, f"these calls were executed after later ones: {operation.result}")
                continue
            count, last_taken = operation.result
            if last_taken >= operation.args[1]:
                raise Broken(self, f"{operation} has seen a later call of its thread")
            before = earlier.get(operation.process)
            if before is not None and count < before.result[0] + (before.op == "take"):
                raise Broken(self, f"{operation} has taken effect before {before}")
            earlier[operation.process] = operation


class NoStaleTime:
    """A read of the clock never returns a time from before the read began, even if nothing is written."""

    def check(self, record: Record) -> None:
        for told_ns, lowest_ns, _, operation in record.times:
            if told_ns < lowest_ns:
                raise Broken(self, f"{operation} returned {told_ns} when no replica's clock was before {lowest_ns}")


class TimeFollowsTheClocks:
    """The wall time is never more than ``SKEW_NS`` ahead of all replicas' clocks, whatever they have shown before."""

    def check(self, record: Record) -> None:
        for told_ns, _, highest_ns, operation in record.times:
            if told_ns > highest_ns + SKEW_NS:
                raise Broken(self, f"{operation} returned {told_ns} when no replica's clock was after {highest_ns}")


class ItemsExpireOnTime:
    """An item of a ``Map`` is there exactly until ensemble time has advanced by its ``ttl``."""

    def check(self, operations: list[Operation]) -> None:
        for each in operations:
            if each.object == "expiring" and isinstance(each.result, tuple) and each.result[0] != each.result[1]:
                raise Broken(self, f"{each.process} found the items {each.result[0]}, not {each.result[1]}")


class KeysEndOnlyWhenIdle:
    """A key gets its next object no sooner than ``idle_ttl`` after each call of the last, and no visit is lost."""

    def check(self, operations: list[Operation]) -> None:
        calls = [each for each in operations if each.object.startswith("visitors[") and not each.is_open]
        for one, other in permutations(calls, 2):
            if one.object != other.object:
                continue
            since_ns = (other.returned_ns or 0) - one.invoked_ns
            if one.result[0] < other.result[0] and since_ns < IDLE_TTL_S * 1e9:
                raise Broken(self, f"an object went early:\n{one}\n{other}")
            is_after = (one.returned_ns or 0) < other.invoked_ns
            if is_after and other.result < (one.result[0], one.result[1] + (other.op == "visit")):
                raise Broken(self, f"a visit is lost, or an object came back:\n{one}\n{other}")


class MutualExclusion:
    """Only one caller holds the lock at a time; tokens grow in the order of the grants."""

    def __init__(self, lock: str = "lock") -> None:
        self._lock = lock

    def check(self, record: Record, ended_sessions_ns: Mapping[int, int]) -> None:
        grants = [
            each for each in record.acquisitions.values()
            if each.object == self._lock and each.grant is not None and each.granted_ns is not None
        ]  # fmt: skip
        grants.sort(key=lambda each: each.grant or 0)
        for earlier, later in pairwise(grants):
            assert later.granted_ns is not None
            if earlier.grant == later.grant:
                raise Broken(self, f"{earlier.process} and {later.process} were given the same token {later.grant}")
            ends = (earlier.released_ns, ended_sessions_ns.get(earlier.session))
            if not any(end_ns is not None and end_ns <= later.granted_ns for end_ns in ends):
                raise Broken(
                    self,
                    f"{later.process} was granted token {later.grant} at {later.granted_ns} ns, while "
                    f"{earlier.process} held the lock with token {earlier.grant} since {earlier.granted_ns} ns",
                )


class NothingIsLeftHeld:
    """Once all threads have ended and all sessions of dead clients have expired, all locks and permits are free."""

    def check(self, operations: list[Operation]) -> None:
        for operation in operations:
            if operation.object == "lock state" and operation.op == "locked" and operation.result is not False:
                raise Broken(self, f"the lock is still held: {operation}")
            if operation.object == "semaphore state" and operation.result != f"<DSemaphore count={PERMITS}>":
                raise Broken(self, f"permits are missing or too many: {operation}")
            if operation.op == "inspect" and isinstance(operation.result, Inspection):
                seen = operation.result
                if seen.holders or seen.waiting or seen.awaiting_loss:
                    raise Broken(self, f"something is held, or a call waits: {operation}")


class EveryJobIsDoneOnce:
    """Every job that was put into the work queue is acknowledged, removed or purged once, or is left at the end.

    All puts of one job, which share an idempotency key, return the same id.
    """

    def check(self, operations: list[Operation]) -> None:
        jobs = [each for each in operations if each.object == "jobs"]
        ids = {(each.args[0], each.result) for each in jobs if each.op == "put" and type(each.result) is int}
        ordered = {job for job, _ in ids}
        if not len(ids) == len(ordered) == len({item_id for _, item_id in ids}):
            raise Broken(self, f"a job has two ids, or an id has two jobs: {sorted(ids)}")
        done = Tally(each.args[0].item for each in jobs if each.op == "ack" and each.result is True)
        done.update(each.args[0] for each in jobs if each.op == "remove" and each.result is True)
        for each in jobs:
            if each.op in ("receive_many", "dead_letters") and isinstance(each.result, list):
                done.update(left.item for left in each.result)
            elif each.op == "purged" and isinstance(each.result, list):
                done.update(each.result)
        maybe = {each.args[0].item for each in jobs if each.op == "ack" and each.is_open}
        maybe |= {each.args[0] for each in jobs if each.op == "remove" and each.is_open}
        if missing := ordered - done.keys() - maybe:
            raise Broken(self, f"jobs are lost: {sorted(missing)}")
        if twice := [job for job, times in done.items() if times > 1]:
            raise Broken(self, f"jobs are done more than once: {twice}")
        endings = ("ack", "nack", "release", "reject")
        ended = Tally(each.args[0].receipt for each in jobs if each.op in endings and each.result is True)
        if twice := [receipt for receipt, times in ended.items() if times > 1]:
            raise Broken(self, f"deliveries have ended more than once: {twice}")


class OnlyTheBugIsQuarantined:
    """No other object is refused, not even one that calls the buggy one or whose timers raise.

    The resumed object, and its neighbour, have each answered call once, and no refused call. An answered call may be
    missing only if a fault record has said that one may be.
    """

    def check(self, operations: list[Operation], watch: Watch) -> None:
        refused = [each for each in operations if each.result == Raised("Quarantined")]
        expected = ("buggy", "spoilt", "fickle", "sender", "gambler", "account")
        if others := [each for each in refused if not each.object.startswith(expected)]:
            raise Broken(self, f"another object was quarantined: {others[0]}")
        is_declared = watch.is_flaky and any(
            each.answered_below and not each.keeps_calls for each in watch.fault_records
        )
        for name, may_lose in (("buggy", is_declared), ("neighbour", False)):
            states = [each.result for each in operations if each.object == f"{name} state"]
            kept = Tally(" ".join(each for each in states if isinstance(each, str)).split())
            adds = [each for each in operations if (each.object, each.op) == (name, "add")]
            if wrong := [each for each in adds if kept[each.args[0]] > (each not in refused)]:
                raise Broken(self, f"a call has had more effect than its caller was told: {wrong[0]}")
            if not may_lose and (lost := [each for each in adds if each.result is None and not kept[each.args[0]]]):
                raise Broken(self, f"an answered call was undone in silence: {lost[0]}")


class AnswersStayTrue:
    """An object whose executions differ has what it has answered, or is reported or quarantined (Rules R26, R27)."""

    def check(self, operations: list[Operation], watch: Watch) -> None:
        for each in operations:
            lacks_answer = each.op == "lacks" and isinstance(each.result, str) and each.result
            if lacks_answer and "Fickle" not in watch.reports.slots:
                raise Broken(self, f"the object is served, in silence, without what it has answered: {each.result}")


class NoReleaseIsRefused:
    """A release of a quarantined lock is accepted."""

    def check(self, operations: list[Operation]) -> None:
        for each in operations:
            if each.op == "release" and each.result == Raised("Quarantined"):
                raise Broken(self, f"a release was dropped: {each}")


class UnpicklableIsQuarantined:
    """An object that stores a generator ends up quarantined, so that snapshots go on."""

    def check(self, operations: list[Operation]) -> None:
        is_spoilt = any(each.op == "spoil" and each.result is None for each in operations)
        told = [each.result for each in operations if each.object == "spoilt state"]
        if is_spoilt and Raised("Quarantined") not in told:
            raise Broken(self, "an object that cannot be pickled still takes calls")


class EveryKeyCountsOnce:
    """No order is paid twice, and every answered call with the order's key has the index of that one payment."""

    def check(self, operations: list[Operation]) -> None:
        payments = [each for each in operations if each.op == "pay"]
        states = [each.result for each in operations if each.object == "buggy state" and isinstance(each.result, str)]
        paid = " ".join(states).split() if payments else []
        if twice := [order for order, times in Tally(paid).items() if times > 1]:
            raise Broken(self, f"orders were paid more than once: {twice}")
        for each in payments:
            if each.is_open or each.result == Raised("Quarantined"):
                continue
            if each.args[0] not in paid or each.result != paid.index(each.args[0]):
                raise Broken(self, f"a call has another result than its order has in {paid}: {each}")


class BarrierRoundsAreComplete:
    """A barrier of two parties returns 0 to one and 1 to the other, unless an answer was lost."""

    def check(self, operations: list[Operation]) -> None:
        waits = [each for each in operations if each.object == "barrier" and each.op == "wait"]
        told = Tally(each.result for each in waits if each.result in (0, 1))
        unanswered = sum(each.is_open for each in waits)
        if abs(told[0] - told[1]) > unanswered:
            raise Broken(self, f"{told[0]} calls returned 0 and {told[1]} returned 1; {unanswered} answers are missing")


class NoFailureWithoutFaults:
    """Without faults, no call fails, and there is one election, or two if two replicas campaign at once."""

    def check(self, record: Record, elections: int, *, has_failing_steps: bool) -> None:
        """``has_failing_steps`` says that the run's methods are meant to let the errors of their own calls escape."""
        expected = record.inner_errors if has_failing_steps else 0
        if record.lost.get("unknown", 0) > expected:
            raise Broken(self, f"calls failed without a fault: {record.lost}, and {expected} may be unknown")
        if elections not in (1, 2):
            raise Broken(self, f"{elections} elections without a fault")
