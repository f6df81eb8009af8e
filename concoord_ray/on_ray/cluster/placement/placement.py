"""Decide where members run: a pure function from the observed state to the next single step (``next_step``).

An acceptor, a replica and a registry share an index and a node, and form one **ordinal**, like a StatefulSet's pod.
They **move** in three steps: **successors** with the same ordinal and a higher index start on the other node; the
leader adds the successors to the view once they have caught up (``paxos.membership``); the old members
(**predecessors**) are stopped when no replica needs them. So a move adds before it removes, and a new reconciler can
continue it from the ``Layout`` (the map from index to node) alone. ``Layout.newest`` has the highest index of each
ordinal. ``seen``, an ``Observed``, holds the layout, the live nodes, and the reports of the members that respond.

A node with members never scales down. So under an autoscaler the members stay on the head, unless the user has asked
for spreading or the cluster can outlive its head (``minimizes_nodes``).

Invariants:

- Members that may be needed are stopped for one reason only: there can be no leader without their data, which are on
  another node. They are then restarted on that node.
- A move is forced if the members fail on their node, or may not stay there (``must_leave``). Any other move starts only
  when all members serve, one at a time, and never lowers the **tolerance**: the number of nodes or failure domains that
  may be lost.
- An unforced move lowers the ``_cost`` of its ordinal. Costs count pairs of members, so the sum of all costs falls too.
  So as long as the nodes stay the same, the moves terminate.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from concoord_ray.config import Config
from concoord_ray.on_ray.cluster.records.layout import Layout, PendingResize
from concoord_ray.paxos.log import COPIES
from concoord_ray.paxos.membership import Size, is_reached
from concoord_ray.paxos.messages import SUCCESSOR_STEP, Role, View, ordinal_of
from concoord_ray.roles.messaging.member_directory import Directory, MemberReport

_MARKET_LABEL = "ray.io/market-type"
_NO_VIEW = View(epoch=-1, acceptors=(), replicas=())


class Node(msgspec.Struct, frozen=True):
    """A live node of the Ray cluster."""

    id: str
    labels: dict[str, str] = {}
    #: Whether the node has enough memory for one member of each role.
    has_room: bool = True
    has_gpus: bool = False
    is_head: bool = False
    is_draining: bool = False
    #: Whether members have recently failed to start or to answer on this node.
    has_failed: bool = False
    #: An autoscaler would remove this node when it is idle.
    may_scale_down: bool = False
    #: Whether this is the head of a cluster that has an autoscaler, and whose GCS is not fault-tolerant. Members on
    #: other nodes would cost money, and would still be lost with this node.
    is_default_node: bool = False

    def fits(self, config: Config) -> bool:
        """Return whether members may be placed on this node."""
        is_selected = all(matches(self.labels.get(key), term) for key, term in config.label_selector.items())
        has_domain = not config.failure_domain or config.failure_domain in self.labels
        return self.has_room and is_selected and has_domain and not self.is_draining

    def domain(self, config: Config) -> str:
        """Return the node's failure domain, which by default is the node itself."""
        return self.labels.get(config.failure_domain, self.id)


def minimizes_nodes(nodes: Mapping[str, Node], config: Config) -> bool:
    """Return whether members should use as few nodes as possible, so that the autoscaler can remove the other nodes."""
    asks_for_more = config.label_selector or config.failure_domain or config.placement == "STRICT_SPREAD"
    return not asks_for_more and any(node.is_default_node for node in nodes.values())


def sole_node(nodes: Mapping[str, Node], config: Config) -> Node | None:
    """Return the head node if all members should run on it; None if they should spread, or the head cannot run them.

    Draining the head does not change the result. The whole Ray cluster ends with the head, so data that had moved to a
    worker node would be lost too.
    """
    usable = (node for node in nodes.values() if node.is_default_node and node.has_room and not node.has_failed)
    return next(usable, None) if minimizes_nodes(nodes, config) else None


def usable_nodes(nodes: Mapping[str, Node], config: Config) -> list[Node]:
    """Return the nodes that may get members."""
    head = sole_node(nodes, config)
    return [node for node in nodes.values() if node.fits(config)] if head is None else [head]


def is_last_drain(nodes: Mapping[str, Node], config: Config) -> bool:
    """Return whether all nodes that may get members are being drained, so that the members have nowhere to go."""
    undrained = {node.id: replace(node, is_draining=False) for node in nodes.values()}
    usable = usable_nodes(undrained, config)
    return bool(usable) and all(nodes[node.id].is_draining for node in usable)


def matches(value: str | None, term: str) -> bool:
    """Return whether a label's value fits a term of Ray's label selectors: ``a``, ``!a``, ``in(a,b)``, ``!in(a,b)``."""
    listed = term.removeprefix("!").removeprefix("in(").removesuffix(")")
    is_listed = value in [choice.strip() for choice in listed.split(",")]
    return not is_listed if term.startswith("!") else is_listed


class Tolerance(NamedTuple):
    """The numbers of nodes and of failure domains that may be lost at once; -1 if too much is lost already."""

    nodes: int
    domains: int


def _tolerance(members: Collection[tuple[Role, Node]], quorum: int, config: Config) -> Tolerance:
    return Tolerance(
        nodes=_tolerated_failures([(role, node.id) for role, node in members], quorum),
        domains=_tolerated_failures([(role, node.domain(config)) for role, node in members], quorum),
    )


def _tolerated_failures(members: Collection[tuple[Role, str]], quorum: int) -> int:
    """Return how many locations may fail, in the worst case, while a quorum of acceptors and a replica remain.

    ``members`` has the role and the location of each member. A location is a node or a failure domain.
    """
    acceptors_by_location = Counter(location for role, location in members if role is Role.ACCEPTOR)
    fullest_first = sorted(acceptors_by_location.values(), reverse=True)
    survivable = [n_lost for n_lost in range(len(fullest_first)) if sum(fullest_first[n_lost:]) >= quorum]
    replica_locations = {location for role, location in members if role is Role.REPLICA}
    return min(max(survivable, default=-1), len(replica_locations) - 1)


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
    #: that has the data (see ``return_to_data.find_data_nodes``).
    data_nodes: Mapping[int, str] = field(default_factory=dict)

    @cached_property
    def replicas(self) -> dict[int, MemberReport]:
        """The reports of replicas, by index."""
        return {report.member.index: report for report in self.reports.values() if report.member.role is Role.REPLICA}

    @cached_property
    def view(self) -> View:
        """The newest view that a replica has entered; an empty view if no replica reports one."""
        views = [report.view for report in self.replicas.values() if report.view is not None]
        return max(views, key=lambda view: view.epoch, default=_NO_VIEW)

    @cached_property
    def leader(self) -> int | None:
        """The index of the replica that leads in the newest view, or None if no replica does."""
        for index, report in self.replicas.items():
            if report.is_leader and report.view == self.view:
                return index
        return None

    @property
    def stays_on_head(self) -> bool:
        """Whether all members belong on the head, so that further nodes would not be used."""
        return sole_node(self.nodes, self.config) is not None

    @property
    def pinned_nodes(self) -> list[str]:
        """The ids of the nodes that an autoscaler cannot remove because they have members."""
        used = set(self.layout.nodes.values())
        return sorted(node.id for node in self.nodes.values() if node.may_scale_down and node.id in used)

    def node_of(self, index: int) -> Node | None:
        """Return the node of the members with this index, or None if they have no live node."""
        return self.nodes.get(self.layout.nodes.get(index, ""))

    def serves(self, role: Role, index: int) -> bool:
        """Return whether a member responds and is in the view. A replica must also have reached the view's state."""
        report = self.reports.get((role, index))  # ``stopped`` below: a replica is halted at a fault in user code.
        if report is None or report.stopped or self.node_of(index) is None:
            return False
        if role is Role.REPLICA:
            # The first view begins at slot 0, which an empty replica has reached too. So once any replica has executed
            # a slot, require that of this replica as well.
            has_any_executed = any(other.applied_slot for other in self.replicas.values())
            min_slot = max(self.view.first_slot, 1 if has_any_executed else 0)
            if report.view != self.view or report.applied_slot < min_slot:
                return False
        return role is Role.REGISTRY or self.view.has(report.member)  # Registries are not part of any view.

    def all_serve(self, index: int) -> bool:
        """Return whether ``serves`` is true for every member (acceptor, replica, registry) that has this index."""
        return all(self.serves(role, index) for role in self.layout.roles(index, self.config))

    def must_leave(self, index: int) -> bool:
        """Return whether the members with this index must move off their live node, such as a drained node."""
        node = self.node_of(index)
        head = sole_node(self.nodes, self.config)
        if node is None or node == head:
            return False
        belongs_on_head = head is not None and not head.is_draining
        return belongs_on_head or not node.fits(self.config)

    def tolerance(self, *, after_drains: bool = False) -> Tolerance:
        """Return how many nodes and domains may be lost, counting only the members that serve."""
        members = []
        for role, index in self.layout.members(self.config):
            node = self.node_of(index)
            if node is None or (after_drains and node.is_draining):
                continue
            if self.serves(role, index):
                members.append((role, node))
        return _tolerance(members, self.view.quorum, self.config)


def observed_in(directory: Directory) -> Observed:
    """Build an ``Observed`` from the registries' list of members, to show the status of another cluster's ensemble.

    That cluster's GCS is out of reach, so the layout, nodes and settings are inferred from the members' reports.
    """
    reports = [report for report in directory.members if report.member.role is not Role.GATEWAY]
    view = directory.newest_view() or _NO_VIEW
    indices = (*view.replicas, *(acceptor.index for acceptor in view.acceptors))
    node_ids = dict.fromkeys(indices, "") | {report.member.index: report.node_id for report in reports}
    return Observed(
        config=Config(registries=1 + max(map(ordinal_of, directory.registries()), default=0)),
        layout=Layout(Size(len(view.acceptors), len(view.replicas)), node_ids),
        nodes={report.node_id: Node(report.node_id) for report in reports},
        reports={(report.member.role, report.member.index): report for report in reports},
    )


class NewLayout(NamedTuple):
    """A step: record this layout, and start and stop actors to match. ``text`` is the message to log."""

    layout: Layout
    text: str


class HandOver(NamedTuple):
    """A step: have the leader transfer its leadership to another replica."""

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
    """Return the cost of placing the members with this index on a node, as a tuple. Lower is better.

    For each role, the tuple counts the peers that share the node, and then its failure domain. The counts are negated
    if members should be packed. The last two elements break ties against spot instances, and then against GPU nodes.
    """
    ordinal = ordinal_of(index)
    others = {ordinal_of(other): nodes[layout.nodes[other]] for other in layout.newest if layout.nodes[other] in nodes}
    others.pop(ordinal, None)
    shared = []
    for n_members in (layout.size.acceptors, layout.size.replicas, config.registries):
        # The nodes of this role's other members, if this ordinal has the role: only those below ``n_members`` do.
        peers = [peer for peer_ordinal, peer in others.items() if max(peer_ordinal, ordinal) < n_members]
        shared.append(sum(peer.id == node.id for peer in peers))
        shared.append(sum(peer.domain(config) == node.domain(config) for peer in peers))
    if config.placement.endswith("PACK") or minimizes_nodes(nodes, config):
        shared = [-count for count in shared]
    is_spot = node.labels.get(_MARKET_LABEL, "").lower() == "spot"
    return (*shared, is_spot, node.has_gpus)


def _candidates(index: int, layout: Layout, nodes: Mapping[str, Node], config: Config) -> list[Node]:
    """Return the nodes on which the members with this index may be placed, best node first."""
    fitting = usable_nodes(nodes, config)
    if config.placement == "STRICT_SPREAD":
        taken = {node_id for other, node_id in layout.nodes.items() if ordinal_of(other) != ordinal_of(index)}
        fitting = [node for node in fitting if node.id not in taken]
    return sorted(
        fitting, key=lambda node: (node.has_failed, _cost(index, node, layout, nodes, config), node.is_head, node.id)
    )


def assign_nodes(layout: Layout, nodes: Mapping[str, Node], config: Config, preferred: str = "") -> Layout:
    """Return a copy of the layout in which members without a node get the best available node, if any fits."""
    for index in layout.newest:
        if layout.nodes[index]:
            continue
        if best_first := [node.id for node in _candidates(index, layout, nodes, config)]:
            layout = layout.at({index: preferred if preferred in best_first else best_first[0]})
    return layout


def planned_tolerance(layout: Layout, nodes: Mapping[str, Node], config: Config) -> Tolerance:
    """Return how many nodes and domains may be lost once all moves of a layout are complete."""
    indices = [index for index in layout.newest if layout.nodes[index] in nodes]
    members = [(role, nodes[layout.nodes[index]]) for index in indices for role in layout.roles(index, config)]
    return _tolerance(members, layout.size.acceptors // 2 + 1, config)


def find_stranded(seen: Observed) -> list[int]:
    """Return the indices of the members that need a new node, but for which the cluster has no suitable node."""
    displaced = [index for index in seen.layout.newest if seen.node_of(index) is None or seen.must_leave(index)]
    return [index for index in displaced if not _candidates(index, seen.layout, seen.nodes, seen.config)]


# The steps.


def _return_to_data(seen: Observed) -> NewLayout | None:
    """Restart members on the nodes that have their data, if no leader can be elected otherwise."""
    if seen.leader is not None or not seen.data_nodes:
        return None
    text = ", ".join(f"members {index} on node {node:.8}" for index, node in seen.data_nodes.items())
    return NewLayout(seen.layout.at(seen.data_nodes), f"restarting {text}: their data are there")


def _restart_lost(seen: Observed) -> NewLayout | None:
    """Restart members that have no node. Each keeps its index, so it finds any data that it has on the new node."""
    old = seen.layout
    lost = {index: "" for index, node in old.nodes.items() if node not in seen.nodes}
    new = assign_nodes(old.at(lost), seen.nodes, seen.config)
    if seen.leader is None:
        new = _with_lost_predecessors(new, seen)
    changes = [
        _restart_text(index, old.nodes[index], node) for index, node in new.nodes.items() if node != old.nodes[index]
    ]
    return NewLayout(new, "; ".join(changes)) if changes else None


def _with_lost_predecessors(layout: Layout, seen: Observed) -> Layout:
    """Place each replica of the view that lost its node during a move on its successor's node.

    This is needed when there is no leader, since only replicas of the view can lead. The restarted replica gets the
    state from its successor.
    """
    for index in layout.newest:
        if not seen.must_leave(index):
            lost = [old for old in layout.predecessors(index) if old in seen.view.replicas and not layout.nodes[old]]
            layout = layout.at(dict.fromkeys(lost, layout.nodes[index]))
    return layout


def _restart_text(index: int, old_node: str, new_node: str) -> str:
    text = f"restarting members {index} on node {new_node:.8}" if new_node else f"members {index} have no node"
    return f"{text}: node {old_node:.8} is lost" if old_node else text


def _move(layout: Layout, index: int, to: Node, reason: str) -> NewLayout:
    successor = index + SUCCESSOR_STEP
    text = f"moving members {index} from node {layout.nodes[index]:.8} to node {to.id:.8}, as {successor}: {reason}"
    return NewLayout(layout.at({successor: to.id}), text)


def _evacuate(seen: Observed) -> NewLayout | None:
    """Start a forced move, of members that may not stay on their node or that do not respond there.

    This does not wait for other moves to finish, since a drain has a deadline.
    """
    layout = seen.layout
    for index in layout.newest:
        node = seen.node_of(index)
        if node is None:  # The node is lost, which ``_restart_lost`` handles.
            continue
        if seen.must_leave(index):
            if candidates := _candidates(index, layout, seen.nodes, seen.config):
                return _move(layout, index, candidates[0], _reason_to_leave(seen, node))
        elif index in seen.failing:
            for to in _candidates(index, layout, seen.nodes, seen.config):
                # Some members with this index may still work. So move them only if that does not lower the tolerance.
                after_move = planned_tolerance(layout.at({index: to.id}), seen.nodes, seen.config)
                if to != node and not to.has_failed and _is_as_safe(after_move, seen.tolerance()):
                    return _move(layout, index, to, "they do not answer there")
    return None


def _reason_to_leave(seen: Observed, node: Node) -> str:
    if node.is_draining:
        return "the node is drained"
    return "they keep the node from scaling down" if seen.stays_on_head else "the node does not fit"


def _is_as_safe(new: Tolerance, old: Tolerance) -> bool:
    return new.nodes >= old.nodes and new.domains >= old.domains


def _retire(seen: Observed) -> NewLayout | None:
    """Finish a move by stopping the old members.

    Return None while the view's replicas may still need the old acceptors' log, now or after a restart from their
    disks: until ``COPIES`` of them have all slots before the current view on disk, and all that respond have caught up.
    """
    view = seen.view
    answering = [index for index in view.replicas if index in seen.replicas]
    n_saved = sum(seen.replicas[index].durable_slot >= view.first_slot for index in answering)
    if n_saved < min(COPIES, len(view.replicas)):
        return None
    if not all(seen.serves(Role.REPLICA, index) for index in answering):
        return None
    for index, node in seen.layout.nodes.items():
        old = seen.layout.predecessors(index)
        if old and seen.all_serve(index):
            text = f"members {index} serve on node {node:.8}; stopping members {', '.join(map(str, old))}"
            return NewLayout(seen.layout.without(old), text)
    return None


def _resize(seen: Observed) -> NewLayout | PendingResize | None:
    """Return the next step of a resize, if any.

    A resize starts the new members, then puts the new size into the log, and stops the surplus members once the view
    has that size. ``layout.size`` counts the members that run, ``request`` is a resize that is not logged yet, and
    ``wanted`` is the size that was logged in ``resized_slot``. Returning a ``PendingResize`` means: log it.
    """
    layout = seen.layout
    view = seen.view
    request = layout.request or PendingResize()
    wanted = layout.wanted

    sizes = [layout.size, wanted or layout.size, Size(request.acceptors or 1, request.replicas or 1)]
    largest = Size(max(size.acceptors for size in sizes), max(size.replicas for size in sizes))
    if largest != layout.size:
        grown = assign_nodes(layout.sized(largest, seen.config), seen.nodes, seen.config, request.node)
        return NewLayout(grown, f"growing to acceptors {largest.acceptors}, replicas {largest.replicas}")

    # After a start from disks, only the log has the desired size. An empty resize request reads it.
    is_size_unknown = wanted is None and Size(len(view.acceptors), len(view.replicas)) != layout.size
    if layout.request is not None or is_size_unknown:
        return request

    if wanted is not None and layout.resized_slot is not None:
        statuses = [
            (report.view, report.durable_slot) for index, report in seen.replicas.items() if index in view.replicas
        ]
        if is_reached(wanted, layout.resized_slot, statuses):
            done = replace(layout.sized(wanted, seen.config), resized_slot=None)
            return NewLayout(done, f"resized to acceptors {wanted.acceptors}, replicas {wanted.replicas}")
    return None


def _hand_over(seen: Observed, leader: int) -> HandOver | None:
    """Transfer the leadership away from a replica that is about to be removed.

    If no other replica can take over, the leader's successor becomes the leader in the next view.
    """
    staying = [index for index in seen.layout.newest if not seen.must_leave(index)]
    able = [index for index in staying if seen.serves(Role.REPLICA, index)]
    if leader in staying or not able:
        return None
    return HandOver(leader, max(able, key=lambda index: seen.replicas[index].applied_slot))


def _spread(seen: Observed) -> NewLayout | None:
    """Start an unforced move that improves the spread, once all members serve and no other change is in progress."""
    layout = seen.layout
    is_moving = len(layout.nodes) > len(layout.newest)
    if layout.is_resizing or is_moving or not all(map(seen.all_serve, layout.nodes)):
        return None
    move = best_move(seen, layout)
    if move is None:
        return None
    index, to = move
    return _move(layout, index, to, "they are safer there")


def best_move(seen: Observed, layout: Layout) -> tuple[int, Node] | None:
    """Return the member index and target node of the move that lowers ``_cost`` most, or None if no move does.

    A move must not lower the tolerance. Among equally good moves, prefer one that leaves the leader where it is.
    """
    nodes = seen.nodes
    config = seen.config
    tolerance = planned_tolerance(layout, nodes, config)
    moves_by_merit = {}
    for index in layout.newest:
        if layout.nodes[index] not in nodes:
            continue
        old_cost = _cost(index, nodes[layout.nodes[index]], layout, nodes, config)
        for to in _candidates(index, layout, nodes, config):
            new_cost = _cost(index, to, layout, nodes, config)
            if to.has_failed or new_cost >= old_cost:  # The later candidates are no better.
                break
            if _is_as_safe(planned_tolerance(layout.at({index: to.id}), nodes, config), tolerance):
                gain = tuple(old - new for old, new in zip(old_cost, new_cost, strict=True))
                moves_by_merit[gain, index != seen.leader, ordinal_of(index)] = index, to
                break  # The candidates come best first, so this is the best safe move for this index.
    return moves_by_merit[max(moves_by_merit)] if moves_by_merit else None
