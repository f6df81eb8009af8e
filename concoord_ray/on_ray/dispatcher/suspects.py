"""Find the call that keeps killing a dispatcher, so that it is given up and the others are not.

A dispatcher runs a user's code only when it unpickles a call or a result. For a **suspect**, a call that was lost
twice, it does that for one call at a time, and first notes the call in a place that outlives the process. If it
survives, it takes the note back. So the next dispatcher finds how often each call has killed one.

A call may also kill in ways that leave no note, as by using up the head node's memory. It is then given up by its
number of losses, together with the calls that could not finish meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import msgspec
import ray

from concoord_ray.protocol.outgoing import CallSpec

_LOSSES_OF_SUSPECT = 2
#: A call is given up when so many dispatchers have died while they unpickled for it. One may have died by chance.
MOST_CRASHES = 3
#: It is also given up after so many ``CallSpec.n_fruitless_losses``.
MOST_FRUITLESS_LOSSES = 10
#: The crashes of so many calls are remembered.
_REMEMBERED = 100


def is_suspect(call: CallSpec) -> bool:
    """Return whether a call was lost so often that it may be the cause."""
    return call.n_losses >= _LOSSES_OF_SUSPECT


class CrashCounts:
    """How many dispatchers of one job each call has killed."""

    def __init__(self, saved: bytes | None = None, save: Callable[[bytes], object] = lambda _: None) -> None:
        """``saved`` is what an earlier process has last given to ``save``."""
        counts = {} if saved is None else msgspec.msgpack.decode(saved, type=dict[str, int])
        self._counts = dict(list(counts.items())[-_REMEMBERED:])
        self._save = save

    @contextmanager
    def blaming(self, call_id: str) -> Iterator[None]:
        """Count it against a call if this process dies within the block."""
        self._save(msgspec.msgpack.encode({**self._counts, call_id: self._counts.get(call_id, 0) + 1}))
        try:
            yield
        finally:
            self._save(msgspec.msgpack.encode(self._counts))

    def check(self, call_id: str, call: CallSpec) -> None:
        """Raise WorkerCrashedError if a call is to be given up."""
        if (n_crashes := self._counts.get(call_id, 0)) >= MOST_CRASHES:
            reason = (
                f"{n_crashes} dispatchers have crashed or hung while they unpickled its code, its arguments or its "
                f"result. They run on the head node. Pass and return plain data, and import libraries inside the task."
            )
        elif call.n_fruitless_losses >= MOST_FRUITLESS_LOSSES:
            reason = (
                f"{call.n_fruitless_losses} dispatchers in a row were lost while it was unfinished, so it may be what "
                f"kills them. Look for the cause in their logs on the head node, and in that node's memory."
            )
        else:
            return
        text = f"The call of {call.name} is given up: {reason}"
        raise ray.exceptions.RayTaskError(call.name, text, ray.exceptions.WorkerCrashedError())
