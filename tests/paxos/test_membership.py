"""Choice of the next view, the end of a resize, and truncation of the log."""

from __future__ import annotations

from dataclasses import dataclass

import pytest

from concoord_ray.config import Config
from concoord_ray.paxos.log import Learner, Truncation
from concoord_ray.paxos.membership import Size, ViewPlanner, is_reached
from concoord_ray.paxos.messages import Progress, View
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


def judged(size: Size, current: View, alive: tuple[int, ...], replicas: tuple[int, ...]) -> tuple[list[int], list[int]]:
    """Return the member indices of the view that replica 0 wants while these acceptors and other replicas answer."""
    membership, truncation = ViewPlanner(0, DEFAULTS), Truncation(0, DEFAULTS)
    membership.size = size
    for index in alive:
        membership.heard(acceptor(index), 10.0)
    for index in replicas:
        truncation.progressed(replica(index), Progress(0, 100, 0), 10.0)
    acceptors, kept = membership.wanted(current, truncation, 0, 10.1)
    return [each.index for each in acceptors], list(kept)


def test_an_ensemble_does_not_shrink_to_a_replica_that_is_silent() -> None:
    membership, truncation = ViewPlanner(1, DEFAULTS), Truncation(1, DEFAULTS)
    membership.size = Size(3, 1)
    for index in range(3):
        membership.heard(acceptor(index), 10.0)
    assert membership.wanted(view(), truncation, 0, 10.1)[1] == (0, 1, 2)
    truncation.progressed(replica(0), Progress(0, 1, 0), 10.0)
    assert membership.wanted(view(), truncation, 0, 10.1)[1] == (0,)


def test_replicas_change_even_if_the_acceptors_cannot() -> None:
    """Two of five acceptors are dead, and the new view would need both, so the acceptors stay as they are."""
    five = view(acceptors=5)
    assert judged(Size(3, 2), five, (2, 3, 4), (1,)) == ([0, 1, 2, 3, 4], [0, 1])
    assert judged(Size(3, 2), five, (0, 1, 2, 3, 4), (1,)) == ([0, 1, 2], [0, 1])


def test_an_acceptor_whose_connection_was_closed_does_not_count_as_alive() -> None:
    membership, truncation = ViewPlanner(0, DEFAULTS), Truncation(0, DEFAULTS)
    membership.size = Size(4, 3)
    newcomer = acceptor(3)
    membership.set_acceptors((*map(acceptor, range(3)), newcomer))
    for member in (acceptor(0), acceptor(1), newcomer):
        membership.heard(member, 10.0)
    assert len(membership.wanted(view(), truncation, 0, 10.1)[0]) == 4
    membership.disconnected(newcomer)
    assert len(membership.wanted(view(), truncation, 0, 10.1)[0]) == 3
    membership.heard(newcomer, 10.2)
    assert len(membership.wanted(view(), truncation, 0, 10.3)[0]) == 4


def test_every_resize_is_followed_by_a_new_view() -> None:
    """Even if the view has that size already: stop-signs that were proposed in it before are then void."""
    membership, truncation = ViewPlanner(0, DEFAULTS), Truncation(0, DEFAULTS)
    for index in range(3):
        membership.heard(acceptor(index), 10.0)
    current = view(epoch=1, first_slot=20)
    assert membership.following(current, 40, truncation, 0, 10.1) is None
    membership.resize(SIZE, 30)
    assert membership.following(current, 40, truncation, 0, 10.1) == view(epoch=2, first_slot=41)
    assert membership.following(view(epoch=2, first_slot=41), 45, truncation, 0, 10.1) is None


# Truncation.


def kept_below(truncation: Truncation, learner: Learner) -> int:
    truncation.decide(view(replicas=2), learner)
    return truncation.below


def test_the_log_is_kept_for_a_replica_that_is_joining_the_view() -> None:
    """Otherwise its snapshot would be too old each time it arrives."""
    truncation, learner = Truncation(0, Config(truncate_slots=10)), Learner()
    truncation.applied_slot = truncation.durable_slot = 500
    truncation.progressed(replica(1), Progress(0, 500, 500), 10.0)
    truncation.progressed(replica(2), Progress(0, 0, 0), 10.0)
    assert kept_below(truncation, learner) == 0
    learner.log_bytes = DEFAULTS.max_log_bytes // 2 + 1  # Unless the log is nearly full.
    assert kept_below(truncation, learner) == 500


def test_a_nearly_full_log_is_truncated_even_by_a_few_slots() -> None:
    """A full log accepts no slots, so it would never reach the size that is worth a truncation."""
    truncation, learner = Truncation(0, Config(max_log_bytes=4000)), Learner()
    truncation.applied_slot = truncation.durable_slot = 5
    truncation.progressed(replica(1), Progress(0, 5, 5), 10.0)
    learner.log_bytes = 999
    assert kept_below(truncation, learner) == 0
    learner.log_bytes = 1000
    assert kept_below(truncation, learner) == 5


def test_progress_of_another_incarnation_is_ignored() -> None:
    one = follower(0)
    one.receive(replica(1, incarnation=1), Progress(0, 100, 0), 1.0)
    assert one.truncation.progress == {}
    one.receive(replica(1), Progress(0, 100, 0), 1.0)
    assert one.truncation.progress_of(1) == Progress(0, 100, 0)
