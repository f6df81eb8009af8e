"""Decide who gets the log's time and random numbers, and who gets the real ones.

Only the thread that executes a call gets the log's. Even on that thread the real ones go to code whose results never
reach the replicated state, and that may run on one replica and not on another: a module while it is being imported,
``logging``, and the rest of ``_OUTSIDERS``.
"""

from __future__ import annotations

import sys

from concoord_ray.protocol.tags import PACKAGE
from concoord_ray.runtime.context import CallContext, sandboxed_call

#: These modules only pass a request on, so the calling code is whoever called them.
_GO_BETWEENS = frozenset({"random", "secrets", "uuid"})
#: The packages that write log lines, wait for real time to pass, or draw names that only this process uses.
_OUTSIDERS = frozenset(
    {"asyncio", "cloudpickle", "concurrent", "logging", "multiprocessing", "queue", "selectors", "subprocess"}
    | {"ray", "tempfile", "threading", "_pytest"}
)
#: These packages of Ray are ordinary libraries: their replay buffers, schedulers and searchers can be replicated.
_RAY_LIBRARIES = ("ray.rllib", "ray.tune")
#: In a local ensemble, a finalizer may run the client in the middle of a method.
_CLIENT = (f"{PACKAGE}.client.", f"{PACKAGE}.testing.")


def calling_code() -> tuple[CallContext | None, str]:
    """Return the call for which a replaced function runs, and the installed package that has called that function.

    The call is None if the real function should run. The package is "" for code that was sent by value. Only the
    replaced function itself may ask this, since the answer depends on its caller's frame.
    """
    call = sandboxed_call()
    if call is None:
        return None, ""
    frame = sys._getframe(2)  # The caller of the replaced function.
    while (module := str(frame.f_globals.get("__name__"))) in _GO_BETWEENS and frame.f_back is not None:
        frame = frame.f_back
    package = module.partition(".")[0]
    if (package in _OUTSIDERS and not module.startswith(_RAY_LIBRARIES)) or module.startswith(_CLIENT):
        return None, ""
    is_imported = frame.f_globals.get("__spec__")  # The globals of a function that was sent by value have none.
    return call, package if is_imported else ""
