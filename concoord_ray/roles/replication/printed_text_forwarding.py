"""Forward to clients the text that user code prints when no reply carries it (``protocol.printed_text``).

That is the output of timers and of **parked** calls, which block, as for a lock. The leader sends it to the client that
renews the session's lease, or else prints it.
"""

from __future__ import annotations

from collections import deque

from concoord_ray.paxos.messages import Member
from concoord_ray.paxos.replica import Replica
from concoord_ray.protocol.applied import Applied, OutputLeft, SessionEnded
from concoord_ray.protocol.client_messages import ShowOutput
from concoord_ray.protocol.commands import NO_SESSION
from concoord_ray.protocol.printed_text import UnattachedOutput
from concoord_ray.roles.replication.reply_routes import ClientOutbox

#: The maximum size of the output that is buffered for clients that cannot be reached yet.
_MAX_HELD_BYTES = 4 << 20


class OutputRelay:
    """Sends output that no reply carries to its session's client, or else to the leader's console."""

    def __init__(self, replica: Replica, outbox: ClientOutbox) -> None:
        #: Output that no client will show. The replica's process takes it from here, and prints it.
        self.for_console: deque[bytes] = deque()
        self._replica = replica
        self._outbox = outbox
        #: The client that has last renewed each session's lease with this replica.
        self._clients: dict[int, Member] = {}
        #: The output that waits for a session's next renewal, and its size.
        self._held: dict[int, list[bytes]] = {}
        self._held_bytes = 0
        #: The output of the slots below this one is already forwarded, and is not repeated if a rollback reruns them.
        self._next_slot = 0

    def record_renewal(self, session: int, client: Member) -> None:
        """Record which client has renewed a session's lease, and send it the session's buffered output."""
        self._clients[session] = client
        for output in self._take_held(session):
            self._send(session, output)

    def executed(self, applied: Applied) -> None:
        """Forward the output of executed slots, and discard the records of the sessions that have ended."""
        for left in applied.events_of(OutputLeft):
            for loose in filter(self._is_new, left.outputs):
                self._send(loose.session, loose.output)
            self._next_slot = max(self._next_slot, applied.next_slot)
        for ended in applied.events_of(SessionEnded):
            self._clients.pop(ended.session, None)
            self.for_console += self._take_held(ended.session)

    def _is_new(self, loose: UnattachedOutput) -> bool:
        """Return whether this output is yet to be forwarded. An earlier leader may have sent an adopted slot's."""
        return self._replica.is_leader and loose.slot >= max(self._replica.leader.adopted_below, self._next_slot)

    def _send(self, session: int, output: bytes) -> None:
        """Send output to its session's client. Failing that, buffer it until the next renewal, or print it here."""
        client = self._clients.get(session)
        # Output must not overtake earlier output of the session that is still held.
        if client is not None and session not in self._held and self._outbox.try_send(client, ShowOutput(output)):
            return
        if session != NO_SESSION and self._held_bytes < _MAX_HELD_BYTES:
            self._held.setdefault(session, []).append(output)
            self._held_bytes += len(output)
        else:
            self.for_console.append(output)

    def _take_held(self, session: int) -> list[bytes]:
        held = self._held.pop(session, [])
        self._held_bytes -= sum(map(len, held))
        return held
