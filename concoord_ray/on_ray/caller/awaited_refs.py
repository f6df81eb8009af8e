"""``await sem.acquire.remote()``: take the result from this process's session, and cancel the call with the await.

Ray tells nobody that the await of an ordinary ref was cancelled, so the permit would go to a caller that is gone. The
ref of an acquire is therefore of a subclass, whose await is ours.

A ref can have other readers: another task that awaits it, a ``ray.get``, or a call that was given the ref. A grant may
be undone only if none of them can have seen it, and Ray does not tell who has. So the result is **published**, which
means that the ref gets it, only when no await is left that could be cancelled:

- If no task awaits the ref when the reply arrives, or is about to, the result is published at once.
- Otherwise it is published when one of those tasks has woken up and taken it.
- If one of them is cancelled before that, the call is cancelled, and every reader gets TaskCancelledError.

No timer ends that wait: a blocked event loop may have a timeout pending, and would then lose the item. The price is
that a loop hangs if it blocks in ``ray.get`` of a ref that one of its tasks awaits. A warning says so.

A grant that has come before ``.remote()`` returns follows the same rules, but needs no task of the gateway
(``GrantRef``).

The ref of a release has the same await, only because that is faster. A release is never cancelled.
Speed is also the only reason for ``AnsweredRef``.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
import weakref
from abc import abstractmethod
from collections.abc import Callable, Generator
from functools import partial
from typing import Any

import ray
from typing_extensions import override

from concoord_ray.client.calls import is_result
from concoord_ray.client.client_thread import Client
from concoord_ray.client.pending_call import TAKES, PendingCall
from concoord_ray.client.sleep_and_wake import waker_of
from concoord_ray.on_ray.ray_private.ref_counts import RefAlias
from concoord_ray.on_ray.ray_private.refs_without_tasks import OwnRefs
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import Outcome
from concoord_ray.protocol.net.loop_logs import loop_safe_logger

logger = loop_safe_logger(__name__)

#: A warning is logged if a task has not woken up this long after its result has come.
_WARN_AFTER_S = 3.0
#: ``.remote()`` returns its ref within this time, unless it was interrupted.
_HANDED_OUT_WITHIN_S = 3.0
#: A ref that is made on an event loop is not published for this time. Its maker has yet to say whether it awaits it.
_NEW_FOR_S = 0.002
_CANCELLED = (
    "An await of this ref was cancelled, as by asyncio.wait_for, and that has cancelled its call. To await the ref "
    "again after a timeout, write asyncio.wait_for(asyncio.shield(ref), seconds). The call then goes on, so what it "
    "takes is lost unless you do read the ref."
)
_NOT_TAKEN = (
    "The result of %s.remote() has waited for %g s, because the event loop that awaits it is blocked or stopped. "
    "Nothing is lost, but no other reader of the ref gets the result until that loop goes on. If the loop itself waits "
    "in ray.get or ray.wait for this ref, it hangs: write 'await ref' there."
)
_TOO_LATE_TO_UNDO = (
    "An await of %s.remote() was cancelled when others may have read the ref already, so this process keeps what the "
    "call has got. With .aio(), a cancellation is never too late."
)


class _Decision:
    """A yes or a no that the first thread to ask decides. It has no lock, since the client's loop must never wait."""

    __slots__ = ("_answers",)

    def __init__(self) -> None:
        self._answers: dict[None, bool] = {}

    @property
    def is_made(self) -> bool:
        """Whether any thread has decided."""
        return bool(self._answers)

    def propose(self, *, answer: bool) -> bool:
        """Decide for ``answer`` unless there is a decision already, and return the decision."""
        return self._answers.setdefault(None, answer)


class AwaitedResult:
    """The result of one call, on its way to the tasks that await the call's ref, and from there to the ref itself."""

    def __init__(self, client: Client, call: PendingCall) -> None:
        self._client = client
        self.call = call
        #: A call that is never sent. It ends with what the ref's readers get, so the ref has to follow this one.
        self.published = PendingCall(call.command)
        #: No means that a cancelled await has come first.
        self._is_published = _Decision()
        #: Whether an await gets the result. No means that ``ray.cancel``, or an error of Ray, has come first.
        self._is_taken = _Decision()
        #: A function for each task that awaits the ref, which wakes that task.
        self._wakers: list[Callable[[PendingCall], None]] = []
        #: Whether asyncio has just been given the ref, so that a task is about to await it.
        self._is_expected = False
        #: Until this time, by ``time.monotonic``, the code that has made the call may be about to await the ref.
        self._is_new_until_s = 0.0 if asyncio._get_running_loop() is None else time.monotonic() + _HANDED_OUT_WITHIN_S
        #: While the result is held: the timer for the next look at it, or for the warning.
        self._timer: asyncio.TimerHandle | None = None

    def follow(self) -> None:
        """Begin to follow the call, which may have ended already."""
        self.call.on_end = self._ended  # Before reading ``ending``: ``end`` sets ``ending``, then reads ``on_end``.
        if self.call.ending is not None:
            self._ended(self.call)

    def hand_out(self) -> None:
        """Note that ``.remote()`` is about to return the ref."""
        self._is_new_until_s = min(self._is_new_until_s, time.monotonic() + _NEW_FOR_S)

    def expect_await(self) -> None:
        """Hold the result for a task that has yet to take its first step."""
        loop = asyncio._get_running_loop()
        if loop is not None and self.published.ending is None:
            self._is_expected = True
            # That step comes in the loop's next round. If there is none, somebody has only looked at the ref.
            loop.call_soon(loop.call_soon, self._expect_no_more)

    def wait(self) -> Generator[Any, None, bool]:
        """Await the call's end. Return True if this task may take the result, and False if the ref has an error."""
        call = self.call
        loop = asyncio.get_running_loop()
        ended = loop.create_future()
        wake = partial(waker_of(loop).wake, ended)
        self._wakers.append(wake)  # Before reading ``ending``, for the same reason as in ``follow``.
        try:
            if call.ending is None:
                yield from ended.__await__()
            elif self._is_new:
                # ``.remote()`` may have blocked the loop. Let other tasks run, and let a cancellation that has come
                # meanwhile arrive while the grant can still go back.
                yield
        except asyncio.CancelledError:
            # Decide while this task still counts as awaiting. A reply that came just after would be published.
            if call.flags & TAKES:
                self._is_published.propose(answer=False)
            self._wakers.remove(wake)
            raise
        except BaseException:  # The coroutine was closed, and leaves the result to the ref's other readers.
            self._wakers.remove(wake)
            self._look_again()
            raise
        self._wakers.remove(wake)
        if not is_result(call.ending) or not call.flags & TAKES:
            return is_result(call.ending)
        if not self._is_published.propose(answer=True):
            return False
        self._look_again()
        return self._is_taken.propose(answer=True)

    def share(self) -> bool:
        """Rule out a later cancellation, since a reader is about to see the result. Return False if one has come."""
        return self._is_published.propose(answer=True)

    def cancel_await(self) -> bool:
        """Handle a cancelled await: cancel the call, unless a reader may have seen its result. Return whether it is."""
        # At the top, this import would slow every first call.
        from concoord_ray.runtime.pickling.values.exceptions import encode_exception  # noqa: PLC0415

        if not self.call.flags & TAKES:
            return False
        if not self._is_published.propose(answer=False):
            self._client.cancel(self.call)
            error = encode_exception(ray.exceptions.TaskCancelledError(None, _CANCELLED))
            self._client.on_loop(self.published.end, Reply(0, 0, Outcome.RAISED, error))
            return True
        if is_result(self.call.ending) and not self._is_taken.is_made:
            logger.warning(_TOO_LATE_TO_UNDO, self._method)
        return False

    def resolved(self) -> None:
        """Handle that the ref has resolved. If that was to an error of Ray, and no await has the result, cancel."""
        if self.published.is_taken or self._is_taken.propose(answer=False):
            self.call.is_taken = True
        else:
            self._client.cancel(self.call)

    @property
    def _method(self) -> str:
        return getattr(self.call.command, "method", "a call")

    @property
    def _is_new(self) -> bool:
        return time.monotonic() < self._is_new_until_s

    @property
    def _is_awaited(self) -> bool:
        """Ask this after ``_is_new``. On another thread, a ref is first new, then expected, and then awaited."""
        return self._is_expected or bool(self._wakers)

    def _expect_no_more(self) -> None:
        self._is_expected = False
        self._look_again()

    def _look_again(self) -> None:
        """Handle that a reason to hold the result is gone."""
        if self.call.ending is not None and self.published.ending is None:
            self._client.on_loop_unordered(self._publish_unless_awaited)

    def _ended(self, call: PendingCall) -> None:
        for wake in tuple(self._wakers):
            wake(call)
        if call.flags & TAKES and is_result(call.ending) and (self._is_new or self._is_awaited):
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
        if not self._is_published.is_made:
            logger.warning(_NOT_TAKEN, self._method, _WARN_AFTER_S)

    def _publish(self) -> None:
        self._stop_timer()
        if self._is_published.propose(answer=True):
            assert self.call.ending is not None
            self.published.end(self.call.ending)

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


class NoticesCancellation:
    """A base for refs with an ``AwaitedResult``, which tells that of each await that is cancelled.

    ``asyncio.gather`` and ``asyncio.wait_for`` put a ref into a new task, which may be cancelled before it has begun to
    await. So the ref is a coroutine too: asyncio then runs it as that task, and throws the cancellation into it.
    """

    __slots__ = ()

    _result: AwaitedResult
    #: The await of each task that runs this ref as its coroutine.
    _awaits: dict[object, Generator[Any, None, Any]]

    def hand_out(self) -> None:
        """Note that ``.remote()`` is about to return this ref."""
        self._result.hand_out()

    @abstractmethod
    def _await_result(self) -> Generator[Any, None, Any]:
        """Await the call's result."""

    def _cancel_await(self) -> None:
        self._result.cancel_await()

    def __await__(self) -> Generator[Any, None, Any]:
        try:
            return (yield from self._await_result())
        except asyncio.CancelledError:
            self._cancel_await()
            raise

    @property
    def _asyncio_future_blocking(self) -> None:
        """None says that this is no future. ``asyncio.isfuture`` asks that just before asyncio makes a task of it."""
        self._result.expect_await()

    def send(self, value: None) -> Any:
        """Take the next step of the running task."""
        task = asyncio.current_task()
        steps = self._awaits.pop(task, None) or self.__await__()
        awaited = steps.send(value)
        self._awaits[task] = steps
        return awaited

    def throw(self, error: Any, *_: object) -> Any:
        """Raise an exception in the running task's await, which may not have begun. It never goes on after that."""
        steps = self._awaits.pop(asyncio.current_task(), None)
        if steps is not None:
            return steps.throw(error)
        if isinstance(error, asyncio.CancelledError):
            self._cancel_await()
        raise error

    def close(self) -> None:
        """Do nothing: other tasks may still await the ref."""


class AwaitedRef(NoticesCancellation, RefAlias):
    """The ref of an acquire or a release. It differs from the original ref only in its await."""

    __slots__ = ("_awaits", "_result")

    def __init__(self, ref: ray.ObjectRef[Any], result: AwaitedResult) -> None:
        super().__init__(ref)
        self._result = result
        self._awaits = {}

    @override
    def _await_result(self) -> Generator[Any, None, Any]:
        may_take = yield from self._result.wait()
        return self._result.call.result() if may_take else (yield from self.original.__await__())

    @override
    def _cancel_await(self) -> None:
        if self._result.cancel_await():
            self.original.future()  # This counts as reading the ref's error, which Ray would otherwise print.

    def follow_pending_cancellation(self) -> None:
        """Cancel the call if a cancellation of the current task has reached the blocked loop. Needs Python 3.11.

        A recursive ``ray.cancel`` that came before this ref existed has missed the call, and the task may never await
        the ref itself.
        """
        task: Any = asyncio.current_task()
        if task is not None:
            count = task.cancelling()
            task.get_loop().call_soon(lambda: task.cancelling() > count and self._cancel_await())


class AnsweredRef(RefAlias):
    """A ref that has its value, of a call that neither takes nor releases. Ray's await would wake another thread."""

    __slots__ = ("_call",)

    def __init__(self, ref: ray.ObjectRef[Any], call: PendingCall) -> None:
        super().__init__(ref)
        self._call = call

    def __await__(self) -> Generator[Any, None, Any]:
        yield  # Or a loop of such calls would never let another task run.
        with contextlib.suppress(Exception):  # The original raises it in Ray's form.
            result = self._call.result()
            if not isinstance(result, ray.exceptions.RayError):  # Ray raises these even if a method returns them.
                return result
        return (yield from self.original.__await__())


class GrantRef(AwaitedRef):
    """The ref of a call that has got its grant before ``.remote()`` returns. This process publishes the value itself.

    Code that awaits or pickles the ref publishes on its own thread. So the client's thread seldom has to use Ray, which
    in a worker stops without notice. ``ray.cancel`` does nothing, since the call has succeeded.

    A ref that is dropped before it is published gives the grant back, like a gateway's ref that is dropped before the
    reply. But the grant stays if a later call was answered before the drop, since the caller may then rely on it.
    """

    __slots__ = ("__weakref__", "_answer", "_own_refs")

    def __init__(self, client: Client, call: PendingCall, own_refs: OwnRefs, value: Any) -> None:
        result = AwaitedResult(client, call)
        super().__init__(own_refs.empty(), result)
        self._own_refs = own_refs
        self._answer = answer = own_refs.answer_with(value)
        key = self.binary()
        answer_count = client.tracker.answer_count
        is_known = False

        def dropped() -> None:
            nonlocal is_known
            is_known = client.tracker.answer_count != answer_count

        def publish(published: PendingCall) -> None:
            if published.ending is not call.ending or call.is_taken:
                return
            with own_refs.in_use() as is_open:
                if is_open and own_refs.is_referenced(key):  # Also by a task that has the ref as an argument.
                    own_refs.fill(key, answer)
                    call.is_taken = True
            if is_known:
                call.is_taken = True
            elif not call.is_taken:
                client.cancel(call)

        weakref.finalize(self, dropped)
        result.published.on_end = publish
        result.follow()

    @override
    def shared(self) -> ray.ObjectRef[Any]:
        if not self._result.share():
            failure = ray.exceptions.RayTaskError("", _CANCELLED, ray.exceptions.TaskCancelledError(None, _CANCELLED))
            return self._own_refs.fill(self.binary(), self._own_refs.answer_with(failure))
        ready = self._own_refs.fill(self.binary(), self._answer)
        self._result.call.is_taken = True
        return ready

    @override
    def _await_result(self) -> Generator[Any, None, Any]:
        may_take = yield from self._result.wait()
        ready = self.shared()
        return self._result.call.result() if may_take else (yield from ready.__await__())

    @override
    def _cancel_await(self) -> None:
        if self._result.cancel_await():
            self.shared().future()  # As in the base class.
