"""Route a replica's messages to clients: track who is connected, who is congested, and who waits for which reply.

"Client" includes gateways here. A reply goes to every client that has asked for it under this leadership. The list of
these clients is the call's **route**. Routes are not replicated: when the leader changes, the clients are notified and
retry their unanswered calls (Rule R8).
"""

from __future__ import annotations

from concoord_ray.paxos.messages import Member
from concoord_ray.protocol.client_messages import ServiceMessage

#: A call's session and seq.
CallId = tuple[int, int]
#: A client, and a message for it.
ToClient = tuple[Member, ServiceMessage]

#: Disconnected clients are removed from the routes in bulk, once there are at most this many routes per such client.
_ROUTES_PER_DISCONNECT = 100


class ClientOutbox:
    """The connected clients of one replica, and the messages for them that its role has yet to send."""

    def __init__(self) -> None:
        #: In order. The role drains them.
        self.messages: list[ToClient] = []
        #: The connected clients, in the order in which they have connected.
        self.clients: dict[Member, None] = {}
        #: The clients whose connections are full.
        self.congested: set[Member] = set()

    def send(self, client: Member, message: ServiceMessage) -> None:
        """Queue a message, even if the client's connection is full."""
        self.messages.append((client, message))

    def try_send(self, client: Member, message: ServiceMessage) -> bool:
        """Queue a message, or return False if the client's connection is closed or full."""
        if client not in self.clients or client in self.congested:
            return False
        self.send(client, message)
        return True


class ReplyRoutes:
    """The clients that wait for the reply to each call that this leader has accepted."""

    def __init__(self, outbox: ClientOutbox) -> None:
        #: The route of each unanswered call. It is added when the call is admitted, and removed with the reply.
        self.by_call: dict[CallId, list[Member]] = {}
        #: Disconnected clients that routes still name. They are removed in bulk, since that means reading every route.
        self.departed: set[Member] = set()
        self._outbox = outbox

    def connected(self, client: Member) -> None:
        """Handle a client's new connection. It gets replies again, to the calls that it sends from now on."""
        if client in self.departed:
            self._remove_departed()

    def disconnected(self, client: Member) -> None:
        """Send no more replies to a client. Its calls keep their routes, so a retry is not proposed a second time."""
        self.departed.add(client)
        if len(self.by_call) <= _ROUTES_PER_DISCONNECT * len(self.departed):
            self._remove_departed()

    def has_capacity_for(self, call_id: CallId) -> bool:
        """Return whether any of a call's clients can accept its reply now, or all of them have disconnected."""
        congested = self._outbox.congested
        if not congested:
            return True
        route = self.by_call.get(call_id)
        return not route or not congested.issuperset(route)

    def clear(self) -> None:
        """Discard all routes when leadership ends. A call with a stale route would never be proposed again."""
        self.by_call.clear()

    def _remove_departed(self) -> None:
        for route in self.by_call.values():
            route[:] = [client for client in route if client not in self.departed]
        self.departed.clear()
