"""Turn a call's reply into a value or an exception.

Pickled ``ObjectRef`` values refer to ``_decoded`` and ``EncodedError`` in this module, and processes of other releases
read those pickles. So neither these names nor the module's may change.

A ``PLAIN`` outcome is a value of simple types, which needs no pickle. The picklers are imported only where they are
needed: they would be a quarter of all that a process's first call loads. A ``MakeHandle`` function builds the handle
for each replicated object in a decoded value. Unnamed objects live only as long as handles to them exist.
"""

from __future__ import annotations

import contextlib
import pickle
from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from typing import Any

from concoord_ray import errors
from concoord_ray.client.request_retries import CallOutcome
from concoord_ray.client.unreadable_items import give_back
from concoord_ray.errors import ConcoordError
from concoord_ray.inputs.quoting import shortened
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import (
    PLAIN,
    REFUSED,
    ObjectInfo,
    Outcome,
    Refusal,
    decode_plain,
    decode_refusal,
    encode_message,
)
from concoord_ray.roles.messaging.wire import Result
from concoord_ray.runtime.references import mentions_objects, mentions_refs

#: A function that makes the handle for a replicated object in a result, from the ensemble's name and the object's
#: description.
MakeHandle = Callable[[str, ObjectInfo], Any]


def _description(_: str, info: ObjectInfo) -> ObjectInfo:
    return info


#: ``caller.handle`` sets this. Without Ray there are no handles, and the caller gets the ``ObjectInfo`` instead.
make_handle: MakeHandle = _description
#: Overrides ``make_handle`` for the result of a proxy's call.
make_for_proxy: ContextVar[MakeHandle] = ContextVar("make_for_proxy")
#: ``caller.handle`` fills this: for some errors, a subclass that is also the error which Ray raises in that case.
ray_equivalents: dict[type[ConcoordError], type[ConcoordError]] = {}


def unpack(call_outcome: CallOutcome) -> Any:
    """Return the call's result. Raises the method's exception, or the error that says why there is no result."""
    if not isinstance(call_outcome, Reply):
        kind = ray_equivalents.get(type(call_outcome.error))
        raise call_outcome.error if kind is None else kind(str(call_outcome.error))
    if call_outcome.outcome is PLAIN:
        return decode_plain(call_outcome.payload)
    if call_outcome.outcome == Outcome.VALUE:
        return _unpickled(call_outcome.payload, make_for_proxy.get(make_handle))
    raise error_of(call_outcome.outcome, call_outcome.payload, make_handle)


def _unpickled(payload: bytes, new_handle: MakeHandle) -> Any:
    """Return the result that a reply carries as a pickle."""
    from concoord_ray.runtime.pickling.interface.values import decode_result  # noqa: PLC0415

    return decode_result(payload, new_handle)


def error_of(outcome: Outcome, payload: bytes, new_handle: MakeHandle) -> BaseException:
    """Return the exception that a reply carries: the method's exception, or the error for the ensemble's refusal.

    ``ray_equivalents`` substitutes a subclass that is also Ray's error for the case, so that Ray code can catch it.
    """
    if outcome == Outcome.RAISED:
        from concoord_ray.client.builtin_errors import readable  # noqa: PLC0415
        from concoord_ray.runtime.pickling.interface.values import decode_exception  # noqa: PLC0415

        error = readable(decode_exception(payload, new_handle))
        if type(error) is errors.NoSuchObject:  # The method has propagated the deletion of an object that it called.
            converted = ray_equivalents.get(errors.NoSuchObject, errors.NoSuchObject)(str(error))
            converted.__cause__ = error.__cause__
            return converted
        return error
    refusal = decode_refusal(payload)
    kind = errors.error_called(refusal.error)
    return ray_equivalents.get(kind, kind)(shortened(refusal.message))


def is_result(call_outcome: CallOutcome | None) -> bool:
    """Return whether a call has ended with a result, and not with an error."""
    return isinstance(call_outcome, Reply) and call_outcome.outcome in (PLAIN, Outcome.VALUE)


def is_refused_as(call_outcome: CallOutcome, error: type[errors.ConcoordError]) -> bool:
    """Return whether the ensemble refused the call with exactly this error."""
    return (
        isinstance(call_outcome, Reply)
        and call_outcome.outcome is REFUSED
        and decode_refusal(call_outcome.payload).error == error.__name__
    )


def portable(call_outcome: CallOutcome) -> Result:
    """Return how a call ended, in a form that any process can decode."""
    if not isinstance(call_outcome, Reply):
        call_outcome = Reply(
            0, 0, REFUSED, encode_message(Refusal(type(call_outcome.error).__qualname__, str(call_outcome.error)))
        )
    return Result(
        call_outcome.outcome, call_outcome.payload, b"" if call_outcome.outcome is PLAIN else pickle.dumps(make_handle)
    )


def has_handles(call_outcome: CallOutcome) -> bool:
    """Return whether a result or an exception may contain replicated objects or refs, without decoding it."""
    return (
        isinstance(call_outcome, Reply)
        and call_outcome.outcome is not PLAIN
        and (mentions_objects(call_outcome.payload) or mentions_refs(call_outcome.payload))
    )


def handles_in(reply: Reply) -> list[Any]:
    """Return a new handle for each unnamed object in a result or exception, to keep it alive until the result is read.

    The payload is decoded only to collect the handles. That runs user code.
    """
    handles: list[Any] = []

    def make(ensemble: str, info: ObjectInfo) -> Any:
        handle = make_handle(ensemble, info)
        if handle.concoord_info().name is None:  # Ask the handle: ``info`` may be only an id, without the name.
            handles.append(handle)
        return handle

    if reply.outcome == Outcome.VALUE:
        with contextlib.suppress(ConcoordError):  # The result cannot be decoded here; ``ray.get`` will report that.
            _unpickled(reply.payload, make)
    else:
        error_of(reply.outcome, reply.payload, make)
    return handles


def for_reader(result: Result, token: object = None) -> Any:
    """Return the value that the Ray task behind an ``ObjectRef`` should return, or raise the error for that ref.

    A pickled value or an error is wrapped in ``Encoded``, so that only the process that reads the ref decodes it: this
    process may lack the classes. ``token`` keeps the result's unnamed objects alive (``caller.reference_counting``).
    """
    if result.outcome is PLAIN:
        return decode_plain(result.payload)
    if result.outcome == Outcome.VALUE:
        return Encoded(result, token)
    raise EncodedError(result, token)


class Encoded:
    """A result that is decoded when it is unpickled, since the gateway does not have its classes."""

    def __init__(self, result: Result, token: object = None) -> None:
        self._result = result
        self._token = token

    def __reduce__(self) -> tuple[Any, ...]:
        return _decoded, (self._result, self._token)


class EncodedError(Encoded, Exception):
    """An exception that becomes the method's own exception when it is unpickled."""

    def __str__(self) -> str:
        from concoord_ray.client.builtin_errors import short_traceback  # noqa: PLC0415
        from concoord_ray.protocol.sent_exceptions import error_text  # noqa: PLC0415

        payload = self._result.payload
        return (
            short_traceback(error_text(payload))
            if self._result.outcome == Outcome.RAISED
            else shortened(decode_refusal(payload).message)
        )


#: Set in a process that only relays the values of refs. Its result substitutes for the decoded value.
instead_of_decoding: Callable[[Result, object], Any] | None = None


def _decoded(result: Result, token: object) -> Any:
    """Decode an ``ObjectRef``'s result or exception. Pickle calls this in the process that reads the ref.

    The process that resolves the ref passes the result on still encoded, since it may lack the user's classes.
    """
    new_handle = pickle.loads(result.make_handle)  # First: this imports the module that sets ``instead_of_decoding``.
    if instead_of_decoding is not None:  # A Ray Client server only relays the value, and leaves it encoded.
        return instead_of_decoding(result, token)
    if token is not None:  # The token keeps the result's unnamed objects alive, so the new handles get it.
        new_handle = partial(new_handle, token=token)
    if result.outcome == Outcome.VALUE:
        try:
            return _unpickled(result.payload, new_handle)
        except errors.UnreadableValue as error:
            give_back(error, result.payload.__eq__)
            raise
    from concoord_ray.runtime.pickling.interface.values import as_cause  # noqa: PLC0415

    # Ray raises this cause from ``ray.get``. If Ray could not handle the error's class, ``as_cause`` wraps the error.
    return as_cause(error_of(result.outcome, result.payload, new_handle), (_decoded, (result, token)))
