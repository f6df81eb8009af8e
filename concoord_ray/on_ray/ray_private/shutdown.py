"""Assumptions about how a driver leaves Ray, so that it can save the ensembles' state first, and starts no new Ray."""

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


def skip_auto_init(is_skipped: Callable[[], bool]) -> None:
    """Make Ray's functions raise when they find no connection while ``is_skipped``, instead of calling ``ray.init``.

    A check before each request would not do: another thread may call ``ray.shutdown`` right after it.

    If Ray's internals change: this does nothing, and such a request may start a new Ray.
    """
    try:
        names, name = auto_init_function()
    except signs_of_change():
        return
    auto_init = names[name]

    @functools.wraps(auto_init)  # Ray's functions are pickled by value, and must refer to this one by name.
    def unless_skipped() -> None:
        if not is_skipped():
            auto_init()

    names[name] = unless_skipped


def auto_init_function() -> tuple[dict[str, Any], str]:
    """Return the namespace and name of the function that Ray's functions call first. Raises if there is none."""
    wrapper = find("ray._private.auto_init_hook", "wrap_auto_init")(int)
    if "auto_init_ray" not in wrapper.__code__.co_names:
        raise AttributeError("Ray's functions call no function 'auto_init_ray'")
    inspect.signature(wrapper.__globals__["auto_init_ray"]).bind()
    return wrapper.__globals__, "auto_init_ray"
