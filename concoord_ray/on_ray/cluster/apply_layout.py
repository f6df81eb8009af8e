"""Start and stop placement groups and actors to match a layout, the desired assignment of members to nodes.

The acceptor, replica and registry with the same index share a placement group, which is bound to one node. Ray restarts
their processes there. Only the reconciler (``cluster.reconciler``) moves them to another node, under a higher index
with the same **ordinal** (the index modulo 100). During a move, the layout lists both the old and the ``newest`` index.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

import ray

from concoord_ray.on_ray.cluster.actors import Revive, create_member
from concoord_ray.on_ray.cluster.member_requests import describe, wait_for_all
from concoord_ray.on_ray.cluster.named_actors import Key, find_members, running_members
from concoord_ray.on_ray.cluster.placement.placement_groups import (
    find_groups,
    group_on,
    names_in_use,
    pending_names,
)
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.on_ray.cluster.records.layout import Layout
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.net.sockets import CLOSE_TIMEOUT_S


class _WantedGroup(NamedTuple):
    """A placement group that should exist."""

    name: str
    node_id: str
    members: list[tuple[Role, int]]


def _groups_of(plan: Plan, layout: Layout) -> dict[int, _WantedGroup]:
    """Return the placement groups that a layout requires, by member index.

    Clients need a registry to find the members. So while an index has no node (""), its registry alone runs on the node
    of some other index. An index that a move is replacing gets no such stand-in.
    """
    groups = {}
    other_node = next(filter(None, layout.nodes.values()), "")
    for index, node_id in layout.nodes.items():
        members = [(role, index) for role in layout.roles(index, plan.config)]
        name = f"{plan.group_name}:members:{index}"
        if node_id:
            groups[index] = _WantedGroup(f"{name}:{node_id}", node_id, members)
        elif other_node and (Role.REGISTRY, index) in members and index in layout.newest:
            groups[index] = _WantedGroup(f"{name}:{other_node}:registry", other_node, [(Role.REGISTRY, index)])
    return groups


def find_unplaced(plan: Plan, layout: Layout) -> set[int]:
    """Return the member indices whose placement groups are still waiting for free resources on their nodes."""
    pending = pending_names()
    return {index for index, group in _groups_of(plan, layout).items() if group.name in pending}


def apply(plan: Plan, layout: Layout, revive: Revive) -> list[tuple[Role, int]] | None:
    """Start and stop placement groups and actors to match the layout. Return the members that were started.

    Return None, and change nothing, if the layout is no longer the recorded one.

    Idempotent, and safe to interrupt. The actors to stop are looked up before the layout is compared with the record in
    the GCS, so a slow process never stops an actor that a later layout has started. Registries get ``revive``, which
    recreates the reconciler.
    """
    groups = _groups_of(plan, layout)
    listed = running_members(plan)
    actors = find_members(plan, listed)
    existing = {name for name in names_in_use() if name.startswith(f"{plan.group_name}:members:")}
    stale_groups = find_groups(existing - {group.name for group in groups.values()})
    if gcs.find_layout(plan) != layout or not gcs.is_active(plan):
        return None

    # A group's name includes its node, so a member whose group already exists is on the right node.
    in_place = {member for group in groups.values() if group.name in existing for member in group.members}
    _stop(plan, layout, actors, in_place)
    for stale in stale_groups:
        ray.util.remove_placement_group(stale)

    wanted = {member for group in groups.values() for member in group.members}
    missing = wanted - in_place.intersection(listed)
    to_start = [member for member in layout.members(plan.config) if member in missing]  # Acceptors, ..., registries.
    # Acceptors start first, since their old node may disappear soon. But if no registry runs, registries start first,
    # since all members look for them, followed by replicas, which start more slowly than acceptors.
    if not any(role is Role.REGISTRY for role, _ in in_place):
        to_start.reverse()
    _start(plan, groups, to_start, revive)
    return to_start


def _start(plan: Plan, groups: Mapping[int, _WantedGroup], members: list[tuple[Role, int]], revive: Revive) -> None:
    """Create the placement groups of these members, and then their actors, in the order of the list."""
    indices = {index for _, index in members}
    ray_groups = {index: group_on(groups[index].name, groups[index].node_id) for index in indices}
    for role, index in members:
        create_member(plan, role, index, ray_groups[index], revive if role is Role.REGISTRY else None)


def _stop(plan: Plan, layout: Layout, running: Mapping[tuple[Role, int], Any], in_place: Collection[Key]) -> None:
    """Kill the ``running`` actors that are not in ``in_place``, the members that are already on the right node.

    Members that the layout no longer lists first close their connections and clean up their data. A killed process
    still responds for a moment, so the leader could otherwise add that member to a view just before it disappears.
    """
    members = layout.members(plan.config)
    if removed := [actor for member, actor in running.items() if member not in members]:
        wait_for_all([actor.leave_for_good.remote() for actor in removed], CLOSE_TIMEOUT_S)
        if plan.config.storage:
            _retire_data(plan, running)  # Set the removed members' files aside, so that a restart ignores them.
    for member, actor in running.items():
        if member not in in_place:
            ray.kill(actor, no_restart=True)


def _retire_data(plan: Plan, running: Mapping[tuple[Role, int], Any]) -> None:
    """Have the responsive acceptors and replicas move away the data that replaced members left on their nodes."""
    answering = describe(plan, list(running)).reports
    for (role, index), actor in running.items():  # One at a time, since they may share a disk.
        if role is not Role.REGISTRY and (role, index) in answering:
            wait_for_all([actor.retire_data.remote()], CLOSE_TIMEOUT_S)
