"""Gather an ensemble's status from its members' reports."""

from __future__ import annotations

import dataclasses
import time
from dataclasses import dataclass

from concoord_ray.api.closed_ports import closed_port_warnings, find_unreached
from concoord_ray.api.status_warnings import (
    archive_notes,
    clock_notes,
    divergence_texts,
    memory_warnings,
    notes_on_ray,
    release_warnings,
    slow_link_notes,
    slow_method_notes,
    stall_warnings,
    starvation_notes,
)
from concoord_ray.archive.ownership import Reason
from concoord_ray.client.client_thread import Client
from concoord_ray.client_on_ray.ensemble_connection import connection_to, find_relay
from concoord_ray.cluster import archive_requests, gcs, member_requests, named_actors, placement, ray_nodes
from concoord_ray.cluster.gcs import Run
from concoord_ray.cluster.placement import Observed
from concoord_ray.cluster.run_plan import Plan
from concoord_ray.errors import CallTimeout, NoSuchObject, QuorumLost, SessionExpired
from concoord_ray.net.handshake import Address
from concoord_ray.paxos.messages import Role, View
from concoord_ray.protocol.commands import Lookup, Quarantine
from concoord_ray.protocol.executor_results import ExecutorLoad, Sizes
from concoord_ray.protocol.reports import with_defaults_for_old_pickles
from concoord_ray.roles.limit_warnings import limit_warnings
from concoord_ray.roles.member_directory import MemberReport, gateway_index

_LOOK_AGAIN_S = 0.1
#: How long the status waits for the members' answers while some are starved of CPU.
_STARVED_TIMEOUT_S = 10.0
#: How much longer the status waits for a silent replica, if no other says that it leads.
_LATE_LEADER_S = 4.0
#: How long the status of a guest waits for the other cluster's directory.
_DIRECTORY_TIMEOUT_S = 3.0


@dataclass(frozen=True, slots=True)
class MemberStatus:
    """The state of one member. If it does not answer, the fields after ``index`` come from the view, or are None."""

    role: str
    #: The member's index. It grows by 100 with each move to another node: replica 102 has replaced replica 2.
    index: int
    incarnation: int | None
    node_id: str | None
    pid: int | None
    address: Address | None
    alive: bool
    #: Whether the view includes this member. An acceptor that has restarted without its data votes only after a view
    #: change has added it.
    in_view: bool
    #: Replicas: every slot of the log below this one is applied.
    applied_slot: int | None = None
    is_leader: bool = False
    #: Replicas: the "object.method" that has been executing for longer than a second, if any.
    executing: str | None = None
    #: The member's fault, if known. For a member that is not alive, this is usually a disk error. A live replica has a
    #: fault if it cannot execute a slot, or if an object holds something that cannot be saved in a snapshot. In the
    #: second case a lost replica may not come back, and the text names the object.
    fault: str | None = None


@with_defaults_for_old_pickles
@dataclass(frozen=True, slots=True)
class EnsembleStatus:
    """The state of an ensemble at one moment, as reported by its members."""

    name: str
    id: str
    #: The epoch of the current view, -1 before the first.
    epoch: int
    #: None while there is no leader.
    leader: MemberStatus | None
    replicas: tuple[MemberStatus, ...]
    acceptors: tuple[MemberStatus, ...]
    registries: tuple[MemberStatus, ...]
    gateways: tuple[MemberStatus, ...]
    #: Number of acceptors in the view, None before the first view. More may run during a resize.
    voters: int | None = None
    #: The objects whose calls raise ``Quarantined``.
    quarantined: tuple[Quarantine, ...] = ()
    #: How many nodes may fail at the same time, in the worst case, without stopping calls or losing data.
    tolerates_node_failures: int = 0
    #: How many failure domains, such as zones, may fail at the same time. None if ``failure_domain`` is not set.
    tolerates_domain_failures: int | None = None
    #: The reasons why the ensemble is not at full strength, short of memory, or less spread than the cluster allows;
    #: the ports of running members that cannot be reached; ``near_limits``; and ``drifting``.
    warnings: tuple[str, ...] = ()
    #: Whether members stay on the head node because the cluster has an autoscaler. More nodes would not be used.
    stays_on_head: bool = False
    #: The ids of the nodes that the cluster's autoscaler cannot remove, because they have members.
    nodes_kept_alive: tuple[str, ...] = ()
    #: Texts for operators, which do not affect ``is_ready``. They explain ``stays_on_head`` and ``nodes_kept_alive``
    #: and how to change them, name each slow method that delays other calls, and say why the archive is behind.
    #: They also name the objects that are replicated by state because they have differed, jumps of the clock, and
    #: the node of a present or former leader whose link is slow.
    #: The last ones name members that are starved of CPU, and say what does not work with this version of Ray.
    notes: tuple[str, ...] = ()
    #: How busy the leader's executor has been lately, and the methods that took most of its time.
    load: ExecutorLoad = ExecutorLoad()  # noqa: RUF009  # It is frozen.
    #: For how many seconds the archive has lacked something that was acknowledged; 0 if it lacks nothing. None without
    #: an archive, or without a leader.
    archive_lag_s: float | None = None
    #: Whether the members run in another cluster, which owns the archive. Only that cluster reports ``quarantined``.
    is_guest: bool = False
    #: The members' release of this package; None if none answers.
    release: str | None = None
    #: The number of processes with a session, by their release.
    callers: dict[str, int] = dataclasses.field(default_factory=dict, hash=False)
    #: Those of the ``warnings`` that are about a limit that is 80 % used, or a certificate in the last tenth of its
    #: life. They do not affect ``is_ready``: a readiness probe that failed for them would itself cause an outage.
    near_limits: tuple[str, ...] = ()
    #: The largest objects and families, as of the last snapshot. Empty in a guest's status.
    sizes: Sizes = Sizes()  # noqa: RUF009  # It is frozen.
    #: Those of the ``warnings`` that name a large object which differs between the replicas, so that its values may
    #: change in a failover. They do not affect ``is_ready`` either: all other objects are safe.
    drifting: tuple[str, ...] = ()

    @property
    def is_ready(self) -> bool:
        """Whether the ensemble is healthy, at full strength, caught up, and as well spread as the cluster allows."""
        return self.is_healthy and set(self.warnings) <= {*self.near_limits, *self.drifting}

    @property
    def has_quorum(self) -> bool:
        """Whether a majority of the view's acceptors is alive."""
        voters = len(self.acceptors) if self.voters is None else self.voters
        return 2 * sum(a.alive and a.in_view for a in self.acceptors) > voters

    @property
    def is_healthy(self) -> bool:
        """Whether calls are executed: there is a leader and a quorum. Single objects may be ``quarantined``."""
        return self.leader is not None and self.has_quorum


def gather_status(plan: Plan) -> EnsembleStatus:
    """Ask all members at once, and return what they report; wait about a second for those that do not answer.

    While members are starved of CPU the wait is longer, or they would seem dead. So is the wait for a leader.
    """
    if (relay := find_relay()) is not None:
        return relay.run(gather_status, plan)
    gateways = named_actors.gateways_of(plan)
    layout = gcs.find_layout(plan)
    nodes = ray_nodes.find_nodes()
    run = gcs.find_run(plan)
    starved = [] if run is None else starvation_notes(run, nodes)
    timeout_s = _STARVED_TIMEOUT_S if starved else member_requests.DESCRIBE_TIMEOUT_S
    reports, faults = member_requests.describe(plan, [*layout.members(plan.config), *gateways], timeout_s)
    replicas = [member for member in layout.members(plan.config) if member[0] is Role.REPLICA]
    is_any_silent = any(member not in reports and member not in faults for member in replicas)
    if is_any_silent and not any(report.is_leader for report in reports.values()):  # The leader may just be late.
        reports |= member_requests.find_leader(plan, replicas, _LATE_LEADER_S)
    own = _status_of(plan, Observed(plan.config, layout, nodes, reports), faults, gateways)
    own = dataclasses.replace(
        own, warnings=(*closed_port_warnings(find_unreached(plan, reports.values())), *own.warnings)
    )
    run = gcs.find_run(plan)  # It may have taken over meanwhile.
    if run is not None and run.is_guest:
        own = _status_of_guest(run, own)
    elif run is not None and run.obstacle and run.waits_for != Reason.WRITER:  # That has its own note.
        own = dataclasses.replace(own, notes=(*own.notes, run.obstacle))
    way_back = [run.way_back] if run is not None and run.way_back else []
    return dataclasses.replace(own, notes=(*own.notes, *way_back, *starved, *notes_on_ray()))


def _status_of_guest(run: Run, own: EnsembleStatus) -> EnsembleStatus:
    """Return the status of the owner's members, from their directory. ``own`` is the status of the guest's members."""
    plan = run.plan
    messenger = connection_to(plan.name, plan.ensemble, plan.clients_id).client.tracker.messenger
    until_s = time.monotonic() + _DIRECTORY_TIMEOUT_S
    while not (directory := messenger.listed).members and time.monotonic() < until_s:
        time.sleep(_LOOK_AGAIN_S)
    status = _status_of(plan, placement.observed_in(directory), {}, [])
    waiting = (*own.acceptors, *own.replicas, *own.registries) if run.has_members else ()
    absent = ", ".join(f"{each.role} {each.index}" for each in waiting if not each.alive)
    warning = [f"this cluster is not ready to take over without its own {absent}."] if absent else []
    part = "takes over after it" if run.has_members else "is only a client"
    note = f"the members run in another cluster, which owns {archive_requests.chain_of(plan)}. This one {part}."
    warnings = (*status.warnings, *warning)
    notes = (run.obstacle or note, *status.notes)
    return dataclasses.replace(status, gateways=own.gateways, warnings=warnings, notes=notes, is_guest=True)


def _status_of(
    plan: Plan, seen: Observed, faults: dict[named_actors.Key, str], found: list[named_actors.Key]
) -> EnsembleStatus:
    """Return the status that follows from members' reports and faults. ``found`` are the gateways."""
    nodes = [str(node) for _, node in found]
    members = seen.layout.members(seen.config)
    reports = seen.reports
    views = [report.view for key, report in reports.items() if key[0] is Role.REPLICA and report.view is not None]
    tried_last = max(reports.values(), key=lambda report: report.tried_slot, default=None)
    furthest = max(reports.values(), key=lambda report: (report.is_leader, report.applied_slot), default=None)
    unsaved = None if tried_last is None else tried_last.unsaved or None
    view = max(views, key=lambda view: view.epoch, default=None) or gcs.find_view(plan)
    statuses = [
        _member_status(
            role,
            index,
            reports.get((role, index)),
            view,
            fault=unsaved if role is Role.REPLICA and (role, index) in reports else faults.get((role, index)),
        )
        for role, index in members
    ]

    def of(role: Role) -> tuple[MemberStatus, ...]:
        return tuple(status for status in statuses if status.role == role.value)

    replicas = of(Role.REPLICA)
    gateways = []
    for node in nodes:
        report = reports.get((Role.GATEWAY, node))
        fault = faults.get((Role.GATEWAY, node))
        gateways.append(_member_status(Role.GATEWAY, gateway_index(node), report, view, node, fault))
    load = (furthest and furthest.load) or ExecutorLoad()
    archive = archive_requests.best_report(reports.values())
    has_ended = archive is not None and archive.is_ending
    return EnsembleStatus(
        name=plan.name,
        id=plan.ensemble,
        epoch=-1 if view is None else view.epoch,
        leader=next((replica for replica in replicas if replica.is_leader and not has_ended), None),
        replicas=replicas,
        acceptors=of(Role.ACCEPTOR),
        registries=of(Role.REGISTRY),
        gateways=tuple(gateways),
        voters=None if view is None else len(view.acceptors),
        quarantined=() if furthest is None else furthest.quarantined,
        tolerates_node_failures=max(0, seen.tolerance().nodes),
        tolerates_domain_failures=max(0, seen.tolerance().domains) if seen.config.failure_domain else None,
        warnings=(
            *placement.warnings_of(seen),
            *memory_warnings(reports.values()),
            *stall_warnings(reports.values()),
            *release_warnings(reports.values()),
            *(near_limits := limit_warnings(reports.values(), plan.config)),
            *(drifting := divergence_texts(furthest, are_warnings=True)),
        ),
        stays_on_head=seen.stays_on_head,
        nodes_kept_alive=tuple(seen.nodes_kept_alive),
        notes=(
            *placement.notes_of(seen),
            *slow_method_notes(load),
            *archive_notes(archive),
            *divergence_texts(furthest, are_warnings=False),
            *clock_notes(reports.values()),
            *dict.fromkeys(text for report in reports.values() for text in report.pickling_warnings),
            *slow_link_notes(reports.values()),
        ),
        load=load,
        near_limits=near_limits,
        drifting=drifting,
        sizes=max((each.sizes for each in reports.values()), key=lambda each: each.at_s, default=Sizes()),
        archive_lag_s=None if archive is None else archive.lag_s,
        release=None if furthest is None else furthest.release,
        callers={} if furthest is None else furthest.callers,
    )


def _member_status(
    role: Role,
    index: int,
    report: MemberReport | None,
    view: View | None,
    node: str | None = None,
    fault: str | None = None,
) -> MemberStatus:
    named = _named(role, index, view)
    if report is None:
        is_in = _is_in(role, index, view)
        return MemberStatus(role.value, index, named, node, None, None, alive=False, in_view=is_in, fault=fault)
    is_replica = role is Role.REPLICA
    return MemberStatus(
        role.value,
        index,
        report.member.incarnation,
        report.node_id,
        report.pid,
        report.address,
        alive=True,
        in_view=_is_in(role, index, view) and named in (None, report.member.incarnation),
        applied_slot=report.applied_slot if is_replica else None,
        is_leader=report.is_leader,
        executing=report.executing or None,
        fault=report.stopped or fault,
    )


def _named(role: Role, index: int, view: View | None) -> int | None:
    """Return the incarnation of acceptor ``index`` in ``view``; None if it is not in the view, or for other roles."""
    acceptors = view.acceptors if view is not None and role is Role.ACCEPTOR else ()
    return next((member.incarnation for member in acceptors if member.index == index), None)


def _is_in(role: Role, index: int, view: View | None) -> bool:
    if role is Role.REPLICA:
        return view is not None and index in view.replicas
    return _named(role, index, view) is not None


def await_answer(client: Client, timeout_s: float) -> None:
    """Wait until a leader with a majority answers a read. Raises QuorumLost."""
    try:
        client.call(Lookup(""), readonly=True, timeout_s=timeout_s)
    except (NoSuchObject, SessionExpired):  # These are answers: no object has this name.
        if client.is_gone:
            raise
    except CallTimeout as error:
        raise QuorumLost(f"The ensemble {client.boot.name!r} does not answer. {error}") from error
