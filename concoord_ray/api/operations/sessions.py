"""Extend this process's lease, inspect or end the session of another process, and cancel its calls."""

from __future__ import annotations

import contextlib
import re

from concoord_ray.api.names import or_default
from concoord_ray.api.objects.lookup import checked_positive, reader_of
from concoord_ray.client.call_sites import current_site
from concoord_ray.client.pagination import read_lock_table
from concoord_ray.errors import ConfigurationError
from concoord_ray.inputs.durations import Duration, as_seconds
from concoord_ray.inputs.quoting import quoted
from concoord_ray.on_ray.caller.ensemble_connection import ask, connection_to
from concoord_ray.protocol.commands import CancelCall, EndSession, ListLockTable
from concoord_ray.protocol.reports import SessionUses, decode_session_lock_table


def lease(seconds: Duration, *, ensemble: str | None = None) -> contextlib.AbstractContextManager[None]:
    """Return a context manager that extends this process's session timeout for the duration of a block.

    Use it around native code that holds the GIL for longer than ``session_ttl_s``, which would stop the process's
    heartbeats and cost it its locks. In exchange, if the process hangs or its node is lost inside the block, other
    processes wait that long for its locks.

    Args:
        seconds: How long the process may be unresponsive without losing its locks. If blocks overlap, the longest lease
            applies. A value below ``session_ttl_s`` has no effect.
        ensemble: The ensemble's name. Defaults to ``$CONCOORD_ENSEMBLE``, or else to "default".

    Returns:
        A context manager for ``with``.

    Raises:
        ConfigurationError: If ``seconds`` is not a positive number of at most 1e9.

    Examples:
        ```py
        with lock, concoord.lease(300):
            solve_in_native_code()
        ```
    """
    seconds = as_seconds(seconds)
    if type(seconds) not in (int, float) or not 0 < seconds <= 1e9:
        raise ConfigurationError(f"lease({quoted(seconds)}): give a positive number of seconds, at most 1e9.")
    return connection_to(or_default(ensemble)).client.lease(seconds)


def session_lock_table(session: int, *, ensemble: str | None = None, limit: int = 100) -> SessionUses:
    """Return what one session holds and waits for, as ``ps`` does. Raises ConfigurationError if it does not exist."""
    return read_lock_table(
        reader_of(ensemble),
        ListLockTable(checked_positive(limit), checked_positive(session)),
        decode_session_lock_table,
    )


def kill_session(session: int, *, ensemble: str | None = None, limit: int = 100) -> SessionUses:
    """End a process's session as if the process had died, which releases everything that it holds.

    The process itself keeps running. Its waiting calls, or else its next call, raise SessionExpired, and the call after
    that opens a new session. Until then, only a fencing token stops it from acting as if it still held a lock.

    If the session belongs to a replicated object, the object loses the locks and permits that it holds, and stops
    waiting for any. Its other calls continue.

    Args:
        session: The session number, as shown by ``ps`` and ``inspect``.
        ensemble: The ensemble's name. Defaults to ``$CONCOORD_ENSEMBLE``, or else to "default".
        limit: The maximum number of objects to list in the result.

    Returns:
        What the session held and waited for.

    Raises:
        ConfigurationError: If there is no such session.

    Examples:
        ```py
        holder = concoord.get("books").inspect().holders[0]
        concoord.kill_session(holder.session)
        ```
    """
    command = EndSession(checked_positive(session), checked_positive(limit), current_site())
    _, answer = ask(or_default(ensemble), command, readonly=False)
    return decode_session_lock_table(answer)


def cancel_call(call: str, *, ensemble: str | None = None) -> str:
    """Cancel a suspended call of an async method, such as one whose caller has died.

    As after ``ray.cancel``, the method's ``await`` raises CancelledError, and what the method did before remains in
    effect. A caller that still waits gets CallCancelled. A call that is queued by ``max_concurrency`` never starts.

    Args:
        call: The call's ``id``, as shown by ``ps`` and ``inspect``.
        ensemble: The ensemble's name. Defaults to ``$CONCOORD_ENSEMBLE``, or else to "default".

    Returns:
        The class and method of the cancelled call, as "Class.method".

    Raises:
        ConfigurationError: If there is no such call, as when it has ended meanwhile.

    Examples:
        ```python
        for call in concoord.ps().suspended.calls:
            if call.session is None:  # Its caller is gone.
                concoord.cancel_call(call.id)
        ```
    """
    found = re.fullmatch(r"([0-9]{1,18}):(q?)([0-9]{1,18})", str(call).strip())
    if found is None:
        raise ConfigurationError(f"{quoted(call)} is not the id of a call, such as '3:17'. 'concoord ps' lists them.")
    object_id, queued, number = found.groups()
    command = CancelCall(int(object_id), int(number), is_queued=bool(queued), site=current_site())
    _, method = ask(or_default(ensemble), command, readonly=False)
    return str(method)
