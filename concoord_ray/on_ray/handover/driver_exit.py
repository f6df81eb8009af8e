"""Bring a cluster's saved state up to date before a driver exits, because the cluster may end with the driver.

An ensemble may save its state on the nodes' disks (``storage=``), or in an **archive** in object storage, perhaps
asynchronously. A driver whose one-node Ray ends with it stops such ensembles, as ``shutdown`` does. That gives up
ownership of the archives, and leaves a final snapshot. Any other driver waits until the archives have its calls, and
leaves the ensembles running. Later calls, as of its daemon threads, are refused if the archive could miss them.

``on_ray.exit_hook`` runs ``leave`` in ``ray.shutdown``, and at exit after the program's hooks, which may make calls.
Those hooks may also stop the cluster, so ``save_archives`` runs before them. At exit Python may refuse new threads, so
nothing here may attach to an ensemble, or use any pool but ``interpreter.thread_pool``.
"""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import socket
import threading
import time
from collections.abc import Iterator

import ray

from concoord_ray.errors import ConcoordError, OutcomeUnknown
from concoord_ray.on_ray.caller.ensemble_connection import (
    EnsembleConnection,
    connections,
    detach,
    last_saved_in,
    refuse_calls,
)
from concoord_ray.on_ray.cluster import archive_requests
from concoord_ray.on_ray.cluster.placement import ray_nodes
from concoord_ray.on_ray.cluster.records import gcs, run_plan
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.on_ray.cluster.records.settings import variable_of
from concoord_ray.on_ray.handover.desired_state import stop
from concoord_ray.on_ray.handover.flush import await_archive
from concoord_ray.on_ray.ray_private.local_processes import has_started_gcs
from concoord_ray.on_ray.ray_private.worker import connection_id, is_forked, is_ray_client, is_worker
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.net.probe import is_member
from concoord_ray.storage.archive.manifest import ManifestKind

logger = logging.getLogger(__name__)

_RELEASE_TIMEOUT_S = 120.0
_FLUSH_TIMEOUT_S = 30.0
#: The timeout of a liveness probe.
_PROBE_S = 0.5
_ADVICE = "Call concoord.flush() or concoord.shutdown() before you stop the cluster."
#: Ray aborts a driver this long after SIGTERM. A step that saves state gets the longer time.
_ABORT_AFTER_S = 3
_SAVE_WITHIN_S = 30
#: The id of the connection to Ray on which this process has used an archive.
_watched_id = b""
#: The id of the connection that this process has left. At exit, Ray calls ``ray.shutdown`` after our own handler.
_left_id = b""
#: The id of the connection on which ``save_archives`` has saved all of the cluster's archives.
_saved_id = b""


def watch_exit() -> None:
    """Arrange to bring all archives up to date before ``ray.shutdown`` or the end of this process. Safe to repeat."""
    global _watched_id  # noqa: PLW0603
    _watched_id = connection_id()


def _is_in_environment() -> bool:
    """Return whether ``CONCOORD_ARCHIVE`` is set, which gives every ensemble an archive.

    A task may then start an ensemble with an archive, even though this process has never used one.
    """
    return bool(os.environ.get(variable_of("archive"), "").strip())


def _may_leave() -> bool:
    """Return whether this process is a driver on a node of the cluster, and has not left that cluster yet."""
    return not (is_forked() or connection_id() in (b"", _left_id) or is_worker() or is_ray_client())


def _archived_connections() -> list[EnsembleConnection]:
    return [connection for connection in connections() if connection.plan.config.archive and connection.is_usable()]


def _has_used_archive() -> bool:
    return bool(_archived_connections()) or _watched_id == connection_id() or _is_in_environment()


def save_archives() -> None:
    """Before the program's exit hooks, bring the archives up to date, but stop nothing.

    Failures are only logged at debug level, since ``leave`` retries and reports them.
    """
    global _saved_id  # noqa: PLW0603
    if not (_may_leave() and _has_used_archive()):  # Only in a connected driver that may have used an archive.
        return
    context = ray.get_runtime_context()
    if context.namespace == run_plan.NAMESPACE:  # This is the ``concoord`` command, which only observes ensembles.
        return
    are_flushed = _flush_archives(context.gcs_address, logging.DEBUG)
    # A driver that has started Ray saves everything when it stops the ensembles.
    if not are_flushed or has_started_gcs(context.get_session_name()) or _is_gcs_gone(context.gcs_address):
        return
    with _logged("cannot save its archives before the program's exit hooks", logging.DEBUG):
        for plan in gcs.find_plans():
            if plan.config.archive:
                with time_to_save():  # Postpone Ray's abort after a SIGTERM.
                    _await_executed_slots(plan)
        _saved_id = connection_id()


def leave() -> None:
    """Flush the archives, and stop the ensembles that end with this driver. Runs once, and only logs failures."""
    global _left_id  # noqa: PLW0603
    if not _may_leave():  # This is no connected driver, or ``leave`` has run already.
        return
    _left_id = connection_id()
    context = ray.get_runtime_context()
    # The ``concoord`` command uses this namespace. It only observes ensembles, so it does not wait for an archive.
    is_observer = context.namespace == run_plan.NAMESPACE
    has_used_archive = _has_used_archive()
    if has_used_archive and not is_observer:
        refuse_calls()
        _flush_archives(context.gcs_address, logging.CRITICAL)
    has_started_ray = has_started_gcs(context.get_session_name())
    if not (has_started_ray or has_used_archive):
        return
    if _is_gcs_gone(context.gcs_address):  # A request to a dead GCS would block, and then kill this process.
        # With CONCOORD_ARCHIVE set, this driver's tasks may have used an archive. Warn, unless ``save_archives`` has
        # succeeded, or the driver has used an ensemble itself (``last_saved_in``), which the flush above covers.
        if _is_in_environment() and not (last_saved_in or is_observer or _saved_id == connection_id()):
            logger.critical("this driver ends after its cluster, so an archive may lack the last calls. %s", _ADVICE)
        return
    with _logged("cannot find the cluster's ensembles, so an archive may lack the last calls"):
        is_last = has_started_ray and len(ray_nodes.alive_nodes()) == 1  # The whole cluster ends with this driver.
        if is_last or not is_observer:
            _leave_runs(is_last=is_last)


def _flush_archives(gcs_address: str, level: int) -> bool:
    """Flush the archives of this process's ensembles, and return whether all succeeded. Log failures at ``level``.

    This does not use Ray, because the signal that ends this driver may be shutting Ray down too.
    """
    archived = _archived_connections()
    n_flushed = 0
    for connection in archived:
        failure = f"ends before the archive of {connection.plan.name!r} has its calls"
        with _logged(failure, level if connection.may_lose_calls else logging.DEBUG), time_to_save():
            if not _is_released(connection.plan):  # An owner that stopped gracefully has archived every call.
                _flush(connection, gcs_address)
            n_flushed += 1  # Skipped after a failure, which ``_logged`` suppresses.
    return n_flushed == len(archived)


def _flush(connection: EnsembleConnection, gcs_address: str) -> None:
    """Wait until the archive has all acknowledged calls.

    If the ensemble has died with its cluster, raise OutcomeUnknown unless this process's last call was already flushed.
    """

    def is_gone() -> bool:
        replicas = (report for report in connection.directory.members if report.member.role is Role.REPLICA)
        # Both must be gone: while the GCS lives Ray restarts dead replicas, and live replicas need no GCS.
        return _is_gcs_gone(gcs_address) and not any(
            is_member(replica.address, replica.member, connection.plan.ensemble, _PROBE_S) for replica in replicas
        )

    try:
        await_archive(connection.client, _FLUSH_TIMEOUT_S, is_gone)
    except ConcoordError as error:
        if not is_gone():
            raise
        if not connection.client.tracker.requests.is_flushed:  # It has made a change since its last flush.
            raise OutcomeUnknown(f"Its cluster has been stopped, so the last calls may be lost. {_ADVICE}") from error


def _is_gcs_gone(address: str) -> bool:
    """Probe whether the GCS has exited. A request to it would then block for 60 s, and terminate this process."""
    host, _, port = address.rpartition(":")
    try:
        with socket.create_connection((host.strip("[]"), int(port)), _PROBE_S) as connection:
            # A killed process may accept a connection for a moment. A live GCS sends a greeting, except with TLS.
            return not connection.recv(1)
    except OSError as error:
        return isinstance(error, ConnectionError)


def _leave_runs(*, is_last: bool) -> None:
    for plan in gcs.find_plans():
        last_saved_in[plan.name] = plan.saved_in  # Perhaps only this driver's tasks have used the ensemble.
        if plan.config.archive:
            with _logged(f"ends before the archive of {plan.name!r} has all that was acknowledged"), time_to_save():
                _leave_run(plan, is_last=is_last)
        elif plan.config.storage and is_last:
            # The acceptors have synced every answered call, so neither a failure nor Ctrl-C loses anything here.
            failure = f"ends without a final snapshot of {plan.name!r}, whose next start replays its log"
            with _logged(failure), time_to_save():
                stop(plan, time.monotonic() + _RELEASE_TIMEOUT_S)


def _leave_run(plan: Plan, *, is_last: bool) -> None:
    """Stop an archived ensemble if ``is_last``, or else wait for its archive. Each step runs even if one failed."""
    with _logged(f"cannot close its session in {plan.name!r}, which ends with its lease"):
        detach(plan.name)
    if is_last:
        with _logged(f"cannot stop {plan.name!r} in order, and tries to release its archive all the same"):
            stop(plan, time.monotonic() + _RELEASE_TIMEOUT_S)
        if (run := gcs.find_current(plan)) is not None:
            archive_requests.release(run.plan, time.monotonic() + _FLUSH_TIMEOUT_S)
    else:
        _await_executed_slots(plan)  # Those of this driver's tasks, and of ensembles that only they have used.


def _await_executed_slots(plan: Plan) -> None:
    if gcs.find_view(plan) is not None:
        archive_requests.await_executed_slots(plan, time.monotonic() + _FLUSH_TIMEOUT_S)


@contextlib.contextmanager
def time_to_save() -> Iterator[None]:
    """Give the block time to save state: after a SIGTERM, postpone the SIGALRM with which Ray aborts the driver.

    A second SIGTERM or SIGINT then kills the process at once. Without such an alarm this does nothing. Afterwards the
    short alarm is set again instead of cancelled, because a later GCS request hangs if the GCS is frozen or was killed
    too. For the same reason, callers look up the ensembles outside this block.
    """
    left_s, _ = signal.getitimer(signal.ITIMER_REAL)
    # Ray sets its alarm in C++. An alarm with a Python handler belongs to the program.
    is_rays = 0 < left_s <= _ABORT_AFTER_S and signal.getsignal(signal.SIGALRM) is signal.SIG_DFL
    with contextlib.ExitStack() as afterwards:
        if is_rays and threading.current_thread() is threading.main_thread():
            signal.alarm(_SAVE_WITHIN_S)
            afterwards.callback(signal.alarm, _ABORT_AFTER_S)
            for number in signal.SIGTERM, signal.SIGINT:  # Python's handlers do not run while Ray's C++ code waits.
                signal.signal(number, signal.SIG_DFL)
        yield


@contextlib.contextmanager
def _logged(failure: str, level: int = logging.CRITICAL) -> Iterator[None]:
    """Log an exception from the block as "this driver <failure>", and suppress it."""
    try:
        yield
    except Exception as error:
        logger.log(level, "this driver %s: %s", failure, error, exc_info=not isinstance(error, ConcoordError))


def _is_released(plan: Plan) -> bool:
    """Return whether the archive's last owner has stopped gracefully, so that the archive has every call."""
    return (last := archive_requests.chain_of(plan).last()) is not None and last.kind is ManifestKind.RELEASE
