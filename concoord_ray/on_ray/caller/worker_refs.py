"""What a worker needs in order to resolve a taskless ref after ``.remote()`` has returned it, as a driver does.

A worker differs from a driver in two ways:

- Ray stops a worker as soon as it wants to exit and has no pending task. Calls in flight could then be lost, and a
  thread that resolved a ref would end the process. So one task on the gateway stays pending for them (``ExitGuard``).
- Ray never reports that other processes have dropped a taskless ref. Its value would stay in memory, and a task's
  worker could never exit. So another process gets a copy that contains the value (``PendingRef.shared``).
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Generator
from functools import partial
from typing import Any
from weakref import WeakSet

import ray
from typing_extensions import override

from concoord_ray.client.client_thread import Client
from concoord_ray.client.pending_call import NO_RESULT, PendingCall
from concoord_ray.client.sleep_and_wake import waker_of
from concoord_ray.on_ray.caller.awaited_refs import AnsweredRef
from concoord_ray.on_ray.ray_private.refs_without_tasks import TasklessRefs
from concoord_ray.protocol.commands import Acknowledge

#: The calls that begin within this time share an ``ExitGuard``. A worker's exit is delayed by about as much.
_GUARD_S = 0.1
#: Pickling waits for a ref's value until the ref is this old. The bound is for an outage, or for a call that parks
#: although its handle is too old to know that.
_SHARE_WITHIN_S = 5.0


class ExitGuard:
    """A pending task on the gateway, which keeps Ray from stopping this worker until the guarded calls have left."""

    def __init__(self, client: Client, call: PendingCall, start_task: Callable[[PendingCall], object]) -> None:
        """Guard a first call. ``start_task`` starts a task that is pending until the call that it gets has ended."""
        self._client = client
        self._calls = WeakSet([call])  # Weak, since a caller that is interrupted may never leave.
        self._is_open = True
        self._placeholder = PendingCall(Acknowledge())  # It is never sent.
        client.on_loop_unordered(self._check_later)
        start_task(self._placeholder)

    def enter(self, call: PendingCall) -> bool:
        """Guard a call until it leaves. Return False if this guard takes no more calls."""
        self._calls.add(call)  # Before reading the flag: ``_check`` clears the flag, and then reads this set.
        if self._is_open:
            return True
        self.leave(call)
        return False

    def leave(self, call: PendingCall) -> None:
        """Stop guarding a call. Any thread may call this."""
        self._calls.discard(call)

    def _check_later(self) -> None:
        self._client.on_loop_later(_GUARD_S, self._check)

    def _check(self) -> None:
        self._is_open = False
        if self._calls:
            self._check_later()
        else:
            self._placeholder.end(NO_RESULT)


class PendingRef(AnsweredRef):
    """A worker's taskless ref that may have no value yet. Awaiting it needs none of Ray's threads."""

    __slots__ = ("_copy", "_is_resolved", "_made_s", "_on_early_share", "_status_reply", "_taskless_refs", "_wakers")

    def __init__(
        self,
        ref: ray.ObjectRef[Any],
        call: PendingCall,
        taskless_refs: TasklessRefs,
        on_early_share: Callable[[], None],
    ) -> None:
        """``on_early_share`` is called if another process is to get the ref before it has its value."""
        super().__init__(ref, call)
        self._taskless_refs = taskless_refs
        self._on_early_share = on_early_share
        self._made_s = time.monotonic()
        self._is_resolved = False
        self._status_reply: bytes | None = None
        self._wakers: list[Callable[[None], object]] = []
        self._copy: ray.ObjectRef[Any] | None = None

    def resolved(self, status_reply: bytes | None) -> None:
        """Wake those who wait for the value. ``status_reply`` contains it, unless it is in the object store."""
        self._status_reply = status_reply
        self._is_resolved = True
        for wake in tuple(self._wakers):
            wake(None)

    @override
    def shared(self) -> ray.ObjectRef[Any]:
        if self._copy is None:  # Decide once: a holder of the value does not keep the original alive for others.
            if not self._is_resolved:
                self._on_early_share()
                self._block()
            status_reply = self._status_reply
            self._copy = self._taskless_refs.fill(self.binary(), status_reply) if status_reply else self.original
        return self._copy

    def _block(self) -> None:
        gate = threading.Lock()  # An ``Event`` would not do: the client's loop has to take its lock to set it.
        gate.acquire()
        self._wakers.append(lambda _: gate.release())  # Before reading the flag, which ``resolved`` sets first.
        if not self._is_resolved:
            gate.acquire(timeout=max(0.0, self._made_s + _SHARE_WITHIN_S - time.monotonic()))

    @override
    def _wait(self) -> Generator[Any, None, None]:
        loop = asyncio.get_running_loop()
        resolved = loop.create_future()
        wake = partial(waker_of(loop).wake, resolved)
        self._wakers.append(wake)  # Before reading the flag, which ``resolved`` sets first.
        try:
            yield from super()._wait() if self._is_resolved else resolved.__await__()
        finally:
            self._wakers.remove(wake)
