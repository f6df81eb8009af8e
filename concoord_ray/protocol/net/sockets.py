"""Sockets: binding, TCP options that detect dead peers, and the event loops of the package's internal threads.

Data that waits to be sent is queued in ``connection``, where urgent frames can overtake it, and not in the kernel.

A process that dies closes its sockets; a node that vanishes does not. Keepalive probes detect a vanished node on an
idle connection, and ``TCP_USER_TIMEOUT`` detects it on a connection with unacknowledged bytes. That option also ends a
connection whose peer reads nothing for ``PEER_TIMEOUT_S``: back-pressure that lasts longer counts as a dead peer.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import socket
import sys
import threading
from collections.abc import Awaitable, Callable, Sequence
from types import ModuleType

from concoord_ray.errors import ConfigurationError
from concoord_ray.protocol.net.handshake import Address, checked_port

# This package's threads use uvloop's event loop where it is installed. Ray's async actors use it by themselves.
uvloop: ModuleType | None
try:
    import uvloop
except ImportError:  # not available on every platform; asyncio's own loop is slower
    uvloop = None


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Return an event loop for this thread to run; the caller closes it."""
    monkey = sys.modules.get("gevent.monkey")
    # On a greenlet, the loop would block the whole process for ever. And gevent's queues do not connect real threads.
    if monkey is not None and any(map(monkey.is_module_patched, ("threading", "queue"))):
        raise ConfigurationError(
            "gevent has patched threading or queue, and concoord_ray needs real threads. Write "
            "monkey.patch_all(thread=False, queue=False). In gunicorn, use --worker-class gthread."
        )
    return asyncio.new_event_loop() if uvloop is None else uvloop.new_event_loop()


#: Starts a server, waits until the given event is set, and then stops the server.
Serve = Callable[[asyncio.Event], Awaitable[None]]


class ServerThread:
    """Runs a server on a daemon thread, with a dedicated event loop."""

    def __init__(self, name: str, serve: Serve, loop: asyncio.AbstractEventLoop | None = None) -> None:
        self._loop = loop or new_event_loop()
        self._is_closed = asyncio.Event()
        self._thread = threading.Thread(target=self._run, args=(serve,), name=name, daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Tell the server to stop. Safe to repeat, and on any thread."""
        with contextlib.suppress(RuntimeError):  # The loop is closed already.
            self._loop.call_soon_threadsafe(self._is_closed.set)

    def close(self, timeout_s: float | None = None) -> None:
        """Stop the server, and wait until it has stopped, for at most ``timeout_s``. Safe to repeat."""
        self.stop()
        self._thread.join(timeout_s)

    def _run(self, serve: Serve) -> None:
        with contextlib.closing(self._loop):
            self._loop.run_until_complete(serve(self._is_closed))


_BACKLOG = 1024
#: Time without an acknowledgement by the peer's kernel (node gone, network cut) before the connection is closed.
PEER_TIMEOUT_S = 10.0
_KEEPALIVE_PROBES = 3
#: Limit on the bytes that the kernel buffers for a connection and has not sent yet.
_UNSENT_BYTES = 256 << 10


def bind(host: str, port: int, kind: socket.SocketKind = socket.SOCK_STREAM) -> socket.socket:
    """Return a socket bound to the first address that ``host`` resolves to; port 0 is any free one.

    A TCP socket is returned already listening. Raises ConfigurationError, with the reason.
    """
    try:
        with contextlib.ExitStack() as on_failure:
            infos = socket.getaddrinfo(host or None, checked_port(port), type=kind, flags=socket.AI_PASSIVE)
            family, _, protocol, _, address = infos[0]
            bound = on_failure.enter_context(socket.socket(family, kind, protocol))
            if kind == socket.SOCK_STREAM:
                bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            bound.bind(address)
            if kind == socket.SOCK_STREAM:
                bound.listen(_BACKLOG)
            on_failure.pop_all()
    except (OSError, ValueError) as error:
        advice = "Use an address of this machine and a free port (0 takes any)."
        if isinstance(error, PermissionError):
            advice = "Ports below 1024 are for root."
        raise ConfigurationError(f"cannot listen on {Address(host, port)}: {error}. {advice}") from error
    return bound


def bind_first(host: str, ports: Sequence[int]) -> socket.socket:
    """Return a socket that listens at the first of ``ports`` that is free, or at any port if none are given.

    Raises ConfigurationError.
    """
    if not ports:
        return bind(host, 0)
    reason = None
    for port in ports:
        try:
            return bind(host, port)
        except ConfigurationError as error:
            reason = error.__cause__
    raise ConfigurationError(
        f"none of the ports from {min(ports)} to {max(ports)} is free on {host} ({reason}). Each member and gateway "
        f"needs one: give a wider range to init(ports=(low, high)) (--ports LOW-HIGH)."
    )


def reserve(host: str, ports: Sequence[int]) -> tuple[socket.socket, tuple[int, ...]]:
    """Reserve one of ``ports`` at random. Return the socket that holds it, and all ports, the reserved one first.

    This avoids a race with Ray, which checks that a port is free and then gives it to a worker that dies if it cannot
    listen there a moment later. A reserved port is bound with ``SO_REUSEADDR`` but does not listen. It fails Ray's
    check, yet any process can still listen on it. So a worker that has just been given the port keeps it, and this
    member's later ``bind_first`` continues with the next port.
    """
    shuffled = random.Random().sample(ports, len(ports))  # A stale address should rarely lead to another member.
    reservation = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    for position, port in enumerate(shuffled):
        with contextlib.suppress(OSError):  # The port is in use.
            reservation.bind((host, port))
            shuffled.insert(0, shuffled.pop(position))
            break
    # Set this only after binding. Otherwise two members could reserve the same port.
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    return reservation, tuple(shuffled)


def is_here(host: str) -> bool:
    """Return whether a numeric address belongs to this machine, found out by binding to it."""
    try:
        bind(host, 0, socket.SOCK_DGRAM).close()
    except ConfigurationError:
        return False
    return True


def tune(transport: asyncio.BaseTransport) -> None:
    """Set timeouts and low-latency options on the TCP socket of ``transport``, where the system supports them."""
    sock = transport.get_extra_info("socket")
    if sock is None or sock.family not in (socket.AF_INET, socket.AF_INET6):
        return
    enable_keepalive(sock, PEER_TIMEOUT_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    _set_if_known(sock, {"TCP_NOTSENT_LOWAT": _UNSENT_BYTES})


def enable_keepalive(sock: socket.socket, timeout_s: float) -> None:
    """Make the kernel close a TCP connection whose peer acknowledges nothing for ``timeout_s``, as if its node died."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    # The idle time and the probes add up to ``timeout_s``. The kernel counts in whole seconds, at least one.
    interval_s = max(1, round(timeout_s / (_KEEPALIVE_PROBES + 1)))
    options = {
        "TCP_KEEPIDLE": interval_s,
        "TCP_KEEPALIVE": interval_s,  # macOS's name for the idle time
        "TCP_KEEPINTVL": interval_s,
        "TCP_KEEPCNT": _KEEPALIVE_PROBES,
        "TCP_USER_TIMEOUT": max(1, round(timeout_s * 1000)),
    }
    _set_if_known(sock, options)  # Skip the options that this platform lacks.


def _set_if_known(sock: socket.socket, options: dict[str, int]) -> None:
    for name, value in options.items():
        option = getattr(socket, name, None)
        if option is not None:
            sock.setsockopt(socket.IPPROTO_TCP, option, value)


#: How long a closing connection may take to send its queued data.
CLOSE_TIMEOUT_S = 2.0


def close_within(transport: asyncio.Transport, timeout_s: float) -> asyncio.TimerHandle:
    """Close ``transport`` once its buffer is sent, or abort it after ``timeout_s``."""
    transport.close()
    return asyncio.get_running_loop().call_later(timeout_s, transport.abort)
