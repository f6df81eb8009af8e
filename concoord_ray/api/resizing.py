"""Resize an ensemble, or drain a node.

Either records a request in Ray's GCS, and then waits for the reconciler. So it continues even if the process that asked
for it dies.
"""

from __future__ import annotations

import logging
import socket
import time

import msgspec
import ray

from concoord_ray.api.health import EnsembleStatus, gather_status
from concoord_ray.archive.ownership import Reason, holds_up_drain
from concoord_ray.client.client import Client
from concoord_ray.client_on_ray.ensemble_connection import connection_to
from concoord_ray.cluster import actors, environment, gcs, placement
from concoord_ray.cluster.gcs import Phase, Plan, Run
from concoord_ray.cluster.members import await_nodes, is_cluster_ending
from concoord_ray.cluster.placement import Layout, Observed, PendingResize
from concoord_ray.config import MAX_MEMBERS
from concoord_ray.errors import (
    CallTimeout,
    ConfigurationError,
    NoSuchObject,
    QuorumLost,
    SessionExpired,
)
from concoord_ray.paxos.membership import Size
from concoord_ray.protocol.commands import Lookup

logger = logging.getLogger(__name__)

_LOOK_AGAIN_S = 0.1
#: The shortest prefix of a node's id that is accepted as a name for the node.
_LEAST_ID = 4
#: How long a drain that has spent its timeout on holders then waits for the release.
_RELEASE_AFTER_HOLDERS_S = 45.0
_TELL_OF_HOLDERS_S = 10.0


def await_answer(client: Client, timeout_s: float) -> None:
    """Wait until a leader with a majority answers a read. Raises QuorumLost."""
    try:
        client.call(Lookup(""), readonly=True, timeout_s=timeout_s)
    except (NoSuchObject, SessionExpired):  # These are answers: no object has this name.
        if client.is_gone:
            raise
    except CallTimeout as error:
        raise QuorumLost(f"The ensemble {client.boot.name!r} does not answer. {error}") from error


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
    gcs.check_is_owner(plan.name, "resize()")
    connection = connection_to(plan.name, plan.ensemble, plan.clients_id)
    if max(acceptors or 1, replicas or 1) > max(size):
        await_nodes(plan.name, plan.config, Size(acceptors or 1, replicas or 1), until_s)
    await_answer(connection.client, plan.config.quorum_timeout_s)  # Fail before anything has changed.
    is_recorded = False
    while not is_recorded:
        layout = _layout_to_resize(plan)
        earlier = layout.request or PendingResize()
        request = PendingResize(acceptors or earlier.acceptors, replicas or earlier.replicas, node)
        is_recorded = gcs.change_layout(plan, layout, msgspec.structs.replace(layout, request=request))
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
    layout = gcs.find_layout(plan)
    if not gcs.is_active(plan):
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
        text = socket.gethostname()
        found = named(socket.gethostname())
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
    for name in gcs.plan_names():  # If another release runs one, this raises before the node is marked.
        gcs.find_record(name)
    for gone in gcs.drained_nodes() - actors.alive_nodes().keys():
        gcs.mark_drained(gone, is_drained=False)
    gcs.mark_drained(node_id, is_drained=True, patience_s=timeout_s)
    for name in gcs.plan_names():
        _await_unneeded(name, node_id, until_s)


def _await_unneeded(name: str, node_id: str, until_s: float) -> None:
    held = ""
    tell_at_s = 0.0
    while (run := gcs.find_record(name).run) is not None and (why := _why_needed(run, node_id)):
        now_s = time.monotonic()
        held = run.obstacle if run.waits_for == Reason.HOLDERS else held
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


def _why_needed(run: Run, node_id: str) -> str:
    plan = run.plan
    if run.phase is Phase.ENDING:
        return ""
    if run.ownership is not None and holds_up_drain(run.ownership, is_cluster_ending(plan.config)):
        if run.is_guest:
            return "its members could still take the archive over"
        return f"it has not handed its archive over yet{f' ({run.obstacle})' if run.obstacle else ''}"
    if run.is_guest:
        return ""
    layout = gcs.find_layout(plan)
    reports = actors.describe(plan, layout.members(plan.config)).reports
    why = placement.why_needed(Observed(plan.config, layout, actors.find_nodes(), reports), node_id)
    return why or ("former members are being stopped" if _has_former_members(plan) else "")
