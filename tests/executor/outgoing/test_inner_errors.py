"""An error that denies a call any effect is true of that call. Each test also runs with a snapshot at every step."""

from __future__ import annotations

import asyncio
import builtins
import queue
import sys
from collections.abc import Iterator
from typing import Any

import pytest
import ray

import concoord_ray
from concoord_ray.executor.outgoing import mailbox, outbox
from concoord_ray.runtime.coroutines import tasks
from concoord_ray.runtime.pickling.values.exceptions import RemoteTraceback
from concoord_ray.testing import LocalEnsemble, local
from concoord_ray.threadingobject import DSemaphore

concoord: Any = concoord_ray

_DENIALS = [
    "NoSuchObject", "Quarantined", "Overloaded", "QuorumLost", "SessionExpired", "FrameTooLarge", "ResultTooLarge",
    "CallTimeout", "CallCancelled", "IdempotencyError",
]  # fmt: skip
_MAX_PARKED_CALLS = 4
_MAX_FRAME_BYTES = 1 << 20


@pytest.fixture(autouse=True, params=[False, True], ids=["plain", "restarted"])
def ensemble(request: pytest.FixtureRequest) -> Iterator[LocalEnsemble]:
    limits = {"max_parked_calls": _MAX_PARKED_CALLS, "max_frame_bytes": _MAX_FRAME_BYTES}
    with local(restart_every_call=request.param, **limits) as started:
        yield started


class _Purse:
    """Each of ``run`` and ``do`` first adds a coin, and then runs a test's function."""

    def __init__(self, coins: int = 0, first: Any = None) -> None:
        self.coins = coins
        if first is not None:
            first()

    async def run(self, function: Any, *args: Any) -> Any:
        self.coins += 1
        return await function(self, *args)

    def do(self, function: Any, *args: Any) -> Any:
        self.coins += 1
        return function(self, *args)

    async def pay(self, to: Any, function: Any, *args: Any) -> None:
        self.coins -= 1
        try:
            await to.run.remote(function, *args)
        except (concoord_ray.NoSuchObject, concoord_ray.Overloaded, concoord_ray.Quarantined):
            self.coins += 1
            raise

    @concoord_ray.readonly
    def count(self) -> int:
        return self.coins


Purse = concoord.replicated(_Purse)


def deleted() -> Any:
    handle = Purse.remote()
    concoord.delete(handle)
    return handle


def fail(_: Any, error: Exception) -> None:
    raise error


@ray.remote
def fail_in_task(_: Any, error: Any) -> None:
    raise error


async def count_at(_: Any, other: Any) -> None:
    await other.count.remote()


def cause_of(function: Any, *args: Any, method: str = "run") -> BaseException:
    """Return the cause of the OutcomeUnknown that a call must raise, after it has had its effect."""
    purse = Purse.remote()
    with pytest.raises(concoord.OutcomeUnknown, match=f"The call of {method} has begun") as caught:
        getattr(purse, method)(function, *args)
    assert type(caught.value) is concoord.OutcomeUnknown
    assert purse.count() == 1
    cause = caught.value.__cause__
    assert isinstance(cause, BaseException)
    return cause


def test_a_payer_does_not_refund_when_its_payee_has_lost_a_third_object() -> None:
    payer, payee = Purse.remote(100), Purse.remote()
    with pytest.raises(concoord.OutcomeUnknown, match="The call of run") as caught:
        payer.pay(payee, count_at, deleted())
    assert (payer.count(), payee.count()) == (99, 1)
    assert isinstance(caught.value.__cause__, concoord.NoSuchObject)


def test_a_payer_refunds_when_its_payee_is_deleted() -> None:
    payer = Purse.remote(100)
    with pytest.raises(concoord.OutcomeUnknown, match="The call of pay"):
        payer.pay(deleted(), count_at, payer)
    assert payer.count() == 100


def test_a_ref_has_the_error_too_and_its_traceback_shows_the_line_of_the_await() -> None:
    with pytest.raises(concoord.OutcomeUnknown) as caught:
        ray.get(Purse.remote().run.remote(count_at, deleted()))
    assert not isinstance(caught.value, (concoord.NoSuchObject, ray.exceptions.ActorDiedError))
    remote = cause_of(count_at, deleted()).__cause__
    assert isinstance(remote, RemoteTraceback)
    assert "await other.count.remote()" in remote.text


@pytest.mark.parametrize("name", _DENIALS)
def test_a_denial_passes_if_the_user_raises_it_and_not_if_a_callee_or_a_task_does(name: str) -> None:
    async def by_ref(_: Any, other: Any, error: Exception) -> None:
        await other.do.remote(fail, error)

    async def directly(_: Any, other: Any, error: Exception) -> None:
        await other.do.aio(fail, error)

    async def in_task(_: Any, __: Any, error: Exception) -> None:
        await fail_in_task.remote(None, error)

    kind, other = getattr(concoord, name), Purse.remote()
    with pytest.raises(kind, match="my own"):
        other.do(fail, kind("my own"))
    for function in (by_ref, directly, in_task):
        assert isinstance(cause_of(function, other, kind("my own")), kind)


@pytest.mark.parametrize("error", [queue.Empty(), concoord.ShutDown(), TimeoutError(), ValueError()], ids=repr)
def test_other_errors_of_a_callee_pass(error: Exception) -> None:
    async def call(_: Any, other: Any, error: Exception) -> None:
        await other.do.remote(fail, error)

    with pytest.raises(type(error)):
        Purse.remote().run(call, Purse.remote(), error)


def test_a_method_may_catch_a_denial_and_raise_its_own() -> None:
    async def translate(_: Any, other: Any) -> None:
        try:
            await other.count.remote()
        except concoord_ray.NoSuchObject as error:
            raise concoord_ray.Overloaded("come again") from error

    with pytest.raises(concoord.Overloaded, match="come again"):
        Purse.remote().run(translate, deleted())


def test_a_denial_that_is_raised_again_later_or_by_its_cause_is_still_not_the_calls_own() -> None:
    async def clean_up(self: Any, other: Any) -> None:
        try:
            await other.count.aio()
        finally:
            await asyncio.sleep(0.01)

    async def unwrap(_: Any, other: Any) -> None:
        try:
            await other.count.remote()
        except ray.exceptions.RayTaskError as error:
            await asyncio.sleep(0.01)
            raise error.cause from None

    async def in_other_task(_: Any, other: Any) -> None:
        await asyncio.gather(asyncio.shield(count_at(None, other)))

    for function in (clean_up, unwrap, in_other_task):
        assert isinstance(cause_of(function, deleted()), concoord.NoSuchObject)


def test_a_block_that_times_out_does_not_call_a_retry_of_the_method_safe() -> None:
    async def hold(_: Any, lock: Any) -> None:
        async with lock.holding(timeout=0.01):
            pass

    lock = concoord.Lock.remote()
    lock.acquire()
    cause = cause_of(hold, lock)
    assert isinstance(cause, concoord.CallTimeout)
    assert "retry is safe" not in str(cause.__cause__)


def test_a_call_that_times_out_or_is_cancelled() -> None:
    async def time_out(_: Any, event: Any) -> None:
        await event.wait.options(timeout=0.01).remote()

    async def cancel(_: Any, event: Any) -> None:
        ray.cancel(ref := event.wait.remote())
        try:
            await ref
        finally:
            await asyncio.sleep(0.01)

    event = concoord.Event.remote()
    assert isinstance(cause_of(time_out, event), concoord.CallTimeout)
    assert isinstance(cause_of(cancel, event), ray.exceptions.TaskCancelledError)


def test_a_lookup_that_fails() -> None:
    async def enter(_: Any, lock: Any) -> None:
        async with lock:
            pass

    assert isinstance(cause_of(lambda _: concoord_ray.get("nobody"), method="do"), concoord.NoSuchObject)
    assert isinstance(cause_of(enter, deleted()), concoord.NoSuchObject)
    assert isinstance(cause_of(lambda _, other: other.count(), deleted(), method="do"), concoord.NoSuchObject)


def test_a_constructor_that_fails_has_had_no_effect_so_its_error_passes() -> None:
    def call_and_look_up() -> None:
        concoord_ray.get("visits").increment.remote()
        concoord_ray.get("nobody")

    visits = concoord.Counter.options(name="visits").remote()
    with pytest.raises(concoord.NoSuchObject, match="nobody"):
        Purse.remote(0, call_and_look_up).count()
    with pytest.raises(concoord.NoSuchObject, match="nobody"):
        Purse.options(name="purses").keyed(0, call_and_look_up)["mine"].do(id)
    assert visits.getvalue() == 0


def test_arguments_that_are_too_large() -> None:
    def to_object(_: Any, other: Any) -> None:
        other.do.remote(bytes(_MAX_FRAME_BYTES))

    def to_task(_: Any) -> None:
        fail_in_task.remote(None, bytes(_MAX_FRAME_BYTES))

    assert isinstance(cause_of(to_object, Purse.remote(), method="do"), concoord.FrameTooLarge)
    assert isinstance(cause_of(to_task, method="do"), concoord.FrameTooLarge)


def test_the_limits_on_an_objects_calls_and_tasks(monkeypatch: pytest.MonkeyPatch) -> None:
    def call_twice(_: Any, other: Any) -> None:
        other.count.remote()
        other.count.remote()

    async def start_task(_: Any) -> None:
        await asyncio.create_task(asyncio.sleep(0))

    monkeypatch.setattr(mailbox, "MAX_BYTES", 0)
    monkeypatch.setattr(outbox, "MAX_CALLS", 0)
    monkeypatch.setattr(tasks, "_MAX_TASKS", 0)
    assert isinstance(cause_of(call_twice, Purse.remote(), method="do"), concoord.Overloaded)
    assert isinstance(cause_of(lambda _: fail_in_task.remote(None, None), method="do"), concoord.Overloaded)
    assert isinstance(cause_of(start_task), concoord.Overloaded)


def test_an_async_call_that_has_begun_and_cannot_wait() -> None:
    async def sleep(_: Any) -> None:
        await asyncio.sleep(1)

    async def wait_in_own_primitive(self: Any) -> Any:
        self.permits = DSemaphore(0)
        return self.permits.acquire()

    event = concoord.Event.remote()
    waits = [event.wait.remote() for _ in range(_MAX_PARKED_CALLS)]
    with pytest.raises(concoord.Overloaded):
        event.wait()
    assert isinstance(cause_of(sleep), concoord.Overloaded)
    assert isinstance(cause_of(wait_in_own_primitive), concoord.Overloaded)
    event.set()
    assert all(ray.get(waits))


def test_an_escaping_grant_lost_is_only_that() -> None:
    async def hold(_: Any, lock: Any, event: Any) -> None:
        async with lock:
            await event.wait.remote()

    lock, event = concoord.Lock.remote(), concoord.Event.remote()
    holding = Purse.remote().run.remote(hold, lock, event)
    concoord.delete(lock, force=True)
    event.set()
    with pytest.raises(concoord.GrantLost, match="no longer held") as caught:
        ray.get(holding)
    assert not isinstance(caught.value, concoord.NoSuchObject)


@pytest.mark.skipif(sys.version_info < (3, 11), reason="TaskGroup is new in Python 3.11")
def test_the_members_of_an_exception_group() -> None:
    async def in_group(_: Any, function: Any, *args: Any) -> None:
        async with vars(asyncio)["TaskGroup"]() as group:
            group.create_task(function(None, *args))

    async def group_of_callee(_: Any, other: Any) -> None:
        await other.do.remote(fail, vars(builtins)["ExceptionGroup"]("mine", [concoord_ray.Overloaded(), KeyError()]))

    def members(*args: Any) -> Any:
        with pytest.raises(vars(builtins)["ExceptionGroup"]) as caught:
            Purse.remote().run(*args)
        return caught.value.exceptions

    (nested,) = members(in_group, in_group, count_at, deleted())
    assert [type(each) for each in nested.exceptions] == [concoord.OutcomeUnknown]
    assert isinstance(nested.exceptions[0].__cause__, concoord.NoSuchObject)
    assert [type(each) for each in members(group_of_callee, Purse.remote())] == [concoord.OutcomeUnknown, KeyError]


def test_a_repeat_with_an_idempotency_key_gets_the_error_again() -> None:
    purse, gone = Purse.remote(), deleted()
    for _ in range(2):
        with pytest.raises(concoord.OutcomeUnknown, match="idempotency key gets this error again"):
            purse.run.options(idempotency_key="once")(count_at, gone)
    assert purse.count() == 1


def test_a_call_that_max_concurrency_has_queued() -> None:
    async def wait(_: Any, event: Any) -> None:
        await event.wait.remote()

    purse, event = concoord.replicated(max_concurrency=1)(_Purse).remote(), concoord.Event.remote()
    purse.run.remote(wait, event)
    queued = [purse.run.remote(count_at, deleted()), purse.do.remote(lambda _: concoord_ray.get("nobody"))]
    event.set()
    for ref, method in zip(queued, ("run", "do"), strict=True):
        with pytest.raises(concoord.OutcomeUnknown, match=f"The call of {method} has begun"):
            ray.get(ref, timeout=60)
