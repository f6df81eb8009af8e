"""The remains of ``@when``, which release 0.7.0 has removed: the advice, and the tags that older pickles have.

A class of release 0.6.0 may still come in a snapshot, or from a caller of that release. Nothing evaluates its guards,
so its methods must not run. The state machine refuses to create such an object, and suspends one that exists until it
is upgraded (``state_machine.quarantine``). The classes here only let its code and its data load for that upgrade.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from concoord_ray.errors import ConfigurationError
from concoord_ray.protocol.commands import MethodFlag
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import Primitive

HAS_A_GUARD = "has a @concoord.when guard, which release 0.7.0 has removed"
REPLACEMENT = """\
Wait for an asyncio.Condition in an async method, and call notify_all wherever the state changes:

    @concoord.replicated
    class Buffer:
        def __init__(self):
            self.items = []
            self.changed = asyncio.Condition()

        async def put(self, item):
            async with self.changed:
                self.items.append(item)
                self.changed.notify_all()

        @concoord.takes  # A caller that dies while it waits takes nothing.
        async def take(self):
            async with self.changed:
                await self.changed.wait_for(lambda: self.items)  # This was the guard.
                return self.items.pop(0)
"""

_GUARDED = int(MethodFlag.GUARDED)


def guarded_method(methods: Mapping[str, int]) -> str:
    """Return the name of a method that has a guard, given the flags of a class's methods; empty if none has."""
    return next((name for name, flags in methods.items() if flags & _GUARDED), "")


def guard_error(class_name: str, methods: Mapping[str, int]) -> ConfigurationError | None:
    """Return the error for giving an object a class with a guard; None if the class has no guard."""
    method = guarded_method(methods)
    if not method:
        return None
    return ConfigurationError(f"{class_name}.{method} {HAS_A_GUARD}. Nothing has changed. {REPLACEMENT}")


@stored("Guard")
class _Guard(NamedTuple):
    """The mark on a guarded method."""

    function: Any
    wanted: Any
    parameters: Any
    defaults: Any


@stored("GuardQueue")
class _GuardQueue(Primitive):
    """The primitive in which calls have waited for their guards. The object's suspension withdraws them."""


@stored("GuardInputs")
class _GuardInputs(NamedTuple):
    """A key in a ``_GuardQueue``."""

    method: Any
    args: Any
    values: Any


@stored("GuardedCall")
class _GuardedCall(NamedTuple):
    """The ``note`` of a waiter in a ``_GuardQueue``."""

    arrival: Any
    call: Any
    condition: Any
