"""Deliveries and dead letters: the records that a ``WorkQueue`` gives to its callers."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Generic

from typing_extensions import TypeVar

from concoord_ray.protocol.tags import stored

T_co = TypeVar("T_co", covariant=True, default=Any)

#: A dead letter keeps this many characters of its reason.
REASON_CHARACTERS = 1000


@stored("Delivery")
@dataclass(frozen=True)
class Delivery(Generic[T_co]):
    """One attempt at one item of a ``WorkQueue``. It can be passed to other threads, tasks and processes."""

    item: T_co = field(hash=False)
    #: The item's number in its queue, from 1. It is the same in every attempt.
    id: int
    #: 1 when the item is delivered for the first time, then 2, and so on.
    attempt: int
    #: Names this one delivery. ``ack``, ``nack`` and ``extend`` accept it in place of the delivery.
    receipt: str


def receipt_of(value: Any) -> Any:
    """Return the receipt of a delivery, and any other value unchanged."""
    return value.receipt if isinstance(value, Delivery) else value


@stored("DeadLetter")
@dataclass(frozen=True)
class DeadLetter(Generic[T_co]):
    """An item of a ``WorkQueue`` that has used up its attempts."""

    item: T_co = field(hash=False)
    #: The ``id`` that its deliveries had.
    id: int
    #: How many times the item was delivered.
    attempts: int
    #: Why the last attempt failed.
    reason: str
