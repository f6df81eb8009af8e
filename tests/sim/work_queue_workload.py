"""A workload of a work queue, whose consumers hang, fail, end, and finish their jobs out of order."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from concoord_ray.objects import WorkQueue
from concoord_ray.pickling import values
from concoord_ray.protocol.commands import Call
from tests.sim.workload import Ask, EndSession, Script, Scripts, Sleep

MAX_ATTEMPTS = 3
VISIBILITY_TIMEOUT_S = 0.3
MAXSIZE = 6
#: No delay or extension is longer than this.
LONGEST_S = 0.5


class WorkScripts(Scripts):
    """Threads that put jobs and work on them. A thread may finish a delivery of another thread or session."""

    objects = (("jobs", WorkQueue, (MAX_ATTEMPTS, VISIBILITY_TIMEOUT_S, MAXSIZE)),)
    readers = 0.0

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        #: The deliveries that this process has left unfinished.
        self._left: list[Any] = []

    def _uses(self) -> list[tuple[Callable[[str], Script], int]]:
        return [(self._order, 8), (self._work, 8), (self._finish_late, 3), (self._redrive, 1)]

    def _final_state(self, name: str) -> Script:
        """Wait until all delays and visibility timeouts are over, and collect the jobs that are left."""
        yield Sleep(4 * LONGEST_S)
        yield self._call(name, "jobs", "dead_letters")
        yield self._call(name, "jobs state", "inspect", of="jobs", readonly=True)
        yield self._call(name, "jobs", "receive_many", 1000, 0)

    def _order(self, name: str) -> Script:
        self._writes += 1
        job, delay_s = f"{self._run_id}-{self._writes}", self._rng.choice((0, 0, LONGEST_S))
        put = Call(self._ids["jobs"], "put", name, values.encode_arguments((job, delay_s), {"timeout": 0.5}))
        yield Ask(name, "jobs", "put", (job,), put, **self._patience())

    def _work(self, name: str) -> Script:
        arguments = values.encode_arguments((self._rng.randint(1, 3), 0.5), {})
        receive = Call(self._ids["jobs"], "receive_many", name, arguments)
        deliveries = yield Ask(name, "jobs", "receive", (), receive, **self._patience())
        for delivery in reversed(deliveries) if isinstance(deliveries, list) else ():
            yield Sleep(self._rng.uniform(0, 0.1))
            how = self._rng.choices(("ack", "nack", "extend", "hang", "end"), (8, 4, 2, 4, 1))[0]
            if how == "end":
                yield EndSession()
            elif how == "ack":
                yield self._call(name, "jobs", how, delivery)
            elif how != "hang":
                yield self._call(name, "jobs", how, delivery, self._rng.choice((0, LONGEST_S)))
            if how != "ack":
                self._left.append(delivery)

    def _finish_late(self, name: str) -> Script:
        if self._left:
            yield self._call(name, "jobs", self._rng.choice(("ack", "ack", "nack")), self._left.pop())

    def _redrive(self, name: str) -> Script:
        yield self._call(name, "jobs", "redrive")
