"""Back up an ensemble, and start it again from a backup, a surviving replica or one node's disk.

``recover`` stops the old ensemble, and until the new one runs, its state may exist only in this process. So the state
is first written to a rescue file. Every later error names that file, and until the new ensemble runs, the ``Plan``
records of both ensembles name it too (``Plan.rescued``).

The new ensemble takes the name directly from the old one. Until the first view is decided, only the recovery can start
its members, and callers of ``init`` wait. After an interruption the name stays taken, so that no empty ensemble begins
in its place; the next ``recover`` continues from the file.
"""

from __future__ import annotations

import logging
import secrets
import socket
import tempfile
import time
import uuid
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import ray

from concoord_ray.api.ensemble import Ensemble, check_name, or_default, status
from concoord_ray.cluster import actors, ownership, records
from concoord_ray.cluster.attachment import attachment_to, check_has_members, detach
from concoord_ray.cluster.driver_exit import watch_exit
from concoord_ray.cluster.members import (
    EnsembleStatus,
    MemberStatus,
    await_nodes,
    build,
    destroy,
    gather_status,
)
from concoord_ray.cluster.records import Plan, Rescued, Run
from concoord_ray.cluster.restart import find_replaced, find_saved, next_generation
from concoord_ray.cluster.restoring import OnProgress, Restored, unloaded, unobserved
from concoord_ray.cluster.settings import config_of, with_environment
from concoord_ray.disk.files import checked_target, machine_faults, make_directory, read_file, write_file
from concoord_ray.disk.log_files import read_saved
from concoord_ray.errors import CallTimeout, ConcoordError, ConfigurationError, QuorumLost
from concoord_ray.paxos.membership import Size
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.commands import ListObjects
from concoord_ray.protocol.saved import SavedState
from concoord_ray.protocol.snapshots import SnapshotFailed
from concoord_ray.protocol.snapshots import header as snapshot_header

logger = logging.getLogger(__name__)

#: Timeout for fetching the state of a replica that has left the view because of a fault.
_FAULTY_ANSWERS_S = 10.0
_FILE_NAME = "state"


class _RecoveredState(NamedTuple):
    """A state to start the new ensemble from."""

    saved: SavedState
    #: Where the state came from, for log messages.
    origin: str
    #: The rescue file of an earlier recovery, if the state was read from one.
    file: Rescued | None = None
    #: Whether the state came from a replica's memory, so that stopping the old ensemble would destroy it.
    is_in_memory: bool = False


def backup(path: str | Path, name: str | None = None, *, timeout_s: float = 120.0) -> int:
    """Write the state of the whole ensemble to a file on this process's machine, while calls go on.

    The backup includes everything that was acknowledged before this call. Returns the first slot that it does not
    include. The file is written completely or not at all, and has a checksum. Safe to repeat.

    An object that cannot be pickled does not prevent the backup. A warning names it, and a recovery quarantines it.

    Raises ConfigurationError, at once, if ``path`` cannot be written; QuorumLost if there is no leader; SnapshotFailed
    if a replica cannot take a snapshot, as for lack of memory; CallTimeout if no replica returns its state in time.
    """
    check_has_members("backup()")
    target, name = checked_target(path), or_default(name)
    until_s = time.monotonic() + timeout_s
    attachment_to(name).client.call(ListObjects(), readonly=True)  # The leader has now applied all earlier calls.
    found = status(name)
    if found.leader is None or found.leader.applied_slot is None:
        raise QuorumLost(f"There is no leader in the ensemble {name!r} at the moment. Try again a little later.")
    # The leader comes last: taking a snapshot would delay its calls.
    asked = sorted(_living(found), key=lambda replica: replica.is_leader)
    # A deposed leader may still report that it leads, and lack the latest slots. So the snapshot must include
    # the highest slot that any replica has applied.
    reached = max(replica.applied_slot or 0 for replica in asked)
    plan = attachment_to(name).plan
    _, data = _state_of_any(plan, [(replica.index, reached) for replica in asked], until_s)
    head = snapshot_header(data)
    write_file(target, data, ensemble=plan.ensemble, slot=head.next_slot)
    for gap in head.gaps:
        logger.warning("the backup %s does not have the whole state of an object: %s", target, gap)
    return head.next_slot


def recover(
    name: str | None = None,
    *,
    source: str | Path | None = None,
    force: bool = False,
    timeout_s: float = 120.0,
    progress: OnProgress = unobserved,
    **settings: Any,
) -> Ensemble:
    """Start an ensemble again from what is left of it, or from an earlier state. This never happens automatically.

    ``source`` is a file that ``concoord.backup`` wrote, or the directory of one replica. Without a ``source`` the state
    is the most advanced one that a replica has in memory, or on any node's disk. After a ``shutdown``, or on a new
    cluster, give ``storage=`` so that the disks are found. One disk has everything after an orderly stop, and all but
    the last seconds after a crash.

    **Calls that were acknowledged after that state are lost**; a warning says at which slot and time it ends. The old
    ensemble is stopped; its data, if it had ``storage``, stay on disk. The new ensemble has another id: handles must be
    fetched again, old sessions end at once and release what they held, and fencing tokens are higher
    than all earlier ones. ``settings`` are as for ``init``; without any, the old ensemble's apply. ``progress`` is
    called with what is being done, how much of that is done, and the total.

    Raises ConfigurationError if nothing is left of the ensemble, or if it needs no recovery. ``force=True`` takes even
    a healthy ensemble back to ``source``; the warning then says how many slots it loses.

    If the recovery is interrupted by ``timeout_s`` or by the death of this process, call ``recover`` again. A state
    from a replica's memory is kept in a file meanwhile. Error messages name that file, and the next ``recover`` on the
    same machine finds it.
    """
    check_has_members("recover()")
    check_name(name := or_default(name))
    given = with_environment(settings)
    if not ray.is_initialized():
        ray.init()
    until_s = time.monotonic() + timeout_s
    old = records.find_plan(name)
    if source is not None:
        last = _state_in(source)
        _refuse_if_healthy(old, force=force)
    elif old is None:
        last = _state_on_disks(name, given.get("storage", ""), force=force)
    else:
        last = _furthest_state(old, until_s)
    known = unloaded(last.saved).generation  # This proves, before anything is stopped, that the snapshot can be read.
    if old is not None:
        config = config_of(**given) if settings else old.config
    else:
        config = msgspec.structs.replace(last.saved.config or config_of(), **given)
    await_nodes(name, config, Size(config.acceptors, config.replicas), until_s)
    on_disks, replaced = find_replaced(config.storage, name) if config.storage else (0, ())
    generation = next_generation((known, 0 if old is None else old.generation, on_disks), time.time())
    undone = "" if old is None or source is None else _describe_loss(old, last.saved)
    rescued = _rescue(old, last.saved.snapshot) if old is not None and last.is_in_memory else last.file
    plan = Plan(name, uuid.uuid4().hex, secrets.token_bytes(32), config, generation, rescued=rescued, replaced=replaced)
    if config.archive:
        watch_exit()
        plan = ownership.for_recovery(plan, old, until_s)
    with _naming_rescue_file(plan):
        state = _take_over(plan, old, last.saved, until_s, progress)
    text = "%r was recovered from %s, as it was at %s: whatever was acknowledged after that is lost%s."
    logger.warning(text, name, last.origin, state.end, undone)
    return Ensemble(plan)


def _take_over(plan: Plan, old: Plan | None, saved: SavedState, until_s: float, progress: OnProgress) -> Restored:
    """Stop the ``old`` ensemble, if any, and start the ensemble that ``plan`` describes from saved state."""
    detach(plan.name)
    if old is not None:  # Its plan names the rescue file too, for anyone who finds it half stopped.
        destroy(msgspec.structs.replace(old, rescued=plan.rescued), plan)
    held = records.find_record(plan.name)
    is_ours = held.plan is not None and held.plan.run_id == plan.run_id
    if not is_ours and not records.propose(Run(plan), held):
        raise ConfigurationError(
            f"Somebody else has just started or recovered an ensemble called {plan.name!r}. Look at it first."
        )
    state = build(plan, until_s, saved, progress)
    assert state is not None
    attachment_to(plan.name, plan.ensemble, plan.run_id).client.wait_until_open(max(1.0, until_s - time.monotonic()))
    return state


@contextmanager
def _naming_rescue_file(plan: Plan) -> Iterator[None]:
    """Name the plan's rescue file, if it has one, in any error of the block. Delete the file if the block succeeds."""
    try:
        yield
    except BaseException as error:
        if plan.rescued is None:
            raise
        advice = f"The recovered state is kept in {plan.rescued}: call concoord.recover({plan.name!r}) again."
        if not isinstance(error, Exception):
            logger.critical("the recovery of %r was interrupted. %s", plan.name, advice)
            raise
        raise ConfigurationError(f"{error} {advice}") from error
    if plan.rescued is not None:
        _discard(plan.rescued)


def _rescue(old: Plan, data: bytes) -> Rescued:
    """Save the state of an ensemble that is about to be stopped in a rescue file, and return the file's location."""
    storage = Path(old.config.storage) if old.config.storage else None
    with machine_faults(storage or Path(tempfile.gettempdir())):
        if storage is not None and storage.is_dir():
            make_directory(storage / old.name)
            directory = tempfile.mkdtemp(prefix="recovery-", dir=storage / old.name)
        else:  # Also if this machine is not one of those with the data.
            directory = tempfile.mkdtemp(prefix="concoord-recovery-")
    path = Path(directory, _FILE_NAME)
    write_file(path, data, ensemble=old.ensemble, slot=snapshot_header(data).next_slot)
    return Rescued(socket.gethostname(), str(path))


def _discard(rescued: Rescued) -> None:
    path = Path(rescued.path)
    try:
        path.unlink()
        path.parent.rmdir()
    except OSError as error:
        logger.warning("%s is not needed any more, and could not be deleted: %s", rescued, error)


def checked_source(source: str | Path) -> Path:
    """Return the path of a backup or of a replica's directory. Raises ConfigurationError if there is no such thing."""
    if not isinstance(source, (str, Path)):
        raise ConfigurationError(f"source={source!r}: give the path of a file that concoord.backup() wrote.")
    path = Path(source)
    if path.is_dir() and not path.absolute().name.startswith(f"{Role.REPLICA}-"):
        raise ConfigurationError(
            f"source={str(source)!r}: this is a directory, and not that of one replica, such as .../replica-0. Give a "
            f"file that backup() wrote. The directory that an ensemble had as its storage is given as storage=."
        )
    if not path.exists():
        raise ConfigurationError(f"source={str(source)!r}: there is no such file on this machine.")
    return path


def _state_in(source: str | Path) -> _RecoveredState:
    path = checked_source(source)
    if not path.is_dir():
        return _RecoveredState(SavedState.of(read_file(path)[1]), f"the backup {source}")
    if (saved := read_saved(path)) is None:
        raise ConfigurationError(f"source={str(source)!r}: it has no sound snapshot, and no log from the first slot.")
    return _RecoveredState(saved, str(source))


def _refuse_if_healthy(old: Plan | None, *, force: bool) -> None:
    if old is not None and not force and _is_healthy(gather_status(old)):
        raise ConfigurationError(
            f"The ensemble {old.name!r} is healthy: it has a majority and a leader. All that it has acknowledged since "
            f"the state to recover would be lost. If that is what you want, add force=True, or --force to the command."
        )


def _is_healthy(found: EnsembleStatus) -> bool:
    return found.is_healthy and not records.find_record(found.name).is_ending  # Otherwise it is being stopped.


def _describe_loss(old: Plan, saved: SavedState) -> str:
    """Return the part of the warning that says how many slots the ``old`` ensemble had applied beyond saved state."""
    reached = max((replica.applied_slot or 0 for replica in gather_status(old).replicas if replica.alive), default=0)
    if reached == 0:
        return ""
    if saved.ensemble != old.ensemble:
        return f"; the ensemble that it replaces, which is not the one of the source, was at slot {reached}"
    return f"; the ensemble that it replaces was {max(0, reached - saved.next_slot)} slots further, at slot {reached}"


def _state_on_disks(name: str, storage: str, *, force: bool) -> _RecoveredState:
    """Return the most advanced state on the nodes' disks, for an ensemble of which Ray has no record."""
    found = find_saved(storage, name, None) if storage else None
    if found is None:
        disks = f"no node has a replica's data in {storage}" if storage else "give storage= if it had one"
        raise ConfigurationError(
            f"There is no ensemble called {name!r} to recover: {disks}. Otherwise give source=, a backup's file."
        )
    if found.can_restart and not force:
        raise ConfigurationError(
            f"The ensemble {name!r} needs no recovery: concoord.init({name!r}, storage={storage!r}) starts it with all "
            f"that it has acknowledged. force=True recovers it all the same, which may lose the last seconds."
        )
    return _RecoveredState(found.saved, found.origin)


def _furthest_state(old: Plan, until_s: float) -> _RecoveredState:
    """Return the most advanced state among live and faulty replicas, their disks, and an earlier recovery's file."""
    found = gather_status(old)
    if _is_healthy(found):
        raise ConfigurationError(f"The ensemble {old.name!r} has a majority and a leader: there is nothing to recover.")
    states = [*_states_of_faulty_replicas(old, found, until_s), *_rescued_states(old)]
    if old.config.storage and (on_disk := find_saved(old.config.storage, old.name, old)) is not None:
        states.append(_RecoveredState(on_disk.saved, on_disk.origin))
    best = max(states, key=lambda state: state.saved.next_slot, default=None)
    living = [(replica.index, replica.applied_slot) for replica in _living(found) if replica.applied_slot]
    if best is not None and all(slot <= best.saved.next_slot for _, slot in living):
        return best
    if not living:
        why = "No replica of {name!r} is alive and has any state"
        if old.generation and records.find_view(old) is None:
            why = "A recovery of the ensemble {name!r} from a backup has not finished"
        raise ConfigurationError(f"{why.format(name=old.name)}: give source=, a backup's file.")
    index, data = _state_of_any(old, living, until_s)
    return _RecoveredState(SavedState.of(data), f"replica {index}", is_in_memory=True)


def _rescued_states(old: Plan) -> list[_RecoveredState]:
    """Return the state that an interrupted recovery has kept, if there is one."""
    if old.rescued is None:
        return []
    if not Path(old.rescued.path).is_file():
        raise ConfigurationError(
            f"A recovery of the ensemble {old.name!r} has not finished, and its state is in {old.rescued}, which is "
            f"not on this machine. Call recover() there, or copy the file and give its path as source=."
        )
    saved = SavedState.of(read_file(Path(old.rescued.path))[1])
    return [_RecoveredState(saved, f"what an earlier recovery had kept in {old.rescued}", old.rescued)]


def _states_of_faulty_replicas(old: Plan, found: EnsembleStatus, until_s: float) -> list[_RecoveredState]:
    """Fetch the state of each replica that has left the view because of a fault. Skip replicas that do not answer."""
    states = []
    for replica in found.replicas:
        if replica.fault is None or replica.alive:
            continue
        patience_s = min(_FAULTY_ANSWERS_S, max(1.0, until_s - time.monotonic()))
        try:
            data = actors.snapshot_of(old, replica.index, 0, patience_s)
        except (ConcoordError, ray.exceptions.RayError) as error:
            logger.warning("replica %d of %r, which has left, gives no state: %s", replica.index, old.name, error)
        else:
            origin = f"replica {replica.index}, which has left"
            states.append(_RecoveredState(SavedState.of(data), origin, is_in_memory=True))
    return states


def _living(found: EnsembleStatus) -> list[MemberStatus]:
    """Return the replicas that are alive, the most advanced first."""
    living = [replica for replica in found.replicas if replica.alive]
    return sorted(living, key=lambda replica: replica.applied_slot or 0, reverse=True)


def _state_of_any(plan: Plan, replicas: Sequence[tuple[int, int]], until_s: float) -> tuple[int, bytes]:
    """Return the index and state of the first replica that answers.

    ``replicas`` are pairs of an index and a slot; that replica's state must include every slot below that slot. Each
    replica gets a share of the remaining time. Raises CallTimeout, or SnapshotFailed if the state cannot be saved.
    """
    refusals = []
    for position, (index, slot) in enumerate(replicas):
        share_s = max(1.0, (until_s - time.monotonic()) / (len(replicas) - position))
        try:
            return index, actors.snapshot_of(plan, index, slot, share_s)
        except SnapshotFailed:
            raise
        except (ConcoordError, ray.exceptions.RayError) as error:
            refusals.append(f"replica {index}: {error}")
            logger.warning("replica %d of %r, at slot %d, gives no state: %s", index, plan.name, slot, error)
    raise CallTimeout(
        f"No replica of {plan.name!r} gave its state in time. Try again with a larger timeout_s; concoord.recover() "
        f"also takes a backup's file as source=. {'; '.join(refusals)}"
    )
