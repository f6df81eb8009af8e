"""``ObjectRef``s as a way to wait for a call. The call itself goes through this process's session, like any other.

A ref comes from the gateway (``client.gateway``), and Ray tells this process how it ended: resolved, cancelled or
dropped. Two kinds of call leave nothing to cancel, and get a cheaper ref that this process resolves itself: a call that
is answered before ``.remote()`` returns, and a driver's call that can neither park nor is held back.

On an event loop, waiting for that answer blocks the loop, so ``loop_budget`` decides which calls wait.

A cheaper ref is copied into every task that gets it, and Ray counts no references inside its value. So it is only for a
*simple* result: one that is small and contains no handles. Any other result goes through the gateway, which makes it an
ordinary result of an actor: Ray puts it into the object store if it is large, and counts the token that keeps its
unnamed objects alive (``reference_counting.token_for``). A driver has to choose before it knows the result. If the
driver chose the cheaper ref and the result is not simple, the gateway puts the value into the object store for the
driver. The driver holds the handles itself while the ref exists, and takes later refs of that method from the gateway.
"""

from __future__ import annotations

import asyncio
import logging
import sys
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
from concoord_ray.client.pending_call import GIVES_BACK, PARKS, PendingCall
from concoord_ray.errors import FrameTooLarge, OutcomeUnknown, ResultTooLarge
from concoord_ray.on_ray.caller.awaited_refs import (
    AnsweredRef,
    AwaitedRef,
    AwaitedResult,
    GrantRef,
    NoticesCancellation,
)
from concoord_ray.on_ray.caller.ensemble_connection import EnsembleConnection
from concoord_ray.on_ray.caller.gateway_refs import Resolved, new_ref
from concoord_ray.on_ray.caller.reference_counting import token_for
from concoord_ray.on_ray.ray_private.refs_without_tasks import OwnRefs
from concoord_ray.on_ray.ray_private.worker import is_ray_client, is_worker
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import PLAIN, Call, MethodFlag
from concoord_ray.protocol.outgoing import keys_in
from concoord_ray.runtime.pickling.references import mentions_objects

if TYPE_CHECKING:
    from concoord_ray.on_ray.caller.ref_arguments import RefArguments

logger = logging.getLogger(__name__)

#: Calls that ``ray.cancel``, or the loss of their last ref, must be able to undo.
_TAKES = int(MethodFlag.TAKES)
_CANCELLABLE = PARKS | _TAKES
#: How long ``.remote()`` waits before it asks the gateway for a ref: a few times what Ray takes to submit a task.
_WAIT_FOR_REPLY_S = 0.003
#: An acquire waits longer, since its caller can do little without the grant. The detour through the gateway takes only
#: about a tenth of this time.
_WAIT_FOR_GRANT_S = 0.02
#: A call also waits this long for its session. A process's first use of the gateway would take about as long.
_WAIT_FOR_SESSION_S = 0.04
#: A result of this size or larger goes into the object store. The limit is Ray's own default for the results of tasks.
_LARGE_BYTES = 100 << 10
#: Arguments of this size fit into a socket's buffer, so sending them cannot block an event loop.
_MOST_BYTES_ON_LOOP = 8 << 10

#: If a ref resolves to one of these errors, its readers do not learn what the call was granted.
_UNSEEN = (ray.exceptions.TaskCancelledError, OutcomeUnknown, FrameTooLarge, ResultTooLarge)
#: These errors of Ray are the call's own result, or come from unpickling the result here. An error that is also in
#: ``_UNSEEN`` counts as unseen.
_SEEN = (ray.exceptions.RayTaskError, ray.exceptions.RaySystemError)


def start_for_ref(
    connection: EnsembleConnection, call: PendingCall, handles: list[Any], arguments: RefArguments | None = None
) -> ray.ObjectRef[Any]:
    """Start a call, and return the ref for its result.

    ``handles`` are the handles that the call uses. They keep their objects alive until the ref has resolved.
    ``arguments`` are the refs among its arguments, if there are any.
    """
    client = connection.client
    window = client.windows[call.flags & PARKS]

    def finished() -> None:
        window.leave(call)
        handles.clear()
        if span is not None:
            span.end(call.ending, client.off_loop)

    connection.check_has_ray()
    client.check_open()
    window.wait(call, client.may_block)
    span = call.start_span()
    try:
        window.enter(call)
        if arguments is None and _suits_loop(connection, call):
            ref = _start_on_loop(connection, call, finished)
        else:
            ref = _start(connection, call, finished, arguments)
        if isinstance(ref, NoticesCancellation):
            ref.hand_out()
        return ref
    except BaseException:
        if arguments is not None and call.flags & GIVES_BACK and not arguments.is_used:
            arguments.begin_when_ready(call)  # A release is never cancelled.
        else:
            client.cancel(call)
        finished()
        raise


def _start(
    connection: EnsembleConnection, call: PendingCall, finished: Callable[[], None], arguments: RefArguments | None
) -> ray.ObjectRef[Any]:
    """Start a call that has room, and return its ref."""
    ref = None
    if connection.make_ref is not None:  # A local ensemble makes its own refs, before the call starts.
        ref = connection.make_ref(call, finished)
    elif needs_ref_first(call):
        ref = by_gateway(connection, call, finished)
    if arguments is not None and not arguments.fill(call):
        # The call waits for its arguments. Only a ref of the gateway lets ``ray.cancel`` stop it meanwhile.
        arguments.begin_when_ready(call)
        return by_gateway(connection, call, finished) if ref is None else ref
    if ref is not None:
        connection.client.begin(call)
        return ref
    connection.client.pacer.pace(call)
    return _start_with_cheapest_ref(connection, call, finished)


def _suits_loop(connection: EnsembleConnection, call: PendingCall) -> bool:
    """Return whether this is a call on an event loop whose ref is cheaper if ``.remote()`` waits for the reply."""
    if asyncio._get_running_loop() is None or connection.make_ref is not None or connection.own_refs is None:
        return False
    if type(call.command) is not Call or len(call.command.args) > _MOST_BYTES_ON_LOOP:
        return False
    if call.flags & _TAKES:  # Before Python 3.11, a task does not show that it has been cancelled meanwhile.
        return sys.version_info >= (3, 11)
    # Any other call that parks ``needs_ref_first``. A driver has a cheap ref for the rest without waiting.
    return is_worker() and not call.flags & PARKS


def _start_on_loop(
    connection: EnsembleConnection, call: PendingCall, finished: Callable[[], None]
) -> ray.ObjectRef[Any]:
    """Wait for a call's reply if the ``LoopBudget`` allows that. Without a simple result, return the gateway's ref."""
    budget = connection.loop_budget
    method = _method_of(call)
    if budget.may_wait(method):
        began_s = time.perf_counter()
        has_result = connection.client.attempt(call, _WAIT_FOR_REPLY_S) and _is_simple(call)
        if call.entry is not None:  # Otherwise the fast path was not free.
            budget.waited(method, time.perf_counter() - began_s, has_result=has_result)
        if has_result:
            ref = _answered_ref(connection, call)
            finished()
            return ref
    has_waited = call.entry is not None
    began_s = time.perf_counter()
    ref = _start(connection, call, finished, None)
    budget.used_gateway(method, time.perf_counter() - began_s)
    if has_waited and call.flags & _TAKES and is_worker() and isinstance(ref, AwaitedRef):
        ref.follow_pending_cancellation()
    return ref


def _answered_ref(connection: EnsembleConnection, call: PendingCall) -> ray.ObjectRef[Any]:
    """Return a ref of this process for a simple result on an event loop. It is awaited as the gateway's would be."""
    own_refs = connection.own_refs
    assert own_refs is not None
    if call.flags & _TAKES and is_result(call.ending):
        return GrantRef(connection.client, call, own_refs, _value_of(call))
    ref = own_refs.ready(_value_of(call))
    call.is_taken = True
    if call.flags & (_TAKES | GIVES_BACK):
        return AwaitedRef(ref, AwaitedResult(connection.client, call))
    return AnsweredRef(ref, call)


def needs_ref_first(call: PendingCall) -> bool:
    """Return whether a call must not be sent before the gateway's task for its ref exists.

    Ray passes the cancellation of an async actor's method on only to the tasks that it has made so far. So a call that
    was already waiting would stay. Code that blocks is interrupted instead, and may get a cheaper ref. So may a call
    that takes something, since it follows the cancellation of its task (``_start_on_loop``).
    """
    return bool(call.flags & _CANCELLABLE) and asyncio._get_running_loop() is not None


def _start_with_cheapest_ref(
    connection: EnsembleConnection, call: PendingCall, finished: Callable[[], None]
) -> ray.ObjectRef[Any]:
    """Start a call that has all its arguments, and return a ref of this process, or else one of the gateway.

    - A driver's call that cannot wait gets a ref of the driver's at once, which its reply resolves later.
    - Any other call is given a moment. If a simple result has come by then, the ref is made with that value.
    - All the rest get the gateway's ref, which is the only kind that ``ray.cancel`` reaches.
    """
    client = connection.client
    # ``ray.cancel`` has to stop a call that is held back, and reaches only the gateway's refs.
    needs_gateway = _method_of(call) in connection.needs_gateway or client.tracker.is_held_back(call)
    if not (call.flags & _CANCELLABLE or is_worker() or needs_gateway) and connection.own_refs is not None:
        return _by_driver(connection, connection.own_refs, call, finished)
    wait_s = _WAIT_FOR_GRANT_S if call.flags & _TAKES else _WAIT_FOR_REPLY_S
    if client.tracker.session_id is None:
        wait_s += _WAIT_FOR_SESSION_S
    has_ended = client.run_briefly(call, wait_s)
    if has_ended and _is_simple(call) and connection.own_refs is not None:
        ref = connection.own_refs.ready(_value_of(call))
        finished()
        call.is_taken = True
        return ref
    return by_gateway(connection, call, finished)


def _is_simple(call: PendingCall) -> bool:
    """Return whether the result of a call that has ended may be copied freely: it is small, and has no handles."""
    reply = call.ending
    return not isinstance(reply, Reply) or (len(reply.payload) < _LARGE_BYTES and not has_handles(reply))


def _handles_of(call: PendingCall) -> list[Any]:
    """Return handles for the unnamed objects in the result of a call that has ended, and a lease for its refs."""
    reply = call.ending
    if not isinstance(reply, Reply) or not has_handles(reply):
        return []
    kept = handles_in(reply) if mentions_objects(reply.payload) else []
    if (keys := keys_in(reply.payload)) and not is_ray_client():
        from concoord_ray.on_ray.caller.stored_refs import RefLease  # noqa: PLC0415  # It would slow every first call.

        kept.append(RefLease(keys))
    return kept


def _value_of(call: PendingCall) -> Any:
    """Return the result or the error of a call that has ended, as the value of a ref."""
    assert call.ending is not None
    try:
        return for_reader(portable(call.ending))
    except EncodedError as error:
        return ray.exceptions.RayTaskError(_method_of(call), str(error), error.with_traceback(None))


def _method_of(call: PendingCall) -> str:
    return call.command.method if type(call.command) is Call else type(call.command).__name__


def _by_driver(
    connection: EnsembleConnection, own_refs: OwnRefs, call: PendingCall, finished: Callable[[], None]
) -> ray.ObjectRef[Any]:
    """Start a driver's call that cannot park, and return a ref that this process resolves when the call ends."""
    client = connection.client
    ref = own_refs.new()
    key = ref.binary()

    def store() -> None:
        try:
            gateway = connection.gateway()
        except Exception as error:  # Any error of Ray too. The ref must resolve all the same.
            logger.info("a result of %s is not put into the object store: %s", _method_of(call), error)
            gateway = None
        with own_refs.in_use() as is_open:
            if is_open:
                own_refs.resolve(key, _value_of(call), gateway and gateway.store.remote, _handles_of(call))
        finished()

    def ended(call: PendingCall) -> None:
        if not _is_simple(call):
            connection.needs_gateway.add(_method_of(call))
            client.off_loop(store)
            return
        finished()
        if type(call.ending) is Reply and call.ending.outcome is PLAIN:
            own_refs.resolve(key, _value_of(call))
        else:  # Ray's pickler may take locks.
            client.off_loop(lambda: own_refs.resolve(key, _value_of(call)))

    call.on_end = ended
    client.begin(call)
    return ref


def by_gateway(connection: EnsembleConnection, call: PendingCall, finished: Callable[[], None]) -> ray.ObjectRef[Any]:
    """Return a ref of the gateway for a call. If the call acquires, dropping the ref cancels it."""
    client = connection.client
    drop = partial(client.on_loop, client.tracker.drop, call) if call.flags & _TAKES else None
    # Ray Client has refs of another class, and does not know their ids at once.
    if not call.flags & (_TAKES | GIVES_BACK) or connection.relay is not None:
        return _gateways_ref(connection, call, finished, drop)
    result = AwaitedResult(client, call)

    def resolved() -> None:
        result.resolved()
        finished()

    ref = AwaitedRef(_gateways_ref(connection, result.published, resolved, drop), result)
    result.follow()
    return ref


def _gateways_ref(
    connection: EnsembleConnection, call: PendingCall, finished: Callable[[], None], drop: Callable[[], None] | None
) -> ray.ObjectRef[Any]:
    """Return an ordinary ref that gets a call's ending. ``drop`` is called when the last copy of the ref is gone."""
    client = connection.client
    relay = connection.relay
    gateway = connection.gateway()
    deliver = partial(_deliver, connection, gateway, call, finished)
    if relay is not None and drop is not None:  # Ray reports a drop only to the ref's owner, so the relay must own it.
        ref: ray.ObjectRef[Any] = relay.collect(gateway, _is_unseen)
        relay.follow(ref.hex(), deliver(ref), drop, client.off_loop)
        return ref
    ref, on_end = new_ref(gateway, drop, partial(_is_left_behind, connection, call))

    def follow() -> None:
        resolved = deliver(ref)
        on_end(lambda error: resolved(is_unseen=_is_unseen(error)))

    if relay is None:
        follow()
    else:  # Ray Client knows the ref's id only after a round trip.
        client.off_loop(follow)
    return ref


def _is_left_behind(connection: EnsembleConnection, call: PendingCall) -> bool:
    """Return whether this process has closed its session, and the call goes on, as that of a detached actor would."""
    if not connection.client.is_closed or call.ending is None or call.about is None:
        return False
    # An object without a name ends with its job. And only the ensemble's own answer shows that the call has arrived.
    is_lasting = call.about.name is not None and bool(call.flags & MethodFlag.ON_LOOP)
    return is_lasting and is_refused_as(call.ending, OutcomeUnknown)


def _deliver(
    connection: EnsembleConnection,
    gateway: Any,
    call: PendingCall,
    finished: Callable[[], None],
    ref: ray.ObjectRef[Any],
) -> Resolved:
    """Have a call's result go to the gateway's ``ref``. Return the function for when that has resolved."""
    client = connection.client
    tracker = connection.client.tracker
    own_refs = connection.own_refs
    relay = connection.relay
    key = ref.task_id().hex()

    def post() -> None:
        """Send a result with handles by a Ray call. Its token is in a list, or Ray would replace it by its value."""
        assert call.ending is not None
        if relay is not None:
            relay.kept += _handles_of(call)
            gateway.post.remote(key, portable(call.ending), [None])
        elif own_refs is not None:
            with own_refs.in_use() as is_open:
                if is_open:
                    gateway.post.remote(key, portable(call.ending), [token_for(_handles_of(call))])

    def resolved(*, is_unseen: bool) -> None:
        if is_unseen and not call.flags & GIVES_BACK:
            client.cancel(call)
        else:
            call.is_taken = True
        tracker.gateway.resolved.append(key)
        finished()

    client.on_loop(tracker.gateway.add, key, call, partial(client.off_loop, post) if own_refs or relay else None)
    return resolved


def _is_unseen(error: BaseException | None) -> bool:
    """Return whether ``error``, to which a ref has resolved, hides from the ref's readers that the call got a grant."""
    # A future of Ray Client has a plain RayTaskError, which is no instance of its cause.
    if isinstance(error, _UNSEEN) or isinstance(getattr(error, "cause", None), _UNSEEN):
        return True
    return isinstance(error, ray.exceptions.RayError) and not isinstance(error, _SEEN)
