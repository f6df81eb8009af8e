"""A creator's requirements of an existing object, apart from its class: its settings, and its Ray namespace."""

from __future__ import annotations

import re
from typing import Any

import ray

from concoord_ray.executor.creation.object_settings import setting_texts, settings_among
from concoord_ray.on_ray.caller.handle import Handle
from concoord_ray.on_ray.cluster.records.run_plan import NAMESPACE
from concoord_ray.on_ray.ray_private.worker import is_forked

#: The Ray namespaces that no user has chosen: Serve's, and that of the ``concoord`` command.
_SHARED_NAMESPACES = "serve", NAMESPACE
#: Ray gives a job without a namespace a random one.
_ANONYMOUS = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")


def explicit_ray_namespace() -> str:
    """Return the Ray namespace that the user has given to this job; empty if there is none."""
    namespace: str = ray.get_runtime_context().namespace if ray.is_initialized() and not is_forked() else ""
    return "" if namespace in _SHARED_NAMESPACES or _ANONYMOUS.fullmatch(namespace) else namespace


def settings_in(cls: type, args: tuple[Any, ...], kwargs: dict[str, Any], texts: dict[str, str]) -> dict[str, str]:
    """Return the texts of the settings among a built-in class's arguments. ``texts`` has those of all arguments."""
    given = settings_among(cls, args, kwargs)
    # Each process makes another unnamed lock, although its source is the same.
    locks = {
        name: texts[name] for name, lock in given.items() if isinstance(lock, Handle) and lock.concoord_info().name
    }
    return setting_texts(given) | locks
