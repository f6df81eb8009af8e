"""Poison-message detection: find the call that keeps killing a dispatcher, so that only that call is abandoned.

The dispatcher, which submits Ray calls for replicated methods, runs user code only when it unpickles a call or a
result. A **suspect** is a call that was unfinished when two dispatchers were lost. Suspects are unpickled one at a
time. The dispatcher first persists an incremented crash count for the call, and undoes that if it survives. So the next
dispatcher knows how many crashes each call has caused.

A call may also kill the dispatcher without being blamed, as by exhausting the head node's memory. It is then abandoned
after too many consecutive losses, together with the calls that could not finish meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import msgspec
import ray

from concoord_ray.protocol.outgoing import CallSpec

_SUSPECT_THRESHOLD = 2
#: A call is abandoned when this many dispatchers have died while unpickling for it. One death may be a coincidence.
MAX_CRASHES = 3
#: It is also abandoned when ``CallSpec.n_fruitless_losses`` reaches this number.
MAX_UNPRODUCTIVE_LOSSES = 10
#: The crash counts of this many calls are remembered.
_REMEMBERED = 100


def is_suspect(call: CallSpec) -> bool:
    """Return whether a call was lost so often that it may be the cause."""
    return call.n_losses >= _SUSPECT_THRESHOLD


class CrashCounts:
    """How many dispatchers of one job each call has killed."""

    def __init__(self, saved: bytes | None = None, save: Callable[[bytes], object] = lambda _: None) -> None:
        """``saved`` is what the previous process last passed to ``save``."""
        counts = {} if saved is None else msgspec.msgpack.decode(saved, type=dict[str, int])
        self._counts = dict(list(counts.items())[-_REMEMBERED:])
        self._save = save

    @contextmanager
    def blaming(self, call_id: str) -> Iterator[None]:
        """Count a crash against a call if this process dies within the block."""
        self._save(msgspec.msgpack.encode({**self._counts, call_id: self._counts.get(call_id, 0) + 1}))
        try:
            yield
        finally:
            self._save(msgspec.msgpack.encode(self._counts))

    def check(self, call_id: str, call: CallSpec) -> None:
        """Raise WorkerCrashedError, as the call's result, if the call has caused too many crashes or losses."""
        if (n_crashes := self._counts.get(call_id, 0)) >= MAX_CRASHES:
            reason = (
                f"{n_crashes} dispatchers have crashed or hung while they unpickled its code, its arguments or its "
                f"result. They run on the head node. Pass and return plain data, and import libraries inside the task."
            )
        elif call.n_fruitless_losses >= MAX_UNPRODUCTIVE_LOSSES:  # Consecutive losses without progress.
            reason = (
                f"{call.n_fruitless_losses} dispatchers in a row were lost while it was unfinished, so it may be what "
                f"kills them. Look for the cause in their logs on the head node, and in that node's memory."
            )
        else:
            return
        text = f"The call of {call.name} is given up: {reason}"
        raise ray.exceptions.RayTaskError(call.name, text, ray.exceptions.WorkerCrashedError())
