"""Read saved state from a source that the user names, for ``recover`` and ``restore``.

A **source** is a backup's file or URL, the directory of one replica, or the URL of an archive. An archive holds
snapshots and log segments in object storage, indexed by a ``Chain`` of manifests, and allows point-in-time recovery.
"""

from __future__ import annotations

import time
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

from concoord_ray.api.ensembles.ensemble import flush, status
from concoord_ray.errors import ArchiveUnavailable, ConfigurationError
from concoord_ray.inputs.moments import unix_time_s
from concoord_ray.inputs.paths import local_path
from concoord_ray.inputs.quoting import quoted
from concoord_ray.on_ray.cluster.progress import OnProgress, reporting_step
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.saved_state import SavedState
from concoord_ray.storage.archive.bucket import Bucket, checked_url, is_url
from concoord_ray.storage.archive.chain import Chain, time_text
from concoord_ray.storage.archive.manifest import Manifest, RunInfo
from concoord_ray.storage.archive.point_in_time import state_at
from concoord_ray.storage.disk.decided_log_files import read_saved
from concoord_ray.storage.disk.snapshot_format import parse_file, read_file

#: ``at=`` is refused only if it is more than this far in the future, because the clocks of machines differ a little.
_FUTURE_S = 5.0
#: An archive with more lag than this is late. Also the allowed clock skew when comparing the lag with the local clock.
_ARCHIVE_LAG_S = 5.0


class SourceState(NamedTuple):
    """The result of ``read_source``: the saved state of a backup, replica directory or archive, and its origin."""

    saved: SavedState
    #: A description of the source for messages, such as "the backup s3://team/monday".
    origin: str
    #: For an archive, the last run that has owned it. That run may be later than the one that wrote ``saved``.
    owner: RunInfo | None = None


def checked_source(source: str | Path) -> str | Path:
    """Return ``source`` as a URL or a ``Path``. Raises ConfigurationError if it is invalid. No URL is accessed."""
    if is_url(source):
        return checked_url(source, "source")
    path = local_path(source, "source")
    if path.is_dir() and not path.absolute().name.startswith(f"{Role.REPLICA}-"):
        raise ConfigurationError(
            f"source={str(source)!r}: this is a directory, and not that of one replica, such as .../replica-0. Give "
            f"an archive as file://{path.absolute()}, and the directory that was an ensemble's storage as storage= "
            f"(--storage)."
        )
    if not path.exists():
        raise ConfigurationError(f"source={str(source)!r}: there is no such file on this machine.")
    return path


def checked_time(at: datetime | None) -> int | None:
    """Return ``at`` in nanoseconds since 1970. Without a time zone it is local time. Raises ConfigurationError."""
    if at is None:
        return None
    if not isinstance(at, datetime):
        raise ConfigurationError(f"at={quoted(at)}: give a datetime, such as datetime.now() - timedelta(minutes=10).")
    wall_ns = round(unix_time_s(at, "at") * 1e6) * 1000
    if at.timestamp() > time.time() + _FUTURE_S:
        raise ConfigurationError(f"at={time_text(wall_ns)} is in the future. A time without a zone is local time.")
    return wall_ns


def read_source(source: str | Path, name: str, wall_ns: int | None, progress: OnProgress) -> SourceState:
    """Return the state in ``source`` at the time ``wall_ns``, or its latest state if ``wall_ns`` is None.

    ``name`` is the name of the ensemble to look for in an archive.

    Raises ConfigurationError if there is no such state, StorageError if it is damaged or cannot be read, and
    OtherVersion if it needs an earlier release.
    """
    state = _read(source, name, wall_ns, progress)
    when = "" if wall_ns is None else f" at {time_text(wall_ns)}"
    return state._replace(saved=state.saved.for_replay(f"The state{when} in {state.origin}"))


def _read(source: str | Path, name: str, wall_ns: int | None, progress: OnProgress) -> SourceState:
    """Load an archive's state at the Unix time ``wall_ns`` (None: the latest), or a replica directory's or backup's."""
    source = checked_source(source)
    archive = _find_archive_or_backup(source, name) if isinstance(source, str) else None  # A str is a URL here.
    if archive is not None:
        chain, last = archive
        saved = chain.state(last, progress) if wall_ns is None else state_at(chain, wall_ns, progress)
        return SourceState(saved, f"the archive {chain}", last.owner)
    if wall_ns is not None:
        raise ConfigurationError(
            f"at= needs an archive, and {source} has only one state. Leave at= (--at) out to take that."
        )
    if isinstance(source, Path) and source.is_dir():
        if (in_directory := read_saved(source)) is None:
            raise ConfigurationError(f"source={str(source)!r}: it has no sound snapshot, and no log from slot 0.")
        return SourceState(in_directory, str(source))
    with reporting_step(progress, "Reading the backup"):
        if isinstance(source, Path):
            _, snapshot = read_file(source)
        else:
            parent, key = split_url(source)
            _, snapshot = parse_file(Bucket(parent).get(key) or b"", source)
    return SourceState(SavedState.of(snapshot), f"the backup {source}")


def _find_archive_or_backup(url: str, name: str) -> tuple[Chain, Manifest] | None:
    """Return the archive at a URL with its last manifest, or None if a backup is there. Raise if neither is there.

    An archive's URL is the value that was given as ``archive=``, optionally followed by "/" and the name of an
    ensemble. A store may deny access to a path that does not exist, so its errors are raised only if neither an archive
    nor a backup is found.
    """
    parent, key = split_url(url)
    errors = []
    candidates = [Chain(url, name)]
    if key:
        candidates.append(Chain(parent, key))
    for chain in candidates:
        try:
            if (last := chain.last()) is not None:
                return chain, last
        except ArchiveUnavailable as error:
            errors.append(error)
    try:
        if key and Bucket(parent).exists(key):
            return None
    except ArchiveUnavailable as error:
        errors.append(error)
    if errors:
        raise errors[0]
    raise ConfigurationError(
        f"source={url!r}: there is no backup there, and no archive of an ensemble called {name!r}. "
        f"'concoord archive {url}' lists the archives."
    )


def split_url(url: str) -> tuple[str, str]:
    """Split a URL at its last slash. The second part is empty if the URL is that of a whole bucket."""
    scheme, _, rest = url.partition("://")
    parent, slash, key = rest.rpartition("/")
    return (f"{scheme}://{parent or '/'}", key) if slash else (url, "")


def default_source(name: str, archive: str) -> str:
    """Return the URL of an ensemble's archive, as the default source. Raises ConfigurationError if it has none."""
    if not archive:
        raise ConfigurationError(
            f"The ensemble {name!r} has no archive=. Give an archive or a backup as source= (--source)."
        )
    return archive


def flush_if_recent(plan: Plan, source: str | Path, wall_ns: int | None) -> None:
    """Flush the running ensemble's archive if it is the ``source``, so that it has all calls up to ``wall_ns``.

    The archive is written asynchronously. A ``wall_ns`` of None means the latest state. Deciding that no flush is
    needed relies on the local clock, which may differ from the leader's. So the flush is skipped only if the archive is
    so late that a flush might fail, and ``wall_ns`` is clearly before the archive's end.
    """
    archive = plan.config.archive
    if not archive or checked_source(source) not in (archive, f"{archive}/{plan.name}"):
        return
    lag_s = status(plan.name).archive_lag_s or 0.0
    is_late = lag_s > _ARCHIVE_LAG_S
    is_archived = wall_ns is not None and wall_ns / 1e9 <= time.time() - lag_s - _ARCHIVE_LAG_S
    if not (is_late and is_archived):
        flush(plan.name)
