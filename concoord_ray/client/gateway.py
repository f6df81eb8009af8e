"""The gateway, an actor on the caller's node: a mailbox for ``ObjectRef``s, and a watcher of local processes.

No call passes through the gateway: ``.remote()`` sends its call to the leader like any other call. But Ray resolves a
ref, and lets it be cancelled, only if the ref belongs to a task. So unless the reply comes at once, ``.remote()``
starts a task on the gateway that only waits (``GatewayRole.collect``), and returns that task's ref. When the reply
arrives, the client posts it to the task (``GatewayClient``). The client stores the result until the ref has resolved.
If the gateway dies, Ray runs the tasks again, and the clients post again.

The gateway is connected to the leader already. So it opens the session of a new client, while that is still connecting
to the replicas, which saves two round trips. The client repeats the request itself, and so does not depend on this.

An actor keeps its node from scaling down. So a gateway on a node without members retires when no client is connected,
and a Ray worker disconnects from the gateway when it runs no task that uses the ensemble.
"""

from __future__ import annotations

import asyncio
import logging
import os
import secrets
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from typing_extensions import override

from concoord_ray.client.calls import PendingCall, for_reader, has_handles, portable
from concoord_ray.client.leader_connection import LeaderClient
from concoord_ray.client.session import Ending, Failed
from concoord_ray.errors import FrameTooLarge, OutcomeUnknown
from concoord_ray.net.sockets import CLOSE_TIMEOUT_S, is_here
from concoord_ray.paxos.messages import Member, Role
from concoord_ray.protocol.client_messages import Reply, Request
from concoord_ray.protocol.commands import NO_SLOT_AFTER, Entry, ExpireSession, encode_message
from concoord_ray.roles.member_directory import Boot, Discovery, ProcessInfo, gateway_index
from concoord_ray.roles.messenger import Messenger
from concoord_ray.roles.wire import Post, RefUpdate, Result, Serving, ShuttingDown, WatchProcess, WireMessage

logger = logging.getLogger(__name__)

#: Maximum number of client processes watched, to notice their death at once.
_WATCHED_PROCESSES = 10_000
_POLL_INTERVAL_S = 0.02
#: Longest interval between a client's ``RefUpdate`` messages, and the interval of the gateway's search for orphaned
#: mailboxes.
_UPDATE_INTERVAL_S = 1.0
#: A mailbox is discarded when it has belonged to no connected client for this long.
_ORPHANED_AFTER_S = 15.0
#: The interval of the gateway's ticks while it has no request to the leader.
_IDLE_TICK_S = 0.5
#: An upper bound for the size of a key in a message.
_KEY_BYTES = 64
#: Time that an idle client stays connected.
_LINGER_S = 1.0
#: A gateway retires after this time without clients. It waits longer for its first client.
_RETIRE_AFTER_S = 2.0
_FIRST_CLIENT_WITHIN_S = 10.0

_ORPHANED = (
    "The process that made this call did not deliver its result: it has ended, or was unreachable. The call may have "
    "been executed; check the object before a retry."
)


class _Mailbox(msgspec.Struct):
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


class GatewayRole(LeaderClient):
    """The gateway of one node. It sends requests to the leader only to open sessions, and to end those of the dead."""

    def __init__(self, boot: Boot, process: ProcessInfo, discovery: Discovery) -> None:
        super().__init__(boot, process, discovery)
        self._node_id = process.node_id
        self._mailboxes: dict[str, _Mailbox] = {}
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
        self._sweep_at_s = 0.0
        self._retire_at_s = time.monotonic() + _FIRST_CLIENT_WITHIN_S
        #: Set when nobody needs this gateway and it accepts no more clients. Its actor then ends.
        self.has_retired = asyncio.Event()

    async def collect(self, key: str) -> Any:
        """Wait for the result that is posted under a key. Safe to repeat until the client has seen the ref resolve."""
        mailbox = self._mailbox(key)
        self._collecting += 1
        try:
            if not self._has_left:
                await mailbox.is_ready.wait()
        finally:
            self._collecting -= 1
        if mailbox.result is None:
            raise OutcomeUnknown(_ORPHANED)
        return for_reader(mailbox.result, mailbox.token)

    async def post(self, key: str, result: Result, token: object) -> None:
        """Deliver a result that contains handles to the ``collect`` task with this key.

        ``token`` is an ObjectRef that keeps the result's unnamed objects alive. Ray counts a reference only if it is
        passed in a Ray call, so such a result cannot come over the client's connection.

        Returns only when the ``collect`` task's ref has resolved. If the gateway dies before that, Ray therefore runs
        this call again, together with ``collect``.
        """
        mailbox = self._mailbox(key)
        mailbox.result = result
        mailbox.token = token
        mailbox.is_discarded = mailbox.is_discarded or asyncio.Event()
        mailbox.is_ready.set()
        await mailbox.is_discarded.wait()

    async def leave(self, following: str = "") -> None:
        """Have the clients end their calls, since the ensemble is being shut down, and resolve all refs.

        Without this the callers would get Ray's error for a dead actor, which does not say whether a call was executed.
        ``following`` is the id of the ensemble that takes the name, if any.
        """
        self._greeting = ShuttingDown(following)
        for client in self._clients:
            self.messenger.send(client, self._greeting)
        await self.alone()
        self._has_left = True
        for mailbox in self._mailboxes.values():  # Results stay, for tasks that are still on their way.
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
            serving = Serving(self.leader, self.requests.leading, has_receipts=True)
            self.messenger.send(member, serving if self._greeting == Serving() else self._greeting)

    @override
    def disconnected(self, member: Member) -> None:
        super().disconnected(member)
        self._clients.pop(member, None)

    @override
    def receive(self, source: Member, messages: list[WireMessage]) -> None:
        if source not in self._clients:
            super().receive(source, messages)
            return
        for message in messages:
            if type(message) is Post:
                mailbox = self._mailbox(message.key)
                mailbox.client = source
                mailbox.result = message.result
                mailbox.is_ready.set()
            elif type(message) is RefUpdate:
                self._clients[source] = time.monotonic()
                for key in message.pending:
                    self._mailbox(key).client = source
                for key in message.resolved:
                    self._discard(key)
            elif type(message) is WatchProcess:
                self._watches.watch(message)
            elif type(message) is Request:
                self._opening[message.entry.seq] = source
                self.requests.submit(message, time.monotonic())
                self.perform()

    @override
    def tick(self, now_s: float) -> None:
        if now_s >= self._sweep_at_s:
            self._sweep_at_s = now_s + _UPDATE_INTERVAL_S
            self._discard_orphans(now_s)
        if self._clients:
            self._retire_at_s = now_s + _RETIRE_AFTER_S
        elif self._collecting or self._dying or self._is_beside_members():
            self._retire_at_s = max(self._retire_at_s, now_s + _RETIRE_AFTER_S)
        elif now_s >= self._retire_at_s:
            self._greeting = None
            self.has_retired.set()
        super().tick(now_s)
        if not (self._dying or self._opening):
            self.messenger.tick_in(_IDLE_TICK_S)

    @override
    def ended(self, ending: Ending) -> None:
        client = self._opening.pop(ending.seq, None)
        session = self._dying.pop(ending.seq, None)
        if client is not None and isinstance(ending, Reply):
            self.messenger.send(client, ending)
        elif session is not None and isinstance(ending, Failed):  # No leader: retry.
            self._client_died(session)

    def _mailbox(self, key: str) -> _Mailbox:
        return self._mailboxes.get(key) or self._mailboxes.setdefault(key, _Mailbox(time.monotonic()))

    def _discard(self, key: str) -> None:
        mailbox = self._mailboxes.pop(key, None)
        if mailbox is not None:
            mailbox.is_ready.set()
            if mailbox.is_discarded is not None:
                mailbox.is_discarded.set()

    def _discard_orphans(self, now_s: float) -> None:
        """Discard the ``_Mailbox`` of each call whose client has long been disconnected.

        A mailbox whose client is unknown may belong to a connected client that has not announced it yet. So it is
        discarded only once every connected client has been heard from since the mailbox was ``_ORPHANED_AFTER_S`` old.
        """
        all_heard_at_s = min(self._clients.values(), default=now_s)
        for key, mailbox in list(self._mailboxes.items()):
            if mailbox.client in self._clients:
                mailbox.wanted_at_s = now_s
            elif (all_heard_at_s if mailbox.client is None else now_s) - mailbox.wanted_at_s > _ORPHANED_AFTER_S:
                self._discard(key)

    def _is_beside_members(self) -> bool:
        """Return whether the gateway runs on the node that it serves, and members keep that node from scaling down."""
        nodes = (each.node_id for each in self.messenger.directory.members if each.member.role is not Role.GATEWAY)
        is_wanted = self.messenger.me.index == gateway_index(self._node_id) and not self.messenger.has_new_secret
        return is_wanted and self._node_id in nodes

    def _client_died(self, session: int) -> None:
        nonce = secrets.randbits(62) + 1
        self._dying[nonce] = session
        expiry = Entry(0, nonce, (), encode_message(ExpireSession(session, NO_SLOT_AFTER)))
        self.requests.submit(Request(expiry), time.monotonic())
        self.messenger.fail_stop.step(self.perform)


class GatewayClient:
    """A process's side of its node's gateway. Runs on the client's loop; other threads may read its attributes."""

    def __init__(self, node: Messenger, index: int | None) -> None:
        """``index`` is the index of the gateway. With None, the client uses any gateway on this machine."""
        self._node = node
        self._index = index
        #: The gateway, while this process is connected to it. The gateway does not retire meanwhile.
        self.member: Member | None = None
        #: ``Serving.has_receipts`` of the last gateway.
        self.has_receipts = False
        #: The client's parameters when it connected to ``member``. The name of that gateway's actor follows from them.
        self.boot = node.boot
        #: The calls whose refs have not resolved, by key.
        self.calls: dict[str, PendingCall] = {}
        #: The keys of those ``calls`` whose results go to the gateway by a Ray call, and not over the connection.
        self._sent_by_ray: set[str] = set()
        #: The keys whose results are still to be posted, and the keys that the gateway has not been told of.
        self._to_post: deque[str] = deque()
        self._to_announce: list[str] = []
        #: The keys of refs that have resolved, to their results or to errors of Ray. Any thread appends.
        self.resolved: deque[str] = deque()
        self._update_at_s = 0.0
        self._session = 0
        #: When this process disconnects unless it uses the gateway again; None if it has disconnected.
        self._idle_at_s: float | None = time.monotonic() + _LINGER_S

    def use(self) -> None:
        """Connect to the gateway, or postpone the idle disconnect if this process is connected already."""
        was_idle = self._idle_at_s is None
        self._idle_at_s = time.monotonic() + _LINGER_S
        if was_idle:
            self.dial()

    def dial(self) -> None:
        """Connect to the gateway that the directory lists, unless this process is idle.

        A gateway of an earlier secret is no longer listed, but has this process's refs. So the connection to it stays.
        """
        if self.member is not None and self.boot.secret != self._node.boot.secret:
            return
        gateways = [each for each in self._node.directory.members if each.member.role is Role.GATEWAY]
        if self._index is None:
            self._index = next((each.member.index for each in gateways if is_here(each.address.host)), None)
        own = [each.member for each in gateways if each.member.index == self._index]
        self._node.aim(Role.GATEWAY, [] if self._idle_at_s is None else own)

    def served_by(self, gateway: Member) -> None:
        """Start to use a gateway that has accepted this process's connection.

        The gateway may be new. So it is sent this process's pid, and the keys and results of all unresolved refs.
        """
        self.boot = self._node.boot
        self.member = gateway
        self._to_announce = list(self.calls)
        self._to_post = deque(key for key, call in self.calls.items() if call.ending is not None)
        self.watch(self._session)
        self._send_posts()

    def watch(self, session: int) -> None:
        """Have the gateway end this session if the process dies. A gateway on another machine cannot do that."""
        self._session = session
        address = self._node.peers.targets(Role.GATEWAY).get(self.member) if self.member and session else None
        started = start_time(os.getpid()) if address is not None and is_here(address.host) else None
        if self.member is not None and started is not None:
            self._node.send(self.member, WatchProcess(session, os.getpid(), started))

    def add(self, key: str, call: PendingCall, send_by_ray: Callable[[], object] | None = None) -> None:
        """When the call ends, send its result to the gateway's ``collect`` task whose task id is ``key``.

        If the result contains handles, ``send_by_ray`` is called instead. It must deliver the result by a Ray call of
        ``GatewayRole.post``.
        """

        def ended(call: PendingCall) -> None:
            if send_by_ray is not None and call.ending is not None and has_handles(call.ending):
                self._sent_by_ray.add(key)
                send_by_ray()
            else:
                self._to_post.append(key)
                self._send_posts()

        self.calls[key] = call
        self._to_announce.append(key)
        if call.ending is None:
            call.on_end = ended
        else:
            ended(call)

    def tick(self, now_s: float, *, is_busy: bool) -> None:
        """Tell the gateway which refs are new and which have resolved.

        Disconnect if this process has been idle for a while.
        """
        if is_busy or self.calls:
            self.use()
        elif self._idle_at_s is not None and now_s >= self._idle_at_s:
            self._idle_at_s = self.member = None
            self.dial()
        resolved = [self.resolved.popleft() for _ in range(len(self.resolved))]
        self._sent_by_ray.difference_update(resolved)
        for key in resolved:
            if self.calls.pop(key, None) is None:  # ``add`` has not run for this key yet: retry at the next tick.
                self.resolved.append(key)
        pending = [key for key in self._to_announce if key in self.calls]
        self._to_announce = []
        if self.member is not None and (pending or resolved or now_s >= self._update_at_s):
            self._update_at_s = now_s + _UPDATE_INTERVAL_S
            step = max(1, self._node.boot.config.max_payload_bytes // (2 * _KEY_BYTES))
            for at in range(0, max(len(pending), len(resolved), 1), step):
                self._node.send(self.member, RefUpdate(pending[at : at + step], resolved[at : at + step]))

    def _send_posts(self) -> None:
        """Send queued results to the gateway until the send buffer is full, and continue when the buffer has room."""
        while self._to_post and self.member is not None:
            if not self._node.peers.has_room(self.member):
                self._node.peers.when_room(self.member, self._send_posts)
                return
            key = self._to_post.popleft()
            call = self.calls.get(key)
            if call is not None and call.ending is not None and key not in self._sent_by_ray:
                try:
                    self._node.send(self.member, Post(key, portable(call.ending)))
                except FrameTooLarge as error:  # The error of an ObjectRef argument can have any size.
                    self._node.send(self.member, Post(key, portable(Failed(0, 0, error))))


def start_time(pid: int) -> int | None:
    """Return a process's start time in clock ticks since boot; None if there is no such process, or no way to know."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return None
    return int(stat.rpartition(")")[2].split()[19])


class _Watched(NamedTuple):
    descriptor: int
    watch: WatchProcess


class Watches:
    """The client processes that one gateway watches. ``died`` is called with the session of each that dies.

    A killed process sends nothing, so its locks would stay held for its session's TTL. But the kernel makes a
    process's pidfd readable when the process ends. So each client tells its node's gateway its pid.

    Invariant: ``died`` is called only if the client's process has certainly ended. A process is watched only if its
    start time is the one that the client reported, so neither a reused pid nor a pid of another namespace is mistaken
    for the client. If a process cannot be watched, its session ends with its TTL.
    """

    def __init__(self, limit: int, died: Callable[[int], None]) -> None:
        self._limit = limit
        self._died = died
        self._watched: dict[int, _Watched] = {}

    def watch(self, watch: WatchProcess) -> None:
        """Start to watch a client's process, so that ``died`` is called with its session when the process ends.

        If the process is watched already, the new session replaces the earlier session.
        """
        known = self._watched.get(watch.pid)
        if known is not None and known.watch.started == watch.started:
            self._watched[watch.pid] = known._replace(watch=watch)
            return
        if not hasattr(os, "pidfd_open") or (known is None and len(self._watched) >= self._limit):
            return
        try:
            descriptor = os.pidfd_open(watch.pid)
        except OSError as error:
            logger.info("process %d cannot be watched (%s); its session ends with its TTL", watch.pid, error)
            return
        if start_time(watch.pid) != watch.started:
            os.close(descriptor)
            return
        if known is not None:  # That process has died, and its pid is already used again.
            self._ended(watch.pid)
        self._watched[watch.pid] = _Watched(descriptor, watch)
        asyncio.get_running_loop().add_reader(descriptor, self._ended, watch.pid)

    def close(self) -> None:
        """Stop watching all processes."""
        for watched in self._watched.values():
            asyncio.get_running_loop().remove_reader(watched.descriptor)
            os.close(watched.descriptor)
        self._watched.clear()

    def _ended(self, pid: int) -> None:
        descriptor, watch = self._watched.pop(pid)
        asyncio.get_running_loop().remove_reader(descriptor)
        os.close(descriptor)
        logger.info("process %d has died; its session %d ends", pid, watch.session)
        self._died(watch.session)
