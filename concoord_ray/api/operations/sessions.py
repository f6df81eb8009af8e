"""Extend this process's lease, and look at or end the session of another process."""

from __future__ import annotations

import contextlib

from concoord_ray.api.names import or_default
from concoord_ray.api.objects.lookup import checked_positive, reader_of
from concoord_ray.client.call_sites import own_site
from concoord_ray.client.pagination import all_uses
from concoord_ray.errors import ConfigurationError
from concoord_ray.on_ray.caller.ensemble_connection import ask, connection_to
from concoord_ray.protocol.commands import EndSession, ListUses
from concoord_ray.protocol.reports import SessionUses, decode_session_uses


def lease(seconds: float, *, ensemble: str | None = None) -> contextlib.AbstractContextManager[None]:
    """Return a context manager that extends this process's lease to ``seconds`` for the duration of the block.

    ```py
    with lock, concoord.lease(300):
        solve_in_native_code()
    ```

    The process may then be silent for that long without losing its locks. Use it around a native call that holds the
    GIL for longer than ``session_ttl_s``. If the process hangs or its node is lost meanwhile, other processes wait that
    long for its locks. If blocks overlap, the longest lease applies. A lease never shortens ``session_ttl_s``.
    """
    if type(seconds) not in (int, float) or not 0 < seconds <= 1e9:
        raise ConfigurationError(f"lease({seconds!r}): give a positive number of seconds, at most 1e9.")
    return connection_to(or_default(ensemble)).client.lease(seconds)


def session_uses(session: int, *, ensemble: str | None = None, limit: int = 100) -> SessionUses:
    """Return what one session holds and waits for, as ``ps`` does. Raises ConfigurationError if it does not exist."""
    return all_uses(
        reader_of(ensemble), ListUses(checked_positive(limit), checked_positive(session)), decode_session_uses
    )


def kill_session(session: int, *, ensemble: str | None = None, limit: int = 100) -> SessionUses:
    """End a session as if its process had died, and return what the session held and waited for.

    ```py
    holder = concoord.get("books").inspect().holders[0]
    concoord.kill_session(holder.session)
    ```

    ``session`` is the number that ``ps`` shows. Everything that the session held is released at once, and granted to
    waiting calls. The process itself keeps running: its waiting calls, or else its next call, fail with SessionExpired,
    and the call after that opens a new session. Until then only a fencing token keeps the process from writing as if it
    still held a lock. Raises ConfigurationError if there is no such session.

    A replicated object loses its grants, and its calls that wait for one. Its other calls go on.
    """
    command = EndSession(checked_positive(session), checked_positive(limit), own_site())
    _, answer = ask(or_default(ensemble), command, readonly=False)
    return decode_session_uses(answer)
