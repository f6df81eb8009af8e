"""Blocking primitives to build replicated objects from.

A replicated object holds them as attributes, and returns what their methods return.
"""

from concoord_ray.aliases import name_modules_by_class
from concoord_ray.objects.locks import (
    DBarrier,
    DCondition,
    DCountDownLatch,
    DEvent,
    DLock,
    DMultiLock,
    DRLock,
    DRWLock,
)
from concoord_ray.objects.queues import DLifoQueue, DPriorityQueue, DQueue
from concoord_ray.objects.rate_limiter import DRateLimiter
from concoord_ray.objects.semaphores import DBoundedSemaphore, DSemaphore

__all__ = [
    "DBarrier",
    "DBoundedSemaphore",
    "DCondition",
    "DCountDownLatch",
    "DEvent",
    "DLifoQueue",
    "DLock",
    "DMultiLock",
    "DPriorityQueue",
    "DQueue",
    "DRLock",
    "DRWLock",
    "DRateLimiter",
    "DSemaphore",
]

name_modules_by_class(__name__)
