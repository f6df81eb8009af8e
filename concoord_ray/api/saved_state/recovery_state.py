"""Choose the state that ``recover`` starts from: a given source, or the most advanced surviving state.

State may survive in replicas' memory, on the nodes' disks (``storage``), in the *archive* in object storage, or in a
*rescue directory*, where an interrupted recovery saved it before stopping the old ensemble. A state ``needs_rescue`` if
that stop would destroy it. A *generation* orders an ensemble's successive *runs* (sets of members).
"""

from __future__ import annotations

import logging
import time
from pathlib import Path
from typing import NamedTuple

import msgspec
import ray

from concoord_ray.api.ensembles.health import EnsembleStatus, gather_status
from concoord_ray.api.ensembles.replica_snapshots import live_replicas, snapshot_of_any
from concoord_ray.api.saved_state.restore_sources import checked_source, flush_if_recent, read_source
from concoord_ray.errors import ConcoordError, ConfigurationError
from concoord_ray.errors.advice import advise
from concoord_ray.on_ray.cluster import member_requests
from concoord_ray.on_ray.cluster.node_disks.state_on_disks import find_in_temp_dirs, find_saved
from concoord_ray.on_ray.cluster.progress import OnProgress, ignore_progress
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.on_ray.cluster.records.run_plan import Plan, Rescued
from concoord_ray.protocol.saved_state import SavedState
from concoord_ray.storage.archive.chain import Chain
from concoord_ray.storage.archive.manifest import NO_STATE, RunInfo

logger = logging.getLogger(__name__)

#: Timeout for fetching the state of a replica that has left the view because of a fault.
_FAULTY_REPLICA_TIMEOUT_S = 10.0


class RecoveredState(NamedTuple):
    """A state to start the new ensemble from."""

    saved: SavedState
    #: Where the state came from, for log messages.
    origin: str
    #: The rescue directory of an earlier recovery, if the state was read from one.
    rescued: Rescued | None = None
    #: Whether stopping the old ensemble would destroy the state: it is from memory, or from temporary files.
    needs_rescue: bool = False
    #: If the state came from an archive, that archive's last owner.
    archived: RunInfo | None = None


def earlier_state(
    name: str, healthy: Plan | None, source: str | Path, wall_ns: int | None, progress: OnProgress, *, force: bool
) -> RecoveredState:
    """Return the state in ``source`` at the time ``wall_ns``, or its latest state if that is None.

    ``healthy`` is the plan of the running ensemble if it needs no recovery. Rolling it back loses acknowledged calls,
    so ConfigurationError is raised unless ``force`` is set.
    """
    checked_source(source)
    if healthy is not None:
        if not force:
            raise ConfigurationError(
                f"The ensemble {name!r} is healthy: it has a majority and a leader. All that it has acknowledged "
                f"since the state to recover would be lost. If that is what you want, add force=True (--force)."
            )
        flush_if_recent(healthy, source, wall_ns)  # The archive may not reach ``wall_ns`` yet.
    return _state_in(source, name, wall_ns, progress)


def state_on_disks(name: str, storage: str, *, force: bool) -> RecoveredState:
    """Return the most advanced state on the disks, for an ensemble unknown to Ray. Refuse if ``init`` suffices."""
    on_disk = find_saved(storage, name, None, force=force) if storage else None
    if on_disk is None:
        disks = f"no node has a replica's data in {storage}" if storage else "give storage= (--storage) if it had one"
        raise ConfigurationError(
            f"There is no ensemble called {name!r} to recover: {disks}. Otherwise give source= (--source), a backup "
            f"or an archive."
        )
    if on_disk.can_restart and not force:  # Enough disks have survived for a normal start, which loses nothing.
        raise ConfigurationError(
            f"The ensemble {name!r} needs no recovery: {advise('init', name, storage=storage)} starts it with all "
            f"that it has acknowledged. force=True (--force) recovers it all the same, which may lose the last "
            f"seconds."
        )
    return RecoveredState(on_disk.saved, on_disk.origin)


def furthest_state(old: Plan, until_s: float, *, force: bool = False) -> RecoveredState:
    """Return the state with which recovering the failed run ``old`` loses the fewest calls. Raises ConfigurationError.

    That is the most advanced state in replicas, on disks or in a rescue directory, or failing that the archive's.
    With ``force``, nodes that do not answer are passed over.
    """
    best = _furthest_of_replicas(old, until_s, force=force)
    if not (old.config.storage or old.rescued):  # Without ``storage``, members keep snapshots and logs in temp files.
        known = SavedState(old.ensemble) if best is None else best.saved  # The best state so far, or an empty state.
        in_temp_dirs = find_in_temp_dirs(old, known, force=force)
        if in_temp_dirs.next_slot > known.next_slot:
            return RecoveredState(in_temp_dirs, "the members' temporary files", needs_rescue=True)
    if best is not None:
        return best
    has_served = gcs.find_view(old) is not None  # A run without a first view has archived nothing.
    if old.config.archive and has_served:
        return _state_in(old.config.archive, old.name, None, ignore_progress)
    if old.is_first or has_served:  # ``is_first``: the run started empty, and not from a recovery.
        reason = f"No replica of {old.name!r} is alive and has any state"
    else:
        reason = f"A recovery of the ensemble {old.name!r} from a backup has not finished"
    raise ConfigurationError(
        f"{reason}: give source= (--source), a backup's file. The calls after that backup are lost."
    )


def _furthest_of_replicas(old: Plan, until_s: float, *, force: bool) -> RecoveredState | None:
    """Return the most advanced state in the replicas' memory, in ``storage``, or in a rescue directory."""
    status = gather_status(old)
    states = [*_states_of_faulty_replicas(old, status, until_s), *_rescued_states(old)]
    on_disk = find_saved(old.config.storage, old.name, old, force=force) if old.config.storage else None
    if on_disk is not None:
        states.append(RecoveredState(on_disk.saved, on_disk.origin))
    best = max(states, key=lambda state: state.saved.next_slot, default=None)
    best_slot = 0 if best is None else best.saved.next_slot
    # Live replicas have reported their slots, so fetch a snapshot only from a replica that is further ahead.
    applied = [(replica.index, replica.applied_slot or 0) for replica in live_replicas(status)]
    further = [(index, slot) for index, slot in applied if slot > best_slot]
    if not further:
        return best
    index, snapshot = snapshot_of_any(old, further, until_s)
    return RecoveredState(SavedState.of(snapshot), f"replica {index}", needs_rescue=True)


def archive_if_further(
    name: str, archive: str, last: RecoveredState, generation: int, progress: OnProgress
) -> RecoveredState:
    """Return the archive's state if it is more advanced than ``last``, the best state found elsewhere; else ``last``.

    The recovered state will supersede the archive's, so the recovery must not start from an older state. The archive's
    latest *manifest* records its slot and the run that wrote it. Slots are comparable only within one ensemble id.
    Otherwise the archive wins unless that run is older than ``generation``, the generation of ``last``.
    """
    manifest = Chain(archive, name).last()
    if manifest is None or manifest.next_slot == NO_STATE:  # The archive is empty.
        return last
    if manifest.owner.ensemble == last.saved.ensemble:
        is_further = manifest.next_slot > last.saved.next_slot
    else:
        is_further = manifest.owner.generation >= generation
    if not is_further:
        return last
    # The rescue directory is passed on, so that it is deleted when the recovery has succeeded.
    return _state_in(archive, name, None, progress)._replace(rescued=last.rescued)


def _state_in(source: str | Path, name: str, wall_ns: int | None, progress: OnProgress) -> RecoveredState:
    read = read_source(source, name, wall_ns, progress)
    return RecoveredState(read.saved, read.origin, archived=read.owner)


def _rescued_states(old: Plan) -> list[RecoveredState]:
    """Return a list with the state that an interrupted recovery rescued, or an empty list if there is none."""
    if old.rescued is None:
        return []
    if not Path(old.rescued.path).is_dir():
        raise ConfigurationError(
            f"A recovery of the ensemble {old.name!r} has not finished, and its state is in {old.rescued}, which is "
            f"not on this machine. Call {advise('recover', old.name)} there, or copy the directory and give its path "
            f"as source= (--source)."
        )
    saved = msgspec.structs.replace(
        # The log must be replayed with its original settings, which a rescue directory does not store.
        read_source(old.rescued.path, old.name, None, ignore_progress).saved,
        config=old.config,
    )
    return [RecoveredState(saved, f"what an earlier recovery had kept in {old.rescued}", rescued=old.rescued)]


def _states_of_faulty_replicas(old: Plan, status: EnsembleStatus, until_s: float) -> list[RecoveredState]:
    """Fetch the state of each replica that has left the view because of a fault. Skip replicas that do not answer.

    Such a replica no longer serves, but its process may still hold the most recent state in memory.
    """
    states = []
    for replica in status.replicas:
        if replica.fault is None or replica.alive:
            continue
        timeout_s = min(_FAULTY_REPLICA_TIMEOUT_S, max(1.0, until_s - time.monotonic()))
        try:
            snapshot = member_requests.snapshot_of(old, replica.index, 0, timeout_s)  # 0: any applied slot will do.
        except (ConcoordError, ray.exceptions.RayError) as error:
            logger.warning("replica %d of %r, which has left, gives no state: %s", replica.index, old.name, error)
        else:
            origin = f"replica {replica.index}, which has left"
            states.append(RecoveredState(SavedState.of(snapshot), origin, needs_rescue=True))
    return states
