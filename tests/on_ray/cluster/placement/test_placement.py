"""The reconciler's decisions, on a model of an ensemble whose members start and join views one at a time."""

from __future__ import annotations

import dataclasses
import itertools
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from concoord_ray.config import Config
from concoord_ray.on_ray.cluster.placement.placement import (
    HandOver,
    NewLayout,
    Node,
    Observed,
    assign_nodes,
    find_stranded,
    matches,
    next_step,
)
from concoord_ray.on_ray.cluster.placement.placement_warnings import notices_of, warnings_of, why_needed
from concoord_ray.on_ray.cluster.reconciler import Failures
from concoord_ray.on_ray.cluster.records.layout import Layout, PendingResize
from concoord_ray.paxos.membership import Size
from concoord_ray.paxos.messages import Member, Role, View, ordinal_of
from concoord_ray.protocol.net.handshake import Address
from concoord_ray.roles.messaging.member_directory import MemberReport


class World:
    """A cluster and an ensemble. Members that restart have their data."""

    def __init__(self, *nodes: Node | str, **config: Any) -> None:
        self.config = Config(**config)
        self.nodes: dict[str, Node] = {}
        self.add(*nodes)
        self.layout = assign_nodes(Layout.first(self.config), self.nodes, self.config)
        self.size = self.layout.size
        self.running: set[tuple[Role, int]] = set(self.layout.members(self.config))
        self.view, self.leader = View(-1, (), ()), 0
        self.change_view()

    def add(self, *nodes: Node | str) -> None:
        self.nodes |= {node.id: node for node in (Node(each) if isinstance(each, str) else each for each in nodes)}

    def drain(self, node: str) -> None:
        self.nodes[node] = replace(self.nodes[node], is_draining=True)

    def change_view(self) -> None:
        def newest(role: Role, count: int) -> tuple[int, ...]:
            found = {ordinal_of(index): index for each, index in sorted(self.running) if each is role}
            return tuple(index for ordinal, index in sorted(found.items()) if ordinal < count)

        acceptors = tuple(Member(Role.ACCEPTOR, index, 1) for index in newest(Role.ACCEPTOR, self.size.acceptors))
        self.view = View(
            self.view.epoch + 1, acceptors, newest(Role.REPLICA, self.size.replicas), self.view.first_slot + 9
        )
        self.leader = self.leader if self.leader in self.view.replicas else self.view.replicas[0]

    def seen(self) -> Observed:
        slot, reports = self.view.first_slot, dict[tuple[Role, int | str], MemberReport]()
        there = sorted(member for member in self.running if self.layout.nodes[member[1]] in self.nodes)
        able = [index for role, index in there if role is Role.REPLICA and index in self.view.replicas]
        self.leader = self.leader if self.leader in able or not able else able[0]
        for role, index in there:
            leads, node = (role, index) == (Role.REPLICA, self.leader), self.layout.nodes[index]
            reports[role, index] = MemberReport(
                Member(role, index, 1), Address("h", 1), node, 1, self.view, leads, slot, durable_slot=slot
            )
        return Observed(self.config, self.layout, dict(self.nodes), reports)

    def survives(self) -> int:
        """Count the losses of nodes that are survived, by trying them all."""
        nodes = self.layout.nodes
        for count in itertools.count():
            for lost in itertools.combinations(set(nodes.values()), count):
                left = self.nodes.keys() - set(lost)
                votes = sum(nodes[each.index] in left for each in self.view.acceptors)
                if votes < self.view.quorum or not any(nodes[index] in left for index in self.view.replicas):
                    return count - 1
        raise AssertionError

    def step(self) -> bool:
        """Take the reconciler's next step, or else start one member. Return False if nothing is left to do."""
        step = next_step(self.seen())
        if isinstance(step, NewLayout):
            self._change(step.layout)
        elif isinstance(step, HandOver):
            self.leader = step.to
        elif step is not None:
            self.size = Size(step.acceptors or self.size.acceptors, step.replicas or self.size.replicas)
            self.layout = replace(self.layout, wanted=self.size, resized_slot=self.view.first_slot, request=None)
            assert not (isinstance(early := next_step(self.seen()), NewLayout) and "resized" in early.text)
            self.change_view()
        elif absent := [
            m for m in self.layout.members(self.config) if m not in self.running and self.layout.nodes[m[1]]
        ]:
            self.running.add(absent[0])
            self.change_view()
        else:
            return False
        return True

    def _change(self, layout: Layout) -> None:
        members = set(layout.members(self.config))
        assert not any(self.view.has(Member(*member, 1)) for member in self.running - members), "it removes too early"
        for index, node in layout.nodes.items():
            if node and node != self.layout.nodes.get(index):
                assert self.layout.nodes.get(index) not in self.nodes, "it restarts members that live"
                assert self.nodes[node].fits(self.config)
                if self.config.placement == "STRICT_SPREAD":
                    assert {ordinal_of(i) for i, its in layout.nodes.items() if its == node} == {ordinal_of(index)}
        self.layout, self.running = layout, self.running & members

    def settle(self) -> list[str]:
        assert not all(self.step() for _ in range(300)), "it flaps"
        return sorted(self.layout.nodes.values())


KINDS = st.builds(
    Node,
    id=st.just(""),
    labels=st.fixed_dictionaries(
        {"zone": st.sampled_from("xyz"), "ray.io/market-type": st.sampled_from(["spot", "no"])}
    ),
    has_room=st.just(True),
    has_gpus=st.booleans(),
    is_draining=st.just(False),
    has_failed=st.just(False),
    is_default_node=st.just(False),
)
COUNTS = st.integers(1, 5)


@given(st.lists(KINDS, min_size=1, max_size=7), COUNTS, COUNTS, st.sampled_from(["", "zone"]), st.integers(0, 9))
def test_joining_nodes_never_lower_the_tolerance_and_end_in_the_best(
    kinds: list[Node], acceptors: int, replicas: int, domain: str, steps: int
) -> None:
    nodes = [replace(kind, id=f"n{number}") for number, kind in enumerate(kinds)]
    world = World(nodes[0], acceptors=acceptors, replicas=replicas, failure_domain=domain)
    for node in nodes:
        world.add(node)
        for _ in range(300 if node is nodes[-1] else steps):
            before = world.seen().tolerance()
            assert before.nodes == world.survives()
            if not world.step():
                break
            assert all(new >= old for new, old in zip(world.seen().tolerance(), before, strict=True))
    assert not world.step()
    assert not list(warnings_of(world.seen()))
    if not domain:
        reached = world.survives()
        world.layout = world.layout.at({i: nodes[ordinal_of(i) % len(nodes)].id for i in world.layout.nodes})
        assert reached == world.survives()


@given(
    st.lists(
        st.tuples(st.sampled_from(["join", "drain", "lose", "resize"]), COUNTS, COUNTS, st.integers(0, 6)), max_size=10
    ),
    st.sampled_from(["SPREAD", "STRICT_SPREAD", "PACK"]),
)
def test_any_changes_end_at_full_strength_once_there_are_nodes(
    events: list[tuple[str, int, int, int]], strategy: str
) -> None:
    world = World(*"abc", placement=strategy, storage="/data")
    for number, (event, one, other, steps) in enumerate(events):
        if event == "resize":
            world.layout = replace(world.layout, request=PendingResize(one, other))
        elif event == "join" or not world.nodes:
            world.add(f"n{number}")
        else:
            (world.drain if event == "drain" else world.nodes.pop)(list(world.nodes)[one % len(world.nodes)])
        for _ in range(steps):
            world.step()
    world.add(*"stuvwxyz")
    used = world.settle()
    assert not list(warnings_of(world.seen()))
    assert len(used) == max(world.size)
    assert len(set(used)) == (1 if strategy == "PACK" else len(used))
    assert not any(world.nodes[node].is_draining for node in used)


@pytest.mark.parametrize(
    ("term", "fitting"), [("a", ["a"]), ("!a", ["b", "c", None]), ("in(a, b)", ["a", "b"]), ("!in(a,b)", ["c", None])]
)
def test_label_selectors_have_the_meaning_of_rays(term: str, fitting: list[str | None]) -> None:
    assert [value for value in ("a", "b", "c", None) if matches(value, term)] == fitting


def test_spot_and_gpu_nodes_are_left_when_others_come() -> None:
    costly = Node("a", {"ray.io/market-type": "spot"}), Node("b", has_gpus=True)
    assert sorted(World(*costly, *"xyz").layout.nodes.values()) == ["x", "y", "z"]
    assert World(*costly, "x", label_selector={"ray.io/market-type": "!spot"}).settle() == ["b", "x", "x"]
    world = World(*costly, "x")
    assert world.settle() == ["a", "b", "x"]
    world.add("y", "z")
    assert world.settle() == ["x", "y", "z"]


def test_members_spread_over_failure_domains() -> None:
    world = World(*(Node(name, {"zone": name[0]}) for name in ("a1", "a2", "a3", "b1")), "0", failure_domain="zone")
    assert world.seen().tolerance() == (1, 0)
    world.add(Node("c1", {"zone": "c"}))
    assert [node[0] for node in world.settle()] == ["a", "b", "c"]
    assert world.seen().tolerance() == (1, 1)


def test_the_status_warns_if_the_cluster_would_allow_more() -> None:
    world = World("a")
    world.add("b", "c")
    assert list(warnings_of(world.seen())) == ["it tolerates 0 node failures, and this cluster would allow 1."]


def test_without_a_spare_one_drained_node_may_go_after_its_leader_has() -> None:
    world = World(*"abc", placement="STRICT_SPREAD")
    world.drain("a")
    assert "leader" in why_needed(world.seen(), "a")
    world.settle()
    assert not why_needed(world.seen(), "a")
    world.drain("b")
    assert "cannot do without" in why_needed(world.seen(), "b")


def test_old_members_stay_until_two_disks_have_the_new_epoch() -> None:
    world = World(*"abcd", storage="/data")
    world.drain("c")
    while not world.seen().all_serve(102):
        assert world.step()
    seen = world.seen()
    assert isinstance(next_step(seen), NewLayout)
    behind = {key: replace(each, durable_slot=0) if key[1] in (0, 1) else each for key, each in seen.reports.items()}
    assert next_step(dataclasses.replace(seen, reports=behind)) is None


def test_members_that_stay_silent_move_to_a_node_that_has_not_failed() -> None:
    world = World(*"abc", Node("d", has_failed=True), "e")
    world.running.remove((Role.ACCEPTOR, 2))
    assert next_step(world.seen()) is None
    step = next_step(dataclasses.replace(world.seen(), failing={2}))
    assert isinstance(step, NewLayout)
    assert step.layout.nodes[102] == "e"


def test_a_node_is_avoided_for_longer_after_each_failure() -> None:
    failures = Failures()
    assert [failures.update({(1, "n")}, now_s) for now_s in (0, 59, 61)] == [set(), set(), {1}]
    assert (failures.avoided(120), failures.avoided(122)) == ({"n"}, set())
    assert [failures.update({(201, "n")}, now_s) for now_s in (130, 200)] == [set(), {201}]
    assert (failures.avoided(319), failures.avoided(321)) == ({"n"}, set())


def test_the_only_replica_is_restarted_beside_its_successor_if_it_is_lost_during_its_move() -> None:
    world = World("a", "b", acceptors=1, replicas=1)
    world.drain("a")
    world.step()
    world.running.add((Role.REPLICA, 100))
    del world.nodes["a"]
    world.step()
    assert world.layout.nodes == {0: "b", 100: "b"}


def test_a_replica_that_cannot_execute_does_not_count_towards_full_strength() -> None:
    seen = World("a", "b", "c").seen()
    stopped = replace(seen.reports[Role.REPLICA, 1], stopped="a library is missing")
    assert not list(warnings_of(seen))
    reports = {**seen.reports, (Role.REPLICA, 1): stopped}
    assert "replica 1" in " ".join(warnings_of(Observed(seen.config, seen.layout, seen.nodes, reports)))


# Under an autoscaler.

HEAD = Node("head", {"zone": "h"}, is_head=True, is_default_node=True)
WORKERS = [Node(name, {"zone": name}, may_scale_down=True) for name in "abc"]


def notes(world: World) -> str:
    return " ".join(notices_of(world.seen()))


@pytest.mark.parametrize("config", [{}, {"placement": "PACK"}, {"storage": "/data"}, {"acceptors": 5}])
def test_members_stay_on_the_head_and_are_ready_there(config: dict[str, Any]) -> None:
    world = World(*WORKERS[:2], HEAD, **config)
    assert set(world.layout.nodes.values()) == {"head"}
    world.add(WORKERS[2])
    assert not world.step()
    world.layout = replace(world.layout, request=PendingResize(replicas=7, node="a"))
    assert set(world.settle()) == {"head"}
    assert not list(warnings_of(world.seen()))
    assert not world.seen().pinned_nodes
    assert "STRICT_SPREAD" in notes(world)
    assert ("only copy" in notes(world)) == ("storage" in config)


@pytest.mark.parametrize(
    ("head", "config"),
    [
        (HEAD, {"placement": "STRICT_SPREAD"}),
        (HEAD, {"failure_domain": "zone"}),
        (HEAD, {"label_selector": {"zone": "!h"}}),
        (replace(HEAD, is_default_node=False), {}),  # Its GCS is fault-tolerant.
    ],
)
def test_members_spread_if_asked_to_and_the_nodes_that_they_keep_alive_are_named(
    head: Node, config: dict[str, Any]
) -> None:
    world = World(head, *WORKERS, Node("idle", {"zone": "a"}, may_scale_down=True), **config)
    assert world.settle() == world.seen().pinned_nodes == ["a", "b", "c"]
    assert notes(world) == "members keep nodes a, b, c from scaling down, until the ensemble is shut down."


def test_without_an_autoscaler_there_is_nothing_to_note() -> None:
    world = World(Node("head", is_head=True), "a", "b")
    assert world.settle() == ["a", "b", "head"]
    assert not notes(world)


def test_members_that_started_from_data_on_workers_take_them_to_the_head() -> None:
    """``World`` checks that no member stops before the view has replaced it."""
    world = World(*WORKERS, storage="/data")
    world.add(replace(HEAD, is_draining=True))
    assert not world.step()
    world.add(HEAD)
    assert "a, b, c from scaling down, until they have moved" in notes(world)
    assert world.settle() == ["head"] * 3
    assert sorted(world.layout.nodes) == [100, 101, 102]


def test_members_return_to_their_data_on_a_worker_if_there_is_no_leader_without_them() -> None:
    seen = World(HEAD, *WORKERS, storage="/data").seen()
    step = next_step(dataclasses.replace(seen, reports={}, data_nodes={1: "b"}))
    assert isinstance(step, NewLayout)
    assert step.layout.nodes[1] == "b"
    assert next_step(dataclasses.replace(seen, reports={}, layout=step.layout)) is None


@pytest.mark.parametrize("head", [replace(HEAD, has_room=False), replace(HEAD, has_failed=True)])
def test_members_share_one_worker_if_the_head_cannot_run_them(head: Node) -> None:
    world = World(head, *WORKERS)
    assert world.settle() == ["a"] * 3
    assert notes(world) == "members keep node a from scaling down, because the head cannot run them."
    assert not list(warnings_of(world.seen()))


@pytest.mark.parametrize("workers", [[], WORKERS])
def test_a_drain_of_the_head_neither_moves_members_nor_asks_for_a_node(workers: list[Node]) -> None:
    world = World(HEAD, *workers, storage="/data")
    world.drain("head")
    assert not world.step()
    assert not find_stranded(world.seen())
    assert "stay on the head" in why_needed(world.seen(), "head")
