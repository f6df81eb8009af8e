"""The restart plan: which members start on which nodes, and whether their data suffice."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from concoord_ray.on_ray.cluster.node_disks.layout_from_disks import RestartPlan, plan_restart
from concoord_ray.on_ray.cluster.node_disks.node_disk import scan_disk
from concoord_ray.paxos.membership import Size
from concoord_ray.paxos.messages import Promised, Role
from tests.storage.disk.pieces import HIGH, accepted, flip, last_segment, opened
from tests.storage.disk.remnants import ENSEMBLE, FIRST, NAME, Disk, acceptor, dropped, metadata, proposed, view


class Nodes:
    """Machines, each with a disk."""

    def __init__(self, root: Path) -> None:
        self._root = root

    def __getitem__(self, node: str) -> Disk:
        return Disk(self._root / node)

    def restart_plan(self, *nodes: str) -> RestartPlan:
        """Return the restart plan for these nodes' data, or for that of all nodes."""
        there = nodes or sorted(path.name for path in self._root.iterdir())
        finds = [(node, kept) for node in there for kept in scan_disk(str(self._root / node), NAME)]
        return plan_restart([metadata(self._root).view], finds)


@pytest.fixture
def nodes(tmp_path: Path) -> Nodes:
    return Nodes(tmp_path)


def three_nodes(nodes: Nodes, *snapshots: int) -> None:
    """n0, n1 and n2, with an acceptor and a replica each."""
    for index in range(3):
        nodes[f"n{index}"].vote(index, FIRST)
        nodes[f"n{index}"].save(index, *snapshots)


def test_members_restart_where_their_data_are(nodes: Nodes) -> None:
    three_nodes(nodes, 50)
    assert nodes.restart_plan() == RestartPlan(Size(3, 3), {0: "n0", 1: "n1", 2: "n2"}, "")


def test_a_majority_of_the_acceptors_is_enough(nodes: Nodes) -> None:
    three_nodes(nodes, 50)
    assert nodes.restart_plan("n0", "n2") == RestartPlan(Size(3, 3), {0: "n0", 1: "", 2: "n2"}, "")


def test_without_a_majority_the_plan_names_the_missing_acceptors(nodes: Nodes) -> None:
    three_nodes(nodes, 50)
    assert nodes.restart_plan("n1").missing == (
        "epoch 0 needs 2 of its acceptors 0, 1, 2; the data of 0, 2 are not there"
    )


def test_a_shrunk_ensemble_needs_the_previous_acceptors_until_a_snapshot_covers_their_log(nodes: Nodes) -> None:
    smaller = view(1, (0,), first_slot=11)
    three_nodes(nodes, 5)
    nodes["n0"].vote(0, smaller)
    assert nodes.restart_plan() == RestartPlan(Size(3, 3), {0: "n0", 1: "n1", 2: "n2"}, "")
    assert "epoch 0 needs 2" in nodes.restart_plan("n0").missing
    nodes["n0"].save(0, 11)
    assert nodes.restart_plan("n0") == RestartPlan(Size(1, 3), {0: "n0", 1: "", 2: ""}, "")


def test_a_shrink_that_is_only_proposed_restarts_the_previous_members(nodes: Nodes) -> None:
    three_nodes(nodes, 5)
    nodes["n0"].vote(0, proposed(view(1, (0,), first_slot=11)))
    assert nodes.restart_plan("n0", "n1") == RestartPlan(Size(3, 3), {0: "n0", 1: "n1", 2: ""}, "")


def test_a_larger_view_that_is_only_proposed_restarts_its_new_acceptors(nodes: Nodes) -> None:
    larger = view(1, range(7), first_slot=11)
    three_nodes(nodes, 5)
    for index in range(3, 7):
        nodes[f"n{index}"].vote(index)
    assert nodes.restart_plan().size == Size(7, 3)  # The resize may be in the log and nowhere else.
    nodes["n0"].vote(0, proposed(larger))
    assert nodes.restart_plan() == RestartPlan(Size(7, 3), {index: f"n{index}" for index in range(7)}, "")
    assert nodes.restart_plan("n0", "n1", "n2").missing == (
        "epoch 1 needs 4 of its acceptors 0, 1, 2, 3, 4, 5, 6; the data of 3, 4, 5, 6 are not there"
    )


def test_stop_signs_of_ended_epochs_are_ignored(nodes: Nodes) -> None:
    three_nodes(nodes, 50)
    nodes["n0"].vote(0, proposed(view(1, range(7), first_slot=11)))
    nodes["n1"].vote(1, view(1, (0, 1, 2), first_slot=12))
    assert nodes.restart_plan("n0", "n1") == RestartPlan(Size(3, 3), {0: "n0", 1: "n1", 2: ""}, "")


def test_replicas_left_out_of_the_view_are_restarted(nodes: Nodes) -> None:
    for index in range(3):
        nodes[f"n{index}"].vote(index, FIRST, view(1, (0, 1, 2), replicas=2, first_slot=11))
        nodes[f"n{index}"].save(index)
    assert nodes.restart_plan().size == Size(3, 3)


def test_replicas_without_an_acceptor_restart_where_their_newest_snapshots_are(nodes: Nodes) -> None:
    for index in range(3):
        nodes[f"n{index}"].vote(index, FIRST, dropped(50))
        nodes[f"n{index}"].save(index)
    nodes["n3"].save(3, 60)
    nodes["n4"].save(4, 50)
    nodes["n5"].save(3, 40)
    assert nodes.restart_plan() == RestartPlan(Size(3, 5), {0: "n0", 1: "n1", 2: "n2", 3: "n3", 4: "n4"}, "")
    assert nodes.restart_plan("n0", "n1", "n2").missing == (
        "epoch 0 needs 2 of its acceptors 0, 1, 2; 0 has dropped the log below slot 50, and no replica's snapshot goes "
        "so far; 1 has dropped the log below slot 50, and no replica's snapshot goes so far; 2 has dropped the log "
        "below slot 50, and no replica's snapshot goes so far"
    )


def test_members_restart_with_their_acceptor_data_rather_than_a_newer_snapshot(nodes: Nodes) -> None:
    three_nodes(nodes, 50)
    nodes["n9"].save(1, 90)
    assert nodes.restart_plan().nodes[1] == "n1"


def test_a_member_restarts_with_the_only_snapshot_if_its_acceptor_is_not_needed(nodes: Nodes) -> None:
    for index in range(3):
        nodes[f"n{index}"].vote(index, FIRST, dropped(50))
    nodes["n8"].save(1, 60)
    nodes["n9"].save(2, 40)
    assert nodes.restart_plan() == RestartPlan(Size(3, 3), {0: "n0", 1: "n8", 2: "n2"}, "")
    assert nodes.restart_plan("n0", "n1", "n8").missing  # Here they are needed.


def test_an_acceptor_that_joined_no_view_does_not_decide_where_a_member_restarts(nodes: Nodes) -> None:
    three_nodes(nodes, 50)
    nodes["n8"].vote(3)
    nodes["n9"].save(3, 60)
    assert nodes.restart_plan().nodes[3] == "n9"


def test_the_incarnation_in_the_newest_view_counts(nodes: Nodes) -> None:
    three_nodes(nodes, 50)
    second = view(1, (0, acceptor(1, run_id=2), 2), first_slot=11)
    nodes["a"].vote(1, run_id=2)
    for index in (0, 2):
        nodes[f"n{index}"].vote(index, second)
    assert nodes.restart_plan() == RestartPlan(Size(3, 3), {0: "n0", 1: "a", 2: "n2"}, "")


def test_an_earlier_incarnation_does_not_count_for_a_later_one(nodes: Nodes) -> None:
    three_nodes(nodes, 50)
    nodes["n0"].vote(0, view(1, (0, acceptor(1, run_id=2), 2), first_slot=11))
    assert "the data of 1, 2 are not there" in nodes.restart_plan("n0", "n1").missing


def test_a_stale_copy_does_not_count_in_place_of_its_damaged_original(nodes: Nodes) -> None:
    three_nodes(nodes, 50)
    directory = nodes["n1"].directory(Role.ACCEPTOR, 1)
    shutil.copytree(directory, directory.with_suffix(".7"))
    nodes["n1"].vote(1, Promised(0, HIGH))
    assert not nodes.restart_plan("n0", "n1").missing
    flip(last_segment(directory), 0, 1)
    assert nodes.restart_plan("n0", "n1").missing


def test_the_newer_copy_of_an_acceptors_data_counts(nodes: Nodes) -> None:
    three_nodes(nodes, 50)
    nodes["z"].vote(1, FIRST)  # An older copy.
    nodes["n1"].vote(1, dropped(5))
    assert nodes.restart_plan().nodes[1] == "n1"


def test_data_that_were_written_again_after_a_removal_are_newer_than_an_earlier_copy(
    nodes: Nodes, tmp_path: Path
) -> None:
    """The copy has seen many commits, and the data that were written again only a few."""
    three_nodes(nodes, 50)
    directory = nodes["n1"].directory(Role.ACCEPTOR, 1)
    with opened(directory, ensemble=ENSEMBLE, index=1) as storage:
        for slot in range(20):
            storage.append([accepted(slot)])
        shutil.copytree(tmp_path / "n1", tmp_path / "stale")
        storage.append([Promised(0, HIGH)])
        shutil.rmtree(directory)
        storage.replaced_by(storage.write_copy()).close()
    assert nodes.restart_plan().nodes[1] == "n1"


def test_damaged_acceptor_data_do_not_count(nodes: Nodes) -> None:
    three_nodes(nodes, 50)
    flip(last_segment(nodes["n1"].vote(1)), 20, 0xFF)
    assert nodes.restart_plan() == RestartPlan(Size(3, 3), {0: "n0", 1: "n1", 2: "n2"}, "")
    assert "the data of 1, 2 are not there" in nodes.restart_plan("n0", "n1").missing


def test_members_are_spread_over_nodes_that_share_a_disk(tmp_path: Path) -> None:
    nodes = Nodes(tmp_path)
    for index in range(3):
        nodes["shared"].vote(index, FIRST)
        nodes["shared"].save(index)
    finds = [(node, kept) for node in ("a", "b", "c") for kept in scan_disk(str(tmp_path / "shared"), NAME)]
    assert plan_restart([metadata(tmp_path).view], finds).nodes == {0: "a", 1: "b", 2: "c"}


def test_a_recovered_ensemble_needs_its_initial_snapshot(nodes: Nodes) -> None:
    begun = view(0, (0, 1, 2), first_slot=100)
    for index in range(3):
        nodes[f"n{index}"].vote(index, begun)
    finds = [(f"n{index}", kept) for index in range(3) for kept in scan_disk(str(nodes[f"n{index}"].root), NAME)]
    restart_plan = plan_restart([metadata(nodes["n0"].root, first=begun).view], finds)
    assert restart_plan.missing == "the log begins at slot 100, and no replica's snapshot of what was before is there"


def test_an_unfinished_move_restarts_the_old_members_and_their_successors(nodes: Nodes) -> None:
    three_nodes(nodes, 5)
    moved = view(1, (0, 101, 2), first_slot=11)
    nodes["n0"].vote(0, moved)
    nodes["new"].vote(101, moved)
    assert nodes.restart_plan() == RestartPlan(Size(3, 3), {0: "n0", 1: "n1", 2: "n2", 101: "new"}, "")
    assert nodes.restart_plan("n0", "n2") == RestartPlan(Size(3, 3), {0: "n0", 1: "", 2: "n2", 101: ""}, "")
