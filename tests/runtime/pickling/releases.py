"""Releases of a user's module, loaded one after another into this process."""

from __future__ import annotations

import contextlib
import sys
import textwrap
import types
from collections.abc import Callable, Iterator

import cloudpickle

from concoord_ray.runtime.packages.pinned import pinned
from concoord_ray.runtime.pickling.class_versions import sent_by_value

Load = Callable[..., types.ModuleType]


@contextlib.contextmanager
def loader() -> Iterator[Load]:
    """Yield a function that loads source as a module, as another process does, or a later run after an edit."""
    loaded = set()

    def load(
        source: str, name: str = "a_users_module", folder: str = "/somewhere", *, evaluates_annotations: bool = False
    ) -> types.ModuleType:
        module = types.ModuleType(name)
        module.__file__ = f"{folder}/{name}.py"
        sys.modules[name] = module
        loaded.add(name)
        forget(name)
        exec(
            compile(textwrap.dedent(source), module.__file__, "exec", dont_inherit=evaluates_annotations), vars(module)
        )
        return module

    try:
        yield load
    finally:
        for name in loaded:
            del sys.modules[name]
            forget(name)


def forget(name: str) -> None:
    """Forget how a package is sent, as in a new process."""
    pinned.discard(name)
    if sent_by_value._by_value.pop(name, False):
        cloudpickle.unregister_pickle_by_value(types.ModuleType(name))
