"""Assumptions about a Ray cluster: its nodes, their processes, the variables of its jobs, and its GCS.

Importing this module does not import Ray. The ``concoord`` command asks it for ``RAY_AUTH_MODE``, which Ray reads when
it is imported.
"""

from __future__ import annotations

import contextlib
import enum
import logging
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from concoord_ray.ray_private import find, signs_of_change

# Nodes.

#: The resource that only the head node has.
HEAD_RESOURCE = "node:__internal_head__"
#: The label that has each node's id.
NODE_LABEL = "ray.io/node-id"
#: The label that KubeRay, and whatever else manages groups of nodes, gives to each node.
GROUP_LABEL = "ray.io/node-group"
#: The label that is not empty on a node with GPUs or the like.
ACCELERATOR_LABEL = "ray.io/accelerator-type"


def session_directory(node: Mapping[str, Any]) -> Path:
    """Return the directory in which a node, an entry of ``ray.nodes()``, has its logs and sockets.

    If Ray's internals change: return the directory that Ray has by default, whatever its ``--temp-dir`` is.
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
    """Silence Ray's warning about restartable actors in a placement group that may be removed.

    The warning does not apply, because ``shutdown`` kills the actors before it removes their placement groups.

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

    If Ray's internals change: return the address unchanged. A command then hangs for minutes on a machine whose cluster
    was killed.
    """
    try:
        return str(find("ray._private.services", "canonicalize_bootstrap_address_or_die")(address))
    except signs_of_change():
        return address


def gcs_storage() -> bytes | None:
    """Return the GCS's kind of storage, which the head records when it starts, even if no usage statistics are sent.

    If Ray's internals change: return None.
    """
    try:
        get = find("ray.experimental.internal_kv", "_internal_kv_get")
        found: bytes | None = get("extra_usage_tag_gcs_storage", namespace="usage_stats")
    except signs_of_change():
        return None
    return found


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


def variables_of_new_job() -> dict[str, str]:
    """Return the environment for a child process that is to be a driver, without this job's ``runtime_env``.

    If Ray's internals change: that driver has this job's ``runtime_env``, and passes it on to the members.
    """
    return {name: value for name, value in os.environ.items() if name not in JOB_VARIABLES} | {UV_VARIABLE: "0"}


def knows_job_variables() -> bool:
    """Return whether Ray's constants still name the variables that ``variables_of_new_job`` changes."""
    of_config = find("ray._private.runtime_env.constants", "RAY_JOB_CONFIG_JSON_ENV_VAR")
    return of_config in JOB_VARIABLES and find("ray._private.ray_constants", UV_VARIABLE) is not None


#: The detached actors of these packages serve all jobs. They have no user's handles, and keep no job from ending.
_SERVICES = ("concoord_ray.", "ray.data.", "ray.train.", "ray.util.collective.")


def ended_among(names: list[str]) -> list[str]:
    """Return those that have ended for certain, of jobs and processes as ``worker.own_job`` and ``own_process`` give.

    A job has ended when its driver and all of its actors have. A detached actor may have handles that it has never
    used, or get them from a waiting call, or anew at a restart.

    If Ray's internals change: return none. An unnamed object that a job has passed on then exists until it is deleted.
    """

    def has_ended(_session: str, job_id: str, worker_id: str = "") -> bool:
        if worker_id and (found := tables.get_worker_info(find("ray", "WorkerID").from_hex(worker_id))):
            worker = messages.WorkerTableData.FromString(found)
            lost = [node["NodeID"] for node in find("ray", "nodes")() if not node["Alive"]]
            return not worker.is_alive or worker.worker_address.node_id.hex() in lost
        return job_id in without_driver and not any(
            actor.state != actor.DEAD
            and not actor.function_descriptor.python_function_descriptor.module_name.startswith(_SERVICES)
            for found in tables.get_actor_table(find("ray", "JobID").from_hex(job_id), None)
            for actor in [messages.ActorTableData.FromString(found)]
        )

    try:
        jobs = find("ray._private.state", "state.job_table")() if names else ()
        without_driver = {job["JobID"] for job in jobs if job["IsDead"]}
        tables = find("ray._private.state", "state._connect_and_get_accessor")()
        messages = find("ray.core.generated", "gcs_pb2")
        return [name for name in names if has_ended(*name.split("/"))]
    except signs_of_change():
        return []


# Ray's processes on this machine.

_GCS = "--gcs-address="
_PS_TIMEOUT_S = 30.0


def own_clusters() -> dict[str, bool]:
    """Find the clusters in which this user has a node on this machine.

    The result maps each cluster's GCS address to whether that node was started with RAY_AUTH_MODE=token. Ray's own
    record of the current cluster is no proof, since it is a file that every user may replace.

    If Ray's internals change: none is found, and the ``concoord`` command asks for ``--address``.
    """
    return {
        word.removeprefix(_GCS): "RAY_AUTH_MODE=token" in words
        for words in (_read_proc() if sys.platform == "linux" else _ask_ps())
        if words and words[0].endswith("/raylet")
        for word in words
        if word.startswith(_GCS)
    }


def _read_proc() -> Iterator[list[str]]:
    """Yield the arguments and then the environment of each raylet of this user. Many containers have no ``ps``."""
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # The process has ended.
            if process.stat().st_uid == os.geteuid() and (process / "comm").read_bytes() == b"raylet\n":
                yield os.fsdecode((process / "cmdline").read_bytes() + (process / "environ").read_bytes()).split("\0")


def _ask_ps() -> Iterator[list[str]]:
    """Yield the arguments and then the environment of each process of this user."""
    listed = subprocess.check_output(["ps", "xeww", "-o", "command="], timeout=_PS_TIMEOUT_S)
    return (line.split() for line in os.fsdecode(listed).splitlines())


def _commands() -> Iterator[tuple[int, list[str]]]:
    """Yield the parent's pid and the arguments of each process on this machine."""
    if sys.platform == "linux":
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):  # The process has ended.
                parent = int((process / "stat").read_bytes().rpartition(b")")[2].split()[1])
                yield parent, os.fsdecode((process / "cmdline").read_bytes()).split("\0")
    else:
        listed = subprocess.check_output(["ps", "-Aww", "-o", "ppid=,args="], timeout=_PS_TIMEOUT_S)
        yield from ((int(words[0]), words[1:]) for words in map(str.split, os.fsdecode(listed).splitlines()))


def worker_ports(node_id: str) -> Sequence[int]:
    """Return the ports that the raylet of a node on this machine gives to workers. Empty if they take any free port.

    If Ray's internals change: the result is empty. Behind a firewall, ``init`` then needs ``ports``.
    """
    try:
        raylets = [words for _, words in _commands() if f"--node_id={node_id}" in words]
        options = dict(word.partition("=")[::2] for words in raylets for word in words)
        low = int(options["--min_worker_port"])
        high = int(options["--max_worker_port"])
    except signs_of_change():
        return ()
    if listed := options.get("--worker_port_list"):
        return [int(port) for port in listed.split(",")]
    return range(low, (high or 65535) + 1) if low else ()


def is_client_server() -> bool:
    """Return whether this process is the driver that Ray starts for a connection of Ray Client.

    If Ray's internals change: return False. Results of ``.remote()`` then reach the client as copies of its classes.
    """
    main = getattr(sys.modules.get("__main__"), "__spec__", None)
    return getattr(main, "name", "") == "ray.util.client.server.__main__"


def _is_gcs(words: list[str], session: str) -> bool:
    return f"--session-name={session}" in words and any(word.endswith("gcs_server") for word in words)


def has_started_gcs(session: str) -> bool:
    """Return whether the GCS of the Ray session with this name is a child of this process.

    If Ray's internals change: return False. A script that has started its own Ray then leaves its archive complete but
    not released, and the next start waits for ``archive_takeover_s``.
    """
    return any(parent == os.getpid() and _is_gcs(words, session) for parent, words in _commands())


class MonitorMode(str, enum.Enum):
    """The mode of Ray's monitor, the process of ``ray start --head`` that runs the autoscaler (version 1 or 2)."""

    #: With ``--autoscaling-config``, as by ``ray up``.
    SCALING = "scaling"
    #: By default the monitor only serves ``ray status``. In the GCS it looks just like one that scales.
    READ_ONLY = "read-only"
    #: With ``--no-monitor``. KubeRay passes that exactly if it runs the autoscaler in a container of its own.
    ABSENT = "absent"


def monitor_mode(session: str) -> MonitorMode | None:
    """Read the monitor's mode from the command lines of the head's processes. Return None if these are not visible.

    ``session`` is the name of Ray's session. The mode can be read as soon as the head has started, long before an
    autoscaler first reports.

    If Ray's internals change: no autoscaler is noticed. Members spread over all nodes, and keep them from scaling down.
    """
    commands = [words for _, words in _commands()]
    gcs = [word for words in commands if _is_gcs(words, session) for word in words]
    logs = next((word.removeprefix("--log_dir=") for word in gcs if word.startswith("--log_dir=")), None)
    if logs is None:
        return None
    for words in commands:
        if f"--logs-dir={logs}" in words and any(word.endswith("/monitor.py") for word in words):
            is_scaling = any(word.startswith("--autoscaling-config=") for word in words)
            return MonitorMode.SCALING if is_scaling else MonitorMode.READ_ONLY
    return MonitorMode.ABSENT
