"""Assumptions about one process of Ray: its connection, its ObjectRefs, its way to the GCS, and its running task."""

from __future__ import annotations

import contextlib
import functools
import gc
import inspect
import io
import itertools
import logging
import os
import sys
import threading
import time
import traceback
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from pathlib import Path
from types import CodeType, FrameType, GeneratorType
from typing import Any, NamedTuple, cast
from weakref import ref

import ray

from concoord_ray.errors import ConfigurationError
from concoord_ray.protocol.callers import IN_TASK
from concoord_ray.ray_private import find, signs_of_change

logger = logging.getLogger(__name__)

#: The namespace of the package's records in Ray's key-value store.
_NAMESPACE = "concoord"
_OURS = "concoord_ray."
_WORKER = "ray._private.worker"
#: The function at the bottom of the stack of a worker's main thread: its module and name.
_LOOP = (_WORKER, "main_loop")
#: The functions that pickle for Ray, the innermost first.
_PICKLING = ["dump", "dumps", "_serialize_to_pickle5"]
#: The same for the code of a remote function or an actor class, and the modules that call the outermost of these.
_PICKLING_CODE = ["dump", "dumps", "pickle_dumps"]
_EXPORTING = ("ray.remote_function", "ray._private.function_manager")
#: The same for all that Ray Client and its server send each other.
_PICKLING_FOR_CLIENT = (["dump", "dumps_from_client"], ["dump", "dumps_from_server"])
#: The method that registers a callback for when an ObjectRef goes out of scope.
_ADD_DROPPED = "global_worker.core_worker.add_object_out_of_scope_callback"

_serials = itertools.count(1)

#: Timeout for reading the trial ref that ``own_refs`` creates. The number also serves as that ref's value.
_TRIAL_S = 5.0
#: Longest wait for another process to put a value into the object store.
_STORE_WITHIN_S = 60.0
#: If a value in the object store contains handles, this process keeps them for this long after the value's ref is gone.
#: That gives the value's last reader time to record its own handles in the log.
_HANDOVER_S = 5.0
#: Interval of checks whether a value has been stored, and whether the refs of stored values still exist.
_POLL_S = 0.2


# Processes and tasks.


def worker_id() -> bytes:
    """Return Ray's id of this process, which changes with every ``ray.init``; empty if the process is not connected.

    A process that is connected by Ray Client has the id of that connection.

    If Ray's internals change: each call takes two microseconds more, and takes a lock of Ray, which a forked child may
    find held for ever.
    """
    try:
        worker: Any = ray._private.worker.global_worker
        # ``ray.shutdown`` drops the node first: a thread that attached later would use Ray's core as it stops.
        return bytes(worker.worker_id) if worker.connected and worker.node is not None else _client_id()
    except signs_of_change():
        return bytes.fromhex(ray.get_runtime_context().get_worker_id()) if ray.is_initialized() else b""


def own_job() -> str:
    """Return the name of this process's job; empty if it is in none, or is a forked child.

    Job ids repeat in every cluster, so the name is "session/id", with the name of the cluster's Ray session.
    """
    return "" if is_forked() else _job_of(worker_id())


def own_process() -> str:
    """Return the name of this process, "session/job id/worker id"; empty if ``own_job`` is.

    Through Ray Client the worker's id is empty, and the process counts as ended with its job. From now on Ray does not
    stop this process for being an idle worker, just as if it had created an actor.
    """
    if (job := own_job()) and is_worker():
        _owned_ref()
    return job and f"{job}/{'' if is_ray_client() else worker_id().hex()}"


@functools.cache
def _owned_ref() -> ray.ObjectRef[None]:
    return ray.put(None)


@functools.lru_cache(maxsize=1)
def _job_of(own_id: bytes) -> str:
    context = own_id and ray.get_runtime_context()
    return f"{context.get_session_name()}/{context.get_job_id()}" if context else ""


def _was_forked_before_import() -> bool:
    """Return whether the log file of this process's connection to Ray is named after another process.

    If Ray's internals change: a child hangs in its first call if its parent had not used this package before the fork.
    """
    with contextlib.suppress(*signs_of_change(), OSError):
        logs = Path(find(_WORKER, "global_worker.node.get_logs_dir_path")())
        known = worker_id().hex()
        own = (logs / f"python-core-{kind}-{known}_{os.getpid()}.log" for kind in ("worker", "driver"))
        return not any(map(Path.exists, own)) and any(logs.glob(f"python-core-*-{known}_*.log"))
    return False


def is_forked() -> bool:
    """Return whether this process was forked from one that was connected to Ray. Such a child must not use Ray."""
    return _is_forked


def _note_fork() -> None:
    global _is_forked  # noqa: PLW0603
    _is_forked = _is_forked or bool(worker_id())
    TASKS.forked()


def connection_check() -> Callable[[], bool]:
    """Return a function that returns True until the current connection to Ray ends or is replaced by a new one.

    If Ray's internals change: each call asks for the ``worker_id``, which takes some microseconds.
    """
    try:
        worker = find(_WORKER, "global_worker")
        node = weakref.ref(worker.node)
    except signs_of_change():  # Or this process is not connected.
        known = worker_id()
        return lambda: worker_id() == known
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


@functools.cache
def _has_task() -> bool:
    """Return whether this process runs tasks, which never changes."""
    return ray.get_runtime_context().get_task_id() is not None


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
    """Return the address by which a new process connects to Ray as this one has; empty if this one has not.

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


def task_attempt() -> int:
    """Return how often the calling thread's Ray task was started before.

    If Ray's internals change: a task that Ray retries in the same worker still holds the locks of its first attempt.
    """
    try:
        return int(find(_WORKER, "global_worker.core_worker.get_current_task_attempt_number")())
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


# ObjectRefs.


def counts_references() -> bool:
    """Return whether Ray counts the ObjectRefs in what the calling thread is pickling.

    Ray counts the refs that its own pickler serializes. It does not count refs in another pickle that is nested in
    Ray's, nor refs in the constructor arguments of an actor that may restart: Ray builds the actor again from the
    pickle, even if the refs are gone.

    If Ray's internals change: return False. An unnamed object whose handle was sent to another process then exists
    until it is deleted.
    """
    try:
        creates_actor = find("ray.actor", "ActorClass._remote").__name__
        if not find(_WORKER, "global_worker.get_serialization_context")().is_in_band_serialization():
            return False
    except signs_of_change():
        return False
    frames = _calling_frames()
    if [each.f_code.co_name for each in frames[:3]] != _PICKLING:
        return False  # User code, called by Ray's pickler, makes a pickle of its own.
    for frame in frames:
        if frame.f_code.co_name == creates_actor and isinstance(frame.f_locals.get("self"), ray.actor.ActorClass):
            return frame.f_locals.get("max_restarts") == 0
    return True


def stays_in_job() -> bool:
    """Return whether the calling thread pickles for Ray itself: arguments, a value, or the code of a task or an actor.

    Ray drops such a pickle at the latest when the job has ended, whether or not it counts the refs in it.

    If Ray's internals change: return False. An unnamed object that a task has as a global then exists until it is
    deleted.
    """
    frames = _calling_frames()
    names = [each.f_code.co_name for each in frames[:3]]
    is_code = names == _PICKLING_CODE and frames[3].f_globals.get("__name__") in _EXPORTING
    return names == _PICKLING or is_code or names[:2] in _PICKLING_FOR_CLIENT


def _calling_frames() -> list[FrameType]:
    """Return the frames of this thread from the one that has called into this package, outwards."""
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe(1)))
    return list(itertools.dropwhile(lambda each: str(each.f_globals.get("__name__")).startswith(_OURS), frames))


def new_token(dropped: Callable[[], None]) -> ray.ObjectRef[bytes] | None:
    """Create an ObjectRef; Ray calls ``dropped``, on a thread of its own, when no reference to it is left anywhere.

    If Ray's internals change: return None. An unnamed object whose handle was sent to another process then exists until
    it is deleted.
    """
    try:
        add = find(_WORKER, _ADD_DROPPED)
        token = ray.put(b"")
        return token if add(token, lambda _: dropped()) else None
    except signs_of_change():
        return None


class _Leaving:
    """Calls a function when it is finalized."""

    def __init__(self, leave: Callable[[], None]) -> None:
        self._leave = leave

    def __del__(self) -> None:
        self._leave()


def before_disconnect(leave: Callable[[], None]) -> bool:
    """Call ``leave`` when ``ray.shutdown`` begins, while Ray still counts references. Safe to repeat.

    If Ray's internals change: return False. If a process calls ``ray.shutdown`` while it has handles of unnamed objects
    that it passed on, these objects exist until they are deleted.
    """
    try:
        thrown_away = find(_WORKER, "global_worker.serialization_context_map")
        if leave not in thrown_away.keys():  # noqa: SIM118  # Only a mapping will do.
            thrown_away[leave] = _Leaving(leave)
    except signs_of_change():
        return False
    return True


def on_drop(ref: ray.ObjectRef[Any], dropped: Callable[[], None]) -> None:
    """Have Ray call ``dropped``, on a thread of its own, when the last reference to ``ref`` in any process is gone.

    The ref's own future, which ``await ref`` uses, counts as a reference until the result has arrived, even if the
    waiting was cancelled.

    If Ray's internals change: ``dropped`` is never called. If the ObjectRef of an acquire is dropped, the lock or
    permit then stays held until the process ends.
    """
    with contextlib.suppress(*signs_of_change()):
        find(_WORKER, _ADD_DROPPED)(ref, lambda _: dropped())


def on_end_unheld(ref: ray.ObjectRef[Any], ended: Callable[[BaseException | None], None]) -> None:
    """Call ``ended`` when ``ref`` has resolved, with its error if it has one, and do not keep it alive until then.

    This is only for the gateways of release 0.4.0. Ray aborts the process if the ref is freed just as a large value
    arrives, or one that contains a ref.

    If Ray's internals change: the ref is kept alive, so dropping it cancels nothing.
    """

    def complete(result: Any) -> None:
        is_raised = isinstance(result, ray.exceptions.RayTaskError)
        error = result.as_instanceof_cause() if is_raised else result
        ended(error if isinstance(error, ray.exceptions.RayError) else None)

    try:
        cast("Any", ref)._on_completed(complete)
    except signs_of_change():
        ref.future().add_done_callback(lambda future: ended(future.exception()))


class ReadyRef(ray.ObjectRef):  # type: ignore[type-arg]
    """An ObjectRef that has its value from the start. Its pickle has the value, so no process has to keep it."""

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
    """The serialized value of a ref from ``OwnRefs.new``, with what ``store_for_owner`` needs to store it."""

    key: bytes
    owner_address: bytes
    metadata: bytes
    data: bytes


_Store = Callable[[StoredValue], "ray.ObjectRef[Any]"]


def store_for_owner(value: StoredValue) -> None:
    """Put a value into this node's object store, on behalf of the process that created the value's ObjectRef.

    The creating process cannot store the value itself: Ray would mark the value as freed in that process, and report
    that to the ref's readers.

    If Ray's internals change: this raises. The value is then copied into every task that gets its ref.
    """
    worker: Any = ray._private.worker.global_worker
    ref: ray.ObjectRef[Any] = ray.ObjectRef(value.key)
    data = io.BytesIO(value.data)
    worker.core_worker.put_file_like_object(value.metadata, len(value.data), data, ref, value.owner_address)


class RefBell:
    """A signal like ``threading.Event``, built on an ObjectRef that gets its value when ``ring`` is called.

    An ObjectRef is used because Ray gives a task's CPU to other tasks while the task waits for a ref.
    """

    def __init__(self, ref: ray.ObjectRef[Any], set_value: Callable[[], object]) -> None:
        self._ref = ref
        self._set_value = set_value

    def wait(self, timeout_s: float | None) -> None:
        """Block until ``ring`` is called, or the time is over."""
        while not ray.wait([self._ref], timeout=timeout_s)[0] and timeout_s is None:
            pass  # Without a timeout, Ray gives up after eleven days.

    def ring(self) -> None:
        """End the wait. Any thread may call this, and it does not block."""
        self._set_value()


class OwnRefs:
    """Create ObjectRefs that belong to no task: this process sets their values itself.

    Ray asks the owner of a ref for its value. Here this process gives its own core worker (the C++ part of Ray in each
    process) the answer that an owner would send. The core worker passes the value on to every reader, in any process.
    This class is thread-safe without a lock.

    ``new`` and ``resolve`` are only for drivers. In a worker process Ray stops the core worker without notice, and the
    process crashes if another thread uses the core worker then. Also, Ray never reports that an actor has dropped such
    a ref, so the value would stay in memory.
    """

    def __init__(self) -> None:
        worker: Any = ray._private.worker.global_worker
        self._is_closed = False
        #: One item for each thread that is using Ray's core worker. ``close`` waits for these threads.
        self._in_use: set[object] = set()
        #: The refs that have no value yet. Only ``resolve`` removes them, since dropping a ref uses the core worker.
        self._unresolved: dict[bytes, ray.ObjectRef[Any]] = {}
        #: For each ref whose value is in the object store: the value's buffer, which keeps the store from evicting it,
        #: and the ``kept`` argument of ``resolve``.
        self._stored: dict[bytes, object] = {}
        self._releaser: threading.Thread | None = None
        self._core = worker.core_worker
        self._register = worker.core_worker.deserialize_and_register_object_ref
        self._context = worker.get_serialization_context()
        self._address = worker.core_worker.get_owner_address(ray.put(None))
        self._make_answer = find("ray.core.generated.core_worker_pb2", "GetObjectStatusReply")

    def close(self) -> None:
        """Stop using Ray's core worker. Using it while ``ray.shutdown`` stops it would end this process."""
        self._is_closed = True
        until_s = time.monotonic() + _TRIAL_S
        while self._in_use and time.monotonic() < until_s:
            time.sleep(0.001)
        self._stored.clear()

    @contextlib.contextmanager
    def in_use(self) -> Iterator[bool]:
        """Delay ``ray.shutdown`` until the ``with`` block ends.

        Yields False if the shutdown has already begun. The block must not use Ray then.
        """
        use = object()
        try:
            self._in_use.add(use)
            yield not self._is_closed
        finally:
            self._in_use.discard(use)

    def bell(self) -> RefBell:
        """Return a new ``RefBell``. Unlike ``new``, this is safe in a worker: a bell rings only while a task waits."""
        key = ray.ObjectRef.from_random().binary()
        made: ray.ObjectRef[Any] = ray.ObjectRef(key, self._address, "", skip_adding_local_ref=False)
        register = functools.partial(self._register, key, ray.ObjectRef.nil(), self._address)
        register(b"")
        return RefBell(made, functools.partial(register, self._answer(b"rung")))

    def ready(self, value: Any) -> ray.ObjectRef[Any]:
        """Return a ref with this value; a RayTaskError is raised where the ref is read."""
        return ReadyRef(ray.ObjectRef.from_random().binary(), self._address, self._answer(value))

    def new(self) -> ray.ObjectRef[Any]:
        """Return a ref without a value yet. Raises ConfigurationError after ``ray.shutdown``."""
        use = object()
        try:
            self._in_use.add(use)  # Add before reading ``_is_closed``; ``close`` works in the opposite order.
            if self._is_closed:
                raise ConfigurationError("Ray was shut down in this process: call ray.init() first.")
            key = ray.ObjectRef.from_random().binary()
            made: ray.ObjectRef[Any] = ray.ObjectRef(key, self._address, "", skip_adding_local_ref=False)
            self._register(key, ray.ObjectRef.nil(), self._address, b"")
            self._unresolved[key] = made
            return made
        finally:
            self._in_use.discard(use)

    def resolve(self, key: bytes, value: Any, store: _Store | None = None, kept: object = None) -> None:
        """Set the value of a ref that ``new`` has returned. ``key`` is the ref's ``binary()``.

        Call this once per ref. It has no effect after ``ray.shutdown``.

        With ``store`` the value goes into the object store, and ``kept`` lives as long as the ref. ``store`` starts a
        task on this node that calls ``store_for_owner``. Only one thread may pass ``store``, and that thread waits for
        the task. The value must contain no ObjectRef: Ray would then never forget this ref.
        """
        try:
            self._in_use.add(key)
            answer = None if self._is_closed or store is None else self._store(key, value, store, kept)
            if not self._is_closed:
                self._register(key, ray.ObjectRef.nil(), self._address, answer or self._answer(value))
                del self._unresolved[key]
        finally:
            self._in_use.discard(key)

    def _store(self, key: bytes, value: Any, store: _Store, kept: object) -> bytes | None:
        """Put a value into the object store by means of the task that ``store`` starts.

        Return the encoded reply that points the ref's readers to the object store, or None if storing has failed.
        """
        found = self._context.serialize(value)
        buffer = None
        stored = StoredValue(key, self._address, found.metadata, value if type(value) is bytes else found.to_bytes())
        failures: tuple[type[Exception], ...] = ray.exceptions.RayError, *signs_of_change()
        try:
            storing = store(stored)
            until_s = time.monotonic() + _STORE_WITHIN_S
            while not (self._is_closed or ray.wait([storing], timeout=_POLL_S)[0] or time.monotonic() > until_s):
                pass
            ray.get(storing, timeout=0)
            buffer = self._core.get_if_local([self._unresolved[key]])[0].data
        except failures as error:
            logger.info("a result is not put into the object store: %r", error)
        self._stored[key] = buffer, kept
        if self._releaser is None:
            self._releaser = threading.Thread(target=self._release_stored, name="concoord-refs", daemon=True)
            self._releaser.start()
        if buffer is None:
            return None
        answer = self._make_answer(object_size=len(stored.data), node_ids=[self._core.get_current_node_id().binary()])
        answer.object.metadata = b"%d" % find("ray.core.generated.common_pb2", "OBJECT_IN_PLASMA")
        return bytes(answer.SerializeToString())

    def _release_stored(self) -> None:
        """Release each stored value once its ref is gone. This polls: Ray has a callback only for refs of tasks."""
        lingering: deque[tuple[float, object]] = deque()
        while not self._is_closed:
            time.sleep(_POLL_S)
            while lingering and time.monotonic() > lingering[0][0] + _HANDOVER_S:
                lingering.popleft()
            with self.in_use() as is_open:
                for key in tuple(self._stored) if is_open else ():
                    try:
                        self._core.get_owner_address(ray.ObjectRef(key))
                    except ValueError:  # Ray has forgotten the ref.
                        lingering.append((time.monotonic(), self._stored.pop(key, None)))

    def _answer(self, value: Any) -> bytes:
        found = self._context.serialize(value)
        answer = self._make_answer()
        answer.object.data = value if type(value) is bytes else found.to_bytes()
        answer.object.metadata = found.metadata
        return bytes(answer.SerializeToString())


def own_refs() -> OwnRefs | None:
    """Return an ``OwnRefs``, after checking that it works. Return None if this version of Ray does not support it.

    If Ray's internals change: every ref comes from the gateway, and takes twice as long. A ref that nobody has read
    does not keep the unnamed objects in its value alive. A task keeps its CPU while it waits in a direct call.
    """
    try:
        refs = OwnRefs()
        is_right = refs.ready(_TRIAL_S).future().result(_TRIAL_S) == _TRIAL_S
    except Exception as error:  # In this version of Ray, the private names may work differently.
        logger.info("all ObjectRefs come from the gateway: %r", error)
        return None
    return refs if is_right and before_disconnect(refs.close) else None


# Records that the whole cluster shares.


class Records:
    """A key-value store for the whole cluster, as durable as Ray's GCS. Each call asks GCS, and blocks."""

    def __init__(self, get: Any, put: Any, delete: Any, keys: Any) -> None:
        self._get = get
        self._put = put
        self._delete = delete
        self._keys = keys

    def get(self, key: str) -> bytes | None:
        """Return the value of a key, None if it has none."""
        found: bytes | None = self._get(key, namespace=_NAMESPACE)
        return found

    def put(self, key: str, value: bytes, *, overwrite: bool) -> bool:
        """Set a key, and return whether it existed before. Without ``overwrite``, this is an atomic put-if-absent."""
        return bool(self._put(key, value, overwrite=overwrite, namespace=_NAMESPACE))

    def delete(self, key: str) -> None:
        """Remove a key, if it exists."""
        self._delete(key, namespace=_NAMESPACE)

    def keys(self, prefix: str) -> list[str]:
        """Return the keys that begin with ``prefix``."""
        return [key.decode() for key in self._keys(prefix, namespace=_NAMESPACE)]


def records() -> Records:
    """Return the package's records: Ray's internal key-value store.

    Raises ConfigurationError in a fork, where any request would hang.

    If Ray's internals change: raise ConfigurationError. Ray Serve and Ray Jobs depend on the same store.
    """
    if is_forked():
        raise ConfigurationError(
            "This process was forked from one that uses Ray, so it can call only the ensembles of which its parent had "
            "a handle at the fork, and none through Ray Client. Get a handle before you fork, or start the process by "
            "'spawn' or 'forkserver'."
        )
    names = ("_internal_kv_get", "_internal_kv_put", "_internal_kv_del", "_internal_kv_list")
    try:
        return Records(*(find("ray.experimental.internal_kv", name) for name in names))
    except signs_of_change() as error:
        raise ConfigurationError("This version of Ray has no internal key-value store: update concoord_ray.") from error


# The running task.
#
# The locks of a Ray task are released when the task ends: Ray reuses worker processes, and the next task must not own
# them. Ray tells only the main thread which task runs (other threads get meaningless ids of their own), and reports no
# task's end. So ``WorkerTasks`` looks at the stack of the main thread.


class _ThreadTask(threading.local):
    #: The Ray task that this thread works for: empty for none, None if not looked up yet.
    task: str | None = None


_thread = _ThreadTask()


class _Attempt:
    """One attempt of one Ray task."""

    __slots__ = ("code", "generator", "key", "name", "process_title", "title")

    def __init__(self, name: str, key: tuple[str, int] | None, code: CodeType | None) -> None:
        self.name = name
        #: Ray's task id and the number of the attempt, since a retry may run in the same worker. None until the main
        #: thread has called ``WorkerTasks.of_caller``.
        self.key = key
        #: The code at the bottom of the main thread's stack.
        self.code = code
        self.process_title = process_title()
        #: The task's name in Ray's dashboard. Only the main thread can ask for it, and does so when it is first needed.
        self.title: str | None = None
        #: The task's generator, if the task yields. A suspended generator is not on the stack, but has not ended.
        self.generator: ref[GeneratorType[Any, Any, Any]] | None = None

    def has_its_title(self) -> bool:
        """Return whether the process still has the title of this task."""
        return process_title() == self.process_title != ""

    def is_running(self) -> bool:
        """Return whether the task seems to run. The next task of the same function looks the same."""
        if self.generator is not None:
            generator = self.generator()
            return generator is not None and generator.gi_frame is not None
        in_loop, bottom = bottom_of_task(sys._current_frames().get(threading.main_thread().ident or 0))
        if self.has_its_title() or not in_loop:
            return True
        return bottom is not None and (self.code in (None, bottom.f_code) or _is_rays_own(bottom) or _yields(bottom))


class WorkerTasks:
    """Tracks the one task that this worker runs at a time. It implements ``client.caller_names.RayTasks``.

    A worker's main thread is in Ray's ``main_loop``. It runs a task while there is a Python frame above that loop: the
    task's function. A function that is compiled to C has no frame, so a task also runs while the process has its title.
    """

    def __init__(self) -> None:
        self.is_actor = False
        self._actor_name = ""
        self._attempt: _Attempt | None = None
        self._lock = threading.RLock()
        self._pid = os.getpid()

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
        known = _thread.task
        if known is None or (known and not self.is_running(known)):
            known = _thread.task = self._of_new_thread()
        return known

    def names_of(self, owner: str) -> tuple[str, str]:
        """Return the names that people know a caller's Ray task and its actor by. Either may be empty."""
        if self.is_actor:
            self._actor_name = self._actor_name or ray.get_runtime_context().get_actor_name() or actor_class()
            return "", self._actor_name
        attempt = self._attempt
        if attempt is None or owner.partition(IN_TASK)[2] != attempt.name:
            return "", ""
        if attempt.title is None and threading.current_thread() is threading.main_thread():
            attempt.title = ray.get_runtime_context().get_task_name()
        return attempt.title or ("" if attempt.code is None else attempt.code.co_name), ""

    def is_running(self, name: str) -> bool:
        """Return whether the task with this name runs. Any thread may call this, and it does not block.

        A task that has ended is forgotten, or the threads of the next task of the same function would take its name.
        """
        if self._lock.acquire(blocking=False):  # Or else the next call will look.
            try:
                if self._attempt is not None and not self._attempt.is_running():
                    self._attempt = None
            finally:
                self._lock.release()
        return (attempt := self._attempt) is not None and attempt.name == name

    def new_bell(self) -> RefBell | None:
        """Return a ``RefBell``, on which the calling thread can wait while Ray gives the task's CPU to other tasks.

        Return None if the thread cannot free the CPU. As with ``ray.get``, only the thread that runs the task's
        function can free it.
        """
        is_in_task = self._pid == os.getpid() and bottom_of_task(sys._getframe())[0] and self.of_caller()
        return self._own_refs.bell() if is_in_task and self._own_refs is not None else None

    @functools.cached_property
    def _own_refs(self) -> OwnRefs | None:
        return own_refs()

    def _of_main_thread(self) -> str:
        key = (str(ray.get_runtime_context().get_task_id()), task_attempt())
        bottom = bottom_of_task(sys._getframe())[1]
        code = None if bottom is None else bottom.f_code
        with self._lock:
            attempt = self._attempt
            if attempt is not None and attempt.key is None and (attempt.code is code or attempt.has_its_title()):
                attempt.key = key  # Another thread of this task has created the attempt, without a key.
            elif attempt is None or attempt.key != key:
                attempt = self._attempt = _Attempt(f"{key[0]}.{key[1]}", key, code)
            if bottom is not None and attempt.generator is None and _yields(bottom):
                attempt.generator = _generator_of(bottom)
            return attempt.name

    def _of_new_thread(self) -> str:
        in_loop, bottom = bottom_of_task(sys._current_frames().get(threading.main_thread().ident or 0))
        with self._lock:
            attempt = self._attempt
            if attempt is not None and attempt.generator is None and attempt.has_its_title():
                return attempt.name
            if not in_loop or bottom is None or _is_rays_own(bottom):
                return ""  # No task runs: the thread works for the process.
            if attempt is None or attempt.code is not bottom.f_code:
                attempt = self._attempt = _Attempt(f"thread-{next(_serials)}", None, bottom.f_code)
                if _yields(bottom):
                    attempt.generator = _generator_of(bottom)
            return attempt.name


TASKS = WorkerTasks()
_is_forked = bool(worker_id()) and _was_forked_before_import()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_note_fork)


def _is_rays_own(frame: FrameType) -> bool:
    """Return whether ``frame`` runs Ray's own code, such as the code before or after a task's function."""
    return str(frame.f_globals.get("__name__")).startswith("ray.")


def _yields(frame: FrameType) -> bool:
    return bool(frame.f_code.co_flags & inspect.CO_GENERATOR)


def _generator_of(frame: FrameType) -> ref[GeneratorType[Any, Any, Any]] | None:
    """Return the generator that a frame belongs to.

    Only the garbage collector can find it, which is slow, so this is called once per task.
    """
    found = (each for each in gc.get_objects() if type(each) is GeneratorType and each.gi_frame is frame)
    generator = next(found, None)
    return None if generator is None else ref(generator)
