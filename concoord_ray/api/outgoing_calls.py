"""Client-side support for *outgoing calls*: the Ray tasks and actor calls that replicated methods submit.

Replicas cannot call Ray themselves. A *dispatcher* actor, one per Ray job, submits the calls with that job's
environment and *files* (its ``working_dir`` and ``py_modules``). An object is assigned to the job that created it,
until another job *claims* its future calls. After a rollback, an object's calls are *held* until ``resume``. The
dispatcher also owns the calls' ObjectRefs (*refs*). ``RegisterObject`` registers an object for dispatch, and returns
its job.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

import msgspec

from concoord_ray.errors import ConcoordError, NoSuchObject
from concoord_ray.on_ray.caller.ensemble_connection import EnsembleConnection, connection_to, in_cluster, stand_in
from concoord_ray.on_ray.cluster import dispatchers
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.on_ray.ray_private.worker import current_job, worker_id
from concoord_ray.protocol.callers import JobEnvironment, cluster_of, job_id_of
from concoord_ray.protocol.commands import ClaimCalls, DescribeOutgoing, RegisterObject
from concoord_ray.protocol.outgoing import Grounds, OutgoingSummary

if TYPE_CHECKING:
    from concoord_ray.on_ray.caller.handle import Handle

logger = logging.getLogger(__name__)

#: How long ``status`` waits for the leader's summary.
_STATUS_TIMEOUT_S = 2.0
#: ``status`` warns once this many dispatchers belong to finished jobs. Together they use about a gigabyte.
_DISPATCHER_WARNING_THRESHOLD = 20

_is_shell = ContextVar("is_shell", default=False)


def local_environment() -> JobEnvironment | None:
    """Return the job environment for the dispatchers that this process starts, or None if it cannot start any."""
    return _environment_of(job, worker_id()) if stand_in() is None and (job := current_job()) else None


@functools.lru_cache(maxsize=1)
def _environment_of(_job: str, _worker_id: bytes) -> JobEnvironment:
    return in_cluster(dispatchers.own_environment)


def register_for_dispatch(connection: EnsembleConnection, object_id: int, *, may_exist: bool) -> None:
    """Register an object that may call Ray, and start its dispatcher. If it is waiting for files, claim it.

    This must not be deferred to the object's first call: by then this job may have ended, and Ray deleted its files.
    """
    with suppress(NoSuchObject):
        job = connection.client.call(RegisterObject(object_id))
        environment = local_environment()
        if may_exist and environment is not None and environment.has_files:
            job = claim_calls(connection, object_id, Grounds.GET_IF_EXISTS) or job
        _start(connection, [job])


def claim_calls(connection: EnsembleConnection, object_id: int, reason: Grounds) -> str:
    """Claim an object's future calls for this job. Return the job now assigned, or "" if the claim is refused."""
    command = _prepare_claim(connection, object_id, reason)
    return "" if command is None else str(connection.client.call(command))


def _prepare_claim(connection: EnsembleConnection, object_id: int, reason: Grounds) -> ClaimCalls | None:
    """Dry-run a claim, start the dispatcher that it needs, and return the real command. Return None if it is refused.

    The dispatcher must exist before the claim takes effect: clients fetch refs from it, and it keeps the files alive if
    this process dies. The ensemble accepts or refuses the claim according to its ``reason``, such as an upgrade.
    """
    environment = local_environment()
    if environment is None:  # This process cannot start dispatchers, for example because it is a forked child.
        return None
    # A *guest* is a cluster other than that of the members and dispatchers, which cannot use the guest's files.
    run = in_cluster(gcs.find_current, connection.plan)
    command = ClaimCalls(object_id, reason, current_job(), environment, is_guest=run is not None and run.is_guest)
    job = connection.client.call(msgspec.structs.replace(command, is_dry_run=True))
    if not job:
        return None
    _start(connection, [job])
    return command


@contextmanager
def moving_calls(shards: Sequence[Handle[Any]], *, may_call_ray: bool, force: bool) -> Iterator[ClaimCalls | None]:
    """Wrap an upgrade so that it moves the object's outgoing calls to this job. Yield the ``Upgrade.claim`` to send.

    The new class's tasks may need this job's modules, so they should run in its environment (``runtime_env``). Only
    ``force`` moves the calls if they would lose their files, or return to an environment that an upgrade has replaced.
    On exit, start the dispatchers, and warn if the calls still run in another environment. ``shards`` has one handle
    per ensemble that holds a part of the object. ``may_call_ray`` describes the new class.
    """
    environment = local_environment()
    # An upgrade from the command line has only a throwaway job, which claims the calls only if it brings files.
    may_claim = environment is not None and (environment.has_files or not _is_shell.get())
    claim = None  # All shards get the same claim.
    for shard in shards if may_claim else ():
        connection = shard.concoord_connection()
        object_id = shard.concoord_info().object_id
        try:
            if may_call_ray:  # The old class may not have needed a dispatcher, and ``migrate`` may call Ray.
                connection.client.call(RegisterObject(object_id))
            claim = _prepare_claim(connection, object_id, Grounds.FORCED_UPGRADE if force else Grounds.UPGRADE) or claim
        except ConcoordError:
            if len(shards) == 1:  # Otherwise the upgrade reports the error, and continues with the reachable shards.
                raise
    yield claim
    for shard in shards if may_call_ray else ():
        connection = shard.concoord_connection()
        with suppress(NoSuchObject):
            job = connection.client.call(RegisterObject(shard.concoord_info().object_id))
            _start(connection, [job])
            if environment is not None:
                _warn_of_other_environment(shard, job, environment)


def _warn_of_other_environment(handle: Handle[Any], job: str, local: JobEnvironment) -> None:
    current = in_cluster(dispatchers.environment_of_dispatcher, job, handle.concoord_connection().plan.ensemble)
    if current is not None and current.digest != local.digest:
        logger.warning(
            "The tasks of %r keep the modules and variables of job %s. To change those, upgrade it in a job with a "
            "new runtime_env, or call concoord.upgrade with force=True (--force) and without migrate, which would run "
            "again.",
            handle,
            job_id_of(job),
        )


@contextmanager
def as_shell() -> Iterator[None]:
    """Mark upgrades in this block as made by the CLI, whose job claims an object's calls only if it has files."""
    token = _is_shell.set(True)
    try:
        yield
    finally:
        _is_shell.reset(token)


def start_missing_dispatchers(connection: EnsembleConnection) -> OutgoingSummary:
    """Start the dispatchers that the objects need and that this cluster lacks. Return the leader's summary."""
    summary = read_summary(connection)
    _start(connection, summary.jobs)
    return summary


def adopt_calls(name: str) -> None:
    """Record this job as the one that started an ensemble, and start the dispatchers that restored objects need."""
    run = gcs.find_record(name).run
    if run is None or not run.has_members:
        return
    dispatchers.record_starter(name)
    if run.plan.config.storage or run.plan.config.archive or not run.plan.is_first:
        warn_if_held(start_missing_dispatchers(connection_to(name)))


def warn_if_held(summary: OutgoingSummary) -> None:
    """Log the objects whose outgoing calls are held until ``resume``, if any."""
    if summary.held:
        logger.warning("%s", _held_text(summary))


def _start(connection: EnsembleConnection, jobs: list[str]) -> None:
    if jobs and stand_in() is None and current_job():  # A forked child leaves this to the reconciler.
        in_cluster(dispatchers.start_dispatchers, connection.plan, jobs)


def read_summary(connection: EnsembleConnection, timeout_s: float | None = None, cluster: str = "") -> OutgoingSummary:
    """Ask the leader about outgoing calls and refs."""
    answer = connection.client.call(DescribeOutgoing(cluster), readonly=True, timeout_s=timeout_s)
    return msgspec.msgpack.decode(answer, type=OutgoingSummary)


def outgoing_notices(plan: Plan, *, has_unserved_jobs: bool) -> list[str]:
    """Return the notices that ``status`` shows about stuck outgoing calls, and about objects that store refs.

    The leader is queried only if there may be a notice: a job has a dispatcher, or lacks one that it needs
    (``has_unserved_jobs``), or there is an archive, which may have brought objects from another cluster.
    """
    cluster = cluster_of(current_job()) if plan.config.archive else ""
    if not cluster and not has_unserved_jobs and not dispatchers.jobs_with_dispatchers(plan):
        return []
    try:
        summary = read_summary(connection_to(plan.name, plan.ensemble), _STATUS_TIMEOUT_S, cluster)
    except ConcoordError as error:
        return [f"the leader has not said which outgoing calls are held, and which objects have refs: {error}"]
    notices = [f"the outgoing calls of job {job_id_of(job)} wait for a dispatcher." for job in summary.stalled_jobs]
    if summary.held:
        notices.append(_held_text(summary))
    if summary.without_files:
        notices.append(
            f"the outgoing calls of these objects wait for a job with a working_dir or py_modules, as theirs had: "
            f"{summary.without_files}. Submit that job again: its get_if_exists or upgrade takes them over. "
            f"concoord.resume lets them go without files."
        )
    if summary.of_other_clusters:
        notices.append(
            f"jobs of another cluster have left these objects without a name, which may still be working: "
            f"{summary.of_other_clusters}. If that cluster is gone, delete each by its number, with "
            f"concoord.delete(NUMBER, ensemble={plan.name!r}) (or: concoord delete NUMBER --ensemble {plan.name})."
        )
    if summary.with_refs:
        notices.append(f"these objects hold ObjectRefs, whose values are not replicated: {summary.with_refs}.")
    return notices


def dispatcher_warnings(plan: Plan) -> tuple[str, ...]:
    """Return a warning if many finished Ray jobs have each left a dispatcher running, which wastes memory."""
    jobs = dispatchers.jobs_with_dispatchers(plan)
    if (
        len(jobs) < _DISPATCHER_WARNING_THRESHOLD
        or len(ended := dispatchers.find_ended(jobs)) < _DISPATCHER_WARNING_THRESHOLD
    ):
        return ()
    text = (
        f"{len(ended)} ended jobs, such as {job_id_of(min(ended))}, have each left a dispatcher of 50 MB on the head "
        f"node, since their objects may call Ray, or their refs are stored. Delete those that you no longer need: "
        f"'concoord ls --all --ensemble {plan.name}' shows the job that has created each object. Or move the objects "
        f"to one job, by concoord.upgrade with force=True there."
    )
    return (text,)


def _held_text(summary: OutgoingSummary) -> str:
    return (
        f"these objects are copies of an earlier state, so their calls of Ray are held until concoord.resume: "
        f"{summary.held}."
    )
