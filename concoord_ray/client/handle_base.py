"""The parts that handles and proxies share: ``with handle:``, methods that run in the caller, and ``timeout=``."""

from __future__ import annotations

import numbers
import threading
from collections.abc import Mapping
from typing import Any

from typing_extensions import override

from concoord_ray.client.client_thread import Client
from concoord_ray.client.condition_wait_for import WaitFor
from concoord_ray.client.context_managers import ContextManager, ForWith, MakeCall, Taking
from concoord_ray.errors import (
    Quarantined,
)
from concoord_ray.protocol.commands import BlockCalls, ObjectInfo, WaitLoop

#: The blocks of ``with handle:``, for any object with the methods of a ``threading`` lock.
_PLAIN_BLOCK = BlockCalls("acquire", "release")
_FENCED_BLOCK = BlockCalls("acquire_fenced", "release", "token")


class HandleBase(ContextManager):
    """Base of handles and proxies. They can be entered if the object has acquire and release, as in ``threading``."""

    def concoord_info(self) -> ObjectInfo:
        """Return the object's id, name, class and methods."""
        raise TypeError(f"{type(self).__name__} does not say which methods it has")

    def concoord_caller(self) -> tuple[Client, MakeCall]:
        """Return the client, and a function that makes the object's commands for the current caller."""
        raise TypeError(f"{type(self).__name__} does not say how it is called")

    @override
    def concoord_taking(self) -> Taking:
        """Use the methods of a lock, with ``acquire_fenced`` if it exists, or the block that the class declares."""
        methods = self.concoord_info().methods
        if missing := [name for name in ("acquire", "release") if name not in methods]:
            declared = self.concoord_info().about.in_caller.get("__enter__")
            if isinstance(declared, BlockCalls):
                return self.concoord_taking_by(declared, {})
            raise TypeError(f"{self!r} has no {' or '.join(missing)} method, so it is not a context manager")
        return self.concoord_taking_by(_FENCED_BLOCK if "acquire_fenced" in methods else _PLAIN_BLOCK, {})

    @override
    def concoord_taking_by(self, calls: BlockCalls, kwargs: Mapping[str, Any]) -> Taking:
        client, make = self.concoord_caller()
        return Taking(client, make, calls, objects=(self.concoord_info(),), args=(), kwargs=kwargs)

    def concoord_in_caller(self, name: str) -> Any:
        """Return a method that runs in this process, as the object's class has declared it."""
        declared = self.concoord_info().about.in_caller.get(name)
        if declared is None:  # The object is of an earlier release, and frozen since then.
            raise Quarantined(f"{self!r} is quarantined. Resume it, and then get it again with concoord.get(...).")
        if isinstance(declared, BlockCalls):
            return ForWith(self, name, declared)
        from concoord_ray.client.watch import WatchMethod  # noqa: PLC0415  # It would slow every first call.

        return WaitFor(self) if isinstance(declared, WaitLoop) else WatchMethod(self)


def checked_timeout(timeout: Any) -> float | None:
    """Return a call's timeout as a float. Raises TypeError or ValueError if it is not a positive number of seconds."""
    if timeout is None:
        return None
    if isinstance(timeout, bool) or not isinstance(timeout, numbers.Real):
        raise TypeError(
            f"options(timeout={timeout!r}): give a positive number of seconds, or None for no limit; not a "
            f"{type(timeout).__name__}"
        )
    limit: Any = timeout
    if not 0 < limit <= threading.TIMEOUT_MAX:
        raise ValueError(
            f"options(timeout={timeout!r}): give a positive number of seconds, at most {threading.TIMEOUT_MAX:.0f}, "
            f"or None for no limit. To try a lock without waiting, use acquire(blocking=False) or holding(timeout=0)."
        )
    return float(limit)
