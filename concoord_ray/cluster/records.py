"""Keep one record per ensemble in Ray's GCS: which run holds the name, and how that run began.

A **run** lasts from one start of an ensemble to its end; an ensemble with storage may have many. Each run has a new
token, which is in its record and in the names of its actors. So a late process, which still stops or starts an old run,
touches only that run.

The record is a register with compare-and-set, built on GCS's put-if-absent: a sequence of numbered values, of which the
last is valid. A change puts the next number, if nobody has, and then deletes the older values. Numbers are not reused,
so a change that was decided on an older value fails. The phase changes only in this way::

    nothing ──▶ STARTING ──▶ RUNNING ──▶ ENDING ──▶ nothing, or the STARTING of what takes its place
                    └──────── given up ────▲

So either those who give a start up win, or those who finish it; no other ensemble can take the name between an ensemble
and the one recovered from it; and every name keeps a last value, which says "nothing".

Every call here is synchronous and asks GCS: never make one on a role's event loop.
"""

from __future__ import annotations

import enum
import secrets
from collections.abc import Callable
from typing import NamedTuple

import msgspec

from concoord_ray.cluster.placement import Layout
from concoord_ray.config import Config
from concoord_ray.paxos.messages import Role, View
from concoord_ray.ray_private import records
from concoord_ray.roles.directory import Boot

#: Ray's namespace for every actor and record of every ensemble of a cluster.
NAMESPACE = "concoord"
_TOKEN_BYTES = 8
#: Events are kept by kind, so that a thousand expired sessions do not hide an election.
_EVENTS_PER_KIND = 8


def new_run_id() -> str:
    """Return a token that no run has had."""
    return secrets.token_hex(_TOKEN_BYTES)


class Rescued(msgspec.Struct, frozen=True):
    """A file on one machine with a state that may exist nowhere else."""

    host: str
    path: str

    def __str__(self) -> str:
        return f"{self.path} on {self.host}"


class Plan(msgspec.Struct, frozen=True):
    """The decisions about a run before its first actor starts."""

    name: str
    ensemble: str
    secret: bytes
    config: Config
    #: When the ensemble was recovered, in seconds of wall time; 0 if it was not. A higher generation has higher fencing
    #: tokens.
    generation: int = 0
    run_id: str = msgspec.field(default_factory=new_run_id)
    #: The file that has the run's state while nothing else does: during a recovery, or when stopped for one.
    rescued: Rescued | None = None
    #: The ensembles with data on the disks that a recovery has replaced by this one.
    replaced: tuple[str, ...] = ()

    @classmethod
    def of(cls, boot: Boot) -> Plan:
        """Return the plan that a member was started by."""
        return cls(
            boot.name, boot.ensemble, boot.secret, boot.config, boot.generation, boot.run_id, None, boot.replaced
        )

    def boot(self, role: Role, index: int) -> Boot:
        """Return what a member's process is started with."""
        return Boot(
            self.name,
            self.ensemble,
            self.secret,
            self.config,
            role,
            index,
            NAMESPACE,
            self.generation,
            self.run_id,
            self.replaced,
        )

    def actor_name(self, role: Role, index: int | str) -> str:
        """Return the name of a member's actor in Ray."""
        return f"{self.name}:{self.ensemble}:{self.run_id}:{role}:{index}"

    @property
    def reconciler_name(self) -> str:
        """The name of the reconciler's actor in Ray."""
        return self.actor_name(Role.CLIENT, "reconciler")

    @property
    def group_name(self) -> str:
        """The prefix of the names of the run's placement groups."""
        return f"concoord:{self.name}:{self.ensemble}:{self.run_id}"

    def has_actor(self, actor_name: str) -> bool:
        """Return whether an actor name belongs to this run."""
        return actor_name.startswith(f"{self.name}:{self.ensemble}:{self.run_id}:")

    def has_group(self, group_name: str) -> bool:
        """Return whether the name of a placement group belongs to this run."""
        return f"{group_name}:".startswith(f"{self.group_name}:")


class Phase(str, enum.Enum):
    """The phase of a run."""

    STARTING = "starting"
    RUNNING = "running"
    ENDING = "ending"


class LoggedEvent(msgspec.Struct, frozen=True, order=True):
    """An event that a member has logged. ``time_s`` is the wall time on that member's node."""

    time_s: float
    kind: str
    text: str


class Run(msgspec.Struct, frozen=True):
    """The record of a run."""

    plan: Plan
    phase: Phase = Phase.STARTING
    #: The members that have actors, and their nodes; None until they are first placed.
    layout: Layout | None = None
    #: The view of epoch 0, which names the acceptors' incarnations; None until it is decided. A run that a recovery
    #: begins has no state before that, so only the process that has the state may decide it.
    view: View | None = None
    #: The latest events, newest first.
    events: tuple[LoggedEvent, ...] = ()


class NameRecord(NamedTuple):
    """The run that holds a name, as read at one moment."""

    name: str
    #: The number of the value that was read; the next change puts the next number.
    number: int
    run: Run | None = None

    @property
    def plan(self) -> Plan | None:
        """The plan of the run."""
        return None if self.run is None else self.run.plan

    @property
    def phase(self) -> Phase | None:
        """The phase of the run."""
        return None if self.run is None else self.run.phase

    @property
    def is_ending(self) -> bool:
        """Whether the run is being stopped."""
        return self.phase is Phase.ENDING


def find_holder(name: str) -> NameRecord:
    """Return which run holds the name now."""
    while True:
        number = max(_numbers(name), default=0)
        if number == 0:
            return NameRecord(name, 0)
        found = records().get(_key(name, number))
        if found is not None:  # Otherwise a later value has replaced it.
            return NameRecord(name, number, msgspec.msgpack.decode(found, type=Run | None))


def _change(held: NameRecord, run: Run | None) -> bool:
    """Put the next value of a name's record; return False if ``held`` is out of date."""
    number = held.number + 1
    encoded = msgspec.msgpack.encode(run)
    key = _key(held.name, number)
    existed = records().put(key, encoded, overwrite=False)
    # Ray repeats a put whose answer was lost, and then finds its own value.
    if existed and records().get(key) != encoded:
        return False
    numbers = _numbers(held.name)
    last = max(numbers, default=0)
    for passed in numbers:
        if passed < last:
            records().delete(_key(held.name, passed))
    return last == number  # Otherwise a later value has replaced this one, or had already.


def find_plan(name: str) -> Plan | None:
    """Return the plan of the run that holds the name, also while it starts or ends."""
    return find_holder(name).plan


def find_run(plan: Plan) -> Run | None:
    """Return the record of this run, None if it does not hold its name."""
    run = find_holder(plan.name).run
    return run if run is not None and run.plan.run_id == plan.run_id else None


def propose(run: Run, held: NameRecord) -> bool:
    """Begin a run; return False if another run holds the name, or ``held`` is out of date.

    True also if this run holds the name although the put seemed to fail: others may have advanced it since.
    """
    return held.run is None and (_change(held, run) or find_run(run.plan) is not None)


def _update(plan: Plan, change: Callable[[Run], Run | None]) -> Run | None:
    """Change the record of this run; return what it is then, None if the run does not hold its name any more."""
    while True:
        held = find_holder(plan.name)
        if held.run is None or held.run.plan.run_id != plan.run_id:
            return None
        run = change(held.run)
        if run == held.run or _change(held, run):
            return run


def _advance(plan: Plan, after: Phase, to: Phase) -> bool:
    """Move this run from one phase to the next; return whether it is there, whichever process moved it."""
    run = _update(plan, lambda run: msgspec.structs.replace(run, plan=plan, phase=to) if run.phase is after else run)
    return run is not None and run.phase is to


def mark_running(plan: Plan) -> bool:
    """Mark the run as completely started. Return False if it was too late: the run is being stopped, or is gone."""
    return _advance(msgspec.structs.replace(plan, rescued=None), Phase.STARTING, Phase.RUNNING)


def give_up(plan: Plan) -> bool:
    """Mark a run that will not be started as ending. Return False if it was too late: it runs, or is gone."""
    return _advance(plan, Phase.STARTING, Phase.ENDING)


def mark_ending(plan: Plan) -> bool:
    """Mark the run as ending, so that nobody joins it. Return False if it is gone."""

    def ended(run: Run) -> Run:
        return msgspec.structs.replace(run, plan=run.plan if plan.rescued is None else plan, phase=Phase.ENDING)

    return _update(plan, ended) is not None


def is_running(plan: Plan) -> bool:
    """Return whether this run has started, and is not being stopped."""
    run = find_run(plan)
    return run is not None and run.phase is Phase.RUNNING


def is_held_by(plan: Plan) -> bool:
    """Return whether this run holds its name, and is not being stopped."""
    run = find_run(plan)
    return run is not None and run.phase is not Phase.ENDING


def erase(plan: Plan, following: Plan | None = None) -> None:
    """Erase the record of a stopped run; ``following`` takes the name, unless another process was faster."""
    _update(plan, lambda _: None if following is None else Run(following))


def find_view(plan: Plan) -> View | None:
    """Return the view of epoch 0, None until it is decided."""
    run = find_run(plan)
    return None if run is None else run.view


def find_valid_view(plan: Plan) -> View | None:
    """Return the view of epoch 0 for members that take part in it; None also if the run is ending or over."""
    run = find_run(plan)
    return None if run is None or run.phase is Phase.ENDING else run.view


def propose_view(plan: Plan, view: View) -> View:
    """Decide the view of epoch 0, unless it is decided; return the decided one."""
    run = _update(plan, lambda run: run if run.view is not None else msgspec.structs.replace(run, view=view))
    return view if run is None or run.view is None else run.view


def find_layout(plan: Plan) -> Layout:
    """Return which members have actors, and on which nodes."""
    run = find_run(plan)
    return Layout.first(plan.config) if run is None or run.layout is None else run.layout


def change_layout(plan: Plan, old: Layout, new: Layout) -> bool:
    """Replace the layout if it is still ``old``; return whether it is ``new`` now."""

    def change(run: Run) -> Run:
        return msgspec.structs.replace(run, layout=new) if (run.layout or Layout.first(plan.config)) == old else run

    run = _update(plan, change)
    return run is not None and run.layout == new


def drained_nodes() -> set[str]:
    """Return the ids of the nodes that the members of all ensembles are to leave."""
    return {key.removeprefix("drain:") for key in records().keys("drain:")}


def mark_drained(node_id: str, *, is_drained: bool) -> None:
    """Add a node to ``drained_nodes``, or remove it."""
    if is_drained:
        records().put(f"drain:{node_id}", b"1", overwrite=False)
    else:
        records().delete(f"drain:{node_id}")


def find_job_default(job_id: str) -> str | None:
    """Return the name of a job's default ensemble: empty if it has none now, None if it never had one."""
    found = records().get(f"default:{job_id}")
    return None if found is None else found.decode()


def set_job_default(job_id: str, name: str) -> None:
    """Set what ``find_job_default`` returns."""
    records().put(f"default:{job_id}", name.encode(), overwrite=True)


def add_events(plan: Plan, events: list[LoggedEvent]) -> None:
    """Add events to the record, and drop the oldest of their kinds. Safe to repeat."""

    def added(run: Run) -> Run:
        kept: list[LoggedEvent] = []
        for event in sorted({*events, *run.events}, reverse=True):
            if sum(other.kind == event.kind for other in kept) < _EVENTS_PER_KIND:
                kept.append(event)
        return msgspec.structs.replace(run, events=tuple(kept))

    _update(plan, added)


def find_events(name: str) -> tuple[LoggedEvent, ...]:
    """Return the latest events of the run that holds a name, newest first."""
    run = find_holder(name).run
    return () if run is None else run.events


def plan_names() -> list[str]:
    """Return the names of all ensembles of the cluster."""
    names = {key.split(":")[1] for key in records().keys("plan:")}
    return sorted(name for name in names if find_plan(name) is not None)


def _numbers(name: str) -> list[int]:
    return [int(key.split(":")[2]) for key in records().keys(f"plan:{name}:")]


def _key(name: str, number: int) -> str:
    return f"plan:{name}:{number}"
