"""Decide which code is sent by value, with its bytecode, and which is sent by name.

An ensemble outlives its drivers, so it cannot import modules that only they have. Code is therefore sent by value if it
is not installed, or belongs to the package of a replicated class. The decision is made for a whole top-level package.
"""

from __future__ import annotations

import sys
from types import ModuleType
from typing import Any

import cloudpickle

from concoord_ray.protocol.tags import PACKAGE
from concoord_ray.runtime.packages.installed import is_installed
from concoord_ray.runtime.packages.pinned import NEVER_SENT, pinned
from concoord_ray.runtime.pickling.cloudpickle_private import pickles_by_value

#: The cached results of ``register_if_by_value``, by top-level package.
_by_value: dict[str, bool] = {"__main__": True, **dict.fromkeys(NEVER_SENT, False)}


def register_if_by_value(package: str) -> bool:
    """Return whether a top-level package is sent by value, and if so, register it with cloudpickle.

    A package is sent by value if it is not installed, or is ``pinned``, as the package of a replicated class is.
    """
    answer = _by_value.get(package)
    # A package may be pinned after it was found to be installed.
    if answer is None or (not answer and package in pinned):
        module = sys.modules.get(package)
        if module is None:  # Not imported yet, so do not cache the answer.
            return False
        # A namespace package has no file, only folders. A builtin module has neither, and is always sent by name.
        file = getattr(module, "__file__", None) or next(iter(getattr(module, "__path__", ())), None)
        _by_value[package] = file is not None and (package in pinned or not is_installed(file))
        if _by_value[package]:
            cloudpickle.register_pickle_by_value(module)
    return _by_value[package]


def is_compiled(module: Any) -> bool:
    """Return whether a module is an extension module inside a package that is sent by value.

    Such a module cannot be pickled, so it is sent by name.
    """
    if not isinstance(module, str) or not _by_value.get(module.partition(".")[0]):
        return False
    return str(getattr(sys.modules.get(module), "__file__", "")).endswith((".so", ".pyd"))


def goes_by_value(code: Any) -> bool:
    """Return whether a class, function, module, TypeVar, or function with a cache is pickled by value."""
    module = code.__name__ if isinstance(code, ModuleType) else getattr(code, "__module__", None)
    if isinstance(module, str):
        register_if_by_value(module.partition(".")[0])
        # Executors never import ``api.shipped``.
        if module in ("builtins", f"{PACKAGE}.api.shipped") or is_compiled(module):
            return False
        if isinstance(code, ModuleType) and code.__spec__ is None and sys.modules.get(module) is not code:
            return True  # It was unpickled, and is not this process's own module of that name.
    return pickles_by_value(code)
