"""Assumptions about how a driver leaves Ray, so that ``exit_hook`` can save the ensembles' state beforehand."""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable
from typing import Any

from concoord_ray.on_ray.ray_private import find, signs_of_change


def before_shutdown(leave: Callable[[], None]) -> None:
    """Call ``leave`` at the start of every ``ray.shutdown``, however it was imported, while all of Ray still works.

    Ray has no hook for that, so this wraps the first function of Ray that ``ray.shutdown`` calls to disconnect.

    If Ray's internals change: ``ray.shutdown`` itself is replaced. ``leave`` is then not called by a ``shutdown`` that
    was imported from ``ray`` earlier.
    """
    try:
        module, name = disconnecting_function()
    except signs_of_change():
        module = sys.modules["ray"]
        name = "shutdown"
    disconnect = getattr(module, name)

    @functools.wraps(disconnect)
    def leave_first(*arguments: Any, **more: Any) -> Any:
        try:
            leave()
        finally:
            disconnect(*arguments, **more)

    setattr(module, name, leave_first)


def disconnecting_function() -> tuple[Any, str]:
    """Return the module and name of the function by which ``ray.shutdown`` disconnects. Raises if there is none."""
    shutdown = inspect.unwrap(find("ray._private.worker", "shutdown"))
    if "disconnect" not in shutdown.__code__.co_names or "disconnect" not in shutdown.__globals__:
        raise AttributeError("ray.shutdown calls no function 'disconnect'")
    return sys.modules[shutdown.__module__], "disconnect"
