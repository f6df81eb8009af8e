"""Back up an ensemble, and start it again from a backup or from a surviving replica.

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
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import ray

from concoord_ray.api.ensemble import Ensemble, check_name, or_default, status
from concoord_ray.cluster import actors, records
from concoord_ray.cluster.attachment import attachment_to, check_has_members, detach
from concoord_ray.cluster.members import (
    EnsembleStatus,
    MemberStatus,
    await_nodes,
    build,
    destroy,
    gather_status,
)
from concoord_ray.cluster.records import Plan, Rescued, Run
from concoord_ray.cluster.restart import find_replaced, next_generation
from concoord_ray.cluster.restoring import unloaded
from concoord_ray.cluster.settings import config_of, with_environment
from concoord_ray.disk.files import checked_target, machine_faults, make_directory, read_file, write_file
from concoord_ray.errors import CallTimeout, ConcoordError, ConfigurationError, QuorumLost
from concoord_ray.paxos.membership import Size
from concoord_ray.protocol.commands import (
    ListObjects,
)
from concoord_ray.protocol.saved import SavedState
from concoord_ray.protocol.snapshots import SnapshotFailed, SnapshotHeader
from concoord_ray.protocol.snapshots import header as snapshot_header

logger = logging.getLogger(__name__)

#: Timeout for fetching the state of a replica that has left the view because of a fault.
_FAULTY_ANSWERS_S = 10.0
_FILE_NAME = "state"


class _RecoveredState(NamedTuple):
    """A state to start the new ensemble from."""

    data: bytes
    #: Where the state came from, for log messages.
    origin: str
    #: The rescue file of an earlier recovery, if the state was read from one.
    file: Rescued | None = None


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
    name: str | None = None, *, source: str | Path | None = None, timeout_s: float = 120.0, **settings: Any
) -> Ensemble:
    """Restart an ensemble that has permanently lost a majority of its acceptors. This never happens automatically.

    The state comes from the file ``source``, written by ``concoord.backup``. Without a ``source`` it comes from the
    most advanced replica that still answers, even if that replica has left the view with a ``fault`` such as a failed
    disk. **Calls that were acknowledged after that state are lost**; a warning says at which slot it ends. The old
    ensemble is stopped; its data, if it had ``storage``, stay on disk. The new ensemble has another id: handles must be
    fetched again, old sessions end within ``session_ttl_s`` and release what they held, and fencing tokens are higher
    than all earlier ones. ``settings`` are as for ``init``; without any, the old ensemble's apply.

    Without a ``source``, raises ConfigurationError if the ensemble needs no recovery, or if nothing is left of it.
    **With a source the recovery always happens**: even a healthy ensemble goes back to the state of the file, and the
    warning says how many slots it loses.

    If the recovery is interrupted by ``timeout_s`` or by the death of this process, call ``recover`` again. Without a
    ``source``, the state is kept in a file meanwhile. Error messages name that file, and the next ``recover`` on the
    same machine finds it.
    """
    check_has_members("recover()")
    check_name(name := or_default(name))
    if not ray.is_initialized():
        ray.init()
    until_s = time.monotonic() + timeout_s
    old = records.find_plan(name)
    last = _last_state(old, name, source, until_s)
    head = snapshot_header(last.data)
    seed = SavedState.of(last.data)
    state = unloaded(seed)  # Proves, before anything is stopped, that the snapshot can be read.
    config = old.config if old is not None and not settings else config_of(**with_environment(settings))
    await_nodes(name, config, Size(config.acceptors, config.replicas), until_s)
    last_generation, replaced = find_replaced(config.storage, name) if config.storage else (0, ())
    known = (state.generation, 0 if old is None else old.generation, last_generation)
    generation = next_generation(known, time.time())
    undone = "" if old is None or source is None else _describe_loss(old, head)
    rescued = last.file
    if rescued is None and old is not None and source is None:
        rescued = _rescue(old, last.data)
    plan = Plan(name, uuid.uuid4().hex, secrets.token_bytes(32), config, generation, rescued=rescued, replaced=replaced)
    detach(name)
    try:
        # The old plan names the rescue file too, for anyone who finds the old ensemble half stopped.
        _take_over(plan, None if old is None else msgspec.structs.replace(old, rescued=rescued), seed, until_s)
    except BaseException as error:
        if rescued is None:
            raise
        advice = f"The recovered state is kept in {rescued}: call concoord.recover({name!r}) again."
        if not isinstance(error, Exception):
            logger.critical("the recovery of %r was interrupted. %s", name, advice)
            raise
        raise ConfigurationError(f"{error} {advice}") from error
    if rescued is not None:
        _discard(rescued)
    text = "%r was recovered from %s, as it was at slot %d: whatever was acknowledged after that is lost%s."
    logger.warning(text, name, last.origin, head.next_slot, undone)
    return Ensemble(plan)


def _take_over(plan: Plan, old: Plan | None, seed: SavedState, until_s: float) -> None:
    """Stop the ``old`` ensemble, if any, and start the ensemble that ``plan`` describes from the snapshot ``seed``."""
    if old is not None:
        destroy(old, plan)
    held = records.find_record(plan.name)
    is_ours = held.plan is not None and held.plan.run_id == plan.run_id
    if not is_ours and not records.propose(Run(plan), held):
        raise ConfigurationError(
            f"Somebody else has just started or recovered an ensemble called {plan.name!r}. Look at it first."
        )
    build(plan, until_s, seed)
    attachment_to(plan.name, plan.ensemble, plan.run_id).client.wait_until_open(max(1.0, until_s - time.monotonic()))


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
    """Return the path of a backup. Raises ConfigurationError if there is no such file."""
    if not isinstance(source, (str, Path)):
        raise ConfigurationError(f"source={source!r}: give the path of a file that concoord.backup() wrote.")
    path = Path(source)
    if path.is_dir():
        raise ConfigurationError(f"source={str(source)!r}: this is a directory. Give a file that backup() wrote.")
    if not path.exists():
        raise ConfigurationError(f"source={str(source)!r}: there is no such file on this machine.")
    return path


def _describe_loss(old: Plan, head: SnapshotHeader) -> str:
    """Return the part of the warning that says how many slots the ``old`` ensemble had applied beyond the backup."""
    reached = max((replica.applied_slot or 0 for replica in gather_status(old).replicas if replica.alive), default=0)
    if reached == 0:
        return ""
    if head.ensemble != old.ensemble:
        return f"; the ensemble that it replaces, which is not the one of the file, was at slot {reached}"
    return f"; the ensemble that it replaces was {max(0, reached - head.next_slot)} slots further, at slot {reached}"


def _last_state(old: Plan | None, name: str, source: str | Path | None, until_s: float) -> _RecoveredState:
    if source is not None:
        return _RecoveredState(read_file(checked_source(source))[1], f"the backup {source}")
    if old is None:
        raise ConfigurationError(f"There is no ensemble called {name!r} to recover: give source=, a backup's file.")
    found = gather_status(old)
    if found.is_healthy and not records.find_record(name).is_ending:  # Otherwise it is being stopped.
        raise ConfigurationError(f"The ensemble {name!r} has a majority and a leader: there is nothing to recover.")
    return _furthest_state(old, found, until_s)


def _furthest_state(old: Plan, found: EnsembleStatus, until_s: float) -> _RecoveredState:
    """Return the most advanced state among live replicas, faulty replicas and an earlier recovery's rescue file."""
    states = [*_states_of_faulty_replicas(old, found, until_s), *_rescued_states(old)]
    best = max(states, key=lambda state: snapshot_header(state.data).next_slot, default=None)
    living = [(replica.index, replica.applied_slot) for replica in _living(found) if replica.applied_slot]
    if best is not None and all(slot <= snapshot_header(best.data).next_slot for _, slot in living):
        return best
    if not living:
        why = "No replica of {name!r} is alive and has any state"
        if old.generation and records.find_view(old) is None:
            why = "A recovery of the ensemble {name!r} from a backup has not finished"
        raise ConfigurationError(f"{why.format(name=old.name)}: give source=, a backup's file.")
    index, data = _state_of_any(old, living, until_s)
    return _RecoveredState(data, f"replica {index}")


def _rescued_states(old: Plan) -> list[_RecoveredState]:
    """Return the state that an interrupted recovery has kept, if there is one."""
    if old.rescued is None:
        return []
    if not Path(old.rescued.path).is_file():
        raise ConfigurationError(
            f"A recovery of the ensemble {old.name!r} has not finished, and its state is in {old.rescued}, which is "
            f"not on this machine. Call recover() there, or copy the file and give its path as source=."
        )
    data = read_file(Path(old.rescued.path))[1]
    return [_RecoveredState(data, f"what an earlier recovery had kept in {old.rescued}", old.rescued)]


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
            states.append(_RecoveredState(data, f"replica {replica.index}, which has left"))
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
