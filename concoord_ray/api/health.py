"""Gather an ensemble's status from its members' reports."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass

from concoord_ray.archive.ownership import Reason
from concoord_ray.client_on_ray.ensemble_connection import connection_to, connections, find_relay
from concoord_ray.cluster import actors, archive_requests, gcs, placement
from concoord_ray.cluster.gcs import Plan, Run
from concoord_ray.cluster.placement import Layout, Observed
from concoord_ray.net.connection import HANDSHAKE_TIMEOUT_S
from concoord_ray.net.handshake import Address
from concoord_ray.paxos.messages import Role, View
from concoord_ray.protocol.commands import Quarantine
from concoord_ray.protocol.executor_results import ExecutorLoad, Sizes
from concoord_ray.protocol.reports import with_defaults_for_old_pickles
from concoord_ray.ray_private.self_test import untested_release
from concoord_ray.roles.limit_warnings import limit_warnings
from concoord_ray.roles.member_directory import ArchiveReport, MemberReport, gateway_index
from concoord_ray.roles.slow_log import advice_on

_LOOK_AGAIN_S = 0.1
#: How long the status waits for the members' answers while some are starved of CPU.
_STARVED_TIMEOUT_S = 10.0
#: How much longer the status waits for a silent replica, if no other says that it leads.
_LATE_LEADER_S = 4.0
#: A slow method is listed in ``EnsembleStatus.notes`` if it takes at least this share of the executor's time.
_NOTED_SHARE = 0.1
#: How long the status of a guest waits for the other cluster's directory.
_DIRECTORY_TIMEOUT_S = 3.0
#: The port of a running member counts as closed when it has not answered for this long.
_CLOSED_AFTER_S = 4.0
#: If the port is open after all, a further attempt has succeeded within this time.
_NEXT_ATTEMPT_S = 2.0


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
    gateways = actors.gateways_of(plan)
    layout = gcs.find_layout(plan)
    nodes = actors.find_nodes()
    run = gcs.find_run(plan)
    starved = [] if run is None else _starvation_notes(run, nodes)
    timeout_s = _STARVED_TIMEOUT_S if starved else actors.DESCRIBE_TIMEOUT_S
    reports, faults = actors.describe(plan, [*layout.members(plan.config), *gateways], timeout_s)
    replicas = [member for member in layout.members(plan.config) if member[0] is Role.REPLICA]
    is_any_silent = any(member not in reports and member not in faults for member in replicas)
    if is_any_silent and not any(report.is_leader for report in reports.values()):  # The leader may just be late.
        reports |= actors.find_leader(plan, replicas, _LATE_LEADER_S)
    own = _status_of(plan, Observed(plan.config, layout, nodes, reports), faults, gateways)
    own = dataclasses.replace(own, warnings=(*_closed_ports(_unreached(plan, reports.values())), *own.warnings))
    run = gcs.find_run(plan)  # It may have taken over meanwhile.
    if run is not None and run.is_guest:
        own = _status_of_guest(run, own)
    elif run is not None and run.obstacle and run.waits_for != Reason.WRITER:  # That has its own note.
        own = dataclasses.replace(own, notes=(*own.notes, run.obstacle))
    way_back = [run.way_back] if run is not None and run.way_back else []
    return dataclasses.replace(own, notes=(*own.notes, *way_back, *starved, *notes_on_ray()))


def find_closed_ports(plan: Plan) -> list[str]:
    """Return warnings about running members that other members, or this process, cannot connect to.

    Attempts to connect that are under way are waited for, which takes some seconds only if a port is closed. So is the
    attempt after a failed one, since the process that dialed may have been paused, or the member just restarted.
    """
    until_s = time.monotonic() + 2 * HANDSHAKE_TIMEOUT_S
    while True:
        members = [] if gcs.is_guest(plan) else actors.members_of(plan)
        unreached = list(_unreached(plan, actors.describe(plan, members).reports.values()))
        closed = _closed_ports(unreached)
        if not unreached or time.monotonic() > until_s:
            return closed
        if closed:
            until_s = min(until_s, time.monotonic() + _NEXT_ATTEMPT_S)
        time.sleep(_LOOK_AGAIN_S)


def _unreached(plan: Plan, reports: Collection[MemberReport]) -> Iterator[tuple[str, MemberReport, float]]:
    """Yield who waits for a running member's port to answer, that member's report, and for how many seconds."""
    running = {(each.member, each.address): each for each in reports}
    dialers = [(f"node {each.node_id:.8} ({each.address.host})", each.unreached) for each in reports]
    for connection in connections():
        if connection.plan.ensemble == plan.ensemble and connection.is_usable():
            own = connection.client.tracker.messenger.peers.unreached()
            dialers.append((f"this process on node {connection.node_id:.8}", own))
    for source, unreached in dialers:
        for member, address, for_s in unreached:
            if (member, address) in running:
                yield source, running[member, address], for_s


def _closed_ports(unreached: Iterable[tuple[str, MemberReport, float]]) -> list[str]:
    """Return a warning for each node that has running members whose ports have long not answered."""
    nodes: dict[str, tuple[set[str], set[str]]] = {}
    for source, target, for_s in unreached:
        if for_s >= _CLOSED_AFTER_S:
            sources, ports = nodes.setdefault(f"node {target.node_id:.8} ({target.address.host})", (set(), set()))
            sources.add(source)
            ports.add(f"port {target.address.port} ({target.member.role} {target.member.index})")
    return [
        f"{node} cannot be reached at {', '.join(sorted(ports))} from {', '.join(sorted(sources))}, although Ray "
        f"reaches it. Open the ports, or give others as ports=(low, high) to restart(), or to a first init()."
        for node, (sources, ports) in sorted(nodes.items())
    ]


def notes_on_ray() -> list[str]:
    """Return texts that say what no longer holds with this cluster's Ray, and whether it is newer than the tested ones.

    In the status they are not warnings, because a warning fails readiness probes, and no waiting would end them.
    """
    return [*untested_release(), *gcs.find_losses()]


def _starvation_notes(run: Run, nodes: Collection[str]) -> list[str]:
    """Return a note for each live node on which members are starved of CPU, with the remedy."""
    layout = run.layout or Layout.first(run.plan.config)
    names = dict[gcs.Starved, list[str]]()
    for role, index, starved in sorted(run.starved, key=lambda each: each[:2]):
        is_there = (role, index) in layout.members(run.plan.config) and layout.nodes[index] == starved.node_id
        if starved.node_id in nodes and (is_there or role is Role.GATEWAY):
            names.setdefault(starved, []).append(f"{role} {index}" if is_there else "the gateway")
    notes = []
    for starved, members in names.items():
        remedy = "Run less on that node, or choose other nodes with label_selector."
        if starved.niceness > 0:
            remedy = (
                f"They run at niceness {starved.niceness}, and may not change that. Set RAY_worker_niceness=0 where "
                f"Ray starts, or in the env_vars of concoord.init(runtime_env=...)."
            )
        notes.append(f"Other processes on node {starved.node_id:.8} starve {', '.join(members)} of CPU. {remedy}")
    return notes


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


def _status_of(plan: Plan, seen: Observed, faults: dict[actors.Key, str], found: list[actors.Key]) -> EnsembleStatus:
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
            *_memory_warnings(reports.values()),
            *_stalls(reports.values()),
            *_mixed_releases(reports.values()),
            *(near_limits := limit_warnings(reports.values(), plan.config)),
            *(drifting := _divergences(furthest, are_warnings=True)),
        ),
        stays_on_head=seen.stays_on_head,
        nodes_kept_alive=tuple(seen.nodes_kept_alive),
        notes=(
            *placement.notes_of(seen),
            *_slow_methods(load),
            *_archive_notes(archive),
            *_divergences(furthest, are_warnings=False),
            *_clock_notes(reports.values()),
            *dict.fromkeys(text for report in reports.values() for text in report.pickling_warnings),
            *_slow_links(reports.values()),
        ),
        load=load,
        near_limits=near_limits,
        drifting=drifting,
        sizes=max((each.sizes for each in reports.values()), key=lambda each: each.at_s, default=Sizes()),
        archive_lag_s=None if archive is None else archive.lag_s,
        release=None if furthest is None else furthest.release,
        callers={} if furthest is None else furthest.callers,
    )


def _mixed_releases(reports: Iterable[MemberReport]) -> list[str]:
    """Return a warning if Ray has restarted a member with a package that was updated on its node meanwhile."""
    releases = sorted({each.release for each in reports if each.member.role is not Role.GATEWAY})
    text = f"Members have the releases {' and '.join(releases)}, and refuse each other. Call concoord.restart()."
    return [text] if len(releases) > 1 else []


def _archive_notes(report: ArchiveReport | None) -> list[str]:
    """Return the texts for ``EnsembleStatus.notes`` about an archive that is behind or failing, or a run that ends.

    They are not warnings, because a warning fails readiness probes, and trouble with the bucket must not stop calls.
    """
    if report is not None and report.is_ending:
        ending = report.fenced or "This run serves no more calls: it hands over to the archive."
        return [f"{ending} {report.error}".strip()]
    if report is None or not (report.error or report.is_late):
        return []
    return [f"The archive is {report.lag_s:.0f} s behind. {report.error}".strip()]


def _divergences(report: MemberReport | None, *, are_warnings: bool) -> tuple[str, ...]:
    """Return the warnings, or the notes, about objects that have differed between the replicas."""
    notes = () if report is None else report.divergences
    return tuple(note.text for note in notes if note.is_warning == are_warnings)


def _clock_notes(reports: Iterable[MemberReport]) -> list[str]:
    """Return a note for each replica that has lately seen wall time jump while it led."""
    return [
        f"The leader's clock has jumped {'; then '.join(each.clock_jumps)}. concoord.now() has followed it, and timers "
        f"and ttls are not affected. Check that the nodes' clocks are synchronized."
        for each in reports
        if each.clock_jumps
    ]


def _slow_links(reports: Iterable[MemberReport]) -> list[str]:
    return [
        f"Replica {each.member.index} on node {each.node_id:.8} ({each.address.host}) has a slow link: "
        f"{each.slow_link}. {'It leads, so all calls wait for it' if each.is_leader else 'It no longer leads'}."
        for each in reports
        if each.slow_link
    ]


def _memory_warnings(reports: Iterable[MemberReport]) -> list[str]:
    short = sorted((each.member.index, each.memory_warning) for each in reports if each.memory_warning)
    return [f"Replica {index} is short of memory: {warning}" for index, warning in short]


def _stalls(reports: Collection[MemberReport]) -> list[str]:
    """Return a warning for each replica whose executor is stuck at a slot that another replica has executed."""
    furthest = max((each.applied_slot for each in reports), default=0)
    return [
        f"The executor of replica {each.member.index}, a child of process {each.pid}, is stuck at slot "
        f"{each.stuck_slot}, which another replica has passed. If it stays so, it is replaced."
        for each in reports
        if each.stuck_slot is not None and each.stuck_slot < furthest
    ]


def _slow_methods(load: ExecutorLoad) -> list[str]:
    slow = [each for each in load.methods if each.longest_s and each.share >= _NOTED_SHARE]
    return [f"{each.method} is slow, up to {each.longest_s:.2f} s a call. {advice_on(each.method)}" for each in slow]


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
