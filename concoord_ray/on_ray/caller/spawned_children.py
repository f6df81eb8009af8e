"""Let a child that ``multiprocessing`` starts by ``spawn`` or ``forkserver`` find the Ray cluster of its parent.

The child gets only the cluster's address. At its first call it joins that cluster as a driver, and reads the secret
from the GCS as any other process does. A forked child cannot use Ray at all: see ``ensemble_connection``.
"""

from __future__ import annotations

import multiprocessing
from typing import Any

from concoord_ray.on_ray.ray_private.worker import address_for_child, worker_id

#: The key of the address among the settings that a child inherits.
_ADDRESS = __name__


class _ClusterAddress:
    """A value that is pickled as the address of this process's cluster at that moment, or as ""."""

    def __reduce__(self) -> tuple[Any, ...]:
        return str, (address_for_child(),)


def _inherited_settings() -> dict[str, Any]:
    """Return the settings that ``multiprocessing`` passes on to every child, however that is started."""
    return getattr(multiprocessing.current_process(), "_config", {})


def pass_address_to_children() -> None:
    """Pass this process's Ray address to all later children. A child that has not joined forwards its parent's."""
    _inherited_settings().setdefault(_ADDRESS, _ClusterAddress())


def join_parents_cluster() -> None:
    """Connect to Ray, if this is a spawned child that has an address and is not connected."""
    address = _inherited_settings().get(_ADDRESS)
    if type(address) is str and address and not worker_id():
        # Imported lazily, to keep a process's first call fast.
        from concoord_ray.on_ray.caller.ray_connection import connect  # noqa: PLC0415

        connect(address)
        _inherited_settings()[_ADDRESS] = _ClusterAddress()  # After ray.shutdown this process does not join again.
