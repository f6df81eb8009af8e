"""Plan the runs of a cluster with an archive: its first run, a recovery's run, and replacements of its current run.

A **run** is an ensemble's lifetime from one start to its stop, and its ``Plan`` is its identity and settings. The
archive is a chain of manifests in object storage, which one cluster owns at a time. A cluster that joins a live owner
needs the owner's **secret**, with which connections authenticate. A run's **generation** is where its fencing tokens
start.

``archive.ownership`` decides when and how a run may start, as a ``Begin`` step. Nothing here starts members or stores
the run.
"""

from __future__ import annotations

import logging
import time
import uuid
from collections.abc import Callable, Mapping
from typing import Any

from msgspec.structs import replace

from concoord_ray.config import Config
from concoord_ray.errors import ConfigurationError
from concoord_ray.errors.advice import advise
from concoord_ray.on_ray.cluster import members
from concoord_ray.on_ray.cluster.node_disks.state_on_disks import find_replaced
from concoord_ray.on_ray.cluster.older_disks import plan_update
from concoord_ray.on_ray.cluster.records import gcs, run_plan
from concoord_ray.on_ray.cluster.records.gcs import Run
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.on_ray.cluster.records.settings import for_restart
from concoord_ray.on_ray.handover.guests import ask_for_secret
from concoord_ray.on_ray.handover.observer import Observation, Observer
from concoord_ray.paxos.membership import Size
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.fencing_tokens import next_generation
from concoord_ray.protocol.lineage import recovered_id
from concoord_ray.protocol.version_compatibility import RELEASE
from concoord_ray.roles.persistence.archiver import run_info
from concoord_ray.storage.archive import ownership
from concoord_ray.storage.archive.chain import Chain
from concoord_ray.storage.archive.manifest import Manifest, ManifestKind
from concoord_ray.storage.archive.ownership import (
    Begin,
    DesiredState,
    End,
    EndReason,
    OwnershipRecord,
    Reason,
    Secret,
    Source,
    Wait,
    next_step,
)

logger = logging.getLogger(__name__)

_POLL_S = 0.5
#: The settings that a first run does not inherit from the archive's last owner.
_NOT_INHERITED = ("acceptors", "replicas", "registries")


def first_run(name: str, config: Config, given: Mapping[str, Any], desired: DesiredState, until_s: float) -> Run | None:
    """Plan this cluster's first run, from the disks or the archive. Return None if another process has started one.

    ``given`` has the settings that the user set explicitly, and ``desired`` says whether the cluster is to own the
    archive, stand by, or only call the owner. Raises ConfigurationError if no run may start by ``until_s``.
    """
    record = OwnershipRecord(run_plan.new_run_id(), desired)  # The id identifies this cluster from now on.
    observer = Observer(name, config)
    while beginning := _await_begin(record, observer, until_s, lambda: gcs.find_plan(name) is None):
        step, seen = beginning
        last = seen.last  # The archive's newest manifest, or None if the archive is empty.
        if step.source is Source.DISKS:  # Restart the run that was found on the nodes' disks.
            assert seen.on_disks is not None
            return _with_record(_run_from_disks(seen.on_disks, step, record, given, until_s), record, step, last)
        settings = config if last is None else _inherited(config, given, last)  # The last owner's limits and timeouts.
        plan = _plan_of(step, name, settings, cluster=record.cluster, previous_secret=b"", last=last, until_s=until_s)
        if plan is not None:
            return _with_record(Run(plan), record, step, last)
        assert last is not None  # There is no plan only if the owner has not sent its secret. Ask again, or give up.
        if _owner_uses_other_archive(observer, last, until_s) or time.monotonic() > until_s:
            raise _unanswered_error(observer, last)
    return None


def _run_from_disks(
    on_disks: Run, step: Begin, record: OwnershipRecord, given: Mapping[str, Any], until_s: float
) -> Run:
    run = for_restart(on_disks, given)
    if run.release != RELEASE:  # The new run has no view, so its claim reads the state and replays it.
        plan, _ = plan_update(run.plan, until_s)
        run = Run(plan)
    generation = _generation(step, run.plan.generation)
    return replace(run, plan=replace(run.plan, generation=generation, first_run_id=record.cluster, is_first=False))


def _owner_uses_other_archive(observer: Observer, asked: Manifest, until_s: float) -> bool:
    """Return whether the ``asked`` owner is alive but does not seem to use this archive, which may then be a copy."""
    seen = Observation(observer, None, until_s)
    if seen.last is None or seen.last.owner != asked.owner or seen.last.kind is ManifestKind.RELEASE:
        return False
    return (seen.is_silent or asked.owner.has_other_url(observer.config.archive)) and seen.owner_answers


def _unanswered_error(observer: Observer, last: Manifest) -> ConfigurationError:
    """Return the error for an owner that is alive, but has not replied to the request for its secret."""
    name = observer.name
    url = observer.config.archive
    # The likely cause is that this archive is a copy: the owner polls the original, and never sees the request.
    finding = (
        f"is a copy of {last.owner.url}/{name}" if last.owner.has_other_url(url) else "may be a copy of an archive"
    )
    hosts = ", ".join(last.hosts)
    return ConfigurationError(
        f"{observer.chain} {finding}: its ensemble still runs on {hosts}, and does not answer here. To start another "
        f"ensemble from a copy, call {advise('recover', name, source=url, archive=...)} with a new URL, or '' for "
        f"none. If it is no copy, see concoord.status({name!r}) there: its head needs the store too."
    )


def recovery_run(plan: Plan, old: Plan | None, until_s: float) -> Run:
    """Return the run of a recovery, once that may claim its archive. Call this before ``old`` is stopped.

    Raises ConfigurationError if another cluster owns the archive.
    """
    record = OwnershipRecord(plan.first_run_id, DesiredState.RECOVER, deposed="" if old is None else old.run_id)
    beginning = _await_begin(record, Observer(plan.name, plan.config), until_s, lambda: True)
    assert beginning is not None
    step, seen = beginning
    plan = replace(plan, generation=max(plan.generation, _generation(step)))
    return _with_record(Run(plan), record, step, seen.last)


def following_run(run: Run, step: Begin, last: Manifest | None, until_s: float) -> Run | None:
    """Return the run that replaces ``run`` by this step, or None if the owner has not handed over its secret."""
    assert run.ownership is not None
    old = run.plan
    plan = _plan_of(
        step, old.name, old.config, cluster=old.first_run_id, previous_secret=old.secret, last=last, until_s=until_s
    )
    return None if plan is None else _with_record(Run(plan), run.ownership, step, last)


def _await_begin(
    record: OwnershipRecord, observer: Observer, until_s: float, is_wanted: Callable[[], bool]
) -> tuple[Begin, Observation] | None:
    """Poll until a cluster without a run may start one, and return that step with the observation behind it.

    Return None once ``is_wanted`` returns False. Raises ConfigurationError on timeout, if node drains are about to end
    the cluster, or if it can neither call nor replace the archive's owner.
    """
    logged_wait = None
    while is_wanted():
        seen = Observation(observer, None, until_s)
        step = next_step(record, seen)
        if isinstance(step, Begin):
            return step, seen
        if isinstance(step, Wait):
            if time.monotonic() > until_s:
                raise _cannot_start_error(observer.name, seen, step.reason, record.desired)
            if step != logged_wait:
                level = logging.INFO if step.reason is Reason.SUCCESSOR else logging.WARNING  # A hand-over is routine.
                logger.log(level, "%r waits. %s", observer.name, seen.explain(step.reason, record.desired))
                logged_wait = step
        elif step == End(EndReason.DRAINED):
            raise _cannot_start_error(observer.name, seen, Reason.VACANCY, record.desired)
        elif isinstance(step, End) and is_wanted():  # Recheck: the owner may be a run that has just started here.
            raise ConfigurationError(seen.explain_other_owner())
        time.sleep(_POLL_S)
    return None


def _cannot_start_error(name: str, seen: Observation, reason: Reason, desired: DesiredState) -> ConfigurationError:
    explanation = seen.explain(reason, desired)
    advice = " If it is to stay, add a node, or call 'concoord drain --undo'." if seen.is_drained else ""
    return ConfigurationError(f"{name!r} cannot start. {explanation}{advice}")


def _inherited(config: Config, given: Mapping[str, Any], last: Manifest) -> Config:
    """Return ``config`` with the limits and timeouts of the run that wrote ``last``, except for those in ``given``."""
    names = (Config.__struct_fields__ & last.owner.settings.keys()) - {*given, *_NOT_INHERITED}
    return replace(config, **{name: getattr(last.owner.config, name) for name in names})


def _generation(step: Begin, *known: int) -> int:
    """Return a generation for the new run, above that of the archive's owner and above all that are ``known``."""
    return next_generation(time.time(), (step.above_generation, *known))


def _with_record(run: Run, record: OwnershipRecord, step: Begin, last: Manifest | None) -> Run:
    """Return the new run with its ownership record. ``record`` is the cluster's before the step."""
    info = run_info(run.plan.boot(Role.REPLICA, 0))
    return run.with_ownership(ownership.record_of_new_run(record, step, info, last))


def _plan_of(
    step: Begin,
    name: str,
    config: Config,
    *,
    cluster: str,
    previous_secret: bytes,
    last: Manifest | None,
    until_s: float,
) -> Plan | None:
    """Return the plan of the run that ``step`` starts, or None if the owner has not sent its secret.

    ``cluster`` is the id of the cluster's first run, ``previous_secret`` the secret of the run being replaced, and
    ``last`` the archive's newest manifest. Raises ConfigurationError if there are no nodes for the members, or if the
    nodes' disks have an ensemble that is newer than the archive's.
    """
    chain = Chain(config.archive, name)
    replaced: tuple[str, ...] = ()
    if step.has_members:  # False if this cluster will only be a client of the owner.
        members.await_nodes(name, config, Size(config.acceptors, config.replicas), until_s)
        if config.storage and last is not None:
            replaced = _find_outdated_data(step, name, config.storage, chain)  # Data that this run supersedes.

    if step.secret is Secret.KEPT:
        secret = previous_secret
    elif step.secret is Secret.ASKED and last is not None:
        secret = ask_for_secret(chain, config.archive, last, step)
    else:
        secret = run_plan.new_secret()
    if not secret:
        return None

    if config.archive_retention_s < step.least_retention_s:  # A successor must retain what the owner would have.
        text = "%r keeps old states for %g s as the archive's owner does, and not only for the %g s given here"
        logger.warning(text, name, step.least_retention_s, config.archive_retention_s)
        config = replace(config, archive_retention_s=step.least_retention_s)
    new_id = uuid.uuid4().hex
    # ``step`` keeps the owner's ensemble id unless calls may be lost. A new id ends all sessions, but shares a prefix
    # with the old id, so that existing handles stay valid.
    ensemble = step.ensemble or (new_id if last is None else recovered_id(last.owner.ensemble, new_id))
    run_id = run_plan.new_run_id()
    return Plan(
        name=name,
        ensemble=ensemble,
        secret=secret,
        config=config,
        generation=_generation(step),
        run_id=run_id,
        replaced=replaced,
        # A run that keeps the ensemble's id needs new directories, or it would adopt an earlier run's data.
        data_name=f"{ensemble}.{run_id}" if step.ensemble else "",
        first_run_id=cluster,
        is_first=step.source is Source.NOTHING,  # The ensemble starts empty.
    )


def _find_outdated_data(step: Begin, name: str, storage: str, chain: Chain) -> tuple[str, ...]:
    """Return the ids of the ensembles on the disks. Raises ConfigurationError if one is later than the archive."""
    generation, ensembles = find_replaced(storage, name)
    if generation > max(0, step.above_generation):
        raise ConfigurationError(
            f"The ensemble {name!r} in {storage} has gone on without {chain}. To keep what the disks have, and lose "
            f"what only the archive has, call {advise('recover', name, storage=..., archive=..., force=True)}. To "
            f"start from the archive, and lose what only the disks have, move {storage}/{name} away on every node."
        )
    return ensembles
