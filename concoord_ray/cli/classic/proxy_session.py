"""The sessions of a client without Ray. A process has one session per ensemble, shared by all its proxies.

A session is opened with a *ticket*, the connection details that an *endpoint* serves at a known address
(``join_ticket``). The client then tracks the members' addresses itself, and asks the endpoint again only when no
replica is reachable. If the ensemble has moved to another cluster, the session continues there.
"""

from __future__ import annotations

import contextlib
import os
import socket
import sys
import threading
import time

from concoord_ray.cli.classic.join_ticket import DEFAULT_TIMEOUT_S, Ticket, Token, fetch_ticket, known_token
from concoord_ray.client.caller_names import name_callers_by
from concoord_ray.client.client_thread import Client
from concoord_ray.errors import ConcoordError
from concoord_ray.interpreter.exit_steps import ExitStep, at_exit
from concoord_ray.protocol.commands import OWN
from concoord_ray.roles.messaging.member_directory import Directory

#: Timeout for asking an endpoint, while there is no leader, whether the ensemble still exists.
_PROBE_TIMEOUT_S = 1.0
#: Connecting waits at least this long for a leader, even if fetching the ticket has used up the timeout.
_MIN_LEADER_WAIT_S = 1.0


class ProxySession:
    """This process's session in one ensemble."""

    def __init__(self, ticket: Ticket) -> None:
        """Start a client for the ensemble of the ticket. Use ``connect``, which shares sessions."""
        self._ticket = ticket
        #: The addresses where the ensemble was found, with the token for each.
        self.endpoints: dict[tuple[str, Token], None] = {}
        self._lock = threading.Lock()
        self._client = self._open(ticket.directory)

    def __repr__(self) -> str:
        return f"<connection to ensemble {self._ticket.boot.name!r} ({self._ticket.boot.ensemble})>"

    @property
    def client(self) -> Client:
        """The session's client, reopened if it was closed. If the ensemble is gone, its calls raise NoSuchObject."""
        client = self._client
        if client.is_closed and not client.is_gone:
            with self._lock:
                if self._client is client:
                    self._client = self._open(client.directory)
            client = self._client
        return client

    def close(self) -> None:
        """End the session. Everything that this process holds, such as locks, is released at once."""
        self._client.close()

    def found_at(self, where: str, token: Token, ticket: Ticket) -> None:
        """Add ``where`` to ``endpoints``, and give the client the members' addresses from its ``ticket``."""
        self.endpoints[where, token] = None
        self.client.learn(ticket.directory)

    def forked(self) -> None:
        """Drop the parent's client and sockets in a forked child, which lacks the client's threads.

        The next call reconnects.
        """
        self._lock = threading.Lock()
        _inherited_clients.append(self._client)
        self._client.is_closed = True
        for descriptor in self._client.descriptors():
            with contextlib.suppress(OSError):
                os.close(descriptor)

    def _open(self, directory: Directory) -> Client:
        client = Client(
            self._ticket.boot,
            None,
            f"pid {os.getpid()} on {socket.gethostname()}",
            is_current=self._is_current,
        )
        client.learn(directory)
        client.start()
        return client

    def _is_current(self) -> bool:
        """Refresh the members' addresses from the known endpoints. Return False if the ensemble has been replaced.

        It counts as replaced if some endpoints reply, but none with this ensemble's id and secret. The client calls
        this while it cannot find a leader.
        """
        other = ""
        for where, token in list(self.endpoints):
            with contextlib.suppress(ConcoordError):  # The client asks again soon.
                ticket = fetch_ticket(where, token=token, timeout_s=_PROBE_TIMEOUT_S)
                if _session_key(ticket) == _session_key(self._ticket):
                    self._client.learn(ticket.directory)
                    return True
                other = ticket.boot.ensemble
        self._client.tracker.replaced_by(other)  # If that ensemble is a recovery of ours, errors will say so.
        return not other


_sessions: dict[tuple[str, bytes], ProxySession] = {}
#: In a forked child: its parent's clients, referenced so that they are not finalized here.
_inherited_clients: list[Client] = []
_lock = threading.Lock()


def _session_key(ticket: Ticket) -> tuple[str, bytes]:
    """Return the ensemble's id and secret. A client survives restarts of the ensemble that preserve both."""
    return ticket.boot.ensemble, ticket.boot.secret


def connect(where: str, *, token: str | Token | None = None, timeout_s: float | None = None) -> ProxySession:
    """Return this process's session with the ensemble at an address, opening it if needed.

    ``where`` and ``token`` are as for ``fetch_ticket``. Waits up to ``timeout_s`` (default 60 s) for the ensemble to be
    ready, and then raises CallTimeout or QuorumLost. Raises Unauthorized for a wrong token, and ConfigurationError for
    an invalid address or wrong TLS settings.
    """
    session, _ = open_session(where, known_token(token), deadline_of(timeout_s))
    return session


def deadline_of(timeout_s: float | None) -> float:
    """Return the deadline for connecting, on the ``time.monotonic`` clock."""
    return time.monotonic() + (DEFAULT_TIMEOUT_S if timeout_s is None else timeout_s)


def open_session(where: str, token: Token, until_s: float) -> tuple[ProxySession, Ticket]:
    """Fetch a ticket from ``where``, and open or reuse the session with its ensemble. Return both."""
    ticket = fetch_ticket(where, token=token, timeout_s=max(0.0, until_s - time.monotonic()))
    if sys.modules.get("ray") is not None:  # In a Ray worker, a task's locks must be released when the task ends.
        from concoord_ray.on_ray.ray_private.running_task import TASKS  # noqa: PLC0415
        from concoord_ray.on_ray.ray_private.worker import is_worker  # noqa: PLC0415

        if is_worker():
            name_callers_by(TASKS)  # A lock's holder is then the task, and not the whole process.
    with _lock:
        session = _sessions.get(_session_key(ticket))
        if session is None or session.client.is_gone:  # Its ensemble was shut down or replaced.
            session = ProxySession(ticket)
            _inherit_from_earlier_sessions(session)  # Its first call reports locks lost with a replaced ensemble.
            _sessions[_session_key(ticket)] = session
    session.found_at(where, token, ticket)  # Remember the endpoint, to ask it again if no replica is reachable.
    session.client.wait_until_open(max(_MIN_LEADER_WAIT_S, until_s - time.monotonic()))
    return session, ticket


def _inherit_from_earlier_sessions(session: ProxySession) -> None:
    """Have a new session report what earlier sessions with a same-named ensemble lost. Evict the dead sessions."""
    for key, earlier in reversed(list(_sessions.items())):  # The latest session comes first, and takes precedence.
        if earlier.client.boot.name == session.client.boot.name:
            tracker = earlier.client.tracker
            is_this_process = earlier.client.pid == os.getpid()  # Otherwise it was inherited through a fork.
            session.client.tracker.inherit_loss(tracker.last_used, tracker.left_session if is_this_process else OWN)
            if earlier.client.is_gone:
                del _sessions[key]


def token_used_at(where: str) -> Token | None:
    """Return the security token with which this process, or its fork parent, has connected to an address."""
    tokens = {address: token for session in _sessions.values() for address, token in session.endpoints}
    return tokens.get(where)


def _close_all() -> None:
    for session in list(_sessions.values()):
        session.close()


def _after_fork() -> None:
    global _lock  # noqa: PLW0603  # It may have been held at the fork.
    _lock = threading.Lock()
    for session in _sessions.values():
        session.forked()


at_exit[ExitStep.CLOSE_PROXIES] = _close_all
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
