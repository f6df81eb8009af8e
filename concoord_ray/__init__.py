"""Replicated Python objects and fault-tolerant distributed threading on Ray, by Paxos.

``import concoord_ray as concoord``; the README begins with an example.

``__init__.pyi`` lists the public names. Each is imported when it is first used (PEP 562), so a process that only uses a
proxy never imports Ray, which need not be installed there.
"""

import pkgutil
import re
import sys
from importlib import import_module
from types import FunctionType
from typing import Any

from concoord_ray import exit_hook
from concoord_ray.aliases import AliasFinder

_STUB = (pkgutil.get_data(__name__, "__init__.pyi") or b"").decode()
#: The module of each public name.
_MODULES = {
    name: module for module, name in re.findall(r"^from (\w+\.\S+) import \(?\s*(\w+) as ", _STUB, re.MULTILINE)
}

__all__ = sorted(_MODULES)  # noqa: PLE0605


def __getattr__(name: str) -> Any:
    if name == "testing":
        return import_module(f"{__name__}.testing")
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    public = getattr(import_module(_MODULES[name]), name)
    if _MODULES[name].startswith(f"{__name__}.objects."):  # Users get a shipped class with ``@replicated``.
        public = getattr(import_module(f"{__name__}.api.shipped"), name, public)
    elif _MODULES[name].startswith(f"{__name__}.api.") and type(public) is FunctionType:
        public.__module__ = __name__  # Pickles then name it in a way that every release can read, wherever it moves.
    globals()[name] = public
    return public


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


sys.meta_path.insert(0, AliasFinder())
exit_hook.install()
