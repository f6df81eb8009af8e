"""Take the steps that ``archive.ownership`` chooses for a cluster with an archive.

The process that calls ``init`` or ``recover`` takes the first ones, so that it gets their errors: it begins the first
run and, if that may claim, makes it the owner. Then the **controller** goes on, an actor on the head node that outlives
the cluster's runs. Other processes only record a ``DesiredState`` for it, and wait.

The controller is not a part of the reconciler, because it starts and stops whole runs, reconcilers included.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import math
import threading
import time
import uuid
from collections.abc import Callable, Mapping
from typing import Any

import msgspec
import ray
from msgspec.structs import replace

from concoord_ray.archive import ownership
from concoord_ray.archive.chain import Chain
from concoord_ray.archive.manifest import Manifest, ManifestKind, Successor
from concoord_ray.archive.ownership import (
    AskForHandOver,
    Begin,
    ClaimAfter,
    DesiredState,
    End,
    EndReason,
    Follow,
    OwnershipRecord,
    Reason,
    Release,
    Secret,
    Source,
    Wait,
    WithdrawRequest,
    next_step,
)
from concoord_ray.client_on_ray.ensemble_connection import connection_to
from concoord_ray.cluster import archive_requests, environment, gcs, members, named_actors, run_plan
from concoord_ray.cluster.gcs import Phase, Run
from concoord_ray.cluster.gcs_reports import EventRecorder
from concoord_ray.cluster.initial_snapshot import Restored, check_kept_calls, open_snapshot, retry_missing_code
from concoord_ray.cluster.progress import OnProgress, ignore_progress
from concoord_ray.cluster.reconciler import create_on_head
from concoord_ray.cluster.run_plan import Plan
from concoord_ray.cluster.settings import for_restart
from concoord_ray.cluster.state_on_disks import find_replaced
from concoord_ray.config import Config
from concoord_ray.errors import ArchiveUnavailable, ConfigurationError
from concoord_ray.handover import claiming
from concoord_ray.handover.observer import Observation, Observer
from concoord_ray.logs import ProcessLog
from concoord_ray.paxos.membership import Size
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.fencing_tokens import next_generation
from concoord_ray.protocol.lineage import recovered_id
from concoord_ray.protocol.older_saved_state import needs_older_log
from concoord_ray.protocol.saved_state import SavedState
from concoord_ray.protocol.version_compatibility import LAST_RELEASE, RELEASE, is_older
from concoord_ray.roles.archiver import contacts, run_info
from concoord_ray.roles.member_directory import Boot
from concoord_ray.roles.metric_definitions import EventKind, log_event
from concoord_ray.roles.process_priority import raise_priority

logger = logging.getLogger(__name__)

#: The time between two steps: normally; during a hand-over; and while no change is expected, or after an error.
_ROUND_S, _HURRIED_S, _RESTING_S = 0.5, 0.2, 2.0
#: How long a cluster waits for the owner's secret, and how often it repeats a request, which another may have replaced.
_ANSWER_TIMEOUT_S, _ASK_AGAIN_S = 30.0, 5.0
#: How long it waits if the owner has the archive at another URL, so that this one is probably a copy.
_COPY_TIMEOUT_S = 10.0
#: How often a guest writes its offer, whose addresses may change, and how long it waits for members that have run.
_OFFER_INTERVAL_S, _RESTART_TIMEOUT_S = 15.0, 2.0
#: The time for starting members, and for downloading and restoring the state. After it the controller tries again.
_START_TIMEOUT_S, _CLAIM_TIMEOUT_S = 30.0, 3600.0
#: Callers stop waiting for a hand-over once so many attempts to claim have failed.
_AWAITED_CLAIMS = 3
#: The settings that a first run does not inherit from the archive's last owner.
_NOT_INHERITED = ("acceptors", "replicas", "registries")


# A cluster's first run.


def first_run(name: str, config: Config, given: Mapping[str, Any], desired: DesiredState, until_s: float) -> Run | None:
    """Return the run with which this cluster begins, or None if another process has begun one meanwhile.

    Raises ConfigurationError if no run may begin by ``until_s``.
    """
    record = OwnershipRecord(run_plan.new_run_id(), desired)
    observer = Observer(name, config)
    while found := _await_begin(record, observer, until_s, lambda: gcs.find_plan(name) is None):
        step, seen = found
        if step.source is Source.DISKS:
            assert seen.on_disks is not None
            if seen.on_disks.release != RELEASE:  # Its orderly stop would have released the archive.
                raise needs_older_log(f"The state of {name!r} in {config.storage}")
            run = for_restart(seen.on_disks, given)
            generation = _generation(step, run.plan.generation)
            plan = replace(run.plan, generation=generation, first_run_id=record.cluster, is_first=False)
            return _with_record(replace(run, plan=plan), record, step, seen.last)
        inherited = config if seen.last is None else _inherited(config, given, seen.last)
        if (planned := _plan_of(step, name, inherited, record.cluster, b"", seen.last, until_s)) is not None:
            return _with_record(Run(planned), record, step, seen.last)
        assert seen.last is not None
        now = Observation(observer, None, until_s)
        is_same_run = now.last and now.last.owner == seen.last.owner and now.last.kind is not ManifestKind.RELEASE
        is_in_vain = is_same_run and (now.is_silent or _has_other_url(seen.last, config.archive)) and now.owner_answers
        if is_in_vain or time.monotonic() > until_s:
            raise _unanswered(observer, seen.last)
    return None


def _has_other_url(manifest: Manifest, url: str) -> bool:
    """Return whether a manifest was written to another URL. It is then a copy, unless one URL is an alias."""
    return manifest.owner.url not in ("", url)


def _unanswered(observer: Observer, last: Manifest) -> ConfigurationError:
    """Return the error for an owner that runs, and has not answered a request to join."""
    name = observer.name
    url = observer.config.archive
    finding = f"is a copy of {last.owner.url}/{name}" if _has_other_url(last, url) else "may be a copy of an archive"
    return ConfigurationError(
        f"{observer.chain} {finding}: its ensemble still runs on {_hosts(last)}, and does not answer here. To start "
        f"another ensemble from a copy, call concoord.recover({name!r}, source={url!r}, archive=...) with a new "
        f"URL, or '' for none. If it is no copy, see concoord.status({name!r}) there: its head needs the store too."
    )


def recovery_run(plan: Plan, old: Plan | None, until_s: float) -> Run:
    """Return the run of a recovery, once that may claim its archive. Call this before ``old`` is stopped.

    Raises ConfigurationError if another cluster owns the archive.
    """
    record = OwnershipRecord(plan.first_run_id, DesiredState.RECOVER, deposed="" if old is None else old.run_id)
    found = _await_begin(record, Observer(plan.name, plan.config), until_s, lambda: True)
    assert found is not None
    step, seen = found
    return _with_record(Run(replace(plan, generation=max(plan.generation, _generation(step)))), record, step, seen.last)


def _await_begin(
    record: OwnershipRecord, observer: Observer, until_s: float, is_wanted: Callable[[], bool]
) -> tuple[Begin, Observation] | None:
    """Wait until a cluster without a run may begin one. Return None if that is no longer wanted."""
    told = None
    while is_wanted():
        seen = Observation(observer, None, until_s)
        step = next_step(record, seen)
        is_late = time.monotonic() > until_s
        if isinstance(step, Begin):
            return step, seen
        if step == End(EndReason.DRAINED) or (isinstance(step, Wait) and is_late):
            why = seen.explain(step.reason if isinstance(step, Wait) else Reason.VACANCY, record.desired)
            advice = " If it is to stay, add a node, or call 'concoord drain --undo'." if seen.is_drained else ""
            raise ConfigurationError(f"{observer.name!r} cannot start. {why}{advice}")
        if isinstance(step, Wait) and step != told:
            level = logging.INFO if step.reason is Reason.SUCCESSOR else logging.WARNING
            logger.log(level, "%r waits. %s", observer.name, seen.explain(step.reason, record.desired))
            told = step
        elif isinstance(step, End) and is_wanted():  # Otherwise the owner may be a run of this very cluster.
            raise ConfigurationError(_refusal(observer, seen))
        time.sleep(_ROUND_S)
    return None


def _refusal(observer: Observer, seen: Observation) -> str:
    """Return why this cluster can neither call the archive's owner nor replace it."""
    assert seen.last is not None
    text = f"{observer.chain} belongs to an ensemble that runs in another cluster, on {_hosts(seen.last)}"
    if seen.can_call_owner:
        return f"{text}. Call concoord.shutdown({observer.name!r}) there first, or give another archive=."
    if not seen.last.owner.can_hand_over:
        return (
            f"{text}, with a release of concoord_ray before {LAST_RELEASE}, which this cluster can neither call nor "
            f"follow. Nothing was changed. First update that ensemble to {LAST_RELEASE}."
        )
    return (
        f"{text}, with {seen.other_version}. So this cluster cannot call it. To take over now, call "
        f"concoord.take_over({observer.name!r}) here. Or call concoord.shutdown({observer.name!r}) there, and then "
        f"concoord.init({observer.name!r}) here again."
    )


def _hosts(manifest: Manifest) -> str:
    return ", ".join(sorted({each.host for each in manifest.members}))


def _inherited(config: Config, given: Mapping[str, Any], last: Manifest) -> Config:
    """Return ``config`` with the limits and timeouts of the run that wrote ``last``, except for those in ``given``."""
    names = (Config.__struct_fields__ & last.owner.settings.keys()) - {*given, *_NOT_INHERITED}
    return replace(config, **{name: getattr(last.owner.config, name) for name in names})


# Any new run.


def _generation(step: Begin, *known: int) -> int:
    return next_generation(time.time(), (step.above_generation, *known))


def _with_record(run: Run, record: OwnershipRecord, step: Begin, last: Manifest | None) -> Run:
    return run.with_ownership(ownership.record_of_new_run(record, step, run_info(run.plan.boot(Role.REPLICA, 0)), last))


def _plan_of(
    step: Begin, name: str, config: Config, cluster: str, secret: bytes, last: Manifest | None, until_s: float
) -> Plan | None:
    """Return the plan of the run that ``step`` begins, or None if the owner has not handed over its secret.

    ``secret`` is that of the run that is replaced. Raises ConfigurationError if there are no nodes for the members, or
    if the nodes' disks have an ensemble that is later than the archive's.
    """
    has_members = step.has_members
    chain = Chain(config.archive, name)
    if has_members:
        members.await_nodes(name, config, Size(config.acceptors, config.replicas), until_s)
    on_disks, replaced = find_replaced(config.storage, name) if config.storage and has_members and last else (0, ())
    if on_disks > max(0, step.above_generation):
        raise ConfigurationError(
            f"The ensemble {name!r} in {config.storage} has gone on without {chain}. To keep what the disks have, "
            f"call concoord.recover({name!r}, storage=..., archive=..., force=True). To start from the archive, move "
            f"{config.storage}/{name} away on every node."
        )
    if step.secret is not Secret.KEPT:
        is_asked = step.secret is Secret.ASKED
        secret = _join(chain, config.archive, last, step) if last and is_asked else run_plan.new_secret()
    if not secret:
        return None
    if config.archive_retention_s < step.least_retention_s:
        text = "%r keeps old states for %g s as the archive's owner does, and not only for the %g s given here"
        logger.warning(text, name, step.least_retention_s, config.archive_retention_s)
        config = replace(config, archive_retention_s=step.least_retention_s)
    new_id = uuid.uuid4().hex
    ensemble = step.ensemble or (new_id if last is None else recovered_id(last.owner.ensemble, new_id))
    run_id = run_plan.new_run_id()
    data_name = f"{ensemble}.{run_id}" if step.ensemble else ""
    identity = name, ensemble, secret, config, _generation(step), run_id
    return Plan(*identity, None, replaced, data_name, cluster, is_first=step.source is Source.NOTHING)


def _join(chain: Chain, url: str, manifest: Manifest, step: Begin) -> bytes:
    """Ask a manifest's owner for its secret. Return nothing if it does not answer soon, or is no longer the owner."""
    from concoord_ray.archive.join_requests import JoinRequest  # noqa: PLC0415  # Its ciphers would slow every start.

    timeout_s = _COPY_TIMEOUT_S if _has_other_url(manifest, url) else _ANSWER_TIMEOUT_S
    join_request = JoinRequest(chain.bucket, manifest.owner.run_id)
    until_s = time.monotonic() + timeout_s
    owner = manifest.owner
    ask_at_s = 0.0
    while (secret := join_request.secret()) is None:
        if time.monotonic() >= ask_at_s:
            is_late = time.monotonic() > until_s
            if ask_at_s and (is_late or not claiming.members_answer(manifest.members, owner.ensemble)):
                return b""
            join_request.ask()
            ask_at_s = time.monotonic() + _ASK_AGAIN_S
        if (manifest := chain.after(manifest)).kind is ManifestKind.RELEASE or manifest.owner != owner:
            return b""
        time.sleep(_ROUND_S / 2)
    more = "It takes over when that cluster ends; with init(takeover=False) or CONCOORD_TAKEOVER=0 it would only call."
    logger.warning(
        "this cluster joins the ensemble of %s (%s) as a %s. It runs on %s, in the cluster whose head is %s. %s",
        *(chain, owner.ensemble, step.state.value, _hosts(manifest), join_request.head),
        more if step.has_members else "It never takes over.",
    )
    return secret


def _ask_for_hand_over(observer: Observer, seen: Observation, successor: Successor) -> None:
    from concoord_ray.archive.join_requests import ask_for_hand_over  # noqa: PLC0415

    assert seen.last is not None
    ask_for_hand_over(observer.chain.bucket, seen.last.owner.run_id, successor)
    observer.ask_at_s = time.monotonic() + _ASK_AGAIN_S


def _withdraw_request(observer: Observer) -> None:
    from concoord_ray.archive.join_requests import withdraw_request  # noqa: PLC0415

    withdraw_request(observer.chain.bucket)
    observer.ask_at_s = 0.0


# The steps of a cluster that has a run.


class Controller:
    """Takes one cluster's steps. A new instance goes on after any crash, from the record in Ray's GCS."""

    def __init__(self, plan: Plan, saved: SavedState | None = None, progress: OnProgress = ignore_progress) -> None:
        """``saved`` is the state of a recovery."""
        self.woken = threading.Event()
        #: The state with which the last claim has begun.
        self._restored: Restored | None = None
        self._plan = plan
        self._saved = saved
        self._progress = progress
        #: How long a claim waits for its members. Only the actor limits that, since it then tries again.
        self._start_timeout_s = math.inf
        self._observer = Observer(plan.name, plan.config)
        #: The run whose requests the observer's ``join_handler`` reads, and when it reads them next.
        self._served, self._serve_at_s = "", 0.0
        #: This guest's last offer, with the id of the run that it was made to; and when to check it next.
        self._offered: tuple[str, Successor] | None = None
        self._offer_at_s = 0.0
        #: How often the current run has begun to claim.
        self._attempts = 0

    def run(self) -> None:
        """Take steps until the cluster has no run any more."""
        told = ""
        has_swept = False
        self._start_timeout_s = _START_TIMEOUT_S
        while True:
            run = None
            pause_s = _RESTING_S
            try:
                if (run := gcs.find_current(self._plan)) is None:
                    return
                if not has_swept:  # A crash may have left the members of an earlier run.
                    members.sweep(run.plan.name)
                    has_swept = True
                self._watch(run)
                pause_s = self.step(run, time.monotonic() + _CLAIM_TIMEOUT_S)
                told = ""
            except Exception as error:  # The store, Ray's GCS and the members may all be away for a while.
                level = logging.INFO if str(error) == told else logging.WARNING
                logger.log(level, "the controller of %r tries again: %s", self._plan.name, error)
                told = str(error)
                with contextlib.suppress(Exception):  # It is in the log.
                    _record_obstacle(run, "", told)
            self.woken.wait(pause_s)
            self.woken.clear()

    def claim(self, until_s: float) -> Restored | None:
        """Take steps while this run is claiming. Return the state with which it has begun, if that was restored."""
        while (run := gcs.find_run(self._plan)) is not None and run.is_claiming:
            if run.phase is Phase.ENDING:
                break
            self.step(run, until_s)
        return self._restored

    def step(self, run: Run, until_s: float) -> float:
        """Take the next step, and return how long to wait before the one after it."""
        record = run.ownership
        assert record is not None
        if run.phase is Phase.ENDING:
            if record.has_left:  # This actor was interrupted while it removed the run.
                members.destroy(run.plan)
            return _ROUND_S
        self._serve_guests(run)
        seen = Observation(self._observer, run, until_s)
        step = next_step(record, seen)
        if isinstance(step, Wait):
            return self._wait(run, step, seen)
        if isinstance(step, AskForHandOver):
            if time.monotonic() >= self._observer.ask_at_s:
                _ask_for_hand_over(self._observer, seen, self._offer(run, seen))
            return _HURRIED_S
        if owner := ownership.owner_to_join(record, step, seen):
            self._announce(owner)
        if isinstance(step, Begin):
            self._begin(run, step, seen)
        elif isinstance(step, WithdrawRequest):
            _withdraw_request(self._observer)
        elif isinstance(step, End):
            self._end(run, step, seen)
        elif gcs.change_ownership(run, ownership.record_before_step(record, step)):
            return self._perform(run, step, seen, until_s)
        return 0.0

    def _perform(self, run: Run, step: Follow | ClaimAfter | Release, seen: Observation, until_s: float) -> float:
        if isinstance(step, ClaimAfter):
            self._attempts = self._attempts + 1
            self._observer.ask_at_s = 0.0
            is_awaited = self._attempts <= _AWAITED_CLAIMS
            with claiming.callers_waiting(run.plan, step.after_manifest) if is_awaited else contextlib.nullcontext():
                self._claim(run, step, seen.last, until_s)
        elif isinstance(step, Release):
            archive_requests.end_run(run.plan, step.successor)
            if run.is_owner:
                to = f" to the cluster {step.successor.cluster[:8]}" if step.successor else ""
                log_event(EventKind.ARCHIVE, run.plan.name, f"this cluster releases {self._observer.chain}{to}")
            return _HURRIED_S
        return 0.0

    def _wait(self, run: Run, step: Wait, seen: Observation) -> float:
        assert run.ownership is not None
        reason = step.reason
        obstacle = seen.explain(step.reason, run.ownership.desired)
        if step.offers:
            try:
                self._offer(run, seen)
            except ConfigurationError as error:  # Its clients are served all the same.
                obstacle = f"This cluster is not ready to take over. {error}"
        _record_obstacle(run, reason, obstacle)
        if reason is Reason.SUCCESSOR:
            return _HURRIED_S
        is_idle = reason is Reason.VACANCY or (run.is_owner and reason is Reason.SETTLED)
        return _RESTING_S if is_idle else _ROUND_S

    def _watch(self, run: Run) -> None:
        """Stay connected to the directory of the run that owns the archive, and to no other."""
        from concoord_ray.cluster.directory_watch import DirectoryWatch  # noqa: PLC0415  # It would slow every start.

        observer = self._observer
        is_owner = run.is_owner
        if observer.watch is not None and not (is_owner and observer.watch.plan.run_id == run.plan.run_id):
            observer.watch.close()
            observer.watch = None
        if observer.watch is None and is_owner:
            observer.watch = DirectoryWatch(run.plan)

    def _serve_guests(self, run: Run) -> None:
        """As the owner, answer requests for the secret, and find those for a hand-over."""
        from concoord_ray.archive.join_requests import JoinHandler  # noqa: PLC0415

        plan = run.plan
        observer = self._observer
        if not run.is_owner or time.monotonic() < self._serve_at_s:
            return
        if observer.join_handler is None or self._served != plan.run_id:
            observer.join_handler = JoinHandler(observer.chain.bucket, plan.run_id, plan.secret)
            self._served = plan.run_id
        self._serve_at_s = time.monotonic() + _RESTING_S
        with contextlib.suppress(ArchiveUnavailable):  # The leader reports that. A fenced run must still be removed.
            if observer.join_handler.answer():
                logger.warning("%r has handed its secret to a cluster that can write to its archive", plan.name)

    def _announce(self, owner: str) -> None:
        """Tell a run that this cluster is about to start a guest, so that a shutdown there can wait for it."""
        from concoord_ray.archive.join_requests import offer  # noqa: PLC0415

        offer(self._observer.chain.bucket, owner, Successor(self._plan.first_run_id))

    def _offer(self, run: Run, seen: Observation) -> Successor:
        """Start the guest's members, and tell the owner where they are, unless that was done just now."""
        from concoord_ray.archive.join_requests import offer  # noqa: PLC0415

        assert seen.last is not None
        plan = run.plan
        owner = seen.last.owner.run_id
        known = self._offered
        if known and (known[0], known[1].run_id) == (owner, plan.run_id) and time.monotonic() < self._offer_at_s:
            return known[1]
        has_offered = known is not None and known[1].run_id == plan.run_id
        reports = members.await_members(
            plan, time.monotonic() + (_RESTART_TIMEOUT_S if has_offered else _START_TIMEOUT_S)
        )
        guest = Successor(plan.first_run_id, plan.run_id, tuple(sorted(contacts(reports))))
        open_snapshot(SavedState(plan.ensemble, b""))  # Callers would otherwise wait while its modules are imported.
        offer(self._observer.chain.bucket, owner, guest)
        self._offered = (owner, guest)
        self._offer_at_s = time.monotonic() + _OFFER_INTERVAL_S
        return guest

    def _begin(self, run: Run, step: Begin, seen: Observation) -> None:
        assert run.ownership is not None
        old = run.plan
        until_s = time.monotonic() + _START_TIMEOUT_S
        last = seen.last if step.needs_manifest else None
        plan = _plan_of(step, old.name, old.config, old.first_run_id, old.secret, last, until_s)
        if plan is not None and gcs.succeed(run, _with_record(Run(plan), run.ownership, step, last)):
            self._attempts = 0
            members.remove_succeeded(old, plan)

    def _end(self, run: Run, step: End, seen: Observation) -> None:
        assert run.ownership is not None
        if step.reason is EndReason.RECOVERY_FAILED:
            members.destroy(run.plan)
            raise claiming.ClaimLost(
                f"{self._observer.chain} has passed to another cluster while {run.plan.name!r} was being recovered, or "
                f"this cluster is being drained. To replace the state in the other cluster, recover there, with "
                f"source= and force=True."
            )
        if step.reason is EndReason.OTHER_OWNER:
            logger.warning("%s", _refusal(self._observer, seen))
        if gcs.change_ownership(run, ownership.record_before_step(run.ownership, step)):
            members.destroy(run.plan)

    def _claim(self, run: Run, step: ClaimAfter, last: Manifest | None, until_s: float) -> None:
        assert run.ownership is not None
        plan = run.plan
        chain = self._observer.chain
        saved = self._saved
        previous = chain.read(step.after_manifest) if step.is_written and step.after_manifest else last
        is_restored = previous is not None and run.ownership.source is Source.ARCHIVE and run.view is None
        if previous is not None and is_restored:
            saved = chain.state(previous).without_older_log(f"The state in the archive {chain}")
            if previous.successor is None:  # A hand-over cannot be taken back, and ``resume`` refuses such calls.
                check_kept_calls(saved, f"the archive {chain}")
            if previous.snapshot is not None and is_older(previous.owner.release, RELEASE):
                claiming.record_way_back(plan, chain.keep(previous.snapshot, claiming.WAY_BACK))
        claim = (lambda *_: None) if step.is_written else functools.partial(claiming.claim, plan, previous)
        try:
            self._restored = members.build(plan, until_s, saved, self._progress, claim, self._start_timeout_s)
        except claiming.ClaimLost as error:  # The next observation shows who has claimed the archive.
            logger.info("%s", error)
            return
        if self._restored is not None and self._restored.has_quarantines:
            retry_missing_code(connection_to(plan.name, plan.ensemble).client)
        if previous is not None and is_restored and self._restored is not None:
            claiming.log_start(plan, previous, self._restored)


def _record_obstacle(run: Run | None, reason: str, obstacle: str) -> None:
    """Record what the controller waits for, unless the run's record has changed meanwhile."""
    if run is not None and (run.waits_for, run.obstacle) != (reason, obstacle):
        gcs.succeed(run, replace(run, waits_for=reason, obstacle=obstacle))


class ControllerActor:
    """The Ray actor around ``Controller``."""

    def __init__(self, boot: bytes) -> None:
        raise_priority()
        plan = Plan.of(msgspec.msgpack.decode(boot, type=Boot))
        self._log = ProcessLog(f"controller of {plan.name}", level=plan.config.log_level, log_to=plan.config.log_to)
        EventRecorder(plan).start()
        named_actors.spare(plan.controller_name)
        self._controller = Controller(plan)
        own = ray.get_runtime_context().current_actor
        threading.Thread(target=self._run, args=(own,), name="concoord-controller", daemon=True).start()

    def _run(self, own: Any) -> None:
        self._controller.run()
        ray.kill(own, no_restart=True)

    def wake(self) -> None:
        """Make the controller take its next step now."""
        self._controller.woken.set()


def wake_controller(plan: Plan) -> None:
    """Have the controller take its next step now. If there is none, start it in the members' environment."""
    found = named_actors.find_actor(plan.controller_name)
    (found or environment.with_members_environment(plan, create_controller)).wake.remote()


def create_controller(plan: Plan) -> Any:
    """Return the controller's actor; start it, in this process's environment, if there is none."""
    return create_on_head(plan, ControllerActor, plan.controller_name)
