"""Get an ``ObjectRef`` from a gateway, and learn what becomes of it without keeping it alive.

Only the holder of a ref may wait for it: Ray aborts the process if it reads a large value, or one with refs in it, for
a ref that was freed meanwhile. But this process must not hold the ref of an ``acquire``, since dropping that cancels
the call. Nor may it read any other, since Ray prints only the errors that nobody has read. So the task has a second
result, the *receipt*, which is None or has the same error as the first. This process waits for that.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, Protocol

import ray

from concoord_ray.errors import CallCancelled, NoSuchObject
from concoord_ray.on_ray.ray_private.ref_counts import on_drop
from concoord_ray.roles.messaging.wire import WITH_RECEIPT

#: Ray does not print the error of a dropped ref if the actor was killed, or the call was cancelled.
_NOT_PRINTED = (NoSuchObject, CallCancelled)

#: The refs of the calls that go on after this process has closed its session. Ray would print the error of each that
#: is freed. They are kept instead of read, since Ray may be shutting down.
_left_behind: list[ray.ObjectRef[Any]] = []

#: Takes the error to which a ref has resolved, or None if it has a value.
Ended = Callable[[BaseException | None], None]


class Resolved(Protocol):
    """The callback for when a gateway's ref has resolved."""

    def __call__(self, *, is_unseen: bool) -> None:
        """``is_unseen`` says that the ref has an error in place of the call's result, so nobody learns of a grant."""


def new_ref(
    gateway: Any, dropped: Callable[[], None] | None, is_left_behind: Callable[[], bool] = lambda: False
) -> tuple[ray.ObjectRef[Any], Callable[[Ended], None]]:
    """Start a task on a gateway. Return its ref, and a function that registers a callback for when that has resolved.

    ``dropped`` is called when the last reference in any process is gone, whether or not the ref has resolved by then.
    Ray runs both callbacks on threads of its own. If the call ``is_left_behind`` at its end, its error is not printed.
    """
    ref, receipt = gateway.collect.options(name=WITH_RECEIPT, num_returns=2).remote()
    held = []
    if dropped is None:
        held.append(ref)
    else:
        on_drop(ref, dropped)

    def on_end(ended: Ended) -> None:
        def resolved(future: Future[None]) -> None:
            error = future.exception()
            if held and isinstance(error, _NOT_PRINTED):
                held[0].future()  # This counts as reading it.
            elif is_left_behind():
                _left_behind.extend(held)
            held.clear()
            ended(error)

        # The future keeps the receipt alive.
        receipt.future().add_done_callback(resolved)

    return ref, on_end
