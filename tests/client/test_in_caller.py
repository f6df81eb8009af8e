"""Methods that run in the caller's process: ``with`` blocks over several locks, or with arguments."""

from __future__ import annotations

import asyncio
import pickle
import queue
from collections.abc import Iterator
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

import concoord_ray as concoord
from concoord_ray import MultiLock
from concoord_ray.client.condition_wait_for import WaitFor
from concoord_ray.errors import CallTimeout, ConcoordError, OutcomeUnknown
from concoord_ray.objects import Election, Lock, RLock, RWLock, Semaphore, WorkQueue
from concoord_ray.on_ray.caller.handle import Handle
from concoord_ray.runtime.methods import OnlyByHandle
from tests.executor.state_machine.log import calling
from tests.support.local import LocalEnsemble, local_ensemble


@pytest.fixture
def ensemble(monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalEnsemble]:
    with local_ensemble(monkeypatch) as made:
        yield made


def holders(thing: Handle[Any]) -> list[str | None]:
    return [holder.name for holder in thing.inspect().holders]


@pytest.mark.parametrize("mode", ["read", "write"])
def test_rwlock_is_held_during_the_with_block(ensemble: LocalEnsemble, mode: str) -> None:
    lock = ensemble.make(RWLock)
    with getattr(lock, mode)(name="me") as held:
        assert held is True
        assert holders(lock) == ["me"]
        assert ensemble.elsewhere(calling(lock._info.object_id, "acquire_write", blocking=False)) is False
    assert holders(lock) == []

    async def again() -> None:
        async with getattr(lock, mode)():
            assert holders(lock) == [None]

    asyncio.run(again())
    assert holders(lock) == []


def test_rwlock_read_can_be_entered_again(ensemble: LocalEnsemble) -> None:
    lock = ensemble.make(RWLock)
    reading = lock.read()
    for _ in range(2):
        with reading:
            assert holders(lock) == [None]


def test_semaphore_holding_takes_permits_under_a_name(ensemble: LocalEnsemble) -> None:
    permits = ensemble.make(Semaphore, 3)
    with permits.holding(timeout=5, n=2, name="me"):
        assert holders(permits) == ["me"]
        assert permits.value() == 1
    assert holders(permits) == []
    assert permits.value() == 3


@pytest.mark.parametrize("cls", [Lock, RLock])
def test_lock_holding_takes_a_name_and_a_timeout(ensemble: LocalEnsemble, cls: type) -> None:
    lock = ensemble.make(cls)
    with lock.holding(timeout=5, name="me", linger=3) as token:
        assert holders(lock) == ["me"]
        assert lock.inspect().holders[0].token == token
    assert ensemble.elsewhere(calling(lock._info.object_id, "acquire")) is True
    with pytest.raises(CallTimeout), lock.holding(timeout=0.01):
        raise AssertionError("another process holds it")
    assert lock.inspect().waiting == ()
    assert holders(lock) == [None]


def test_multilock_holds_all_locks_during_the_with_block(ensemble: LocalEnsemble) -> None:
    one, two = ensemble.make(Lock), ensemble.make(RLock)
    both: MultiLock = pickle.loads(pickle.dumps(MultiLock([one, two])))
    with both as token:
        assert [each.inspect().holders[0].token for each in (one, two)] == [token, token]
    assert [one.locked(), two.locked()] == [False, False]

    async def again() -> None:
        async with both:
            assert one.locked()
        assert await both.acquire.aio(name="me") is True
        assert holders(two) == ["me"]
        await both.release.aio()

    asyncio.run(again())
    assert [one.locked(), two.locked()] == [False, False]


def test_multilock_can_be_acquired_without_a_with_block(ensemble: LocalEnsemble) -> None:
    one, two = ensemble.make(Lock), ensemble.make(Lock)
    both = MultiLock([one, two])
    assert both.acquire() is True
    assert both.acquire(blocking=False) is False
    both.release()
    token = both.acquire_fenced()
    one.force_release()
    with pytest.raises(RuntimeError, match="1 of 2 locks"):
        both.release(token)
    assert not two.locked()
    assert ensemble.elsewhere(calling(two._info.object_id, "acquire")) is True
    with pytest.raises(CallTimeout):
        both.acquire.options(timeout=0.01)()


@pytest.mark.parametrize(("locks", "error"), [([], ValueError), ("ledger", TypeError)])
def test_multilock_refuses_an_empty_list_and_a_string(locks: Any, error: type[Exception]) -> None:
    with pytest.raises(error, match="MultiLock"):
        MultiLock(locks)


def test_multilock_refuses_a_handle_that_is_no_lock(ensemble: LocalEnsemble) -> None:
    with pytest.raises(TypeError, match="not <concoord handle RWLock"):
        MultiLock([ensemble.make(Lock), ensemble.make(RWLock)])


def test_election_leading_resigns_at_the_end_of_the_with_block(ensemble: LocalEnsemble) -> None:
    election = ensemble.make(Election)
    with election.leading(name="scheduler") as token:
        leader = election.leader()
        assert (leader.name, leader.token) == ("scheduler", token)
    assert election.leader() is None


def test_processing_acks_or_nacks_with_the_exception_as_the_reason(ensemble: LocalEnsemble) -> None:
    jobs = ensemble.make(WorkQueue, 2, retry_delay=0)
    jobs.put_many(["bad", "good"])
    with pytest.raises(KeyError), jobs.processing() as delivery:
        raise KeyError(delivery.item)
    with jobs.processing() as delivery:
        assert (delivery.item, holders(jobs)) == ("good", [None])
        delivery.__dict__["item"] = (each for each in "It cannot be pickled, and is not sent back.")
    for error in (KeyboardInterrupt, SystemExit, asyncio.CancelledError, ValueError):  # Only the last is a failure.
        with pytest.raises(error), jobs.processing() as delivery:
            raise error("stop")
        assert delivery.attempt == 2
    assert [(each.item, each.reason) for each in jobs.dead_letters()] == [("bad", "ValueError: stop")]
    for timeout in (0, 0.01):
        with pytest.raises(queue.Empty), jobs.processing(timeout):
            raise AssertionError("there is no item")
    assert holders(jobs) == []


def test_processing_nacks_whatever_the_text_of_the_exception(monkeypatch: pytest.MonkeyPatch) -> None:
    with local_ensemble(monkeypatch, max_frame_bytes=1 << 20) as ensemble:
        jobs = ensemble.make(WorkQueue, 1)
        for text in ("a file named \udcff", "long" * (1 << 20)):
            jobs.put("job")
            with pytest.raises(ValueError, match=text[:4]), jobs.processing():
                raise ValueError(text)
        assert [each.reason[:16] for each in jobs.dead_letters()] == ["ValueError: a fi", "ValueError: long"]


def test_the_timeout_of_processing_holds_without_a_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    with local_ensemble(monkeypatch, cancel_timeout_s=0.2, quorum_timeout_s=3600) as ensemble:
        jobs = ensemble.make(WorkQueue)
        ensemble.lead(leads=False)
        with pytest.raises((CallTimeout, OutcomeUnknown)), jobs.processing(timeout=0.01):
            raise AssertionError("there is no item")


def test_processing_leaves_a_delivery_alone_that_is_over(ensemble: LocalEnsemble) -> None:
    jobs = ensemble.make(WorkQueue, retry_delay=0)
    jobs.put_nowait("job")
    with jobs.processing() as first:
        assert jobs.nack(first) is True
        second = jobs.receive()
    assert jobs.ack(second) is True


def test_async_processing_uses_no_attempt_if_its_task_is_cancelled(ensemble: LocalEnsemble) -> None:
    jobs = ensemble.make(WorkQueue)

    async def hang(began: asyncio.Event) -> None:
        async with jobs.processing():
            began.set()
            await asyncio.Event().wait()

    async def work() -> int:
        began = asyncio.Event()
        waiting, hanging = (asyncio.create_task(hang(began)) for _ in range(2))
        await asyncio.sleep(0)
        waiting.cancel()
        await jobs.put.aio("job")
        await began.wait()
        hanging.cancel()
        await asyncio.wait([waiting, hanging])
        async with jobs.processing() as delivery:
            return int(delivery.attempt)

    assert asyncio.run(asyncio.wait_for(work(), 20)) == 1
    assert (jobs.qsize(), holders(jobs)) == (0, [])


def test_processing_hands_its_item_back_if_its_exit_function_never_runs(
    ensemble: LocalEnsemble, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupted(*_: Any) -> None:
        raise KeyboardInterrupt

    jobs = ensemble.make(WorkQueue, retry_delay=0)
    jobs.put("job")
    monkeypatch.setattr("concoord_ray.client.context_managers.ContextManager._prepare_exit", interrupted)
    with pytest.raises(KeyboardInterrupt), jobs.processing():
        pass
    assert jobs.receive.options(timeout=20)().attempt == 1


def test_an_item_that_cannot_be_unpickled_does_not_block_its_queue(ensemble: LocalEnsemble) -> None:
    class Foreign:
        def __reduce__(self) -> Any:
            return int, ("foreign",)

    jobs = ensemble.make(WorkQueue)
    jobs.put_many([Foreign(), "good"])
    with pytest.raises(ConcoordError, match="cannot be unpickled"), jobs.processing() as delivery:
        _ = delivery.item
    ensemble.settle()
    assert jobs.receive().item == "good"


def test_rwlock_read_refuses_remote_and_aio(ensemble: LocalEnsemble) -> None:
    reading = ensemble.make(RWLock).read
    for refused in (reading.remote, reading.aio):
        with pytest.raises(TypeError, match="use acquire_read and release_read"):
            refused()


def test_methods_that_run_in_the_caller_need_a_handle() -> None:
    with pytest.raises(OnlyByHandle):
        RWLock().read()


def test_the_end_of_a_limiters_block_needs_no_session(concoord_local: Any) -> None:
    limiter = concoord.RateLimiter.remote(rate=1e-3, burst=2)
    with limiter:
        concoord_local.expire_session()
    assert limiter.available() == 1


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(
    ("timeout", "values", "notified"),
    [(None, [5], []), (None, [0, 0, 5], [True, True]), (1e6, [0, 0, ""], [True, False]), (0, [0], [])],
)
def test_wait_for_waits_until_its_predicate_holds_or_a_wait_times_out(
    is_async: bool, timeout: Any, values: list[Any], notified: list[bool]
) -> None:
    client = Mock(call=Mock(side_effect=notified), call_async=AsyncMock(side_effect=notified))
    make, predicate = Mock(), (AsyncMock if is_async else Mock)(side_effect=values)
    wait_for = WaitFor(Mock(concoord_caller=lambda: (client, make)))
    last = asyncio.run(wait_for.aio(predicate, timeout)) if is_async else wait_for(predicate, timeout)
    assert (last, predicate.call_count) == (values[-1], len(values))
    waits = [each.args[2]["timeout"] for each in make.mock_calls]
    assert [each is None if timeout is None else 0 < each <= timeout for each in waits] == [True] * len(notified)
