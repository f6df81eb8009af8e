"""An ensemble of one replica inside this process, with a real client and without Ray.

The client's thread executes requests instead of sending them, so thousands of calls take a second. A test can take the
leader away (``lead``).
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future
from types import SimpleNamespace
from typing import Any

import pytest

from concoord_ray.api.handle import Handle
from concoord_ray.client import leader_client
from concoord_ray.client.client import Client
from concoord_ray.cluster.lifelines import Lifeline
from concoord_ray.machine.state_machine import StateMachine
from concoord_ray.paxos.messages import Member, Role
from concoord_ray.protocol.commands import (
    NO_SLOT_AFTER,
    Batch,
    Command,
    Entry,
    ExpireSession,
    OpenSession,
    encode_message,
)
from concoord_ray.protocol.messages import Burst, KeepAlive, Kept, Leading, NotLeader, Read, Reply, Request
from concoord_ray.roles.wire import WireMessage
from tests.machine.log import creation, result
from tests.support.roles import LEADER, NoDiscovery, boot

PATIENCE_S = 20.0


class LocalEnsemble:
    """A client, and the one replica that it is connected to."""

    def __init__(self, **settings: Any) -> None:
        about = boot(Role.CLIENT, **settings)
        self.executor = StateMachine(about.ensemble, about.config)
        self.client = Client(about, NoDiscovery(), "a test")
        self._tracker = self.client.tracker
        self._tracker.participant.send = self._send  # type: ignore[method-assign]
        self._is_leading = True
        #: Another process's session, and the number of its commands.
        self._other, self._others = 0, 0
        self.client.start()
        self._on_loop(self._tracker.connected, LEADER)
        self.lead()

    def lead(self, *, leads: bool = True) -> None:
        """Make the replica lead, or leave the ensemble without a leader."""
        is_changed = threading.Event()

        def change() -> None:
            self._is_leading = leads
            self._tracker.receive(LEADER, [Leading() if leads else NotLeader(None, has_quorum=False)])
            is_changed.set()

        self._on_loop(change)
        assert is_changed.wait(PATIENCE_S)  # Otherwise the next call could overtake it.

    def make(self, cls: type, *args: Any) -> Handle[Any]:
        """Create an object of a class."""
        info = self.client.call(creation(cls, *args))
        return self._handle(info, Lifeline.of_creator(info.object_id, self.client))

    def make_elsewhere(self, cls: type, *args: Any) -> Handle[Any]:
        """Create an object by another process, so that this one needs no session."""
        return self._handle(self.elsewhere(creation(cls, *args)))

    def elsewhere(self, command: Command) -> Any:
        """Execute another process's command, and return the result; None if it waits."""
        found: Future[Any] = Future()

        def ask() -> None:
            if not self._other:
                opening = Entry(0, 1, (), encode_message(OpenSession(3600 * 10**9, "another")))
                self._other = result(self._decide(opening)[0])
            self._others += 1
            entry = Entry(self._other, self._others, (), encode_message(command))
            replies = [each for each in self._decide(entry) if (each.session, each.seq) == (entry.session, entry.seq)]
            found.set_result(result(replies[0]) if replies else None)

        self._on_loop(ask)
        return found.result(PATIENCE_S)

    def _handle(self, info: Any, lifeline: Lifeline | None = None) -> Handle[Any]:
        return Handle("here", self.client.boot.ensemble, info, lifeline)

    def expire(self) -> None:
        """Expire the client's session."""
        session = self._tracker._session
        assert session is not None
        assert session.id is not None
        expiry = ExpireSession(session.id, NO_SLOT_AFTER - 1)
        self._on_loop(self._decide, Entry(0, 0, (), encode_message(expiry)))
        self.settle()

    def settle(self) -> None:
        """Run the client's pending work, and a tick."""
        done = threading.Event()

        def look() -> None:
            self._tracker.tick(time.monotonic())
            done.set()

        self._on_loop(look)
        assert done.wait(PATIENCE_S)

    def _on_loop(self, step: Any, *arguments: Any) -> None:
        self.client._loop.call_soon_threadsafe(step, *arguments)

    def _send(self, to: Member, message: WireMessage) -> None:
        """Replace ``Node.send``: execute the message, or drop it while there is no leader."""
        if not self._is_leading:
            return
        if isinstance(message, Burst):
            for each in message.messages:
                self._send(to, each)
        elif isinstance(message, Request):
            self._decide(message.entry)
        elif isinstance(message, Read):
            answer = self.executor.read(message.entry)
            assert answer is not None
            self._reply(answer)
        elif isinstance(message, KeepAlive):
            self._reply(Kept(message.session, message.sent_ns))

    def _decide(self, entry: Entry) -> list[Reply]:
        now_ns = time.monotonic_ns()
        self.executor.apply(self.executor.next_slot, encode_message(Batch(now_ns, now_ns, (entry,))))
        replies = self.executor.take_applied().replies
        for reply in replies:
            if reply.session != self._other or not reply.session:
                self._reply(reply)
        return replies

    def _reply(self, message: WireMessage) -> None:
        self.client._loop.call_soon(self._tracker.receive, LEADER, [message])


@contextlib.contextmanager
def local_ensemble(monkeypatch: pytest.MonkeyPatch, **settings: Any) -> Iterator[LocalEnsemble]:
    """Run an ensemble to which all handles of this process belong."""
    monkeypatch.setattr(leader_client, "_TICK_INTERVAL_S", 0.002)
    ensemble = LocalEnsemble(**settings)
    attachment = SimpleNamespace(
        client=ensemble.client, plan=SimpleNamespace(name="here", ensemble=ensemble.client.boot.ensemble)
    )
    monkeypatch.setattr("concoord_ray.api.handle.attachment_to", lambda *_: attachment)
    try:
        yield ensemble
    finally:
        ensemble.client.close()
