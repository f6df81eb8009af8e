"""The connections from a client or a gateway to all replicas: the I/O layer under the I/O-free ``RequestSender``."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable

from typing_extensions import override

from concoord_ray.client.leader_tracking import Absence
from concoord_ray.client.request_retries import CallOutcome, RequestSender, ToReplica
from concoord_ray.errors import OtherVersion
from concoord_ray.paxos.messages import Member, Role
from concoord_ray.protocol.client_messages import (
    Busy,
    HandingOver,
    HeldUp,
    Leading,
    LeaseRenewed,
    NotLeader,
    Reply,
    ShowOutput,
)
from concoord_ray.protocol.net.handshake import Address
from concoord_ray.roles.messaging.member_directory import Boot, Directory, Discovery, Moved, ProcessInfo
from concoord_ray.roles.messaging.messenger import SILENT_AFTER_S, MessageHandler, Messenger
from concoord_ray.roles.messaging.wire import URGENT, WireMessage, in_bursts
from concoord_ray.roles.process.stream_writer import write_output

_TICK_INTERVAL_S = 0.1


class LeaderConnection(MessageHandler):
    """Connects to every replica in the directory, and sends requests to the leader. Subclasses get the replies."""

    def __init__(self, boot: Boot, process: ProcessInfo | None, discovery: Discovery) -> None:
        self.messenger = Messenger(boot, process, discovery, self, tick_interval_s=_TICK_INTERVAL_S)
        self.requests = RequestSender(boot.config, time.monotonic(), self.explain_unreachable, name=boot.name)
        #: The advice in errors if no replica can be reached; empty for the usual advice.
        self.advice = ""
        #: Shows what replicated code has printed for this process. It must not block the loop.
        self.show_output: Callable[[bytes], None] = write_output
        #: The connected replicas, by index.
        self._replicas: dict[int, Member] = {}
        #: Messages of the request sender that wait for the connection's send buffer to drain.
        self._held: deque[ToReplica] = deque()

    @property
    def leader(self) -> Member | None:
        """The replica that leads, as far as this process has heard. Any thread may ask."""
        index = self.requests.leader
        return None if index is None else self._replicas.get(index)

    def leader_address(self) -> tuple[Member, Address] | None:
        """Return the replica that leads and its address, None if none is known."""
        leader = self.leader
        if leader is None:
            return None
        address = self.messenger.peers.targets(Role.REPLICA).get(leader)
        return None if address is None else (leader, address)

    async def start(self) -> None:
        """Begin to connect."""
        await self.messenger.start()

    async def stop(self) -> None:
        """Close all connections."""
        await self.messenger.stop()

    def ended(self, outcome: CallOutcome) -> None:
        """Handle the reply to a request, or the request's failure. Subclasses must implement this."""
        raise TypeError(f"{type(self).__name__} does not say what to do with {outcome!r}")

    def explain_unreachable(self) -> Absence:
        """Return why no replica is connected, with advice, for use in an error message."""
        name = self.messenger.boot.name
        directory = self.messenger.directory
        if (refusal := self._find_version_error()) is not None:
            return Absence(f"ensemble {name!r} has another version", str(refusal))
        status = f"concoord.status({name!r})"
        addresses = [str(listed.address) for listed in directory.members if listed.member.role is Role.REPLICA]
        if self.advice:  # Set in a forked process, which cannot ask Ray where the ensemble is.
            return Absence(f"none of the replicas of ensemble {name!r} can be reached from here", self.advice)
        if addresses:
            return Absence(
                f"none of the replicas of ensemble {name!r} can be reached from here; they were last heard of at "
                f"{', '.join(addresses)}",
                f"{status} shows which of them are alive. Check that the network lets this process connect to them, "
                f"and that its TLS settings are theirs; retry.",
            )
        registries = self.messenger.describe_registries()  # Registries are the actors that publish members' addresses.
        return Absence(
            f"this process has heard of no replica of ensemble {name!r} at all, since no registry tells it of any: "
            f"{registries}. Replicas and acceptors may be healthy",
            f"{status} names the registries' processes and nodes: resume or kill one that hangs, and Ray starts "
            f"another. Retry then; there is nothing to recover.",
        )

    def _find_version_error(self) -> OtherVersion | None:
        """Return an error if a member refuses this process because of its protocol or Python version, else None."""
        for refusal in self.messenger.peers.refusals():
            if isinstance(refusal, OtherVersion):
                return OtherVersion(f"This process cannot use the ensemble {self.messenger.boot.name!r}: {refusal}")
        return None

    def lease_renewed(self, message: LeaseRenewed) -> None:
        """Handle the leader's confirmation that it has renewed a lease. By default this does nothing."""

    def handing_over(self, as_of_s: float, now_s: float) -> None:
        """Handle a sign that a hand-over to another cluster was making progress at ``as_of_s``."""
        self.requests.leadership.handing_over(as_of_s)

    def flush(self) -> None:
        """Send the request sender's outbox and pass its outcomes to ``ended``, until neither has anything left."""
        requests = self.requests
        while requests.outbox or requests.outcomes:  # ``ended`` handles a reply or failure, and may submit requests.
            outbox = requests.outbox
            requests.outbox = []
            for addressed in in_bursts(outbox, self.messenger.boot.config) if len(outbox) > 1 else outbox:
                index, message = addressed  # ``in_bursts`` has merged small calls into shared frames.
                if type(message) not in URGENT:  # An urgent ``KeepAlive`` skips the queue, which may hold large calls.
                    self._held.append(addressed)
                elif (replica := self._replicas.get(index)) is not None:
                    self.messenger.send(replica, message)
            self._send_held()
            outcomes = requests.outcomes
            requests.outcomes = []
            for outcome in outcomes:
                self.ended(outcome)

    def _send_held(self) -> None:
        """Send queued messages to the leader until the send buffer is full, and resume when it has drained.

        Messages for a previous leader are dropped, since the request sender has requeued them for the current leader.
        """
        held = self._held
        peers = self.messenger.peers
        replica = self.leader
        while held:
            index, message = held[0]
            if replica is not None and index == replica.index:
                if not peers.has_capacity(replica):
                    peers.when_drained(replica, self._send_held)
                    return
                self.messenger.send(replica, message)
            held.popleft()

    @override
    def receive(self, source: Member, messages: list[WireMessage]) -> None:
        """Dispatch the messages of a connected replica, and then send whatever they have caused to be queued."""
        if source.role is not Role.REPLICA or self._replicas.get(source.index) != source:
            return  # Not a replica, or an incarnation that has been replaced.
        now_s = time.monotonic()
        for message in messages:
            if type(message) is LeaseRenewed:  # It also shows who leads, so it is passed on.
                self.lease_renewed(message)
            if isinstance(message, (Reply, Leading, NotLeader, Busy, LeaseRenewed, HeldUp)):
                self.requests.receive(source.index, message, now_s)
            elif type(message) is ShowOutput:  # Text that this process's calls have printed.
                self.show_output(message.output)
            elif type(message) is HandingOver:  # A move to another cluster is progressing, so calls keep waiting.
                self.handing_over(message.as_of_ns / 1e9, now_s)
            elif type(message) is Moved:  # The ensemble has moved. Look up its new members in these registries.
                self.requests.leadership.handing_over(now_s)
                self.messenger.follow(message.registries)
                break  # Any further messages are from the old cluster.
        self.flush()

    @override
    def connected(self, member: Member) -> None:
        """Register a new connection if it is to a replica. That replica's first message will say whether it leads."""
        if member.role is Role.REPLICA:
            self._replicas[member.index] = member
            self.requests.connected(member.index, time.monotonic())
            self.flush()

    @override
    def disconnected(self, member: Member) -> None:
        if self._replicas.get(member.index) == member and member.role is Role.REPLICA:
            del self._replicas[member.index]
            self.requests.disconnected(member.index, time.monotonic())
            self.flush()

    @override
    def directory_changed(self, directory: Directory) -> None:
        self.requests.max_payload_bytes = self.messenger.boot.config.max_payload_bytes  # A restart may raise it.
        self.messenger.set_targets(Role.REPLICA, self.messenger.directory.members_of(Role.REPLICA).values())

    @override
    def tick(self, now_s: float) -> None:
        if not self._replicas and (refusal := self._find_version_error()) is not None:
            self.requests.fail_unsent(refusal)
        self.requests.tick(now_s)
        self.messenger.is_leaderless = self.requests.leadership.leaderless_s(now_s) > SILENT_AFTER_S
        self.flush()
