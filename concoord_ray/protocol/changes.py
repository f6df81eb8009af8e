"""The changes of a watched object, and the iterator over them. ``objects.history`` records the changes."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import Generic, TypeVar

from concoord_ray.protocol.tags import stored

K = TypeVar("K")
V = TypeVar("V")


@stored("Change")
@dataclass(frozen=True)
class Change(Generic[K, V]):
    """One change of a ``Map`` or an ``AtomicReference``."""

    #: One more than that of the object's previous change. ``watch(after=version)`` resumes here.
    version: int
    #: None for an ``AtomicReference``.
    key: K
    #: The new value; None if the entry is deleted.
    value: V | None
    #: Whether the entry was removed, or has expired.
    deleted: bool = False


class Watch(ABC, Generic[K, V]):
    """The changes of one object, for ``for`` or ``async for`` in one thread or task. It need not be closed."""

    #: The version of the last change that the watch has yielded; at first, the version that it starts after.
    version: int

    def __iter__(self) -> Watch[K, V]:
        return self

    def __aiter__(self) -> Watch[K, V]:
        return self

    @abstractmethod
    def __next__(self) -> Change[K, V]: ...

    @abstractmethod
    async def __anext__(self) -> Change[K, V]: ...
