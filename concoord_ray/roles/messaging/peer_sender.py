"""Send consensus messages to other members, and suppress retransmissions of large values that are still in flight.

Consensus retransmits sooner than a large value can arrive, and the copies would fill the network. A message counts as
*in flight* while it waits in this process's send queue, and for a grace period after it has *left* that queue.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from typing import NamedTuple, Protocol

import msgspec

from concoord_ray.paxos.messages import Ballot, Decisions, Member, Message, P1b, P2a, Send
from concoord_ray.protocol.net.frames import Payload
from concoord_ray.roles.messaging.wire import URGENT, encode, to_payload

#: A value above this size is large.
_LARGE_BYTES = 64 << 10
_WITH_VALUES = frozenset((P1b, P2a, Decisions))
#: A large value is not resent until this many retransmission intervals after its last copy has left the process.
_GRACE_INTERVALS = 8


class SendProgress(Protocol):
    """An offset in the stream of bytes that is sent to a peer."""

    @property
    def has_passed(self) -> bool:
        """Whether all bytes before this offset have left the process, or never will."""


class PeerConnections(Protocol):
    """The connections to peers; implemented by ``net.peers.Peers``."""

    def has_capacity(self, to: Member, /) -> bool:
        """Return whether the send queue to a member is short enough to accept more data."""

    def send_position(self, to: Member, /) -> SendProgress | None:
        """Return the offset after the last byte queued for a member, or None if the member is not connected."""

    def send(self, to: Member, payload: Payload, /, *, urgent: bool = False) -> bool:
        """Send a payload; return False if the member is not connected."""

    def send_now(self, to: Member, payload: bytes, /) -> bool:
        """Write a payload at once, bypassing the queue. If this returns False, nothing was sent: use ``send``."""


#: A slot in a message: the kind of message, its ballot, and the slot.
_SlotKey = tuple[type[P1b | P2a | Decisions], Ballot | None, int]


class _LargeMessage(NamedTuple):
    """The kind, ballot and slots of a large message."""

    kind: type[P1b | P2a | Decisions]
    ballot: Ballot | None
    first: int
    last: int

    @property
    def first_key(self) -> _SlotKey:
        """The key of this message's first slot. The message is not sent while another with that key is in flight."""
        return self.kind, self.ballot, self.first

    def slots(self) -> Iterator[_SlotKey]:
        """Return the key of each slot in the message."""
        return ((self.kind, self.ballot, slot) for slot in range(self.first, self.last + 1))


class _InFlight(msgspec.Struct, eq=False):
    """A large message that was sent, and probably has not arrived yet."""

    large: _LargeMessage
    #: The offset of its end in the connection's stream. None if the connection has closed.
    end: SendProgress | None
    left_at_s: float = 0.0

    @property
    def has_left(self) -> bool:
        """Whether the message has left this process, or never will."""
        return self.end is None or self.end.has_passed


class _PeerQueue:
    """The large messages in flight to one member. Tracking a message takes the same time however many there are."""

    __slots__ = ("_in_flight", "_left", "_waiting")

    def __init__(self) -> None:
        #: The messages that are still queued in this process, and those that have left it, both in the order sent.
        self._waiting: deque[_InFlight] = deque()
        self._left: deque[_InFlight] = deque()
        #: For each slot, the last message that was sent with it.
        self._in_flight: dict[_SlotKey, _InFlight] = {}

    def add(self, sent: _InFlight) -> None:
        """Add a message that was sent."""
        self._waiting.append(sent)
        for key in sent.large.slots():
            self._in_flight[key] = sent

    def update(self, now_s: float, grace_s: float) -> None:
        """Record which messages have left this process. Drop those that left ``grace_s`` ago, to permit a resend."""
        waiting = self._waiting
        left = self._left
        while waiting and waiting[0].has_left:
            waiting[0].left_at_s = now_s
            left.append(waiting.popleft())
        while left and now_s - left[0].left_at_s >= grace_s:
            arrived = left.popleft()
            for key in arrived.large.slots():
                if self._in_flight.get(key) is arrived:  # Unless a later message has carried this slot too.
                    del self._in_flight[key]

    def has(self, key: _SlotKey) -> bool:
        """Return whether a message in flight contains this slot."""
        return key in self._in_flight


class PeerSender:
    """Sends a core's messages to peers, and suppresses retransmissions of a large value that is still in flight.

    The core retransmits every message that is not answered within ``retransmit_interval_s``. Sending 50 MB takes longer
    than that, and the copies would fill the network. So a large value is not sent while the peer's connection is full,
    or while a copy is still queued or has only just left. This is safe, because TCP loses nothing while the connection
    lasts. If the peer does miss the value, a later retransmission or the peer's catch-up delivers it.
    """

    def __init__(self, peers: PeerConnections, retransmit_interval_s: float) -> None:
        self._peers = peers
        self._grace_s = _GRACE_INTERVALS * retransmit_interval_s
        self._queues: dict[Member, _PeerQueue] = {}

    def send(self, sends: Sequence[Send], now_s: float) -> None:
        """Send messages. Skip a large message if its receiver's send queue is full, or a copy is already in flight."""
        peers = self._peers
        is_alone = len(sends) == 1  # A lone message has nothing to share a write with, so it may bypass the queue.
        for send in sends:
            message = send.message
            if type(message) in _WITH_VALUES and (large := _large_message(message)) is not None:
                self._send_large(send, large, now_s)  # Skipping is safe: consensus retransmits until it is answered.
                continue
            payload = encode(message)
            for member in send.to:
                if not (is_alone and peers.send_now(member, payload)):
                    peers.send(member, payload, urgent=type(message) in URGENT)

    def disconnected(self, member: Member) -> None:
        """Stop tracking the messages in flight to a member, since they may be lost and must be resent."""
        self._queues.pop(member, None)

    def _send_large(self, send: Send, large: _LargeMessage, now_s: float) -> None:
        receivers = [member for member in send.to if self._may_send(member, large, now_s)]
        if not receivers:
            return
        payload = to_payload(send.message)
        for member in receivers:
            if self._peers.send(member, payload):
                self._queues.setdefault(member, _PeerQueue()).add(_InFlight(large, self._peers.send_position(member)))

    def _may_send(self, to: Member, large: _LargeMessage, now_s: float) -> bool:
        queue = self._queues.get(to)
        if queue is not None:
            queue.update(now_s, self._grace_s)
            if queue.has(large.first_key):
                return False
        return self._peers.has_capacity(to)


def _large_message(message: Message) -> _LargeMessage | None:
    """Return the kind, ballot and slots of a message whose values exceed ``_LARGE_BYTES``, else None."""
    if type(message) is P2a:
        if len(message.value) > _LARGE_BYTES:
            return _LargeMessage(P2a, message.ballot, message.slot, message.slot)
    elif type(message) is P1b:
        if sum(len(pvalue.value) for pvalue in message.accepted) > _LARGE_BYTES:
            return _LargeMessage(P1b, message.ballot, message.from_slot, message.from_slot)
    elif type(message) is Decisions and sum(map(len, message.values)) > _LARGE_BYTES:
        return _LargeMessage(Decisions, None, message.first_slot, message.first_slot + len(message.values) - 1)
    return None
