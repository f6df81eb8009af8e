"""Assumptions about the task that a Ray worker is running: which task it is, and whether it has ended.

The locks of a Ray task are released when the task ends: Ray reuses worker processes, and the next task must not own
them. So each **attempt** of a task gets a name, which identifies the holder. Ray tells only the main thread which task
is running (other threads get meaningless ids), and never reports a task's end. So ``WorkerTasks`` inspects the main
thread's stack, and the process title that Ray sets while a task runs.
"""

from __future__ import annotations

import functools
import gc
import inspect
import itertools
import os
import sys
import threading
import weakref
from types import CodeType, FrameType, GeneratorType
from typing import Any

import ray

from concoord_ray.on_ray.ray_private import find, signs_of_change
from concoord_ray.on_ray.ray_private.refs_without_tasks import RefSignal, TasklessRefs, taskless_refs
from concoord_ray.on_ray.ray_private.worker import RAYS_WORKER, actor_class, is_forked
from concoord_ray.protocol.callers import IN_TASK

#: The function at the bottom of the stack of a worker's main thread: its module and name.
_LOOP = (RAYS_WORKER, "main_loop")

_serials = itertools.count(1)


def task_attempt() -> int:
    """Return how many times the calling thread's Ray task was started before.

    If Ray's internals change: a task that Ray retries in the same worker still holds the locks of its first attempt.
    """
    try:
        return int(find(RAYS_WORKER, "global_worker.core_worker.get_current_task_attempt_number")())
    except signs_of_change():
        return 0


def process_title() -> str:
    """Return the title, such as "ray::train", that Ray gives this process while it runs a task; empty between tasks.

    If Ray's internals change: it is always empty. A task that is compiled to C then loses its locks while it runs.
    """
    try:
        title = str(find("ray._raylet", "getproctitle")())
    except signs_of_change():
        return ""
    return title if title.startswith("ray::") and not title.startswith("ray::IDLE") else ""


def main_threads_frame() -> FrameType | None:
    """Return the frame that the main thread is executing. Any thread may call this."""
    return sys._current_frames().get(threading.main_thread().ident or 0)


def bottom_of_task(frame: FrameType | None) -> tuple[bool, FrameType | None]:
    """Search the stack of a worker's main thread, from ``frame`` outwards, for Ray's ``main_loop``.

    Return (whether the loop was found, the frame that the loop has called). That frame is a task's function, or None if
    the worker is idle.

    If Ray's internals change: (False, None). A task's locks are then not released when the task ends, but only when its
    worker ends or runs another task that uses the ensemble.
    """
    above = None
    while frame is not None:
        if (frame.f_globals.get("__name__"), frame.f_code.co_name) == _LOOP:
            return True, above
        above = frame
        frame = frame.f_back
    return False, None


class _ThreadTask(threading.local):
    #: The Ray task that this thread works for: empty for none, None if not looked up yet.
    task: str | None = None


_thread = _ThreadTask()


class _TaskAttempt:
    """One attempt of one Ray task."""

    __slots__ = ("code", "generator", "key", "name", "process_title", "title")

    def __init__(self, name: str, key: str | None, code: CodeType | None) -> None:
        self.name = name  # The lock holder's name: ``key``, or a generated name if the key was not known yet.
        #: Ray's task id and the number of the attempt, since a retry may run in the same worker. None until the main
        #: thread has called ``WorkerTasks.of_caller``.
        self.key = key
        #: The code of the task's function, which Ray's main loop has called. None if it has no Python frame.
        self.code = code
        self.process_title = process_title()  # While the title lasts, the task runs, even if compiled to C.
        #: The task's name in Ray's dashboard. Only the main thread can ask for it, and does so when it is first needed.
        self.title: str | None = None
        #: The task's generator, if the task yields. A suspended generator is not on the stack, but has not ended.
        self.generator: weakref.ref[GeneratorType[Any, Any, Any]] | None = None

    def has_its_title(self) -> bool:
        """Return whether the process title is still this task's."""
        return self.process_title != "" and process_title() == self.process_title

    def is_running(self) -> bool:
        """Return whether the task appears to be running. The next task of the same function is indistinguishable."""
        if self.generator is not None:
            generator = self.generator()
            return generator is not None and generator.gi_frame is not None
        is_in_loop, bottom = bottom_of_task(main_threads_frame())
        if self.has_its_title() or not is_in_loop:
            return True
        if bottom is None:  # The worker is idle.
            return False
        return self.code in (None, bottom.f_code) or _is_ray_frame(bottom) or _yields(bottom)


class WorkerTasks:
    """Tracks the one task that this worker runs at a time. It implements ``client.caller_names.RayTasks``.

    A worker's main thread is in Ray's ``main_loop``. It runs a task while there is a Python frame above that loop: the
    task's function. A function that is compiled to C has no frame, so a task also runs while the process has its title.
    """

    def __init__(self) -> None:
        self.is_actor = False
        self._actor_name = ""
        self._attempt: _TaskAttempt | None = None
        self._lock = threading.RLock()

    def forked(self) -> None:
        """Replace the lock in a forked child: another thread may have held it."""
        self._lock = threading.RLock()

    def of_caller(self) -> str:
        """Return the name of the calling thread's task.

        It is empty in an actor, whose locks are released when its process ends.
        """
        if self.is_actor or ray.get_runtime_context().get_actor_id() is not None:
            self.is_actor = True
            return ""
        if threading.current_thread() is threading.main_thread():
            return self._of_main_thread()
        # A thread that outlives its task, such as a pool's thread, is attributed to the task that is running now.
        task = _thread.task  # Cached per thread: None if not looked up yet, and "" if it works for no task.
        if task is None or (task and not self.is_running(task)):
            task = _thread.task = self._of_new_thread()
        return task

    def names_of(self, owner: str) -> tuple[str, str]:
        """Return the display names (Ray task, actor) of the caller ``owner``, for diagnostics. Either may be empty."""
        if self.is_actor:
            self._actor_name = self._actor_name or ray.get_runtime_context().get_actor_name() or actor_class()
            return "", self._actor_name
        attempt = self._attempt
        if attempt is None or owner.partition(IN_TASK)[2] != attempt.name:  # ``owner`` is "thread@attempt".
            return "", ""
        if attempt.title is None and threading.current_thread() is threading.main_thread():  # Others cannot ask Ray.
            attempt.title = ray.get_runtime_context().get_task_name()
        function = "" if attempt.code is None else attempt.code.co_name
        return attempt.title or function, ""

    def is_running(self, name: str) -> bool:
        """Return whether the task with this name is running. Any thread may call this, and it does not block.

        An ended task is discarded here. Otherwise the threads of the next task of the same function, which looks the
        same on the stack, would inherit its name, and so its locks.
        """
        if self._lock.acquire(blocking=False):  # If the lock is busy, the next call checks instead.
            try:
                if self._attempt is not None and not self._attempt.is_running():
                    self._attempt = None
            finally:
                self._lock.release()
        return (attempt := self._attempt) is not None and attempt.name == name

    def new_wake_signal(self) -> RefSignal | None:
        """Return a ``RefSignal``, on which the calling thread can wait while Ray gives the task's CPU to other tasks.

        Return None if the thread cannot free the CPU. As with ``ray.get``, only the thread that runs the task's
        function can free it.
        """
        is_in_loop, _ = bottom_of_task(sys._getframe())
        is_in_task = not is_forked() and is_in_loop and self.of_caller()
        return self._taskless_refs.new_signal() if is_in_task and self._taskless_refs is not None else None

    @functools.cached_property
    def _taskless_refs(self) -> TasklessRefs | None:
        return taskless_refs()

    def _of_main_thread(self) -> str:
        """On the main thread, return the name of the current task attempt, and record the attempt if it is new."""
        key = f"{ray.get_runtime_context().get_task_id()}.{task_attempt()}"
        _, bottom = bottom_of_task(sys._getframe())  # The frame of the task's function.
        code = None if bottom is None else bottom.f_code
        with self._lock:
            attempt = self._attempt
            if attempt is not None and attempt.key is None and (attempt.code is code or attempt.has_its_title()):
                attempt.key = key  # Another thread has recorded this same task, without its id. Keep that name.
            elif attempt is None or attempt.key != key:
                attempt = self._attempt = _TaskAttempt(key, key, code)
            if bottom is not None and attempt.generator is None and _yields(bottom):
                attempt.generator = _generator_of(bottom)  # While suspended it is off the stack, but has not ended.
            return attempt.name

    def _of_new_thread(self) -> str:
        """On any other thread, return the name of the main thread's task, or "" if no task is running.

        Only the main thread can get the task's id. If it has not done so yet, generate a name, which it adopts later.
        """
        is_in_loop, bottom = bottom_of_task(main_threads_frame())  # ``bottom``: the task function's frame.
        with self._lock:
            attempt = self._attempt
            # An unchanged process title shows that the recorded task still runs, even if it is C code without a frame.
            if attempt is not None and attempt.generator is None and attempt.has_its_title():
                return attempt.name
            if not is_in_loop or bottom is None or _is_ray_frame(bottom):
                return ""  # No task runs: the thread works for the process.
            if attempt is None or attempt.code is not bottom.f_code:  # This task is not recorded yet.
                attempt = self._attempt = _TaskAttempt(f"thread-{next(_serials)}", None, bottom.f_code)
                if _yields(bottom):
                    attempt.generator = _generator_of(bottom)  # While suspended it is off the stack, but has not ended.
            return attempt.name


TASKS = WorkerTasks()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=TASKS.forked)


def _is_ray_frame(frame: FrameType) -> bool:
    """Return whether ``frame`` runs Ray's own code, such as the code before or after a task's function."""
    return str(frame.f_globals.get("__name__")).startswith("ray.")


def _yields(frame: FrameType) -> bool:
    return bool(frame.f_code.co_flags & inspect.CO_GENERATOR)


def _generator_of(frame: FrameType) -> weakref.ref[GeneratorType[Any, Any, Any]] | None:
    """Return the generator that a frame belongs to.

    Only the garbage collector can find it, which is slow, so this is called once per task.
    """
    for tracked in gc.get_objects():
        if type(tracked) is GeneratorType and tracked.gi_frame is frame:
            return weakref.ref(tracked)
    return None
