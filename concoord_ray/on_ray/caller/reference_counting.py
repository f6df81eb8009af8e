"""Keep alive the unnamed objects that handles refer to.

A process *keeps* an object when the log records that the process has a handle of it. The ensemble deletes an unnamed
object when no process or job keeps it and no other object refers to it.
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

from concoord_ray.client.client_thread import Client, Finalizer
from concoord_ray.client.fast_path import in_background
from concoord_ray.client.pending_call import GIVES_BACK, PendingCall
from concoord_ray.client.sleep_and_wake import PausingTimeout
from concoord_ray.errors import QuorumLost
from concoord_ray.interpreter.exit_steps import ExitStep, at_exit
from concoord_ray.interpreter.thread_pool import ThreadPool
from concoord_ray.on_ray.caller.ensemble_connection import EnsembleConnection, connections
from concoord_ray.on_ray.cluster.records import gcs_notes
from concoord_ray.on_ray.ray_private.ref_counts import counts_references, new_token, stays_in_job
from concoord_ray.on_ray.ray_private.worker import before_disconnect, own_job
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import OWN, HandleRef, Keep, Keeping

logger = logging.getLogger(__name__)

#: A process that has sent handles to others waits this long before it ends, so that the receivers can keep the objects.
_HANDOVER_S = 0.5
_POLL_S = 0.002

_numbers = itertools.count(1)
#: The objects for which this process has sent a token (see ``CountedReference``) that another process may still hold.
_tokens_out: set[HandleRef] = set()
#: The ensembles' names and the keepers for which ``watch_end`` was called, each with whether the GCS knows by now.
_watched: dict[tuple[str, str], bool] = {}


class CountedReference:
    """Keeps an unnamed object alive. The object's handle, the handle's methods and calls in flight share one.

    A process that has used a handle keeps the object until its last handle is gone; the log records who keeps what
    (``tables.handle_references``). The creator keeps its object from the beginning, at no extra cost.

    When Ray pickles a handle, a **token** goes with it: an ObjectRef owned by the sending process. The receiver holds
    the token until it keeps the object itself. Ray counts tokens, also in pending tasks and stored objects, and tells
    the sender when none is left. The sender may then stop keeping the object.

    The sender's **job** keeps the object if the sender dies before that, or if Ray stores the handle without counting
    it, as with the code of a remote function. A receiver of another job may outlive that job, so it records its handle
    at once, and not at its first call.

    The job also keeps what a forked child inherits. Nobody can count handles that are pickled in another way, as to a
    file. The objects of such handles are kept until they are deleted.
    """

    __slots__ = (
        "__weakref__",
        "_finalizer",
        "_handle_ref",
        "_is_permanent",
        "_keeping_job",
        "_lock",
        "_pid",
        "_received_token",
        "_registration",
        "_sent_token",
    )

    def __init__(self, object_id: int, token: Any = None, keeping_job: str = "") -> None:
        self._handle_ref = HandleRef(object_id, 0 if token is None else next(_numbers))
        #: The token that the handle came with, until this process keeps the object itself.
        self._received_token = token
        #: The ``Keep`` by which this process records that it has the handle, once that is sent.
        self._registration: PendingCall | None = None
        #: The token that this process sends to others.
        self._sent_token: Any = None
        self._is_permanent = False
        #: The job that is known to keep the object until its end.
        self._keeping_job = keeping_job
        #: Lets the object go when this reference is freed. Once a token was sent, the token's end does that instead.
        self._finalizer: Finalizer | None = None
        self._pid = os.getpid()
        self._lock = threading.RLock()  # A finalizer may use the same handle.
        _counted_refs.add(self)

    @classmethod
    def of_creator(cls, object_id: int, client: Client) -> CountedReference:
        """Return the reference to an object that this process has just created."""
        counted_ref = cls(object_id)
        watch_end(client, own_job())
        counted_ref._finalizer = client.finalize(
            counted_ref, partial(client.tracker.unused.append, counted_ref._handle_ref)
        )
        return counted_ref

    def hold(self, client: Client, *, at_once: bool = False) -> None:
        """Record in the log that this process has a handle of the object, unless that is recorded already.

        This runs before each call, and does not wait for the reply.

        Before the process has a session this does nothing, so a task that makes a single call causes no extra command.
        The token that came with the handle keeps the object alive meanwhile. ``at_once`` records the handle even
        without a session, and is used for the handles in a call's result.
        """
        if self._received_token is None or self._pid != os.getpid():
            return
        with self._lock:
            if self._registration is None and (at_once or client.tracker.session_id):
                self._finalizer = client.finalize(self, partial(client.tracker.unused.append, self._handle_ref))
                self._registration = _keep(client, Keeping.KEEPS, (self._handle_ref,), own_job())
            elif self._registration is not None and isinstance(self._registration.ending, Reply):
                self._received_token = None

    def passed_on(self, connection: Callable[[], EnsembleConnection]) -> tuple[str, Any] | None:
        """Return this job and the token to put into a pickle of the handle. The token is None if the job keeps it.

        Return None if the object is kept until it is deleted.

        Waits until the ensemble has recorded that the handle is being passed on. Raises QuorumLost if there is no
        leader: then the handle cannot be passed on.
        """
        if self._pid != os.getpid():  # A forked child must not touch the lock and the tokens that it has inherited.
            if not self._is_permanent:
                CountedReference(self._handle_ref.object_id).passed_on(connection)
                self._is_permanent = True
            return None
        is_counted = counts_references()
        job = own_job() if is_counted or stays_in_job() else ""

        def is_kept() -> bool:
            is_kept_by_job = job != "" and self._keeping_job == job
            has_token = is_counted and self._sent_token is not None
            return self._is_permanent or is_kept_by_job or has_token

        if not is_kept():
            with ThreadPool(1) as other_thread:  # Attaching may pickle, and Ray's pickler is not reentrant.
                client = other_thread.submit(connection).result().client
            with self._lock:
                if not is_kept():
                    self._prepare_to_send(client, job, is_counted=is_counted)
        return None if self._is_permanent else (job, self._sent_token)

    def _prepare_to_send(self, client: Client, job: str, *, is_counted: bool) -> None:
        """Record in the log who keeps the object for receivers: a token, the job, or the ensemble itself."""
        token = new_token(partial(_let_go, client, self._handle_ref)) if is_counted else None
        timeout_s = client.boot.config.quorum_timeout_s
        client.wait_until_open(timeout_s)  # The object is kept in the name of a session, so one must be open.
        keeping = Keeping.FOR_GOOD if token is None else Keeping.GIVES
        if not _is_confirmed(client, _keep(client, keeping, (self._handle_ref,), job), timeout_s):
            raise QuorumLost(
                f"There has been no leader in ensemble {client.boot.name!r} for {timeout_s:.1f} s. Until there is "
                f"one, the handle of an unnamed object cannot be given to others, since nobody would keep the object "
                f"for them."
            )
        if token is not None:
            _tokens_out.add(self._handle_ref)
            before_disconnect(_drop_tokens)
            client.finalizers.discard(self._finalizer)
            self._finalizer = None
        else:
            self._keeping_job = job
            self._is_permanent = not job
        self._sent_token = token
        self._received_token = None


def token_for(handles: list[Any]) -> Any:
    """Return a token: an ObjectRef that keeps these handles and their objects alive. Return None for no handles.

    The token goes into the value of a call's ObjectRef. So the objects live as long as the call's ref, whether or not
    it has been read. After that they live until each reader has recorded its own handles in the log.
    """
    return new_token(handles.clear) if handles else None


def _keep(client: Client, keeping: Keeping, handle_refs: tuple[HandleRef, ...], job: str = "") -> PendingCall:
    """Send a ``Keep`` command that applies ``keeping`` to these objects, and return the call without waiting for it."""
    watch_end(client, job)
    call = PendingCall(Keep(OWN, keeping, handle_refs, job=job), flags=GIVES_BACK)
    client.begin(call)
    return call


def watch_end(client: Client, keeper: str) -> None:
    """Have the ensemble told when a job or a process ends (``cluster.ended_jobs``). An empty name has no effect.

    This does not wait for Ray's GCS, since calls go on while that is away.
    """
    if not keeper:
        return
    key = client.boot.name, keeper

    def mark() -> None:
        try:
            gcs_notes.mark_keeper(*key, is_keeper=True)
            _watched[key] = True
        except Exception as error:  # Any error of Ray. The next use tries again.
            logger.info("the objects of %s may outlive it: %r", keeper, error)
            _watched.pop(key, None)

    if key not in _watched:
        _watched[key] = False
        before_disconnect(_drop_tokens)
        in_background(mark)


def _is_confirmed(client: Client, call: PendingCall, timeout_s: float) -> bool:
    """Wait for a call for ``timeout_s``, not counting a hand-over. Return whether it has got a reply."""
    patience = PausingTimeout(timeout_s, client.tracker.is_handing_over)
    while not (call.wait(timeout_s / 10) or patience.is_over()):
        pass
    return isinstance(call.ending, Reply)


_counted_refs: WeakSet[CountedReference] = WeakSet()


def _let_go(client: Client, handle_ref: HandleRef) -> None:
    """Tell the ensemble that this process no longer needs an unnamed object.

    Ray calls this when the last copy of the token that this process sent is gone. By then this process has no handle of
    the object, and every receiver that needs the object has recorded that in the log.
    """
    _keep(client, Keeping.LETS_GO, (handle_ref,))
    _tokens_out.discard(handle_ref)


def _drop_tokens() -> None:
    """Drop all tokens before the connection to Ray ends.

    Then wait briefly, so that processes that have just received handles can record those handles in the log, and so
    that ``watch_end`` can finish.
    """
    for counted_ref in tuple(_counted_refs):
        counted_ref._sent_token = counted_ref._received_token = None
    until_s = time.monotonic() + _HANDOVER_S
    while (_tokens_out or not all(_watched.copy().values())) and time.monotonic() < until_s:
        time.sleep(_POLL_S)
    _tokens_out.clear()


def _keep_for_child() -> None:
    """After a fork, let the job keep this process's unnamed objects, since nobody counts the child's handles."""
    handle_refs = tuple(counted_ref._handle_ref for counted_ref in tuple(_counted_refs))
    if not handle_refs:
        return
    for connection in connections():
        client = connection.client
        call = _keep(client, Keeping.FOR_GOOD, handle_refs, own_job())
        if not _is_confirmed(client, call, client.boot.config.cancel_timeout_s):
            logger.warning("a forked child may lose objects without a name: nobody leads %r", client.boot.name)


def _forget_in_child() -> None:
    """Forget all counted references in a forked child, which must not touch Ray's references."""
    _counted_refs.clear()
    _watched.clear()
    _tokens_out.clear()


at_exit[ExitStep.DROP_TOKENS] = _drop_tokens
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_parent=_keep_for_child, after_in_child=_forget_in_child)
