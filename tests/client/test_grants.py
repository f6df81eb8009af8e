"""A block is entered only with a grant, and never ends silently without it. This holds for every kind of block."""

from __future__ import annotations

import asyncio
import pickle
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import pytest

import concoord_ray as concoord
from concoord_ray import objects
from concoord_ray.client import calls
from concoord_ray.client.pending_call import AWAITS_LOSS, PARKS
from concoord_ray.client.request_retries import Failed
from concoord_ray.errors import CallTimeout, GrantLost, NoSuchObject, ObjectHeld, OutcomeUnknown, SessionExpired
from concoord_ray.objects.locks import Condition, Lock, RLock
from concoord_ray.objects.semaphores import Semaphore
from concoord_ray.objects.work_queue import WorkQueue, _RevokedDeliveries
from concoord_ray.on_ray.caller.handle import Handle
from concoord_ray.protocol.commands import About, BlockCalls, Construct, Delete
from concoord_ray.runtime.methods import method_flags
from concoord_ray.runtime.signatures import with_declarations
from tests.executor.state_machine.log import calling
from tests.support.local import LocalEnsemble, local_ensemble


class Kind(NamedTuple):
    cls: type
    block: str
    calls: BlockCalls

    def make(self, ensemble: LocalEnsemble) -> Handle[Any]:
        made = ensemble.make(self.cls)
        if self.cls is WorkQueue:
            made.put("job")
        return made


KINDS = [
    Kind(cls, name, how)
    for cls in objects.PLAIN.values()
    for name, how in with_declarations(About(), cls, method_flags(cls)).in_caller.items()
    if isinstance(how, BlockCalls) and how.leave
]


def each_of(wanted: Callable[[Kind], bool] = lambda _: True) -> pytest.MarkDecorator:
    kinds = list(filter(wanted, KINDS))
    assert kinds
    return pytest.mark.parametrize("kind", kinds, ids=[f"{each.cls.__name__}.{each.block}" for each in kinds])


def run_block(manager: Any, body: Callable[[], object]) -> None:
    with manager:
        body()


def run_async_block(manager: Any, body: Callable[[], object]) -> None:
    async def run() -> None:
        async with manager:
            await asyncio.to_thread(body)

    asyncio.run(run())


Run = Callable[[Any, Callable[[], object]], None]
BOTH_WAYS = pytest.mark.parametrize("run", [run_block, run_async_block])


@pytest.fixture
def ensemble(monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalEnsemble]:
    with local_ensemble(monkeypatch) as made:
        yield made


def never() -> None:
    raise AssertionError("the block has run without a grant")


@BOTH_WAYS
@each_of(lambda kind: kind.cls is not WorkQueue)
def test_a_block_that_gets_no_grant_does_not_run(ensemble: LocalEnsemble, kind: Kind, run: Run) -> None:
    held = kind.make(ensemble)
    block = getattr(held, kind.block)
    run(block(timeout=0), lambda: None)
    assert ensemble.elsewhere(calling(held._info.object_id, kind.calls.enter.replace("read", "write")))
    for timeout in (0, 1e-9):
        with pytest.raises(CallTimeout, match="the block was not entered") as caught:
            run(block(timeout=timeout), never)
        assert "Condition" not in str(caught.value)
    with pytest.raises(ObjectHeld, match="another"):
        concoord.delete(held)


@each_of()
def test_a_block_refuses_arguments_that_it_does_not_have(ensemble: LocalEnsemble, kind: Kind) -> None:
    block = getattr(kind.make(ensemble), kind.block)
    with pytest.raises(TypeError, match=rf"'blocking'.*{kind.block}\(timeout=0\)"):
        block(blocking=False)
    for timeout, error in ((False, TypeError), ("1", TypeError), (-1, ValueError), (float("nan"), ValueError)):
        with pytest.raises(error, match="timeout="):
            block(timeout)


class Turnstile:
    def __init__(self, answer: Any) -> None:
        self.answer, self.releases = answer, 0

    def acquire(self) -> Any:
        return self.answer

    def release(self) -> None:
        self.releases += 1

    def count(self) -> int:
        return self.releases


def test_a_users_acquire_refuses_a_block_only_by_false(ensemble: LocalEnsemble) -> None:
    for answer in (None, 0):
        with ensemble.make(Turnstile, answer) as given:
            assert given is answer
    closed = ensemble.make(Turnstile, False)
    with pytest.raises(CallTimeout):
        run_block(closed, never)
    ensemble.settle()
    assert closed.count() == 0


@BOTH_WAYS
@each_of()
@pytest.mark.parametrize("cause", [SessionExpired, NoSuchObject])
def test_a_block_whose_session_or_object_ended_says_so(
    ensemble: LocalEnsemble, kind: Kind, run: Run, cause: type[Exception]
) -> None:
    held = kind.make(ensemble)
    end = ensemble.expire if cause is SessionExpired else lambda: concoord.delete(held, force=True)
    with pytest.raises(GrantLost) as caught:
        run(getattr(held, kind.block)(), end)
    assert isinstance(pickle.loads(pickle.dumps(caught.value)), cause)
    assert type(caught.value).__name__ == "GrantLost"
    sent = calls.portable(Failed(0, 0, caught.value))
    assert type(calls.error_of(sent.outcome, sent.payload, calls.make_handle)) is type(caught.value)
    assert "GrantLost" in caught.typename  # The last line of a traceback shows this name.
    assert str(caught.value).startswith(f"{held!r} was no longer held")


@each_of(lambda kind: "ttl" in kind.calls.parameters)
def test_a_block_whose_ttl_is_over_says_so(ensemble: LocalEnsemble, kind: Kind) -> None:
    held = kind.make(ensemble)
    with pytest.raises(GrantLost, match="ttl was over"), getattr(held, kind.block)(ttl=1e-9):
        assert held.lost() is True
    with getattr(held, kind.block)(ttl=600):
        assert held.extend(600) is True


@each_of()
def test_a_block_that_outlives_its_ray_task_says_so(
    ensemble: LocalEnsemble, kind: Kind, monkeypatch: pytest.MonkeyPatch
) -> None:
    held, tracker = kind.make(ensemble), ensemble.client.tracker

    def end_task() -> None:
        monkeypatch.setattr(tracker.tasks, "_is_running", lambda _: False)
        while tracker.tasks.idle_ticks:
            ensemble.settle()

    monkeypatch.setattr("concoord_ray.on_ray.caller.handle.current_owner", lambda: "1@task")
    with pytest.raises(GrantLost, match="Ray task"):
        run_block(getattr(held, kind.block)(), end_task)
    if issubclass(kind.cls, Semaphore):
        assert held.value() == 1


@pytest.mark.parametrize("ttl", [None, 600])
def test_a_block_that_may_have_expired_raises_if_no_leader_confirms_its_end(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, ttl: int | None
) -> None:
    with local_ensemble(monkeypatch, quorum_timeout_s=0.05, session_ttl_s=600) as ensemble:
        lock = ensemble.make(Lock)
        if ttl is None:
            run_block(lock, lambda: ensemble.lead(leads=False))
            assert "not yet released" in caplog.text
            ensemble.lead()
            monkeypatch.setattr("concoord_ray.client.session.ClientSession.may_be_lost", lambda *_: True)
        with pytest.raises(GrantLost, match="may have been lost") as caught:
            run_block(lock.holding(ttl=ttl), lambda: ensemble.lead(leads=False))
        assert isinstance(caught.value, OutcomeUnknown)


def test_the_block_of_a_condition_says_that_its_lock_was_lost(ensemble: LocalEnsemble) -> None:
    lock = ensemble.make(Lock)
    condition = ensemble.make(Condition, lock)
    with pytest.raises(GrantLost, match="force_release"):
        run_block(condition, lock.force_release)
    with (
        pytest.raises(GrantLost, match="un-acquired"),
        condition,
        pytest.raises(CallTimeout, match="released its lock"),
    ):
        condition.wait.options(timeout=0.01)()


def test_a_multilock_has_a_block_with_arguments(ensemble: LocalEnsemble) -> None:
    one, two = ensemble.make(Lock), ensemble.make(Lock)
    both = concoord.MultiLock([one, two])
    with pytest.raises(GrantLost, match="1 of 2"):
        run_block(both.holding(timeout=0, ttl=600), lambda: (both.extend(600), two.force_release()))
    ensemble.elsewhere(calling(two._info.object_id, "acquire"))
    with pytest.raises(CallTimeout):
        run_block(both.holding(timeout=0), never)


@BOTH_WAYS
def test_a_block_whose_delivery_was_taken_back_says_so(ensemble: LocalEnsemble, run: Run) -> None:
    jobs = ensemble.make(WorkQueue, 1, 1e-9)
    jobs.put("job")
    with pytest.raises(GrantLost, match="visibility timeout"):
        run(jobs.processing(), jobs.join)


def test_a_queue_that_has_forgotten_a_delivery_does_not_call_it_done(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("concoord_ray.objects.work_queue._MAX_REVOKED", 1)
    taken = _RevokedDeliveries()
    taken.add("1/5", "early")
    taken.add("2/7", "late")
    assert [taken.reason_for(receipt)[:8] for receipt in ("1/5", "2/7", "3/6")] == ["it ended", "late", ""]


class Jobs(WorkQueue[Any]):
    pass


@pytest.mark.parametrize("method", ["ack", "nack"])
def test_a_subclass_of_a_work_queue_sends_only_receipts(ensemble: LocalEnsemble, method: str) -> None:
    jobs = ensemble.make(Jobs)
    jobs.put([])
    delivery = jobs.receive()
    delivery.item.append(each for each in "It cannot be pickled.")
    assert jobs.extend(seconds=5, delivery=delivery) is getattr(jobs, method)(delivery) is True


@each_of()
def test_an_object_is_neither_deleted_nor_reset_while_it_is_held(ensemble: LocalEnsemble, kind: Kind) -> None:
    held = kind.make(ensemble)
    with getattr(held, kind.block)():
        for command in (Delete(held._info.object_id, force=False), Construct(held._info.object_id, "", b"")):
            with pytest.raises(ObjectHeld, match="in use by a test"):
                ensemble.client.call(command)
    concoord.delete(held)


def test_a_forced_deletion_is_a_loss_for_those_who_await_one(ensemble: LocalEnsemble) -> None:
    lock = ensemble.make(Lock)
    token = lock.acquire_fenced()
    lost = ensemble.client.submit(calling(lock._info.object_id, "lost", token), flags=PARKS | AWAITS_LOSS)
    ensemble.settle()
    concoord.delete(lock, force=True)
    assert lost.result(20) is True


@BOTH_WAYS
@pytest.mark.parametrize("deleted", [0, 1])
@pytest.mark.parametrize("has_arguments", [False, True])
def test_a_multilock_that_has_lost_one_lock_by_deletion_releases_the_others(
    ensemble: LocalEnsemble, run: Run, deleted: int, has_arguments: bool
) -> None:
    locks = [ensemble.make(cls) for cls in (Lock, Lock, RLock)]
    every, gone = concoord.MultiLock(locks), locks.pop(deleted)
    with pytest.raises(GrantLost, match=r"MultiLock.*deleted"):
        run(every.holding(ttl=600) if has_arguments else every, lambda: concoord.delete(gone, force=True))
    assert [lock.acquire(blocking=False) and lock.inspect().holders[0].depth for lock in locks] == [1, 1]


@pytest.mark.parametrize("ending", ["delete", "force", "construct"])
def test_a_waiting_multilock_is_not_granted_a_lock_that_is_gone(ensemble: LocalEnsemble, ending: str) -> None:
    held, free = ensemble.make(Lock), ensemble.make(Lock)
    held.acquire()
    waiting = ensemble.client.submit(calling(held._info.object_id, "acquire_all", [free]), flags=PARKS)
    free_id = free._info.object_id
    ensemble.client.call(Construct(free_id, "", b"") if ending == "construct" else Delete(free_id, ending == "force"))
    held.release()
    assert isinstance(waiting.exception(20), NoSuchObject)
    assert not held.locked()


def test_a_condition_is_not_deleted_while_its_shared_lock_is_held(ensemble: LocalEnsemble) -> None:
    condition = ensemble.make(Condition, ensemble.make(Lock))
    with condition, pytest.raises(ObjectHeld):
        concoord.delete(condition)
    concoord.delete(condition)
