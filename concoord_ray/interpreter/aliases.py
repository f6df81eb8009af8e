"""Import aliases, so that objects written for the original ConCoord library run with its module names.

``import concoord`` gives this package, and ``concoord.threadingobject.dsemaphore`` gives the module that has
``DSemaphore``. ``concoord.object.bank`` gives ``classic.samples``. No module is loaded twice. This works in every
process that has imported ``concoord_ray``, executors included. Any other installed module or package called
``concoord`` takes precedence.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType

from typing_extensions import override

_PACKAGE = __name__.partition(".")[0]


class _AliasLoader(Loader):
    """A loader that returns an already imported module, so that the module gets an alias."""

    def __init__(self, module: ModuleType) -> None:
        self._module = module
        self._spec = module.__spec__

    @override
    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return self._module

    @override
    def exec_module(self, module: ModuleType) -> None:
        """Restore the module's original spec, which the import system has just replaced with the alias's spec."""
        module.__spec__ = self._spec


class AliasFinder(MetaPathFinder):
    """Finds ``concoord`` and its modules.

    It must come first in ``sys.meta_path``, because Python's own finders would load the files a second time.
    """

    @override
    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        real_name = self._resolve(fullname)
        if real_name is None:
            return None
        module = import_module(real_name)
        return ModuleSpec(
            fullname, _AliasLoader(module), origin=module.__file__, is_package=hasattr(module, "__path__")
        )

    def _resolve(self, alias: str) -> str | None:
        """Return the real name of a module, or None if ``alias`` is not an alias of one of this package's modules."""
        top, _, inner = alias.partition(".")
        if top != "concoord":
            return None
        # A submodule is ours if the imported ``concoord`` is this package.
        is_ours = sys.modules.get(top) is sys.modules[_PACKAGE] if inner else not self._is_taken()
        return _real_name(inner) if is_ours else None

    def _is_taken(self) -> bool:
        """Return whether another module is called ``concoord``. A directory without ``__init__.py`` does not count."""
        specs = (finder.find_spec("concoord", None) for finder in sys.meta_path if type(finder) is not AliasFinder)
        return any(spec is not None and spec.origin is not None for spec in specs)


def _real_name(inner: str) -> str | None:
    """Return this package's name for ConCoord's module ``concoord.<inner>``, or None if there is no such module."""
    if not inner:
        return _PACKAGE
    package, dot, module = inner.partition(".")
    real_name = f"{_PACKAGE}.{'objects' if package == 'object' else package}{dot}{module}"
    if find_spec(real_name) is not None:
        return real_name
    samples = f"{_PACKAGE}.cli.classic.samples"
    is_sample = package == "object" and module in [name.lower() for name in import_module(samples).__all__]
    return samples if is_sample else None


def name_modules_by_class(package: str) -> None:
    """Make each class of a package importable from a module that is named after the class, as in ConCoord.

    For example, ``objects.rlock`` becomes an alias of the module that defines ``RLock``. A name like ``DRLock`` exists
    only in the package, not in the module that defines the class. So ``threadingobject.drlock`` becomes an alias of the
    package itself.
    """
    parent = sys.modules[package]
    for name in vars(parent)["__all__"]:
        module = sys.modules[getattr(parent, name).__module__]
        alias = sys.modules.setdefault(f"{package}.{name.lower()}", module if hasattr(module, name) else parent)
        setattr(parent, name.lower(), alias)
