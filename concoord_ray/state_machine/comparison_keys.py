"""The kinds of things that replicas compare. The log and snapshots store each as one integer, its ``key``.

``ComparisonSchedule.uncompared`` has the keys of what is ``Due``, and ``SlotDigests.states`` those of what is
``Digested``. In both, the key of an object's state is the object's id.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class ObjectState:
    """The attributes of one object."""

    object_id: int

    @property
    def key(self) -> int:
        """The object's id."""
        return self.object_id


@dataclass(frozen=True, slots=True)
class VariablesOf:
    """All variables of an object's code, without the object itself: class attributes, globals and shared caches."""

    object_id: int

    @property
    def key(self) -> int:
        """The object's id, negated."""
        return -self.object_id


@dataclass(frozen=True, slots=True)
class HashedVariable:
    """One variable, or one item of a variable that is a dict."""

    #: A positive hash of the object's id, the variable's name, and the item's key.
    name_hash: int

    @property
    def key(self) -> int:
        """The hash, negated."""
        return -self.name_hash


@dataclass(frozen=True, slots=True)
class Counters:
    """The numbers that belong to no object: the time, the last fencing token, and counts such as that of sessions."""

    @property
    def key(self) -> int:
        """Zero, which is no object's id."""
        return 0


Due = ObjectState | VariablesOf
Digested = ObjectState | HashedVariable | Counters


def decode_due(key: int) -> Due:
    """Return what a key in ``ComparisonSchedule.uncompared`` stands for."""
    return ObjectState(key) if key > 0 else VariablesOf(-key)


def decode_digested(key: int) -> Digested:
    """Return what a key in ``SlotDigests.states`` stands for."""
    if key > 0:
        return ObjectState(key)
    return HashedVariable(-key) if key < 0 else Counters()
