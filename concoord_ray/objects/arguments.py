"""Checks of the primitives' arguments, with the same errors as ``threading``."""

from __future__ import annotations

import math
import numbers
import operator

from concoord_ray.inputs.durations import Duration
from concoord_ray.runtime.given_values import has_input_rules, seconds_in, shown
from concoord_ray.runtime.timer import MAX_DELAY_S

#: ``threading.TIMEOUT_MAX`` of 64-bit Linux. It is fixed here, since replicas must agree on it.
TIMEOUT_MAX_S = 9223372036.0


def lock_timeout_s(timeout: Duration | None, *, blocking: bool) -> float | None:
    """Return the timeout of a lock's ``acquire(blocking, timeout)``; None means forever, 0 not to wait."""
    if not blocking:
        _refuse_none(blocking)  # Code for the original ConCoord may pass None here, and still expects to wait.
        if timeout not in (None, -1):
            raise ValueError("can't specify a timeout for a non-blocking call")
        return 0.0
    if timeout is None or timeout == -1:
        return None
    timeout_s = seconds_in(timeout)
    if timeout_s < 0:
        raise ValueError("timeout value must be a non-negative number")
    return _check_not_too_large(timeout_s)


def semaphore_timeout_s(timeout: Duration | None, *, blocking: bool) -> float | None:
    """Return the timeout of a semaphore's ``acquire(blocking, timeout)``; None means forever, 0 not to wait."""
    if not blocking:
        _refuse_none(blocking)
        if timeout is not None:
            raise ValueError("can't specify timeout for non-blocking acquire")
        return 0.0
    return None if timeout is None else _check_not_too_large(max(0.0, seconds_in(timeout)))


def wait_timeout_s(timeout: Duration | None) -> float | None:
    """Return the timeout of a condition's, event's or barrier's ``wait(timeout)``; None means forever."""
    return None if timeout is None else _check_not_too_large(max(0.0, seconds_in(timeout)))


def queue_timeout_s(timeout: Duration | None, *, block: bool) -> float | None:
    """Return the timeout of a queue's ``put`` or ``get``. As in ``queue.Queue``, it is ignored unless ``block``."""
    if not block:
        _refuse_none(block)
        return 0.0
    if timeout is not None and seconds_in(timeout) < 0:
        raise ValueError("'timeout' must be a non-negative number")
    return wait_timeout_s(timeout)


def duration_s(duration: Duration, name: str) -> float:
    """Check a duration, and return it as a float. ``name`` is the parameter's name, for error messages.

    Raises TypeError unless it is a number or a ``timedelta``, and ValueError unless it is from 0 to ``MAX_DELAY_S``.
    """
    seconds = seconds_in(duration)
    if isinstance(seconds, bool) or not issubclass(type(seconds), numbers.Real):
        raise TypeError(f"{name}={shown(seconds)}: give a number of seconds")
    if not 0 <= seconds <= MAX_DELAY_S:
        advice = ": a duration, and not a point in time" if seconds > MAX_DELAY_S and has_input_rules() else ""
        raise ValueError(f"{name}={shown(duration)}: give a number of seconds from 0 to {MAX_DELAY_S:.0e}{advice}")
    return float(seconds)


def checked_delay_s(delay: Duration, name: str) -> float:
    """Check and return a delay, like ``duration_s``. A delay that is already past means now."""
    seconds = seconds_in(delay)
    is_past = issubclass(type(seconds), numbers.Real) and seconds < 0
    return 0.0 if is_past and has_input_rules() else duration_s(seconds, name)


def time_limit_s(seconds: Duration | None, name: str) -> float | None:
    """Check and return a grant's time limit, like ``duration_s``. Here 0 is refused, and None means no limit."""
    if seconds is None:
        return None
    if seconds_in(seconds) == 0:
        raise ValueError(f"{name}={shown(seconds)}: give a positive number of seconds, or None for no limit")
    return duration_s(seconds, name)


def item_ttl_s(ttl: Duration | None) -> float | None:
    """Check and return the ``ttl`` of an item of a map or a set, like ``time_limit_s``. Infinity is no limit either."""
    if ttl is None:
        return None
    seconds = seconds_in(ttl)
    if not seconds > 0:
        raise ValueError(
            f"ttl={shown(ttl)}: an entry's time to live is a positive number of seconds, or None for no limit"
        )
    if MAX_DELAY_S < seconds < math.inf and has_input_rules():
        return duration_s(float(seconds), "ttl")
    return float(seconds)


def extension_s(seconds: Duration) -> float:
    """Check and return the argument of ``extend``, like ``duration_s``. Here 0 is refused."""
    if (checked_s := duration_s(seconds, "seconds")) == 0:
        raise ValueError(f"seconds={shown(seconds)}: give a positive number of seconds. To end the grant, release it.")
    return checked_s


def _refuse_none(blocking: object) -> None:
    """Raise TypeError if ``blocking`` is None.

    This happens when a method calls ``lock.acquire(_concoord_command)`` and its ``_concoord_command`` is None. The None
    would be taken for ``blocking=False``, and the call would silently not wait.
    """
    if blocking is None:
        raise TypeError(
            "whether to block must be True or False, not None. If this is _concoord_command, leave it out: it is not "
            "needed."
        )


def _check_not_too_large(timeout: float) -> float:
    if timeout > TIMEOUT_MAX_S:
        raise OverflowError("timeout value is too large")
    return timeout


def as_integer(value: int, name: str) -> int:
    """Return an integer, converted from other integer types such as NumPy's. Raises TypeError for a fraction."""
    try:
        return operator.index(value)
    except TypeError:
        raise TypeError(f"{name} must be an integer, not {shown(value)}") from None


def at_least_one(n: int) -> int:
    """Return the argument ``n`` as an integer. Raises ValueError if it is below one."""
    n = as_integer(n, "n")
    if n < 1:
        raise ValueError("n must be one or more")
    return n
