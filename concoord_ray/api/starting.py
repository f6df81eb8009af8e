"""Start an ensemble on Ray, or attach to the one that runs: the steps of ``init``.

``init`` is idempotent, and several processes may call it at once. They agree on one ``Plan`` (the ensemble's id, secret
and settings) through ``cluster.gcs``, actors are created only if they do not exist, and one put-if-absent decides
the first view. So exactly one ensemble results, even if some of these processes die half-way. If the start is abandoned
meanwhile, each process stops the actors that it has started.
"""

from __future__ import annotations

import functools
import logging
import time
import uuid
from collections.abc import Mapping
from typing import Any

from concoord_ray.api.closed_ports import find_closed_ports
from concoord_ray.api.health import await_answer
from concoord_ray.api.status_warnings import notes_on_ray
from concoord_ray.api.update_from_disks import UpdateFromDisks
from concoord_ray.archive.ownership import DesiredState
from concoord_ray.client_on_ray.ensemble_connection import connection_to
from concoord_ray.cluster import environment, gcs, member_requests, named_actors, run_plan
from concoord_ray.cluster.gcs import NameRecord, Run
from concoord_ray.cluster.initial_snapshot import retry_missing_code
from concoord_ray.cluster.members import build, check_disks, destroy
from concoord_ray.cluster.run_plan import Plan
from concoord_ray.cluster.settings import check_agreement, for_restart, switch
from concoord_ray.config import Config
from concoord_ray.errors import ConfigurationError, NoSuchObject, QuorumLost, SessionExpired
from concoord_ray.handover import desired_state
from concoord_ray.handover.controller import first_run
from concoord_ray.handover.driver_exit import watch_exit
from concoord_ray.handover.observer import find_stopped
from concoord_ray.protocol.fencing_tokens import next_generation
from concoord_ray.protocol.version_compatibility import RELEASE

logger = logging.getLogger(__name__)

_LOOK_AGAIN_S = 0.1
#: After waiting this long for a leader, ``init`` logs why there is none.
_LEADERLESS_S = 10.0


def start_and_await_leader(
    name: str, config: Config, given: Mapping[str, Any], desired: DesiredState | None, until_s: float
) -> Plan:
    """Start the ensemble unless it is running, and return its ``Plan`` once its leader answers.

    ``config`` is for a new ensemble; an existing one must agree with the ``given`` settings. ``desired`` is this
    cluster's part if several share an archive, or None if the user has not chosen one.
    """
    is_start = gcs.find_plan(name) is None
    plan = _await_serving_run(name, config, given, desired, until_s)
    if desired is DesiredState.OWN and (run := gcs.find_run(plan)) is not None and run.way_back:
        _warn_once(run.way_back)
    warnings = notes_on_ray()
    if is_start:
        warnings += find_closed_ports(plan)
    for warning in warnings:
        _warn_once(warning)
    if is_start and plan.config.storage and not gcs.is_guest(plan):  # For other starts, see ``build``.
        retry_missing_code(connection_to(name).client)
    return plan


def _await_serving_run(
    name: str, config: Config, given: Mapping[str, Any], desired: DesiredState | None, until_s: float
) -> Plan:
    """Start or find a run, and wait for its leader. Begin again if the run ends before it has answered."""
    while True:
        plan = _start(name, config, given, desired, until_s)
        if plan is None:
            continue
        try:
            _await_leader(plan, until_s)
        except (NoSuchObject, QuorumLost, SessionExpired):
            # If the archive's owner was lost meanwhile, this cluster has gone on to a new ensemble: wait for that one.
            has_moved_on = gcs.find_current(plan) is not None and gcs.find_for_clients(plan) is None
            if not has_moved_on:
                raise
        else:
            return plan


def _start(
    name: str, config: Config, given: Mapping[str, Any], desired: DesiredState | None, until_s: float
) -> Plan | None:
    """Start the ensemble unless it is running, and return its ``Plan`` once all of its actors run.

    Return None if the caller has to look again: the run was stopped meanwhile, or another release is still starting it.
    """
    by_default = DesiredState.CALL if switch("takeover") is False else None
    while True:
        held = _await_end(name, until_s)
        update = None
        if (run := held.run) is not None:
            check_agreement(run, given)
        elif (run := _first_run(name, config, given, desired or by_default or DesiredState.STAND_BY, until_s)) is None:
            continue
        elif run.release != RELEASE:  # It was found on the disks.
            update = UpdateFromDisks(run.plan, until_s)
            run = update.run
        if desired in (DesiredState.CALL, DesiredState.OWN) and run.ownership is None:
            what = "take_over()" if desired is DesiredState.OWN else "takeover=False"
            raise ConfigurationError(f"{what} is for clusters that share an archive, and {name!r} has no archive=.")
        if held.run is not None or gcs.propose(run, held):  # Else another process was faster.
            break
    plan = run.plan
    is_ours = held.run is None
    if run.release != RELEASE:
        return _attach_to_other_release(run, desired, until_s)
    if run.ownership is not None:
        watch_exit()
        return desired_state.settle(plan, desired or by_default, until_s, is_ours=is_ours)
    if gcs.is_running(plan):
        environment.reconciler_of(plan, until_s)
        return plan
    try:
        if update is None:
            build(plan, until_s)
        else:
            update.build(until_s)
    except BaseException:
        if is_ours and gcs.give_up(plan):  # False if another process has completed the start.
            destroy(plan)
        raise
    return plan


def _await_end(name: str, until_s: float) -> NameRecord:
    """Return the GCS record for an ensemble's name. If that ensemble is being stopped, first wait until it is gone."""
    while (held := gcs.find_record(name)).is_ending or (held.run is not None and held.run.is_leaving):
        if time.monotonic() > until_s:
            rescued = None if held.plan is None else held.plan.rescued
            if rescued is not None:
                raise ConfigurationError(
                    f"The ensemble {name!r} is being stopped for a recovery, which has not finished. Its state is in "
                    f"{rescued}. If whoever recovers it has died, call concoord.recover({name!r}) there; or "
                    f"concoord.shutdown({name!r}), if that state is not needed."
                )
            raise ConfigurationError(
                f"The ensemble {name!r} is being stopped, and is not gone yet. If whoever stops it has died, call "
                f"concoord.shutdown({name!r}) again."
            )
        time.sleep(_LOOK_AGAIN_S)
    return held


def _first_run(
    name: str, config: Config, given: Mapping[str, Any], desired: DesiredState, until_s: float
) -> Run | None:
    """Return the run to start, or None if another process has started one meanwhile.

    Without an archive, its state comes from the nodes' disks, or else it is empty.
    """
    if config.archive:
        return first_run(name, config, given, desired, until_s)
    if (run := find_stopped(name, config, until_s)) is None:
        return Run(Plan(name, uuid.uuid4().hex, run_plan.new_secret(), config, next_generation(time.time())))
    run = for_restart(run, given)
    if run.plan.config.archive:  # The disks remember their archive, which may be ahead of them.
        return first_run(name, run.plan.config, given, desired, until_s)
    if run.has_ended:
        raise ConfigurationError(
            f"The ensemble {name!r} in {config.storage} has handed its state over to an archive. Give that "
            f"archive=. To go on without it, call concoord.recover({name!r}, storage=..., archive='')."
        )
    return run


def _attach_to_other_release(run: Run, desired: DesiredState | None, until_s: float) -> Plan | None:
    """Like ``_start``, for a run that only the processes of its own release may start or change."""
    if (desired is DesiredState.OWN and run.is_guest) or (desired is DesiredState.STAND_BY and not run.has_members):
        gcs.check_own_release(run.plan.name, "Taking over")
    if run.phase is gcs.Phase.RUNNING or run.is_guest:
        return run.plan
    if time.monotonic() > until_s:
        gcs.check_own_release(run.plan.name, "Another process has begun a start, and finishing it")
    time.sleep(_LOOK_AGAIN_S)
    return None


def _await_leader(plan: Plan, until_s: float) -> None:
    """Wait until the leader answers a new request; an open session is not enough. Log the reason for a long wait."""
    client = connection_to(plan.name, plan.ensemble, plan.clients_id).client
    logged = ""
    faults: dict[named_actors.Key, str] = {}
    while True:
        left_s = until_s - time.monotonic()
        patience_s = min(_LEADERLESS_S, max(1.0, left_s))
        try:
            client.wait_until_open(patience_s)
            await_answer(client, patience_s)
        except QuorumLost as error:
            members = [] if gcs.is_guest(plan) else gcs.members_of(plan)
            faults |= member_requests.describe(
                plan, members
            ).faults  # A member with a full disk fails anew after each start.
            check_disks(plan, members, faults)
            if closed := find_closed_ports(plan):
                raise ConfigurationError(f"The ensemble {plan.name!r} does not answer: {' '.join(closed)}") from None
            if left_s <= _LEADERLESS_S or client.is_gone:
                raise
            if str(error) != logged:
                logged = str(error)
                logger.warning("still waiting, for %.0f s at most: %s", until_s - time.monotonic(), logged)
            time.sleep(_LOOK_AGAIN_S)
        else:
            return


@functools.cache
def _warn_once(text: str) -> None:
    logger.warning("%s", text)
