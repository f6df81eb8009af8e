"""Choose the members and nodes of an ensemble that starts from its disks, and say whether their data suffice.

``plan_restart`` is pure. An acceptor's **votes** are its promises and accepted values. Its **incarnation** is its
identity in Paxos, which is new whenever it starts without data. A member's index rises by 100 with each move to another
node, and its **ordinal** is the index modulo 100. The rules are:

- **What to start**: every member index that has data on some node, and every index of the newest view. That may be more
  than the ensemble needs, if it was being resized or a replica was down. The right size is in the log, which cannot be
  read before the ensemble runs. Extra members do no harm, while a missing member may be needed for a majority.
- **Where**: the acceptor and the replica with one index share a node. If their data are on different nodes, the
  acceptor's node is chosen, because votes cannot be replaced, while a replica can get its state from its peers. The
  replica's node is chosen only if the ensemble needs its snapshot, and can start without this acceptor's data. An
  acceptor that never joined a view has no votes.
- **Which data of an acceptor**: of two incarnations, the one that the newest view names, else the one that reached the
  later epoch. Of two copies of one incarnation, the one with more commits, since the other has lost promises.
- **Whether it suffices**: replicas start from the newest snapshot, and follow the log from its view to the newest view.
  Each of these views needs a majority of acceptors that still store their votes from the snapshot's slot on. A view
  counts even if some acceptor has only accepted its stop-sign (the log entry that changes the membership), because the
  next leader may have to propose that again.
"""

from __future__ import annotations

import operator
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from concoord_ray.on_ray.cluster.node_disks.disk_scan import Finds
from concoord_ray.on_ray.cluster.node_disks.node_disk import (
    NO_SNAPSHOT,
    NodeData,
    all_votes,
)
from concoord_ray.paxos.membership import Size
from concoord_ray.paxos.messages import Member, Role, View, ordinal_of


class RestartPlan(NamedTuple):
    """The size of an ensemble to start, and the nodes of its members."""

    size: Size
    #: The node id for each member index; "" if no node has data for that index.
    nodes: dict[int, str]
    #: A text that says which required data are missing. Empty if the data suffice.
    missing: str


def plan_restart(known: Collection[View], finds: Finds, current: Mapping[int, str] | None = None) -> RestartPlan:
    """Choose the size of a restarting ensemble and the nodes of its members, from the data that the nodes have.

    ``finds`` has (node id, that node's data) pairs. ``known`` must contain at least one view of the ensemble. The
    result has the size, the node of each index ("" if it has no data), and a text that names any missing data.

    If the members are running, ``current`` maps each member index to its node. Members stay on that node unless another
    node has better data.
    """
    current = current or {}
    by_node = dict(sorted(finds, key=operator.itemgetter(0)))  # Sorted, so that every process makes the same choice.
    views = views_of(known, by_node.values())
    newest = views[-1]
    acceptors = {index for data in by_node.values() for index in data.acceptors}
    replicas = {index for data in by_node.values() for index in data.replicas}

    nodes = {index: _best_node(index, newest, by_node, current.get(index)) for index in sorted(acceptors | replicas)}
    if find_missing_data(views, by_node, nodes):  # Try to give up one acceptor's votes for its replica's snapshot.
        nodes = _follow_a_snapshot(views, by_node, nodes)

    for view in _needed_views(views, by_node, nodes) or [newest]:  # The views from the newest snapshot on.
        acceptors.update(member.index for member in view.acceptors)
    replicas.update(newest.replicas)
    size = Size(max(map(ordinal_of, acceptors)) + 1, max(map(ordinal_of, replicas)) + 1)
    without_data = dict.fromkeys(sorted(acceptors | replicas), "")
    return RestartPlan(size, without_data | nodes, find_missing_data(views, by_node, nodes))


def _follow_a_snapshot(views: Sequence[View], by_node: Mapping[str, NodeData], nodes: dict[int, str]) -> dict[int, str]:
    """Try to make the data suffice by moving one member index to the node that has its replica's snapshot.

    Return the changed assignment, or ``nodes`` if no single move helps. The newest snapshot is tried first. The
    acceptor with that index moves too, and so loses access to its votes.
    """
    left_behind = [  # The snapshots that are not on the node that ``nodes`` assigns to their index.
        (slot, index, node)
        for node, data in by_node.items()
        for index, slot in data.replicas.items()
        if slot != NO_SNAPSHOT and nodes[index] != node
    ]
    for _, index, node in sorted(left_behind, reverse=True):
        moved = nodes | {index: node}
        if not find_missing_data(views, by_node, moved):
            return moved
    return nodes


def views_of(known: Collection[View], disks: Collection[NodeData]) -> list[View]:
    """Return the views in ``known`` and on the ``disks``, sorted by epoch. The last may be proposed but not decided."""
    acceptors = all_votes(disks)
    joined = [view for votes in acceptors for view in votes.joined]
    views = {view.epoch: view for view in (*known, *joined)}
    stop_signs = [sign for votes in acceptors for sign in votes.proposed if sign.view.epoch > max(views)]
    if stop_signs:
        # Of several proposals for one epoch, a leader would adopt the one with the highest ballot (Rule P4).
        newest = max(stop_signs, key=lambda sign: (sign.view.epoch, sign.ballot)).view
        views[newest.epoch] = newest
    return [views[epoch] for epoch in sorted(views)]


class _DataRank(NamedTuple):
    """The quality of one node's data for one member index. Ranks compare lexicographically, and greater is better."""

    #: The acceptor's epoch; -1 if it has no votes there.
    epoch: int
    commits: int
    snapshot_slot: int


def _best_node(index: int, newest: View, by_node: Mapping[str, NodeData], current: str | None) -> str:
    """Return the node that has the best data for the members with this index. Other members are not considered.

    Several nodes may be equally good, because they share a disk. Then the ``current`` node is preferred, and otherwise
    the indices are spread over those nodes.
    """
    ranks = {
        node: _rank_of(data, index, newest)  # (The acceptor's epoch, its commits, the replica's snapshot slot).
        for node, data in by_node.items()
        if index in data.acceptors or index in data.replicas
    }
    best = [node for node, rank in ranks.items() if rank == max(ranks.values())]
    return current if current in best else best[ordinal_of(index) % len(best)]


def _rank_of(data: NodeData, index: int, newest: View) -> _DataRank:
    snapshot_slot = data.replicas.get(index, NO_SNAPSHOT)
    votes = data.acceptors.get(index)
    if votes is not None:
        # An acceptor that the newest view names counts as in that epoch, even if it has not joined the view yet.
        is_in_newest = Member(Role.ACCEPTOR, index, votes.incarnation) in newest.acceptors
        epoch = newest.epoch if is_in_newest else votes.epoch
        if epoch >= 0:
            return _DataRank(epoch, votes.commit, snapshot_slot)
    return _DataRank(epoch=-1, commits=0, snapshot_slot=snapshot_slot)


def _newest_slot(by_node: Mapping[str, NodeData], nodes: Mapping[int, str]) -> int:
    """Return the slot of the newest snapshot that is on the planned node of its replica."""
    return max((by_node[node].replicas.get(index, NO_SNAPSHOT) for index, node in nodes.items()), default=NO_SNAPSHOT)


def _needed_views(views: Sequence[View], by_node: Mapping[str, NodeData], nodes: Mapping[int, str]) -> Sequence[View]:
    """Return the views that a restart has to pass through: the view of the newest snapshot, and all later views.

    The result is empty if all known views begin after that snapshot.
    """
    start_slot = max(_newest_slot(by_node, nodes), 0)
    started = [position for position, view in enumerate(views) if view.first_slot <= start_slot]
    return views[started[-1] :] if started else []


def find_missing_data(views: Sequence[View], by_node: Mapping[str, NodeData], nodes: Mapping[int, str]) -> str:
    """Return a text that says which data would be missing if the members started on ``nodes``, or "" if none would."""
    needed = _needed_views(views, by_node, nodes)
    if not needed:
        return f"the log begins at slot {views[0].first_slot}, and no replica's snapshot of what was before is there"
    snapshot_slot = _newest_slot(by_node, nodes)
    for view in needed:
        if missing := _find_missing_votes(view, by_node, nodes, max(snapshot_slot, view.first_slot)):
            return missing
    return ""


def _find_missing_votes(view: View, by_node: Mapping[str, NodeData], nodes: Mapping[int, str], from_slot: int) -> str:
    """Return why no majority of the view's acceptors has its votes from ``from_slot`` on, or "" if a majority does."""
    truncated = {}
    missing = []
    for member in view.acceptors:
        votes = by_node[nodes[member.index]].acceptors.get(member.index) if member.index in nodes else None
        if votes is None or votes.incarnation != member.incarnation:  # Another incarnation's votes do not count.
            missing.append(member.index)
        elif votes.dropped_below > from_slot:
            truncated[member.index] = votes.dropped_below
    if len(view.acceptors) - len(missing) - len(truncated) >= view.quorum:
        return ""
    indices = [member.index for member in view.acceptors]
    text = f"epoch {view.epoch} needs {view.quorum} of its acceptors {_listed(indices)}"
    if missing:
        text += f"; the data of {_listed(missing)} are not there"
    for index, below in truncated.items():
        text += f"; {index} has dropped the log below slot {below}, and no replica's snapshot goes so far"
    return text


def _listed(indices: Iterable[int]) -> str:
    return ", ".join(map(str, indices))
