"""The control loop that hands an archive over between clusters. It executes the steps of ``archive.ownership``.

An archive is an ensemble's copy in object storage, with one **owner** cluster at a time. A run (an ensemble from one
start to its stop) becomes the owner by writing a **claim**, and gives that up by writing a **release**. A **guest** is
a standby cluster that calls the owner and has members ready to take over. Each cluster's ownership record is in its
GCS.

The process that calls ``init`` or ``recover`` executes the first steps, so that it sees their errors: it creates the
first run (``new_runs``) and claims the archive if allowed. Then the **controller** continues, an actor on the head node
that outlives the cluster's runs. Other processes only record a ``DesiredState`` for it, and wait.

The controller is separate from the reconciler, because it starts and stops entire runs, reconcilers included.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import math
import threading
import time
from typing import Any

import msgspec
import ray
from msgspec.structs import replace

from concoord_ray.errors import ConfigurationError
from concoord_ray.errors.advice import advise
from concoord_ray.logs import ProcessLog
from concoord_ray.on_ray.caller.ensemble_connection import connection_to
from concoord_ray.on_ray.cluster import archive_requests, environment, members, named_actors
from concoord_ray.on_ray.cluster.initial_snapshot import Restored, retry_missing_code
from concoord_ray.on_ray.cluster.older_disks import read_older_state
from concoord_ray.on_ray.cluster.progress import OnProgress, ignore_progress
from concoord_ray.on_ray.cluster.reconciler import create_on_head
from concoord_ray.on_ray.cluster.records import gcs, gcs_entries
from concoord_ray.on_ray.cluster.records.gcs import Phase, Run
from concoord_ray.on_ray.cluster.records.gcs_reports import EventRecorder
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.on_ray.handover import claiming
from concoord_ray.on_ray.handover.new_runs import following_run
from concoord_ray.on_ray.handover.observer import Observation, Observer
from concoord_ray.protocol.saved_state import SavedState
from concoord_ray.roles.messaging.member_directory import Boot
from concoord_ray.roles.process.process_priority import raise_priority
from concoord_ray.roles.telemetry.metric_definitions import EventKind, log_event
from concoord_ray.storage.archive import ownership
from concoord_ray.storage.archive.manifest import Manifest
from concoord_ray.storage.archive.ownership import (
    AskForHandOver,
    Begin,
    ClaimAfter,
    End,
    EndReason,
    Follow,
    Reason,
    Release,
    Source,
    Wait,
    WithdrawRequest,
    next_step,
)

logger = logging.getLogger(__name__)

#: The time between two steps: normally; during a hand-over; and while no change is expected, or after an error.
_ROUND_S = 0.5
_BUSY_S = 0.2
_IDLE_S = 2.0
#: The timeouts for starting members, and for downloading and restoring the state. The controller then retries.
_START_TIMEOUT_S = 30.0
_CLAIM_TIMEOUT_S = 3600.0
#: Callers stop waiting for a hand-over once this many attempts to claim have failed.
_AWAITED_CLAIMS = 3


class Controller:
    """Executes one cluster's steps. After any crash, a new instance continues from the record in Ray's GCS."""

    def __init__(self, plan: Plan, saved: SavedState | None = None, progress: OnProgress = ignore_progress) -> None:
        """Create a controller for the plan's cluster. In a recovery, ``saved`` is the state to start from."""
        self.woken = threading.Event()  # Set to end the pause between two steps.
        #: The state from which the last claim started.
        self._restored: Restored | None = None
        self._plan = plan
        self._saved = saved
        self._progress = progress  # A callback that reports how far the state is restored.
        #: How long a claim waits for the members to start. Only the actor sets a limit, since it then retries.
        self._start_timeout_s = math.inf
        self._observer = Observer(plan.name, plan.config)  # Gathers the facts that decide each step.
        self._inbox = self._observer.inbox  # Guests' requests to this cluster, while it is the owner.
        self._outbox = self._observer.outbox  # This cluster's requests to the owner, while it is a guest.
        #: The number of the current run's attempts to claim.
        self._attempts = 0

    def run(self) -> None:
        """Execute steps until the cluster has no run any more. Errors are logged, recorded in the GCS, and retried."""
        last_error = ""
        has_swept = False
        self._start_timeout_s = _START_TIMEOUT_S
        while True:
            run = None
            pause_s = _IDLE_S
            try:
                if (run := gcs.find_current(self._plan)) is None:
                    return
                if not has_swept:  # A crash may have left the members of an earlier run.
                    members.sweep(run.plan.name)
                    has_swept = True
                self._observer.watch_directory(run)  # An owner subscribes to its members' reports, to avoid polling.
                pause_s = self.step(run, time.monotonic() + _CLAIM_TIMEOUT_S)
                last_error = ""
            except Exception as error:  # The object store, Ray's GCS and the members may all be down for a while.
                level = logging.INFO if str(error) == last_error else logging.WARNING  # Warn once per error.
                logger.log(level, "the controller of %r tries again: %s", self._plan.name, error)
                last_error = str(error)
                with contextlib.suppress(Exception):  # The error has been logged already.
                    _record_blocker(run, "", last_error)  # So that waiting users see the error.
            self.woken.wait(pause_s)
            self.woken.clear()

    def claim(self, until_s: float) -> Restored | None:
        """Execute steps while this run is claiming. Return the state that it has restored, if any."""
        while (run := gcs.find_run(self._plan)) is not None and run.is_claiming:
            if run.phase is Phase.ENDING:
                break
            self.step(run, until_s)
        return self._restored

    def step(self, run: Run, until_s: float) -> float:
        """Observe, choose the next ownership step, and execute it. Return the seconds to wait before the next step."""
        record = run.ownership
        assert record is not None
        if run.phase is Phase.ENDING:  # The run is being removed.
            if record.has_left:  # The controller began this removal, and was interrupted, so finish it.
                members.destroy(run.plan)
            return _ROUND_S
        if run.is_owner:
            self._inbox.read(run.plan)  # Handle guests' requests.
        seen = Observation(self._observer, run, until_s)  # The facts, each fetched when it is first read.
        step = next_step(record, seen)
        if isinstance(step, Wait):
            return self._wait(run, step, seen)
        if isinstance(step, AskForHandOver):
            if self._outbox.is_request_due():
                self._outbox.ask_for_hand_over(seen.owner_run_id, run.plan)
            return _BUSY_S
        # If this step leads to being another run's guest, announce that first, so that a shutdown there waits for it.
        if owner_run_id := ownership.owner_to_join(record, step, seen):
            self._outbox.announce(owner_run_id, self._plan.first_run_id)
        if isinstance(step, Begin):
            self._begin(run, step, seen)  # Replace the cluster's run by a new run.
        elif isinstance(step, WithdrawRequest):
            self._outbox.withdraw_request()  # The user no longer wants a hand-over.
        elif isinstance(step, End):
            self._end(run, step, seen)
        elif gcs.change_ownership(run, ownership.record_before_step(record, step)):  # Record the intent first.
            return self._perform(run, step, seen, until_s)
        return 0.0  # Observe again at once.

    def _perform(self, run: Run, step: Follow | ClaimAfter | Release, seen: Observation, until_s: float) -> float:
        """Execute a claim or release that is already recorded in the GCS, and return the seconds to wait.

        A ``Follow`` step (start calling another owner) needs nothing beyond its record.
        """
        if isinstance(step, ClaimAfter):
            self._attempts += 1
            self._outbox.clear_request()  # Any request of this cluster for a hand-over is now settled.
            with contextlib.ExitStack() as stack:
                if self._attempts <= _AWAITED_CLAIMS:  # Clients stop waiting for a claim that keeps failing.
                    stack.enter_context(claiming.callers_waiting(run.plan, step.after_manifest))
                self._claim(run, step, seen.last, until_s)
        elif isinstance(step, Release):
            archive_requests.end_run(run.plan, step.successor)  # The leader stops serving, and writes the release.
            if run.is_owner:  # ``run`` was read before the step was recorded, so only the first attempt logs.
                to = f" to the cluster {step.successor.cluster[:8]}" if step.successor else ""
                log_event(EventKind.ARCHIVE, run.plan.name, f"this cluster releases {self._observer.chain}{to}")
            return _BUSY_S
        return 0.0

    def _wait(self, run: Run, step: Wait, seen: Observation) -> float:
        """Record why the cluster waits, renew a guest's join request, and return the seconds until the next step."""
        assert run.ownership is not None
        reason = step.reason
        blocker = seen.explain(step.reason, run.ownership.desired)
        if step.offers:  # This guest keeps offering its waiting members to the owner, in a join request.
            try:
                self._outbox.publish_members(seen.owner_run_id, run.plan)
            except ConfigurationError as error:  # Not fatal: the owner still serves this cluster's clients.
                blocker = f"This cluster is not ready to take over. {error}"
        _record_blocker(run, reason, blocker)
        if reason is Reason.SUCCESSOR:  # A hand-over is in progress, and clients wait for it.
            return _BUSY_S
        # No change is expected while the archive is vacant and this cluster may not claim it, or while it just serves.
        is_idle = reason is Reason.VACANCY or (run.is_owner and reason is Reason.SETTLED)
        return _IDLE_S if is_idle else _ROUND_S

    def _begin(self, run: Run, step: Begin, seen: Observation) -> None:
        """Replace the cluster's run by a new one, unless the record has changed meanwhile."""
        until_s = time.monotonic() + _START_TIMEOUT_S
        new = following_run(run, step, seen.last if step.needs_manifest else None, until_s)
        if new is not None and gcs.replace_run(run, new):
            self._attempts = 0
            members.remove_replaced(run.plan, new.plan)

    def _end(self, run: Run, step: End, seen: Observation) -> None:
        """Stop the cluster's run. Raises ClaimLost if ``recover`` started the run, and cannot claim the archive."""
        assert run.ownership is not None
        if step.reason is EndReason.RECOVERY_FAILED:
            members.destroy(run.plan)
            raise claiming.ClaimLost(
                f"{self._observer.chain} has passed to another cluster while {run.plan.name!r} was being recovered, or "
                f"this cluster is being drained. To replace the state in the other cluster, and lose its later calls, "
                f"call {advise('recover', run.plan.name, source=..., force=True)} there."
            )
        if step.reason is EndReason.OTHER_OWNER:  # Another cluster owns the archive, and cannot be called from here.
            logger.warning("%s", seen.explain_other_owner())
            gcs_entries.set_departure(run.plan.name, run.plan.config.archive)  # Tells later callers where it went.
        # Record the shutdown first, so that a restarted controller finishes it. After a conflict, decide again.
        if gcs.change_ownership(run, ownership.record_before_step(run.ownership, step)):
            members.destroy(run.plan)

    def _claim(self, run: Run, step: ClaimAfter, last: Manifest | None, until_s: float) -> None:
        """Bootstrap the members, write the claim unless an earlier attempt has, and let the members serve.

        ``last`` is the archive's newest manifest. The state comes from the archive, a recovery's source, or the disks.
        """
        assert run.ownership is not None
        plan = run.plan
        previous = last
        if step.is_written and step.after_manifest:  # ``last`` is then this run's own claim.
            previous = self._observer.chain.read(step.after_manifest)
        # If the run has a view (a Paxos membership), an earlier attempt has already given the members their state.
        needs_archived_state = run.ownership.source is Source.ARCHIVE and run.view is None
        origin = previous if needs_archived_state else None  # The manifest whose state is downloaded.
        saved = self._saved if origin is None else claiming.download_state(self._observer.chain, origin)
        if run.ownership.source is Source.DISKS and run.view is None:  # An earlier release has written those disks.
            saved = read_older_state(plan.config.storage, plan.name, plan.replaced[-1])
        claim = (lambda *_: None) if step.is_written else functools.partial(claiming.claim, plan, previous)
        try:
            self._restored = members.build(plan, until_s, saved, self._progress, claim, self._start_timeout_s)
        except claiming.ClaimLost as error:  # The next observation shows who has claimed the archive.
            logger.info("%s", error)
            return
        if self._restored is None:  # No state was loaded: the run is empty, or its members had their state already.
            return
        if self._restored.has_quarantines:  # Resume objects quarantined for missing code: this cluster may have it.
            retry_missing_code(connection_to(plan.name, plan.ensemble).client)
        if origin is not None:
            claiming.log_start(plan, origin, self._restored)


def _record_blocker(run: Run | None, reason: str, blocker: str) -> None:
    """Record what the controller waits for, unless the run's record has changed meanwhile."""
    if run is not None and (run.waits_for, run.obstacle) != (reason, blocker):
        gcs.replace_run(run, replace(run, waits_for=reason, obstacle=blocker))


class ControllerActor:
    """The Ray actor that hosts ``Controller``."""

    def __init__(self, boot: bytes) -> None:
        raise_priority()
        plan = Plan.of(msgspec.msgpack.decode(boot, type=Boot))
        self._log = ProcessLog(f"controller of {plan.name}", level=plan.config.log_level, log_to=plan.config.log_to)
        EventRecorder(plan).start()
        named_actors.protect(plan.controller_name)
        self._controller = Controller(plan)
        actor = ray.get_runtime_context().current_actor
        threading.Thread(target=self._run, args=(actor,), name="concoord-controller", daemon=True).start()

    def _run(self, actor: Any) -> None:
        self._controller.run()
        ray.kill(actor, no_restart=True)

    def wake(self) -> None:
        """Make the controller take its next step now."""
        self._controller.woken.set()


def wake_controller(plan: Plan) -> None:
    """Have the controller take its next step now. If there is none, start it in the members' environment."""
    actor = named_actors.find_actor(plan.controller_name)
    (actor or environment.with_members_environment(plan, create_controller)).wake.remote()


def create_controller(plan: Plan) -> Any:
    """Return the controller's actor; start it, in this process's environment, if there is none."""
    return create_on_head(plan, ControllerActor, plan.controller_name)
