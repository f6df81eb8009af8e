"""All sockets send small frames without delay, and notice a peer that has vanished."""

from __future__ import annotations

import asyncio
import socket

import pytest

from concoord_ray.net.sockets import tune
from tests.net.ends import Pair


def is_tuned(sock: socket.socket) -> bool:
    """Tell whether a socket has the package's options, as far as the system supports them."""
    wanted = {"TCP_NODELAY": 1, "TCP_USER_TIMEOUT": 10_000, "TCP_KEEPIDLE": 2, "TCP_KEEPINTVL": 2, "TCP_KEEPCNT": 3}
    return bool(sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)) and all(
        sock.getsockopt(socket.IPPROTO_TCP, getattr(socket, name)) == value
        for name, value in wanted.items()
        if hasattr(socket, name)
    )


def test_the_options_are_set_on_a_fresh_socket() -> None:
    with socket.socket() as sock:
        assert not is_tuned(sock)
        tune(asyncio.Transport({"socket": sock}))
        assert is_tuned(sock)


@pytest.mark.skipif(not hasattr(socket, "AF_UNIX"), reason="has no sockets without TCP")
def test_a_transport_without_tcp_is_left_alone() -> None:
    with socket.socket(socket.AF_UNIX) as sock:
        tune(asyncio.Transport({"socket": sock}))
        assert not sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
    tune(asyncio.Transport())


async def test_both_ends_of_a_connection_are_tuned() -> None:
    async with Pair() as pair:
        for connection in pair.server.connections + pair.client.connections:
            assert is_tuned(connection._transport.get_extra_info("socket"))
