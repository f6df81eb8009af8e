"""Reach ensembles from a process that is outside the cluster, and connected to it by Ray Client ("ray://...").

Such a process can only call Ray's tasks and actors. So it starts one actor, its **relay**, on the node of Ray Client's
server. The relay exits with the connection, and does three things:

- It tunnels the client's TCP connections as opaque bytes. So the client handles handshake, session, lease and retries
  as in any process. If the client falls silent, its lease expires even though the relay lives. If the relay dies, the
  connections close, and the client reconnects.
- It runs the functions that deal with nodes and members, such as ``init``.
- It owns the ObjectRefs of acquires (of locks and the like), each the result of a ``collect`` task on the node's
  gateway actor. Dropping such a ref cancels the acquire, and Ray reports a drop only to the ref's owner. A ref is
  **unseen** if it resolves to an error that hides the acquire's grant from its readers, so the grant must be released.

Ray Client's calls block, and their callbacks run on the one thread that reads its connection. So each direction of a
tunnel has a dedicated thread here, and callbacks never call Ray.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, NamedTuple, TypeVar

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from concoord_ray.client.calls import Encoded
from concoord_ray.errors import ConfigurationError
from concoord_ray.interpreter.background import in_background
from concoord_ray.on_ray.caller.gateway_refs import Resolved, new_ref
from concoord_ray.on_ray.ray_private.worker import before_client_closes, connection_id
from concoord_ray.protocol.commands import Outcome
from concoord_ray.protocol.net.connection import HANDSHAKE_TIMEOUT_S
from concoord_ray.protocol.net.handshake import Address
from concoord_ray.protocol.net.sockets import tune
from concoord_ray.protocol.version_compatibility import RELEASE
from concoord_ray.roles.messaging.wire import Result

logger = logging.getLogger(__name__)

T = TypeVar("T")

#: The maximum bytes in one Ray call. A tunnel has one call in flight per direction, so this bounds a keepalive's delay.
_PIECE_BYTES = 1 << 20
_START_TIMEOUT_S = 600.0  # Ray may have to install the job's runtime_env.
_CLOSE_TIMEOUT_S = 5.0
#: Above the number of acquires that can wait, each of which has a call of ``next_event``.
_MAX_CONCURRENCY = 1_000_000


class _Streams(NamedTuple):
    """The two directions of a connection from the relay to a member."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter


class RelayActor:
    """The relay's actor. An unknown connection key, as after a restart of the actor, counts as closed."""

    def __init__(self) -> None:
        self._streams: dict[str, _Streams] = {}
        #: By the id of a ref from ``collect``, the results for ``next_event``.
        self._events: dict[str, asyncio.Queue[bool | None]] = {}

    async def open(self, key: str, address: Address) -> bool:
        """Open a connection under this key, and return whether that has succeeded."""
        try:
            connecting = asyncio.open_connection(*address, limit=_PIECE_BYTES)
            self._streams[key] = _Streams(*await asyncio.wait_for(connecting, HANDSHAKE_TIMEOUT_S))
        except (OSError, asyncio.TimeoutError):
            return False
        tune(self._streams[key].writer.transport)
        return True

    async def read(self, key: str) -> bytes:
        """Wait for bytes from a connection. Return ``b""`` if it is closed."""
        try:
            return await self._streams[key].reader.read(_PIECE_BYTES)
        except (KeyError, OSError):
            return b""

    async def write(self, key: str, data: bytes) -> bool:
        """Send bytes over a connection, or close it if ``data`` is empty. Return whether it is still open."""
        try:
            if data:
                self._streams[key].writer.write(data)
                await self._streams[key].writer.drain()
                return True
        except (KeyError, OSError) as error:
            logger.info("a connection of Ray Client has ended: %r", error)
        if key in self._streams:
            self._streams.pop(key).writer.close()
        return False

    async def run(self, function: Callable[..., Any], *arguments: Any) -> tuple[Any, Exception | None]:
        """Call an idempotent function, and return (result, error). Ray would wrap an error that was raised."""
        try:
            return await asyncio.to_thread(function, *arguments), None
        except Exception as error:
            return None, error

    async def collect(self, gateway: Any, is_unseen: Callable[[BaseException | None], bool]) -> list[Any]:
        """Start a gateway's ``collect`` task, and return its ref in a list, so that this actor owns the ref.

        Events are queued for ``next_event``: None when the ref is dropped, and ``is_unseen(error)`` when it resolves.
        """
        loop = asyncio.get_running_loop()
        events: asyncio.Queue[bool | None] = asyncio.Queue()

        def dropped() -> None:
            loop.call_soon_threadsafe(events.put_nowait, None)

        def ended(error: BaseException | None) -> None:
            loop.call_soon_threadsafe(events.put_nowait, is_unseen(error))

        ref, on_end = new_ref(gateway, dropped)
        self._events[ref.hex()] = events
        on_end(ended)
        return [ref]  # In a list, so that the client gets the ref itself.

    async def next_event(self, key: str) -> bool | None:
        """Return None when the ref with this id is dropped. When it has resolved, return ``is_unseen`` of its error."""
        if (event := await self._events[key].get()) is not None:
            del self._events[key]
        return event


class Relay:
    """This process's side of its relay. It is valid for one connection of Ray Client. Thread-safe."""

    def __init__(self, leave: Callable[[], None]) -> None:
        """Start the relay actor, and wait until it runs. Raises ConfigurationError if it does not start.

        ``leave`` is called at ``ray.shutdown``, while the tunnels still work, so that sessions can be closed.
        """

        def close() -> None:
            """Wait for the tunnels to end: calling the actor after shutdown breaks Ray Client's next connection."""
            leave()
            deadline_s = time.monotonic() + _CLOSE_TIMEOUT_S
            while self._tunnels and not self.is_lost and time.monotonic() < deadline_s:
                time.sleep(0.005)
            self._is_closed = True

        #: Whether Ray Client has lost its connection, other than by ``ray.shutdown``.
        self.is_lost: bool = False
        self._is_closed = False  # Set at ``ray.shutdown``. From then on, the tunnels no longer call the actor.
        #: The keys of the connections whose threads still call the actor.
        self._tunnels: set[str] = set()
        before_client_closes(close)
        self.connection_id = connection_id()  # Identifies the one connection of Ray Client that this relay serves.
        #: The object handles that ``.remote()`` calls returned. Held for good, as Ray Client reports no dropped refs.
        self.retained: list[Any] = []
        here = NodeAffinitySchedulingStrategy(ray.get_runtime_context().get_node_id(), soft=False)
        options = {"max_restarts": -1, "max_concurrency": _MAX_CONCURRENCY, "enable_task_events": False}
        remote: Any = ray.remote  # Its types do not know all options.
        try:
            self._actor = remote(num_cpus=0, scheduling_strategy=here, **options)(RelayActor).remote()
            self._actor.run.remote(int).future().result(_START_TIMEOUT_S)  # A no-op, to wait until the actor runs.
        except Exception as error:  # Whatever Ray's server has raised.
            raise ConfigurationError(
                f"Through Ray Client, calls pass an actor that needs concoord_ray {RELEASE}, and that has not started: "
                f"{error!r}. Install the package on the head node, or name it in ray.init(runtime_env=...)."
            ) from error

    @property
    def is_connected(self) -> bool:
        """Whether Ray Client still has the connection for which this relay was started."""
        return not self.is_lost and connection_id() == self.connection_id

    def run(self, function: Callable[..., T], *arguments: Any) -> T:
        """Call a function of this package in the cluster. It is called again if the relay dies meanwhile."""
        result: T
        result, error = self._wait(self._actor.run.options(max_task_retries=-1), function, *arguments)
        if error is not None:
            raise error
        return result

    def collect(self, gateway: Any, is_unseen: Callable[[BaseException | None], bool]) -> ray.ObjectRef[Any]:
        """Return the ref of a gateway's ``collect``. The relay owns it, and the caller has to ``follow`` it."""
        collect = self._actor.collect.options(max_task_retries=-1)
        refs: list[ray.ObjectRef[Any]] = self._wait(collect, gateway, is_unseen)
        return refs[0]

    def follow(self, key: str, resolved: Resolved, dropped: Callable[[], None], run: Callable[[Any], None]) -> None:
        """Forward the events of an acquire's ref to this process, so that an abandoned acquire leaves no lock held.

        ``key`` is the ref's ``hex()``. ``dropped`` is called when its last copy is gone, and ``resolved`` when its task
        ends. ``run`` moves a blocking call off Ray Client's callback thread. If the relay dies, the ref is lost too. It
        then counts as dropped, but not as unseen, since a reader may have learned of its grant.
        """

        def report(event: Future[bool | None]) -> None:
            if event.exception() is not None:  # The relay has died.
                dropped()
                resolved(is_unseen=False)
            elif (is_unseen := event.result()) is None:  # The ref was dropped. Its resolution is still to come.
                dropped()
                run(lambda: self.follow(key, resolved, dropped, run))
            else:
                resolved(is_unseen=is_unseen)

        self._actor.next_event.remote(key).future().add_done_callback(report)

    def connect(self, address: Address) -> socket.socket:
        """Return a socket tunnelled to an address in the cluster, without blocking. It closes if connecting fails."""
        near, far = socket.socketpair()
        near.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _PIECE_BYTES)
        far.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _PIECE_BYTES)  # On macOS, the receive buffer is the limit.
        in_background(self._tunnel, far, address, secrets.token_hex(8))
        return near

    def _tunnel(self, far: socket.socket, address: Address, key: str) -> None:
        """Tunnel one connection to ``address`` through the relay, which knows it as ``key``, until either side closes.

        ``far`` is one end of a local socket pair. The client uses the other end as if it were the TCP connection.
        """

        def download() -> None:
            with contextlib.suppress(OSError):  # The client has closed its end.
                while data := self._call_once("read", key):
                    far.sendall(data)
            _hang_up(far)
            download_done.set()

        self._tunnels.add(key)
        with far:
            if self._call_once("open", key, address):
                download_done = threading.Event()
                in_background(download)
                # Upload. At EOF, the empty write closes the relay's side.
                while self._call_once("write", key, _receive(far)):
                    pass
                _hang_up(far)
                download_done.wait()  # The download thread must finish before ``far`` is closed.
        self._tunnels.discard(key)  # ``ray.shutdown`` waits until this set is empty.

    def _call_once(self, method: str, *arguments: Any) -> Any:
        """Call a method once, since a retry could repeat bytes. Return None if the relay or Ray Client is gone."""
        if self._is_closed or not self.is_connected:
            return None
        try:
            return self._wait(getattr(self._actor, method), *arguments)
        except Exception as error:  # After ``ray.shutdown``, Ray Client raises errors of several kinds.
            logger.info("a connection through Ray Client has ended: %r", error)
            return None

    def _wait(self, method: Any, *arguments: Any, **keywords: Any) -> Any:
        """Call an actor method, and wait on its future. ``ray.get`` would occupy one of the server's 100 threads."""
        try:
            return method.remote(*arguments, **keywords).future().result()
        except ConnectionError:
            self.is_lost |= not self._is_closed
            raise


def _receive(sock: socket.socket) -> bytes:
    """Wait for bytes. Return ``b""`` if the other end is closed."""
    try:
        return sock.recv(_PIECE_BYTES)
    except ConnectionResetError:
        return b""


def _hang_up(sock: socket.socket) -> None:
    """End a connection in both directions, which wakes any thread that waits on the socket."""
    with contextlib.suppress(OSError):  # It has ended already.
        sock.shutdown(socket.SHUT_RDWR)


def still_encoded(result: Result, token: object) -> Any:
    """In Ray Client's server, wrap the value or the error of a ref so that it passes through without being decoded.

    The server unpickles each value, and pickles it again. If it decoded our results, the client would get instances of
    copies of its classes, and the server would hold the client's handles.
    """
    return Encoded(result, token) if result.outcome == Outcome.VALUE else _PassedCause(Encoded(result, token))


class _PassedCause(Exception):
    """The cause of a RayTaskError in the server. In the client it is unpickled as the method's exception."""

    def __new__(cls, first: Any) -> Any:
        """``ray.get`` derives a class from this class and RayTaskError. Defer that to the client, with the cause."""
        return super().__new__(cls) if cls is _PassedCause else _PassedError(first, cls.__str__(first))

    def __reduce__(self) -> Any:
        return self.args[0].__reduce__()


class _PassedError(Exception):
    """An error of ``ray.get`` in the server. The client unpickles it as the error that a driver would get."""

    def __reduce__(self) -> Any:
        return _as_ray_raises, self.args


def _as_ray_raises(cause: BaseException, text: str) -> Any:
    error: Any = ray.exceptions.RayTaskError("collect", text, cause)
    return error.as_instanceof_cause()
