"""Plan the next view (membership): of the wanted size, with dead acceptors replaced, and without long-absent replicas.

The leader makes this choice alone. Safety does not depend on the choice, because a new view takes effect only once a
majority of the current acceptors has accepted the *stop-sign*: the log value that ends a view and names the next.

- A silent acceptor is replaced by another *incarnation* (a restart without its data) at its index, if that answers
  (Rule P8). An acceptor that still answers is replaced only by a successor (see below), whatever Ray believes.
- An absent replica stays in the view, since replicas do not vote. It is removed only when the log that is retained for
  it grows long, and is added again when it has caught up.
- A *stalled* replica, which answers but has long made no progress, is removed in the same way if the view has another
  working replica besides the leader. Otherwise it would block log truncation on all members.
- A member moves to another node by being replaced with a *successor*: acceptor 2 with acceptor 102, for example. The
  two have the same *ordinal*, 2. The successor enters the view as soon as it answers and, if it is a replica, has
  caught up. This is never undone, so a member that was replaced can be stopped.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from concoord_ray.config import Config
from concoord_ray.paxos.log import COPIES, is_long
from concoord_ray.paxos.messages import Member, View, ordinal_of

if TYPE_CHECKING:  # Every caller imports this module for ``Size``, and should load no more of consensus than that.
    from concoord_ray.paxos.progress import ProgressTracker
    from concoord_ray.paxos.truncation import Truncation

#: An acceptor counts as alive if it has answered within this many heartbeats.
_ALIVE_HEARTBEATS = 5
#: An acceptor must be silent for this long before another incarnation replaces it.
_REPLACE_AFTER_S = 0.5


class Size(NamedTuple):
    """The wanted numbers of acceptors and replicas."""

    acceptors: int
    replicas: int


def is_reached(size: Size, resized_slot: int, statuses: Sequence[tuple[View | None, int]]) -> bool:
    """Return whether the resize to ``size``, requested by the command in ``resized_slot``, is complete.

    Once it is complete, the surplus members can be stopped. ``statuses`` has, for each remaining replica that has
    answered, its view and the slot below which its state is on disk. All must have answered, and be in the same view,
    which has this size and began after ``resized_slot``. An earlier view does not count, even of the same size: its
    leader may have proposed a stop-sign for another size before it died, and a later leader may still adopt that.

    ``COPIES`` replicas (or all, if there are fewer) must also have all slots before the new view on disk, because a
    replica that restarts from an older snapshot would need the acceptors of an older view.
    """
    views = {view for view, _ in statuses}
    if len(statuses) != size.replicas or len(views) != 1:
        return False
    (view,) = views
    if view is None or view.first_slot <= resized_slot or not _has_size(view, size):
        return False
    n_saved = sum(durable_slot >= view.first_slot for _, durable_slot in statuses)
    return n_saved >= min(COPIES, size.replicas)


def _has_size(view: View, size: Size) -> bool:
    """Return whether a view has the wanted numbers of members, and none whose ordinal is surplus."""
    return (
        Size(len(view.acceptors), len(view.replicas)) == size
        and all(ordinal_of(acceptor.index) < size.acceptors for acceptor in view.acceptors)
        and all(ordinal_of(index) < size.replicas for index in view.replicas)
    )


class ViewPlanner:
    """Tracks which acceptors are alive, and computes the next view for this replica to propose when it leads."""

    def __init__(self, index: int, progress: ProgressTracker, truncation: Truncation, config: Config) -> None:
        #: The size that users want, and the slot of the command that set it.
        self.size = Size(config.acceptors, config.replicas)
        self._resized_slot = -1  # -1 until the first resize.
        #: When each acceptor last answered, including acceptors outside the view.
        self.heard_at_s: dict[Member, float] = {}
        #: By index, the acceptors that the registries (the discovery service) list, in the view or not.
        self._listed: dict[int, Member] = {}
        #: Acceptors whose connection has closed since their last answer. They do not count as alive.
        self._closed: set[Member] = set()
        self._index = index  # The index of this replica.
        self._progress = progress  # The replicas' progress through the log.
        self._truncation = truncation  # The point below which the log is dropped.
        self._config = config

    def resize(self, size: Size, resized_slot: int) -> None:
        """Record the wanted numbers of acceptors and replicas, as set by the command in ``resized_slot``."""
        self.size = size
        self._resized_slot = resized_slot

    # Which acceptors are alive.

    def set_acceptors(self, acceptors: tuple[Member, ...]) -> None:
        """Record the acceptors that the registries currently list, whether or not they are in the view."""
        self._listed = {acceptor.index: acceptor for acceptor in acceptors}

    def record_answer(self, acceptor: Member, now_s: float) -> None:
        """Record that an acceptor has answered."""
        self.heard_at_s[acceptor] = now_s
        if self._closed:
            self._closed.discard(acceptor)

    def disconnected(self, acceptor: Member) -> None:
        """Record that the connection to an acceptor was closed."""
        if acceptor in self.heard_at_s:
            self._closed.add(acceptor)

    def majority_heard_at_s(self, view: View) -> float:
        """Return the latest time such that a majority of the view's acceptors has answered at or after it."""
        latest = sorted((self.heard_at_s.get(acceptor, -math.inf) for acceptor in view.acceptors), reverse=True)
        return latest[view.quorum - 1]

    def acceptors_outside(self, view: View) -> tuple[Member, ...]:
        """Return the acceptors that the registries list but that are not in ``view``."""
        return tuple(acceptor for acceptor in self._listed.values() if acceptor not in view.acceptors)

    def _is_alive(self, acceptor: Member, now_s: float) -> bool:
        alive_since_s = now_s - _ALIVE_HEARTBEATS * self._config.heartbeat_interval_s
        return acceptor not in self._closed and self._has_answered_since(acceptor, alive_since_s)

    def _has_answered_since(self, acceptor: Member, since_s: float) -> bool:
        return self.heard_at_s.get(acceptor, -math.inf) >= since_s

    def _forget_unlisted(self, view: View) -> None:
        """Forget acceptors that are neither in the view nor listed by the registries."""
        if len(self.heard_at_s) > len(view.acceptors) + len(self._listed):
            known = {*view.acceptors, *self._listed.values()}
            self.heard_at_s = {acceptor: at_s for acceptor, at_s in self.heard_at_s.items() if acceptor in known}
            self._closed &= known

    # The next view.

    def plan_next_view(self, view: View, stop_slot: int, log_bytes: int, now_s: float) -> View | None:
        """Return the view for a stop-sign in ``stop_slot``, None if ``view`` should stay.

        ``log_bytes`` is the size of the retained log. A resize always leads to a new view, even with the same members:
        only that rules out an earlier leader's undecided stop-sign for another size (see ``is_reached``).
        """
        self._forget_unlisted(view)  # This only frees the records of acceptors that no longer exist.
        acceptors = self.choose_acceptors(view, now_s)
        replicas = self.choose_replicas(view, log_bytes)
        was_resized = self._resized_slot >= view.first_slot
        if acceptors == view.acceptors and replicas == view.replicas and not was_resized:
            return None
        return View(epoch=view.epoch + 1, acceptors=acceptors, replicas=replicas, first_slot=stop_slot + 1)

    def choose_acceptors(self, view: View, now_s: float) -> tuple[Member, ...]:
        """Return the next view's acceptors: per ordinal, a live replacement if one is due, or else the incumbent."""
        incumbents = {ordinal_of(acceptor.index): acceptor for acceptor in view.acceptors}
        # For each ordinal, the live acceptor with the highest index that discovery lists: the latest successor.
        newest = {
            ordinal_of(index): acceptor
            for index, acceptor in sorted(self._listed.items())
            if self._is_alive(acceptor, now_s)
        }
        chosen: list[Member] = []
        for ordinal in range(self.size.acceptors):
            incumbent = incumbents.get(ordinal)
            newcomer = newest.get(ordinal)
            if newcomer is not None and (incumbent is None or self._may_replace(newcomer, incumbent, now_s)):
                chosen.append(newcomer)  # It fills a vacancy, is a successor, or replaces a silent incarnation.
            elif incumbent is not None:
                chosen.append(incumbent)
        # A view without a live majority could decide nothing, not even its own stop-sign (Rule P8).
        n_alive = sum(self._is_alive(acceptor, now_s) for acceptor in chosen)
        return tuple(chosen) if 2 * n_alive > len(chosen) else view.acceptors

    def _may_replace(self, newcomer: Member, incumbent: Member, now_s: float) -> bool:
        """Return whether the newcomer is the incumbent's successor, or a new incarnation of a silent incumbent."""
        if newcomer.index == incumbent.index:
            return not self._has_answered_since(incumbent, now_s - _REPLACE_AFTER_S)
        return newcomer.index > incumbent.index

    def choose_replicas(self, view: View, log_bytes: int) -> tuple[int, ...]:
        """Return the indices of the next view's replicas, or ``view.replicas`` if no wanted replica is reachable."""
        progress = self._progress
        is_log_long = is_long(log_bytes, self._config)  # Over half of ``max_log_bytes``.
        wanted = [self._replica_for(ordinal, view) for ordinal in range(self.size.replicas)]
        # A replica stays unless it is absent and the log is long. A new replica enters if it can continue from the log.
        chosen = [index for index in wanted if self._may_be_in_view(index, view, is_log_long=is_log_long)]
        # Leave out stalled replicas too, if a working follower remains. Only followers have a ``report_of``.
        working = [index for index in chosen if index == self._index or not progress.is_stalled(index)]
        if is_log_long and any(progress.report_of(index) is not None for index in working):
            chosen = working
        is_any_reachable = any(index == self._index or progress.report_of(index) is not None for index in chosen)
        return tuple(chosen) if is_any_reachable else view.replicas

    def _replica_for(self, ordinal: int, view: View) -> int:
        """Return the index of the replica that the next view should have at ``ordinal`` (see ``ordinal_of``).

        For ordinal 2, that is replica 2 until a successor such as replica 102 has caught up. A successor that is too
        slow to catch up is admitted anyway, or draining a node would last as long as the load does.
        """
        progress = self._progress
        incumbent = view.replica_at(ordinal)
        reporting = [replica.index for replica in progress.reports if ordinal_of(replica.index) == ordinal]
        if incumbent is None:
            return max(reporting, default=ordinal)  # The latest successor that answers, or else the original index.
        truncated_below = self._truncation.below
        ready = [index for index in reporting if progress.has_caught_up(index, view, truncated_below, or_is_slow=True)]
        return max([incumbent, *ready])  # A later successor has a higher index.

    def _may_be_in_view(self, index: int, view: View, *, is_log_long: bool) -> bool:
        """Return whether a replica may stay in the view, or may enter it because it can continue from the log."""
        if index == self._index:
            return True
        if index in view.replicas:
            return not (is_log_long and self._progress.is_away(index))
        report = self._progress.report_of(index)
        if report is None or self._progress.is_stalled(index):
            return False
        return report.applied_slot >= self._truncation.below
