"""The iterator that ``watch()`` returns: it long-polls the object's ``changes`` method, which waits for a change.

The object retains old changes for an *active* watch, which is one that has polled recently. A *recovery* rebuilds a
failed ensemble under a new id, and may lose its latest changes.
"""

from __future__ import annotations

import contextlib
import secrets
import time
from collections import deque
from collections.abc import Iterator
from typing import Any, NoReturn, TypeVar

from typing_extensions import override

from concoord_ray.client.client_thread import Client
from concoord_ray.client.context_managers import HandleOrProxy
from concoord_ray.client.pending_call import PARKS
from concoord_ray.errors import CallTimeout, HistoryLost, OutcomeUnknown, ResultTooLarge
from concoord_ray.inputs.durations import Duration, as_seconds
from concoord_ray.protocol.changes import Change, Watch
from concoord_ray.protocol.commands import Call
from concoord_ray.runtime.wait_limits import seconds_of

K = TypeVar("K")
V = TypeVar("V")

#: Each ``changes`` call asks for as many changes as the user consumes in a second, within these bounds. So a fast
#: consumer catches up with a burst in few calls, and a slow consumer still calls often enough to count as active.
_MIN_CHANGES = 100
_MAX_CHANGES = 10_000


class _WatchByCalls(Watch[K, V]):
    """An iterator over an object's changes. When its buffer is empty, it calls the object's ``changes`` method."""

    def __init__(
        self, watched: HandleOrProxy, ensemble: str, reader: dict[str, Any], after: int, timeout: Duration | None
    ) -> None:
        """``reader`` contains the keywords that identify this watch to the object, and its key filter."""
        self.version = after  # The version of the last change that was returned. The watch continues after it.
        self._ensemble = ensemble  # The ensemble's id. A recovery changes it, and invalidates the versions.
        self._watched = watched
        self._reader = reader
        self._timeout_s = as_seconds(timeout)  # The longest wait for one change.
        self._received: deque[Change[K, V]] = deque()  # Fetched, but not yet returned.
        #: The number of changes in the last reply, and when it arrived. The rate of consumption sizes the next request.
        self._n_received = 0
        self._received_s = 0.0
        #: The maximum number of changes to ask for. It is lowered if they do not fit into a reply.
        self._max_changes = _MAX_CHANGES

    @override
    def __next__(self) -> Change[K, V]:
        while not self._received:
            with self._next_command() as (client, command):
                self._receive(client.call(command, flags=PARKS, wait_s=seconds_of(self._timeout_s)))
        return self._pop_change()

    @override
    async def __anext__(self) -> Change[K, V]:
        while not self._received:
            with self._next_command() as (client, command):
                self._receive(await client.call_async(command, flags=PARKS, wait_s=seconds_of(self._timeout_s)))
        return self._pop_change()

    @contextlib.contextmanager
    def _next_command(self) -> Iterator[tuple[Client, Call]]:
        """Yield the client and the next ``changes`` command, for a ``with`` block that makes the call.

        If the block raises ResultTooLarge, the error is suppressed and later commands ask for fewer changes, unless
        this command asked for only one.
        """
        began_s = time.monotonic()
        wait_s = seconds_of(self._timeout_s)
        consumed_per_s = self._n_received / max(began_s - self._received_s, 1e-6)
        # Ask for a second's worth: a fast consumer makes few calls, and a slow consumer still counts as active.
        limit = min(max(_MIN_CHANGES, int(consumed_per_s)), self._max_changes)
        client, make = self._watched.concoord_caller()
        if client.boot.ensemble != self._ensemble:  # After a recovery, the version numbers of lost changes are reused.
            raise HistoryLost(
                f"The ensemble of {self._watched!r} was recovered, which may have undone changes that this watch has "
                f"delivered. Call watch() without a version, then read the object's contents again."
            )
        try:
            yield client, make("changes", (self.version, self._timeout_s), {"limit": limit, **self._reader})
        except ResultTooLarge:
            if limit == 1:
                raise
            self._max_changes = max(1, limit // 4)
        except OutcomeUnknown as error:  # The call changes nothing, so after the user's timeout this is just a timeout.
            if wait_s is None or time.monotonic() - began_s < wait_s:
                raise
            text = f"{self._watched!r} has not answered for {wait_s} s. The watch is still usable."
            raise CallTimeout(text) from error

    def _receive(self, changes: list[Change[K, V]]) -> None:
        if not changes:
            raise CallTimeout(f"{self._watched!r} has not changed for {self._timeout_s} s. The watch is still usable.")
        self._received += changes
        self._n_received = len(changes)
        self._received_s = time.monotonic()

    def _pop_change(self) -> Change[K, V]:
        self.version = self._received[0].version
        return self._received.popleft()


def _new_reader(**only: Any) -> dict[str, Any]:
    """Return the keywords for the calls of a new watch. Those that are None are left out."""
    return {"reader": secrets.token_hex(8), **{name: value for name, value in only.items() if value is not None}}


class WatchMethod:
    """The ``watch`` method of a handle or proxy."""

    def __init__(self, watched: HandleOrProxy) -> None:
        self._watched = watched

    def __call__(
        self, after: int | None = None, *, timeout: Duration | None = None, key: Any = None, prefix: Any = None
    ) -> Watch[Any, Any]:
        """Start a watch. This blocks for one call, which makes the object record its changes from then on."""
        client, make = self._watched.concoord_caller()
        reader = _new_reader(key=key, prefix=prefix)
        about = self._watched.concoord_info()
        latest = client.call(make("version", (), reader), wait_s=seconds_of(as_seconds(timeout)), about=about)
        return _WatchByCalls(self._watched, client.boot.ensemble, reader, latest if after is None else after, timeout)

    async def aio(
        self, after: int | None = None, *, timeout: Duration | None = None, key: Any = None, prefix: Any = None
    ) -> Watch[Any, Any]:
        """Start a watch without blocking the event loop."""
        client, make = self._watched.concoord_caller()
        reader = _new_reader(key=key, prefix=prefix)
        about = self._watched.concoord_info()
        latest = await client.call_async(
            make("version", (), reader), wait_s=seconds_of(as_seconds(timeout)), about=about
        )
        return _WatchByCalls(self._watched, client.boot.ensemble, reader, latest if after is None else after, timeout)

    def remote(self, *_: Any, **__: Any) -> NoReturn:
        """Raise TypeError. ``watch`` has no ``.remote()``, because the iterator works only in the calling process."""
        raise TypeError("Write 'for change in handle.watch():'. For an ObjectRef, call handle.changes.remote(version).")
