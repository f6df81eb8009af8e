"""Replicate an empty subclass in place of a library's class, as in ``replicated(InMemoryStorage)``.

The library continues to create plain objects, so its class must not be modified. It also remains a library: the
replicas import it, and the static checks do not scan it.

The subclass has the module and name of its base. So it has the same version in all processes, and ``get_if_exists``
finds objects created by earlier releases, which replicated the library's class itself.
"""

from __future__ import annotations

import sys
from functools import cache
from types import new_class
from typing import Any

from concoord_ray.errors import ConfigurationError
from concoord_ray.protocol.tags import PACKAGE
from concoord_ray.runtime.class_members import OnClass
from concoord_ray.runtime.packages.class_names import found_at
from concoord_ray.runtime.packages.file_hashes import LIBRARY_MARK, PACKAGE_HASH, hash_folders
from concoord_ray.runtime.packages.installed import is_installed, package_of

#: A placeholder for such a subclass's module name, so that the library's package is not sent by value.
LIBRARY = "<library>"

package_hash = cache(hash_folders)


def module_name_in(namespace: dict[str, Any]) -> str:
    """Return the name of the module or package with these globals: its real name, even under ``python -m``."""
    # Ray's copy of a function from such a module has no spec, but has the package.
    name = getattr(namespace.get("__spec__"), "name", None) or namespace.get("__package__")
    return str(name or namespace.get("__name__", ""))


def is_library_class(cls: type, caller: str) -> bool:
    """Return whether a class belongs to Python or an installed package, and the module ``caller`` only uses it."""
    package, callers_package = (str(module).partition(".")[0] for module in (cls.__module__, caller))
    if package in (callers_package, PACKAGE, "__main__") or callers_package == PACKAGE:
        return False
    # A class that is still being defined is not in its module yet. Its own author has applied the decorator.
    if found_at(cls.__module__, cls.__qualname__) is not cls or isinstance(vars(cls).get("remote"), OnClass):
        return False
    file = getattr(sys.modules[cls.__module__], "__file__", None)
    return package in sys.stdlib_module_names if file is None else is_installed(file)


def empty_subclass(cls: type) -> type:
    """Return a new subclass that stands for a library's class."""
    members = {
        "__module__": cls.__module__,
        "__qualname__": cls.__qualname__,
        "__doc__": cls.__doc__,
        LIBRARY_MARK: True,
    }
    try:
        return new_class(cls.__name__, (cls,), exec_body=lambda namespace: namespace.update(members))
    except TypeError as error:
        raise ConfigurationError(
            f"{cls.__module__}.{cls.__qualname__} cannot be replicated, since it allows no empty subclass: {error}. "
            f"Replicate a class of your own that keeps an instance in an attribute."
        ) from error


def authors_module(cls: type) -> str:
    """Return the module in which the user has written a class, or ``LIBRARY`` for an ``empty_subclass``."""
    return LIBRARY if LIBRARY_MARK in vars(cls) else str(cls.__module__)


def class_to_send(cls: type, recorded_module: str) -> type:
    """Return what to send for ``cls`` to an existing object, whose ``About.module`` is ``recorded_module``.

    An object that stores an installed package's class by value keeps receiving it by value. With the empty subclass,
    an unchanged class would count as a new version, and an edited class would not.
    """
    has_by_value = LIBRARY_MARK in vars(cls) and package_of(recorded_module) == package_of(cls.__module__)
    return cls.__bases__[0] if has_by_value else cls


def library_modules(cls: type) -> list[str]:
    """Return the library's modules that define the bases of an ``empty_subclass``, excluding the standard library."""
    packages = {package_of(cls.__module__)} - sys.stdlib_module_names
    return sorted({base.__module__ for base in cls.__mro__ if package_of(base.__module__) in packages})


def with_package_hash(cls: type, location: str) -> str:
    """Return a class's source ``location``. For an ``empty_subclass``, append a hash of the library's package."""
    package = package_of(cls.__module__)
    if LIBRARY_MARK not in vars(cls) or package in sys.stdlib_module_names:
        return location
    return (location.partition(PACKAGE_HASH)[0] or package) + PACKAGE_HASH + package_hash(package)


def is_users_base(cls: type, base: type) -> bool:
    """Return whether the user has written ``base``, which is in the MRO of the replicated class ``cls``."""
    return not is_library_class(base, caller=authors_module(cls))
