"""Mistakes in the replicated state machine and the shipped objects, each made on purpose; see ``mutants``."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

import msgspec

from concoord_ray.errors import SessionExpired
from concoord_ray.machine.calls import Calls
from concoord_ray.machine.idle_keys import IdleKeys
from concoord_ray.machine.quarantine import CannotExecute
from concoord_ray.machine.reply_digests import SlotReplies
from concoord_ray.machine.state_machine import StateMachine
from concoord_ray.objects import locks
from concoord_ray.objects.locks import _LockRequest
from concoord_ray.objects.semaphores import Holdings, OutstandingGrant
from concoord_ray.protocol.commands import Call
from concoord_ray.protocol.execution_marker import MARKER
from concoord_ray.protocol.intervals import Intervals
from concoord_ray.runtime.context import Waiter, current, entered
from concoord_ray.runtime.guards import GuardInputs, GuardQueue
from concoord_ray.runtime.waiting import PARKED, SeveralQueues, WaitQueue
from concoord_ray.serving.quarantine_proposals import QuarantineProposer
from concoord_ray.serving.service import Service
from concoord_ray.store.idempotency_keys import WaitingKeys
from concoord_ray.store.object_table import ObjectTable
from concoord_ray.store.sessions import EndedSessions
from concoord_ray.threadingobject import (
    DBarrier,
    DCondition,
    DCountDownLatch,
    DEvent,
    DLock,
    DRLock,
    DRWLock,
    DSemaphore,
    DWorkQueue,
)
from tests.sim.mutants import Mutant, replacing
from tests.sim.scenario import Kind


def _runs_again(original: Any) -> Any:
    def apply(self: Any, entry: Any) -> None:
        session = self.state.sessions.get(entry.session)
        if session is not None:
            session.answers.pop(entry.seq, None)
            session.acknowledged = Intervals()
        original(self, entry)

    return apply


def _leaves_timed_out_in_queue(self: Any) -> bool:
    while (waiter := self.state.timers.pop_due(self.time_ns)) is not None:
        with entered(self.own_context()):
            result = waiter.primitive._timed_out(waiter)
            if result is not PARKED:
                self.answer(waiter, result)
    return True


def _ends_without_withdrawing(original: Any) -> Any:
    def end(self: Any, session: Any) -> None:
        session.parked.clear()
        original(self, session)

    return end


def _takes_back_what_was_answered(original: Any) -> Any:
    def cancel(self: Any, session: Any, command: Any) -> Any:
        return original(self, session, msgspec.structs.replace(command, timed_out=False))

    return cancel


def _reads_old_time(original: Any) -> Any:
    return lambda self, entry, since_slot: original(self, entry)


def _keeps_routes(original: Any) -> Any:
    def notice(self: Any, now_s: float) -> None:
        routes = {key: list(route) for key, route in self._routes.items()}
        original(self, now_s)
        self._routes.update(routes)

    return notice


def _own_token(self: Any) -> int:
    self.state.last_token += 1 + self.member.index
    return int(self.state.last_token)


def _same_token(self: Any) -> int:
    self.state.last_token = 7
    return 7


STATE_MACHINE = (
    Mutant(
        "a read returns the time of the last command",
        Kind.FULL,
        lambda: patch.object(StateMachine, "read", _reads_old_time(StateMachine.read)),
        frozenset({"NoStaleTime"}),
        5,
    ),
    Mutant(
        "a repeated command is executed again",
        Kind.FULL,
        lambda: patch.object(StateMachine, "_apply_entry", _runs_again(StateMachine._apply_entry)),
        frozenset({"ExactlyOnce"}),
        10,
    ),
    Mutant(
        "a waiter that timed out stays in the queue, and is granted later",
        Kind.FULL,
        lambda: patch.multiple(Calls, fire_timers=_leaves_timed_out_in_queue, waits=lambda self, waiter: True),
        frozenset({"GrantsOnlyToWaiters", "ExactlyOnce"}),
        100,
    ),
    Mutant(
        "a cancelled acquire keeps its permit",
        Kind.FULL,
        lambda: patch.multiple(DSemaphore, _give_back=lambda self, grant: None),
        frozenset({"NothingIsLeftHeld", "Linearizable", "Liveness"}),
        100,
    ),
    Mutant(
        "a cancelled acquire keeps its lock",
        Kind.FULL,
        lambda: patch.multiple(DLock, _give_back=lambda self, grant: None),
        frozenset({"NothingIsLeftHeld", "Linearizable", "Liveness"}),
        100,
    ),
    Mutant(
        "the waiters of an ended session stay in their queues",
        Kind.THREADING,
        lambda: patch.object(Calls, "end_session", _ends_without_withdrawing(Calls.end_session)),
        frozenset({"GrantsOnlyToWaiters", "ExactlyOnce", "KeyError"}),
        20,
    ),
    Mutant(
        "the locks of an ended session stay held",
        Kind.FULL,
        lambda: patch.multiple(DLock, _release_scope=lambda self, scope: None),
        frozenset({"NothingIsLeftHeld", "Liveness"}),
        100,
    ),
    Mutant(
        "a timeout takes back a grant that was already answered",
        Kind.FULL,
        lambda: patch.object(Calls, "cancel", _takes_back_what_was_answered(Calls.cancel)),
        frozenset({"MutualExclusion", "Linearizable", "NothingIsLeftHeld"}),
        100,
    ),
    Mutant(
        "a retry in an ended session is told that the call never ran, though it did",
        Kind.FULL,
        replacing(EndedSessions, "error", lambda self, session, seq: SessionExpired("ended")),
        frozenset({"ExactlyOnce"}),
        60,
        first_seed=709,
    ),
    Mutant(
        "a replica keeps its reply routes after it steps down",
        Kind.FULL,
        lambda: patch.object(Service, "_notice_leadership", _keeps_routes(Service._notice_leadership)),
        frozenset({"Liveness"}),
        400,
        first_seed=570,
    ),
    Mutant(
        "replicas give different fencing tokens",
        Kind.FULL,
        lambda: patch.object(Calls, "next_token", _own_token),
        frozenset({"SameExecution", "ExactlyOnce"}),
        5,
    ),
    Mutant(
        "a fencing token is given twice",
        Kind.FULL,
        lambda: patch.object(Calls, "next_token", _same_token),
        frozenset({"MutualExclusion", "Linearizable"}),
        10,
    ),
    Mutant(
        "leases never expire",
        Kind.FULL,
        lambda: patch.object(Service, "_expire_leases", lambda self, now_s: None),
        frozenset({"Liveness"}),
        60,
    ),
)


def _frees_all_levels(self: DRLock, token: int | None = None) -> None:
    if not self._is_owned_by(current().owner):
        raise RuntimeError("cannot release un-acquired lock")
    self._free(taken=False)


def _is_everybodys(original: Any) -> Any:
    return lambda self, owner: self.locked()


def _keeps_the_lock(self: DLock) -> _LockRequest:
    return _LockRequest(depth=self._depth, known_token=self._token)


def _returns_without_the_lock(self: DCondition, waiter: Any) -> bool:
    return False


def _restores_one_level(original: Any) -> Any:
    def give_up(self: DLock) -> _LockRequest:
        return original(self)._replace(depth=self._depth + 2)  # type: ignore[no-any-return]

    return give_up


def _loses_the_notified(self: DCondition) -> None:
    waiter = self._queue.pop()
    if waiter is not None:
        waiter.deadline_ns = None


def _wakes_the_first_only(self: DBarrier, timeout: float | None = None) -> Any:
    if self._broken:
        return 0
    if len(self._queue) > 0:
        return 1
    return self._queue.park(self, timeout_s=timeout)


def _tells_all_the_same(original: Any) -> Any:
    def wait(self: DBarrier, timeout: float | None = None) -> Any:
        number = original(self, timeout)
        return 0 if number is not PARKED else number

    return wait


def _sets_silently(self: DEvent) -> None:
    self._is_set = True


def _grants_without_counting(original: Any) -> Any:
    def grant(self: DSemaphore, *request: Any) -> None:
        original(self, *request)
        self._value += 1

    return grant


THREADING = (
    Mutant(
        "one release of an RLock releases all levels",
        Kind.THREADING,
        replacing(DRLock, "release", _frees_all_levels),
        frozenset({"BehavesLikeThreading", "MutualExclusion", "Linearizable"}),
        50,
    ),
    Mutant(
        "any caller can re-enter an RLock",
        Kind.THREADING,
        lambda: patch.object(DLock, "_is_owned_by", _is_everybodys(DLock._is_owned_by)),
        frozenset({"MutualExclusion", "Linearizable", "NothingIsLeftHeld", "BehavesLikeThreading", "Liveness"}),
        50,
    ),
    Mutant(
        "Condition.wait does not release the lock",
        Kind.THREADING,
        replacing(DLock, "_give_up", _keeps_the_lock),
        frozenset({"Liveness"}),
        20,
    ),
    Mutant(
        "Condition.wait returns without the lock when it times out",
        Kind.THREADING,
        replacing(DCondition, "_timed_out", _returns_without_the_lock),
        frozenset({"BehavesLikeThreading"}),
        20,
    ),
    Mutant(
        "Condition.wait restores more lock levels than it released",
        Kind.THREADING,
        lambda: patch.object(DLock, "_give_up", _restores_one_level(DLock._give_up)),
        frozenset({"Liveness"}),
        20,
    ),
    Mutant(
        "a notified waiter is never woken",
        Kind.THREADING,
        replacing(DCondition, "_notify_first", _loses_the_notified),
        frozenset({"Liveness", "KeyError"}),
        20,
    ),
    Mutant(
        "a full barrier releases only the last caller",
        Kind.THREADING,
        replacing(DBarrier, "wait", _wakes_the_first_only),
        frozenset({"BarrierRoundsAreComplete"}),
        50,
    ),
    Mutant(
        "a barrier returns the same index to all callers",
        Kind.THREADING,
        lambda: patch.object(DBarrier, "wait", _tells_all_the_same(DBarrier.wait)),
        frozenset({"BarrierRoundsAreComplete"}),
        50,
    ),
    Mutant(
        "Event.set wakes no waiter",
        Kind.THREADING,
        replacing(DEvent, "set", _sets_silently),
        frozenset({"NoLostWakeups"}),
        50,
    ),
    Mutant(
        "a semaphore grants a permit without taking it",
        Kind.THREADING,
        lambda: patch.object(DSemaphore, "_grant", _grants_without_counting(DSemaphore._grant)),
        frozenset({"NoLostWakeups", "Linearizable", "NothingIsLeftHeld"}),
        50,
    ),
    Mutant(
        "an ended Ray task keeps its locks",
        Kind.THREADING,
        lambda: patch.object(Calls, "end_task", lambda self, session, task: None),
        frozenset({"MutualExclusion", "Liveness", "NothingIsLeftHeld"}),
        20,
    ),
    Mutant(
        "a call that awaits the loss of a lock is never answered",
        Kind.THREADING,
        replacing(DLock, "_tell_watchers", lambda self, taken: None),
        frozenset({"NoLostWakeups", "Liveness"}),
        100,
    ),
    Mutant(
        "a guarded call ignores its guard",
        Kind.THREADING,
        replacing(ObjectTable, "_guard_holds", lambda self, record, call, given: True),
        frozenset({"Linearizable"}),
        50,
    ),
    Mutant(
        "a guarded call stays in the wait queue after it has run",
        Kind.THREADING,
        lambda: patch.object(StateMachine, "_wake", lambda self, waiter: self.calls.own_context()),
        frozenset({"Liveness", "KeyError", "ExactlyOnce", "Linearizable"}),
        50,
    ),
)


def _first_only(self: DLock) -> Waiter | None:
    first = self._queue.turn()
    return first if first is not None and locks._is_free(first.note.locks) else None


def _sets_any_time(self: DCountDownLatch, count: int) -> bool:
    was_open, self._count = self._count == 0, count
    return was_open


def _leaves_the_first(self: SeveralQueues, waiter: Waiter) -> None:
    WaitQueue.remove(self, waiter)
    self._queues[0].remove(waiter)


def _for_any_arguments(self: GuardQueue, call: Call, *, sees_arguments: bool) -> GuardInputs:
    return GuardInputs(call.method)


def _forgets(*_: Any) -> None:
    """Do nothing."""


LOCKS = (
    Mutant(
        "several locks are granted when the first of them is free",
        Kind.LOCKS,
        lambda: patch.object(locks, "_is_free", lambda locks: not locks or not locks[0].locked()),
        frozenset({"Linearizable", "NoLostWakeups"}),
        20,
    ),
    Mutant(
        "the lock of a key is dropped while it is held",
        Kind.LOCKS,
        lambda: patch.object(DLock, "_is_as_new", lambda self, new: not self._queue),
        frozenset({"Linearizable"}),
        10,
    ),
    Mutant(
        "a read does not keep the object of its key",
        Kind.IDLE,
        lambda: patch.object(IdleKeys, "may_read", lambda self, key: self._calls.state.objects.keyed(key) is not None),
        frozenset({"KeysEndOnlyWhenIdle"}),
        10,
    ),
    Mutant(
        "a waiter for several locks blocks the waiters behind it",
        Kind.LOCKS,
        replacing(DLock, "_next_waiter", _first_only),
        frozenset({"NoLostWakeups", "Liveness"}),
        150,
    ),
    Mutant(
        "a waiter for several locks leaves only one of their queues",
        Kind.LOCKS,
        replacing(SeveralQueues, "remove", _leaves_the_first),
        frozenset({"NoLostWakeups", "GrantsOnlyToWaiters", "KeyError", "NothingIsLeftHeld"}),
        60,
    ),
    Mutant(
        "the linger time of a lock never ends",
        Kind.LOCKS,
        replacing(DLock, "_rings", _forgets),
        frozenset({"NothingIsLeftHeld", "Liveness"}),
        20,
    ),
    Mutant(
        "a read lock is granted while a writer holds the lock",
        Kind.LOCKS,
        lambda: patch.object(DRWLock, "_admits", lambda self, mode: mode.value == "read" or not self._holds),
        frozenset({"Linearizable"}),
        20,
    ),
    Mutant(
        "a latch can be reset before it opens",
        Kind.LOCKS,
        replacing(DCountDownLatch, "try_set_count", _sets_any_time),
        frozenset({"Linearizable"}),
        50,
    ),
    Mutant(
        "a guard's result is reused for calls with other arguments",
        Kind.LOCKS,
        replacing(GuardQueue, "condition", _for_any_arguments),
        frozenset({"NoLostWakeups", "Linearizable"}),
        100,
    ),
)


def _only_what_is_out(original: Any) -> Any:
    def undo(self: Holdings, hold: OutstandingGrant) -> tuple[int, int]:
        hold.returns = {}
        return original(self, hold)  # type: ignore[no-any-return]

    return undo


def _acks_without_effect(self: Any, delivery: Any) -> bool:
    return self._find(delivery) is not None


def _finds_by_id(self: Any, delivery: Any) -> Any:
    return next((item for item in self._in_flight.values() if item.id == delivery.id), None)


def _drops(self: Any, items: Any, *_: Any, **__: Any) -> None:
    for item in items:
        self._end_delivery(item)


GRANTS = (
    Mutant(
        "cancelling an acquire loses the permits that were released since",
        Kind.GRANTS,
        lambda: patch.object(Holdings, "undo", _only_what_is_out(Holdings.undo)),
        frozenset({"NoLostWakeups"}),
        50,
    ),
    Mutant(
        "a cancelled acquire of several permits keeps them",
        Kind.GRANTS,
        lambda: patch.multiple(DSemaphore, _give_back=lambda self, grant: None),
        frozenset({"NoLostWakeups", "NothingIsLeftHeld"}),
        50,
    ),
    Mutant(
        "a dead worker's job is not redelivered",
        Kind.GRANTS,
        lambda: patch.multiple(DWorkQueue, _release_scope=lambda self, scope: None),
        frozenset({"NothingIsLeftHeld", "EveryJobIsDoneOnce"}),
        50,
    ),
    Mutant(
        "the job of a cancelled receive is not redelivered",
        Kind.GRANTS,
        lambda: patch.multiple(DWorkQueue, _give_back=lambda self, grant: None),
        frozenset({"NothingIsLeftHeld", "EveryJobIsDoneOnce"}),
        100,
    ),
    Mutant(
        "a finished job is redelivered when its worker dies",
        Kind.GRANTS,
        replacing(DWorkQueue, "ack", _acks_without_effect),
        frozenset({"NothingIsLeftHeld", "EveryJobIsDoneOnce"}),
        20,
    ),
    Mutant(
        "a job whose attempt has failed is dropped",
        Kind.WORK,
        replacing(DWorkQueue, "_fail", _drops),
        frozenset({"EveryJobIsDoneOnce"}),
        20,
    ),
    Mutant(
        "a put that has waited does not use up its key",
        Kind.WORK,
        lambda: patch.object(WaitingKeys, "add", lambda self, waiting: None),
        frozenset({"EveryJobIsDoneOnce"}),
        20,
    ),
    Mutant(
        "a late ack ends the next delivery of its job",
        Kind.WORK,
        replacing(DWorkQueue, "_find", _finds_by_id),
        frozenset({"EveryJobIsDoneOnce"}),
        100,
    ),
)


# Quarantines.


def _completing(change: Any) -> Any:
    """Let the leader change each fault record before it proposes it."""
    original = QuarantineProposer._complete

    def complete(self: Any, fault: Any) -> Any:
        record = original(self, fault)
        return msgspec.structs.replace(record, **change(record))

    return replacing(QuarantineProposer, "_complete", complete)


def _stop_at_timer(*_: Any) -> None:
    raise CannotExecute(MARKER.position().fault("raised"))


COMPARISONS = (
    Mutant(
        "replies are not checked against the log",
        Kind.FICKLE,
        replacing(SlotReplies, "faults", lambda *_: ()),
        frozenset({"AnswersStayTrue"}),
        10,
    ),
    Mutant(
        "replicas compare an object only after many slots",
        Kind.FULL,
        lambda: patch("concoord_ray.machine.calls.note_run", lambda *_: None),
        frozenset({"ComparedInTime"}),
        8,
    ),
    Mutant(
        "replicas compare an object too long after a call",
        Kind.FULL,
        lambda: patch("concoord_ray.machine.state_digests._DELAY_NS", 2_100_000_000),
        frozenset({"ComparedInTime"}),
        20,
    ),
)

QUARANTINES = (
    Mutant(
        "a crash quarantines the whole group",
        Kind.BUGS,
        lambda: patch("concoord_ray.machine.quarantine._costs_group", lambda _: True),
        frozenset({"OnlyTheBugIsQuarantined"}),
        30,
    ),
    Mutant(
        "an exception in a timer counts as a crash",
        Kind.BUGS,
        replacing(Calls, "_timer_raised", _stop_at_timer),
        frozenset({"OnlyTheBugIsQuarantined", "Liveness"}),
        10,
    ),
    Mutant(
        "a quarantine refuses releases",
        Kind.BUGS,
        replacing(ObjectTable, "gives_back", lambda *_: False),
        frozenset({"NoReleaseIsRefused"}),
        60,
    ),
    Mutant(
        "a snapshot that fails leads to no fault record",
        Kind.BUGS,
        replacing(QuarantineProposer, "report", lambda *_: None),
        frozenset({"UnpicklableIsQuarantined", "Liveness"}),
        20,
    ),
    Mutant(
        "a fault record names an innocent object too",
        Kind.BUGS,
        _completing(lambda fault: {"objects": (*fault.objects, 1)}),
        frozenset({"OnlyTheBugIsQuarantined"}),
        10,
    ),
    Mutant(
        "a fault record skips answered calls, and neither keeps them nor says so",
        Kind.FLAKY,
        _completing(lambda _: {"answered_below": 0, "keeps_calls": False}),
        frozenset({"OnlyTheBugIsQuarantined"}),
        40,
    ),
)
