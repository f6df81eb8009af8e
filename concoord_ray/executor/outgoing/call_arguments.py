"""Prepare a call of a replicated object, in a process or in another object: its arguments, and its idempotency key.

A retry with the same key must have the same arguments. The pickles of equal arguments differ between processes, so the
ensemble compares fingerprints instead. The caller computes the fingerprint, so all replicas see the same value.
"""

from __future__ import annotations

import contextlib
import functools
import traceback
from collections.abc import Callable, Mapping
from inspect import Parameter, Signature
from typing import Any, TypeVar

from concoord_ray.errors import ConcoordError, IdempotencyError
from concoord_ray.inputs.durations import as_seconds
from concoord_ray.protocol.commands import (
    PLAIN_TYPES,
    CallKey,
    Help,
    MethodFlag,
    ObjectInfo,
    StoredParameter,
    encode_plain,
)
from concoord_ray.protocol.family_keys import CONFIGURE
from concoord_ray.protocol.receipts import receipt_of
from concoord_ray.runtime.accepted_calls import key_refusal
from concoord_ray.runtime.given_values import shown
from concoord_ray.runtime.references import Reference

_MAX_KEY_BYTES = 255
#: A plain int, because every call tests it and the & of an IntFlag is slow.
_BY_RECEIPT = int(MethodFlag.BY_RECEIPT)
#: Ray has no public API to read its registered serializers, and the replicas would not have them for snapshots.
_NO_RAY_SERIALIZERS = (
    "The arguments of a replicated object are pickled without ray.util.register_serializer. If you rely on that, call "
    "copyreg.pickle instead; or, if the object stores or returns the value, give its class a __reduce__."
)
_T = TypeVar("_T")


def sent_arguments(
    flags: int,
    stored: tuple[StoredParameter, ...],
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
    used: list[Any] | None = None,
    objects: Callable[[], Any] = dict,
) -> bytes:
    """Encode the arguments for a method with these flags, and append any handles among them to ``used``.

    The parameters in ``stored``, such as a queue's item, become opaque bytes that replicas need not unpickle. With
    ``_BY_RECEIPT`` a work queue's delivery is sent as its receipt, which identifies it without its item. ``objects``
    returns the replicated objects, such as a calling ``self``, that are to be pickled as their handles.
    """
    if stored and not PLAIN_TYPES.issuperset(map(type, (*args, *kwargs.values()))):
        from concoord_ray.runtime.pickling.interface.values import make_arguments_opaque  # noqa: PLC0415

        args, kwargs = with_advice(make_arguments_opaque, stored, args, kwargs, objects)
    if flags & _BY_RECEIPT:
        args = tuple(map(receipt_of, args))
        kwargs = {name: receipt_of(value) for name, value in kwargs.items()}
    return encode_arguments(args, kwargs, used, objects)


def with_seconds(
    builtin: str, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return the arguments for a method of a built-in class, with each duration in seconds, as every release takes it.

    A ``timedelta`` that is no duration of the call, such as a queue's item, stays as it is.
    """
    if all(as_seconds(value) is value for value in (*args, *kwargs.values())):
        return args, kwargs
    signature = _signature(None, builtin, "__init__" if method == CONFIGURE else method)
    parameters = [] if signature is None else signature.parameters.values()
    durations = {p.name for p in parameters if str(p.annotation).startswith("Duration")}
    positions = {i for i, p in enumerate(parameters) if p.name in durations and p.kind is not p.KEYWORD_ONLY}
    return (
        tuple(as_seconds(value) if i in positions else value for i, value in enumerate(args)),
        {name: as_seconds(value) if name in durations else value for name, value in kwargs.items()},
    )


def check_key(key: Any, method: str, flags: int) -> None:
    """Raise TypeError or ValueError if ``key`` is not a valid key, and IdempotencyError if the method takes none."""
    if not isinstance(key, str):
        raise TypeError(f"idempotency_key={shown(key)}: give a string, such as 'order-17'; not a {type(key).__name__}")
    if not 0 < len(key.encode()) <= _MAX_KEY_BYTES:
        raise ValueError(f"idempotency_key={key[:80]!r}: give a string of 1 to {_MAX_KEY_BYTES} bytes in UTF-8")
    if (error := key_refusal(method, flags)) is not None:
        raise error


def call_key(
    key: str,
    info: ObjectInfo,
    method: str,
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
    local: Mapping[int, Any] | None = None,
) -> CallKey:
    """Return an idempotency key with the fingerprint of the call's arguments, by which a retry is recognized.

    The fingerprint is the same whether an argument is given by position or by name. It is also the same whether a
    default value of one of the ``PLAIN_TYPES`` is passed or left out.

    If the caller is a replicated object, ``local`` contains it, so that ``self`` as an argument counts as its handle.
    Raises IdempotencyError if the arguments have no fingerprint.
    """
    # Slow to import.
    from concoord_ray.runtime.pickling.interface.digests import NoFingerprint, fingerprint_of_arguments  # noqa: PLC0415

    signature = _signature(info.about.help.get(method), info.class_name, method)
    arguments: Any = args, kwargs
    if signature is not None:
        with contextlib.suppress(TypeError):  # The method will refuse these arguments.
            bound = signature.bind(*args, **kwargs).arguments
            arguments = {
                name: value for name, value in bound.items() if not _is_default(value, signature.parameters[name])
            }
    try:
        # ``str.__str__`` reduces a subclass of str, such as an enum, to its plain value.
        return CallKey(str.__str__(key), fingerprint_of_arguments(arguments, local or {}))
    except NoFingerprint as error:
        raise IdempotencyError(
            f"The arguments of {method} cannot be compared with those of a later call: {error}. This call was not "
            f"executed. With an idempotency key, pass them in a simpler form, for example with ids as references."
        ) from None


@functools.lru_cache(maxsize=1024)
def _signature(sent: Help | None, class_name: str, method: str) -> Signature | None:
    """Return a method's signature. Built-in classes send no ``Help``, since every process can import them."""
    from concoord_ray.runtime.signatures import method_help, signature_of  # noqa: PLC0415  # Slow to import.

    if sent is None:
        from concoord_ray import objects  # noqa: PLC0415  # A process that uses no keys need not load this.

        sent = method_help(getattr(objects, class_name, object), (method,))[method]
    return None if sent.parameters is None else signature_of(sent)


def _is_default(value: Any, parameter: Parameter) -> bool:
    return type(value) in PLAIN_TYPES and type(value) is type(parameter.default) and value == parameter.default


def encode_arguments(
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
    referred: list[Reference] | None = None,
    objects: Callable[[], Any] = dict,
) -> bytes:
    """Encode a call's arguments. Append their handles and refs to ``referred``, for the sender to check and retain.

    A call without arguments takes no bytes. Pickled arguments are a tuple if they are all positional, and else the list
    [args, kwargs]. ``objects`` returns the replicated objects that they may contain, which are sent as handles.
    """
    if not args and not kwargs:
        return b""
    if PLAIN_TYPES.issuperset(map(type, (*args, *kwargs, *kwargs.values()) if kwargs else args)):
        try:
            return encode_plain((args, kwargs))
        except (OverflowError, UnicodeEncodeError):  # Only pickle can express a huge int or a lone surrogate.
            pass
    # Plain calls need not load the picklers.
    from concoord_ray.runtime.pickling.interface.values import encode  # noqa: PLC0415

    return with_advice(encode, [args, kwargs] if kwargs else args, referred, objects)  # It adds a hint to errors.


def with_advice(pickle_arguments: Callable[..., _T], *given: Any) -> _T:
    """Call a function that pickles arguments. If pickling fails, append advice for Ray users to the error message."""
    try:
        return pickle_arguments(*given)
    except Exception as error:  # A ``__reduce__`` may raise anything.
        has_plain_message = len(error.args) == 1 and type(error.args[0]) is str
        if has_plain_message and not _is_internal_error(error):
            error.args = (f"{error.args[0]}\n{_NO_RAY_SERIALIZERS}",)
        raise


def _is_internal_error(error: Exception) -> bool:
    """Return whether this package raised the error, as ``ray_private`` does for a stale actor handle."""
    frame, _ = list(traceback.walk_tb(error.__traceback__))[-1]
    return isinstance(error, ConcoordError) or frame.f_globals.get("__package__") == "concoord_ray.on_ray.ray_private"
