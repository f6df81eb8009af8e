"""Assumptions about a Ray cluster: its nodes, the variables of its jobs, and its GCS. Importing it loads no Ray."""

from __future__ import annotations

import contextlib
import logging
import os
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from concoord_ray.on_ray.ray_private import find, signs_of_change

# Nodes.

#: The resource that only the head node has.
HEAD_RESOURCE = "node:__internal_head__"
#: The label that has each node's id.
NODE_LABEL = "ray.io/node-id"
#: The label that KubeRay and other managers of node groups put on each node.
GROUP_LABEL = "ray.io/node-group"
#: The label that is not empty on a node with GPUs or the like.
ACCELERATOR_LABEL = "ray.io/accelerator-type"


def session_directory(node: Mapping[str, Any]) -> Path:
    """Return the directory in which a node, an entry of ``ray.nodes()``, stores its logs and sockets.

    If Ray's internals change: return Ray's default directory, regardless of ``--temp-dir``.
    """
    try:
        return Path(node["RayletSocketName"]).parents[1]  # The socket is SESSION/sockets/raylet.
    except signs_of_change():
        return Path(tempfile.gettempdir(), "ray", find("ray", "get_runtime_context")().get_session_name())


def draining_nodes() -> set[str]:
    """Return the ids of the nodes that Ray drains: after SIGTERM, ``ray drain-node``, or a notice of preemption.

    If Ray's internals change: return an empty set. Members then leave a node in advance only after ``concoord drain``,
    and no gateway starts there.
    """
    try:
        return set(find("ray._private.state", "state.get_draining_nodes")())
    except signs_of_change():
        return set()


@contextlib.contextmanager
def without_advice_on_groups() -> Iterator[None]:
    """While a member's actor is created, silence Ray's warning about restartable actors in a placement group.

    Ray warns that the group may be removed, but ``shutdown`` kills the actors before it removes their groups.

    If Ray's internals change: Ray prints its warning.
    """
    ray_logger = logging.getLogger("ray.actor")
    level = ray_logger.level
    ray_logger.setLevel(logging.ERROR)
    try:
        yield
    finally:
        ray_logger.setLevel(level)


# The GCS.


def cluster_address(address: str) -> str:
    """Return where ``ray.init(address)`` would look for GCS: "host:port" for "auto".

    Raises ConnectionError if there is no cluster.

    If Ray's internals change: return the address unchanged. The ``concoord`` command then cannot probe the GCS before
    it connects, and hangs for minutes on a machine whose cluster was killed.
    """
    try:
        return str(find("ray._private.services", "canonicalize_bootstrap_address_or_die")(address))
    except signs_of_change():
        return address


def has_default_cluster() -> bool:
    """Return whether ``ray.init()`` would join a cluster, by ``RAY_ADDRESS`` or ``ray start``, rather than start one.

    If Ray's internals change: return False. A script then has to call ``ray.init`` before ``upgrade`` or ``status``.
    """
    try:
        return find("ray._private.services", "get_ray_address_from_environment")(None, None) not in (None, "local")
    except signs_of_change():
        return False


def reload_config() -> None:
    """Make this process read Ray's variables again, such as ``RAY_AUTH_MODE``. Ray reads them when it is imported.

    If Ray's internals change: nothing. Only past releases need this.
    """
    find("ray._raylet", "Config.initialize")("")


def gcs_storage() -> bytes | None:
    """Return the GCS's kind of storage, which the head records when it starts, even if no usage statistics are sent.

    If Ray's internals change: return None.
    """
    try:
        get = find("ray.experimental.internal_kv", "_internal_kv_get")
        storage: bytes | None = get("extra_usage_tag_gcs_storage", namespace="usage_stats")
    except signs_of_change():
        return None
    return storage


def is_gcs_in_memory() -> bool:
    """Return whether the GCS has neither Redis nor RocksDB, so that the loss of the head ends the cluster.

    If Ray's internals change: return False. Under an autoscaler, members then spread over the worker nodes, which
    ``status`` lists.
    """
    return gcs_storage() == b"memory"


# Jobs.

#: The fields of a ``runtime_env`` that install libraries. Under ``uv run``, Ray makes that command the
#: ``py_executable``.
INSTALLERS = ("pip", "uv", "conda", "py_executable", "image_uri", "container")
#: The environment variables that make a new driver join the job of this process.
JOB_VARIABLES = ("RAY_JOB_CONFIG_JSON_ENV_VAR", "RAY_JOB_ID")
#: Unless this variable is 0, a driver with ``uv run`` among its ancestors starts its workers by that command.
UV_VARIABLE = "RAY_ENABLE_UV_RUN_RUNTIME_ENV"


@contextlib.contextmanager
def with_entrypoint(text: str) -> Iterator[None]:
    """Make ``ray.init`` record ``text`` in the cluster's list of jobs, in place of this process's command line.

    If Ray's internals change: the list shows the command line, with any secret in it.
    """
    with contextlib.ExitStack() as undo:
        with contextlib.suppress(*signs_of_change()):
            utils = find("ray._private", "utils")
            undo.callback(setattr, utils, "get_entrypoint_name", utils.get_entrypoint_name)
            utils.get_entrypoint_name = lambda: text
        yield


def knows_entrypoint() -> bool:
    """Return whether Ray still has the function that ``with_entrypoint`` replaces."""
    return isinstance(find("ray._private.utils", "get_entrypoint_name")(), str)


def variables_of_new_job() -> dict[str, str]:
    """Return the environment for a child process that is to be a driver, without this job's ``runtime_env``.

    If Ray's internals change: that driver has this job's ``runtime_env``, and passes it on to the members.
    """
    return {name: value for name, value in os.environ.items() if name not in JOB_VARIABLES} | {UV_VARIABLE: "0"}


def knows_job_variables() -> bool:
    """Return whether Ray's constants still name the variables that ``variables_of_new_job`` changes."""
    of_config = find("ray._private.runtime_env.constants", "RAY_JOB_CONFIG_JSON_ENV_VAR")
    return of_config in JOB_VARIABLES and find("ray._private.ray_constants", UV_VARIABLE) is not None


#: The detached actors of these packages serve all jobs. They hold no user's handles, and so keep no job alive.
_SERVICES = ("concoord_ray.", "ray.data.", "ray.train.", "ray.util.collective.")


def ended_among(names: list[str]) -> list[str]:
    """Return the jobs and processes in ``names`` that have certainly ended, so that their handles no longer count.

    An unnamed replicated object is deleted with its last handle. A name is "session/job id" or "session/job id/worker
    id". A job has ended when its driver and its detached actors have exited. Those actors count because they may hold
    handles that they have never used, or get handles from a pending call or on a restart. All other actors die with the
    driver or a detached actor, or were created by a replicated method and belong to this package's dispatcher actor.

    If Ray's internals change: return []. An unnamed object that a job has passed on then exists until it is deleted.
    """

    def has_ended(_session: str, job_id: str, worker_id: str = "") -> bool:
        encoded = tables.get_worker_info(find("ray", "WorkerID").from_hex(worker_id)) if worker_id else None
        if encoded:
            worker = messages.WorkerTableData.FromString(encoded)
            dead_nodes = [node["NodeID"] for node in find("ray", "nodes")() if not node["Alive"]]
            return not worker.is_alive or worker.worker_address.node_id.hex() in dead_nodes
        # The name is a job's, or that of a process which the GCS does not list. Such a process ends with its job.
        return job_id in without_driver and not has_live_actor(job_id)

    def has_live_actor(job_id: str) -> bool:
        for encoded in tables.get_actor_table(find("ray", "JobID").from_hex(job_id), None):
            actor = messages.ActorTableData.FromString(encoded)
            module = actor.function_descriptor.python_function_descriptor.module_name
            # The detached actors of libraries that serve all jobs (``_SERVICES``) hold no user's handles.
            if actor.is_detached and actor.state != actor.DEAD and not module.startswith(_SERVICES):
                return True
        return False

    try:
        jobs = find("ray._private.state", "state.job_table")() if names else ()
        without_driver = {job["JobID"] for job in jobs if job["IsDead"]}
        tables = find("ray._private.state", "state._connect_and_get_accessor")()
        messages = find("ray.core.generated", "gcs_pb2")
        return [name for name in names if has_ended(*name.split("/"))]
    except signs_of_change():
        return []
