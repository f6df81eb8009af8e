"""Conditions, events, latches and barriers: as in ``threading``, also when waiting callers time out or end."""

from __future__ import annotations

import threading
from typing import Any

import pytest

from concoord_ray.errors import GrantLost
from concoord_ray.objects import (
    Barrier,
    Condition,
    CountDownLatch,
    Event,
    Lock,
    RLock,
    Semaphore,
)
from concoord_ray.protocol.commands import EndWait
from tests.executor.state_machine.log import Handle, result
from tests.objects.calls import Story

# Condition.


def waiting(*names: str) -> Story:
    """A condition in which these wait, in this order."""
    story = Story(Condition)
    for name in names:
        assert story.does(name, "acquire") == {name: True}
        assert story.does(name, "wait") == {}
    return story


def test_a_notified_wait_returns_with_the_lock() -> None:
    story = Story(Condition)
    story.does("a", "acquire")
    story.does("b", "acquire")
    assert (story.does("a", "wait"), story.waits_for(100)) == ({"b": True}, {})
    assert story.does("b", "notify") == {"b": None}
    assert story.does("b", "release") == {"b": None, "a": True}
    assert story.does("c", "acquire", blocking=False) == {"c": False}
    assert story.does("a", "release") == {"a": None}


@pytest.mark.parametrize(("call", "last"), [(("notify", 2), {}), (("notify_all",), {"c": True})])
def test_notify_wakes_waiters_in_order(call: Any, last: Any) -> None:
    story = waiting("a", "b", "c")
    story.does("n", "acquire")
    assert story.does("n", *call) == {"n": None}
    assert story.does("n", "release") == {"n": None, "a": True}
    assert story.does("a", "release") == {"a": None, "b": True}
    assert story.does("b", "release") == {"b": None, **last}


def test_notified_waiters_queue_behind_earlier_callers_for_the_lock() -> None:
    story = waiting("a")
    story.does("n", "acquire")
    story.does("x", "acquire")
    story.does("n", "notify")
    assert story.does("n", "release") == {"n": None, "x": True}
    assert story.does("x", "release") == {"x": None, "a": True}


@pytest.mark.parametrize("method", ["wait", "notify", "notify_all"])
def test_wait_and_notify_raise_if_the_caller_does_not_own_the_lock(method: str) -> None:
    story = Story(Condition)
    assert story.does("a", method) == {"a": RuntimeError}
    story.does("b", "acquire")
    assert story.does("a", method) == {"a": RuntimeError}


def test_wait_raises_if_the_caller_does_not_own_a_plain_lock() -> None:
    story = Story(Lock)
    condition = story.session("creator").create(Condition, lock=Handle(story.object_id))
    story.does("b", "acquire")
    assert story.does("a", "wait", of=condition) == {"a": RuntimeError}
    assert story.does("b", "wait", of=condition) == {}


def test_the_release_after_a_cancelled_wait_does_not_free_the_plain_lock_of_another_caller() -> None:
    story = Story(Lock)
    condition = story.session("creator").create(Condition, lock=Handle(story.object_id))
    story.does("a", "acquire", of=condition)
    story.does("a", "wait", 1, of=condition)
    story.does("b", "acquire", of=condition)
    story.cancel("a")
    assert story.does("a", "release", of=condition) == {"a": RuntimeError}
    assert story.read("locked") is True


def test_end_wait_times_a_call_out_in_its_own_slot() -> None:
    """The next slot may begin with a method that hangs."""
    story = Story(Event)
    client = story.session("a")
    for timeout, answered in ((None, []), (3600, [False])):
        seq = client.park(story.object_id, "wait", timeout)
        assert [result(each) for each in client.send(EndWait(seq)) if each.seq == seq] == answered
    assert story.log.applied.next_deadline_ns is None


def test_wait_returns_false_with_the_lock_after_a_timeout() -> None:
    story = Story(Condition)
    story.does("a", "acquire")
    story.does("a", "wait", timeout=2)
    assert story.waits_for(1.5) == {}
    assert story.waits_for(1.0) == {"a": False}
    assert story.does("b", "acquire", blocking=False) == {"b": False}


@pytest.mark.parametrize("is_notified", [False, True])
def test_a_wait_queues_for_the_lock_beyond_its_timeout_and_says_if_it_was_notified_in_time(is_notified: bool) -> None:
    story = Story(Condition)
    story.does("a", "acquire")
    story.does("a", "wait", timeout=2)
    story.does("b", "acquire")
    if is_notified:
        story.does("b", "notify")
    assert story.waits_for(3) == {}
    story.does("b", "notify_all")
    assert story.does("b", "release") == {"b": None, "a": is_notified}


def test_a_wait_with_timeout_zero_lets_others_take_the_lock_first() -> None:
    story = Story(Condition)
    story.does("a", "acquire")
    story.does("b", "acquire")
    assert story.does("a", "wait", timeout=0) == {"b": True}
    assert story.waits_for(0.001) == {}
    assert story.does("b", "release") == {"b": None, "a": False}


def test_wait_releases_all_levels_of_an_rlock_and_restores_them() -> None:
    story = Story(Condition)
    for _ in range(3):
        story.does("a", "acquire")
    story.does("a", "wait")
    assert story.does("b", "acquire") == {"b": True}
    story.does("b", "notify")
    assert story.does("b", "release") == {"b": None, "a": True}
    for _ in range(2):
        story.does("a", "release")
        assert story.does("c", "acquire", blocking=False) == {"c": False}
    story.does("a", "release")
    assert story.does("c", "acquire", blocking=False) == {"c": True}


@pytest.mark.parametrize("cls", [Lock, RLock])
def test_two_conditions_can_share_a_lock(cls: type) -> None:
    story = Story(cls)
    creator = story.session("creator")
    full = creator.create(Condition, lock=Handle(story.object_id))
    empty = creator.create(Condition, lock=Handle(story.object_id))
    story.does("a", "acquire", of=full)
    story.does("a", "wait", of=full)
    story.does("b", "acquire")
    story.does("b", "wait", of=empty)
    assert story.does("n", "acquire", of=empty) == {"n": True}
    assert story.does("x", "acquire", blocking=False) == {"x": False}
    story.does("n", "notify", of=full)
    assert story.does("n", "release") == {"n": None, "a": True}
    assert story.does("a", "release") == {"a": None}
    assert len(story.read("inspect", of=empty).waiting) == 1


def test_a_lock_can_be_released_with_its_first_token_after_a_wait() -> None:
    """A wait ends one grant and begins another; whoever entered with the first token may leave with it."""
    story = Story(Lock)
    condition = story.session("creator").create(Condition, lock=Handle(story.object_id))
    token = story.does("a", "acquire_fenced")["a"]
    story.does("a", "wait", of=condition)
    between = story.does("n", "acquire_fenced")["n"]
    assert between > token
    story.does("n", "notify", of=condition)
    assert story.does("n", "release", token=token) == {"n": GrantLost}
    assert story.does("n", "release", token=between) == {"n": None, "a": True}
    (holder,) = story.read("inspect").holders
    assert holder.token > between
    assert story.does("n", "release", token=between) == {"n": GrantLost}
    assert story.does("a", "release", token=token) == {"a": None}


@pytest.mark.parametrize("how", ["cancel", "end"])
def test_a_waiter_that_left_the_condition_gets_no_notification(how: str) -> None:
    story = waiting("a", "b")
    assert getattr(story, how)("a") == {}
    story.does("n", "acquire")
    story.does("n", "notify")
    assert story.does("n", "release") == {"n": None, "b": True}


@pytest.mark.parametrize("how", ["cancel", "end"])
def test_the_notification_of_a_waiter_that_leaves_goes_to_the_next(how: str) -> None:
    story = waiting("a", "b")
    story.does("n", "acquire")
    story.does("n", "notify")
    assert getattr(story, how)("a") == {}
    assert story.does("n", "release") == {"n": None, "b": True}


def test_cancelling_an_answered_wait_passes_the_lock_and_notification_on() -> None:
    story = waiting("a", "b")
    story.does("n", "acquire")
    story.does("n", "notify")
    assert story.does("n", "release") == {"n": None, "a": True}
    assert story.cancel("a") == {"b": True}


def test_a_waiter_that_leaves_after_its_timeout_passes_no_notification_on() -> None:
    story = Story(Condition)
    story.does("a", "acquire")
    story.does("a", "wait", timeout=1)
    story.does("b", "acquire")
    story.does("b", "wait")
    story.does("n", "acquire")
    assert story.waits_for(2) == {}
    assert story.cancel("a") == {}
    assert story.does("n", "release") == {"n": None}
    assert len(story.read("inspect").waiting) == 1


def test_a_condition_refuses_a_value_that_is_no_lock() -> None:
    story = Story(Semaphore)
    for lock in (3, "lock", Condition, Handle(story.object_id)):
        with pytest.raises(AssertionError, match=r"TypeError.*(a Lock or RLock of this ensemble|cannot be shared)"):
            story.session("a").create(Condition, lock)


@pytest.mark.parametrize("timeout", ["1", 1e12])
def test_a_condition_wait_with_a_bad_timeout_raises_and_keeps_the_lock(timeout: Any) -> None:
    story = Story(Condition)
    story.does("a", "acquire")
    assert set(story.does("a", "wait", timeout).values()) <= {TypeError, OverflowError}
    assert story.does("a", "release") == {"a": None}


# Event.


def test_setting_an_event_wakes_all_waiting_calls() -> None:
    story = Story(Event)
    story.does("a", "wait")
    story.does("b", "wait", timeout=10)
    assert story.does("x", "set") == {"a": True, "b": True, "x": None}
    assert story.does("c", "wait") == story.does("c", "wait", 0) == story.does("c", "wait", -1) == {"c": True}
    assert story.read("is_set") is True


def test_calls_wait_for_an_event_again_after_clear() -> None:
    story = Story(Event)
    story.does("x", "set")
    story.does("x", "clear")
    assert (story.read("is_set"), story.call("a", "wait", 0), story.call("a", "wait", -1)) == (False, False, False)
    assert story.does("a", "wait", timeout=1) == {}
    assert story.waits_for(2) == {"a": False}


# CountDownLatch.


def test_a_latch_opens_when_its_count_is_zero_and_stays_open() -> None:
    story = Story(CountDownLatch, 3)
    story.does("a", "wait")
    story.does("b", "wait", timeout=1)
    assert story.waits_for(2) == {"b": False}
    assert story.does("x", "count_down") == {"x": 2}
    assert story.does("x", "count_down", 5) == {"x": 0, "a": True}
    assert story.does("c", "wait") == {"c": True}
    assert story.read("count") == 0
    assert story.does("x", "count_down", 0) == {"x": ValueError}


def test_a_latch_with_a_negative_count_is_refused() -> None:
    with pytest.raises(AssertionError, match="ValueError"):
        Story(CountDownLatch, -1)


# Barrier.


Broken = threading.BrokenBarrierError


def test_a_barrier_opens_for_all_when_the_last_party_arrives() -> None:
    story = Story(Barrier, 3)
    for timeout in (None, 0, 1):  # It can be used again, and its last party needs no time.
        assert story.does("a", "wait") == story.does("b", "wait") == {}
        assert (story.read("n_waiting"), story.read("inspect").primitive) == (2, "<DBarrier waiters=2/3>")
        assert story.does("c", "wait", timeout) == {"a": 0, "b": 1, "c": 2}
        assert (story.read("n_waiting"), story.read("parties")) == (0, 3)


def test_a_barrier_for_one_party_never_waits() -> None:
    assert Story(Barrier, 1).does("a", "wait") == {"a": 0}


@pytest.mark.parametrize("method", ["abort", "reset"])
def test_abort_and_reset_of_a_barrier_end_waiting_calls_with_an_error(method: str) -> None:
    story = Story(Barrier, 3)
    story.does("a", "wait")
    story.does("b", "wait")
    assert story.does("x", method) == {"a": Broken, "b": Broken, "x": None}
    assert story.read("broken") is (method == "abort")
    assert story.does("a", "wait") == ({"a": Broken} if method == "abort" else {})
    story.does("x", "reset")
    assert [story.does(who, "wait") for who in "abc"] == [{}, {}, {"a": 0, "b": 1, "c": 2}]


@pytest.mark.parametrize(("default", "timeout"), [(None, 1), (1, None), (None, 0)])
def test_a_timeout_breaks_the_barrier_for_all(default: int | None, timeout: int | None) -> None:
    story = Story(Barrier, 3, timeout=default)
    story.does("a", "wait", timeout=5)
    told = [story.does("b", "wait", timeout=timeout), story.waits_for(2)]
    assert (told[0 if timeout == 0 else 1], story.read("broken")) == ({"a": Broken, "b": Broken}, True)


@pytest.mark.parametrize("how", ["cancel", "end"])
def test_another_caller_takes_the_part_of_a_waiter_that_left_the_barrier(how: str) -> None:
    story = Story(Barrier, 3)
    story.does("a", "wait")
    story.does("b", "wait")
    assert getattr(story, how)("a") == {}
    assert story.does("c", "wait") == {}
    assert story.does("d", "wait") == {"b": 0, "c": 1, "d": 2}


@pytest.mark.parametrize("parties", [0, -1, "2"])
def test_a_barrier_needs_a_positive_integer_of_parties(parties: Any) -> None:
    with pytest.raises(AssertionError, match=r"ValueError|TypeError"):
        Story(Barrier, parties)
