# Type checkers cannot follow the rule in ``__init__.py``. A primitive that is missing here works, and has the type Any.

from typing import Any

from concoord_ray.objects import events, locks, queues, rate_limiter, rwlock, semaphores, work_queue
from concoord_ray.objects.locks import DMultiLock as DMultiLock

DBoundedSemaphore = semaphores.BoundedSemaphore
DCondition = locks.Condition
DEvent = events.Event
DLifoQueue = queues.LifoQueue
DLock = locks.Lock
DPriorityQueue = queues.PriorityQueue
DQueue = queues.Queue
DRateLimiter = rate_limiter.RateLimiter
DRLock = locks.RLock
DRWLock = rwlock.RWLock
DSemaphore = semaphores.Semaphore
DWorkQueue = work_queue.WorkQueue

# These attributes are methods only on handles.
class DBarrier(events.Barrier):
    parties: int  # type: ignore[assignment]
    n_waiting: int  # type: ignore[assignment]
    broken: bool  # type: ignore[assignment]

class DCountDownLatch(events.CountDownLatch):
    count: int  # type: ignore[assignment]

def __getattr__(name: str) -> Any: ...
