"""The iterator that ``watch()`` returns: a loop of ``changes`` calls, each of which waits in the object's history."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, NoReturn, Protocol, TypeVar

from typing_extensions import override

from concoord_ray.client.calls import PARKS
from concoord_ray.client.client import Client
from concoord_ray.errors import CallTimeout
from concoord_ray.protocol.changes import Change, Watch
from concoord_ray.protocol.commands import Call
from concoord_ray.runtime.signatures import seconds_of

K = TypeVar("K")
V = TypeVar("V")


class _WatchedHandle(Protocol):
    """The handle or proxy of a watched object."""

    def concoord_caller(self) -> tuple[Client, Callable[[str, tuple[Any, ...], dict[str, Any]], Call]]:
        """Return the client, and a function that makes a command from a method's name and arguments."""


class _WatchByCalls(Watch[K, V]):
    """An iterator over an object's changes. When its buffer is empty, it calls the object's ``changes`` method."""

    def __init__(self, watched: _WatchedHandle, after: int, timeout: float | None) -> None:
        self.version = after
        self._watched = watched
        self._timeout_s = timeout
        self._received: deque[Change[K, V]] = deque()

    @override
    def __next__(self) -> Change[K, V]:
        if not self._received:
            client, make = self._watched.concoord_caller()
            command = make("changes", (self.version, self._timeout_s), {})
            self._received += client.call(command, flags=PARKS, wait_s=seconds_of(self._timeout_s))
        return self._take()

    @override
    async def __anext__(self) -> Change[K, V]:
        if not self._received:
            client, make = self._watched.concoord_caller()
            command = make("changes", (self.version, self._timeout_s), {})
            self._received += await client.call_async(command, flags=PARKS, wait_s=seconds_of(self._timeout_s))
        return self._take()

    def _take(self) -> Change[K, V]:
        if not self._received:
            raise CallTimeout(f"{self._watched!r} has not changed for {self._timeout_s} s. The watch is still usable.")
        self.version = self._received[0].version
        return self._received.popleft()


class WatchMethod:
    """The ``watch`` method of a handle or proxy."""

    def __init__(self, watched: _WatchedHandle) -> None:
        self._watched = watched

    def __call__(self, after: int | None = None, *, timeout: float | None = None) -> Watch[Any, Any]:
        """Start a watch. This blocks for one call, which makes the object record its changes from then on."""
        client, make = self._watched.concoord_caller()
        latest = client.call(make("version", (), {}), wait_s=seconds_of(timeout))
        return _WatchByCalls(self._watched, latest if after is None else after, timeout)

    async def aio(self, after: int | None = None, *, timeout: float | None = None) -> Watch[Any, Any]:
        """Start a watch without blocking the event loop."""
        client, make = self._watched.concoord_caller()
        latest = await client.call_async(make("version", (), {}), wait_s=seconds_of(timeout))
        return _WatchByCalls(self._watched, latest if after is None else after, timeout)

    def remote(self, *_: Any, **__: Any) -> NoReturn:
        """Raise TypeError. ``watch`` has no ``.remote()``, because the iterator works only in the calling process."""
        raise TypeError("Write 'for change in handle.watch():'. For an ObjectRef, call handle.changes.remote(version).")
