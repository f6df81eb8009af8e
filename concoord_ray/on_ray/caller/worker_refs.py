"""Let a worker resolve a taskless ref after ``.remote()`` has returned it, as a driver does.

A worker differs from a driver in two ways:

- Ray stops a worker as soon as it wants to exit and has no pending task. Calls in flight could then be lost, and a
  thread that resolved a ref would end the process. So one task on the gateway stays pending for them (``ExitGuard``).
- Ray never reports that other processes have dropped a taskless ref. Its value would stay in memory, and a task's
  worker could never exit. So another process gets a copy that contains the value, or else a gateway ref for the same
  call that compares equal (``PendingRef.shared``).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Generator
from functools import partial
from typing import Any
from weakref import WeakSet

import ray
from typing_extensions import override

from concoord_ray.client.calls import is_result
from concoord_ray.client.client_thread import Client
from concoord_ray.client.pending_call import NO_RESULT, PendingCall
from concoord_ray.client.sleep_and_wake import waker_of
from concoord_ray.on_ray.caller.awaited_refs import AnsweredRef
from concoord_ray.on_ray.ray_private.ref_counts import ForwardedRef
from concoord_ray.on_ray.ray_private.refs_without_tasks import TasklessRefs
from concoord_ray.protocol.commands import Acknowledge

#: The calls that begin within this time share an ``ExitGuard``. A worker's exit is delayed by about as much.
_GUARD_S = 0.1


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

    __slots__ = ("_client", "_copy", "_is_resolved", "_new_gateway_ref", "_status_reply", "_taskless_refs", "_wakers")

    def __init__(
        self,
        client: Client,
        call: PendingCall,
        taskless_refs: TasklessRefs,
        new_gateway_ref: Callable[[PendingCall, object], ray.ObjectRef[Any]],
    ) -> None:
        """``new_gateway_ref`` returns a ref for a placeholder's outcome, and retains an object until that resolves."""
        super().__init__(taskless_refs.new(), call)
        self._client = client
        self._taskless_refs = taskless_refs
        self._new_gateway_ref = new_gateway_ref
        self._is_resolved = False
        self._status_reply: bytes | None = None
        self._wakers: list[Callable[[None], object]] = []
        self._copy: ray.ObjectRef[Any] | None = None

    def resolved(self, status_reply: bytes | None) -> None:
        """Wake those who wait for the value. ``status_reply`` contains it, unless it is in the object store."""
        self._status_reply = status_reply
        self._is_resolved = True
        self._wake_all()

    def _wake_all(self) -> None:
        while self._wakers:
            try:
                wake = self._wakers.pop(0)
            except IndexError:  # Another thread has taken the last.
                return
            wake(None)

    @override
    def shared(self) -> ray.ObjectRef[Any]:
        if self._copy is None:
            if self._status_reply is not None:
                self._copy = self._taskless_refs.fill(self.binary(), self._status_reply)
                self._mark_read()
            else:
                self._copy = self._forward()
        return self._copy

    def _forward(self) -> ray.ObjectRef[Any]:
        """Return a gateway ref that gets the same result."""
        call = self._call
        placeholder = PendingCall(call.command)  # It is never sent.
        ref = self._new_gateway_ref(placeholder, self)  # This ref keeps the unnamed objects in the result until then.

        def forward(_: None) -> None:
            self._mark_read()
            self._client.on_loop(placeholder.end, call.outcome)

        self._when_resolved(forward)
        return ForwardedRef(ref, self.binary())

    def _when_resolved(self, wake: Callable[[None], object]) -> None:
        """Call ``wake`` when the ref has its value."""
        self._wakers.append(wake)  # Before reading the flag, which ``resolved`` sets first.
        if self._is_resolved:
            self._wake_all()

    def _mark_read(self) -> None:
        """Keep Ray from printing this ref's error as unread, since the copy reports it."""
        if not is_result(self._call.outcome):
            self.original.future()

    @override
    def _wait(self) -> Generator[Any, None, None]:
        if self._is_resolved:
            yield from super()._wait()
            return
        loop = asyncio.get_running_loop()
        resolved = loop.create_future()
        self._when_resolved(partial(waker_of(loop).wake, resolved))
        yield from resolved.__await__()
