"""Remember the handles that modules create while they are imported, so that each test can give them new objects.

A module is imported once for all tests, but every test has an empty ensemble. So a test's ensemble repeats these
creations, and points the modules' handles at the new objects.
"""

from __future__ import annotations

import contextlib
import sys
import weakref
from collections.abc import Callable, Iterator
from types import FrameType, ModuleType
from typing import Any, NamedTuple

from concoord_ray.on_ray.caller.handle import Handle


class _ModuleHandle(NamedTuple):
    handle: weakref.ref[Handle[Any]]
    module: ModuleType
    #: Creates the handle's object again.
    create: Callable[[], Any]
    #: Whether the object was created with an explicit ``ensemble=`` option, instead of in the default ensemble.
    names_ensemble: bool


#: The handles that are still in use, by id, in the order of their creation.
_handles: dict[int, _ModuleHandle] = {}


def being_imported() -> ModuleType | None:
    """Return the module whose top level this thread is running, or None. The main script does not count."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if frame.f_code.co_name == "<module>" and (name := frame.f_globals.get("__name__")) != "__main__":
            module = sys.modules.get(str(name))
            if getattr(module, "__dict__", None) is frame.f_globals:
                return module
        frame = frame.f_back
    return None


def remember(handle: Handle[Any], module: ModuleType, create: Callable[[], Any], *, names_ensemble: bool) -> None:
    """Remember how a module's handle was created, for as long as the handle exists."""
    key = id(handle)
    handles = _handles  # The callback may run at exit, after this module's globals have been cleared.
    weak = weakref.ref(handle, lambda _: handles.pop(key, None))
    handles[key] = _ModuleHandle(weak, module, create, names_ensemble)


@contextlib.contextmanager
def recreated(*, in_every_ensemble: bool) -> Iterator[None]:
    """Recreate the object of each handle given to ``remember``, and point the handle at it during the block.

    Unless ``in_every_ensemble`` is set, handles that were created with an explicit ``ensemble=`` are left alone.
    """
    with contextlib.ExitStack() as undo:
        for remembered in _handles.copy().values():  # Copied: garbage collection may remove entries.
            handle = remembered.handle()  # A weak reference.
            is_imported = sys.modules.get(remembered.module.__name__) is remembered.module
            if handle is not None and is_imported and (in_every_ensemble or not remembered.names_ensemble):
                undo.callback(handle.concoord_become, handle.__copy__())  # Afterwards, point it back at its old object.
                handle.concoord_become(remembered.create())
        yield
