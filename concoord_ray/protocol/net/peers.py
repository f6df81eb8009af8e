"""All connections of one process: those that it dials and keeps open, and those that it has accepted.

The messenger (the layer above) says which members to stay connected to, and addresses its messages to members;
``Peers`` chooses the connection. It prefers a dialed connection to an accepted connection, so that each direction
between two members has a dedicated connection.

Each member dials at most one connection to this process. If the member dials again, the earlier connection is closed:
the member has lost it, perhaps unnoticed by this process, and would not receive anything sent over it. If the two
connections arrive in the wrong order, the member finds its new connection closed and dials once more.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Sequence
from functools import cached_property, partial
from typing import TYPE_CHECKING, NamedTuple, Protocol

from typing_extensions import override

from concoord_ray.config import Config
from concoord_ray.errors import ConcoordError
from concoord_ray.paxos.messages import Member, Role
from concoord_ray.protocol.net.connection import (
    Connection,
    Handler,
    SendPosition,
)
from concoord_ray.protocol.net.dialer import Dialer, Tunnel
from concoord_ray.protocol.net.frames import Payload
from concoord_ray.protocol.net.handshake import (
    Address,
    PeerIdentity,
)
from concoord_ray.protocol.net.sockets import bind_first
from concoord_ray.protocol.net.tls import load_tls_contexts, validities

if TYPE_CHECKING:
    from concoord_ray.protocol.net.listener import Listener

logger = logging.getLogger(__name__)


_CLIENTS = (Role.CLIENT, Role.GATEWAY)


class Target(NamedTuple):
    """A member to keep a connection to, and its last known address."""

    member: Member
    address: Address


class PeerHandler(Protocol):
    """Callbacks of ``Peers`` to its messenger, on the event loop."""

    def peer_connected(self, member: Member) -> None:
        """Handle a new connection with ``member``. A member may have more than one connection."""

    def received_from_peer(self, member: Member, payloads: list[Payload]) -> None:
        """Handle payloads received from ``member``."""

    def peer_drained(self, then: Callable[[], None]) -> None:
        """Run ``then``, the callback given to ``Peers.when_drained``, now that the member's send queue has drained."""

    def peer_disconnected(self, member: Member) -> None:
        """Handle the end of a connection with ``member``. Another connection with that member may still be open."""


class Peers(Handler):
    """All connections of the process, by member."""

    def __init__(self, identity: PeerIdentity, secret: bytes, config: Config, handler: PeerHandler) -> None:
        self.identity = identity
        #: If set, this supplies the sockets for all dialing, for a process that cannot reach the members directly.
        self.tunnel: Tunnel | None = None
        self._secret = secret
        self._max_frame_bytes = config.max_frame_bytes
        self._max_clients = config.max_client_connections
        self._handler = handler
        self._tls = load_tls_contexts()
        self._dialers: dict[Member, Dialer] = {}
        #: Each member's open connections. Frames are sent over the first, which is a dialed one if there is any.
        self._open: dict[Member, list[Connection]] = {}
        self._listener: Listener | None = None
        #: The number of connected clients and gateways (the clients' per-node helper actors), up to ``_max_clients``.
        self._clients = 0
        #: Connections that are closing because they were replaced or over the limit. ``handler`` is not notified.
        self._dismissed: set[Connection] = set()
        self._is_closing = False

    @property
    def is_plain_tcp(self) -> bool:
        """Whether the connections use neither TLS nor a tunnel."""
        return self._tls is None and self.tunnel is None

    async def listen(self, host: str, ports: Sequence[int] = ()) -> Address:
        """Accept connections at the first free one of ``ports``, by default at any port, and return the address."""
        from concoord_ray.protocol.net.listener import Listener  # noqa: PLC0415  # Clients do not listen.

        tls = self._tls.listening if self._tls else None
        self._listener = Listener(self.identity, self._secret, self._max_frame_bytes, self, tls=tls)
        return self._listener.accept_on(bind_first(host, ports))

    def renew(self, secret: bytes, max_frame_bytes: int) -> None:
        """Use another secret and limit for the members that are dialed or accepted from now on."""
        self._secret = secret
        self._max_frame_bytes = max_frame_bytes
        if self._listener is not None:
            self._listener.secret = secret
            self._listener.max_frame_bytes = max_frame_bytes

    def set_targets(self, role: Role, targets: Iterable[Target]) -> None:
        """Stay connected to ``targets``, and stop dialing all other members of ``role``. No effect after ``close``.

        ``targets`` may include two incarnations (lifetimes) of a member with the same index; each gets a connection.
        """
        if self._is_closing:
            return
        addresses = dict(targets)
        tls = self._tls.dialing if self._tls else None
        for member, address in self.targets(role).items():
            if addresses.get(member) != address:  # It is unwanted, or has moved and needs a new dialer.
                self._dialers.pop(member).close()
        for member, address in addresses.items():
            if member not in self._dialers:
                dialer = Dialer(
                    self.identity, self._secret, self._max_frame_bytes, self, member, tls=tls, tunnel=self.tunnel
                )
                self._dialers[member] = dialer
                dialer.dial(address)

    def targets(self, role: Role) -> dict[Member, Address]:
        """Return the members of ``role`` that this process dials, with their addresses."""
        return {
            member: dialer.address
            for member, dialer in self._dialers.items()
            if member.role is role and dialer.address is not None
        }

    def refusals(self) -> list[ConcoordError]:
        """Return the error from each dialed member that refuses this process, as for a wrong secret or version."""
        return [dialer.refusal for dialer in self._dialers.values() if dialer.refusal is not None]

    def unreached(self) -> tuple[tuple[Member, Address, float], ...]:
        """Return each dialed member whose port has not answered, with ``Dialer.unreached_s``. Any thread may ask."""
        unreached = []
        for member, dialer in self._dialers.copy().items():  # The loop's thread may change the original meanwhile.
            unreached_s = dialer.unreached_s
            if dialer.address and unreached_s is not None:
                unreached.append((member, dialer.address, unreached_s))
        return tuple(unreached)

    def send(self, to: Member, payload: Payload, *, urgent: bool = False) -> bool:
        """Send a frame to a member. Returns False, with nothing sent, if it is not connected or too slow.

        An ``urgent`` frame may overtake others, see ``Connection.send``.
        """
        connections = self._open.get(to)
        return connections is not None and connections[0].send(payload, urgent=urgent)

    def send_now(self, to: Member, payload: bytes) -> bool:
        """Write a frame to a member at once. Returns False, and does nothing, if it must be queued by ``send``."""
        connections = self._open.get(to)
        return connections is not None and connections[0].send_now(payload)

    def send_position(self, to: Member) -> SendPosition | None:
        """Return the offset after the last byte queued for a member so far, or None if the member is not connected."""
        connections = self._open.get(to)
        return None if connections is None else connections[0].send_position()

    def has_capacity(self, to: Member) -> bool:
        """Return whether a member's send queue is short. True if it is not connected, since nothing is queued then."""
        connections = self._open.get(to)
        return connections is None or connections[0].has_capacity

    def when_drained(self, to: Member, callback: Callable[[], None]) -> None:
        """Call ``callback`` once when the member's send queue has drained, unless the connection ends before."""
        connections = self._open.get(to)
        if connections is not None:
            connections[0].when_drained(partial(self._handler.peer_drained, callback))

    def disconnect(self, member: Member) -> None:
        """Close the connections with a member; ``peer_disconnected`` follows."""
        for connection in list(self._open.get(member, ())):
            connection.close()

    def is_connected(self, member: Member) -> bool:
        """Return whether a connection with the member is open."""
        return member in self._open

    def members(self) -> list[Member]:
        """Return every connected member."""
        return list(self._open)

    def broadcast(self, payload: bytes) -> None:
        """Send a frame to every connected member."""
        for connections in self._open.values():
            connections[0].send(payload)

    def descriptors(self) -> list[int]:
        """Return the file descriptors of the open connections."""
        return [connection.descriptor() for connections in self._open.values() for connection in connections]

    async def close(self) -> None:
        """Close every connection and the listener permanently."""
        self._is_closing = True
        for dialer in self._dialers.values():
            dialer.close()
        for dialer in self._dialers.values():
            await dialer.wait_closed()
        if self._listener is not None:
            await self._listener.close()

    @property
    def limits(self) -> dict[str, float]:
        """The fraction of ``max_client_connections`` that is in use."""
        return {"max_client_connections": self._clients / self._max_clients}

    @cached_property
    def certificates(self) -> tuple[tuple[int, int], ...]:
        """The ``tls.validities`` of the certificate that this process has loaded, even if its file has changed."""
        return validities(*self._tls) if self._tls else ()

    @override
    def opened(self, connection: Connection) -> None:
        """Add the connection. A client above ``max_client_connections`` is disconnected; it retries by itself."""
        member = connection.peer.member
        if not connection.dialed:
            self._replace_accepted(member)  # Close any earlier connection that this member has dialed.
            if member.role in _CLIENTS:
                if self._clients >= self._max_clients:
                    logger.warning("%s is turned away: max_client_connections is %d", member, self._clients)
                    self._dismiss(connection)  # Close it without notifying the handler, which never saw it open.
                    return
                self._clients += 1
        connections = self._open.setdefault(member, [])
        connections.insert(0 if connection.dialed else len(connections), connection)  # Sends use the first.
        self._handler.peer_connected(member)

    @override
    def received(self, connection: Connection, payloads: list[Payload]) -> None:
        self._handler.received_from_peer(connection.peer.member, payloads)

    @override
    def closed(self, connection: Connection) -> None:
        if connection in self._dismissed:
            self._dismissed.discard(connection)
        else:
            self._remove(connection)

    def _replace_accepted(self, member: Member) -> None:
        """Close any earlier connections that ``member`` had dialed, after reporting them to ``peer_disconnected``."""
        for connection in list(self._open.get(member, ())):
            if not connection.dialed:
                self._remove(connection)
                self._dismiss(connection)

    def _dismiss(self, connection: Connection) -> None:
        self._dismissed.add(connection)
        connection.close()

    def _remove(self, connection: Connection) -> None:
        member = connection.peer.member
        if member.role in _CLIENTS and not connection.dialed:
            self._clients -= 1
        connections = self._open[member]
        connections.remove(connection)
        if not connections:
            del self._open[member]
        self._handler.peer_disconnected(member)
