"""The built-in objects: locks, queues, maps and the like. Each is one plain class in a module of this folder.

``objects.Lock`` is the plain class, which derives from ``bases.Builtin``. ``concoord.Lock`` is a subclass of it with
``@replicated``, from ``api.shipped``. ``tests/package/test_public_names.py`` checks that a class has all its names.

To add a primitive, copy ``CountDownLatch`` in ``events``, or a semaphore if callers *hold* what it grants, and give the
copy a new tag in ``@stored``. Before a method modifies anything it calls ``effects.check_writable()``, which raises in
a read. ``runtime.primitives.Primitive`` has the hooks for timeouts, cancellations and ended sessions. ``@with_block``
declares a ``with`` block, which ``client.context_managers`` runs.

Although snapshots refer to a class by its tag, a built-in class must stay in its module. The version hash of a user's
class covers the module of each class that it uses. So after a move, an unchanged class would count as new, and
``upgrade`` would run its ``migrate`` again. Private classes and functions may move.

Executors load these modules, so they must not import Ray: that takes half a second and starts threads.
"""

from concoord_ray.interpreter.aliases import name_modules_by_class
from concoord_ray.objects.events import Barrier, CountDownLatch, Event
from concoord_ray.objects.locks import Condition, Election, Lock, RLock
from concoord_ray.objects.queues import LifoQueue, PriorityQueue, Queue
from concoord_ray.objects.rate_limiter import RateLimiter
from concoord_ray.objects.rwlock import RWLock
from concoord_ray.objects.semaphores import BoundedSemaphore, Semaphore
from concoord_ray.objects.values import AtomicLong, AtomicReference, Counter, Map, Set
from concoord_ray.objects.work_queue import WorkQueue
from concoord_ray.protocol.tags import PACKAGE, reduce_tagged, stored

__all__ = [
    "AtomicLong",
    "AtomicReference",
    "Barrier",
    "BoundedSemaphore",
    "Condition",
    "CountDownLatch",
    "Counter",
    "Election",
    "Event",
    "LifoQueue",
    "Lock",
    "Map",
    "PriorityQueue",
    "Queue",
    "RLock",
    "RWLock",
    "RateLimiter",
    "Semaphore",
    "Set",
    "WorkQueue",
]


def _subclass(plain: type) -> type:
    """Return an empty subclass for ``api.shipped`` to decorate with ``@replicated``.

    The plain class must stay undecorated, because a decorated class cannot be instantiated directly, as in ``Lock()``.
    """
    tagged = reduce_tagged(plain)  # The tag and version under which snapshots store the class.
    if tagged is None:
        raise TypeError(f'{plain.__name__} is stored in snapshots: put @stored("{plain.__name__}") above its class.')
    _, (tag, version) = tagged
    members = {
        "__module__": f"{PACKAGE}.api.shipped",
        "__doc__": plain.__doc__,
        "__class_getitem__": classmethod(lambda cls, _: cls),  # ``Map[str, int]`` is only for type checkers.
    }
    return stored(f"replicated {tag}", version=version)(type(plain.__name__, (plain,), members))


#: The plain classes, by their public names.
PLAIN: dict[str, type] = {name: globals()[name] for name in __all__}
#: For each plain class, the subclass that ``api.shipped`` decorates with ``@replicated``. The subclasses are made here,
#: and not in ``api``, because executors need them too.
SUBCLASSES = {plain: _subclass(plain) for plain in PLAIN.values()}


name_modules_by_class(__name__)
