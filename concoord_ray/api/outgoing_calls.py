"""The callers' part in outgoing calls: start dispatchers with this job's environment, and word the status."""

from __future__ import annotations

import logging
from contextlib import suppress

import msgspec

from concoord_ray.client_on_ray.ensemble_connection import EnsembleConnection, connection_to, in_cluster, stand_in
from concoord_ray.cluster import dispatchers, gcs
from concoord_ray.cluster.run_plan import Plan
from concoord_ray.errors import ConcoordError, NoSuchObject
from concoord_ray.protocol.callers import job_id_of
from concoord_ray.protocol.commands import DescribeOutgoing, Enlist
from concoord_ray.protocol.outgoing import OutgoingSummary
from concoord_ray.ray_private.worker import own_job

logger = logging.getLogger(__name__)

#: The status does not wait longer for the leader's summary.
_STATUS_TIMEOUT_S = 2.0


def enlist(connection: EnsembleConnection, object_id: int) -> None:
    """See to it that an object which may call Ray has a dispatcher.

    That cannot wait for the first call: this job may have ended by then, and Ray would have deleted its files.
    """
    with suppress(NoSuchObject):
        _start(connection, [connection.client.call(Enlist(object_id))])


def start_missing_dispatchers(connection: EnsembleConnection) -> OutgoingSummary:
    """Start the dispatchers that the state needs and this cluster lacks. Return the state's summary."""
    summary = read_summary(connection)
    _start(connection, summary.jobs)
    return summary


def adopt_calls(name: str) -> None:
    """Give this job's environment to the tasks of an ensemble that it has just started."""
    run = gcs.find_record(name).run
    if run is None or not run.has_members:
        return
    dispatchers.note_starter(name)
    if run.plan.config.storage or run.plan.config.archive or not run.plan.is_first:
        warn_if_held(start_missing_dispatchers(connection_to(name)))


def warn_if_held(summary: OutgoingSummary) -> None:
    """Log which objects wait for ``resume``, if any do."""
    if summary.held:
        logger.warning("%s", _held_text(summary))


def _start(connection: EnsembleConnection, jobs: list[str]) -> None:
    if jobs and stand_in() is None and own_job():  # A forked child leaves it to the reconciler.
        in_cluster(dispatchers.start_dispatchers, connection.plan, jobs)


def read_summary(connection: EnsembleConnection, timeout_s: float | None = None) -> OutgoingSummary:
    """Ask the leader about outgoing calls and refs."""
    answer = connection.client.call(DescribeOutgoing(), readonly=True, timeout_s=timeout_s)
    return msgspec.msgpack.decode(answer, type=OutgoingSummary)


def outgoing_notes(plan: Plan, *, has_unserved_jobs: bool) -> list[str]:
    """Return the notes for the status of an ensemble that has a leader. One without dispatchers is not asked."""
    if not has_unserved_jobs and not dispatchers.jobs_with_dispatchers(plan):
        return []
    try:
        summary = read_summary(connection_to(plan.name, plan.ensemble), _STATUS_TIMEOUT_S)
    except ConcoordError as error:
        return [f"the leader has not said which outgoing calls are held, and which objects have refs: {error}"]
    notes = [f"the outgoing calls of job {job_id_of(job)} wait for a dispatcher." for job in summary.stalled_jobs]
    if summary.held:
        notes.append(_held_text(summary))
    if summary.with_refs:
        notes.append(f"these objects hold ObjectRefs, whose values are not replicated: {summary.with_refs}.")
    return notes


def _held_text(summary: OutgoingSummary) -> str:
    return (
        f"these objects are copies of an earlier state, so their outgoing calls are held until concoord.resume: "
        f"{summary.held}."
    )
