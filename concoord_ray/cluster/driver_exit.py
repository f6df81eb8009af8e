"""Bring the archives of a cluster up to date before a driver ends, because the cluster may end with it.

A driver that has started its own Ray stops the ensembles with archives, which releases those archives. Any other driver
waits until the archives have a snapshot that includes its calls, and leaves the ensembles running.
"""

from __future__ import annotations

import atexit
import logging
import os
import time

import ray

from concoord_ray.archive.link import LinkKind
from concoord_ray.cluster import actors, ownership, records
from concoord_ray.cluster.attachment import attachments, detach
from concoord_ray.cluster.members import await_archive
from concoord_ray.cluster.records import Plan
from concoord_ray.cluster.settings import variable_of
from concoord_ray.cluster.wishes import stop
from concoord_ray.errors import ConcoordError
from concoord_ray.ray_private.cluster import has_started_gcs
from concoord_ray.ray_private.worker import before_shutdown, is_worker, worker_id

logger = logging.getLogger(__name__)

_RELEASE_TIMEOUT_S = 120.0
_FLUSH_TIMEOUT_S = 30.0
#: A driver that does not end the run waits for a snapshot only if the state is no larger than this.
_SNAPSHOT_BYTES = 64 << 20
_PID = os.getpid()
#: The id of the connection to Ray on which this process has used an archive.
_watched_id = b""
#: The id of the connection that this process has left. At exit, Ray calls ``ray.shutdown`` after our own handler.
_left_id = b""


def watch_exit() -> None:
    """Arrange to bring all archives up to date before ``ray.shutdown`` or the end of this process. Safe to repeat."""
    global _watched_id  # noqa: PLW0603
    _watched_id = worker_id()


def _is_in_environment() -> bool:
    """Return whether ``CONCOORD_ARCHIVE`` is set, which gives every ensemble an archive.

    A task may then start an ensemble with an archive, even though this process has never used one.
    """
    return bool(os.environ.get(variable_of("archive"), "").strip())


def _leave() -> None:
    global _left_id  # noqa: PLW0603
    if os.getpid() != _PID or worker_id() in (b"", _left_id) or is_worker():
        return
    _left_id = worker_id()
    is_attached = any(each.plan.config.archive and each.is_usable() for each in attachments())
    if not (is_attached or _watched_id == worker_id() or _is_in_environment()):
        return
    is_last = _has_started_ray()
    # The ``concoord`` command uses this namespace. It only observes the ensembles, so it does not wait for an archive.
    if not is_last and ray.get_runtime_context().namespace == records.NAMESPACE:
        return
    for plan in records.find_plans():
        try:
            if plan.config.archive:
                _leave_run(plan, is_last=is_last)
        except ConcoordError as error:
            logger.critical("this driver ends before the archive has all that was acknowledged: %s", error)


def _leave_run(plan: Plan, *, is_last: bool) -> None:
    until_s = time.monotonic() + (_RELEASE_TIMEOUT_S if is_last else _FLUSH_TIMEOUT_S)
    if records.is_guest(plan) and not _is_released(plan):
        for each in attachments():
            if each.plan.clients_id == plan.clients_id and each.is_usable():
                await_archive(each.client, _FLUSH_TIMEOUT_S)
    if is_last:
        detach(plan.name)
        stop(plan, until_s)
    elif records.find_view(plan) is not None:
        detach(plan.name)
        ownership.checkpoint(plan, until_s, _SNAPSHOT_BYTES)


def _is_released(plan: Plan) -> bool:
    """Return whether the archive's last owner has ended in order, so that the archive has every call."""
    return (last := ownership.chain_of(plan).last()) is not None and last.kind is LinkKind.RELEASE


def _has_started_ray() -> bool:
    """Return whether the cluster is this process's own: it has one node, and its GCS is a child of this process."""
    return has_started_gcs(ray.get_runtime_context().get_session_name()) and len(actors.alive_nodes()) == 1


atexit.register(_leave)  # It runs before the handlers of Ray and of the attachments, which were registered earlier.
before_shutdown(_leave)
