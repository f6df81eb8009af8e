"""Cancellation-safe ``ObjectRef``s: cancelling ``await sem.acquire.remote()`` cancels the call and undoes its grant.

Ray does not report that the await of an ordinary ref was cancelled, so the grant (a lock, a permit or a queue's item)
would go to a caller that is gone. An acquire therefore returns a subclass with a custom ``__await__``, which reads the
result directly from this process's client.

A ref can have other readers: another task that awaits it, a ``ray.get``, or a call that was passed the ref. A grant may
be undone only if no reader can have seen it, and Ray does not report reads. So the result is **published** (set as the
ref's value) only when no await remains that could be cancelled:

- If no asyncio task awaits the ref when the reply arrives, or is about to, the result is published at once.
- Otherwise it is published when one of the awaiting tasks has woken up and consumed it.
- If an awaiting task is cancelled before that, the call is cancelled, and every reader gets TaskCancelledError.
- A ``gather`` of such refs consumes their results only when it returns. If it fails instead, the calls are cancelled.

This wait has no timeout: a blocked event loop may have a cancellation pending, and would then lose the item. The cost
is that a loop deadlocks, with a warning, if it blocks in ``ray.get`` on a ref that one of its tasks awaits.

An acquire that is granted before ``.remote()`` returns follows the same rules, but its ref (``GrantRef``) needs no task
on the gateway, the per-node actor that normally supplies refs.

The ref of a release, which is never cancelled, uses the same ``__await__`` only for speed. So does ``AnsweredRef``.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
import weakref
from abc import abstractmethod
from collections.abc import Callable, Generator
from functools import partial
from typing import Any

import ray
from typing_extensions import override

from concoord_ray.client.caller_names import current_task
from concoord_ray.client.calls import is_result
from concoord_ray.client.client_thread import Client
from concoord_ray.client.gathered_calls import find_gather
from concoord_ray.client.pending_call import ACQUIRES, PendingCall
from concoord_ray.client.sleep_and_wake import waker_of
from concoord_ray.errors import UnreadableValue
from concoord_ray.on_ray.ray_private.ref_counts import RefAlias
from concoord_ray.on_ray.ray_private.refs_without_tasks import TasklessRefs
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import Outcome
from concoord_ray.protocol.net.loop_logs import loop_safe_logger

logger = loop_safe_logger(__name__)

#: A warning is logged if an awaiting task has not woken up this long after its result arrived.
_WARN_AFTER_S = 3.0
#: ``.remote()`` returns its ref within this time, unless it was interrupted.
_RETURNED_WITHIN_S = 3.0
#: A ref created on an event loop is not published for this long, to give the calling code time to await it.
_NEW_FOR_S = 0.002
_CANCELLED = (
    "An await of this ref was cancelled, as by asyncio.wait_for or a failed gather, and that has cancelled its call. "
    "To await the ref again after a timeout, write asyncio.wait_for(asyncio.shield(ref), seconds). The call then goes "
    "on, so what it takes is lost unless you do read the ref."
)
_GONE_BACK = (
    "This process could not unpickle the item of this ref, so the item has gone back to its queue, and the ref cannot "
    "be passed on. Call get again, and pass that ref on without reading it."
)
_NOT_CONSUMED = (
    "The result of %s.remote() has waited for %g s, because the event loop that awaits it is blocked or stopped. "
    "Nothing is lost, but no other reader of the ref gets the result until that loop goes on. If the loop itself waits "
    "in ray.get or ray.wait for this ref, it hangs: write 'await ref' there."
)
_TOO_LATE_TO_UNDO = (
    "An await of %s.remote() was cancelled when others may have read the ref already, so this process keeps what the "
    "call has got. With .aio(), a cancellation is never too late."
)


class _Decision:
    """A write-once boolean: the first proposal wins. It is lock-free, since the client's loop must never block."""

    __slots__ = ("_answers",)

    def __init__(self) -> None:
        self._answers: dict[None, bool] = {}

    @property
    def is_made(self) -> bool:
        """Whether any thread has decided."""
        return bool(self._answers)

    def propose(self, *, answer: bool) -> bool:
        """Set the decision to ``answer`` unless it is already made, and return the decision."""
        return self._answers.setdefault(None, answer)


class _Grace:
    """The grace period of the refs that one step of an event loop creates, in which that step may yet await them.

    They share it, since ``gather(a.acquire.remote(), b.acquire.remote())`` awaits nothing until both calls are made.
    """

    #: When it ends, by ``time.monotonic``.
    until_s = 0.0


class _LoopStep(threading.local):
    grace: _Grace | None = None


_step = _LoopStep()


def extend_grace() -> _Grace:
    """Extend the grace period of this step's refs until a new ref is returned. It is empty outside of event loops."""
    loop = asyncio._get_running_loop()
    if loop is None:
        return _Grace()
    now_s = time.monotonic()
    grace = _step.grace
    if grace is None or grace.until_s < now_s:
        grace = _step.grace = _Grace()
        loop.call_soon(setattr, _step, "grace", None)
    grace.until_s = now_s + _RETURNED_WITHIN_S
    return grace


class AwaitedResult:
    """Delivers one call's result first to the asyncio tasks that await its ref, and then publishes it to the ref."""

    def __init__(self, client: Client, call: PendingCall) -> None:
        self._client = client
        self.call = call
        #: A placeholder call that is never sent. The ref resolves to its outcome, so completing it publishes a result.
        self.published = PendingCall(call.command)
        #: Whether the result may be published. A ``_Decision`` is write-once; a cancelled await proposes False.
        self._is_published = _Decision()
        #: Whether an await consumes the result. False if ``ray.cancel`` or a Ray error resolved the ref before that.
        self._is_consumed = _Decision()
        #: One wake-up callback for each task that awaits the ref.
        self._wakers: list[Callable[[PendingCall], None]] = []
        #: Whether asyncio has just been given the ref, so that a task is about to await it.
        self._is_expected = False
        self._grace = extend_grace()
        #: While publication is deferred: the timer for the next check, or for the warning.
        self._timer: asyncio.TimerHandle | None = None

    def subscribe(self) -> None:
        """Subscribe to the call's completion, which may already have happened."""
        self.call.on_end = self._ended  # Before reading ``outcome``: ``end`` sets ``outcome``, then reads ``on_end``.
        if self.call.outcome is not None:
            self._ended(self.call)

    def mark_returned(self) -> None:
        """Record that ``.remote()`` is about to return the ref, which starts the grace period for awaiting it."""
        self._grace.until_s = min(self._grace.until_s, time.monotonic() + _NEW_FOR_S)

    def expect_await(self) -> None:
        """Defer publication for an asyncio task that has been created for the ref, but has not started yet."""
        loop = asyncio._get_running_loop()
        if loop is not None and self.published.outcome is None:
            self._is_expected = True
            if self._is_new:  # A ``gather`` goes on to the step's other refs.
                self._grace.until_s = time.monotonic() + _NEW_FOR_S
            # The task starts in the loop's next iteration. If none does, the ref was only inspected.
            loop.call_soon(loop.call_soon, self._stop_expecting)

    def wait(self, on_gather_end: Callable[[bool], None]) -> Generator[Any, None, bool]:
        """Await the call's completion, as the body of a ref's ``__await__``.

        Return True if this task may consume the result directly, and False if it must read an error from the ref.
        Waking up with a grant commits to publishing it, unless another task's await was cancelled first. In a
        ``gather``, that decision is left to ``on_gather_end``.
        """
        call = self.call
        loop = asyncio.get_running_loop()
        ended = loop.create_future()
        wake = partial(waker_of(loop).wake, ended)
        self._wakers.append(wake)  # Before reading ``outcome``, or a reply on another thread could be missed.
        try:
            if call.outcome is None:
                yield from ended.__await__()
            elif self._is_new:  # ``.remote()`` has only just returned this ref.
                # ``.remote()`` may have blocked the loop. Yield once, so that a pending cancellation is delivered while
                # the grant can still be undone.
                yield
        except asyncio.CancelledError:
            # Decide before unregistering the waker. Otherwise a reply that arrived in between would be published.
            if call.flags & ACQUIRES and not call.is_gathered:
                self._is_published.propose(answer=False)
            self._wakers.remove(wake)
            raise
        except BaseException:  # The coroutine was closed, and leaves the result to the ref's other readers.
            self._wakers.remove(wake)
            self._retry_publish()
            raise
        has_grant = call.flags & ACQUIRES and is_result(call.outcome)
        is_gathered = has_grant and self._hold_for_gather(on_gather_end)
        self._wakers.remove(wake)
        if is_gathered or not has_grant:
            return is_result(call.outcome)
        return self.consume()

    def _hold_for_gather(self, on_gather_end: Callable[[bool], None]) -> bool:
        """Defer publication until the ``gather`` that reads this result has ended. Return False if there is none."""
        call = self.call
        # A user's method may have no grant to undo. Its result would then be lost, although the ref could keep it.
        if call.is_gathered or call.about is None or call.about.about.module:
            return False
        gather = find_gather()
        if gather is None:
            return False
        # Any other child of the ``gather`` could depend on this ref's value, as a task does that is passed the ref.
        if self._is_published.is_made or not all(issubclass(kind, CancellableAwait) for kind in gather.coroutine_types):
            if self._is_published.propose(answer=True):
                gather.on_end(self._warn_if_discarded)
            return False
        if not self._client.gather_quota.reserve(gather, call):
            return False
        call.is_gathered = self._is_consumed.propose(answer=True)  # False if a Ray error has resolved the ref.
        if call.is_gathered:
            gather.on_end(on_gather_end)
        return call.is_gathered

    def _warn_if_discarded(self, is_returned: bool) -> None:  # noqa: FBT001
        if not is_returned:
            logger.warning(_TOO_LATE_TO_UNDO, self._method)

    def consume(self) -> bool:
        """Commit to the grant, and have it published. Return False if the call was cancelled first."""
        if not self._is_published.propose(answer=True):  # The first proposal wins, and is returned.
            return False
        self._retry_publish()
        return self._is_consumed.propose(answer=True)  # False if a Ray error has resolved the ref meanwhile.

    def give_up_gather(self) -> bool:
        """Handle a ``gather`` that has discarded the result. Return whether the grant can be undone."""
        is_unpublished = not self._is_published.propose(answer=False)
        self.call.is_received = not is_unpublished  # First, or the reply could be acknowledged before the ``Cancel``.
        self.call.is_gathered = False
        return is_unpublished

    def share(self) -> bool:
        """Commit to publishing, since a reader is about to see the result. Return False if already cancelled."""
        return self._is_published.propose(answer=True)

    def cancel_await(self) -> bool:
        """Cancel an acquire whose await was cancelled, and return whether the call is cancelled.

        All readers of the ref then get TaskCancelledError. If the result is already published, a reader may have seen
        the grant, so this process keeps the grant.
        """
        # Imported lazily, to keep a process's first call fast.
        from concoord_ray.runtime.pickling.interface.values import encode_exception  # noqa: PLC0415

        if not self.call.flags & ACQUIRES or self.call.is_gathered:  # A ``gather`` may be about to return the grant.
            return False
        if not self._is_published.propose(answer=False):  # The first proposal wins, so this means not published.
            self._client.cancel(self.call)
            error = encode_exception(ray.exceptions.TaskCancelledError(None, _CANCELLED))
            self._client.on_loop(self.published.end, Reply(0, 0, Outcome.RAISED, error))
            return True
        if is_result(self.call.outcome) and not self._is_consumed.is_made:  # No await got the grant: it may leak.
            logger.warning(_TOO_LATE_TO_UNDO, self._method)
        return False

    def resolved(self) -> None:
        """Handle the ref's resolution. If it resolved to a Ray error and no await got the result, cancel the call."""
        if self.published.is_received or self._is_consumed.propose(answer=False):
            self.call.is_received = True
        else:
            self._client.cancel(self.call)

    @property
    def is_decided(self) -> bool:
        """Whether the result is certain to be published, or certain not to be."""
        return self._is_published.is_made

    @property
    def _method(self) -> str:
        return getattr(self.call.command, "method", "a call")

    @property
    def _is_new(self) -> bool:
        return time.monotonic() < self._grace.until_s

    @property
    def _is_awaited(self) -> bool:
        """Read this after ``_is_new``: another thread moves the ref from new to expected to awaited, in that order."""
        return self._is_expected or bool(self._wakers) or self.call.is_gathered

    def _stop_expecting(self) -> None:
        self._is_expected = False
        self._retry_publish()

    def _retry_publish(self) -> None:
        """Retry a deferred publication, because one of the reasons to defer it no longer applies."""
        if self.call.outcome is not None and self.published.outcome is None:
            self._client.on_loop_unordered(self._publish_unless_awaited)

    def _ended(self, call: PendingCall) -> None:
        for wake in tuple(self._wakers):
            wake(call)
        if call.flags & ACQUIRES and is_result(call.outcome) and (self._is_new or self._is_awaited):
            self._client.on_loop_unordered(self._publish_unless_awaited)
        else:
            self._publish()

    def _publish_unless_awaited(self) -> None:
        self._stop_timer()
        if self._is_published.is_made:
            self._publish()
        elif self._is_new:
            self._timer = self._client.on_loop_later(_NEW_FOR_S, self._publish_unless_awaited)
        elif self._is_awaited:
            self._timer = self._client.on_loop_later(_WARN_AFTER_S, self._warn_if_held)
        else:
            self._publish()

    def _warn_if_held(self) -> None:
        if not self._is_published.is_made and not self.call.is_gathered:
            logger.warning(_NOT_CONSUMED, self._method, _WARN_AFTER_S)

    def _publish(self) -> None:
        self._stop_timer()
        if self._is_published.propose(answer=True):
            assert self.call.outcome is not None
            self.published.end(self.call.outcome)

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


class CancellableAwait:
    """A mixin for refs that report every cancelled await to their ``AwaitedResult``.

    ``asyncio.gather`` and ``asyncio.wait_for`` wrap a ref in a new task, which may be cancelled before it starts. So
    the ref also implements the coroutine protocol: asyncio then runs the ref itself as that task, and throws the
    cancellation into it.
    """

    __slots__ = ()

    _result: AwaitedResult
    #: The running ``__await__`` generator of each task that uses this ref as its coroutine.
    _awaits: dict[object, Generator[Any, None, Any]]

    def mark_returned(self) -> None:
        """Record that ``.remote()`` is about to return this ref."""
        self._result.mark_returned()

    @abstractmethod
    def _await_result(self) -> Generator[Any, None, Any]:
        """Await the call's result."""

    def _cancel_await(self) -> None:
        self._result.cancel_await()

    def _on_gather_end(self, is_returned: bool) -> None:  # noqa: FBT001
        if is_returned:
            self._consume()
            self._result.call.is_gathered = False
        elif self._result.give_up_gather():
            self._cancel_await()

    def _consume(self) -> None:
        self._result.consume()

    def __await__(self) -> Generator[Any, None, Any]:
        try:
            return (yield from self._await_result())
        except asyncio.CancelledError:
            self._cancel_await()
            raise

    @property
    def _asyncio_future_blocking(self) -> None:
        """None, meaning "not a future". ``asyncio.isfuture`` reads this just before the ref is wrapped in a task."""
        self._result.expect_await()

    def send(self, value: None) -> Any:
        """Advance the current task's await by one step."""
        task = current_task()
        steps = self._awaits.pop(task, None) or self.__await__()
        awaited = steps.send(value)
        self._awaits[task] = steps
        return awaited

    def throw(self, error: Any, *_: object) -> Any:
        """Raise an exception in the current task's await, which may not have started. The await is never resumed."""
        steps = self._awaits.pop(current_task(), None)
        if steps is not None:
            return steps.throw(error)
        if isinstance(error, asyncio.CancelledError):
            self._cancel_await()
        raise error

    def close(self) -> None:
        """Do nothing: other tasks may still await the ref."""


class AwaitedRef(CancellableAwait, RefAlias):
    """The ref of an acquire or a release. It differs from the original ref only in its await."""

    __slots__ = ("_awaits", "_result")

    def __init__(self, ref: ray.ObjectRef[Any], result: AwaitedResult) -> None:
        super().__init__(ref)
        self._result = result
        self._awaits = {}

    @override
    def on_passed(self) -> None:
        _keep_item_in_ref(self._result.call)

    @override
    def _await_result(self) -> Generator[Any, None, Any]:
        may_consume = yield from self._result.wait(self._on_gather_end)
        return self._result.call.result() if may_consume else (yield from self.original.__await__())

    @override
    def _cancel_await(self) -> None:
        if self._result.cancel_await():
            self.original.future()  # This counts as reading the ref's error, which Ray would otherwise print.

    def follow_pending_cancellation(self) -> None:
        """Cancel the call if a cancellation of the current task has reached the blocked loop. Needs Python 3.11.

        A recursive ``ray.cancel`` that came before this ref existed has missed the call, and the task may never await
        the ref itself.
        """
        task: Any = current_task()
        if task is not None:
            count = task.cancelling()
            task.get_loop().call_soon(lambda: task.cancelling() > count and self._cancel_await())


class AnsweredRef(RefAlias):
    """A resolved ref of a call that neither acquires nor releases. It skips the thread switch of Ray's await."""

    __slots__ = ("_call",)

    def __init__(self, ref: ray.ObjectRef[Any], call: PendingCall) -> None:
        super().__init__(ref)
        self._call = call

    def _wait(self) -> Generator[Any, None, None]:
        yield  # Otherwise a loop of such calls would starve other tasks.

    def __await__(self) -> Generator[Any, None, Any]:
        yield from self._wait()
        with contextlib.suppress(Exception):  # The original ref raises the error, wrapped as Ray does.
            result = self._call.result()
            if not isinstance(result, ray.exceptions.RayError):  # Ray raises these even if a method returns them.
                return result
        return (yield from self.original.__await__())


class ItemRef(RefAlias):
    """A resolved ref of an acquire whose pickled item may yet prove unreadable (``client.unreadable_items``)."""

    __slots__ = ("_call",)

    def __init__(self, ref: ray.ObjectRef[Any], call: PendingCall) -> None:
        super().__init__(ref)
        self._call = call

    @override
    def on_passed(self) -> None:
        _keep_item_in_ref(self._call)


def _keep_item_in_ref(call: PendingCall) -> None:
    """Prevent a call's item from going back to its queue. Raises UnreadableValue if it has gone back already."""
    if call.decide_item(goes_back=False):
        raise UnreadableValue(_GONE_BACK)


class GrantRef(AwaitedRef):
    """The ref of an acquire that was granted before ``.remote()`` returned. This process sets the ref's value itself.

    Code that awaits or pickles the ref publishes on its own thread. So the client's thread seldom has to call Ray,
    which in a worker can stop without notice. ``ray.cancel`` does nothing, since the call has succeeded.

    Dropping the ref before it is published releases the grant, like dropping a gateway's ref before the reply. But the
    grant stays if a later call got its reply before the drop, since the caller may then rely on the grant. The item of
    a ``get_nowait`` stays removed too.
    """

    __slots__ = ("__weakref__", "_status_reply", "_taskless_refs")

    def __init__(self, client: Client, call: PendingCall, taskless_refs: TasklessRefs, value: Any) -> None:
        """Create an empty ref that gets ``value`` when it is published. If it was dropped by then, undo the grant."""
        result = AwaitedResult(client, call)
        super().__init__(taskless_refs.empty(), result)
        self._taskless_refs = taskless_refs
        self._status_reply = status_reply = taskless_refs.status_reply_with(value)  # The value in Ray's wire format.
        key = self.binary()
        answer_count = client.tracker.answer_count  # The number of replies that this process has received.
        may_be_relied_on = False

        def dropped() -> None:
            # A later call's reply may have shown the caller that it holds the grant. The grant must then stay.
            nonlocal may_be_relied_on
            may_be_relied_on = call.discards_item or client.tracker.answer_count != answer_count

        def publish(published: PendingCall) -> None:
            if published.outcome is not call.outcome or call.is_received:  # Cancelled, or already delivered.
                return
            with taskless_refs.in_use() as is_open:  # False once ``ray.shutdown`` has begun.
                if is_open and taskless_refs.is_referenced(key):  # Also by a task that has the ref as an argument.
                    taskless_refs.fill(key, status_reply)
                    call.is_received = True
            if may_be_relied_on:
                call.is_received = True
            elif not call.is_received:
                client.cancel(call)

        weakref.finalize(self, dropped)
        result.published.on_end = publish
        result.subscribe()

    @override
    def shared(self) -> ray.ObjectRef[Any]:
        if not self._result.share():
            failure = ray.exceptions.RayTaskError("", _CANCELLED, ray.exceptions.TaskCancelledError(None, _CANCELLED))
            return self._taskless_refs.fill(self.binary(), self._taskless_refs.status_reply_with(failure))
        ready = self._taskless_refs.fill(self.binary(), self._status_reply)
        self._result.call.is_received = True
        return ready

    @override
    def _await_result(self) -> Generator[Any, None, Any]:
        may_consume = yield from self._result.wait(self._on_gather_end)
        if not may_consume:
            return (yield from self.shared().__await__())
        if self._result.is_decided:  # Otherwise a ``gather`` holds the result.
            self.shared()
        return self._result.call.result()

    @override
    def _consume(self) -> None:
        super()._consume()
        self.shared()

    @override
    def _cancel_await(self) -> None:
        if self._result.cancel_await():
            self.shared().future()  # Mark the ref's error as read, so that Ray does not print it.
