"""Write the state of a running ensemble to a file or a bucket: ``backup``."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from concoord_ray.api.ensembles.ensemble import current_run, status
from concoord_ray.api.ensembles.replica_snapshots import replicas_to_ask, snapshot_of_any
from concoord_ray.api.names import or_default
from concoord_ray.api.outgoing_calls import read_summary
from concoord_ray.api.saved_state.restore_sources import split_url
from concoord_ray.errors import CallTimeout, ConfigurationError, QuorumLost
from concoord_ray.inputs.durations import Duration, as_seconds
from concoord_ray.on_ray.caller.ensemble_connection import check_has_members, connection_to
from concoord_ray.on_ray.cluster.progress import OnProgress, ignore_progress, reporting_step
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.protocol.snapshots import SnapshotFailed, format_of, header
from concoord_ray.storage.archive.bucket import Bucket, checked_url, is_url, retrying_until
from concoord_ray.storage.disk.durable_writes import make_directory, wrap_os_errors
from concoord_ray.storage.disk.snapshot_format import checked_target, file_pieces, write_file

logger = logging.getLogger(__name__)

_RETRY_INTERVAL_S = 0.5


def backup(
    path: str | Path,
    ensemble: str | None = None,
    *,
    force: bool = False,
    timeout_s: Duration = 120.0,
    progress: OnProgress = ignore_progress,
) -> int:
    """Write a backup of the whole ensemble to a local file or to object storage, without pausing calls.

    The backup includes every call that was acknowledged before this one. It is written atomically, with a checksum.
    Load a backup with ``recover`` or ``restore``. Safe to retry.

    Args:
        path: A file on this machine, or the URL of one object, such as ``s3://team/monday``, in any store that
            ``archive`` supports.
        ensemble: The ensemble's name. Defaults to ``$CONCOORD_ENSEMBLE``, or else to "default".
        force: Whether to write the backup even if it lacks the state of an object, such as one that cannot be pickled.
            A warning then names the object, and a recovery quarantines it.
        timeout_s: How long to keep trying while members or the store are failing, in seconds.
        progress: A callback for progress reports, called as ``progress(step, done, total)``. ``step`` is a description,
            and ``total`` is 0 while it is unknown.

    Returns:
        The first slot of the log that the backup does not include.

    Raises:
        ConfigurationError: Immediately, if a file cannot be written at ``path``.
        ArchiveUnavailable: If the object store refuses the upload.
        SnapshotFailed: If a replica cannot take a snapshot, for example for lack of memory, or if the snapshot
            lacks the state of an object. Nothing has been written.
        QuorumLost: If there is still no leader after ``timeout_s``.
        CallTimeout: If there is a leader, but no snapshot after ``timeout_s``.

    Examples:
        ```py
        concoord.backup("monday.backup")
        ```
    """
    check_has_members("backup()")
    until_s = time.monotonic() + as_seconds(timeout_s)
    with retrying_until(until_s):
        write = backup_writer(path)
    name = or_default(ensemble)
    with reporting_step(progress, "Taking a snapshot"):
        snapshot, with_refs = _take_snapshot(name, until_s)
    head = header(snapshot)
    if head.gaps and not force:
        raise SnapshotFailed(
            f"No backup was written to {path}, because it would lack the state of an object: {'; '.join(head.gaps)}. "
            f"Repair or delete that object. To back up all others, add force=True (--force)."
        )
    with reporting_step(progress, "Writing the backup"):
        write(snapshot)
    for gap in head.gaps:
        logger.warning("the backup %s does not have the whole state of an object: %s", path, gap)
    if with_refs:
        logger.warning("the backup %s has the ObjectRefs of these objects, but not their values: %s", path, with_refs)
    return head.next_slot


def _take_snapshot(name: str, until_s: float) -> tuple[bytes, str]:
    """Call ``_try_snapshot``, and retry until ``until_s`` while members are failing."""
    while True:
        try:
            return _try_snapshot(name, until_s)
        except (QuorumLost, CallTimeout):  # Ray restarts the members that have died.
            if time.monotonic() >= until_s:
                raise
        time.sleep(_RETRY_INTERVAL_S)


def _try_snapshot(name: str, until_s: float) -> tuple[bytes, str]:
    """Make one attempt to get a snapshot, for a backup, that includes every call acknowledged so far.

    Also return the names of the objects that hold ObjectRefs, for a warning: a backup lacks the refs' values.
    """
    connection = connection_to(name)
    gcs.check_is_owner(name, "backup()")  # Refuse if the members are in another cluster.
    before = status(name).leader
    with_refs = read_summary(connection).with_refs  # Linearizable, so the leader has applied all acknowledged calls.
    members = status(name)
    after = members.leader
    # If the leader has changed since the read, the old leader may have applied calls that no survivor has applied yet.
    if before is None or after is None or (before.index, before.pid) != (after.index, after.pid):
        raise QuorumLost(f"There is no leader in the ensemble {name!r} at the moment. Try again a little later.")
    asked = replicas_to_ask(members)
    # A deposed leader may still report that it leads, and lack the latest slots. So the snapshot must include
    # the highest slot that any replica has applied.
    reached = max(replica.applied_slot or 0 for replica in asked)
    plan = current_run(connection_to(name).plan).plan  # A connection's plan is stale after a restart.
    _, snapshot = snapshot_of_any(plan, [(replica.index, reached) for replica in asked], until_s)
    return snapshot, with_refs


def backup_writer(target: str | Path) -> Callable[[bytes], None]:
    """Return a function that writes a snapshot as a backup. Raises ConfigurationError if ``target`` is unusable.

    ``backup`` calls this first, so that a bad path or URL fails before the snapshot is taken. The file is labelled with
    the snapshot's format version, not this process's, so that an ensemble on an older release can read its own backup.
    """
    if not is_url(target):
        return partial(_write_file, checked_target(target))
    parent, key = split_url(checked_url(target, "path"))
    if not key or str(target).endswith("/"):
        raise ConfigurationError(f"path={target!r}: add the name of the object to write, as in s3://team/monday.")
    bucket = Bucket(parent)
    if bucket.directory is None:  # A real object store, and not a file:// URL.
        return partial(_upload, bucket, key)
    with wrap_os_errors(bucket.directory):
        make_directory(bucket.directory)
    return backup_writer(bucket.directory / key)  # As a plain path: ``obstore`` would let every user read the file.


def _write_file(path: Path, snapshot: bytes) -> None:
    head = header(snapshot)
    write_file(path, snapshot, ensemble=head.ensemble, slot=head.next_slot, version=format_of(snapshot))


def _upload(bucket: Bucket, key: str, snapshot: bytes) -> None:
    head = header(snapshot)
    bucket.put(key, file_pieces(snapshot, ensemble=head.ensemble, slot=head.next_slot, version=format_of(snapshot)))
