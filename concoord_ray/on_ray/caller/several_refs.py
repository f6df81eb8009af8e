"""The refs of a call with Ray's option ``num_returns``: one for each item of its result.

The ensemble returns a single result. The caller splits it, so that the reader of a small item need not load a large
item. Each item is the result of a **part**: a ``PendingCall`` that is never sent, and has an ordinary ref.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import ray

from concoord_ray.client.calls import handles_in, has_handles
from concoord_ray.client.pending_call import PARKS, PendingCall
from concoord_ray.on_ray.caller.ensemble_connection import EnsembleConnection
from concoord_ray.on_ray.caller.object_refs import by_gateway, needs_ref_first
from concoord_ray.on_ray.caller.ref_arguments import RefArguments
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import PLAIN, ObjectInfo, Outcome, decode_plain
from concoord_ray.runtime.pickling.interface.values import awaited_actor, decode_result, encode, encode_exception
from concoord_ray.runtime.ray_objects.ray_refs import arriving_ref
from concoord_ray.runtime.references import DescribedObjects
from concoord_ray.runtime.safe_repr import identity


def start_for_refs(
    connection: EnsembleConnection, call: PendingCall, handles: list[Any], arguments: RefArguments | None, *, count: int
) -> list[ray.ObjectRef[Any]]:
    """Start a call, and return ``count`` refs, one for each item of its result. Cancelling any ref cancels the call.

    ``handles`` keep the call's objects alive until the refs resolve. ``arguments`` are its ObjectRef arguments, if any.
    """
    client = connection.client
    connection.check_has_ray()
    client.check_open()
    window = client.windows[call.flags & PARKS]  # Limits calls in flight. Calls that may block have their own window.
    window.wait(call, client.may_block)  # Backpressure.
    if call.flags & PARKS or arguments is not None:
        client.ref_limit.wait(call, client.may_block)
    parts = _SplitCall(connection, call, handles, count)
    try:
        window.enter(call)
        # If the caller is an async actor's method, Ray propagates its cancellation only to refs that already exist.
        refs = parts.refs() if needs_ref_first(call) else []
        if arguments is None or arguments.fill(call):  # All ObjectRef arguments are ready.
            if connection.make_ref is None:  # Only the in-process ensemble of ``testing.local()`` sets this.
                client.pacer.pace(call)  # Throttle a loop of calls that gets far ahead of the ensemble.
            client.begin(call)
        else:
            arguments.begin_when_ready(call)
        return refs or parts.refs()
    except BaseException:  # As on Ctrl-C. The caller gets no refs, so it could not cancel the call itself.
        client.cancel(call)
        window.leave(call)
        raise


class _SplitCall:
    """The parts of one call. It holds ``handles`` until the refs of all parts have resolved."""

    def __init__(self, connection: EnsembleConnection, call: PendingCall, handles: list[Any], count: int) -> None:
        """Create ``count`` parts, which complete when ``call`` does."""
        self._connection = connection
        self._client = connection.client
        self._call = call
        self._handles = handles  # They keep the call's objects alive until the refs of all parts have resolved.
        self._parts = [PendingCall(call.command) for _ in range(count)]
        self._unresolved = set(self._parts)  # The parts whose refs have not resolved yet.
        self._span = call.start_span()  # A tracing span, or None.
        self._local_refs: list[ray.ObjectRef[Any]] = []
        if (make_ref := connection.make_ref) is not None:  # ``testing.local()`` creates refs before the call starts.
            self._local_refs = [make_ref(part, partial(self._resolved, part)) for part in self._parts]
            # The call gets a ref too. Otherwise the test's virtual clock would assume that the caller is blocked.
            self._ref_of_call = make_ref(call, lambda: None)
        call.on_end = self._ended

    def refs(self) -> list[ray.ObjectRef[Any]]:
        """Return the ref of each part."""
        return self._local_refs or [
            by_gateway(self._connection, part, partial(self._resolved, part)) for part in self._parts
        ]

    def _ended(self, call: PendingCall) -> None:
        outcome = call.outcome
        assert outcome is not None
        if self._span is not None:
            self._span.end(outcome, self._client.off_loop)
        if isinstance(outcome, Reply) and outcome.outcome in (PLAIN, Outcome.VALUE):
            self._client.off_loop(partial(self._split, outcome))  # Unpickling runs user code.
        else:
            for part in self._parts:
                part.end(outcome)

    def _split(self, reply: Reply) -> None:
        if has_handles(reply):
            self._handles += handles_in(reply)
        try:
            replies = [Reply(0, 0, Outcome.VALUE, item) for item in _pickled_items(reply, len(self._parts))]
        except Exception as error:  # As in Ray, every ref gets the error.
            replies = [Reply(0, 0, Outcome.RAISED, encode_exception(error))] * len(self._parts)
        for part, of_part in zip(self._parts, replies, strict=True):
            self._client.on_loop(part.end, of_part)

    def _resolved(self, part: PendingCall) -> None:
        call = self._call
        if call.outcome is None:  # The ref was cancelled.
            self._client.on_loop(self._cancel)
        self._unresolved.discard(part)
        if not self._unresolved:
            call.is_received = True
            self._client.windows[call.flags & PARKS].leave(call)
            self._handles.clear()

    def _cancel(self) -> None:
        if self._call.outcome is None:  # Otherwise the other refs get their items, and any grant has to stay.
            self._client.tracker.cancel(self._call)


class _AsSent:
    """Stands in for the result of ``make(*arguments)``, and is pickled as that call without making it."""

    def __init__(self, make: Callable[..., Any], *arguments: Any) -> None:
        self._reduced = make, arguments

    def __reduce__(self) -> tuple[Any, ...]:
        return self._reduced


#: Nested refs pass through unopened. A ref that was rebuilt here would no longer name the dispatcher that pins it.
_REFS_AS_SENT: dict[Any, Any] = {make: partial(_AsSent, make) for make in (arriving_ref, awaited_actor)}


def _pickled_items(reply: Reply, count: int) -> list[bytes]:
    """Split a reply into ``count`` separately pickled items. Raises ValueError if the number of items differs.

    Each item becomes the reply of a part, so it must be pickled exactly as a replica would pickle it. The object
    handles and ObjectRefs in it are therefore not rebuilt here, but decoded as inert placeholders (stand-ins).
    """
    stand_ins: dict[object, tuple[str, ObjectInfo]] = {}

    def make_stand_in(ensemble: str, info: ObjectInfo) -> object:
        stand_ins[stand_in := object()] = ensemble, info
        return stand_in

    if reply.outcome is PLAIN:  # The result is plain data, without handles or refs.
        items = decode_plain(reply.payload)
    else:
        items = decode_result(reply.payload, make_stand_in, _REFS_AS_SENT)
    if len(items) != count:
        raise ValueError(f"The method has returned {len(items)} values, but num_returns is {count}.")
    # ``encode`` pickles each object that is listed here as a handle with the given ensemble and ``ObjectInfo``.
    objects = DescribedObjects({identity(stand_in): described for stand_in, described in stand_ins.items()})
    objects.describe = lambda ensemble, target: (ensemble, ObjectInfo.unknown(target))  # For a handle in pickled code.
    return [encode(item, objects=lambda: objects) for item in items]
