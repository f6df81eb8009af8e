"""Programs that give the same outcome in a local ensemble and on Ray. Each states that outcome.

``test_like_ray.py`` and ``tests/integration/calls/test_local_programs.py`` run them. No program calls ``advance``. A
program that takes ``call`` runs once for each of the three ways to call.
"""

from __future__ import annotations

import asyncio
import inspect
import random
import threading
import time
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timezone
from functools import partial
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from tests.integration.samples import PATHS, Call, Journal, Tally

#: A time that a program waits out, and one that it never reaches.
SHORT_S, LONG_S = 0.02, 60.0
#: The second ensemble of the programs that need two.
OTHER = "other-for-programs"

PROGRAMS: list[Any] = []


def gives(expected: Any) -> Callable[[Callable[..., Any]], None]:
    def add(program: Callable[..., Any]) -> None:
        name = program.__name__
        if inspect.signature(program).parameters:
            PROGRAMS.extend(pytest.param(partial(program, way), expected, id=f"{name}-{way.__name__}") for way in PATHS)
        else:
            PROGRAMS.append(pytest.param(program, expected, id=name))

    return add


def outcome(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Return the result of a function, or the name of its error."""
    try:
        return function(*args, **kwargs)
    except Exception as error:
        classes = type(getattr(error, "cause", error)).__mro__
        return next(each.__name__ for each in classes if not each.__name__.startswith("_"))


def enter(block: Any) -> Any:
    with block as entered:
        return entered


async def enter_async(block: Any) -> Any:
    async with block as entered:
        return entered


def held(cls: Any, *args: Any) -> Any:
    lock = cls.remote(*args)
    lock.acquire()
    return lock


class Oven:
    def __init__(self) -> None:
        self.heat = 0
        self.is_hot = asyncio.Event()

    def switch_on(self) -> None:
        self.heat += 1
        if self.heat < 3:
            concoord.call_later(SHORT_S / 2, self.switch_on)
        else:
            self.is_hot.set()

    async def when_hot(self) -> int:
        await self.is_hot.wait()
        return self.heat


# Waits that only the clock can end.


@gives(["Empty", "Empty", False, False, "BrokenBarrierError", "CallTimeout"])
def timeouts_end(call: Call) -> Any:
    methods = (
        concoord.WorkQueue.remote().receive,
        concoord.Queue.remote().get,
        concoord.Event.remote().wait,
        concoord.Semaphore.remote(0).acquire,
        concoord.Barrier.remote(2).wait,
    )
    limited = concoord.Event.remote().wait.options(timeout=SHORT_S)
    return [*(outcome(call, method, timeout=SHORT_S) for method in methods), outcome(call, limited)]


@gives(("late", 3))
def delays_and_timers_end_waits_without_a_timeout(call: Call) -> Any:
    jobs, oven = concoord.WorkQueue.remote(), concoord.replicated(Oven).remote()
    jobs.put("late", delay=SHORT_S)
    item = call(jobs.receive).item
    oven.switch_on()
    return item, call(oven.when_hot)


@gives(([True] * 2, (2, 0), [True] * 3, [True] * 2, True))
def a_rate_limiter_is_waited_for_in_every_way() -> Any:
    async def gather() -> Any:
        return await asyncio.gather(acquire.aio(), acquire.remote(), asyncio.wrap_future(acquire.remote().future()))

    acquire = concoord.RateLimiter.remote(rate=1 / SHORT_S, burst=1).acquire
    got = ray.get([acquire.remote(), acquire.remote()])
    ready, rest = ray.wait([acquire.remote(), acquire.remote()], num_returns=2)
    gathered = asyncio.run(gather())
    with ThreadPoolExecutor() as threads:
        of_threads = list(threads.map(lambda _: acquire(), range(2)))
    return got, (len(ready), len(rest)), gathered, of_threads, acquire.remote().future().result()


@gives(False)
def a_ref_is_polled_by_waits_that_are_shorter_than_its_timeout() -> Any:
    ref = concoord.Event.remote().wait.remote(3 * SHORT_S)
    while not ray.wait([ref], timeout=SHORT_S / 2)[0]:
        pass
    return ray.get(ref)


@gives(False)
def loops_that_poll_end() -> Any:
    cache, limiter = concoord.Map[str, int].remote(), concoord.RateLimiter.remote(rate=1 / SHORT_S, burst=1)
    cache.set("a", 1, ttl=SHORT_S)
    while "a" in cache:
        time.sleep(0.002)
    for _ in range(2):
        while not limiter.acquire(timeout=0):
            pass
    ref = concoord.Event.remote().wait.remote(SHORT_S)
    while not ray.wait([ref], timeout=0)[0]:
        time.sleep(0.002)
    return ray.get(ref)


@gives((1, False))
def refs_that_wait_are_arguments(call: Call) -> Any:
    never, timeouts = concoord.Event.remote(), concoord.Queue.remote()
    count = call(Journal.remote().add, never.wait.remote(SHORT_S))
    timeout = timeouts.get.remote()
    timeouts.put(SHORT_S)
    return count, call(never.wait, timeout)


@gives(["CallTimeout", "CallTimeout", "Empty", "Empty", False])
def blocks_time_out() -> Any:
    permits, jobs, condition = held(concoord.Semaphore), concoord.WorkQueue.remote(), concoord.Condition.remote()
    seen = []
    for block in (permits.holding(timeout=SHORT_S), jobs.processing(timeout=SHORT_S)):
        seen += [outcome(enter, block), outcome(asyncio.run, enter_async(block))]
    with condition:
        return [*seen, condition.wait_for(lambda: False, SHORT_S)]


@gives((["a", "a"], "CallTimeout", "CallTimeout"))
def a_watch_sees_an_entry_expire_and_times_out() -> Any:
    async def next_change() -> Any:
        return await anext(impatient)

    cache = concoord.Map[str, int].remote()
    changes = cache.watch()
    cache.set("a", 1, ttl=SHORT_S)
    keys, impatient = [next(changes).key, next(changes).key], cache.watch(timeout=SHORT_S)
    return keys, outcome(next, impatient), outcome(asyncio.run, next_change())


@gives(False)
def a_timeout_ends_while_another_thread_keeps_calling() -> Any:
    def count() -> None:
        while not waiting.done():
            counter.increment()

    counter = concoord.Counter.remote()
    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(concoord.Event.remote().wait, SHORT_S)
        count()
    return waiting.result()


@gives("item")
def a_slow_thread_ends_a_wait_before_its_timeout(call: Call) -> Any:
    items = concoord.Queue.remote()
    threading.Timer(2 * SHORT_S, items.put, ["item"]).start()
    return call(items.get, timeout=LONG_S / 2)


@gives("item")
def a_slow_coroutine_ends_a_wait_before_its_timeout() -> Any:
    async def put_late() -> None:
        await asyncio.sleep(2 * SHORT_S)
        await items.put.aio("item")

    async def both() -> Any:
        return await asyncio.gather(items.get.aio(timeout=LONG_S), put_late())

    items = concoord.Queue.remote()
    return asyncio.run(both())[0]


# Grants and retries.


@gives(["GrantLost"] * 5)
def a_block_that_outlasts_its_grant_raises() -> Any:
    def outlast(block: Any, end: Callable[[], Any] = lambda: never.wait(2 * SHORT_S)) -> None:
        with block:
            end()

    async def outlast_async(block: Any) -> None:
        async with block:
            await never.wait.aio(2 * SHORT_S)

    never, lock = concoord.Event.remote(), concoord.Lock.remote()
    jobs = concoord.WorkQueue.remote(visibility_timeout=SHORT_S)
    jobs.put("job")
    return [
        outcome(outlast, lock.holding(ttl=SHORT_S)),
        outcome(asyncio.run, outlast_async(concoord.Semaphore.remote().holding(ttl=SHORT_S))),
        outcome(outlast, jobs.processing()),
        outcome(outlast, lock, lock.force_release),
        outcome(outlast, lock, lambda: concoord.delete(lock, force=True)),
    ]


@gives((True, "GrantLost", False, "ObjectHeld"))
def a_ttl_ends_unless_it_is_extended(call: Call) -> Any:
    lock = concoord.Lock.remote()
    call(lock.acquire, ttl=SHORT_S)
    is_lost, too_late = call(lock.lost), outcome(call, lock.extend, LONG_S)
    lock.acquire(ttl=LONG_S)
    lock.extend(LONG_S)
    return is_lost, too_late, call(lock.acquire, timeout=SHORT_S), outcome(concoord.delete, lock)


@gives((True, "GrantLost", "RuntimeError", "RuntimeError", True, 2))
def a_thread_needs_the_grant_to_renew_it_but_not_to_release(call: Call) -> Any:
    permits = concoord.Semaphore.remote(2)
    outer, inner = permits.holding(ttl=LONG_S), permits.holding(ttl=SHORT_S)
    with ThreadPoolExecutor(1) as thread:
        with outer:
            with pytest.raises(concoord.GrantLost), inner:
                told = [thread.submit(outcome, *each).result() for each in ([inner.lost], [inner.extend, 1])]
            told += outcome(call, permits.lost, name="inner"), thread.submit(outcome, call, permits.extend, 1).result()
            told.append(thread.submit(outer.extend, LONG_S).result())
        for _ in range(2):
            call(permits.acquire, ttl=LONG_S)
        list(thread.map(call, [permits.release] * 2))
    return *told, permits.value()


@gives(([1, 2, 3], 1, ["job"]))
def a_job_is_retried_after_its_delay_until_it_is_dead(call: Call) -> Any:
    jobs, attempts = concoord.WorkQueue.remote(max_attempts=3, retry_delay=SHORT_S / 2), []
    call(jobs.put, "job")
    call(jobs.release, call(jobs.receive))
    for _ in range(3):
        attempts.append((delivery := call(jobs.receive)).attempt)
        call(jobs.nack, delivery)
    call(jobs.join)
    return attempts, call(jobs.stats).dead, [letter.item for letter in call(jobs.dead_letters)]


@gives((["delayed", "dead", "ready"], [(1, "no photo")], 2, [None, "dead", None]))
def a_job_is_put_off_or_given_up_inside_its_block(call: Call) -> Any:
    jobs = concoord.WorkQueue.remote(max_attempts=1)
    ids = call(jobs.put_many, "abc")
    with jobs.processing() as delivery:
        call(jobs.release, delivery, delay=LONG_S)
    with jobs.processing() as delivery:
        call(jobs.reject, delivery, "no photo")
    before, letters = [call(jobs.state, each) for each in ids], call(jobs.dead_letters)
    return before, [(each.attempts, each.reason) for each in letters], call(jobs.purge), list(map(jobs.state, ids))


@gives(([True, True], 7, [0, 4], True))
def a_rate_limiter_settles_up(call: Call) -> Any:
    limiter = concoord.RateLimiter.remote(rate=1 / 3600, burst=10)
    entered = [enter(limiter), asyncio.run(enter_async(limiter))]
    call(limiter.acquire, 6)
    call(limiter.refund, 5)
    left = call(limiter.available)
    call(limiter.charge, 10)
    in_debt, waiting = [call(limiter.available), round(call(limiter.retry_after) / 3600)], limiter.acquire.remote()
    call(limiter.refund, 4)
    return entered, left, in_debt, ray.get(waiting, timeout=LONG_S)


@gives([1, 2])
def a_function_alters_an_item_of_a_map(call: Call) -> Any:
    counts = concoord.Map.remote()
    return [call(counts.alter_and_get, "rows", lambda n: n + 1, default=0) for _ in range(2)]


@gives(True)
def a_pause_of_a_rate_limiter_ends(call: Call) -> Any:
    limiter = concoord.RateLimiter.remote(rate=1000)
    call(limiter.pause, SHORT_S)
    return call(limiter.acquire)


# One object for each key.


@gives(((11, 12, 11), (True, False, True), True, [True, True], "NoSuchObject"))
def each_key_has_its_own_object(call: Call) -> Any:
    def family(cls: Any, *args: Any, **kwargs: Any) -> Any:
        return cls.options(name=f"{cls.__name__}-{call.__name__}").keyed(*args, **kwargs)

    tallies, locks, limits = family(Tally, 10), family(concoord.Lock), family(concoord.RateLimiter, 1 / SHORT_S, 1)
    counts = call(tallies["a"].increment), call(tallies["a"].increment), call(tallies["b"].increment)
    first_token = enter(locks["a"])
    taken = call(locks["b"].acquire, ttl=2 * LONG_S), call(locks["b"].acquire, timeout=SHORT_S), locks["b"].locked()
    grows, limited = enter(locks["a"]) > first_token, [call(limits["a"].acquire) for _ in range(2)]
    for name in concoord.list_objects():
        if name.endswith(f"-{call.__name__}"):
            concoord.delete(name, force=True)
    return counts, taken, grows, limited, outcome(call, tallies["a"].increment)


# Clocks and random numbers in methods.


class Stamps:
    def __init__(self) -> None:
        self.drawn: list[Any] = []

    def draw(self) -> Any:
        self.drawn += uuid.uuid4(), random.random()
        clocks = time.time(), datetime.now(timezone.utc).timestamp()
        return self.drawn, time.monotonic(), all(abs(each - concoord.now()) < 1e-3 for each in clocks)


@gives((4, True, True, True))
def methods_read_the_ensembles_clock_and_draw_new_numbers(call: Call) -> Any:
    stamps = concoord.replicated(Stamps).remote()
    first, before_s, _ = call(stamps.draw)
    call(concoord.Event.remote().wait, SHORT_S)
    both, after_s, is_one_clock = call(stamps.draw)
    return len(set(both)), both[:2] == first, after_s - before_s > 0.99 * SHORT_S, is_one_clock


# Refs.


@gives(([1], "ValueError", "Empty", "GetTimeoutError"))
def refs_are_read_as_rays_are() -> Any:
    copied, items = Journal.remote(1).all.remote(), concoord.Queue.remote()
    ray.get(copied).append("only in this copy")
    endless = items.get.remote()
    failed = outcome(ray.get, [endless, items.get_nowait.remote()], timeout=LONG_S)
    return ray.get(copied), outcome(ray.wait, [copied, copied]), failed, outcome(ray.get, endless, timeout=SHORT_S)


# Ensembles.


@gives(((1, 2), "NoSuchObject", 60.0, "ValueError", 1))
def two_ensembles_have_their_own_names_settings_and_ends() -> Any:
    name, other = "equal-name", concoord.init(OTHER, replicas=1, acceptors=1, idempotency_ttl_s=60, timeout_s=90)
    here = concoord.Counter.options(name=name).remote(1)
    try:
        there = concoord.Counter.options(name=name, ensemble=OTHER, get_if_exists=True).remote(2)
        values = concoord.get(name).getvalue(), concoord.get(name, ensemble=OTHER).getvalue()
        concoord.Counter.options(name="only-there", ensemble=OTHER).remote()
        seen = values, outcome(concoord.get, "only-there"), other.config.idempotency_ttl_s
        crossing = outcome(Journal.remote().add, there)
        other.shutdown()
        with pytest.raises(concoord.ConcoordError):
            there.getvalue()
        return *seen, crossing, here.getvalue()
    finally:
        concoord.shutdown(OTHER)
        concoord.delete(here)
