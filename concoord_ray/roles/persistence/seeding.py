"""A replica before its first view: it waits for its **seed**, the snapshot with which a recovered run begins.

In a hand-over or a restart, clients come to the replica meanwhile. They are told to wait, for as long as the seed is
making progress.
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


class ReplicaSeeding:
    """The seed of one replica, from when it is expected until the replica has begun with it."""

    def __init__(self, messenger: Messenger) -> None:
        self.snapshot: bytes | None = None
        #: The executor's report on having loaded ``snapshot``.
        self.loaded: Applied | None = None
        #: Set once there is that report, or the replica has begun and need not wait for it.
        self.is_done = asyncio.Event()
        #: Set when a client or a gateway connects before the first view. The owner sends them here after its release.
        self.is_called = asyncio.Event()
        #: Whether the first view is decided, so that a seed comes too late.
        self.is_too_late = False
        self._messenger = messenger
        #: When the seed has last made progress on its way here. None if none is expected.
        self._progress_at_s: float | None = None

    async def expect(self, after_manifest: int) -> None:
        """Have clients wait, because this run is getting its state, and is to claim the archive after this manifest.

        Call this again and again while that makes progress. It has no effect once any run has claimed the archive,
        because leases may run out from then on. Without an archive, no other run can serve meanwhile.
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

    def ask_for_patience(self, client: Member, messages: list[WireMessage]) -> None:
        """Answer a client's ``KeepAlive`` with ``HandingOver``, if a seed is expected. Ignore other messages."""
        if self._progress_at_s is None:
            return
        for message in messages:
            if type(message) is KeepAlive:
                self._messenger.send(client, HandingOver.answering(message, time.monotonic() - self._progress_at_s))

    def accept(self, snapshot: bytes) -> None:
        """Keep a seed, in place of any earlier one. Raises ConfigurationError if it comes too late."""
        if self.is_too_late:
            name = self._messenger.boot.name
            raise ConfigurationError(
                f"{self._messenger.me} of the ensemble {name!r} has already started, without the recovered state. "
                f"Call {advise('recover', name)} again."
            )
        self.snapshot = snapshot
        self.loaded = None
        self.is_done.clear()

    def note_loaded(self, applied: Applied | None) -> None:
        """Keep the executor's report on the seed, until there is a core to give it to."""
        self.loaded = applied
        self.is_done.set()

    def finish(self) -> None:
        """Free the seed, since the replica has begun."""
        self.snapshot = None
        self.loaded = None
        self.is_done.set()
