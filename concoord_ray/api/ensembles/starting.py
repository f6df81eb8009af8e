"""Implement ``init``: start an ensemble on Ray, or attach to the running one.

``init`` is idempotent, and several processes may call it at once. They agree on one *run* (a start-to-stop lifetime of
the ensemble) and its ``Plan`` (id, secret and settings) by compare-and-swap in Ray's GCS. Actors are created only if
absent, and one put-if-absent decides the first view. So exactly one ensemble results, even if some of the processes die
half-way. If the start is abandoned, each process stops the actors that it started.

Clusters may share an *archive* in object storage. One cluster owns it and runs the ensemble, and the others are its
*guests*. ``desired`` is the role that the user wants for this cluster: ``OWN``, ``STAND_BY`` (take over if the owner
stops) or ``CALL`` (only a client). A *release* is a version of this package. ``config`` applies to a new run, and an
existing run must agree with the explicit settings, ``given``. ``needs_state`` forbids starting an empty ensemble.
"""

from __future__ import annotations

import functools
import logging
import time
import uuid
from collections.abc import Mapping
from typing import Any, NamedTuple

from concoord_ray.api.ensembles.closed_ports import find_closed_ports
from concoord_ray.api.ensembles.health import await_leader_reply
from concoord_ray.api.ensembles.status_warnings import refuse_untested_python, version_notices
from concoord_ray.api.ensembles.update_from_disks import UpdateFromDisks
from concoord_ray.api.outgoing_calls import adopt_calls
from concoord_ray.config import Config
from concoord_ray.errors import ConfigurationError, NoSuchObject, QuorumLost, SessionExpired
from concoord_ray.errors.advice import advise
from concoord_ray.on_ray.caller.ensemble_connection import connection_to
from concoord_ray.on_ray.cluster import environment, member_requests, named_actors
from concoord_ray.on_ray.cluster.dispatchers import has_starter
from concoord_ray.on_ray.cluster.ended_jobs import report_previous_clusters
from concoord_ray.on_ray.cluster.initial_snapshot import retry_missing_code
from concoord_ray.on_ray.cluster.members import build, check_disks, destroy
from concoord_ray.on_ray.cluster.records import gcs, gcs_entries, run_plan
from concoord_ray.on_ray.cluster.records.gcs import NameRecord, Run
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.on_ray.cluster.records.settings import check_agreement, for_restart, read_switch, with_environment
from concoord_ray.on_ray.handover import desired_state
from concoord_ray.on_ray.handover.driver_exit import watch_exit
from concoord_ray.on_ray.handover.new_runs import first_run
from concoord_ray.on_ray.handover.observer import find_stopped
from concoord_ray.protocol.fencing_tokens import next_generation
from concoord_ray.protocol.version_compatibility import RELEASE
from concoord_ray.storage.archive.bucket import retrying_until
from concoord_ray.storage.archive.ownership import DesiredState

logger = logging.getLogger(__name__)

_POLL_INTERVAL_S = 0.1
#: After waiting this long for a leader, ``init`` logs why there is no leader.
_LEADERLESS_S = 10.0
#: An implicit start waits this long for a stopping run to end. It equals the default timeout of ``init``.
_END_TIMEOUT_S = 120.0


def check_hides_no_state(name: str, given: Mapping[str, Any], saved_in: dict[str, str]) -> None:
    """Raise ConfigurationError if an implicit start on first use would hide saved state behind an empty ensemble.

    ``given`` holds the settings from the caller's environment, and ``saved_in`` where its last run saved its state.
    """
    given = with_environment(given)  # Through Ray Client, the cluster's variables count too.
    if "archive" in given:  # The start will restore whatever the archive has.
        return
    if _await_end(name, time.monotonic() + _END_TIMEOUT_S).run is not None:  # It was recovered or started meanwhile.
        return
    if (archive := gcs_entries.find_departure(name)) is not None:  # The archive through which the ensemble left.
        raise ConfigurationError(
            f"The ensemble {name!r} has moved to a cluster that this one cannot call. When that cluster has ended, "
            f"{advise('init', name, archive=archive)} brings it back. Without the archive, init starts an empty one."
        )
    saved_in = gcs_entries.find_saved_in(name) or saved_in
    if saved_in and "storage" not in given:  # With ``storage``, the start finds the state on the disks.
        raise ConfigurationError(
            f"The ensemble {name!r} is not running, and its last run has saved its state. To go on with that state, "
            f"call {advise('init', name, **saved_in)}. To start an empty ensemble, call {advise('init', name)}."
        )


def start_and_await_leader(
    name: str,
    config: Config,
    given: Mapping[str, Any],
    desired: DesiredState | None,
    until_s: float,
    *,
    needs_state: bool,
) -> Plan:
    """Start the ensemble unless it is running, wait for its leader, run the post-start checks, and return its plan."""
    is_start = gcs.find_plan(name) is None
    if is_start:
        refuse_untested_python()
    with retrying_until(until_s):
        plan = _await_serving_run(name, config, given, desired, until_s, needs_state=needs_state)
    # In state from disks, jobs of earlier Ray clusters may still hold handles that keep unnamed objects alive, so
    # report that those jobs have ended. With an archive that is unsafe, since another cluster may be alive as a guest.
    # Every process reports until the start is marked complete (``has_starter``), as the first process may have died.
    if plan.config.storage and not plan.config.archive and not has_starter(name):
        report_previous_clusters(plan)
    if desired is DesiredState.OWN and (run := gcs.find_run(plan)) is not None and run.way_back:
        _warn_once(run.way_back)  # How to roll back, if this take-over replaced an older release.
    warnings = version_notices()
    if is_start:
        warnings += find_closed_ports(plan)
    for warning in warnings:
        _warn_once(warning)
    # Resume objects that were quarantined for missing code, which the restarted members may now have.
    if is_start and plan.config.storage and not gcs.is_guest(plan):
        retry_missing_code(connection_to(name).client)
    if is_start:
        adopt_calls(name)  # Marks the start as complete, and lets restored objects submit their Ray calls again.
    return plan


def _await_serving_run(
    name: str,
    config: Config,
    given: Mapping[str, Any],
    desired: DesiredState | None,
    until_s: float,
    *,
    needs_state: bool,
) -> Plan:
    """Start or find a run, and wait for its leader. Start over if the run is replaced before the leader replies."""
    while True:
        plan = _start(name, config, given, desired, until_s, needs_state=needs_state)
        if plan is None:  # The run was stopped, or another release is still starting it.
            continue
        try:
            _await_leader(plan, until_s)
        except (NoSuchObject, QuorumLost, SessionExpired):
            # A guest that loses its owner starts a successor run, which old clients cannot use. Wait for that instead.
            was_replaced = gcs.find_current(plan) is not None and gcs.find_for_clients(plan) is None
            if not was_replaced:
                raise
        else:
            return plan


class _Claim(NamedTuple):
    """The run that is recorded under an ensemble's name in the GCS, as found or created by one ``init`` call."""

    run: Run
    #: Whether this process recorded the run. Only that process abandons the run if the start fails.
    is_ours: bool
    #: Set if the run starts from data that the previous release left on the disks.
    update: UpdateFromDisks | None = None


def _start(
    name: str,
    config: Config,
    given: Mapping[str, Any],
    desired: DesiredState | None,
    until_s: float,
    *,
    needs_state: bool,
) -> Plan | None:
    """Start the ensemble unless it is running, and return its ``Plan`` once all of its actors run.

    Return None if the caller must retry: the run was stopped meanwhile, or another release is still starting it.
    """
    default_role = DesiredState.CALL if read_switch("takeover") is False else None  # From ``CONCOORD_TAKEOVER``.
    claim = None  # Becomes the run in the GCS, and whether this process recorded it.
    while claim is None:
        claim = _claim_name(name, config, given, desired, default_role, until_s, needs_state=needs_state)
    run = claim.run
    if run.release != RELEASE:
        return _attach_to_other_release(run, desired, until_s)
    if run.ownership is not None:  # With an archive, a controller actor starts the members; ``settle`` waits.
        watch_exit()  # Flush the archive before this driver exits.
        return desired_state.settle(run.plan, desired or default_role, until_s, is_ours=claim.is_ours)
    if gcs.is_running(run.plan):
        environment.reconciler_of(run.plan, until_s)  # Recreates the actor that repairs members, if missing.
    else:
        _start_members(claim, until_s)
    return run.plan


def _claim_name(
    name: str,
    config: Config,
    given: Mapping[str, Any],
    desired: DesiredState | None,
    default_role: DesiredState | None,
    until_s: float,
    *,
    needs_state: bool,
) -> _Claim | None:
    """Find the run recorded under ``name``, or else record a new run. Return None if another process won the race."""
    record = _await_end(name, until_s)  # Waits while a previous run is stopping.
    if record.run is not None:
        check_agreement(record.run, given)
        _check_has_archive(record.run, desired)
        return _Claim(record.run, is_ours=False)
    run = _first_run(name, config, given, desired or default_role or DesiredState.STAND_BY, until_s)
    if run is None:
        return None
    # A run has state if it comes from a recovery or an archive (not ``is_first``), or from the disks (it has a view).
    is_empty = run.plan.is_first and run.view is None
    if needs_state and is_empty:
        if gcs.find_plan(name) is not None:  # A concurrent start has cut the search for data short.
            return None
        raise ConfigurationError(
            f"The nodes with the data of {name!r} have left the cluster during its start, so nothing was started. "
            f"Start Ray on them again, and then repeat the command."
        )
    update = None
    if run.release != RELEASE:  # The data on the disks was written by another release.
        update = UpdateFromDisks(run.plan, until_s)
        run = update.run
    _check_has_archive(run, desired)  # Only an ensemble with an archive supports ``OWN`` and ``CALL``.
    if not gcs.propose(run, record):  # The compare-and-swap.
        return None
    gcs_entries.set_departure(name, None)  # Clear any record that the ensemble has moved to another cluster.
    return _Claim(run, is_ours=True, update=update)


def _check_has_archive(run: Run, desired: DesiredState | None) -> None:
    """Raise ConfigurationError if the user asks for a role that needs an archive, and the run has no archive."""
    if desired in (DesiredState.CALL, DesiredState.OWN) and run.ownership is None:
        request = "take_over()" if desired is DesiredState.OWN else "takeover=False"
        raise ConfigurationError(
            f"{request} is for clusters that share an archive, and {run.plan.name!r} has no archive=."
        )


def _start_members(claim: _Claim, until_s: float) -> None:
    """Start the members of a run without an archive. On failure, remove the run if this process recorded it."""
    plan = claim.run.plan
    try:
        if claim.update is None:
            build(plan, until_s)
        else:  # The run starts from data that the previous release left on the disks.
            claim.update.build(until_s)
    except BaseException:
        if claim.is_ours and gcs.abandon_start(plan):  # False if another process has completed the start.
            destroy(plan)
        raise


def _await_end(name: str, until_s: float) -> NameRecord:
    """Return the GCS record for an ensemble's name. If that ensemble is being stopped, first wait until it is gone."""
    while True:
        record = gcs.find_record(name)
        is_stopping = record.is_ending or (record.run is not None and record.run.is_leaving)
        if not is_stopping:
            return record
        if time.monotonic() > until_s:
            raise _still_stopping_error(name, record.plan)
        time.sleep(_POLL_INTERVAL_S)


def _still_stopping_error(name: str, plan: Plan | None) -> ConfigurationError:
    """Return the error for a timeout while the previous run is stopping, with advice on finishing the stop."""
    if plan is not None and plan.rescued is not None:  # The directory where a recovery has saved the state.
        return ConfigurationError(
            f"The ensemble {name!r} is being stopped for a recovery, which has not finished. Its state is in "
            f"{plan.rescued}. If whoever recovers it has died, call {advise('recover', name)} there; or "
            f"{advise('shutdown', name)}, if that state is not needed."
        )
    return ConfigurationError(
        f"The ensemble {name!r} is being stopped, and is not gone yet. If whoever stops it has died, call "
        f"{advise('shutdown', name)} again."
    )


def _first_run(
    name: str, config: Config, given: Mapping[str, Any], desired: DesiredState, until_s: float
) -> Run | None:
    """Return the run to start, with its initial state, or None if another process has started a run meanwhile.

    The state comes from the archive if there is one, or else from the nodes' disks, or else it is empty.
    """
    if config.archive:
        return first_run(name, config, given, desired, until_s)  # Plans the run from the archive.
    if (run := find_stopped(name, config, until_s)) is None:  # No node's disk has data of a stopped run.
        return Run(Plan(name, uuid.uuid4().hex, run_plan.new_secret(), config, next_generation(time.time())))
    run = for_restart(run, given)  # Applies the settings that may change on a restart.
    if run.plan.config.archive:  # The data on the disks names an archive, which may hold newer state.
        return first_run(name, run.plan.config, given, desired, until_s)
    if run.has_ended:  # The disks' state is final: its run went on to hand over to an archive.
        raise ConfigurationError(
            f"The ensemble {name!r} in {config.storage} has handed its state over to an archive. Give that archive= "
            f"(--archive). To go on without it, and lose all calls since the hand-over, call "
            f"{advise('recover', name, storage=config.storage, archive='', force=True)}."
        )
    return run


def _attach_to_other_release(run: Run, desired: DesiredState | None, until_s: float) -> Plan | None:
    """Attach to a run of another release, which this process must not start or change. None means: poll again."""
    would_take_archive = desired is DesiredState.OWN and run.is_guest
    would_start_members = desired is DesiredState.STAND_BY and not run.has_members
    if would_take_archive or would_start_members:  # Both would change the run, so this raises OtherVersion.
        gcs.check_same_release(run.plan.name, "Taking over")
    if run.phase is gcs.Phase.RUNNING or run.is_guest:  # A guest's run stays ``STARTING`` until it takes over.
        return run.plan
    if time.monotonic() > until_s:  # The check raises OtherVersion.
        gcs.check_same_release(run.plan.name, "Another process has begun a start, and finishing it")
    time.sleep(_POLL_INTERVAL_S)
    return None


def _await_leader(plan: Plan, until_s: float) -> None:
    """Wait until the leader serves a new request. Fail early on disk faults or closed ports, and log a long wait."""
    client = connection_to(plan.name, plan.ensemble, plan.clients_id).client
    logged = ""  # The last logged error, so that it is not repeated.
    faults: dict[named_actors.Key, str] = {}
    while True:
        left_s = until_s - time.monotonic()
        timeout_s = min(_LEADERLESS_S, max(1.0, left_s))
        try:
            client.wait_until_open(timeout_s)  # The session may be open from earlier, so also make a new read.
            await_leader_reply(client, timeout_s)
        except QuorumLost as error:
            members = [] if gcs.is_guest(plan) else gcs.members_of(plan)  # A guest's own members are standbys.
            # Accumulate the faults: a member with a full disk keeps restarting, so one poll may miss its fault.
            described = member_requests.describe(plan, members)
            faults |= described.faults
            faults |= {member: f"{each.data_fault}." for member, each in described.reports.items() if each.data_fault}
            check_disks(plan, members, faults)
            if closed := find_closed_ports(plan):
                raise ConfigurationError(f"The ensemble {plan.name!r} does not answer: {' '.join(closed)}") from None
            if left_s <= _LEADERLESS_S or client.is_gone:  # Out of time, or the ensemble was shut down.
                raise
            if str(error) != logged:
                logged = str(error)
                logger.warning("still waiting, for %.0f s at most: %s", until_s - time.monotonic(), logged)
            time.sleep(_POLL_INTERVAL_S)
        else:
            return


@functools.cache
def _warn_once(text: str) -> None:
    logger.warning("%s", text)
