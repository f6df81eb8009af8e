"""The shipped objects: locks, queues, maps and the like. Each is one plain class in a module of this folder.

A class is shipped if it derives from ``bases.Shipped`` and ``concoord_ray/__init__.pyi`` lists it. There is no other
list. ``objects.Lock`` is the plain class, and ``concoord.Lock`` is a subclass of it with ``@replicated``.

To add a primitive, copy ``CountDownLatch`` in ``events``, or a semaphore if callers *hold* what it grants, and give the
copy its own tag in ``@stored``. A method calls ``effects.changing()`` before it changes anything, which refuses that in
a read. ``runtime.context.Primitive`` has the hooks for timeouts, cancellations and ended sessions. ``@with_block``
declares a ``with`` block, which ``client.context_managers`` runs.

Snapshots name a class by its tag, and yet a shipped class must stay in its module. The version of a user's class
covers the module of each class that it uses, so an unchanged class would count as new, and ``upgrade`` would run its
``migrate`` again. Private classes and functions may move.

Executors load these modules, so they must not import Ray: that takes half a second and starts threads.
"""

from importlib import import_module
from typing import Any

from concoord_ray import _MODULES
from concoord_ray.aliases import name_modules_by_class
from concoord_ray.objects.bases import Shipped
from concoord_ray.protocol.tags import PACKAGE, reduce_tagged, stored


def _find_shipped() -> dict[str, type]:
    names = (name for name, module in _MODULES.items() if module.startswith(f"{__name__}."))
    public = {name: getattr(import_module(_MODULES[name]), name) for name in names}
    return {name: cls for name, cls in public.items() if isinstance(cls, type) and issubclass(cls, Shipped)}


def _subclass(plain: type) -> type:
    """Return an empty subclass for ``api.shipped`` to decorate with ``@replicated``.

    The plain class must stay undecorated, because a decorated class cannot be instantiated directly, as in ``Lock()``.
    """
    tagged = reduce_tagged(plain)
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
PLAIN = _find_shipped()
#: For each plain class, the subclass that ``api.shipped`` decorates with ``@replicated``. The subclasses are made here,
#: and not in ``api``, because executors need them too.
SUBCLASSES = {plain: _subclass(plain) for plain in dict.fromkeys(PLAIN.values())}

__all__ = sorted(PLAIN)  # noqa: PLE0605


def __getattr__(name: str) -> Any:
    if name not in PLAIN:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return PLAIN[name]


name_modules_by_class(__name__)
