"""A leader's writes to the archive, and their times. The bucket takes every link; tests/sim has one that fails."""

from __future__ import annotations

import itertools

import pytest
from msgspec.structs import replace

from concoord_ray.archive.manifest import NO_STATE, ChainLink, LinkKind, RunInfo
from concoord_ray.archive.timeline import Timeline
from concoord_ray.archive.upload_policy import ChainWriter
from concoord_ray.objects import Counter
from tests.machine.log import SECOND_NS
from tests.support.cluster import Cluster

RUN = RunInfo("run", "here", 0, "disks", 1, "3")


class Writing:
    """The writer of a leader that has executed a few slots, after a claim of the chain up to ``next_slot``."""

    def __init__(self, next_slot: int = 0) -> None:
        self.cluster = Cluster()
        self.client = self.cluster.client()
        self.counter = self.client.create(Counter)
        self.replica = self.cluster.leader.service.replica
        self.writer = ChainWriter(RUN, self.cluster.config)
        self.writer.found(ChainLink(1, LinkKind.CLAIM, RUN, 0, 0, next_slot), is_whole=True, was_writing=False)

    def upload(self, *, has_failed: bool = False) -> bool:
        """Take and upload a snapshot if one is due. Return whether one was."""
        now_s = self.cluster.now_s
        self.writer.begin_snapshot(self.replica, now_s)
        is_due = self.writer.taken(self.replica.truncation.applied_slot, 100, round(now_s * SECOND_NS)) is not None
        if is_due:
            self.writer.uploaded(now_s, has_failed=has_failed)
        return is_due

    def link(self, ahead_ns: int = 0) -> ChainLink:
        now_ns = round(self.cluster.now_s * SECOND_NS)
        link, _ = self.writer.next_link(self.replica, (), self.cluster.now_s, now_ns + ahead_ns, now_ns)
        self.writer.found(link, is_whole=True, was_writing=True)
        return link


@pytest.mark.parametrize(("is_ending", "waits_s"), [(False, [3, 3, 3, 6, 12, 24, 60, 60]), (True, [3] * 8)])
def test_failed_uploads_are_repeated_ever_more_rarely_unless_the_run_is_ending(
    is_ending: bool, waits_s: list[int]
) -> None:
    writing = Writing()
    writing.replica.is_ending = is_ending
    writing.replica.view = replace(writing.replica.view, is_last=is_ending)
    attempts = []
    for second in range(200, 400):
        writing.cluster.now_s = second
        if writing.upload(has_failed=True):
            attempts.append(second)
    assert [later - earlier for earlier, later in itertools.pairwise(attempts)][:8] == waits_s


def test_a_chain_that_begins_with_a_snapshot_has_the_time_of_that_snapshot() -> None:
    writing = Writing(NO_STATE)
    taken_ns = round(writing.cluster.now_s * SECOND_NS)
    assert writing.upload()
    writing.cluster.now_s += 60
    link = writing.link()
    assert (link.follows_gap, link.next_slot) == (True, writing.replica.truncation.applied_slot)
    assert [Timeline(link.stretches).places_of(each) for each in (taken_ns - 1, taken_ns)] == [[], [0]]


def test_a_clock_that_jumps_ahead_while_a_leader_writes_is_not_taken_for_a_stop() -> None:
    writing = Writing()
    writing.link()
    assert writing.link(ahead_ns=100 * SECOND_NS).stretches[-1].jump_ns == 100 * SECOND_NS


@pytest.mark.parametrize("is_named", [False, True], ids=["the snapshot is new", "the last link names it"])
def test_a_run_is_released_by_the_first_link_that_has_its_final_state_in_a_snapshot(is_named: bool) -> None:
    writing = Writing()
    assert writing.upload()
    if is_named:
        assert writing.link().kind is LinkKind.LOG
    replica = writing.replica
    replica.view = replace(replica.view, is_last=True, first_slot=replica.truncation.applied_slot)
    assert writing.link().kind is LinkKind.RELEASE


@pytest.mark.parametrize("is_wanted", [False, True])
def test_a_link_waits_for_its_turn_unless_somebody_waits_for_its_snapshot(is_wanted: bool) -> None:
    writing = Writing()
    writing.link()
    writing.writer.wanted_slot = int(is_wanted)
    assert writing.upload()
    due = [writing.writer.is_link_due(writing.replica, writing.cluster.now_s + later_s) for later_s in (0, 1.5)]
    assert due == [is_wanted, True]
