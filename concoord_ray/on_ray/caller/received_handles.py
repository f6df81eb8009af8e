"""Find the ensemble of a handle that has arrived in a pickle, and register this process's reference there."""

from __future__ import annotations

import threading

import ray

from concoord_ray.interpreter.background import mark_as_background
from concoord_ray.on_ray.caller.ensemble_connection import connections, find_connection
from concoord_ray.on_ray.caller.reference_counting import CountedReference
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.on_ray.ray_private.worker import connection_id, current_job
from concoord_ray.protocol.commands import ObjectInfo
from concoord_ray.protocol.lineage import are_related

#: The names of known ensembles by id.
_ensemble_names: dict[str, str] = {}

#: A placeholder for the token of a handle that arrived without one. To ``CountedReference``, None would mean that this
#: process's reference is already registered.
NO_TOKEN: object = True


def receive_reference(ensemble: str, info: ObjectInfo, token: object) -> tuple[str, CountedReference | None]:
    """Return the name of a received handle's ensemble, and the handle's counted reference if its object is unnamed.

    A handle read from an ObjectRef comes with a ``token``: an ObjectRef that keeps the object alive until this process
    has registered its own reference in the log (see ``CountedReference``).

    In another process's pickle, ``token`` is (the ensemble's name, the sender's Ray job, the token or None). Only a
    receiver in the sender's job postpones registering until its first call. Any other receiver registers at once.
    """
    if type(token) is tuple:
        name, senders_job, token = token
    else:
        name = _name_of_ensemble(ensemble)
        senders_job = None
    if info.name is not None:  # Its name keeps the object alive, so its handles are not counted.
        return name, None
    if senders_job is not None and senders_job == current_job():
        referring_job = senders_job if token is None else ""  # Without a token, the job keeps the object alive.
        return name, CountedReference(info.object_id, token, referring_job)
    # The sender's job may end before this process makes its first call, and the object would end with it. ``NO_TOKEN``
    # is a placeholder, since a token of None would mean that this process has already registered.
    counted_ref = CountedReference(info.object_id, NO_TOKEN if token is None else token)
    _register_at_once(counted_ref, name, ensemble)
    return name, counted_ref


def _name_of_ensemble(ensemble: str) -> str:
    """Return the name of the ensemble with this id, or of its recovered successor. Empty if unknown or ambiguous."""
    if ensemble not in _ensemble_names:
        _ensemble_names.update((connection.plan.ensemble, connection.plan.name) for connection in connections())
    if ensemble not in _ensemble_names and ray.is_initialized():
        _ensemble_names.update((plan.ensemble, plan.name) for plan in gcs.find_plans())
    if ensemble in _ensemble_names:
        return _ensemble_names[ensemble]
    names = {name for other, name in _ensemble_names.copy().items() if are_related(other, ensemble)}
    return names.pop() if len(names) == 1 else ""


def _register_at_once(counted_ref: CountedReference, name: str, ensemble: str) -> None:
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
    mark_as_background()
    try:
        connection = find_connection(name, ensemble)
    except Exception:
        if connection_id():
            raise
        return  # This process has left Ray meanwhile, so it refers to nothing.
    if connection is not None and are_related(connection.plan.ensemble, ensemble):
        counted_ref.register(connection.client, at_once=True)
