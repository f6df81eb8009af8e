"""The watching of ObjectRefs, and the deletion of objects that no process has a handle of; without Ray."""

from __future__ import annotations

import asyncio
import copy
import gc
import os
import pickle
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import ray

from concoord_ray.api.objects.deletion import delete
from concoord_ray.client.pending_call import PendingCall
from concoord_ray.errors import NoSuchObject, OutcomeUnknown, QuorumLost, ResultTooLarge
from concoord_ray.executor.outgoing.call_arguments import encode_arguments
from concoord_ray.objects import Condition, Counter, Lock, Queue
from concoord_ray.on_ray.caller import reference_counting
from concoord_ray.on_ray.caller.object_refs import _is_unseen
from concoord_ray.protocol.commands import Call, Ended, MethodFlag, ObjectInfo
from tests.integration.waiting import until
from tests.support.local import LocalEnsemble, local_ensemble


def test_is_unseen_knows_each_error_of_a_cancelled_or_lost_call() -> None:
    def raised(cause: Exception) -> Any:
        """Return an error as the gateway raises it."""
        error: Any = ray.exceptions.RayTaskError("call", "", cause)
        return error.as_instanceof_cause()

    cancelled = ray.exceptions.TaskCancelledError()
    for error in (
        cancelled,
        raised(cancelled),
        raised(OutcomeUnknown("late")),
        raised(ResultTooLarge("lost")),
        ray.exceptions.ActorDiedError(),
        ray.exceptions.ActorUnschedulableError("its node is gone"),
    ):
        assert _is_unseen(error), error
    assert _is_unseen(ray.exceptions.RayTaskError("collect", "", ray.exceptions.TaskCancelledError()))  # Ray Client's.
    for seen in (None, raised(KeyError("x"))):
        assert not _is_unseen(seen), seen


@pytest.mark.parametrize("is_granted", [False, True])
def test_dropping_a_call_withdraws_it_only_while_it_waits(monkeypatch: pytest.MonkeyPatch, is_granted: bool) -> None:
    """The caller may have seen that the ref was ready before it dropped it."""
    with local_ensemble(monkeypatch) as ensemble:
        lock = ensemble.make(Lock)
        if not is_granted:
            lock.acquire()
        acquiring = Call(lock.concoord_info().object_id, "acquire", "another", encode_arguments((), {}))
        call = PendingCall(acquiring, flags=MethodFlag.PARKS)
        ensemble.client.begin(call)
        assert len(lock.inspect().waiting) == (not is_granted)
        ensemble.client.on_loop(ensemble.client.tracker.drop, call)
        until(lambda: not lock.inspect().waiting)
        assert lock.locked()
        lock.release()
        assert not lock.locked()


# Objects without a name are deleted with their last handle; here in one process, and without Ray.


@pytest.fixture
def here(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalEnsemble]:
    """An ensemble, with Python's garbage collector off."""
    gc.disable()
    with local_ensemble(monkeypatch, **getattr(request, "param", {})) as ensemble:
        yield ensemble
    gc.enable()


def objects(here: LocalEnsemble) -> list[str]:
    """Finish the client's pending work, and return the class names of the objects that exist."""
    for _ in range(3):
        here.settle()
    found: list[tuple[ObjectInfo, Any]] = here.executor.objects.instances()
    return [info.class_name for info, _ in found]


def test_an_object_is_deleted_with_its_last_handle(here: LocalEnsemble) -> None:
    lock, counter = here.make(Lock), here.make(Counter)
    with lock:
        counter.increment()
    assert not lock.locked()
    same = copy.deepcopy([lock])
    del lock
    assert objects(here) == ["Lock", "Counter"]
    same.clear()
    assert objects(here) == ["Counter"]


def test_a_task_registers_a_received_handle_only_once_it_has_had_it_for_a_while(
    here: LocalEnsemble, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reference_counting, "is_resident", lambda: False)
    lock, counter = here.make(Lock), here.make(Counter)
    received = []
    for handle, short_task_s in ((lock, 1000.0), (counter, 0.0)):
        monkeypatch.setattr(reference_counting, "_SHORT_TASK_S", short_task_s)
        received.append(reference_counting.CountedReference(handle.concoord_info().object_id, "a token"))
        received[-1].register(here.client)
    del lock, counter, handle
    assert objects(here) == ["Counter"]  # On Ray, the token would keep the lock.


def test_short_lived_objects_leave_nothing_behind(here: LocalEnsemble) -> None:
    most = 0
    for _ in range(500):
        with here.make(Lock):
            pass
        most = max(most, len(here.executor.objects))
    assert objects(here) == []
    assert most < 250
    assert not here.executor.state.refcounts
    assert not here.client.finalizers


def test_bound_methods_and_with_blocks_keep_their_object(here: LocalEnsemble) -> None:
    increment = here.make(Counter).increment
    with here.make(Lock) as token:
        assert token
        assert objects(here) == ["Counter", "Lock"]
    assert objects(here) == ["Counter"]
    assert increment() == 1


def test_a_pending_call_keeps_its_object(here: LocalEnsemble) -> None:
    async def main() -> None:
        queue = here.make(Queue)
        getting = asyncio.create_task(queue.get.aio())
        putting = queue.put
        del queue
        await asyncio.sleep(0.01)
        assert await asyncio.to_thread(objects, here) == ["Queue"]
        await putting.aio("an item")
        assert await getting == "an item"

    asyncio.run(main())
    assert objects(here) == []


def test_a_lock_without_handles_lives_on_in_the_conditions_that_use_it(here: LocalEnsemble) -> None:
    lock = here.make(Lock)
    first, second = here.make(Condition, lock), here.make(Condition, lock)
    del lock
    assert objects(here) == ["Lock", "Condition", "Condition"]
    here.executor.restore(here.executor.snapshot())
    with first:
        assert second.acquire(blocking=False) is False
    assert second.acquire(blocking=False) is True
    del first, second
    assert objects(here) == []


def test_a_pickled_handle_keeps_its_object_for_good(here: LocalEnsemble) -> None:
    counter = here.make(Counter)
    text = pickle.dumps(counter)
    del counter
    here.client.close()
    assert [info.class_name for info, _ in here.executor.objects.instances()] == ["Counter"]
    assert pickle.loads(text).name is None


class Token:
    """Stands for an ObjectRef."""


def test_a_shared_object_is_deleted_with_its_last_handle_anywhere(
    here: LocalEnsemble, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Sender and receivers are all in this process, which keeps the object for each of them."""
    told: list[Callable[[], None]] = []

    def new_token(dropped: Callable[[], None]) -> Token:
        told.append(dropped)
        return Token()

    monkeypatch.setattr(reference_counting, "counts_references", lambda: True)
    monkeypatch.setattr(reference_counting, "new_token", new_token)
    monkeypatch.setattr(reference_counting, "before_disconnect", lambda _: None)
    counter = here.make(Counter)
    text = pickle.dumps(counter)
    del counter
    assert objects(here) == ["Counter"]
    first, second, unused = (pickle.loads(text) for _ in range(3))
    assert [first.increment(), second.increment()] == [1, 2]
    del unused
    told.pop()()
    assert objects(here) == ["Counter"]
    del first
    assert objects(here) == ["Counter"]
    assert second.increment() == 3
    del second
    assert objects(here) == []


@pytest.mark.parametrize("here", [{"quorum_timeout_s": 0.5}], indirect=True)
def test_pickling_a_handle_without_a_leader_raises_quorum_lost(here: LocalEnsemble) -> None:
    counter = here.make(Counter)
    here.lead(leads=False)
    with pytest.raises(QuorumLost, match="cannot be given to others"):
        pickle.dumps(counter)
    here.lead()
    assert counter.increment() == 1


def test_a_fork_keeps_existing_objects_until_the_job_ends(here: LocalEnsemble, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reference_counting, "current_job", lambda: "blue/01")
    monkeypatch.setattr(reference_counting, "watch_end", lambda *_: None)
    monkeypatch.setattr("concoord_ray.on_ray.caller.reference_counting.connections", lambda: [here])
    lock = here.make(Lock)
    child = os.fork()
    if not child:
        os._exit(0)
    os.waitpid(child, 0)
    after = here.make(Counter)
    del lock, after
    assert objects(here) == ["Lock"]
    here.client.call(Ended(("blue/01",)))
    assert objects(here) == []


def test_a_handle_that_a_forked_child_pickles_keeps_its_object_for_good(here: LocalEnsemble) -> None:
    lock: Any = here.make(Lock)
    lock._counted_ref._pid = 0  # As if it were inherited.
    pickle.dumps(lock)
    del lock
    assert objects(here) == ["Lock"]


def test_an_object_outlives_the_expired_session_of_its_process(here: LocalEnsemble) -> None:
    first, second = here.make(Counter), here.make(Counter)
    here.expire()
    assert first.increment() == 1
    del first
    assert objects(here) == ["Counter"]
    here.client.close()
    assert not here.executor.objects.instances()
    del second


def test_an_object_is_deleted_once_there_is_a_leader_again(here: LocalEnsemble) -> None:
    lock = here.make(Lock)
    here.lead(leads=False)
    del lock
    assert objects(here) == ["Lock"]
    here.lead()
    assert objects(here) == []


def test_calling_a_deleted_object_raises_no_such_object(here: LocalEnsemble) -> None:
    counter = here.make(Counter)
    delete(counter)
    with pytest.raises(NoSuchObject):
        counter.increment()
    del counter
    assert objects(here) == []
