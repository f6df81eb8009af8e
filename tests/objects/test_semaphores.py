"""Semaphores: every permit is free or held, whatever was released, cancelled, or left behind by dead processes."""

from __future__ import annotations

import random
import threading

import pytest

from concoord_ray.objects import BoundedSemaphore, Semaphore
from concoord_ray.protocol.callers import BlockId
from concoord_ray.protocol.commands import Cancel, CloseSession, EndTask
from tests.executor.state_machine.log import Log, calling, result
from tests.objects.calls import RestoredStory, Story
from tests.objects.counted import Signals


def permits(story: Story) -> int:
    """Return the number of free permits."""
    return int(story.read("describe").removeprefix("<DSemaphore count=").removesuffix(">"))


def test_permits_are_granted_first_come_first_served() -> None:
    story = Story(Semaphore, 1)
    assert story.call("a", "acquire") is True
    for name in "bcd":
        story.waits(name, "acquire")
    assert story.wakes("a", "release") == {"b": True}
    assert story.wakes("b", "release", 5) == {"c": True, "d": True}
    assert story.call("c", "release") is None
    assert permits(story) == 4


@pytest.mark.parametrize(("task", "served"), [(None, "bc"), ("t1", "b")])
def test_the_end_of_a_session_or_ray_task_returns_its_permits(task: str | None, served: str) -> None:
    story = Story(Semaphore, 2)
    for who in ("w:1@t1", "w:1@t2", "b", "c"):
        story.does(who, "acquire")
    assert (story.end("w", task), permits(story)) == (dict.fromkeys(served, True), 0)


@pytest.mark.parametrize("value", [-1, -100])
def test_a_semaphore_with_a_negative_value_is_refused_as_in_threading(value: int) -> None:
    with pytest.raises(ValueError, match="semaphore initial value must be >= 0"):
        threading.Semaphore(value)
    with pytest.raises(AssertionError, match="semaphore initial value must be >= 0"):
        Story(Semaphore, value)


def test_a_release_can_add_any_number_of_permits() -> None:
    story = Story(Semaphore, 1)
    story.call("a", "acquire")
    story.call("b", "release", 10**12)
    story.ends("b")
    assert permits(story) == 10**12


@pytest.mark.parametrize(
    ("arguments", "kind"),
    [
        ({"blocking": False, "timeout": 1}, ValueError),
        ({"blocking": False, "timeout": 0}, ValueError),
        ({"timeout": 1e100}, OverflowError),
        ({"timeout": "soon"}, TypeError),
    ],
)
def test_bad_arguments_of_a_semaphores_acquire_raise_and_take_no_permit(
    arguments: dict[str, object], kind: type[Exception]
) -> None:
    story = Story(Semaphore, 1)
    assert type(story.fails("a", "acquire", **arguments)) is kind
    assert permits(story) == 1


def test_a_semaphores_acquire_that_times_out_returns_false_and_takes_no_permit() -> None:
    story = Story(Semaphore, 0)
    story.waits("a", "acquire", timeout=1.0)
    assert story.call("b", "acquire", timeout=0) is False
    assert story.call("b", "acquire", timeout=-5) is False
    assert story.call("b", "acquire", blocking=False) is False
    assert story.passes(1.0) == {"a": False}
    story.call("c", "release")
    assert permits(story) == 1


def test_the_permit_held_longest_is_found_by_grant_and_not_by_session() -> None:
    story = Story(Semaphore, 3)
    story.call("a", "acquire")
    story.call("b", "acquire")
    story.call("a", "acquire")
    story.call("a", "release")
    story.call("c", "release")
    story.ends("b")
    assert permits(story) == 2
    story.ends("a")
    assert permits(story) == 3


def test_a_session_releases_its_own_permits_first() -> None:
    story = Story(Semaphore, 2)
    story.call("a", "acquire")
    story.call("b", "acquire")
    story.call("b", "release")
    story.ends("b")
    assert permits(story) == 1
    story.ends("a")
    assert permits(story) == 2


def test_a_permit_whose_acquire_is_cancelled_goes_to_the_next_caller() -> None:
    story = Story(Semaphore, 1)
    story.call("a", "acquire")
    for name in ("cancelled", "b"):
        story.waits(name, "acquire")
    assert (story.cancels("cancelled"), story.cancels("a")) == ({}, {"b": True})
    story.ends("a")
    assert permits(story) == 0


@pytest.mark.parametrize("seed", range(10))
def test_the_sum_of_free_and_held_permits_is_constant(seed: int) -> None:
    """Acquired, released by their own holders, cancelled, or left behind by sessions that end: the sum is the same."""
    rng = random.Random(seed)
    story, total = Story(Semaphore, 3), 3
    held: dict[str, int] = {}
    for _ in range(150):
        name = rng.choice("abcde")
        action = rng.random()
        if action < 0.5:
            if story.call(name, "acquire", blocking=False):
                held[name] = held.get(name, 0) + 1
                if rng.random() < 0.2:
                    story.cancels(name)
                    held[name] -= 1
        elif action < 0.8 and held.get(name):
            story.call(name, "release")
            held[name] -= 1
        elif held.pop(name, 0):
            story.ends(name)
        assert permits(story) == total - sum(held.values())


# Permits that are out and permits that are free are those that were made.


def test_a_cancelled_acquire_returns_its_permit_despite_later_releases() -> None:
    """A release had been taken for the return of the permit that the cancelled call was granted."""
    story = Story(Semaphore, 0)
    story.does("a", "acquire")
    story.does("a:thread", "release")
    story.does("a:thread", "release")
    assert permits(story) == 1
    story.cancel("a")
    assert permits(story) == 2


def test_a_release_matched_to_a_cancelled_acquire_is_matched_to_another() -> None:
    story = Story(Semaphore, 2)
    story.does("a:doomed", "acquire")
    story.does("a:kept", "acquire")
    story.does("a:other", "release")  # Of whichever was first.
    story.cancel("a:doomed")
    assert permits(story) == 2
    assert story.read("inspect").holders == ()
    story.end("a")
    assert permits(story) == 2


def test_a_cancelled_acquire_of_an_ended_ray_task_returns_its_permit_once() -> None:
    story = Story(Semaphore, 2)
    story.does("w:1@t1", "acquire")
    story.does("w:1@t2", "acquire")
    story.end("w", task="t1")
    assert permits(story) == 1
    story.cancel("w:1@t1")
    assert permits(story) == 1


@pytest.mark.parametrize("kind", ["bounded", "holders_only"])
def test_cancelling_a_released_acquire_adds_no_permit_beyond_the_bound(kind: str) -> None:
    story = Story(BoundedSemaphore, 1) if kind == "bounded" else Story(Semaphore, 1, holders_only=True)
    story.does("a", "acquire")
    acquired = story.session("a").seq
    story.does("a", "release")
    story.session("a").send(Cancel(acquired))
    assert story.read("value") == 1


@pytest.mark.parametrize("seed", range(20))
def test_every_permit_is_accounted_for_after_random_calls(seed: int) -> None:
    """Returned, made, handed on, cancelled sooner or later, timed out, and left behind by processes and Ray tasks."""
    rng, log = random.Random(seed), Log()
    clients = [log.open() for _ in range(3)]
    signals = clients[0].create(Signals, rng.choice((0, 1, 3)))
    for _ in range(200):
        place, draw, n = rng.randrange(3), rng.random(), rng.choice((1, 1, 1, 2, 3))
        client, owner = clients[place], rng.choice(("1", "2", "1@task", "2@task"))
        if draw < 0.5:
            client.send(calling(signals, "acquire", rng.choice((None, None, 0, 1)), n, owner=owner, detach=draw < 0.1))
        elif draw < 0.8:
            client.send(calling(signals, "release", n, owner=owner))
        elif draw < 0.95:
            client.send(Cancel(rng.randint(max(1, client.seq - 8), client.seq + 1), timed_out=rng.random() < 0.2))
        elif draw < 0.98:
            log.pass_time(0.3)
        else:
            client.send(rng.choice((EndTask("task"), CloseSession())))
            clients[place] = log.open()
        assert result(clients[0].read(signals, "is_exact"))


# Signals.


@pytest.mark.parametrize("kind", [Story, RestoredStory])
def test_one_release_of_a_semaphore_that_began_with_0_lets_one_task_through(kind: type[Story]) -> None:
    story = kind(Semaphore, 0)
    for name in "abc":
        assert story.does(f"{name}:1@task", "acquire", name=name) == {}
    assert story.does("sender", "release") == {"a:1@task": True, "sender": None}
    assert story.read("inspect").holders == ()
    assert (story.end("a", "task"), story.end("a")) == ({}, {})
    assert story.does("sender", "release", 4) == {"b:1@task": True, "c:1@task": True, "sender": None}
    assert story.does("d", "acquire", n=2) == {"d": True}
    for name in "bcd":
        story.end(name)
    assert story.read("value") == 0


@pytest.mark.parametrize("kind", [Story, RestoredStory])
def test_a_cancelled_acquire_returns_its_signal_unless_a_resize_has_set_the_total(kind: type[Story]) -> None:
    story = kind(Semaphore, 0)
    story.does("sender", "release", 2)
    assert [story.does(name, "acquire", n=2) for name in "ab"] == [{"a": True}, {}]
    assert story.cancel("a") == {"b": True}
    story.does("sender", "resize", 5)
    story.cancel("b")
    assert story.read("value") == 5


@pytest.mark.parametrize("kind", [Story, RestoredStory])
@pytest.mark.parametrize("how", ["block", "ttl", "resize", "resize to 0", "began with 1", "saved by 0.8.0"])
def test_other_permits_still_come_back_with_their_holders_end(kind: type[Story], how: str) -> None:
    story = kind(Semaphore, int(how == "began with 1"))
    if how == "began with 1":
        story.does("sender", "acquire")
    elif how == "resize to 0":
        story.does("sender", "resize", 0)
    elif how == "saved by 0.8.0":
        for machine in story.log.machines:
            del machine.objects[story.object_id].instance._counts_signals
    block = BlockId("main", 1, is_named=True) if how == "block" else None
    assert story.does("a", "acquire", within=block, ttl=60 if how == "ttl" else None) == {}
    assert story.does("sender", "resize" if how == "resize" else "release", 1)["a"] is True
    assert len(story.read("inspect").holders) == 1
    story.end("a")
    assert story.read("value") == 1


def test_a_semaphore_with_holders_only_counts_no_signals() -> None:
    story = Story(Semaphore, 0, holders_only=True)
    assert story.does("a", "release") == {"a": RuntimeError}


def test_an_acquire_inside_of_a_block_uses_its_signal_up() -> None:
    story = Story(Semaphore, 0)
    story.does("sender", "release", 2)
    for block in (BlockId("main", 1, is_named=True), BlockId("main", 1)):
        assert story.does("a", "acquire", within=block) == {"a": True}
    story.end("a")
    assert story.read("value") == 1


def test_a_semaphore_in_an_attribute_counts_signals_too() -> None:
    story = Story(Signals)
    assert [story.does(name, "acquire") for name in "ab"] == [{}, {}]
    assert story.does("sender", "release") == {"a": True, "sender": None}
    assert (story.end("a"), story.read("value")) == ({}, 0)


# Many at once.


def test_a_call_for_many_permits_is_not_overtaken_by_smaller_ones() -> None:
    story = Story(Semaphore, 3)
    assert story.does("a", "acquire", n=2) == {"a": True}
    assert story.does("big", "acquire", n=3) == {}
    assert story.does("small", "acquire") == {}
    assert story.does("b", "acquire", blocking=False) == {"b": False}
    assert (story.read("value"), story.read("locked")) == (1, True)
    assert story.does("a", "release") == {"a": None}
    assert story.does("a", "release") == {"a": None, "big": True}
    assert story.end("big") == {"small": True}
    assert story.read("value") == 2


@pytest.mark.parametrize("how", ["timeout", "cancel", "end"])
def test_calls_behind_a_call_for_many_permits_that_gives_up_are_granted(how: str) -> None:
    story = Story(Semaphore, 1)
    assert story.does("big", "acquire", n=2, timeout=1) == {}
    assert story.does("small", "acquire") == {}
    if how == "timeout":
        assert story.waits_for(2) == {"big": False, "small": True}
    else:
        assert (story.cancel("big") if how == "cancel" else story.end("big")) == {"small": True}


def test_permits_acquired_at_once_can_be_released_in_parts() -> None:
    story = Story(Semaphore, 5)
    story.does("a", "acquire", n=4)
    story.does("a", "release", 2)
    assert [holder.depth for holder in story.read("inspect").holders] == [2]
    assert story.read("value") == 3
    story.end("a")
    assert story.read("value") == 5


@pytest.mark.parametrize("n", [0, -1, 1.5, "2"])
def test_a_number_of_permits_must_be_a_positive_integer(n: object) -> None:
    story = Story(Semaphore, 5)
    assert type(story.fails("a", "acquire", n=n)) in (TypeError, ValueError)
    assert type(story.fails("a", "release", n)) in (TypeError, ValueError)
    assert story.read("value") == 5
    assert story.fails("a", "release", 0).args == ("n must be one or more",)
    assert repr(story.fails("a", "acquire", 3)).startswith("TypeError('acquire(3) would take one permit: write acq")


# Another size.


@pytest.mark.parametrize("cls", [Semaphore, BoundedSemaphore])
def test_resize_counts_held_permits(cls: type) -> None:
    story = Story(cls, 2)
    story.does("a", "acquire", n=2)
    assert story.does("b", "acquire") == {}
    assert story.does("x", "resize", 4) == {"x": None, "b": True}
    assert story.read("value") == 1
    story.does("x", "resize", 1)
    assert story.read("value") == -2
    story.does("a", "release", 2)
    assert (story.read("value"), story.read("locked")) == (0, True)
    story.does("b", "release")
    assert story.read("value") == 1
    assert type(story.fails("x", "resize", -1)) is ValueError


def test_calls_for_more_permits_than_a_bounded_semaphore_has_raise_also_after_a_resize() -> None:
    story = Story(BoundedSemaphore, 3)
    assert story.does("a", "acquire", n=4) == {"a": ValueError}
    story.does("a", "acquire")
    story.does("big", "acquire", n=3)
    story.does("small", "acquire")
    assert story.does("x", "resize", 2) == {"x": None, "big": ValueError, "small": True}


# Holders.


def test_only_a_holder_can_release_a_semaphore_with_holders_only() -> None:
    story = Story(Semaphore, 2, holders_only=True)
    story.does("a", "acquire")
    assert story.does("b", "release") == {"b": RuntimeError}
    story.does("b", "acquire", name="b's")
    assert story.does("a", "release", 2) == story.does("a", "release", name="b's") == {"a": RuntimeError}
    story.does("b", "release")
    assert story.does("a:another thread", "release") == {"a:another thread": None}
    assert story.does("a", "release") == {"a": RuntimeError}
    assert story.read("value") == 2


def test_a_thread_releases_its_own_permit_before_those_of_other_threads() -> None:
    story = Story(Semaphore, 3)
    for thread in ("t1", "t2", "t3"):
        story.does(f"a:{thread}", "acquire")
    story.does("a:t2", "release")
    assert [holder.owner for holder in story.read("inspect").holders] == ["t1", "t3"]
    story.does("a:t3", "release")
    assert [holder.owner for holder in story.read("inspect").holders] == ["t1"]


# BoundedSemaphore, Ray tasks and inspection.


def test_releasing_a_bounded_semaphore_too_often_raises_and_changes_nothing() -> None:
    story = Story(BoundedSemaphore, 2)
    failure = story.fails("a", "release")
    assert type(failure) is ValueError
    assert failure.args == ("Semaphore released too many times",)
    story.does("a", "acquire")
    assert story.does("a", "release", 2) == {"a": ValueError}
    assert story.read("describe") == "<DBoundedSemaphore count=1>"
    assert story.does("a", "release") == {"a": None}
    story.does("dead", "acquire")
    story.end("dead")
    assert story.does("a", "release") == {"a": None}  # It may have been meant for the dead holder's permit.
    assert story.does("a", "release") == {"a": ValueError}
    assert story.read("value") == 2


def test_inspect_shows_the_holders_and_waiting_callers_of_a_semaphore() -> None:
    story = Story(Semaphore, 2)
    story.does("a:x", "acquire")
    story.waits_for(1)
    story.does("b", "acquire")
    story.does("c", "acquire")
    seen = story.read("inspect")
    assert [(h.owner, h.for_s) for h in seen.holders] == [("x", 1.0), ("main", 0.0)]
    assert len(seen.waiting) == 1
