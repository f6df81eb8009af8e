"""Change the number of an ensemble's acceptors and replicas.

A resize records the desired size in the *layout*, the GCS record that assigns members to nodes. It then waits for the
reconciler actor to apply the change, so the resize continues even if the requesting process dies.
"""

from __future__ import annotations

import time

import msgspec

from concoord_ray.api.ensembles.health import EnsembleStatus, await_leader_reply, gather_status
from concoord_ray.config import MAX_MEMBERS
from concoord_ray.errors import (
    CallTimeout,
    ConfigurationError,
)
from concoord_ray.errors.advice import advise
from concoord_ray.inputs.quoting import quoted
from concoord_ray.on_ray.caller.ensemble_connection import connection_to
from concoord_ray.on_ray.cluster import environment, named_actors
from concoord_ray.on_ray.cluster.members import await_nodes
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.on_ray.cluster.records.layout import Layout, PendingResize
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.paxos.membership import Size

_POLL_INTERVAL_S = 0.1


def resize(
    plan: Plan, replicas: int | None, acceptors: int | None, timeout_s: float, *, node: str = ""
) -> EnsembleStatus:
    """Request a size, and wait for it. None leaves a count as it is. New members start on ``node`` if it suits."""
    until_s = time.monotonic() + timeout_s
    _check_count(replicas)
    _check_count(acceptors)
    size = _layout_to_resize(plan).size
    gcs.check_is_owner(plan.name, "resize()")  # Refuses a standby cluster, while another cluster runs the ensemble.
    connection = connection_to(plan.name, plan.ensemble, plan.clients_id)
    at_least = Size(acceptors or 1, replicas or 1)  # A lower bound: an omitted count needs no new nodes.
    if max(at_least) > max(size):  # An acceptor and a replica share a node, so the larger count sets the node count.
        await_nodes(plan.name, plan.config, at_least, until_s)
    await_leader_reply(connection.client, plan.config.quorum_timeout_s)  # Without a quorum, fail before any change.
    _record_request(plan, replicas, acceptors, node)
    environment.reconciler_of(plan, until_s).wake.remote()
    while _layout_to_resize(plan).is_resizing or has_leftover_members(plan):  # Removed actors must exit too.
        if time.monotonic() > until_s:
            raise CallTimeout(
                f"The ensemble {plan.name!r} has not reached the new size yet; the resize continues. "
                f"concoord.status() says who is missing."
            )
        time.sleep(_POLL_INTERVAL_S)
    return gather_status(plan)


def _check_count(count: int | None) -> None:
    if count is not None and (type(count) is not int or not 1 <= count <= MAX_MEMBERS):
        raise ConfigurationError(
            f"resize to {quoted(count)}: give whole numbers from 1 to {MAX_MEMBERS}; an ensemble needs one of each."
        )


def _record_request(plan: Plan, replicas: int | None, acceptors: int | None, node: str) -> None:
    """Write the desired size to the GCS by compare-and-swap. An omitted count keeps a pending request's value."""
    while True:
        layout = _layout_to_resize(plan)
        earlier = layout.request or PendingResize()
        request = PendingResize(acceptors or earlier.acceptors, replicas or earlier.replicas, node)
        if gcs.change_layout(plan, layout, msgspec.structs.replace(layout, request=request)):
            return


def _layout_to_resize(plan: Plan) -> Layout:
    """Return the run's current layout. Raises ConfigurationError if the run has ended."""
    layout = gcs.find_layout(plan)
    if not gcs.is_active(plan):
        raise shut_down_error(plan.name)
    return layout


def has_leftover_members(plan: Plan) -> bool:
    """Return whether any actors that were removed from the layout are still running."""
    return not set(named_actors.running_members(plan)) <= set(gcs.members_of(plan))


def shut_down_error(name: str) -> ConfigurationError:
    """Return the error for a request that was meant for a run which has ended."""
    return ConfigurationError(
        f"The ensemble {name!r} that was meant here was shut down; what has that name now, if anything, is another, or "
        f"was started again. Call {advise('init', name)} with the storage= or archive= that it had, and use what that "
        f"gives."
    )
