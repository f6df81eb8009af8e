"""Implement ``recover``: replace an ensemble by a new one that starts from surviving state, a backup or an archive.

``saved_state.recovery_state`` chooses the state. If stopping the old ensemble would destroy that state, it is first
*rescued* to a local directory (``saved_state.rescue_directory``). An *archive* is a copy in object storage, which one
*run* (a set of members, from start to stop) at a time *claims* for writing. A ``Plan`` holds a run's identity and
settings, including the *generation* from which its fencing tokens count up. ``storage`` is a directory on each node.

The ensemble's name in Ray's GCS passes directly from the old ensemble to the new one. Until the first view is decided,
only the recovery can start the members, and callers of ``init`` wait. After an interruption the name stays taken, so
that no empty ensemble starts in its place, and the next ``recover`` resumes the work.
"""

from __future__ import annotations

import logging
import secrets
import time
from collections.abc import Mapping
from datetime import datetime
from pathlib import Path
from typing import Any

import msgspec
import ray

from concoord_ray.api.ensembles.ensemble import Ensemble, flush
from concoord_ray.api.ensembles.health import gather_status
from concoord_ray.api.ensembles.replica_snapshots import replicas_to_ask
from concoord_ray.api.ensembles.status_warnings import refuse_untested_python
from concoord_ray.api.names import check_name, or_default
from concoord_ray.api.outgoing_calls import adopt_calls
from concoord_ray.api.saved_state.recovery_state import (
    RecoveredState,
    archive_if_further,
    earlier_state,
    furthest_state,
    state_on_disks,
)
from concoord_ray.api.saved_state.rescue_directory import naming_rescue_directory, rescue
from concoord_ray.api.saved_state.restore_sources import checked_time, default_source
from concoord_ray.config import Config
from concoord_ray.errors import (
    ConcoordError,
    ConfigurationError,
    OtherVersion,
)
from concoord_ray.inputs.durations import Duration, as_seconds
from concoord_ray.on_ray.caller.ensemble_connection import check_has_members, connection_to, detach
from concoord_ray.on_ray.caller.ray_start import start_or_join_ray
from concoord_ray.on_ray.cluster import member_requests
from concoord_ray.on_ray.cluster.initial_snapshot import (
    Restored,
    check_retained_calls,
    last_token_of,
    replay_log,
    retry_missing_code,
)
from concoord_ray.on_ray.cluster.members import await_nodes, build, destroy
from concoord_ray.on_ray.cluster.node_disks.start_from_disks import await_release
from concoord_ray.on_ray.cluster.node_disks.state_on_disks import find_replaced
from concoord_ray.on_ray.cluster.placement import ray_nodes
from concoord_ray.on_ray.cluster.progress import OnProgress, ignore_progress
from concoord_ray.on_ray.cluster.records import gcs, run_plan
from concoord_ray.on_ray.cluster.records.gcs import Run
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.on_ray.cluster.records.settings import config_of, with_environment
from concoord_ray.on_ray.handover.controller import Controller, wake_controller
from concoord_ray.on_ray.handover.driver_exit import watch_exit
from concoord_ray.on_ray.handover.new_runs import recovery_run
from concoord_ray.paxos.membership import Size
from concoord_ray.protocol.batches import RULES_VERSION
from concoord_ray.protocol.fencing_tokens import next_generation
from concoord_ray.protocol.lineage import recovered_id
from concoord_ray.protocol.saved_state import EarlierState, SavedState
from concoord_ray.storage.archive.bucket import retrying_until

logger = logging.getLogger(__name__)

#: An ensemble counts as lost only if it stays unhealthy for this many election timeouts.
_GRACE_ELECTIONS = 3
_POLL_INTERVAL_S = 0.1
#: How long a recovery waits for the old ensemble to flush its last calls to the archive.
_LAST_FLUSH_S = 20.0


def recover(
    ensemble: str | None = None,
    *,
    source: str | Path | None = None,
    at: datetime | None = None,
    force: bool = False,
    timeout_s: Duration = 120.0,
    progress: OnProgress = ignore_progress,
    **settings: Any,
) -> Ensemble:
    """Rebuild an ensemble after it has lost its quorum, or roll it back to a backup or an earlier time.

    Recovery never happens automatically, because **calls that were acknowledged after the recovered state are lost**. A
    warning gives the slot and time at which that state ends.

    Without ``source`` and ``at``, it uses the most recent state found in a replica's memory, on any node's disk, or in
    the archive. After a ``shutdown``, or on a new cluster, pass ``storage=`` so that the disks are found. A single disk
    has everything after a clean stop, and all but the last seconds after a crash.

    The old ensemble is stopped, and its ``storage`` stays on disk. All sessions end and release their locks. Each
    process gets one SessionExpired, after which its handles work again. New fencing tokens are higher than all earlier
    tokens. With ``source`` or ``at``, the objects' calls to Ray tasks and actors are held back until ``resume``.

    If the recovery is interrupted by ``timeout_s`` or by the death of this process, call ``recover`` again. A state
    that was rescued from a replica's memory is kept in a local directory, which error messages name, and which the next
    ``recover`` on the same machine finds.

    Args:
        ensemble: The ensemble's name. Defaults to ``$CONCOORD_ENSEMBLE``, or else to "default".
        source: The file or URL of a backup, the URL of an archive, or the directory of one replica. It is only read.
        at: The point in time to return to, in the archive at ``source`` or else in the ensemble's own archive. A naive
            datetime is local time.
        force: Whether to roll back even a healthy ensemble, or to go on although a node that may have a later state
            does not answer. A warning then says what is lost.
        timeout_s: The maximum time to wait, in seconds.
        progress: A callback for progress reports, called as ``progress(step, done, total)``. ``step`` is a description,
            and ``total`` is 0 while it is unknown.
        **settings: The settings to change, as for ``init``. The others keep their values. So the new ensemble writes to
            the old ensemble's archive, if it had one, and that archive keeps its history.

    Returns:
        The recovered ensemble.

    Raises:
        ConfigurationError: If no state is left to recover from, if the ensemble needs no recovery, or if a live node
            does not answer.
        StorageError: If the source is damaged or unreadable. Nothing has been stopped.
        OtherVersion: If the source can only be read by an earlier release of this package.

    Examples:
        ```py
        concoord.recover()  # From what is left of an ensemble that has lost too many members.
        concoord.recover(source="monday.backup")  # Or from a backup.
        ```
    """
    check_has_members("recover()")
    refuse_untested_python()
    name = or_default(ensemble)
    check_name(name)
    given = with_environment(settings)
    wall_ns = checked_time(at)
    if not ray.is_initialized():
        start_or_join_ray()
    ray_nodes.check_is_in_cluster("recover()")
    until_s = time.monotonic() + as_seconds(timeout_s)
    gcs.check_same_release(name, "recover()")
    old = gcs.find_plan(name)
    if source is None and at is not None:
        source = default_source(name, given.get("archive") or ("" if old is None else old.config.archive))
    is_healthy = old is not None and _is_healthy(old)
    with retrying_until(until_s):
        if source is not None:
            state = earlier_state(name, old if is_healthy else None, source, wall_ns, progress, force=force)
        elif old is None:
            if storage := given.get("storage", ""):
                await_release(storage, name, until_s)
            state = state_on_disks(name, storage, force=force)
        elif is_healthy:
            raise ConfigurationError(f"The ensemble {name!r} has a majority and a leader: there is nothing to recover.")
        else:
            state = furthest_state(old, until_s, force=force)
        return _recover_from(
            state, name, old, given, until_s, progress, has_source=source is not None, is_healthy=is_healthy
        )


def _recover_from(
    state: RecoveredState,
    name: str,
    old: Plan | None,
    given: Mapping[str, Any],
    until_s: float,
    progress: OnProgress,
    *,
    has_source: bool,
    is_healthy: bool,
) -> Ensemble:
    """Replace the ``old`` ensemble, if any, by a new one that begins with ``state`` and the ``given`` settings.

    ``has_source`` means that the user chose ``state``, to roll back. Otherwise a configured archive's state wins if it
    is more recent. With ``is_healthy``, ``old`` first archives its last calls, so that the rollback can be undone.
    """
    earlier_config = state.saved.config if old is None else old.config
    config = msgspec.structs.replace(earlier_config or config_of(), **given)
    await_nodes(name, config, Size(config.acceptors, config.replicas), until_s)
    if config.storage and old is None and has_source:  # Another cluster may still be writing there.
        await_release(config.storage, name, until_s)  # Wait until no process has these directories locked.
    # ``replaced`` has the ids of earlier ensembles with data on the disks, which a later restart must ignore.
    disks_generation, replaced = find_replaced(config.storage, name) if config.storage else (0, ())
    if config.archive and not has_source:
        generation = disks_generation if old is None else old.generation
        state = archive_if_further(name, config.archive, state, generation, progress)
    check_retained_calls(state.saved, state.origin)
    if old is not None:
        state = _with_older_log_replayed(state, old, until_s, progress)
    loss = _describe_loss(old, state.saved) if old is not None and has_source else ""

    # Up to here nothing has changed.
    plan = _new_plan(name, config, old, state, disks_generation, replaced)
    run = recovery_run(plan, old, until_s) if config.archive else Run(plan)
    if old is not None and is_healthy and old.config.archive:
        _archive_last_calls(name)
    # After a rollback, objects could submit Ray tasks twice. ``EarlierState`` suspends such calls until ``resume``.
    saved = EarlierState(*msgspec.structs.astuple(state.saved)) if has_source else state.saved
    try:
        with naming_rescue_directory(plan):
            restored = _replace_ensemble(run, old, saved, until_s, progress)
    except OtherVersion:  # The replay was refused, and no second attempt would differ.
        if old is None and gcs.abandon_start(run.plan):
            destroy(run.plan)
        raise
    adopt_calls(name)  # Start the dispatcher actors, which submit the objects' Ray calls.

    if old is None and not (config.storage or config.archive):  # A backup does not have the settings.
        logger.warning("%r was given no storage= or archive=, so its objects end with this cluster.", name)
    text = "%r was recovered from %s, as it was at %s: whatever was acknowledged after that is lost%s."
    logger.warning(text, name, state.origin, restored.end, loss)
    if state.archived is not None and not config.archive:
        logger.warning("%r writes to no archive, because recover() was given no archive=.", name)
    return Ensemble(plan)


def _with_older_log_replayed(state: RecoveredState, old: Plan, until_s: float, progress: OnProgress) -> RecoveredState:
    """Replay an earlier release's log on a replica of ``old``, if one lives, so that a refusal stops nothing."""
    if state.saved.rules_version == RULES_VERSION or not (replicas := replicas_to_ask(gather_status(old))):
        return state
    snapshot = replay_log(old, replicas[0].index, state.saved, until_s, progress)
    return state._replace(saved=msgspec.structs.replace(state.saved, snapshot=snapshot, values=()))


def _new_plan(
    name: str, config: Config, old: Plan | None, state: RecoveredState, disks_generation: int, replaced: tuple[str, ...]
) -> Plan:
    """Return the plan of the recovered ensemble. First rescue its state if stopping ``old`` would destroy the state.

    ``replaced`` lists the earlier ensembles with data on the nodes' disks, which a later restart must ignore.
    ``disks_generation`` is their highest generation.
    """
    # Fencing tokens count up from the generation, so they must start above all that an earlier run may have issued.
    earlier = [0 if run is None else run.generation for run in (old, state.archived)]
    generation = next_generation(time.time(), (disks_generation, *earlier), _last_token(old, state.saved))
    rescued = rescue(old, state.saved) if old is not None and state.needs_rescue else state.rescued
    return Plan(
        name=name,
        ensemble=recovered_id(state.saved.ensemble, secrets.token_hex(16)),  # Shares a prefix, so old handles work.
        secret=run_plan.new_secret(),
        config=config,
        generation=generation,
        rescued=rescued,
        replaced=replaced,
        is_first=False,  # The ensemble does not start empty.
    )


def _archive_last_calls(name: str) -> None:
    """Try to flush the ensemble that a recovery replaces, so that a later recovery can undo this one."""
    try:
        flush(name, timeout_s=_LAST_FLUSH_S)
    except ConcoordError as error:
        logger.warning("the archive may lack the last calls that this recovery undoes: %s", error)


def _replace_ensemble(run: Run, old: Plan | None, saved: SavedState, until_s: float, progress: OnProgress) -> Restored:
    """Stop the ``old`` ensemble, if any, start ``run`` from ``saved``, and wait until the new ensemble serves.

    With an archive, a ``Controller`` claims it and starts the members. That first step runs in this process, which has
    ``saved``. A controller actor then manages the claim. Returns the state from which the run has started.
    """
    plan = run.plan
    detach(plan.name, plan.ensemble)  # Close this process's connection to the old ensemble.
    if old is not None:  # Record the rescue directory in the old plan too, in case this process dies half-way.
        destroy(msgspec.structs.replace(old, rescued=plan.rescued), run)
    record = gcs.find_record(plan.name)
    is_ours = record.plan is not None and record.plan.run_id == plan.run_id  # ``destroy`` passes the name to ``run``.
    if not is_ours and not gcs.propose(run, record):  # A compare-and-swap on the name's record.
        raise ConfigurationError(
            f"Somebody else has just started or recovered an ensemble called {plan.name!r}. Look at it first."
        )
    if plan.config.archive:
        watch_exit()  # Flush the archive when this driver exits.
        restored = Controller(plan, saved, progress).claim(until_s)
    else:
        restored = build(plan, until_s, saved, progress)
        if restored is not None and restored.has_quarantines:  # The new run may have code that the old run lacked.
            retry_missing_code(connection_to(plan.name, plan.ensemble).client)
    if restored is None:
        raise ConfigurationError(f"The ensemble {plan.name!r} was stopped while it was being recovered.")
    if plan.config.archive:
        wake_controller(plan)
    client = connection_to(plan.name, plan.ensemble, plan.clients_id).client
    client.wait_until_open(max(1.0, until_s - time.monotonic()))
    return restored


def _is_healthy(plan: Plan) -> bool:
    """Return whether a run has a majority and a leader, or gets them soon. A run that is being stopped is not healthy.

    A recovery may lose acknowledged calls, so ``recover`` replaces a healthy run only if forced. The status is polled
    for a few election timeouts, because a healthy run looks lost during an election, or if a member answers late.
    """
    if gcs.find_record(plan.name).is_ending:
        return False
    until_s = time.monotonic() + _GRACE_ELECTIONS * plan.config.election_timeout_s
    while not gather_status(plan).is_healthy:
        if time.monotonic() >= until_s:
            return False
        time.sleep(_POLL_INTERVAL_S)
    return True


def _last_token(old: Plan | None, saved: SavedState) -> int:
    """Return the highest fencing token known to ``saved`` or to any replica of the ``old`` ensemble.

    This also proves, before anything is stopped, that the snapshot can be read.
    """
    reports = () if old is None else member_requests.describe(old, gcs.members_of(old)).reports.values()
    return max([last_token_of(saved), *(report.last_token for report in reports)])


def _describe_loss(old: Plan, saved: SavedState) -> str:
    """Return the part of the warning that says how many slots the ``old`` ensemble had applied beyond ``saved``."""
    reached = max((replica.applied_slot or 0 for replica in gather_status(old).replicas if replica.alive), default=0)
    if reached == 0:
        return ""
    if saved.ensemble != old.ensemble:
        return f"; the ensemble that it replaces, which is not the one of the source, was at slot {reached}"
    return f"; the ensemble that it replaces was {max(0, reached - saved.next_slot)} slots further, at slot {reached}"
