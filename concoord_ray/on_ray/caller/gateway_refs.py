"""Get an ``ObjectRef`` from a gateway, and observe its resolution without keeping it alive.

The gateway is a per-node actor. Its ``collect`` task returns the result of one replicated call, and so provides a ref.

Only the holder of a ref may wait for it: Ray aborts the process if it reads a large value, or a value that contains
refs, for a ref that was freed meanwhile. But this process must not hold the ref of an ``acquire``, since dropping that
ref is what cancels the call. Nor may it read any other call's ref, since Ray prints only unread errors. So the task has
a second return value, the **receipt**, which is None or the same error as the first. This process waits for the
receipt.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, Protocol

import ray

from concoord_ray.errors import CallCancelled, NoSuchObject
from concoord_ray.on_ray.ray_private.ref_counts import on_drop
from concoord_ray.roles.messaging.wire import WITH_RECEIPT

#: Ray does not print an unread error if its actor was killed, or its call was cancelled. These are our equivalents.
_NOT_PRINTED = (NoSuchObject, CallCancelled)

#: The refs of calls that continue after this process has closed its session. Ray would print each ref's error when it
#: is freed. They are retained rather than read, since Ray may be shutting down.
_retained_refs: list[ray.ObjectRef[Any]] = []

#: A callback that receives the error to which a ref has resolved, or None if the ref has a value.
Ended = Callable[[BaseException | None], None]


class Resolved(Protocol):
    """The callback for when a gateway's ref has resolved."""

    def __call__(self, *, is_unseen: bool) -> None:
        """``is_unseen`` means that an error has replaced the call's result, so no reader learns of a grant."""


def new_ref(
    gateway: Any, dropped: Callable[[], None] | None, outlives_session: Callable[[], bool] = lambda: False
) -> tuple[ray.ObjectRef[Any], Callable[[Ended], None]]:
    """Start a ``collect`` task on a gateway. Return its ref, and a function that registers a callback for resolution.

    ``dropped`` is called when the last reference in any process is gone, whether or not the ref has resolved by then.
    Ray runs both callbacks on its own threads. ``outlives_session`` returns whether the call continues after this
    process's session has closed. Ray is then kept from printing the ref's error.
    """
    ref, receipt = gateway.collect.options(name=WITH_RECEIPT, num_returns=2).remote()
    held = []  # Holds the ref until it resolves, to mark its error as read. Stays empty if a drop must be detected.
    if dropped is None:
        held.append(ref)
    else:
        on_drop(ref, dropped)

    def on_end(ended: Ended) -> None:
        """Call ``ended`` when the receipt resolves. As with actors, a cancellation or deletion is never printed."""

        def resolved(future: Future[None]) -> None:
            error = future.exception()
            if held and isinstance(error, _NOT_PRINTED):
                held[0].future()  # Mark the error as read.
            elif outlives_session():
                _retained_refs.extend(held)  # Ray prints an unread error only when its ref is freed.
            held.clear()
            ended(error)

        # The future keeps the receipt alive.
        receipt.future().add_done_callback(resolved)

    return ref, on_end
