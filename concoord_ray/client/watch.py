"""The iterator that ``watch()`` returns: a loop of ``changes`` calls, each of which waits in the object's history."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Any, Generic, NoReturn, TypeVar

from concoord_ray.client.calls import PARKS
from concoord_ray.errors import CallTimeout

if TYPE_CHECKING:
    from concoord_ray.client.blocks import ObjectManager
    from concoord_ray.objects.history import Change

K = TypeVar("K")
V = TypeVar("V")


class Watch(Generic[K, V]):
    """The changes of one object, for ``for`` or ``async for`` in one thread or task. It need not be closed."""

    def __init__(self, watched: ObjectManager, after: int, timeout: float | None) -> None:
        #: The version of the last change that it has yielded; at first, the one that it starts after.
        self.version = after
        self._watched = watched
        self._timeout_s = timeout
        self._received: deque[Change[K, V]] = deque()

    def __iter__(self) -> Watch[K, V]:
        return self

    def __aiter__(self) -> Watch[K, V]:
        return self

    def __next__(self) -> Change[K, V]:
        if not self._received:
            client, make = self._watched.concoord_caller()
            self._received += client.call(make("changes", (self.version, self._timeout_s), {}), flags=PARKS)
        return self._take()

    async def __anext__(self) -> Change[K, V]:
        if not self._received:
            client, make = self._watched.concoord_caller()
            self._received += await client.call_async(make("changes", (self.version, self._timeout_s), {}), flags=PARKS)
        return self._take()

    def _take(self) -> Change[K, V]:
        if not self._received:
            raise CallTimeout(f"{self._watched!r} has not changed for {self._timeout_s} s. The watch is still usable.")
        self.version = self._received[0].version
        return self._received.popleft()


class WatchMethod:
    """The ``watch`` method of a handle or proxy."""

    def __init__(self, watched: ObjectManager) -> None:
        self._watched = watched

    def __call__(self, after: int | None = None, *, timeout: float | None = None) -> Watch[Any, Any]:
        """Start a watch. This blocks for one call, from which on the object keeps its history."""
        client, make = self._watched.concoord_caller()
        latest = client.call(make("version", (), {}))
        return Watch(self._watched, latest if after is None else after, timeout)

    async def aio(self, after: int | None = None, *, timeout: float | None = None) -> Watch[Any, Any]:
        """Do the same without blocking."""
        client, make = self._watched.concoord_caller()
        latest = await client.call_async(make("version", (), {}))
        return Watch(self._watched, latest if after is None else after, timeout)

    def remote(self, *_: Any, **__: Any) -> NoReturn:
        """Refuse: the iterator belongs to this process."""
        raise TypeError("Write 'for change in handle.watch():'. For an ObjectRef, call handle.changes.remote(version).")
