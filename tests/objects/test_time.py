"""Timers, and what is built on them: the rate limiter, and the expiry of a map's entries."""

from __future__ import annotations

import asyncio
import functools
import gc
import itertools
import math
import random
import weakref
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray.objects import Counter, Map, RateLimiter
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.applied import TimerRaised
from concoord_ray.protocol.commands import Construct, Delete, DescribeObject
from concoord_ray.protocol.execution_marker import MARKER
from concoord_ray.protocol.reports import decode_report
from concoord_ray.roles.telemetry.metric_definitions import TIMER_ERRORS
from concoord_ray.threadingobject import DQueue
from tests.executor.state_machine.log import Handle, calling, creation, error, upgrading
from tests.objects.calls import RestoredStory, Story
from tests.support.members import NO_ELECTION, PATIENCE_S, members


class Clock:
    def __init__(self, *_: Any) -> None:
        self.ticks = 0
        self.ticked = asyncio.Event()

    def start(self, every_s: float, step: Any = 1) -> None:
        self.timer = concoord.call_later(every_s, self._tick, every_s, step)

    def stop(self) -> None:
        self.timer.cancel()

    def _tick(self, every_s: float, step: Any) -> None:
        self.ticks += step
        self.ticked.set()
        self.start(every_s)

    async def reached(self, ticks: int) -> int:
        while self.ticks < ticks:
            self.ticked.clear()
            await self.ticked.wait()
        return self.ticks


def test_a_timer_runs_once_when_it_is_due_and_wakes_waiting_calls() -> None:
    story = RestoredStory(Clock)
    story.call("a", "start", 10)
    story.waits("b", "reached", 2)
    story.ends("a")
    assert [story.passes(seconds) for seconds in (10, 9.9, 0.1)] == [{}, {}, {"b": 2}]
    story.call("b", "stop")
    assert story.log.applied.next_deadline_ns is None
    assert isinstance(story.fails("b", "start", float("nan")), ValueError)


@pytest.mark.parametrize("is_constructed_again", [False, True])
def test_timers_end_with_their_object(is_constructed_again: bool) -> None:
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
    monkeypatch.setattr("concoord_ray.executor.state_machine.timers.timers._MAX_TIMER_GROWTH", 3)
    story = Story(Rabbits)
    story.passes(1)
    with pytest.raises(concoord.Overloaded, match="grown in number"):
        story.passes(1)
    assert MARKER.position().object_id == story.object_id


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


class Careless(Clock):
    def _tick(self, every_s: float, step: Any) -> None:
        self.ticks += 1
        self.ticked.set()
        if self.ticks < 3:
            self.start(every_s, step)
        raise step

    def put_later(self) -> None:
        self.queue: Any = DQueue(1)
        self.queue.put_nowait("first")
        concoord.call_later(1, lambda: self.queue.put("late"))

    def take(self) -> Any:
        return self.queue.get_nowait(), self.queue.qsize()


@pytest.mark.parametrize("raised", [KeyError("sku"), SystemExit("sku")], ids=repr)
def test_a_callback_that_raises_keeps_its_changes_and_is_reported(
    raised: BaseException, caplog: pytest.LogCaptureFixture
) -> None:
    with members(replicas=3, **NO_ELECTION) as here:
        clock = here.create(Careless, name="clock").object_id
        here.client.call(calling(clock, "start", 0.01, raised))
        assert here.client.call(calling(clock, "reached", 3), timeout_s=PATIENCE_S) == 3
        failure = decode_report(here.client.call(DescribeObject("clock", 1), readonly=True)).timer_failure
        assert failure is not None
        assert failure.count == 3
        assert sum(here.roles[Role.REPLICA, index].measure().counts[TIMER_ERRORS, ""] for index in range(3)) == 3
    logged = [each.getMessage() for each in caplog.records if failure.traceback.rstrip() in each.getMessage()]
    assert len(logged) == 1
    assert "the timer Careless._tick of Careless, object 1 called 'clock'" in logged[0]
    assert "sku" in failure.traceback


def test_a_callback_that_would_wait_raises_and_harms_no_queue() -> None:
    story = RestoredStory(Careless)
    story.call("a", "put_later")
    story.passes(1)
    assert "cannot wait" in story.log.applied.events_of(TimerRaised)[0].traceback
    assert story.call("a", "take") == ("first", 0)


class Renamed:
    ticks: int
    ticked: asyncio.Event
    reached = Clock.reached

    def _tock(self) -> None:
        self.ticks += 100
        self.ticked.set()


class Narrowed(Renamed):
    def _tick(self) -> None: ...


class NoMethod(Renamed):
    _tick = 3


class PartialClock(Clock):
    def start(self, every_s: float, step: Any = 1) -> None:
        self.timer = concoord.call_later(every_s, functools.partial(self._tick, every_s), step)


def start_another(clock: Any) -> None:
    concoord.call_later(2, clock._tock)


def replace_timer(clock: Any) -> None:
    clock.timer.cancel()
    start_another(clock)


def replace_timer_and_fail(clock: Any) -> None:
    replace_timer(clock)
    raise ValueError("pending timer")


@pytest.mark.parametrize("old", [Clock, PartialClock])
@pytest.mark.parametrize(
    ("new", "migrate"),
    [(Renamed, None), (Narrowed, start_another), (NoMethod, None), (Renamed, replace_timer_and_fail)],
)
def test_an_upgrade_that_would_break_a_timer_changes_nothing_unless_it_replaces_the_timer(
    old: type, new: type, migrate: Any
) -> None:
    story = RestoredStory(old)
    client = story.session("a")
    story.call("a", "start", 1)
    assert "pending timer" in str(error(client.ask(upgrading(story.object_id, new, migrate))))
    story.passes(2)
    assert story.call("a", "reached", 0) == 1
    client.upgrade(story.object_id, new, replace_timer)
    story.waits("b", "reached", 2)
    assert (story.passes(1), story.passes(1)) == ({}, {"b": 101})
    assert story.log.applied.next_deadline_ns is None


def test_a_map_frees_expired_entries_without_writes() -> None:
    story = RestoredStory(Map, {"late": 0}, ttl=100)
    story.call("a", "update", dict.fromkeys(range(50)), ttl=10)
    for seconds, left in ((9, 51), (1, 1), (90, 0)):
        story.passes(seconds)
        assert [len(each.objects.instances()[0][1]._items) for each in story.log.machines] == [left, left]
    assert story.log.applied.next_deadline_ns is None


def test_a_map_has_one_timer_and_searches_more_rarely_the_more_items_can_expire() -> None:
    story = Story(Map, dict.fromkeys(range(499)), ttl=100)
    story.call("a", "set", "soon", 0, ttl=0.001)
    (alarm,) = story.log.machines[0].state.timers.live()
    assert alarm.deadline_ns == pytest.approx(story.log.time_ns + 0.06e9, abs=1)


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


def test_a_new_rate_applies_to_waiting_calls_from_then_on() -> None:
    story = RestoredStory(RateLimiter, rate=1, burst=4)
    story.call("a", "acquire", 4)
    assert story.does("two", "acquire", 2) == story.does("four", "acquire", 4) == story.does("one", "acquire") == {}
    story.waits_for(1)
    assert story.does("a", "set_rate", 4, burst=2) == {"a": None, "four": ValueError}
    assert [story.waits_for(seconds) for seconds in (0.2, 0.05, 0.2, 0.05)] == [{}, {"two": True}, {}, {"one": True}]
    story.waits_for(60)
    story.call("a", "set_rate", 1, 100)
    assert [story.call("a", "acquire", n, blocking=False) for n in (3, 2)] == [False, True]


def test_a_pause_ends_by_itself_and_neither_a_shorter_one_nor_a_new_rate_ends_it_early() -> None:
    story = RestoredStory(RateLimiter, rate=1, burst=3)
    story.call("a", "acquire", 2)
    story.call("killed", "pause", 60)
    story.end("killed")
    story.call("a", "pause", 1)
    story.call("a", "set_rate", 2)
    assert story.does("a", "pause", 2e9) == {"a": ValueError}
    assert story.call("a", "acquire", blocking=False) is False
    assert story.does("first", "acquire") == story.does("second", "acquire") == story.waits_for(59) == {}
    story.call("a", "pause", 2)
    assert [story.waits_for(seconds) for seconds in (1.75, 0.25, 0.25, 0.25)] == [
        *({}, {"first": True}),  # It gets the one saved permit.
        *({}, {"second": True}),
    ]


def test_a_limiter_with_the_rate_0_grants_nothing_and_saves_no_more() -> None:
    story = RestoredStory(RateLimiter, rate=1, burst=3)
    story.call("a", "acquire", 2)
    story.call("a", "set_rate", 0)
    assert (story.call("a", "available"), story.call("a", "retry_after")) == (0, math.inf)
    assert story.call("a", "acquire", blocking=False) is False
    assert story.does("first", "acquire") == story.does("second", "acquire") == {}
    assert story.log.applied.next_deadline_ns is None
    story.does("impatient", "acquire", timeout=1)
    assert story.waits_for(60) == {"impatient": False}
    for bad in ((-1,), (float("nan"),), (1, 0)):
        assert story.does("a", "set_rate", *bad) == {"a": ValueError}
    assert story.does("a", "set_rate", 1) == {"a": None, "first": True}
    assert story.waits_for(1) == {"second": True}


RATE, BURST = 4, 3


class Bucket:
    """A model of a limiter. Each step makes a real call too. Times are eighths of a second, so all sums are exact."""

    def __init__(self, story: Story) -> None:
        self.story, self.now_s, self.paused_s, self.permits = story, 0.0, 0.0, float(BURST)
        self.waiting: dict[str, int] = {}
        #: Each grant, charge and refund: its time, the permits that it took, and whether it is a grant.
        self.ledger: list[tuple[float, int, bool]] = []

    def step(self, who: str, verb: str, n: int) -> None:
        expected: dict[str, Any] = {who: None}
        if verb == "acquire":
            self.waiting[who] = 1 + n % BURST
            told, expected = self.story.does(who, verb, self.waiting[who]), {}
        elif verb == "cancel":
            told, expected = {}, {}
            for gone in list(self.waiting)[n % 2 :][:1]:
                del self.waiting[gone]
                told = self.story.cancel(gone)
        elif verb == "wait":  # The alarms in this time ring late.
            told, expected = self.story.waits_for(n / 8), {}
            self.permits = min(BURST, self.permits + RATE * max(0, n / 8 - self.paused_s))
            self.now_s, self.paused_s = self.now_s + n / 8, max(0, self.paused_s - n / 8)
        elif verb == "pause":
            told, self.paused_s = self.story.does(who, verb, n / 8), max(self.paused_s, n / 8)
        else:
            told = self.story.does(who, verb, n)
            self.take(n if verb == "charge" else -n, is_grant=False)
        while self.waiting and not self.paused_s and self.waiting[first := next(iter(self.waiting))] <= self.permits:
            self.take(self.waiting.pop(first), is_grant=True)
            expected[first] = True
        assert told == expected

    def take(self, n: int, *, is_grant: bool) -> None:
        self.permits = min(BURST, self.permits - n)
        self.ledger.append((self.now_s, n, is_grant))


@pytest.mark.parametrize("seed", range(8))
def test_a_limiter_agrees_with_a_model_and_no_interval_exceeds_the_rate(seed: int) -> None:
    rng, story = random.Random(seed), (Story if seed else RestoredStory)(RateLimiter, RATE, BURST)
    model, verbs = Bucket(story), ["acquire", "wait"] * 3 + ["refund", "refund", "charge", "pause", "cancel"]
    for step in range(60):
        model.step(str(step), rng.choice(verbs), rng.randrange(7))
        available = story.call("reader", "available")
        assert [story.call("reader", "retry_after", n) == 0 for n in (1, 2, 3)] == [n <= available for n in (1, 2, 3)]
    for (first, (from_s, _, _)), (last, (to_s, _, is_grant)) in itertools.combinations(enumerate(model.ledger), 2):
        assert not is_grant or sum(n for _, n, _ in model.ledger[first : last + 1]) <= BURST + RATE * (to_s - from_s)
    eighths = story.call("reader", "retry_after", BURST) * 8
    model.step("last", "acquire", BURST - 1)
    for _ in range(int(eighths)):
        assert "last" in model.waiting
        model.step("", "wait", 1)
    assert not model.waiting


@pytest.mark.parametrize("method", ["refund", "charge", "retry_after"])
def test_a_bad_number_of_permits_changes_nothing(method: str) -> None:
    story = Story(RateLimiter, 1, 3)
    story.call("a", "acquire")
    for expected, n in ((ValueError, -1), (ValueError, 10**400), (TypeError, 1.5), (TypeError, None)):
        assert story.does("a", method, n) == {"a": expected}
    assert story.call("a", "available") == 2


def test_a_debt_too_large_ever_to_be_paid_lets_calls_wait() -> None:
    story = Story(RateLimiter, 1e-300)
    story.call("a", "charge", 2**53)
    assert (story.call("a", "available"), story.does("a", "acquire"), story.waits_for(1e6)) == (0, {}, {})


@pytest.mark.parametrize("arguments", [(0,), (float("nan"),), (float("inf"),), (1, 0)])
def test_a_limiter_needs_a_rate_and_a_burst(arguments: tuple[Any, ...]) -> None:
    with pytest.raises(ValueError, match="give"):
        RateLimiter(*arguments)
