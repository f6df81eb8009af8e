"""Objects that move money between each other, while they hold a permit of the semaphore "desks".

A payment goes straight to its payee, through a key of the family "couriers", or as a cheque through a queue. Waits time
out and are cancelled, and accounts crash as callers and as callees. The clients compete for the permits, end the
accounts' sessions, and delete an object that holds a permit or waits for one.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import Counter
from collections.abc import Callable, Generator
from typing import Any, NamedTuple

from msgspec.structs import replace

from concoord_ray.errors import CallTimeout, ConcoordError, Quarantined
from concoord_ray.executor.outgoing.call_arguments import encode_arguments
from concoord_ray.objects import Queue, Semaphore
from concoord_ray.protocol.commands import About, Create, Delete, EndSession, Resume
from concoord_ray.protocol.object_sessions import session_of
from concoord_ray.runtime.context import current
from concoord_ray.runtime.methods import readonly
from concoord_ray.runtime.signatures import with_declarations
from tests.executor.state_machine.log import Handle
from tests.sim.call_history import Operation, Raised
from tests.sim.invariants import Broken, Watch
from tests.sim.members import ENSEMBLE
from tests.sim.workload import OBJECTS, Ask, Script, Scripts, Sleep, Step, creation

ACCOUNTS = ("account 0", "account 1", "account 2")
DESKS = 3
#: An answer is delivered again after a quarantine, so the bug that it meets has to end.
_BUG_LASTS_NS = 200_000_000


class Payment(NamedTuple):
    """An amount with a unique name, and what is to happen to it."""

    name: str
    amount: int
    #: "direct", "slow", "courier" or "cheque".
    route: str = "cheque"
    #: The limit on each of its waits.
    patience_s: float = 1.0
    #: The step that crashes: "send", "deposit", "receipt" or none.
    bug: str = ""
    #: The period in which it does, by the simulator's time.
    bug_period_s: tuple[float, float] = (0.0, math.inf)

    def passes(self, step: str) -> None:
        from tests.sim import executors  # As a global it would be in snapshots, with the whole simulator.

        if step == self.bug and self.bug_period_s[0] <= executors.true_time_s() < self.bug_period_s[1]:
            executors.strike("crash", 1.0)


class Books(NamedTuple):
    """The state of an account. Payments appear by their names."""

    balance: int
    #: The payments that were not refunded, in order, each with its route.
    paid: dict[str, str]
    received: list[str]
    #: The payees' answers: the index of each payment in ``received``.
    receipts: dict[str, int]


class Account:
    """Starts with nothing, and may be overdrawn. It would accept a payment twice."""

    def __init__(self, desks: Any, cheques: Any, couriers: Any) -> None:
        self._desks = desks
        self._cheques = cheques
        self._couriers = couriers
        self._balance = 0
        self._paid: dict[str, str] = {}
        self._received: list[str] = []
        self._receipts: dict[str, int] = {}
        self._tasks: list[Any] = []

    async def transfer(self, payee: Any, payments: list[Payment]) -> None:
        """Make payments side by side. If this is cancelled, those that have begun go on."""
        with contextlib.suppress(ConcoordError):  # A client would take it for an error of its own call.
            async with self._desks.holding(timeout=payments[0].patience_s):
                await asyncio.wait([self._spawn(self._pay(payee, payment)) for payment in payments])

    async def start(self, payee: Any, payments: list[Payment]) -> None:
        """Make payments in turn, after this call has returned."""
        self._spawn(self._transfer_without_block(payee, payments))

    async def _transfer_without_block(self, payee: Any, payments: list[Payment]) -> None:
        with contextlib.suppress(asyncio.TimeoutError, ConcoordError):
            await asyncio.wait_for(self._desks.acquire.aio(), payments[0].patience_s)
            for payment in payments:
                await self._pay(payee, payment)
            await self._desks.release.aio()

    def _spawn(self, coroutine: Any) -> Any:
        self._tasks = [task for task in self._tasks if not task.done()]
        self._tasks.append(asyncio.create_task(coroutine))
        return self._tasks[-1]

    async def _pay(self, payee: Any, payment: Payment) -> None:
        self._balance -= payment.amount
        self._paid[payment.name] = payment.route
        if payment.route == "cheque":
            self._cheques.put_nowait.remote(payment)
            return
        began_ns = current().effects.time_ns
        try:
            self._receipts[payment.name] = await self._send(payee, payment)
        except (ValueError, Quarantined, CallTimeout):  # A deposit is its call's last act, so none was made.
            self._balance += payment.amount
            del self._paid[payment.name]
        if current().effects.time_ns < began_ns + _BUG_LASTS_NS:
            payment.passes("receipt")

    def _send(self, payee: Any, payment: Payment) -> Any:
        if payment.route == "courier":
            return self._couriers[payment.amount % 3].carry.aio(payee, payment)
        method = payee.deposit_slowly if payment.route == "slow" else payee.deposit
        return method.options(timeout=payment.patience_s).aio(payment)

    def post(self, _payee: Any, payments: list[Payment]) -> None:
        """Send cheques. None may leave if a crash undoes this call."""
        for payment in payments:
            self._balance -= payment.amount
            self._paid[payment.name] = "cheque"
            self._cheques.put_nowait.remote(payment)
            payment.passes("send")

    def deposit(self, payment: Payment) -> int:
        payment.passes("deposit")
        if not payment.amount % 7:
            raise ValueError(payment.name)
        return self._credit(payment)

    async def deposit_slowly(self, payment: Payment) -> int:
        await asyncio.sleep(0.02)
        return self._credit(payment)

    async def cash(self, patience_s: float) -> None:
        """Take cheques until none comes in time. The cancelled wait must lose none."""
        with contextlib.suppress(asyncio.TimeoutError, ConcoordError):
            while True:
                await asyncio.wait_for(self._cash_one(), patience_s)

    async def _cash_one(self) -> None:
        self._credit(await self._cheques.get.remote())

    def _credit(self, payment: Payment) -> int:
        self._balance += payment.amount
        self._received.append(payment.name)
        return len(self._received) - 1

    @readonly
    def books(self) -> Books | None:
        """Return None while a payment is under way."""
        is_idle = all(task.done() for task in self._tasks)
        return Books(self._balance, self._paid, self._received, self._receipts) if is_idle else None


class Courier:
    """Ends soon after each call, by its ``idle_ttl``."""

    async def carry(self, payee: Any, payment: Payment) -> Any:
        try:
            return await payee.deposit.aio(payment)
        except Quarantined as error:  # If it escaped, the payer would get OutcomeUnknown, and could not refund.
            raise ValueError("the payee is quarantined") from error


class Loiterer:
    """Has its permit until it is deleted. Its two cheques cancel out."""

    def __init__(self, desks: Any, cheques: Any) -> None:
        name = f"loiterer {current().object_id}"
        cheques.put_nowait.remote(Payment(f"{name} gives", 1))
        desks.acquire.remote()
        cheques.put_nowait.remote(Payment(f"{name} takes", -1))


class TransferScripts(Scripts):
    """Threads that order payments, and disturb them. The arguments in ``objects`` that are names become handles."""

    objects = (
        OBJECTS[0],
        ("desks", Semaphore, (DESKS,)),
        ("cheques", Queue, ()),
        ("couriers", Courier, ()),
        *((name, Account, ("desks", "cheques", "couriers")) for name in ACCOUNTS),
    )
    families: tuple[str, ...] = ("couriers",)
    idle_ttl_s = 0.1
    readers = 0.0

    def _creation(self, cls: type, object_name: str, args: tuple[Any, ...]) -> Create:
        create = creation(cls, object_name, True)
        args = tuple(self._handle(each) if isinstance(each, str) else each for each in args)
        about = with_declarations(About(create.class_id), cls, create.methods)
        return replace(create, args=encode_arguments(args, {}), about=about)

    def _handle(self, what: str) -> Handle:
        return Handle(self._ids[what], ENSEMBLE)

    def _uses(self) -> list[tuple[Callable[[str], Script], int]]:
        return [(self._order, 14), (self._cash, 4), (self._sit, 1), (self._loiter, 1), (self._kill_session, 1)]

    def _order(self, name: str) -> Script:
        payer, payee = self._rng.choices(ACCOUNTS, k=2)
        op = self._rng.choice(("transfer", "transfer", "start", "start", "post"))
        payments = [self._draw_payment() for _ in range(self._rng.randint(1, 3))]
        yield from self._ask_account(self._call(name, payer, op, self._handle(payee), payments))

    def _draw_payment(self) -> Payment:
        self._writes += 1
        return Payment(
            name=f"{self._run_id}-{self._writes}",
            amount=self._rng.randrange(1, 100),
            route=self._rng.choice(("direct", "direct", "slow", "courier", "cheque")),
            patience_s=self._draw_patience_s(),
            bug=self._rng.choices(("", "send", "deposit", "receipt"), (30, 1, 1, 1))[0],
        )

    def _draw_patience_s(self) -> float:
        """Return a limit that often ends while the answer is on its way."""
        return self._rng.choice((self._rng.uniform(0.001, 0.04), 0.3))

    def _cash(self, name: str) -> Script:
        yield from self._ask_account(self._call(name, self._rng.choice(ACCOUNTS), "cash", self._draw_patience_s()))

    def _ask_account(self, ask: Ask) -> Script:
        # Every wait has a limit: a kept call is answered only after a resume.
        patience = self._patience() or {"timeout_s": 1.0}
        if (yield Ask(ask.process, ask.object, ask.op, (), ask.command, **patience)) == Raised("Quarantined"):
            yield self._resume(ask.process, ask.object)

    def _resume(self, name: str, what: str) -> Ask:
        return Ask(name, what, "resume", (), Resume(self._ids[what]))

    def _sit(self, name: str) -> Script:
        """Take a permit as a client, until its ``ttl`` ends."""
        ask = self._call(name, "desks", "acquire")
        command = replace(ask.command, args=encode_arguments((), {"timeout": 0.2, "ttl": 0.1}))
        yield Ask(name, "desks", "sit", (), command)

    def _loiter(self, name: str) -> Script:
        create = self._creation(Loiterer, "loiterer", ("desks", "cheques"))
        if isinstance(found := (yield Ask(name, "loiterer", "create", (), create)), int):
            yield Sleep(self._rng.choice((0.0, 0.2)))
            yield Ask(name, "loiterer", "delete", (), Delete(found))

    def _kill_session(self, name: str) -> Script:
        session = session_of(self._ids[self._rng.choice(ACCOUNTS)])
        yield Ask(name, "sessions", "kill", (), EndSession(session, 1))

    def _final_state(self, name: str) -> Script:
        yield from self._loiter(name)
        quiet_rounds = 0
        while quiet_rounds < 3:  # A cheque that nobody awaits may still be on its way.
            yield self._call(name, ACCOUNTS[0], "cash", 1.0)
            quiet_rounds = quiet_rounds + 1 if (yield from self._read_books(name)) else 0
        yield self._call(name, "desks state", "inspect", of="desks", readonly=True)
        yield self._call(name, "desks state", "value", of="desks", readonly=True)

    def _read_books(self, name: str) -> Generator[Step, Any, bool]:
        """Resume the accounts, and return whether all money has come to rest."""
        is_quiet: bool = (yield self._call(name, "cheques", "qsize", readonly=True)) == 0
        for what in ACCOUNTS:
            if not isinstance((yield self._call(name, what, "books", readonly=True)), Books):
                is_quiet = False
                yield self._resume(name, what)
        return is_quiet


class FlakyTransferScripts(TransferScripts):
    """Adds bugs that come after their calls, as with a changed library. Replays then fail, and calls are kept."""

    def _draw_payment(self) -> Payment:
        now_s = self._environment.scheduler.now_s
        # A bug that is there at once makes all replicas replay. Each bug ends, or kept calls could not be resumed.
        begins_s = now_s if self._rng.random() < 0.2 else now_s + 0.1
        bug = self._rng.choice(("", "", "send", "deposit", "receipt"))
        return super()._draw_payment()._replace(bug=bug, bug_period_s=(begins_s, now_s + 2.0))


class MoneyIsExact:
    """The balances add up to nothing, and all permits are back.

    Each payment has arrived once or was refunded, its payer has got the right answer, and none has overtaken another.
    """

    def check(self, operations: list[Operation], watch: Watch) -> None:
        accounts: list[Books] = list({each.object: each.result for each in operations if each.op == "books"}.values())
        paid = Counter(name for books in accounts for name in books.paid)
        received = Counter(name for books in accounts for name in books.received if not name.startswith("loiterer"))
        if (total := sum(books.balance for books in accounts)) or paid != received:
            raise Broken(self, f"the sum is {total}; lost: {[*(paid - received)]}, too many: {[*(received - paid)]}")
        for each in operations:
            if (each.object, each.op) == ("desks state", "value") and each.result != DESKS:
                raise Broken(self, f"permits are missing or too many: {each}")
        for payer in accounts:
            watch.counts["payments"] += len(payer.paid)
            for payee in accounts:
                self._check_pair(payer, payee)

    def _check_pair(self, payer: Books, payee: Books) -> None:
        places = {name: payee.received.index(name) for name in payer.paid if name in payee.received}
        for name, place in places.items():
            if payer.paid[name] != "cheque" and payer.receipts.get(name) != place:
                raise Broken(self, f"{name} has arrived as number {place}, but was told {payer.receipts.get(name)}")
        direct = [place for name, place in places.items() if payer.paid[name] == "direct"]
        if direct != sorted(direct):
            raise Broken(self, f"calls have taken effect out of order: {places}")
