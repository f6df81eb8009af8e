"""``local()``: an ensemble for unit tests, inside the test's own process and without Ray.

Handles, the client and the state machine are the real ones. ``InProcessReplica`` takes the place of the members.
"""

from __future__ import annotations

import contextlib
import math
import os
import secrets
import threading
import time
import uuid
from collections.abc import Iterator
from typing import Any

from typing_extensions import override

from concoord_ray.api import module_handles
from concoord_ray.api.ensemble import kill_session
from concoord_ray.client.calls import GIVES_BACK, PendingCall
from concoord_ray.client.client import Client
from concoord_ray.cluster.attachment import Attachment, standing_in
from concoord_ray.cluster.records import Plan
from concoord_ray.cluster.settings import config_of
from concoord_ray.errors import CallTimeout, ConcoordError, ConfigurationError
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.commands import REFUSED
from concoord_ray.roles.directory import Boot
from concoord_ray.runtime.timer import LONGEST_DELAY_S
from concoord_ray.testing.mocks import sharing_mocks
from concoord_ray.testing.refs import LocalRef, known_to_ray
from concoord_ray.testing.replica import InProcessReplica

#: Very long timeouts, so that a process that is paused at a breakpoint loses neither its session nor its leader.
_PATIENT = {"session_ttl_s": 1e6, "election_timeout_s": 1e6}
_INSIDE = (
    "This call was made inside a replicated method, or at a debugger's prompt there, and calls run one at a time. Use "
    "the object itself, such as self, instead of a handle."
)
_FOR_EVER = (
    "{method} would wait for ever: the clock of a local ensemble stands still, so no timeout ends it, and this test "
    "has no other thread. Start the call with .remote(), with .aio() or on a thread, and then call advance(seconds)."
)
_FORKED = "A local ensemble exists only in the test's own process, and this is a child. Use concoord_ensemble."
#: How often a blocked thread checks whether another thread is left that could end its call.
_LOOK_AGAIN_S = 1.0


class _SteppingClient(Client):
    """A client that executes each call on its caller's thread, so that a debugger sees one stack from test to method.

    When ``begin`` returns, the call has ended or is parked. So a test knows the order of its calls and of ``advance``.
    """

    def __init__(self, boot: Boot) -> None:
        super().__init__(boot, None, "this test")
        #: The parked calls that have a timeout, each with its deadline in ensemble time.
        self.deadlines: dict[PendingCall, int] = {}
        self.replica = InProcessReplica(self)
        self.on_loop(self.tracker.open_session)
        self.replica.settle()

    @override
    def run(self, call: PendingCall) -> None:
        if self.replica.is_executing_here and not call.flags & GIVES_BACK:  # A finalizer may release a lock.
            raise ConfigurationError(_INSIDE)
        if self.is_on_loop or call.deadline_s is not None:
            super().run(call)
            return
        self.begin(call)
        while not call.wait(_LOOK_AGAIN_S):
            if {*threading.enumerate()} <= {threading.current_thread(), self._thread} and self.replica.is_parked(call):
                raise ConfigurationError(_FOR_EVER.format(method=getattr(call.command, "method", "This call")))

    @property
    @override
    def is_on_loop(self) -> bool:
        """Whether this thread runs the client's loop or is executing a call. Such a thread must not wait for a call."""
        return super().is_on_loop or self.replica.is_executing_here

    @override
    def begin(self, call: PendingCall) -> None:
        if self.pid != os.getpid():
            raise ConfigurationError(_FORKED)
        call.wait_s = None  # Only ``advance`` ends a method's own timeout, however much real time passes.
        if call.deadline_s is not None:
            self.deadlines[call] = self.replica.time_ns + int((call.deadline_s - time.monotonic()) * 1e9)
        if not self.is_on_loop:
            self._attempt(call)
        if call.ending is None:
            super().begin(call)  # The loop sends the same entry again, and the log executes it once.
        else:
            self.deadlines.pop(call, None)

    def _attempt(self, call: PendingCall) -> None:
        """Execute a call on this thread, after all earlier calls.

        If the call is refused, it stays unanswered, and the client's loop sends it again, as after the fast path.
        """
        self.replica.settle()
        entry = None if self.is_closed else self.tracker.number(call)
        if entry is None or len(entry.command) > self.boot.config.max_payload_bytes:
            return
        call.may_be_sent = not call.readonly
        for reply in [self.replica.read(entry)] if call.readonly else self.replica.decide(entry):
            if (reply.session, reply.seq) == (entry.session, entry.seq) and reply.outcome is not REFUSED:
                self.tracker.answered(call, reply)

    def fire_timeouts(self) -> float:
        """Time out the calls that are due by ``replica.time_ns``. Return the next deadline, or infinity if none."""
        for call, deadline_ns in self.deadlines.copy().items():
            if call.ending is not None or deadline_ns <= self.replica.time_ns:
                self.deadlines.pop(call, None)
                self.on_loop(self.tracker.time_out, call)
        self.replica.settle()
        return min(self.deadlines.copy().values(), default=math.inf)


class _LocalAttachment(Attachment):
    """The attachment to a local ensemble. It has no gateway, and never uses Ray."""

    def __init__(self, plan: Plan, client: _SteppingClient) -> None:
        self.plan = plan
        self.client = client
        self.needs_gateway = set()
        self.make_ref = lambda call, finished: LocalRef(client.replica, call, finished)

    @override
    def is_usable(self) -> bool:
        return not self.client.is_closed

    @override
    def check_has_ray(self) -> None:
        """Do nothing: ``make_ref`` needs no Ray."""


class LocalEnsemble:
    """Controls the time and the faults of a local ensemble.

    Get it from ``local()``, or from the fixture ``concoord_local``.
    """

    def __init__(self, client: _SteppingClient) -> None:
        self._client = client
        self._replica = client.replica

    @property
    def now(self) -> float:
        """The Unix time in seconds that ``concoord.now()`` returns in methods. Only ``advance`` moves it."""
        return (self._replica.began_ns + self._replica.time_ns) / 1e9

    def advance(self, seconds: float) -> None:
        """Move the clock forward, at once. Timers fire and waiting calls time out in order, each at its own time.

        If a timer's callback raises, the clock goes on, as in a real ensemble. This method then raises ConcoordError
        at its end, with the callback's traceback. Raises ValueError if ``seconds`` is negative.
        """
        if not 0 <= seconds <= LONGEST_DELAY_S:
            raise ValueError(f"advance({seconds!r}): give a number of seconds from 0 to {LONGEST_DELAY_S:.0e}")
        self._client.check_open()
        replica = self._replica
        until_ns, errors_before = replica.time_ns + round(seconds * 1e9), replica.timer_errors
        timeout_ns = self._client.fire_timeouts()
        while replica.time_ns < until_ns:
            replica.step_towards(int(min(until_ns, timeout_ns)))
            timeout_ns = self._client.fire_timeouts()
        if count := replica.timer_errors - errors_before:
            raise ConcoordError(f"Exceptions in the callbacks of timers: {count}. The last:\n{replica.last_traceback}")

    def restart(self) -> None:
        """Write the whole state to a snapshot, and go on from that snapshot, as a replica does after a crash.

        Handles, held locks, waiting calls, timers and idempotency keys all stay. Raises SnapshotFailed, and changes
        nothing, if an object cannot be pickled or unpickled; the message says which.
        """
        self._client.check_open()
        self._replica.restart()

    def wait_for_waiters(self, count: int = 1, timeout: float = 60.0) -> None:
        """Block until at least ``count`` calls wait in the ensemble. Use it before ``advance`` if other threads call.

        Raises CallTimeout after ``timeout`` seconds of real time.
        """
        if not self._replica.wait_until_parked(count, timeout):
            waiting = self._replica.machine.state.n_parked
            raise CallTimeout(f"After {timeout} s, {waiting} calls wait in the ensemble, and not {count}.")

    def expire_session(self) -> None:
        """End this process's session, as if the process had hung for too long.

        Everything that it held is released, and its waiting calls raise SessionExpired. If no call is waiting, the next
        call that is not read-only raises SessionExpired.
        """
        self._replica.settle()
        if (session := self._client.tracker.session_id) is not None:
            kill_session(session)


@contextlib.contextmanager
def local(**settings: Any) -> Iterator[LocalEnsemble]:
    """Run a new ensemble in this process for the length of a ``with`` block. It does not start Ray.

    Within the block this ensemble replaces every other, on all threads, and ``concoord.init`` starts nothing. Methods
    run on their caller's thread, so coverage and debuggers work. The clock stands still until ``advance``. If a module
    created an object when it was imported, that object is created again here, and the module's handle points to it.

    ``ray.get``, ``ray.wait`` and ``ray.cancel`` are replaced meanwhile, so that they accept the refs of ``.remote()``.
    Ray tasks and actors cannot reach this ensemble. ``settings`` are fields of ``concoord_ray.config.Config``.
    """
    config = config_of(**{"acceptors": 1, "replicas": 1, **_PATIENT, **settings})
    plan = Plan("local", uuid.uuid4().hex, secrets.token_bytes(32), config)
    client = _SteppingClient(plan.boot(Role.CLIENT, 0))
    try:
        with (
            standing_in(_LocalAttachment(plan, client)),
            known_to_ray(),
            sharing_mocks(),
            module_handles.created_again(in_every_ensemble=True),
        ):
            yield LocalEnsemble(client)
    finally:
        client.tracker.is_gone = True
        client.close()
