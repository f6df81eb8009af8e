"""Find a stopped ensemble by the data on the nodes' disks, when Ray has no record of it, and plan its restart.

Every live node's disk is scanned. Nodes join a cluster one by one, and a directory may still be locked by a process
that is exiting, so the scan is repeated while data are missing or in use. If data are still missing at the deadline, an
error names them, because an ensemble that started without the data of a majority would hang silently.

An unresponsive (**silent**) node may have data, so no new ensemble starts until it replies or Ray declares it dead.
After a restart of Ray's GCS, all earlier nodes count as alive for a while. Nor does one start if the head node has a
**marker** (``head_marker``) of an ensemble whose nodes have not joined yet.

``disk_scan`` asks the nodes, and ``layout_from_disks`` decides where the members go, and whether their data suffice. A
**run** is an ensemble's lifetime from one start to its stop. A **recovery** replaces an ensemble by a new one with the
same name, another id and a higher **generation**. An "earlier release" is an earlier version of this package.
"""

from __future__ import annotations

import logging
import sys
import time
from collections.abc import Iterable, Mapping
from pathlib import Path

import msgspec

from concoord_ray.config import Config
from concoord_ray.errors import ConfigurationError, OtherVersion
from concoord_ray.errors.advice import advise
from concoord_ray.on_ray.cluster.node_disks import disk_scan
from concoord_ray.on_ray.cluster.node_disks.disk_scan import VERIFY_TIMEOUT_S, DiskScan, Finds
from concoord_ray.on_ray.cluster.node_disks.layout_from_disks import plan_restart, views_of
from concoord_ray.on_ray.cluster.node_disks.node_disk import (
    NodeData,
    all_votes,
    latest_metadata,
)
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.on_ray.cluster.records.gcs import Run
from concoord_ray.on_ray.cluster.records.layout import Layout
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.protocol.snapshots import OLDEST_FORMAT
from concoord_ray.protocol.version_compatibility import RELEASE_OF_FORMAT, too_old_error
from concoord_ray.storage.archive.manifest import Manifest
from concoord_ray.storage.disk.acceptor_state import EnsembleMetadata
from concoord_ray.storage.disk.data_directories import directory_of

logger = logging.getLogger(__name__)

#: How long to wait for processes to release directories. Members exit within about two seconds of their Ray.
_IN_USE_TIMEOUT_S = 10.0
_POLL_S = 0.5


def find_data(
    storage: str, name: str, until_s: float, archived: Manifest | None = None, *, awaits_marked: bool = True
) -> Run | None:
    """Scan the nodes' disks for the ensemble called ``name``, and return the ``Run`` that restarts it.

    Return None if there are no data, or if another process has started the ensemble meanwhile. ``archived`` is the last
    manifest of the ensemble's archive in object storage. If it is given, data count only if they are in the directories
    of that manifest's run, and reach at least the slot at which the archive ends. Without ``awaits_marked``,
    a marker alone is no reason to wait.

    ``Run.release`` is the release that wrote the data. If that is an earlier release, the run must not be started.

    Raises ConfigurationError:

    - if there are two ensembles, and neither was recovered from the other;
    - if the data have another format, or another version of Python wrote them;
    - if other processes lock required directories for longer than an exit takes;
    - if the data found by ``until_s`` do not suffice; at once if damage is the reason and no other node can have more;
    - if no data are found by ``until_s``, but some may exist: a node is silent, has left with them, or has not
      joined although the head has a marker.
    """
    unlock = _ReleaseWait(name, until_s)  # A bounded wait for exiting processes to unlock their directories.
    data_name = "" if archived is None else archived.owner.data_name
    logged: set[str] = set()
    newest_generation = _generation_of(None)  # The highest seen in any scan, since its node may leave again.
    last_quick_scan = thorough_scan = DiskScan([], {})
    while gcs.find_plan(name) is None:  # No other process has started the ensemble.
        scan = disk_scan.scan_nodes(storage, name, data_name=data_name)
        run, missing = choose_run(storage, name, scan.finds)
        newest_generation = max(newest_generation, _generation_of(run))
        waits_for_unlock = unlock.should_wait(scan)
        if run is not None and not missing and not waits_for_unlock:
            # The data suffice unless snapshots are damaged. Verifying those is slow, so repeat it only after a change.
            if scan != last_quick_scan or thorough_scan.silent:
                last_quick_scan = scan
                thorough_scan = disk_scan.scan_nodes(storage, name, VERIFY_TIMEOUT_S, data_name=data_name)
            scan = thorough_scan
            run, missing = choose_run(storage, name, scan.finds)
        missing = missing or _why_newer_data_may_exist(run, scan, newest_generation)
        warnings = {*scan.faults.values()}
        if not missing and awaits_marked and (marked := _find_marked(storage, name, run, scan.finds)):
            missing = (
                f"no node with the data of {marked.name} has joined (to go on without them, remove {marked} on the "
                f"head node)"
            )
            warnings.add(f"{name!r} waits, since {missing}")
        for warning in sorted(warnings - logged):
            logger.warning("%s", warning)
            logged.add(warning)
        if missing:
            is_taken = bool(scan.in_use) and not unlock.should_wait(scan)  # Still locked: another cluster runs it.
            if time.monotonic() >= until_s or is_taken or scan.is_only_damaged:
                raise ConfigurationError(refusal_text(storage, name, missing, scan))
        elif not waits_for_unlock:
            return None if run is None or _is_stale(run, scan.finds, archived) else run
        time.sleep(_POLL_S)
    return None


def has_enough_data(storage: str, name: str) -> bool:
    """Return whether the live nodes have enough data to restart the ensemble. Raises as ``choose_run`` does."""
    run, missing = choose_run(storage, name, disk_scan.scan_nodes(storage, name).finds)
    return run is not None and not missing


def await_release(storage: str, name: str, until_s: float) -> None:
    """Wait for exiting processes to unlock the data of ``name``. Raises ConfigurationError if they stay in use."""
    unlock = _ReleaseWait(name, until_s)
    while unlock.should_wait(scan := disk_scan.scan_nodes(storage, name)):
        time.sleep(_POLL_S)
    if scan.in_use:
        raise ConfigurationError(_in_use_text(name, scan))


class _ReleaseWait:
    """A bounded wait for other processes to release directories. It starts when a scan first finds one in use."""

    def __init__(self, name: str, until_s: float) -> None:
        self._name = name
        self._until_s = until_s
        self._has_started = False

    def should_wait(self, scan: DiskScan) -> bool:
        """Return whether to wait longer after this scan."""
        if scan.in_use and not self._has_started:
            self._has_started = True
            self._until_s = min(self._until_s, time.monotonic() + _IN_USE_TIMEOUT_S)
            if gcs.find_plan(self._name) is None:  # Otherwise this cluster has just started those members.
                logger.warning("%s: waiting up to %.0f s, in case that is ending", scan.in_use, _IN_USE_TIMEOUT_S)
        return bool(scan.in_use) and time.monotonic() < self._until_s


def _in_use_text(name: str, scan: DiskScan) -> str:
    return (
        f"The ensemble {name!r} is running in another Ray cluster: {scan.in_use}. Nothing has changed. Try again when "
        f"that cluster has ended. For several scripts to share the ensemble, end the first, run `ray start --head`, "
        f"and start them again: they then use that one cluster."
    )


def _generation_of(run: Run | None) -> int:
    return -1 if run is None else run.plan.generation


def _why_newer_data_may_exist(run: Run | None, scan: DiskScan, newest_generation: int) -> str:
    """Return why data may exist that are newer than those of the ``run`` that the scan found, or "" if none can."""
    has_left = _generation_of(run) < newest_generation  # An earlier scan has seen newer data.
    if scan.silent and (has_left or run is None):
        return "it is unknown whether any data exist"
    return "no node with its data is in the cluster" if has_left else ""


def _find_marked(storage: str, name: str, run: Run | None, finds: Finds) -> Path | None:
    """Return the directory with the newest marker, if that is of a later ensemble than ``run``."""
    found = {data.ensemble for _, data in finds if data.metadata is not None}
    marked = [(data.marked_generation, data.ensemble) for _, data in finds if data.marked_generation is not None]
    generation, directory_name = max(marked, default=(-1, ""))
    if generation <= _generation_of(run) or directory_name in found:
        return None
    return directory_of(storage, name, directory_name)


def _is_stale(run: Run, finds: Finds, archived: Manifest | None) -> bool:
    """Return whether the data in ``finds`` end at an earlier slot than the archive, and log a warning if so.

    The data suffice for a restart, so they include a majority of the acceptors. A majority has also accepted every
    slot in the archive. So data that end earlier must be an old copy, such as a snapshot of a volume.
    """
    disks = [data for _, data in finds]
    ends_of_logs = [votes.next_slot for votes in all_votes(disks)]
    ends_of_snapshots = [slot for data in disks for slot in data.replicas.values()]
    next_slot = max([0, *ends_of_logs, *ends_of_snapshots])
    if archived is None or next_slot >= archived.next_slot:
        return False
    text = "the data of %r in %s are an old copy, and are not used: they end at slot %d, and the archive at slot %d"
    logger.warning(text, run.plan.name, run.plan.config.storage, next_slot, archived.next_slot)
    return True


def refusal_text(storage: str, name: str, missing: str, scan: DiskScan) -> str:
    """Return the text that says why the ensemble does not start, and what to do. ``missing`` names the absent data."""
    if scan.in_use:  # Another process has the data locked, which explains why they seem to be missing.
        return _in_use_text(name, scan)
    text = f"The ensemble {name!r} does not start from its data in {storage}: {missing}."
    if scan.faults:
        text += f" Damaged, and not used: {', '.join(scan.faults)}."
    if scan.silent:
        silent = "; ".join(f"node {node} {reason}" for node, reason in sorted(scan.silent.items()))
        return (  # Those nodes may only be slow, so nothing is known to be lost.
            f"{text} {silent}: try again, or start Ray there again. A node counts as gone once `ray status` does not "
            f"list it."
        )
    text += " If there are nodes that have the rest, start them and try again; if there are none, start again "
    if any(data.replicas for _, data in scan.finds):
        text += f"from what one replica's disk has (concoord recover --ensemble {name} --storage {storage}), or "
    return (
        f"{text}from a backup with {advise('recover', name, source=..., storage=storage)}. A recovery loses the calls "
        f"that its source lacks."
    )


def choose_run(storage: str, name: str, finds: Finds) -> tuple[Run | None, str]:
    """Decide whether an ensemble can restart from the data that a scan has found.

    Return (the run to start, a text that says which data are missing). The run is None if no acceptor's data contain
    the ensemble's settings, and the text is "" if the data suffice. Raises ConfigurationError for problems that waiting
    cannot fix.
    """
    metadata_by_id = {data.ensemble: data.metadata for _, data in finds if data.metadata is not None}
    check_formats(storage, name, finds)
    _check_directories(storage, name, metadata_by_id)
    missing = ""
    # Ensembles that may have served calls, but have no readable settings. Ignoring them could lose their state.
    unknown = {data.ensemble for _, data in finds if data.may_have_begun} - metadata_by_id.keys()
    if unknown:
        missing = (
            f"no acceptor of {', '.join(sorted(unknown))} is there and readable, so its settings are unknown (if it "
            f"is not needed, move its directory elsewhere on every node)"
        )
    known_finds = [(node, data) for node, data in finds if data.ensemble in metadata_by_id]
    known_disks = [data for _, data in known_finds]
    metadata = latest_metadata(known_disks)
    if metadata is None:
        return None, missing

    (directory_name,) = metadata_by_id  # ``_check_directories`` has refused several.
    _check_python(directory_of(storage, name, directory_name), metadata)
    plan = _plan_of(storage, name, directory_name, metadata)
    restart = plan_restart([metadata.view], known_finds)
    run = Run(
        plan,
        layout=Layout(restart.size, restart.nodes).sized(restart.size, plan.config),
        view=metadata.view,
        has_ended=views_of([metadata.view], known_disks)[-1].is_last,  # If the log is closed, it serves no calls.
        release=_release_of(known_disks),
    )
    return run, missing or restart.missing


def check_formats(storage: str, name: str, finds: Finds) -> None:
    """Raise OtherVersion if a scan has found data that this release does not read."""
    for _, data in finds:
        directory = directory_of(storage, name, data.ensemble)
        # Check here too: a node that itself has the old release installed does not set ``other_format``.
        is_too_old = any(votes.format < OLDEST_FORMAT for votes in all_votes([data]))
        if is_too_old or data.other_format:
            raise OtherVersion(
                f"The ensemble {name!r} does not start: {data.other_format or too_old_error(directory)} To begin "
                f"without these data, move {directory} out of {Path(storage, name)} on every node, or give another "
                f"storage directory."
            )


def _check_directories(storage: str, name: str, metadata_by_id: Mapping[str, EnsembleMetadata]) -> None:
    """Raise ConfigurationError if an ensemble's directory was renamed, or if there are several ensembles."""
    for directory_name, metadata in metadata_by_id.items():
        ensemble, _, _ = directory_name.partition(".")  # Members find their data by this name: "<id>[.suffix]".
        if metadata.ensemble != ensemble:
            raise ConfigurationError(
                f"{directory_of(storage, name, directory_name)} has the data of {metadata.ensemble}: give it that name "
                f"again, or move it out of {Path(storage, name)} to go on without its objects, on every node."
            )
    if len(metadata_by_id) > 1:
        raise ConfigurationError(
            f"There are data of {len(metadata_by_id)} ensembles called {name!r} in {storage}: "
            f"{', '.join(sorted(metadata_by_id))}. Move all but one of these directories elsewhere, on every node. You "
            f"then have only the objects of that one."
        )


def _check_python(directory: Path, metadata: EnsembleMetadata) -> None:
    if metadata.python != sys.version_info.minor:
        raise ConfigurationError(
            f"{directory} was written by Python 3.{metadata.python}, and this is 3.{sys.version_info.minor}; its log "
            f"holds compiled code. Start the ensemble with the Python that it had. To change it, stop the programs "
            f"that write, take a backup and shut the ensemble down there, and call "
            f"{advise('recover', metadata.name, source=..., storage=str(directory.parents[1]))} here."
        )


def _plan_of(storage: str, name: str, directory_name: str, metadata: EnsembleMetadata) -> Plan:
    """Return the plan of a new run with the stored identity and settings. The data may have moved to ``storage``."""
    stored_config = msgspec.msgpack.decode(metadata.config, type=Config)
    return Plan(
        name=name,
        ensemble=metadata.ensemble,
        secret=metadata.secret,
        config=msgspec.structs.replace(stored_config, storage=storage),
        generation=metadata.generation,
        replaced=metadata.replaced,  # The ids of the ensembles that a recovery has replaced by this one.
        data_name="" if directory_name == metadata.ensemble else directory_name,  # "" stands for the ensemble's id.
        is_first=metadata.is_first,  # Whether it started empty, and not from a recovery or an archive.
    )


def _release_of(disks: Iterable[NodeData]) -> str:
    """Return the latest release that has opened an acceptor's data."""
    newest = max(votes.format for votes in all_votes(disks))
    return RELEASE_OF_FORMAT[newest]
