"""The gateway: the actor on each node for ``.remote()`` calls that may wait, and for all of tasks and actors.

An ``ObjectRef`` is bound to the actor that runs its task, and is lost with it. So that actor is not a replica but this
one, on the caller's own node, which keeps no state that matters. When it dies, Ray restarts it and runs its unfinished
calls again, with the same (session, seq); the log executes each once.

Ray's async actors may start calls in another order than they were submitted. So the calls of a session carry their
position, and are forwarded in that order.

Ray runs a call again after a restart of this actor, or if the answer was lost on its way to the caller. If the second
run fails, the outcome is unknown, since the first may have sent the call. The gateway remembers the latest calls,
and so recognises repeated ones. After a restart it remembers none: for the first ``session_ttl_s`` every call counts as
repeated.

The gateway also watches the client processes of its node, and ends the sessions of those that die (``Watches``).
"""

from __future__ import annotations

import asyncio
import logging
import os
import secrets
import time
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Generic, NamedTuple, TypeVar

import msgspec

from concoord_ray.client.calls import Admissions, for_reader
from concoord_ray.client.leader_client import LeaderClient, unconfirmed
from concoord_ray.client.session import Ending, Failed
from concoord_ray.errors import ConcoordError, FrameTooLarge
from concoord_ray.paxos.messages import Member, Role
from concoord_ray.roles.directory import Boot, Discovery, HostInfo
from concoord_ray.roles.node import exit_broken
from concoord_ray.roles.wire import LeaseOver, Watch, WireMessage
from concoord_ray.rsm.codec import encode
from concoord_ray.rsm.command import (
    NO_SLOT_AFTER,
    Call,
    Entry,
    ExpireSession,
    Outcome,
    Read,
    Reply,
    Request,
    decode_command,
    encode_message,
    encode_plain,
)

logger = logging.getLogger(__name__)

#: Longest delay of a call while an earlier call of the same session has not arrived.
ORDER_WAIT_S = 0.5
#: Maximum number of sessions whose order of calls is remembered.
_ORDERED_SESSIONS = 10_000
#: Maximum number of calls remembered as received.
_REMEMBERED_CALLS = 50_000
#: Maximum number of client processes watched, to notice their death at once.
_WATCHED_PROCESSES = 10_000
_POLL_INTERVAL_S = 0.02

T = TypeVar("T")


class GatewayCall(msgspec.Struct, frozen=True, array_like=True):
    """A call as its caller sends it to the gateway.

    ``order`` is its position among the calls of its session through this gateway, None if it has none. ``timeout_s`` is
    its own timeout: then it ends here, and the caller's process cancels it. A release call (``gives_back``) ends here
    too, and the caller's process retries it.
    """

    entry: Entry
    readonly: bool
    order: int | None
    awaits_loss: bool = False
    may_park: bool = False
    timeout_s: float | None = None
    gives_back: bool = False


class GatewayRole(LeaderClient):
    """The gateway of one node."""

    decode_call = staticmethod(msgspec.msgpack.Decoder(GatewayCall).decode)

    def __init__(self, boot: Boot, place: HostInfo, discovery: Discovery) -> None:
        super().__init__(boot, place, discovery)
        self._calls: dict[tuple[int, int], list[asyncio.Future[Ending]]] = {}
        #: The calls among these that wait for the loss of a grant.
        self._awaiting_loss: set[tuple[int, int]] = set()
        self._watches = Watches(_WATCHED_PROCESSES, self._client_died)
        #: Sessions of processes that have died, by the number of the entry that ends each.
        self._dying: dict[int, int] = {}
        config = boot.config
        self._sequencer: Sequencer[Request | Read | None] = Sequencer(self._submit, ORDER_WAIT_S, _ORDERED_SESSIONS)
        self._admissions = Admissions(config.max_calls_per_gateway, config.max_bytes_per_gateway, "this node's gateway")
        #: The limits apply from this time on. Before, Ray may run calls of the previous incarnation again: these were
        #: within the limits then, and may have been executed.
        self._refuses_from_s = time.monotonic() + config.session_ttl_s
        self._is_restarted = place.is_restarted
        #: The latest calls, ended or not.
        self._came: OrderedDict[tuple[int, int], None] = OrderedDict()
        #: Calls that may have been sent before Ray ran them here.
        self._repeated: set[tuple[int, int]] = set()
        #: Whether the ensemble is being shut down.
        self._has_left = False

    async def call(self, gateway_call: GatewayCall, values: tuple[Any, ...]) -> Any:
        """Forward one call and wait until it has ended.

        ``values`` are the arguments that were ObjectRefs in the caller; they replace the entry's placeholders.
        """
        entry, order = gateway_call.entry, gateway_call.order
        is_repeated = self._may_be_repeated(gateway_call)
        if self._has_left:
            raise self.gone_error(may_have_run=is_repeated)
        if values:
            entry = with_values(entry, values)
        admission, size_bytes = self._admissions.of(may_park=gateway_call.may_park), len(entry.command)
        may_refuse = not (is_repeated or gateway_call.gives_back)
        if admission.is_full and may_refuse and time.monotonic() >= self._refuses_from_s:
            if order is not None:
                self._sequencer.submit(entry.session, order, None)  # Later calls need not wait for it.
            raise self._admissions.refusal(may_park=gateway_call.may_park)
        admission.enter(size_bytes)
        try:
            ending = await self._ending(entry, gateway_call, is_repeated=is_repeated)
        finally:
            admission.leave(size_bytes)
        if isinstance(ending, Failed) and gateway_call.gives_back and self._is_late(ending.error):
            raise self.late()
        return for_reader(ending)

    def _is_late(self, error: ConcoordError) -> bool:
        """Return whether a call that failed with this error may still be executed."""
        return not self._has_left and not isinstance(error, FrameTooLarge)

    async def _ending(self, entry: Entry, gateway_call: GatewayCall, *, is_repeated: bool) -> Ending:
        """Forward an entry in its order, and wait until it has ended."""
        future: asyncio.Future[Ending] = asyncio.get_running_loop().create_future()
        key = (entry.session, entry.seq)
        waiting = self._calls.setdefault(key, [])
        waiting.append(future)
        if gateway_call.awaits_loss:
            self._awaiting_loss.add(key)
        if is_repeated:
            self._repeated.add(key)
        if not gateway_call.readonly:
            self._came[key] = None
            if len(self._came) > _REMEMBERED_CALLS:
                self._came.popitem(last=False)
        message = Read(entry) if gateway_call.readonly else Request(entry)
        if gateway_call.order is None:
            self._submit(message)
        else:
            self._sequencer.submit(entry.session, gateway_call.order, message)
        try:
            if gateway_call.timeout_s is not None:
                await self._timed(key, future, gateway_call)
            return await future
        except asyncio.CancelledError:
            # ray.cancel, or the end of this actor. The caller's process knows which, and cancels the call in the log if
            # the user did; here only the waiting ends.
            waiting.remove(future)
            if not waiting:
                self._calls.pop(key, None)
                self._awaiting_loss.discard(key)
                self._repeated.discard(key)
                self.requests.forget(*key)
            raise

    async def _timed(self, key: tuple[int, int], future: asyncio.Future[Ending], gateway_call: GatewayCall) -> None:
        """Wait until the call has ended. After its timeout, end it."""
        config = self.node.boot.config
        await asyncio.wait((future,), timeout=gateway_call.timeout_s)
        if future.done():
            return
        if gateway_call.readonly or gateway_call.gives_back or self.requests.take_back(*key):
            error: ConcoordError = self.timed_out()
        else:  # Cancelled by the caller's process, which should end it.
            await asyncio.wait((future,), timeout=config.withdrawal_grace_s)
            error = unconfirmed(config)
        if not future.done():
            self.requests.forget(*key)
            self.ended(Failed(*key, error))

    def ended(self, ending: Ending) -> None:
        """See ``LeaderClient``."""
        if ending.session == 0:
            died = self._dying.pop(ending.seq, None)
            if died is not None and isinstance(ending, Failed):  # No leader: retry.
                self._client_died(died)
            return
        self._awaiting_loss.discard((ending.session, ending.seq))
        self._repeated.discard((ending.session, ending.seq))
        for future in self._calls.pop((ending.session, ending.seq), ()):
            if not future.done():
                future.set_result(ending)

    async def leave(self) -> None:
        """Fail every waiting call, since the ensemble is being shut down, and later calls at once.

        Without this the callers would get Ray's own error for a dead actor, which does not say whether the call was
        executed. Returns when all calls have ended.
        """
        self._has_left = True
        self._tell_loss(None)  # All grants are lost.
        for key in list(self._calls):
            may_have_run = key in self._repeated or self.requests.may_have_run(*key)
            self.requests.forget(*key)
            self.ended(Failed(*key, self.gone_error(may_have_run=may_have_run)))
        admissions = self._admissions
        await self._once(lambda: admissions.is_empty)

    async def alone(self) -> None:
        """Wait until no client is connected: then all know of the shutdown, and none makes another call here."""
        await self._once(lambda: not any(member.role is Role.CLIENT for member in self.node.links.members()))

    async def _once(self, condition: Callable[[], bool]) -> None:
        """Poll for a condition that comes true at most once in a gateway's life. Callers have a timeout."""
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(_POLL_INTERVAL_S)

    async def stop(self) -> None:
        """Stop watching processes, and close all connections."""
        self._watches.close()
        await super().stop()

    def receive(self, source: Member, messages: list[WireMessage]) -> None:
        """See ``NodeOwner``."""
        if source.role is not Role.CLIENT:
            super().receive(source, messages)
            return
        for message in messages:
            if isinstance(message, Watch):
                self._watches.watch(message)
            elif isinstance(message, LeaseOver):
                self._tell_loss(message.session)
        self.perform()

    def tick(self, now_s: float) -> None:
        """See ``NodeOwner``."""
        if self._awaiting_loss and self.requests.leaderless_s(now_s) > self.node.boot.config.session_ttl_s:
            self._tell_loss(None)  # Leases may have expired without any news.
        super().tick(now_s)

    def _tell_loss(self, session: int | None) -> None:
        """Answer the calls of a session, or of all, that wait for the loss of a grant."""
        for key in [key for key in self._awaiting_loss if session in (None, key[0])]:
            self.requests.forget(*key)
            self.ended(Reply(*key, Outcome.PLAIN, encode_plain(True)))

    def _client_died(self, session: int) -> None:
        nonce = secrets.randbits(62) + 1
        self._dying[nonce] = session
        self._submit(Request(Entry(0, nonce, (), encode_message(ExpireSession(session, NO_SLOT_AFTER)))))

    def broken(self, error: BaseException) -> None:
        """See ``NodeOwner``. Ray restarts the actor and runs the unfinished calls again."""
        exit_broken(self.node.me, error)

    def _submit(self, message: Request | Read | None) -> None:
        if message is not None:  # Else it was refused.
            self.node.fail_stop.step(self._forward, message)

    def _forward(self, message: Request | Read) -> None:
        was_sent = (message.entry.session, message.entry.seq) in self._repeated
        self.requests.submit(message, time.monotonic(), was_sent=was_sent)
        self.perform()

    def _may_be_repeated(self, gateway_call: GatewayCall) -> bool:
        if gateway_call.readonly:
            return False
        key = (gateway_call.entry.session, gateway_call.entry.seq)
        may_be_of_last_run = self._is_restarted and time.monotonic() < self._refuses_from_s
        return may_be_of_last_run or key in self._came or key in self._calls


def with_values(entry: Entry, values: tuple[Any, ...]) -> Entry:
    """Return the entry with the values of the ObjectRefs among its arguments."""
    command = decode_command(entry.command)
    if not isinstance(command, Call):
        raise TypeError(f"{type(command).__name__} takes no ObjectRefs")
    filled = msgspec.structs.replace(command, values=tuple(encode(value) for value in values))
    return msgspec.structs.replace(entry, command=encode_message(filled))


@dataclass(slots=True)
class _Line(Generic[T]):
    next_order: int = 0
    held: dict[int, T] = field(default_factory=dict)
    timer: asyncio.TimerHandle | None = None


class Sequencer(Generic[T]):
    """Calls ``forward`` with the items of each session, in the order in which they were submitted.

    Calls wait for missing ones (cancelled, or lost with their caller) for at most ``wait_s``, however many there are.
    Only so many sessions are remembered, and the least recently used is forgotten first. An earlier call that Ray runs
    again is forwarded at once. A restarted gateway knows no session, and gets the unfinished calls with gaps between
    them: that costs each session one such wait.
    """

    def __init__(self, forward: Callable[[T], None], wait_s: float, sessions: int) -> None:
        self._forward = forward
        self._wait_s = wait_s
        self._limit = sessions
        self._lines: OrderedDict[int, _Line[T]] = OrderedDict()

    def submit(self, session: int, order: int, item: T) -> None:
        """Forward ``item`` once every earlier one of the session was forwarded, or has been missing for too long."""
        line = self._lines.get(session)
        if line is None:
            line = self._lines[session] = _Line()
            if len(self._lines) > self._limit:
                self._forget_oldest()
        else:
            self._lines.move_to_end(session)
        if order < line.next_order:
            self._forward(item)
            return
        line.held[order] = item
        self._advance(line)

    def _advance(self, line: _Line[T]) -> None:
        before = line.next_order
        while line.held and line.next_order in line.held:
            item = line.held.pop(line.next_order)
            line.next_order += 1
            self._forward(item)
        if line.timer is not None and line.next_order != before:
            line.timer.cancel()
            line.timer = None
        if line.held and line.timer is None:
            line.timer = asyncio.get_running_loop().call_later(self._wait_s, self._skip, line)

    def _skip(self, line: _Line[T]) -> None:
        """Forward all held items in order, since the missing ones have taken too long."""
        line.timer = None
        held, line.held = line.held, {}
        line.next_order = max(held) + 1
        for order in sorted(held):
            self._forward(held[order])

    def _forget_oldest(self) -> None:
        _, line = self._lines.popitem(last=False)
        if line.timer is not None:
            line.timer.cancel()
        for order in sorted(line.held):
            self._forward(line.held[order])


def start_time(pid: int) -> int | None:
    """Return a process's start time in clock ticks since boot; None if there is no such process, or no way to know."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return None
    return int(stat.rpartition(")")[2].split()[19])


class _Watched(NamedTuple):
    descriptor: int
    watch: Watch


class Watches:
    """The client processes that one gateway watches. ``died`` is called with the session of each that dies.

    A killed process sends nothing, and what it held would stay held for its session's TTL. But the kernel makes a
    process's pidfd readable when the process ends. So each client tells its node's gateway its pid.

    Invariant: no session ends on a guess. A process is watched only if its start time is the one that it reported, so
    neither a reused pid nor one of another pid namespace is mistaken for it. If a process cannot be watched, its
    session ends with its TTL.
    """

    def __init__(self, limit: int, died: Callable[[int], None]) -> None:
        self._limit = limit
        self._died = died
        self._watched: dict[int, _Watched] = {}

    def __len__(self) -> int:
        return len(self._watched)

    def watch(self, watch: Watch) -> None:
        """Watch a process for its session, which replaces an earlier session of the same process."""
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
