"""Assumptions about ObjectRefs: how to convert one to plain data and back, and how large its value is.

The replicated state stores refs as such plain data, which hold no reference at all. Ray's own pickle of a ref would pin
the value for as long as the process lives.
"""

from __future__ import annotations

from typing import Any

import ray

from concoord_ray.on_ray.ray_private import find, signs_of_change
from concoord_ray.on_ray.ray_private.ref_counts import without_alias
from concoord_ray.on_ray.ray_private.worker import ReadyRef, current_job, is_ray_client, worker_id
from concoord_ray.protocol.callers import cluster_of
from concoord_ray.protocol.outgoing import ObjectLocation


def _core_worker() -> Any:
    if is_ray_client() or not current_job():
        raise TypeError(
            "Only a process of the Ray cluster can store an ObjectRef, or read a stored one; not one that is forked "
            "or uses Ray Client. Do that in a task, or ray.get the ref first."
        )
    return find("ray._private.worker", "global_worker.core_worker")


def location_of(ref: Any) -> ObjectLocation:
    """Return the plain data from which ``ref_at`` rebuilds a ref. Raises TypeError outside the cluster.

    If Ray's internals change: this raises, and no ref can be stored.
    """
    core = _core_worker()
    ref = without_alias(ref)
    if type(ref) is ReadyRef:
        return ObjectLocation(cluster_of(current_job()), *ref._parts)
    return ObjectLocation(cluster_of(current_job()), ref.binary(), core.get_owner_address(ref))


def ref_at(location: ObjectLocation) -> ray.ObjectRef[Any] | None:
    """Rebuild a stored ref, or return None if it was in another cluster. Raises TypeError in a fork or Ray Client.

    The ref does not keep its value alive: the owner learns of this borrower only if Ray also passes it the same ref.

    If Ray's internals change: this raises, and no stored ref can be read.
    """
    core = _core_worker()
    if location.cluster != cluster_of(current_job()):
        return None
    if location.inline:  # The data contain the value itself, so no owner has to be asked.
        return ReadyRef(location.id, location.owner_address, location.inline)
    address: Any = location.owner_address  # Ray's stubs declare it as a string.
    ref: ray.ObjectRef[Any] = ray.ObjectRef(location.id, address, "", skip_adding_local_ref=False)
    # Tell the core worker who owns the ref, as Ray does when it unpickles one.
    core.deserialize_and_register_object_ref(location.id, ray.ObjectRef.nil(), location.owner_address, b"")
    return ref


def is_owned_here(ref: Any) -> bool:
    """Return whether this process owns a ref, so that the value is lost when this process exits."""
    return worker_id() in location_of(ref).owner_address


def sizes_of(refs: list[ray.ObjectRef[Any]]) -> list[int]:
    """Return the sizes of the results of this process's finished calls, without fetching them. An error has about 0.

    If Ray's internals change: return zeros. Each result is then fetched to the dispatcher, and measured there.
    """
    try:
        locations = find("ray.experimental", "get_local_object_locations")(refs)
        return [max(0, locations.get(ref, {}).get("object_size") or 0) for ref in refs]
    except signs_of_change():
        return [0] * len(refs)
