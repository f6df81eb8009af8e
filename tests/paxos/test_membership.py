"""Choice of the next view, the end of a resize, and truncation of the log."""

from __future__ import annotations

from dataclasses import dataclass

import pytest

from concoord_ray.config import Config
from concoord_ray.paxos.membership import Size, ViewPlanner, is_reached
from concoord_ray.paxos.messages import Progress, View
from concoord_ray.paxos.progress import ProgressTracker
from concoord_ray.paxos.truncation import Truncation
from tests.paxos.pieces import acceptor, follower, replica, view

SIZE = Size(acceptors=3, replicas=3)
DEFAULTS = Config()
#: The slot of the resize command, and the view that follows it.
RESIZED = 49
NEW = view(epoch=2, first_slot=50)


@dataclass
class Case:
    why: str
    standings: list[tuple[View | None, int]]
    is_reached: bool


@pytest.mark.parametrize(
    "case",
    [
        Case("all have entered it", [(NEW, 50)] * 3, True),
        # In that view another size may have been proposed, which may still take effect.
        Case("all are in the view before it", [(view(epoch=1, first_slot=49), 50)] * 3, False),
        Case("one has not answered", [(NEW, 50)] * 2, False),
        Case("one is in the epoch before", [(NEW, 50), (NEW, 50), (view(epoch=1), 50)], False),
        Case("one has no view", [(NEW, 50), (NEW, 50), (None, 0)], False),
        Case("acceptors are missing", [(view(acceptors=2, epoch=2), 50)] * 3, False),
        Case("there are more acceptors", [(view(acceptors=5, epoch=2), 50)] * 3, False),
        Case("a replica is missing", [(view(replicas=2, epoch=2), 50)] * 3, False),
        # A restart from a snapshot of the previous epoch needs that epoch's acceptors, and its replicas' log.
        Case("one disk has a snapshot of the new epoch", [(NEW, 50), (NEW, 49), (NEW, 0)], False),
        Case("two disks have one", [(NEW, 50), (NEW, 0), (NEW, 60)], True),
    ],
    ids=lambda case: case.why,
)
def test_a_resize_ends_when_removed_members_are_no_longer_needed(case: Case) -> None:
    assert is_reached(SIZE, RESIZED, case.standings) is case.is_reached


def test_a_resize_to_one_replica_needs_a_snapshot_on_one_disk() -> None:
    alone = view(replicas=1, epoch=3, first_slot=7)
    assert not is_reached(Size(3, 1), 5, [(alone, 6)])
    assert is_reached(Size(3, 1), 5, [(alone, 7)])


def test_a_resize_needs_members_with_the_right_indices() -> None:
    for acceptors, replicas in (((0, 1, 3), (0, 1, 2)), ((0, 1, 2), (0, 1, 3)), ((0, 1, 102), (0, 1, 102))):
        odd = View(1, tuple(map(acceptor, acceptors)), replicas)
        assert is_reached(SIZE, -1, [(odd, 100)] * 3) == (102 in replicas)


# The view that the leader wants.


def planner_of(index: int) -> tuple[ViewPlanner, ProgressTracker]:
    progress = ProgressTracker(index, DEFAULTS)
    return ViewPlanner(index, progress, Truncation(index, progress, DEFAULTS), DEFAULTS), progress


def judged(size: Size, current: View, alive: tuple[int, ...], replicas: tuple[int, ...]) -> tuple[list[int], list[int]]:
    """Return the member indices of the view that replica 0 wants while these acceptors and other replicas answer."""
    membership, progress = planner_of(0)
    membership.size = size
    for index in alive:
        membership.record_answer(acceptor(index), 10.0)
    for index in replicas:
        progress.record_report(replica(index), Progress(0, 100, 0), 10.0)
    acceptors = membership.choose_acceptors(current, 10.1)
    return [member.index for member in acceptors], list(membership.choose_replicas(current, 0))


def test_an_ensemble_does_not_shrink_to_a_replica_that_is_silent() -> None:
    membership, progress = planner_of(1)
    membership.size = Size(3, 1)
    for index in range(3):
        membership.record_answer(acceptor(index), 10.0)
    assert membership.choose_replicas(view(), 0) == (0, 1, 2)
    progress.record_report(replica(0), Progress(0, 1, 0), 10.0)
    assert membership.choose_replicas(view(), 0) == (0,)


def test_replicas_change_even_if_the_acceptors_cannot() -> None:
    """Two of five acceptors are dead, and the new view would need both, so the acceptors stay as they are."""
    five = view(acceptors=5)
    assert judged(Size(3, 2), five, (2, 3, 4), (1,)) == ([0, 1, 2, 3, 4], [0, 1])
    assert judged(Size(3, 2), five, (0, 1, 2, 3, 4), (1,)) == ([0, 1, 2], [0, 1])


def test_an_acceptor_whose_connection_was_closed_does_not_count_as_alive() -> None:
    membership, _ = planner_of(0)
    membership.size = Size(4, 3)
    newcomer = acceptor(3)
    membership.set_acceptors((*map(acceptor, range(3)), newcomer))
    for member in (acceptor(0), acceptor(1), newcomer):
        membership.record_answer(member, 10.0)
    assert len(membership.choose_acceptors(view(), 10.1)) == 4
    membership.disconnected(newcomer)
    assert len(membership.choose_acceptors(view(), 10.1)) == 3
    membership.record_answer(newcomer, 10.2)
    assert len(membership.choose_acceptors(view(), 10.3)) == 4


def test_every_resize_is_followed_by_a_new_view() -> None:
    """Even if the view has that size already: stop-signs that were proposed in it before are then void."""
    membership, _ = planner_of(0)
    for index in range(3):
        membership.record_answer(acceptor(index), 10.0)
    current = view(epoch=1, first_slot=20)
    assert membership.plan_next_view(current, 40, 0, 10.1) is None
    membership.resize(SIZE, 30)
    assert membership.plan_next_view(current, 40, 0, 10.1) == view(epoch=2, first_slot=41)
    assert membership.plan_next_view(view(epoch=2, first_slot=41), 45, 0, 10.1) is None


# Truncation.


def kept_below(truncation: Truncation, log_bytes: int) -> int:
    truncation.advance(view(replicas=2), log_bytes)
    return truncation.below


def test_the_log_is_kept_for_a_replica_that_is_joining_the_view() -> None:
    """Otherwise its snapshot would be too old each time it arrives."""
    progress = ProgressTracker(0, DEFAULTS)
    truncation = Truncation(0, progress, Config(truncate_slots=10))
    progress.applied_slot = progress.durable_slot = 500
    progress.record_report(replica(1), Progress(0, 500, 500), 10.0)
    progress.record_report(replica(2), Progress(0, 0, 0), 10.0)
    assert kept_below(truncation, log_bytes=0) == 0
    assert kept_below(truncation, DEFAULTS.max_log_bytes // 2 + 1) == 500, "unless the log is nearly full"


def test_a_nearly_full_log_is_truncated_even_by_a_few_slots() -> None:
    """A full log accepts no slots, so it would never reach the size that is worth a truncation."""
    progress = ProgressTracker(0, DEFAULTS)
    truncation = Truncation(0, progress, Config(max_log_bytes=4000))
    progress.applied_slot = progress.durable_slot = 5
    progress.record_report(replica(1), Progress(0, 5, 5), 10.0)
    assert kept_below(truncation, log_bytes=999) == 0
    assert kept_below(truncation, log_bytes=1000) == 5


def test_progress_of_another_incarnation_is_ignored() -> None:
    one = follower(0)
    one.receive(replica(1, incarnation=1), Progress(0, 100, 0), 1.0)
    assert one.progress.reports == {}
    one.receive(replica(1), Progress(0, 100, 0), 1.0)
    assert one.progress.report_of(1) == Progress(0, 100, 0)
