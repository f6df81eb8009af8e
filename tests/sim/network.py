"""A message network between members, for consensus alone; whole roles speak over ``tcp``.

``DATAGRAM`` loses, duplicates and reorders: the worst that the protocol allows. ``CONNECTION`` is what TCP gives: in
order and reliable while a connection is up, both ends told when it opens or closes, messages in flight lost then.
Messages are bytes, so that no two hosts ever share an object.

**Routes** between hosts can be broken. A **cut** route loses what is sent over it, a **clogged** one holds it until it
is unclogged. Faults overlap freely: a route is cut as long as any cut covers it. Faults hold for hosts, not for
members: a member that restarts as a new incarnation is still behind the same partition.

**Connections** are duplex streams, one per pair of members. Each end has its own belief. An end closes when its peer's
close reaches it, when it notices that the route is cut, or by itself; only when both ends are closed is the pair
connected anew. So no message of an old connection is ever seen in a new one.
"""

from __future__ import annotations

import re
import zlib
from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from typing import Protocol

from concoord_ray.paxos.messages import Member, SnapshotChunk
from concoord_ray.roles.messaging.wire import encode
from tests.sim.clock import Scheduler, to_ns
from tests.sim.host import Host
from tests.sim.trace import Trace

Route = tuple[str, str]


class Routes:
    """The state of all routes between hosts. A host always reaches itself."""

    def __init__(self, now_ns: Callable[[], int], on_change: Callable[[], None]) -> None:
        self._now_ns = now_ns
        self._on_change = on_change
        self._cuts: dict[int, frozenset[Route]] = {}
        self._clogs: dict[int, frozenset[Route]] = {}
        self._cut: frozenset[Route] = frozenset()
        self._severed_since_ns: dict[Route, int] = {}
        self._next_fault = 0

    @property
    def are_whole(self) -> bool:
        """Whether no route is cut or clogged."""
        return not self._cuts and not self._clogs

    def is_cut(self, source: str, target: str) -> bool:
        return (source, target) in self._cut

    def cut_since_ns(self, one: str, other: str) -> int | None:
        """Return since when the two have been cut in some direction without a break; None if they are not."""
        return self._severed_since_ns.get((min(one, other), max(one, other)))

    def is_clogged(self, source: str, target: str) -> bool:
        return any((source, target) in routes for routes in self._clogs.values())

    def is_clear(self, one: str, other: str) -> bool:
        """Neither cut nor clogged in either direction: what a new connection needs."""
        return self.cut_since_ns(one, other) is None and not (
            self.is_clogged(one, other) or self.is_clogged(other, one)
        )

    def cut(self, routes: Iterable[Route]) -> int:
        """Cut these directed routes; the number names the fault for ``repair``."""
        return self._add(self._cuts, routes)

    def clog(self, routes: Iterable[Route]) -> int:
        """Hold everything on these directed routes; the number names the fault for ``repair``."""
        return self._add(self._clogs, routes)

    def partition(self, *groups: Sequence[str]) -> int:
        """Cut every route between hosts of different groups, in both directions."""
        return self.cut(
            (source, target)
            for group in groups
            for other in groups
            if group is not other
            for source in group
            for target in other
        )

    def repair(self, fault: int) -> None:
        """End one cut or clog. Harmless if it has ended."""
        self._cuts.pop(fault, None)
        self._clogs.pop(fault, None)
        self._changed()

    def repair_all(self) -> None:
        self._cuts.clear()
        self._clogs.clear()
        self._changed()

    def _add(self, faults: dict[int, frozenset[Route]], routes: Iterable[Route]) -> int:
        self._next_fault += 1
        faults[self._next_fault] = frozenset(route for route in routes if route[0] != route[1])
        self._changed()
        return self._next_fault

    def _changed(self) -> None:
        now_ns, before = self._now_ns(), self._severed_since_ns
        self._cut = frozenset[Route]().union(*self._cuts.values())
        severed = {(min(route), max(route)) for route in self._cut}
        self._severed_since_ns = {pair: before.get(pair, now_ns) for pair in severed}
        self._on_change()


Pair = tuple[Member, Member]


def _pair(one: Member, other: Member) -> Pair:
    return (one, other) if one <= other else (other, one)


class _Pipe:
    """One direction: items in order, each with the earliest time at which it may arrive. ``None`` is the close."""

    __slots__ = ("free_ns", "queue", "scheduled")

    def __init__(self) -> None:
        self.queue: deque[tuple[int, bytes | None]] = deque()
        self.scheduled = False
        #: The time when everything sent has left.
        self.free_ns = 0


class _Connection:
    """Two pipes, the open ends, and the closed ends whose members do not know it yet."""

    def __init__(self, pair: Pair, hosts: tuple[str, str]) -> None:
        self.pair = pair
        self.host_of = dict(zip(pair, hosts, strict=True))
        self.pipe_to = {member: _Pipe() for member in pair}
        #: Pipes of urgent messages, which overtake others if the bandwidth is limited.
        self.urgent_pipe_to = {member: _Pipe() for member in pair}
        #: True once the member knows that its end is connected: only then may it send.
        self.ends: dict[Member, bool] = dict.fromkeys(pair, False)
        self.untold: dict[Member, None] = {}

    def drop(self, to: Member) -> None:
        """Lose the messages on their way to one end."""
        self.pipe_to[to].queue.clear()
        self.urgent_pipe_to[to].queue.clear()

    def peer(self, member: Member) -> Member:
        return self.pair[1] if member == self.pair[0] else self.pair[0]


@dataclass(frozen=True, slots=True)
class Position:
    """A place in what one end of a connection sends: implements ``messaging.peer_sender.SendProgress``."""

    connection: _Connection
    to: Member
    free_ns: int
    scheduler: Scheduler

    @property
    def has_passed(self) -> bool:
        return self.to not in self.connection.ends or self.scheduler.now_ns >= self.free_ns


class Connections:
    """All connections of a network."""

    def __init__(self, network: Network) -> None:
        self._network = network
        self._wanted: dict[Pair, dict[Member, None]] = {}
        self._current: dict[Pair, _Connection] = {}
        self._opening: dict[Pair, None] = {}

    def connect(self, member: Member, peer: Member) -> None:
        self._wanted.setdefault(_pair(member, peer), {})[member] = None
        self._open_soon(_pair(member, peer))

    def is_open(self, member: Member, peer: Member) -> bool:
        connection = self._current.get(_pair(member, peer))
        return connection is not None and connection.ends.get(member, False)

    def waiting_bytes(self, member: Member, peer: Member) -> int:
        connection = self._current.get(_pair(member, peer))
        if connection is None:
            return 0
        waiting_ns = connection.pipe_to[peer].free_ns - self._network.scheduler.now_ns
        return max(0, round(waiting_ns * self._network.profile.bytes_per_s / 1e9))

    def send_position(self, member: Member, peer: Member) -> Position | None:
        connection = self._current.get(_pair(member, peer))
        if connection is None:
            return None
        return Position(connection, peer, connection.pipe_to[peer].free_ns, self._network.scheduler)

    def send(self, sender: Member, to: Member, data: bytes, *, urgent: bool) -> None:
        connection = self._current.get(_pair(sender, to))
        if connection is None or not connection.ends.get(sender, False):
            self._network.lose(sender, to, data, "not connected")
        elif to not in connection.ends:
            self._network.lose(sender, to, data, "connection closed")
        else:
            self._enqueue(connection, to, data, urgent=urgent)

    def member_gone(self, member: Member) -> None:
        """End a member's connections, since its process died: the kernel closes its connections, with or without
        sending the messages in flight.
        """
        for pair in list(self._wanted):
            self._unwant(pair, member)
        for connection in [each for each in self._current.values() if member in each.pair]:
            connection.untold.pop(member, None)
            self._forget_if_over(connection)
            if member in connection.ends:
                flush = self._network.rng.random() < self._network.profile.flush_on_crash_probability
                self._close_end(connection, member, flush)

    def routes_changed(self) -> None:
        for connection in list(self._current.values()):
            one, other = connection.pair
            since_ns = self._network.routes.cut_since_ns(connection.host_of[one], connection.host_of[other])
            if since_ns == self._network.scheduler.now_ns:
                for member in connection.pair:
                    self._notice_later(connection, member, since_ns)
            for member in connection.pair:
                self._pump(connection, member, connection.pipe_to[member])
                self._pump(connection, member, connection.urgent_pipe_to[member])
        self.retry()

    def retry(self) -> None:
        """Open the wanted connections that may now be possible."""
        for pair in self._wanted:
            self._open_soon(pair)

    def _unwant(self, pair: Pair, member: Member) -> None:
        wanted_by = self._wanted.get(pair, {})
        wanted_by.pop(member, None)
        if not wanted_by:
            self._wanted.pop(pair, None)

    def _can_open(self, pair: Pair) -> bool:
        one, other = self._network.at(pair[0]), self._network.at(pair[1])
        if pair not in self._wanted or pair in self._current or one is None or other is None:
            return False
        return self._network.routes.is_clear(one.host.name, other.host.name)

    def _open_soon(self, pair: Pair) -> None:
        if pair in self._opening or not self._can_open(pair):
            return
        self._opening[pair] = None
        delay_s = self._network.delay_s() + self._network.rng.uniform(0, self._network.profile.reconnect_max_s)
        self._network.scheduler.after(delay_s, lambda: self._open(pair))

    def _open(self, pair: Pair) -> None:
        del self._opening[pair]
        if not self._can_open(pair):
            return
        one, other = self._network.at(pair[0]), self._network.at(pair[1])
        assert one is not None
        assert other is not None
        connection = self._current[pair] = _Connection(pair, (one.host.name, other.host.name))
        self._network.counts["opened"] += 1
        for member in pair:
            self._tell_opened(connection, member)

    def _tell_opened(self, connection: _Connection, member: Member) -> None:
        where, peer = self._network.at(member), connection.peer(member)
        if where is None:
            return

        def opened() -> None:
            # The member cannot know of a close yet, as events of one host stay in order; but a close may be in flight.
            if member in connection.ends:
                connection.ends[member] = True
            where.endpoint.opened(peer)

        self._network.trace.log(str(member), f"connected to {peer}")
        where.host.dispatch(opened)

    def _close_end(self, connection: _Connection, member: Member, flush: bool) -> None:
        """Close one end. The close reaches the peer through the pipe, behind the sent messages if ``flush``."""
        if connection.ends.pop(member, None) is None:
            return
        peer = connection.peer(member)
        connection.drop(member)
        if not flush:
            connection.drop(peer)
        if peer in connection.ends:
            self._enqueue(connection, peer, None)
        where = self._network.at(member)
        if where is None:
            self._forget_if_over(connection)
            return

        def closed() -> None:
            connection.untold.pop(member, None)
            self._forget_if_over(connection)
            where.endpoint.closed(peer)

        def tell() -> None:
            if self._network.at(member) is where:
                where.host.dispatch(closed)

        self._network.counts["closed"] += 1
        self._network.trace.log(str(member), f"connection to {peer} closed")
        connection.untold[member] = None
        # Not at once: the member may be in the middle of a step, and learns of the close in another one.
        self._network.scheduler.after(0, tell)

    def _forget_if_over(self, connection: _Connection) -> None:
        if not connection.ends and not connection.untold and self._current.get(connection.pair) is connection:
            del self._current[connection.pair]
            self._open_soon(connection.pair)

    def _notice_later(self, connection: _Connection, member: Member, since_ns: int) -> None:
        profile = self._network.profile
        delay_s = self._network.rng.uniform(profile.detect_min_s, profile.detect_max_s)

        def notice() -> None:
            hosts = [connection.host_of[each] for each in connection.pair]
            if self._network.routes.cut_since_ns(hosts[0], hosts[1]) == since_ns:
                self._close_end(connection, member, flush=False)

        self._network.scheduler.after(delay_s, notice)

    def _enqueue(self, connection: _Connection, to: Member, item: bytes | None, *, urgent: bool = False) -> None:
        # Messages arrive in the order in which they were sent, as in TCP.
        now_ns, bytes_per_s = self._network.scheduler.now_ns, self._network.profile.bytes_per_s
        pipe, ready_ns = connection.pipe_to[to], now_ns + to_ns(self._network.delay_s())
        if bytes_per_s and urgent:
            pipe = connection.urgent_pipe_to[to]
        elif bytes_per_s:
            pipe.free_ns = max(now_ns, pipe.free_ns) + to_ns(len(item or b"") / bytes_per_s)
            ready_ns += pipe.free_ns - now_ns
        pipe.queue.append((ready_ns, item))
        self._pump(connection, to, pipe)

    def _pump(self, connection: _Connection, to: Member, pipe: _Pipe) -> None:
        """Schedule the next delivery, in order. Nothing passes a cut or clogged route, not even the close.

        Never deliver at once: the sender is in the middle of a step, and a delivery is another one.
        """
        if pipe.queue and not pipe.scheduled and self._is_passable(connection, to):
            pipe.scheduled = True
            self._network.scheduler.at_ns(pipe.queue[0][0], lambda: self._due(connection, to, pipe))

    def _due(self, connection: _Connection, to: Member, pipe: _Pipe) -> None:
        pipe.scheduled = False
        if not pipe.queue or not self._is_passable(connection, to):
            return
        item = pipe.queue.popleft()[1]
        if item is None:
            self._close_end(connection, to, flush=False)
        else:
            self._network.deliver(connection.peer(to), to, item)
        self._pump(connection, to, pipe)

    def _is_passable(self, connection: _Connection, to: Member) -> bool:
        source, target = connection.host_of[connection.peer(to)], connection.host_of[to]
        routes = self._network.routes
        return to in connection.ends and not routes.is_cut(source, target) and not routes.is_clogged(source, target)


class Flavour(Enum):
    DATAGRAM = "datagram"
    CONNECTION = "connection"


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkProfile:
    flavour: Flavour = Flavour.CONNECTION
    delay_min_s: float = 0.0001
    delay_max_s: float = 0.002
    #: Some messages take much longer: in the datagram flavour many later ones overtake them.
    slow_probability: float = 0.0
    slow_max_s: float = 0.5
    #: Datagrams only.
    loss_probability: float = 0.0
    duplicate_probability: float = 0.0
    #: Connections only: how long an end takes to notice that its route is cut, and to connect again.
    detect_min_s: float = 0.2
    detect_max_s: float = 3.0
    reconnect_max_s: float = 0.05
    #: Connections only: the speed of each, 0 for no limit. Urgent messages overtake the others.
    bytes_per_s: float = 0.0
    #: Probability that a crashed process's last messages still arrive before its connections close.
    flush_on_crash_probability: float = 0.5
    #: Probability that a crashed process's connections stay open at its peers, as when its machine is gone. TCP only.
    vanish_probability: float = 0.1


class Endpoint(Protocol):
    """A member's handlers of network events. Called on the member's host: late if paused, never when down."""

    def received(self, sender: Member, data: bytes) -> None: ...

    def opened(self, peer: Member) -> None: ...

    def closed(self, peer: Member) -> None: ...


@dataclass(frozen=True, slots=True)
class Attachment:
    host: Host
    endpoint: Endpoint


#: The first bytes of a chunk of a snapshot. Pickles of equal states differ between processes, the traces must not.
_CHUNK = encode(SnapshotChunk(0, 0, 0, 0, b""))[:2]
#: The random name of a cluster's directory, which the report of a member with a faulty disk has.
_DIRECTORY = re.compile(rb"concoord-sim-\w{8}")


def size_and_checksum(data: bytes) -> str:
    """A message in a line of the trace that is only hashed."""
    if data.startswith(_CHUNK):
        return "a chunk of a snapshot"
    return f"{len(data)} B {zlib.crc32(_DIRECTORY.sub(b'', data)):08x}"


class Network:
    """Carries bytes between attached members, as well as ``routes`` and the profile let it."""

    def __init__(
        self,
        scheduler: Scheduler,
        trace: Trace,
        profile: NetworkProfile | None = None,
        describe: Callable[[bytes], str] = size_and_checksum,
    ) -> None:
        self.scheduler = scheduler
        self.trace = trace
        self.profile = profile or NetworkProfile()
        self.describe = describe
        self.rng = scheduler.stream("network")
        self.routes = Routes(lambda: scheduler.now_ns, self._routes_changed)
        self.counts: Counter[str] = Counter()
        self._attached: dict[Member, Attachment] = {}
        self._watched_hosts: dict[str, Host] = {}
        self._held: list[tuple[str, Member, Member, bytes]] = []
        self._connections = Connections(self)

    def attach(self, member: Member, host: Host, endpoint: Endpoint) -> None:
        """Let ``member`` send and receive, from ``host``, until that host crashes or the member is detached."""
        if member in self._attached:
            raise ValueError(f"{member} is attached already; detach it first, or use another incarnation")
        if host.name not in self._watched_hosts:
            self._watched_hosts[host.name] = host
            host.on_crash(lambda: self._host_crashed(host))
        self._attached[member] = Attachment(host, endpoint)
        self._connections.retry()

    def detach(self, member: Member) -> None:
        """Remove a member, as after a crash of its process: it gets no event, and its peers see connections close."""
        if self._attached.pop(member, None) is not None:
            self._connections.member_gone(member)

    def at(self, member: Member) -> Attachment | None:
        """Return a member's attachment; None if it does not run."""
        return self._attached.get(member)

    def connect(self, member: Member, peer: Member) -> None:
        """Keep a connection from ``member`` to ``peer`` open, reconnecting until ``member`` crashes.

        One connection per pair serves both directions. Datagrams need none: nothing happens.
        """
        if self.profile.flavour is Flavour.CONNECTION:
            self._connections.connect(member, peer)

    def is_open(self, member: Member, peer: Member) -> bool:
        """Whether ``member`` believes itself connected to ``peer``; datagrams always do."""
        return self.profile.flavour is Flavour.DATAGRAM or self._connections.is_open(member, peer)

    def waiting_bytes(self, member: Member, peer: Member) -> int:
        """Return how many sent bytes have not left yet."""
        return self._connections.waiting_bytes(member, peer)

    def send_position(self, member: Member, peer: Member) -> Position | None:
        """Return the position behind all sent messages; None if no connection is open."""
        return self._connections.send_position(member, peer)

    def calm(self) -> None:
        """From now on nothing is lost, duplicated or slow by chance."""
        usual = NetworkProfile()
        self.profile = replace(
            self.profile,
            delay_max_s=min(self.profile.delay_max_s, usual.delay_max_s),
            loss_probability=0.0,
            duplicate_probability=0.0,
            slow_probability=0.0,
        )

    def send(self, sender: Member, to: Member, data: bytes, *, urgent: bool = False) -> None:
        """Send, without any word on whether it arrives. Sending where no connection is open loses the message."""
        source = self._attached.get(sender)
        if source is None:
            raise ValueError(f"{sender} is not attached, so it cannot send")
        self.counts["sent"] += 1
        if self.profile.flavour is Flavour.CONNECTION:
            self._connections.send(sender, to, bytes(data), urgent=urgent)
        elif self.rng.random() < self.profile.loss_probability:
            self.lose(sender, to, data, "loss")
        else:
            self._fly(source.host.name, sender, to, bytes(data))
            if self.rng.random() < self.profile.duplicate_probability:
                self.counts["duplicated"] += 1
                self._fly(source.host.name, sender, to, bytes(data))

    def delay_s(self) -> float:
        """One random transmission time."""
        delay_s = self.rng.uniform(self.profile.delay_min_s, self.profile.delay_max_s)
        if self.rng.random() < self.profile.slow_probability:
            delay_s += self.rng.uniform(0, self.profile.slow_max_s)
        return delay_s

    def lose(self, sender: Member, to: Member, data: bytes, why: str) -> None:
        self.counts[f"lost: {why}"] += 1
        self.trace.log(str(to), f"lost ({why}) from {sender}: {self.describe(data)}")

    def deliver(self, sender: Member, to: Member, data: bytes) -> None:
        """Hand a message that has arrived to its member, if that still runs."""
        target = self._attached.get(to)
        if target is None:
            self.lose(sender, to, data, "nobody there")
            return
        self.counts["delivered"] += 1
        self.trace.log(str(to), f"from {sender}: {self.describe(data)}")
        target.host.dispatch(lambda: target.endpoint.received(sender, data))

    def _fly(self, source: str, sender: Member, to: Member, data: bytes) -> None:
        self.scheduler.after(self.delay_s(), lambda: self._land(source, sender, to, data))

    def _land(self, source: str, sender: Member, to: Member, data: bytes) -> None:
        target = self._attached.get(to)
        if target is not None and self.routes.is_cut(source, target.host.name):
            self.lose(sender, to, data, "cut")
        elif target is not None and self.routes.is_clogged(source, target.host.name):
            self.counts["clogged"] += 1
            self._held.append((source, sender, to, data))
        else:
            self.deliver(sender, to, data)

    def _routes_changed(self) -> None:
        held, self._held = self._held, []
        for message in held:
            self._fly(*message)  # It is held again if its route is still clogged.
        self._connections.routes_changed()

    def _host_crashed(self, host: Host) -> None:
        for member in [member for member, where in self._attached.items() if where.host is host]:
            self.detach(member)
