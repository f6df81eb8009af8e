"""For stand-ins of connections, which carry each message as one string of bytes."""

from __future__ import annotations

from concoord_ray.protocol.net.frames import Payload
from concoord_ray.roles.messaging.wire import encode, from_attached


def joined(payload: Payload) -> bytes:
    """Return the encoding of a message, with an attached value in its place."""
    return payload if isinstance(payload, bytes) else encode(from_attached(payload))
