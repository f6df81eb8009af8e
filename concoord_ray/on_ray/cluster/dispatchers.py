"""Start, find and stop an ensemble's dispatchers: the actors that call Ray for replicated methods, one per Ray job.

The package ``dispatcher`` has their code. A dispatcher is a detached actor on the head node, so it keeps no worker node
alive. Its tasks inherit its job's ``runtime_env``, import path and namespace, which Ray retains while the actor lives.
So a dispatcher is started by:

1. the job itself, when it creates or claims an object that may call Ray, or stores a ref;
2. in the next cluster, the job that starts the ensemble (the **starter**);
3. failing these, the reconciler, with the ``runtime_env`` that one of those jobs has recorded in the GCS.
"""

from __future__ import annotations

import functools
import hashlib
import importlib
import logging
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import msgspec
import ray

from concoord_ray.on_ray.cluster import actors, member_requests, named_actors
from concoord_ray.on_ray.cluster.placement import ray_nodes
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.on_ray.ray_private.actor_handles import fields_of, handle_of, is_actor_alive
from concoord_ray.on_ray.ray_private.cluster import ended_among
from concoord_ray.on_ray.ray_private.key_value_store import records
from concoord_ray.on_ray.ray_private.worker import connection_id, current_job
from concoord_ray.protocol.callers import JobEnvironment, base_job_name, cluster_of
from concoord_ray.protocol.tags import PACKAGE

logger = logging.getLogger(__name__)

#: How long the reconciler waits for a job to start its dispatcher, or for a dispatcher without a session to answer a
#: ping. This backs off exponentially, since an environment may take minutes to install.
_BACKOFF_S = 4.0
_MAX_BACKOFF_S = 300.0
_LEAVE_TIMEOUT_S = 5.0
#: The parts of a ``runtime_env`` that Ray deletes when their job and its detached actors have ended.
_FILES_OF_JOB = ("working_dir", "py_modules", "py_executable")
#: The parts of a ``runtime_env`` that make no difference to a task.
_WITHOUT_EFFECT = ("config", "excludes")
#: The actor's ``max_concurrency``. Each reader occupies one slot while it waits for a result.
_MAX_READERS = 1_000_000


class _DispatcherRecord(msgspec.Struct):
    """The GCS's record of a dispatcher."""

    #: The arguments of ``handle_of``. ``ray.get_actor`` would hang on the thread where Ray unpickles for an ``await``.
    cluster: str
    handle: bytes
    runtime_env: dict[str, Any]
    #: The Ray job that started the dispatcher. In a later cluster, this differs from the job that it serves.
    ray_job: str = ""


def _record_key(job: str, ensemble: str) -> str:
    return f"dispatcher:{job}|{ensemble}"


def _read_record(key: str) -> _DispatcherRecord | None:
    encoded = records().get(key)
    return None if encoded is None else msgspec.msgpack.decode(encoded, type=_DispatcherRecord)


def _current_runtime_env() -> dict[str, Any]:
    return {key: value for key, value in ray.get_runtime_context().runtime_env.items() if value}


def _describe(runtime_env: dict[str, Any], cluster: str) -> JobEnvironment:
    counted = {key: value for key, value in runtime_env.items() if key not in _WITHOUT_EFFECT and key[0] != "_"}
    digest = hashlib.blake2b(msgspec.msgpack.encode(counted, order="sorted"), digest_size=12).hexdigest()
    return JobEnvironment(digest if counted else "", "working_dir" in counted or "py_modules" in counted, cluster)


def own_environment() -> JobEnvironment:
    """Return the environment that a dispatcher would inherit from this process. Ray Client's relay calls it by name."""
    return _describe(_current_runtime_env(), cluster_of(current_job()))


def environment_of_dispatcher(job: str, ensemble: str) -> JobEnvironment | None:
    """Return the environment that a job's dispatcher was given in this cluster. None if it was not started here."""
    record = _read_record(_record_key(job, ensemble))
    return None if record is None else _describe(record.runtime_env, record.cluster)


def ray_job_of_dispatcher(job: str, ensemble: str) -> str:
    """Return the Ray job in which a job's dispatcher runs its calls. Empty if it was not started in this cluster."""
    record = _read_record(_record_key(job, ensemble))
    return "" if record is None else record.ray_job


def start_dispatcher(plan: Plan, job: str, runtime_env: dict[str, Any] | None = None) -> Any:
    """Get or create the actor of a job's dispatcher, and record it in the GCS.

    A new dispatcher inherits this process's environment, and also gets ``runtime_env`` if that is given. The record
    lets other processes get its handle without ``ray.get_actor``, and lets the reconciler recreate it.
    """
    actor = named_actors.find_actor(plan.dispatcher_name(job))
    key = _record_key(job, plan.ensemble)
    if actor is not None and records().get(key) is not None:  # If only the record is missing, it is written below.
        return actor
    options = {
        **actors.options_of(plan.dispatcher_name(job)),  # Named, detached, restarting, and ``get_if_exists``.
        "memory": None,  # Overrides the memory request in ``options_of``, so that it fits on a full head node.
        "resources": ray_nodes.on_head(),
        "scheduling_strategy": "DEFAULT",  # Not in the placement group of the task that starts it.
        "max_task_retries": -1,  # Calls of the dispatcher survive its restarts.
        "max_concurrency": _MAX_READERS,  # Each reader of an unfinished result occupies a slot while it waits.
        "runtime_env": runtime_env,
    }
    # Imported by name, to avoid a cycle: the dispatcher is a client of the ensemble, and client code imports this file.
    cls = importlib.import_module(f"{PACKAGE}.on_ray.dispatcher.actor").DispatcherActor
    actor = actors.actor_class(cls).options(**options).remote(plan.name, plan.ensemble, job)
    _, _, cluster, handle = fields_of(actor)  # The cluster's id, and the serialized actor handle.
    record = _DispatcherRecord(
        cluster, handle, _current_runtime_env() if runtime_env is None else runtime_env, current_job()
    )
    records().put(key, msgspec.msgpack.encode(record), overwrite=True)
    return actor


def start_dispatchers(plan: Plan, jobs: Iterable[str]) -> None:
    """Start a dispatcher for each of these jobs that has none."""
    for job in jobs:
        start_dispatcher(plan, job)


def find_dispatchers(job: str, ensemble: str = "") -> list[Any]:
    """Return the actors of a job's dispatchers, for one ensemble or for all. Any thread may call this."""
    keys = [_record_key(job, ensemble)] if ensemble else records().keys(_record_key(job, ""))
    found = filter(None, map(_read_record, keys))
    return list(filter(None, (_handle_in(connection_id(), record.cluster, record.handle) for record in found)))


@functools.lru_cache(maxsize=64)
def _handle_in(_connection_id: bytes, cluster: str, handle: bytes) -> Any:
    return handle_of(cluster, handle)


def jobs_with_dispatchers(plan: Plan) -> list[str]:
    """Return the jobs for which a dispatcher of this ensemble was started in this cluster."""
    named = (key.removeprefix("dispatcher:").partition("|") for key in records().keys("dispatcher:"))
    return [job for job, _, ensemble in named if ensemble == plan.ensemble]


def find_ended(jobs: list[str]) -> list[str]:
    """Return the dispatcher jobs in ``jobs`` that have ended, or that belong to an earlier cluster."""
    running = {base_job_name(job) for job in jobs if cluster_of(job) == cluster_of(current_job())}
    running.difference_update(ended_among(list(running)))
    return [job for job in jobs if base_job_name(job) not in running]


def _crashes_key(job: str, ensemble: str) -> str:
    return f"crashes:{job}|{ensemble}"


def read_crashes(job: str, ensemble: str) -> bytes | None:
    """Return what the dispatcher's previous process last passed to ``save_crashes``."""
    return records().get(_crashes_key(job, ensemble))


def save_crashes(job: str, ensemble: str, counts: bytes) -> None:
    """Persist a dispatcher's ``CrashCounts`` for its next process."""
    try:
        records().put(_crashes_key(job, ensemble), counts, overwrite=True)
    except ray.exceptions.RayError as error:  # A GCS outage must not fail the call.
        logger.info("the dispatcher of job %s cannot note which call it unpickles: %r", job, error)


def delete_dispatcher_records(job: str, ensemble: str) -> None:
    """Delete the GCS records of a dispatcher that is about to exit permanently."""
    records().delete(_crashes_key(job, ensemble))
    records().delete(_record_key(job, ensemble))


def stop_dispatchers(plan: Plan) -> None:
    """Before a shutdown, let the dispatchers log their last results and stop gracefully. Delete their records."""
    jobs = jobs_with_dispatchers(plan)
    # Once the archive is released, no leader would reply to a dispatcher's last exchange.
    is_serving = not plan.config.archive or ((run := gcs.find_run(plan)) is not None and run.is_owner)
    if plan.config.storage and is_serving:
        found = filter(None, (named_actors.find_actor(plan.dispatcher_name(job)) for job in jobs))
        # Without retries, which Ray would report when it kills a dispatcher that has not answered.
        calls = [actor.leave.options(max_task_retries=0).remote() for actor in found]
        member_requests.wait_for_all(calls, _LEAVE_TIMEOUT_S)
    for job in jobs:
        delete_dispatcher_records(job, plan.ensemble)
    records().delete(f"starter:{plan.name}")


def record_starter(name: str) -> None:
    """Record this job's ``runtime_env`` as that of the job which has started an ensemble in this cluster."""
    records().put(f"starter:{name}", msgspec.msgpack.encode(_current_runtime_env()), overwrite=True)


def has_starter(name: str) -> bool:
    """Return whether a job has completed the start of an ensemble, and has called ``record_starter``."""
    return records().get(f"starter:{name}") is not None


@dataclass
class _Revival:
    """The reconciler's progress in reviving the dispatcher of one job, which has no dispatcher with a session."""

    due_s: float
    backoff_s: float = _BACKOFF_S
    #: The call that shows whether the actor runs.
    ping: ray.ObjectRef[Any] | None = None
    has_started_one: bool = False


class DispatcherReviver:
    """The part of the reconciler that starts missing dispatchers, and restarts dispatchers that hang."""

    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        self._revivals: dict[str, _Revival] = {}

    def update(self, unserved_jobs: Iterable[str], now_s: float) -> None:
        """Take the next revival step, with backoff, for each job that the leader reports as lacking a dispatcher."""
        self._revivals = {job: self._revivals.get(job) or _Revival(now_s + _BACKOFF_S) for job in unserved_jobs}
        for job, revival in self._revivals.items():
            if now_s >= revival.due_s:
                revival.due_s = now_s + revival.backoff_s
                revival.backoff_s = min(2 * revival.backoff_s, _MAX_BACKOFF_S)
                self._revive(job, revival)

    def _revive(self, job: str, revival: _Revival) -> None:
        """Take one step to revive a job's dispatcher, which the leader reports as having no session.

        This is called with backoff, and ``revival`` holds the state between the steps. A missing actor is started. An
        existing actor is pinged, and is restarted if that ping is still unanswered at the next step.
        """
        plan = self._plan
        actor = named_actors.find_actor(plan.dispatcher_name(job))
        ping = revival.ping
        revival.ping = None
        if actor is None:
            runtime_env = self._runtime_env_for(job)
            if revival.has_started_one:  # Our last attempt failed, perhaps as Ray has deleted the ended job's files.
                logger.warning("%r: the dispatcher of job %s has not started; trying without its files", plan.name, job)
                runtime_env = {key: value for key, value in runtime_env.items() if key not in _FILES_OF_JOB}
            revival.has_started_one = True
            start_dispatcher(plan, job, runtime_env)
        elif ping is None:
            revival.ping = actor.ping.remote()
        elif not member_requests.wait_for_all([ping], 0.0) and is_actor_alive(actor):  # Otherwise it is starting.
            logger.warning("%r: restarting the dispatcher of job %s, which does not answer", plan.name, job)
            ray.kill(actor, no_restart=False)

    def _runtime_env_for(self, job: str) -> dict[str, Any]:
        if (record := _read_record(_record_key(job, self._plan.ensemble))) is not None:
            return record.runtime_env
        encoded = records().get(f"starter:{self._plan.name}")
        return {} if encoded is None else msgspec.msgpack.decode(encoded, type=dict[str, Any])
