"""ConCoord's names for the primitives: ``DLock`` is the plain class of ``Lock``, ``DQueue`` that of ``Queue``, etc.

A replicated object holds a primitive in an attribute. A method that may wait ends by returning what the primitive's
method returns, as in ``return self.lock.acquire()``.
"""

from typing import TYPE_CHECKING

from concoord_ray import objects
from concoord_ray.interpreter.aliases import name_modules_by_class
from concoord_ray.objects.locks import DMultiLock

__all__ = [
    "DBarrier",
    "DBoundedSemaphore",
    "DCondition",
    "DCountDownLatch",
    "DEvent",
    "DLifoQueue",
    "DLock",
    "DMap",
    "DMultiLock",
    "DPriorityQueue",
    "DQueue",
    "DRLock",
    "DRWLock",
    "DRateLimiter",
    "DSemaphore",
    "DWorkQueue",
]

DBoundedSemaphore = objects.BoundedSemaphore
DCondition = objects.Condition
DEvent = objects.Event
DLifoQueue = objects.LifoQueue
DLock = objects.Lock
DMap = objects.Map
DPriorityQueue = objects.PriorityQueue
DQueue = objects.Queue
DRLock = objects.RLock
DRWLock = objects.RWLock
DRateLimiter = objects.RateLimiter
DSemaphore = objects.Semaphore
DWorkQueue = objects.WorkQueue

if TYPE_CHECKING:  # These attributes are methods only on handles.

    class DBarrier(objects.Barrier):
        """A ``Barrier`` in an attribute of a replicated object."""

        parties: int  # type: ignore[assignment]
        n_waiting: int  # type: ignore[assignment]
        broken: bool  # type: ignore[assignment]

    class DCountDownLatch(objects.CountDownLatch):
        """A ``CountDownLatch`` in an attribute of a replicated object."""

        count: int  # type: ignore[assignment]

else:
    DBarrier = objects.Barrier
    DCountDownLatch = objects.CountDownLatch

#: This makes Python treat the module as a package, as ``threadingobject.dsemaphore`` needs.
__path__: list[str] = []
name_modules_by_class(__name__)
