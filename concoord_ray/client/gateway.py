"""The gateway, an actor on the caller's node: a mailbox for ``ObjectRef``s, and a watcher of local processes.

No call passes through the gateway: ``.remote()`` sends its call to the leader like any other call. But Ray resolves a
ref, and lets it be cancelled, only if the ref belongs to a task. So unless the reply comes at once, ``.remote()``
starts a task on the gateway that only waits (``GatewayRole.collect``), and returns that task's ref. When the reply
arrives, the client posts it to the task's *mailbox* (``gateway_connection``), and retains it until the ref has
resolved. If the gateway dies, Ray retries the tasks, and the clients post again.

The gateway is connected to the leader already. So it opens a new client's session while that client is still connecting
to the replicas, which saves two round trips. The client also sends the request itself, and so does not depend on this.
When a client process dies, the gateway expires its session at once, which releases its locks.

An actor prevents its node from scaling down. So a gateway on a node without ensemble members retires when no client is
connected, and a Ray worker disconnects from the gateway when it runs no task that uses the ensemble.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from typing import Any

import msgspec
from typing_extensions import override

from concoord_ray.client.calls import EncodedError, for_reader
from concoord_ray.client.leader_connection import LeaderConnection
from concoord_ray.client.process_watching import Watches
from concoord_ray.client.request_retries import CallOutcome, Failed
from concoord_ray.errors import OutcomeUnknown
from concoord_ray.paxos.messages import Member, Role
from concoord_ray.protocol.client_messages import Reply, Request
from concoord_ray.protocol.commands import NO_SLOT_AFTER, Entry, ExpireSession, encode_message
from concoord_ray.protocol.net.sockets import CLOSE_TIMEOUT_S
from concoord_ray.roles.messaging.member_directory import Boot, Discovery, ProcessInfo, gateway_index
from concoord_ray.roles.messaging.wire import Post, RefUpdate, Result, Serving, ShuttingDown, WatchProcess, WireMessage

# Without this import the first error would load the module, while all clients wait.
from concoord_ray.runtime.pickling.interface.values import decode_exception  # noqa: F401

#: Maximum number of client processes watched, to notice their death at once.
_WATCHED_PROCESSES = 10_000
_POLL_INTERVAL_S = 0.02
#: The interval of the search for orphaned mailboxes.
_SWEEP_INTERVAL_S = 1.0
#: A mailbox is discarded when it has belonged to no connected client for this long.
_ORPHANED_AFTER_S = 15.0
#: The interval of the gateway's ticks while it has no request to the leader.
_IDLE_TICK_S = 0.5
#: A gateway retires after this time without clients. It waits longer for its first client.
_RETIRE_AFTER_S = 2.0
_FIRST_CLIENT_WITHIN_S = 10.0

_ORPHANED = (
    "The process that made this call did not deliver its result: it has ended, or was unreachable. The call may have "
    "been executed; check the object before a retry."
)


class _RefMailbox(msgspec.Struct):
    """Holds one call's result for the ``collect`` task that returns it. The task or the result may arrive first."""

    #: When the mailbox was created, or its client was last seen connected.
    wanted_at_s: float
    client: Member | None = None
    result: Result | None = None
    #: An ObjectRef that keeps the unnamed objects in the result alive.
    token: object = None
    is_ready: asyncio.Event = msgspec.field(default_factory=asyncio.Event)
    #: Set when the mailbox is discarded. It exists only while a ``post`` waits for that.
    is_discarded: asyncio.Event | None = None


class GatewayRole(LeaderConnection):
    """The gateway of one node. It sends requests to the leader only to open sessions and to expire dead clients'."""

    #: What ``collect`` raises for a failed call. The actors' module must not import it, since members load that too.
    error_of_call = EncodedError

    def __init__(self, boot: Boot, process: ProcessInfo, discovery: Discovery) -> None:
        super().__init__(boot, process, discovery)
        self._node_id = process.node_id
        self._mailboxes: dict[str, _RefMailbox] = {}  # By key: the id of the ``collect`` task.
        #: The number of ``collect`` tasks that wait.
        self._collecting = 0
        #: Whether no more results are expected, after a shutdown.
        self._has_left = False
        #: The connected clients, with the time of each one's last ``RefUpdate``.
        self._clients: dict[Member, float] = {}
        self._watches = Watches(_WATCHED_PROCESSES, self._client_died)
        #: Sessions of processes that have died, by the seq of the unanswered ``ExpireSession`` entry for each.
        self._dying: dict[int, int] = {}
        #: The clients whose sessions are being opened, by the seq of each one's request.
        self._opening: dict[int, Member] = {}
        #: The first message to each new client. It is None once the gateway retires.
        self._greeting: Serving | ShuttingDown | None = Serving()
        self._sweep_at_s = 0.0  # When to look next for the mailboxes of clients that have gone.
        self._retire_at_s = time.monotonic() + _FIRST_CLIENT_WITHIN_S
        #: Set when nobody needs this gateway and it accepts no more clients. Its actor then ends.
        self.has_retired = asyncio.Event()

    async def collect(self, key: str) -> Any:
        """Wait for the result posted under ``key``, and return or raise it. Keep the mailbox, as Ray may retry this."""
        mailbox = self._mailbox(key)
        self._collecting += 1  # The gateway does not retire while a task waits.
        try:
            if not self._has_left:  # After the ensemble's shutdown, no more results arrive.
                await mailbox.is_ready.wait()
        finally:
            self._collecting -= 1
        if mailbox.result is None:  # The ensemble has shut down, or the client disappeared without posting.
            raise OutcomeUnknown(_ORPHANED)
        return for_reader(mailbox.result, mailbox.token)  # Stays pickled. ``token`` keeps objects in the result alive.

    async def post(self, key: str, result: Result, token: object) -> None:
        """Deliver a result that contains handles to the ``collect`` task with this key.

        ``token`` is an ObjectRef that keeps the result's unnamed objects alive. Ray counts a reference only if it is
        passed in a Ray call, so such a result cannot come over the client's connection.

        Returns only when the ``collect`` task's ref has resolved, so that Ray retries this call together with
        ``collect`` if the gateway dies before then.
        """
        mailbox = self._mailbox(key)
        mailbox.result = result
        mailbox.token = token
        mailbox.is_discarded = mailbox.is_discarded or asyncio.Event()
        mailbox.is_ready.set()
        await mailbox.is_discarded.wait()  # The mailbox is discarded when the client reports the ref as resolved.

    async def leave(self, following: str = "") -> None:
        """Notify the clients that the ensemble is shutting down, so that they end their calls, and resolve all refs.

        Without this the callers would get Ray's error for a dead actor, which does not say whether a call was executed.
        ``following`` is the id of the ensemble that replaces this ensemble under the same name, if any.
        """
        self._greeting = ShuttingDown(following)  # Clients that connect later get this message too.
        for client in self._clients:
            self.messenger.send(client, self._greeting)
        await self.alone()  # Give the clients a limited time to post their last results and disconnect.
        self._has_left = True  # From now on a ``collect`` without a result raises OutcomeUnknown.
        for mailbox in self._mailboxes.values():  # Retain the results, for ``collect`` tasks that have not started yet.
            mailbox.is_ready.set()

    async def alone(self) -> None:
        """Wait until no client is connected and no ``collect`` task waits, for at most ``CLOSE_TIMEOUT_S``."""
        until_s = time.monotonic() + CLOSE_TIMEOUT_S
        while (self._clients or self._collecting) and time.monotonic() < until_s:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_INTERVAL_S)

    async def stop(self) -> None:
        """Stop watching processes, and close all connections."""
        self._watches.close()
        await super().stop()

    @override
    def connected(self, member: Member) -> None:
        super().connected(member)
        if member.role is Role.CLIENT and self._greeting is not None:
            self._clients[member] = time.monotonic()
            serving = Serving(self.leader, self.requests.leading)
            self.messenger.send(member, serving if self._greeting == Serving() else self._greeting)

    @override
    def disconnected(self, member: Member) -> None:
        super().disconnected(member)
        self._clients.pop(member, None)

    @override
    def receive(self, source: Member, messages: list[WireMessage]) -> None:
        """Handle a client's posted results, ref updates, watch request and session request. Delegate other sources."""
        if source not in self._clients:
            super().receive(source, messages)  # The source is a replica.
            return
        for message in messages:
            if type(message) is Post:
                mailbox = self._mailbox(message.key)
                mailbox.client = source
                mailbox.result = message.result
                mailbox.is_ready.set()
            elif type(message) is RefUpdate:  # The keys of the client's new refs, and of its refs that have resolved.
                self._clients[source] = time.monotonic()
                for key in message.pending:
                    self._mailbox(key).client = source  # A mailbox without a connected client is eventually discarded.
                for key in message.resolved:
                    self._discard(key)
            elif type(message) is WatchProcess:  # The client asks to have its session expired if its process dies.
                self._watches.watch(message)
            elif type(message) is Request:  # A new client asks for its session.
                self._opening[message.entry.seq] = source  # For forwarding the leader's reply.
                self.requests.submit(message, time.monotonic())
                self.flush()

    @override
    def tick(self, now_s: float) -> None:
        """Discard orphaned mailboxes, and retire the gateway if it has been unneeded for ``_RETIRE_AFTER_S``."""
        if now_s >= self._sweep_at_s:
            self._sweep_at_s = now_s + _SWEEP_INTERVAL_S
            self._discard_orphans(now_s)
        if self._clients:
            self._retire_at_s = now_s + _RETIRE_AFTER_S
        elif self._collecting or self._dying or self._shares_node_with_members():  # ``_dying``: sessions to expire.
            self._retire_at_s = max(self._retire_at_s, now_s + _RETIRE_AFTER_S)  # Keep a longer start-up grace period.
        elif now_s >= self._retire_at_s:
            self._greeting = None  # Accept no more clients.
            self.has_retired.set()
        super().tick(now_s)
        if not (self._dying or self._opening):  # No request to expire or open a session needs retries: tick slowly.
            self.messenger.tick_in(_IDLE_TICK_S)

    @override
    def ended(self, outcome: CallOutcome) -> None:
        client = self._opening.pop(outcome.seq, None)
        session = self._dying.pop(outcome.seq, None)
        if client is not None and isinstance(outcome, Reply):
            self.messenger.send(client, outcome)
        elif session is not None and isinstance(outcome, Failed):  # No leader: retry.
            self._client_died(session)

    def _mailbox(self, key: str) -> _RefMailbox:
        """Return the mailbox with this key, which is created if there is none."""
        return self._mailboxes.get(key) or self._mailboxes.setdefault(key, _RefMailbox(time.monotonic()))

    def _discard(self, key: str) -> None:
        mailbox = self._mailboxes.pop(key, None)
        if mailbox is not None:
            mailbox.is_ready.set()
            if mailbox.is_discarded is not None:
                mailbox.is_discarded.set()

    def _discard_orphans(self, now_s: float) -> None:
        """Discard the mailboxes of long-disconnected clients, which would leak, and leave their refs waiting forever.

        A mailbox whose client is unknown may belong to a connected client that has not announced it yet. So it is
        discarded only once every connected client has been heard from since the mailbox was ``_ORPHANED_AFTER_S`` old.
        """
        all_heard_at_s = min(self._clients.values(), default=now_s)
        for key, mailbox in list(self._mailboxes.items()):
            if mailbox.client in self._clients:
                mailbox.wanted_at_s = now_s
                continue
            unwanted_until_s = all_heard_at_s if mailbox.client is None else now_s
            if unwanted_until_s - mailbox.wanted_at_s > _ORPHANED_AFTER_S:
                self._discard(key)

    def _shares_node_with_members(self) -> bool:
        """Return whether the gateway runs on the node that it serves, and members pin that node anyway."""
        nodes = (
            listed.node_id for listed in self.messenger.directory.members if listed.member.role is not Role.GATEWAY
        )
        is_wanted = self.messenger.me.index == gateway_index(self._node_id) and not self.messenger.has_new_secret
        return is_wanted and self._node_id in nodes

    def _client_died(self, session: int) -> None:
        """Ask the leader to end the session of a process that has died."""
        nonce = secrets.randbits(62) + 1
        self._dying[nonce] = session
        expiry = Entry(0, nonce, (), encode_message(ExpireSession(session, NO_SLOT_AFTER)))
        self.requests.submit(Request(expiry), time.monotonic())
        self.messenger.fail_stop.step(self.flush)
