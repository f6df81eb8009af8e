"""Objects that call objects, as users write them. Each test runs as it is, and with a snapshot at every step."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import gc
import queue
import time
from collections.abc import Iterator
from dataclasses import dataclass, make_dataclass
from typing import Any

import pytest
import ray

import concoord_ray
from concoord_ray import objects
from concoord_ray.executor.outgoing import handles, mailbox
from concoord_ray.protocol.commands import BlockCalls
from concoord_ray.runtime.methods import in_caller_methods, method_flags
from concoord_ray.testing import LocalEnsemble, local

concoord: Any = concoord_ray


@pytest.fixture(autouse=True, params=[False, True], ids=["plain", "restarted"])
def ensemble(request: pytest.FixtureRequest) -> Iterator[LocalEnsemble]:
    with local(restart_every_call=request.param) as started:
        yield started


class SoldOut(Exception):
    def __init__(self, sku: str, left: int) -> None:
        super().__init__(sku)
        self.left = left


@dataclass
class Parcel:
    contents: Any


class _Store:
    def __init__(self, *saved: Any) -> None:
        self.saved = list(saved)

    def save(self, value: Any) -> int:
        self.saved.append(value)
        return len(self.saved)

    def replace(self, value: Any) -> None:
        self.saved = [value]

    def fail(self) -> None:
        raise SoldOut("tea", 3)

    @concoord_ray.readonly
    def all(self) -> list[Any]:
        return self.saved


class _Runner:
    """Runs a test's function as its own method."""

    async def run(self, function: Any, *args: Any) -> Any:
        return await function(self, *args)

    def do(self, function: Any, *args: Any) -> Any:
        return function(self, *args)

    @concoord_ray.readonly
    def read(self, function: Any, *args: Any) -> Any:
        return function(self, *args)


Store = concoord.replicated(_Store)
Runner = concoord.replicated(_Runner)


def run(function: Any, *args: Any) -> Any:
    return Runner.remote().run(function, *args)


def count_objects(expected: int) -> int:
    """Return the number of objects. A process reports its dropped handles in the background, so wait for that."""
    until_s = time.monotonic() + 30
    gc.collect()
    while concoord.ps().n_objects > expected and time.monotonic() < until_s:
        time.sleep(0.01)
        gc.collect()
    return int(concoord.ps().n_objects)


# Calls.


def test_arguments_are_copied_when_the_call_is_made() -> None:
    def save_three(self: Any, store: Any, batches: Any) -> None:
        weights = {"n": 0}
        for _ in range(3):
            weights["n"] += 1
            store.save.remote(weights)
        batch = [Parcel(1)]
        batches.put_nowait.remote(batch)
        batch.clear()

    store, batches = Store.remote(), concoord.Queue.remote()
    Runner.remote().do(save_three, store, batches)
    assert store.all() == [{"n": 1}, {"n": 2}, {"n": 3}]
    assert batches.get_nowait() == [Parcel(1)]


def test_the_decorator_lets_a_method_await_aio() -> None:
    class Saver:
        async def save(self, store: Any) -> Any:
            return await store.save.aio("value")

    assert concoord.replicated(Saver).remote().save(Store.remote()) == 1


def test_refs_can_be_gathered_waited_for_and_stored() -> None:
    async def begin(self: Any, store: Any) -> Any:
        self.ref = store.save.remote(0)
        assert isinstance(self.ref, ray.ObjectRef)
        done, _ = await asyncio.wait([store.save.remote(1)])
        task = asyncio.create_task(store.all.aio())
        return await done.pop(), await task, await asyncio.gather(store.save.remote(2), store.save.aio(3))

    async def end(self: Any) -> Any:
        return await self.ref, await self.ref

    runner = Runner.remote()
    assert runner.run(begin, Store.remote()) == (2, [0, 1], [3, 4])
    assert runner.run(end) == (1, 1)


def test_an_error_has_its_class_and_attributes() -> None:
    async def catch(self: Any, store: Any) -> Any:
        seen = []
        for call in (store.fail.remote, store.fail.aio):
            try:
                await call()
            except SoldOut as error:
                seen.append((error.left, isinstance(error, ray.exceptions.RayTaskError)))
        return seen

    assert run(catch, Store.remote()) == [(3, True), (3, False)]


def test_an_attribute_of_an_error_is_not_hidden_by_its_default() -> None:
    @dataclass
    class Refused(Exception):
        status: int = 500

    def refuse(self: Any) -> None:
        raise Refused(404)

    async def ask(self: Any, other: Any) -> Any:
        try:
            await other.do.remote(refuse)
        except Refused as error:
            return error.status

    assert run(ask, Runner.remote()) == 404


def test_an_error_whose_class_allows_no_subclass_is_caught() -> None:
    pydantic = pytest.importorskip("pydantic")

    async def ask(self: Any, other: Any) -> Any:
        try:
            await other.do.remote(lambda _: pydantic.TypeAdapter(int).validate_python("tea"))
        except pydantic.ValidationError as error:
            return error.error_count()

    assert run(ask, Runner.remote()) == 1


def test_a_result_that_does_not_fit_says_that_its_call_was_executed(monkeypatch: pytest.MonkeyPatch) -> None:
    def deploy(*fields: Any) -> Any:
        receipt = make_dataclass("Receipt", fields)
        receipt.__module__ = __name__
        monkeypatch.setitem(globals(), "Receipt", receipt)

        class Till(_Runner):
            def pay(self) -> Any:
                return receipt(*fields)

        return concoord.replicated(Till).remote()

    with pytest.raises(concoord.UnreadableValue, match=r"The call was executed.*a retry would run it again"):
        deploy("price").run(lambda _, till: till.pay.remote(), deploy("price", "fee"))


def test_a_callable_object_is_called_as_an_actor_is() -> None:
    class Model:
        def __call__(self, x: int) -> int:
            return 2 * x

    assert run(lambda _, model: model.__call__.remote(2), concoord.replicated(Model).remote()) == 4


def test_a_method_of_self_as_a_callback_says_to_pass_self() -> None:
    with pytest.raises(AttributeError, match="pass self instead"):
        run(lambda self, other: other.do.remote(lambda _, callback: callback.remote(), self.do), Runner.remote())


def test_the_call_of_a_deleted_object_raises() -> None:
    async def save(self: Any) -> Any:
        with contextlib.suppress(ray.exceptions.ActorDiedError):
            return await self.store.save.remote(1)
        await self.store.save.aio(1)
        return None

    runner, store = Runner.remote(), Store.options(name="catalog").remote()
    runner.do(lambda self, store: setattr(self, "store", store), store)
    concoord.delete("catalog")
    with pytest.raises(concoord.OutcomeUnknown, match="NoSuchObject"):
        runner.run(save)
    with pytest.raises(concoord.NoSuchObject):
        runner.do(lambda self: self.store).save(1)


async def _enter(block: Any) -> None:
    async with block:
        pass


async def _try_thrice(self: Any, use: Any, callee: Any) -> list[str]:
    """Return what each use has raised, and whether other code has run before that."""
    seen: list[str] = []
    for _ in range(3):
        asyncio.get_running_loop().call_soon(seen.append, "waited")
        try:
            await use(callee)
        except Exception as error:
            seen.append(type(getattr(error, "cause", error)).__name__)
    return seen


@pytest.mark.parametrize(
    ("make", "use"),
    [
        (concoord.Lock.remote, _enter),
        (concoord.Lock.remote, lambda lock: _enter(lock.holding(timeout=1, ttl=5))),
        (concoord.WorkQueue.remote, lambda jobs: _enter(jobs.processing())),
        (lambda: concoord.Lock.options(name="locks").keyed(), lambda locks: _enter(locks["a"])),
        (lambda: Store.options(name="stores").keyed(), lambda stores: stores[1].save.remote(1)),
        (concoord.Map.remote, lambda prices: prices.__getitem__.remote("tea")),
    ],
)
def test_the_use_of_a_deleted_object_waits_before_it_fails(make: Any, use: Any) -> None:
    runner, callee = Runner.remote(), make()
    concoord.delete(callee)
    assert runner.run(_try_thrice, use, callee) == ["waited", "NoSuchObject"] * 3


def test_every_block_is_known_without_its_object() -> None:
    classes = [cls for cls in vars(objects).values() if isinstance(cls, type)]
    declared = [each for cls in classes for each in in_caller_methods(cls, method_flags(cls)).items()]
    assert {name for name, calls in declared if type(calls) is BlockCalls} == {"__enter__", *handles._BLOCK_METHODS}


def test_the_call_of_a_method_that_an_upgrade_has_removed_waits_before_it_fails() -> None:
    stores = Store.options(name="stores").keyed()
    concoord.upgrade(stores, concoord.replicated(type("_Store", (), {"keep": _Store.save})))
    assert run(_try_thrice, lambda stores: stores[1].save.remote(1), stores) == ["waited", "AttributeError"] * 3
    with pytest.raises(AttributeError, match=r"no public method 'saved'.*\nIf you meant an attribute"):
        Runner.remote().do(lambda _, stores: stores[1].saved, stores)


def test_a_timer_refuses_the_method_of_a_handle_and_says_what_to_write(ensemble: LocalEnsemble) -> None:
    async def remind(self: Any, store: Any) -> None:
        for call_later in (concoord_ray.call_later, asyncio.get_running_loop().call_later):
            for callback in (store.save, store.save.aio, functools.partial(store.save)):
                with pytest.raises(TypeError, match=r"call_later\(1, handle\.save\.remote, \.\.\.\)"):
                    call_later(1, callback, "refused")
            call_later(1, store.save.remote, "reminder")

    runner, store = Runner.remote(), Store.remote()
    runner.run(remind, store)
    ensemble.advance(1)
    assert store.all() == ["reminder"] * 2


def test_a_constructor_and_a_timer_can_call_and_self_becomes_its_handle(ensemble: LocalEnsemble) -> None:
    class Member:
        def __init__(self, store: Any, mail: Any, fails: bool = False) -> None:
            store.save.remote({"member": self})
            mail.put.remote(Parcel(self))
            concoord_ray.call_later(5, store.save.remote, "later")
            if fails:
                raise ValueError

    store, mail, members = Store.remote(), concoord.Queue.remote(), concoord.replicated(Member)
    with pytest.raises(ValueError, match=r"^$"):
        members.remote(store, mail, fails=True)
    member = members.remote(store, mail)
    ensemble.advance(5)
    assert store.all() == [{"member": member}, "later"]
    assert mail.get_nowait() == Parcel(member)


def test_a_handle_may_come_from_a_closure_a_name_a_family_or_a_result() -> None:
    total = concoord.Counter.remote()

    class Adder:
        async def add(self, counters: Any, store: Any, callback: Any) -> Any:
            (stored,) = await store.all.remote()
            assert {stored: 1}[counters["a"]]
            found = concoord.get("counters")["a"]
            handles = total, counters["a"], found, stored
            return [await handle.increment.remote() for handle in handles], await callback.remote(), found

    counters = concoord.Counter.options(name="counters").keyed()
    store = Store.remote(counters["a"])
    assert "a" not in counters
    adder = concoord.replicated(Adder).remote()
    total = None
    assert count_objects(4) == 4
    assert adder.add(counters, store, counters["a"].increment.options(timeout=5)) == ([1, 1, 2, 3], 4, counters["a"])


def test_two_objects_can_call_each_other_and_an_endless_exchange_lets_others_in(
    monkeypatch: pytest.MonkeyPatch, ensemble: LocalEnsemble
) -> None:
    monkeypatch.setattr("concoord_ray.testing.replica._SLOTS_AT_ONCE", 5)
    monkeypatch.setattr("concoord_ray.testing.replica._SLOTS_BEFORE_JUMP", 5)

    class Player:
        n_hits = 0

        async def count(self, other: Any, n: int) -> int:
            return n and 1 + await other.count.remote(self, n - 1)

        def hit(self, other: Any) -> None:
            self.n_hits += 1
            other.hit.remote(self)

        def hits(self) -> int:
            return self.n_hits

    players = concoord.replicated(Player).options(name="players").keyed()
    assert players[0].count(players[1], 6) == 6
    players[0].hit(players[1])
    ensemble.advance(1)
    assert players[0].hits() < players[0].hits()


@pytest.mark.parametrize("ensemble", [False], indirect=True)
def test_the_clock_does_not_outrun_a_long_row_of_calls(ensemble: LocalEnsemble) -> None:
    async def bill_each_minute(self: Any, bills: Any) -> None:
        while True:
            await asyncio.sleep(60)
            for _ in range(300):
                await bills.increment.remote()

    bills = concoord.Counter.remote()
    Runner.remote().run.remote(bill_each_minute, bills)
    ensemble.advance(121)
    assert bills.getvalue() == 600


def test_a_timeout_goes_by_the_ensembles_clock_and_a_key_counts_once(ensemble: LocalEnsemble) -> None:
    async def wait(self: Any, event: Any, store: Any) -> None:
        await store.save.options(idempotency_key="once").remote(value=self)
        await event.wait.options(timeout=60).remote()

    runner, event, store = Runner.remote(), concoord.Event.remote(), Store.remote()
    ref = runner.run.remote(wait, event, store)
    assert store.save.options(idempotency_key="once")(runner) == 1
    ensemble.advance(60)
    with pytest.raises(concoord.OutcomeUnknown, match="CallTimeout"):
        ray.get(ref, timeout=5)
    assert concoord.ps().n_waiting == 0


def test_only_ray_cancel_ends_a_call_that_takes_nothing(ensemble: LocalEnsemble) -> None:
    async def give_up(self: Any, event: Any) -> None:
        self.ref = event.wait.remote()
        await asyncio.wait_for(self.ref, 1)

    async def cancel(self: Any) -> None:
        ray.cancel(self.ref)
        await self.ref

    runner = Runner.remote()
    runner.run.remote(give_up, concoord.Event.remote())
    ensemble.advance(2)
    assert concoord.ps().n_waiting == 1
    with pytest.raises(concoord.OutcomeUnknown, match="TaskCancelledError"):
        runner.run(cancel)
    assert concoord.ps().n_waiting == 0


def test_an_error_is_reported_when_its_ref_is_dropped_unread(caplog: pytest.LogCaptureFixture) -> None:
    runner, store = Runner.remote(), Store.remote()
    runner.do(lambda self, store: setattr(self, "ref", store.fail.remote()), store)
    assert not caplog.text
    runner.do(lambda self: delattr(self, "ref"))
    assert f"the call of _Store.fail at {__file__}" in caplog.text
    caplog.clear()
    other = Runner.remote()
    other.do(lambda self, store: store.fail.remote() and None, store)
    assert "SoldOut" in caplog.text


def test_open_calls_are_bounded_but_a_release_is_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    async def flood(self: Any, lock: Any, store: Any) -> None:
        async with lock:
            while True:
                store.save.remote(bytes(60_000))

    monkeypatch.setattr(mailbox, "MAX_BYTES", 1 << 18)
    lock, store = concoord.Lock.remote(), Store.remote()
    with pytest.raises(concoord.OutcomeUnknown, match="Overloaded"):
        run(flood, lock, store)
    assert len(store.all()) == 4
    assert not lock.locked()


@pytest.mark.parametrize(
    ("misuse", "advice"),
    [
        (lambda _, prices: prices.get("tea"), r"await handle.get.remote\(...\)"),
        (lambda _, prices: prices["tea"], "await handle.__getitem__.remote"),
        (lambda _, prices: contextlib.ExitStack().enter_context(prices), "'async with' in place of 'with'"),
        (lambda _, prices: prices.watch(), "@ray.remote"),
        (lambda _, prices: len(prices), r"await handle.__len__.remote\(\)"),
        (lambda _, prices: "tea" in prices, "await handle.__contains__.remote"),
        (lambda _, prices: iter(prices), "in await handle.keys.remote"),
        (lambda _, prices: aiter(prices), "in await handle.keys.remote"),
        (lambda _, prices: concoord_ray.delete(prices), "cannot delete.*@ray.remote"),
        (lambda _, prices: concoord_ray.Lock.options(name="a", get_if_exists=True).remote(), r"concoord.get\(name\)"),
        (lambda _, prices: prices.get.remote("tea"), "Await it"),
        (lambda _, prices: prices.get.remote([prices.get.remote("tea")]), "Await it"),
        (lambda _, prices: concoord_ray.Lock.remote(), r"children\[key\]"),
    ],
)
def test_what_a_method_cannot_do_says_what_to_write(misuse: Any, advice: str) -> None:
    with pytest.raises(TypeError, match=advice):
        Runner.remote().do(misuse, concoord.Map.remote())


def test_the_advice_for_operators_works() -> None:
    async def use(self: Any, prices: Any) -> Any:
        await prices.__setitem__.remote("tea", 3)
        calls = prices.__len__.remote(), prices.__getitem__.remote("tea"), prices.__contains__.remote("tea")
        return await asyncio.gather(*calls)

    assert run(use, concoord.Map.remote()) == [1, 3, True]


def test_a_read_and_a_function_for_alter_cannot_call() -> None:
    store = Store.remote()
    with pytest.raises(TypeError, match="@readonly method cannot call another object"):
        Runner.remote().read(lambda _, store: store.save.remote(1), store)
    with pytest.raises(TypeError, match="alter_and_get"):
        concoord.Map.remote({"a": store}).alter_and_get("a", lambda store: store.save.remote(1))
    with pytest.raises(AttributeError, match=r"children\[key\]"):
        Runner.remote().do(lambda _: Store.remote())
    assert store.all() == []


# Grants.


async def hold(self: Any, lock: Any, until: Any, block: Any = lambda lock: lock) -> None:
    async with block(lock):
        await until.wait.remote()


@pytest.mark.parametrize(
    ("make", "block"),
    [
        (concoord.Lock.remote, lambda lock: lock),
        (concoord.RLock.remote, lambda lock: lock.holding(ttl=60)),
        (lambda: concoord.Semaphore.remote(1), lambda lock: lock),
        (lambda: concoord.BoundedSemaphore.remote(1), lambda lock: lock.holding(timeout=60)),
        (lambda: concoord.Condition.remote(concoord.Lock.remote()), lambda lock: lock),
        (concoord.RWLock.remote, lambda lock: lock.write()),
        (lambda: concoord.MultiLock(["a", "b"]), lambda lock: lock),
        (
            lambda: concoord.Lock.options(name="locks").keyed(),
            lambda locks: concoord_ray.MultiLock([locks[1], locks[2]]).holding(),
        ),
    ],
)
def test_tasks_take_turns_in_a_block(make: Any, block: Any) -> None:
    runner, lock, until = Runner.options(name="runner").remote(), make(), concoord.Event.remote()
    refs = [runner.run.remote(hold, lock, until, block) for _ in range(2)]
    assert len(until.inspect().waiting) == 1
    holder = next(holder for use in concoord.ps().used for holder in use.holders)
    assert "'runner'" in holder.process
    assert (holder.file, holder.line) == (__file__, hold.__code__.co_firstlineno + 1)
    until.set()
    ray.get(refs, timeout=5)
    assert not concoord.ps().used


def test_a_rate_limiter_and_a_work_queue_have_blocks(ensemble: LocalEnsemble) -> None:
    async def work(self: Any, limit: Any, jobs: Any) -> Any:
        with contextlib.suppress(SoldOut):
            async with limit, jobs.processing():
                raise SoldOut("tea", 0)
        async with limit, jobs.processing() as delivery:
            return delivery.item, delivery.attempt

    jobs = concoord.WorkQueue.remote()
    jobs.put(Parcel(1))
    ref = Runner.remote().run.remote(work, concoord.RateLimiter.remote(1), jobs)
    ensemble.advance(100)
    assert ray.get(ref, timeout=5) == (Parcel(1), 2)
    assert jobs.stats().done == 1


def test_a_cancelled_await_gives_its_item_back() -> None:
    async def give_up(self: Any, items: Any) -> None:
        asyncio.ensure_future(items.get.remote()).cancel()

    items = concoord.Queue.remote()
    run(give_up, items)
    items.put(1)
    run(give_up, items)
    assert items.get_nowait() == 1
    with pytest.raises(queue.Empty):
        items.get_nowait()


def test_a_cancelled_wait_of_a_condition_has_its_lock_again(ensemble: LocalEnsemble) -> None:
    async def wait(self: Any, changed: Any) -> None:
        async with changed:
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(changed.wait.aio(), 1)
            await changed.notify.remote()

    changed = concoord.Condition.remote()
    ref = Runner.remote().run.remote(wait, changed)
    with changed:
        ensemble.advance(2)
    ray.get(ref, timeout=5)


def test_a_grant_outlasts_its_method_and_ends_with_its_object() -> None:
    runner, lock = Runner.remote(), concoord.Lock.remote()
    runner.run(lambda _, lock: lock.acquire.remote(), lock)
    assert lock.locked()
    concoord.delete(runner)
    assert not lock.locked()


async def hold_without_block(self: Any, lock: Any, until: Any) -> None:
    await lock.acquire.remote()
    await until.wait.remote()
    await lock.release.remote()


@pytest.mark.parametrize("holding", [hold, hold_without_block])
@pytest.mark.parametrize("kind", ["Lock", "Semaphore"])
def test_kill_session_ends_grants_and_a_late_release_frees_nothing(kind: str, holding: Any) -> None:
    runner, lock, until = Runner.remote(), getattr(concoord, kind).remote(), concoord.Event.remote()
    holder, waiter = (runner.run.remote(holding, lock, until) for _ in range(2))
    concoord.kill_session(lock.inspect().holders[0].session)
    with pytest.raises(concoord.OutcomeUnknown, match="SessionExpired"):
        ray.get(waiter, timeout=5)
    with lock:
        until.set()
        with pytest.raises(concoord.GrantLost):
            ray.get(holder, timeout=5)
        assert not lock.acquire(blocking=False)
    runner.run(holding, lock, until)


def test_an_item_can_be_finished_after_kill_session() -> None:
    async def work(self: Any, items: Any, until: Any) -> None:
        await items.get.remote()
        await until.wait.remote()
        await items.task_done.remote()

    items, until = concoord.Queue.remote(), concoord.Event.remote()
    items.put(1)
    ref = Runner.remote().run.remote(work, items, until)
    concoord.kill_session(until.inspect().waiting[0].session)
    until.set()
    ray.get(ref, timeout=5)


def test_a_deadlock_between_objects_is_found() -> None:
    async def both(self: Any, first: Any, second: Any, ready: Any) -> None:
        async with first:
            await ready.wait.remote()
            async with second:
                pass

    a, b, ready = concoord.Lock.remote(), concoord.Lock.remote(), concoord.Barrier.remote(2)
    refs = [Runner.remote().run.remote(both, *locks, ready) for locks in ((a, b), (b, a))]
    (deadlock,) = concoord.ps().deadlocks
    assert not deadlock.doubt
    assert str(deadlock).count("_Runner") >= len(refs)


def test_a_task_goes_on_in_its_block_after_an_upgrade() -> None:
    class Next(_Runner):
        def more(self) -> None: ...

    runner, lock, until = Runner.remote(), concoord.Lock.remote(), concoord.Event.remote()
    refs = [runner.run.remote(hold, lock, until) for _ in range(2)]
    concoord.upgrade(runner, concoord.replicated(Next))
    until.set()
    ray.get(refs, timeout=5)
    assert not lock.locked()


# Lifetimes.


def test_an_object_keeps_those_whose_handles_it_has() -> None:
    outer = Store.remote(Store.remote(concoord.Map.remote({"a": Parcel(concoord.Counter.remote())})))
    assert count_objects(4) == 4
    del outer
    assert count_objects(0) == 0


def test_a_search_lets_go_of_the_handles_that_are_gone(ensemble: LocalEnsemble) -> None:
    store = Store.remote()
    for number in range(100):
        store.replace(concoord.Counter.remote(number))
    ensemble.advance(121)
    assert count_objects(2) == 2
    assert store.all()[0].getvalue() == 99


def test_an_open_call_keeps_both_ends() -> None:
    async def later(event: Any, store: Any) -> None:
        await event.wait.remote()
        await store.save.remote("done")

    event, store = concoord.Event.remote(), Store.remote()
    Runner.remote().do(lambda _, *args: asyncio.create_task(later(*args)).get_name(), event, store)
    assert count_objects(3) == 3
    event.set()
    assert store.all() == ["done"]
    assert count_objects(2) == 2


def test_a_key_with_a_grant_or_an_open_call_is_not_idle(ensemble: LocalEnsemble) -> None:
    runners, lock = Runner.options(name="runners", idle_ttl=10).keyed(), concoord.Lock.remote()
    for key in ("holds", "waits"):
        runners[key].do(lambda _, lock: lock.acquire.remote() and None, lock)
    runners["stored"].do(lambda _: None)
    store = Store.remote(runners["stored"])
    ensemble.advance(30)
    assert list(runners.keys()) == ["holds", "waits"]
    lock.release()
    lock.release()
    ensemble.advance(30)
    assert not list(runners.keys())
    assert store.all() == [runners["stored"]]
