"""Both ends of a connection: identities, a handler and a transport that record, and a raw peer."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any

from concoord_ray.paxos.messages import Member, Role
from concoord_ray.protocol.net import listener
from concoord_ray.protocol.net.connection import Connection, Handler
from concoord_ray.protocol.net.dialer import Dialer
from concoord_ray.protocol.net.handshake import Address, PeerIdentity, RefusalReason
from concoord_ray.protocol.net.sockets import bind

SECRET = b"s" * 32
REPLICA = PeerIdentity("default", Member(Role.REPLICA, 0, 0xA11CE))
CLIENT = PeerIdentity("default", Member(Role.CLIENT, 0, 0xB0B))
MAX_FRAME_BYTES = 64 << 20

#: No test waits longer than this for anything.
PATIENCE_S = 20.0

Loop = Callable[[], asyncio.AbstractEventLoop]


def run(new_loop: Loop, main: Coroutine[Any, Any, None]) -> None:
    """Run ``main`` on a new event loop, and clean up however it ends."""
    loop = new_loop()
    try:
        loop.run_until_complete(asyncio.wait_for(main, PATIENCE_S))
    finally:
        # After a failure the test's own clean-up did not happen, and what it left would blame a later test.
        left = asyncio.all_tasks(loop)
        for task in left:
            task.cancel()
        if left:
            loop.run_until_complete(asyncio.wait(left, timeout=PATIENCE_S))
        # Closed transports need a few more turns of the loop.
        for _ in range(3):
            loop.run_until_complete(asyncio.sleep(0))
        loop.run_until_complete(loop.shutdown_default_executor())
        loop.close()


async def until(condition: Callable[[], bool]) -> None:
    """Wait until ``condition`` holds; ``run`` bounds the wait."""
    while not condition():  # noqa: ASYNC110 (what is waited for knows nothing of events)
        await asyncio.sleep(0.002)


class Recorder:
    """A handler that records everything, and can echo payloads."""

    def __init__(self, *, echo: bool = False) -> None:
        self.echo = echo
        self.connections: list[Connection] = []
        self.reads: list[list[bytes]] = []
        self.ended: list[Connection] = []

    @property
    def payloads(self) -> list[bytes]:
        """All payloads in order, however they were divided into reads."""
        return [payload for read in self.reads for payload in read]

    def opened(self, connection: Connection) -> None:
        self.connections.append(connection)

    def received(self, connection: Connection, payloads: list[Any]) -> None:
        self.reads.append(payloads)
        if self.echo:
            for payload in payloads:
                connection.send(payload)

    def closed(self, connection: Connection) -> None:
        self.ended.append(connection)


class FakeTransport(asyncio.Transport):
    """Records what is written. The test sets how full its buffer is."""

    def __init__(self) -> None:
        super().__init__()
        self.writes: list[bytes] = []
        self.buffered_bytes = 0
        self.calls: list[str] = []

    def write(self, data: bytes | bytearray | memoryview[Any]) -> None:
        self.writes.append(bytes(data))

    def get_write_buffer_size(self) -> int:
        return self.buffered_bytes

    def close(self) -> None:
        self.calls.append("close")

    def abort(self) -> None:
        self.calls.append("abort")


class Bench:
    """One connection over a fake transport."""

    def __init__(
        self, handler: Handler, max_frame_bytes: int = MAX_FRAME_BYTES, *, transport: FakeTransport | None = None
    ) -> None:
        self.transport = transport or FakeTransport()
        self.gone: list[Connection] = []
        self.connection = Connection(
            self.transport,
            CLIENT,
            dialed=False,
            max_frame_bytes=max_frame_bytes,
            handler=handler,
            gone=self.gone.append,
        )
        self.connection.begin(b"")


async def turn() -> None:
    """Wait until the current turn of the event loop has ended."""
    await asyncio.sleep(0)
    await asyncio.sleep(0)


class Listener(listener.Listener):
    """A listener for ``REPLICA`` that counts its refusals by reason. ``async with`` closes it."""

    def __init__(self, handler: Handler | None = None, *, identity: PeerIdentity = REPLICA, tls: Any = None) -> None:
        super().__init__(identity, SECRET, MAX_FRAME_BYTES, handler or Recorder(), tls=tls)
        self.refused: Counter[RefusalReason] = Counter()
        note = self._log.record

        def count(reason: RefusalReason, *details: Any) -> None:
            self.refused[reason] += 1
            note(reason, *details)

        vars(self._log)["record"] = count

    async def start(self, host: str, port: int) -> Address:
        return self.accept_on(bind(host, port))

    async def listen(self) -> Address:
        """Start on a free port."""
        return await self.start("127.0.0.1", 0)

    async def __aenter__(self) -> Listener:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


@contextlib.asynccontextmanager
async def dialing(
    address: Address,
    handler: Handler | None = None,
    expected: Member | None = None,
    *,
    identity: PeerIdentity = CLIENT,
    secret: bytes = SECRET,
    tls: Any = None,
) -> AsyncIterator[Dialer]:
    """Dial an address for the length of a block."""
    dialer = Dialer(identity, secret, MAX_FRAME_BYTES, handler or Recorder(), expected, tls=tls)
    dialer.dial(address)
    yield dialer
    dialer.close()
    await dialer.wait_closed()


class Pair:
    """A listener and a dialer on one loop, and the handlers of both. ``async with`` connects and closes them."""

    def __init__(self, *, echo: bool = False) -> None:
        self.server = Recorder(echo=echo)
        self.client = Recorder()
        self.listener = Listener(self.server)
        self.dialer = Dialer(CLIENT, SECRET, MAX_FRAME_BYTES, self.client, REPLICA.member)

    async def __aenter__(self) -> Pair:
        self.dialer.dial(await self.listener.listen())
        await until(lambda: bool(self.server.connections and self.client.connections))
        return self

    async def __aexit__(self, *_: object) -> None:
        self.dialer.close()
        await self.dialer.wait_closed()
        await self.listener.close()


class Stranger:
    """A raw TCP peer that sends any bytes."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    @classmethod
    async def to(cls, address: Address) -> Stranger:
        return cls(*await asyncio.open_connection(*address))

    def say(self, data: bytes) -> None:
        self._writer.write(data)

    async def hear_frame(self) -> bytes:
        length = int.from_bytes(await self._reader.readexactly(4), "big")
        return await self._reader.readexactly(length)

    async def hear_end(self) -> bytes:
        """Read until the other side closes or resets, then leave."""
        heard = b""
        with contextlib.suppress(ConnectionResetError):
            while part := await self._reader.read(1 << 16):
                heard += part
        await self.leave()
        return heard

    async def leave(self) -> None:
        self._writer.close()
        await asyncio.wait([asyncio.ensure_future(self._writer.wait_closed())])
