"""A semaphore that counts for itself what goes in and out: ``is_exact`` says whether its permits agree with that.

Also for the simulator. It knows nothing of how returns are matched to grants.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from concoord_ray.protocol.callers import Scope
from concoord_ray.protocol.reports import Inspection
from concoord_ray.runtime.methods import blocking, readonly
from concoord_ray.runtime.typed import method
from concoord_ray.threadingobject import DSemaphore


class CountedSemaphore(DSemaphore):
    """Keeps the count that a semaphore would have if no holder ever ended, as that of a Ray actor does."""

    def __init__(self, value: int = 1) -> None:
        super().__init__(value)
        self._expected = value
        #: Permits taken by each grant that can still be cancelled.
        self._granted: dict[int, int] = {}
        #: Whether a permit was added while one that had come back with its holder's end was not settled.
        self._has_added_early = False

    @property
    def is_exact(self) -> bool:
        return self._value - self._holdings.reclaimed == self._expected and not self._has_added_early

    @method
    def release(self, n: int = 1, *, name: str | None = None) -> None:
        self._expected += n
        with self._watching_the_total():
            super().release(n=n, name=name)

    def _undo_grant(self, grant: Any) -> None:
        self._expected += grant if type(grant) is int else self._granted.pop(grant.number)
        with self._watching_the_total():
            super()._undo_grant(grant)

    def _release_scope(self, scope: Scope) -> None:
        for hold in self._holdings:
            if hold.owner.scope == scope:
                self._granted[hold.number] -= hold.left
        super()._release_scope(scope)

    def _grant(self, call: Any, n: int, ttl_s: float | None, *, is_detached: bool) -> None:
        super()._grant(call, n, ttl_s, is_detached=is_detached)
        self._expected -= n
        if is_detached or not self._counts_signals:
            self._granted[next(reversed(list(self._holdings))).number] = n

    @contextmanager
    def _watching_the_total(self) -> Iterator[None]:
        total = self._value + self._holdings.total
        yield
        if self._value + self._holdings.total > total and self._holdings.reclaimed:
            self._has_added_early = True


class Signals:
    """A counter of signals: ``release`` adds some, and ``acquire`` uses them up."""

    def __init__(self, value: int = 0) -> None:
        self._semaphore = CountedSemaphore(value)

    @blocking
    def acquire(self, timeout: float | None = None, n: int = 1, *, detach: bool = False) -> bool:
        return self._semaphore.acquire(timeout=timeout, n=n, detach=detach)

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
