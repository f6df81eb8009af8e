"""ConCoord's names for the primitives: ``DLock`` is the plain class of ``Lock``, ``DQueue`` that of ``Queue``, etc.

A replicated object holds a primitive in an attribute. A method that may wait ends by returning what the primitive's
method returns, as in ``return self.lock.acquire()``.
"""

from concoord_ray.aliases import name_modules_by_class
from concoord_ray.objects import PLAIN
from concoord_ray.objects.bases import ShippedPrimitive
from concoord_ray.objects.locks import DMultiLock

_CLASSES = {f"D{name}": cls for name, cls in PLAIN.items() if issubclass(cls, ShippedPrimitive)}
globals().update(_CLASSES)

__all__ = sorted([*_CLASSES, DMultiLock.__name__])  # noqa: PLE0605

name_modules_by_class(__name__)
