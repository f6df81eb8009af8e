"""Assumptions about a process's connection to Ray: its ids, its job, its shutdown, forks, and Ray Client.

``ReadyRef`` and ``StoredValue`` serve ``refs_without_tasks``. They are here because the pickles that processes of
different releases send each other name this module.
"""

from __future__ import annotations

import contextlib
import functools
import os
import threading
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import ray

from concoord_ray.errors import ConfigurationError
from concoord_ray.on_ray.ray_private import find, signs_of_change

#: The private module of Ray that has the state of a process.
RAYS_WORKER = "ray._private.worker"
#: Ray shows a worker's log file in the driver of the job that such a line names. No job has this id.
NO_JOB_HEADER = ":job_id:ffffffff\n"


def worker_id() -> bytes:
    """Return Ray's id of this process; empty if it is not connected. This is also the cheap test for a connection.

    A driver's id may repeat in the next cluster, so compare ``connection_id`` to detect a new ``ray.init``. A process
    that is connected by Ray Client has the id of that connection.

    If Ray's internals change: each call takes two microseconds more, and takes a lock of Ray, which a forked child may
    find held for ever.
    """
    try:
        worker: Any = ray._private.worker.global_worker
        # ``ray.shutdown`` clears ``node`` first. Report no connection from then on, so that no thread starts using Ray.
        return bytes(worker.worker_id) if worker.connected and worker.node is not None else _client_id()
    except signs_of_change():
        return bytes.fromhex(ray.get_runtime_context().get_worker_id()) if ray.is_initialized() else b""


def connection_id() -> bytes:
    """Return an id that is new after every ``ray.init`` of this process; empty if the process is not connected."""
    own_id = worker_id()
    return own_id and own_id + _session_of_node().encode()


def current_job() -> str:
    """Return the name of this process's job; empty if it is in none, or is a forked child.

    Job ids repeat in every cluster, so the name is "session/id", with the name of the cluster's Ray session.
    """
    return "" if is_forked() else _job_of(connection_id())


def _session_of_node() -> str:
    """Return the name of the Ray session of this process's node, at less cost than the runtime context; or ""."""
    try:
        worker: Any = ray._private.worker.global_worker
        return "" if (node := worker.node) is None else str(node.session_name)
    except signs_of_change():
        return ""


def current_process() -> str:
    """Return the name of this process, "session/job id/worker id", for objects that are to end with the process.

    It is empty if ``current_job`` is. With Ray Client the worker id is empty, and the process counts as ending with its
    job. As a side effect, Ray no longer stops this process as an idle worker, just as if it had created an actor.
    """
    job = current_job()
    if not job:
        return ""
    if is_worker():
        _owned_ref()  # Own a Ray object. Otherwise Ray could stop this worker when idle, ending those objects.
    return f"{job}/{'' if is_ray_client() else worker_id().hex()}"


@functools.cache
def _owned_ref() -> ray.ObjectRef[None]:
    return ray.put(None)


@functools.lru_cache(maxsize=1)
def _job_of(connection: bytes) -> str:
    """Return the job's name. The argument is the cache key, so the name is looked up again after each ``ray.init``."""
    if not connection:
        return ""
    context = ray.get_runtime_context()
    return f"{context.get_session_name()}/{context.get_job_id()}"


def _was_forked_before_import() -> bool:
    """Detect a fork that preceded this import: the log file of the connection to Ray is named after another pid.

    If Ray's internals change: a child hangs in its first call if its parent had not used this package before the fork.
    """
    with contextlib.suppress(*signs_of_change(), OSError):
        logs = Path(find(RAYS_WORKER, "global_worker.node.get_logs_dir_path")())
        own_id = worker_id().hex()
        with_own_pid = (logs / f"python-core-{kind}-{own_id}_{os.getpid()}.log" for kind in ("worker", "driver"))
        return not any(map(Path.exists, with_own_pid)) and any(logs.glob(f"python-core-*-{own_id}_*.log"))
    return False


def is_forked() -> bool:
    """Return whether this process was forked from one that was connected to Ray. Such a child must not use Ray."""
    return _is_forked


def _on_fork() -> None:
    global _is_forked  # noqa: PLW0603
    _is_forked = _is_forked or bool(worker_id())


def connection_check() -> Callable[[], bool]:
    """Return a function that returns True until the current connection to Ray ends or is replaced by a new one.

    A cached connection to an ensemble runs this check before it is reused, so the check must be cheap.

    If Ray's internals change: each call asks for the ``connection_id``, which takes some microseconds.
    """
    try:
        worker = find(RAYS_WORKER, "global_worker")
        node = weakref.ref(worker.node)
    except signs_of_change():  # Also if this process is not connected, since ``weakref.ref(None)`` raises.
        known = connection_id()
        return lambda: connection_id() == known
    # ``ray.shutdown`` sets ``worker.node`` to None, and ``ray.init`` to a new object.
    return lambda: worker.node is node() is not None


def actor_class() -> str:
    """Return the class name of the actor that this worker runs, empty if it runs none.

    If Ray's internals change: ``concoord ps`` shows an actor without a name by its pid alone.
    """
    try:
        worker = ray._private.worker.global_worker
        return type(worker.actors[worker.actor_id]).__name__
    except signs_of_change():
        return ""


def is_worker() -> bool:
    """Return whether Ray started this process to run tasks and actors, so that it is no driver.

    If Ray's internals change: Ray warns once in the log of each driver that drivers have no task.
    """
    try:
        return bool(ray._private.worker.global_worker.mode == ray.WORKER_MODE)
    except signs_of_change():
        return ray.is_initialized() and _has_task()


def is_exiting_worker() -> bool:
    """Return whether Ray has stopped this worker's core for its exit. Using the core would end the process."""
    return is_worker() and not threading.main_thread().is_alive()


@functools.cache
def _has_task() -> bool:
    """Return whether this process runs tasks, which never changes."""
    return ray.get_runtime_context().get_task_id() is not None


def logs_to_driver() -> bool:
    """Return the ``log_to_driver`` with which this driver has called ``ray.init``.

    If Ray's internals change: return True. The driver then shows what its calls print.
    """
    try:
        return "ray_print_logs" in dict(find(RAYS_WORKER, "global_worker_stdstream_dispatcher.handlers"))
    except signs_of_change():
        return True


def log_file_stem() -> Path | None:
    """Return the path, without ".out" or ".err", that this process's log files would have if it were a worker.

    Log collectors and ``ray logs`` look for such names. So does Ray's log monitor, which echoes the files in drivers.
    To prevent that, begin the file with ``NO_JOB_HEADER``.

    If Ray's internals change: return None. What a driver's replicated calls print is then in no log file.
    """
    try:
        logs = Path(find(RAYS_WORKER, "global_worker.node.get_logs_dir_path")())
    except signs_of_change():
        return None
    return logs / f"worker-{worker_id().hex()}-{ray.get_runtime_context().get_job_id()}-{os.getpid()}"


def _client() -> Any:
    """Return the calling thread's connection of Ray Client, None if it has none."""
    context = find("ray.util.client", "ray.get_context")()
    return context.client_worker if context.is_connected() else None


def _client_id() -> bytes:
    return b"" if (client := _client()) is None else bytes(client._client_id, "ascii")


def is_ray_client() -> bool:
    """Return whether this process is connected by Ray Client ("ray://..."), and so is not part of the cluster.

    If Ray's internals change: return False. Such a process then reaches no member.
    """
    try:
        return bool(_client_id())
    except signs_of_change():
        return False


def address_for_child() -> str:
    """Return the address by which a child can connect to Ray in the same way as this process. Empty if unconnected.

    If Ray's internals change: the child of a process that uses Ray Client tries to join the cluster directly.
    """
    with contextlib.suppress(*signs_of_change()):
        if (client := _client()) is not None:
            return f"ray://{client._conn_str}"
    return str(ray.get_runtime_context().gcs_address) if worker_id() else ""


def before_client_closes(leave: Callable[[], None]) -> None:
    """Call ``leave`` when this process ends its connection of Ray Client, while that still works.

    Raises ConfigurationError for a connection with ``allow_multiple=True``, which other threads cannot use.

    If Ray's internals change: after ``ray.shutdown``, the process's locks stay held until its lease ends.
    """

    def leave_first() -> None:
        try:
            leave()
        finally:
            close()

    with contextlib.suppress(*signs_of_change()):
        if not find("ray.util.client", "ray.is_default")():
            raise ConfigurationError("Ensembles cannot be used with ray.init(allow_multiple=True): leave that out.")
        close = _client().close
        _client().close = leave_first


def after_init(hook: Callable[[], None]) -> bool:
    """Call ``hook`` at the end of every later ``ray.init``, except for Ray Client. Ray Tune uses the same list.

    If Ray's internals change: return False. After ``ray.shutdown`` and ``ray.init``, a task may then start an empty
    ensemble in place of the driver's saved one.
    """
    try:
        find(RAYS_WORKER, "_post_init_hooks").append(hook)
    except signs_of_change():
        return False
    return True


class _CallWhenFreed:
    """Calls a function when it is finalized."""

    def __init__(self, leave: Callable[[], None]) -> None:
        self._leave = leave

    def __del__(self) -> None:
        self._leave()


def before_disconnect(leave: Callable[[], None]) -> bool:
    """Call ``leave`` when ``ray.shutdown`` begins, while Ray still counts references. Safe to repeat.

    This is the last chance to drop ObjectRefs so that their owners notice, and to stop threads that use Ray.

    If Ray's internals change: return False. If a process calls ``ray.shutdown`` while it has handles to unnamed objects
    that it has passed on, those objects exist until they are deleted.
    """
    try:
        # ``ray.shutdown`` clears this mapping early, and so finalizes whatever was put into it.
        contexts = find(RAYS_WORKER, "global_worker.serialization_context_map")
        if leave not in contexts.keys():  # noqa: SIM118  # ``keys`` raises if Ray no longer uses a mapping.
            contexts[leave] = _CallWhenFreed(leave)  # Its ``__del__`` calls ``leave``.
    except signs_of_change():
        return False
    return True


class RefSubclass(ray.ObjectRef):  # type: ignore[type-arg]
    """The base of this package's refs. Ray's refs are equal only if their classes are, and these if their ids are."""

    __slots__ = ()

    def identity(self) -> bytes:
        """Return the id by which this ref is compared."""
        return self.binary()

    def __eq__(self, other: object) -> bool:
        if isinstance(other, RefSubclass):
            return other.identity() == self.identity()
        return isinstance(other, ray.ObjectRef) and other.binary() == self.identity()

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = ray.ObjectRef.__hash__


class ReadyRef(RefSubclass):
    """An ObjectRef that is resolved from the start. Its pickle contains the value, so no process has to keep it."""

    __slots__ = ("_parts",)

    def __init__(self, key: bytes, address: Any, answer: bytes) -> None:
        worker: Any = ray._private.worker.global_worker
        worker.check_connected()
        super().__init__(key, address, "", skip_adding_local_ref=False)
        worker.core_worker.deserialize_and_register_object_ref(key, ray.ObjectRef.nil(), address, answer)
        self._parts = key, address, answer

    def __reduce__(self) -> tuple[Any, ...]:
        return ReadyRef, self._parts


class StoredValue(NamedTuple):
    """The serialized value of a ref from ``TasklessRefs.new``, with what ``store_for_owner`` needs to store it."""

    key: bytes
    owner_address: bytes
    metadata: bytes
    data: bytes


_is_forked = bool(worker_id()) and _was_forked_before_import()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_on_fork)
