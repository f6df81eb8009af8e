"""A semaphore that counts for itself what goes in and out: ``is_exact`` says whether its permits agree with that.

Also for the simulator. It knows nothing of how returns are matched to grants.
"""

from __future__ import annotations

from typing import Any

from concoord_ray.protocol.callers import Scope
from concoord_ray.protocol.reports import Inspection
from concoord_ray.runtime.methods import blocking, readonly
from concoord_ray.runtime.typed import method
from concoord_ray.threadingobject import DSemaphore


class CountedSemaphore(DSemaphore):
    def __init__(self, value: int = 1) -> None:
        super().__init__(value)
        self._expected = value
        #: Permits taken by each grant that can still be cancelled.
        self._granted: dict[int, int] = {}

    @property
    def is_exact(self) -> bool:
        return self._value == self._expected

    @method
    def release(self, n: int = 1, *, name: str | None = None) -> None:
        self._expected += n
        super().release(n=n, name=name)

    def _give_back(self, grant: Any) -> None:
        self._expected += self._granted.pop(grant.number)
        super()._give_back(grant)

    def _release_scope(self, scope: Scope) -> None:
        for hold in self._holdings:
            if hold.owner.scope == scope:
                self._expected += hold.left
                self._granted[hold.number] -= hold.left
        super()._release_scope(scope)

    def _grant(self, call: Any, n: int, ttl_s: float | None) -> None:
        super()._grant(call, n, ttl_s)
        self._expected -= n
        self._granted[next(reversed(list(self._holdings))).number] = n


class Signals:
    """A counter of signals: ``release`` adds some, and ``acquire`` uses them up."""

    def __init__(self, value: int = 0) -> None:
        self._semaphore = CountedSemaphore(value)

    @blocking
    def acquire(self, timeout: float | None = None, n: int = 1) -> bool:
        return self._semaphore.acquire(timeout=timeout, n=n)

    def release(self, n: int = 1) -> None:
        self._semaphore.release(n=n)

    @blocking
    def pass_on(self) -> None:
        """Acquire a signal if there is one, and release one. Cancelling the call undoes only the acquire."""
        self._semaphore.acquire(blocking=False)
        self._semaphore.release()

    @readonly
    def is_exact(self) -> bool:
        return self._semaphore.is_exact

    @readonly
    def value(self) -> int:
        return self._semaphore.value()

    @readonly
    def inspect(self) -> Inspection:
        return self._semaphore.inspect()
