"""Assumptions about Ray's actor handles: how to serialize one for the replicated state, and how to rebuild it."""

from __future__ import annotations

import logging
from typing import Any

import ray

from concoord_ray.on_ray.ray_private import advice_on_change, find, signs_of_change
from concoord_ray.on_ray.ray_private.worker import current_job, is_ray_client
from concoord_ray.protocol.callers import cluster_of
from concoord_ray.protocol.outgoing import NOT_BY_RAY_CLIENT

logger = logging.getLogger(__name__)


def fields_of(handle: Any) -> tuple[bytes, str, str, bytes]:
    """Return (actor id, class name, cluster, Ray's bytes for the handle). These do not keep the actor alive.

    Raises TypeError for a handle from before ``ray.shutdown``: pickling that would make Ray abort this process.

    If Ray's internals change: raise TypeError.
    """
    try:
        worker = find("ray._private.worker", "global_worker")
        if worker.connected and handle._ray_cluster_and_job == worker.current_cluster_and_job:
            class_name = handle._ray_actor_creation_function_descriptor.class_name
            cluster = ray.get_runtime_context().get_session_name()
            return handle._actor_id.binary(), class_name, cluster, handle._serialization_helper()[0]
    except signs_of_change() as error:
        raise TypeError(f"{handle!r} cannot be replicated. {advice_on_change(type(handle))}") from error
    raise TypeError(f"{handle!r} is from before ray.shutdown(), and no longer works. Get the handle again.")


def handle_of(cluster: str, data: bytes) -> Any:
    """Return a handle from its bytes; None if its actor is in another cluster, or has ended with its job.

    Like a handle from ``ray.get_actor``, it does not keep its actor alive.

    If Ray's internals change: return None.
    """
    try:
        if cluster != cluster_of(current_job()):  # Both are names of Ray sessions.
            return None
        is_weak = True
        return find("ray.actor", "ActorHandle._deserialization_helper")(data, is_weak)
    except Exception as error:  # Ray cannot load the actor's class once the actor's job has ended.
        logger.info("the handle of an actor cannot be rebuilt: %r", error)
        return None


def failed_call(text: str) -> ray.ObjectRef[Any]:
    """Return the ref for a call of an unreachable actor, which raises ActorDiedError. Without Ray, raise that directly.

    A handle in the replicated state may outlive its actor, and its calls should then fail as those of Ray's handles do.

    If Ray's internals change: the error has Ray's default text.
    """
    if is_ray_client():  # Ray Client can rebuild no stored handle, so the actor may well be alive.
        raise TypeError(NOT_BY_RAY_CLIENT)
    error = ray.exceptions.ActorDiedError()
    error.error_msg = text
    if not current_job():  # This process is not connected to Ray, so it can create no ref.
        raise error
    return ray.put(error)  # ``ray.get`` raises a value that is one of Ray's errors.


def is_actor_alive(handle: Any) -> bool:
    """Return whether an actor that this process has called has a process, and is neither starting nor restarting.

    If Ray's internals change: return True. A dispatcher that is slow to start is then restarted.
    """
    try:
        return bool(handle._get_local_state() == find("ray.core.generated.gcs_pb2", "ActorTableData.ALIVE"))
    except signs_of_change():
        return True


def is_actor_dead(handle: Any) -> bool:
    """Return whether an actor that this process has called is dead, and will not restart.

    If Ray's internals change: return False. After the loss of its dispatcher such an actor may then start again.
    """
    try:
        return bool(handle._get_local_state() == find("ray.core.generated.gcs_pb2", "ActorTableData.DEAD"))
    except signs_of_change():
        return False
