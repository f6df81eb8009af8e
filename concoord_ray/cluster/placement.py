"""Decide where members run: a pure function from what is observed to the next single step (``next_step``).

Members have **ordinals**, as the pods of a StatefulSet do. The acceptor, replica and registry of one have the same
index and share a node. They **move** in three steps: successors with a higher index start on the other node; the leader
takes the successors into the view once they have caught up (``paxos.membership``); the old members are stopped when no
replica needs them. So a move adds before it removes, and a new reconciler can continue it from the ``Layout`` alone.

A node with members never scales down. So under an autoscaler the members stay on the head, unless the user has asked
for more or the cluster can outlive its head (``saves_nodes``).

Invariants:

- Members that may be needed are stopped for one reason only: there can be no leader without their data, which are on
  another node. They are then restarted on that node.
- A move is forced if the members fail on their node, or may not stay there (``must_leave``). Any other move begins only
  at full strength, one at a time, and never lowers the number of nodes or failure domains that may be lost.
- A move that is not forced lowers the ``_cost`` of its ordinal. Costs count pairs of members, so the sum of all costs
  falls too. So as long as the nodes stay the same, the moves come to an end.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from concoord_ray.cluster.layout import Layout, PendingResize
from concoord_ray.config import Config
from concoord_ray.paxos.log import COPIES
from concoord_ray.paxos.membership import Size, is_reached
from concoord_ray.paxos.messages import SUCCESSOR_STEP, Role, View, ordinal_of
from concoord_ray.roles.member_directory import Directory, MemberReport

_MARKET_LABEL = "ray.io/market-type"


class Node(msgspec.Struct, frozen=True):
    """A live node of the Ray cluster."""

    id: str
    labels: dict[str, str] = {}
    has_room: bool = True
    has_gpus: bool = False
    is_head: bool = False
    is_draining: bool = False
    #: Whether members have recently failed to start or to answer on this node.
    has_failed: bool = False
    #: An autoscaler would remove this node when it is idle.
    may_scale_down: bool = False
    #: This is the head of a cluster that has an autoscaler, and whose GCS is not fault-tolerant. Members on other nodes
    #: would cost money, and would still end with this node.
    is_default_node: bool = False

    def fits(self, config: Config) -> bool:
        """Return whether members may be placed on this node."""
        is_selected = all(matches(self.labels.get(key), term) for key, term in config.label_selector.items())
        has_domain = not config.failure_domain or config.failure_domain in self.labels
        return self.has_room and is_selected and has_domain and not self.is_draining

    def domain(self, config: Config) -> str:
        """Return the node's failure domain, which by default is the node itself."""
        return self.labels.get(config.failure_domain, self.id)


def saves_nodes(nodes: Mapping[str, Node], config: Config) -> bool:
    """Return whether members should use as few nodes as possible, so that the autoscaler can remove the other nodes."""
    asks_for_more = config.label_selector or config.failure_domain or config.placement == "STRICT_SPREAD"
    return not asks_for_more and any(node.is_default_node for node in nodes.values())


def sole_node(nodes: Mapping[str, Node], config: Config) -> Node | None:
    """Return the head node if all members should run on it; None if they should spread, or the head cannot run them.

    Draining the head does not change the result. The whole Ray cluster ends with the head, so data that had moved to a
    worker node would be lost too.
    """
    usable = (node for node in nodes.values() if node.is_default_node and node.has_room and not node.has_failed)
    return next(usable, None) if saves_nodes(nodes, config) else None


def usable_nodes(nodes: Mapping[str, Node], config: Config) -> list[Node]:
    """Return the nodes that may get members."""
    head = sole_node(nodes, config)
    return [node for node in nodes.values() if node.fits(config)] if head is None else [head]


def is_last_drain(nodes: Mapping[str, Node], config: Config) -> bool:
    """Return whether all nodes that may get members are being drained, so that the members have nowhere to go."""
    undrained = {node.id: replace(node, is_draining=False) for node in nodes.values()}
    return {nodes[node.id].is_draining for node in usable_nodes(undrained, config)} == {True}


def matches(value: str | None, term: str) -> bool:
    """Return whether a label's value fits a term of Ray's label selectors: ``a``, ``!a``, ``in(a,b)``, ``!in(a,b)``."""
    listed = term.removeprefix("!").removeprefix("in(").removesuffix(")")
    return (value in [each.strip() for each in listed.split(",")]) != term.startswith("!")


class Tolerance(NamedTuple):
    """The numbers of nodes and of failure domains that may be lost at once; -1 if too much is lost already."""

    nodes: int
    domains: int


def _tolerance(members: Collection[tuple[Role, Node]], quorum: int, config: Config) -> Tolerance:
    def losses(places: list[tuple[Role, str]]) -> int:
        votes = sorted(Counter(place for role, place in places if role is Role.ACCEPTOR).values(), reverse=True)
        majorities = sum(sum(votes[lost:]) >= quorum for lost in range(len(votes)))
        return min(majorities, len({place for role, place in places if role is Role.REPLICA})) - 1

    by_node = losses([(role, node.id) for role, node in members])
    return Tolerance(by_node, losses([(role, node.domain(config)) for role, node in members]))


@dataclass(frozen=True)
class Observed:
    """An ensemble and its cluster at one moment."""

    config: Config
    layout: Layout
    nodes: Mapping[str, Node]
    #: The reports of the members that answer.
    reports: Mapping[tuple[Role, int | str], MemberReport]
    #: The indices at which at least one member has not answered for a long time.
    failing: Collection[int] = ()
    #: The members that must return to their data before a leader can be elected: a map from member index to the node
    #: that has the data (see ``return_to_data.find_homes``).
    homes: Mapping[int, str] = field(default_factory=dict)

    @cached_property
    def replicas(self) -> dict[int, MemberReport]:
        """The reports of replicas, by index."""
        return {each.member.index: each for each in self.reports.values() if each.member.role is Role.REPLICA}

    @cached_property
    def view(self) -> View:
        """The newest view that a replica has entered; an empty view if no replica reports one."""
        views = [report.view for report in self.replicas.values() if report.view is not None]
        return max(views, key=lambda view: view.epoch, default=View(-1, (), ()))

    @cached_property
    def leader(self) -> int | None:
        """The index of the replica that leads in the newest view, or None if no replica does."""
        return next((index for index, each in self.replicas.items() if each.is_leader and each.view == self.view), None)

    @property
    def stays_on_head(self) -> bool:
        """Whether all members belong on the head, so that further nodes would not be used."""
        return sole_node(self.nodes, self.config) is not None

    @property
    def nodes_kept_alive(self) -> list[str]:
        """The ids of the nodes that an autoscaler cannot remove because they have members."""
        used = set(self.layout.nodes.values())
        return sorted(node.id for node in self.nodes.values() if node.may_scale_down and node.id in used)

    def node_of(self, index: int) -> Node | None:
        """Return the node of the members with this index, or None if they have no live node."""
        return self.nodes.get(self.layout.nodes.get(index, ""))

    def serves(self, role: Role, index: int) -> bool:
        """Return whether a member answers, is in the view and, if it is a replica, has the state and executes."""
        report = self.reports.get((role, index))
        if report is None or report.stopped or self.node_of(index) is None:
            return False
        if role is Role.REPLICA:
            has_begun = any(each.applied_slot for each in self.replicas.values())
            if report.view != self.view or report.applied_slot < max(self.view.first_slot, has_begun):
                return False
        return role is Role.REGISTRY or self.view.has(report.member)

    def all_serve(self, index: int) -> bool:
        """Return whether ``serves`` is true for every member (acceptor, replica, registry) that has this index."""
        return all(self.serves(role, index) for role in self.layout.roles(index, self.config))

    def must_leave(self, index: int) -> bool:
        """Return whether the members with this index must move off their live node, such as a drained node."""
        node = self.node_of(index)
        head = sole_node(self.nodes, self.config)
        if node is None or node == head:
            return False
        return not node.fits(self.config) or (head is not None and not head.is_draining)

    def tolerance(self, *, after_drains: bool = False) -> Tolerance:
        """Return how many nodes and domains may be lost, counting only the members that serve."""
        members = [
            (role, node)
            for role, index in self.layout.members(self.config)
            if self.serves(role, index) and (node := self.node_of(index)) and not (after_drains and node.is_draining)
        ]
        return _tolerance(members, self.view.quorum, self.config)


def observed_in(directory: Directory) -> Observed:
    """Build an ``Observed`` from a directory, for a process in another cluster. It lists only nodes with members."""
    found = [each for each in directory.members if each.member.role is not Role.GATEWAY]
    view = directory.newest_view() or View(-1, (), ())
    indices = (*view.replicas, *(each.index for each in view.acceptors))
    nodes = dict.fromkeys(indices, "") | {each.member.index: each.node_id for each in found}
    config = Config(registries=1 + max(map(ordinal_of, directory.registries()), default=0))
    reports: dict[tuple[Role, int | str], MemberReport] = {(r.member.role, r.member.index): r for r in found}
    layout = Layout(Size(len(view.acceptors), len(view.replicas)), nodes)
    return Observed(config, layout, {each.node_id: Node(each.node_id) for each in found}, reports)


class NewLayout(NamedTuple):
    """A step: record this layout, and start and stop actors to match. ``text`` is the message to log."""

    layout: Layout
    text: str


class HandOver(NamedTuple):
    """A step: have the leader pass its leadership to another replica."""

    leader: int
    to: int


#: One action of the reconciler. A ``PendingResize`` step means: put that resize into the log.
Step = NewLayout | HandOver | PendingResize


def next_step(seen: Observed) -> Step | None:
    """Return the most urgent step, None if there is nothing to do but wait."""
    step = _return_to_data(seen) or _restart_lost(seen)
    if step is not None or seen.leader is None:
        return step
    return _evacuate(seen) or _retire(seen) or _resize(seen) or _hand_over(seen, seen.leader) or _spread(seen)


# Choosing nodes.


def _cost(index: int, node: Node, layout: Layout, nodes: Mapping[str, Node], config: Config) -> tuple[int, ...]:
    """Return how bad a node is for some members, as a tuple whose most important element is first.

    The tuple counts the other members that would fail together with these. Its last elements say whether the
    node is a spot instance, and whether it has GPUs.
    """
    ordinal = ordinal_of(index)
    others = {ordinal_of(i): nodes[layout.nodes[i]] for i in layout.newest if layout.nodes[i] in nodes}
    others.pop(ordinal, None)
    shared = []
    for count in (*layout.size, config.registries):
        peers = [other for at, other in others.items() if max(at, ordinal) < count]
        shared.append(sum(other.id == node.id for other in peers))
        shared.append(sum(other.domain(config) == node.domain(config) for other in peers))
    sign = -1 if config.placement.endswith("PACK") or saves_nodes(nodes, config) else 1
    return (*(sign * each for each in shared), node.labels.get(_MARKET_LABEL, "").lower() == "spot", node.has_gpus)


def _candidates(index: int, layout: Layout, nodes: Mapping[str, Node], config: Config) -> list[Node]:
    """Return the nodes on which the members with this index may be placed, best node first."""
    taken = {node for other, node in layout.nodes.items() if ordinal_of(other) != ordinal_of(index)}
    is_strict = config.placement == "STRICT_SPREAD"
    fitting = [node for node in usable_nodes(nodes, config) if not (is_strict and node.id in taken)]
    return sorted(fitting, key=lambda n: (n.has_failed, _cost(index, n, layout, nodes, config), n.is_head, n.id))


def assign_nodes(layout: Layout, nodes: Mapping[str, Node], config: Config, preferred: str = "") -> Layout:
    """Return a copy of the layout in which members without a node get the best available node, if any fits."""
    for index in layout.newest:
        if not layout.nodes[index] and (found := [node.id for node in _candidates(index, layout, nodes, config)]):
            layout = layout.at({index: preferred if preferred in found else found[0]})
    return layout


def planned_tolerance(layout: Layout, nodes: Mapping[str, Node], config: Config) -> Tolerance:
    """Return how many nodes and domains may be lost once all moves of a layout are complete."""
    indices = [index for index in layout.newest if layout.nodes[index] in nodes]
    members = [(role, nodes[layout.nodes[index]]) for index in indices for role in layout.roles(index, config)]
    return _tolerance(members, layout.size.acceptors // 2 + 1, config)


def find_stranded(seen: Observed) -> list[int]:
    """Return the indices of the members that need a new node, but for which the cluster has no suitable node."""
    needy = [index for index in seen.layout.newest if seen.node_of(index) is None or seen.must_leave(index)]
    return [index for index in needy if not _candidates(index, seen.layout, seen.nodes, seen.config)]


# The steps.


def _return_to_data(seen: Observed) -> NewLayout | None:
    if seen.leader is not None or not seen.homes:
        return None
    text = ", ".join(f"members {index} on node {node:.8}" for index, node in seen.homes.items())
    return NewLayout(seen.layout.at(seen.homes), f"restarting {text}: their data are there")


def _restart_lost(seen: Observed) -> NewLayout | None:
    """Restart members that have no node. Each keeps its index, so it finds any data that it has on the new node."""
    old = seen.layout
    lost = {index: "" for index, node in old.nodes.items() if node not in seen.nodes}
    new = assign_nodes(old.at(lost), seen.nodes, seen.config)
    for index in new.newest if seen.leader is None else ():
        # Only replicas of the view can lead. So if such a replica was lost during its move, restart it on its
        # successor's node. It gets the state from that successor.
        needed = [each for each in new.predecessors(index) if each in seen.view.replicas and not new.nodes[each]]
        new = new.at(dict.fromkeys(needed, "" if seen.must_leave(index) else new.nodes[index]))
    texts = [
        (f"restarting members {index} on node {node:.8}" if node else f"members {index} have no node")
        + (f": node {old.nodes[index]:.8} is lost" if old.nodes[index] else "")
        for index, node in new.nodes.items()
        if node != old.nodes[index]
    ]
    return NewLayout(new, "; ".join(texts)) if texts else None


def _move(layout: Layout, index: int, to: Node, why: str) -> NewLayout:
    successor = index + SUCCESSOR_STEP
    text = f"moving members {index} from node {layout.nodes[index]:.8} to node {to.id:.8}, as {successor}: {why}"
    return NewLayout(layout.at({successor: to.id}), text)


def _evacuate(seen: Observed) -> NewLayout | None:
    """Begin to move members that may not stay on their node, or that do not answer there.

    This move does not wait for other moves to finish, since a drain has a deadline.
    """
    layout = seen.layout
    for index in layout.newest:
        node = seen.node_of(index)
        if node is None or not (seen.must_leave(index) or index in seen.failing):
            continue
        for to in _candidates(index, layout, seen.nodes, seen.config):
            if seen.must_leave(index):
                why = "they keep the node from scaling down" if seen.stays_on_head else "the node does not fit"
                return _move(layout, index, to, "the node is drained" if node.is_draining else why)
            # Some members with this index may still work. So move them only if that does not lower the tolerance.
            moved = planned_tolerance(layout.at({index: to.id}), seen.nodes, seen.config)
            if to != node and not to.has_failed and _is_as_safe(moved, seen.tolerance()):
                return _move(layout, index, to, "they do not answer there")
    return None


def _is_as_safe(new: Tolerance, old: Tolerance) -> bool:
    return new.nodes >= old.nodes and new.domains >= old.domains


def _retire(seen: Observed) -> NewLayout | None:
    """Finish a move by stopping the old members.

    Return None while the replicas of the view may still need an earlier epoch, now or after a restart from their disks.
    """
    view = seen.view
    answering = [index for index in view.replicas if index in seen.replicas]
    saved = sum(seen.replicas[index].durable_slot >= view.first_slot for index in answering)
    if saved < min(COPIES, len(view.replicas)):
        return None
    if all(seen.serves(Role.REPLICA, index) for index in answering):
        for index, node in seen.layout.nodes.items():
            if (old := seen.layout.predecessors(index)) and seen.all_serve(index):
                text = f"members {index} serve on node {node:.8}; stopping members {', '.join(map(str, old))}"
                return NewLayout(seen.layout.without(old), text)
    return None


def _resize(seen: Observed) -> NewLayout | PendingResize | None:
    """Return the next step of a resize, if any.

    A resize starts the new members, then puts the new size into the log, and stops the surplus members once the view
    has that size.
    """
    layout = seen.layout
    config = seen.config
    view = seen.view
    request = layout.request or PendingResize()
    wanted = layout.wanted
    both = Size(*map(max, layout.size, wanted or layout.size, (request.acceptors or 1, request.replicas or 1)))
    if both != layout.size:
        grown = assign_nodes(layout.sized(both, config), seen.nodes, config, request.node)
        return NewLayout(grown, f"growing to acceptors {both.acceptors}, replicas {both.replicas}")
    if layout.request is not None or (wanted is None and (len(view.acceptors), len(view.replicas)) != layout.size):
        return request
    if wanted is not None and layout.resized_slot is not None:
        standings = [(each.view, each.durable_slot) for index, each in seen.replicas.items() if index in view.replicas]
        if is_reached(wanted, layout.resized_slot, standings):
            done = replace(layout.sized(wanted, config), resized_slot=None)
            return NewLayout(done, f"resized to acceptors {wanted.acceptors}, replicas {wanted.replicas}")
    return None


def _hand_over(seen: Observed, leader: int) -> HandOver | None:
    """Move the leadership away from a replica that will leave.

    If no other replica can take over, the leader's successor becomes the leader in the next view.
    """
    staying = [index for index in seen.layout.newest if not seen.must_leave(index) and seen.serves(Role.REPLICA, index)]
    if not staying or (leader in seen.layout.newest and not seen.must_leave(leader)):
        return None
    return HandOver(leader, max(staying, key=lambda index: seen.replicas[index].applied_slot))


def _spread(seen: Observed) -> NewLayout | None:
    layout = seen.layout
    is_quiet = not layout.is_resizing and len(layout.nodes) == len(layout.newest)
    if is_quiet and all(map(seen.all_serve, layout.nodes)) and (move := best_move(seen, layout)):
        return _move(layout, *move, "they are safer there")
    return None


def best_move(seen: Observed, layout: Layout) -> tuple[int, Node] | None:
    """Return the member index and target node of the move that lowers ``_cost`` most, or None if no move does.

    Among equally good moves, prefer a move that leaves the leader where it is.
    """
    nodes = seen.nodes
    config = seen.config
    moves = []
    now = planned_tolerance(layout, nodes, config)
    for index in layout.newest:
        if layout.nodes[index] not in nodes:
            continue
        cost = _cost(index, nodes[layout.nodes[index]], layout, nodes, config)
        for to in _candidates(index, layout, nodes, config):
            new = _cost(index, to, layout, nodes, config)
            if to.has_failed or new >= cost:
                break
            if _is_as_safe(planned_tolerance(layout.at({index: to.id}), nodes, config), now):
                gain = [a - b for a, b in zip(cost, new, strict=True)]
                moves.append((gain, index != seen.leader, ordinal_of(index), index, to))
                break
    return max(moves)[-2:] if moves else None
