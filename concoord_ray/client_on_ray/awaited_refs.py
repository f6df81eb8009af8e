"""``await sem.acquire.remote()``: take the result from this process's session, and cancel the call with the await.

Ray tells nobody that the await of an ordinary ref was cancelled, so the permit would go to a caller that is gone. The
ref of an acquire is therefore of a subclass, whose await is ours.

A ref can have other readers: another task that awaits it, a ``ray.get``, or a call that was given the ref. A grant may
be undone only if none of them can have seen it, and Ray does not tell who has. So the result is **published**, which
means that the ref gets it, only when no await is left that could be cancelled:

- If no task awaits the ref when the reply arrives, the result is published at once.
- Otherwise it is published when one of those tasks has woken up and taken it.
- If one of them is cancelled before that, the call is cancelled, and every reader gets TaskCancelledError.

The ref of a release has the same await, only because that is faster. A release is never cancelled.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Generator
from functools import partial
from typing import Any

import ray

from concoord_ray.client.calls import is_result
from concoord_ray.client.client_thread import Client
from concoord_ray.client.pending_call import TAKES, PendingCall
from concoord_ray.client.sleep_and_wake import waker_of
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import Outcome
from concoord_ray.ray_private.ref_counts import RefAlias

logger = logging.getLogger(__name__)

#: A result is published after this time even if its awaiting task has not woken up. That task's event loop may be
#: blocked in a ``ray.get`` of this very ref.
_LONGEST_HOLD_S = 3.0
_TOO_LATE_TO_UNDO = (
    "The await of %s.remote() was cancelled, but this process keeps what the call has got: its event loop was blocked "
    "for over %.0f s after the reply, so others may have read the ref. With .aio(), a cancellation is never too late."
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
        self._call = call
        #: A call that is never sent. It ends with what the ref's readers get, so the ref has to follow this one.
        self.published = PendingCall(call.command)
        #: No means that a cancelled await has come first.
        self._is_published = _Decision()
        #: Whether an await gets the result. No means that ``ray.cancel``, or an error of Ray, has come first.
        self._is_taken = _Decision()
        #: A function for each task that awaits the ref, which wakes that task.
        self._wakers: list[Callable[[PendingCall], None]] = []
        self._hold: asyncio.TimerHandle | None = None
        #: Whether a cancelled await has cancelled the call.
        self.is_undone = False

    def follow(self) -> None:
        """Begin to follow the call, which may have ended already."""
        self._call.on_end = self._ended  # Before reading ``ending``: ``end`` sets ``ending``, then reads ``on_end``.
        if self._call.ending is not None:
            self._publish()

    def wait(self) -> Generator[Any, None, bool]:
        """Await the call's end. Return True if this task may take the result, and False if the ref has an error."""
        call = self._call
        loop = asyncio.get_running_loop()
        ended = loop.create_future()
        wake = partial(waker_of(loop).wake, ended)
        self._wakers.append(wake)  # Before reading ``ending``, for the same reason as in ``follow``.
        try:
            if call.ending is None:
                yield from ended.__await__()
        except asyncio.CancelledError:
            if call.flags & TAKES:
                self._undo_unless_published()
            raise
        finally:
            self._wakers.remove(wake)
        if not (is_result(call.ending) and self._is_published.propose(answer=True)):
            return False
        if self.published.ending is None:
            self._client.on_loop(self._publish)
        return self._is_taken.propose(answer=True)

    def resolved(self) -> None:
        """Handle that the ref has resolved. If that was to an error of Ray, and no await has the result, cancel."""
        if self.published.is_taken or self._is_taken.propose(answer=False):
            self._call.is_taken = True
        else:
            self._client.cancel(self._call)

    def _ended(self, call: PendingCall) -> None:
        wakers = tuple(self._wakers)
        for wake in wakers:
            wake(call)
        if wakers and call.flags & TAKES and is_result(call.ending):
            self._hold = self._client.on_loop_later(_LONGEST_HOLD_S, self._publish)
        else:
            self._publish()

    def _publish(self) -> None:
        if self._hold is not None:
            self._hold.cancel()
            self._hold = None
        if self._is_published.propose(answer=True):
            assert self._call.ending is not None
            self.published.end(self._call.ending)

    def _undo_unless_published(self) -> None:
        from concoord_ray.pickling.exceptions import encode_exception  # noqa: PLC0415  # It would slow every first call.

        if not self._is_published.propose(answer=False):
            self.is_undone = True
            self._client.cancel(self._call)
            cancelled = Reply(0, 0, Outcome.RAISED, encode_exception(ray.exceptions.TaskCancelledError()))
            self._client.on_loop(self.published.end, cancelled)
        elif is_result(self._call.ending) and not self._is_taken.is_made:
            logger.warning(_TOO_LATE_TO_UNDO, getattr(self._call.command, "method", "a call"), _LONGEST_HOLD_S)


class AwaitedRef(RefAlias):
    """The ref of an acquire or a release. It differs from the gateway's ref only in its await."""

    __slots__ = ("_call", "_result")

    def __init__(self, ref: ray.ObjectRef[Any], call: PendingCall, result: AwaitedResult) -> None:
        super().__init__(ref)
        self._call = call
        self._result = result

    def __await__(self) -> Generator[Any, None, Any]:
        try:
            may_take = yield from self._result.wait()
        except asyncio.CancelledError:
            if self._result.is_undone:
                self.original.future()  # This counts as reading the ref's error, which Ray would otherwise print.
            raise
        return self._call.result() if may_take else (yield from self.original.__await__())
