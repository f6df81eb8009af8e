"""Ask Ray about the cluster's nodes: which are alive, which is the head, and whether an autoscaler may remove them."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import ray

from concoord_ray.errors import ConfigurationError
from concoord_ray.on_ray.cluster.placement.placement import Node
from concoord_ray.on_ray.cluster.placement.placement_groups import (
    can_hold_members,
)
from concoord_ray.on_ray.cluster.records import gcs_entries
from concoord_ray.on_ray.ray_private.cluster import (
    ACCELERATOR_LABEL,
    GROUP_LABEL,
    HEAD_RESOURCE,
    draining_nodes,
    is_gcs_in_memory,
)
from concoord_ray.on_ray.ray_private.local_processes import MonitorMode, monitor_mode
from concoord_ray.on_ray.ray_private.worker import is_ray_client


def check_is_in_cluster(operation: str = "This") -> None:
    """Raise ConfigurationError if this process is connected by Ray Client. ``operation`` names the refused call."""
    if is_ray_client():
        raise ConfigurationError(
            f"{operation} acts on the cluster's nodes or disks, which Ray Client (ray://...) does not reach. Run it on "
            f"a node of the cluster, for example by 'ray job submit' or 'kubectl exec'."
        )


def alive_nodes() -> dict[str, Any]:
    """Return Ray's descriptions of the nodes that count as alive, by node id."""
    check_is_in_cluster()
    nodes: Any = ray.nodes  # It has no types.
    return {node["NodeID"]: node for node in nodes() if node["Alive"]}


def find_nodes(failed: Collection[str] = ()) -> dict[str, Node]:
    """Describe the live nodes for ``placement``, by id. ``failed`` lists the nodes where members recently failed."""
    nodes = alive_nodes()
    draining = draining_nodes() | gcs_entries.drained_nodes()  # Drained by Ray, or by ``concoord drain``.
    head_id = _head_of(nodes)
    mode = head_id and gcs_entries.find_monitor_mode(head_id)  # Whether Ray's monitor process runs an autoscaler.
    has_groups = any(GROUP_LABEL in node["Labels"] for node in nodes.values())
    # Under KubeRay the autoscaler is not in Ray's monitor, but the nodes belong to worker groups.
    is_autoscaled = mode is MonitorMode.SCALING or (mode is MonitorMode.ABSENT and has_groups)
    # If the cluster dies with its head anyway, members on workers would only keep those nodes from scaling down.
    ends_with_head = is_autoscaled and is_gcs_in_memory()
    return {
        node_id: Node(
            id=node_id,
            labels=node["Labels"],
            has_room=can_hold_members(node),
            has_gpus=node["Resources"].get("GPU", 0) > 0 or bool(node["Labels"].get(ACCELERATOR_LABEL)),
            is_head=HEAD_RESOURCE in node["Resources"],
            may_scale_down=is_autoscaled and HEAD_RESOURCE not in node["Resources"],
            is_default_node=ends_with_head and node_id == head_id,  # All members go there, unless told to spread.
            is_draining=node_id in draining,
            has_failed=node_id in failed,
        )
        for node_id, node in nodes.items()
    }


def find_head() -> str | None:
    """Return the id of the live head node, None if there is none."""
    return _head_of(alive_nodes())


def _head_of(nodes: Mapping[str, Any]) -> str | None:
    """Return the id of the head node, None if there is none."""
    return next((node_id for node_id, node in nodes.items() if HEAD_RESOURCE in node["Resources"]), None)


def look_for_autoscaler() -> bool:
    """Record whether the cluster has an autoscaler, which only a process on the head can see.

    Return False if the GCS still lacks that record. Until the record exists, ``find_nodes`` assumes no autoscaler.
    """
    head_id = _head_of(alive_nodes())
    if head_id is None or gcs_entries.find_monitor_mode(head_id) is not None:
        return True
    if (mode := monitor_mode(ray.get_runtime_context().get_session_name())) is not None:
        gcs_entries.set_monitor_mode(head_id, mode)
    return mode is not None


def on_head() -> dict[str, float]:
    """Return the resource request that schedules a task or actor on the head node, even if the head is replaced."""
    return {HEAD_RESOURCE: 0.001} if _head_of(alive_nodes()) else {}
