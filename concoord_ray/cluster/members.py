"""Start, resize, drain and stop the members of an ensemble, and report their status.

Once an ensemble has started, only its reconciler starts and stops members. A resize or a drain records a request in
Ray's GCS, and then waits for the reconciler. So it continues even if the process that asked for it dies.
"""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import math
import socket
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec
import ray

from concoord_ray.archive.standing import Reason, holds_up_drain
from concoord_ray.client.calls import Sleeper
from concoord_ray.client.client import Client
from concoord_ray.cluster import actors, environment, ownership, placement, records
from concoord_ray.cluster.attachment import attachment_to
from concoord_ray.cluster.placement import Layout, Observed, PendingResize
from concoord_ray.cluster.reconciler import create_reconciler
from concoord_ray.cluster.records import Phase, Plan, Run
from concoord_ray.cluster.restoring import OnProgress, Restored, restored, retry_missing_code, unobserved
from concoord_ray.config import MAX_MEMBERS, Config
from concoord_ray.errors import (
    ArchiveUnavailable,
    CallTimeout,
    ConfigurationError,
    NoSuchObject,
    OutcomeUnknown,
    QuorumLost,
    SessionExpired,
)
from concoord_ray.net.handshake import Address
from concoord_ray.net.sockets import CLOSE_TIMEOUT_S
from concoord_ray.paxos.membership import Size
from concoord_ray.paxos.messages import Role, View
from concoord_ray.protocol.commands import Flush, Lookup, Quarantine
from concoord_ray.protocol.results import ExecutorLoad
from concoord_ray.protocol.saved import SavedState
from concoord_ray.ray_private.cluster import draining_nodes, is_gcs_in_memory
from concoord_ray.ray_private.trial import untested_release
from concoord_ray.roles.directory import ArchiveReport, MemberReport, gateway_index
from concoord_ray.roles.slow_log import ADVICE

logger = logging.getLogger(__name__)

_LOOK_AGAIN_S = 0.1
#: How long the status waits for the members' answers while some are starved of CPU.
_STARVED_TIMEOUT_S = 10.0
#: The shortest prefix of a node's id that is accepted as a name for the node.
_LEAST_ID = 4
#: How long a start waits for room on a node, before it tries another.
_ROOM_TIMEOUT_S = 10.0
#: How long a shutdown waits for the gateways to tell all waiting callers.
_LEAVE_TIMEOUT_S = 10.0
#: A slow method is listed in ``EnsembleStatus.notes`` if it takes at least this share of the executor's time.
_NOTED_SHARE = 0.1
_RELEASE_ATTEMPT_S = 5.0
#: How long a drain that has spent its timeout on holders then waits for the release.
_RELEASE_AFTER_HOLDERS_S = 45.0
_TELL_OF_HOLDERS_S = 10.0
#: How long the status of a guest waits for the other cluster's directory.
_DIRECTORY_TIMEOUT_S = 3.0

#: A function that claims a run's archive, given the run's first state and its members' reports.
Claimer = Callable[[Restored | None, Iterable[MemberReport]], None]


def missing_nodes(config: Config, size: Size) -> int:
    """Return how many more nodes the cluster needs for an ensemble of this size."""
    needed = max(*size, config.registries) if config.placement == "STRICT_SPREAD" else 1
    return max(0, needed - len(placement.usable_nodes(actors.find_nodes(), config)))


def await_nodes(name: str, config: Config, size: Size, until_s: float) -> None:
    """Wait until the cluster has nodes for this size, and ask its autoscaler for them. Raises ConfigurationError."""
    if count := missing_nodes(config, size):
        request = actors.request_nodes(config, count, actors.alive_nodes())
        try:
            while missing_nodes(config, size):
                if time.monotonic() > until_s:
                    raise _unplaced(name, config)
                time.sleep(_LOOK_AGAIN_S)
        finally:
            ray.util.remove_placement_group(request)


def start_members(plan: Plan, full: set[str], until_s: float) -> Layout:
    """Assign nodes to the members, start the missing actors, and return the layout.

    A member gets a new node if it has no live node, or if it waits for resources on one of the ``full`` nodes.
    """
    old, nodes = records.find_layout(plan), actors.find_nodes(full)
    waiting = {index for index in actors.unplaced(plan, old) if old.nodes[index] in full} if full else set()
    lost = {index for index, node in old.nodes.items() if node not in nodes}
    records.change_layout(plan, old, placement.placed(old.at(dict.fromkeys(waiting | lost, "")), nodes, plan.config))
    layout = records.find_layout(plan)
    if environment.is_inheritable(plan):
        actors.realize(plan, layout, create_reconciler)
    else:
        environment.reconciler_of(plan, until_s)
    return layout


def build(
    plan: Plan,
    until_s: float,
    saved: SavedState | None = None,
    progress: OnProgress = unobserved,
    claim: Claimer = lambda *_: None,
    start_timeout_s: float = math.inf,
) -> Restored | None:
    """Start the missing actors, decide the first view, and mark the ensemble as running.

    If a node has a member's data, the member starts with those data.

    With ``saved``, the new log begins at the slot where the saved state ends, and the restored state is returned.
    Without it the result is None. Only the process that has ``saved`` builds a recovered ensemble. Other processes wait
    for the first view, since they would otherwise start an empty ensemble.

    ``claim`` is called at the last moment before the members can serve. So a start that fails leaves an archive as it
    was. ``start_timeout_s`` limits the wait for the members' first answers.

    Raises ConfigurationError if the members do not start in time, or if the ensemble is stopped meanwhile. The actors
    started here are then removed, unless the run is still active, so that another process can finish the start.
    """
    run = records.find_run(plan)
    if run is None or run.phase is Phase.ENDING:
        raise _stopped(plan)
    state = None
    try:
        if not plan.is_first and saved is None and run.view is None:
            _await_recovery(plan, until_s)
        else:
            state = _build(plan, until_s, saved, progress, claim, start_timeout_s)
        environment.reconciler_of(plan, until_s)
    except BaseException:
        if not records.is_active(plan):  # The process that stopped the run may have missed our newest actors.
            destroy(plan)
        raise
    if not records.mark_running(plan):
        destroy(plan)
        raise _stopped(plan)
    if state is not None and state.has_quarantines:
        retry_missing_code(attachment_to(plan.name, plan.ensemble).client)
    return state


def await_members(plan: Plan, until_s: float) -> list[MemberReport]:
    """Start the missing actors of a guest, and return their reports once all answer. Raises ConfigurationError."""
    environment.learn_about_autoscaler(plan, until_s)
    return list(_first_reports(plan, until_s).values())


def _stopped(plan: Plan) -> ConfigurationError:
    return ConfigurationError(
        f"The ensemble {plan.name!r} was stopped while it was starting, or the process that started it has given up. "
        f"Call concoord.init({plan.name!r}) to start it again."
    )


def _build(
    plan: Plan, until_s: float, saved: SavedState | None, progress: OnProgress, claim: Claimer, start_timeout_s: float
) -> Restored | None:
    if records.find_view(plan) is not None:  # Its members serve as soon as they start.
        claim(None, ())
    environment.learn_about_autoscaler(plan, until_s)
    reports = _first_reports(plan, min(until_s, time.monotonic() + start_timeout_s))
    size, members = records.find_layout(plan).size, actors.members_of(plan)
    state = None if saved is None else restored(plan, saved, until_s, progress)
    view = records.find_view(plan)
    first_slot = 0 if state is None else state.next_slot
    if view is None:
        if state is not None:
            actors.seed(plan, size, state.seed, max(1.0, until_s - time.monotonic()))
        claim(state, reports.values())
        acceptors = tuple(reports[key].member for key in members if key[0] is Role.ACCEPTOR)
        view = records.propose_view(plan, View(0, acceptors, tuple(range(size.replicas)), first_slot))
        actors.announce_view(plan, members)
    if state is not None and view.first_slot != first_slot:
        raise ConfigurationError(
            f"The ensemble {plan.name!r} was started by another process, at slot {view.first_slot}, not {first_slot}. "
            f"Find that process, and call concoord.recover({plan.name!r}) again."
        )
    return state


def _await_recovery(plan: Plan, until_s: float) -> None:
    """Wait until the process that recovers the ensemble has decided its first view."""
    while records.find_view(plan) is None:
        if not records.is_active(plan):
            return
        if time.monotonic() > until_s:
            raise unfinished_recovery(plan)
        time.sleep(_LOOK_AGAIN_S)


def unfinished_recovery(plan: Plan) -> ConfigurationError:
    """Return the error for a process that has waited in vain for another one to finish a recovery."""
    state = "" if plan.rescued is None else f"Its state is in {plan.rescued}. "
    source = ", source=..." if plan.rescued is None else ""
    return ConfigurationError(
        f"A recovery of the ensemble {plan.name!r} has started and not finished. {state}If the process that "
        f"started it has died, call concoord.recover({plan.name!r}{source}) again; or "
        f"concoord.shutdown({plan.name!r}), if that state is not needed."
    )


def destroy(plan: Plan, following: Run | None = None) -> None:
    """Stop a run: kill its actors, and then remove its placement groups.

    In the opposite order, Ray would try to restart the actors for ever.

    Waiting callers are told first. The gateways go last, after the processes that call through them have learned that
    the ensemble is gone; a later call would end with Ray's own error. The run ``following``, if given, takes over the
    name. Safe to repeat at any time: only this run of the ensemble is touched.

    Unless ``following`` is given, a release of the run's archive is tried briefly.
    """
    if not records.mark_ending(plan):  # The run that has succeeded this one may have its gateways and its liaison.
        sweep(plan.name)
        return
    actors.kill(plan.liaison_name)
    actors.kill(plan.reconciler_name)
    gateways = _announce_shutdown(plan, None if following is None else following.plan)
    if plan.config.archive and following is None:
        ownership.release(plan, time.monotonic() + _RELEASE_ATTEMPT_S)
    if plan.config.storage and following is None:
        actors.save_storage(plan)
    actors.delete_scratch(plan)
    names = {plan.actor_name(*gateway) for gateway in actors.gateways_of(plan)}
    for actor_name in sorted(actors.actor_names(plan)):  # Acceptors first, so that no further leader is elected.
        if actor_name not in names:
            actors.kill(actor_name)
    for group in actors.all_groups_of(plan):
        ray.util.remove_placement_group(group)
    actors.wait([gateway.alone.remote() for gateway in gateways], CLOSE_TIMEOUT_S)
    for actor_name in actors.actor_names(plan):
        actors.kill(actor_name)
    records.erase(plan, following)
    sweep(plan.name)


def remove_succeeded(old: Plan, new: Plan) -> None:
    """Remove the actors of a run whose name has passed to the run ``new``. Gateways that both share go on."""
    actors.kill(old.reconciler_name)
    gateways = [] if old.clients_id == new.clients_id else _announce_shutdown(old, new)
    actors.delete_scratch(old)
    actors.wait([gateway.alone.remote() for gateway in gateways], CLOSE_TIMEOUT_S)
    sweep(old.name)


def sweep(name: str) -> None:
    """Remove the actors and placement groups of earlier runs with this name.

    A slow process may have created an actor or a placement group after its run was stopped.

    A run gets actors only after it has become the current run, and an ended run never becomes current again. Actors and
    placement groups are listed before the record is read. So anything listed that does not belong to the current run
    belongs to an ended run.
    """
    found, groups = actors.all_names(name), actors.group_names(name)
    current = records.find_plan(name)
    for actor_name in found:
        if current is None or not current.has_actor(actor_name):
            actors.kill(actor_name)
    for group in actors.existing(g for g in groups if current is None or not current.has_group(g)):
        ray.util.remove_placement_group(group)


def _announce_shutdown(plan: Plan, following: Plan | None) -> list[Any]:
    """Have the gateways tell waiting callers that the ensemble is gone. Return the gateways that did so in time.

    Gateways of lost nodes are not waited for.
    """
    nodes = actors.alive_nodes()
    leaving = {}
    for role, node in actors.gateways_of(plan):
        with contextlib.suppress(ValueError):  # Another process stops the ensemble too.
            gateway = ray.get_actor(plan.actor_name(role, node), namespace=records.NAMESPACE)
            if node in nodes:
                leaving[gateway.leave.remote("" if following is None else following.ensemble)] = gateway
    return [leaving[ref] for ref in actors.wait(list(leaving), _LEAVE_TIMEOUT_S)]


def _unplaced(name: str, config: Config) -> ConfigurationError:
    if config.placement == "STRICT_SPREAD":
        why = "it needs a node for each acceptor and replica. Add nodes, or use placement='SPREAD'."
    else:
        why = "no node has memory left for them, by Ray's accounting. 'ray status' shows the usage."
    conditions = [f"match label_selector={config.label_selector}"] if config.label_selector else []
    conditions += [f"have the label {config.failure_domain!r} (failure_domain)"] if config.failure_domain else []
    nodes = actors.find_nodes().values()
    conditions += ["not be drained"] if any(node.is_draining for node in nodes) else []
    if conditions:
        fitting = sum(node.fits(config) for node in nodes)
        why = f"nodes must {' and '.join(conditions)}; {fitting} of {len(nodes)} do" + (
            f", and {why}" if fitting else "."
        )
    return ConfigurationError(
        f"Ray could not place all members of the ensemble {name!r} with placement={config.placement}: {why}"
    )


def _first_reports(plan: Plan, until_s: float) -> dict[actors.Key, MemberReport]:
    """Start the members, retrying those that fail to start, and return the first report of each member.

    An ensemble that has a view starts without members that have no node, or a broken disk; these join later. If
    broken disks leave too few members, the error names those disks.
    """
    full: set[str] = set()
    patient_until_s = time.monotonic() + _ROOM_TIMEOUT_S
    while True:
        layout, is_new = start_members(plan, full, until_s), records.find_view(plan) is None
        members = [member for member in layout.members(plan.config) if is_new or layout.nodes[member[1]]]
        reports, faults = actors.describe(plan, members)
        missing = [key for key in members if key not in reports]
        if not missing:
            return reports
        if not records.is_active(plan):
            raise _stopped(plan)
        names = ", ".join(f"{role} {index}" for role, index in missing)
        if all(key in faults for key in missing):
            text = _with_reasons({key: faults[key] for key in missing})
            if records.find_view(plan) is None:
                raise ConfigurationError(f"The ensemble {plan.name!r} cannot start without {text}")
            check_disks(plan, members, faults)
            logger.warning("%r starts without %s", plan.name, text)
            return reports
        if time.monotonic() > patient_until_s:
            full.update(layout.nodes[index] for index in actors.unplaced(plan, layout))
            patient_until_s = time.monotonic() + _ROOM_TIMEOUT_S
        if time.monotonic() > until_s:
            if actors.unplaced(plan, layout) or not all(layout.nodes.values()):
                raise _unplaced(plan.name, plan.config)
            raise ConfigurationError(
                f"{names} of the ensemble {plan.name!r} did not start in time. Ray's log of the actors (ray logs "
                f"actor) says why; is concoord_ray installed on every node?"
            )
        time.sleep(_LOOK_AGAIN_S)


def check_disks(plan: Plan, members: Sequence[actors.Key], faults: Mapping[actors.Key, str]) -> None:
    """Raise ConfigurationError if the members without ``faults`` include no replica, or no majority of acceptors."""
    sound = Counter(member[0] for member in members if member not in faults)
    faulty = Counter(member[0] for member in members if member in faults)
    if 0 < faulty[Role.ACCEPTOR] >= sound[Role.ACCEPTOR] or (faulty[Role.REPLICA] and not sound[Role.REPLICA]):
        raise ConfigurationError(f"The ensemble {plan.name!r} cannot start without {_with_reasons(faults)}")


def _with_reasons(faults: Mapping[actors.Key, str]) -> str:
    """Return a text that lists the members and then their faults. A disk fault that members share is listed once."""
    alike: dict[str, str] = {}
    for (role, index), fault in faults.items():
        alike.setdefault(fault.replace(f"{role}-{index}", ""), fault)
    return f"{', '.join(f'{role} {index}' for role, index in faults)}: {' '.join(alike.values())}"


def await_answer(client: Client, timeout_s: float) -> None:
    """Wait until a leader with a majority answers a read. Raises QuorumLost."""
    try:
        client.call(Lookup(""), readonly=True, timeout_s=timeout_s)
    except (NoSuchObject, SessionExpired):  # These are answers: no object has this name.
        if client.is_gone:
            raise
    except CallTimeout as error:
        raise QuorumLost(f"The ensemble {client.boot.name!r} does not answer. {error}") from error


def await_archive(client: Client, timeout_s: float) -> None:
    """Wait until the archive has every call that has been acknowledged so far, and is whole: see ``flush``.

    It needs no Ray, because the leader's reports on the archive reach the client in the directory.
    """
    until_s, name = time.monotonic() + timeout_s, client.boot.name
    if not client.boot.config.archive:
        raise ConfigurationError(f"The ensemble {name!r} has no archive to flush to. Start it with archive=.")
    slot, sleeper = client.call(Flush(), timeout_s=timeout_s), Sleeper()
    while (report := ownership.best_report(client.directory.members)) is None or report.checked_slot < slot:
        if report is not None and report.is_released:
            return
        if client.is_closed or (report is not None and report.fenced):
            why = (report and report.fenced) or "It was stopped, or this process has left it."
            raise OutcomeUnknown(f"The archive of {name!r} may lack what was acknowledged. {why}")
        if time.monotonic() > until_s:
            why = "There is no leader." if report is None else report.error or "The store is slow."
            raise ArchiveUnavailable(f"The archive of {name!r} is still behind after {timeout_s:g} s. {why}")
        sleeper.sleep(_LOOK_AGAIN_S / 5)


def resize(
    plan: Plan, replicas: int | None, acceptors: int | None, timeout_s: float, *, node: str = ""
) -> EnsembleStatus:
    """Implement ``Ensemble.resize`` for one run. New members start on ``node`` if that node is suitable."""
    until_s = time.monotonic() + timeout_s
    for number in (replicas, acceptors):
        if number is not None and (type(number) is not int or not 1 <= number <= MAX_MEMBERS):
            raise ConfigurationError(
                f"resize to {number!r}: give whole numbers from 1 to {MAX_MEMBERS}; an ensemble needs one of each."
            )
    size = _layout_to_resize(plan).size
    records.check_is_owner(plan.name, "resize()")
    attachment = attachment_to(plan.name, plan.ensemble, plan.clients_id)
    if max(acceptors or 1, replicas or 1) > max(size):
        await_nodes(plan.name, plan.config, Size(acceptors or 1, replicas or 1), until_s)
    await_answer(attachment.client, plan.config.quorum_timeout_s)  # Fail before anything has changed.
    is_recorded = False
    while not is_recorded:
        layout = _layout_to_resize(plan)
        earlier = layout.request or PendingResize()
        request = PendingResize(acceptors or earlier.acceptors, replicas or earlier.replicas, node)
        is_recorded = records.change_layout(plan, layout, msgspec.structs.replace(layout, request=request))
    environment.reconciler_of(plan, until_s).wake.remote()
    while _layout_to_resize(plan).is_resizing or _has_former_members(plan):
        if time.monotonic() > until_s:
            raise CallTimeout(
                f"The ensemble {plan.name!r} has not reached the new size yet; the resize continues. "
                f"concoord.status() says who is missing."
            )
        time.sleep(_LOOK_AGAIN_S)
    return gather_status(plan)


def _layout_to_resize(plan: Plan) -> Layout:
    layout = records.find_layout(plan)
    if not records.is_active(plan):
        raise shut_down_error(plan.name)
    return layout


def _has_former_members(plan: Plan) -> bool:
    return not set(actors.running_members(plan)) <= set(actors.members_of(plan))


def shut_down_error(name: str) -> ConfigurationError:
    """Return the error for a request that was meant for a run which has ended."""
    return ConfigurationError(
        f"The ensemble {name!r} that was meant here was shut down; what has that name now, if anything, is another, "
        f"or was started again. Call concoord.init({name!r}), and use what that gives."
    )


def find_node(text: str | None) -> str:
    """Return the id of the live node that ``text`` names, or of this machine's node if ``text`` is None.

    ``text`` is a node id, a prefix of a node id, an IP address or a host name.

    Raises ConfigurationError unless exactly one node matches.
    """
    nodes = actors.alive_nodes()

    def named(name: str) -> list[str]:
        keys = ("NodeManagerAddress", "NodeManagerHostname", "NodeName")
        return [node_id for node_id, node in nodes.items() if name in (node[key] for key in keys)]

    if text is None:  # Ray's own "this node" is the head for a driver on a machine without a node.
        text, found = socket.gethostname(), named(socket.gethostname())
        if len(found) > 1:
            found = named(str(ray.util.get_node_ip_address()))  # type: ignore[no-untyped-call]
    else:
        found = named(text) or [node_id for node_id in nodes if len(text) >= _LEAST_ID and node_id.startswith(text)]
    if len(found) != 1:
        listed = ", ".join(f"{node_id[:8]} ({nodes[node_id]['NodeManagerAddress']})" for node_id in found or nodes)
        what = "several nodes" if found else "no live node"
        raise ConfigurationError(f"{text!r} names {what} of this Ray cluster. Give one of these ids: {listed}.")
    return found[0]


def drain(node_id: str, timeout_s: float) -> None:
    """Move the members of all ensembles off a node, and return when the node can be removed safely.

    If an ensemble with an archive has no other node to move to, wait until it has released that archive. Unless another
    cluster is ready to take over, it first waits for its holders, for at most ``timeout_s``. They are named in the log.

    Raises CallTimeout after ``timeout_s``, or a little later if holders have used that time up. Safe to repeat.
    """
    until_s = time.monotonic() + timeout_s
    for name in records.plan_names():  # If another release runs one, this raises before the node is marked.
        records.find_record(name)
    for gone in records.drained_nodes() - actors.alive_nodes().keys():
        records.mark_drained(gone, is_drained=False)
    records.mark_drained(node_id, is_drained=True, patience_s=timeout_s)
    for name in records.plan_names():
        _await_unneeded(name, node_id, until_s)


def _await_unneeded(name: str, node_id: str, until_s: float) -> None:
    held, tell_at_s = "", 0.0
    while (run := records.find_record(name).run) is not None and (why := _why_needed(run, node_id)):
        now_s = time.monotonic()
        held = run.hindrance if run.waits_for == Reason.HOLDERS else held
        if run.waits_for == Reason.HOLDERS and now_s >= tell_at_s:
            logger.warning("no other cluster is ready to take %r over, so the drain waits. %s", name, held)
            tell_at_s = now_s + _TELL_OF_HOLDERS_S
        if now_s > until_s + (_RELEASE_AFTER_HOLDERS_S if held else 0.0):
            raise CallTimeout(
                f"The ensemble {name!r} still needs node {node_id[:8]}: {why}. The drain continues; to cancel it: "
                f"concoord drain --undo {node_id[:8]}"
            )
        time.sleep(2 * _LOOK_AGAIN_S)
    if held and time.monotonic() > until_s:
        logger.warning("%r has released its archive; these holds end with their leases. %s", name, held)


def is_cluster_ending(config: Config) -> bool:
    """Return whether a run with these settings has to release its archive now, because its cluster is about to end."""
    if not config.archive:
        return False
    nodes = actors.find_nodes()
    is_head_going = any(nodes[each].is_head for each in draining_nodes() & nodes.keys())
    return placement.is_last_drain(nodes, config) or (is_head_going and is_gcs_in_memory())


def _why_needed(run: Run, node_id: str) -> str:
    plan = run.plan
    if run.phase is Phase.ENDING:
        return ""
    if run.place is not None and holds_up_drain(run.place, is_cluster_ending(plan.config)):
        if run.is_guest:
            return "its members could still take the archive over"
        return f"it has not handed its archive over yet{f' ({run.hindrance})' if run.hindrance else ''}"
    if run.is_guest:
        return ""
    layout = records.find_layout(plan)
    reports = actors.describe(plan, layout.members(plan.config)).reports
    why = placement.why_needed(Observed(plan.config, layout, actors.find_nodes(), reports), node_id)
    return why or ("former members are being stopped" if _has_former_members(plan) else "")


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
    #: The reasons why the ensemble is not at full strength, short of memory, or less spread than the cluster allows.
    warnings: tuple[str, ...] = ()
    #: Whether members stay on the head node because the cluster has an autoscaler. More nodes would not be used.
    stays_on_head: bool = False
    #: The ids of the nodes that the cluster's autoscaler cannot remove, because they have members.
    nodes_kept_alive: tuple[str, ...] = ()
    #: Texts for operators, which do not affect ``is_ready``. They explain ``stays_on_head`` and ``nodes_kept_alive``
    #: and how to change them, name each slow method that delays other calls, and say why the archive is behind.
    #: They also name the objects and methods in which the replicas have lately differed, jumps of the clock, and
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

    @property
    def is_ready(self) -> bool:
        """Whether the ensemble is healthy, at full strength, caught up, and as well spread as the cluster allows."""
        return self.is_healthy and not self.warnings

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

    While members are starved of CPU the wait is longer, or they would seem dead.
    """
    gateways, layout, nodes = actors.gateways_of(plan), records.find_layout(plan), actors.find_nodes()
    run = records.find_run(plan)
    starved = [] if run is None else _starvation_notes(run, nodes)
    timeout_s = _STARVED_TIMEOUT_S if starved else actors.DESCRIBE_TIMEOUT_S
    reports, faults = actors.describe(plan, [*layout.members(plan.config), *gateways], timeout_s)
    own = _status_of(plan, Observed(plan.config, layout, nodes, reports), faults, gateways)
    run = records.find_run(plan)  # It may have taken over meanwhile.
    if run is not None and run.is_guest:
        own = _status_of_guest(run, own)
    elif run is not None and run.hindrance and run.waits_for != Reason.WRITER:  # That has its own note.
        own = dataclasses.replace(own, notes=(*own.notes, run.hindrance))
    return dataclasses.replace(own, notes=(*own.notes, *starved, *notes_on_ray()))


def notes_on_ray() -> list[str]:
    """Return texts that say what no longer holds with this cluster's Ray, and whether it is newer than the tested ones.

    In the status they are not warnings, because a warning fails readiness probes, and no waiting would end them.
    """
    return [*untested_release(), *records.find_losses()]


def _starvation_notes(run: Run, nodes: Collection[str]) -> list[str]:
    """Return a note for each live node on which members are starved of CPU, with the remedy."""
    layout, names = run.layout or Layout.first(run.plan.config), dict[records.Starved, list[str]]()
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
    participant = attachment_to(plan.name, plan.ensemble, plan.clients_id).client.tracker.participant
    until_s = time.monotonic() + _DIRECTORY_TIMEOUT_S
    while not (directory := participant.listed).members and time.monotonic() < until_s:
        time.sleep(_LOOK_AGAIN_S)
    status = _status_of(plan, placement.observed_in(directory), {}, [])
    waiting = (*own.acceptors, *own.replicas, *own.registries) if run.has_members else ()
    absent = ", ".join(f"{each.role} {each.index}" for each in waiting if not each.alive)
    warning = [f"this cluster is not ready to take over without its own {absent}."] if absent else []
    part = "takes over after it" if run.has_members else "is only a client"
    note = f"the members run in another cluster, which owns {ownership.chain_of(plan)}. This one {part}."
    warnings, notes = (*status.warnings, *warning), (run.hindrance or note, *status.notes)
    return dataclasses.replace(status, gateways=own.gateways, warnings=warnings, notes=notes, is_guest=True)


def _status_of(plan: Plan, seen: Observed, faults: dict[actors.Key, str], found: list[actors.Key]) -> EnsembleStatus:
    """Return the status that follows from members' reports and faults. ``found`` are the gateways."""
    nodes, members, reports = [str(node) for _, node in found], seen.layout.members(seen.config), seen.reports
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
    load = (furthest and furthest.load) or ExecutorLoad()
    archive = ownership.best_report(reports.values())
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
        warnings=(*placement.warnings_of(seen), *_memory_warnings(reports.values()), *_stalls(reports.values())),
        stays_on_head=seen.stays_on_head,
        nodes_kept_alive=tuple(seen.nodes_kept_alive),
        notes=(
            *placement.notes_of(seen),
            *_slow_methods(load),
            *_archive_notes(archive),
            *_divergences(reports),
            *_clock_notes(reports.values()),
            *dict.fromkeys(text for report in reports.values() for text in report.pickling_warnings),
            *_slow_links(reports.values()),
        ),
        load=load,
        archive_lag_s=None if archive is None else archive.lag_s,
    )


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


def _divergences(reports: Mapping[actors.Key, MemberReport]) -> list[str]:
    """Return a note for each subject in which the replicas have differed, as far as any of them remembers."""
    found = sorted(each for report in reports.values() for each in report.divergences)
    return list({each.subject: each.text for each in found}.values())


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
    return [f"{each.method} is slow, up to {each.longest_s:.2f} s a call. {ADVICE}" for each in slow]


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
