"""TCP between simulated processes: streams of bytes that arrive in order, late, or not at all.

Each end has a buffer in the process and one in the kernel. Data that the other end does not read fill both, and then
the writer is told to pause. A **cut** or **clogged** route holds data in flight. If it stays cut, each end times out
after a while; the other end is half open until the route is repaired. When a process dies, its peers see the connection
close, before or after the last data; or they see nothing, as when a whole machine is gone.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from tests.sim.clock import Scheduler, to_ns
from tests.sim.host import Host
from tests.sim.network import NetworkProfile, Routes
from tests.sim.process import Process
from tests.sim.trace import Trace

_HIGH_WATER_BYTES = 64 << 10
#: Between two attempts to reach a host that does not answer.
_SYN_AGAIN_S = 0.1

_Address = tuple[str, int]
#: The two ends of a stream: an orderly close, and a reset.
_FIN, _RESET = object(), object()


class End(asyncio.Transport):
    """One end of a connection: asyncio's transport, and the socket under it."""

    def __init__(self, tcp: Tcp, process: Process) -> None:
        super().__init__()
        self.process = process
        self.peer: End
        #: Whether reading and writing have ended.
        self.is_over = False
        self._tcp = tcp
        self._protocol: Any = None
        self._buffer: deque[bytes] = deque()
        self._buffer_bytes = 0
        self._is_pushing_back = False
        self._is_closing = False
        self._is_read_due = False
        #: Bytes sent, and not read by the peer.
        self._unread_bytes = 0
        self._inbox: deque[Any] = deque()
        #: Data in flight, each with its earliest time of arrival.
        self._pipe: deque[tuple[int, Any]] = deque()
        self._is_pipe_due = False
        self._free_ns = 0

    # asyncio.Transport

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return default

    def set_protocol(self, protocol: Any) -> None:
        self._protocol = protocol

    def is_closing(self) -> bool:
        return self._is_closing

    def get_write_buffer_size(self) -> int:
        return self._buffer_bytes

    def write(self, data: Any) -> None:
        if self._is_closing or self.is_over:
            return
        self._buffer.append(bytes(data))
        self._buffer_bytes += len(data)
        self._fill()
        if self._buffer_bytes > _HIGH_WATER_BYTES and not self._is_pushing_back:
            self._is_pushing_back = True
            self._protocol.pause_writing()

    def close(self) -> None:
        """Close after everything written has left."""
        if not self._is_closing:
            self._is_closing = True
            self._finish()

    def abort(self) -> None:
        self._is_closing = True
        self.end(None)

    # The socket.

    def getpeername(self) -> _Address:
        return self.peer.process.host.name, 0

    def setblocking(self, flag: bool) -> None: ...

    def open(self, protocol: Any) -> Any:
        """Connect the protocol, after TCP's handshake."""
        self._protocol = protocol
        protocol.connection_made(self)
        self._read_soon()
        return protocol

    def end(self, error: Exception | None) -> None:
        """End at once: send the peer a reset, and tell the protocol in another turn."""
        if not self.is_over:
            self._send(_RESET)
            self._lose(error)

    def vanish(self, *, is_flushed: bool) -> None:
        """Reset the connection of a dead process, perhaps after the kernel has sent its buffer."""
        self.is_over = True
        if not is_flushed:
            self._pipe.clear()
        self._send(_RESET)

    def _lose(self, error: Exception | None) -> None:
        self.is_over = True
        self._buffer.clear()
        self._inbox.clear()
        self._buffer_bytes = 0
        if self._protocol is not None:
            self.process.call_soon(self._protocol.connection_lost, error)

    def _finish(self) -> None:
        if self._is_closing and not self._buffer and not self.is_over:
            self._send(_FIN)
            self._lose(None)

    def _fill(self) -> None:
        """Pass buffered data to the kernel while it has room."""
        while self._buffer and self._unread_bytes < self._tcp.window_bytes:
            data = self._buffer.popleft()
            self._buffer_bytes -= len(data)
            self._unread_bytes += len(data)
            self._send(data)

    def _has_room(self) -> None:
        """Continue to send, after the peer has read something."""
        self._fill()
        if self._is_pushing_back and self._buffer_bytes <= _HIGH_WATER_BYTES // 4 and not self.is_over:
            self._is_pushing_back = False
            self._protocol.resume_writing()
        self._finish()

    # Data in flight.

    def _send(self, item: Any) -> None:
        tcp, now_ns = self._tcp, self._tcp.scheduler.now_ns
        if tcp.profile.bytes_per_s and isinstance(item, bytes):
            self._free_ns = max(now_ns, self._free_ns) + to_ns(len(item) / tcp.profile.bytes_per_s)
        delay_s = tcp.delay_s() + tcp.distance_s(self.process.host.name, self.peer.process.host.name)
        self._pipe.append((max(now_ns, self._free_ns) + to_ns(delay_s), item))
        self.pump()

    def pump(self) -> None:
        """Schedule the next arrival, if the route lets data pass."""
        if self._pipe and not self._is_pipe_due and self._tcp.is_passable(self):
            self._is_pipe_due = True
            self._tcp.scheduler.at_ns(self._pipe[0][0], self._deliver)

    def _deliver(self) -> None:
        self._is_pipe_due = False
        if self._tcp.is_passable(self):
            now_ns = self._tcp.scheduler.now_ns
            while self._pipe and self._pipe[0][0] <= now_ns:
                self.peer._take_in(self._pipe.popleft()[1])
        self.pump()

    def _take_in(self, item: Any) -> None:
        if self.is_over:
            return
        self._inbox.append(item)
        if self._protocol is not None and not self._is_read_due:
            self._is_read_due = True
            self.process.arrive(self._read)

    def _read_soon(self) -> None:
        if self._inbox and not self._is_read_due:
            self._is_read_due = True
            self.process.call_soon(self._read)

    def _read(self) -> None:
        """Read all data that have arrived."""
        self._is_read_due = False
        if self.is_over or not self._inbox:
            return
        parts = []
        while self._inbox and isinstance(self._inbox[0], bytes):
            parts.append(self._inbox.popleft())
        if parts:
            data = b"".join(parts)
            self.peer._acknowledge(len(data))
            if not self._is_closing:
                self._protocol.data_received(data)
            self._read_soon()
        elif self._inbox.popleft() is _FIN:
            self._protocol.eof_received()
            self.close()
        else:
            self._is_closing = True
            self._lose(ConnectionResetError("simulated reset"))

    def _acknowledge(self, size_bytes: int) -> None:
        self._unread_bytes -= size_bytes
        if (self._buffer or self._is_pushing_back) and not self.is_over:
            self._tcp.scheduler.after(self._tcp.delay_s(), lambda: self.process.arrive(self._has_room))


class Listening:
    """A listening socket."""

    def __init__(self, tcp: Tcp, process: Process, address: _Address) -> None:
        self._tcp = tcp
        self.process = process
        self._address = address
        self.backlog: deque[End] = deque()

    @property
    def is_readable(self) -> bool:
        return bool(self.backlog)

    def setblocking(self, flag: bool) -> None: ...

    def getsockname(self) -> _Address:
        return self._address

    def accept(self) -> tuple[End, _Address]:
        if not self.backlog:
            raise BlockingIOError
        end = self.backlog.popleft()
        return end, end.getpeername()

    def close(self) -> None:
        self._tcp.listening.pop(self._address, None)


class Tcp:
    """The network that all processes share. ``routes`` says which hosts reach each other."""

    #: Returns the time that data need from one host to another, beyond the random delay.
    distance_s: Callable[[str, str], float] = staticmethod(lambda *_: 0.0)

    def __init__(
        self,
        scheduler: Scheduler,
        trace: Trace,
        profile: NetworkProfile,
        window_bytes: int,
        describe: Callable[[bytes], str],
    ) -> None:
        """``window_bytes`` is how much unread data the kernels buffer per stream; ``describe`` is for the trace."""
        self.describe = describe
        self.scheduler = scheduler
        self.trace = trace
        self.profile = profile
        self.window_bytes = window_bytes
        self.rng = scheduler.stream("tcp")
        self.routes = Routes(lambda: scheduler.now_ns, self._routes_changed)
        self.listening: dict[_Address, Listening] = {}
        self._ports = 10_000
        #: One of the two ends of each connection.
        self._connections: dict[End, None] = {}

    def delay_s(self) -> float:
        """One random transmission time."""
        delay_s = self.rng.uniform(self.profile.delay_min_s, self.profile.delay_max_s)
        if self.profile.slow_probability and self.rng.random() < self.profile.slow_probability:
            delay_s += self.rng.uniform(0, self.profile.slow_max_s)
        return delay_s

    def calm(self) -> None:
        """From now on nothing is slow by chance."""
        self.profile = replace(
            self.profile, delay_max_s=min(self.profile.delay_max_s, NetworkProfile().delay_max_s), slow_probability=0.0
        )

    def is_passable(self, end: End) -> bool:
        """Whether data from this end may arrive now."""
        if self.routes.are_whole:
            return True
        source, target = end.process.host.name, end.peer.process.host.name
        return not self.routes.is_cut(source, target) and not self.routes.is_clogged(source, target)

    def bind(self, process: Process) -> Listening:
        """Listen at a free port."""
        self._ports += 1
        address = (process.host.name, self._ports)
        listening = self.listening[address] = Listening(self, process, address)
        return listening

    async def connect(self, process: Process, make_protocol: Callable[[], Any], address: _Address) -> tuple[End, Any]:
        """Connect, and try again until the caller gives up."""
        await asyncio.sleep(self.delay_s() + self.delay_s())
        while not self.routes.is_clear(process.host.name, address[0]):  # noqa: ASYNC110  # As the kernel does.
            await asyncio.sleep(_SYN_AGAIN_S)
        listening = self.listening.get(address)
        if listening is None:
            raise ConnectionRefusedError(f"no process listens at {address}")
        ours, theirs = End(self, process), End(self, listening.process)
        ours.peer, theirs.peer = theirs, ours
        self._connections = {end: None for end in self._connections if not (end.is_over and end.peer.is_over)}
        self._connections[ours] = None
        listening.backlog.append(theirs)
        self.scheduler.after(0, lambda: listening.process.readable(listening))
        return ours, ours.open(make_protocol())

    def process_died(self, host: Host) -> None:
        """Close the connections and listening sockets of a dead process."""
        self.listening = {address: each for address, each in self.listening.items() if each.process.host is not host}
        is_heard = self.rng.random() >= self.profile.vanish_probability
        is_flushed = self.rng.random() < self.profile.flush_on_crash_probability
        for end in list(self._connections):
            for dying in (end, end.peer):
                if dying.process.host is host and not dying.is_over:
                    if is_heard:
                        dying.vanish(is_flushed=is_flushed)
                    else:
                        dying.is_over = True
                        self._give_up_later(dying.peer, lambda: True)

    def _routes_changed(self) -> None:
        for end in list(self._connections):
            since_ns = self.routes.cut_since_ns(end.process.host.name, end.peer.process.host.name)
            for each in (end, end.peer):
                if since_ns == self.scheduler.now_ns:
                    self._give_up_later(each, lambda end=end, since=since_ns: self._is_cut_since(end, since))
                each.pump()

    def _is_cut_since(self, end: End, since_ns: int) -> bool:
        return self.routes.cut_since_ns(end.process.host.name, end.peer.process.host.name) == since_ns

    def _give_up_later(self, end: End, is_still_so: Callable[[], bool]) -> None:
        """Time out a connection after a while, unless its peer is reachable again."""

        def give_up() -> None:
            if is_still_so() and not end.is_over:
                end.process.arrive(end.end, TimeoutError("simulated: the peer does not answer"))

        self.scheduler.after(self.rng.uniform(self.profile.detect_min_s, self.profile.detect_max_s), give_up)
