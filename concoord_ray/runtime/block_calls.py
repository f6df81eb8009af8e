"""The rules of a ``with`` block over a replicated object, which are the same in a process and in another object."""

from __future__ import annotations

import numbers
from collections.abc import Mapping
from typing import Any

from concoord_ray.errors import CallTimeout, inner
from concoord_ray.protocol.commands import BlockCalls, ObjectInfo
from concoord_ray.protocol.receipts import REASON_CHARACTERS, receipt_of
from concoord_ray.runtime.safe_repr import summary_of
from concoord_ray.runtime.wait_limits import LONGEST_TIMEOUT_S

#: The blocks of ``with handle:``, for any object with the methods of a ``threading`` lock.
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
    """Check the arguments of a method such as ``holding``. The result has ``timeout`` only if that sets a limit."""
    if unknown := next((keyword for keyword in kwargs if keyword not in calls.parameters), None):
        raise TypeError(
            f"{name}() got an unexpected keyword argument {unknown!r}; it takes {', '.join(calls.parameters)}. To try "
            f"without waiting, write {name}(timeout=0)."
        )
    if timeout is None:
        return kwargs
    limit: Any = timeout
    if isinstance(timeout, bool) or not isinstance(timeout, numbers.Real):
        raise TypeError(f"{name}(timeout={timeout!r}): give a number of seconds, or None for no limit")
    if not 0 <= limit <= LONGEST_TIMEOUT_S:
        raise ValueError(f"{name}(timeout={timeout!r}): give zero or more seconds, or None for no limit")
    return {**kwargs, "timeout": float(limit)}


def is_exact(calls: BlockCalls, kwargs: Mapping[str, Any]) -> bool:
    """Return the ``BlockId.is_exact`` of a block with these arguments."""
    return calls.grant == "token" or kwargs.get("ttl") is not None or bool(kwargs.get("detach"))


def is_grant(calls: BlockCalls, result: Any) -> bool:
    """Return whether the acquire has succeeded with this result. A user's own ``acquire`` may return None or 0."""
    if result is False:
        return False
    return not (calls.grant and result == 0)  # In place of a token, 0 is a refusal.


def not_entered(handle: object, kwargs: Mapping[str, Any]) -> BaseException:
    """Return the error of a block whose acquire has got no grant."""
    within = f" within {kwargs['timeout']} s" if kwargs.get("timeout") else ""
    text = f"{handle!r} was not acquired{within}, so the block was not entered. It is safe to try the block again."
    return inner(CallTimeout(text))


def release_arguments(
    calls: BlockCalls, kwargs: Mapping[str, Any], grant: Any, error: BaseException | None
) -> dict[str, Any]:
    """Return the keywords that release ``grant``, the result of the acquire, after the block's exception."""
    named = {name: kwargs[name] for name in calls.shared if name in kwargs}
    if calls.grant:
        named[calls.grant] = receipt_of(grant)
    if calls.reports_errors and error is not None:
        named.update(error=summary_of(error)[:REASON_CHARACTERS], is_interrupted=not isinstance(error, Exception))
    return named


def note_failed_release(error: BaseException, handle: object, failure: Exception) -> None:
    """Add to a block's own exception that its release has failed. Python 3.10 has no ``add_note``."""
    note = f"At the end of the with block, releasing {handle!r} raised {type(failure).__name__}: {failure}"
    BaseException.__setattr__(error, "__notes__", [*getattr(error, "__notes__", ()), note])  # Its class may be frozen.
