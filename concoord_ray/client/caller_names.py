"""Name the thread, asyncio task and Ray task that make a call. The ensemble identifies a lock's holder by that name."""

from __future__ import annotations

import asyncio
import itertools
import sys
import threading
import weakref
from collections.abc import Callable
from typing import Protocol
from weakref import WeakKeyDictionary

from concoord_ray.client.thread_jobs import act_for_task, is_anyio_worker, running_job
from concoord_ray.protocol.callers import IN_TASK


class _ThreadNames(threading.local):
    name = ""
    #: A cache of the asyncio task that last called on this thread, and its name.
    last_task: tuple[Callable[[], object], str] = (lambda: None, "")


_thread = _ThreadNames()

_serials = itertools.count(1)
#: The number of each asyncio task that has made a call, and of each job of anyio's threads, by its future.
_tasks: WeakKeyDictionary[object, int] = WeakKeyDictionary()
#: By loop, the running task if it is written in Python, as under nest_asyncio. From Python 3.14 on,
#: ``asyncio.current_task`` does not find such a task.
_python_tasks: dict[object, asyncio.Task[object]] = getattr(asyncio.tasks, "_current_tasks", {})


class WakeSignal(Protocol):
    """A signal for which a Ray task can wait without occupying its CPU."""

    def wait(self, timeout_s: float | None) -> None:
        """Block until ``fire`` is called, or until ``timeout_s`` has elapsed."""

    def fire(self) -> None:
        """End the wait. Any thread may call this, and it does not block."""


class RayTasks(Protocol):
    """The Ray tasks that this process runs, not counting the methods of an actor."""

    #: Whether this process has made a call as an actor.
    is_actor: bool

    def of_caller(self) -> str:
        """Return the name of the Ray task that the calling thread belongs to, or "" if it belongs to no task."""

    def names_of(self, owner: str) -> tuple[str, str]:
        """Return the human-readable names of a caller's Ray task and its actor. Either may be empty."""

    def is_running(self, name: str) -> bool:
        """Return whether the Ray task called ``name`` is running. Any thread may call this."""

    def new_wake_signal(self) -> WakeSignal | None:
        """Return a ``WakeSignal`` for the calling thread, or None if that thread cannot release its task's CPU."""


#: None unless this process is a worker of Ray.
ray_tasks: RayTasks | None = None


def name_callers_by(tasks: RayTasks) -> None:
    """Include the Ray task in the name of each caller. This is for a process that is a worker of Ray."""
    global ray_tasks  # noqa: PLW0603
    ray_tasks = tasks


def is_task_running(name: str) -> bool:
    """Return whether a Ray task of this process runs; True without Ray."""
    return ray_tasks is None or ray_tasks.is_running(name)


def is_resident() -> bool:
    """Return whether this process stays on its node between calls. Drivers and actors do; workers for tasks do not."""
    return ray_tasks is None or ray_tasks.is_actor


def current_task() -> asyncio.Task[object] | None:
    """Return the running asyncio task, like ``asyncio.current_task``, but also under nest_asyncio."""
    return asyncio.current_task() or _python_tasks.get(asyncio.get_running_loop())


def _number_of(task: object) -> int:
    return _tasks.get(task) or _tasks.setdefault(task, next(_serials))


def _name_thread() -> str:
    """Return the name of a thread that has no permanent name yet. A worker of anyio takes that of its current task."""
    if is_anyio_worker() and (job := running_job(sys._getframe())) is not None:
        future = job.future
        if future not in _tasks:  # The name must not change while the job runs, even if its task is cancelled.
            _tasks[future] = _number_of(act_for_task(job) or future)
        return str(_tasks[future])
    _thread.name = str(next(_serials))
    return _thread.name


def _name_of(task: asyncio.Task[object], thread: str) -> str:
    last_task, name = _thread.last_task
    if last_task() is not task:
        name = f"{thread}/{_number_of(task)}"
        _thread.last_task = weakref.ref(task), name
    return name


def current_owner(*, with_ray_task: bool = True) -> str:
    """Return the name of the calling thread or task, unique within the process.

    A ``threading.RLock`` is held by a thread; a replicated lock is held by a caller. A caller is identified by this
    name and its session, which the ensemble adds. The name has up to three parts: a thread number, which is never
    reused; a number for the asyncio task, if any; and, if ``with_ray_task``, the name of the Ray task, if any (see
    ``ray_private.running_task``). Successive Ray tasks share a worker's thread, but must not share its locks.
    """
    name = _thread.name or _name_thread()
    loop = asyncio._get_running_loop()
    if loop is not None and (task := asyncio.current_task(loop) or _python_tasks.get(loop)) is not None:
        name = _name_of(task, name)
    ray_task = ray_tasks.of_caller() if ray_tasks is not None and with_ray_task else ""  # None outside a Ray worker.
    return f"{name}{IN_TASK}{ray_task}" if ray_task else name  # ``IN_TASK`` is the separator.
