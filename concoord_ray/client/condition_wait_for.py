"""``Condition.wait_for``, which runs in the caller's process since its predicate does: a loop of ``wait`` calls."""

from __future__ import annotations

import inspect
import time
from collections.abc import Callable, Coroutine, Iterator
from typing import Any, NoReturn

from concoord_ray.client.call_sites import SourceLine, calling_line
from concoord_ray.client.client_thread import Client
from concoord_ray.client.context_managers import HandleOrProxy, MakeCall
from concoord_ray.client.pending_call import PARKS, REGAINS_LOCK
from concoord_ray.inputs.durations import Duration, as_seconds
from concoord_ray.runtime.wait_limits import seconds_of


def _timeouts(timeout: Duration | None) -> Iterator[float | None]:
    """Yield the remaining time for each of several waits that share ``timeout``, which starts with the first wait."""
    while timeout is None:  # Without a limit, the waits never run out.
        yield None
    until_s = time.monotonic() + as_seconds(timeout)
    while (left_s := until_s - time.monotonic()) > 0:
        yield left_s


class WaitFor:
    """The ``wait_for`` method of a condition."""

    def __init__(self, condition: HandleOrProxy) -> None:
        self._condition = condition
        self._about = condition.concoord_info()

    def __call__(self, predicate: Callable[[], Any], timeout: Duration | None = None) -> Any:
        """Wait until ``predicate()`` is true, for at most ``timeout`` seconds, and return its last value."""
        client, make = self._condition.concoord_caller()  # ``make`` builds a command from a method name and arguments.
        result = predicate()
        if result:
            return result
        for left_s in _timeouts(timeout):
            wait = make("wait", (), {"timeout": left_s})  # ``PARKS`` below: this call may wait in the ensemble.
            is_notified = client.call(wait, flags=PARKS, wait_s=seconds_of(left_s), about=self._about)
            result = predicate()
            if result or is_notified is False:  # ``wait`` returns False when it times out.
                break
        return result

    def aio(self, predicate: Callable[[], Any], timeout: Duration | None = None) -> Coroutine[Any, Any, Any]:
        """Wait for ``predicate()`` without blocking the event loop. ``predicate`` may be a coroutine function."""
        return self._wait_async(*self._condition.concoord_caller(), predicate, timeout, calling_line())

    def remote(self, *_: Any, **__: Any) -> NoReturn:
        """Raise TypeError. ``wait_for`` has no ``.remote()``, because the predicate must run in the calling process."""
        raise TypeError(
            "The predicate of wait_for runs in the calling process, so there is no ObjectRef for it: call "
            "wait_for(...), or await wait_for.aio(...), or loop over wait.remote() yourself."
        )

    async def _wait_async(
        self, client: Client, make: MakeCall, predicate: Callable[[], Any], timeout: Duration | None, line: SourceLine
    ) -> Any:
        """Call ``wait`` until the predicate is true or the timeout expires, and return the predicate's last value."""
        result = await _evaluate(predicate)
        if result:
            return result
        for left_s in _timeouts(timeout):
            wait = make("wait", (), {"timeout": left_s})  # Only builds the command. ``line`` is the user's source line.
            wait_s = seconds_of(left_s)
            flags = PARKS | REGAINS_LOCK  # The call may wait in the ensemble, and reacquires the lock if cancelled.
            is_notified = await client.call_async(wait, flags=flags, wait_s=wait_s, line=line, about=self._about)
            result = await _evaluate(predicate)
            if result or is_notified is False:  # ``wait`` returns False when it times out.
                break
        return result


async def _evaluate(predicate: Callable[[], Any]) -> Any:
    result = predicate()
    return await result if inspect.isawaitable(result) else result
