"""Clients of objects that call Ray. The same clients take turns as the dispatcher, with the real ``ExchangeBuffer``.

So dispatchers die, pause, lose answers and sessions, and go on after they were replaced. One object's calls differ
between replicas. Some of the other's go to actors, which it creates and kills. Both are quarantined now and then.
"""

from __future__ import annotations

import asyncio
import functools
import pickle
from collections import Counter
from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from concoord_ray.on_ray.dispatcher.exchange_buffer import ExchangeBuffer
from concoord_ray.protocol.commands import About, Attach, AwaitRequests, Command, Resume
from concoord_ray.protocol.outgoing import CallSpec, DispatchRequest, RefResult, ResultKind
from concoord_ray.runtime.methods import readonly
from concoord_ray.runtime.pickling.ray_types.actor_handles import ActorHandle
from concoord_ray.runtime.pickling.ray_types.ray_tasks import RemoteClass, RemoteTask, kill_actor
from concoord_ray.runtime.pickling.values.values import encode
from tests.sim.call_history import Operation, Raised
from tests.sim.fickle_workload import chance
from tests.sim.invariants import Broken
from tests.sim.workload import Ask, Execution, Script, Scripts, Sleep, creation

SENDERS = ("sender", "gambler")
#: The end of the argument of an actor's constructor.
_ACTOR = "/actor"


class Sender:
    """Makes a few calls in a row for each entry, and keeps a journal of them and of their outcomes."""

    def __init__(self, odds: int) -> None:
        self._odds = odds
        self._made: list[str] = []
        self._outcomes: list[tuple[str, int]] = []
        self._chains: list[Any] = []

    async def start(self, entry: str, delay_s: float) -> None:
        self._chains = [chain for chain in self._chains if not chain.done()]
        self._chains.append(asyncio.create_task(self._run_chain(entry, delay_s)))

    async def _run_chain(self, entry: str, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        callee: Any = RemoteTask("work", b"code", 1)
        actor = None
        if self._odds == 1 and entry.endswith(("1", "4", "7")):
            self._made.append(entry + _ACTOR)
            actor = RemoteClass("Worker", b"class", {}).remote(entry + _ACTOR)
            callee = actor.work
        for step in range(2 - chance(self._odds)):
            argument = f"{entry}/{step}~{chance(self._odds)}"
            self._made.append(argument)
            self._outcomes.append((argument, await callee.remote(argument)))
        if actor is not None:
            kill_actor(actor)

    def crash(self) -> None:
        from tests.sim.executors import strike  # As a global it would be in snapshots, with the whole simulator.

        RemoteTask("work", b"code", 1).remote("undone")
        strike("crash", 1.0)

    @readonly
    def journal(self) -> tuple[list[str], list[tuple[str, int]]] | None:
        return (self._made, self._outcomes) if all(chain.done() for chain in self._chains) else None


class Gambler(Sender):
    """Makes other calls on each replica, so nothing is promised of them. It must not disturb those of the sender."""


class _LedgerWithActors(ExchangeBuffer):
    """Also has the living actors of its term: the argument of each, by the id of its first result."""

    @functools.cached_property
    def actors(self) -> dict[str, str]:
        return {}


class OutboxScripts(Scripts):
    """Threads that start chains of calls, and that serve as the dispatcher."""

    readers = 0.0

    def _uses(self) -> list[tuple[Callable[[str], Script], int]]:
        return [(self._start_chain, 10), (self._dispatch, 2), (self._count, 2)]

    def _open(self, name: str, what: str) -> Script:
        cls, odds = (Gambler, 3) if what == "gambler" else (Sender, 1)
        create = replace(creation(cls, what, True, odds), about=About(cls.__name__.encode()))
        while what not in self._ids:
            if isinstance(found := (yield Ask(name, f"name {what}", "create", (True,), create)), int):
                self._ids[what] = found
            else:
                yield Sleep(0.1)

    def _start_chain(self, name: str) -> Script:
        yield from self._open(name, what := self._rng.choice(SENDERS))
        self._writes += 1
        if self._rng.random() < 0.02:
            yield self._call(name, what, "crash")
            return
        entry = f"{what}-{self._run_id}-{self._writes}"
        result = yield self._call(name, what, "start", entry, self._rng.choice((0, 0.02)))
        if result == Raised("Quarantined"):
            yield _asking(name, Resume(self._ids[what]))

    def _dispatch(self, name: str) -> Script:
        term = yield _asking(name, Attach("", "here"))
        if not isinstance(term, int):
            return
        ledger = _LedgerWithActors("", term, self._client.config)
        for _ in range(self._rng.randrange(1, 12)):
            if not ledger.is_due:
                yield _asking(name, AwaitRequests("", term), timeout_s=0.1)
            yield from self._exchange(name, ledger)
            yield Sleep(self._rng.choice((0.0, 0.0, 0.05)))

    def _exchange(self, name: str, ledger: _LedgerWithActors) -> Script:
        """Make one exchange, and execute its orders. A result is the number of its execution."""
        answer = yield _asking(name, ledger.next_exchange())
        if not isinstance(answer, bytes) or self._rng.random() < 0.1:  # A dispatcher that has paused drops the answer.
            return
        executions = self._record.executions
        for order in ledger.apply_reply(answer).requests:
            if order.submission is None or order.submission.creates_actor:
                self._create_or_kill(order, ledger)
                continue
            (argument,), _, _ = pickle.loads(order.submission.arguments)
            if self._environment.is_winding_down or self._rng.random() < 0.8:  # Otherwise it outlasts the term.
                result = RefResult(ResultKind.VALUE, pickle.dumps(len(executions)))
                ledger.add_result(order.object_id, order.call_id, 0, result)
            executions.append(
                Execution(argument, ledger.term, order.submission.n_losses, _actor_of(order.submission, ledger))
            )

    def _create_or_kill(self, order: DispatchRequest, ledger: _LedgerWithActors) -> None:
        """Carry out an order for an actor. The term stands for the cluster in its handle."""
        if order.submission is not None:
            (argument,), _, _ = pickle.loads(order.submission.arguments)
            ledger.actors[f"{order.call_id}.0"] = argument
            handle = ActorHandle(f"{argument} {ledger.term}".encode(), "Worker", str(ledger.term), b"")
            ledger.add_result(order.object_id, order.call_id, 0, RefResult(ResultKind.VALUE, encode(handle)))
            self._record.executions.append(Execution(argument, ledger.term, order.submission.n_losses))
        if order.cancel is not None:
            del ledger.actors[f"{order.call_id}.0"]
            ledger.add_result(order.object_id, order.call_id, 1, RefResult(ResultKind.VALUE, encode(None)))

    def _final_state(self, name: str) -> Script:
        """Finish all calls. This dispatcher waits without a timeout, so it hangs if it is not woken.

        It also hangs if an actor is left over.
        """
        yield from super()._final_state(name)
        while not isinstance(term := (yield _asking(name, Attach("", "here"))), int):
            yield Sleep(0.1)
        ledger = _LedgerWithActors("", term, self._client.config)
        for what in SENDERS:
            yield from self._open(name, what)
            yield _asking(name, Resume(self._ids[what]))
            if what == "sender":
                yield self._call(name, what, "start", "last", 0.5)
            while not isinstance((yield self._call(name, what, "journal", readonly=True)), tuple):
                if not ledger.is_due:  # A gambler's last chain may end without a call.
                    yield _asking(name, AwaitRequests("", term), timeout_s=None if what == "sender" else 0.1)
                yield from self._exchange(name, ledger)
        while ledger.actors:
            yield from self._exchange(name, ledger)
            yield Sleep(0.1)


def _actor_of(call: CallSpec, ledger: _LedgerWithActors) -> tuple[str, int] | None:
    """Return the ``Execution.actor`` of a call."""
    if isinstance(call.target, bytes):
        return None
    _, birth, ref_id = call.refs[-1]
    return ledger.actors.get(ref_id, ""), 0 if birth is None else int(pickle.loads(birth.payload)._fields[2])


def _asking(name: str, command: Command, timeout_s: float | None = None) -> Ask:
    return Ask(name, "dispatcher", type(command).__name__, (), command, timeout_s=timeout_s)


class CallsLeaveOnce:
    """Only calls that the final state has made were executed: once in a term, in order, and again only as a retry.

    Each has one outcome, which is that of its last execution. The creation of an actor counts as a call. In each term
    it comes before the actor's own calls, and the state has no handle of an earlier term then.
    """

    def check(self, operations: list[Operation], executions: list[Execution]) -> None:
        journals = {each.object: each.result for each in operations if (each.object, each.op) == ("sender", "journal")}
        all_executions = executions
        executions = [each for each in all_executions if not each.argument.startswith("gambler")]
        all_made = {argument for made, _ in journals.values() for argument in made}
        if undone := [each for each in executions if each.argument not in all_made]:
            raise Broken(self, f"calls have left, and were undone: {undone}")
        by_term = sorted(executions, key=lambda each: each.term)
        n_runs = Counter[str]()
        for each in by_term:
            if each.n_losses < n_runs[each.argument]:
                raise Broken(self, f"a call has run again although no loss was counted: {each}")
            n_runs[each.argument] += 1
            own_actor = each.argument.partition("/")[0] + _ACTOR
            if each.actor not in (None, (own_actor, 0), (own_actor, each.term)):
                raise Broken(self, f"a call has gone to an actor that its term has not created: {each}")
        last = {each.argument: each for each in by_term}
        for made, outcomes in journals.values():
            places = [(each.term, made.index(each.argument)) for each in by_term if each.argument in made]
            if places != sorted(set(places)):
                raise Broken(self, f"calls have left twice in a term, or out of order: {places}")
            calls = [argument for argument in made if not argument.endswith(_ACTOR)]
            if sorted(argument for argument, _ in outcomes) != sorted(calls):
                raise Broken(self, f"the calls {made} have the outcomes {outcomes}")
            if stale := [argument for argument, number in outcomes if all_executions[number] != last[argument]]:
                raise Broken(self, f"a dispatcher that was replaced has given these their outcomes: {stale}")
