"""Decide which code gets the log's deterministic time and random numbers, and which code gets the real ones.

Only the thread that executes a call gets the log's values. Even on that thread, the real values go to code whose
results never reach the replicated state, and that may run on one replica and not on another: a module while it is being
imported, ``logging``, and the other ``_EXEMPT_PACKAGES``.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

from concoord_ray.protocol.tags import PACKAGE
from concoord_ray.runtime.context import CallContext, sandboxed_call

#: These modules only forward a request, so their frames are skipped to find the calling code.
_FORWARDING_MODULES = frozenset({"random", "secrets", "uuid"})
#: The packages that write log lines, wait for real time to pass, or draw names that only this process uses.
_EXEMPT_PACKAGES = frozenset(
    {"asyncio", "cloudpickle", "concurrent", "logging", "multiprocessing", "queue", "selectors", "subprocess"}
    | {"ray", "tempfile", "threading", "_pytest"}
)
#: These packages of Ray are ordinary libraries: their replay buffers, schedulers and searchers can be replicated.
_RAY_LIBRARIES = ("ray.rllib", "ray.tune")
#: In a local ensemble, a finalizer may run the client in the middle of a method.
_CLIENT = (f"{PACKAGE}.client.", f"{PACKAGE}.testing.")
#: The modules that ``calling_code`` has found to be neither forwarding nor exempt, up to ``_MAX_MODULES``.
_sandboxed_modules: set[str] = set()
_MAX_MODULES = 1024


def calling_code() -> tuple[CallContext | None, str]:
    """Return the replicated call for which a patched function runs, and the installed package that has called it.

    The call is None if the real function should run. The package selects a separate stream of random numbers, so that a
    library's draws cannot shift those of other code. It is "" for the user's code that was pickled by value. Only the
    patched function itself may call this, since the result depends on the depth of the stack.
    """
    call = sandboxed_call()
    if call is None:
        return None, ""
    frame = sys._getframe(2)  # The caller of the replaced function.
    while (module := str(frame.f_globals.get("__name__"))) in _FORWARDING_MODULES and frame.f_back is not None:
        frame = frame.f_back
    package = module.partition(".")[0]
    if module not in _sandboxed_modules:
        # Ray is exempt, except for RLlib and Tune, whose objects may be replicated state. This package's client is
        # exempt too: with an in-process test ensemble, a finalizer may run the client in the middle of a method.
        if (package in _EXEMPT_PACKAGES and not module.startswith(_RAY_LIBRARIES)) or module.startswith(_CLIENT):
            return None, ""
        if len(_sandboxed_modules) < _MAX_MODULES and module not in _FORWARDING_MODULES:
            _sandboxed_modules.add(module)
    is_imported = frame.f_globals.get("__spec__")  # The globals of a function that was sent by value have none.
    return call, package if is_imported else ""


def only_for_calls(replacement: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function of ``(real, ...)`` that runs ``replacement(call, real, ...)`` for replicated code.

    For all other code it runs ``real(...)``.
    """

    def choose(real: Any, /, *args: Any, **kwargs: Any) -> Any:
        call = sandboxed_call()
        if call is not None:
            module = sys._getframe(1).f_globals.get("__name__")
            if type(module) is not str or module not in _sandboxed_modules:
                call, _ = calling_code()
        if call is None:
            return real(*args, **kwargs)
        if kwargs or len(args) > 1:
            return replacement(call, real, *args, **kwargs)
        return replacement(call, real, args[0]) if args else replacement(call, real)  # Unpacking is slow.

    return choose
