"""The changes of a watched object, and the iterator over them. ``objects.watch_history`` records the changes."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import Generic, TypeVar

from concoord_ray.protocol.payloads import has_payload
from concoord_ray.protocol.tags import stored

K = TypeVar("K")
V = TypeVar("V")


@stored("Change")
@has_payload("value")
@dataclass(frozen=True)
class Change(Generic[K, V]):
    """One change to a ``Map`` or an ``AtomicReference``, as yielded by ``watch``.

    Examples:
        ```python
        flags = concoord.Map.remote({"dark mode": True})
        changes = flags.watch()
        flags.pop("dark mode")
        change = next(changes)
        print(change.key, change.deleted)  # dark mode True
        ```
    """

    #: The object's version after this change; each change adds 1. ``watch(after=version)`` resumes after this change.
    version: int
    #: The key that changed, or None for an ``AtomicReference``.
    key: K
    #: The new value, or None for a deletion. Reading it raises UnreadableValue if this process cannot unpickle it.
    value: V | None
    #: Whether the item was removed, or has expired.
    deleted: bool = False


class Watch(ABC, Generic[K, V]):
    """An iterator over the changes to one object, for use with ``for`` or ``async for``.

    The object's ``watch`` method returns it. Use it from one thread or task only. It does not need to be closed.

    Examples:
        ```python
        model = concoord.AtomicReference.remote("v1")
        changes = model.watch()
        model.set("v2")
        print(next(changes).value)  # v2
        ```
    """

    #: The version of the last change yielded. Before the first change, the version after which the watch starts.
    version: int

    def __iter__(self) -> Watch[K, V]:
        return self

    def __aiter__(self) -> Watch[K, V]:
        return self

    @abstractmethod
    def __next__(self) -> Change[K, V]: ...

    @abstractmethod
    async def __anext__(self) -> Change[K, V]: ...
