"""Bring the saved state up to date at exit and in ``ray.shutdown``, in every driver that has imported this package.

The driver need not have used the package itself, since its tasks may have started the ensemble. It may also import Ray
after this package. So an import hook installs the exit hook as soon as both are imported. The rest of the package is
loaded lazily.
"""

from __future__ import annotations

import atexit
import os
import sys
import time
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from typing import Any

from concoord_ray.interpreter.exit_steps import ExitStep, at_exit, before_all_hooks, run_steps

#: At exit, how long to wait for the last output of tasks to reach the driver, as Ray's own hook does.
_LAST_LINES_S = 0.5


def install() -> None:
    """Install the exit hook now if Ray is already imported, and otherwise when Ray is imported."""
    if sys.modules.get("ray") is not None:
        _hook_into_ray()
    else:
        sys.meta_path.insert(0, _RayFinder())
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=_after_fork)


def _after_fork() -> None:
    """Register our exit hook again in a ``multiprocessing`` child, which clears all hooks that it has inherited."""
    if (util := sys.modules.get("multiprocessing.util")) is not None:
        util.register_after_fork(run_steps, _register_unless_connected)


def _register_unless_connected(hook: Any) -> None:
    if "ray" in sys.modules:
        from concoord_ray.on_ray.ray_private.worker import worker_id  # noqa: PLC0415

        if worker_id():  # The exit steps would shut down the parent's Ray.
            return
    atexit.register(hook)


class _RayFinder:
    """An import hook that wraps Ray's loader. It delegates to the other finders, since tracers hook imports too."""

    #: Guards against recursion: other finders also delegate to all finders, including this one.
    _is_asking = False

    def find_spec(self, name: str, *_: Any) -> ModuleSpec | None:
        """Return Ray's module spec, with a loader that installs the exit hook. Return None for any other module."""
        if name != "ray" or self._is_asking or name in sys.modules:  # A reload needs no second hook.
            return None
        self._is_asking = True  # Guard against recursion: the next call asks every finder, including this one.
        try:
            spec: Any = find_spec(name)  # The function of ``importlib``.
        finally:
            self._is_asking = False
        if spec is None or spec.origin is None:  # Ray is not installed, or "ray" is a mere directory.
            return None
        spec.loader = _HookingLoader(spec.loader)
        return spec  # type: ignore[no-any-return]


class _HookingLoader:
    """Wraps another finder's loader, which may be shared or a proxy, and so must not be patched in place."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: Any) -> None:
        module.__loader__ = module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        # ``atexit`` is LIFO, so if Ray is imported late, its hook would shut Ray down before the program's hooks run.
        atexit.unregister(module.shutdown)
        at_exit[ExitStep.SHUT_DOWN_RAY] = _shut_down_ray
        _hook_into_ray()


def _hook_into_ray() -> None:
    from concoord_ray.on_ray.ray_private.shutdown import before_shutdown  # noqa: PLC0415

    before_shutdown(_leave)
    before_all_hooks(_begin_exit)
    at_exit[ExitStep.SAVE_STATE] = _leave


def _begin_exit() -> None:
    """Save a driver's archives. In a worker, skip the exit steps: the gateway ends its session when it is gone."""
    from concoord_ray.on_ray.ray_private.worker import is_forked, is_worker  # noqa: PLC0415

    if is_worker() and not is_forked():
        at_exit.clear()  # Ray has stopped by now. Any use of it would end the process before the program's hooks.
    else:
        _leave(is_final=False)


def _shut_down_ray() -> None:
    """Do what Ray's own ``atexit`` hook does."""
    ray = sys.modules["ray"]
    if ray.is_initialized():
        time.sleep(_LAST_LINES_S)
    ray.shutdown()


def _leave(*, is_final: bool = True) -> None:
    """Bring the saved state up to date, if this process is a driver that is connected to Ray."""
    from concoord_ray.on_ray.ray_private.worker import is_worker, worker_id  # noqa: PLC0415

    if not is_worker() and worker_id():
        from concoord_ray.on_ray.handover.driver_exit import leave, save_archives  # noqa: PLC0415

        if is_final:
            leave()
        else:
            save_archives()
