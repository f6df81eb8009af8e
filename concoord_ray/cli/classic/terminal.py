"""Assign members to terminals. A **terminal** is a ``concoord replica`` or ``concoord acceptor`` process.

The members are Ray actors, so a terminal only changes their number:

- A terminal that joins takes over a member of its role that has no terminal: the ensemble's first member, or a member
  whose terminal was killed. If there is no such member, the terminal adds one on its own node.
- A terminal that leaves removes a member, unless it is the only one of its role. The last terminal stops the ensemble.
- A resize always removes the member with the highest index. If that is not the leaving terminal's member, the terminal
  that loses its member takes over the leaving terminal's member.

Each terminal holds a lock for its member, and the *membership lock* serializes joins and leaves. These locks are named
placement groups, which Ray removes when their creator dies. While the ensemble runs in another cluster, a terminal
*stands by*, without a member. A ``Plan`` identifies one *run* of the ensemble, from a start to the next shutdown.
"""

from __future__ import annotations

import contextlib
import enum
import threading
import time
from collections.abc import Iterator

import ray
from ray.util.placement_group import PlacementGroup, placement_group

from concoord_ray.api.ensembles.ensemble import shutdown
from concoord_ray.api.ensembles.health import gather_status
from concoord_ray.api.ensembles.resizing import resize
from concoord_ray.errors import CallTimeout, ConcoordError
from concoord_ray.on_ray.cluster.placement import placement_groups
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.on_ray.cluster.records.gcs import Phase
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.paxos.messages import Role, ordinal_of

_POLL_INTERVAL_S = 0.05
#: The prefix of the name of the lock that a terminal holds for its member.
_MEMBER = "terminal"
#: The name of the lock that a terminal holds while it joins or leaves.
_MEMBERSHIP_LOCK = "turn"
#: The smallest bundle of resources that Ray accepts for a placement group.
_SMALLEST_BUNDLE = {"memory": 1.0}


class LeaveOutcome(enum.Enum):
    """The state of the ensemble after a terminal has left."""

    SHRUNK = "one member of the role is gone"
    KEPT = "the only member of the role stays, for other terminals"
    STOPPED = "the last terminal has stopped it"
    GONE = "it had been stopped before, or runs in another cluster"


class Terminal:
    """Assigns a member to this terminal, a ``concoord replica`` or ``concoord acceptor`` process. Thread-safe.

    A terminal that leaves releases its member's lock before it waits for the membership lock. So if several terminals
    leave together, the last one finds no other terminal, and stops the ensemble.

    Ray lets only one placement group have a given name. Names are unique within a Ray namespace, so every terminal must
    use ``run_plan.NAMESPACE``.
    """

    def __init__(self, plan: Plan, role: Role) -> None:
        """``role`` is ACCEPTOR or REPLICA."""
        self.plan = plan
        self.role = role
        #: The ordinal of this terminal's member: 2 for the index 2 or 102. None before ``join`` and after ``leave``.
        self.index: int | None = None
        #: Whether the ensemble runs in another cluster. The terminal then has no member, and only serves tickets.
        self.is_standing_by = False
        self._group: PlacementGroup | None = None
        self._lock = threading.Lock()

    @property
    def count(self) -> int:
        """The number of members in the ensemble that have this terminal's role."""
        size = gcs.find_layout(self.plan).size
        return size.replicas if self.role is Role.REPLICA else size.acceptors

    def join(self, timeout_s: float, *, may_add: bool = True) -> bool:
        """Take over a member that has no terminal, or else add a member. Return whether this terminal has a member now.

        The result is False only if every member of the role has a terminal, and ``may_add`` is False.

        Raises ConfigurationError if Ray cannot place a new member, and CallTimeout if it takes too long. After these
        errors, and after an interrupt, the resize is rolled back.
        """
        with self._lock:
            self.is_standing_by = gcs.is_guest(self.plan)
            return self.is_standing_by or self._join(time.monotonic() + timeout_s, may_add=may_add)

    def leave(self, timeout_s: float) -> LeaveOutcome:
        """Remove a member of this role, unless it is the only one. Stop the ensemble if this is its last terminal.

        Raises ConcoordError if that fails.
        """
        until_s = time.monotonic() + timeout_s
        with self._lock:
            # Release the member's lock first. Otherwise terminals that leave together could each see the other's lock,
            # and none would stop the ensemble.
            self._release()
            if self.is_standing_by:
                self.is_standing_by = False
                return LeaveOutcome.GONE
            with _membership_lock(self.plan, until_s):
                if not gcs.is_active(self.plan):  # The ensemble was stopped or replaced already.
                    return LeaveOutcome.GONE
                if not any(name.startswith(_MEMBER) for name in _held_locks(self.plan)):  # No other terminal is left.
                    shutdown(self.plan.name)
                    return LeaveOutcome.STOPPED
                if self.count == 1:
                    return LeaveOutcome.KEPT
                self._resize(self.count - 1, until_s)
                return LeaveOutcome.SHRUNK

    def follow(self, timeout_s: float) -> bool:
        """Take over another member if this terminal's member was removed, or the ensemble was replaced by a recovery.

        This is called periodically. Returns False if no member is left for this terminal, which should then exit. Only
        a terminal that stood by may add a member: any other would undo the resize that has removed its member.
        """
        until_s = time.monotonic() + timeout_s
        while True:
            record = gcs.find_record(self.plan.name)
            if record.plan is None:  # The ensemble no longer exists.
                return False
            is_elsewhere = record.run is not None and record.run.is_guest  # The ensemble runs in another cluster.
            if record.phase is Phase.RUNNING or is_elsewhere:
                break
            if time.monotonic() > until_s:  # The ensemble is still starting or stopping. The next call checks again.
                return True
            time.sleep(_POLL_INTERVAL_S)
        with self._lock:
            has_left = self.index is None and not self.is_standing_by  # ``leave`` has run meanwhile.
            is_same_run = record.plan.run_id == self.plan.run_id
            keeps_member = is_same_run and self.index is not None and self.index < self.count
            if has_left or keeps_member:
                return True
            self._release()
            self.plan = record.plan
            may_stay = is_elsewhere or self._join(until_s, may_add=self.is_standing_by)
            self.is_standing_by = is_elsewhere
            return may_stay

    def _join(self, until_s: float, *, may_add: bool) -> bool:
        """Lock the first member without a terminal, or add a member, and wait until it is in the configuration.

        Returns False if every member has a terminal and ``may_add`` is False. A failed addition is rolled back.
        """
        with _membership_lock(self.plan, until_s):
            count = self.count  # The current number of members of this role.
            taken = _held_locks(self.plan)
            index = next((index for index in range(count) if self._lock_name(index) not in taken), count)
            if index == count and not may_add:
                return False
            self._group = _acquire(self.plan, self._lock_name(index))
            self.index = index
            try:
                if not self._is_in_view():
                    self._resize(max(count, index + 1), until_s)  # Even at the same size, this waits for the member.
            except BaseException:
                self._release()
                if index == count:
                    with contextlib.suppress(ConcoordError):  # Do not hide the error that made the join fail.
                        self._resize(count, until_s)
                raise
            return True

    def _lock_name(self, index: int) -> str:
        return f"{_MEMBER}:{self.role}:{index}"

    def _release(self) -> None:
        self.index = None
        if self._group is not None:
            ray.util.remove_placement_group(self._group)
            self._group = None

    def _is_in_view(self) -> bool:
        status = gather_status(self.plan)
        members = status.replicas if self.role is Role.REPLICA else status.acceptors
        return any(ordinal_of(member.index) == self.index and member.alive and member.in_view for member in members)

    def _resize(self, count: int, until_s: float) -> None:
        replicas, acceptors = (count, None) if self.role is Role.REPLICA else (None, count)
        here = ray.get_runtime_context().get_node_id()
        timeout_s = max(1.0, until_s - time.monotonic())
        resize(self.plan, replicas, acceptors, timeout_s, node=here)


@contextlib.contextmanager
def _membership_lock(plan: Plan, until_s: float) -> Iterator[None]:
    """Hold the lock that lets only one ``Terminal`` at a time join or leave the ensemble."""
    while (group := _acquire(plan, _MEMBERSHIP_LOCK)) is None:
        if time.monotonic() > until_s:
            raise CallTimeout(
                f"Another terminal of {plan.name!r} has been joining or leaving all this time. Try again later."
            )
        time.sleep(_POLL_INTERVAL_S)
    try:
        yield
    finally:
        ray.util.remove_placement_group(group)


def _held_locks(plan: Plan) -> set[str]:
    """Return the names of the locks that terminals of the ensemble hold."""
    prefix = f"{plan.group_name}:"
    return {name.removeprefix(prefix) for name in placement_groups.names_in_use() if name.startswith(prefix)}


def _acquire(plan: Plan, name: str) -> PlacementGroup | None:
    """Try to acquire a lock by creating a named placement group. Return None if another process holds the lock."""
    if name in _held_locks(plan):  # Ray would log an error for a name in use.
        return None
    try:
        group: PlacementGroup = placement_group([_SMALLEST_BUNDLE], name=f"{plan.group_name}:{name}")
    except ray.exceptions.RaySystemError:  # Another process was faster.
        return None
    return group
