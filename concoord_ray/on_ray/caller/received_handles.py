"""Find the ensemble of a handle that has arrived in a pickle, and register this process's reference there."""

from __future__ import annotations

import threading

import ray

from concoord_ray.on_ray.caller.ensemble_connection import connections, find_connection
from concoord_ray.on_ray.caller.reference_counting import CountedReference
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.protocol.lineage import are_related

#: The names of known ensembles by id.
_ensemble_names: dict[str, str] = {}


def name_of_ensemble(ensemble: str) -> str:
    """Return the name of the ensemble with this id, or of its recovered successor. Empty if unknown or ambiguous."""
    if ensemble not in _ensemble_names:
        _ensemble_names.update((connection.plan.ensemble, connection.plan.name) for connection in connections())
    if ensemble not in _ensemble_names and ray.is_initialized():
        _ensemble_names.update((plan.ensemble, plan.name) for plan in gcs.find_plans())
    if ensemble in _ensemble_names:
        return _ensemble_names[ensemble]
    names = {name for other, name in _ensemble_names.copy().items() if are_related(other, ensemble)}
    return names.pop() if len(names) == 1 else ""


def register_at_once(counted_ref: CountedReference, name: str, ensemble: str) -> None:
    """Register this process's reference to an unnamed object now, instead of at the first call."""
    for connection in connections():
        is_its_ensemble = connection.plan.name == name and are_related(connection.plan.ensemble, ensemble)
        if is_its_ensemble and not connection.client.is_closed:
            counted_ref.register(connection.client, at_once=True)
            return
    if name:  # Use a thread: connecting calls Ray, which may be unpickling this handle on its event loop.
        threading.Thread(target=_attach_and_register, args=(counted_ref, name, ensemble), daemon=True).start()


def _attach_and_register(counted_ref: CountedReference, name: str, ensemble: str) -> None:
    """Connect to the ensemble, unless it was shut down, and register this process's reference to the object."""
    connection = find_connection(name, ensemble)
    if connection is not None and are_related(connection.plan.ensemble, ensemble):
        counted_ref.register(connection.client, at_once=True)
