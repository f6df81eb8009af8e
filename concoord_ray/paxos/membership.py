"""Choose the next view: of the wanted size, with dead acceptors replaced, and without replicas that are long away.

The leader makes this choice alone. Safety does not depend on the choice, because a new view takes effect only once a
majority of the current acceptors has accepted the stop-sign that names it.

- An acceptor that is silent is replaced by another incarnation at its index, if the new incarnation answers (Rule P8).
  An acceptor that still answers is never replaced, whatever Ray believes.
- An absent replica stays in the view, since replicas do not vote. It is removed only when the log that is kept for it
  grows long, and is added again when it has caught up.
- A replica that answers but has long made no progress is left out in the same way, if the view has another working
  replica besides the leader. Otherwise it would hold up truncation for everybody.
- A member moves to another node by being replaced with a successor: acceptor 2 with acceptor 102, for example. The two
  have the same ordinal. The successor enters the view as soon as it answers and, if it is a replica,
  has caught up. This is never undone, so a member that was replaced can be stopped.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from concoord_ray.config import Config
from concoord_ray.paxos.log import COPIES, Truncation, is_long
from concoord_ray.paxos.messages import Member, View, ordinal_of

#: An acceptor counts as alive if it has answered within this many heartbeats.
_ALIVE_HEARTBEATS = 5
#: An acceptor must be silent for this long before another incarnation replaces it.
_REPLACE_AFTER_S = 0.5


class Size(NamedTuple):
    """The wanted numbers of acceptors and replicas."""

    acceptors: int
    replicas: int


def is_reached(size: Size, resized_slot: int, standings: Sequence[tuple[View | None, int]]) -> bool:
    """Return whether the resize to ``size``, requested by the command in ``resized_slot``, is complete.

    Once it is complete, the surplus members can be stopped. ``standings`` has the view and the durable slot of each
    remaining replica that has answered. All remaining replicas must have answered, and must be in the same view, which
    has this size and began after ``resized_slot``. An earlier view does not count, even of the same size: a leader of
    that view may have proposed a stop-sign for another size before it died, and a later leader may still adopt it.

    ``COPIES`` replicas (or all, if there are fewer) must also have all slots before the new view on disk, because a
    replica that restarts from an older snapshot would need the acceptors of an older view.
    """
    views = {view for view, _ in standings}
    view = next(iter(views), None)
    if len(standings) != size.replicas or len(views) != 1 or view is None or view.first_slot <= resized_slot:
        return False
    if Size(len(view.acceptors), len(view.replicas)) != size or max(map(ordinal_of, view.replicas)) >= size.replicas:
        return False
    if any(ordinal_of(acceptor.index) >= size.acceptors for acceptor in view.acceptors):
        return False
    saved = sum(durable_slot >= view.first_slot for _, durable_slot in standings)
    return saved >= min(COPIES, size.replicas)


class ViewPlanner:
    """Tracks which acceptors are alive, and computes the next view for this replica to propose when it leads."""

    def __init__(self, index: int, config: Config) -> None:
        #: The size that users want, and the slot of the command that set it.
        self.size = Size(config.acceptors, config.replicas)
        self._resized_slot = -1
        #: When each acceptor last answered, including acceptors outside the view.
        self.heard_at_s: dict[Member, float] = {}
        self._index = index
        self._config = config
        self._reported: dict[int, Member] = {}
        #: Acceptors whose connection has closed since their last answer. They do not count as alive.
        self._closed: set[Member] = set()

    def resize(self, size: Size, resized_slot: int) -> None:
        """Record the wanted numbers of acceptors and replicas, as set by the command in ``resized_slot``."""
        self.size = size
        self._resized_slot = resized_slot

    def heard(self, acceptor: Member, now_s: float) -> None:
        """Note that an acceptor has answered."""
        self.heard_at_s[acceptor] = now_s
        if self._closed:
            self._closed.discard(acceptor)

    def disconnected(self, acceptor: Member) -> None:
        """Note that the connection to an acceptor was closed."""
        if acceptor in self.heard_at_s:
            self._closed.add(acceptor)

    def majority_heard_at_s(self, view: View) -> float:
        """Return the latest time such that a majority of the view's acceptors has answered at or after it."""
        latest = sorted((self.heard_at_s.get(acceptor, -math.inf) for acceptor in view.acceptors), reverse=True)
        return latest[view.quorum - 1]

    def set_acceptors(self, acceptors: tuple[Member, ...]) -> None:
        """Record the acceptors that the registries currently list, whether or not they are in the view."""
        self._reported = {acceptor.index: acceptor for acceptor in acceptors}

    def candidates(self, view: View) -> tuple[Member, ...]:
        """Return the acceptors that the registries list but that are not in ``view``."""
        return tuple(member for member in self._reported.values() if member not in view.acceptors)

    def following(
        self, view: View, next_slot: int, truncation: Truncation, log_bytes: int, now_s: float
    ) -> View | None:
        """Return the view to propose in ``next_slot``, None if ``view`` should stay.

        A resize always leads to a new view, even with the same members. ``is_reached`` explains why.
        """
        acceptors, replicas = self.wanted(view, truncation, log_bytes, now_s)
        if (acceptors, replicas) == (view.acceptors, view.replicas) and self._resized_slot < view.first_slot:
            return None
        return View(view.epoch + 1, acceptors, replicas, next_slot + 1)

    def wanted(
        self, view: View, truncation: Truncation, log_bytes: int, now_s: float
    ) -> tuple[tuple[Member, ...], tuple[int, ...]]:
        """Return the acceptors and replicas that the view should have."""
        self._forget(view)
        alive_since_s = now_s - _ALIVE_HEARTBEATS * self._config.heartbeat_interval_s
        named = {ordinal_of(member.index): member for member in view.acceptors}
        newest = {
            ordinal_of(index): member
            for index, member in sorted(self._reported.items())
            if self._answers(member, alive_since_s)
        }
        acceptors: list[Member] = []
        for ordinal in range(self.size.acceptors):
            member = named.get(ordinal)
            other = newest.get(ordinal)
            if member is None or (other is not None and self._replaces(other, member, now_s)):
                member = other
            if member is not None:
                acceptors.append(member)
        answering = sum(self._answers(member, alive_since_s) for member in acceptors)
        voting = tuple(acceptors) if 2 * answering > len(acceptors) else view.acceptors
        return voting, self._wanted_replicas(view, truncation, log_bytes)

    def _replaces(self, other: Member, member: Member, now_s: float) -> bool:
        if other.index == member.index:
            return not self._heard_since(member, now_s - _REPLACE_AFTER_S)
        return other.index > member.index

    def _replica_for(self, ordinal: int, view: View, truncation: Truncation) -> int:
        """Return the index of the replica that the next view should have at ``ordinal`` (see ``ordinal_of``).

        For ordinal 2, that is replica 2 until a successor such as replica 102 has caught up. A successor that is too
        slow for that gets the place all the same, or a drain would last as long as the load.
        """
        held = view.replica_at(ordinal)
        there = [replica.index for replica in truncation.progress if ordinal_of(replica.index) == ordinal]
        if held is None:
            return max(there, default=ordinal)
        return max([held, *(index for index in there if truncation.has_caught_up(index, view, or_is_slow=True))])

    def _wanted_replicas(self, view: View, truncation: Truncation, log_bytes: int) -> tuple[int, ...]:
        """Return the indices of the next view's replicas, or ``view.replicas`` if no wanted replica is reachable."""
        wanted = []
        for ordinal in range(self.size.replicas):
            index = self._replica_for(ordinal, view, truncation)
            if index == self._index or index in view.replicas:
                keep = index == self._index or not (truncation.is_away(index) and is_long(log_bytes, self._config))
            else:
                progress = truncation.progress_of(index)
                may_enter = progress is not None and progress.applied_slot >= truncation.below
                keep = may_enter and not truncation.is_stalled(index)
            if keep:
                wanted.append(index)
        moving = [index for index in wanted if index == self._index or not truncation.is_stalled(index)]
        if is_long(log_bytes, self._config) and any(truncation.progress_of(index) is not None for index in moving):
            wanted = moving
        return tuple(wanted) if any(self._is_there(index, truncation) for index in wanted) else view.replicas

    def _is_there(self, index: int, truncation: Truncation) -> bool:
        return index == self._index or truncation.progress_of(index) is not None

    def _answers(self, acceptor: Member, since_s: float) -> bool:
        return acceptor not in self._closed and self._heard_since(acceptor, since_s)

    def _heard_since(self, acceptor: Member, since_s: float) -> bool:
        return self.heard_at_s.get(acceptor, since_s - 1) >= since_s

    def _forget(self, view: View) -> None:
        """Forget acceptors that are neither in the view nor listed by the registries."""
        if len(self.heard_at_s) > len(view.acceptors) + len(self._reported):
            known = {*view.acceptors, *self._reported.values()}
            self.heard_at_s = {member: at_s for member, at_s in self.heard_at_s.items() if member in known}
            self._closed &= known
