"""The state of a client apart from its calls: its session, its gateway, and whether the ensemble still exists.

``call_lifecycle`` adds the calls. The *gateway* is a per-node actor that resolves ``ObjectRef``s and
detects the death of client processes. It also knows the leader, which saves a new process some round trips.
"""

from __future__ import annotations

import time

from typing_extensions import override

from concoord_ray.client.gateway_connection import GatewayConnection
from concoord_ray.client.leader_connection import LeaderConnection
from concoord_ray.client.loss_errors import LossNotice, closed_client_error, replaced_ensemble_error
from concoord_ray.client.session import ClientSessions
from concoord_ray.errors import ConcoordError
from concoord_ray.paxos.messages import Member, Role
from concoord_ray.protocol.client_messages import LeaseRenewed, Reply
from concoord_ray.protocol.commands import OWN
from concoord_ray.protocol.lineage import is_recovery
from concoord_ray.roles.messaging.member_directory import Boot, Directory, Discovery
from concoord_ray.roles.messaging.wire import Serving, ShuttingDown, WireMessage


class SessionConnection(LeaderConnection):
    """A connection to the leader and to the gateway, which passes their messages on to this process's session."""

    def __init__(self, boot: Boot, discovery: Discovery, description: str, gateway: int | None) -> None:
        """``description`` names this process in ``concoord ps``. ``gateway`` is the index of its gateway, if known."""
        super().__init__(boot, None, discovery)
        self.gateway = GatewayConnection(self.messenger, gateway)
        self.sessions = ClientSessions(self.requests, boot.config, description)
        #: Whether the ensemble was shut down, or another ensemble has taken its name.
        self.is_gone = False
        #: Whether the ensemble is gone because a recovered ensemble has taken over its state.
        self.is_recovered = False
        self._loss = LossNotice()  # Tracks whether a restart or recovery has lost grants, until a caller is told.
        #: The gateway's report of who leads, so that calls can be sent as soon as that replica connects. May be empty.
        self._gateway_hint = Serving()

    # Callable from any thread.

    @property
    def session_id(self) -> int | None:
        """The number of the session, None unless one is open."""
        session = self.sessions.current
        return None if session is None else session.id

    def is_handing_over(self) -> bool:
        """Return whether calls wait for a hand-over to another cluster that is making progress."""
        return self.requests.leadership.is_handing_over(time.monotonic())

    def may_have_expired(self) -> bool:
        """Return whether the session has ended, or may have ended because its lease was not renewed in time."""
        session = self.sessions.current
        return session is None or session.may_be_lost(time.monotonic())

    @property
    def last_used(self) -> str:
        """The id of the last ensemble whose state this process has seen; empty if it has seen none."""
        if self._loss.previous_ensemble:
            return self._loss.previous_ensemble
        return "" if self.sessions.last_id == OWN else self.messenger.boot.ensemble

    @property
    def left_session(self) -> int:
        """The session whose grants this process would lose without notice, if its ensemble stopped now; or ``OWN``."""
        current = self.sessions.id_with_grants
        return current if self._loss.previous_session == OWN else self._loss.previous_session

    def inherit_loss(self, previous: str, left_session: int = OWN) -> None:
        """Make the next method call report what this process has lost since it used the ensemble ``previous``.

        There is a loss after a recovery, and after a restart if the previous client's ``left_session`` held a grant.
        """
        self._loss.expect(previous, left_session, ensemble=self.messenger.boot.ensemble)

    def closed_error(self, *, may_have_run: bool, is_release: bool = False) -> ConcoordError:
        """Return the error for a call that has not ended when this client is closed."""
        name = self.messenger.boot.name
        if self.is_recovered:
            return replaced_ensemble_error(name, may_have_run=may_have_run, is_release=is_release)
        return closed_client_error(name, is_gone=self.is_gone, may_have_run=may_have_run)

    def replaced_by(self, following: str) -> None:
        """Record whether the successor ensemble, with id ``following``, is a recovery. Any thread may call this."""
        self.is_recovered |= is_recovery(self.messenger.boot.ensemble, following)

    # Steps on the client's event loop.

    def gone(self, following: str = "") -> None:
        """Record that the ensemble is gone, and the session with it. ``following`` is its successor's id."""
        self.replaced_by(following)
        self._loss.leave_behind(self.sessions.id_with_grants)
        self.sessions.forget()
        self.is_gone = True

    def _open_early(self, peer: Member | None) -> None:
        """Save round trips by asking a replica or the gateway for the session before the leader is known."""
        session = self.sessions.current
        opening = None if session is None else session.opening
        if opening is not None and peer is not None and self.requests.leader is None:
            self.messenger.send(peer, opening)

    # Events of the messenger.

    @override
    def connected(self, member: Member) -> None:
        """Use a newly connected replica at once, since waiting for it to announce its role would cost a round trip."""
        super().connected(member)
        hint = self._gateway_hint
        if member == hint.leader and hint.leading is not None:
            self._gateway_hint = Serving()  # Use the hint only once, and only if no replica has claimed to lead.
            self.receive(member, [hint.leading] if self.leader is None else [])
        elif member.role is Role.REPLICA:
            self._open_early(member)

    @override
    def receive(self, source: Member, messages: list[WireMessage]) -> None:
        """Handle the gateway's greeting, shutdown notice or ``OpenSession`` reply. Delegate replicas' messages.

        ``served_by`` starts to use the gateway. It may have restarted, so it is sent the results for all unresolved
        ``ObjectRef``s. The greeting, ``Serving``, names the leader. If this process is not connected to that replica
        yet, the hint is stored, so that calls can be sent as soon as it connects, before it announces that it leads.
        """
        if source.role is not Role.GATEWAY:
            super().receive(source, messages)
            return
        for message in messages:
            if type(message) is ShuttingDown:
                self.gateway.served_by(source)  # First, so that the failures of refs can still be delivered through it.
                self.gone(message.following)  # The argument is the id of the successor ensemble, if there is one.
            elif type(message) is Serving:
                self.gateway.served_by(source)
                self._gateway_hint = Serving() if message.leader in self._replicas.values() else message
                self._open_early(source)  # While no leader is known, ask the gateway for the session, to save time.
            elif type(message) is Reply:  # The gateway has opened the session.
                self.requests.answered(message, time.monotonic())
                self.flush()

    @override
    def disconnected(self, member: Member) -> None:
        super().disconnected(member)
        if member == self.gateway.member:
            self.gateway.member = None

    @override
    def directory_changed(self, directory: Directory) -> None:
        super().directory_changed(directory)
        self.gateway.dial()

    @override
    def lease_renewed(self, message: LeaseRenewed) -> None:
        if self.sessions.current is not None:
            self.sessions.current.on_renewed(message)

    @override
    def handing_over(self, as_of_s: float, now_s: float) -> None:
        super().handing_over(as_of_s, now_s)
        if self.sessions.current is not None:
            self.sessions.current.handing_over(as_of_s, now_s)
