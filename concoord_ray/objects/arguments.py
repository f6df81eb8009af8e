"""Checks of the primitives' arguments, with the same errors as ``threading``."""

from __future__ import annotations

import numbers
import operator

from concoord_ray.runtime.timer import MAX_DELAY_S

#: ``threading.TIMEOUT_MAX`` of 64-bit Linux. It is fixed here, since replicas must agree on it.
TIMEOUT_MAX_S = 9223372036.0


def lock_timeout_s(timeout: float | None, *, blocking: bool) -> float | None:
    """Return the timeout of a lock's ``acquire(blocking, timeout)``; None means forever, 0 not to wait."""
    if not blocking:
        _refuse_none(blocking)  # Code for the original ConCoord may pass None here, and still expects to wait.
        if timeout not in (None, -1):
            raise ValueError("can't specify a timeout for a non-blocking call")
        return 0.0
    if timeout is None or timeout == -1:
        return None
    if timeout < 0:
        raise ValueError("timeout value must be a non-negative number")
    return _check_not_too_large(timeout)


def semaphore_timeout_s(timeout: float | None, *, blocking: bool) -> float | None:
    """Return the timeout of a semaphore's ``acquire(blocking, timeout)``; None means forever, 0 not to wait."""
    if not blocking:
        _refuse_none(blocking)
        if timeout is not None:
            raise ValueError("can't specify timeout for non-blocking acquire")
        return 0.0
    return None if timeout is None else _check_not_too_large(max(0.0, timeout))


def wait_timeout_s(timeout: float | None) -> float | None:
    """Return the timeout of a condition's, event's or barrier's ``wait(timeout)``; None means forever."""
    return None if timeout is None else _check_not_too_large(max(0.0, timeout))


def queue_timeout_s(timeout: float | None, *, block: bool) -> float | None:
    """Return the timeout of a queue's ``put`` or ``get``. As in ``queue.Queue``, it is ignored unless ``block``."""
    if not block:
        _refuse_none(block)
        return 0.0
    if timeout is not None and timeout < 0:
        raise ValueError("'timeout' must be a non-negative number")
    return wait_timeout_s(timeout)


def duration_s(seconds: float, name: str) -> float:
    """Check a duration, and return it as a float. ``name`` is the parameter's name, for error messages.

    Raises TypeError if ``seconds`` is not a number, and ValueError if it is not between 0 and ``MAX_DELAY_S``.
    """
    if isinstance(seconds, bool) or not issubclass(type(seconds), numbers.Real):
        raise TypeError(f"{name}={seconds!r}: give a number of seconds")
    if not 0 <= seconds <= MAX_DELAY_S:
        raise ValueError(f"{name}={seconds!r}: give a number of seconds from 0 to {MAX_DELAY_S:.0e}")
    return float(seconds)


def time_limit_s(seconds: float | None, name: str) -> float | None:
    """Check and return a grant's time limit, like ``duration_s``. Here 0 is refused, and None means no limit."""
    if seconds == 0:
        raise ValueError(f"{name}={seconds!r}: give a positive number of seconds, or None for no limit")
    return None if seconds is None else duration_s(seconds, name)


def extension_s(seconds: float) -> float:
    """Check and return the argument of ``extend``, like ``duration_s``. Here 0 is refused."""
    if duration_s(seconds, "seconds") == 0:
        raise ValueError(f"seconds={seconds!r}: give a positive number of seconds. To end the grant, release it.")
    return float(seconds)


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
        raise TypeError(f"{name} must be an integer, not {value!r}") from None


def at_least_one(n: int) -> int:
    """Return the argument ``n`` as an integer. Raises ValueError if it is below one."""
    n = as_integer(n, "n")
    if n < 1:
        raise ValueError("n must be one or more")
    return n
