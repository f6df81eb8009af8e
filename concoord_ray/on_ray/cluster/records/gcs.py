"""Store one record for each ensemble name in Ray's GCS: which ensemble has the name, and where its members are.

A **run** is an ensemble's lifetime from one start to its stop, identified by its ``Plan`` (``run_plan``). The
**current** run of a name is the run in the record.

The record is a register with compare-and-set (``gcs_register``). The phase of a run changes only in this way::

    nothing ──▶ STARTING ──▶ RUNNING ──▶ ENDING ──▶ nothing, or STARTING of the run that replaces it
                    └─────── abandoned ────▲

So if one process abandons a start while another finishes it, exactly one of them succeeds. A recovered ensemble takes
over the name atomically, so no other ensemble can take it in between. And the record of a stopped ensemble is not
deleted: its last value is a tombstone.

The name also passes directly from one run to the next (``replace_run``): in a restart, and when a cluster with an
archive changes its **ownership record** (whether it owns that archive). These runs have the same ``first_run_id``.

During a restart two runs have members, so each name has a **secondary** record. It first holds the next run, whose
members wait, and then the previous run, whose members have the state (``operations.restart_members``).

A caller or gateway of another release may change the record too, and drops the fields that it does not know. So a run's
release and settings, its **origin**, are also stored under a separate key, which only the run's release writes.

Every function here blocks until the GCS answers. Never call one on a role's event loop.
"""

from __future__ import annotations

import contextlib
import enum
from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

import msgspec
from msgspec.structs import replace

from concoord_ray.config import Config
from concoord_ray.errors import ConfigurationError, OtherVersion
from concoord_ray.errors.advice import advise
from concoord_ray.on_ray.cluster.records.gcs_register import Register, register_names
from concoord_ray.on_ray.cluster.records.layout import Layout
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.on_ray.ray_private.key_value_store import records
from concoord_ray.paxos.messages import Member, Role, View, ordinal_of
from concoord_ray.protocol.net.handshake import PROTOCOL_VERSION
from concoord_ray.protocol.version_compatibility import LAST_RELEASE, RELEASE, is_older
from concoord_ray.roles.messaging.member_directory import Directory, MemberReport

if TYPE_CHECKING:
    from concoord_ray.storage.archive.ownership import OwnershipRecord

#: Events are capped per kind, so that a thousand expired sessions do not evict an election.
_EVENTS_PER_KIND = 8
#: The prefixes of the keys of a name's two records.
_CURRENT = "plan"
_SECONDARY = "beside"  # The secondary record. Other releases use the same key.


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


class Starved(msgspec.Struct, frozen=True):
    """The location and niceness of a member that is starved of CPU."""

    node_id: str
    niceness: int


class Run(msgspec.Struct, frozen=True):
    """Everything that the GCS stores about a run."""

    plan: Plan
    phase: Phase = Phase.STARTING
    #: The members that have actors, and their nodes; None until they are first placed.
    layout: Layout | None = None
    #: The view of epoch 0, which names the acceptors' incarnations; None until it is decided. In a recovery the
    #: replicas have no state before that, so only the process that has the snapshot may decide this view.
    view: View | None = None
    #: The latest events, newest first.
    events: tuple[LoggedEvent, ...] = ()
    #: The members and gateways that are starved of CPU, or were when they ended; by role and index.
    starved: tuple[tuple[Role, int, Starved], ...] = ()
    #: Whether this run restarts from disks whose newest view has ``View.is_last`` set. Such a run serves no calls, and
    #: can only release its archive.
    has_ended: bool = False
    #: ``ownership``, as bytes: its classes would slow the first call of every process, also without an archive.
    encoded_ownership: bytes = b""
    #: The ``Reason`` why the controller waits, if it does; and a text that describes the blocker or the last error.
    waits_for: str = ""
    obstacle: str = ""  # The blocker. The name is stored in the GCS.
    protocol: int = PROTOCOL_VERSION
    #: The replicas and registries, as each reported itself at its last start. These are only address hints.
    started: tuple[MemberReport, ...] = ()
    #: The release of the run's members.
    release: str = RELEASE
    #: The release of the process that stored this value.
    writer: str = RELEASE
    #: Rollback instructions, if the run replaced a run of an earlier release: where that run's last snapshot is.
    way_back: str = ""

    @property
    def directory(self) -> Directory:
        """The addresses at which a new client can try the members at once, before a registry has named them."""
        if self.phase is not Phase.RUNNING or self.is_guest:
            return Directory(())
        members = (self.layout or Layout.first(self.plan.config)).members(self.plan.config)
        return Directory(
            tuple(report for report in self.started if (report.member.role, report.member.index) in members)
        )

    @property
    def ownership(self) -> OwnershipRecord | None:
        """The cluster's ownership record; None without an archive. A run is ``STARTING`` until it is the owner."""
        if not self.encoded_ownership:
            return None
        from concoord_ray.storage.archive.ownership import OwnershipRecord  # noqa: PLC0415

        return msgspec.msgpack.decode(self.encoded_ownership, type=OwnershipRecord)

    def with_ownership(self, ownership: OwnershipRecord) -> Run:
        """Return this run with another ownership record."""
        return replace(self, encoded_ownership=msgspec.msgpack.encode(ownership), waits_for="", obstacle="")

    @property
    def is_owner(self) -> bool:
        """Whether the run has an archive, and owns it."""
        return (ownership := self.ownership) is not None and ownership.is_owner

    @property
    def is_claiming(self) -> bool:
        """Whether the run has an archive, and is about to own it."""
        return (ownership := self.ownership) is not None and ownership.is_claiming

    @property
    def has_members(self) -> bool:
        """Whether the run has members. It has none if this cluster is only a client of another cluster."""
        return (ownership := self.ownership) is None or ownership.has_members

    @property
    def is_guest(self) -> bool:
        """Whether the members of another cluster serve this run's clients. This includes a run without members."""
        return (ownership := self.ownership) is not None and ownership.is_outside

    @property
    def is_leaving(self) -> bool:
        """Whether a shutdown is in progress, other than one that only waits for this cluster's lock holders."""
        return (ownership := self.ownership) is not None and ownership.is_leaving(self.waits_for)


class NameRecord(NamedTuple):
    """The record of an ensemble name, as read at one moment. ``run`` is None if no ensemble has the name."""

    name: str
    #: The version that was read. The next compare-and-set writes the following number.
    number: int
    run: Run | None = None
    prefix: str = _CURRENT

    @property
    def plan(self) -> Plan | None:
        """The identity and settings of the current run, or None if no ensemble has the name."""
        return None if self.run is None else self.run.plan

    @property
    def phase(self) -> Phase | None:
        """The phase of the run."""
        return None if self.run is None else self.run.phase

    @property
    def is_ending(self) -> bool:
        """Whether the run is being stopped."""
        return self.phase is Phase.ENDING


class _AnyRun(msgspec.Struct):
    """The part of a ``Run`` that every release can read."""

    protocol: int = 0
    writer: str = ""


class _Origin(msgspec.Struct):
    """The parts of a ``Run`` that must survive when another release rewrites the record."""

    release: str
    config: Config


_NO_RUN = msgspec.msgpack.encode(None)


def find_record(name: str, prefix: str = _CURRENT) -> NameRecord:
    """Read the record of an ensemble name. If another release wrote it, restore the fields that it may have dropped.

    Raises OtherVersion if the ensemble's release is too old, or uses another protocol. This release would misread its
    record, and could stop it without saving its last calls.
    """
    number, value = Register(prefix, name).read()  # ``prefix`` selects the current or the secondary record.
    header = msgspec.msgpack.decode(value or _NO_RUN, type=_AnyRun | None)  # The part that every release can read.
    if value is None or header is None:  # The record was never written, or is a tombstone.
        return NameRecord(name, number, None, prefix)
    if header.protocol != PROTOCOL_VERSION:
        raise _too_far_apart(name)
    run = msgspec.msgpack.decode(value, type=Run)
    if header.writer != RELEASE:
        run = _with_origin(run)
    if is_older(run.release, LAST_RELEASE):  # Only the previous release and later ones are compatible.
        raise _too_far_apart(name)
    return NameRecord(name, number, run, prefix)


def _too_far_apart(name: str) -> OtherVersion:
    return OtherVersion(
        f"The ensemble {name!r} has a release of concoord_ray that {RELEASE} can neither call, stop nor update. "
        "Nothing was changed. Use its release here too, or update one release at a time."
    )


def _with_origin(run: Run) -> Run:
    """Return a run that another release has stored, with its release and settings restored from its origin."""
    stored = records().get(_origin_key(run.plan))
    origin = _Origin("", run.plan.config) if stored is None else msgspec.msgpack.decode(stored, type=_Origin)
    return replace(run, plan=replace(run.plan, config=origin.config), release=origin.release, writer=RELEASE)


def check_same_release(name: str, operation: str) -> None:
    """Raise OtherVersion if another release runs the ensemble. ``operation`` names the refused call."""
    if (run := find_record(name).run) is not None and run.release != RELEASE:
        raise OtherVersion(
            f"{operation} needs the ensemble's own release of concoord_ray: {name!r} has {run.release}, and this "
            f"process {RELEASE}. Nothing was changed. Call it with {run.release}, or first update the ensemble with "
            f"{advise('restart', name)}."
        )


def _change(record: NameRecord, run: Run | None) -> bool:
    """Compare-and-set: store ``run`` in a record. Return False if the record has changed since it was read.

    This also writes the origin of a new run, and deletes the origin of a run that is no longer in any record.
    """
    old = record.run
    if run is not None and run.release == RELEASE:  # Only the run's own release knows all of its settings.
        has_origin = old is not None and old.plan == run.plan and old.release == RELEASE
        if not has_origin:  # Written first, so that any reader of the run also finds its origin.
            origin = _Origin(RELEASE, run.plan.config)
            records().put(_origin_key(run.plan), msgspec.msgpack.encode(origin), overwrite=True)
    is_stored = Register(record.prefix, record.name).compare_and_set(record.number, msgspec.msgpack.encode(run))
    if _id_of(old) != _id_of(run):  # Safe even if the write failed: an origin stays while a record has its run.
        if run is None or record.prefix == _CURRENT:  # Otherwise ``old`` is a next run, about to become current.
            _delete_origin_if_gone(old)  # ``old`` may have ended.
        _delete_origin_if_gone(run)  # ``run`` may have lost the race for the name.
    return is_stored


def _id_of(run: Run | None) -> str | None:
    return None if run is None else run.plan.run_id


def _delete_origin_if_gone(run: Run | None) -> None:
    """Delete a run's origin unless the run is in either record. A previous run's members still read the secondary."""
    if run is None:
        return
    if all(_id_of(find_record(run.plan.name, prefix).run) != run.plan.run_id for prefix in (_CURRENT, _SECONDARY)):
        records().delete(_origin_key(run.plan))


def find_plan(name: str) -> Plan | None:
    """Return the ``Plan`` of the ensemble called ``name``, even if it is starting or ending; None if there is none."""
    return find_record(name).plan


def find_run(plan: Plan) -> Run | None:
    """Return the GCS's record of the run that ``plan`` identifies, or None if that run no longer has its name."""
    return None if (record := _record_of(plan)) is None else record.run


def _record_of(plan: Plan) -> NameRecord | None:
    """Return the record of a run that is current, or is next in a restart. A previous run gets None, and so stops."""
    current = find_record(plan.name)
    if _id_of(current.run) == plan.run_id:
        return current
    secondary = find_record(plan.name, _SECONDARY)
    is_waiting = secondary.run is not None and secondary.run.plan.run_id == plan.run_id and secondary.run.view is None
    return secondary if is_waiting else None


def find_secondary(name: str) -> Run | None:
    """Return the secondary run: the next run of a restart, which has no view yet, or the previous run."""
    return find_record(name, _SECONDARY).run


def replace_secondary(name: str, old: Run | None, new: Run | None) -> bool:
    """Replace the secondary run ``old`` by ``new``. Return False if the secondary run is not ``old``."""
    while True:
        record = find_record(name, _SECONDARY)
        if _id_of(record.run) != _id_of(old):
            return False
        if _change(record, new):
            return True


def find_current(plan: Plan) -> Run | None:
    """Return the run that ``plan`` identifies, or the run that has replaced it. Return None after a shutdown."""
    run = find_record(plan.name).run
    return run if run is not None and run.plan.first_run_id == plan.first_run_id else None


def find_for_clients(plan: Plan) -> Run | None:
    """Return the run that the clients and gateways of ``plan`` belong to now, or None if they belong to none."""
    run = find_current(plan)
    return run if run is not None and run.plan.shares_clients(plan) else None


def propose(run: Run, record: NameRecord) -> bool:
    """Acquire an unused ensemble name for ``run``, and return whether that succeeded.

    It fails if the name already has a run, or if ``record`` is stale. A put can succeed and still look like a failure,
    because another process immediately stored a later value for the same run. So after a failure the record is reread.
    """
    return record.run is None and (_change(record, run) or find_run(run.plan) is not None)


def _update(plan: Plan, change: Callable[[Run], Run | None]) -> Run | None:
    """Apply ``change`` to the plan's run and return the result; None if that run is neither current nor next.

    If another process changes the record meanwhile, ``change`` is applied again, to the new value.
    """
    while (record := _record_of(plan)) is not None and record.run is not None:
        run = change(record.run)
        if run == record.run or _change(record, run):
            return run
    return None


def mark_running(plan: Plan) -> bool:
    """Mark the run as completely started. Return False if it was too late: the run is being stopped, or is gone."""

    def running(run: Run) -> Run:
        if run.phase is not Phase.STARTING:
            return run
        run = replace(run, plan=replace(plan, rescued=None), phase=Phase.RUNNING)
        return run if run.ownership is None else run.with_ownership(run.ownership.as_owner())

    run = _update(plan, running)
    return run is not None and run.phase is Phase.RUNNING


def abandon_start(plan: Plan) -> bool:
    """Abandon a start by marking the run as ending. Return False if the run has started already, or is gone."""
    run = _update(plan, lambda run: replace(run, plan=plan, phase=Phase.ENDING) if run.phase is Phase.STARTING else run)
    return run is not None and run.phase is Phase.ENDING


def mark_ending(plan: Plan) -> bool:
    """Move the run to the phase ``ENDING``, so that no process joins it. Return False if the run is gone."""

    def ended(run: Run) -> Run:
        # A recovery passes a plan that says where it has saved the state. Other callers must not erase that.
        return replace(run, plan=run.plan if plan.rescued is None else plan, phase=Phase.ENDING)

    return _update(plan, ended) is not None


def is_running(plan: Plan) -> bool:
    """Return whether this run has started, and is not being stopped."""
    run = find_run(plan)
    return run is not None and run.phase is Phase.RUNNING


def is_active(plan: Plan) -> bool:
    """Return whether the plan's run is the current one, and is either starting or running."""
    run = find_run(plan)
    return run is not None and run.phase is not Phase.ENDING


def is_guest(plan: Plan) -> bool:
    """Return whether the plan's run is the current one, and the members of another cluster serve its clients."""
    run = find_run(plan)
    return run is not None and run.is_guest


def check_is_owner(name: str, operation: str) -> None:
    """Raise ConfigurationError if this cluster is only the ensemble's guest. ``operation`` names the refused call."""
    run = find_record(name).run
    if run is not None and run.is_guest:
        raise ConfigurationError(
            f"The ensemble {name!r} runs in another cluster, and this one is only its guest. Call {operation} there."
        )


def replace_run(old: Run, new: Run) -> bool:
    """Atomically replace the run ``old`` by ``new``, which may be the same run with another ownership record.

    Return False if the ownership record has changed since ``old`` was read, or if that run is being stopped.
    """

    def replacement(run: Run) -> Run:
        if run.ownership != old.ownership or run.phase is Phase.ENDING:
            return run
        if new.plan.run_id != run.plan.run_id:
            return replace(new, events=run.events)  # The history of events carries over to the new run.
        # It is the same run. Copy only the fields about ownership, so that concurrent changes to other fields survive.
        return replace(run, encoded_ownership=new.encoded_ownership, waits_for=new.waits_for, obstacle=new.obstacle)

    _update(old.plan, replacement)  # A compare-and-set loop, which calls the function again after a conflict.
    run = find_run(new.plan)  # Judge success by what is stored now.
    return run is not None and run.ownership == new.ownership and run.phase is not Phase.ENDING


def change_ownership(run: Run, ownership: OwnershipRecord) -> bool:
    """Change a run's ownership record. Return False in the same cases as ``replace_run``."""
    return replace_run(run, run.with_ownership(ownership))


def erase(plan: Plan, following: Run | None = None) -> None:
    """Remove a stopped run from the GCS. If ``following`` is given, that run takes over the name in the same step.

    This does nothing if the stopped run has been removed already.
    """
    _update(plan, lambda _: following)
    for key in records().keys(_gateway_key(plan, "")):
        records().delete(key)


def find_view(plan: Plan) -> View | None:
    """Return the view of epoch 0, None until it is decided."""
    run = find_run(plan)
    return None if run is None else run.view


def find_valid_view(plan: Plan) -> View | None:
    """Return the view of epoch 0 for a member to join. Return None if it is undecided, or the run is ending or over."""
    run = find_run(plan)
    return None if run is None or run.phase is Phase.ENDING else run.view


def propose_view(plan: Plan, view: View) -> View:
    """Decide the view of epoch 0 by put-if-absent, and return the decided view."""
    run = _update(plan, lambda run: run if run.view is not None else replace(run, view=view))
    return view if run is None or run.view is None else run.view


def find_layout(plan: Plan) -> Layout:
    """Return the run's recorded layout, or ``Layout.first`` if none is recorded or the run is gone."""
    run = find_run(plan)
    return Layout.first(plan.config) if run is None or run.layout is None else run.layout


def members_of(plan: Plan) -> list[tuple[Role, int]]:
    """Return the role and index of every member in the run's recorded layout. Gateways are not included."""
    return find_layout(plan).members(plan.config)


def change_layout(plan: Plan, old: Layout, new: Layout) -> bool:
    """Replace the layout if it is still ``old``; return whether it is ``new`` now."""

    def change(run: Run) -> Run:
        return replace(run, layout=new) if (run.layout or Layout.first(plan.config)) == old else run

    run = _update(plan, change)
    return run is not None and run.layout == new


def add_events(plan: Plan, events: list[LoggedEvent]) -> None:
    """Add members' events, such as elections, to the run's record, where they outlive the members. Idempotent."""

    def added(run: Run) -> Run:
        kept: list[LoggedEvent] = []
        for event in sorted({*events, *run.events}, reverse=True):  # Newest first. A cap per kind protects rare kinds.
            if sum(other.kind == event.kind for other in kept) < _EVENTS_PER_KIND:
                kept.append(event)
        return replace(run, events=tuple(kept))

    if (run := find_current(plan)) is not None:  # The run of ``plan``, or the run that has replaced it.
        _update(run.plan, added)


def set_rollback_notice(plan: Plan, text: str) -> None:
    """Record ``Run.way_back``."""
    _update(plan, lambda run: replace(run, way_back=text))


def find_events(name: str) -> tuple[LoggedEvent, ...]:
    """Return the latest events of the name's current run, newest first."""
    run = find_record(name).run
    return () if run is None else run.events


def set_starved(plan: Plan, role: Role, index: int, starved: Starved | None) -> None:
    """Record that a member is starved of CPU, or with None that it is not. Safe to repeat."""

    def changed(run: Run) -> Run:
        by_member = {(other_role, other_index): other for other_role, other_index, other in run.starved}
        by_member.pop((role, index), None)
        if starved is not None:
            by_member[role, index] = starved
        return replace(run, starved=tuple((*member, how) for member, how in by_member.items()))

    _update(plan, changed)


def set_started(plan: Plan, report: MemberReport) -> None:
    """Record a member's address, so that new clients can connect without first asking a registry.

    It replaces any address with the same role and ordinal: a position, as in a StatefulSet, which a member's successor
    on another node inherits. A cluster may have thousands of gateways, so each has a separate key outside the record.
    """

    def role_and_ordinal(member: Member) -> tuple[Role, int]:
        return member.role, ordinal_of(member.index)

    def changed(run: Run) -> Run:
        others = [other for other in run.started if role_and_ordinal(other.member) != role_and_ordinal(report.member)]
        return replace(run, started=(*others, report))

    if report.member.role is Role.GATEWAY:
        records().put(_gateway_key(plan, report.member.index), msgspec.msgpack.encode([report]), overwrite=True)
    else:
        _update(plan, changed)


def find_gateway(plan: Plan, index: int) -> Directory:
    """Return a directory with the gateway that has last started with this index, if any has. It may have retired."""
    encoded = records().get(_gateway_key(plan, index))
    return Directory(() if encoded is None else msgspec.msgpack.decode(encoded, type=tuple[MemberReport, ...]))


def plan_names() -> list[str]:
    """Return the names of all ensembles of the cluster, whichever release runs them."""
    names = []
    for name in sorted(register_names(_CURRENT)):
        _, value = Register(_CURRENT, name).read()
        if value not in (None, _NO_RUN):
            names.append(name)
    return names


def find_plans() -> list[Plan]:
    """Return the plans of the cluster's ensembles, except those that this release cannot call."""
    plans = []
    for name in plan_names():
        with contextlib.suppress(OtherVersion):
            plans.append(find_plan(name))
    return [plan for plan in plans if plan is not None]


def _gateway_key(plan: Plan, index: int | str) -> str:
    return f"address:{plan.actor_name(Role.GATEWAY, index)}"


def _origin_key(plan: Plan) -> str:
    return f"origin:{plan.name}:{plan.run_id}"
