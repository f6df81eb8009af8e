"""Assumptions about Ray's core worker that let a process create ObjectRefs and set their values itself, like promises.

Such a **taskless** ref is cheaper than the result of a Ray task. Its value is set by giving the core worker the
**status reply** that a ref's owner would send to a reader. Small values are inline in that reply, and large values go
into the object store.
"""

from __future__ import annotations

import contextlib
import functools
import io
import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent import futures
from typing import Any, NamedTuple

import ray

from concoord_ray.errors import ConfigurationError
from concoord_ray.on_ray.ray_private import find, signs_of_change
from concoord_ray.on_ray.ray_private.worker import ReadyRef, StoredValue, before_disconnect, is_exiting_worker

logger = logging.getLogger(__name__)


#: The timeout for reading the probe ref that ``taskless_refs`` creates. The number is also that ref's value.
_PROBE_S = 5.0
#: How long ``TasklessRefs.close`` waits for the threads that are using Ray's core worker.
_CLOSE_TIMEOUT_S = 5.0
#: How long to wait for another process to put a value into the object store.
_STORE_WITHIN_S = 60.0
#: If a value in the object store contains handles, this process holds them for this long after the value's ref is gone.
#: That gives the value's last reader time to register its own references in the log.
_HANDOVER_S = 5.0
#: Interval of checks whether a value has been stored, and whether the refs of stored values still exist.
_POLL_S = 0.2

#: Starts a task on this node that calls ``store_for_owner``, and returns the task's ref.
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


def status_reply_class() -> Any:
    """Import and return the protobuf message in which an owner sends a ref's value to a reader."""
    return find("ray.core.generated.core_worker_pb2", "GetObjectStatusReply")


class RefSignal:
    """A signal like ``threading.Event``, built on an ObjectRef that gets its value when ``fire`` is called.

    An ObjectRef is used because Ray gives a task's CPU to other tasks while the task waits for a ref.
    """

    def __init__(self, ref: ray.ObjectRef[Any], set_value: Callable[[], object]) -> None:
        self._ref = ref
        self._set_value = set_value

    def wait(self, timeout_s: float | None) -> None:
        """Block until ``fire`` is called, or the timeout expires."""
        while not ray.wait([self._ref], timeout=timeout_s)[0] and timeout_s is None:
            pass  # Even without a timeout, ``ray.wait`` returns after eleven days.

    def fire(self) -> None:
        """End the wait. Any thread may call this, and it does not block."""
        self._set_value()


class _Lingering(NamedTuple):
    """A stored value whose ref is gone. It is retained for another ``_HANDOVER_S``."""

    since_s: float
    retained: object


class TasklessRefs:
    """Create ObjectRefs that belong to no task: this process sets their values itself.

    Ray asks the owner of a ref for its value. Here this process gives its own core worker (the C++ part of Ray in each
    process) the status reply that an owner would send. The core worker passes the value on to every reader, in any
    process. This class is thread-safe without a lock.

    Ray stops a worker's core without notice unless the worker has a pending task, and the process ends if another
    thread uses the core then. So a worker must have such a task from ``new`` until ``resolve``. Without it, the worker
    may ``fill`` a ref, but only while it ``is_referenced``. Ray never reports that another process has dropped such a
    ref. So its value stays in memory, unless that process has got a copy from ``fill``.
    """

    def __init__(self) -> None:
        worker: Any = ray._private.worker.global_worker
        self._is_closed = False  # Set when ``ray.shutdown`` begins. Using the core worker would then end the process.
        #: One item for each thread that is using Ray's core worker. ``close`` waits for these threads.
        self._in_use: set[object] = set()
        #: The refs that have no value yet. Only ``resolve`` removes them, since dropping a ref uses the core worker.
        self._unresolved: dict[bytes, ray.ObjectRef[Any]] = {}
        #: For each ref whose value is in the object store: the value's buffer, which prevents its eviction, and the
        #: handles in the value (``retained``), which keep their replicated objects alive.
        self._stored: dict[bytes, object] = {}
        self._releaser: threading.Thread | None = None  # Unpins the stored values whose refs are gone.
        self._core = worker.core_worker
        self._register = worker.core_worker.deserialize_and_register_object_ref  # Delivers a status reply.
        self._context = worker.get_serialization_context()
        self._address = worker.core_worker.get_owner_address(ray.put(None))  # This process's address as an owner.
        self._make_status_reply = status_reply_class()

    def close(self) -> None:
        """Stop using Ray's core worker. Using it while ``ray.shutdown`` stops it would end this process."""
        self._is_closed = True
        until_s = time.monotonic() + _CLOSE_TIMEOUT_S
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

    def new_signal(self) -> RefSignal:
        """Return a new ``RefSignal``. Unlike ``new``, this is safe in a worker: it fires only while a task waits."""
        ref = self.empty()
        register = functools.partial(self._register, ref.binary(), ray.ObjectRef.nil(), self._address)
        return RefSignal(ref, functools.partial(register, self.status_reply_with(b"rung")))

    def empty(self) -> ray.ObjectRef[Any]:
        """Return a ref without a value. Unlike ``new``, this keeps no reference to it."""
        key = ray.ObjectRef.from_random().binary()
        ref: ray.ObjectRef[Any] = ray.ObjectRef(key, self._address, "", skip_adding_local_ref=False)
        self._register(key, ray.ObjectRef.nil(), self._address, b"")
        return ref

    def fill(self, key: bytes, status_reply: bytes) -> ray.ObjectRef[Any]:
        """Give an ``empty`` ref its value, unless it has one. Return a copy of the ref whose pickle has the value."""
        return ReadyRef(key, self._address, status_reply)

    def is_referenced(self, key: bytes) -> bool:
        """Return whether a ref still exists in this process, or as an argument of one of its tasks."""
        try:
            self._core.get_owner_address(ray.ObjectRef(key))
        except ValueError:  # Ray has freed the ref.
            return False
        return True

    def ready(self, value: Any) -> ray.ObjectRef[Any]:
        """Return a ref with this value; a RayTaskError is raised where the ref is read."""
        return self.fill(ray.ObjectRef.from_random().binary(), self.status_reply_with(value))

    def new(self) -> ray.ObjectRef[Any]:
        """Return an unresolved ref, and hold it until ``resolve``. Raises ConfigurationError after ``ray.shutdown``."""
        use = object()
        try:
            self._in_use.add(use)  # Makes shutdown wait. Add first: ``close`` sets the flag, then reads this set.
            if self._is_closed:
                raise ConfigurationError("Ray was shut down in this process: call ray.init() first.")
            ref = self.empty()
            self._unresolved[ref.binary()] = ref
            return ref
        finally:
            self._in_use.discard(use)

    def resolve(self, key: bytes, value: Any, store: _Store | None = None, retained: object = None) -> bytes | None:
        """Set the value of a ref that ``new`` has returned. ``key`` is the ref's ``binary()``.

        Call this once per ref. It has no effect after ``ray.shutdown``. Without ``store``, return the status reply,
        which contains the value.

        With ``store``, the value goes into the object store, and ``retained`` (the handles in the value) is kept alive
        as long as the ref. ``store`` starts a task on this node that calls ``store_for_owner``, and this call waits for
        that task. Only one thread at a time may pass ``store``, since the clean-up thread is started without a lock.
        The value must contain no ObjectRef, or Ray would never free this ref.
        """
        try:
            self._in_use.add(key)  # Makes ``ray.shutdown`` wait for this call.
            status_reply = None if self._is_closed or store is None else self._store(key, value, store, retained)
            if self._is_closed:
                return None
            status_reply = status_reply or self.status_reply_with(value)
            self._register(key, ray.ObjectRef.nil(), self._address, status_reply)
            del self._unresolved[key]
            return status_reply if store is None else None
        finally:
            self._in_use.discard(key)

    def _store(self, key: bytes, value: Any, store: _Store, retained: object) -> bytes | None:
        """Put a value into the object store through the task that ``store`` starts, and pin it while its ref exists.

        Return the encoded status reply that points readers to the object store, or None if storing has failed.
        """
        serialized = self._context.serialize(value)
        buffer = None
        data = value if type(value) is bytes else serialized.to_bytes()  # Ray stores bytes as they are.
        stored = StoredValue(key, self._address, serialized.metadata, data)
        failures: tuple[type[Exception], ...] = ray.exceptions.RayError, futures.TimeoutError, *signs_of_change()
        try:
            storing = store(stored).future()  # ``ray.get`` would warn in an async actor, even on this thread.
            until_s = time.monotonic() + _STORE_WITHIN_S
            while not (self._is_closed or futures.wait([storing], _POLL_S).done or time.monotonic() > until_s):
                pass  # Poll, so that a shutdown ends the wait.
            storing.result(0)  # Raises if the task has failed, or has not finished.
            buffer = self._core.get_if_local([self._unresolved[key]])[0].data  # Holding this pins the value.
        except failures as error:
            logger.info("a result is not put into the object store: %r", error)
        self._stored[key] = buffer, retained  # Even after a failure: the value's handles must live as long as the ref.
        if self._releaser is None:
            self._releaser = threading.Thread(target=self._release_stored, name="concoord-refs", daemon=True)
            self._releaser.start()
        if buffer is None:
            return None  # The caller then sends the value inline.
        status_reply = self._make_status_reply(
            object_size=len(stored.data), node_ids=[self._core.get_current_node_id().binary()]
        )
        status_reply.object.metadata = b"%d" % find("ray.core.generated.common_pb2", "OBJECT_IN_PLASMA")
        return bytes(status_reply.SerializeToString())

    def _release_stored(self) -> None:
        """Unpin each stored value shortly after its ref is gone. This polls: Ray has no callback for taskless refs."""
        lingering: deque[_Lingering] = deque()  # The delay lets the last reader register the value's handles.
        while not self._is_closed:
            time.sleep(_POLL_S)
            while lingering and time.monotonic() > lingering[0].since_s + _HANDOVER_S:
                lingering.popleft()  # Dropping the entry unpins the buffer, and releases those handles.
            with self.in_use() as is_open:
                if not is_open or is_exiting_worker():
                    continue
                for key in tuple(self._stored):
                    if not self.is_referenced(key):
                        lingering.append(_Lingering(time.monotonic(), self._stored.pop(key, None)))

    def status_reply_with(self, value: Any) -> bytes:
        """Return the encoded status reply that carries ``value`` inline."""
        serialized = self._context.serialize(value)
        status_reply = self._make_status_reply()
        status_reply.object.data = value if type(value) is bytes else serialized.to_bytes()
        status_reply.object.metadata = serialized.metadata
        return bytes(status_reply.SerializeToString())


def taskless_refs() -> TasklessRefs | None:
    """Return a ``TasklessRefs``, after checking that it works. Return None if this version of Ray does not support it.

    If Ray's internals change: every ref comes from a relay actor, the gateway, and takes twice as long. An unread ref
    does not keep the unnamed objects in its value alive. A task keeps its CPU while it waits in a blocking call.
    """
    try:
        refs = TasklessRefs()
        is_right = refs.ready(_PROBE_S).future().result(_PROBE_S) == _PROBE_S  # A round trip of a test value.
    except Exception as error:  # In this version of Ray, the private names may work differently.
        logger.info("all ObjectRefs come from the gateway: %r", error)
        return None
    return refs if is_right and before_disconnect(refs.close) else None  # It must close before Ray stops.
