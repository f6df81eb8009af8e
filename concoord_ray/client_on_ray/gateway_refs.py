"""Get an ``ObjectRef`` from a gateway, and learn what becomes of it without keeping it alive.

Only the holder of a ref may wait for it: Ray aborts the process if it reads a large value, or one with refs in it, for
a ref that was freed meanwhile. But this process must not hold the ref of an ``acquire``, since dropping that cancels
the call. So such a task has a second result, the *receipt*, which is None or has the same error as the first. This
process holds the receipt, and waits for that.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

import ray

from concoord_ray.ray_private.ref_counts import on_drop
from concoord_ray.roles.wire import WITH_RECEIPT

#: Takes the error to which a ref has resolved, or None if it has a value.
Ended = Callable[[BaseException | None], None]


class Resolved(Protocol):
    """The callback for when a gateway's ref has resolved."""

    def __call__(self, *, is_unseen: bool) -> None:
        """``is_unseen`` says that the ref has an error in place of the call's result, so nobody learns of a grant."""


def new_ref(gateway: Any, dropped: Callable[[], None] | None) -> tuple[ray.ObjectRef[Any], Callable[[Ended], None]]:
    """Start a task on a gateway. Return its ref, and a function that registers a callback for when that has resolved.

    ``dropped`` is called when the last reference in any process is gone, whether or not the ref has resolved by then.
    Ray runs both callbacks on threads of its own.
    """
    if dropped is None:
        ref = receipt = gateway.collect.remote()
    else:
        ref, receipt = gateway.collect.options(name=WITH_RECEIPT, num_returns=2).remote()
        on_drop(ref, dropped)

    def on_end(ended: Ended) -> None:
        # The future keeps the receipt alive.
        receipt.future().add_done_callback(lambda future: ended(future.exception()))

    return ref, on_end
