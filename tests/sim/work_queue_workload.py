"""A workload of a work queue, whose consumers hang, fail, end, and finish their jobs out of order."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from concoord_ray.executor.outgoing.call_arguments import encode_arguments
from concoord_ray.objects.work_queue import WorkQueue
from concoord_ray.protocol.commands import Call, CallKey
from tests.sim.workload import Ask, EndSession, Script, Scripts, Sleep

MAX_ATTEMPTS = 3
VISIBILITY_TIMEOUT_S = 0.3
MAXSIZE = 6
#: No delay or extension is longer than this.
LONGEST_S = 0.5


class QuickQueue(WorkQueue[Any]):
    """A work queue whose retries come within the time of a run."""

    def __init__(self, max_attempts: int | None, visibility_s: float | None, maxsize: int, retry_s: float) -> None:
        super().__init__(max_attempts, visibility_s, maxsize, retry_delay=retry_s, max_retry_delay=LONGEST_S)
        self._purged: list[Any] = []

    def purge_and_record(self) -> None:
        """Purge, and record the jobs whose state says that they wait, since ``purge`` only counts them."""
        items = [*self._delayed.values(), *self._in_flight.values()]
        items += (item for line in self._ready._lines.values() for item in line.values())
        self._purged += (item.value for item in items if self.state(item.id) in ("ready", "delayed"))
        self.purge()

    def purged(self) -> list[Any]:
        return self._purged


class WorkScripts(Scripts):
    """Threads that put jobs and work on them. A thread may finish a delivery of another thread or session."""

    objects = (("jobs", QuickQueue, (MAX_ATTEMPTS, VISIBILITY_TIMEOUT_S, MAXSIZE, 0.05)),)
    readers = 0.0

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        #: The deliveries that this process has left unfinished.
        self._left: list[Any] = []

    def _uses(self) -> list[tuple[Callable[[str], Script], int]]:
        return [(self._order, 8), (self._work, 8), (self._finish_late, 3), (self._operate, 2)]

    def _final_state(self, name: str) -> Script:
        """Wait until all delays and visibility timeouts are over, and collect the jobs that are left."""
        yield Sleep(4 * LONGEST_S)
        yield self._call(name, "jobs", "dead_letters")
        yield self._call(name, "jobs", "purged")
        yield self._call(name, "jobs state", "inspect", of="jobs", readonly=True)
        yield self._call(name, "jobs", "receive_many", 1000, 0)

    def _order(self, name: str) -> Script:
        """Put a job, and sometimes remove it. Half of the jobs have a key, and other threads may put them too."""
        self._writes += 1
        job, delay_s, key = f"{self._run_id}-{self._writes}", self._rng.choice((0, 0, LONGEST_S)), None
        if self._rng.random() < 0.5:
            job = f"order {self._writes // 2}"
            key = CallKey(job, b"")
        arguments = encode_arguments((job, delay_s), {"timeout": 0.5, "priority": self._rng.choice((0, 0, 1))})
        put = Call(self._ids["jobs"], "put", name, arguments, key=key)
        item_id = yield Ask(name, "jobs", "put", (job,), put, **self._patience())
        if type(item_id) is int and self._rng.random() < 0.15:
            remove = Call(self._ids["jobs"], "remove", name, encode_arguments((item_id,), {}))
            yield Ask(name, "jobs", "remove", (job,), remove)

    def _work(self, name: str) -> Script:
        arguments = encode_arguments((self._rng.randint(1, 3), 0.5), {"detach": self._rng.random() < 0.25})
        receive = Call(self._ids["jobs"], "receive_many", name, arguments)
        deliveries = yield Ask(name, "jobs", "receive", (), receive, **self._patience())
        for delivery in reversed(deliveries) if isinstance(deliveries, list) else ():
            yield Sleep(self._rng.uniform(0, 0.1))
            hows = "ack", "nack", "release", "reject", "extend", "hang", "end"
            how = self._rng.choices(hows, (8, 4, 3, 1, 2, 4, 1))[0]
            if how == "end":
                yield EndSession()
            elif how in ("ack", "reject"):
                yield self._call(name, "jobs", how, delivery)
            elif how != "hang":
                yield self._call(name, "jobs", how, delivery, self._rng.choice((0, LONGEST_S)))
            if how != "ack":
                self._left.append(delivery)

    def _finish_late(self, name: str) -> Script:
        if self._left:
            how = self._rng.choice(("ack", "ack", "nack", "release", "reject"))
            yield self._call(name, "jobs", how, self._left.pop())

    def _operate(self, name: str) -> Script:
        yield self._call(name, "jobs", self._rng.choice(("redrive", "redrive", "purge_and_record")))
