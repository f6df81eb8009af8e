"""Deliveries, dead letters and statistics: the records that a ``WorkQueue`` gives to its callers."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Generic

from typing_extensions import TypeVar

from concoord_ray.protocol.payloads import has_payload
from concoord_ray.protocol.receipts import NamedById, NamedByReceipt
from concoord_ray.protocol.tags import stored

T_co = TypeVar("T_co", covariant=True, default=Any)


@stored("Delivery")
@has_payload("item")
@dataclass(frozen=True)
class Delivery(NamedByReceipt, Generic[T_co]):
    """One attempt to process an item of a ``WorkQueue``.

    It can be passed to other threads, tasks and processes.

    Examples:
        ```python
        photos = concoord.WorkQueue.remote()
        photos.put("a.jpg")
        delivery = photos.receive()
        print(delivery.item, delivery.attempt)  # a.jpg 1
        photos.ack(delivery)
        ```
    """

    #: The value that was put. Reading it raises UnreadableValue if this process cannot unpickle it.
    item: T_co = field(hash=False)
    #: The id that ``put`` returned. It is the same in every attempt, and unique across all queues of the ensemble.
    id: int
    #: The number of this attempt, starting at 1.
    attempt: int
    #: Identifies this delivery. ``ack``, ``nack``, ``reject``, ``release`` and ``extend`` accept it in its place.
    receipt: str


@stored("DeadLetter")
@has_payload("item")
@dataclass(frozen=True)
class DeadLetter(NamedById, Generic[T_co]):
    """An item of a ``WorkQueue`` that was rejected or has used up its attempts.

    Examples:
        ```python
        orders = concoord.WorkQueue.remote()
        orders.put("twelve")
        orders.reject(orders.receive(), reason="not a number")
        letter = orders.dead_letters()[0]
        print(letter.item, "is", letter.reason)  # twelve is not a number
        ```
    """

    #: The value that was put. Reading it raises UnreadableValue if this process cannot unpickle it.
    item: T_co = field(hash=False)
    #: The id that ``put`` returned.
    id: int
    #: How many attempts have failed.
    attempts: int
    #: Why the last attempt failed.
    reason: str
    #: The item's priority, which it keeps when it is redriven.
    priority: int = 0

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)  # In this order, a replica that has loaded a snapshot pickles the same bytes.


@stored("QueueStats")
@dataclass(frozen=True, slots=True)
class QueueStats:
    """The number of items in each state, as returned by ``WorkQueue.stats``.

    Examples:
        ```python
        photos = concoord.WorkQueue.remote()
        photos.put_many(["a.jpg", "b.jpg", "c.jpg"])
        photos.receive()
        print(photos.stats())  # QueueStats(ready=2, delayed=0, in_flight=1, dead=0, done=0)
        ```
    """

    #: Items that can be received now.
    ready: int
    #: Items that are waiting for their ``delay`` to end, or for their next attempt.
    delayed: int
    #: Items that were delivered, and whose delivery has not ended yet.
    in_flight: int
    #: Dead letters.
    dead: int
    #: Items that were acknowledged since the queue was created.
    done: int
