"""Implement ``restart``: replace all members of an ensemble, in blue-green style, while its clients wait.

A *run* is one set of members from start to stop, described by a ``Plan``. The GCS records the *current* run, and during
a restart also a *secondary* run (``gcs.find_secondary``). The new run keeps the ensemble's id, so sessions continue:

1. The new run is recorded as the secondary run. Its members start, and wait for a first view (membership).
2. They load a recent snapshot as a dry run. The old members are still serving, so most failures affect no client.
3. The two runs are swapped in the GCS, and the new run gets the old run's final state. With an *archive* in object
   storage, the old run *releases* the archive, and the controller actor *claims* it for the new run. Otherwise the old
   members stop serving and supply a snapshot. Meanwhile clients wait at the new replicas (``HandingOver``).
4. ``_finish_or_undo`` removes the run that is no longer needed.

The old members keep their data until the new members have a leader. If the new run gets no first view, the old members
are restarted as after a crash. But releasing the archive is final: the controller then retries until it has claimed it.

The new run's reconciler actor executes steps 2 to 4, so they survive the death of the requesting process. If that actor
dies, ``_finish_or_undo`` derives the remaining work from the two GCS records. A *registry* is a member that tells
clients the members' addresses. A *quarantined* object is disabled after a fault, until the user resumes it.
"""

from __future__ import annotations

import contextlib
import logging
import socket
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

import ray
from msgspec.structs import asdict, replace

from concoord_ray.api.ensembles.ensemble import Ensemble
from concoord_ray.api.ensembles.health import await_leader_reply
from concoord_ray.api.ensembles.replica_snapshots import snapshot_of_any
from concoord_ray.api.names import or_default
from concoord_ray.client.client_thread import Client
from concoord_ray.config import Config
from concoord_ray.errors import CallTimeout, ConcoordError, ConfigurationError, OtherVersion, QuorumLost
from concoord_ray.errors.advice import advise_new_setting
from concoord_ray.inputs.durations import Duration, as_seconds
from concoord_ray.on_ray.caller.ensemble_connection import check_has_members, connection_to
from concoord_ray.on_ray.caller.ray_start import start_or_join_ray
from concoord_ray.on_ray.cluster import archive_requests, discovery, environment, member_requests, members, named_actors
from concoord_ray.on_ray.cluster.initial_snapshot import (
    check_retained_calls,
    find_quarantined,
    replay_log,
    retry_missing_code,
)
from concoord_ray.on_ray.cluster.node_disks.state_on_disks import delete_stored
from concoord_ray.on_ray.cluster.placement import ray_nodes
from concoord_ray.on_ray.cluster.records import gcs, run_plan
from concoord_ray.on_ray.cluster.records.gcs import Phase, Run
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.on_ray.cluster.records.settings import checked_settings
from concoord_ray.on_ray.handover import claiming
from concoord_ray.on_ray.handover.controller import create_controller
from concoord_ray.on_ray.ray_private.cluster import session_directory
from concoord_ray.paxos.membership import Size
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.fencing_tokens import next_generation
from concoord_ray.protocol.net.probe import is_member
from concoord_ray.protocol.saved_state import SavedState, encode_slot_of_records
from concoord_ray.protocol.snapshots import format_of, header
from concoord_ray.protocol.version_compatibility import RELEASE, is_older
from concoord_ray.roles.messaging.member_directory import MemberReport
from concoord_ray.roles.persistence.archiver import contacts, run_info
from concoord_ray.storage.archive import ownership
from concoord_ray.storage.archive.manifest import Successor
from concoord_ray.storage.archive.ownership import Begin, OwnershipState, Release, Secret
from concoord_ray.storage.disk.snapshot_format import write_file

logger = logging.getLogger(__name__)

_POLL_INTERVAL_S = 0.05
_LOCK_RETRY_S = 0.5
#: How long a member may take to answer.
_REPLY_TIMEOUT_S = 10.0
#: How long step 4 may take beyond the timeout.
_CLEANUP_S = 120.0
#: The old acceptors keep running this long, so that the leader can commit its last digests (Rule R25).
_LAST_SLOT_S = 0.2
#: Stopped members are restarted after this long, before they exit with an error. They then find no peers, and idle.
_STOPPED_S = 6.0


def restart(
    ensemble: str | None = None,
    *,
    new_secret: bool = False,
    timeout_s: Duration = 600.0,
    **settings: Any,
) -> Ensemble:
    """Replace all members of a running ensemble, to change its settings or update this package.

    Calls pause during the restart. Objects, sessions, held locks, waiting calls, watches and refs are preserved. The
    new members run this process's release of the package, and reload the TLS certificate. After a change of release, a
    warning says where the old release's last snapshot is kept.

    If this process is interrupted or dies after the new members have started, the restart continues. A second restart
    waits for the first. Safe to retry.

    Args:
        ensemble: The ensemble's name. Defaults to ``$CONCOORD_ENSEMBLE``, or else to "default".
        new_secret: Whether to rotate the ensemble's secret. Connected processes read the new secret from Ray. Forked
            children, and the clients that ``concoord object`` generates, cannot, and lose their sessions.
        timeout_s: The maximum time to wait, in seconds.
        **settings: The settings to change, as for ``init``. The others keep their values, regardless of environment
            variables. ``archive`` cannot change, and ``max_frame_bytes`` can only increase. Processes that are already
            connected keep their timeouts and their ``session_ttl_s``.

    Returns:
        The restarted ensemble.

    Raises:
        ConfigurationError: If the new members cannot start or load the state within ``timeout_s``. The old members keep
            running.
        QuorumLost: If the old members have no leader.
        OtherVersion: If this process has an older release of this package than the ensemble.

    Examples:
        ```py
        concoord.restart(method_timeout_s=120)  # Changes one setting, and keeps the others.
        ```
    """
    check_has_members("restart()")
    name = or_default(ensemble)
    checked_settings(settings)  # Report a wrong keyword before waiting for anything.
    until_s = time.monotonic() + as_seconds(timeout_s)
    if not ray.is_initialized():
        start_or_join_ray()
    ray_nodes.check_is_in_cluster("restart()")
    with _restart_lock(name, until_s):
        return _restart(name, settings, until_s, new_secret=new_secret)


@contextlib.contextmanager
def _restart_lock(name: str, until_s: float) -> Iterator[None]:
    """Hold a cluster-wide restart mutex. A concurrent restart would remove our new members as abandoned."""

    class Restarter:  # A local class is pickled by value, so the node may have any version of this package.
        """The lock is this actor's name. Ray gives a name to one process, and frees it if that process dies."""

    lock_class = ray.remote(Restarter).options(
        name=run_plan.restarter_name(name), namespace=run_plan.NAMESPACE, num_cpus=0, resources=ray_nodes.on_head()
    )
    lock: Any = None
    while lock is None:
        try:
            lock = lock_class.remote()
        except ValueError:  # The name is taken.
            if time.monotonic() > until_s:
                raise CallTimeout(f"Another call is still restarting {name!r}. Repeat this call later.") from None
            time.sleep(_LOCK_RETRY_S)
    try:
        yield
    finally:
        ray.kill(lock)


def _restart(name: str, settings: dict[str, Any], until_s: float, *, new_secret: bool) -> Ensemble:
    """Record the new run as secondary, and wait until its reconciler has switched over. Clean up on failure."""
    _finish_last_restart(name, until_s)  # An earlier restart may still be running, or have been interrupted.
    client = connection_to(name).client
    gcs.check_is_owner(name, "restart()")  # Refuse if the members are in another cluster.
    old = _serving_run(name)
    plan = _next_plan(old, settings, new_secret=new_secret)
    await_leader_reply(client, old.plan.config.quorum_timeout_s)  # Fail early if there is no quorum.
    members.await_nodes(name, plan.config, Size(plan.config.acceptors, plan.config.replicas), until_s)
    if not gcs.replace_secondary(name, None, Run(plan)):
        raise ConfigurationError(f"Another process has just begun to restart {name!r}. Try again.")
    try:
        _start_and_switch(plan, old.plan, until_s)
    except (ConcoordError, ray.exceptions.RayError) as error:
        _finish_last_restart(name, time.monotonic() + _CLEANUP_S)
        cause = error.cause if isinstance(error, ray.exceptions.RayTaskError) else error
        outcome = "has its old members" if gcs.is_running(old.plan) else "has changed: see concoord.status()"
        kind = QuorumLost if isinstance(cause, QuorumLost) else ConfigurationError
        raise kind(f"The restart of {name!r} has failed, and the ensemble {outcome}. {cause}") from error
    if (run := gcs.find_run(plan)) is not None and run.way_back:  # How to return to the previous package version.
        logger.warning("%s", run.way_back)
    # Try to resume the objects that were quarantined for missing code, since the new members may have that code.
    retry_missing_code(connection_to(name, plan.ensemble, plan.clients_id).client)
    return Ensemble(plan)


def _serving_run(name: str, run_id: str | None = None) -> Run:
    """Return the current run. Raises ConfigurationError unless it is serving, and has ``run_id`` if that is given."""
    run = gcs.find_record(name).run
    if run is not None and run_id in (None, run.plan.run_id):
        may_serve = run.is_owner or run.ownership is None
        if may_serve and run.phase is Phase.RUNNING:
            return run
    raise ConfigurationError(f"The ensemble {name!r} is starting, stopping or changing. Try again later.")


def _next_plan(old: Run, settings: dict[str, Any], *, new_secret: bool) -> Plan:
    """Return the plan of the run that will replace ``old``. Reject a downgrade, and settings that cannot change."""
    plan = old.plan
    before = old.plan.config
    run_id = run_plan.new_run_id()
    # A resize is recorded only in the layout (the members' placement), so take the target size from there.
    size = {} if old.layout is None else (old.layout.wanted or old.layout.size)._asdict()
    given = checked_settings(settings)  # The old settings stay as they are, even those that would be refused as input.
    config = Config(**(asdict(before) | size | given))
    if is_older(RELEASE, old.release):  # ``RELEASE`` is this process's package version.
        raise OtherVersion(f"{plan.name!r} has release {old.release}, whose state {RELEASE} cannot read.")
    if config.archive != before.archive or config.max_frame_bytes < before.max_frame_bytes:
        raise ConfigurationError(
            f"restart() can neither change archive nor lower max_frame_bytes, since connected processes rely on them. "
            f"A recovery can, if you give it the new setting. {advise_new_setting(plan.name)}"
        )
    return replace(
        plan,
        config=config,
        secret=run_plan.new_secret() if new_secret else plan.secret,
        generation=next_generation(time.time(), (plan.generation,)),  # Fencing tokens count up from it.
        run_id=run_id,
        data_name=f"{plan.ensemble}.{run_id}",  # The old members keep their directories until the new members serve.
        replaced=(),  # Only a recovery replaces other ensembles.
        is_first=False,  # The run does not start empty.
    )


def _start_and_switch(plan: Plan, old: Plan, until_s: float) -> None:
    """Start the members of ``plan``, and have their reconciler execute steps 2 to 4."""
    try:
        reconciler = environment.reconciler_of(plan, until_s)
        members.await_members(plan, until_s)
    except BaseException:
        _finish_or_undo(Run(plan))
        raise
    ray.get(reconciler.create.remote(_switch, old, _left_s(until_s)), timeout=_left_s(until_s) + _CLEANUP_S)


def _finish_last_restart(name: str, until_s: float) -> None:
    """Wait until no reconciler is executing a restart, and clean up after the last restart. Raises CallTimeout."""
    while (secondary := gcs.find_secondary(name)) is not None:
        actor_names = [actor_name for actor_name in named_actors.all_names(name) if actor_name.endswith(":reconciler")]
        reconcilers = filter(None, map(named_actors.find_actor, actor_names))
        calls = [reconciler.wake.remote() for reconciler in reconcilers]  # It answers only after ``_switch``.
        if len(member_requests.wait_for_all(calls, _left_s(until_s))) < len(calls):
            raise CallTimeout(f"A restart of {name!r} has not ended yet, and goes on. Repeat this call later.")
        _finish_or_undo(secondary)
    members.sweep(name)


# In the new run's reconciler.


def _switch(plan: Plan, old: Plan, timeout_s: float) -> None:
    """Execute steps 2 to 4: validate the waiting members of ``plan``, and have them replace the members of ``old``."""
    until_s = time.monotonic() + timeout_s
    named_actors.protect(plan.reconciler_name)  # If the restart fails, this actor must survive to report why.
    try:
        _validate_state(_serving_run(plan.name, old.run_id).plan, plan, until_s)
        reports = members.await_members(plan, until_s)
        for report in reports:  # Probe each member's port now, while a failure causes no outage.
            if not is_member(report.address, report.member, plan.ensemble, _REPLY_TIMEOUT_S):
                raise ConfigurationError(
                    f"The head node cannot connect to the new {report.member}, at {report.address}."
                )
        # Old replicas can send clients straight to the new members. But clients get a new secret or frame limit only
        # through Ray, so if either has changed, the successor lists no addresses.
        may_redirect = (old.secret, old.config.max_frame_bytes) == (plan.secret, plan.config.max_frame_bytes)
        # A ``Successor`` normally names another cluster and its run. In a restart, the new run's id stands for both.
        successor = Successor(plan.run_id, plan.run_id, contacts(reports if may_redirect else ()))
        if plan.config.archive:
            _hand_over_archive(old, plan, successor, until_s)
        else:
            _hand_over_snapshot(old, plan, successor, until_s)
    finally:  # Step 4, unless the secondary run is gone, or belongs to another restart.
        if (secondary := gcs.find_secondary(plan.name)) is not None and secondary.plan.run_id in (
            old.run_id,
            plan.run_id,
        ):
            _finish_or_undo(secondary)


def _validate_state(old: Plan, plan: Plan, until_s: float) -> None:
    """Dry-run a recent snapshot on the new members. Raise ConfigurationError if an object would be lost or fail.

    This is step 2. It runs while the old members still serve, so that a missing library causes no outage.
    """
    replicas = _describe(old, _running_with_role(old, Role.REPLICA))
    if not replicas:
        raise QuorumLost("No replica answers.")
    saved = _recent_state(old, replicas, until_s)
    # Raise if a quarantined object has calls awaiting replay, which only the old package version can execute.
    check_retained_calls(saved, f"the ensemble {old.name!r}")
    if reason := header(saved.snapshot).only_in_memory:  # The old members hold the only copy of some object.
        raise ConfigurationError(
            f"A restart would lose all data of an object, which no snapshot can keep: {reason.rstrip('.')}. Resume it, "
            f"and call a method that removes the cause, or that returns its data. Deleting it gives its data up."
        )
    quarantined_before = {quarantine.object_id for quarantine in find_quarantined(saved)}
    with_empty_slot = replace(
        saved, values=(encode_slot_of_records(()),)
    )  # Faults are found only when a slot is executed.
    quarantined_after = find_quarantined(SavedState.of(replay_log(plan, 0, with_empty_slot, until_s)))
    failed = [quarantine for quarantine in quarantined_after if quarantine.object_id not in quarantined_before]
    if failed:
        raise ConfigurationError(
            f"The new members cannot load {len(failed)} of its objects. With them, {failed[0]} Give them what they "
            f"lack in runtime_env=, or delete those objects with their data."
        )


def _recent_state(plan: Plan, replicas: list[MemberReport], until_s: float) -> SavedState:
    """Return a snapshot from one of these replicas that includes every slot that any of them has applied."""
    # Prefer a follower, since a snapshot would delay the leader's calls. But a divergent follower refuses the request.
    prefers_leader = any(report.divergences for report in replicas)
    in_order = sorted(replicas, key=lambda report: (report.is_leader != prefers_leader, -report.applied_slot))
    slot = max(report.applied_slot for report in replicas)
    _, snapshot = snapshot_of_any(plan, [(report.member.index, slot) for report in in_order], until_s)
    return SavedState.of(snapshot)


def _hand_over_archive(old: Plan, plan: Plan, successor: Successor, until_s: float) -> None:
    """Execute step 3 with an archive: have the old run release it, and the new run claim it.

    The controller, the actor that performs both, is replaced first, so that its start-up does not lengthen the outage.
    """
    archive_requests.await_writer(old, until_s, "")  # Fail early if the old leader cannot write the archive.
    named_actors.kill(plan.controller_name)  # Its replacement has the new members' package version and environment.
    _await(lambda: named_actors.find_actor(plan.controller_name) is None, until_s, "The old controller's end")
    controller = create_controller(plan)
    ray.get(controller.wake.remote(), timeout=_left_s(until_s))  # Wait until the new controller has started.
    while (run := _serving_run(plan.name, old.run_id)).ownership is not None:  # Request the release: compare-and-swap.
        if gcs.change_ownership(run, ownership.record_before_step(run.ownership, Release(successor))):
            break
    controller.wake.remote()
    _await(lambda: _has_released(old), until_s, "The release")
    last = archive_requests.chain_of(old).last()  # The archive's last manifest, which names the successor.
    # The ownership record with which the new run starts: it claims the archive, directly after that manifest.
    claim = Begin(OwnershipState.CLAIMING, plan.ensemble, Secret.KEPT)
    if last is None or last.successor != successor or run.ownership is None:
        raise ConfigurationError("Another cluster has taken its archive meanwhile.")
    record = ownership.record_of_new_run(run.ownership, claim, run_info(plan.boot(Role.REPLICA, 0)), last)
    _swap_runs(old, plan, lambda waiting: waiting.with_ownership(record))  # The controller acts on this record.
    controller.wake.remote()
    for member in _running_with_role(old, Role.REGISTRY):  # Without these, clients find the new members through Ray.
        named_actors.kill(old.actor_name(*member))
    _await(lambda: gcs.is_running(plan), until_s, "The claim")


def _has_released(plan: Plan) -> bool:
    """Return whether a run has released its archive, or has been fenced off and has saved its state."""
    report = archive_requests.find_report(plan)
    return report is not None and report.is_over


def _hand_over_snapshot(old: Plan, plan: Plan, successor: Successor, until_s: float) -> None:
    """Execute step 3 without an archive: stop the old run, and bootstrap the new run from its final snapshot.

    The snapshot must include every acknowledged call. Once the leader has answered a read, some running replica has
    applied each earlier call. Each later call is applied by the replica that acknowledges it. So if those same
    processes all stop serving, their highest applied slot covers every call. A replica that restarts after the swap
    finds no view, and so cannot acknowledge more.
    """
    before = _describe(old, gcs.members_of(old))
    for report in before:
        if report.data_fault:  # If the restart fails, the old members must be able to restart from their data.
            raise ConfigurationError(f"{report.member} could not come back after a failure: {report.data_fault}.")
    _await_leader(old, old.config.quorum_timeout_s)  # The read that the docstring relies on.
    serving = {
        (Role.REPLICA, report.member.index): report.member for report in before if report.member.role is Role.REPLICA
    }
    previous = _swap_runs(old, plan, lambda waiting: replace(waiting, phase=Phase.RUNNING))
    replicas = named_actors.find_members(old, serving)
    ray.get([actor.stop_serving.remote() for actor in replicas.values()], timeout=_REPLY_TIMEOUT_S)
    after = _describe(old, serving)
    are_same_processes = {report.member for report in after} == set(serving.values())
    in_views = {(Role.REPLICA, index) for report in after if report.view for index in report.view.replicas}
    if not (are_same_processes and in_views <= serving.keys()):  # A replica that we missed may have later calls.
        raise ConfigurationError("A replica has failed meanwhile. Try again.")
    # Prefer the leader's state, which callers have seen: there may be no time left to repair a divergent follower.
    source = max(after, key=lambda report: (report.is_leader, report.applied_slot))
    snapshot_ref = replicas[Role.REPLICA, source.member.index].snapshot.remote(
        max(report.applied_slot for report in after)  # The snapshot must include this slot.
    )
    member_requests.wait_for_all([snapshot_ref], _LAST_SLOT_S)  # Let the leader commit its last state digests.
    # The old leader now ignores session renewals. Stop its acceptors, so that it cannot commit the sessions' expiry.
    _stop(old, Role.ACCEPTOR)
    stopped = [(role, index) for role, index in named_actors.running_members(old) if role is not Role.REPLICA]
    # A stopped member's process soon exits with an error. If the bootstrap is slow, restart it first, so that it idles.
    timer = threading.Timer(_STOPPED_S, _restart_processes, (old, stopped))
    with claiming.callers_waiting(plan, 0), contextlib.ExitStack() as stack:  # Clients do not time out meanwhile.
        timer.start()
        stack.callback(timer.cancel)
        # Redirect the clients to the new replicas, where they wait until the snapshot is loaded.
        archive_requests.notify_replicas(old, "end_run", successor)
        _stop(old, Role.REGISTRY)
        saved = SavedState.of(ray.get(snapshot_ref, timeout=_left_s(until_s)))
        if is_older(previous.release, RELEASE):  # This restart upgrades the package.
            _save_rollback_snapshot(plan, saved)
        members.build(plan, until_s, saved)


def _swap_runs(old: Plan, plan: Plan, as_current: Callable[[Run], Run]) -> Run:
    """Swap the runs in the GCS: ``plan``'s run becomes current, and ``old``'s secondary. Return the old run."""
    waiting = gcs.find_run(plan)
    previous = gcs.find_run(old)
    if waiting is not None and previous is not None and gcs.replace_secondary(plan.name, waiting, previous):
        while (run := gcs.find_run(old)) is not None and run.phase is Phase.RUNNING:
            if gcs.replace_run(run, as_current(waiting)):
                named_actors.kill(old.reconciler_name)
                return previous
    raise ConfigurationError("Another process has stopped or restarted it meanwhile.")


def _save_rollback_snapshot(plan: Plan, saved: SavedState) -> None:
    """Save the previous package version's last snapshot to this node's disk, in its format, to allow a downgrade."""
    folder = Path(plan.config.storage, plan.name)
    if not (plan.config.storage and folder.is_dir()):
        folder = session_directory(ray_nodes.alive_nodes()[ray.get_runtime_context().get_node_id()])
    path = folder / f"{plan.name}-{claiming.ROLLBACK_BACKUP}"
    write_file(path, saved.snapshot, ensemble=saved.ensemble, slot=saved.next_slot, version=format_of(saved.snapshot))
    claiming.record_rollback_backup(plan, f"{path} on {socket.gethostname()}")


# Step 4: finishing or undoing a restart.


def _finish_or_undo(secondary: Run) -> None:
    """Complete or roll back a restart that is no longer in progress, and remove the run that is not needed.

    If the runs were never swapped, the new run is removed. If they were swapped but the new run has no first view, the
    old run is restored, unless it has released an archive. Otherwise the old run is removed.
    """
    current = gcs.find_for_clients(secondary.plan)
    # The ensemble was stopped or replaced, or the swap ended half-way, so that both records name the old run.
    if current is None or current.phase is Phase.ENDING or current.plan.run_id == secondary.plan.run_id:
        gcs.replace_secondary(secondary.plan.name, secondary, None)
        members.sweep(secondary.plan.name)  # Kill the actors that belong to no recorded run.
        return
    winner = current
    loser = secondary
    were_swapped = secondary.view is not None  # A new run gets no view while it is secondary.
    # With an archive there is no rollback: the old run has released it.
    if were_swapped and current.view is None and current.ownership is None:
        _roll_back(secondary, current)
        winner = secondary
        loser = current
    elif were_swapped:
        _complete(secondary, current)
    if gcs.replace_secondary(secondary.plan.name, secondary, None):
        _remove(loser, winner.plan)


def _roll_back(previous: Run, failed: Run) -> None:
    """Roll back: restart the old run's processes, which still have their data, and make that run current again."""
    plan = previous.plan
    running = named_actors.running_members(previous.plan)

    def find_processes() -> set[tuple[str, int]]:
        return {(report.node_id, report.pid) for report in _describe(plan, running)}

    with claiming.callers_waiting(failed.plan, 0):  # Keep the clients at the new replicas from timing out.
        old_processes = find_processes()  # These processes have stopped serving for good. Wait for as many new ones.
        _restart_processes(plan, running)
        with contextlib.suppress(CallTimeout):  # The ensemble may be able to run without the late members.
            _await(
                lambda: len(find_processes() - old_processes) >= len(old_processes),
                time.monotonic() + _CLEANUP_S / 2,
                "",
            )
    gcs.replace_run(failed, replace(previous, started=()))  # The recorded addresses are stale now.
    member_requests.announce_view(plan, running)  # The restarted members are waiting for a view.


def _complete(previous: Run, current: Run) -> None:
    """Wait until the new run serves. Then restart the gateways if they need a new package, certificate or limit.

    Gateways (per-node actors for ObjectRefs) outlive a run. With a new secret, the new run gets other gateways, and the
    old gateways stay until their clients leave. A gateway with any TLS certificate restarts, in case it was renewed.
    """
    old = previous.plan
    plan = current.plan
    _await_leader(plan, _CLEANUP_S / 2)
    if old.secret != plan.secret:
        return
    has_changed = (previous.release, old.config.max_frame_bytes) != (RELEASE, plan.config.max_frame_bytes)
    for key, report in member_requests.describe(old, named_actors.gateways_of(old), _REPLY_TIMEOUT_S).reports.items():
        if (has_changed or report.certificates) and (actor := named_actors.find_actor(old.actor_name(*key))):
            ray.kill(actor, no_restart=False)


def _remove(run: Run, current: Plan) -> None:
    """Remove the members and the data of a run that is no longer recorded in the GCS."""
    plan = run.plan
    if plan.config.storage:  # A member that still runs would write its files again.
        member_requests.wait_for_all([*_stop(plan, Role.ACCEPTOR), *_stop(plan, Role.REPLICA)], _REPLY_TIMEOUT_S)
    members.remove_replaced(plan, current)
    if plan.config.storage:
        delete_stored(plan, run.layout.nodes.values() if run.layout else ray_nodes.alive_nodes())


def _running_with_role(plan: Plan, role: Role) -> list[tuple[Role, int]]:
    return [(its_role, index) for its_role, index in named_actors.running_members(plan) if its_role is role]


def _describe(plan: Plan, asked: Iterable[named_actors.Key]) -> list[MemberReport]:
    return list(member_requests.describe(plan, list(asked), _REPLY_TIMEOUT_S).reports.values())


def _stop(plan: Plan, role: Role) -> list[Any]:
    """Tell the members with this role to close their connections, and return the refs of these calls."""
    return [actor.stop.remote() for actor in named_actors.find_members(plan, _running_with_role(plan, role)).values()]


def _restart_processes(plan: Plan, keys: Iterable[named_actors.Key]) -> None:
    for actor in named_actors.find_members(plan, keys).values():
        ray.kill(actor, no_restart=False)


def _await_leader(plan: Plan, timeout_s: float) -> None:
    """Wait until a run's leader answers a read. Raises QuorumLost."""
    boot = plan.boot(Role.CLIENT, 0)
    with contextlib.closing(Client(boot, discovery.RayDiscovery(boot), "a restart")) as client:
        client.start()
        client.wait_until_open(timeout_s)
        await_leader_reply(client, timeout_s)


def _await(is_done: Callable[[], bool], until_s: float, step: str) -> None:
    while not is_done():
        if time.monotonic() > until_s:
            raise CallTimeout(f"{step} has taken too long.")
        time.sleep(_POLL_INTERVAL_S)


def _left_s(until_s: float) -> float:
    return max(1.0, until_s - time.monotonic())
