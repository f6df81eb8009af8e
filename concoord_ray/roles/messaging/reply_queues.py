"""Send a replica's replies through per-client queues with backpressure, so that a slow client holds up no other."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial

from concoord_ray.paxos.messages import Member
from concoord_ray.protocol.client_messages import ServiceMessage
from concoord_ray.protocol.net.peers import Peers
from concoord_ray.roles.messaging.wire import URGENT, encode
from concoord_ray.roles.replication.reply_routes import ToClient


class Replies:
    """Per-client send queues with backpressure.

    If a client's connection is full, the replies to that client are queued here, and no other client waits.
    ``on_congested`` is called when such a queue begins, and ``on_drained`` when it is empty again. Each queue is
    bounded: the executor limits a session's unacknowledged replies to commands, and the client's reads are not executed
    while it has a queue (``replication.reads``). When a client's connection closes, its queue is dropped, and the
    client retries its calls over a new connection.
    """

    def __init__(
        self, peers: Peers, limit: int, on_congested: Callable[[Member], None], on_drained: Callable[[Member], None]
    ) -> None:
        """If more than ``limit`` messages wait for a client, the connection to that client is closed."""
        self._peers = peers
        self._limit = limit
        self._on_congested = on_congested
        self._on_drained = on_drained
        self._held: dict[Member, deque[ServiceMessage]] = {}

    def send(self, messages: list[ToClient]) -> None:
        """Send messages, or queue those for full connections. Order is preserved per client, except for urgent ones."""
        peers = self._peers
        is_alone = len(messages) == 1  # A lone message has nothing to share a write with, so it may bypass the queue.
        for to, message in messages:
            if type(message) in URGENT:  # A lease confirmation must not wait behind large replies.
                peers.send(to, encode(message), urgent=True)
            elif self._held and (held := self._held.get(to)) is not None:
                held.append(message)
                if len(held) > self._limit:
                    peers.disconnect(to)  # This bounds memory. The client will reconnect, and retry its calls.
            else:
                payload = encode(message)
                if is_alone and peers.send_now(to, payload):
                    return
                if peers.has_capacity(to):
                    peers.send(to, payload)
                else:
                    self._held[to] = deque((message,))
                    self._on_congested(to)  # Pause this client's read-only calls, whose replies would pile up.
                    peers.when_drained(to, partial(self._drain, to))

    def disconnected(self, client: Member) -> None:
        """Drop the queue of a client whose connection has closed."""
        self._held.pop(client, None)

    def _drain(self, to: Member) -> None:
        """Send as much of a client's queue as its connection accepts, and report when the queue is empty."""
        held = self._held.get(to)
        if held is None:  # The client has disconnected, and its queue was dropped.
            return
        while held and self._peers.has_capacity(to):
            self._peers.send(to, encode(held.popleft()))
        if held:
            self._peers.when_drained(to, partial(self._drain, to))
        else:
            del self._held[to]
            self._on_drained(to)  # Resume this client's read-only calls, which were paused while it had a queue.
