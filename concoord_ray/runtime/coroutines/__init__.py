"""Async methods: an event loop whose tasks are replicated state, so that a suspended call is in every snapshot.

Suppose that a method runs ``await self.changed.wait()``:

1. Calling the method returns an ordinary, unstarted coroutine, which is replaced by a picklable ``Frame`` (``frames``).
2. The frame runs a plain function that the ``compiler`` has generated from the method's ``source``. That function
   returns at an await that has to wait. When called again, it skips to the same await.
3. ``Condition.wait`` is asyncio's code, and becomes a frame in the same way. It asks the ``loop`` for a future.
4. The call's task waits for that future, and the call is parked in a wait queue like any other call (``tasks``).
5. A later command sets the future. The state machine runs the loop's callbacks before it continues with the next
   command (``effects.async_calls``), and the task replies to its call when it ends.

Between steps a frame is only data: the number of an await, and variables (``frame_values``, ``iterators``,
``pickles``). No Python frame is retained. So a restored replica resumes a frame exactly as the other replicas do, and a
discarded copy runs no ``finally``. An unpicklable value causes a TypeError: at the await if a quick search finds it
(``frame_values``, ``refused_awaits``), and otherwise after the next snapshot (``lost_values``).

A ``yield`` is another kind of suspension point, so ``generators`` survive an await, and therefore so does
``@contextmanager``. A task also retains its context variables (``contexts``).

**Locks, events and queues are asyncio's classes**, not reimplementations. So they have the fairness and corner cases of
the user's Python version, subclasses work, and asyncio needs no patches, which matters in a local ensemble. The price
is that their private fields are in snapshots. So an upgrade to another version of Python cancels all tasks
(``upgrades``), and ``pickles`` supplies the fields that the new version has added.

After any other upgrade, a frame continues with the code that it started with (``upgrades``). The upgrade is refused if
the new class lacks a member that the frame may still use (``later_uses``).

No maintained library pickles the frames of CPython 3.10 to 3.14, which is why there is a compiler here.
"""

from __future__ import annotations

import importlib
import sys
from types import CoroutineType, FunctionType
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from concoord_ray.runtime.coroutines.asyncio_private import (
        is_gather_callback,
        owning_gather,
        state_of,
        waking_callbacks,
    )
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
        stays_in_older_code,
        with_awaited,
        with_dependants,
    )

#: The module of each name that the state machine uses. They are imported lazily, since importing asyncio would slow
#: down the start of every executor.
_MODULES = {
    "is_gather_callback": "asyncio_private",
    "owning_gather": "asyncio_private",
    "state_of": "asyncio_private",
    "waking_callbacks": "asyncio_private",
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
    "stays_in_older_code": "upgrades",
    "with_awaited": "upgrades",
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
    "is_gather_callback",
    "is_task_or_pending_future",
    "owning_gather",
    "reducer_of",
    "running",
    "runs_older_code",
    "state_of",
    "stays_in_older_code",
    "task_of",
    "uses_after",
    "waking_callbacks",
    "with_awaited",
    "with_dependants",
]


def __getattr__(name: str) -> Any:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    globals()[name] = getattr(importlib.import_module(f"{__name__}.{_MODULES[name]}"), name)
    return globals()[name]


def is_task_or_pending_future(value: Any) -> bool:
    """Return whether a value is a task or a pending future, which is tied to one object once it is awaited."""
    asyncio = sys.modules.get("asyncio")
    if asyncio is None or not issubclass(type(value), (asyncio.Future, sys.modules["_asyncio"].Future)):
        return False
    base = importlib.import_module(f"{__name__}.asyncio_private").base_of(type(value))
    return isinstance(value, asyncio.Task) or not base.done(value)  # An override may claim the result.


def reducer_of(value: Any) -> Any:
    """Return ``pickles.reducer_of(value)``, but avoid importing asyncio for values that cannot need such a reducer."""
    kind = type(value)
    if kind is FunctionType and not str(value.__globals__.get("__name__")).startswith(_WITH_CALLBACKS):
        return None
    if kind not in (CoroutineType, FunctionType) and "asyncio" not in sys.modules:
        return None
    return importlib.import_module(f"{__name__}.pickles").reducer_of(value)
