"""Async methods: an event loop whose tasks are replicated state, so that a suspended call is in every snapshot.

Say that a method runs ``await self.changed.wait()``:

1. Calling the method gives an ordinary coroutine that has not begun. A ``Frame`` takes its place (``frames``).
2. The frame runs a plain function, which the ``compiler`` has made from the method's ``source``. That function returns
   at an await that has to wait. Called again, it skips to the same await.
3. ``Condition.wait`` is asyncio's own, and becomes a frame in the same way. It asks the ``loop`` for a future.
4. The call's task waits for that future, and the call is parked in a wait queue like any other (``tasks``).
5. A later command sets the future. The state machine runs the loop's callbacks before it goes on to the next command
   (``effects.async_calls``), and the task answers its call when it ends.

Between two steps a frame is only data: a number, and its variables (``kept_values``, ``iterators``, ``pickles``).
None of Python's frames is kept. So a restored replica resumes a frame exactly as the others do, and a discarded copy
runs no ``finally``. A value that no snapshot can hold becomes a TypeError: at the await if a quick search finds it
(``kept_values``, ``refused_awaits``), and else after the next snapshot (``lost_values``).

A ``yield`` is one more place at which a frame stops, so ``generators`` last across an await, and ``@contextmanager``
with them. A task also keeps its context variables (``contexts``).

**The primitives are asyncio's own**, not classes of ours. They then have the fairness and the corner cases of the
user's version of Python, a user's subclass works, and nothing in asyncio has to be patched, which matters in a local
ensemble. The price is that their private fields are in snapshots. So an upgrade to another version of Python cancels
all tasks (``upgrades``), and ``pickles`` supplies the fields that the new version has added.

Any other upgrade leaves a frame with the code that it began with (``upgrades``). It is refused if the new class lacks
one of the frame's ``later_uses``.

No maintained library pickles the frames of CPython 3.10 to 3.14, which is why there is a compiler here.
"""

from __future__ import annotations

import importlib
import sys
from types import CoroutineType, FunctionType
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from concoord_ray.runtime.coroutines.call_queue import CallQueue, QueuedCall
    from concoord_ray.runtime.coroutines.frames import Frame
    from concoord_ray.runtime.coroutines.later_uses import Arguments, LaterUse, uses_after
    from concoord_ray.runtime.coroutines.loop import Callback, running
    from concoord_ray.runtime.coroutines.lost_values import drop_unpicklable
    from concoord_ray.runtime.coroutines.pickles import Vanished
    from concoord_ray.runtime.coroutines.tasks import CallTask, Tasks, task_of
    from concoord_ray.runtime.coroutines.upgrades import (
        NewCode,
        all_frames,
        cancel_for_other_python,
        runs_older_code,
        with_dependants,
    )

#: All that the state machine uses, with its modules. They are imported on first use, since importing asyncio would slow
#: the start of every executor.
_MODULES = {
    "Callback": "loop",
    "running": "loop",
    "CallQueue": "call_queue",
    "QueuedCall": "call_queue",
    "CallTask": "tasks",
    "Tasks": "tasks",
    "task_of": "tasks",
    "NewCode": "upgrades",
    "all_frames": "upgrades",
    "cancel_for_other_python": "upgrades",
    "runs_older_code": "upgrades",
    "with_dependants": "upgrades",
    "Arguments": "later_uses",
    "LaterUse": "later_uses",
    "uses_after": "later_uses",
    "Frame": "frames",
    "Vanished": "pickles",
    "drop_unpicklable": "lost_values",
}
#: The nested functions of these modules are stored by name.
_WITH_CALLBACKS = "asyncio.", "weakref", "_weakrefset"
__all__ = [
    "Arguments",
    "CallQueue",
    "CallTask",
    "Callback",
    "Frame",
    "LaterUse",
    "NewCode",
    "QueuedCall",
    "Tasks",
    "Vanished",
    "all_frames",
    "cancel_for_other_python",
    "drop_unpicklable",
    "is_task_or_pending_future",
    "reducer_of",
    "running",
    "runs_older_code",
    "task_of",
    "uses_after",
    "with_dependants",
]


def __getattr__(name: str) -> Any:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    globals()[name] = getattr(importlib.import_module(f"{__name__}.{_MODULES[name]}"), name)
    return globals()[name]


def is_task_or_pending_future(value: Any) -> bool:
    """Return whether a value leads to one object's tasks, or will once it is awaited."""
    asyncio = sys.modules.get("asyncio")
    if asyncio is None or not issubclass(type(value), (asyncio.Future, sys.modules["_asyncio"].Future)):
        return False
    return isinstance(value, asyncio.Task) or not value.done()


def reducer_of(value: Any) -> Any:
    """Return the reducer in ``pickles`` for a function, or for all values of this one's class; or else None."""
    kind = type(value)
    if kind is FunctionType and not str(value.__globals__.get("__name__")).startswith(_WITH_CALLBACKS):
        return None
    if kind not in (CoroutineType, FunctionType) and "asyncio" not in sys.modules:
        return None
    return importlib.import_module(f"{__name__}.pickles").reducer_of(value)
