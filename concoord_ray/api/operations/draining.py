"""Move the members of all ensembles off a node.

A drain marks the node in Ray's GCS, and then waits for the ensembles' reconciler actors to move the members, so it
continues even if the requesting process dies. If no node is left, an ensemble with an *archive* in object storage
*releases* it, so that a standby cluster (a *guest*) can take over. *Holders* are callers that hold locks or permits. A
``Run`` is the GCS record of an ensemble's current members; its ``ownership`` is None unless there is an archive.
"""

from __future__ import annotations

import logging
import socket
import time

import ray

from concoord_ray.api.ensembles.resizing import has_leftover_members
from concoord_ray.errors import CallTimeout, ConfigurationError
from concoord_ray.on_ray.cluster import member_requests
from concoord_ray.on_ray.cluster.members import is_cluster_shutting_down
from concoord_ray.on_ray.cluster.placement import placement_warnings, ray_nodes
from concoord_ray.on_ray.cluster.placement.placement import Observed
from concoord_ray.on_ray.cluster.records import gcs, gcs_entries
from concoord_ray.on_ray.cluster.records.gcs import Phase, Run
from concoord_ray.storage.archive.ownership import Reason, holds_up_drain

logger = logging.getLogger(__name__)

_POLL_INTERVAL_S = 0.2
#: The shortest prefix of a node's id that is accepted as a name for the node.
_MIN_ID_PREFIX = 4
#: How long a drain that has spent its timeout waiting for holders then waits for the archive's release.
_RELEASE_AFTER_HOLDERS_S = 45.0
_HOLDERS_LOG_INTERVAL_S = 10.0


def find_node(text: str | None) -> str:
    """Return the id of the live node that ``text`` names, or of this machine's node if ``text`` is None.

    ``text`` is a node id, a prefix of a node id, an IP address or a host name.

    Raises ConfigurationError unless exactly one node matches.
    """
    nodes = ray_nodes.alive_nodes()

    def nodes_called(name: str) -> list[str]:
        keys = ("NodeManagerAddress", "NodeManagerHostname", "NodeName")
        return [node_id for node_id, node in nodes.items() if any(node[key] == name for key in keys)]

    if text is None:  # Avoid Ray's "current node", which is the head if the driver's machine has no node.
        text = socket.gethostname()
        matches = nodes_called(text)
        if len(matches) > 1:  # Several nodes share this host name, so choose by IP address.
            matches = nodes_called(str(ray.util.get_node_ip_address()))  # type: ignore[no-untyped-call]
    else:
        matches = nodes_called(text)
        if not matches and len(text) >= _MIN_ID_PREFIX:
            matches = [node_id for node_id in nodes if node_id.startswith(text)]
    if len(matches) != 1:
        listed = ", ".join(f"{node_id[:8]} ({nodes[node_id]['NodeManagerAddress']})" for node_id in matches or nodes)
        how_many = "several nodes" if matches else "no live node"
        raise ConfigurationError(f"{text!r} names {how_many} of this Ray cluster. Give one of these ids: {listed}.")
    return matches[0]


def drain(node_id: str, timeout_s: float) -> None:
    """Move the members of all ensembles off a node, and return when the node can be removed safely.

    If an ensemble with an archive has no other node to move to, wait until it has released the archive. Unless another
    cluster is ready to take over, the ensemble first waits up to ``timeout_s`` for its holders, which are logged.

    Raises CallTimeout after ``timeout_s``, or a little later if holders have used that time up. Safe to repeat.
    """
    until_s = time.monotonic() + timeout_s
    for name in gcs.plan_names():  # Raise before marking the node if another package version runs an ensemble.
        gcs.find_record(name)
    for gone in gcs_entries.drained_nodes() - ray_nodes.alive_nodes().keys():  # Clean up the marks of dead nodes.
        gcs_entries.mark_drained(gone, is_drained=False)
    gcs_entries.mark_drained(node_id, is_drained=True, timeout_s=timeout_s)
    for name in gcs.plan_names():
        _await_unneeded(name, node_id, until_s)


def _await_unneeded(name: str, node_id: str, until_s: float) -> None:
    """Poll until one ensemble no longer needs a node. Periodically log the holders that delay its hand-over."""
    holders = ""
    next_log_s = 0.0
    while (run := gcs.find_record(name).run) is not None:
        reason = _why_needed(run, node_id)
        if not reason:
            break
        now_s = time.monotonic()
        if run.waits_for == Reason.HOLDERS:
            holders = run.obstacle  # A text that lists the holders.
            if now_s >= next_log_s:
                logger.warning("no other cluster is ready to take %r over, so the drain waits. %s", name, holders)
                next_log_s = now_s + _HOLDERS_LOG_INTERVAL_S
        if now_s > until_s + (_RELEASE_AFTER_HOLDERS_S if holders else 0.0):  # Holders may use up the whole timeout.
            raise CallTimeout(
                f"The ensemble {name!r} still needs node {node_id[:8]}: {reason}. The drain continues; to cancel it: "
                f"concoord drain --undo {node_id[:8]}"
            )
        time.sleep(_POLL_INTERVAL_S)
    if holders and time.monotonic() > until_s:
        logger.warning("%r has released its archive; these holds end with their leases. %s", name, holders)


def _why_needed(run: Run, node_id: str) -> str:
    """Return why an ensemble's current run still needs a node, or "" if it does not."""
    plan = run.plan
    if run.phase is Phase.ENDING:  # The members are being stopped anyway.
        return ""
    # Wait while the archive is being released, or if the members have nowhere to go but have not been removed yet.
    if run.ownership is not None and holds_up_drain(run.ownership, is_drained=is_cluster_shutting_down(plan.config)):
        if run.is_guest:
            return "its members could still take the archive over"
        return f"it has not handed its archive over yet{f' ({run.obstacle})' if run.obstacle else ''}"
    if run.is_guest:  # Another cluster's members serve the ensemble, so nothing depends on this node.
        return ""
    layout = gcs.find_layout(plan)
    reports = member_requests.describe(plan, layout.members(plan.config)).reports
    reason = placement_warnings.why_needed(Observed(plan.config, layout, ray_nodes.find_nodes(), reports), node_id)
    return reason or ("former members are being stopped" if has_leftover_members(plan) else "")
