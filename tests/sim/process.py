"""One life of a simulated process: its event loop, which the scheduler turns, its threads, and its operating system.

The loop runs production code as it is. A turn is one event of the scheduler. It runs, in asyncio's order, the callbacks
that the turn before has scheduled, what has arrived on sockets, and the timers that are due; a process that was paused
so finds everything at once. Nothing runs while the host is paused, and nothing ever again once it has crashed.

As madsim replaces what Rust programs ask of libc, ``simulated`` replaces what the package's modules have imported: the
clock, randomness, threads, sockets, and what ends a process. Production knows nothing of it, and pays nothing for it.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import gc
import logging
import os
import queue
import random
import secrets
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any, ClassVar
from unittest.mock import patch

from concoord_ray.client import calls, gateway, process_watching
from concoord_ray.paxos.messages import Member
from concoord_ray.protocol.net import connection, sockets
from concoord_ray.protocol.net.sockets import is_here
from concoord_ray.roles.persistence import archiver, log_writer, snapshot_requests
from concoord_ray.roles.process.stream_writer import write_output
from concoord_ray.roles.replication import archive_gate, dry_run_snapshots, repair_backoff
from concoord_ray.roles.supervision import rollback_point
from concoord_ray.storage.archive import upload_policy
from concoord_ray.storage.disk import acceptor_storage, vote_log
from tests.sim.clock import Livelock, LocalTimer
from tests.sim.host import Crashed, Host, HostState
from tests.sim.invariants import Watch

if TYPE_CHECKING:
    from tests.sim.tcp import Tcp

#: Longest time until a loop gets a thread's result.
_HAND_OVER_S = 0.0002
_MOST_TURNS = 10_000
#: The descriptor of a process is this and its pid; real descriptors are far below.
PIDFD = 1 << 40


class Handle:
    """A callback that waits for its turn."""

    __slots__ = ("args", "callback", "context", "timer")

    def __init__(self, callback: Callable[..., object], args: tuple[Any, ...], context: Any) -> None:
        self.callback: Callable[..., object] | None = callback
        self.args = args
        self.context = context or contextvars.copy_context()
        self.timer: LocalTimer | None = None

    def cancel(self) -> None:
        self.callback, self.args = None, ()
        if self.timer is not None:
            self.timer.cancel()


class Process:
    """A process, from its creation to the end of its host's life. To asyncio it is an event loop."""

    #: The process whose code is running.
    current: ClassVar[Process]
    #: All of a run, by their pids.
    by_pid: ClassVar[dict[int, Process]] = {}

    def __init__(
        self, host: Host, tcp: Tcp, watch: Watch, member: Member, lag_s: Callable[[random.Random], float]
    ) -> None:
        """``member`` is the member that starts in it; ``lag_s`` draws how long a thread takes for a job."""
        self._loop: Any = self
        self.host = host
        self.tcp = tcp
        self.watch = watch
        self.member = member
        #: The replica's core, for observers.
        self.core: Any = None
        self.executor: Any = None
        #: While the executor is stopped: what it does when it goes on.
        self.stalled: list[Callable[[], None]] | None = None
        #: Decides whether the next write to a journal finds the disk full.
        self.fills_disk: Callable[[], bool] = lambda: False
        #: Decides for how long the disk stalls the next job of a journal's thread; mostly 0.
        self.stalls_disk_s: Callable[[], float] = lambda: 0.0
        #: Period in which an object holds something that cannot be in a snapshot.
        self.unsaved_s = (0.0, 0.0)
        #: Whether production has asked for a random number, which is its incarnation.
        self.has_begun = False
        #: Callbacks for the kernel's work when the process dies.
        self.at_exit: list[Callable[[], None]] = []
        self.run_id = host.run_id
        self.pid = len(self.by_pid) + 1
        self.by_pid[self.pid] = self
        #: The sources of all random numbers of production: ``entropy`` for the log, and ``rng`` for the rest.
        self.rng = host.scheduler.stream(f"{host.name}/{host.run_id}")
        self.entropy = host.scheduler.stream(f"{host.name}/{host.run_id}/entropy")
        self._lag_rng = host.scheduler.stream(f"{host.name}/{host.run_id}/lag")
        self._draw_lag_s = lag_s
        self._soon: list[Handle] = []
        self._arrived: list[Handle] = []
        self._due: list[Handle] = []
        self._is_awake = False
        self._readers: dict[Any, Handle] = {}
        #: Tasks of the dead process. Their ``finally`` clauses must not run before the end.
        self._remains: list[Any] = []
        #: The thread that runs, if it is not the loop.
        self.thread: Thread | None = None
        host.on_crash(self._crashed)

    @property
    def is_alive(self) -> bool:
        return self.host.run_id == self.run_id and self.host.state is not HostState.DOWN

    def lag_s(self) -> float:
        """Return the time that a thread takes for a job."""
        return self._draw_lag_s(self._lag_rng)

    def spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Run a coroutine of the simulator. If it fails, so does the run."""

        def ended(task: asyncio.Task[Any]) -> None:
            error = None if task.cancelled() else task.exception()
            if error is not None and not isinstance(error, Crashed):
                self.failed(error)

        task = self.create_task(work)
        task.add_done_callback(ended)
        return task

    def failed(self, error: BaseException) -> None:
        """End the run with an error, raised in an event of its own so that production code cannot catch it."""

        def fail() -> None:
            raise error

        self.host.scheduler.after(0, fail)

    # The interface of an event loop, as far as asyncio and production use it.

    def time(self) -> float:
        return self.host.clock.now()

    def get_debug(self) -> bool:
        return False

    def is_closed(self) -> bool:
        return not self.is_alive

    def call_soon(self, callback: Callable[..., object], *args: Any, context: Any = None) -> Any:
        handle = Handle(callback, args, context)
        self._soon.append(handle)
        if not self._is_awake:
            self._wake_after(0.0)
        return handle

    def call_soon_threadsafe(self, callback: Callable[..., object], *args: Any, context: Any = None) -> Any:
        """Schedule a callback from a thread. The loop runs it a moment later, if it still lives."""
        handle = Handle(callback, args, context)
        self._soon.append(handle)
        if not self._is_awake:
            self._wake_after(self._lag_rng.uniform(0, _HAND_OVER_S))
        return handle

    def _wake_after(self, delay_s: float) -> None:
        if self.is_alive:
            self._is_awake = True
            self.host.scheduler.after(delay_s, lambda: self.host.dispatch(self._run))

    def call_later(self, delay: float, callback: Callable[..., object], *args: Any, context: Any = None) -> Any:
        handle = Handle(callback, args, context)
        if self.is_alive:
            handle.timer = self.host.clock.after(max(0.0, delay), lambda: self._wake("_due", handle))
        return handle

    def call_at(self, when: float, callback: Callable[..., object], *args: Any, context: Any = None) -> Any:
        return self.call_later(when - self.time(), callback, *args, context=context)

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self._loop)

    def create_task(self, coro: Any, **more: Any) -> asyncio.Task[Any]:
        return asyncio.Task(coro, loop=self._loop, **more)

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> Any:
        future = self.create_future()

        def work() -> None:
            if future.cancelled():
                return
            try:
                result = func(*args)
            except Exception as error:
                future.set_exception(error)
            else:
                future.set_result(result)

        Thread(target=work).start()
        return future

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Fail the run if a live process has a task whose error was never retrieved."""
        error = context.get("exception")
        if self.is_alive and error is not None and not isinstance(error, Crashed):
            self.failed(error)

    async def create_connection(self, protocol_factory: Any, host: Any = None, port: Any = None, **_: Any) -> Any:
        return await self.tcp.connect(self, protocol_factory, (host, port))

    async def connect_accepted_socket(self, protocol_factory: Any, sock: Any, **_: Any) -> Any:
        return sock, sock.open(protocol_factory())

    def add_reader(self, fd: Any, callback: Callable[..., object], *args: Any) -> None:
        self._readers[fd] = Handle(callback, args, None)
        if getattr(fd, "is_readable", False):
            self.readable(fd)

    def remove_reader(self, fd: Any) -> bool:
        return self._readers.pop(fd, None) is not None

    # Events from outside the process.

    def arrive(self, callback: Callable[..., object], *args: Any) -> None:
        """Handle something from the network. To be called by events of the scheduler."""
        self._wake("_arrived", Handle(callback, args, None))

    def readable(self, descriptor: Any) -> None:
        """Wake the reader of a descriptor that has data."""
        reader = self._readers.get(descriptor)
        if reader is not None:
            self._wake("_arrived", reader)

    def _wake(self, queue_name: str, handle: Handle) -> None:
        getattr(self, queue_name).append(handle)
        if not self._is_awake and self.is_alive:
            self._is_awake = True
            self.host.dispatch(self._run)

    def _run(self) -> None:
        """Run the loop until nothing is left to do at this moment."""
        Process.current = self
        asyncio._set_running_loop(self._loop)
        try:
            for _ in range(_MOST_TURNS):
                todo = self._soon + self._arrived + self._due
                if not todo:
                    self._is_awake = False
                    return
                self._soon, self._arrived, self._due = [], [], []
                for handle in todo:
                    if handle.callback is not None:
                        handle.context.run(handle.callback, *handle.args)
                        if self.host.run_id != self.run_id:
                            return
        finally:
            asyncio._set_running_loop(None)
        raise Livelock(f"{self.host.name} turns {_MOST_TURNS} times, and time stands still")

    def _crashed(self) -> None:
        if self.host.run_id == self.run_id + 1:
            self._remains = list(asyncio.all_tasks(self._loop))
            self._soon, self._arrived, self._due = [], [], []
            self._readers.clear()
            self._exit()
            self.host.scheduler.after(0, self._tell_watchers)

    def _tell_watchers(self) -> None:
        """Tell the holders of this process's pidfd that it has ended."""
        for process in self.by_pid.values():
            process.readable(PIDFD + self.pid)

    def _exit(self) -> None:
        at_exit, self.at_exit = self.at_exit, []
        for each in at_exit:
            each()

    def bury(self) -> None:
        """End all remaining tasks quietly, since the run is over."""
        self.run_id = -1
        remains: list[Any] = [*self._remains, *asyncio.all_tasks(self._loop)]
        for task in remains:
            task._log_destroy_pending = False
            with contextlib.suppress(BaseException):  # The task may raise instead of ending.
                task.get_coro().close()
        self._remains.clear()
        self._exit()


class _Idle(BaseException):
    """Unwinds a thread that has to wait. Not an Exception: production must not catch it."""


class Thread:
    """A thread of production, in place of ``threading.Thread``: one event for each item that it takes from its queue.

    To wait, it unwinds: when there is another item, the target is called again. So between two items the target must
    keep nothing in local variables; production's targets do not.
    """

    def __init__(self, target: Callable[[], object], name: str = "", daemon: bool = True) -> None:
        self._target = target
        self._process = Process.current
        self._is_scheduled = False
        self._began_s: float | None = None
        self.may_take = False

    def start(self) -> None:
        """Begin after a while."""
        self.wake()

    def wake(self) -> None:
        """Run the target after a while, since there is something to do."""
        if not self._is_scheduled and self._process.is_alive:
            self._is_scheduled = True
            self._began_s = self._process.time()
            self._process.host.after(self._process.lag_s(), self._work)

    def clock_s(self) -> float:
        """Return the time: at the first call when this job began, later when it ends."""
        now_s, self._began_s = self._began_s, None
        return self._process.time() if now_s is None else now_s

    def _work(self) -> None:
        self._is_scheduled, self.may_take = False, True
        Process.current, self._process.thread = self._process, self
        try:
            self._target()
        except _Idle:
            pass
        finally:
            self._process.thread = None


class SimpleQueue:
    """The queue of a thread, as ``queue.SimpleQueue``."""

    def __init__(self) -> None:
        self._items: deque[Any] = deque()
        self._reader: Thread | None = None

    def put(self, item: Any) -> None:
        self._items.append(item)
        if self._reader is not None:
            self._reader.wake()

    def get(self) -> Any:
        """One item in each event of the thread."""
        thread = self._reader = Process.current.thread
        assert thread is not None, "the loop must not wait for a queue"
        if not self._items or not thread.may_take:
            if self._items:
                thread.wake()
            raise _Idle
        thread.may_take = False
        return self._items.popleft()

    def get_nowait(self) -> Any:
        if not self._items:
            raise queue.Empty
        return self._items.popleft()


class _Patched:
    """A module of which some names are replaced."""

    def __init__(self, module: Any) -> None:
        self._module = module

    def __getattr__(self, name: str) -> Any:
        return getattr(self._module, name)


class _Time(_Patched):
    def monotonic(self) -> float:
        process = Process.current
        return process.host.clock.now() if process.thread is None else process.thread.clock_s()

    def time(self) -> float:
        return Process.current.host.clock.wall()

    def time_ns(self) -> int:
        return int(Process.current.host.clock.wall() * 1e9)

    def sleep(self, seconds: float) -> None:
        raise AssertionError("nothing in a simulated process may block its thread")


class _Secrets(_Patched):
    def randbits(self, count: int) -> int:
        """Return the member's known incarnation first, since a process draws that first, and then random numbers."""
        process = Process.current
        if not process.has_begun:
            process.has_begun = True
            return process.member.incarnation
        return process.rng.getrandbits(count)

    def token_bytes(self, count: int) -> bytes:
        return Process.current.rng.randbytes(count)

    def token_hex(self, count: int) -> str:
        return Process.current.rng.randbytes(count).hex()


class _Random(_Patched):
    def Random(self, *seed: Any) -> random.Random:  # noqa: N802
        return random.Random(*seed) if seed else Process.current.rng


class _Os(_Patched):
    def getpid(self) -> int:
        return Process.current.pid

    def urandom(self, count: int) -> bytes:
        return Process.current.entropy.randbytes(count)

    def pidfd_open(self, pid: int) -> int:
        if not Process.by_pid[pid].is_alive:
            raise ProcessLookupError(pid)
        return PIDFD + pid

    def close(self, descriptor: int) -> None:
        if descriptor < PIDFD:
            os.close(descriptor)


class _Threading(_Patched):
    Thread = Thread


class _Queue(_Patched):
    SimpleQueue = SimpleQueue


class _Gc(_Patched):
    """Does nothing: all simulated processes share one garbage collector."""

    def freeze(self) -> None: ...

    def unfreeze(self) -> None: ...

    def collect(self) -> None: ...


def _bind(host: str, port: int) -> Any:
    return Process.current.tcp.bind(Process.current)


_REPLACED: dict[Any, Any] = {
    time: _Time(time),
    secrets: _Secrets(secrets),
    random: _Random(random),
    os: _Os(os),
    is_here: lambda host: True,
    process_watching.start_time: lambda pid: 0,
    threading: _Threading(threading),
    queue: _Queue(queue),
    queue.SimpleQueue: SimpleQueue,
    gc: _Gc(gc),
    sockets.bind: _bind,
    write_output: lambda output: None,  # Clients are warned of the objects that differ on purpose.
}

#: Production's intervals and sizes that are too large for a simulated run, or too short for a simulated thread.
_TIMES = (
    (upload_policy, "_INTERVAL_S", 0.15),
    (upload_policy, "_SNAPSHOT_INTERVAL_S", 0.2),
    (upload_policy, "_CHECK_INTERVAL_S", 1.0),
    (archiver, "_FENCED_RETRY_S", 0.2),
    (archiver, "_VERIFY_INTERVAL_S", 0.15),
    (archive_gate, "_SLOW_S", 0.1),
    (upload_policy, "_UPLOAD_RETRY_S", 0.3),
    (upload_policy, "_UPLOAD_BACKOFF", (1,)),
    (rollback_point, "_STANDBY_AGE_S", 0.3),
    (connection, "HANDSHAKE_TIMEOUT_S", 0.5),
    (gateway, "_RETIRE_AFTER_S", 1e9),  # No simulated client could start another.
    (gateway, "_FIRST_CLIENT_WITHIN_S", 1e9),
    (snapshot_requests, "SNAPSHOT_RETRY_S", 0.3),
    (dry_run_snapshots, "SNAPSHOT_RETRY_S", 0.3),
    (repair_backoff, "_FIRST_PAUSE_S", 0.1),
    (repair_backoff, "MAX_TIME_SHARE", 0.5),
    (log_writer, "WRITE_INTERVAL_S", 0.3),
    (dry_run_snapshots, "_MIN_INTERVAL_S", 0.1),
    (acceptor_storage, "_GROWTH_BYTES", 2000),
    (vote_log, "_COPIED_BYTES", 500),
    (vote_log, "_ZEROS_BYTES", 500),
)


@contextmanager
def simulated(replaced: Mapping[Any, Any]) -> Iterator[None]:
    """Let the package run in simulated processes, with these names replaced as well."""
    Process.by_pid.clear()
    replacing = {id(original): stand_in for original, stand_in in (*_REPLACED.items(), *replaced.items())}
    before: list[tuple[dict[str, Any], str, Any]] = []
    for name, module in list(sys.modules.items()):
        if name.startswith("concoord_ray."):
            names = vars(module)
            before += [(names, each, value) for each, value in names.items() if id(value) in replacing]
    for names, name, value in before:
        names[name] = replacing[id(value)]
    logger = logging.getLogger("concoord_ray")
    level = logger.level
    logger.setLevel(logging.CRITICAL + 1)  # The trace has all that matters.
    try:
        with ExitStack() as times:
            times.enter_context(patch.object(calls, "make_handle", calls._description))  # Even if Ray is imported.
            for module, name, value in _TIMES:
                times.enter_context(patch.object(module, name, value))
            yield
    finally:
        logger.setLevel(level)
        for names, name, value in before:
            names[name] = value
