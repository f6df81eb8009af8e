"""The simulated clients' workload, and its record for the judgement at the end.

A client runs several threads at once. Each is a generator that yields the step that it waits for: a ``Sleep``, an
``Ask`` of the ensemble, or a ``EndSession`` that ends the client's session with whatever it holds.
"""

from __future__ import annotations

import functools
import pickle
import random
from collections.abc import Callable, Container, Generator
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, NamedTuple, Protocol, Union

from msgspec.structs import replace

from concoord_ray.errors import (
    CallCancelled,
    CallTimeout,
    ConcoordError,
    OutcomeUnknown,
    Overloaded,
    QuorumLost,
    SessionExpired,
)
from concoord_ray.executor.outgoing.call_arguments import encode_arguments
from concoord_ray.objects import Counter, Lock, Semaphore
from concoord_ray.protocol.commands import Call, Command, Create, Delete, Lookup, MethodFlag, ObjectInfo
from concoord_ray.runtime.methods import method_flags
from tests.sim.call_history import UNKNOWN, CallHistory, Operation, Raised
from tests.sim.clients import ClientProcess, SimulatedCall
from tests.sim.clock import Scheduler
from tests.sim.errands import denies_effect
from tests.sim.register import Clock, Register

PERMITS = 2
OBJECTS: tuple[tuple[str, type, tuple[Any, ...]], ...] = (
    ("counter", Counter, ()),
    ("register", Register, ()),
    ("clock", Clock, ()),
    ("lock", Lock, ()),
    ("semaphore", Semaphore, (PERMITS,)),
)
#: Time that a thread waits for its own process, as ``client`` does.
_OWN_LOOP_S = 1.0


class Lost(Enum):
    """A call that gave no result."""

    #: The call certainly had no effect.
    NEVER_RAN = "never ran"
    #: NEVER_RAN, and the session's holdings are free.
    EXPIRED = "expired"
    #: The caller withdrew it; if it was granted something, that was given back.
    WITHDRAWN = "withdrawn"
    #: The call may have had its effect, or may have it yet.
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Sleep:
    """Wait, perhaps while holding something."""

    seconds: float


@dataclass(frozen=True, slots=True)
class Ask:
    """Call the ensemble. ``object`` and ``op`` with ``args`` is what goes into the history."""

    process: str
    object: str
    op: str
    args: tuple[Any, ...]
    command: Command
    readonly: bool = False
    #: Its own timeout: it ends with CallTimeout if it can be withdrawn by then, else with its result.
    timeout_s: float | None = None
    #: Cancel it if it has not ended by then, and go on without waiting.
    cancel_after_s: float | None = None
    #: Whether it is made as by ``.remote()``, so that later calls must be kept behind it.
    is_pipelined: bool = False


@dataclass(frozen=True, slots=True)
class Burst:
    """Make calls at this interval, whether or not the earlier ones have ended, and then wait for all."""

    asks: tuple[Ask, ...]
    interval_s: float


@dataclass(frozen=True, slots=True)
class EndSession:
    """End the session."""


Step = Union[Sleep, Ask, Burst, EndSession]
Script = Generator[Step, Any, None]


@functools.cache
def creation(cls: type, name: str, get_if_exists: bool, *args: Any) -> Create:
    """Return the command that creates an object."""
    by_reference = pickle.dumps(cls)  # By value, cloudpickle gives a class another id in every process.
    return Create(
        name, get_if_exists, cls.__name__.encode(), cls.__name__, by_reference, method_flags(cls),
        encode_arguments(args, {}), "main",
    )  # fmt: skip


@dataclass(slots=True)
class Acquisition:
    """An acquire that was, or may have been, granted."""

    object: str
    process: str
    call: SimulatedCall
    invoked_ns: int
    args: tuple[Any, ...] = ()
    #: The answer: the token, True, or None while it is not known.
    grant: int | None = None
    granted_ns: int | None = None
    released_ns: int | None = None
    is_withdrawn: bool = False
    is_released: bool = False

    @property
    def session(self) -> int:
        """The session in which it was sent; 0 if it was not."""
        return 0 if self.call.entry is None else self.call.entry.session


class Execution(NamedTuple):
    """One execution of an outgoing call, with the term of its dispatcher and its ``Submission.n_losses``."""

    argument: str
    term: int
    n_losses: int
    #: For a call of a created actor: the argument of the creation in this term, or "" if there was none; and the term
    #: of the handle that the state had for the actor, or 0.
    actor: tuple[str, int] | None = None


@dataclass(slots=True)
class Record:
    """The calls that clients made, and their results."""

    history: CallHistory = field(default_factory=CallHistory)
    acquisitions: dict[str, Acquisition] = field(default_factory=dict)
    #: Wall times from the ensemble, each with the lowest replica's clock at the call, the highest at the answer,
    #: and the operation. Calls during which a clock was set are left out.
    times: list[tuple[int, int, int, str]] = field(default_factory=list)
    #: The flags of each object's methods.
    methods: dict[int, dict[str, int]] = field(default_factory=dict)
    executions: list[Execution] = field(default_factory=list)
    #: The calls whose errors have denied them any effect.
    denials: list[tuple[Ask, SimulatedCall, ConcoordError]] = field(default_factory=list)
    #: How many calls have got ``OutcomeUnknown`` because their method did not catch the error of one of its steps.
    inner_errors: int = 0
    calls: int = 0
    lost: dict[str, int] = field(default_factory=dict)

    def flags_of(self, command: Command) -> MethodFlag:
        """Return the flags of a command's method."""
        if not isinstance(command, Call):
            return MethodFlag.PLAIN
        return MethodFlag(self.methods[command.object_id][command.method])

    def operations(self, ended_sessions: Container[int]) -> list[Operation]:
        """The history, with a release for each grant that the ensemble itself took back."""
        taken_back = [
            Operation(each.process, each.object, "release", each.args, each.invoked_ns + 1, None, UNKNOWN)
            for each in self.acquisitions.values()
            if each.is_withdrawn or (each.session in ended_sessions and not each.is_released)
        ]
        return [*self.history.operations(), *taken_back]


class Walls(NamedTuple):
    """The lowest and the highest of the replicas' wall clocks, and how often any clock has been set."""

    lowest_ns: int
    highest_ns: int
    steps: int


class Environment(Protocol):
    """The run, as seen by its threads."""

    @property
    def scheduler(self) -> Scheduler: ...

    @property
    def is_winding_down(self) -> bool:
        """Whether threads must finish, and begin nothing new."""

    def walls(self) -> Walls:
        """Read the replicas' wall clocks."""


class Thread:
    """One thread of one client process."""

    def __init__(self, name: str, client: ClientProcess, environment: Environment, record: Record) -> None:
        self.name = name
        self.is_done = False
        #: The step that it waits for, for reports.
        self.waits_for: Step | None = None
        self._client = client
        self._environment = environment
        self._record = record
        self._script: Script | None = None
        #: The replicas' clocks at its last request.
        self._asked = Walls(0, 0, 0)
        #: How many calls of a burst have to end before its last one does.
        self._others_in_burst = 0

    def start(self, script: Script) -> None:
        self._script = script
        self._go_on(None)

    def _go_on(self, result: Any) -> None:
        assert self._script is not None
        if self._others_in_burst:
            self._others_in_burst -= 1
            return
        try:
            step = self._script.send(result)
        except StopIteration:
            self.is_done, self.waits_for = True, None
            return
        self.waits_for = step
        if isinstance(step, Sleep):
            self._client.host.after(step.seconds, lambda: self._go_on(None))
        elif isinstance(step, EndSession):
            self._client.close(lambda: self._soon(None))
        elif isinstance(step, Burst):
            self._others_in_burst = len(step.asks) - 1
            self._ask_in_turn(step.asks, step.interval_s)
        else:
            self._ask(step)

    def _ask_in_turn(self, asks: tuple[Ask, ...], interval_s: float) -> None:
        self._ask(asks[0])
        if asks[1:]:
            self._client.host.after(interval_s, lambda: self._ask_in_turn(asks[1:], interval_s))

    def _soon(self, result: Any) -> None:
        """Continue the script in another event, outside of production code."""
        self._client.host.after(0, lambda: self._go_on(result))

    def _ask(self, ask: Ask) -> None:
        record, now_ns = self._record, self._environment.scheduler.now_ns
        record.calls += 1
        number = record.history.invoke(ask.process, ask.object, ask.op, ask.args, now_ns)
        self._asked = self._environment.walls()
        flags = record.flags_of(ask.command)
        call = SimulatedCall(ask.command, ask.readonly, flags, lambda: self._ended(ask, call, number))
        call.is_in_burst = isinstance(self.waits_for, Burst)
        call.is_pipelined |= ask.is_pipelined
        if call.is_in_burst and number % 2:  # It passes for a shipped class's call, so a read may go through the log.
            call.about = ObjectInfo(0, None, "", {})
        if ask.op == "acquire":
            record.acquisitions[ask.process] = Acquisition(ask.object, ask.process, call, now_ns, ask.args)
        elif ask.op == "release" and ask.process in record.acquisitions:
            acquisition = record.acquisitions[ask.process]
            acquisition.released_ns = acquisition.released_ns or now_ns
        if ask.timeout_s is not None:
            self._client.host.after(ask.timeout_s, lambda: self._time_out(ask, call))
        if ask.cancel_after_s is not None:
            self._client.host.after(ask.cancel_after_s, lambda: self._cancel(ask, call))
        self._client.begin(call)

    def _time_out(self, ask: Ask, call: SimulatedCall) -> None:
        """Withdraw the call, and cancel it if that takes too long."""
        if call.outcome is None:
            self._client.time_out(call)
            patience_s = self._client.config.cancel_timeout_s + _OWN_LOOP_S
            self._client.host.after(patience_s, lambda: self._cancel(ask, call))

    def _cancel(self, ask: Ask, call: SimulatedCall) -> None:
        """Cancel the call, and go on without its result."""
        has_ref = call.remote is not None and call.remote.done()  # Nothing cancels a ref that is resolved.
        if call.is_received or call.is_abandoned or has_ref:
            return
        call.is_abandoned = True
        if ask.op == "acquire":
            self._record.acquisitions[ask.process].is_withdrawn = True  # The grant may exist for a while.
        self._record.lost[Lost.WITHDRAWN.value] = self._record.lost.get(Lost.WITHDRAWN.value, 0) + 1
        self._client.cancel(call)
        self._soon(Lost.WITHDRAWN)

    def _ended(self, ask: Ask, call: SimulatedCall, number: int) -> None:
        """Wake the thread a moment later."""
        self._client.host.after(0.0001, lambda: self._answered(ask, call, number))

    def _answered(self, ask: Ask, call: SimulatedCall, number: int) -> None:
        if call.is_abandoned:
            return
        now_ns = self._environment.scheduler.now_ns
        result = self._result_of(ask, call)
        if isinstance(result, ObjectInfo):
            self._record.methods[result.object_id] = result.methods
            result = result.object_id
        if ask.op == "acquire" and result == 0:
            result = False  # No token.
        acquisition = self._record.acquisitions.get(ask.process)
        if isinstance(result, Lost):
            self._record.lost[result.value] = self._record.lost.get(result.value, 0) + 1
            if result is not Lost.UNKNOWN:
                self._record.history.dropped(number)
        else:
            if ask.op == "acquire" and acquisition is not None and result is not False:
                acquisition.grant, acquisition.granted_ns = result, now_ns
            elif ask.op == "release" and acquisition is not None and not isinstance(result, Raised):
                acquisition.is_released = True
            elif ask.object == "clock" and (walls := self._environment.walls()).steps == self._asked.steps:
                bounds = self._asked.lowest_ns, walls.highest_ns
                self._record.times.append((result[1], *bounds, f"{ask.process} {ask.op}"))
            self._record.history.returned(number, result, now_ns)
        self._go_on(result)

    def _result_of(self, ask: Ask, call: SimulatedCall) -> Any:
        try:
            return call.result()
        except ConcoordError as error:
            if denies_effect(error):
                self._record.denials.append((ask, call, error))
            if isinstance(error, OutcomeUnknown) and error.__cause__ is not None:
                self._record.inner_errors += 1
            lost = _lost(error)
            return Raised(type(error).__name__) if lost is None else lost
        except Exception as error:  # Raised by the method.
            return Raised(type(error).__name__)


def _lost(error: ConcoordError) -> Lost | None:
    if isinstance(error, OutcomeUnknown):
        return Lost.UNKNOWN
    if isinstance(error, SessionExpired):
        return Lost.EXPIRED
    if isinstance(error, (CallCancelled, CallTimeout)):
        return Lost.WITHDRAWN
    return Lost.NEVER_RAN if isinstance(error, (QuorumLost, Overloaded)) else None


class Scripts:
    """The scripts of one client's threads, drawn at random."""

    objects: tuple[tuple[str, type, tuple[Any, ...]], ...] = OBJECTS
    #: The names among ``objects`` that are families.
    families: tuple[str, ...] = ()
    idle_ttl_s: float | None = None
    #: Share of the threads that only read.
    readers = 0.2

    def __init__(
        self, run_id: str, client: ClientProcess, environment: Environment, record: Record, rng: random.Random,
        think_max_s: float,
    ) -> None:  # fmt: skip
        self._run_id = run_id
        self._client = client
        self._environment = environment
        self._record = record
        self._rng = rng
        self._think_max_s = think_max_s
        self._grants = 0
        self._writes = 0
        self._ids: dict[str, int] = {}

    def thread(self, name: str) -> Script:
        """Find the objects, then use them until the run winds down."""
        for object_name, cls, args in self.objects:
            yield from self._find(name, object_name, cls, args)
        uses = self._uses()
        if self._rng.random() < self.readers:
            yield from self._only_read(name)
        while not self._environment.is_winding_down:
            use = self._rng.choices([use for use, _ in uses], [weight for _, weight in uses])[0]
            yield from use(name)
            yield Sleep(self._rng.uniform(0, self._think_max_s))

    def audit(self, name: str) -> Script:
        """Read the final state, after all calls have ended."""
        for object_name, cls, args in self.objects:
            yield from self._find(name, object_name, cls, args)
        yield from self._final_state(name)

    def _uses(self) -> list[tuple[Callable[[str], Script], int]]:
        """Return a thread's possible activities, with their weights."""
        return [
            (self._count, 5),
            (self._write, 3),
            (self._look_at_clock, 2),
            (self._lock, 4),
            (self._semaphore, 3),
            (self._come_and_go, 2),
        ]

    def _final_state(self, name: str) -> Script:
        yield self._call(name, "counter", "getvalue", readonly=True)
        yield self._call(name, "register", "read", readonly=True)
        yield self._call(name, "lock state", "locked", of="lock", readonly=True)
        yield self._call(name, "semaphore state", "describe", of="semaphore", readonly=True)

    def _only_read(self, name: str) -> Script:
        """Only read. At a leader without a majority no write gets stuck before the read, so a stale read shows here."""
        while not self._environment.is_winding_down:
            what, op = self._rng.choice((("counter", "getvalue"), ("register", "read")))
            yield self._call(name, what, op, readonly=True)
            yield Sleep(self._rng.uniform(0, 0.06))

    def _find(self, name: str, object_name: str, cls: type, args: tuple[Any, ...]) -> Script:
        while object_name not in self._ids:
            create = replace(self._creation(cls, object_name, args), is_family=object_name in self.families)
            create = replace(create, idle_ttl_s=self.idle_ttl_s if create.is_family else None)
            found = yield Ask(name, f"name {object_name}", "create", (True,), create)
            if isinstance(found, int):
                self._ids[object_name] = found
            else:
                yield Sleep(0.1)

    def _creation(self, cls: type, object_name: str, args: tuple[Any, ...]) -> Create:
        return creation(cls, object_name, True, *args)

    def _count(self, name: str) -> Script:
        if self._rng.random() < 0.4:
            yield self._call(name, "counter", "getvalue", readonly=True)
        else:
            by = self._rng.choice((1, 1, 2, 3))
            yield self._call(name, "counter", "increment", by)

    def _write(self, name: str) -> Script:
        choice = self._rng.random()
        if choice < 0.5:
            self._writes += 1
            yield self._call(name, "register", "write", f"{self._run_id}-{self._writes}")
        else:
            value = yield self._call(name, "register", "read", readonly=True)
            if choice < 0.7 and not isinstance(value, Lost):
                self._writes += 1
                yield self._call(name, "register", "cas", value, f"{self._run_id}-{self._writes}")

    def _look_at_clock(self, name: str) -> Script:
        op = self._rng.choice(("tick", "look", "look"))
        yield self._call(name, "clock", op, readonly=op == "look")

    def _lock(self, name: str) -> Script:
        process = self._new_process(name)
        keywords = self._rng.choice(({}, {}, {"timeout": 0.2}, {"timeout": 1.0}, {"blocking": False}))
        arguments = encode_arguments((), keywords)
        command = Call(self._ids["lock"], "acquire_fenced", name, arguments)
        token = yield Ask(process, "lock", "acquire", (), command, **self._patience())
        if token is Lost.UNKNOWN:
            yield EndSession()
        elif isinstance(token, int) and token is not False:
            yield Sleep(self._rng.uniform(0, 0.15))
            yield from self._release(name, process, "lock", (token,))

    def _semaphore(self, name: str) -> Script:
        process = self._new_process(name)
        keywords = self._rng.choice(({}, {}, {"timeout": 0.2}, {"timeout": 1.0}, {"blocking": False}))
        arguments = encode_arguments((), keywords)
        command = Call(self._ids["semaphore"], "acquire", name, arguments)
        granted = yield Ask(process, "semaphore", "acquire", (), command, **self._patience())
        if granted is Lost.UNKNOWN:
            yield EndSession()
        elif granted is True:
            yield Sleep(self._rng.uniform(0, 0.2))
            if self._record.acquisitions[process].session == self._client.session_id:  # Else it was given back.
                yield from self._release(name, process, "semaphore", ())

    def _release(self, name: str, process: str, object_name: str, args: tuple[Any, ...]) -> Script:
        if self._rng.random() < 0.05:
            yield EndSession()
            return
        while True:
            command = Call(self._ids[object_name], "release", name, encode_arguments(args, {}))
            released = yield Ask(process, object_name, "release", (), command)
            if released is Lost.UNKNOWN and object_name == "semaphore":
                yield EndSession()  # A second release could free the permit of another caller.
                return
            if released is not Lost.UNKNOWN and released is not Lost.NEVER_RAN:
                return
            yield Sleep(0.1)

    def _come_and_go(self, name: str) -> Script:
        """Create or find one of two shared names, use its object, and perhaps delete it."""
        object_name = self._rng.choice(("this", "that"))
        place, choice = f"name {object_name}", self._rng.random()
        if choice < 0.3:
            found = yield Ask(name, place, "lookup", (), Lookup(object_name), readonly=True)
        else:
            get_if_exists = choice < 0.8
            create = creation(Counter, object_name, get_if_exists)
            found = yield Ask(name, place, "create", (get_if_exists,), create)
        if isinstance(found, int):
            yield Ask(name, "passing objects", "increment", (), Call(found, "increment", name, b""))
            if self._rng.random() < 0.5:
                yield Ask(name, place, "delete", (found,), Delete(found))

    def _call(self, name: str, what: str, op: str, *args: Any, of: str | None = None, readonly: bool = False) -> Ask:
        command = Call(self._ids[of or what], op, name, encode_arguments(args, {}))
        return Ask(name, what, op, args, command, readonly)

    def _new_process(self, name: str) -> str:
        """Return a new process name. In the history every acquire has its own process, which must release the grant."""
        self._grants += 1
        return f"{name} grant {self._grants}"

    def _patience(self) -> dict[str, Any]:
        choice = self._rng.random()
        if choice < 0.6:
            return {}
        seconds = self._rng.choice((0.005, 0.05, 0.3))
        return {"timeout_s": seconds} if choice < 0.8 else {"cancel_after_s": seconds}
