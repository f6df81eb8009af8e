"""Wait for a condition by polling, with a timeout."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")

#: A bound for waits that end by themselves. Two busy cores can need a minute to start Ray and an ensemble.
PATIENCE_S = 150.0


class WaitTimeout(AssertionError):
    """A condition did not become true in time. Unlike a wrong result, this is retried once (``tox.ini``)."""


def until(condition: Callable[[], T | None], timeout_s: float = PATIENCE_S, interval_s: float = 0.05) -> T:
    """Poll until ``condition()`` is true, and return its value. A timeout shows the last value."""
    give_up_s = time.monotonic() + timeout_s
    while True:
        found = condition()
        if found:
            return found
        if time.monotonic() >= give_up_s:
            raise WaitTimeout(f"after {timeout_s} s it is still {found!r}")
        time.sleep(interval_s)


async def until_async(condition: Callable[[], object], timeout_s: float = 30.0) -> None:
    """Poll until ``condition()`` is true, and let the event loop run meanwhile."""
    give_up_s = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() >= give_up_s:
            raise WaitTimeout(f"after {timeout_s} s it is still false")
        await asyncio.sleep(0.002)
