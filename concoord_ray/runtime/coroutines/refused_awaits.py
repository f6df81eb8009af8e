"""Unwind a *refused* await, at which a frame would be unpicklable (``frame_values``), so that it consumes nothing.

The frames inside the await get CancelledError, and clean up as after any cancellation. The await then raises TypeError.
Tasks and futures that were created for it are cancelled, such as the two in ``gather(queue.get(), queue.get())``. Older
futures are left alone, since other tasks may wait for them.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
from collections.abc import Iterable
from typing import Any

from concoord_ray.runtime.coroutines import asyncio_private
from concoord_ray.runtime.coroutines.frame_values import RefusedAwait
from concoord_ray.runtime.coroutines.frames import NEXT_ITERATION, Frame, frame_for

#: A loop that catches the TypeError would starve other calls. So after this many consecutive refusals, each is delayed.
_REFUSALS_BEFORE_BACKOFF = 20
_PAUSE_S = 1.0


def withdraw(refusal: RefusedAwait, frames: list[Frame], new_futures: Iterable[Any], n_refusals: int) -> None:
    """Cancel the futures of a refused await, and mark the task's frames, which must then be run with CancelledError.

    ``frames`` is the task's await chain, outermost first. ``new_futures`` were created in its current step.
    ``n_refusals`` counts its consecutive refusals: a loop that catches the TypeError would starve other calls.
    """
    innermost = frames[-1]
    # ``as_completed`` waits in a queue's ``get``, and its tasks wake that queue rather than the awaited future.
    queues = [value for value in gc.get_referents(*innermost.cells.values()) if type(value) is asyncio.Queue]
    for future in [future for future in new_futures if _leads_to(future, [innermost.awaited, *queues])]:
        future.cancel()
    if innermost.definition.code is asyncio.wait_for.__code__ and innermost is not refusal.frame:
        # Up to Python 3.11, ``wait_for`` would pass CancelledError on to its future, which may be older. So close it.
        with contextlib.suppress(GeneratorExit):
            innermost.run(GeneratorExit())
        frames[-2].awaited = NEXT_ITERATION  # Unlink the closed frame, as if its caller were in ``sleep(0)``.
    for frame in frames:
        frame.was_refused = True  # Awaits in its ``except`` and ``finally`` blocks will not be refused.
    refusal.frame.refusal = refusal.text  # The frame with the unpicklable value will raise this as a TypeError.
    if n_refusals > _REFUSALS_BEFORE_BACKOFF:
        # Back off: splice in a frame that sleeps after the inner frames have unwound, before the TypeError.
        pause: Any = frame_for(_pause_afterwards(_PAUSE_S))
        pause.run()
        pause.awaited = refusal.frame.awaited
        refusal.frame.awaited = pause


def _leads_to(future: Any, targets: list[Any]) -> bool:
    """Return whether a future is one of the targets, or wakes one through ``gather``, ``wait`` and the like."""
    reached = [future]
    for value in reached:  # The loop appends to it.
        if any(value is target for target in targets):
            return True
        # Do not follow the chain through another task, which continues independently of what wakes it.
        if value is future or (isinstance(value, asyncio_private.FUTURES) and not isinstance(value, asyncio.Task)):
            reached += [woken for woken in asyncio_private.woken_by(value) if all(woken is not old for old in reached)]
    return False


async def _pause_afterwards(seconds: float) -> None:
    try:
        await asyncio.sleep(0)  # What was refused takes the place of this.
    finally:
        await asyncio.sleep(seconds)
