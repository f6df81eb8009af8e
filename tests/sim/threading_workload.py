"""Workloads of the threading family, and of semaphores and queues whose grants must be accounted for exactly."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import cached_property
from typing import Any

from concoord_ray.executor.outgoing.call_arguments import encode_arguments
from concoord_ray.objects import Barrier, BoundedSemaphore, Condition, Event, Lock, RLock, Semaphore
from concoord_ray.objects.work_queue import _CORRELATED_FAILURE_S
from concoord_ray.protocol.callers import IN_TASK
from concoord_ray.protocol.commands import Call, EndTask
from concoord_ray.protocol.deliveries import Delivery
from concoord_ray.runtime.methods import acquires
from tests.objects.counted import Signals
from tests.sim.call_history import Raised
from tests.sim.invariants import Broken
from tests.sim.work_queue_workload import QuickQueue
from tests.sim.workload import PERMITS, Ask, EndSession, Lost, Script, Scripts, Sleep

CAPACITY = 2


class Buffer:
    """A bounded buffer that waits for a condition. A call that is not answered has had no effect."""

    def __init__(self, capacity: int) -> None:
        self._items: list[Any] = []
        self._capacity = capacity
        self._changed = asyncio.Condition()

    @acquires
    async def put(self, item: Any) -> None:
        async with self._changed:
            await self._changed.wait_for(lambda: len(self._items) < self._capacity)
            self._items.append(item)
            self._changed.notify_all()

    @acquires
    async def take(self) -> Any:
        async with self._changed:
            await self._changed.wait_for(lambda: self._items)
            self._changed.notify_all()
            return self._items.pop(0)


class BehavesLikeThreading:
    """Primitives answer as those of ``threading`` do."""


class ThreadingScripts(Scripts):
    """Threads that use the whole threading family, and that time out, cancel, or end without releasing."""

    objects = (
        ("lock", Lock, ()),
        ("rlock", RLock, ()),
        ("bounded", BoundedSemaphore, (PERMITS,)),
        ("condition", Condition, ()),
        ("barrier", Barrier, (2,)),
        ("event", Event, ()),
        ("buffer", Buffer, (CAPACITY,)),
    )
    readers = 0.0

    def _uses(self) -> list[tuple[Callable[[str], Script], int]]:
        return [
            (self._lock, 2),
            (self._task, 2),
            (self._watched_rlock, 4),
            (self._bounded, 3),
            (self._consume, 4),
            (self._produce, 3),
            (self._meet, 3),
            (self._signal, 2),
            (self._buffer, 4),
            (self._watch, 2),
        ]

    def _final_state(self, name: str) -> Script:
        for what in ("lock", "rlock", "bounded", "condition", "barrier", "event"):
            yield self._call(name, f"{what} state", "inspect", of=what, readonly=True)

    def _rlock(self, name: str) -> Script:
        """Acquire an RLock twice; the second acquire must be granted at once, with the same token."""
        process = self._new_process(name)
        acquire = Call(self._ids["rlock"], "acquire_fenced", name, encode_arguments((), {}))
        token = yield Ask(process, "rlock", "acquire", (), acquire, **self._patience())
        if token is Lost.UNKNOWN:
            yield EndSession()
        if not _is_token(token):
            return
        if self._rng.random() < 0.6:
            again = yield self._call(name, "rlock again", "acquire_fenced", of="rlock")
            if isinstance(again, Lost):
                yield EndSession()
                return
            if again != token and self._is_in_session(process):
                raise Broken(BehavesLikeThreading(), f"{name} holds the RLock by {token}, and was given {again}")
            yield Sleep(self._rng.uniform(0, 0.05))
            out = yield self._call(name, "rlock again", "release", again, of="rlock")
            if isinstance(out, Lost):
                yield EndSession()
                return
            if again != token:  # The first one ended with its session.
                return
        yield Sleep(self._rng.uniform(0, 0.1))
        yield from self._release(name, process, "rlock", (token,))

    def _task(self, name: str) -> Script:
        """Take the lock in a Ray task that ends without releasing it."""
        process = self._new_process(name)
        task = process.replace(" ", "-")
        acquire = Call(
            self._ids["lock"], "acquire_fenced", f"{name}{IN_TASK}{task}", encode_arguments((), {"timeout": 1.0})
        )
        token = yield Ask(process, "lock", "acquire", (), acquire)
        if token is Lost.UNKNOWN:
            yield EndSession()
            return
        if not _is_token(token):
            return
        yield Sleep(self._rng.uniform(0, 0.1))
        while self._is_in_session(process):  # A new session does not know the task.
            ended = yield Ask(process, "lock", "release", (), EndTask(task))
            if ended is not Lost.UNKNOWN and ended is not Lost.NEVER_RAN:
                return
            yield Sleep(0.1)

    def _bounded(self, name: str) -> Script:
        process = self._new_process(name)
        acquire = Call(self._ids["bounded"], "acquire", name, encode_arguments((), {}))
        granted = yield Ask(process, "bounded", "acquire", (), acquire, **self._patience())
        if granted is Lost.UNKNOWN:
            yield EndSession()
        elif granted is True:
            yield Sleep(self._rng.uniform(0, 0.2))
            if self._is_in_session(process):
                release = Call(self._ids["bounded"], "release", name, encode_arguments((), {}))
                released = yield Ask(process, "bounded", "release", (), release)
                if isinstance(released, Lost):
                    yield EndSession()

    def _consume(self, name: str) -> Script:
        """Wait for a notification. After the wait, notified or not, the caller has the lock again."""
        session = yield from self._enter(name)
        if session is None:
            return
        timeout_s = self._rng.choice((0.05, 0.3, 1.0))
        woken = yield self._call(name, "condition", "wait", timeout_s)
        yield from self._leave(name, session, woken)

    def _produce(self, name: str) -> Script:
        session = yield from self._enter(name)
        if session is None:
            return
        many = self._rng.random() < 0.3
        notified = yield self._call(name, "condition", "notify_all" if many else "notify")
        yield from self._leave(name, session, notified)

    def _enter(self, name: str) -> Any:
        """Acquire the condition's lock. Return the session that holds it, None if it was not granted."""
        acquired = yield self._call(name, "condition", "acquire")
        if isinstance(acquired, Lost):
            yield EndSession()
            return None
        return self._client.session_id

    def _leave(self, name: str, session: int, done: Any) -> Script:
        """Release the condition's lock, which the caller must still hold if its session lives."""
        if isinstance(done, Lost):
            yield EndSession()
            return
        released = yield self._call(name, "condition", "release")
        if isinstance(released, Lost):
            yield EndSession()
        for result in (done, released):
            if isinstance(result, Raised) and self._client.session_id == session:
                raise Broken(BehavesLikeThreading(), f"{name} held the condition's lock, and got {result}")

    def _meet(self, name: str) -> Script:
        """Meet another thread at a barrier, and reset it if it is broken."""
        met = yield self._call(name, "barrier", "wait", self._rng.choice((0.05, 0.3, 1.0)))
        if isinstance(met, Raised):
            yield self._call(name, "barrier", "reset")
        elif met is Lost.UNKNOWN:
            yield EndSession()

    def _signal(self, name: str) -> Script:
        op = self._rng.choice(("set", "clear", "wait"))
        if op == "wait":
            command = Call(self._ids["event"], op, name, encode_arguments((0.2,), {}))
            yield Ask(name, "event", op, (), command)
        else:
            yield self._call(name, "event", op)

    def _buffer(self, name: str) -> Script:
        """Put or take, with a timeout. A call that timed out has no effect."""
        if self._rng.random() < 0.5:
            self._writes += 1
            item = f"{self._run_id}-{self._writes}"
            put = Call(self._ids["buffer"], "put", name, encode_arguments((item,), {}))
            yield Ask(name, "buffer", "put", (item,), put, timeout_s=0.5)
        else:
            take = Call(self._ids["buffer"], "take", name, encode_arguments((), {}))
            yield Ask(name, "buffer", "take", (), take, timeout_s=0.5)

    def _watched_rlock(self, name: str) -> Script:
        self._acquirers.add(name)
        yield from self._rlock(name)
        self._acquirers.discard(name)

    def _watch(self, name: str) -> Script:
        """Await the loss of a lock that another thread of this process may hold, by a call in that thread's name."""
        holder, of = self._rng.choice(sorted(self._acquirers) or [name]), self._rng.choice(("lock", "rlock"))
        yield Ask(name, "news", "lost", (), Call(self._ids[of], "lost", holder, encode_arguments((), {})))

    @cached_property
    def _acquirers(self) -> set[str]:
        """The threads that are in a turn with the re-entrant lock."""
        return set()

    def _is_in_session(self, process: str) -> bool:
        return self._record.acquisitions[process].session == self._client.session_id


def _is_token(result: Any) -> bool:
    return type(result) is int and result > 0


SHARED_PERMITS = 3
QUEUE_SIZE = 2


class GrantScripts(Scripts):
    """Threads that release new permits, acquire several at once, and work on jobs; and that time out, cancel or end."""

    objects = (
        ("signals", Signals, ()),
        ("held signals", Signals, (1,)),  # It does not begin with 0, so its permits come back when their holders end.
        ("permits", Semaphore, (SHARED_PERMITS,)),
        ("jobs", QuickQueue, (None, None, QUEUE_SIZE, 0)),
    )
    readers = 0.0

    def _uses(self) -> list[tuple[Callable[[str], Script], int]]:
        return [(self._send_signal, 3), (self._await_signal, 4), (self._permits, 4), (self._order, 5), (self._work, 5)]

    def _final_state(self, name: str) -> Script:
        """Also work on the jobs that are left. One whose workers have died twice may still be delayed."""
        yield Sleep(_CORRELATED_FAILURE_S)
        yield self._call(name, "permits state", "inspect", of="permits", readonly=True)
        yield self._call(name, "jobs state", "inspect", of="jobs", readonly=True)
        yield self._call(name, "jobs", "receive_many", 1000, 0)

    def _send_signal(self, name: str) -> Script:
        """Release permits. A thread may also cancel a grant after a release was matched to it."""
        n = self._rng.choice((1, 1, 2))
        signals = self._choose_signals()
        yield self._call(name, signals, "release", n)
        if n == 2:
            command = Call(self._ids[signals], "pass_on", self._new_process(name), b"")
            yield Ask(name, signals, "pass_on", (), command, cancel_after_s=0.0005)

    def _await_signal(self, name: str) -> Script:
        """Acquire permits without releasing them: detached, or for a Ray task that then ends, or for the session."""
        process = self._new_process(name)
        holder = self._rng.choice(("detached", "task", "session"))
        task = process.replace(" ", "-")
        limits = self._rng.choice((0.01, 0.1, 0.5)), self._rng.choice((1, 1, 2))
        arguments = encode_arguments(limits, {"detach": holder == "detached"})
        owner = f"{name}{IN_TASK}{task}" if holder == "task" else name
        signals = self._choose_signals()
        acquire = Call(self._ids[signals], "acquire", owner, arguments)
        yield Ask(process, signals, "acquire", (), acquire, **self._patience())
        if holder == "task":
            yield Ask(process, signals, "end task", (), EndTask(task))

    def _choose_signals(self) -> str:
        return self._rng.choice(("signals", "held signals", "held signals"))

    def _permits(self, name: str) -> Script:
        process, n = self._new_process(name), self._rng.randint(1, SHARED_PERMITS)
        keywords = self._rng.choice(({}, {}, {"timeout": 0.2}, {"blocking": False}))
        acquire = Call(self._ids["permits"], "acquire", name, encode_arguments((), {"n": n, **keywords}))
        granted = yield Ask(process, "permits", "acquire", (n,), acquire, **self._patience())
        if granted is Lost.UNKNOWN:
            yield EndSession()
        elif granted is True:
            yield Sleep(self._rng.uniform(0, 0.2))
            if (
                self._record.acquisitions[process].session == self._client.session_id
            ):  # Else they were released with the old session.
                release = Call(self._ids["permits"], "release", name, encode_arguments((n,), {}))
                released = yield Ask(process, "permits", "release", (n,), release)
                if isinstance(released, Lost):
                    yield EndSession()

    def _order(self, name: str) -> Script:
        self._writes += 1
        job = f"{self._run_id}-{self._writes}"
        put = Call(self._ids["jobs"], "put", name, encode_arguments((job,), {"timeout": 0.5}))
        yield Ask(name, "jobs", "put", (job,), put, **self._patience())

    def _work(self, name: str) -> Script:
        """Take a job; mostly do it."""
        process = self._new_process(name)
        receive = Call(self._ids["jobs"], "receive", name, encode_arguments((), {"timeout": 0.5}))
        job = yield Ask(process, "jobs", "acquire", (), receive, **self._patience())
        if job is Lost.UNKNOWN:
            yield EndSession()
        elif isinstance(job, Delivery):
            yield Sleep(self._rng.uniform(0, 0.2))
            if self._rng.random() < 0.1:
                yield EndSession()
            elif (
                self._record.acquisitions[process].session == self._client.session_id
            ):  # Else another worker has the job.
                done = yield self._call(name, "jobs", "ack", job)
                if isinstance(done, Lost):
                    yield EndSession()
