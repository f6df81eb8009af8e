"""Answer each UDP datagram from the address that it was sent to, as RFC 2181, section 4.1, demands of a DNS server.

A socket at 0.0.0.0 would otherwise answer from the address of the route, and the client would discard the answer.
asyncio's datagram transport does not pass on the ancillary data that has the address.
"""

from __future__ import annotations

import logging
import socket
import struct
import sys
from collections.abc import Callable

logger = logging.getLogger(__name__)

#: Python has this constant only from 3.12 on. The numbers are those of Linux and macOS.
_IP_PKTINFO: int = getattr(socket, "IP_PKTINFO", 8 if sys.platform == "linux" else 26)
#: The same for IPv6, which macOS shows only to programs that ask for RFC 3542.
_IPV6_RECVPKTINFO: int = getattr(socket, "IPV6_RECVPKTINFO", 61)
#: ``struct in_pktinfo``: the interface, the source of a datagram to send, and the destination of a received one.
_IN_PKTINFO = struct.Struct("I4s4s")
_MAX_DATAGRAM_BYTES = 65535
_MAX_ANCILLARY_BYTES = 256


def record_destinations(udp: socket.socket) -> None:
    """Prepare a socket for ``answer_next``: make it non-blocking, and have it report each datagram's destination."""
    udp.settimeout(0)
    if udp.family == socket.AF_INET6:
        udp.setsockopt(socket.IPPROTO_IPV6, _IPV6_RECVPKTINFO, 1)
    else:
        udp.setsockopt(socket.IPPROTO_IP, _IP_PKTINFO, 1)


def answer_next(udp: socket.socket, answer: Callable[[bytes, object], bytes]) -> None:
    """Receive one datagram, and send the result of ``answer(request, peer)`` unless it is empty."""
    try:
        request, ancillary, _, peer = udp.recvmsg(_MAX_DATAGRAM_BYTES, _MAX_ANCILLARY_BYTES)
        if response := answer(request, peer):
            udp.sendmsg([response], [_as_source(*item) for item in ancillary], 0, peer)
    except OSError as error:  # A full buffer, or no route. The client retries.
        logger.debug("a datagram is dropped: %r", error)


def _as_source(level: int, kind: int, data: bytes) -> tuple[int, int, bytes]:
    """Turn the report of a datagram's destination into the request to send from it. For IPv6 they are the same."""
    if level == socket.IPPROTO_IP:
        _, _, destination = _IN_PKTINFO.unpack(data)
        data = _IN_PKTINFO.pack(0, destination, bytes(4))  # The route chooses the interface.
    return level, kind, data
