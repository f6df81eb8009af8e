"""Create and find the placement groups of ensembles.

A group of one bundle keeps members on their node. A group that no node can satisfy asks the autoscaler for more nodes.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any

import ray
from ray.util.placement_group import PlacementGroup, placement_group

from concoord_ray.config import Config
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.on_ray.ray_private.cluster import (
    NODE_LABEL,
)

#: The memory request of a role. Ray refuses empty bundles. Even a small share of a CPU would make the last whole CPU of
#: a node unavailable to tasks.
ROLE_MEMORY_BYTES = 1 << 20
_BUNDLE_MEMORY_BYTES = 3 * ROLE_MEMORY_BYTES
_BUNDLE = {"memory": float(_BUNDLE_MEMORY_BYTES)}


def can_hold_members(node: Mapping[str, Any]) -> bool:
    """Return whether a node (an entry of ``ray.nodes``) has enough total memory for one member of each role."""
    return bool(node["Resources"].get("memory", 0.0) >= _BUNDLE_MEMORY_BYTES)


def request_nodes(config: Config, count: int, besides: Collection[str], name: str = "") -> PlacementGroup:
    """Create a pending placement group that makes an autoscaler add ``count`` nodes.

    The nodes in ``besides`` cannot satisfy the request. The calling code has to remove the placement group.
    """
    others = {NODE_LABEL: f"!in({','.join(sorted(besides))})"} if besides else {}
    selectors = [others | config.label_selector] * count
    request: PlacementGroup = placement_group([_BUNDLE] * count, "STRICT_SPREAD", name, bundle_label_selector=selectors)
    return request


def all_groups_of(plan: Plan) -> list[PlacementGroup]:
    """Return all existing placement groups of the plan's run."""
    return find_groups(group_name for group_name in group_names(plan.name) if plan.has_group(group_name))


def group_names(name: str) -> list[str]:
    """Return the names of all placement groups that ensembles with this name have ever had, removed ones included."""
    names = [str(group["name"]) for group in _group_table().values()]
    return [group_name for group_name in names if group_name.startswith(f"concoord:{name}:")]


def group_on(name: str, node_id: str) -> PlacementGroup:
    """Return the placement group with this name. If there is none, create it on the node, with one bundle."""
    if existing := find_groups([name]):  # Asking first avoids an error in Ray's log.
        return existing[0]
    try:
        group: PlacementGroup = placement_group(
            [_BUNDLE], name=name, lifetime="detached", bundle_label_selector=[{NODE_LABEL: node_id}]
        )
    except ray.exceptions.RaySystemError:  # Another process has created it first.
        (group,) = find_groups([name])
    return group


def find_groups(names: Iterable[str]) -> list[PlacementGroup]:
    """Return the existing placement groups with these names, whichever process created them.

    ``ray.util.get_placement_group`` would search only this process's Ray namespace, which differs for each driver.
    """
    wanted = set(names)
    if not wanted:
        return []
    return [
        PlacementGroup(ray.PlacementGroupID.from_hex(group_id))
        for group_id, group in _group_table().items()
        if group["name"] in wanted and group["state"] != "REMOVED"
    ]


def names_in_use() -> set[str]:
    """Return the names of all existing placement groups of the cluster."""
    return {group["name"] for group in _group_table().values() if group["state"] != "REMOVED"}


def pending_names() -> set[str]:
    """Return the names of the placement groups that are waiting for free resources."""
    return {group["name"] for group in _group_table().values() if group["state"] in ("PENDING", "RESCHEDULING")}


def _group_table() -> dict[str, Any]:
    """Return Ray's description of each placement group that the cluster has ever had, by id."""
    ask: Any = ray.util.placement_group_table  # It has no types.
    table: dict[str, Any] = ask()
    return table
