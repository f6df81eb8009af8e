"""The ObjectRefs of calls to a local ensemble, and a ``ray.get``, ``ray.wait`` and ``ray.cancel`` that accept them.

Ray does not know these refs, so they cannot be passed to a Ray task.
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

from concoord_ray.api.determinism import forget_bans
from concoord_ray.client.calls import PendingCall
from concoord_ray.client.client import Client
from concoord_ray.client.session import Failed
from concoord_ray.errors import CallCancelled
from concoord_ray.protocol.commands import MethodFlag
from concoord_ray.testing.replica import InProcessReplica


class LocalRef(ray.ObjectRef):  # type: ignore[type-arg]
    """The ObjectRef of one call. As in a real ensemble, dropping it cancels a call that waits for a grant."""

    def __init__(self, replica: InProcessReplica, call: PendingCall, finished: Callable[[], None]) -> None:
        """Create the ref before the call starts. ``finished`` is called when the call has ended."""
        super().__init__(os.urandom(ray.ObjectRef.size()), skip_adding_local_ref=True)
        client, self._replica = replica.client, replica
        self._call = call
        self._future: Future[Any] = Future()
        self._future.set_running_or_notify_cancel()  # Cancelling an ``await`` does not cancel the call.
        call.on_end = partial(_ended, client, self._future, finished)
        if call.flags & MethodFlag.TAKES:
            weakref.finalize(self, client.on_loop, client.tracker.drop, call).atexit = False

    def __reduce__(self) -> NoReturn:
        raise TypeError("The ObjectRef of a call to a local ensemble cannot be pickled: ray.get it first.")

    def __await__(self) -> Generator[Any, None, Any]:
        return (yield from asyncio.wrap_future(self._future).__await__())

    def future(self) -> Future[Any]:
        """Return a future of the call's result."""
        return self._future

    def cancel(self) -> None:
        """Cancel the call if it still waits."""
        self._replica.client.on_loop(_cancel, self._replica.client, self._call)

    def settled_future(self) -> Future[Any]:
        """Let the client handle pending replies, then return ``future()``. So it is done if the call was answered."""
        if not self._future.done():
            self._replica.settle()
        if self._call.ending is not None:
            concurrent.futures.wait([self._future])
        return self._future


def _cancel(client: Client, call: PendingCall) -> None:
    if call.ending is None:
        client.tracker.cancel(call)


def _ended(client: Client, future: Future[Any], finished: Callable[[], None], call: PendingCall) -> None:
    """Resolve ``future`` with the result of ``call``, and then call ``finished``.

    Decoding the result runs user code, which must not block the client's loop. So the loop uses another thread for it.
    """

    def resolve() -> None:
        try:
            future.set_result(call.result())
        except BaseException as error:  # Whatever the method raised goes to the ref's readers.
            future.set_exception(_as_ray_raises(error, call))
        finished()

    if client.is_on_loop:
        client.off_loop(resolve)
    else:
        resolve()


def _as_ray_raises(error: BaseException, call: PendingCall) -> BaseException:
    if isinstance(error, CallCancelled) and isinstance(call.ending, Failed):
        return ray.exceptions.TaskCancelledError()
    method = getattr(call.command, "method", "")
    of_task: Any = ray.exceptions.RayTaskError(method, f"{type(error).__name__}: {error}", error)
    raised: BaseException = of_task.as_instanceof_cause()
    raised.__cause__ = error
    return raised


@contextlib.contextmanager
def known_to_ray() -> Iterator[None]:
    """Let ``ray.get``, ``ray.wait`` and ``ray.cancel`` handle ``LocalRef``s within the block, without starting Ray."""
    functions = {"get": partial(_get, ray.get), "wait": partial(_wait, ray.wait), "cancel": partial(_stop, ray.cancel)}
    try:
        with mock.patch.multiple(ray, **functions):  # type: ignore[call-overload]
            forget_bans()
            yield
    finally:
        forget_bans()


def _are_rays(refs: Any) -> bool:
    """Return whether ``refs`` is anything but a list of ``LocalRef``s. Raises TypeError for a mix of both kinds."""
    kinds = {isinstance(ref, LocalRef) for ref in refs} if isinstance(refs, list) else {False}
    if len(kinds) > 1:
        raise TypeError("Refs of a local ensemble and refs of Ray cannot be in one list: wait for them separately.")
    return False in kinds


def _get(of_ray: Callable[..., Any], object_refs: Any, *, timeout: float | None = None, **options: Any) -> Any:
    if isinstance(object_refs, LocalRef):
        return _get(of_ray, [object_refs], timeout=timeout)[0]
    if _are_rays(object_refs):
        return of_ray(object_refs, timeout=timeout, **options)
    futures = [ref.settled_future() for ref in object_refs]
    done, waiting = concurrent.futures.wait(futures, timeout, concurrent.futures.FIRST_EXCEPTION)
    if waiting and not any(future.exception() for future in done):
        raise ray.exceptions.GetTimeoutError("Get timed out: some calls have not ended.")
    return [future.result() for future in futures if future in done]


def _wait(
    of_ray: Callable[..., Any],
    ray_waitables: Any,
    *,
    num_returns: int = 1,
    timeout: float | None = None,
    **options: Any,
) -> Any:
    if _are_rays(ray_waitables):
        return of_ray(ray_waitables, num_returns=num_returns, timeout=timeout, **options)
    if ray_waitables and not 0 < num_returns <= len(ray_waitables):
        raise ValueError(f"num_returns={num_returns}: give a number from 1 to {len(ray_waitables)}")
    with contextlib.suppress(concurrent.futures.TimeoutError):
        ended = concurrent.futures.as_completed([ref.settled_future() for ref in ray_waitables], timeout)
        list(islice(ended, num_returns))
    ready = dict.fromkeys([ref for ref in ray_waitables if ref.future().done()][:num_returns])
    return list(ready), [ref for ref in ray_waitables if ref not in ready]


def _stop(of_ray: Callable[..., Any], ray_waitable: Any, **options: Any) -> None:
    if isinstance(ray_waitable, LocalRef):
        ray_waitable.cancel()
    else:
        of_ray(ray_waitable, **options)
