"""Build an ``EnsembleStatus`` from the members' reports. ``ensembles.status_warnings`` writes its texts.

A *view* is a membership configuration. A *guest* is a cluster that stands by while another cluster, the owner of their
shared archive, runs the ensemble. A *gateway* is a per-node actor that supplies ObjectRefs to callers. A *run* is one
start-to-stop lifetime of the ensemble. *Warnings* make it unready, unless ``near_limits`` or ``drifting`` (replica
divergence) lists them too. *Notices* (``notes``) only inform.
"""

from __future__ import annotations

import dataclasses
import time
from dataclasses import dataclass

from concoord_ray.api.ensembles.closed_ports import closed_port_warnings, find_unreached
from concoord_ray.api.ensembles.status_warnings import (
    member_notices,
    member_warnings,
    restart_notices,
    run_notices,
    starvation_notices,
    version_notices,
)
from concoord_ray.api.outgoing_calls import dispatcher_warnings, outgoing_notices
from concoord_ray.client.client_thread import Client
from concoord_ray.errors import CallTimeout, NoSuchObject, QuorumLost, SessionExpired
from concoord_ray.errors.advice import with_ensemble
from concoord_ray.on_ray.caller.ensemble_connection import connection_to, find_relay
from concoord_ray.on_ray.cluster import archive_requests, member_requests, named_actors
from concoord_ray.on_ray.cluster.placement import placement, ray_nodes
from concoord_ray.on_ray.cluster.placement.placement import Observed
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.on_ray.cluster.records.gcs import Run
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.paxos.messages import Role, View
from concoord_ray.protocol.commands import Lookup, Quarantine
from concoord_ray.protocol.executor_results import ExecutorLoad, Sizes
from concoord_ray.protocol.net.handshake import Address
from concoord_ray.roles.messaging.member_directory import MemberReport, gateway_index
from concoord_ray.roles.telemetry.limit_warnings import limit_warnings

_POLL_INTERVAL_S = 0.1
#: How long ``status`` waits for the members' reports while some members are starved of CPU.
_STARVED_TIMEOUT_S = 10.0
#: How much longer ``status`` waits for a silent replica if no other replica reports being the leader.
_LATE_LEADER_S = 4.0
#: How long a guest's ``status`` waits for the owner cluster's directory of members.
_DIRECTORY_TIMEOUT_S = 3.0


@dataclass(frozen=True, slots=True)
class MemberStatus:
    """The status of one member of an ensemble.

    If the member does not respond, the fields after ``index`` come from the ensemble's membership list, or are None.

    Examples:
        ```py
        for member in concoord.status().replicas:
            print(member.index, member.alive, member.is_leader)
        ```
    """

    #: The member's role: "replica", "acceptor", "registry" or "gateway".
    role: str
    #: The member's index. It grows by 100 with each move to another node: replica 102 has replaced replica 2.
    index: int
    #: Distinguishes the member from a predecessor with the same index. It changes when the member starts without data.
    incarnation: int | None
    #: The id of the member's Ray node.
    node_id: str | None
    #: The id of the member's process.
    pid: int | None
    #: The host and port on which the member listens.
    address: Address | None
    #: Whether the member responded.
    alive: bool
    #: Whether the member belongs to the current membership (the view). An acceptor that restarted without its data
    #: votes only after a reconfiguration has added it.
    in_view: bool
    #: For a replica, the first slot of the log that it has not applied yet.
    applied_slot: int | None = None
    #: Whether the member is the leading replica.
    is_leader: bool = False
    #: For a replica, the "object.method" that has been running for longer than a second, if any.
    executing: str | None = None
    #: The member's fault, if known. For a dead member, this is usually a disk error. A live replica has a fault if it
    #: cannot execute a slot, or if an object cannot be saved in a snapshot. In the second case the text names the
    #: object, and a lost replica may be impossible to replace.
    fault: str | None = None


@dataclass(frozen=True, slots=True)
class EnsembleStatus:
    """The status of an ensemble, as returned by ``concoord.status``.

    Examples:
        ```py
        status = concoord.status()
        print(status.has_quorum, status.tolerates_node_failures)
        ```
    """

    #: The ensemble's name.
    name: str
    #: The ensemble's unique id.
    id: str
    #: The number of the current membership (the view), which grows with each reconfiguration. It is -1 before the
    #: first.
    epoch: int
    #: The leading replica, or None while there is no leader, or the leader has to wait for the archive.
    leader: MemberStatus | None
    #: The members that execute calls.
    replicas: tuple[MemberStatus, ...]
    #: The members that store the log.
    acceptors: tuple[MemberStatus, ...]
    #: The members that keep the members' addresses.
    registries: tuple[MemberStatus, ...]
    #: The actors, one on each node with callers, that supply the ObjectRefs of ``.remote()``.
    gateways: tuple[MemberStatus, ...]
    #: Number of acceptors in the view, None before the first view. More may run during a resize.
    voters: int | None = None
    #: The objects whose calls raise ``Quarantined``.
    quarantined: tuple[Quarantine, ...] = ()
    #: How many nodes may fail at the same time, in the worst case, without stopping calls or losing data.
    tolerates_node_failures: int = 0
    #: How many failure domains, such as zones, may fail at the same time. None if ``failure_domain`` is not set.
    tolerates_domain_failures: int | None = None
    #: Problems that need attention: missing members, low memory, members that are less spread out than the cluster
    #: allows, and unreachable ports. It includes ``near_limits`` and ``drifting``.
    warnings: tuple[str, ...] = ()
    #: Whether members stay on the head node because the cluster has an autoscaler. More nodes would not be used.
    stays_on_head: bool = False
    #: The ids of the nodes that the cluster's autoscaler cannot remove, because they have members.
    nodes_kept_alive: tuple[str, ...] = ()
    #: Information for operators that does not affect ``is_ready``: why members stay on the head node or keep nodes
    #: alive, slow methods, why the archive lags, clock jumps, a leader's slow network link, members that are starved of
    #: CPU, and features that do not work with this version of Ray.
    notes: tuple[str, ...] = ()
    #: How busy the leader's executor has been recently, and the methods that took most of its time.
    load: ExecutorLoad = ExecutorLoad()  # noqa: RUF009  # It is frozen.
    #: The age in seconds of the oldest executed call that is not in the archive yet, or 0 if there is none. None if
    #: there is no archive or no leader.
    archive_lag_s: float | None = None
    #: Whether the members run in another cluster, which owns the archive. Only that cluster reports ``quarantined``.
    is_guest: bool = False
    #: The release of this package that the members run, or None if no member responds.
    release: str | None = None
    #: The number of processes with a session, by their release.
    callers: dict[str, int] = dataclasses.field(default_factory=dict, hash=False)
    #: The ``warnings`` about a limit that is 80% used, a certificate in the last tenth of its life, or many dispatchers
    #: of finished jobs. They do not affect ``is_ready``, because a failing readiness probe would cause an outage.
    near_limits: tuple[str, ...] = ()
    #: The largest objects and families, as of the last snapshot. Empty in a guest's status.
    sizes: Sizes = Sizes()  # noqa: RUF009  # It is frozen.
    #: The ``warnings`` about objects whose state differs between replicas, and so may change in a failover. They do not
    #: affect ``is_ready``, because all other objects are safe.
    drifting: tuple[str, ...] = ()

    @property
    def is_ready(self) -> bool:
        """Whether the ensemble is healthy, at full strength, caught up, and as well spread as the cluster allows."""
        return self.is_healthy and set(self.warnings) <= {*self.near_limits, *self.drifting}

    @property
    def has_quorum(self) -> bool:
        """Whether a majority of the current acceptors is alive, so that calls can be committed."""
        voters = len(self.acceptors) if self.voters is None else self.voters
        return 2 * sum(acceptor.alive and acceptor.in_view for acceptor in self.acceptors) > voters

    @property
    def is_healthy(self) -> bool:
        """Whether the ensemble has a leader and a quorum, and so serves calls. Objects may still be ``quarantined``."""
        return self.leader is not None and self.has_quorum


def gather_status(plan: Plan) -> EnsembleStatus:
    """Query all members in parallel, with a timeout of about a second, and combine their reports into a status.

    The wait is longer if members are starved of CPU, or if a silent replica may be the leader: they would seem dead.
    """
    if (relay := find_relay()) is not None:  # Under Ray Client, run this function on the cluster.
        return relay.run(gather_status, plan)
    gateways = named_actors.gateways_of(plan)
    layout = gcs.find_layout(plan)  # The members, and their nodes.
    nodes = ray_nodes.find_nodes()
    run = gcs.find_run(plan)
    starved = [] if run is None else starvation_notices(run, nodes)
    timeout_s = _STARVED_TIMEOUT_S if starved else member_requests.DESCRIBE_TIMEOUT_S
    reports, faults = member_requests.describe(plan, [*layout.members(plan.config), *gateways], timeout_s)
    replicas = [(role, index) for role, index in layout.members(plan.config) if role is Role.REPLICA]
    is_any_silent = any(replica not in reports and replica not in faults for replica in replicas)
    if is_any_silent and not any(report.is_leader for report in reports.values()):  # The leader may just be late.
        reports |= member_requests.find_leader(plan, replicas, _LATE_LEADER_S)
    status = _status_of(plan, Observed(plan.config, layout, nodes, reports), faults, gateways)
    closed_ports = closed_port_warnings(find_unreached(plan, reports.values()))
    dispatcher_texts = dispatcher_warnings(plan)  # About idle task-submitting actors that finished jobs left behind.
    warnings = (*closed_ports, *status.warnings, *dispatcher_texts)
    status = dataclasses.replace(status, warnings=warnings, near_limits=status.near_limits + dispatcher_texts)
    if status.leader is not None and status.has_quorum:  # The notices about objects' Ray calls need a leader's reply.
        notices = outgoing_notices(plan, has_unserved_jobs=any(report.unserved_jobs for report in reports.values()))
        status = dataclasses.replace(status, notes=(*status.notes, *notices))
    run = gcs.find_run(plan)  # Read it again: this cluster may have taken over meanwhile.
    if run is not None and run.is_guest:
        status = _status_of_guest(run, status)
    last_notices = (*run_notices(run), *restart_notices(plan.name), *starved, *version_notices())
    notices = [with_ensemble(note, plan.name) for note in (*status.notes, *last_notices)]
    return dataclasses.replace(status, notes=tuple(notices))


def _status_of_guest(run: Run, local: EnsembleStatus) -> EnsembleStatus:
    """Return a guest's status, which describes the owner's members. ``local`` describes the guest's own members.

    The guest's own members are idle standbys, so they appear only in a warning if some are down.
    """
    plan = run.plan
    messenger = connection_to(plan.name, plan.ensemble, plan.clients_id).client.tracker.messenger
    until_s = time.monotonic() + _DIRECTORY_TIMEOUT_S
    while not messenger.listed.members and time.monotonic() < until_s:  # Await the owner's member directory.
        time.sleep(_POLL_INTERVAL_S)
    status = _status_of(plan, placement.observed_in(messenger.listed), faults={}, gateways=[])
    standbys = (*local.acceptors, *local.replicas, *local.registries) if run.has_members else ()
    absent = ", ".join(f"{member.role} {member.index}" for member in standbys if not member.alive)
    warning = [f"this cluster is not ready to take over without its own {absent}."] if absent else []
    role_text = "takes over after it" if run.has_members else "is only a client"
    notice = f"the members run in another cluster, which owns {archive_requests.chain_of(plan)}. This one {role_text}."
    warnings = (*status.warnings, *warning)
    notices = (run.obstacle or notice, *status.notes)  # ``obstacle`` says what blocks a hand-over, if anything.
    return dataclasses.replace(status, gateways=local.gateways, warnings=warnings, notes=notices, is_guest=True)


def _status_of(
    plan: Plan, observed: Observed, faults: dict[named_actors.Key, str], gateways: list[named_actors.Key]
) -> EnsembleStatus:
    """Build the status from the members' reports, and from the ``faults`` of the members that cannot report."""
    reports = observed.reports.values()
    view = _newest_view(plan, observed)
    members = _member_statuses(observed, faults, view)
    replicas = _with_role(members, Role.REPLICA)
    # Describe the replicated state from the leader's report, or without a leader, from the most advanced replica's.
    furthest = max(reports, key=lambda report: (report.is_leader, report.applied_slot), default=None)
    load = (furthest and furthest.load) or ExecutorLoad()
    archive = archive_requests.best_report(reports)
    is_serving = archive is None or not (archive.is_ending or archive.holds_up_calls)
    near_limits = limit_warnings(reports, plan.config) + (() if furthest is None else furthest.state_warnings)
    drifting = () if furthest is None else tuple(warning.text for warning in furthest.divergences)
    tolerance = observed.tolerance()  # How many nodes or zones may fail. Clamped to 0 below.
    return EnsembleStatus(
        name=plan.name,
        id=plan.ensemble,
        epoch=-1 if view is None else view.epoch,
        leader=next((replica for replica in replicas if replica.is_leader and is_serving), None),
        replicas=replicas,
        acceptors=_with_role(members, Role.ACCEPTOR),
        registries=_with_role(members, Role.REGISTRY),
        gateways=tuple(_gateway_status(str(node), observed, faults) for _, node in gateways),
        voters=None if view is None else len(view.acceptors),
        quarantined=() if furthest is None else furthest.quarantined,
        tolerates_node_failures=max(0, tolerance.nodes),
        tolerates_domain_failures=max(0, tolerance.domains) if observed.config.failure_domain else None,
        warnings=(*member_warnings(observed), *near_limits, *drifting),
        stays_on_head=observed.stays_on_head,
        nodes_kept_alive=tuple(observed.pinned_nodes),
        notes=member_notices(observed, furthest, load, archive),
        load=load,
        near_limits=near_limits,
        drifting=drifting,
        sizes=max((report.sizes for report in reports), key=lambda sizes: sizes.at_s, default=Sizes()),  # The newest.
        archive_lag_s=None if archive is None else archive.lag_s,
        release=None if furthest is None else furthest.release,
        callers={} if furthest is None else furthest.callers,
    )


def _newest_view(plan: Plan, observed: Observed) -> View | None:
    """Return the newest view that a replica reports, or else the one in the GCS."""
    views = [
        report.view
        for (role, _), report in observed.reports.items()
        if role is Role.REPLICA and report.view is not None
    ]
    return max(views, key=lambda view: view.epoch, default=None) or gcs.find_view(plan)


def _member_statuses(observed: Observed, faults: dict[named_actors.Key, str], view: View | None) -> list[MemberStatus]:
    """Return the status of each acceptor, replica and registry of the layout."""
    # All replicas hold the same objects, so an object that failed the latest snapshot attempt is a fault of them all.
    latest_attempt = max(observed.reports.values(), key=lambda report: report.tried_slot, default=None)
    unsaved = None if latest_attempt is None else latest_attempt.unsaved or None
    statuses = []
    for role, index in observed.layout.members(observed.config):
        report = observed.reports.get((role, index))
        fault = unsaved if role is Role.REPLICA and report is not None else faults.get((role, index))
        statuses.append(_member_status(role, index, report, view, fault=fault))
    return statuses


def _gateway_status(node_id: str, observed: Observed, faults: dict[named_actors.Key, str]) -> MemberStatus:
    key = Role.GATEWAY, node_id
    report = observed.reports.get(key)
    return _member_status(Role.GATEWAY, gateway_index(node_id), report, None, node_id=node_id, fault=faults.get(key))


def _with_role(members: list[MemberStatus], role: Role) -> tuple[MemberStatus, ...]:
    return tuple(member for member in members if member.role == role.value)


def _member_status(
    role: Role,
    index: int,
    report: MemberReport | None,
    view: View | None,
    *,
    node_id: str | None = None,
    fault: str | None = None,
) -> MemberStatus:
    """Return one member's status from its report, or from the view and ``node_id`` if it has not answered."""
    incarnation_in_view = _incarnation_in_view(role, index, view)  # None unless it is an acceptor in the view.
    is_index_in_view = _is_index_in_view(role, index, view)
    if report is None:
        return MemberStatus(
            role=role.value,
            index=index,
            incarnation=incarnation_in_view,
            node_id=node_id,
            pid=None,
            address=None,
            alive=False,
            in_view=is_index_in_view,
            fault=fault,
        )
    return MemberStatus(
        role=role.value,
        index=index,
        incarnation=report.member.incarnation,
        node_id=report.node_id,
        pid=report.pid,
        address=report.address,
        alive=True,
        # An acceptor that restarted without its data keeps its index, but its new incarnation is not in the view.
        in_view=is_index_in_view and incarnation_in_view in (None, report.member.incarnation),
        applied_slot=report.applied_slot if role is Role.REPLICA else None,
        is_leader=report.is_leader,
        executing=report.executing or None,  # A method that has been running for over a second.
        fault=report.stopped or fault,  # ``stopped`` describes a fault in user code that halts a replica.
    )


def _incarnation_in_view(role: Role, index: int, view: View | None) -> int | None:
    """Return the incarnation of acceptor ``index`` in ``view``; None if it is not in the view, or for other roles."""
    acceptors = view.acceptors if view is not None and role is Role.ACCEPTOR else ()
    return next((member.incarnation for member in acceptors if member.index == index), None)


def _is_index_in_view(role: Role, index: int, view: View | None) -> bool:
    if role is Role.REPLICA:
        return view is not None and index in view.replicas
    return _incarnation_in_view(role, index, view) is not None


def await_leader_reply(client: Client, timeout_s: float) -> None:
    """Wait until a leader with a majority answers a read. Raises QuorumLost."""
    try:
        client.call(Lookup(""), readonly=True, timeout_s=timeout_s)
    except (NoSuchObject, SessionExpired):  # These are replies from the leader. No object has the empty name.
        if client.is_gone:
            raise
    except CallTimeout as error:
        raise QuorumLost(f"The ensemble {client.boot.name!r} does not answer. {error}") from error
