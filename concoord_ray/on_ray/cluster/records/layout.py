"""The layout of a run: which members it has, and on which nodes. ``placement`` changes it, and ``gcs`` stores it.

Members have **ordinals**, as the pods of a StatefulSet do. The acceptor, replica and registry of one ordinal have the
same index and share a node. Their successors on another node have an index that is higher by 100.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

import msgspec
from msgspec.structs import replace

from concoord_ray.config import Config
from concoord_ray.paxos.membership import Size
from concoord_ray.paxos.messages import Role, ordinal_of


class PendingResize(msgspec.Struct, frozen=True):
    """A resize that is not in the log yet. None leaves that number unchanged."""

    acceptors: int | None = None
    replicas: int | None = None
    #: The node that new members should start on, if any.
    node: str = ""


class Layout(msgspec.Struct, frozen=True):
    """The members that have actors, and their nodes. It includes every member that a view may name."""

    size: Size
    #: The node of each index, empty while it has none. An ordinal that is moving has several indices.
    nodes: dict[int, str]
    #: The size that was last set in the log. It is None after a start from disks, when that size is not known yet.
    wanted: Size | None = None
    #: The slot of the command that set ``wanted``; None once that size is reached.
    resized_slot: int | None = None
    request: PendingResize | None = None

    @classmethod
    def first(cls, config: Config) -> Layout:
        """Return the layout of a new ensemble, without nodes."""
        size = Size(config.acceptors, config.replicas)
        return cls(size, nodes={}, wanted=size).sized(size, config)

    @property
    def newest(self) -> list[int]:
        """The index of the newest members of each ordinal, from ordinal 0 up. A move raises the index by 100."""
        by_ordinal = {ordinal_of(index): index for index in sorted(self.nodes)}  # A higher index replaces a lower one.
        return [by_ordinal[ordinal] for ordinal in sorted(by_ordinal)]

    @property
    def is_resizing(self) -> bool:
        """Whether a resize was asked for, and is not complete."""
        return self.request is not None or self.resized_slot is not None

    def predecessors(self, index: int) -> list[int]:
        """Return the indices of the older members that the members at ``index`` are replacing in a move."""
        return [other for other in self.nodes if other < index and ordinal_of(other) == ordinal_of(index)]

    def roles(self, index: int, config: Config) -> list[Role]:
        """Return the roles that have a member at an index."""
        counts = {
            Role.ACCEPTOR: self.size.acceptors,
            Role.REPLICA: self.size.replicas,
            Role.REGISTRY: config.registries,
        }
        return [role for role, count in counts.items() if ordinal_of(index) < count]

    def members(self, config: Config) -> list[tuple[Role, int]]:
        """Return all acceptors, then replicas, then registries, each sorted by ordinal."""
        indices = sorted(self.nodes, key=lambda index: (ordinal_of(index), index))
        roles = (Role.ACCEPTOR, Role.REPLICA, Role.REGISTRY)
        return [(role, index) for role in roles for index in indices if role in self.roles(index, config)]

    def at(self, nodes: Mapping[int, str]) -> Layout:
        """Return a copy of this layout in which each member index in ``nodes`` is assigned to the given node id."""
        return replace(self, nodes={**self.nodes, **nodes})

    def without(self, indices: Collection[int]) -> Layout:
        """Return a copy of this layout without the members that have these indices."""
        return replace(self, nodes={index: node for index, node in self.nodes.items() if index not in indices})

    def sized(self, size: Size, config: Config) -> Layout:
        """Return a copy of this layout with other numbers of acceptors and replicas. Added members have no node yet."""
        ordinals = range(max(*size, config.registries))
        kept = {index: node for index, node in self.nodes.items() if ordinal_of(index) in ordinals}
        added = sorted(set(ordinals) - set(map(ordinal_of, kept)))
        return replace(self, size=size, nodes=kept | dict.fromkeys(added, ""))
