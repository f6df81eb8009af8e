"""ConCoord's sample objects."""

from __future__ import annotations

from decimal import Decimal
from typing import Any

import pytest

from concoord_ray.cli.classic.samples import (
    Bank,
    BinaryTree,
    Job,
    JobManager,
    Log,
    Membership,
    MeshMembership,
    NameserverCoord,
    Pinger,
    Stack,
)
from tests.objects.calls import Story


def test_a_bank_pays_out_no_more_than_the_balance() -> None:
    story = Story(Bank)
    assert [story.call("a", "open", 1), story.call("b", "open", 1)] == [True, False]
    assert [story.call("a", "deposit", 1, 70), story.call("a", "debit", 1, 30)] == [70, 40]
    assert story.call("b", "debit", 1, 41) is False
    assert story.call("b", "debit", 1, 40) == 0
    assert story.call("a", "deposit", 1, Decimal("0.10")) == Decimal("0.10")
    assert story.call("a", "balance", 1) == Decimal("0.10")
    assert story.call("a", "close", 1) is True
    for method, args in [("close", ()), ("balance", ()), ("debit", (5,)), ("deposit", (5,))]:
        assert isinstance(story.fails("a", method, 1, *args), KeyError)


@pytest.mark.parametrize(
    ("amount", "error"), [(-1, ValueError), (float("nan"), ValueError), (float("inf"), ValueError), ("1", TypeError)]
)
@pytest.mark.parametrize("method", ["deposit", "debit"])
def test_a_bank_refuses_amounts_that_are_negative_or_no_number(method: str, amount: Any, error: type) -> None:
    story = Story(Bank)
    story.call("a", "open", "x")
    story.call("a", "deposit", "x", 10)
    assert isinstance(story.fails("a", method, "x", amount), error)
    assert story.call("a", "balance", "x") == 10


def test_a_stack_returns_the_last_item_first() -> None:
    story = Story(Stack)
    for item in "abc":
        story.call("x", "append", item)
    assert [story.call("x", "pop"), story.call("y", "pop")] == ["c", "b"]
    assert (story.read("get_stack"), story.read("get_size")) == (["a"], 1)
    story.call("x", "pop")
    assert isinstance(story.fails("x", "pop"), IndexError)


def test_writing_a_log_replaces_its_entries() -> None:
    story = Story(Log)
    story.call("x", "append", "one")
    story.call("y", "append", 2)
    assert (story.read("read"), story.read("get_entries")) == ("one 2", ["one", 2])
    story.call("x", "write", "new")
    assert story.read("read") == "new"


def test_a_binary_tree_finds_and_deletes_inserted_items() -> None:
    story = Story(BinaryTree)
    assert story.read("get_depth") == 0
    for data in (5, 3, 8, 3):
        story.call("x", "insert", data)
    story.call("x", "add_node", 1)
    assert [story.read(method) for method in ("get_min", "get_max", "get_size", "get_depth")] == [1, 8, 5, 3]
    assert [story.call("x", "find", 3), story.call("x", "find", 4), story.call("x", "find", 9)] == [True, False, False]
    assert [story.call("x", "delete", 3) for _ in range(3)] == [True, True, False]
    assert isinstance(story.fails("x", "insert", "text"), TypeError)
    assert story.read("get_size") == 3
    assert isinstance(Story(BinaryTree).fails("x", "get_min"), IndexError)


def test_a_job_is_identified_by_its_id_also_after_an_update() -> None:
    story = Story(JobManager)
    backup, report = Job("backup", 1, 100), Job("report", 2)
    story.call("x", "schedule", backup)
    story.call("x", "schedule", report)
    story.call("y", "update", backup, "time", 200)
    assert [(job.name, job.time) for job in story.read("list_jobs")] == [("backup", 200), ("report", None)]
    story.call("x", "deschedule", backup)
    assert story.read("list_jobs") == [report]
    assert isinstance(story.fails("x", "deschedule", backup), ValueError)


def test_a_job_may_be_a_dict() -> None:
    story = Story(JobManager)
    story.call("x", "schedule", {"name": "backup"})
    story.call("x", "update", {"name": "backup"}, "at", 3)
    assert story.read("list_jobs") == [{"name": "backup", "at": 3}]


@pytest.mark.parametrize(
    ("cls", "calls", "shown"),
    [
        (Bank, [("open", 7), ("deposit", 7, 5)], "Account 7: balance = $5.00"),
        (Stack, [("append", 1)], "<Stack [1]>"),
        (JobManager, [("schedule", Job("backup", 1, 2))], "Job 1: backup @ 2"),
        (Membership, [("add", "a"), ("add", "b")], "a b"),
        (Pinger, [("add", "a"), ("add", "b")], "a b"),
        (MeshMembership, [("add_group", "g", 3)], "g: Epoch: 1 Minimum Size: 3 Members: "),
        (NameserverCoord, [("addnodetosubdomain", "x", 1, "b"), ("addnodetosubdomain", "x", 1, "a")], "x: 1 a b"),
    ],
)
def test_the_text_of_an_object_shows_its_contents(cls: type, calls: list[tuple[Any, ...]], shown: str) -> None:
    story = Story(cls)
    for method, *args in calls:
        story.call("x", method, *args)
    assert str(story.log.machines[0].objects.instances()[0][1]) == shown


def test_members_of_a_membership_stay_until_they_are_removed() -> None:
    story = Story(Membership)
    for member in ("a", "b", "a"):
        story.call("x", "add", member)
    story.ends("x")
    assert story.read("get_members") == {"a", "b"}
    story.call("y", "remove", "a")
    assert story.read("get_members") == {"b"}
    assert isinstance(story.fails("y", "remove", "a"), KeyError)


def test_a_pinger_removes_a_member_when_the_process_that_added_it_ends() -> None:
    story = Story(Pinger)
    story.call("a", "add", "node a")
    story.call("b", "add", "node b")
    story.waits("watcher", "wait")
    assert story.ends("a") == {"watcher": True}
    assert story.read("get_members") == {"node b"}
    story.waits("watcher", "wait", {"node b"})
    assert story.wakes("c", "add", "node c") == {"watcher": True}
    assert story.call("watcher", "wait", {"node b"}) is True
    story.waits("watcher", "wait", timeout=5)
    assert story.passes(5) == {"watcher": False}


def test_a_pingers_member_belongs_to_the_process_that_added_it_last() -> None:
    story = Story(Pinger)
    story.call("a", "add", "node")
    story.call("b", "add", "node")
    story.waits("watcher", "wait")
    assert story.ends("a") == {}
    assert story.read("get_members") == {"node"}
    assert story.ends("b") == {"watcher": True}
    assert story.read("get_members") == set()


def test_removed_members_of_a_pinger_wake_nobody_when_their_process_ends() -> None:
    story = Story(Pinger)
    story.call("a", "add", "one")
    story.call("a", "add", "two")
    story.call("b", "remove", "one")
    assert isinstance(story.fails("b", "remove", "one"), KeyError)
    story.call("b", "remove", "two")
    story.waits("watcher", "wait")
    assert story.ends("a") == {}


def a_mesh(*members: str) -> Story:
    story = Story(MeshMembership)
    story.call("x", "add_group", "g", 2)
    for epoch, member in enumerate(members, 1):
        assert story.call("x", "approve_join", "g", member, epoch) == (True, epoch + 1)
    return story


def test_a_node_joins_a_mesh_group_only_in_its_present_epoch() -> None:
    story = a_mesh("a", "b")
    assert story.call("x", "approve_join", "g", "c", 2) == (False, 3)
    assert story.call("x", "get_group_state", "g") == (["a", "b"], 3)
    assert story.call("x", "check_member", "g", "a") == (True, 3)
    assert story.call("x", "check_member", "g", "c") == (False, 3)
    story.call("x", "add_group", "g", 5)
    assert (story.call("x", "get_group_members", "g"), story.call("x", "get_group_epoch", "g")) == (["a", "b"], 3)


def test_a_mesh_member_is_removed_when_half_of_its_group_reported_it() -> None:
    story = a_mesh("a", "b", "c", "d")
    story.waits("watcher", "wait", "g")
    for _ in range(2):
        assert story.call("a", "notify_failure", "g", 5, "d") == (["a", "b", "c", "d"], 5)
    assert story.wakes("b", "notify_failure", "g", 5, "d") == {"watcher": True}
    assert story.call("c", "notify_failure", "g", 5, "d") == (["a", "b", "c"], 6)
    assert isinstance(story.fails("c", "notify_failure", "g", 6, "d"), KeyError)
    assert story.call("watcher", "wait", "g", 5) is True
    story.waits("watcher", "wait", "g", 6)
    assert story.wakes("x", "remove_group", "g") == {"watcher": True}
    assert isinstance(story.fails("x", "get_group_members", "g"), KeyError)


def test_a_mesh_member_leaves_with_the_process_that_added_it() -> None:
    story = a_mesh("a")
    assert story.call("b", "approve_join", "g", "b", 2) == (True, 3)
    story.waits("watcher", "wait", "g")
    assert story.ends("b") == {"watcher": True}
    assert story.call("watcher", "get_group_state", "g") == (["a"], 4)
    assert story.call("c", "approve_join", "g", "a", 4) == (True, 4)
    assert story.ends("x") == {}
    assert story.call("watcher", "check_member", "g", "a") == (True, 4)


def test_a_nameserver_coord_keeps_the_nodes_of_subdomains_by_type() -> None:
    story = Story(NameserverCoord, "Example.org.")
    story.call("x", "addnodetosubdomain", "bank", 1, "192.0.2.1:14000")
    story.call("x", "addnodetosubdomain", "BANK.example.org.", 2, "192.0.2.2:14000")
    assert story.call("x", "getnodes", "bank") == {1: {"192.0.2.1:14000"}, 2: {"192.0.2.2:14000"}}
    story.call("x", "updatesubdomain", "lock", {1: ["a", "b"], 2: []})
    assert (story.read("getsubdomains"), story.read("getdomains")) == (
        ["bank", "lock"],
        ["bank.example.org", "lock.example.org"],
    )
    assert [story.call("x", "delnodefromsubdomain", "lock", 1, node) for node in "abb"] == [True, True, False]
    assert story.call("x", "getnodes", "lock") == {}
    assert [story.call("x", "delsubdomain", "lock") for _ in range(2)] == [True, False]
    assert isinstance(story.fails("x", "getnodes", "lock"), KeyError)
