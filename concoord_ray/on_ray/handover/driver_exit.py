"""Bring the saved state of a cluster up to date before a driver ends, because the cluster may end with it.

A driver whose one-node Ray ends with it stops the ensembles that have ``storage=`` or an archive, as ``shutdown`` does.
That releases the archives, and leaves a final snapshot, without which a later release could not start. Any other driver
waits until the archives have a snapshot that includes its calls, and leaves the ensembles running.

``on_ray.exit_hook`` runs ``leave`` at exit, and in ``ray.shutdown``. At exit Python may refuse new threads, so nothing
here may attach to an ensemble, or use another pool than ``interpreter.thread_pool``.
"""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import threading
import time
from collections.abc import Iterator

import ray

from concoord_ray.errors import ConcoordError
from concoord_ray.on_ray.caller.ensemble_connection import connections, detach, last_saved_in
from concoord_ray.on_ray.cluster import archive_requests
from concoord_ray.on_ray.cluster.placement import ray_nodes
from concoord_ray.on_ray.cluster.records import gcs, run_plan
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.on_ray.cluster.records.settings import variable_of
from concoord_ray.on_ray.handover.desired_state import stop
from concoord_ray.on_ray.handover.flush import await_archive
from concoord_ray.on_ray.ray_private.local_processes import has_started_gcs
from concoord_ray.on_ray.ray_private.worker import connection_id, is_forked, is_ray_client, is_worker
from concoord_ray.storage.archive.manifest import ManifestKind

logger = logging.getLogger(__name__)

_RELEASE_TIMEOUT_S = 120.0
_FLUSH_TIMEOUT_S = 30.0
#: A driver that does not end the run waits for a snapshot only if the state is no larger than this.
_SNAPSHOT_BYTES = 64 << 20
#: Ray aborts a driver this long after SIGTERM. A step that saves state gets the longer time.
_ABORT_AFTER_S = 3
_SAVE_WITHIN_S = 30
#: The id of the connection to Ray on which this process has used an archive.
_watched_id = b""
#: The id of the connection that this process has left. At exit, Ray calls ``ray.shutdown`` after our own handler.
_left_id = b""


def watch_exit() -> None:
    """Arrange to bring all archives up to date before ``ray.shutdown`` or the end of this process. Safe to repeat."""
    global _watched_id  # noqa: PLW0603
    _watched_id = connection_id()


def _is_in_environment() -> bool:
    """Return whether ``CONCOORD_ARCHIVE`` is set, which gives every ensemble an archive.

    A task may then start an ensemble with an archive, even though this process has never used one.
    """
    return bool(os.environ.get(variable_of("archive"), "").strip())


def leave() -> None:
    """Bring the saved state up to date, once for each connection to Ray. Failures are logged, and not raised."""
    global _left_id  # noqa: PLW0603
    if is_forked() or connection_id() in (b"", _left_id) or is_worker() or is_ray_client():
        return
    _left_id = connection_id()
    context = ray.get_runtime_context()
    # The ``concoord`` command uses this namespace. It only observes ensembles, so it does not wait for an archive.
    is_observer = context.namespace == run_plan.NAMESPACE
    attached = [connection for connection in connections() if connection.plan.config.archive and connection.is_usable()]
    if not is_observer:
        for connection in attached:  # This needs no Ray, which the same signal may be ending.
            with _logged(f"ends before the archive of {connection.plan.name!r} has its calls"), time_to_save():
                if not _is_released(connection.plan):
                    await_archive(connection.client, _FLUSH_TIMEOUT_S)
    has_started_ray = has_started_gcs(context.get_session_name())
    has_used_archive = attached or _watched_id == connection_id() or _is_in_environment()
    if not (has_started_ray or has_used_archive):
        return
    with _logged("cannot find the cluster's ensembles, so an archive may lack the last calls"):
        is_last = has_started_ray and len(ray_nodes.alive_nodes()) == 1  # The whole cluster ends with this driver.
        if is_last or not is_observer:
            _leave_runs(is_last=is_last)


def _leave_runs(*, is_last: bool) -> None:
    for plan in gcs.find_plans():
        last_saved_in[plan.name] = plan.saved_in  # Perhaps only this driver's tasks have used it.
        if plan.config.archive:
            with _logged(f"ends before the archive of {plan.name!r} has all that was acknowledged"), time_to_save():
                _leave_run(plan, is_last=is_last)
        elif plan.config.storage and is_last:
            # The acceptors have synced every answered call, so neither a failure nor Ctrl-C loses anything here.
            failure = f"ends without a final snapshot of {plan.name!r}, whose next start replays its log"
            with _logged(failure), time_to_save():
                stop(plan, time.monotonic() + _RELEASE_TIMEOUT_S)


def _leave_run(plan: Plan, *, is_last: bool) -> None:
    """Stop an ensemble, or have it save a snapshot. No step depends on the success of those before it."""
    with _logged(f"cannot close its session in {plan.name!r}, which ends with its lease"):
        detach(plan.name)
    if is_last:
        with _logged(f"cannot stop {plan.name!r} in order, and tries to release its archive all the same"):
            stop(plan, time.monotonic() + _RELEASE_TIMEOUT_S)
        if (run := gcs.find_current(plan)) is not None:
            archive_requests.release(run.plan, time.monotonic() + _FLUSH_TIMEOUT_S)
    elif gcs.find_view(plan) is not None:
        archive_requests.checkpoint(plan, time.monotonic() + _FLUSH_TIMEOUT_S, _SNAPSHOT_BYTES)


@contextlib.contextmanager
def time_to_save() -> Iterator[None]:
    """After SIGTERM, put off Ray's alarm for the block, and let a second signal end the process. Else do nothing.

    The alarm is never cancelled, and the search for ensembles stays outside of such blocks: a request to the GCS hangs
    if that is frozen, or if the same signal has ended it.
    """
    left_s, _ = signal.getitimer(signal.ITIMER_REAL)
    # Ray sets its alarm in C++. One with a handler in Python is the program's own.
    is_rays = 0 < left_s <= _ABORT_AFTER_S and signal.getsignal(signal.SIGALRM) is signal.SIG_DFL
    with contextlib.ExitStack() as afterwards:
        if is_rays and threading.current_thread() is threading.main_thread():
            signal.alarm(_SAVE_WITHIN_S)
            afterwards.callback(signal.alarm, _ABORT_AFTER_S)
            for number in signal.SIGTERM, signal.SIGINT:  # Python's handlers do not run while Ray's C++ code waits.
                signal.signal(number, signal.SIG_DFL)
        yield


@contextlib.contextmanager
def _logged(failure: str) -> Iterator[None]:
    """Log an exception of the block as "this driver <failure>", and go on after the block."""
    try:
        yield
    except Exception as error:
        logger.critical("this driver %s: %s", failure, error, exc_info=not isinstance(error, ConcoordError))


def _is_released(plan: Plan) -> bool:
    """Return whether the archive's last owner has ended in order, so that the archive has every call."""
    return (last := archive_requests.chain_of(plan).last()) is not None and last.kind is ManifestKind.RELEASE
