"""Start and stop the members of an ensemble.

A **run** is an ensemble's lifetime from one start to its stop. Its ``Plan`` (identity and settings) and its ``Layout``
(the members' nodes) are recorded in Ray's GCS. Between start and stop, only the reconciler, a control-loop actor,
starts and stops members. A run with an archive (a copy in object storage) **claims** its ownership before serving, and
**releases** it at the end. Gateways are the per-node actors that supply callers' ``ObjectRef``s.
"""

from __future__ import annotations

import logging
import math
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import ray

from concoord_ray.config import Config
from concoord_ray.errors import ConfigurationError
from concoord_ray.errors.advice import advise, advise_new_start
from concoord_ray.on_ray.cluster import apply_layout, archive_requests, environment, member_requests, named_actors
from concoord_ray.on_ray.cluster.dispatchers import stop_dispatchers
from concoord_ray.on_ray.cluster.head_marker import leave_marker
from concoord_ray.on_ray.cluster.initial_snapshot import Restored, restore_state
from concoord_ray.on_ray.cluster.placement import placement, placement_groups, ray_nodes
from concoord_ray.on_ray.cluster.progress import OnProgress, ignore_progress
from concoord_ray.on_ray.cluster.reconciler import create_reconciler
from concoord_ray.on_ray.cluster.records import gcs, gcs_entries
from concoord_ray.on_ray.cluster.records.gcs import Phase, Run
from concoord_ray.on_ray.cluster.records.layout import Layout
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.on_ray.ray_private.cluster import draining_nodes, is_gcs_in_memory
from concoord_ray.paxos.membership import Size
from concoord_ray.paxos.messages import Role, View
from concoord_ray.protocol.net.sockets import CLOSE_TIMEOUT_S
from concoord_ray.protocol.saved_state import SavedState
from concoord_ray.roles.messaging.member_directory import MemberReport

logger = logging.getLogger(__name__)

_POLL_S = 0.1
#: How long a start waits for resources on a node, before it tries another node.
_PLACEMENT_TIMEOUT_S = 10.0
#: How long a shutdown waits for the gateways to notify all waiting callers.
_LEAVE_TIMEOUT_S = 10.0
_RELEASE_ATTEMPT_S = 5.0

#: A function that claims a run's archive, given the run's first state and its members' reports.
Claimer = Callable[[Restored | None, Iterable[MemberReport]], None]


def missing_nodes(config: Config, size: Size) -> int:
    """Return how many more nodes the cluster needs for an ensemble of this size."""
    needed = max(*size, config.registries) if config.placement == "STRICT_SPREAD" else 1
    return max(0, needed - len(placement.usable_nodes(ray_nodes.find_nodes(), config)))


def await_nodes(name: str, config: Config, size: Size, until_s: float) -> None:
    """Wait until the cluster has nodes for this size, and ask its autoscaler for them. Raises ConfigurationError."""
    if count := missing_nodes(config, size):
        request = placement_groups.request_nodes(config, count, ray_nodes.alive_nodes())
        try:
            while missing_nodes(config, size):
                if time.monotonic() > until_s:
                    raise _unplaced_error(name, config)
                time.sleep(_POLL_S)
        finally:
            ray.util.remove_placement_group(request)


def start_members(plan: Plan, full: set[str], until_s: float) -> Layout:
    """Assign nodes to the members, start the missing actors, and return the layout.

    A member gets a new node if it has no live node, or if it waits for resources on one of the ``full`` nodes.
    """
    old = gcs.find_layout(plan)
    nodes = ray_nodes.find_nodes(full)  # This marks the ``full`` nodes as failed, so that they are chosen last.
    unassigned = {index for index, node in old.nodes.items() if node not in nodes}
    if full:
        unassigned.update(index for index in apply_layout.find_unplaced(plan, old) if old.nodes[index] in full)
    new = placement.assign_nodes(old.at(dict.fromkeys(unassigned, "")), nodes, plan.config)
    gcs.change_layout(plan, old, new)  # If another process wins this compare-and-set, its layout is used.
    layout = gcs.find_layout(plan)
    if environment.is_inheritable(plan):  # Actors that this process creates would get the right ``runtime_env``.
        apply_layout.apply(plan, layout, create_reconciler)
    else:
        environment.reconciler_of(plan, until_s)  # The reconciler has that environment, and starts the actors instead.
    return layout


def build(
    plan: Plan,
    until_s: float,
    saved: SavedState | None = None,
    progress: OnProgress = ignore_progress,
    claim: Claimer = lambda *_: None,
    start_timeout_s: float = math.inf,
) -> Restored | None:
    """Start the missing actors, decide the first view, and mark the ensemble as running.

    If a node has a member's data, the member starts with those data.

    ``saved`` is the state to recover from. The new log then begins at the slot where that state ends, and the restored
    state is returned. Otherwise the result is None. Only the process that has ``saved`` builds a recovered ensemble.
    Other processes wait for the first view, since they would otherwise start an empty ensemble.

    ``claim`` is called at the last moment before the members can serve, so that a failed start leaves the archive
    unchanged. ``start_timeout_s`` limits the wait for the members' first reports.

    Raises ConfigurationError if the members do not start in time, or if the ensemble is stopped meanwhile. The actors
    are then removed, unless the run is still active, in which case another process can finish the start.
    """
    run = gcs.find_run(plan)
    if run is None or run.phase is Phase.ENDING:
        raise _stopped_error(plan)
    state = None
    try:
        if not plan.is_first and saved is None and run.view is None:  # A recovery, whose state another process has.
            _await_recovery(plan, until_s)
        else:
            state = _start_and_decide_view(plan, until_s, saved, progress, claim, start_timeout_s)
        environment.reconciler_of(plan, until_s)  # Start the reconciler, which maintains the members from now on.
    except BaseException:
        if not gcs.is_active(plan):  # The process that stopped the run may have missed our newest actors.
            destroy(plan)
        raise
    if not gcs.mark_running(plan):  # The run was stopped meanwhile.
        destroy(plan)
        raise _stopped_error(plan)
    if plan.config.storage:
        leave_marker(plan)
    return state


def await_members(plan: Plan, until_s: float) -> list[MemberReport]:
    """Start a standby cluster's missing actors, and return their reports once all reply. Raises ConfigurationError."""
    environment.learn_about_autoscaler(plan, until_s)
    return list(_await_first_reports(plan, until_s).values())


def _stopped_error(plan: Plan) -> ConfigurationError:
    return ConfigurationError(
        f"The ensemble {plan.name!r} was stopped while it was starting, or the process that started it has given up. "
        f"{advise_new_start(plan.name)}"
    )


def _start_and_decide_view(
    plan: Plan, until_s: float, saved: SavedState | None, progress: OnProgress, claim: Claimer, start_timeout_s: float
) -> Restored | None:
    """Start the members, load ``saved`` into them, claim the archive, and decide the first view, in this order.

    Return the restored state, or None without ``saved``. The view comes last, since members serve once they have one.
    """
    if gcs.find_view(plan) is not None:  # As in a restart from disks. The members serve at once, so claim first.
        claim(None, ())
    environment.learn_about_autoscaler(plan, until_s)  # The choice of nodes depends on whether there is one.
    reports = _await_first_reports(plan, min(until_s, time.monotonic() + start_timeout_s))
    size = gcs.find_layout(plan).size
    members = gcs.members_of(plan)
    state = None if saved is None else restore_state(plan, saved, until_s, progress)
    view = gcs.find_view(plan)
    first_slot = 0 if state is None else state.next_slot
    if view is None:
        if state is not None:
            member_requests.bootstrap(plan, size, state.snapshot, max(1.0, until_s - time.monotonic()))
        claim(state, reports.values())
        acceptors = tuple(reports[role, index].member for role, index in members if role is Role.ACCEPTOR)
        view = gcs.propose_view(  # Put-if-absent: this returns another process's view if that was stored first.
            plan, View(epoch=0, acceptors=acceptors, replicas=tuple(range(size.replicas)), first_slot=first_slot)
        )
        member_requests.announce_view(plan, members)
    if state is not None and view.first_slot != first_slot:
        raise ConfigurationError(
            f"The ensemble {plan.name!r} was started by another process, at slot {view.first_slot}, not {first_slot}. "
            f"Find that process, and call {advise('recover', plan.name)} again."
        )
    return state


def _await_recovery(plan: Plan, until_s: float) -> None:
    """Wait until the process that recovers the ensemble has decided its first view."""
    while gcs.find_view(plan) is None:
        if not gcs.is_active(plan):
            return
        if time.monotonic() > until_s:
            raise unfinished_recovery(plan)
        time.sleep(_POLL_S)


def unfinished_recovery(plan: Plan) -> ConfigurationError:
    """Return the error for a process that has timed out waiting for another process to finish a recovery."""
    state = "" if plan.rescued is None else f"Its state is in {plan.rescued}. "
    again = advise("recover", plan.name, source=...) if plan.rescued is None else advise("recover", plan.name)
    return ConfigurationError(
        f"A recovery of the ensemble {plan.name!r} has started and not finished. {state}If the process that started "
        f"it has died, call {again} again; or {advise('shutdown', plan.name)}, if that state is not needed."
    )


def destroy(plan: Plan, following: Run | None = None) -> None:
    """Stop a run: save its state, kill its actors, and then remove its placement groups and its record.

    If the placement groups were removed first, Ray would try to restart the actors for ever.

    Waiting callers are notified first. The gateways are killed last, after their clients have learned that the ensemble
    is gone, since a later call would fail with Ray's own error. Idempotent: only this run is touched.

    The run ``following``, if given, takes over the name and has its own state. Otherwise this saves the state to disk,
    and briefly tries to release the archive. The controller is the actor that hands the archive over between clusters.
    """
    if not gcs.mark_ending(plan):  # Already replaced. The next run may share this run's gateways and controller.
        sweep(plan.name)  # Removes only the actors and placement groups that belong to no live run.
        return
    named_actors.kill(plan.controller_name)  # The two control loops go first, so that they start no more actors.
    named_actors.kill(plan.reconciler_name)
    stop_dispatchers(plan)
    gateways = _announce_shutdown(plan, None if following is None else following.plan)
    if plan.config.archive and following is None:
        archive_requests.release(plan, time.monotonic() + _RELEASE_ATTEMPT_S)
    if _has_replaced_nothing(plan):  # An earlier release would refuse to start from its data beside this run's files.
        member_requests.delete_unused_data(plan)
    elif plan.config.storage and following is None:
        member_requests.save_storage(plan)
    member_requests.delete_temp_data(plan)
    gateway_names = {plan.actor_name(*gateway) for gateway in named_actors.gateways_of(plan)}
    for actor_name in sorted(named_actors.actor_names(plan)):  # Acceptors first, so that no further leader is elected.
        if actor_name not in gateway_names:
            named_actors.kill(actor_name)
    for group in placement_groups.all_groups_of(plan):
        ray.util.remove_placement_group(group)
    member_requests.wait_for_all([gateway.alone.remote() for gateway in gateways], CLOSE_TIMEOUT_S)  # Clients leave.
    for actor_name in named_actors.actor_names(plan):
        named_actors.kill(actor_name)
    # Tell the next start where the state is saved. This must be recorded before the name is freed.
    gcs_entries.set_saved_in(plan.name, plan.saved_in)
    gcs.erase(plan, following)
    sweep(plan.name)


def _has_replaced_nothing(plan: Plan) -> bool:
    """Return whether an ending run was to replace other data on the disks, but has never had a view, and so no call."""
    return bool(plan.config.storage and plan.replaced) and (run := gcs.find_run(plan)) is not None and run.view is None


def remove_replaced(old: Plan, new: Plan) -> None:
    """Remove the actors of a run whose name has passed to the run ``new``. Shared gateways keep running."""
    named_actors.kill(old.reconciler_name)
    gateways = [] if old.shares_clients(new) else _announce_shutdown(old, new)
    member_requests.delete_temp_data(old)
    member_requests.wait_for_all([gateway.alone.remote() for gateway in gateways], CLOSE_TIMEOUT_S)
    sweep(old.name)


def sweep(name: str) -> None:
    """Garbage-collect the actors and placement groups of earlier runs with this name.

    A slow process may have created an actor or a placement group after its run was stopped.

    During a restart, the GCS records a **secondary** run beside the current one: the next run, or the previous run. A
    run gets actors only after it has become current or secondary, and an ended run never becomes either again. Actors
    and placement groups are listed before the records are read. So anything listed that belongs to neither run belongs
    to an ended run.
    """
    actor_names = named_actors.all_names(name)
    groups = placement_groups.group_names(name)
    secondary = gcs.find_secondary(name)
    current = gcs.find_plan(name)
    live = [] if current is None else [current]
    if secondary is not None and current is not None and secondary.plan.shares_clients(current):
        live.append(secondary.plan)  # Runs that share their clients are the two sides of one restart.
    elif secondary is not None:  # The ensemble was stopped during a restart, so delete the leftover record.
        gcs.replace_secondary(name, secondary, None)
    for actor_name in actor_names:
        if not any(plan.has_actor(actor_name) for plan in live):
            named_actors.kill(actor_name)
    stale_names = [group_name for group_name in groups if not any(plan.has_group(group_name) for plan in live)]
    for group in placement_groups.find_groups(stale_names):
        ray.util.remove_placement_group(group)


def _announce_shutdown(plan: Plan, following: Plan | None) -> list[Any]:
    """Have the gateways notify waiting callers that the ensemble is gone. Return the gateways that did so in time.

    Gateways of lost nodes are not waited for.
    """
    nodes = ray_nodes.alive_nodes()
    on_live_nodes = [(role, node_id) for role, node_id in named_actors.gateways_of(plan) if node_id in nodes]
    gateways = named_actors.find_members(plan, on_live_nodes).values()
    next_ensemble = "" if following is None else following.ensemble
    gateway_of = {gateway.leave.remote(next_ensemble): gateway for gateway in gateways}
    return [gateway_of[ref] for ref in member_requests.wait_for_all(list(gateway_of), _LEAVE_TIMEOUT_S)]


def _unplaced_error(name: str, config: Config) -> ConfigurationError:
    """Return the error for members that Ray could not place, naming the constraints that exclude nodes."""
    if config.placement == "STRICT_SPREAD":
        reason = "it needs a node for each acceptor and replica. Add nodes, or use placement='SPREAD'."
    else:
        reason = "no node has memory left for them, by Ray's accounting. 'ray status' shows the usage."
    nodes = ray_nodes.find_nodes().values()
    conditions = []
    if config.label_selector:
        conditions.append(f"match label_selector={config.label_selector}")
    if config.failure_domain:
        conditions.append(f"have the label {config.failure_domain!r} (failure_domain)")
    if any(node.is_draining for node in nodes):
        conditions.append("not be drained")
    if conditions:
        n_fitting = sum(node.fits(config) for node in nodes)
        demand = f"nodes must {' and '.join(conditions)}; {n_fitting} of {len(nodes)} do"
        reason = f"{demand}, and {reason}" if n_fitting else f"{demand}."
    return ConfigurationError(
        f"Ray could not place all members of the ensemble {name!r} with placement={config.placement}: {reason}"
    )


def _await_first_reports(plan: Plan, until_s: float) -> dict[named_actors.Key, MemberReport]:
    """Start the members, and poll until each has sent a status report. Return the reports by member.

    Members that get no resources in time are reassigned to other nodes. An ensemble that already has a view starts
    without members that have no node or a broken disk, which join later. Raises ConfigurationError if broken disks
    leave too few members, or on timeout.
    """
    full: set[str] = set()  # The nodes on which a placement group has waited too long for resources.
    reassign_at_s = time.monotonic() + _PLACEMENT_TIMEOUT_S
    while True:
        layout = start_members(plan, full, until_s)
        members = layout.members(plan.config)
        if gcs.find_view(plan) is not None:
            members = [(role, index) for role, index in members if layout.nodes[index]]
        reports, faults = member_requests.describe(plan, members)
        missing = [member for member in members if member not in reports]
        if not missing:
            return reports
        if not gcs.is_active(plan):
            raise _stopped_error(plan)
        if all(member in faults for member in missing):  # All have answered, so waiting would not help.
            text = _with_reasons({member: faults[member] for member in missing})
            if gcs.find_view(plan) is None:  # The first view must name every acceptor, so it needs all reports.
                raise ConfigurationError(f"The ensemble {plan.name!r} cannot start without {text}")
            check_disks(plan, members, faults)  # Raises unless a replica and a majority of the acceptors are healthy.
            logger.warning("%r starts without %s", plan.name, text)
            return reports
        if time.monotonic() > reassign_at_s:
            full.update(layout.nodes[index] for index in apply_layout.find_unplaced(plan, layout))
            reassign_at_s = time.monotonic() + _PLACEMENT_TIMEOUT_S
        if time.monotonic() > until_s:
            raise _timeout_error(plan, layout, missing)
        time.sleep(_POLL_S)


def _timeout_error(plan: Plan, layout: Layout, missing: Sequence[named_actors.Key]) -> ConfigurationError:
    if apply_layout.find_unplaced(plan, layout) or not all(layout.nodes.values()):
        return _unplaced_error(plan.name, plan.config)
    names = ", ".join(f"{role} {index}" for role, index in missing)
    return ConfigurationError(
        f"{names} of the ensemble {plan.name!r} did not start in time. Ray's log of the actors (ray logs "
        f"actor) says why; is concoord_ray installed on every node?"
    )


def check_disks(plan: Plan, members: Sequence[named_actors.Key], faults: Mapping[named_actors.Key, str]) -> None:
    """Raise ConfigurationError if the members without ``faults`` include no replica, or no majority of acceptors."""
    healthy = Counter(role for role, index in members if (role, index) not in faults)
    faulty = Counter(role for role, index in members if (role, index) in faults)
    lacks_majority = faulty[Role.ACCEPTOR] > 0 and faulty[Role.ACCEPTOR] >= healthy[Role.ACCEPTOR]
    lacks_replica = faulty[Role.REPLICA] > 0 and healthy[Role.REPLICA] == 0
    if lacks_majority or lacks_replica:
        raise ConfigurationError(f"The ensemble {plan.name!r} cannot start without {_with_reasons(faults)}")


def _with_reasons(faults: Mapping[named_actors.Key, str]) -> str:
    """Return a text that lists the members and then their faults. A disk fault that members share is listed once."""
    alike: dict[str, str] = {}
    for (role, index), fault in faults.items():
        alike.setdefault(fault.replace(f"{role}-{index}", ""), fault)
    return f"{', '.join(f'{role} {index}' for role, index in faults)}: {' '.join(alike.values())}"


def is_cluster_shutting_down(config: Config) -> bool:
    """Return whether node drains are about to end the cluster, so that a run must release its archive now."""
    if not config.archive:
        return False
    nodes = ray_nodes.find_nodes()
    is_head_draining = any(nodes[node_id].is_head for node_id in draining_nodes() & nodes.keys())
    return placement.is_last_drain(nodes, config) or (is_head_draining and is_gcs_in_memory())
