"""Create the ``ObjectRef`` that ``.remote()`` returns. The call itself goes through this process's client as usual.

There are two kinds of ref:

- A **gateway ref** is the result of a task on this node's gateway actor, to which the client posts the reply
  (``client.gateway_connection``). Ray reports whether such a ref was resolved, cancelled or dropped, so the call can be
  cancelled. With Ray Client, a **relay** actor in the cluster acts for this process.
- A **taskless ref** is cheaper: this process resolves it itself. It is used if nothing is left to cancel: the reply
  came before ``.remote()`` returns, or the call can neither park (block in its object) nor is held back behind
  unresolved ref arguments. On an event loop, ``loop_budget`` decides whether to wait for the reply.

A taskless ref's value is copied into every task that gets the ref, and Ray counts no references inside it. So it is
only for a **simple** result: small, and without handles. Any other result goes through the gateway, so that Ray stores
it if it is large, and counts the token that keeps its unnamed objects alive (``reference_counting.token_for``). A
caller that does not wait has to choose before it knows the result. A driver expects a simple result, and a worker does
so once the method has returned one (``worker_refs``). If a result is not simple after all, the gateway puts the value
into the object store. The caller then holds the handles while the ref exists, and uses gateway refs for later calls of
that method.

Throughout, ``finished`` is the callback that frees a call's place in the in-flight window, and drops its handles.
"""

from __future__ import annotations

import asyncio
import logging
import math
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

import ray

from concoord_ray.client.calls import (
    EncodedError,
    for_reader,
    handles_in,
    has_handles,
    is_refused_as,
    is_result,
    portable,
)
from concoord_ray.client.pending_call import PARKS, RELEASES, PendingCall
from concoord_ray.errors import FrameTooLarge, OutcomeUnknown, ResultTooLarge
from concoord_ray.interpreter.thread_pool import ThreadPool
from concoord_ray.on_ray.caller.awaited_refs import (
    AnsweredRef,
    AwaitedRef,
    AwaitedResult,
    CancellableAwait,
    GrantRef,
    ItemRef,
    extend_grace,
)
from concoord_ray.on_ray.caller.ensemble_connection import EnsembleConnection
from concoord_ray.on_ray.caller.gateway_refs import Resolved, new_ref
from concoord_ray.on_ray.caller.reference_counting import token_for
from concoord_ray.on_ray.caller.worker_refs import ExitGuard, PendingRef
from concoord_ray.on_ray.ray_private.refs_without_tasks import TasklessRefs
from concoord_ray.on_ray.ray_private.worker import is_ray_client, is_worker
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import PLAIN, Call, MethodFlag, Outcome
from concoord_ray.protocol.outgoing import keys_in
from concoord_ray.runtime.references import mentions_objects

if TYPE_CHECKING:
    from concoord_ray.on_ray.caller.ref_arguments import RefArguments

logger = logging.getLogger(__name__)

#: Calls that ``ray.cancel``, or the loss of their last ref, must be able to undo.
_ACQUIRES = int(MethodFlag.ACQUIRES)
_CANCELLABLE = PARKS | _ACQUIRES
#: How long ``.remote()`` waits before it asks the gateway for a ref: a few times what Ray takes to submit a task.
_WAIT_FOR_REPLY_S = 0.003
#: An acquire waits longer, since its caller can do little without the grant. A gateway ref costs a tenth of this time.
_WAIT_FOR_GRANT_S = 0.02
#: A call waits this much longer if no session is open yet. A process's first use of the gateway takes about as long.
_WAIT_FOR_SESSION_S = 0.04
#: A result of this size or larger goes into the object store. The limit is Ray's own default for the results of tasks.
_LARGE_BYTES = 100 << 10
#: Arguments of this size fit into a socket's buffer, so sending them cannot block an event loop.
_MAX_BYTES_ON_LOOP = 8 << 10

#: If a ref resolves to one of these errors, its readers do not learn what the call was granted.
_UNSEEN = (ray.exceptions.TaskCancelledError, OutcomeUnknown, FrameTooLarge, ResultTooLarge)
#: These errors of Ray are the call's own result, or come from unpickling the result here. An error that is also in
#: ``_UNSEEN`` counts as unseen.
_SEEN = (ray.exceptions.RayTaskError, ray.exceptions.RaySystemError)


def start_for_ref(
    connection: EnsembleConnection, call: PendingCall, handles: list[Any], arguments: RefArguments | None = None
) -> ray.ObjectRef[Any]:
    """Start a call, and return the ref for its result.

    Blocks while the in-flight window is full (backpressure). ``handles`` are the handles that the call uses, and keep
    their objects alive until the ref has resolved. ``arguments`` are its ObjectRef arguments, if any.
    """
    client = connection.client
    window = client.windows[call.flags & PARKS]  # Calls that may park have a separate window.

    def finished() -> None:
        window.leave(call)
        handles.clear()
        method = _method_of(call)
        if method not in connection.is_taskless and is_result(call.outcome) and not call.flags & _CANCELLABLE:
            connection.is_taskless.setdefault(method, _is_simple(call))
        if span is not None:
            span.end(call.outcome, client.off_loop)

    connection.check_has_ray()
    client.check_open()
    window.wait(call, client.may_block)
    if call.flags & PARKS or arguments is not None:  # Other calls end soon, and may be what the waiting calls need.
        client.ref_limit.wait(call, client.may_block)
    span = call.start_span()  # A tracing span, or None.
    try:
        window.enter(call)
        if arguments is None and _may_wait_on_loop(connection, call):
            ref = _start_on_loop(connection, call, finished)
        else:
            ref = _start(connection, call, finished, arguments)
        if isinstance(ref, CancellableAwait):
            ref.mark_returned()  # Briefly withhold any grant, so that the caller can start a cancellable await.
        return ref
    except BaseException:  # As on Ctrl-C. The caller gets no ref, so it must not be left with a grant.
        if arguments is not None and call.flags & RELEASES and not arguments.is_used:
            arguments.begin_when_ready(call)  # A release must still be sent, or its lock would stay held.
        else:
            client.cancel(call)
        finished()
        raise


def _start(
    connection: EnsembleConnection, call: PendingCall, finished: Callable[[], None], arguments: RefArguments | None
) -> ray.ObjectRef[Any]:
    """Send a call that the in-flight window has admitted, once its ref arguments are ready, and return its ref."""
    ref = None
    if connection.make_ref is not None:  # ``testing.local()`` creates its own refs, before the call starts.
        ref = connection.make_ref(call, finished)
    elif needs_ref_first(call):  # Cancelling an async actor's method reaches this call only if its gateway task exists.
        ref = by_gateway(connection, call, finished)
    if arguments is not None and not arguments.fill(call):  # Some ref argument is not ready.
        # The call waits for its arguments. Only a gateway ref lets ``ray.cancel`` stop it meanwhile.
        arguments.begin_when_ready(call)
        return by_gateway(connection, call, finished) if ref is None else ref
    if ref is not None:
        connection.client.begin(call)
        return ref
    connection.client.pacer.pace(call)  # Throttle a loop of calls that gets far ahead of the ensemble.
    return _start_with_cheapest_ref(connection, call, finished)


def _may_wait_on_loop(connection: EnsembleConnection, call: PendingCall) -> bool:
    """Return whether this is a call on an event loop that could get a taskless ref by briefly waiting for its reply."""
    if asyncio._get_running_loop() is None or connection.make_ref is not None or connection.taskless_refs is None:
        return False
    if type(call.command) is not Call or len(call.command.args) > _MAX_BYTES_ON_LOOP:
        return False
    if call.flags & _ACQUIRES:  # Before Python 3.11, a task does not show that it has been cancelled meanwhile.
        return sys.version_info >= (3, 11)
    # Any other call that parks ``needs_ref_first``. For the remainder, a driver gets a taskless ref without waiting.
    return is_worker() and not call.flags & PARKS


def _start_on_loop(
    connection: EnsembleConnection, call: PendingCall, finished: Callable[[], None]
) -> ray.ObjectRef[Any]:
    """Start a call on an event loop. Wait briefly for the reply if the ``LoopBudget`` allows blocking the loop.

    Return a resolved ref if a simple result arrives in time. Waiting and an unresolved ref both cost the loop time, so
    report that time to the budget, which learns for each method whether waiting is cheaper. The *fast path* sends the
    call from this thread, bypassing the client's thread.
    """
    budget = connection.loop_budget
    method = _method_of(call)
    if call.flags & _ACQUIRES:
        extend_grace()  # The earlier refs of a ``gather`` must not be published while this call waits.
    if budget.may_wait(method):
        began_s = time.perf_counter()
        has_result = connection.client.try_fast_path(call, _WAIT_FOR_REPLY_S) and _is_simple(call)
        if call.entry is not None:  # Otherwise the fast path was busy, and nothing was sent.
            budget.waited(method, time.perf_counter() - began_s, has_result=has_result)
        if has_result:
            ref = _answered_ref(connection, call)
            finished()
            return ref
    has_waited = call.entry is not None
    began_s = time.perf_counter()
    ref = _start(connection, call, finished, None)  # If the call was already sent, it is not sent twice.
    # A ``PendingRef`` is cheap to make, but its result takes longer than a wait. So it counts as the highest cost.
    budget.used_unresolved_ref(method, math.inf if isinstance(ref, PendingRef) else time.perf_counter() - began_s)
    if has_waited and call.flags & _ACQUIRES and is_worker() and isinstance(ref, AwaitedRef):
        ref.follow_pending_cancellation()  # A ``ray.cancel`` during the wait found no gateway task to cancel.
    return ref


def _answered_ref(connection: EnsembleConnection, call: PendingCall) -> ray.ObjectRef[Any]:
    """Return a taskless ref for a completed call on an event loop. Awaiting it behaves like awaiting a gateway ref."""
    taskless_refs = connection.taskless_refs
    assert taskless_refs is not None
    if call.flags & _ACQUIRES and is_result(call.outcome):
        return GrantRef(connection.client, call, taskless_refs, _value_of(call))
    ref = taskless_refs.ready(_value_of(call))
    call.is_received = True
    if call.flags & (_ACQUIRES | RELEASES):
        return AwaitedRef(ref, AwaitedResult(connection.client, call))
    return AnsweredRef(ref, call)


def needs_ref_first(call: PendingCall) -> bool:
    """Return whether a call must not be sent before the gateway's task for its ref exists.

    Ray propagates the cancellation of an async actor's method only to the tasks that the method has submitted so far.
    So a call that was already parked would not be cancelled. Blocking code is interrupted instead, and may get a
    taskless ref. So may an acquire, since it checks for the cancellation of its task (``_start_on_loop``).
    """
    return bool(call.flags & _CANCELLABLE) and asyncio._get_running_loop() is not None


def _start_with_cheapest_ref(
    connection: EnsembleConnection, call: PendingCall, finished: Callable[[], None]
) -> ray.ObjectRef[Any]:
    """Send a call whose arguments are all ready, and return a taskless ref if possible, or else a gateway ref.

    - A driver's call that can neither park nor acquire gets a taskless ref at once, which its reply resolves later.
    - Any other call waits briefly. If a simple result arrives in time, a taskless ref is created with that value.
    - A worker's call that can neither park nor acquire then gets a taskless ref too. In a quick series of such
      calls, some skip the wait (``BurstProbe``).
    - Otherwise the call gets a gateway ref, which is the only kind that ``ray.cancel`` reaches.
    """
    client = connection.client
    taskless_refs = connection.taskless_refs
    in_worker = is_worker()
    # A call is held back while it, or an earlier call, waits for ref arguments. ``ray.cancel`` must be able to stop it.
    is_cancellable = call.flags & _CANCELLABLE or client.tracker.is_held_back(call)
    may_resolve_later = not is_cancellable and connection.is_taskless.get(_method_of(call), not in_worker)
    if may_resolve_later and not in_worker and taskless_refs is not None:
        ref = taskless_refs.new()
        call.on_end = partial(_resolve, connection, taskless_refs, ref.binary(), finished, lambda _: None)
        client.begin(call)
        return ref
    wait_s = _WAIT_FOR_GRANT_S if call.flags & _ACQUIRES else _WAIT_FOR_REPLY_S
    if client.tracker.session_id is None:  # The first call also has to open a session.
        wait_s += _WAIT_FOR_SESSION_S
    if may_resolve_later and client.tracker.gateway.member is not None and connection.burst_probe.is_due():
        client.begin(call)
        has_ended = False
    else:
        has_ended = client.run_briefly(call, wait_s)
    if has_ended and _is_simple(call) and taskless_refs is not None:
        ref = taskless_refs.ready(_value_of(call))
        finished()
        call.is_received = True  # The caller has the result, so any grant must not be undone.
        if call.flags & _ACQUIRES and getattr(call.outcome, "outcome", None) is Outcome.VALUE:
            return ItemRef(ref, call)
        return ref
    # A finalizer on the client's loop must not wait for the thread that starts an ``ExitGuard``.
    if may_resolve_later and _is_simple(call) and taskless_refs is not None and not client.is_on_loop:
        return _pending_ref(connection, taskless_refs, call, finished)
    return by_gateway(connection, call, finished)


def _is_simple(call: PendingCall) -> bool:
    """Return whether a call's result, if any, may be copied freely: it is small, and has no handles."""
    reply = call.outcome
    return not isinstance(reply, Reply) or (len(reply.payload) < _LARGE_BYTES and not has_handles(reply))


def _handles_of(call: PendingCall) -> list[Any]:
    """Return handles for the unnamed objects in the result of a call that has ended, and a lease for its refs."""
    reply = call.outcome
    if not isinstance(reply, Reply) or not has_handles(reply):
        return []
    handles = handles_in(reply) if mentions_objects(reply.payload) else []
    if (keys := keys_in(reply.payload)) and not is_ray_client():
        from concoord_ray.on_ray.caller.stored_refs import RefLease  # noqa: PLC0415  # Lazy, for a fast first call.

        handles.append(RefLease(keys))
    return handles


def _value_of(call: PendingCall) -> Any:
    """Return the result or the error of a call that has ended, as the value of a ref."""
    assert call.outcome is not None
    try:
        return for_reader(portable(call.outcome))
    except EncodedError as error:
        return ray.exceptions.RayTaskError(_method_of(call), str(error), error.with_traceback(None))


def _method_of(call: PendingCall) -> str:
    return call.command.method if type(call.command) is Call else type(call.command).__name__


def _pending_ref(
    connection: EnsembleConnection, taskless_refs: TasklessRefs, call: PendingCall, finished: Callable[[], None]
) -> ray.ObjectRef[Any]:
    """Return a taskless ref for a worker's call that has begun. The ref is resolved when the call completes."""
    guard = connection.exit_guard
    if guard is None or not guard.enter(call):
        guard = connection.exit_guard = ExitGuard(connection.client, call, partial(_start_gateway_task, connection))
    ref = PendingRef(connection.client, call, taskless_refs, partial(_forwarding_ref, connection))
    first = threading.Lock()  # The call may end just while this thread subscribes.

    def resolved(status_reply: bytes | None) -> None:
        ref.resolved(status_reply)
        guard.leave(call)

    def ended(call: PendingCall) -> None:
        call.on_end = None
        if first.acquire(blocking=False):
            _resolve(connection, taskless_refs, ref.binary(), finished, resolved, call)

    call.on_end = ended  # Before reading ``outcome``: ``end`` sets ``outcome``, then reads ``on_end``.
    if call.outcome is not None:
        ended(call)
    return ref


def _start_gateway_task(connection: EnsembleConnection, placeholder: PendingCall) -> None:
    """Start a task on the gateway that is pending until ``placeholder`` has ended."""
    _parentless_gateway_ref(connection, placeholder, lambda: None).future()  # Ray would print an unread error.


def _forwarding_ref(connection: EnsembleConnection, placeholder: PendingCall, retained: object) -> ray.ObjectRef[Any]:
    """Return a gateway ref to send in place of a ``PendingRef``. The method's later calls get one from the start."""
    connection.is_taskless[_method_of(placeholder)] = False
    return _parentless_gateway_ref(connection, placeholder, [retained].clear)


def _parentless_gateway_ref(
    connection: EnsembleConnection, placeholder: PendingCall, finished: Callable[[], None]
) -> ray.ObjectRef[Any]:
    """Get a gateway ref on another thread, so that cancelling the running task does not cancel it.

    This also works inside Ray's pickler, which is not reentrant.
    """
    with ThreadPool(1) as other_thread:
        return other_thread.submit(_plain_gateway_ref, connection, placeholder, finished, None).result()


def _resolve(
    connection: EnsembleConnection,
    taskless_refs: TasklessRefs,
    key: bytes,
    finished: Callable[[], None],
    resolved: Callable[[bytes | None], None],
    call: PendingCall,
) -> None:
    """Give the taskless ref ``key`` the result of a call that has ended, and pass its status reply to ``resolved``.

    ``taskless_refs`` must have made the ref: threads that race for a connection's first ref may each create their own.
    A result that turns out not to be simple is put into the object store through the gateway.
    """

    def store() -> None:
        try:
            gateway = connection.gateway()
        except Exception as error:  # Includes any Ray error. The ref must resolve regardless.
            logger.info("a result of %s is not put into the object store: %s", _method_of(call), error)
            gateway = None
        with taskless_refs.in_use() as is_open:  # False once ``ray.shutdown`` has begun.
            if is_open:
                taskless_refs.resolve(key, _value_of(call), gateway and gateway.store.remote, _handles_of(call))
        finished()
        resolved(None)

    if not _is_simple(call):
        connection.is_taskless[_method_of(call)] = False
        connection.client.off_loop(store)  # On a helper thread, since it blocks.
        return
    finished()
    if type(call.outcome) is Reply and call.outcome.outcome is PLAIN:  # Only Python's builtin types.
        resolved(taskless_refs.resolve(key, _value_of(call)))
    else:  # Ray's pickler may take locks, which must not block the client's event loop.
        connection.client.off_loop(lambda: resolved(taskless_refs.resolve(key, _value_of(call))))


def by_gateway(connection: EnsembleConnection, call: PendingCall, finished: Callable[[], None]) -> ray.ObjectRef[Any]:
    """Return a gateway ref for a call. For an acquire, dropping the ref or cancelling its await cancels the call.

    The subclass ``AwaitedRef`` detects a cancelled await. A release uses it only because it is faster to await.
    """
    client = connection.client
    needs_reader = call.flags & _ACQUIRES and not call.discards_item
    drop = partial(client.on_loop, client.tracker.drop, call) if needs_reader else None
    # ``AwaitedRef`` does not work with Ray Client, whose refs have another class and get their ids only later.
    if not call.flags & (_ACQUIRES | RELEASES) or connection.relay is not None:
        return _plain_gateway_ref(connection, call, finished, drop)
    result = AwaitedResult(client, call)  # It withholds a grant from the ref while an await could be cancelled.

    def resolved() -> None:
        result.resolved()
        finished()

    ref = AwaitedRef(_plain_gateway_ref(connection, result.published, resolved, drop), result)
    result.subscribe()
    return ref


def _plain_gateway_ref(
    connection: EnsembleConnection, call: PendingCall, finished: Callable[[], None], drop: Callable[[], None] | None
) -> ray.ObjectRef[Any]:
    """Return a plain gateway ref for a call's outcome. ``drop`` is called when the last copy of the ref is gone.

    ``finished`` is called once the ref has resolved. If it resolves to an error in place of the call's result, as after
    ``ray.cancel``, the call is cancelled, since no reader would learn of its grant.
    """
    client = connection.client
    relay = connection.relay
    gateway = connection.gateway()
    deliver = partial(_deliver, connection, gateway, call, finished)
    if relay is not None and drop is not None:  # Ray reports a drop only to the ref's owner, so the relay must own it.
        ref: ray.ObjectRef[Any] = relay.collect(gateway, _is_unseen)
        relay.follow(ref.hex(), deliver(ref), drop, client.off_loop)
        return ref
    ref, on_end = new_ref(gateway, drop, partial(_outlives_session, connection, call))

    def follow() -> None:
        resolved = deliver(ref)
        on_end(lambda error: resolved(is_unseen=_is_unseen(error)))

    if relay is None:
        follow()
    else:  # Ray Client knows the ref's id only after a round trip.
        client.off_loop(follow)
    return ref


def _outlives_session(connection: EnsembleConnection, call: PendingCall) -> bool:
    """Return whether the call continues after this process has closed its session, like a detached actor's call."""
    if not connection.client.is_closed or call.outcome is None or call.about is None:
        return False
    # An unnamed object is deleted with its job. And only a reply from the ensemble proves that the call has arrived.
    is_detached = call.about.name is not None and bool(call.flags & MethodFlag.ON_LOOP)
    return is_detached and is_refused_as(call.outcome, OutcomeUnknown)


def _deliver(
    connection: EnsembleConnection,
    gateway: Any,
    call: PendingCall,
    finished: Callable[[], None],
    ref: ray.ObjectRef[Any],
) -> Resolved:
    """Arrange to post a call's result to the gateway task behind ``ref``. Return the callback for its resolution.

    If the ref resolves to an error in place of the result (``is_unseen``), as after ``ray.cancel``, the callback
    cancels the call, so that no grant is leaked. A release is never cancelled, since its lock would stay held.
    """
    client = connection.client
    tracker = connection.client.tracker
    taskless_refs = connection.taskless_refs
    relay = connection.relay
    key = ref.task_id().hex()

    def post() -> None:
        """Post a result that contains handles. Unlike the client's connection, a Ray call makes Ray count its token."""
        assert call.outcome is not None
        if relay is not None:
            relay.retained += _handles_of(call)  # Ray Client reports no dropped refs, so keep the handles.
            gateway.post.remote(key, portable(call.outcome), [None])
        elif taskless_refs is not None:
            with taskless_refs.in_use() as is_open:  # False once ``ray.shutdown`` has begun.
                if is_open:
                    # The list keeps Ray from replacing the token, an ObjectRef, by its value.
                    gateway.post.remote(key, portable(call.outcome), [token_for(_handles_of(call))])

    def resolved(*, is_unseen: bool) -> None:
        if is_unseen and not call.flags & RELEASES:
            client.cancel(call)
        else:
            call.is_received = True
        tracker.gateway.resolved.append(key)  # The client can stop tracking this ref.
        finished()

    client.on_loop(tracker.gateway.add, key, call, partial(client.off_loop, post) if taskless_refs or relay else None)
    return resolved


def _is_unseen(error: BaseException | None) -> bool:
    """Return whether ``error``, to which a ref has resolved, hides from the ref's readers that the call got a grant."""
    # Ray Client's futures raise a plain RayTaskError, which is not an instance of its cause's class.
    if isinstance(error, _UNSEEN) or isinstance(getattr(error, "cause", None), _UNSEEN):
        return True
    return isinstance(error, ray.exceptions.RayError) and not isinstance(error, _SEEN)
