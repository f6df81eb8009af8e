"""Pass ``ObjectRef``s into the replicated state and out of it, and keep their values alive on the way.

Ray frees a value when no process has a ref to it, and the executors that hold the state are not Ray workers. So a
**dispatcher**, a per-job actor, holds each ref on their behalf under a string key, until some seconds after the state
last contained it (``dispatcher.ref_store``).

- **Going in,** the caller **deposits** the ref with its job's dispatcher, and renews the deposit until its call ends.
- **Coming out,** the reader rebuilds a ref from plain data. It must not block, since Ray may be unpickling on its own
  thread. A background thread then **borrows** the same ref from the dispatcher, which registers the reader with the
  ref's owner.
- The result of a ``.remote()`` may be read much later. Until its ref is gone, the caller renews a ``RefLease``.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import defaultdict, deque
from collections.abc import Iterable
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any, NamedTuple
from weakref import ref as weak_reference

import msgspec
import ray

from concoord_ray.client import calls
from concoord_ray.client.client_thread import Client
from concoord_ray.errors import UnreadableValue
from concoord_ray.interpreter.background import in_background
from concoord_ray.interpreter.exit_steps import ExitStep, at_exit
from concoord_ray.on_ray.caller.ensemble_connection import EnsembleConnection, connection_to
from concoord_ray.on_ray.cluster.dispatchers import find_dispatchers, start_dispatcher
from concoord_ray.on_ray.ray_private.object_locations import is_owned_here, location_of, ref_at
from concoord_ray.on_ray.ray_private.ref_counts import without_alias
from concoord_ray.on_ray.ray_private.worker import before_disconnect, current_job, is_exiting_worker, is_ray_client
from concoord_ray.protocol.commands import encode_message
from concoord_ray.protocol.outgoing import ObjectLocation, RefKey, RefResult, ResultKind, SentRef, keys_in
from concoord_ray.runtime.pickling.interface.values import CalleeTypes, why_unreadable

logger = logging.getLogger(__name__)

#: How often deposits and leases are renewed. The dispatcher's grace period is several times as long.
_RENEW_S = 0.5
#: How long a caller waits for a dispatcher that is starting, and how long a reader keeps trying to borrow.
_DISPATCHER_TIMEOUT_S = 60.0


def describe(ref: Any, job: str | None = None) -> SentRef:
    """Return a ref in the form that replicas store. The dispatcher of ``job``, by default this job, is to hold it."""
    location = location_of(ref)
    key = str(RefKey(current_job() if job is None else job, "", ref.hex()))
    return SentRef(key, RefResult(ResultKind.STORED, encode_message(location), key))


def deposit(ensemble_name: str, refs: dict[str, Any]) -> None:
    """Have this job's dispatcher hold these refs, given by their keys, so that Ray does not free their values."""
    connection = connection_to(ensemble_name)
    refs = {key: without_alias(ref) for key, ref in refs.items()}
    if not all(map(is_owned_here, refs.values())):  # Wait, since such a value must survive if this process dies.
        start_dispatcher(connection.plan, current_job()).keep.remote(refs).future().result(_DISPATCHER_TIMEOUT_S)
    _RENEWER.add(_Deposit(connection, refs))


def rebuild(sent: SentRef) -> Any:
    """Return an ``ObjectRef`` for a ref from the replicated state, without waiting for any other worker.

    The ref may be that of a Ray call made by a replicated method. If that call is unfinished, its dispatcher supplies
    the result. If the result is stored in the log, it is ``ray.put`` again. A value in the object store gets a rebuilt
    ref, which is borrowed in the background. The ref of a lost value raises ``ObjectLostError`` when it is read.
    """
    key = RefKey.parse(sent.key)
    if sent.result is None:
        if is_ray_client():
            raise TypeError("it has the ref of an unfinished call, which Ray Client cannot read: await that first")
        dispatchers = find_dispatchers(key.job, key.ensemble)
        return dispatchers[0].result_of.remote(sent.key) if dispatchers else ray.put(lost_error(sent.key))
    if sent.result.kind is not ResultKind.STORED:
        value = value_of(sent.result)
        return ray.put(_Wrapped(value) if isinstance(value, ray.ObjectRef) else value)  # ``put`` refuses a bare ref.
    ref = ref_at(msgspec.msgpack.decode(sent.result.payload, type=ObjectLocation))
    if ref is None:  # The value was in another cluster.
        return ray.put(lost_error(sent.key))
    _RENEWER.add(_Borrowing(sent.key, ref, time.monotonic() + _DISPATCHER_TIMEOUT_S))
    return ref


def value_of(result: RefResult) -> Any:
    """Unpickle a result from the log. An error is returned as a Ray error, which ``ray.get`` raises from a ref."""
    try:
        value = CalleeTypes().load(result.payload, calls.make_handle)
    except Exception as error:  # User code may raise anything.
        return as_error_of_ray(UnreadableValue(f"This result cannot be unpickled: {why_unreadable(error)}"))
    return value if result.kind is ResultKind.VALUE else as_error_of_ray(value, result.text)


def as_error_of_ray(error: BaseException, traceback: str = "") -> BaseException:
    """Wrap an exception in a ``RayTaskError``, unless it is a Ray error already."""
    if isinstance(error, ray.exceptions.RayError):
        return error
    return ray.exceptions.RayTaskError("", traceback or f"{type(error).__name__}: {error}", error)


def lost_error(key: str) -> BaseException:
    """Return the error for a value that was lost with its cluster or its dispatcher."""
    origin = (
        "a process that is gone, or in another cluster. concoord_ray replicates a ref, and not its value: a result of "
        "100 kB or more that no method has awaited is lost with its dispatcher, and its task does not run again. If "
        "one task loads data for another, do both in one task, or write the data to storage and pass their path."
    )
    return ray.exceptions.ObjectLostError(RefKey.parse(key).name, None, origin)


class _Wrapped(NamedTuple):
    """Unpickles as its ``value``. This works around ``ray.put`` refusing a bare ref."""

    value: Any

    def __reduce__(self) -> tuple[Any, ...]:
        return next, (iter([self.value]),)


class RefLease:
    """Keeps the dispatchers holding the refs with these keys, for as long as this object exists."""

    def __init__(self, keys: list[str]) -> None:
        self.keys = keys
        _RENEWER.add(weak_reference(self))


@dataclass
class _Deposit:
    connection: EnsembleConnection
    refs: dict[str, Any]
    #: Set until the first renewal, since the call that carries the refs may not have started yet.
    is_new: bool = True


class _Borrowing(NamedTuple):
    key: str
    #: Held until the owner knows of this borrower, so that the owner also learns of the processes it was passed on to.
    ref: Any
    until_s: float


class _RefRenewer:
    """Renews deposits and leases, and borrows refs, on a thread that runs only while there is such work."""

    def __init__(self) -> None:
        self._added: deque[Any] = deque()
        self._is_running = threading.Lock()
        #: Held while the thread uses Ray, which must not be shut down meanwhile.
        self._in_round = threading.Lock()
        self._deposits: list[_Deposit] = []
        self._borrowings: list[_Borrowing] = []
        self._leases: list[weak_reference[RefLease]] = []
        #: The calls in flight. Each dispatcher has at most one of each kind.
        self._depositing: dict[EnsembleConnection, ray.ObjectRef[Any]] = {}
        self._lending: dict[Any, ray.ObjectRef[Any]] = {}

    def add(self, item: _Deposit | _Borrowing | weak_reference[RefLease]) -> None:
        """Add a deposit, borrowing or lease, and start the thread if needed. This never blocks."""
        self._added.append(item)
        if self._is_running.acquire(blocking=False):
            before_disconnect(self.drop_all)
            in_background(self._run)

    def drop_all(self) -> None:
        """Discard all work, since this process is disconnecting from Ray."""
        if self._in_round.acquire(timeout=10 * _RENEW_S):
            for items in (self._added, self._deposits, self._borrowings, self._leases, self._depositing, self._lending):
                items.clear()
            self._in_round.release()

    def _run(self) -> None:
        """The background thread: periodically renew deposits and leases and borrow refs. Exit when none are left."""
        while not is_exiting_worker():
            with self._in_round:  # Disconnecting from Ray waits for this lock.
                try:
                    self._sort_added()  # Move the work that other threads have queued in ``_added`` to its lists.
                    self._renew_deposits()
                    self._borrow()
                except Exception as error:  # Ray raises various errors while its GCS is down.
                    logger.info("cannot reach the dispatcher that keeps the values of refs; trying again: %r", error)
            time.sleep(_RENEW_S)
            if not (self._deposits or self._borrowings or self._leases or self._depositing or self._lending):
                # ``add`` starts a thread only if it gets this lock. So check for work queued just before the release.
                self._is_running.release()
                if not self._added or not self._is_running.acquire(blocking=False):
                    return

    def _sort_added(self) -> None:
        by_kind: dict[type, list[Any]] = {_Deposit: self._deposits, _Borrowing: self._borrowings}
        while self._added:
            item = self._added.popleft()
            by_kind.get(type(item), self._leases).append(item)

    def _renew_deposits(self) -> None:
        """Deposit all pending refs again, with at most one request in flight (``_depositing``) per ensemble connection.

        A deposit is dropped after this renewal if no unfinished call contains its refs. It stays if its call may not
        have started yet: the deposit is new, or the client is at its limit of calls in flight, which blocks new calls.
        """
        self._depositing = {connection: call for connection, call in self._depositing.items() if not _has_ended(call)}
        by_connection = defaultdict(list)
        for item in self._deposits:
            if item.connection.is_usable():
                by_connection[item.connection].append(item)
        remaining = []
        for connection, items in by_connection.items():
            if connection in self._depositing:
                remaining += items
                continue
            client = connection.client
            is_any_held_up = any(window.is_full for window in client.windows.values())
            in_calls = _keys_in_calls(client)
            refs = {key: ref for item in items for key, ref in item.refs.items()}
            self._depositing[connection] = start_dispatcher(connection.plan, current_job()).keep.remote(refs)
            for item in items:
                if item.is_new or is_any_held_up or not in_calls.isdisjoint(item.refs):
                    item.is_new = False
                    remaining.append(item)
        self._deposits = remaining

    def _borrow(self) -> None:
        """Ask the dispatchers to lend the refs that are not borrowed yet, and to renew the leases, without blocking.

        Receiving a ref in the reply to ``lend`` makes this process a borrower, so that Ray keeps the value for it. The
        writer's deposit may not have reached the dispatcher yet, so each ref is requested again until it times out.
        """
        lent: set[str] = set()
        for dispatcher, call in list(self._lending.items()):  # The ``lend`` calls in flight, one per dispatcher.
            if _has_ended(call):
                del self._lending[dispatcher]
                if call.future().exception() is None:  # Otherwise that dispatcher is permanently dead.
                    lent.update(ray.get(call))
        now_s = time.monotonic()
        self._borrowings = [item for item in self._borrowings if item.key not in lent and now_s < item.until_s]
        self._leases = [lease for lease in self._leases if lease() is not None]  # They are weak references.
        wanted = _by_job(item.key for item in self._borrowings)
        leased = _by_job(key for lease in self._leases for key in getattr(lease(), "keys", ()))
        for job in wanted.keys() | leased.keys():
            for dispatcher in find_dispatchers(job):
                if dispatcher not in self._lending:
                    self._lending[dispatcher] = dispatcher.lend.remote(wanted[job], leased[job])


def _has_ended(call: ray.ObjectRef[Any]) -> bool:
    ready, _ = ray.wait([call], timeout=0)
    return bool(ready)


def _keys_in_calls(client: Client) -> set[str]:
    """Return the keys of the refs in a client's unfinished calls."""
    unfinished: Future[list[Any]] = Future()
    client.on_loop(lambda: unfinished.set_result(client.tracker.unfinished_commands()))
    commands = unfinished.result(4 * _RENEW_S)
    pickles = (
        data for command in commands for data in (getattr(command, "args", b""), *getattr(command, "values", ()))
    )
    return {key for data in pickles for key in keys_in(data)}


def _by_job(keys: Iterable[str]) -> dict[str, set[str]]:
    by_job = defaultdict(set)
    for key in keys:
        by_job[RefKey.parse(key).job].add(key)
    return by_job


_RENEWER = _RefRenewer()
at_exit[ExitStep.DROP_STORED_REFS] = _RENEWER.drop_all
