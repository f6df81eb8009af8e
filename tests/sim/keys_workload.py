"""Clients that repeat each other's calls with idempotency keys, on an object whose methods crash and hang."""

from __future__ import annotations

from collections.abc import Callable

from concoord_ray.executor.outgoing.call_arguments import encode_arguments
from concoord_ray.protocol.commands import Call, CallKey
from tests.sim.bugs_workload import Buggy, BugScripts
from tests.sim.call_history import Raised
from tests.sim.workload import Ask, Script


class Ledger(Buggy):
    def pay(self, order: str, bug: str) -> int:
        """Add an entry, and return its index."""
        self.add(order, bug)
        return len(self._entries) - 1


class KeyScripts(BugScripts):
    """All threads pay the orders of the last seconds, so most calls repeat one of another session."""

    objects = tuple((name, Ledger if cls is Buggy else cls, args) for name, cls, args in BugScripts.objects)

    def _uses(self) -> list[tuple[Callable[[str], Script], int]]:
        return [(self._pay, 12), (self._count, 2), (self._lock, 2)]

    def _pay(self, name: str) -> Script:
        order = f"order-{int(4 * self._environment.scheduler.now_s) - self._rng.randrange(6)}"
        bug = self._rng.choices(("", "crash", "hang"), (20, 2, 1))[0]
        arguments = encode_arguments((order, bug), {})
        command = Call(self._ids["buggy"], "pay", name, arguments, key=CallKey(order, b""))
        if (yield Ask(name, "buggy", "pay", (order,), command, **self._patience())) == Raised("Quarantined"):
            yield self._resume(name)
