"""Explain to operators what is wrong with the placement of members, and why a drained node cannot be removed yet.

An **ordinal** is an acceptor, a replica and a registry that share an index and a node, and move together. A move starts
new members under a higher index (``layout.newest``), and later stops their **predecessors**. Members are **stranded**
if they need another node and none fits. ``seen`` holds the observed layout, nodes and reports.
"""

from __future__ import annotations

from collections.abc import Iterator

from concoord_ray.on_ray.cluster.placement.placement import (
    Observed,
    best_move,
    find_stranded,
    minimizes_nodes,
    planned_tolerance,
    sole_node,
)
from concoord_ray.paxos.messages import Role


def warnings_of(seen: Observed) -> Iterator[str]:
    """Yield each reason why an ensemble is not at full strength, or not as well spread as the cluster allows."""
    if seen.layout.is_resizing:
        yield "a resize is in progress."
    yield from _displaced_or_absent(seen)
    yield from _catching_up(seen)
    for report in seen.reports.values():
        if report.data_fault:
            member = f"{report.member.role} {report.member.index}"
            yield f"{member} cannot write its files, so free some space or fix the disk: {report.data_fault}."
    yield from _badly_spread(seen)


def _displaced_or_absent(seen: Observed) -> Iterator[str]:
    """Yield the most serious warning for each ordinal whose members do not all serve where they belong."""
    layout = seen.layout
    stranded = find_stranded(seen)
    for index in layout.newest:
        absent = [f"{role} {index}" for role in layout.roles(index, seen.config) if not seen.serves(role, index)]
        if index in stranded:
            yield f"members {index} need another node, and none fits: add one."
        elif layout.predecessors(index):
            yield f"members {min(layout.predecessors(index))} are moving to node {layout.nodes[index]:.8}, as {index}."
        elif seen.must_leave(index):
            yield f"members {index} have to leave node {layout.nodes[index]:.8}."
        elif absent:
            yield f"not at full strength without {', '.join(absent)}."


def _badly_spread(seen: Observed) -> Iterator[str]:
    """Yield a warning if the sequence of moves that the reconciler would make leads to a better layout."""
    best = seen.layout
    while move := best_move(seen, best):
        index, node = move
        best = best.at({index: node.id})
    tolerated = max(0, seen.tolerance().nodes)  # The node failures that it survives now; -1 if it lacks a quorum.
    possible = planned_tolerance(best, seen.nodes, seen.config).nodes
    if tolerated < possible:
        yield f"it tolerates {tolerated} node failures, and this cluster would allow {possible}."
    elif best != seen.layout:
        yield "the cluster has better nodes for some members."


def _catching_up(seen: Observed) -> Iterator[str]:
    """Yield a warning for each replica that lags.

    The leader decides which replicas lag: the reports are from different moments, so under load their slots differ.
    """
    if seen.leader is not None:
        leader = seen.replicas[seen.leader]
        for index in leader.lagging:
            if seen.serves(Role.REPLICA, index) and (slot := seen.replicas[index].applied_slot) < leader.decided_slot:
                yield f"replica {index} is catching up: it is at slot {slot:,} of {leader.decided_slot:,}."


def notices_of(seen: Observed) -> Iterator[str]:
    """Yield informational notices on how the ensemble's placement and Ray's autoscaler affect each other."""
    if seen.stays_on_head:
        disk = " Its disk has the only copy of the data." if seen.config.storage and not seen.pinned_nodes else ""
        yield (
            f"members stay on the head node, so that the autoscaler can remove idle workers.{disk} To spread them, "
            f"call concoord.restart(ENSEMBLE, ...) with placement='STRICT_SPREAD', label_selector or failure_domain, "
            f"or make Ray's GCS fault-tolerant."
        )
    if pinned := seen.pinned_nodes:  # The worker nodes that the autoscaler cannot remove, since they have members.
        if seen.stays_on_head:
            reason = "until they have moved to the head"
        elif minimizes_nodes(seen.nodes, seen.config):  # They would belong on the head, but it is too small or failed.
            reason = "because the head cannot run them"
        else:
            reason = "until the ensemble is shut down"
        listed = ", ".join(f"{node:.8}" for node in pinned)
        yield f"members keep node{'s' * (len(pinned) > 1)} {listed} from scaling down, {reason}."


def why_needed(seen: Observed, node_id: str) -> str:
    """Return the reason why a drained node cannot be removed yet, or "" if it can be removed."""
    indices = {index for index, node in seen.layout.nodes.items() if node == node_id}
    if not indices:
        return ""
    if (head := sole_node(seen.nodes, seen.config)) is not None and head.id == node_id:  # All members belong there.
        return (
            "its members stay on the head, since Ray ends with that node. Shut the ensemble down first, which deletes "
            "its objects unless it has storage= or archive="
        )
    if seen.leader is None:
        return "it has no leader, so its members cannot move"
    if not indices <= set(find_stranded(seen)):
        return "its members are still moving"
    # The members have nowhere to go. The node may be removed anyway, if a quorum and the leader remain without it.
    if seen.tolerance(after_drains=True).nodes < 0:
        return "no other node can take its members, and it cannot do without them"
    return "its leader is there" if seen.leader in indices else ""
