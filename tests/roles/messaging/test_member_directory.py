"""Which members a ``DirectoryCache`` keeps though registries no longer name them, and which it forgets."""

from __future__ import annotations

from collections.abc import Iterable

import pytest

from concoord_ray.paxos.messages import Member, Role, View
from concoord_ray.protocol.net.handshake import Address
from concoord_ray.roles.messaging.member_directory import Directory, DirectoryCache, MemberReport

SILENT_AFTER_S, FORGET_AFTER_S = 2.5, 60.0
#: Interval of a registry's pushes.
EVERY_S = 1.0
REGISTRY, ANOTHER = Member(Role.REGISTRY, 0, 1), Member(Role.REGISTRY, 1, 1)
GATEWAY = Member(Role.GATEWAY, 77, 1)
REPLICAS = [Member(Role.REPLICA, index, 1) for index in range(3)]
ACCEPTORS = [Member(Role.ACCEPTOR, index, 1) for index in range(3)]
VIEW = View(0, tuple(ACCEPTORS), (0, 1, 2))


def report(member: Member, view: View | None = None) -> MemberReport:
    return MemberReport(member, Address("127.0.0.1", 1000 + member.index), "a node", 1, view=view)


class Listener:
    """A process with a directory cache and its own clock."""

    def __init__(self) -> None:
        self.directory_cache = DirectoryCache(SILENT_AFTER_S, FORGET_AFTER_S)
        self.now_s = 1000.0
        self.connected: set[Member] = set()

    def hear(
        self, *named: Member, by: Iterable[Member] = (REGISTRY,), for_s: float = 0.0, view: View | None = None
    ) -> None:
        """Let these registries push these members, once or for so many seconds."""
        until_s = self.now_s + for_s
        while True:
            for registry in by:
                told = Directory(tuple(report(member, view) for member in (registry, *named)))
                self.directory_cache.merge(registry, told, self.now_s, self.connected.__contains__)
            if self.now_s >= until_s:
                return
            self.now_s += EVERY_S

    def knows(self, member: Member) -> bool:
        return self.directory_cache.directory.find(member.role, member.index) is not None


@pytest.fixture
def process() -> Listener:
    """A process that has known a gateway and a replica for a long time."""
    process = Listener()
    process.hear(GATEWAY, REPLICAS[0], for_s=2 * FORGET_AFTER_S)
    return process


def test_members_that_registries_no_longer_name_are_forgotten_after_a_while(process: Listener) -> None:
    process.hear(REPLICAS[0], for_s=FORGET_AFTER_S - 2 * EVERY_S)
    assert process.knows(GATEWAY)
    process.hear(REPLICAS[0], for_s=2 * EVERY_S)
    assert not process.knows(GATEWAY)
    assert process.knows(REPLICAS[0])
    process.hear(GATEWAY)
    assert process.knows(GATEWAY)


def test_the_cache_stays_bounded_while_members_come_and_go(process: Listener) -> None:
    for node in range(1000):
        process.hear(Member(Role.GATEWAY, node, 1), Member(Role.ACCEPTOR, 0, node))
        process.now_s += EVERY_S
    bound = FORGET_AFTER_S / EVERY_S + 4
    assert len(process.directory_cache.directory.members) <= bound
    assert len(process.directory_cache._known_at_s) <= bound


def test_a_new_registry_makes_no_member_forgotten(process: Listener) -> None:
    """Nor does one that restarts again and again, and so never pushes for long enough."""
    for run_id in range(2, 10):
        process.hear(by=[REGISTRY._replace(incarnation=run_id)], for_s=FORGET_AFTER_S / 2)
    assert process.knows(GATEWAY)
    process.hear(by=[REGISTRY._replace(incarnation=9)], for_s=FORGET_AFTER_S / 2 + EVERY_S)
    assert not process.knows(GATEWAY)
    assert {member.incarnation for member in process.directory_cache._push_periods} <= {8, 9}


def test_no_member_is_forgotten_while_registries_are_silent(process: Listener) -> None:
    """Registries may be down with Ray's GCS, or this process was paused. Their first pushes may be incomplete."""
    for _ in range(5):
        process.now_s += 10 * FORGET_AFTER_S
        process.hear(for_s=FORGET_AFTER_S / 2)
        assert process.knows(GATEWAY)


def test_a_member_that_one_of_several_registries_names_stays_known(process: Listener) -> None:
    for _ in range(int(3 * FORGET_AFTER_S)):
        process.hear()
        process.hear(GATEWAY, by=[ANOTHER])
        process.now_s += EVERY_S
    assert process.knows(GATEWAY)


def test_a_lost_registry_does_not_keep_a_member_known(process: Listener) -> None:
    process.hear(GATEWAY, by=[REGISTRY, ANOTHER], for_s=2 * FORGET_AFTER_S)
    process.hear(for_s=FORGET_AFTER_S - 2 * EVERY_S)
    assert process.knows(GATEWAY)
    process.hear(for_s=2 * EVERY_S)
    assert not process.knows(GATEWAY)


def test_connected_members_stay_known_and_for_a_while_afterwards(process: Listener) -> None:
    process.connected.add(GATEWAY)
    process.hear(for_s=3 * FORGET_AFTER_S)
    assert process.knows(GATEWAY)
    process.connected.clear()
    process.hear(for_s=FORGET_AFTER_S - 2 * EVERY_S)
    assert process.knows(GATEWAY)
    process.hear(for_s=2 * EVERY_S)
    assert not process.knows(GATEWAY)


def test_members_of_the_newest_view_stay_known() -> None:
    process = Listener()
    process.hear(*ACCEPTORS, *REPLICAS, view=VIEW, for_s=2 * FORGET_AFTER_S)
    process.hear(REPLICAS[0], view=VIEW, for_s=2 * FORGET_AFTER_S)
    assert all(map(process.knows, (*ACCEPTORS, *REPLICAS)))
    smaller = View(1, (ACCEPTORS[0], Member(Role.ACCEPTOR, 1, 2)), (0, 2), 50)
    process.hear(REPLICAS[0], view=smaller, for_s=EVERY_S)
    assert [process.knows(member) for member in ACCEPTORS] == [True, False, False]
    assert [process.knows(member) for member in REPLICAS] == [True, False, True]


def test_registries_stay_known(process: Listener) -> None:
    process.hear(by=[ANOTHER])
    process.hear(for_s=3 * FORGET_AFTER_S)
    assert process.knows(ANOTHER)
