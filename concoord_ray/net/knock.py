"""Find out whether a member of an ensemble listens at an address, without knowing the ensemble's secret."""

from __future__ import annotations

import asyncio
import secrets
import ssl

from concoord_ray.net.frames import HEADER_BYTES, frame
from concoord_ray.net.handshake import Address, ConnectorHandshake, PeerIdentity, RefusalReason, from_environment
from concoord_ray.paxos.messages import Member, Role

_MOST_BYTES = 4096
#: The handshake here uses a wrong secret, so it always fails. These reasons show that a member has answered, and that
#: it may belong to the ensemble.
_SIGNS = (RefusalReason.UNAUTHORIZED, RefusalReason.PROTOCOL, RefusalReason.PYTHON)


async def answers(address: Address, ensemble: str, timeout_s: float) -> bool:
    """Return whether a member answers at ``address`` in time, and does not say that it belongs to another ensemble."""
    try:
        return await asyncio.wait_for(_refusal_at(address, ensemble), timeout_s) in _SIGNS
    except (OSError, ssl.SSLError, asyncio.TimeoutError, asyncio.IncompleteReadError):
        return False


async def _refusal_at(address: Address, ensemble: str) -> RefusalReason | None:
    contexts = from_environment()
    handshake = ConnectorHandshake(PeerIdentity(ensemble, Member(Role.CLIENT, 0, 0)), secrets.token_bytes(32))
    reader, writer = await asyncio.open_connection(*address, ssl=contexts and contexts[1])
    try:
        writer.write(frame(handshake.start()))
        size_bytes = int.from_bytes(await reader.readexactly(HEADER_BYTES), "big")
        return None if size_bytes > _MOST_BYTES else handshake.receive(await reader.readexactly(size_bytes)).refusal
    finally:
        writer.transport.abort()
