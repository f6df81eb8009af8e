"""Timers, and what is built on them: the rate limiter, and the expiry of a map's entries."""

from __future__ import annotations

import gc
import itertools
import weakref
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import concoord_ray as concoord
from concoord_ray.machine.quarantine import CannotExecute
from concoord_ray.objects import Counter, Map, RateLimiter
from concoord_ray.protocol.commands import Construct, Delete
from tests.machine.log import Handle, calling, creation, upgrading
from tests.objects.calls import RestoredStory, Story
from tests.support.members import PATIENCE_S, members


class Clock:
    def __init__(self, *_: Any) -> None:
        self.ticks = 0

    def start(self, every_s: float, step: Any = 1) -> None:
        self.timer = concoord.call_later(every_s, self._tick, every_s, step)

    def stop(self) -> None:
        self.timer.cancel()

    def _tick(self, every_s: float, step: Any) -> None:
        self.ticks += step
        self.start(every_s)

    @concoord.when(lambda self, ticks: self.ticks >= ticks)
    def reached(self, ticks: int) -> int:
        return self.ticks


class FixedClock(Clock):
    def _tick(self, every_s: float, step: Any) -> None:
        self.ticks += int(step)


def test_a_timer_runs_once_when_it_is_due_and_wakes_guarded_calls() -> None:
    story = RestoredStory(Clock)
    story.call("a", "start", 10)
    story.waits("b", "reached", 2)
    story.ends("a")
    assert [story.passes(seconds) for seconds in (10, 9.9, 0.1)] == [{}, {}, {"b": 2}]
    story.call("b", "stop")
    assert story.log.applied.next_deadline_ns is None
    assert isinstance(story.fails("b", "start", float("nan")), ValueError)


@pytest.mark.parametrize("is_constructed_again", [False, True])
def test_timers_end_with_their_object_though_its_group_lives(is_constructed_again: bool) -> None:
    story = RestoredStory(Counter)
    client = story.session("a")
    clock = client.create(Clock, Handle(story.object_id))
    client.call(clock, "start", 1)
    client.send(Construct(clock, "main", b"") if is_constructed_again else Delete(clock))
    story.passes(1)
    assert story.log.applied.next_deadline_ns is None


class Rabbits:
    def __init__(self, *others: Any) -> None:
        self.breed()
        if others:
            raise ValueError

    def breed(self) -> None:
        for _ in range(2):
            concoord.call_later(1, self.breed)


def test_a_failed_constructor_leaves_no_timers() -> None:
    story = RestoredStory(Counter)
    story.session("a").send(creation(Rabbits, Handle(story.object_id)))
    assert story.log.applied.next_deadline_ns is None


def test_timers_that_multiply_are_a_fault_of_their_object(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("concoord_ray.machine.calls._MAX_TIMER_GROWTH", 3)
    story = Story(Rabbits)
    story.passes(1)
    with pytest.raises(CannotExecute, match="grown in number") as stopped:
        story.passes(1)
    assert stopped.value.fault.objects == (story.object_id,)


def test_a_snapshot_may_have_the_timer_of_an_object_that_is_gone() -> None:
    story = RestoredStory(Clock)
    for _ in range(40):  # So many that the deletion does not search them.
        story.call("a", "start", 1)
    story.session("a").send(Delete(story.object_id))
    assert story.log.applied.next_deadline_ns is not None
    assert story.passes(1) == {}


def test_a_timer_does_not_keep_a_deleted_object_in_memory() -> None:
    story = Story(Clock)
    story.call("a", "start", 1e6)
    instance = weakref.ref(story.log.machines[0].objects.instances()[0][1])
    story.session("a").send(Delete(story.object_id))
    gc.collect()
    assert instance() is None


def test_a_callback_that_raises_quarantines_its_object_and_runs_again_after_an_upgrade() -> None:
    with members() as here:
        clock, good = here.create(Clock).object_id, here.create(Counter).object_id
        here.client.call(calling(clock, "start", 0.01, "7"))
        with pytest.raises(concoord.Quarantined, match=r"timer Clock._tick raised TypeError"):
            here.client.call(calling(clock, "reached", 1), timeout_s=PATIENCE_S)
        assert here.client.call(calling(good, "increment")) == 1
        here.client.call(upgrading(clock, FixedClock))
        assert here.client.call(calling(clock, "reached", 1), timeout_s=PATIENCE_S) == 7


def test_a_map_frees_expired_entries_without_writes() -> None:
    story = RestoredStory(Map, {"late": 0}, ttl=100)
    story.call("a", "update", dict.fromkeys(range(50)), ttl=10)
    for seconds, left in ((9, 51), (1, 1), (90, 0)):
        story.passes(seconds)
        assert [len(each.objects.instances()[0][1]._items) for each in story.log.machines] == [left, left]
    assert story.log.applied.next_deadline_ns is None


def test_a_limiter_serves_in_order_and_skips_those_who_left() -> None:
    story = RestoredStory(RateLimiter, rate=1, burst=3)
    assert story.call("a", "acquire", 3) is True
    story.waits("large", "acquire", 3, timeout=1.5)
    story.waits("small", "acquire")
    story.waits("dead", "acquire", 3)
    story.waits("last", "acquire")
    assert story.passes(1) == {}
    assert story.call("a", "acquire", blocking=False) is False
    assert story.passes(0.5) == {"large": False, "small": True}
    assert story.ends("dead") == {}
    assert story.passes(0.5) == {"last": True}
    assert story.log.applied.next_deadline_ns is None
    assert "burst=3" in str(story.fails("a", "acquire", 4))


@settings(max_examples=40)
@given(st.floats(0.5, 50), st.lists(st.tuples(st.floats(0, 3), st.integers(1, 3)), max_size=20))
def test_no_interval_exceeds_the_rate_however_late_alarms_are(rate: float, calls: list[tuple[float, int]]) -> None:
    story = Story(RateLimiter, rate, 3)
    log, client = story.log, story.session("a")
    grants: list[tuple[int, float]] = []
    for pause_s, n in calls:
        replies = log.pass_time(pause_s) + client.send(calling(story.object_id, "acquire", n))
        grants += [(reply.seq - 1, log.time_ns / 1e9) for reply in replies]
    while log.applied.next_deadline_ns is not None:
        log.time_ns = log.applied.next_deadline_ns
        grants += [(reply.seq - 1, log.time_ns / 1e9) for reply in log.decide()]
    assert [index for index, _ in grants] == list(range(len(calls)))
    for (first, from_s), (last, to_s) in itertools.combinations(grants, 2):
        assert sum(n for _, n in calls[first : last + 1]) <= 3 + rate * (to_s - from_s) + 1e-6


@pytest.mark.parametrize("arguments", [(0,), (float("nan"),), (float("inf"),), (1, 0)])
def test_a_limiter_needs_a_rate_and_a_burst(arguments: tuple[Any, ...]) -> None:
    with pytest.raises(ValueError, match="give"):
        RateLimiter(*arguments)
