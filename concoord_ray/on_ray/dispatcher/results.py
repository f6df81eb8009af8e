"""Encode the outcome of a Ray call that a replicated method made, for the log.

Encoding never raises: any failure becomes the error that the method's ``await`` raises.
"""

from __future__ import annotations

from concurrent.futures import Future
from typing import Any

import ray

from concoord_ray.errors import ResultTooLarge, UnreadableValue
from concoord_ray.protocol.outgoing import EXCHANGE_BYTES, TOO_LARGE_TO_AWAIT, RefResult, ResultKind
from concoord_ray.runtime.pickling.interface.values import encode
from concoord_ray.runtime.references import Reference
from concoord_ray.runtime.safe_repr import summary_of, text_of

#: Only this many characters of the end of a traceback are kept.
_TRACEBACK_CHARACTERS = 16_000


def encode_outcome(outcome: Future[Any], referred: list[Reference], max_bytes: int) -> RefResult:
    """Encode the value or error in a ref's completed future, and append the refs nested in it to ``referred``.

    The dispatcher must keep those nested refs alive. A value that cannot be pickled, or exceeds ``max_bytes``, is
    replaced by an error that says so.
    """
    error = outcome.exception()
    if error is None:
        kind, value = ResultKind.VALUE, outcome.result()
    elif isinstance(error, ray.exceptions.RayTaskError):  # The task's own code has raised.
        kind, value = ResultKind.RAISED, error.cause
    else:  # Ray has failed the call, as when its actor has died.
        kind, value = ResultKind.FAILED, error
    text = "" if error is None else _sendable(text_of(error))  # The end of the traceback, as valid UTF-8.
    try:
        payload = encode(value, referred)
    except BaseException as failure:  # User code may raise anything.
        return _failed(UnreadableValue(f"The result cannot be replicated: {summary_of(failure)}. {text}".rstrip()))
    if len(payload) > max_bytes:
        return _failed(
            ResultTooLarge(
                f"{TOO_LARGE_TO_AWAIT}: it has {len(payload)} bytes, and at most {max_bytes} fit. Return the ref, or "
                f"pass it on without awaiting it, or raise max_frame_bytes with concoord.restart(ENSEMBLE, ...)."
            )
        )
    return RefResult(kind, payload, text)


def encode_error(error: BaseException) -> RefResult:
    """Encode one of Ray's errors."""
    outcome: Future[Any] = Future()
    outcome.set_exception(error)
    return encode_outcome(outcome, [], EXCHANGE_BYTES)


def _failed(error: Exception) -> RefResult:
    return RefResult(ResultKind.FAILED, encode(error), _sendable(str(error)))


def _sendable(text: str) -> str:
    return text[-_TRACEBACK_CHARACTERS:].encode(errors="backslashreplace").decode()
