"""Record a user's desired state for a cluster with an archive, and wait until the controller has reached it.

An archive is an ensemble's copy in object storage. One cluster **owns** it and runs the ensemble, from its **claim** to
its **release**. A **guest** is a standby cluster that calls the owner. The **controller** is the actor that moves a
cluster between these states, by replacing its run (an ensemble from one start to its stop). A claiming run without a
controller is **unattended**: only users' processes drive it.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable, Iterator
from functools import partial

from msgspec.structs import replace

from concoord_ray.errors import ArchiveUnavailable, ConfigurationError, QuorumLost
from concoord_ray.errors.advice import advise
from concoord_ray.on_ray.caller.ensemble_connection import detach
from concoord_ray.on_ray.cluster import archive_requests, members, named_actors
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.on_ray.cluster.records.gcs import Phase, Run
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.on_ray.handover import controller
from concoord_ray.on_ray.handover.guests import find_ready_guest, is_guest_starting
from concoord_ray.on_ray.handover.observer import Observation, Observer
from concoord_ray.storage.archive import ownership
from concoord_ray.storage.archive.ownership import DesiredState, OwnershipRecord, Reason, Source

logger = logging.getLogger(__name__)

_POLL_S = 0.05
_LIST_AGAIN_S = 0.5


def _change_desired(plan: Plan, change: Callable[[OwnershipRecord, str], DesiredState]) -> DesiredState:
    """Set the desired state to ``change(record, waits_for)``, unless the run is stopping. Return the previous state."""
    while (run := gcs.find_current(plan)) is not None and run.ownership is not None and run.phase is not Phase.ENDING:
        desired = change(run.ownership, run.waits_for)
        if desired is run.ownership.desired or gcs.change_ownership(run, replace(run.ownership, desired=desired)):
            return run.ownership.desired
    return DesiredState.STAND_BY


@contextlib.contextmanager
def _requesting(plan: Plan, desired: DesiredState | None) -> Iterator[None]:
    """Record a user's request, and withdraw it if the block raises."""
    earlier = _change_desired(plan, partial(ownership.desired_after_request, desired=desired))
    try:
        yield
    except BaseException:
        _change_desired(plan, lambda record, _: ownership.desired_after_failure(record, desired, earlier))
        raise


def _has_controller(plan: Plan) -> bool:
    return named_actors.find_actor(plan.controller_name) is not None


def _is_unattended(run: Run) -> bool:
    return run.ownership is not None and ownership.is_unattended(
        run.ownership, has_controller=_has_controller(run.plan)
    )


def settle(plan: Plan, desired: DesiredState | None, until_s: float, *, is_ours: bool) -> Plan | None:
    """Wait until the cluster either serves the ensemble or calls its owner, and return the plan of its run then.

    ``desired`` is what the caller has asked for, if anything. It never revokes a cluster's right to take over.
    ``is_ours`` says whether this process created the run. Returns None if the cluster's run is stopped meanwhile.
    """
    with _requesting(plan, desired):
        if is_ours:
            _start_first_run(plan, until_s)
        return _await_settled(plan, desired, until_s, is_ours=is_ours)


def _start_first_run(plan: Plan, until_s: float) -> None:
    """Start a cluster's first run from this process, so that the caller sees any error. Roll back a failed start."""
    try:
        controller.Controller(plan).claim(until_s)  # This does nothing unless the run is claiming.
        if (run := gcs.find_run(plan)) is not None and run.is_guest and run.has_members:
            controller.wake_controller(plan)
            members.await_members(plan, until_s)  # A guest's standby members must be able to start too.
    except BaseException as error:
        if isinstance(error, ConfigurationError) and gcs.find_run(plan) is None and gcs.find_current(plan):
            return  # The error only means that the controller has replaced the run, so the start continues.
        # A run that is claiming or owns the archive is left to its controller, if it has one, which retries.
        if (gcs.is_guest(plan) or not _has_controller(plan)) and gcs.abandon_start(plan):
            members.destroy(plan)
        raise


def _await_settled(plan: Plan, desired: DesiredState | None, until_s: float, *, is_ours: bool) -> Plan | None:
    """Poll until the cluster has the ``desired`` role, such as owner or guest, and return its run's plan.

    Return None if the run is gone or stopping, or if a user's ``shutdown()`` is in progress (``is_leaving``).
    This wakes the controller, or finishes an unattended start itself if possible. Raises ConfigurationError on timeout.
    If this process has created the run (``is_ours``), it also waits for an owner's first write to the archive, so that
    the user learns at once if the leader's node cannot reach the object store.
    """
    is_woken = False
    while (run := gcs.find_current(plan)) is not None and run.phase is not Phase.ENDING and not run.is_leaving:
        assert run.ownership is not None
        if _is_unattended(run):
            # A claiming run's members need the objects' saved data (from disks, the archive or a recovery), which this
            # process lacks. So it can finish the start only if the members already have those data, or start empty.
            if ownership.may_finish_claim(run.ownership, has_view=run.view is not None):
                controller.Controller(run.plan).step(run, until_s)
        elif not is_woken:  # Wake it once. That also starts a missing controller.
            controller.wake_controller(run.plan)
            is_woken = True
        elif ownership.is_fulfilled(run.ownership, run.waits_for, desired):
            is_ending = run.is_owner and not _is_still_serving(run.plan, until_s, must_write=is_ours)
            if not is_ending:  # An owner that has stopped serving is about to be replaced, so keep polling.
                return run.plan
        if time.monotonic() > until_s:
            raise _not_ready_error(run, must_own=desired is DesiredState.OWN)
        time.sleep(_POLL_S)
    return None


def _is_still_serving(plan: Plan, until_s: float, *, must_write: bool) -> bool:
    """Return False if an owner has stopped serving permanently. ``must_write`` first waits for its first manifest."""
    if must_write:
        outcome = "It runs, and goes on trying. Every node needs the package obstore, and access to the store."
        with contextlib.suppress(QuorumLost):  # The wait for a leader comes next, and says why there is none.
            archive_requests.await_writer(plan, until_s, outcome)
    return (report := archive_requests.find_report(plan)) is None or not report.is_ending


def _not_ready_error(run: Run, *, must_own: bool) -> ConfigurationError:
    """Return the timeout error for a cluster that has not reached its desired state, explaining where it is stuck."""
    assert run.ownership is not None
    name = run.plan.name
    if _is_unattended(run):
        if run.ownership.source is Source.RECOVERY:  # Only the caller of ``recover`` has the state.
            return members.unfinished_recovery(run.plan)
        return ConfigurationError(
            f"Another process is starting the ensemble {name!r} from its archive, and has not finished. If it has "
            f"died, call {advise('shutdown', name)}, which loses nothing then, and start again."
        )
    if not (run.is_guest or run.is_owner):
        doing = "claiming" if run.is_claiming else "releasing"
        explanation = f"It is still {doing} {archive_requests.chain_of(run.plan)}, and goes on with that."
    elif must_own:  # The user has called ``take_over``, whose request is withdrawn when it fails.
        explanation = (
            f"The owner has not handed over, and is no longer asked to. concoord.status({name!r}) there says why."
        )
    else:  # ``run.obstacle`` is the controller's own account of what blocks it.
        explanation = (
            "" if run.obstacle else "Its controller, an actor on the head, has not started: see 'ray logs actor'."
        )
    return ConfigurationError(
        f"{name!r} is not ready in this cluster. {explanation} {run.obstacle}".replace("  ", " ").strip()
    )


def stop(plan: Plan, until_s: float, guest_timeout_s: float = 0.0) -> None:
    """Stop a cluster's run gracefully. With an archive, the members are removed only once all state is archived.

    If the ensemble continues in another cluster, this cluster stays its client for as long as local processes hold
    locks or other grants. To preserve those grants, it first waits up to ``guest_timeout_s`` for a guest whose members
    are starting.

    Raises ArchiveUnavailable or QuorumLost if the state cannot be archived. The run then continues to serve, unless its
    release has started. Idempotent.
    """
    run = gcs.find_current(plan)
    if run is None or run.ownership is None or run.phase is Phase.ENDING or _is_unattended(run):
        kill(plan)  # The run has no archive, is stopping already, or has never served: there is nothing to hand over.
        return
    if run.is_owner:
        archive_requests.await_writer(run.plan, until_s, _not_stopped(plan))  # Fail early if it cannot write.
        if not _await_guest(run, guest_timeout_s):
            detach(plan.name)  # Close this process's session, or the next owner would wait out its lease.
    with _requesting(plan, DesiredState.LEAVE):
        controller.wake_controller(run.plan)
        run = _await_stop(plan, until_s)
    if run is None:
        detach(plan.name)
        members.sweep(plan.name)  # Remove any leftover actors.
    elif run.waits_for == Reason.HOLDERS:  # This cluster stays a client, because its processes hold grants.
        logger.warning("%r runs in another cluster, and this one calls it for now. %s", plan.name, run.obstacle)


def _await_guest(run: Run, timeout_s: float) -> bool:
    """Return whether a guest is ready to take over.

    Wait up to ``timeout_s`` for a guest that is starting, if this cluster's processes hold grants (locks or permits). A
    hand-over preserves those grants, and a plain shutdown would lose them.
    """
    plan = run.plan
    until_s = time.monotonic() + timeout_s
    has_logged_wait = False
    seen = Observation(Observer(plan.name, plan.config), run, until_s)
    while True:
        # Check this before readiness, or both checks would miss a guest that becomes ready between them.
        is_starting = time.monotonic() < until_s and is_guest_starting(plan)
        if find_ready_guest(plan) is not None:
            return True
        if not (is_starting and seen.holds_here):  # ``holds_here``: a process of this cluster may hold a grant.
            if has_logged_wait:
                logger.warning("%r stops although no guest is ready, so its holders lose what they hold", plan.name)
            return False
        if not has_logged_wait:
            held = seen.explain(Reason.HOLDERS, DesiredState.LEAVE)
            has_logged_wait = True
            logger.warning("%r waits up to %.0f s for a guest that is starting. %s", plan.name, timeout_s, held)
        time.sleep(_LIST_AGAIN_S)


def _await_stop(plan: Plan, until_s: float) -> Run | None:
    """Wait until the cluster's run is gone. Return the run if it stays, as while local processes hold grants."""
    while (run := gcs.find_current(plan)) is not None and (run.is_leaving or run.phase is Phase.ENDING):
        if time.monotonic() > until_s:
            raise _not_stopped_error(run)
        time.sleep(_POLL_S)
    return run


def _not_stopped(plan: Plan) -> str:
    forced = advise("shutdown", plan.name, force=True)
    return f"It was not stopped. With {forced} it stops, and what the archive lacks is lost."


def _not_stopped_error(run: Run) -> Exception:
    """Return the timeout error for a graceful stop, which says whether forcing the stop would lose calls."""
    plan = run.plan
    if run.is_owner:  # The release has not begun, because the archive is lagging or cannot be written.
        return archive_requests.lag_error(plan, archive_requests.find_report(plan), _not_stopped(plan))
    again = f"Call {advise('shutdown', plan.name)} again; with force=True (--force) it stops at once"
    is_releasing = not (run.is_guest or run.is_claiming)
    if is_releasing:
        report = archive_requests.find_report(plan)
        if report is None or not report.is_over:  # The final state is not known to be archived yet.
            outcome = f"It goes on trying, and may have stopped serving. {again}, and what the archive lacks is lost."
            return archive_requests.lag_error(plan, report, outcome)
    return ArchiveUnavailable(f"{plan.name!r} has not stopped yet, and goes on trying. {again}. {run.obstacle}".strip())


def kill(plan: Plan) -> None:
    """Stop a cluster's run now, even if that loses calls that are not archived yet."""
    run = gcs.find_current(plan)
    while run is not None and not gcs.mark_ending(run.plan):  # Before detaching, or other threads would reattach.
        run = gcs.find_current(plan)
    if run is not None:
        detach(plan.name)
    members.destroy(plan if run is None else run.plan)
