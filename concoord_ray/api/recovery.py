"""Back up an ensemble, start it again from what is left or from the past, and bring one object back.

``recover`` stops the old ensemble, and until the new one runs, its state may exist only in this process. So the state
is first written to a rescue directory. Every later error names it, and until the new ensemble runs, the ``Plan``
records of both ensembles name it too (``Plan.rescued``).

The ensemble's name in Ray's GCS passes directly from the old ensemble to the new one. Until the first view is decided,
only the recovery can start its members, and callers of ``init`` wait. After an interruption the name stays taken, so
that no empty ensemble begins in its place; the next ``recover`` continues from there.
"""

from __future__ import annotations

import logging
import secrets
import shutil
import socket
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime
from difflib import get_close_matches
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import ray

from concoord_ray.api.ensemble import Ensemble, check_name, flush, full_name, linked, or_default, status
from concoord_ray.api.handle import Handle
from concoord_ray.api.health import EnsembleStatus, MemberStatus, gather_status
from concoord_ray.api.resizing import shut_down_error
from concoord_ray.api.restore_sources import backup_writer, checked_source, checked_time, read_source
from concoord_ray.archive.chain import Chain, time_text
from concoord_ray.archive.manifest import NO_STATE, RunInfo
from concoord_ray.client.call_sites import own_site
from concoord_ray.client_on_ray.ensemble_connection import check_has_members, connection_to, detach
from concoord_ray.cluster import actors, gcs
from concoord_ray.cluster.gcs import Plan, Rescued, Run
from concoord_ray.cluster.initial_snapshot import (
    OnProgress,
    Restored,
    check_kept_calls,
    replayed,
    retry_missing_code,
    step,
    unloaded,
    unobserved,
)
from concoord_ray.cluster.members import await_nodes, build, destroy
from concoord_ray.cluster.settings import config_of, with_environment
from concoord_ray.cluster.start_from_disks import find_in_temp_dirs, find_replaced, find_saved
from concoord_ray.config import Config
from concoord_ray.disk.files import machine_faults, make_directory, snapshot_path, write_file
from concoord_ray.disk.log_files import LogFiles
from concoord_ray.errors import (
    CallTimeout,
    ConcoordError,
    ConfigurationError,
    FrameTooLarge,
    NoSuchObject,
    ObjectExists,
    Quarantined,
    QuorumLost,
)
from concoord_ray.handover.controller import Controller, recovery_run, wake_controller
from concoord_ray.handover.driver_exit import watch_exit
from concoord_ray.paxos.membership import Size
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.commands import ListObjects, Lookup, ObjectInfo, Reinstate, Resume
from concoord_ray.protocol.decoding import decode_outline
from concoord_ray.protocol.family_keys import home_of, split_name
from concoord_ray.protocol.fencing_tokens import next_generation
from concoord_ray.protocol.lineage import recovered_id
from concoord_ray.protocol.log_segments import Segment
from concoord_ray.protocol.saved_state import SavedState
from concoord_ray.protocol.snapshots import SnapshotFailed
from concoord_ray.protocol.snapshots import header as snapshot_header

logger = logging.getLogger(__name__)

#: Timeout for fetching the state of a replica that has left the view because of a fault.
_FAULTY_ANSWERS_S = 10.0
#: An ensemble counts as lost only if it stays unhealthy for this many election timeouts.
_PATIENCE_ELECTIONS = 3
_LOOK_AGAIN_S = 0.1
#: An archive with a greater lag is late. It is also the margin for a comparison of that lag with this machine's clock.
_ARCHIVE_LAG_S = 5.0
#: How long a recovery waits for the old ensemble to flush its last calls to the archive.
_LAST_FLUSH_S = 20.0


class _RecoveredState(NamedTuple):
    """A state to start the new ensemble from."""

    saved: SavedState
    #: Where the state came from, for log messages.
    origin: str
    #: The rescue directory of an earlier recovery, if the state was read from one.
    file: Rescued | None = None
    #: Whether stopping the old ensemble would destroy the state: it is from memory, or from temporary files.
    needs_rescue: bool = False
    #: If the state came from an archive, that archive's last owner.
    archived: RunInfo | None = None


def backup(
    path: str | Path, name: str | None = None, *, timeout_s: float = 120.0, progress: OnProgress = unobserved
) -> int:
    """Write the state of the whole ensemble to a file on this machine, or to a URL, while calls go on.

    A URL names one object, as in ``s3://team/monday``, in any store that ``archive=`` takes. ``progress`` is called
    with three arguments: a description of the current step, the amount done, and the step's total, which is 0 while it
    is unknown.

    The backup includes everything that was acknowledged before this call. Returns the first slot that it does not
    include. The file is written completely or not at all, and has a checksum. Safe to repeat.

    An object that cannot be pickled does not prevent the backup. A warning names it, and a recovery quarantines it.

    Raises ConfigurationError, at once, if a file cannot be written at ``path``; ArchiveUnavailable if the store
    refuses; QuorumLost if there is no leader; SnapshotFailed if a replica cannot take a snapshot, as for lack of
    memory; CallTimeout if no replica returns its state in time.
    """
    check_has_members("backup()")
    write = backup_writer(path)
    name = or_default(name)
    until_s = time.monotonic() + timeout_s
    connection_to(name).client.call(ListObjects(), readonly=True)  # The leader has now applied all earlier calls.
    gcs.check_is_owner(name, "backup()")
    while (found := status(name)).leader is None:  # A busy leader may be too late for one status.
        if time.monotonic() > until_s:
            raise QuorumLost(f"There is no leader in the ensemble {name!r} at the moment. Try again a little later.")
        time.sleep(_LOOK_AGAIN_S)
    # The leader comes last: taking a snapshot would delay its calls.
    asked = sorted(_living(found), key=lambda replica: replica.is_leader)
    # A deposed leader may still report that it leads, and lack the latest slots. So the snapshot must include
    # the highest slot that any replica has applied.
    reached = max(replica.applied_slot or 0 for replica in asked)
    plan = _current_run(connection_to(name).plan).plan
    with step(progress, "Taking a snapshot"):
        _, data = _state_of_any(plan, [(replica.index, reached) for replica in asked], until_s)
    with step(progress, "Writing the backup"):
        write(data)
    head = snapshot_header(data)
    for gap in head.gaps:
        logger.warning("the backup %s does not have the whole state of an object: %s", path, gap)
    return head.next_slot


def recover(
    name: str | None = None,
    *,
    source: str | Path | None = None,
    at: datetime | None = None,
    force: bool = False,
    timeout_s: float = 120.0,
    progress: OnProgress = unobserved,
    **settings: Any,
) -> Ensemble:
    """Start an ensemble again from what is left of it, or from an earlier state. This never happens automatically.

    ``source`` is the file or URL of a backup, the URL of an archive, or the directory of one replica. ``at`` selects
    the state at that time from an archive: from ``source`` if it is given, and otherwise from the ensemble's own
    archive. A time without a zone is local time.

    Without ``source`` and ``at``, the state is the most advanced one in a replica's memory, on any node's disk, or in
    the archive. After a ``shutdown``, or on a new cluster, give ``storage=`` so that the disks are found. One disk has
    everything after an orderly stop, and all but the last seconds after a crash.

    **Calls that were acknowledged after that state are lost**; a warning says at which slot and time it ends. The old
    ensemble is stopped; its data, if it had ``storage``, stay on disk. Old sessions end at once and release what they
    held. Each process gets one SessionExpired, and then its handles work again. Fencing tokens are higher than all
    earlier ones. ``settings`` are as for ``init``; those that are not given stay as they were. The new ensemble writes
    to an archive if the old one did or ``archive=`` is given, and that archive keeps its past. A ``source`` is only
    read. ``progress`` is as for ``backup``.

    Raises ConfigurationError if nothing is left of the ensemble, or if it needs no recovery. ``force=True`` rolls back
    even a healthy ensemble; the warning then says how many slots it loses. Raises StorageError, before anything is
    stopped, if the source is damaged or cannot be read; and OtherVersion if it needs an earlier release.

    If the recovery is interrupted by ``timeout_s`` or by the death of this process, call ``recover`` again. A state
    from a replica's memory is kept in a directory meanwhile. Error messages name that, and the next ``recover`` on the
    same machine finds it.
    """
    check_has_members("recover()")
    check_name(name := or_default(name))
    given = with_environment(settings)
    wall_ns = checked_time(at)
    if not ray.is_initialized():
        ray.init()
    actors.check_is_in_cluster("recover()")
    until_s = time.monotonic() + timeout_s

    # Choose the state.
    gcs.check_own_release(name, "recover()")
    old = gcs.find_plan(name)
    if source is None and at is not None:
        source = _own_archive(name, given.get("archive") or ("" if old is None else old.config.archive))
    is_healthy = old is not None and _is_healthy(old)
    if source is not None:
        last = _earlier_state(name, old if is_healthy else None, source, wall_ns, progress, force=force)
    elif old is None:
        last = _state_on_disks(name, given.get("storage", ""), force=force)
    elif is_healthy:
        raise ConfigurationError(f"The ensemble {name!r} has a majority and a leader: there is nothing to recover.")
    else:
        last = _furthest_state(old, until_s)
    config = msgspec.structs.replace((old.config if old is not None else last.saved.config) or config_of(), **given)
    await_nodes(name, config, Size(config.acceptors, config.replicas), until_s)
    on_disks, replaced = find_replaced(config.storage, name) if config.storage else (0, ())
    if source is None and config.archive:
        last = _archive_if_further(name, config.archive, last, on_disks if old is None else old.generation, progress)
    check_kept_calls(last.saved, last.origin)
    undone = "" if old is None or source is None else _describe_loss(old, last.saved)

    # Replace the old ensemble. Up to here nothing has changed.
    plan = _new_plan(name, config, old, last, on_disks, replaced)
    run = recovery_run(plan, old, until_s) if config.archive else Run(plan)
    if old is not None and is_healthy and old.config.archive:
        _archive_last_calls(name)
    with _naming_rescue_file(plan):
        state = _take_over(run, old, last.saved, until_s, progress)

    text = "%r was recovered from %s, as it was at %s: whatever was acknowledged after that is lost%s."
    logger.warning(text, name, last.origin, state.end, undone)
    if last.archived is not None and not config.archive:
        logger.warning("%r writes to no archive, because recover() was given no archive=.", name)
    return Ensemble(plan)


def restore(
    name: str,
    *,
    at: datetime | None = None,
    to: str | None = None,
    source: str | Path | None = None,
    namespace: str | None = None,
    ensemble: str | None = None,
    timeout_s: float = 120.0,
    progress: OnProgress = unobserved,
) -> Handle[Any]:
    """Add to the running ensemble a copy of the object ``name`` as it was at the time ``at``, and return its handle.

    The copy is a new object called ``to``, by default ``name`` again. It has no holders and no waiters, and timers that
    have come due since ``at`` fire now. If the state is another ensemble's, or from before a recovery, each timer and
    ``ttl`` goes on with the time that it had left. Objects that shared state with it are copied with it, without names.

    The state comes from the ensemble's archive, or from a ``source`` as in ``recover``; a backup needs no ``at``. A
    replica needs memory for a second copy of the whole state meanwhile. ``progress`` is as for ``backup``.

    A family is copied with all its keys. A copy called ``accounts[17]`` becomes the object for that key.

    Raises NoSuchObject if there was no such object then, and ObjectExists if the new name is taken, so a retry is safe.
    Raises Quarantined if the object was quarantined then, or if the copy cannot be loaded. In the second case the copy
    stays, for ``upgrade``, ``resume`` or ``delete``. Raises FrameTooLarge if the copy is larger than
    ``max_frame_bytes``.
    """
    check_has_members("restore()")
    actors.check_is_in_cluster("restore()")
    until_s = time.monotonic() + timeout_s
    wall_ns = checked_time(at)
    name, to = full_name(name, namespace), full_name(name if to is None else to, namespace)
    if at is None and source is None:
        raise ConfigurationError(f"restore({name!r}): give the time as at=, or a backup as source=.")
    connection = connection_to(or_default(ensemble))
    run = _current_run(connection.plan)
    client = connection.client
    plan = run.plan
    gcs.check_own_release(plan.name, "restore()")
    if not run.has_members:
        raise ConfigurationError(
            f"This cluster is only a client of {plan.name!r}, and has no replica that could replay the log. Call "
            f"restore() in a cluster that has members."
        )
    with suppress(NoSuchObject):  # The log checks this too, but only after all the work.
        client.call(Lookup(to), readonly=True)
        raise ObjectExists(f"An object called {to!r} exists. Delete it, or give another name as to=.")
    with suppress(NoSuchObject):
        _check_home(client.call(Lookup(split_name(to)[0]), readonly=True), split_name(to)[1], plan.name)
    source = _own_archive(plan.name, plan.config.archive) if source is None else source
    _flush_if_recent(plan, source, wall_ns)
    saved = read_source(source, plan.name, wall_ns, progress).saved
    if saved.values:  # On a follower if there is one, so that calls are not slowed.
        living = [] if run.is_guest else _living(status(plan.name))  # A guest's own replica 0 is idle.
        replicas = sorted(living, key=lambda replica: replica.is_leader)
        saved = SavedState.of(replayed(plan, replicas[0].index if replicas else 0, saved, until_s, progress))
    with step(progress, "Adding the object"):
        info = client.call(msgspec.structs.replace(_reinstatement(saved, name, to, plan), site=own_site()))
        client.call(Resume(info.object_id))
    return Handle(plan.name, plan.ensemble, linked(info))


def _current_run(plan: Plan) -> Run:
    """Return the run that has this cluster's members now. A connection has the plan of the run in which it began."""
    if (run := gcs.find_current(plan)) is None:
        raise shut_down_error(plan.name)
    return run


def _reinstatement(saved: SavedState, name: str, to: str, plan: Plan) -> Reinstate:
    """Return the command that copies the object ``name`` from ``saved`` into the running state, named ``to``."""
    machine = unloaded(saved)
    then = f"In the state at slot {machine.next_slot} ({time_text(machine.state.wall_ns)})"
    if (info := machine.objects.find(name)) is None:
        similar = get_close_matches(name, [each.name or "" for each in machine.objects.named()])
        advice = f"Did you mean {' or '.join(map(repr, similar))}? If not, choose" if similar else "Choose"
        raise NoSuchObject(f"{then} there is no object called {name!r}. {advice} a time at which it existed.")
    for record in (found := machine.objects.with_keyed(info.object_id))[1:]:
        _check_home(info, record.info.key_text, plan.name)
    groups = dict.fromkeys(record.group for record in found)
    members = {object_id for group in groups for object_id in group.objects}
    if case := next((each for each in machine.quarantined if each.object_id in members), None):
        raise Quarantined(f"{then}, {case} Nothing was restored. Choose a time before that.")
    command = machine.reinstatement(info, to, plan.ensemble)
    most_bytes = plan.config.max_payload_bytes
    if len(command.group) > most_bytes:
        raise FrameTooLarge(
            f"{name!r} has {len(command.group)} bytes, and at most {most_bytes} fit into a command. Nothing was "
            f"changed. Start a second ensemble with recover('other', source=..., at=...), and copy from there."
        )
    return command


def _check_home(family: ObjectInfo, key_text: str, ensemble: str) -> None:
    """Raise ConfigurationError if a copy would give a key of a family in several ensembles a second object."""
    if ensemble in family.ensembles and (home := home_of(key_text, family.ensembles)) != ensemble:
        raise ConfigurationError(f"The key {key_text} of {family.name!r} belongs in {home!r}: restore it there.")


def _new_plan(
    name: str, config: Config, old: Plan | None, last: _RecoveredState, on_disks: int, replaced: tuple[str, ...]
) -> Plan:
    """Return the plan of a recovered ensemble, after rescuing its state if stopping ``old`` would destroy that.

    ``replaced`` are the ensembles whose data are on the nodes' disks, and ``on_disks`` is their highest generation.
    """
    others = (0 if each is None else each.generation for each in (old, last.archived))
    generation = next_generation(time.time(), (on_disks, *others), _last_token(old, last.saved))
    rescued = _rescue(old, last.saved) if old is not None and last.needs_rescue else last.file
    ensemble = recovered_id(last.saved.ensemble, secrets.token_hex(16))
    secret = gcs.new_secret()
    return Plan(name, ensemble, secret, config, generation, rescued=rescued, replaced=replaced, is_first=False)


def _archive_last_calls(name: str) -> None:
    """Try to flush the ensemble that a recovery replaces, so that a later recovery can undo this one."""
    try:
        flush(name, timeout_s=_LAST_FLUSH_S)
    except ConcoordError as error:
        logger.warning("the archive may lack the last calls that this recovery undoes: %s", error)


def _take_over(run: Run, old: Plan | None, saved: SavedState, until_s: float, progress: OnProgress) -> Restored:
    """Stop the ``old`` ensemble, if any, and start ``run`` from ``saved``."""
    plan = run.plan
    detach(plan.name, plan.ensemble)
    if old is not None:  # Its plan names the rescue directory too, for anyone who finds it half stopped.
        destroy(msgspec.structs.replace(old, rescued=plan.rescued), run)
    held = gcs.find_record(plan.name)
    is_ours = held.plan is not None and held.plan.run_id == plan.run_id
    if not is_ours and not gcs.propose(run, held):
        raise ConfigurationError(
            f"Somebody else has just started or recovered an ensemble called {plan.name!r}. Look at it first."
        )
    if plan.config.archive:
        watch_exit()
        state = Controller(plan, saved, progress).claim(until_s)
    else:
        state = build(plan, until_s, saved, progress)
        if state is not None and state.has_quarantines:
            retry_missing_code(connection_to(plan.name, plan.ensemble).client)
    if state is None:
        raise ConfigurationError(f"The ensemble {plan.name!r} was stopped while it was being recovered.")
    if plan.config.archive:
        wake_controller(plan)
    client = connection_to(plan.name, plan.ensemble, plan.clients_id).client
    client.wait_until_open(max(1.0, until_s - time.monotonic()))
    return state


@contextmanager
def _naming_rescue_file(plan: Plan) -> Iterator[None]:
    """Name the plan's rescue directory, if it has one, in any error of the block. Delete it if the block succeeds."""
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


def _rescue(old: Plan, saved: SavedState) -> Rescued:
    """Save the state of an ensemble that is about to be stopped in a rescue directory, laid out as a replica's."""
    storage = Path(old.config.storage) if old.config.storage else None
    with machine_faults(storage or Path(tempfile.gettempdir())):
        if storage is not None and storage.is_dir():
            make_directory(storage / old.name)
            directory = tempfile.mkdtemp(prefix="recovery-", dir=storage / old.name)
        else:  # Also if this machine is not one of those with the data.
            directory = tempfile.mkdtemp(prefix="concoord-recovery-")
    make_directory(path := Path(directory, f"{Role.REPLICA}-rescued"))
    log = LogFiles(path)
    slot = saved.first_slot
    if saved.snapshot:
        write_file(snapshot_path(path, slot), saved.snapshot, ensemble=old.ensemble, slot=slot)
    log.append(Segment(saved.ensemble, slot, saved.values))
    log.sync()
    return Rescued(socket.gethostname(), str(path))


def _discard(rescued: Rescued) -> None:
    try:
        shutil.rmtree(Path(rescued.path).parent)
    except OSError as error:
        logger.warning("%s is not needed any more, and could not be deleted: %s", rescued, error)


def _own_archive(name: str, archive: str) -> str:
    if not archive:
        raise ConfigurationError(f"The ensemble {name!r} has no archive=. Give an archive or a backup as source=.")
    return archive


def _earlier_state(
    name: str, healthy: Plan | None, source: str | Path, wall_ns: int | None, progress: OnProgress, *, force: bool
) -> _RecoveredState:
    """Return the state in ``source`` at the time ``wall_ns``, or its latest state if that is None.

    ``healthy`` is the plan of the running ensemble if that needs no recovery. In that case, raises ConfigurationError
    unless ``force`` is set.
    """
    checked_source(source)
    if healthy is not None:
        if not force:
            raise ConfigurationError(
                f"The ensemble {name!r} is healthy: it has a majority and a leader. All that it has acknowledged since "
                f"the state to recover would be lost. If that is what you want, add force=True, or --force."
            )
        _flush_if_recent(healthy, source, wall_ns)
    return _state_in(source, name, wall_ns, progress)


def _state_in(source: str | Path, name: str, wall_ns: int | None, progress: OnProgress) -> _RecoveredState:
    found = read_source(source, name, wall_ns, progress)
    return _RecoveredState(found.saved, found.origin, archived=found.owner)


def _archive_if_further(
    name: str, archive: str, last: _RecoveredState, generation: int, progress: OnProgress
) -> _RecoveredState:
    """Return the archive's state if it is more advanced than ``last``, and otherwise ``last``.

    The recovered state will supersede the archive's, so the recovery must not start from an older state. If both states
    are of the same ensemble, the one with more slots wins. If they are of different ensembles, the archive wins if the
    run that wrote its last manifest has a generation of at least ``generation``, which is the generation of ``last``.
    """
    manifest = Chain(archive, name).last()
    if manifest is None or manifest.next_slot == NO_STATE:
        return last
    is_same = manifest.owner.ensemble == last.saved.ensemble
    is_further = manifest.next_slot > last.saved.next_slot if is_same else manifest.owner.generation >= generation
    return _state_in(archive, name, None, progress)._replace(file=last.file) if is_further else last


def _flush_if_recent(plan: Plan, source: str | Path, wall_ns: int | None) -> None:
    """Flush the running ensemble's archive if it is the ``source`` and may not reach the time ``wall_ns`` yet.

    A ``wall_ns`` of None stands for the latest state. This machine's clock may differ from the leader's, so it is asked
    only if the archive is late, when a flush may fail.
    """
    if plan.config.archive and checked_source(source) in (plan.config.archive, f"{plan.config.archive}/{plan.name}"):
        lag_s = status(plan.name).archive_lag_s or 0.0
        if wall_ns is None or lag_s <= _ARCHIVE_LAG_S or wall_ns / 1e9 > time.time() - lag_s - _ARCHIVE_LAG_S:
            flush(plan.name)


def _is_healthy(plan: Plan) -> bool:
    """Return whether a run has a majority and a leader, or gets them soon. A run that is being stopped is not healthy.

    The status is polled for a few election timeouts, because a healthy ensemble looks lost during an election, or if a
    member answers late.
    """
    if gcs.find_record(plan.name).is_ending:
        return False
    until_s = time.monotonic() + _PATIENCE_ELECTIONS * plan.config.election_timeout_s
    while not gather_status(plan).is_healthy:
        if time.monotonic() >= until_s:
            return False
        time.sleep(_LOOK_AGAIN_S)
    return True


def _last_token(old: Plan | None, saved: SavedState) -> int:
    """Return the highest fencing token that ``saved`` knows of, or a replica of the ``old`` ensemble.

    This also proves, before anything is stopped, that the snapshot can be read.
    """
    reports = () if old is None else actors.describe(old, actors.members_of(old)).reports.values()
    logged = (decode_outline(value).last_token for value in saved.values[-1:])
    return max([unloaded(saved).state.last_token, *logged, *(each.last_token for each in reports)])


def _describe_loss(old: Plan, saved: SavedState) -> str:
    """Return the part of the warning that says how many slots the ``old`` ensemble had applied beyond ``saved``."""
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
            f"There is no ensemble called {name!r} to recover: {disks}. Otherwise give source=, a backup or an archive."
        )
    if found.can_restart and not force:
        raise ConfigurationError(
            f"The ensemble {name!r} needs no recovery: concoord.init({name!r}, storage={storage!r}) starts it with all "
            f"that it has acknowledged. force=True recovers it all the same, which may lose the last seconds."
        )
    return _RecoveredState(found.saved, found.origin)


def _furthest_state(old: Plan, until_s: float) -> _RecoveredState:
    """Return the most advanced state among live and faulty replicas, their disks, and an earlier recovery's rescue."""
    found = gather_status(old)
    states = [*_states_of_faulty_replicas(old, found, until_s), *_rescued_states(old)]
    if old.config.storage and (on_disk := find_saved(old.config.storage, old.name, old)) is not None:
        states.append(_RecoveredState(on_disk.saved, on_disk.origin))
    best = max(states, key=lambda state: state.saved.next_slot, default=None)
    living = [(replica.index, replica.applied_slot or 0) for replica in _living(found)]
    if further := [(index, slot) for index, slot in living if slot > (0 if best is None else best.saved.next_slot)]:
        index, data = _state_of_any(old, further, until_s)
        best = _RecoveredState(SavedState.of(data), f"replica {index}", needs_rescue=True)
    known = SavedState(old.ensemble) if best is None else best.saved
    if not (old.config.storage or old.rescued) and (saved := find_in_temp_dirs(old, known)).next_slot > known.next_slot:
        return _RecoveredState(saved, "the members' temporary files", needs_rescue=True)
    if best is not None:
        return best
    if old.config.archive and gcs.find_view(old) is not None:
        return _state_in(old.config.archive, old.name, None, unobserved)
    why = "No replica of {name!r} is alive and has any state"
    if not old.is_first and gcs.find_view(old) is None:
        why = "A recovery of the ensemble {name!r} from a backup has not finished"
    raise ConfigurationError(f"{why.format(name=old.name)}: give source=, a backup's file.")


def _rescued_states(old: Plan) -> list[_RecoveredState]:
    """Return a list with the state in the rescue directory of an interrupted recovery; empty if there is none."""
    if old.rescued is None:
        return []
    if not Path(old.rescued.path).is_dir():
        raise ConfigurationError(
            f"A recovery of the ensemble {old.name!r} has not finished, and its state is in {old.rescued}, which is "
            f"not on this machine. Call recover() there, or copy the directory and give its path as source=."
        )
    saved = msgspec.structs.replace(read_source(old.rescued.path, old.name, None, unobserved).saved, config=old.config)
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
            states.append(_RecoveredState(SavedState.of(data), origin, needs_rescue=True))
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
