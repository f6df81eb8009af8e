"""Return an item to its queue if this process cannot unpickle it, so that another consumer can take it.

That needs a call whose reply is not acknowledged yet. The item of a ``.remote()`` call is unpickled only when its ref
is read, perhaps by another process that has the item's library. So that acknowledgement waits for ``READ_WITHIN_S``.
After that the item stays in its ref.

An item must not be both in the queue and with another process. So it stays in a ref that was passed on, and a ref whose
item has gone back cannot be passed on. Ray Client does not report that a ref is passed on.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol
from weakref import WeakSet

from concoord_ray.errors import UnreadableValue

READ_WITHIN_S = 1.0


class Revoker(Protocol):
    """A client."""

    def revoke(self, is_payload: Callable[[bytes], bool]) -> bool:
        """Cancel an unacknowledged acquire whose result matches. Return False if there is none."""


#: This process's clients. A ref's value does not say from which of them it came.
clients: WeakSet[Revoker] = WeakSet()


def give_back(error: UnreadableValue, is_payload: Callable[[bytes], bool]) -> None:
    """Cancel the acquire, if any, whose result has raised ``error``, and change the error to say so."""
    if any(client.revoke(is_payload) for client in list(clients)):
        reason = str(error).partition(": ")[2].partition(" Do not repeat")[0]
        text = (
            f"This process cannot unpickle the call's result: {reason} What the call took from a queue goes back to "
            f"its place there, so the next get returns it again. To discard an item, write queue.get_nowait.remote()."
        )
        error.args = (text,)
        error.result = None  # The readable items of a ``get_many`` go back too.
