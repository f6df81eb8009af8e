"""The parts that handles and proxies share: ``with handle:``, and methods that run in the caller."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from typing_extensions import override

from concoord_ray.client.client_thread import Client
from concoord_ray.client.context_managers import ContextManager, ForWith, MakeCall, Taking
from concoord_ray.errors import (
    Quarantined,
)
from concoord_ray.protocol.commands import BlockCalls, ObjectInfo, WaitLoop
from concoord_ray.runtime.block_calls import default_block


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
        return self.concoord_taking_by(default_block(self, self.concoord_info()), {})

    @override
    def concoord_taking_by(self, calls: BlockCalls, kwargs: Mapping[str, Any]) -> Taking:
        client, make = self.concoord_caller()
        return Taking(client, make, calls, objects=(self.concoord_info(),), args=(), kwargs=kwargs)

    def concoord_in_caller(self, name: str) -> Any:
        """Return a method that runs in this process, as the object's class has declared it."""
        declared = self.concoord_info().about.in_caller.get(name)
        if declared is None:  # The object was saved by an earlier release, and has been frozen since then.
            raise Quarantined(f"{self!r} is quarantined. Resume it, and then get it again with concoord.get(...).")
        if isinstance(declared, BlockCalls):
            return ForWith(self, name, declared)
        # These imports would slow every first call.
        from concoord_ray.client.condition_wait_for import WaitFor  # noqa: PLC0415
        from concoord_ray.client.watch import WatchMethod  # noqa: PLC0415

        return WaitFor(self) if isinstance(declared, WaitLoop) else WatchMethod(self)
