"""``ObjectRef``s as a way to wait for a call. The call itself goes through this process's session, like any other.

A ref comes from the gateway (``client.gateway``), and Ray tells this process how it ended: resolved, cancelled or
dropped. Two kinds of call leave nothing to cancel, and get a cheaper ref that this process resolves itself: a call that
is answered before ``.remote()`` returns, and a driver's call of a method that cannot park.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, cast

import msgspec
import ray

from concoord_ray.client.calls import GIVES_BACK, PARKS, EncodedError, PendingCall, for_reader, portable
from concoord_ray.client.client import Client
from concoord_ray.cluster.attachment import Attachment
from concoord_ray.errors import FrameTooLarge, OutcomeUnknown
from concoord_ray.pickling.exceptions import encode_exception
from concoord_ray.pickling.values import encode
from concoord_ray.protocol.commands import PLAIN, Call, MethodFlag, Outcome
from concoord_ray.protocol.messages import Reply
from concoord_ray.ray_private import OwnRefs, is_worker, on_end

#: Calls that ``ray.cancel``, or the loss of their last ref, must be able to undo.
_TAKES = int(MethodFlag.TAKES)
_CANCELLABLE = PARKS | _TAKES
#: How long ``.remote()`` waits before it asks the gateway for a ref: a few times what Ray takes to submit a task.
_WAIT_FOR_REPLY_S = 0.003
#: An acquire waits longer, since its caller can do little without the grant. After a wait this long, the detour through
#: the gateway adds only a tenth.
_WAIT_FOR_GRANT_S = 0.02
#: A result of this size is given to Ray off the client's loop, since Ray copies it several times.
_LARGE_BYTES = 1 << 20

#: If a ref resolves to one of these errors, its readers do not learn what the call was granted.
_UNSEEN = (ray.exceptions.TaskCancelledError, OutcomeUnknown, FrameTooLarge)
#: These errors of Ray are the call's own result, or come from unpickling the result here. An error that is also in
#: ``_UNSEEN`` counts as unseen.
_SEEN = (ray.exceptions.RayTaskError, ray.exceptions.RaySystemError)


def start_for_ref(
    attachment: Attachment, call: PendingCall, arguments: Sequence[ray.ObjectRef[Any]], handles: list[Any]
) -> ray.ObjectRef[Any]:
    """Start a call, once the refs among its ``arguments`` have values, and return the ref for its result.

    ``handles`` are the handles that the call uses. They keep their objects alive until the ref has resolved.
    """
    client = attachment.client
    window = client.windows[call.flags & PARKS]
    wait_s = _WAIT_FOR_GRANT_S if call.flags & _TAKES else _WAIT_FOR_REPLY_S

    def finished() -> None:
        window.leave(call)
        handles.clear()

    attachment.check_has_ray()
    client.check_open()
    window.wait(call)
    try:
        window.enter(call)
        if arguments:
            _begin_with_values(client, call, arguments, handles)
        elif not (call.flags & _CANCELLABLE or is_worker()) and attachment.own_refs is not None:
            return _by_driver(client, attachment.own_refs, call, finished)
        elif client.run_briefly(call, wait_s) and attachment.own_refs is not None:
            ref = attachment.own_refs.ready(_value_of(call))
            finished()
            call.is_taken = True
            return ref
        return _by_gateway(attachment, call, finished)
    except BaseException:
        if not (arguments and call.flags & GIVES_BACK):  # Such a release starts when it has its arguments.
            client.cancel(call)
        finished()
        raise


def _value_of(call: PendingCall) -> Any:
    """Return the result or the error of a call that has ended, as the value of a ref."""
    assert call.ending is not None
    try:
        return for_reader(portable(call.ending))
    except EncodedError as error:
        return ray.exceptions.RayTaskError(cast("Call", call.command).method, str(error), error.with_traceback(None))


def _by_driver(
    client: Client, own_refs: OwnRefs, call: PendingCall, finished: Callable[[], None]
) -> ray.ObjectRef[Any]:
    ref = own_refs.new()
    key = ref.binary()

    def ended(call: PendingCall) -> None:
        finished()
        reply = call.ending
        if type(reply) is Reply and reply.outcome is PLAIN and len(reply.payload) < _LARGE_BYTES:
            own_refs.resolve(key, _value_of(call))
        else:  # Ray's pickler may take locks.
            client.off_loop(lambda: own_refs.resolve(key, _value_of(call)))

    call.on_end = ended
    client.begin(call)
    return ref


def _by_gateway(attachment: Attachment, call: PendingCall, finished: Callable[[], None]) -> ray.ObjectRef[Any]:
    client, caller = attachment.client, attachment.client.caller
    ref: ray.ObjectRef[Any] = attachment.gateway().collect.remote()
    key = ref.task_id().hex()

    def resolved(error: BaseException | None) -> None:
        if _is_unseen(error) and not call.flags & GIVES_BACK:
            client.cancel(call)
        else:
            call.is_taken = True
        caller.gateway.resolved.append(key)
        finished()

    client.on_loop(caller.gateway.add, key, call)
    on_end(ref, resolved, partial(client.on_loop, caller.drop, call) if call.flags & _TAKES else None)
    return ref


def _is_unseen(error: BaseException | None) -> bool:
    """Return whether a ref has resolved without its readers knowing what the call was granted."""
    return isinstance(error, _UNSEEN) or (isinstance(error, ray.exceptions.RayError) and not isinstance(error, _SEEN))


def _begin_with_values(
    client: Client, call: PendingCall, arguments: Sequence[ray.ObjectRef[Any]], handles: list[Any]
) -> None:
    """Start a call when the refs among its arguments have resolved. If one fails, the call fails with its error."""
    client.on_loop(client.caller.set_timer, call)
    futures = [ref.future() for ref in arguments]
    done = itertools.count(1)

    def begin() -> None:
        try:
            values = tuple(encode(future.result(), handles) for future in futures)
        except BaseException as error:  # Whatever the task raised, or the pickling of its value.
            cause = error.cause if isinstance(error, ray.exceptions.RayTaskError) else error
            client.on_loop(call.end, Reply(0, 0, Outcome.RAISED, encode_exception(cause)))
        else:
            call.command = msgspec.structs.replace(cast("Call", call.command), values=values)
            client.on_loop(client.caller.begin, call)
        futures.clear()

    for future in tuple(futures):
        future.add_done_callback(lambda _: client.off_loop(begin) if next(done) == len(arguments) else None)
