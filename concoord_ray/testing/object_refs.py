"""ObjectRefs for calls to an in-process test ensemble, and patches that make ``ray.get`` and the like accept them.

Ray does not know these refs, so they cannot be passed to a Ray task. Waiting on a ref is reported to the ensemble's
virtual clock, which advances only while callers wait or poll.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import os
import weakref
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import Future
from functools import partial
from itertools import islice
from typing import Any, NoReturn
from unittest import mock

import ray
from typing_extensions import override

from concoord_ray.client.builtin_errors import short_traceback
from concoord_ray.client.calls import is_result, unpack
from concoord_ray.client.client_thread import Client
from concoord_ray.client.pending_call import PendingCall
from concoord_ray.client.request_retries import Failed
from concoord_ray.errors import CallCancelled
from concoord_ray.on_ray.caller.awaited_refs import AwaitedResult, CancellableAwait
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import Outcome
from concoord_ray.protocol.sent_exceptions import error_text
from concoord_ray.runtime.pickling.interface.values import as_cause
from concoord_ray.runtime.safe_repr import summary_of
from concoord_ray.testing.clock import Clock
from concoord_ray.testing.replica import InProcessReplica


class LocalRef(ray.ObjectRef):  # type: ignore[type-arg]
    """The ObjectRef of one call."""

    def __init__(
        self,
        replica: InProcessReplica,
        clock: Clock,
        call: PendingCall,
        finished: Callable[[], None],
        published: PendingCall | None = None,
    ) -> None:
        """Create the ref before the call starts. ``finished`` is called once the ref is resolved."""
        super().__init__(os.urandom(ray.ObjectRef.size()), skip_adding_local_ref=True)  # A random id, unknown to Ray.
        client = replica.client
        self._replica = replica
        self.clock = clock
        self._call = call
        self._future: Future[Any] = Future()
        self._future.set_running_or_notify_cancel()  # So that cancelling an ``await`` cannot cancel the future.
        #: The call whose outcome resolves the ref. An acquire passes a placeholder, to resolve it later than ``call``.
        self._published = call if published is None else published
        self._published.on_end = partial(_resolve_ref, client, self._future, finished)

    def __reduce__(self) -> NoReturn:
        raise TypeError("The ObjectRef of a call to a local ensemble cannot be pickled: ray.get it first.")

    def __await__(self) -> Generator[Any, None, Any]:
        call = self._call
        awaited = asyncio.wrap_future(self._pinned_future())
        self.clock.on_wait(lambda: call.outcome is not None or awaited.done())
        yield from awaited.__await__()
        return self.copy_of_result()

    def read(self) -> Any:
        """Return the value of a resolved ref, or raise its error, as ``ray.get`` does."""
        if not is_result(self._published.outcome):
            self._future.result()
        return self.copy_of_result()

    def future(self) -> Future[Any]:
        """Return a future of the call's result. From now on, the clock counts the call as waited for."""
        call = self._call
        self.clock.on_wait(lambda: call.outcome is not None)
        return self._pinned_future()

    def _pinned_future(self) -> Future[Any]:
        """Return the future, and keep this ref alive until the future is done, as Ray does."""
        pinned = [self]
        self._future.add_done_callback(lambda _: pinned.clear())
        return self._future

    def cancel(self) -> None:
        """Cancel the call if it is still pending."""
        self._replica.client.on_loop(_cancel_if_waiting, self._replica.client, self._call)

    def settled_future(self) -> Future[Any]:
        """Let the client handle pending replies, then return the future, which is done if the call has a reply."""
        if not self._future.done():
            self._replica.settle()
        self.wait_if_answered()
        return self._future

    def copy_of_result(self) -> Any:
        """Decode the call's result again. Like Ray, this gives each reader of a ref a separate copy."""
        return self._published.result()

    def wait_if_answered(self) -> None:
        """If the call has finished, wait for the thread that decodes its result."""
        if self._published.outcome is not None and not self._future.done():
            concurrent.futures.wait([self._future])


class LocalAwaitedRef(CancellableAwait, LocalRef):
    """The ObjectRef of an ``@acquires`` call. As on Ray, dropping it or cancelling its await cancels the call."""

    def __init__(
        self, replica: InProcessReplica, clock: Clock, call: PendingCall, finished: Callable[[], None]
    ) -> None:
        """Create the ref of an acquire, such as a lock's. ``finished`` is called once the ref is resolved.

        Tasks that await the ref get the result before it is published to other readers, so that a cancelled await can
        still undo the acquire. Dropping the ref cancels a pending call, whose grant nobody could release.
        """
        client = replica.client
        self._result = result = AwaitedResult(client, call)
        self._awaits = {}  # The running ``__await__`` generator of each asyncio task.

        def resolved() -> None:
            result.resolved()
            finished()

        super().__init__(replica, clock, call, resolved, result.published)
        weakref.finalize(self, client.on_loop, client.tracker.drop, call).atexit = False
        result.subscribe()  # Last, because the call may have ended already, which resolves the ref at once.

    @override
    def _await_result(self) -> Generator[Any, None, Any]:
        call = self._call
        self.clock.on_wait(lambda: call.outcome is not None)
        if not (yield from self._result.wait(self._on_gather_end)):
            return (yield from LocalRef.__await__(self))
        result = call.result()
        if result is False:  # The task may be polling, so yield to the event loop to let the holder run.
            yield
        return result


def _cancel_if_waiting(client: Client, call: PendingCall) -> None:
    if call.outcome is None:
        client.tracker.cancel(call)


def _resolve_ref(client: Client, future: Future[Any], finished: Callable[[], None], call: PendingCall) -> None:
    """Resolve ``future`` with the result of ``call``, and then call ``finished``.

    Decoding the result runs user code, which must not block the client's loop. So the loop hands it to another thread.
    """
    outcome = call.outcome
    assert outcome is not None

    def resolve() -> None:
        try:
            future.set_result(unpack(outcome))  # Not ``call.result``: only a reader gives an unreadable item back.
        except BaseException as error:  # Whatever the method raised goes to the ref's readers.
            future.set_exception(_as_ray_raises(error, call))
        call.is_received = True
        finished()

    if client.is_on_loop:
        client.off_loop(resolve)
    else:
        resolve()


def _as_ray_raises(error: BaseException, call: PendingCall) -> BaseException:
    """Return the exception that ``ray.get`` would raise for a call's error in a real ensemble."""
    if isinstance(error, CallCancelled) and isinstance(call.outcome, Failed):  # Cancelled; not raised by the method.
        return ray.exceptions.TaskCancelledError()
    reply = call.outcome
    text = summary_of(error)
    if isinstance(reply, Reply) and reply.outcome == Outcome.RAISED:
        text = short_traceback(error_text(reply.payload))  # The text with the method's own traceback.
    cause = as_cause(error, (RuntimeError, (text,)))  # A stand-in, if Ray cannot subclass or pickle ``error``.
    of_task: Any = ray.exceptions.RayTaskError(getattr(call.command, "method", ""), text, cause)
    raised: BaseException = of_task.as_instanceof_cause()
    return raised


@contextlib.contextmanager
def known_to_ray() -> Iterator[None]:
    """Let ``ray.get``, ``ray.wait`` and ``ray.cancel`` handle ``LocalRef``s within the block, without starting Ray."""
    functions = {
        "get": partial(_get, ray.get),
        "wait": partial(_wait, ray.wait),
        "cancel": partial(_cancel, ray.cancel),
    }
    with mock.patch.multiple(ray, **functions):  # type: ignore[call-overload]
        yield


def _are_for_ray(refs: Any) -> bool:
    """Return whether to pass an argument on to Ray: it contains only Ray's refs, or is not a list of refs."""
    if not isinstance(refs, list) or not all(isinstance(ref, ray.ObjectRef) for ref in refs):
        return True
    # An empty list is handled here, since Ray's function would start Ray.
    return bool(refs) and not any(isinstance(ref, LocalRef) for ref in refs)


def _wait_for(refs: list[Any], count: int, timeout: float | None, *, ends_at_error: bool) -> list[Future[Any]]:
    """Block until ``count`` refs have resolved, for at most ``timeout`` seconds of real time. Return all futures.

    The wait is reported to the virtual clock, so that deadlines can pass. ``ends_at_error`` stops at the first failure.
    """
    futures = [ref.settled_future() if isinstance(ref, LocalRef) else ref.future() for ref in refs]
    local_refs = [ref for ref in refs if isinstance(ref, LocalRef)]
    has_returned = False

    def is_over() -> bool:  # The clock's thread calls this, and must not advance if a result has arrived.
        for ref in local_refs:
            ref.wait_if_answered()  # Decoding the result may still be in progress on another thread.
        done = [future for future in futures if future.done()]
        has_failed = ends_at_error and any(future.exception() for future in done)
        return has_returned or len(done) >= count or has_failed

    if local_refs and timeout == 0:  # The caller does not wait, but it may be polling.
        local_refs[0].clock.on_reply(tuple(future.done() for future in futures))
    elif local_refs:
        local_refs[0].clock.on_wait(is_over)
    try:
        with contextlib.suppress(concurrent.futures.TimeoutError):
            for future in islice(concurrent.futures.as_completed(futures, timeout), count):
                if ends_at_error and future.exception() is not None:
                    break
    finally:
        has_returned = True
        local_refs.clear()  # The clock must not keep a ref alive: dropping it cancels its call.
    return futures


def _value_of(ref: Any, future: Future[Any]) -> Any:
    return ref.read() if isinstance(ref, LocalRef) else future.result()


def _get(original: Callable[..., Any], object_refs: Any, *, timeout: float | None = None, **options: Any) -> Any:
    if isinstance(object_refs, LocalRef):
        return _get(original, [object_refs], timeout=timeout)[0]
    if _are_for_ray(object_refs):
        return original(object_refs, timeout=timeout, **options)
    futures = _wait_for(object_refs, len(object_refs), timeout, ends_at_error=True)
    values = [_value_of(ref, future) for ref, future in zip(object_refs, futures, strict=True) if future.done()]
    if len(values) < len(futures):
        raise ray.exceptions.GetTimeoutError("Get timed out: some calls have not ended.")
    return values


def _wait(
    original: Callable[..., Any],
    ray_waitables: Any,
    *,
    num_returns: int = 1,
    timeout: float | None = None,
    **options: Any,
) -> Any:
    """Emulate ``ray.wait`` with its argument checks. Lists of only Ray's refs go to the ``original`` function."""
    if _are_for_ray(ray_waitables):
        return original(ray_waitables, num_returns=num_returns, timeout=timeout, **options)
    if len(set(ray_waitables)) < len(ray_waitables):
        raise ValueError("ray.wait needs a list of different refs.")
    if ray_waitables and not 0 < num_returns <= len(ray_waitables):
        raise ValueError(f"num_returns={num_returns}: give a number from 1 to {len(ray_waitables)}")
    futures = _wait_for(ray_waitables, num_returns, timeout, ends_at_error=False)
    done = [ref for ref, future in zip(ray_waitables, futures, strict=True) if future.done()]
    ready = dict.fromkeys(done[:num_returns])
    return list(ready), [ref for ref in ray_waitables if ref not in ready]


def _cancel(original: Callable[..., Any], ray_waitable: Any, **options: Any) -> None:
    if isinstance(ray_waitable, LocalRef):
        ray_waitable.cancel()
    else:
        original(ray_waitable, **options)
