"""An ensemble of one replica inside this process, with a real client and without Ray.

Unlike in ``concoord.testing.local()``, the client's own thread executes the requests, and the clock runs. A test can
take the leader away (``lead``), and act as another process (``elsewhere``).
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from typing_extensions import override

from concoord_ray.client import leader_connection
from concoord_ray.client.client_thread import Client
from concoord_ray.on_ray.caller.handle import Handle
from concoord_ray.on_ray.caller.reference_counting import CountedReference
from concoord_ray.paxos.messages import Member, Role
from concoord_ray.protocol.client_messages import Leading, NotLeader
from concoord_ray.protocol.commands import (
    NO_SLOT_AFTER,
    Command,
    Entry,
    ExpireSession,
    OpenSession,
    encode_message,
)
from concoord_ray.protocol.version_compatibility import LAST_RELEASE, RELEASE
from concoord_ray.roles.messaging.wire import WireMessage
from concoord_ray.testing.replica import InProcessReplica
from tests.executor.state_machine.log import creation, result
from tests.support.roles import NoDiscovery, boot

PATIENCE_S = 20.0


class _DeposableReplica(InProcessReplica):
    """A replica on real time, which drops messages while it does not lead."""

    is_leading = True

    @override
    def receive(self, to: Member, message: WireMessage) -> None:
        self.time_ns = time.monotonic_ns()
        if self.is_leading:
            super().receive(to, message)


class LocalEnsemble:
    """A client, and the one replica that it is connected to."""

    def __init__(self, **settings: Any) -> None:
        self.client = Client(boot(Role.CLIENT, **settings), NoDiscovery(), "a test")
        self._tracker = self.client.tracker
        self._replica = _DeposableReplica(self.client)
        self.executor = self._replica.machine
        #: Another process's session, and the number of its commands.
        self._other, self._others = 0, 0
        self._replica.settle()

    def lead(self, *, leads: bool = True) -> None:
        """Make the replica lead, or leave the ensemble without a leader."""
        self.client.on_loop(setattr, self._replica, "is_leading", leads)
        self._replica.send(Leading(RELEASE, LAST_RELEASE) if leads else NotLeader(None, has_quorum=False))
        self._replica.settle()

    def make(self, cls: type, *args: Any, **kwargs: Any) -> Handle[Any]:
        """Create an object of a class."""
        info = self.client.call(creation(cls, *args, **kwargs))
        return self._handle(info, CountedReference.of_creator(info.object_id, self.client))

    def make_elsewhere(self, cls: type, *args: Any) -> Handle[Any]:
        """Create an object by another process, so that this one needs no session."""
        return self._handle(self.elsewhere(creation(cls, *args)))

    def elsewhere(self, command: Command) -> Any:
        """Execute another process's command, and return the result; None if it waits."""
        self._replica.settle()
        if not self._other:
            opening = Entry(0, 1, (), encode_message(OpenSession(3600 * 10**9, "another")))
            self._other = result(self._replica.decide(opening)[0])
        self._others += 1
        entry = Entry(self._other, self._others, (), encode_message(command))
        replies = [
            each for each in self._replica.decide(entry) if (each.session, each.seq) == (entry.session, entry.seq)
        ]
        return result(replies[0]) if replies else None

    def _handle(self, info: Any, counted_ref: CountedReference | None = None) -> Handle[Any]:
        return Handle("here", self.client.boot.ensemble, info, counted_ref)

    def expire(self) -> None:
        """Expire the client's session."""
        assert self._tracker.session_id is not None
        expiry = ExpireSession(self._tracker.session_id, NO_SLOT_AFTER - 1)
        self.client.on_loop(self._replica.decide, Entry(0, 0, (), encode_message(expiry)))
        self.settle()

    def settle(self) -> None:
        """Run the client's pending work, and a tick."""
        self._replica.settle()
        self.client._loop.call_soon_threadsafe(self._tracker.tick, time.monotonic())
        self._replica.settle()


@contextlib.contextmanager
def local_ensemble(monkeypatch: pytest.MonkeyPatch, **settings: Any) -> Iterator[LocalEnsemble]:
    """Run an ensemble to which all handles of this process belong."""
    monkeypatch.setattr(leader_connection, "_TICK_INTERVAL_S", 0.002)
    ensemble = LocalEnsemble(**settings)
    connection = SimpleNamespace(
        client=ensemble.client, plan=SimpleNamespace(name="here", ensemble=ensemble.client.boot.ensemble)
    )
    monkeypatch.setattr("concoord_ray.on_ray.caller.handle.connection_to", lambda *_: connection)
    try:
        yield ensemble
    finally:
        ensemble.client.close()
