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
    """One attempt at one item of a ``WorkQueue``. It can be passed to other threads, tasks and processes.

    ```python
    photos = concoord.WorkQueue.remote()
    photos.put("a.jpg")
    delivery = photos.receive()
    print(delivery.item, delivery.attempt)  # a.jpg 1
    photos.ack(delivery)
    ```
    """

    #: Reading it raises UnreadableValue if this process cannot unpickle the item.
    item: T_co = field(hash=False)
    #: The number that ``put`` returned. It is the same in every attempt, and no other item of any queue has it.
    id: int
    #: 1 when the item is delivered for the first time, then 2, and so on.
    attempt: int
    #: Names this one delivery. ``ack``, ``extend`` and the like accept it in place of the delivery.
    receipt: str


@stored("DeadLetter")
@has_payload("item")
@dataclass(frozen=True)
class DeadLetter(NamedById, Generic[T_co]):
    """An item of a ``WorkQueue`` that was rejected, or has used up its attempts.

    ```python
    orders = concoord.WorkQueue.remote()
    orders.put("twelve")
    orders.reject(orders.receive(), reason="not a number")
    letter = orders.dead_letters()[0]
    print(letter.item, "is", letter.reason)  # twelve is not a number
    ```
    """

    #: Reading it raises UnreadableValue if this process cannot unpickle the item.
    item: T_co = field(hash=False)
    #: The ``id`` that its deliveries had.
    id: int
    #: How many attempts have failed.
    attempts: int
    #: Why the last attempt failed.
    reason: str
    #: The priority that the item was put with, and that it keeps when it is redriven.
    priority: int = 0

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)  # In this order, a replica that has loaded a snapshot pickles the same bytes.


@stored("QueueStats")
@dataclass(frozen=True, slots=True)
class QueueStats:
    """The numbers of a ``WorkQueue``'s items, by their state.

    ```python
    photos = concoord.WorkQueue.remote()
    photos.put_many(["a.jpg", "b.jpg", "c.jpg"])
    photos.receive()
    print(photos.stats())  # QueueStats(ready=2, delayed=0, in_flight=1, dead=0, done=0)
    ```
    """

    #: Items that can be received now.
    ready: int
    #: Items that wait for the end of their ``delay``, or for their next attempt.
    delayed: int
    #: Items that are delivered, and not finished yet.
    in_flight: int
    #: Dead letters.
    dead: int
    #: Items that were acknowledged since the queue was made.
    done: int
