"""Provide what every role needs: connections, the directory, reports to the registries, and ticks.

A role (acceptor, replica or registry) consists of a pure core and a ``Messenger``; clients use one too. The messenger
receives frames and calls the role, which steps its core and sends the core's output. Nothing in between awaits, so no
other step runs between a step and its sends. An error in a step ends the role, see ``fail_stop``.

Members report to the **registries**, which push the **directory** of all members' addresses. A replacement registry has
a higher index but the same **ordinal** (102 replaces 2). A **run** is the ensemble from one start to its stop; each has
new members. An **incarnation** is a member's random id. A **gateway** is a per-node actor that resolves clients' refs.
"""

from __future__ import annotations

import asyncio
import math
import secrets
import time
from collections.abc import Callable, Iterable, Sequence
from functools import partial

from msgspec.structs import replace
from typing_extensions import override

from concoord_ray.errors import StorageError
from concoord_ray.paxos.messages import Member, Role, ordinal_of
from concoord_ray.protocol.client_messages import Burst
from concoord_ray.protocol.executor_results import Sizes
from concoord_ray.protocol.net.frames import Payload
from concoord_ray.protocol.net.handshake import Address, PeerIdentity
from concoord_ray.protocol.net.loop_logs import loop_safe_logger
from concoord_ray.protocol.net.peers import PeerHandler, Peers, Target
from concoord_ray.protocol.net.sockets import CLOSE_TIMEOUT_S
from concoord_ray.protocol.version_compatibility import RELEASE
from concoord_ray.roles.messaging.member_directory import (
    AskDirectory,
    Boot,
    Directory,
    DirectoryCache,
    Discovery,
    MemberReport,
    MembersChanged,
    ProcessInfo,
    Report,
)
from concoord_ray.roles.messaging.wire import URGENT, WireMessage, decode, encode, from_attached, to_payload
from concoord_ray.roles.process.fail_stop import FailStop, exit_broken

logger = loop_safe_logger(__name__)

#: A process that was paused for this many ticks reads its pending messages before it checks any timeout.
PAUSED_TICKS = 5
#: How often a member reports to the registries, and looks for the registries that are not connected.
_REPORT_INTERVAL_S = 0.5
#: Once a member has been silent for this long, another process with the same index may replace it, even if its
#: connection is still open. The silent member's process or node may be paused.
SILENT_AFTER_S = 2.5
#: Time before a member that no registry lists is evicted. Longer than any running member takes to find a restarted
#: registry.
_EVICT_AFTER_S = 60.0
#: This is on the path of every message, and a global is looked up faster than an enum member.
_REGISTRY = Role.REGISTRY


class MessageHandler:
    """Base of the roles and clients: the callbacks of their ``Messenger``. By default they ignore its events."""

    messenger: Messenger

    def receive(self, source: Member, messages: list[WireMessage]) -> None:
        """Handle the messages of one read from a connection."""

    def connected(self, member: Member) -> None:
        """Handle an opened connection."""

    def disconnected(self, member: Member) -> None:
        """Handle a closed connection."""

    def directory_changed(self, directory: Directory) -> None:
        """Handle a directory that a registry has pushed."""

    def tick(self, now_s: float) -> None:
        """Check timeouts. Called every ``tick_interval_s``, if that is set, after pending messages were received."""

    def report(self, report: MemberReport) -> MemberReport:
        """Fill in the role-specific fields of a report for the registries, and return the report."""
        return report

    def broken(self, error: BaseException) -> None:
        """Stop the role: its own code, its disk, or one of its tasks has failed. By default the process ends."""
        exit_broken(self.messenger.me, error)


class Messenger(PeerHandler):
    """The connections, directory and timers of a role."""

    def __init__(
        self,
        boot: Boot,
        process: ProcessInfo | None,
        discovery: Discovery,
        handler: MessageHandler,
        *,
        tick_interval_s: float | None = None,
        incarnation: int | None = None,
    ) -> None:
        """Create a messenger. Clients pass no ``process``, and then neither listen nor report to the registries.

        ``handler.tick`` is called only if ``tick_interval_s`` is given. An acceptor passes the ``incarnation`` that is
        stored in its data. ``boot`` holds the start parameters, and ``discovery`` asks Ray for the registries.
        """
        self.boot = boot
        self.me = Member(boot.role, boot.index, secrets.randbits(63) if incarnation is None else incarnation)
        self._directory_cache = DirectoryCache(SILENT_AFTER_S, _EVICT_AFTER_S)
        #: The time and the content of the last directory that a registry has pushed.
        self._last_push = 0.0, Directory(())
        self._process = process
        self._discovery = discovery
        self._handler = handler
        #: Wraps every callback and task of the event loop, and ends the role at the first error.
        self.fail_stop = FailStop(handler.broken)
        self.peers = Peers(PeerIdentity(boot.ensemble, self.me), boot.secret, boot.config, self)
        self._address: Address | None = None
        #: The connected registries, by index.
        self._registries: dict[int, Member] = {}
        #: Time of each connected registry's last message.
        self._heard_at_s: dict[Member, float] = {}
        #: Set by a client that has long had no leader. The ensemble may have moved, so it asks for the registries.
        self.is_leaderless = False
        #: The registries of a run that has handed over to another cluster. Ignore them while discovery lists them.
        self._departed_registries: set[Member] = set()
        #: Whether the registries that Ray lists next belong to a different run than the previous ones.
        self._has_run_changed = False
        self._first_secret = boot.secret  # If a later run changes the secret, a new gateway supersedes this one.
        self._tick_interval_s = tick_interval_s
        self._ticker: asyncio.TimerHandle | None = None
        self._tick_at_s = -math.inf  # When the next tick is due. A long delay shows that the process was paused.
        self._tasks: list[asyncio.Task[None]] = []
        #: The disk fault for which the role has left the ensemble, if any. ``_leaving`` then ends the process.
        self.fault: StorageError | None = None
        self._leaving: asyncio.Task[None] | None = None

    @property
    def directory(self) -> Directory:
        """The directory, as far as this process has heard."""
        return self._directory_cache.directory

    @property
    def has_new_secret(self) -> bool:
        """Whether the ensemble's secret has changed since this process started.

        A gateway's name depends on the secret. So a gateway then leaves its directory entry to a new gateway, and only
        serves its existing clients.
        """
        return self.boot.secret != self._first_secret

    @property
    def listed(self) -> Directory:
        """The last directory that a registry has pushed; empty if there was no push within ``SILENT_AFTER_S``.

        Unlike ``directory``, it does not include members that the registry no longer lists.
        """
        pushed_at_s, directory = self._last_push
        return directory if time.monotonic() - pushed_at_s < SILENT_AFTER_S else Directory(())

    async def start(self) -> None:
        """Start to listen, to find the registries, and to tick."""
        if self._process is not None:
            self._address = await self.peers.listen(self._process.host, self._process.ports)
        self._tasks = [self.fail_stop.watch(asyncio.get_running_loop().create_task(self._registry_loop()))]
        if self._tick_interval_s is not None:
            self._set_ticker(self._tick_interval_s)

    async def stop(self) -> None:
        """Stop ticking and close every connection."""
        if self._ticker is not None:
            self._ticker.cancel()
            self._ticker = None
        for task in self._tasks:
            task.cancel()
        cancelled = [task for task in self._tasks if task is not asyncio.current_task()]
        if cancelled:  # Cancelled tasks need further iterations of the loop, which may be closed next.
            await asyncio.wait(cancelled, timeout=CLOSE_TIMEOUT_S)
        await self.peers.close()

    def end(self, error: BaseException) -> None:
        """End the process after an error that the role must not survive; Ray restarts it.

        After a ``StorageError`` the role closes its connections at once, so that its peers see it leave. But the
        process ends only after ``disk_retry_s``, to limit the rate of restarts, since a disk fault lasts for a while.
        """
        if not isinstance(error, StorageError):
            exit_broken(self.me, error)  # This exits the process at once.
        if self.fault is None:  # Only the first disk fault starts the delayed exit.
            self.fault = error
            logger.critical("%s leaves: %s", self.me, error)
            self._leaving = asyncio.get_running_loop().create_task(self._leave(error))

    async def _leave(self, error: StorageError) -> None:
        try:
            await self.stop()
        except Exception:  # The process ends in any case, and that closes its connections.
            logger.exception("%s did not shut down cleanly", self.me)
        await asyncio.sleep(self.boot.config.disk_retry_s)
        exit_broken(self.me, error)

    def tick_in(self, delay_s: float) -> None:
        """Move the next tick to this many seconds from now, unless it is overdue. Later ticks are as usual again."""
        if self._ticker is not None and not self.was_paused(time.monotonic()):
            self._ticker.cancel()
            self._set_ticker(delay_s)

    def was_paused(self, now_s: float) -> bool:
        """Return whether the next tick is long overdue, because the process was paused or the machine is busy."""
        return now_s - self._tick_at_s > (PAUSED_TICKS - 1) * (self._tick_interval_s or 0.0)

    def local_report(self) -> MemberReport:
        """Return this member's report for the registries and the status, with the fields that its role adds."""
        if self._address is None or self._process is None:
            raise RuntimeError(f"{self.me} does not listen yet")
        report = MemberReport(
            member=self.me,
            address=self._address,
            node_id=self._process.node_id,
            pid=self._process.pid,
            release=RELEASE,
            unreached=self.peers.unreached(),  # The dialed members whose ports do not answer.
            limits=self.peers.limits,  # The share of the connection limit that is in use.
            certificates=self.peers.certificates,  # The validity periods of the TLS certificates.
        )
        return self._handler.report(report)

    def describe_registries(self) -> str:
        """Return a text for error messages: each registry's last known address, and whether it answers."""
        known = {ordinal_of(member.index): address for member, address in self.peers.targets(Role.REGISTRY).items()}
        connected = set(map(ordinal_of, self._registries))
        texts = []
        for index in range(self.boot.config.registries):
            where = f"at {known[index]}" if index in known else "whose address Ray does not know"
            answers = "answers, but lists no replica" if index in connected else "does not answer"
            texts.append(f"registry {index}, {where}, {answers}")
        return "; ".join(texts)

    def learn(self, source: Member, directory: Directory) -> None:
        """Merge a directory from a registry or another member."""
        if source.role is Role.REGISTRY:
            self._last_push = time.monotonic(), directory
        self._directory_cache.merge(source, directory, time.monotonic(), self.peers.is_connected)
        self._handler.directory_changed(directory)

    def follow(self, registries: Sequence[tuple[Member, Address]]) -> None:
        """Disconnect from a run that has handed the ensemble over, and connect to its successor's registries."""
        left = self.peers.targets(Role.REGISTRY).keys() - dict(registries).keys()
        if left:  # A duplicate ``Moved`` must not clear the set.
            self._departed_registries = left
        self._reset_members()
        self.peers.set_targets(Role.REGISTRY, (Target(member, address) for member, address in registries))

    def send(self, to: Member, message: WireMessage) -> None:
        """Send a message; it is lost if the member is not connected."""
        self.peers.send(to, to_payload(message), urgent=type(message) in URGENT)

    def report_to_registries(self) -> None:
        """Send this member's report to all registries now, so that the directory lists it. Clients do not report."""
        if self._process is None or self.has_new_secret:  # A gateway from before a change of secret is superseded.
            return
        # The registries push every report to every process, so omit the fields that only the status command needs.
        short = replace(
            self.local_report(),
            quarantined=(),
            memory_warning="",
            load=None,
            divergences=(),
            unreached=(),
            limits={},
            sizes=Sizes(),
            polling="",
            state_notes=(),
            state_warnings=(),
        )
        report = encode(Report(short))
        for registry in self._registries.values():
            self.peers.send(registry, report)

    def set_targets(self, role: Role, members: Iterable[Member]) -> None:
        """Stay connected to ``members``, at their last known addresses, and to no other member of ``role``."""
        known = self.peers.targets(role)
        targets = []
        for member in members:
            listed = self.directory.find(role, member.index)
            if listed is not None and listed.member == member:
                targets.append(Target(member, listed.address))
            elif member in known:
                targets.append(Target(member, known[member]))
        self.peers.set_targets(role, targets)

    @override
    def peer_connected(self, member: Member) -> None:
        self.fail_stop.step(self._opened, member)

    @override
    def received_from_peer(self, member: Member, payloads: list[Payload]) -> None:
        """Decode a member's payloads, and pass the messages to the role. Drop payloads that cannot be decoded."""
        if self.fail_stop.is_poisoned:  # A step has failed. This inlines ``FailStop.step``, which is on the hot path.
            return
        if member.role is _REGISTRY:
            self._heard_at_s[member] = time.monotonic()  # A silent registry is looked up again in Ray.
        messages: list[WireMessage] = []
        try:
            for payload in payloads:
                try:
                    message = decode(payload) if isinstance(payload, bytes) else from_attached(payload)
                except (ValueError, RecursionError) as error:  # This includes msgspec's errors and invalid UTF-8.
                    logger.warning("%s: dropped a frame of %d bytes from %s: %s", self.me, len(payload), member, error)
                    continue
                if type(message) is Directory:
                    self.learn(member, message)  # Merge it into the local directory.
                elif type(message) is Burst:  # Several small calls or replies in one frame.
                    messages += message.messages
                elif type(message) is AskDirectory:  # From a client that cannot find the registries.
                    self.send(member, self.directory)
                else:
                    messages.append(message)
            if messages:
                self._handler.receive(member, messages)
        except Exception as error:
            self.fail_stop.step_failed(error)

    @override
    def peer_drained(self, then: Callable[[], None]) -> None:
        self.fail_stop.step(then)

    @override
    def peer_disconnected(self, member: Member) -> None:
        self.fail_stop.step(self._closed, member)

    def _opened(self, member: Member) -> None:
        if member.role is Role.REGISTRY:
            self._registries[member.index] = member
            self._heard_at_s[member] = time.monotonic()
            self.report_to_registries()
        self._handler.connected(member)

    def _closed(self, member: Member) -> None:
        if member.role is Role.REGISTRY and not self.peers.is_connected(member):
            self._heard_at_s.pop(member, None)
            if self._registries.get(member.index) == member:
                del self._registries[member.index]
        self._handler.disconnected(member)

    async def _registry_loop(self) -> None:
        """Stay connected to every registry, and report to each regularly.

        If a registry is silent, ask Ray for its address even while its connection is open. It may have been restarted
        on another node.
        """
        while True:
            self.report_to_registries()
            began_s = time.monotonic()
            if self.is_leaderless or self._is_any_registry_silent(began_s):  # With no leader, the run may have moved.
                await self._look_for_registries()
                if self._process is None:  # This is a client.
                    self._ask_replicas()  # Their directories list the registries too, and a client may lack Ray.
            await asyncio.sleep(max(0.0, began_s + _REPORT_INTERVAL_S - time.monotonic()))

    def _is_any_registry_silent(self, now_s: float) -> bool:
        """Return whether some ordinal has no registry that was heard from recently. A registry counts itself."""
        silent_before_s = now_s - SILENT_AFTER_S
        heard = {
            ordinal_of(registry.index)
            for registry in self._registries.values()
            if self._heard_at_s[registry] >= silent_before_s
        }
        if self.me.role is Role.REGISTRY:
            heard.add(ordinal_of(self.me.index))
        return not heard.issuperset(range(self.boot.config.registries))

    def _ask_replicas(self) -> None:
        """Ask all connected replicas for their directory: a client may have no other way to find a new registry."""
        for member in self.peers.members():
            if member.role is Role.REPLICA:
                self.send(member, AskDirectory())

    async def _look_for_registries(self) -> None:
        """Ask Ray for the registries' current addresses, and connect. If Ray cannot reach one, keep its last address.

        If a new run has replaced the ensemble's members, adopt its parameters and drop the old run's members.
        """
        try:
            answering = await self._discovery.registries()
        except MembersChanged as change:
            self._has_run_changed = True
            self._adopt(change.boot or self.boot)
            await self._look_for_registries()  # The second call returns the new run's registries.
            return
        except Exception as error:  # Ray raises various errors while its GCS is away.
            logger.warning("%s cannot ask Ray for the registries (%s); trying again", self.me, error)
            return
        named = {
            Member(Role.REGISTRY, index, incarnation): address for index, (address, incarnation) in answering.items()
        }
        if not named or not self._departed_registries.isdisjoint(named):
            return  # None answered, or Ray still lists a run that has handed the ensemble over to another cluster.
        if self._has_run_changed and named.keys().isdisjoint(self.peers.targets(Role.REGISTRY)):
            self._reset_members()  # Not needed if we already dial the new registries, after the old leader's redirect.
        self._has_run_changed = False
        self._connect_to_registries(named)

    def _connect_to_registries(self, named: dict[Member, Address]) -> None:
        """Connect to the registries that Ray has listed, and to the known ones that no listed registry replaces."""
        newest_index = {ordinal_of(index): index for index in sorted(registry.index for registry in named)}
        targets = []
        for registry, address in self.peers.targets(Role.REGISTRY).items():
            if registry.index > newest_index.get(ordinal_of(registry.index), -1):
                targets.append(Target(registry, address))  # Ray listed no replacement, so the address may still work.
        for registry, address in named.items():
            has_local_index = self.me.role is Role.REGISTRY and registry.index == self.me.index
            if not has_local_index:  # A registry does not dial itself, or an earlier incarnation of itself.
                targets.append(Target(registry, address))
        self.peers.set_targets(Role.REGISTRY, targets)

    def _adopt(self, boot: Boot) -> None:
        """Adopt the parameters of another run, and reconnect if the secret or the frame limit has changed."""
        before = self.boot
        self.boot = boot
        if (before.secret, before.config.max_frame_bytes) != (boot.secret, boot.config.max_frame_bytes):
            self.peers.renew(boot.secret, boot.config.max_frame_bytes)
            self._reset_members(retains_gateways=before.secret == boot.secret)

    def _reset_members(self, *, retains_gateways: bool = True) -> None:
        """Disconnect from all members, and clear the directory. Gateways normally stay: they belong to their nodes."""
        gateways = tuple(report for report in self.directory.members if report.member.role is Role.GATEWAY)
        self.peers.set_targets(Role.REGISTRY, ())
        self._directory_cache = DirectoryCache(SILENT_AFTER_S, _EVICT_AFTER_S)
        self.learn(self.me, Directory(gateways if retains_gateways else ()))

    def _set_ticker(self, delay_s: float) -> None:
        self._tick_at_s = time.monotonic() + delay_s
        self._ticker = asyncio.get_running_loop().call_later(delay_s, self.fail_stop.step, self._tick)

    def _tick(self, *, has_received: bool = False) -> None:
        interval_s = self._tick_interval_s
        now_s = time.monotonic()
        assert interval_s is not None
        if self.was_paused(now_s) and not has_received:  # Read the sockets before any peer is suspected of silence.
            tick = partial(self._tick, has_received=True)
            self._ticker = asyncio.get_running_loop().call_later(interval_s / 4, self.fail_stop.step, tick)
        else:
            self._set_ticker(interval_s)
            self._handler.tick(now_s)
