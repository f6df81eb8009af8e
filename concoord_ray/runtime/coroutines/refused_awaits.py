"""Withdraw an await at which a frame cannot be kept (``kept_values``), so that it takes nothing.

The frames inside the await get CancelledError, and clean up as after any cancellation. Then it raises TypeError. Tasks
and futures that were made for it are cancelled, as the two in ``gather(queue.get(), queue.get())``. Older ones are left
alone, since others may wait for them.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
from collections.abc import Iterable
from typing import Any

from concoord_ray.runtime.coroutines import asyncio_private
from concoord_ray.runtime.coroutines.frames import TURN, Frame, frame_for
from concoord_ray.runtime.coroutines.kept_values import RefusedAwait

#: A loop that catches the error would never let other calls run. So after this many in a row, each comes after a pause.
_PROMPT_REFUSALS = 20
_PAUSE_S = 1.0


def withdraw(refusal: RefusedAwait, frames: list[Frame], new_futures: Iterable[Any], n_refusals: int) -> None:
    """Prepare the frames of a task, which must then be run with CancelledError.

    The task has made ``new_futures`` in this step, and has had ``n_refusals`` since it last waited without one.
    """
    innermost = frames[-1]
    # The tasks of ``as_completed`` lead to a queue, in whose ``get`` the chain ends.
    queues = [value for value in gc.get_referents(*innermost.cells.values()) if type(value) is asyncio.Queue]
    for future in [future for future in new_futures if _leads_to(future, [innermost.awaited, *queues])]:
        future.cancel()
    if innermost.definition.code is asyncio.wait_for.__code__ and innermost is not refusal.frame:
        # Up to Python 3.11, it would pass CancelledError on to the future that it was given.
        with contextlib.suppress(GeneratorExit):
            innermost.run(GeneratorExit())
        frames[-2].awaited = TURN
    for frame in frames:
        frame.was_refused = True
    refusal.frame.refusal = refusal.text
    if n_refusals > _PROMPT_REFUSALS:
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
        # A task goes on by itself, whoever wakes it.
        if value is future or (isinstance(value, asyncio_private.FUTURES) and not isinstance(value, asyncio.Task)):
            reached += [woken for woken in asyncio_private.woken_by(value) if all(woken is not old for old in reached)]
    return False


async def _pause_afterwards(seconds: float) -> None:
    try:
        await asyncio.sleep(0)  # What was refused takes the place of this.
    finally:
        await asyncio.sleep(seconds)
