"""Map a ``with`` block over a handle to acquire and release calls. Shared by clients and by replicated objects."""

from __future__ import annotations

import numbers
from collections.abc import Mapping
from typing import Any

from concoord_ray.errors import CallTimeout, inner
from concoord_ray.protocol.commands import BlockCalls, ObjectInfo
from concoord_ray.protocol.receipts import REASON_CHARACTERS, receipt_of
from concoord_ray.runtime.given_values import seconds_in, shown
from concoord_ray.runtime.safe_repr import summary_of
from concoord_ray.runtime.wait_limits import MAX_TIMEOUT_S

#: The calls behind ``with handle:``, for any object with the methods of a ``threading`` lock.
_PLAIN_BLOCK = BlockCalls("acquire", "release")
_FENCED_BLOCK = BlockCalls("acquire_fenced", "release", "token")


def default_block(handle: object, info: ObjectInfo) -> BlockCalls:
    """Return the calls of ``with handle:``: a lock's, or those that the class declares. Raises TypeError."""
    if missing := [name for name in ("acquire", "release") if name not in info.methods]:
        declared = info.about.in_caller.get("__enter__")
        if isinstance(declared, BlockCalls):
            return declared
        raise TypeError(f"{handle!r} has no {' or '.join(missing)} method, so it is not a context manager")
    return _FENCED_BLOCK if "acquire_fenced" in info.methods else _PLAIN_BLOCK


def block_arguments(name: str, calls: BlockCalls, timeout: Any, kwargs: dict[str, Any]) -> dict[str, Any]:
    """Validate the arguments of ``with handle.NAME(...)``, such as ``lock.holding``, and return those for its acquire.

    ``calls`` declares the block's acquire and release methods, and the keywords that the block accepts.
    """
    if unknown := next((keyword for keyword in kwargs if keyword not in calls.parameters), None):
        raise TypeError(
            f"{name}() got an unexpected keyword argument {shown(unknown)}; it takes {', '.join(calls.parameters)}. "
            f"To try without waiting, write {name}(timeout=0)."
        )
    if timeout is None:
        return kwargs
    timeout = seconds_in(timeout)
    limit: Any = timeout  # An alias that the type checker does not narrow to ``Real``.
    if isinstance(timeout, bool) or not isinstance(timeout, numbers.Real):
        raise TypeError(f"{name}(timeout={shown(timeout)}): give a number of seconds, or None for no limit")
    if not 0 <= limit <= MAX_TIMEOUT_S:
        raise ValueError(f"{name}(timeout={shown(timeout)}): give zero or more seconds, or None for no limit")
    return {**kwargs, "timeout": float(limit)}


def is_exact(calls: BlockCalls, kwargs: Mapping[str, Any]) -> bool:
    """Return whether the block's release may free only the block's own grant (``BlockId.is_exact``)."""
    return calls.grant == "token" or kwargs.get("ttl") is not None or bool(kwargs.get("detach"))


def is_grant(calls: BlockCalls, result: Any) -> bool:
    """Return whether an acquire's result means success. A user-defined ``acquire`` may succeed with None or 0."""
    if result is False:
        return False
    return not (calls.grant and result == 0)  # Where a fencing token is expected, 0 means failure.


def not_entered(handle: object, kwargs: Mapping[str, Any]) -> BaseException:
    """Return the error for a ``with`` block whose acquire has timed out."""
    within = f" within {kwargs['timeout']} s" if kwargs.get("timeout") else ""
    text = f"{handle!r} was not acquired{within}, so the block was not entered. It is safe to try the block again."
    return inner(CallTimeout(text))


def release_arguments(
    calls: BlockCalls, kwargs: Mapping[str, Any], grant: Any, error: BaseException | None
) -> dict[str, Any]:
    """Return the keywords for releasing ``grant``, the acquire's result. ``error`` is the block's exception, if any."""
    named = {name: kwargs[name] for name in calls.shared if name in kwargs}
    if calls.grant:
        named[calls.grant] = receipt_of(grant)
    if calls.reports_errors and error is not None:
        named.update(error=summary_of(error)[:REASON_CHARACTERS], is_interrupted=not isinstance(error, Exception))
    return named


def note_failed_release(error: BaseException, handle: object, failure: Exception) -> None:
    """Add a note to a block's exception that the release failed too. Python 3.10 has no ``add_note``."""
    note = f"At the end of the with block, releasing {handle!r} raised {type(failure).__name__}: {failure}"
    BaseException.__setattr__(error, "__notes__", [*getattr(error, "__notes__", ()), note])  # Its class may be frozen.
