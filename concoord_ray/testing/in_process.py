"""``local()``: an ensemble for unit tests, inside the test's own process and without Ray.

Handles, the client and the state machine are the production classes. ``InProcessReplica`` replaces the members. The
client has an event loop on a background thread, but most calls execute directly on their caller's thread.

Methods run in the **sandbox**, so ``SANDBOX.has_this_thread`` means that this thread is inside a replicated method. A
**snapshot failure** (unpicklable state) is recorded when it happens, and raised later by ``check_snapshots``.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import threading
import time
import uuid
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any
from weakref import WeakSet

import ray
from msgspec.structs import replace
from typing_extensions import override

from concoord_ray.api.ensembles.status_warnings import refuse_untested_python
from concoord_ray.api.objects import import_time_handles
from concoord_ray.api.operations.sessions import kill_session
from concoord_ray.client.client_thread import Client
from concoord_ray.client.pending_call import ACQUIRES, PARKS, RELEASES, PendingCall
from concoord_ray.errors import CallTimeout, ConfigurationError
from concoord_ray.executor.sandbox.sandbox import SANDBOX
from concoord_ray.inputs.durations import Duration, as_seconds
from concoord_ray.on_ray.caller.ensemble_connection import EnsembleConnection, standing_in
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.on_ray.cluster.records.settings import config_of
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.commands import REFUSED, Call, MethodFlag, UpdateReferences, encode_message
from concoord_ray.roles.messaging.member_directory import Boot
from concoord_ray.runtime.timer import MAX_DELAY_S
from concoord_ray.testing.clock import Clock
from concoord_ray.testing.local_tasks import LocalTasks
from concoord_ray.testing.mocks import sharing_mocks
from concoord_ray.testing.object_refs import LocalAwaitedRef, LocalRef, known_to_ray
from concoord_ray.testing.replica import InProcessReplica
from concoord_ray.testing.restarts import without_warnings_of_old_states

#: Very long timeouts, so that a process that is paused at a breakpoint loses neither its session nor its leader.
_LONG_TIMEOUTS = {"session_ttl_s": 1e6, "election_timeout_s": 1e6}
_INSIDE = (
    "This call was made inside a replicated method, or at a debugger's prompt there, and calls run one at a time. Use "
    "the object itself, such as self, instead of a handle."
)
_FOR_EVER = (
    "{method} would wait for ever: it has no timeout, no timer is set, and this test has no other thread that could "
    "end the wait. Give it a timeout, or start it with .remote(), with .aio() or on a thread."
)
_FORKED = "A local ensemble exists only in the test's own process, and this is a child. Use concoord_ensemble."
#: How often a blocked thread checks for a deadlock.
_DEADLOCK_CHECK_S = 1.0
#: How often ``wait_for_waiters`` counts the waiting calls.
_POLL_S = 0.001
#: With ``max_concurrency``, even a read or a release may wait.
_MAY_WAIT = PARKS | int(MethodFlag.LIMITED)


class _SteppingClient(Client):
    """A client that executes each call on its caller's thread, so that a debugger sees one stack from test to method.

    When ``begin`` returns, the call has finished or is parked, so a test's calls and ``advance`` have a definite order.
    """

    def __init__(self, boot: Boot, clock: Clock, *, restarts: bool) -> None:
        super().__init__(boot, None, "this test")
        self.clock = clock
        #: The calls made with ``.remote()``. Such a call does not count as waited for until its ref is read.
        self.with_refs: WeakSet[PendingCall] = WeakSet()
        self.replica = InProcessReplica(self, restarts=restarts)
        clock.add(self.replica)
        self.on_loop(self.tracker.open_session)
        self.replica.settle()

    @override
    def _run_call(self, call: PendingCall) -> None:
        """Execute a blocking call. Raise instead of hanging if it is nested in a method, or nothing could wake it."""
        if SANDBOX.has_this_thread and not call.flags & RELEASES:  # A finalizer may release a lock during any method.
            raise ConfigurationError(_INSIDE)
        if self.is_on_loop:  # On the loop or in a method, waiting would deadlock. The base class only queues the call.
            super()._run_call(call)
            return
        self.begin(call)
        while not call.wait(_DEADLOCK_CHECK_S):
            if call.flags & _MAY_WAIT and self.clock.is_deadlocked() and call.outcome is None:
                self.replica.check_snapshots()  # A snapshot failure takes precedence over the deadlock error.
                raise ConfigurationError(_FOR_EVER.format(method=getattr(call.command, "method", "This call")))
        if not call.flags & RELEASES:  # A release may run in a finalizer, where the test would not see an error.
            self.replica.check_snapshots()

    @property
    @override
    def is_on_loop(self) -> bool:
        """Whether this thread runs the client's loop or is executing a call. Such a thread must not wait for a call."""
        return super().is_on_loop or SANDBOX.has_this_thread

    @override
    def begin(self, call: PendingCall) -> None:
        if self.pid != os.getpid():
            raise ConfigurationError(_FORKED)
        self.clock.on_call(call, self.replica)
        if (
            not self.is_on_loop and type(call.command) is not UpdateReferences
        ):  # Only the loop sends a command without a session.
            self._attempt(call)
        if call.outcome is None:
            super().begin(call)  # The loop retries the same entry, and the state machine deduplicates it.
            if call not in self.with_refs:
                self.clock.on_wait(lambda: call.outcome is not None)

    def _attempt(self, call: PendingCall) -> None:
        """Try to execute a call on this thread, after all earlier calls, so that a debugger sees a single stack.

        If the call is held back (by ``ObjectRef`` arguments), has no open session, is too large, or is refused, it
        stays pending, and the client's loop sends it as usual.
        """
        self.replica.settle()
        if self.is_closed or self.tracker.is_held_back(call):
            return
        entry = self.tracker.assign_seq(call)
        if entry is None or len(entry.command) > self.boot.config.max_payload_bytes:
            return
        call.sent_by_fast_path = not call.readonly  # Tells the loop that the write may have been executed.
        replies = [self.replica.read(entry)] if call.readonly else self.replica.decide(entry)
        for reply in replies:
            if (reply.session, reply.seq) == (entry.session, entry.seq) and reply.outcome is not REFUSED:
                self.tracker.answered(call, reply)
                # The clock detects polling by equal requests, so omit the ``with`` block's id, which always differs.
                asked = replace(call.command, block=None) if type(call.command) is Call else call.command
                self.clock.on_reply((encode_message(asked), bytes(reply.payload)))


class _LocalConnection(EnsembleConnection):
    """The connection to a local ensemble. It has no gateway, and never uses Ray."""

    client: _SteppingClient

    def __init__(self, plan: Plan, clock: Clock, *, restarts: bool) -> None:
        self.plan = plan
        self.client = _SteppingClient(plan.boot(Role.CLIENT, 0), clock, restarts=restarts)
        self.is_taskless = {}
        self.make_ref = self._make_ref

    def _make_ref(self, call: PendingCall, finished: Callable[[], None]) -> LocalRef:
        client = self.client
        client.with_refs.add(call)
        # A call whose argument is a failed ref does not go through ``begin``.
        client.clock.on_call(call, client.replica)
        kind = LocalAwaitedRef if call.flags & ACQUIRES else LocalRef
        return kind(client.replica, client.clock, call, finished)

    @override
    def is_usable(self) -> bool:
        return not self.client.is_closed

    @override
    def are_ready(self, refs: list[ray.ObjectRef[Any]]) -> bool:
        """Check local refs without ``ray.wait``, which the clock would mistake for a polling caller."""
        if not all(ref.settled_future().done() for ref in refs if isinstance(ref, LocalRef)):
            return False
        ray_refs = [ref for ref in refs if not isinstance(ref, LocalRef)]
        return not ray_refs or super().are_ready(ray_refs)

    @override
    def check_has_ray(self) -> None:
        """Do nothing: ``make_ref`` needs no Ray."""


class _Ensembles:
    """The ensembles of one ``local()`` block. Each starts when its name is first used."""

    def __init__(self, settings: Mapping[str, Any], *, restarts: bool) -> None:
        refuse_untested_python()
        self._restarts = restarts
        self._settings = {"acceptors": 1, "replicas": 1, **_LONG_TIMEOUTS, **settings}
        config_of(**self._settings)  # Refuse bad settings now, and not at the first call.
        self.clock = Clock()
        self.tasks = LocalTasks(self.clock)
        self.running: dict[str, EnsembleConnection] = {}
        self._lock = threading.RLock()
        self._pid = os.getpid()

    def start(self, name: str, settings: Mapping[str, Any]) -> EnsembleConnection:
        """Return the connection to an ensemble. If it is not running, start it with the ``settings`` of ``init``."""
        if self._pid != os.getpid():
            raise ConfigurationError(_FORKED)
        if (connection := self.running.get(name)) is not None:
            return connection
        if SANDBOX.has_this_thread:
            raise ConfigurationError(_INSIDE)
        with self._lock:
            if name not in self.running:
                config = config_of(**{**settings, **self._settings})  # The settings of ``local()`` take precedence.
                plan = Plan(name=name, ensemble=uuid.uuid4().hex, secret=secrets.token_bytes(32), config=config)
                started = _LocalConnection(plan, self.clock, restarts=self._restarts)
                # When methods start Ray tasks, wake the dispatcher that runs them on local threads.
                started.client.replica.on_requests = partial(self.tasks.wake, started.client.replica)
                self.running[name] = started
            return self.running[name]

    def stop(self, name: str) -> None:
        """Stop an ensemble. An ensemble configured with storage or an archive keeps running, to keep its state."""
        connection = self.running.get(name)
        if connection is not None and not (connection.plan.config.storage or connection.plan.config.archive):
            self._end(name)

    def close(self) -> None:
        """Stop the clock and all ensembles."""
        self.clock.close()
        for name in list(self.running):
            self._end(name)

    def _end(self, name: str) -> None:
        if (connection := self.running.pop(name, None)) is not None:
            connection.client.tracker.is_gone = True
            connection.client.close()


class LocalEnsemble:
    """Controls the clock and the faults of an in-process test ensemble.

    Get it from ``local()``, or from the fixture ``concoord_local``. If a test uses several ensembles, this object
    controls all of them together.

    Examples:
        ```python
        with concoord.testing.local() as ensemble:
            cache = concoord.Map.remote({"page": "<html>"}, ttl=600)
            ensemble.restart()
            ensemble.advance(601)
            print("page" in cache)  # False
        ```
    """

    def __init__(self, clock: Clock) -> None:  # noqa: DOC101, DOC103
        self._clock = clock

    @property
    def now(self) -> float:
        """The simulated Unix time, in seconds.

        It stands still until ``advance`` moves it, or until a caller has waited for a deadline in real time. In
        methods, ``concoord.now()`` returns this time plus a microsecond for each call.
        """
        return (self._clock.origin_ns + self._clock.time_ns) / 1e9

    def advance(self, seconds: Duration) -> None:
        """Move the clock forward without waiting.

        Timers fire and waiting calls time out in order, each at its own simulated time.

        Args:
            seconds: How far to move the clock.

        Raises:
            ConcoordError: If a timer's callback raised an exception. As in a real ensemble, the clock still moves on,
                so this is raised at the end, with the callback's traceback.
            ValueError: If ``seconds`` is negative.
        """
        seconds = as_seconds(seconds)
        if not 0 <= seconds <= MAX_DELAY_S:
            raise ValueError(f"advance({seconds!r}): give a number of seconds from 0 to {MAX_DELAY_S:.0e}")
        for replica in self._clock.replicas:
            replica.acknowledge()
        self._clock.advance(round(seconds * 1e9))
        self._clock.check_snapshots()

    def restart(self) -> None:
        """Save the whole state to a snapshot and reload it, as a replica does after a crash.

        Handles, held locks, waiting calls, timers and idempotency keys are preserved.

        Raises:
            SnapshotFailed: If an object cannot be pickled or unpickled. The message names it, and nothing changes.
        """
        for replica in self._clock.replicas:
            replica.restart()

    def wait_for_waiters(self, count: int = 1, timeout: Duration = 60.0) -> None:
        """Block until enough calls are waiting in the ensemble.

        Call it before ``advance`` if other threads make the calls that should time out.

        Args:
            count: The minimum number of waiting calls.
            timeout: The maximum time to wait, in seconds of real time.

        Raises:
            CallTimeout: If fewer calls are waiting after ``timeout``.
        """
        until_s = time.monotonic() + as_seconds(timeout)
        while True:
            self._clock.hold()
            waiting = sum(replica.n_parked for replica in self._clock.replicas)
            if waiting >= count:
                return
            if time.monotonic() >= until_s:
                raise CallTimeout(f"After {timeout} s, {waiting} calls wait in the ensemble, and not {count}.")
            time.sleep(_POLL_S)

    def expire_session(self) -> None:
        """End this process's session, as if the process had hung for too long.

        The process loses its locks, permits and deliveries, and its waiting calls raise SessionExpired. If no call is
        waiting, the next call that is not read-only raises SessionExpired.
        """
        for replica in self._clock.replicas:
            replica.settle()
            if (session := replica.client.tracker.session_id) is not None:
                kill_session(session, ensemble=replica.client.boot.name)


@contextlib.contextmanager
def local(*, restart_every_call: bool = False, **settings: Any) -> Iterator[LocalEnsemble]:
    """Run a fresh ensemble in this process, without Ray, for the duration of a ``with`` block.

    Inside the block, on all threads, every ensemble name refers to a local ensemble, which starts on first use. Methods
    run on their caller's thread, so coverage and debuggers work. The clock stands still until ``advance`` moves it, or
    until a caller has waited for a deadline in real time. An object that a module created at import time is recreated
    here, and the module's handle points to it.

    ``ray.get``, ``ray.wait`` and ``ray.cancel`` are patched to accept the refs of ``.remote()``. Real Ray tasks and
    actors cannot reach this ensemble. The tasks and actors that methods start run on threads of this process, and
    ``advance`` waits up to 2 seconds for their calls.

    Only a module's top-level creations are repeated, and not its calls. A handle from ``concoord.get``, a cached handle
    and a stored method are not rebound, and raise NoSuchObject in a later block.

    ``time.sleep`` does not move the clock, but a loop that polls counts as a wait after two seconds of equal answers.
    For two seconds after ``advance`` or ``wait_for_waiters``, the waits of other threads do not move it.

    Methods preserve the test's seeds, but NumPy and PyTorch share one global generator between threads, so use a
    generator of your own beside timers and background tasks. Mocks are never copied, even by ``copy.deepcopy``. If you
    mock ``ray.get``, check its calls on the object that ``mock.patch`` returns.

    Args:
        restart_every_call: Whether to save and reload a snapshot after every call, timer and round of tasks, to check
            that your objects survive a restart.
        **settings: Fields of ``Config``. They take precedence over the arguments of ``concoord.init``.

    Yields:
        The object that controls the ensemble's clock and faults.

    Raises:
        SnapshotFailed: If a snapshot fails under ``restart_every_call``, or if an asyncio task is stored in a global or
            a class attribute. It is raised by the next blocking call or ``advance`` to finish, or else at the end of
            the block.

    Examples:
        ```python
        with concoord.testing.local(restart_every_call=True):
            print(concoord.Counter.remote().increment())  # 1
        ```
    """
    with (
        without_warnings_of_old_states() if restart_every_call else contextlib.nullcontext(),
        contextlib.closing(_Ensembles(settings, restarts=restart_every_call)) as ensembles,
        standing_in(ensembles),
        known_to_ray(),
        ensembles.tasks.replacing_ray(),
        sharing_mocks(),
        import_time_handles.recreated(in_every_ensemble=True),
    ):
        yield LocalEnsemble(ensembles.clock)
        ensembles.clock.check_snapshots()
