"""One caller acquires, and another releases: the end of the first makes no permit, and a detached grant outlives it."""

from __future__ import annotations

from typing import Any

import pytest

from concoord_ray.errors import GrantLost
from concoord_ray.objects import BoundedSemaphore, Lock, RLock, Semaphore
from concoord_ray.protocol.callers import BlockId
from concoord_ray.protocol.commands import Delete, Entry, ListLockTable, OpenSession, encode_message
from concoord_ray.protocol.printed_text import decode_output
from concoord_ray.protocol.reports import ObjectUse, decode_lock_table
from concoord_ray.threadingobject import DLock, DSemaphore
from tests.executor.state_machine.log import Client, calling, refused, result
from tests.objects.calls import RestoredStory, Story

EACH_STORY = pytest.mark.parametrize("tell", [Story, RestoredStory])
EACH_SEMAPHORE = pytest.mark.parametrize("cls", [Semaphore, BoundedSemaphore])


def used(story: Story) -> tuple[ObjectUse, ...]:
    """Return what ``concoord ps`` lists."""
    page, _ = result(story.log.look(ListLockTable(10)))
    return decode_lock_table(page).used


@EACH_STORY
@EACH_SEMAPHORE
@pytest.mark.parametrize("end", ["process", "task", "ttl"])
def test_the_release_of_a_permit_that_has_come_back_adds_none(tell: type[Story], cls: type, end: str) -> None:
    story = tell(cls, 2)
    for run in range(3):
        submitter = f"submitter {run}"
        story.does(f"{submitter}:1@task", "acquire", n=2, ttl=5)
        if end == "ttl":
            story.waits_for(6)
        else:
            story.end(submitter, task="task" if end == "task" else None)
        assert [story.does("child", "release") for _ in range(2)] == [{"child": None}] * 2
        assert story.read("value") == 2
    assert story.does("child", "release") == {"child": None if cls is Semaphore else ValueError}
    assert story.read("value") == (3 if cls is Semaphore else 2)


@EACH_STORY
@pytest.mark.parametrize("in_block", [False, True])
@pytest.mark.parametrize("process", ["own process", "one process"])
def test_a_semaphore_that_stays_busy_gets_back_under_its_limit(
    tell: type[Story], process: str, *, in_block: bool
) -> None:
    story = tell(Semaphore, 2)

    def user(number: int, method: str) -> int:
        """Call as one of many users, and return how many acquires that has granted."""
        who = f"user {number}:main" if process == "own process" else f"server:{number}"
        block = BlockId(who.partition(":")[2], number + 10, job=number + 10, is_named=True) if in_block else None
        return list(story.does(who, method, within=block).values()).count(True)

    story.does("submitter", "acquire", n=2)
    story.end("submitter")
    n_inside = sum(user(number, "acquire") for number in range(12))
    for _ in range(2):
        n_inside += list(story.does("child", "release").values()).count(True)
    for number in range(6):
        n_inside += user(number, "release") - 1
    assert (n_inside, story.read("value")) == (2, 0)


@EACH_STORY
def test_the_end_of_a_block_adds_no_permit_after_the_end_of_its_ray_task(tell: type[Story]) -> None:
    story = tell(Semaphore, 1)
    block = BlockId("2@task", 10, is_named=True)
    story.does("worker:2@task", "acquire", within=block)
    story.end("worker", task="task")
    assert story.does("worker:2@task", "release", within=block) == {"worker:2@task": GrantLost}
    assert story.read("value") == 1


def test_the_late_end_of_a_block_does_not_count_for_the_release_of_another_permit() -> None:
    story = Story(Semaphore, 2)
    block = BlockId("main", 10, is_exact=True, is_named=True)
    story.does("submitter", "acquire")
    story.end("submitter")
    story.does("slow", "acquire", ttl=1, within=block)
    story.waits_for(2)
    for _ in range(2):
        assert story.does("slow", "release", within=block) == {"slow": GrantLost}
    story.does("child", "release")
    assert story.read("value") == 2


def test_the_detached_grants_of_two_processes_differ_even_if_their_numbers_are_equal() -> None:
    story = Story(Semaphore, 2)
    block = BlockId("main", 10, is_exact=True, is_named=True, is_detached=True)
    for who in "ab":
        story.does(who, "acquire", detach=True, name=who, within=block)
    for _ in range(2):
        story.does("b", "release", within=block)
    assert [holder.name for holder in used(story)[0].holders] == ["a"]


def test_an_earlier_crash_does_not_keep_a_release_from_freeing_the_permit_that_it_is_for() -> None:
    story = Story(Semaphore, 1)
    story.does("crashed", "acquire")
    story.end("crashed")
    for _ in range(3):
        assert story.does("submitter", "acquire") == {"submitter": True}
        story.does("child", "release")


def test_such_a_release_warns_once_and_names_the_remedy() -> None:
    story = Story(Semaphore, 2)
    story.does("submitter", "acquire", n=2)
    story.end("submitter")
    (opened,) = story.log.decide(Entry(0, 99, (), encode_message(OpenSession(10**10, "child", shows_output=True))))
    child = Client(story.log, result(opened))
    first, second = (child.ask(calling(story.object_id, "release")) for _ in range(2))
    assert b"acquire(detach=True)" in decode_output(first.output)[0].data
    assert not second.output


def test_a_late_release_of_the_holder_itself_leaves_nothing_to_settle() -> None:
    story = Story(Semaphore, 1)
    story.does("a", "acquire", ttl=1)
    story.waits_for(2)
    assert story.does("a", "release") == {"a": GrantLost}
    story.does("b", "release")
    assert story.read("value") == 2


@EACH_SEMAPHORE
def test_a_release_that_was_matched_to_a_cancelled_acquire_settles_too(cls: type) -> None:
    story = Story(cls, 1)
    story.does("submitter", "acquire")
    story.end("submitter")
    story.does("cancelled", "acquire")
    story.does("child", "release")
    story.cancel("cancelled")
    assert story.read("value") == 1


@EACH_STORY
@pytest.mark.parametrize("cls", [Lock, Semaphore, BoundedSemaphore])
def test_a_detached_grant_outlives_its_caller_and_ends_by_a_release(tell: type[Story], cls: type) -> None:
    story = tell(cls)
    assert story.does("submitter", "acquire", detach=True, name="shard 1") == {"submitter": True}
    assert story.end("submitter") == {}
    assert [(holder.session, holder.name) for use in used(story) for holder in use.holders] == [(0, "shard 1")]
    assert refused(story.session("operator").ask(Delete(story.object_id, force=False))) == "ObjectHeld"
    assert story.does("next", "acquire") == {}
    assert story.does("child", "release") == {"child": None, "next": True}
    story.does("next", "release")
    assert used(story) == ()
    assert story.log.machines[0].state.timers.live() == []


@EACH_STORY
@pytest.mark.parametrize("cls", [Lock, Semaphore])
def test_a_detached_grant_ends_by_its_ttl_and_its_name_makes_a_late_release_harmless(
    tell: type[Story], cls: type
) -> None:
    story = tell(cls)
    story.does("submitter", "acquire", detach=True, ttl=5, name="shard 1")
    story.end("submitter")
    story.does("next", "acquire")
    assert story.waits_for(3) == {}
    assert story.does("child", "extend", 5, name="shard 1") == {"child": True}
    assert story.waits_for(4) == {}
    assert story.waits_for(2) == {"next": True}
    assert story.does("child", "release", name="shard 1") == {"child": GrantLost}
    assert story.read("locked") is True


def test_a_late_release_by_name_leaves_nothing_to_settle() -> None:
    story = Story(BoundedSemaphore, 1)
    story.does("submitter", "acquire", detach=True, ttl=1, name="shard 1")
    story.waits_for(2)
    assert story.does("child", "release", name="shard 1") == {"child": GrantLost}
    assert story.does("child", "release") == {"child": ValueError}


@pytest.mark.parametrize("cls", [Lock, Semaphore])
def test_a_detached_acquire_goes_on_waiting_after_its_task_and_can_be_cancelled(cls: type) -> None:
    """Its ref may be the argument of the task that is to release."""
    story = Story(cls)
    story.does("holder", "acquire")
    story.does("worker:1@task", "acquire", detach=True)
    assert story.end("worker", task="task") == {}
    assert story.does("holder", "release") == {"holder": None, "worker:1@task": True}
    assert story.read("locked") is True
    story.cancel("worker:1@task")
    assert (story.read("locked"), used(story)) == (False, ())


def test_a_release_by_another_frees_the_detached_permit_before_an_older_one() -> None:
    story = Story(Semaphore, 2)
    story.does("worker", "acquire")
    story.does("submitter", "acquire", detach=True)
    story.does("child", "release")
    story.end("worker")
    assert story.read("value") == 2


def test_signals_that_are_acquired_detached_are_counted_exactly() -> None:
    story = Story(Semaphore, 0)
    for run in range(3):
        story.does("producer", "release", 2)
        assert story.does(f"consumer {run}", "acquire", n=2, detach=True) == {f"consumer {run}": True}
        story.end(f"consumer {run}")
        assert story.read("value") == 0


@pytest.mark.parametrize(
    ("cls", "settings", "options"),
    [(Semaphore, {"holders_only": True}, {}), (RLock, {}, {}), (Lock, {}, {"linger": 1})],
)
def test_detach_is_refused_where_it_has_no_meaning(cls: type, settings: Any, options: Any) -> None:
    story = Story(cls, **settings)
    assert story.does("a", "acquire", detach=True, **options) == {"a": ValueError}
    assert story.read("locked") is False


class Dock:
    def __init__(self) -> None:
        self.crane, self.berths = DLock(), DSemaphore(2)

    def moor(self) -> bool:
        return self.berths.acquire(detach=True)

    def lift(self) -> bool:
        return self.crane.acquire(detach=True)


@EACH_STORY
def test_detached_grants_inside_an_object_are_listed_also_after_an_upgrade(tell: type[Story]) -> None:
    story = tell(Dock)
    story.does("ship", "moor")
    story.does("ship", "lift")
    story.end("ship")
    story.session("operator").upgrade(story.object_id, Dock, force=True)
    assert [use.n_holders for use in used(story)] == [2]
    assert refused(story.session("operator").ask(Delete(story.object_id, force=False))) == "ObjectHeld"


# A request that no release can satisfy.


def notes(story: Story) -> tuple[str, ...]:
    machine = story.log.machines[0]
    return machine.usage().notices_at(machine.state.clock.time_ns)


@pytest.mark.parametrize("cause", ["acquire", "resize"])
def test_a_request_for_more_permits_than_there_are_is_named_after_ten_seconds(cause: str) -> None:
    story = Story(Semaphore, 4 if cause == "acquire" else 8)
    story.does("holder", "acquire")
    story.does("greedy", "acquire", n=8)
    story.does("modest", "acquire")
    story.does("operator", "resize", 4)
    story.waits_for(9)
    assert (notes(story), used(story)[0].obstacle) == ((), "")
    story.waits_for(2)
    for text in (*notes(story), used(story)[0].obstacle):
        assert f"session {story.session('greedy').session}" in text
        assert "asks for 8 permits, but the semaphore has only 4" in text
    assert len(notes(story)) == 1
    assert story.does("operator", "resize", 10) == {"operator": None, "greedy": True, "modest": True}
    assert notes(story) == ()


@pytest.mark.parametrize("total", [0, 4])
def test_a_wait_for_a_signal_or_for_holders_is_not_named(total: int) -> None:
    story = Story(Semaphore, total)
    story.does("holder", "acquire", blocking=False)
    story.does("waiter", "acquire", n=4)
    story.waits_for(60)
    assert (notes(story), used(story)[0].obstacle) == ((), "")
