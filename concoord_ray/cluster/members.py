"""Start, resize and stop the members of an ensemble, and tell their state.

Invariants of a resize:

- The size record (``records.put_size``) names at least every member that the log may name. It grows before the log is
  told, and shrinks when the new size is reached, or when the log certainly was not told and everything started for it
  is gone. So a size that cannot be placed leaves nothing behind, and any other can follow.
- Only members of the new size are started. An interrupted resize may have left an impossible size in the record, until
  the end of the next resize.
- One resize runs at a time: stopping a member that another has just started could cost that one its majority. The lock
  is an actor name, which Ray gives only once; the actor ends with the process that made it.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import ray
from ray.util.placement_group import PlacementGroup
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from concoord_ray.client.client import Client
from concoord_ray.cluster import actors, records
from concoord_ray.cluster.attachment import attachment_to
from concoord_ray.cluster.records import Phase, Plan
from concoord_ray.cluster.restart import retire
from concoord_ray.config import MAX_MEMBERS
from concoord_ray.errors import CallTimeout, ConfigurationError, Overloaded, QuorumLost, SessionExpired
from concoord_ray.net.handshake import Address
from concoord_ray.net.sockets import CLOSE_TIMEOUT_S
from concoord_ray.paxos.membership import Size, is_reached
from concoord_ray.paxos.messages import Role, View
from concoord_ray.roles.directory import MemberReport, gateway_index
from concoord_ray.rsm.command import Quarantine, Resize
from concoord_ray.rsm.snapshot import header as snapshot_header

logger = logging.getLogger(__name__)

_LOOK_AGAIN_S = 0.1
#: Interval of checks, while waiting for placement, that the ensemble is still to be started.
_LOOK_S = 1.0
#: Timeout of a shutdown for the gateways, which first tell all waiting callers.
_LEAVE_TIMEOUT_S = 10.0

#: After these errors the command certainly is not in the log.
_NOT_PROPOSED = (ConfigurationError, Overloaded, QuorumLost, SessionExpired)

_remote: Any = ray.remote


def start_members(plan: Plan, size: Size, nodes: Mapping[int, str], until_s: float) -> list[tuple[Role, int]]:
    """Start every missing actor, each in a bundle of the first group or in a group of its own.

    ``nodes`` says where indices are wanted, for example because their data are there. Then each index has a group of
    its own: the first group could be bound to these nodes, but could not leave them when they are lost.
    """
    bundles: list[tuple[PlacementGroup, int]] = []
    indices = range(actors.bundles_of(plan, size))
    first = actors.first_group_of(plan)
    if not first and not nodes and not actors.groups_of(plan, indices):
        first = [actors.create_group(plan, size)]
    used = dict(nodes)
    for group in first:
        _await_group(plan, group, until_s)
        used.update(enumerate(actors.nodes_of(group)))
        bundles += [(group, bundle) for bundle in range(group.bundle_count)]
    is_apart = plan.config.placement == "STRICT_SPREAD"
    for index in indices[len(bundles) :]:
        others = {node for other, node in used.items() if other != index and is_apart}
        wanted = nodes.get(index, "")
        group = actors.create_group_for(plan, index, wanted, others)
        _await_group(plan, group, until_s)
        for node in actors.nodes_of(group):  # Empty if the group has lost its place again.
            used[index] = node
            if node != wanted and wanted:
                text = "members %d of %r start on node %s, not where they are wanted: node %s is gone or has no room"
                logger.warning(text, index, plan.name, node, wanted)
        bundles.append((group, 0))
    members = actors.members_of(plan, size)
    # All others look for the registries, and replicas take longer to start than acceptors.
    for role, index in reversed(members):
        actors.create_role(plan, role, index, *bundles[index])
    return members


def build(plan: Plan, until_s: float, seed: bytes = b"") -> None:
    """Start every missing actor, with its data if a node has them; decide the first view; mark the ensemble as running.

    With a ``seed``, a snapshot, the log begins where the snapshot ends. Only the process that has the seed builds a
    recovered ensemble; others wait for the view, since without the state they would begin an empty ensemble.

    Raises ConfigurationError if the members do not start in time, or if the ensemble is stopped meanwhile. Then nothing
    that was started here is left, unless other processes may go on with it.
    """
    run = records.find_run(plan)
    if run is None or run.phase is Phase.ENDING:
        raise _stopped(plan)
    try:
        if plan.generation and not seed and run.view is None:
            _await_recovery(plan, until_s)
        elif run.nodes or run.view is None:
            _build(plan, until_s, run.nodes, seed)
    except BaseException:
        if not records.is_held_by(plan):  # The process that stopped it may have missed what was started since.
            destroy(plan)
        raise
    if not records.mark_running(plan):
        destroy(plan)
        raise _stopped(plan)


def _stopped(plan: Plan) -> ConfigurationError:
    return ConfigurationError(
        f"The ensemble {plan.name!r} was stopped while it was starting, or whoever began to start it has given up. "
        f"Call concoord.init({plan.name!r}) to start it again."
    )


def _build(plan: Plan, until_s: float, nodes: Mapping[int, str], seed: bytes) -> None:
    size = records.find_size(plan)
    members = start_members(plan, size, nodes, until_s)
    reports = _first_reports(plan, members, until_s)
    view = records.find_view(plan)
    first_slot = snapshot_header(seed).next_slot if seed else 0
    if view is None:
        if seed:
            actors.seed(plan, size, seed, max(1.0, until_s - time.monotonic()))
        acceptors = tuple(reports[key].member for key in members if key[0] is Role.ACCEPTOR)
        view = records.propose_view(plan, View(0, acceptors, tuple(range(size.replicas)), first_slot))
        actors.announce_view(plan, members)
    if seed and view.first_slot != first_slot:
        raise ConfigurationError(
            f"The ensemble {plan.name!r} was begun by somebody else, at slot {view.first_slot}, not {first_slot}. Look "
            f"who does that, and call concoord.recover({plan.name!r}) again."
        )


def _await_recovery(plan: Plan, until_s: float) -> None:
    """Wait until the process that recovers the ensemble has decided its first view."""
    while records.find_view(plan) is None:
        if not records.is_held_by(plan):
            return
        if time.monotonic() > until_s:
            state = "" if plan.rescued is None else f"Its state is in {plan.rescued}. "
            source = ", source=..." if plan.rescued is None else ""
            raise ConfigurationError(
                f"A recovery of the ensemble {plan.name!r} has begun and not ended. {state}If whoever began it has "
                f"died, call concoord.recover({plan.name!r}{source}) again; or concoord.shutdown({plan.name!r}), if "
                f"that state is not needed."
            )
        time.sleep(_LOOK_AGAIN_S)


def destroy(plan: Plan, following: Plan | None = None) -> None:
    """Kill every actor, then remove the groups: in the other order Ray would restart the actors for ever.

    Waiting callers are told first. The gateways go last, after the processes that call through them have learned that
    the ensemble is gone; a later call would end with Ray's own error. ``following`` takes the name next. Safe to repeat
    at any time: only this run of the ensemble is touched.
    """
    records.mark_ending(plan)
    gateways = _announce_shutdown(plan)
    names = {plan.actor_name(*gateway) for gateway in actors.gateways_of(plan)}
    for actor_name in actors.actor_names(plan):
        if actor_name not in names:
            actors.kill(actor_name)
    for group in actors.all_groups_of(plan):
        ray.util.remove_placement_group(group)
    _wait([gateway.alone.remote() for gateway in gateways], CLOSE_TIMEOUT_S)
    for actor_name in actors.actor_names(plan):
        actors.kill(actor_name)
    records.erase(plan, following)
    _sweep(plan.name)


def _sweep(name: str) -> None:
    """Stop what is left of ended runs: a slow process may have started it after everything was stopped.

    A run has actors only after it has come to hold the name, and it never holds the name again. So whatever was listed
    before reading who holds the name, and is not of that run, belongs to nobody.
    """
    found, groups = actors.all_names(name), actors.group_names(name)
    held = records.find_plan(name)
    for actor_name in found:
        if held is None or not held.has_actor(actor_name):
            actors.kill(actor_name)
    for group in actors.existing(g for g in groups if held is None or not held.has_group(g)):
        ray.util.remove_placement_group(group)


def _announce_shutdown(plan: Plan) -> list[Any]:
    """Have the gateways tell waiting callers that the ensemble is gone; return those gateways that did it in time.

    Gateways of lost nodes are not waited for.
    """
    alive: Any = ray.nodes  # It has no types.
    nodes = {node["NodeID"] for node in alive() if node["Alive"]}
    leaving = {}
    for role, node in actors.gateways_of(plan):
        with contextlib.suppress(ValueError):  # Another process stops the ensemble too.
            gateway = ray.get_actor(plan.actor_name(role, node), namespace=records.NAMESPACE)
            if node in nodes:
                leaving[gateway.leave.remote()] = gateway
    return [leaving[ref] for ref in _wait(list(leaving), _LEAVE_TIMEOUT_S)]


def _wait(refs: list[Any], timeout_s: float) -> list[Any]:
    return ray.wait(refs, num_returns=len(refs), timeout=timeout_s)[0] if refs else []


def _await_group(plan: Plan, group: PlacementGroup, until_s: float) -> None:
    while not group.wait(min(_LOOK_S, max(0.1, until_s - time.monotonic()))):
        if not records.is_held_by(plan):
            raise _stopped(plan)
        if time.monotonic() > until_s:
            raise _unplaced(plan)


def _unplaced(plan: Plan) -> ConfigurationError:
    if plan.config.placement == "STRICT_SPREAD":
        why = "it needs a node for each acceptor and replica. Add nodes, or use placement='SPREAD'."
    else:
        why = "no node has memory left for them, in Ray's own account of it. 'ray status' shows who has how much."
    return ConfigurationError(
        f"Ray could not place all members of the ensemble {plan.name!r} with placement={plan.config.placement}: {why}"
    )


def _first_reports(plan: Plan, members: list[tuple[Role, int]], until_s: float) -> dict[actors.Key, MemberReport]:
    """Return every member's first report.

    An ensemble that has a view starts without members that a broken disk keeps from starting; these keep trying.
    """
    while True:
        reports, faults = actors.describe(plan, members)
        missing = [key for key in members if key not in reports]
        if not missing:
            return reports
        if not records.is_held_by(plan):
            raise _stopped(plan)
        names = ", ".join(f"{role} {index}" for role, index in missing)
        if all(key in faults for key in missing):
            # One disk has the directories of many members: report its fault once.
            alike: dict[str, str] = {}
            for role, index in missing:
                alike.setdefault(faults[role, index].replace(f"{role}-{index}", ""), faults[role, index])
            reasons = " ".join(alike.values())
            if records.find_view(plan) is None:
                raise ConfigurationError(f"The ensemble {plan.name!r} cannot start for want of {names}: {reasons}")
            logger.warning("%r starts without %s: %s", plan.name, names, reasons)
            return reports
        if time.monotonic() > until_s:
            raise ConfigurationError(
                f"{names} of the ensemble {plan.name!r} did not start in time. Ray's log of the actors (ray logs "
                f"actor) says why; is concoord_ray installed on every node?"
            )
        time.sleep(_LOOK_AGAIN_S)


def resize(
    plan: Plan, replicas: int | None, acceptors: int | None, timeout_s: float, *, node: str = ""
) -> EnsembleStatus:
    """See ``Ensemble.resize``. New members are placed on ``node``, if that has room for them."""
    until_s = time.monotonic() + timeout_s
    for number in (replicas, acceptors):
        if number is not None and (type(number) is not int or not 1 <= number <= MAX_MEMBERS):
            raise ConfigurationError(
                f"resize to {number!r}: give whole numbers from 1 to {MAX_MEMBERS}; an ensemble needs one of each."
            )
    attachment = attachment_to(plan.name, plan.ensemble)
    if attachment.plan.ensemble != plan.ensemble:
        raise _shut_down(plan)
    plan = attachment.plan  # A later run may hold the name: start members of that one.
    with _resize_lock(plan, until_s):
        if not records.is_held_by(plan):
            raise _shut_down(plan)
        try:
            slot, new = _propose_resize(plan, attachment.client, acceptors, replicas, node, until_s)
            both = _extend_size_record(plan, new)
            start_members(plan, new, {}, until_s)
            _await_size(plan, new, slot, until_s)
            _stop_surplus(plan, both, new)
        except BaseException:
            if not records.is_held_by(plan):  # The process that stopped it may have missed what was started since.
                destroy(plan)
            raise
    return gather_status(plan)


def _shut_down(plan: Plan) -> ConfigurationError:
    return ConfigurationError(
        f"The ensemble {plan.name!r} that was to be resized was shut down; what has that name now, if anything, is "
        f"another, or was started again. Call concoord.init({plan.name!r}), and resize what that gives."
    )


@contextlib.contextmanager
def _resize_lock(plan: Plan, until_s: float) -> Iterator[None]:
    """Hold the lock that allows one resize of the ensemble at a time."""
    claim = _claimed(plan, until_s)
    try:
        yield
    finally:
        ray.kill(claim)


def _claimed(plan: Plan, until_s: float) -> Any:
    here = NodeAffinitySchedulingStrategy(ray.get_runtime_context().get_node_id(), soft=False)
    options = {"name": plan.actor_name(Role.CLIENT, "resizing"), "namespace": records.NAMESPACE, "max_restarts": -1}
    while True:
        try:
            return _lock_actor.options(**options, num_cpus=0, scheduling_strategy=here).remote()
        except ValueError as error:  # Another process holds the lock.
            if time.monotonic() > until_s:
                raise CallTimeout(
                    f"Somebody else has been resizing the ensemble {plan.name!r} all this time, so this resizing has "
                    f"not begun. Try again when that one has ended."
                ) from error
        time.sleep(_LOOK_AGAIN_S)


def _propose_resize(
    plan: Plan, client: Client, acceptors: int | None, replicas: int | None, node: str, until_s: float
) -> tuple[int, Size]:
    """Start the new members, then put the resize into the log; return its slot, and the size that the log has then."""
    there = records.find_size(plan)
    wanted = Size(acceptors or 1, replicas or 1)
    both = _extend_size_record(plan, wanted)
    added = range(actors.bundles_of(plan, there), actors.bundles_of(plan, wanted))
    try:
        start_members(plan, wanted, dict.fromkeys(added, node) if node else {}, until_s)
    except BaseException:
        _roll_back(plan, both, there)
        raise
    try:
        slot, *size = client.call(Resize(acceptors, replicas), timeout_s=max(0.1, until_s - time.monotonic()))
    except _NOT_PROPOSED:
        _roll_back(plan, both, there)
        raise
    return slot, Size(*size)


def _extend_size_record(plan: Plan, size: Size) -> Size:
    """Make the size record cover the members of ``size`` too; return what it says then."""
    there = records.find_size(plan)
    both = Size(*map(max, there, size))
    if both != there:
        records.put_size(plan, both)
    return both


def _roll_back(plan: Plan, both: Size, there: Size) -> None:
    """Roll back a failed resize. Only log errors of this: the caller raises the reason of the failure."""
    started = set(actors.members_of(plan, both)) - set(actors.members_of(plan, there))
    try:
        found = gather_status(plan)
        if not any(m.in_view and (m.role, m.index) in started for m in (*found.acceptors, *found.replicas)):
            _stop_surplus(plan, both, there)
    except Exception:
        logger.warning("what was started to resize %r is not all stopped; the next resizing does it", plan.name)
        logger.info("why it is not stopped", exc_info=True)


def _await_size(plan: Plan, new: Size, slot: int, until_s: float) -> None:
    """Wait until no replica needs the surplus members any more."""
    members = [member for member in actors.members_of(plan, new) if member[0] is Role.REPLICA]

    def standings() -> list[tuple[View | None, int]]:
        return [(report.view, report.durable_slot) for report in actors.describe(plan, members).reports.values()]

    while not is_reached(new, slot, standings(), plan.config):
        if time.monotonic() > until_s:
            raise CallTimeout(
                f"The ensemble {plan.name!r} is not of the new size yet; it goes on towards it. concoord.status() says "
                f"who is missing."
            )
        time.sleep(_LOOK_AGAIN_S)


def _stop_surplus(plan: Plan, both: Size, new: Size) -> None:
    """Stop and forget the members that are in ``both`` and not in ``new``."""
    surplus = sorted(set(actors.members_of(plan, both)) - set(actors.members_of(plan, new)))
    reports = actors.describe(plan, surplus).reports
    actors.stop(plan, surplus)
    for group in actors.groups_of(plan, range(actors.bundles_of(plan, new), actors.bundles_of(plan, both))):
        ray.util.remove_placement_group(group)
    records.put_size(plan, new)
    retire(plan, {member: reports[member].node_id for member in surplus if member in reports})


class _LockActor:
    """An actor that only holds a name, as a lock."""


_lock_actor = _remote(_LockActor)


@dataclass(frozen=True, slots=True)
class MemberStatus:
    """The state of one member. If it does not answer, all but role and index comes from the view, or is None."""

    role: str
    index: int
    incarnation: int | None
    node_id: str | None
    pid: int | None
    address: Address | None
    alive: bool
    #: Whether it takes part in the view. An acceptor that began without memory votes only after a view change has added
    #: it.
    in_view: bool
    #: Replicas: every slot of the log below this one is applied.
    applied_slot: int | None = None
    is_leader: bool = False
    #: Replicas: the "object.method" that has been executing for longer than a second, if any.
    executing: str | None = None
    #: The member's fault, if known. If it is not alive, usually its disk. A replica that is alive either cannot execute
    #: a slot; or an object holds something that cannot be in a snapshot, so that a lost replica may not come back. The
    #: text names the object.
    fault: str | None = None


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
    """Ask all members at once, and return what they report; wait about a second for those that do not answer."""
    found = actors.gateways_of(plan)
    nodes = [str(node) for _, node in found]
    members = actors.members_of(plan, records.find_size(plan))
    reports, faults = actors.describe(plan, [*members, *found])
    views = [report.view for key, report in reports.items() if key[0] is Role.REPLICA and report.view is not None]
    tried_last = max(reports.values(), key=lambda report: report.tried_slot, default=None)
    furthest = max(reports.values(), key=lambda report: (report.is_leader, report.applied_slot), default=None)
    unsaved = None if tried_last is None else tried_last.unsaved or None
    view = max(views, key=lambda view: view.epoch, default=None) or records.find_view(plan)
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
        gateways.append(_member_status(Role.GATEWAY, gateway_index(node), report, view, node))
    return EnsembleStatus(
        name=plan.name,
        id=plan.ensemble,
        epoch=-1 if view is None else view.epoch,
        leader=next((replica for replica in replicas if replica.is_leader), None),
        replicas=replicas,
        acceptors=of(Role.ACCEPTOR),
        registries=of(Role.REGISTRY),
        gateways=tuple(gateways),
        voters=None if view is None else len(view.acceptors),
        quarantined=() if furthest is None else furthest.quarantined,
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
    """Return the incarnation of the acceptor that the view names at an index."""
    acceptors = view.acceptors if view is not None and role is Role.ACCEPTOR else ()
    return next((member.incarnation for member in acceptors if member.index == index), None)


def _is_in(role: Role, index: int, view: View | None) -> bool:
    if role is Role.REPLICA:
        return view is not None and index in view.replicas
    return _named(role, index, view) is not None
