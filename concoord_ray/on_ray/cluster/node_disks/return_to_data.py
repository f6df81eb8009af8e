"""Find the nodes to which running members must return, because the data that a leader needs are there.

While the GCS has an ensemble's record, the reconciler restarts the members of lost nodes on any other nodes. Away from
their data, acceptors have no votes. If no leader can then be elected, ``find_data_nodes`` scans the disks, including
those of nodes that have come back.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Mapping

from concoord_ray.on_ray.cluster import member_requests
from concoord_ray.on_ray.cluster.node_disks import disk_scan
from concoord_ray.on_ray.cluster.node_disks.layout_from_disks import find_missing_data, plan_restart, views_of
from concoord_ray.on_ray.cluster.node_disks.node_disk import (
    NodeData,
    all_votes,
)
from concoord_ray.on_ray.cluster.records.layout import Layout
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.paxos.messages import Role
from concoord_ray.roles.messaging.member_directory import MemberReport
from concoord_ray.storage.disk.acceptor_storage import Votes

#: How long the reconciler waits for a scan; it asks again later.
_SCAN_TIMEOUT_S = 15.0


def find_data_nodes(plan: Plan, layout: Layout) -> dict[int, str]:
    """Find the members that must move back to the nodes with their data before a leader can be elected.

    The result maps each such member index to the id of that node.
    """
    data_name = plan.data_name or plan.ensemble
    scan = disk_scan.scan_nodes(plan.config.storage, plan.name, timeout_s=_SCAN_TIMEOUT_S, data_name=data_name)
    reports = member_requests.describe(plan, layout.members(plan.config)).reports.values()
    if any(report.is_leader for report in reports):  # A leader was elected during the scan.
        return {}
    return _moves_to_data(layout.nodes, reports, dict(scan.finds))


def _moves_to_data(
    current: Mapping[int, str], reports: Collection[MemberReport], scanned: Mapping[str, NodeData]
) -> dict[int, str]:
    """Return the new node of each member index that the restart planner would move off its ``current`` node.

    Nothing moves if the data on the current nodes suffice, or if those on the planned nodes would not suffice either.
    """
    by_node = _with_running_members(scanned, current, reports)  # What the disks and the running members have.
    known = [report.view for report in reports if report.view is not None]
    known += [data.metadata.view for data in scanned.values() if data.metadata is not None]
    if not known:  # Without any view, it is unknown whose data are needed.
        return {}
    placed = {index: node for index, node in current.items() if node}
    if not find_missing_data(views_of(known, by_node.values()), by_node, placed):
        return {}
    planned = plan_restart(known, list(by_node.items()), current)
    if planned.missing:
        return {}
    return {
        index: node for index, node in planned.nodes.items() if node and index in current and node != current[index]
    }


def _with_running_members(
    scanned: Mapping[str, NodeData], current: Mapping[int, str], reports: Collection[MemberReport]
) -> dict[str, NodeData]:
    """Return each node's data: those that were ``scanned``, completed from the ``reports`` of running members.

    A scan cannot read the directories that running members have open.
    """
    # Only ``acceptors`` and ``replicas`` matter in these records. In ``current``, "" means that an index has no node.
    by_node = {node: NodeData("", {}, {}, may_have_begun=True) for node in {*scanned, *current.values()} - {""}}
    for node, data in scanned.items():
        by_node[node].acceptors.update(data.acceptors)
        by_node[node].replicas.update(data.replicas)
    for report in reports:
        node_of_member = current.get(report.member.index)
        if report.member.role is Role.ACCEPTOR and node_of_member:
            by_node[node_of_member].acceptors[report.member.index] = _votes_of(report)
    for index, slot in _slots_of_replicas(scanned, reports).items():
        if current.get(index):
            by_node[current[index]].replicas[index] = slot
    return by_node


def _votes_of(report: MemberReport) -> Votes:
    """Return the votes of a running acceptor, as far as its report shows them."""
    view = report.view
    return Votes(
        incarnation=report.member.incarnation,
        commit=sys.maxsize,  # No copy of its data has more commits than the running acceptor.
        metadata=None,
        joined=(view,) if view is not None and report.member in view.acceptors else (),
        proposed=(),
        dropped_below=report.dropped_below,
    )


def _slots_of_replicas(scanned: Mapping[str, NodeData], reports: Collection[MemberReport]) -> dict[int, int]:
    """Return, by index, the slot up to which each replica in the running members' views has the state.

    An unresponsive replica may have a snapshot, so it is optimistically assumed to reach the start of every acceptor's
    log. So no member is moved merely because a replica is slow to reply. A replica's own report overrides that guess.
    """
    log_starts = [report.dropped_below for report in reports]
    log_starts += [votes.dropped_below for votes in all_votes(scanned.values())]
    slots: dict[int, int] = {}
    for report in reports:
        if report.view is not None:
            slots |= dict.fromkeys(report.view.replicas, max([0, *log_starts]))
    for report in reports:
        if report.member.role is Role.REPLICA:
            slots[report.member.index] = max(report.applied_slot, report.durable_slot)
    return slots
