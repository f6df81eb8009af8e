"""Client processes with the shipped ``CallTracker``. Around it they do what ``client``, ``handle`` and ``refs`` do on
threads.

Some results come through a gateway, as those of ``.remote()`` do. ``RemoteCalls`` stands for Ray: it runs the task
that collects a result again when the gateway has restarted, and now and then when the answer was lost.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import Callable

from concoord_ray.client.call_tracker import CallTracker
from concoord_ray.client.calls import Encoded, EncodedError, portable
from concoord_ray.client.pending_call import AWAITS_LOSS, PendingCall
from concoord_ray.client.request_retries import CallOutcome, Failed
from concoord_ray.config import Config
from concoord_ray.errors import OutcomeUnknown
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import Call, CloseSession, Command, MethodFlag, Outcome, encode_plain
from concoord_ray.roles.messaging.member_directory import Boot, Discovery
from concoord_ray.roles.messaging.wire import Result
from tests.sim.members import Life, boot_of
from tests.sim.process import Process


class SimulatedCall(PendingCall):
    """A call of a simulated thread, which takes its result a moment after the call has ended."""

    def __init__(self, command: Command, readonly: bool, flags: MethodFlag, wake: Callable[[], None]) -> None:
        super().__init__(command, readonly=readonly, flags=flags)
        #: Stands for its ObjectRef, if it has one.
        self.remote: asyncio.Task[None] | None = None
        #: Whether the thread has cancelled it and does not wait for the result.
        self.is_abandoned = False
        self.is_in_burst = False
        self.wake = wake
        self.on_end = lambda _: wake()


class WatchedTracker(CallTracker):
    """A caller that checks its answers; its own failure ends the run."""

    def __init__(self, boot: Boot, discovery: Discovery) -> None:
        super().__init__(boot, discovery, "simulated", gateway=0)
        #: Each of these is called once, when the next read has ended.
        self.after_next_read: list[Callable[[], None]] = []

    def ended(self, outcome: CallOutcome) -> None:
        call = self._sent.get((outcome.session, outcome.seq))
        if call is not None:
            check_received(call, outcome)
        super().ended(outcome)
        while outcome.seq < 0 and self.after_next_read:
            self.after_next_read.pop()()

    def broken(self, error: BaseException) -> None:
        Process.current.failed(error)


def check_received(call: PendingCall, ending: CallOutcome) -> None:
    """Check a client's reply against the replicas'. News of a lost grant may come from the client itself."""
    if (
        isinstance(ending, Reply)
        and ending.seq > 0
        and ending.outcome != Outcome.REFUSED
        and not call.flags & AWAITS_LOSS
        and not Process.current.watch.is_random
    ):
        Process.current.watch.once.received((ending.session, ending.seq), ending.payload)


def _call_then(command: Command, then: Callable[[CallOutcome], None]) -> PendingCall:
    call = PendingCall(command)
    call.on_end = lambda _: None if call.outcome is None else then(call.outcome)
    return call


class ClientProcess:
    """One life of one client process. Its methods are called by its threads."""

    def __init__(self, process: Process, config: Config, discovery: Discovery, remote: RemoteCalls | None) -> None:
        self.process = process
        self.host = process.host
        self.config = config
        self.tracker: WatchedTracker | None = None
        self._discovery = discovery
        self._remote = remote
        self._refs = itertools.count()
        self._rng = process.host.scheduler.stream(f"{process.member}")
        process.spawn(self._begin())

    @property
    def session_id(self) -> int | None:
        """The id of the client's session, None if it has none yet."""
        session = None if self.tracker is None else self.tracker.sessions.current
        return None if session is None else session.id

    @property
    def unanswered(self) -> int:
        """The number of calls that have not ended."""
        tracker = self.tracker
        return 0 if tracker is None else len(tracker._sent) + len(tracker._order.unsent()) + len(tracker._overloaded)

    def begin(self, call: SimulatedCall) -> None:
        """Make a call, with or without an ObjectRef."""
        may_have_ref = isinstance(call.command, Call) and not call.is_in_burst  # Its task would start after the others.
        if self._remote is not None and may_have_ref and self._rng.random() < 0.5:
            call.is_pipelined = True
            call.remote = self.process.spawn(self._call_remote(call, self._remote))
        else:
            self._hand_over(lambda tracker: tracker.begin(call))

    def time_out(self, call: SimulatedCall) -> None:
        """End a call that has timed out."""
        self._hand_over(lambda tracker: tracker.timeouts.time_out(call))

    def cancel(self, call: SimulatedCall) -> None:
        """Cancel a call whose result is not needed any more."""
        if call.remote is not None:
            self.process.call_soon(call.remote.cancel)
        self._hand_over(lambda tracker: tracker.cancel(call))

    def ask(self, command: Command, then: Callable[[CallOutcome], None]) -> None:
        """Send another command, and call ``then`` with its outcome."""
        self._hand_over(lambda tracker: tracker.begin(_call_then(command, then)))

    def close(self, closed: Callable[[], None]) -> None:
        """End the session, and retry until it has ended. The next call fails; the one after it opens a new session."""

        def close(tracker: CallTracker) -> None:
            if tracker.sessions.current is None or tracker.sessions.current.id is None:
                closed()
            else:
                tracker.begin(_call_then(CloseSession(), ended))

        def ended(ending: CallOutcome) -> None:
            if isinstance(ending, Failed):
                self._hand_over(close)
            else:
                closed()

        self._hand_over(close)

    async def _begin(self) -> None:
        self.tracker = WatchedTracker(boot_of(self.process.member, self.config), self._discovery)
        await self.tracker.start()

    def _hand_over(self, step: Callable[[CallTracker], None]) -> None:
        """Do as ``Client._hand_over``."""

        def run(tracker: CallTracker) -> None:
            step(tracker)
            tracker.flush()

        def take() -> None:
            if self.tracker is not None:
                self.tracker.messenger.fail_stop.step(run, self.tracker)

        self.process.call_soon(take)

    # Calls by ``.remote()``, after ``handle.Method.remote`` and ``refs``.

    async def _call_remote(self, call: SimulatedCall, remote: RemoteCalls) -> None:
        tracker, key = self.tracker, f"{self.process.member.incarnation}/{next(self._refs)}"
        assert tracker is not None
        tracker.gateway.add(key, call)
        self._hand_over(lambda tracker: tracker.begin(call))
        try:
            seen = await remote.call(self.process, key)
        finally:
            tracker.gateway.resolved.append(key)
        if isinstance(seen, Failed):  # The gateway has given up on this process.
            tracker.cancel(call)
            call.outcome = seen
        else:
            assert call.outcome is not None
            assert seen == portable(call.outcome), "a ref has resolved to something other than its call's result"
        call.wake()


class RemoteCalls:
    """Ray between clients and the gateway of their node."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._gateway: Life | None = None
        self._pending: dict[asyncio.Future[Result | Failed], tuple[Process, str]] = {}

    async def call(self, tracker: Process, key: str) -> Result | Failed:
        """Run a call on the gateway, again after each restart until it is answered."""
        future: asyncio.Future[Result | Failed] = tracker.create_future()
        self._pending[future] = tracker, key
        try:
            self._submit(future)
            return await future
        finally:
            self._pending.pop(future, None)

    def use(self, gateway: Life) -> None:
        """Use a restarted gateway, and run all unanswered calls again on it."""
        self._gateway = gateway
        self._pending = {future: way for future, way in self._pending.items() if way[0].is_alive}
        for future in self._pending:
            self._submit(future)

    def _submit(self, future: asyncio.Future[Result | Failed]) -> None:
        gateway = self._gateway
        if gateway is not None:
            scheduler = gateway.host.scheduler
            scheduler.after(self._lag_s(), lambda: gateway.process.call_soon(self._start, gateway, future))

    def _start(self, gateway: Life, future: asyncio.Future[Result | Failed]) -> None:
        if future in self._pending:
            gateway.process.spawn(self._run(gateway, future, self._pending[future][1]))

    async def _run(self, gateway: Life, future: asyncio.Future[Result | Failed], key: str) -> None:
        await gateway.begun.wait()
        try:
            value = await gateway.role.collect(key)
        except EncodedError as error:
            ending: Result | Failed = error._result
        except OutcomeUnknown as error:
            ending = Failed(0, 0, error)
        else:
            ending = value._result if isinstance(value, Encoded) else Result(Outcome.PLAIN, encode_plain(value))
        if self._rng.random() < 0.02:  # The answer is lost.
            self._submit(future)
            return
        way = self._pending.get(future)
        if way is not None:
            gateway.host.scheduler.after(self._lag_s(), lambda: way[0].call_soon(_settle, future, ending))

    def _lag_s(self) -> float:
        return self._rng.uniform(0.0002, 0.002)


def _settle(future: asyncio.Future[Result | Failed], ending: Result | Failed) -> None:
    if not future.done():
        future.set_result(ending)
