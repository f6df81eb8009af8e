"""Have ``ray.shutdown`` bring the cluster's archives up to date, in every driver that has imported this package.

The driver need not have used the package: its tasks may have started the ensemble. And it may import Ray only later. So
the hook is installed as soon as both are imported, and loads the rest of the package only when it is needed.
"""

from __future__ import annotations

import sys
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any


def install() -> None:
    """Install the hook now if Ray is imported, and otherwise when it is."""
    if sys.modules.get("ray") is not None:
        _hook_into_ray()
    else:
        sys.meta_path.insert(0, _RayFinder())


class _RayFinder:
    """Finds Ray as Python does, with a loader that also installs the hook."""

    def find_spec(self, name: str, path: Any = None, target: ModuleType | None = None) -> ModuleSpec | None:
        spec: Any = PathFinder.find_spec(name, path, target) if name == "ray" else None
        if spec is None or spec.origin is None:
            return None
        execute = spec.loader.exec_module

        def execute_and_hook(module: ModuleType) -> None:
            execute(module)
            _hook_into_ray()

        spec.loader.exec_module = execute_and_hook
        return spec  # type: ignore[no-any-return]


def _hook_into_ray() -> None:
    from concoord_ray.on_ray.ray_private.shutdown import before_shutdown  # noqa: PLC0415

    before_shutdown(_leave_archives)


def _leave_archives() -> None:
    """Bring the archives up to date, if this process is a driver that is connected to Ray."""
    from concoord_ray.on_ray.ray_private.worker import is_worker, worker_id  # noqa: PLC0415

    if worker_id() and not is_worker():
        from concoord_ray.on_ray.handover.driver_exit import leave  # noqa: PLC0415

        leave()
