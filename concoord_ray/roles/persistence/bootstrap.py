"""A replica before its first view (membership): it waits for the **bootstrap snapshot**, the state to start from.

In a restart, or a hand-over from another cluster, clients connect to the replica meanwhile. They are asked to wait, for
as long as the bootstrap is making progress.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from functools import cached_property

from concoord_ray.errors import ArchiveUnavailable, ConfigurationError
from concoord_ray.errors.advice import advise
from concoord_ray.paxos.messages import Member
from concoord_ray.protocol.applied import Applied
from concoord_ray.protocol.client_messages import HandingOver, KeepAlive
from concoord_ray.roles.messaging.messenger import Messenger
from concoord_ray.roles.messaging.wire import WireMessage
from concoord_ray.storage.archive.bucket import Bucket
from concoord_ray.storage.archive.chain import Chain, key_of


class ReplicaBootstrap:
    """One replica's bootstrap snapshot, from when it is expected until the replica has started from it."""

    def __init__(self, messenger: Messenger) -> None:
        """Track one replica's bootstrap snapshot, from when it is expected until the replica has started."""
        self.snapshot: bytes | None = None  # The bootstrap snapshot, from its arrival until the replica has started.
        #: The result of loading ``snapshot`` in the executor (the child process that runs user code).
        self.loaded: Applied | None = None
        #: Set once ``loaded`` is there, or the replica has started and need not wait for it.
        self.is_done = asyncio.Event()
        #: Set when a client connects before the first view: a cue to check whether the old cluster has handed over.
        self.is_called = asyncio.Event()
        #: Whether the first view is decided, so that a bootstrap snapshot comes too late.
        self.is_too_late = False
        self._messenger = messenger
        #: When the bootstrap last made progress. None if no snapshot is expected.
        self._progress_at_s: float | None = None

    async def expect(self, after_manifest: int) -> None:
        """Have clients wait, because this run is loading its state, and will claim the archive after this manifest.

        Call this repeatedly while the loading makes progress. It has no effect once any run has claimed the archive,
        because leases may expire from then on. Without an archive, no other run can serve meanwhile.
        """
        began_s = time.monotonic()
        with contextlib.suppress(ArchiveUnavailable):  # Then the claim cannot be written either.
            if not await self._is_claimed(after_manifest):
                self._progress_at_s = max(began_s, self._progress_at_s or 0.0)

    async def _is_claimed(self, after_manifest: int) -> bool:
        if not self._messenger.boot.config.archive:
            return False
        return await asyncio.to_thread(self._bucket.exists, key_of(after_manifest + 1))

    @cached_property
    def _bucket(self) -> Bucket:
        boot = self._messenger.boot
        return Chain(boot.config.archive, boot.name).bucket

    def ask_to_wait(self, client: Member, messages: list[WireMessage]) -> None:
        """Answer a client's ``KeepAlive`` with ``HandingOver``, if a snapshot is expected. Ignore other messages."""
        if self._progress_at_s is None:
            return
        for message in messages:
            if type(message) is KeepAlive:
                self._messenger.send(client, HandingOver.answering(message, time.monotonic() - self._progress_at_s))

    def accept(self, snapshot: bytes) -> None:
        """Store a bootstrap snapshot, replacing any earlier one. Raises ConfigurationError if it comes too late."""
        if self.is_too_late:
            name = self._messenger.boot.name
            raise ConfigurationError(
                f"{self._messenger.me} of the ensemble {name!r} has already started, without the recovered state. "
                f"Call {advise('recover', name)} again."
            )
        self.snapshot = snapshot
        self.loaded = None
        self.is_done.clear()

    def on_loaded(self, applied: Applied | None) -> None:
        """Store the executor's result of loading the snapshot, until there is a core to pass it to."""
        self.loaded = applied
        self.is_done.set()

    def finish(self) -> None:
        """Free the bootstrap snapshot, since the replica has started."""
        self.snapshot = None
        self.loaded = None
        self.is_done.set()
