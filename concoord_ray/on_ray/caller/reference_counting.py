"""Distributed reference counting for unnamed objects.

A process **registers** a reference by logging that it has a handle to the object. A whole Ray job can also be
registered, and then references the object until the job ends. The ensemble deletes an unnamed object when no process,
job or other object references it. A handle that Ray pickles carries a **token**: an ObjectRef owned by the sender, who
stays registered until Ray reports that all copies of the token are gone.
"""

from __future__ import annotations

import itertools
import logging
import os
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any
from weakref import WeakSet

from concoord_ray.client.caller_names import is_resident
from concoord_ray.client.client_thread import Client, Finalizer
from concoord_ray.client.pending_call import RELEASES, PendingCall
from concoord_ray.client.sleep_and_wake import PausingTimeout
from concoord_ray.errors import QuorumLost
from concoord_ray.interpreter.background import in_background
from concoord_ray.interpreter.exit_steps import ExitStep, at_exit
from concoord_ray.interpreter.thread_pool import ThreadPool
from concoord_ray.on_ray.caller.ensemble_connection import EnsembleConnection, connections
from concoord_ray.on_ray.cluster.records import gcs_entries
from concoord_ray.on_ray.ray_private.ref_counts import counts_references, new_token, stays_in_job
from concoord_ray.on_ray.ray_private.worker import before_disconnect, current_job
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import OWN, HandleRef, ReferenceChange, UpdateReferences

logger = logging.getLogger(__name__)

#: A process that has sent handles waits this long before it exits, so that the receivers can register their references.
_HANDOVER_S = 0.5
_POLL_S = 0.002
#: A Ray task registers only for a handle that it has had for this long.
_SHORT_TASK_S = 1.0

_numbers = itertools.count(1)
#: The objects for which this process has sent a token (see ``CountedReference``) that another process may still hold.
_tokens_out: set[HandleRef] = set()
#: The (ensemble name, job or process) pairs passed to ``watch_end``, each with whether it is recorded in the GCS yet.
_watched: dict[tuple[str, str], bool] = {}


class CountedReference:
    """Keeps an unnamed object alive. The object's handle, the handle's methods and calls in flight share one.

    A process that has used a handle stays registered until its last handle is gone. The log records these references
    (``tables.handle_references``). The creator is registered by the creation itself, at no extra cost.

    The receiver of a pickled handle holds the token until it has registered. Ray counts tokens, also in pending tasks
    and stored objects, and notifies the sender when none is left. The sender may then unregister.

    The sender's Ray job references the object if the sender dies before that, or if Ray stores the handle without
    counting it, as with the code of a remote function. A receiver in another job may outlive that job, so it registers
    at once, and not at its first call.

    The job also references the objects that a forked child inherits. Handles that are pickled in any other way, as to a
    file, cannot be counted, so their objects live until they are deleted explicitly.
    """

    __slots__ = (
        "__weakref__",
        "_finalizer",
        "_handle_ref",
        "_is_permanent",
        "_lock",
        "_pid",
        "_received_at_s",
        "_received_token",
        "_referring_job",
        "_registration",
        "_sent_token",
    )

    def __init__(self, object_id: int, token: Any = None, referring_job: str = "") -> None:
        """Track this process's reference through one handle. ``token`` and ``referring_job`` come from its pickle."""
        # The number tells apart the handles that this process has received for one object. The creator's is 0.
        self._handle_ref = HandleRef(object_id, 0 if token is None else next(_numbers))
        #: The token that came with the handle. It is held until this process has registered.
        self._received_token = token
        self._received_at_s = time.monotonic()
        #: The call that registers this process's reference, once it is sent.
        self._registration: PendingCall | None = None
        #: The token that this process sends to others.
        self._sent_token: Any = None
        self._is_permanent = False  # Whether the object is pinned until it is deleted explicitly.
        #: The Ray job that is known to reference the object until the job ends.
        self._referring_job = referring_job
        #: Unregisters when this instance is freed. Once a token has been sent, the token's callback does that instead.
        self._finalizer: Finalizer | None = None
        self._pid = os.getpid()  # Detects a forked child, which must not use the tokens that it inherits.
        self._lock = threading.RLock()  # Reentrant, since a finalizer that runs under the lock may use the same handle.
        _counted_refs.add(self)  # A weak set, by which the hooks for exit and fork find all instances.

    @classmethod
    def of_creator(cls, object_id: int, client: Client) -> CountedReference:
        """Return the reference to an object that this process has just created."""
        counted_ref = cls(object_id)
        watch_end(client, current_job())
        counted_ref._finalizer = client.finalize(
            counted_ref, partial(client.tracker.unused.append, counted_ref._handle_ref)
        )
        return counted_ref

    def register(self, client: Client, *, at_once: bool = False) -> None:
        """Register this process's reference in the log, and drop the received token once that is confirmed.

        This runs before each call, and does not wait for the reply. It does nothing until the process has a session, or
        in a short Ray task, whose call would queue behind the extra command. The token keeps the object alive
        meanwhile. ``at_once`` registers in any case, for the handles in a call's result. A finalizer unregisters later.
        """
        if self._received_token is None or self._pid != os.getpid():  # Nothing to register, or this is a forked child.
            return
        if not (at_once or is_resident() or self._registration) and self._is_new:
            return
        with self._lock:
            if self._registration is None and (at_once or client.tracker.session_id):
                self._finalizer = client.finalize(self, partial(client.tracker.unused.append, self._handle_ref))
                self._registration = _update_references(client, ReferenceChange.ADD, (self._handle_ref,), current_job())
            elif self._registration is not None and isinstance(self._registration.outcome, Reply):
                self._received_token = None

    @property
    def _is_new(self) -> bool:
        return time.monotonic() < self._received_at_s + _SHORT_TASK_S

    def prepare_pickle(self, connection: Callable[[], EnsembleConnection]) -> tuple[str, Any] | None:
        """Make sure that the object survives while its handle is pickled for another process.

        Return (this Ray job, the token) for the pickle. The token is None if the job references the object instead.
        Return None if the pickle cannot be tracked, so that the object now lives until it is deleted explicitly.

        Blocks until the ensemble has logged this. Raises QuorumLost if there is no leader.
        """
        if self._pid != os.getpid():  # A forked child must not touch the lock and the tokens that it has inherited.
            if not self._is_permanent:  # A new instance has the child's pid, and its own lock, so it can log the pin.
                CountedReference(self._handle_ref.object_id).prepare_pickle(connection)
                self._is_permanent = True
            return None
        is_counted = counts_references()  # Whether Ray counts ObjectRefs, and so a token, in the pickle being written.
        job = current_job() if is_counted or stays_in_job() else ""  # Empty if the pickle may outlive the job.

        def is_referenced() -> bool:
            is_referenced_by_job = job != "" and self._referring_job == job
            has_token = is_counted and self._sent_token is not None
            return self._is_permanent or is_referenced_by_job or has_token

        if not is_referenced():
            with ThreadPool(1) as other_thread:  # Connecting may pickle, and Ray's pickler is not reentrant.
                client = other_thread.submit(connection).result().client
            with self._lock:
                if not is_referenced():
                    self._prepare_to_send(client, job, is_counted=is_counted)
        return None if self._is_permanent else (job, self._sent_token)

    def _prepare_to_send(self, client: Client, job: str, *, is_counted: bool) -> None:
        """Log what keeps the object alive for the receivers of a handle, and wait for the reply.

        That is a token if ``is_counted`` (Ray counts the refs in this pickle). Otherwise the object is pinned
        (``FOR_GOOD``): until ``job`` ends, or permanently if ``job`` is empty. ``GIVES`` registers this process as a
        sender.
        """
        token = new_token(partial(_unregister, client, self._handle_ref)) if is_counted else None
        timeout_s = client.boot.config.quorum_timeout_s
        client.wait_until_open(timeout_s)  # References are registered per session, so one must be open.
        change = ReferenceChange.PIN if token is None else ReferenceChange.ADD_IN_TRANSIT
        if not _is_confirmed(client, _update_references(client, change, (self._handle_ref,), job), timeout_s):
            raise QuorumLost(
                f"There has been no leader in ensemble {client.boot.name!r} for {timeout_s:.1f} s. Until there is "
                f"one, the handle of an unnamed object cannot be given to others, since nobody would keep the object "
                f"for them."
            )
        if token is not None:
            _tokens_out.add(self._handle_ref)  # At exit, wait briefly for the receivers of such tokens to register.
            before_disconnect(_drop_tokens)
            client.finalizers.discard(self._finalizer)  # From now on, the token's callback unregisters instead.
            self._finalizer = None
        else:
            self._referring_job = job
            self._is_permanent = not job
        self._sent_token = token
        self._received_token = None  # No longer needed, since the log now keeps the object alive.


def token_for(handles: list[Any]) -> Any:
    """Return a token: an ObjectRef that keeps these handles and their objects alive. Return None for no handles.

    The token goes into the value of a call's ObjectRef. So the objects live as long as the call's ref, whether or not
    it has been read. After that they live until each reader has recorded its own handles in the log.
    """
    return new_token(handles.clear) if handles else None


def _update_references(
    client: Client, change: ReferenceChange, handle_refs: tuple[HandleRef, ...], job: str = ""
) -> PendingCall:
    """Send a command that applies ``change`` to the references to these objects. Return the call without waiting."""
    watch_end(client, job)
    call = PendingCall(UpdateReferences(OWN, change, handle_refs, job=job), flags=RELEASES)
    client.begin(call)
    return call


def watch_end(client: Client, referrer: str) -> None:
    """Record a Ray job or process in the GCS, so that ``cluster.ended_jobs`` drops its references when it ends.

    An empty name has no effect. The write happens in the background, since calls must work while the GCS is down.
    """
    if not referrer:
        return
    key = client.boot.name, referrer

    def mark() -> None:
        try:
            gcs_entries.mark_referrer(*key, is_referrer=True)
            _watched[key] = True
        except Exception as error:  # Any Ray error. The next use retries.
            logger.info("the objects of %s may outlive it: %r", referrer, error)
            _watched.pop(key, None)

    if key not in _watched:
        _watched[key] = False  # False while the write is pending, and True once it is done.
        before_disconnect(_drop_tokens)  # That hook also waits briefly for pending writes.
        in_background(mark)


def _is_confirmed(client: Client, call: PendingCall, timeout_s: float) -> bool:
    """Wait for a call for ``timeout_s``, not counting time spent in a hand-over. Return whether it got a reply."""
    timeout = PausingTimeout(timeout_s, client.tracker.is_handing_over)
    while not (call.wait(timeout_s / 10) or timeout.is_over()):
        pass
    return isinstance(call.outcome, Reply)


_counted_refs: WeakSet[CountedReference] = WeakSet()


def _unregister(client: Client, handle_ref: HandleRef) -> None:
    """Unregister this process's reference to an unnamed object.

    Ray calls this when the last copy of the token that this process sent is gone. By then this process has no handle to
    the object, and every receiver that needs the object has registered.
    """
    _update_references(client, ReferenceChange.REMOVE, (handle_ref,))
    _tokens_out.discard(handle_ref)


def _drop_tokens() -> None:
    """Drop all tokens before the connection to Ray ends.

    Then wait briefly, so that the receivers of recently sent handles can register, and ``watch_end`` can finish.
    """
    for counted_ref in tuple(_counted_refs):
        counted_ref._sent_token = counted_ref._received_token = None
    until_s = time.monotonic() + _HANDOVER_S
    while (_tokens_out or not all(_watched.copy().values())) and time.monotonic() < until_s:
        time.sleep(_POLL_S)
    _tokens_out.clear()


def _reference_for_child() -> None:
    """After a fork, register the Ray job for all unnamed objects here, since the child's handles are not counted."""
    handle_refs = tuple(counted_ref._handle_ref for counted_ref in tuple(_counted_refs))
    if not handle_refs:
        return
    for connection in connections():
        client = connection.client
        call = _update_references(client, ReferenceChange.PIN, handle_refs, current_job())
        if not _is_confirmed(client, call, client.boot.config.cancel_timeout_s):
            logger.warning("a forked child may lose objects without a name: nobody leads %r", client.boot.name)


def _reset_in_child() -> None:
    """Discard all counted references in a forked child, which must not touch Ray's references."""
    _counted_refs.clear()
    _watched.clear()
    _tokens_out.clear()


at_exit[ExitStep.DROP_TOKENS] = _drop_tokens
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_parent=_reference_for_child, after_in_child=_reset_in_child)
