"""Validate timeouts, and derive from a call's arguments how long it may block (see ``signatures.wait_parameters``)."""

from __future__ import annotations

import numbers
from collections.abc import Mapping
from typing import Any

from concoord_ray.protocol.commands import ObjectInfo
from concoord_ray.runtime.given_values import seconds_in, shown

#: A timeout above this many seconds is treated as no limit.
_UNLIMITED_S = 1e9
#: The largest timeout that may be given: ``threading.TIMEOUT_MAX`` on Linux.
MAX_TIMEOUT_S = 9223372036.0


def max_wait_s(info: ObjectInfo, method: str, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> float | None:
    """Return the maximum time that a call with these arguments blocks in its object, or None if there is no limit."""
    parameters = info.about.waits.get(method)
    if parameters is None:
        return None
    if not args and not kwargs:
        return parameters.timeout_s if parameters.blocks else 0.0
    given = dict(zip(parameters.positional, args, strict=False), **kwargs)
    if not may_block(given, default=parameters.blocks):
        return 0.0
    return seconds_of(seconds_in(given["timeout"])) if "timeout" in given else parameters.timeout_s


def may_block(arguments: Mapping[str, Any], *, default: bool) -> bool:
    """Return the argument ``blocking`` or ``block``, or ``default`` if there is none that is a bool or an int."""
    value = arguments.get("blocking", arguments.get("block"))
    return bool(value) if isinstance(value, int) else default


def seconds_of(timeout: Any) -> float | None:
    """Return a ``timeout`` argument as a non-negative float, or None if it sets no limit.

    The result is None for None, for a lock's -1, for a number above ``_UNLIMITED_S``, and for a value that is not
    a number. This function raises no error for an invalid timeout: refusing it is left to the method.
    """
    number: Any = timeout
    if not isinstance(timeout, numbers.Real) or number == -1 or not number <= _UNLIMITED_S:
        return None
    return float(max(0, number))


def checked_timeout(timeout: Any) -> float | None:
    """Validate ``options(timeout=...)``, and return it as a float, or None for no limit. It must be positive."""
    if timeout is None:
        return None
    timeout = seconds_in(timeout)
    if isinstance(timeout, bool) or not isinstance(timeout, numbers.Real):
        raise TypeError(
            f"options(timeout={shown(timeout)}): give a positive number of seconds, or None for no limit; not a "
            f"{type(timeout).__name__}"
        )
    limit: Any = timeout  # For type checkers, which cannot compare a ``Real``.
    if not 0 < limit <= MAX_TIMEOUT_S:
        raise ValueError(
            f"options(timeout={shown(timeout)}): give a positive number of seconds, at most {MAX_TIMEOUT_S:.0f}, "
            f"or None for no limit. To try a lock without waiting, use acquire(blocking=False) or holding(timeout=0)."
        )
    return float(limit)
