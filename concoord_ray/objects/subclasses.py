"""The classes that ``shipped`` decorates, so that those of ``objects`` can still be called anywhere.

They are created here because executors load them, and must not import Ray: that takes half a second and starts threads.
"""

from concoord_ray import objects
from concoord_ray.objects import history, locks, queues, rate_limiter, semaphores, synchronization, values
from concoord_ray.protocol.tags import stored

for _name in objects.__all__:
    _base = getattr(objects, _name)
    _members: dict[str, object] = {"__module__": "concoord_ray.api.shipped", "__doc__": _base.__doc__}
    _members["__class_getitem__"] = classmethod(lambda cls, _: cls)  # ``Map[str, int]`` is only for type checkers.
    globals()[_name] = stored(f"replicated {_name}")(type(_name, (_base,), _members))

for _module, _names in (
    (
        synchronization,
        [
            "Barrier",
            "BoundedSemaphore",
            "Condition",
            "CountDownLatch",
            "Election",
            "Event",
            "LifoQueue",
            "Lock",
            "PriorityQueue",
            "Queue",
            "RLock",
            "RWLock",
            "RateLimiter",
            "Semaphore",
        ],
    ),
    (
        values,
        [
            "AtomicLong",
            "AtomicReference",
            "Bank",
            "BinaryTree",
            "Counter",
            "JobManager",
            "Log",
            "Map",
            "Membership",
            "MeshMembership",
            "NameserverCoord",
            "Pinger",
            "Set",
            "Stack",
            "Job",
            "_MeshGroup",
            "_Presence",
        ],
    ),
    (
        locks,
        [
            "DBarrier",
            "DCondition",
            "DCountDownLatch",
            "DEvent",
            "DLock",
            "DMultiLock",
            "DRLock",
            "DRWLock",
            "Claim",
            "Grant",
            "Mode",
            "_RWGrant",
            "_RWHold",
        ],
    ),
    (queues, ["DLifoQueue", "DPriorityQueue", "DQueue", "_Got", "_Item", "_Put"]),
    (semaphores, ["DBoundedSemaphore", "DSemaphore", "Hold", "Holdings"]),
    (rate_limiter, ["DRateLimiter"]),
    (history, ["Change", "History", "_Write"]),
):
    for _name in _names:
        stored(_name.lstrip("_"))(getattr(_module, _name))
