"""All sockets send small frames without delay, and notice a peer that has vanished."""

from __future__ import annotations

import asyncio
import socket
import sys

import pytest

from concoord_ray.errors import ConfigurationError
from concoord_ray.protocol.net.sockets import bind, bind_first, reserve, tune
from tests.protocol.net.ends import Pair


def is_tuned(sock: socket.socket) -> bool:
    """Tell whether a socket has the package's options, as far as the system supports them."""
    wanted = {"TCP_USER_TIMEOUT": 10_000, "TCP_KEEPIDLE": 2, "TCP_KEEPINTVL": 2, "TCP_KEEPCNT": 3}
    # On macOS, a switch that is on has another value than 1.
    switches = [(socket.SOL_SOCKET, socket.SO_KEEPALIVE), (socket.IPPROTO_TCP, socket.TCP_NODELAY)]
    return all(sock.getsockopt(*switch) for switch in switches) and all(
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


def free_ports() -> list[int]:
    with bind("127.0.0.1", 0) as one, bind("127.0.0.1", 0) as other:
        return [one.getsockname()[1], other.getsockname()[1]]


@pytest.mark.skipif(sys.platform != "linux", reason="other systems have other rules for SO_REUSEADDR")
def test_members_reserve_different_ports_and_listen_there() -> None:
    ports = free_ports()
    (one, first), (other, second) = reserve("127.0.0.1", ports), reserve("127.0.0.1", ports)
    with one, other, bind_first("127.0.0.1", first) as listening, bind_first("127.0.0.1", second):
        assert listening.getsockname()[1] == first[0] != second[0]
        with pytest.raises(ConfigurationError, match=f"none of the ports from {min(ports)} to {max(ports)} is free"):
            bind_first("127.0.0.1", ports)


@pytest.mark.skipif(sys.platform != "linux", reason="other systems have other rules for SO_REUSEADDR")
def test_a_reserved_port_is_given_to_no_worker_but_left_to_one_that_has_just_got_it() -> None:
    reservation, ports = reserve("127.0.0.1", free_ports())
    with reservation, socket.socket() as check_of_ray:
        with pytest.raises(OSError, match="in use"):
            check_of_ray.bind(("127.0.0.1", ports[0]))
        with socket.create_server(("127.0.0.1", ports[0])), bind_first("127.0.0.1", ports) as listening:
            assert listening.getsockname()[1] == ports[1]
