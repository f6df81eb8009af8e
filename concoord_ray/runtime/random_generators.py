"""Shared generators: the random generators that belong to an installed module, such as the one of ``numpy.random``.

An executor reseeds them for each call, so their state is not part of any object. A value that refers to a shared
generator, as ``from random import choice`` does, is pickled with the generator's **location** instead of a copy. A
location is a name for ``pkgutil.resolve_name``, such as "torch:default_generator".
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from operator import attrgetter
from typing import Any

from concoord_ray.runtime.safe_repr import identity, type_name

#: The names of the types of generators, without their modules.
TYPE_NAMES = frozenset({"Random", "RandomState", "Generator"})
_KINDS = frozenset({"random.Random", "numpy.RandomState", "numpy.Generator", "torch.Generator"})
#: The location of the generator behind the functions of ``random``.
STDLIB_RANDOM = "random:seed.__self__"
_WELL_KNOWN = (STDLIB_RANDOM, "numpy.random:rand.__self__", "torch:default_generator")

#: (location, generator) for each generator that ``register_shared`` has found, by the generator's identity.
_locations: dict[int, tuple[str, Any]] = {}


def kind_of(value: Any) -> str:
    """Return the package and type of a generator, such as "numpy.Generator". Return "" for any other value."""
    name = type_name(type(value))
    kind = f"{name.partition('.')[0]}.{name.rpartition('.')[2]}"
    return kind if kind in _KINDS else ""


def well_known() -> Iterator[tuple[str, Any]]:
    """Yield (location, generator) for the global generators of ``random``, NumPy and PyTorch, where imported."""
    for location in _WELL_KNOWN:
        module, _, path = location.partition(":")
        try:
            generator = attrgetter(path)(sys.modules.get(module))
        except AttributeError:  # The module is not imported, or not completely.
            continue
        if kind_of(generator):
            yield location, generator


def location_of(generator: Any) -> str | None:
    """Return the location of a shared generator, or None for any other value."""
    if identity(generator) in _locations:
        location, _ = _locations[identity(generator)]
        return location
    return next((location for location, known in well_known() if known is generator), None)


def register_shared(module: str) -> Iterator[tuple[str, Any]]:
    """Register the new generators among the globals of a freshly imported module, and yield (location, generator)."""
    for name, value in list(getattr(sys.modules.get(module), "__dict__", {}).items()):
        if kind_of(value) and not location_of(value):
            location = f"{module}:{name}"
            _locations[identity(value)] = location, value
            yield location, value
