"""Probe each capability that relies on Ray's internals, and describe the consequence of each probe that fails.

The other functions of this folder fall back silently, since most are on the path of a call. Instead, each registry
actor calls ``run_self_test`` once, on a thread, when it first starts. All processes of a cluster run the same Ray, so
the result holds for them too.
"""

from __future__ import annotations

import inspect
import re
import threading
import time
from collections.abc import Callable
from concurrent import futures
from typing import Any

import ray

from concoord_ray.on_ray.ray_private import (
    IN_SELF_TEST,
    actor_handles,
    advice_on_change,
    cluster,
    find,
    local_processes,
    object_locations,
    ref_counts,
    refs_without_tasks,
    remote_functions,
    running_task,
    worker,
)
from concoord_ray.on_ray.ray_private.shutdown import auto_init_function, disconnecting_function

#: The newest release of Ray that the tests have passed with.
NEWEST_TESTED = (2, 61)

#: How long a probe waits for something that Ray does at once on an idle machine.
_PROBE_TIMEOUT_S = 30.0
_POLL_S = 0.02
#: These errors may also come from a busy machine or a GCS outage, so a probe that raises one is retried.
_TRANSIENT = (ray.exceptions.RayError, ConnectionError, TimeoutError, futures.TimeoutError)
_ATTEMPTS = 6
_RETRY_S = 10.0


def untested_release() -> list[str]:
    """Return a list with a warning for the user if this Ray is newer than the tested releases, or an empty list."""
    release = tuple(map(int, re.findall(r"\d+", ray.__version__)[:2]))
    if release <= NEWEST_TESTED:
        return []
    major, minor = NEWEST_TESTED
    text = (
        f"Ray {ray.__version__} is newer than {major}.{minor}, the newest that this concoord_ray "
        f"was tested with. Anything that is found not to work is reported too. Update concoord_ray when you can."
    )
    return [text]


def run_self_test(sees_autoscaler: Callable[[], bool]) -> list[str]:
    """Return a text for the user for each capability that this Ray lacks. Call it on a thread of an async actor.

    ``sees_autoscaler`` returns whether a process on the head has read the ``local_processes.monitor_mode``.
    """
    probes = {**_PROBES, (lambda: _eventually(sees_autoscaler)): _AUTOSCALER}
    failures = []
    for probe, consequence in probes.items():
        if reason := _failure_of(probe):
            failures.append(f"With Ray {ray.__version__}, {consequence} ({reason}). {advice_on_change()}")
    return failures


def _failure_of(probe: Callable[[], object], attempts: int = _ATTEMPTS) -> str:
    """Run a probe with fallbacks disabled, retrying transient errors. Return why it failed, or "" if it passed."""
    token = IN_SELF_TEST.set(True)
    try:
        return "" if probe() else "Ray's internals work in another way"
    except Exception as error:  # A changed Ray may raise anything.
        if attempts > 1 and isinstance(error, _TRANSIENT):
            time.sleep(_RETRY_S)
            return _failure_of(probe, attempts - 1)
        return f"{type(error).__name__}: {' '.join(str(error).split())[:200]}"
    finally:
        IN_SELF_TEST.reset(token)


def _eventually(holds: Callable[[], bool]) -> bool:
    """Return whether a condition becomes true within ``_PROBE_TIMEOUT_S``."""
    until_s = time.monotonic() + _PROBE_TIMEOUT_S
    while not holds():
        if time.monotonic() >= until_s:
            return False
        time.sleep(_POLL_S)
    return True


def _sees_tasks_end() -> bool:
    """The main thread of an async actor runs no task, so it must look idle."""

    def look() -> tuple[bool, object]:
        return running_task.bottom_of_task(running_task.main_threads_frame())

    is_in_loop, _ = look()
    return is_in_loop and _eventually(lambda: look() == (True, None))


def _knows_this_worker() -> bool:
    is_own_id = worker.worker_id().hex() == ray.get_runtime_context().get_worker_id()
    return is_own_id and worker.is_worker() and worker.connection_check()()


class _PickledProbe:
    """Records whether Ray would count an ObjectRef inside of it."""

    is_counted = False

    def __reduce__(self) -> tuple[Any, ...]:
        self.is_counted = ref_counts.counts_references()
        return int, ()


def _counts_handles() -> bool:
    """Probe what ``counts_references`` reads: the pickler's frames, and a local in Ray's code that creates an actor."""
    ray.put(probe := _PickledProbe())
    knows_restarts = "max_restarts" in inspect.unwrap(find("ray.actor", "ActorClass._remote")).__code__.co_varnames
    return probe.is_counted and knows_restarts and worker.before_disconnect(lambda: None)


def _sees_ends() -> bool:
    process = worker.current_process()
    return process not in cluster.ended_among([worker.current_job(), process])


def _detects_drops() -> bool:
    dropped = threading.Event()
    return bool(ref_counts.new_token(dropped.set)) and dropped.wait(_PROBE_TIMEOUT_S)


def _makes_refs() -> bool:
    refs = refs_without_tasks.TasklessRefs()
    refs.new_signal().fire()
    ready = refs.ready("ready")
    return bool(ready.future().result(_PROBE_TIMEOUT_S) == "ready") and worker.before_disconnect(lambda: None)


def _stores_values() -> bool:
    """Check only the signatures, since storing a value needs a second process."""
    core = find("ray._private.worker", "global_worker.core_worker")
    inspect.signature(core.put_file_like_object).bind("metadata", "size", "data", "ref", "owner")
    inspect.signature(core.get_if_local).bind("refs")
    return bool(core.get_current_node_id().binary() and find("ray.core.generated.common_pb2", "OBJECT_IN_PLASMA"))


def _serializes_tasks() -> bool:
    task = remote_functions.task_of(lambda: True, {"max_retries": 7}).options(num_cpus=0)
    function, options = remote_functions.parts_of(task)
    return bool(function()) and (options["max_retries"], options["num_cpus"]) == (7, 0)


def _serializes_refs() -> bool:
    ref = ray.put("value")
    return object_locations.ref_at(object_locations.location_of(ref)) == ref and object_locations.sizes_of([ref]) != [0]


def _makes_aliases() -> bool:
    return bool(ref_counts.RefAlias(ray.put("value")).future().result(_PROBE_TIMEOUT_S) == "value")


def _serializes_handles() -> bool:
    actor = ray.get_runtime_context().current_actor
    _, _, cluster_name, data = actor_handles.fields_of(actor)
    return not actor_handles.is_actor_dead(actor) and actor_handles.handle_of(cluster_name, data) == actor


def _finds_clusters() -> bool:
    address = ray.get_runtime_context().gcs_address
    cluster.has_default_cluster()
    return bool(local_processes.user_clusters() and cluster.cluster_address(address))


def _finds_directory() -> bool:
    nodes: Any = ray.nodes  # It has no types.
    (here,) = (node for node in nodes() if node["NodeID"] == ray.get_runtime_context().get_node_id())
    return (cluster.session_directory(here) / "logs").is_dir()


def _finds_ports() -> bool:
    return local_processes.worker_ports(ray.get_runtime_context().get_node_id()) is not None


def _knows_nodes() -> bool:
    nodes: Any = ray.nodes
    return any(cluster.HEAD_RESOURCE in node["Resources"] for node in nodes()) and bool(cluster.gcs_storage())


_AUTOSCALER = (
    "no autoscaler is noticed, so members keep worker nodes alive; and a script that has started Ray does not release "
    "its archive, so the next start waits for archive_takeover_s"
)
#: Each probe, with the consequence of its failure. The most serious consequences come first.
_PROBES: dict[Callable[[], object], str] = {
    _sees_tasks_end: "a task that has ended keeps its locks and permits until its worker ends or runs the next task",
    running_task.process_title: "a task that is compiled to C, as by Cython, loses its locks and permits while it runs",
    lambda: (
        running_task.task_attempt() >= 0
    ): "a task that is retried in the same worker has the locks of its last attempt",
    disconnecting_function: "a script that ends by 'from ray import shutdown' must call concoord.flush() first",
    auto_init_function: "a ray.shutdown() during an outage may be followed by the start of a local Ray",
    lambda: worker.after_init(lambda: None): "after a second ray.init, a task may start a saved ensemble empty",
    _detects_drops: "an acquire whose ObjectRef is dropped stays held, and unnamed objects that were passed on stay",
    _counts_handles: "an unnamed object whose handle was passed to another process exists until it is deleted",
    _sees_ends: "an object that should end with its job exists until it is deleted",
    _serializes_tasks: "a replicated method cannot call a task",
    _serializes_handles: "an object cannot store the handle of an actor, or takes that actor for dead",
    _makes_aliases: ".remote() may fail for a call that acquires or releases: call it directly, or with .aio()",
    _serializes_refs: "an object may fail to store an ObjectRef, or to leave a large result in the object store",
    _makes_refs: "a task keeps its CPU while it waits in a call, and .remote() takes twice as long",
    _stores_values: "a large result of .remote() is copied into every task that gets its ObjectRef",
    lambda: cluster.draining_nodes() is not None: "members leave a node in advance only after 'concoord drain'",
    _knows_nodes: "members do not stay on the head under an autoscaler, and do not notice that the cluster is ending",
    _finds_ports: "members listen at any free port, and not among Ray's worker ports, unless init() is given ports=",
    _finds_directory: "the members' default files are not beside Ray's logs",
    cluster.knows_job_variables: "members may inherit the runtime_env of the job that starts them",
    cluster.knows_entrypoint: "Ray's list of jobs shows the arguments of the concoord command, with any secret in them",
    _knows_this_worker: "calls are slower, and may hang in a forked child",
    worker.log_file_stem: "the lines that a driver's calls print are not in Ray's log files",
    lambda: not worker.logs_to_driver(): "a driver shows what its calls print even with log_to_driver=False",
    _finds_clusters: "the concoord command needs --address, and a script needs ray.init() before upgrade or status",
    lambda: not worker.is_ray_client(): "a process that uses Ray Client reaches no ensemble",
    worker.actor_class: "'concoord ps' shows an actor without a name by its pid alone",
}
