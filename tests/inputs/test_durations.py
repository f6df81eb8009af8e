"""Every duration is a number of seconds or a ``timedelta``, and on the command line also a text with units."""

from __future__ import annotations

import math
import queue
import time
from datetime import timedelta
from functools import partial
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray import objects
from concoord_ray.config import Config
from concoord_ray.executor.outgoing.call_arguments import with_seconds
from concoord_ray.inputs.durations import parse_seconds
from concoord_ray.on_ray.cluster.records.settings import config_of
from concoord_ray.protocol.batches import OLDEST_RULES_VERSION, Batch
from tests.objects.calls import Story

MINUTE = timedelta(minutes=1)
MOMENT = timedelta(milliseconds=1)


@pytest.mark.parametrize("text", ["90", "90.0\r", "9e1", "90s", "1.5 min", "1m30s", "1 Minute 30 seconds", "90000ms"])
def test_a_text_has_units_or_is_in_seconds(text: str) -> None:
    assert parse_seconds(text) == 90


@pytest.mark.parametrize("text", ["", "1M", "1 month", "1,5h", "1h30", "m"])
def test_a_doubtful_text_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"unit|convert"):
        parse_seconds(text)


def test_settings_take_a_timedelta() -> None:
    assert config_of(session_ttl_s=MINUTE) == Config(session_ttl_s=MINUTE) == Config(session_ttl_s=60.0)
    with pytest.raises(concoord.ConfigurationError, match="positive"):
        config_of(session_ttl_s=-MINUTE)


def test_a_ttl_is_a_timedelta(concoord_local: Any) -> None:
    items, members, lock = concoord.Map.remote(), concoord.Set.remote(["a"], MINUTE), concoord.Lock.remote()
    keys = concoord.Counter.options(name="hits", idle_ttl=MINUTE / 2).keyed()
    keys[1].increment()
    items.set("a", MOMENT, ttl=MINUTE)
    lock.acquire(ttl=MINUTE / 2)
    lock.extend(MINUTE)
    concoord_local.advance(timedelta(seconds=59))
    assert (items.get("a"), "a" in members, lock.locked(), 1 in keys) == (MOMENT, True, True, False)
    concoord_local.advance(2)
    assert (items.get("a"), "a" in members, lock.locked()) == (None, False, False)


@pytest.mark.parametrize("timeout", [timedelta(0), timedelta(seconds=-1)])
def test_a_timeout_that_is_past_does_not_wait(concoord_local: object, timeout: timedelta) -> None:
    lock, condition = concoord.Lock.remote(), concoord.Condition.remote()
    assert lock.acquire.options(timeout=MINUTE)(timeout=MINUTE)
    assert not lock.acquire(timeout=timeout)
    assert not lock.holding(timeout).acquire()
    assert not concoord.Semaphore.remote(0).acquire(timeout=timeout)
    assert not concoord.Event.remote().wait(timeout)
    with condition:
        assert not condition.wait_for(lambda: False, timeout)
    with pytest.raises(queue.Empty):
        concoord.Queue.remote().get(timeout=timeout)
    with pytest.raises(concoord.CallTimeout):
        next(concoord.Map.remote().watch(timeout=timeout))


@pytest.mark.parametrize("past", [-0.5, -MINUTE])
def test_a_delay_that_is_past_means_now(concoord_local: Any, past: Any) -> None:
    jobs = concoord.WorkQueue.remote(visibility_timeout=MINUTE, retry_delay=MINUTE)
    jobs.put("later", delay=MINUTE)
    jobs.put("now", delay=past)
    jobs.nack(jobs.receive(0), past)
    assert jobs.state(jobs.receive(0).id) == "in_flight"
    assert jobs.stats().delayed == 1
    limiter = concoord.RateLimiter.remote(1)
    limiter.pause(past)
    assert limiter.acquire(blocking=False)


class Cache:
    def __init__(self, lock: Any) -> None:
        self.items = concoord.Map()
        self.lock = lock
        self.has_rung = False

    async def fill(self) -> None:
        self.items.set("a", 1, ttl=MINUTE)
        concoord.call_later(MINUTE, self.ring)
        async with self.lock.holding(MINUTE, ttl=MINUTE):
            await self.lock.locked.options(timeout=MINUTE).remote()

    def ring(self) -> None:
        self.has_rung = True

    def look(self) -> tuple[Any, bool]:
        return self.items.get("a"), self.has_rung


def test_a_method_passes_a_timedelta(concoord_local: Any) -> None:
    cache = concoord.replicated(Cache).remote(concoord.Lock.remote())
    cache.fill()
    concoord_local.advance(59)
    assert cache.look() == (1, False)
    concoord_local.advance(2)
    assert cache.look() == (None, True)


def test_a_point_in_time_is_no_ttl(concoord_local: object) -> None:
    items = concoord.Map.remote()
    for write in (items.set, items.put, lambda key, _, ttl: concoord.Set.remote().add(key, ttl)):
        with pytest.raises(ValueError, match="not a point in time"):
            write("a", 1, ttl=time.time() + 90)
    items.set("b", 1, ttl=math.inf)
    assert list(items.keys()) == ["b"]


def test_the_slots_of_rc4_keep_their_rules(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.executor.state_machine.log.Batch", partial(Batch, rules_version=OLDEST_RULES_VERSION))
    items, jobs = Story(objects.Map), Story(objects.WorkQueue)
    items.call("ann", "set", "a", 1, ttl=2e9)
    assert "not supported between" in str(items.fails("ann", "set", "b", 1, ttl=MINUTE))
    assert items.read("keys") == ["a"]
    for delay in (-1, 2e9):
        assert str(jobs.fails("ann", "put", "a", delay)) == f"delay={delay}: give a number of seconds from 0 to 1e+09"
    large = list(range(1000))
    assert str(jobs.fails("ann", "put", "a", large)) == f"delay={large}: give a number of seconds"


def test_a_caller_sends_seconds_which_an_older_ensemble_takes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("concoord_ray.runtime.given_values.INPUT_RULES_VERSION", math.inf)
    with concoord.testing.local():
        items = concoord.Map.remote({"a": 1}, MINUTE)
        items.set("b", MINUTE, MINUTE)
        assert items.put("b", 2, ttl=MINUTE) == MINUTE
        assert not concoord.Event.remote().wait(MOMENT)
        with concoord.Lock.remote().holding(timeout=MOMENT, ttl=MINUTE):
            pass
    assert with_seconds("Map", "unknown", (MINUTE,), {}) == ((MINUTE,), {})


def test_an_older_ensemble_asks_a_subclass_for_seconds(monkeypatch: pytest.MonkeyPatch) -> None:
    @concoord.replicated
    class Cache(objects.Map[str, int]):
        def is_long(self, duration: Any) -> bool:
            return bool(duration > 60)

    monkeypatch.setattr("concoord_ray.runtime.given_values.INPUT_RULES_VERSION", math.inf)
    with concoord.testing.local():
        cache = Cache.remote()
        with pytest.raises(TypeError, match=r"only in seconds\. Pass its total_seconds"):
            cache.set("a", 1, ttl=MINUTE)
        assert cache.size() == 0
        with pytest.raises(TypeError, match=r"and 'int'$"):
            cache.is_long(MINUTE)
