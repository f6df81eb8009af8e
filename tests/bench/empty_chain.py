"""The floor of a direct write: plain Python processes that pass its bytes along the same hops, and do nothing else.

    caller -> leader -> two acceptors -> leader -> executor -> leader -> caller

As in the product, the executor is at the other end of a socket pair, and all other hops are TCP on the loopback
interface. Nothing is encoded, checked or stored, and there are no followers. Each process reads into one buffer, which
it uses again. This file is also the program of those processes, so it imports only the standard library.
"""

from __future__ import annotations

import socket
import struct
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress

_LENGTH = struct.Struct("!I")
_MAX_MESSAGE_BYTES = 16 << 20
_ANSWER = memoryview(b"done")


class Link:
    """One end of a connection that carries messages, each with its length in front."""

    def __init__(self, end: socket.socket) -> None:
        self._socket = end
        self._buffer = memoryview(bytearray(_LENGTH.size + _MAX_MESSAGE_BYTES))

    def send(self, message: memoryview) -> None:
        """Send a message without copying it."""
        # A blocking socket takes all of it in one system call.
        self._socket.sendmsg([_LENGTH.pack(message.nbytes), message])

    def receive(self) -> memoryview:
        """Return the next message, which is valid until the next call. Only one may be under way at a time."""
        n_received = 0
        n_expected = _LENGTH.size
        while n_received < n_expected:
            n_new = self._socket.recv_into(self._buffer[n_received:])
            if not n_new:
                raise EOFError
            n_received += n_new
            if n_received >= _LENGTH.size:
                n_expected = _LENGTH.size + _LENGTH.unpack_from(self._buffer)[0]
        return self._buffer[_LENGTH.size : n_expected]

    def call(self, message: memoryview) -> memoryview:
        """Send a message, and return the answer."""
        self.send(message)
        return self.receive()


def _lead(caller: Link, executor: Link, *acceptors: Link) -> None:
    while True:
        command = caller.receive()
        for acceptor in acceptors:
            acceptor.send(command)
        for acceptor in acceptors:
            acceptor.receive()
        caller.send(executor.call(command))


def _answer(leader: Link) -> None:
    """Play an acceptor, or the executor."""
    while True:
        leader.receive()
        leader.send(_ANSWER)


def _tcp_pair() -> tuple[socket.socket, socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        near = socket.create_connection(listener.getsockname())
        far, _ = listener.accept()
    for end in (near, far):
        end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return near, far


def _start(role: str, ends: list[socket.socket]) -> subprocess.Popen[bytes]:
    """Start a process, and hand these sockets over to it."""
    descriptors = [end.fileno() for end in ends]
    process = subprocess.Popen([sys.executable, "-I", __file__, role, *map(str, descriptors)], pass_fds=descriptors)
    for end in ends:
        end.close()
    return process


@contextmanager
def empty_chain() -> Iterator[Link]:
    """Start the processes, and yield the caller's link to the leader."""
    to_leader, to_caller = _tcp_pair()
    executor_and_acceptors = [socket.socketpair(), _tcp_pair(), _tcp_pair()]
    processes = [_start("answer", [far]) for _, far in executor_and_acceptors]
    processes.append(_start("lead", [to_caller, *(near for near, _ in executor_and_acceptors)]))
    try:
        yield Link(to_leader)
    finally:
        # The leader ends when its caller has gone, and the others end with the leader.
        to_leader.close()
        for process in processes:
            process.wait()


def _main(role: str, *descriptors: str) -> None:
    links = [Link(socket.socket(fileno=int(descriptor))) for descriptor in descriptors]
    with suppress(EOFError):
        if role == "lead":
            _lead(*links)
        else:
            _answer(*links)


if __name__ == "__main__":
    _main(*sys.argv[1:])
