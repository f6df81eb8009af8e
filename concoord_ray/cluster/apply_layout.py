"""Start and stop placement groups and actors, so that they match the layout that ``placement`` has decided.

The acceptor, replica and registry with the same index share a placement group, which is bound to one node. Ray restarts
their processes there; only the reconciler (``cluster.reconciler``) takes them to another node.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

import ray

from concoord_ray.cluster import gcs
from concoord_ray.cluster.actors import Revive, create_member
from concoord_ray.cluster.layout import Layout
from concoord_ray.cluster.member_requests import describe, wait_for_all
from concoord_ray.cluster.named_actors import Key, find_actor, running_members
from concoord_ray.cluster.placement_groups import (
    find_groups,
    group_on,
    names_in_use,
)
from concoord_ray.cluster.run_plan import Plan
from concoord_ray.net.sockets import CLOSE_TIMEOUT_S
from concoord_ray.paxos.messages import Role

if TYPE_CHECKING:
    pass


class _PlacementGroup(NamedTuple):
    """A placement group that should exist."""

    name: str
    node_id: str
    members: list[tuple[Role, int]]


def _groups_of(plan: Plan, layout: Layout) -> dict[int, _PlacementGroup]:
    """Return the placement groups of a layout, by index.

    Clients need a registry. So while an ordinal has no node, its registry runs on the node of another ordinal.
    """
    groups = {}
    shelter = next(filter(None, layout.nodes.values()), "")
    for index, node_id in layout.nodes.items():
        members = [member for member in layout.members(plan.config) if member[1] == index]
        name = f"{plan.group_name}:members:{index}"
        if node_id:
            groups[index] = _PlacementGroup(f"{name}:{node_id}", node_id, members)
        elif shelter and (Role.REGISTRY, index) in members and index in layout.newest:
            groups[index] = _PlacementGroup(f"{name}:{shelter}:registry", shelter, [(Role.REGISTRY, index)])
    return groups


def find_unplaced(plan: Plan, layout: Layout) -> set[int]:
    """Return the member indices whose placement groups are still waiting for free resources on their nodes."""
    table: Any = ray.util.placement_group_table
    pending = {group["name"] for group in table().values() if group["state"] in ("PENDING", "RESCHEDULING")}
    return {index for index, group in _groups_of(plan, layout).items() if group.name in pending}


def realize(plan: Plan, layout: Layout, revive: Revive) -> list[tuple[Role, int]] | None:
    """Start and stop placement groups and actors to match the layout. Return the members that were started.

    Return None, and change nothing, if the layout is no longer the recorded one.

    Safe to interrupt and to repeat. The actors to stop are looked up before the layout is compared with the record. So
    a slow process never stops an actor that a later layout has started.
    """
    groups = _groups_of(plan, layout)
    prefix = f"{plan.group_name}:members:"
    running = {member: find_actor(plan.actor_name(*member)) for member in running_members(plan)}
    in_use = {name for name in names_in_use() if name.startswith(prefix)}
    stale = find_groups(in_use - {group.name for group in groups.values()})
    if gcs.find_layout(plan) != layout or not gcs.is_active(plan):
        return None
    kept = {member for group in groups.values() if group.name in in_use for member in group.members}
    _stop(plan, layout, {member: actor for member, actor in running.items() if actor is not None}, kept)
    for each in stale:
        ray.util.remove_placement_group(each)
    missing = {member for group in groups.values() for member in group.members} - (kept & running.keys())
    placed = {index: group_on(*groups[index][:2]) for index in {index for _, index in missing}}
    # Registries start first, since all others look for them. Replicas are next: they start more slowly than acceptors.
    started = [member for member in reversed(layout.members(plan.config)) if member in missing]
    if any(role is Role.REGISTRY for role, _ in kept):  # Then acceptors start first: their old node may go soon.
        started.reverse()
    for role, index in started:
        create_member(plan, role, index, placed[index], revive if role is Role.REGISTRY else None)
    return started


def _stop(plan: Plan, layout: Layout, running: Mapping[tuple[Role, int], Any], kept: Collection[Key]) -> None:
    """Kill the actors that are not in ``kept``.

    Actors that the layout no longer names close their connections first. A killed process still answers for a moment,
    so the leader could otherwise add that member to a view just before the process disappears.
    """
    members = layout.members(plan.config)
    if former := [actor for member, actor in running.items() if member not in members]:
        wait_for_all([actor.leave_for_good.remote() for actor in former], CLOSE_TIMEOUT_S)
        if plan.config.storage:
            answering = describe(plan, list(running)).reports
            for member, actor in running.items():  # One at a time, since they may share a disk.
                if member in answering and member[0] is not Role.REGISTRY:
                    wait_for_all([actor.retire_data.remote()], CLOSE_TIMEOUT_S)
    for member, actor in running.items():
        if member not in kept:
            ray.kill(actor, no_restart=True)
