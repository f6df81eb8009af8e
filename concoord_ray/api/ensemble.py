"""Start, inspect, resize and stop ensembles: the functions that users call.

``init`` is idempotent, and several processes may call it at once. They agree on one ``Plan`` (the ensemble's id, secret
and settings) through ``cluster.gcs``, actors are created only if they do not exist, and one put-if-absent decides
the first view. So exactly one ensemble results, even if some of these processes die half-way. If the start is abandoned
meanwhile, each process stops the actors that it has started.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import logging
import os
import re
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeVar, cast, get_origin, overload

import msgspec
import ray
from msgspec.structs import replace

from concoord_ray.api.deadlocks import find_deadlocks
from concoord_ray.api.handle import Handle, SpreadHandle
from concoord_ray.api.health import EnsembleStatus, find_closed_ports, gather_status, notes_on_ray
from concoord_ray.api.resizing import await_answer, resize, shut_down_error
from concoord_ray.api.update_from_disks import UpdateFromDisks
from concoord_ray.archive.ownership import DesiredState
from concoord_ray.client.call_sites import own_site
from concoord_ray.client.pagination import all_uses, list_all
from concoord_ray.client.sharded_families import in_each
from concoord_ray.client_on_ray.ensemble_connection import (
    ask,
    ask_any,
    check_has_members,
    connection_to,
    detach,
    find_relay,
    in_cluster,
    stand_in,
)
from concoord_ray.cluster import actors, environment, gcs
from concoord_ray.cluster.gcs import NameRecord, Plan, Run
from concoord_ray.cluster.initial_snapshot import retry_missing_code
from concoord_ray.cluster.members import build, check_disks, destroy
from concoord_ray.cluster.settings import check_agreement, config_of, for_restart, switch, variable_of, with_environment
from concoord_ray.config import Config
from concoord_ray.errors import ConcoordError, ConfigurationError, NoSuchObject, QuorumLost, SessionExpired
from concoord_ray.handover import desired_state
from concoord_ray.handover.controller import first_run
from concoord_ray.handover.driver_exit import watch_exit
from concoord_ray.handover.flush import await_archive
from concoord_ray.handover.observer import find_stopped
from concoord_ray.protocol.commands import (
    Command,
    Delete,
    DescribeObject,
    DiscardCalls,
    EndSession,
    LinkShards,
    ListObjects,
    ListUses,
    ListWaits,
    Lookup,
    ObjectInfo,
    Resume,
)
from concoord_ray.protocol.family_keys import other_list
from concoord_ray.protocol.fencing_tokens import next_generation
from concoord_ray.protocol.lineage import are_related
from concoord_ray.protocol.reports import (
    ListedObject,
    ObjectReport,
    SessionUses,
    Uses,
    decode_report,
    decode_session_uses,
    decode_uses,
    decode_wait_graph,
)
from concoord_ray.protocol.version_compatibility import RELEASE
from concoord_ray.ray_private.worker import is_forked, is_worker
from concoord_ray.runtime.methods import OnClass, method_flags
from concoord_ray.runtime.typed import Family, Typed

logger = logging.getLogger(__name__)

#: How long ``keyed`` waits for a recovered ensemble to say whether it still has its shard.
_LOOK_FOR_SHARD_S = 2.0

T = TypeVar("T")

_LOOK_AGAIN_S = 0.1
#: After waiting this long for a leader, ``init`` logs why there is none.
_LEADERLESS_S = 10.0
_NAME = re.compile(r"[A-Za-z0-9_.-]{1,64}")


class Ensemble:
    """A running ensemble. It outlives this process, as long as Ray runs.

    This object stops or resizes only the run that ``init`` has started or found. After a shutdown or a recovery, use
    the object that the next ``init`` or ``recover`` returns, even if the state and the id are the same.
    """

    _run_id = ""  # Release 0.1.0 has pickled these objects without one.

    def __init__(self, plan: Plan) -> None:
        # Not the plan itself: it has the secret, and a user's class or argument may carry this object into the log.
        self._name = plan.name
        self._id = plan.ensemble
        self._config = plan.config
        self._run_id = plan.first_run_id

    def __repr__(self) -> str:
        return f"<concoord ensemble {self.name!r} {self.id}>"

    @property
    def name(self) -> str:
        """The ensemble's name."""
        return self._name

    @property
    def id(self) -> str:
        """The ensemble's id, which is never reused, not even by an ensemble of the same name."""
        return self._id

    @property
    def config(self) -> Config:
        """The ensemble's settings."""
        return self._config

    def status(self) -> EnsembleStatus:
        """Return the state of the ensemble and its members, as ``concoord.status`` does.

        Raises ConfigurationError if no ensemble with this ``id`` runs.
        """
        if (found := status(self.name)).id != self.id and self._own_plan() is None:
            raise shut_down_error(self.name)
        return found

    def resize(
        self, *, replicas: int | None = None, acceptors: int | None = None, timeout_s: float = 120.0
    ) -> EnsembleStatus:
        """Change the number of acceptors and replicas without interrupting calls, and wait until that is done.

        If ``replicas`` or ``acceptors`` is omitted, the number last asked for applies, even if that resize was
        interrupted. The resize is a view change: a majority of the old view agrees to the new one, and from then on
        only majorities of the new view count. Actors of removed members are stopped.

        Raises ConfigurationError if the numbers are impossible, Ray cannot place the new members, or this run was shut
        down: then nothing has changed. Raises CallTimeout after ``timeout_s``: then the ensemble continues towards the
        new size by itself. If several resizes run at once, the last one decides the size, and all of them wait for that
        size. Safe to repeat.
        """
        check_has_members("resize()")
        if (plan := self._own_plan()) is None:
            raise shut_down_error(self.name)
        return in_cluster(resize, plan, replicas, acceptors, timeout_s)

    def shutdown(self, *, force: bool = False, timeout_s: float = 120.0) -> None:
        """Stop the ensemble, as ``concoord.shutdown`` does. No effect if this run has ended already."""
        if (plan := self._own_plan()) is not None:
            _shut_down(plan, force=force, timeout_s=timeout_s)

    def _own_plan(self) -> Plan | None:
        """Return the plan of this object's run, or of the one that has succeeded it; None after a shutdown."""
        plan = _find_plan(self.name)
        return plan if plan is not None and plan.first_run_id == self._run_id else None


def _find_plan(name: str) -> Plan | None:
    """Return the plan of the run that has this name now, on Ray or in ``testing.local()``."""
    if (local := stand_in()) is not None:
        return local.running[name].plan if name in local.running else None
    return gcs.find_plan(name) if find_relay() or ray.is_initialized() else None


def init(
    name: str | None = None,
    *,
    replicas: int | None = None,
    acceptors: int | None = None,
    registries: int | None = None,
    storage: str | Path | None = None,
    archive: str | None = None,
    takeover: bool | None = None,
    placement: str | None = None,
    label_selector: Mapping[str, str] | None = None,
    failure_domain: str | None = None,
    runtime_env: Mapping[str, Any] | None = None,
    ports: tuple[int, int] | None = None,
    session_ttl_s: float | None = None,
    timeout_s: float = 120.0,
    **settings: Any,
) -> Ensemble:
    """Start the ensemble called ``name``, or attach to it if it runs.

    Here and in all other functions, the ensemble's name defaults to ``$CONCOORD_ENSEMBLE``, or else to "default".

    A setting that is not given comes from the environment (``CONCOORD_STORAGE``, ``CONCOORD_REPLICAS``, ...), else from
    the existing ensemble, else from ``Config``: three acceptors, three replicas, one registry, SPREAD, no storage.

    ``acceptors`` store the log, and any minority of them may die; ``replicas`` execute calls, and all but one may die.
    ``registries`` keep the members' addresses. A process that is silent for ``session_ttl_s`` loses its locks and other
    grants.

    ``storage`` is a directory on the disk of every node. With it, everything is on disk before it is acknowledged.
    After all actors, or all of Ray, have stopped, the same call starts the ensemble again as it was, on the nodes that
    have its data; it waits until enough of those nodes are up. Start Ray on all nodes first: if no node with data is
    up, nothing shows that there was an ensemble, and an empty one begins. Never restore or copy an acceptor's
    directory: an acceptor that has forgotten a promise can undo decisions. Rename the directory instead, as in
    ``acceptor-0.bad``, and a view change adds a new acceptor. Without ``storage``, members keep unsynced files in their
    node's Ray directory. These files survive the death of the members' processes, but not the end of the node. So the
    nodes of a majority of the acceptors, and of one replica, must stay up.

    ``archive`` is a URL (``s3://bucket/prefix``, ``gs://``, ``az://`` or ``file://``) under which the state outlives
    the cluster. The log is uploaded within two seconds, and a start on an empty cluster continues from the archive. If
    the run that last wrote to the archive did not shut down cleanly, ``init`` waits until that run has been silent for
    ``archive_takeover_s``, and warns of what may be missing. Raises ArchiveUnavailable or StorageCorrupt if the archive
    cannot be read. If another cluster runs the ensemble, this cluster becomes its guest: its clients call the other
    cluster's members, and it takes over when that cluster's run ends. With ``takeover=False``, or
    ``CONCOORD_TAKEOVER=0``, it starts no members and is only a client, so ``init`` waits until some cluster runs the
    ensemble. That has no effect on a cluster that has members already.

    Members are kept on separate nodes, also as nodes come and go. With ``placement="SPREAD"`` members share nodes while
    there are too few nodes; with ``STRICT_SPREAD`` they never do. ``label_selector`` restricts the nodes, in Ray's
    syntax; among the matching nodes, those that are not spot instances and have no GPUs are preferred.
    ``failure_domain`` names a node label, such as the zone; members are spread over its values too. Members run in the
    cluster's environment plus the ``runtime_env`` given here, not in the ``runtime_env`` of the calling job. Under an
    autoscaler, members stay on the head node so that they keep no worker alive. They spread to worker nodes only with
    ``STRICT_SPREAD``, a ``label_selector`` or a ``failure_domain``, or if Ray's GCS is fault-tolerant.

    Each member, and each node's gateway, listens at one TCP port. By default that is a free one of Ray's worker ports,
    so the ensemble works wherever Ray's workers reach each other. ``ports=(low, high)`` gives another range, with both
    ends included. If a member's port cannot be reached, ``init`` raises ConfigurationError within seconds, or warns if
    the ensemble works without that connection.

    ``settings`` are fields of ``concoord_ray.config.Config``; for example ``log_to="host:port"`` sends the log messages
    of all members to a ``concoord logdaemon``. Starts Ray if this process has not, as Ray's own calls do.

    Raises ConfigurationError if the settings cannot work or contradict the existing ensemble, or if within
    ``timeout_s`` the members cannot be placed, too few of the nodes with data are up, or a recovery has not ended. Safe
    to repeat, from any process.
    """
    settings.update(replicas=replicas, acceptors=acceptors, registries=registries, session_ttl_s=session_ttl_s)
    settings.update(placement=placement, label_selector=label_selector, failure_domain=failure_domain)
    settings.update(storage=storage, archive=archive, runtime_env=runtime_env, ports=ports)
    if takeover is not None and type(takeover) is not bool:
        raise ConfigurationError(f"takeover={takeover!r}: give True or False.")
    desired = None if takeover is None else DesiredState.STAND_BY if takeover else DesiredState.CALL
    return start_or_attach(or_default(name), settings, {}, timeout_s, desired)


def take_over(name: str | None = None, *, timeout_s: float = 120.0, **settings: Any) -> Ensemble:
    """Have the cluster that owns the ensemble's archive hand it over to this one now, and wait until this one serves.

    Use it when this cluster's classes need libraries that the other cluster lacks. The hand-over is an orderly one: no
    call is lost, and callers in both clusters keep their sessions and notice only a pause. The other cluster becomes a
    guest, so it takes over again if this one ends, unless it has an earlier release of this package. If it has another
    Python, its callers get errors.

    This does what ``init`` does with these ``settings``, and no more if no other cluster owns the archive. Raises
    ConfigurationError without an archive, or if the hand-over has not ended after ``timeout_s``. Safe to repeat.
    """
    return start_or_attach(or_default(name), settings, {}, timeout_s, DesiredState.OWN)


def start_or_attach(
    name: str,
    settings: Mapping[str, Any],
    defaults: Mapping[str, Any],
    timeout_s: float,
    desired: DesiredState | None = None,
) -> Ensemble:
    """Implement ``init``. An existing ensemble must agree with ``settings``; ``defaults`` apply only to a new one."""
    given = with_environment(settings)
    config = config_of(**{**defaults, **given})
    check_name(name)
    if (local := stand_in()) is not None:
        return Ensemble(local.start(name, {**defaults, **given}).plan)
    if find_relay() is None and not ray.is_initialized():
        ray.init()
    if (relay := find_relay()) is not None:  # There the cluster's variables count too, and paths are the cluster's.
        given |= {setting: value for setting, value in settings.items() if value is not None}
        started = relay.run(start_or_attach, name, given, defaults, timeout_s, desired)
        connection_to(name, started.id).client.wait_until_open(timeout_s)
        return started
    until_s = time.monotonic() + timeout_s
    is_start = gcs.find_plan(name) is None
    while True:
        if (plan := _start(name, config, given, desired, until_s)) is None:
            continue
        try:
            _await_leader(plan, until_s)
        except (NoSuchObject, QuorumLost, SessionExpired):
            if gcs.find_current(plan) is None or gcs.find_for_clients(plan) is not None:
                raise  # Otherwise the owner was lost meanwhile, and this cluster has gone on to a new ensemble.
        else:
            if desired is DesiredState.OWN and (run := gcs.find_run(plan)) is not None and run.way_back:
                _warn_once(run.way_back)
            for note in (*notes_on_ray(), *(find_closed_ports(plan) if is_start else ())):
                _warn_once(note)
            if is_start and plan.config.storage and not gcs.is_guest(plan):  # For other starts, see ``build``.
                retry_missing_code(connection_to(name).client)
            return Ensemble(plan)


@functools.cache
def _warn_once(text: str) -> None:
    logger.warning("%s", text)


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
    faults: dict[actors.Key, str] = {}
    while True:
        left_s = until_s - time.monotonic()
        patience_s = min(_LEADERLESS_S, max(1.0, left_s))
        try:
            client.wait_until_open(patience_s)
            await_answer(client, patience_s)
        except QuorumLost as error:
            members = [] if gcs.is_guest(plan) else actors.members_of(plan)
            faults |= actors.describe(plan, members).faults  # A member with a full disk fails anew after each start.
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


def _first_run(
    name: str, config: Config, given: Mapping[str, Any], desired: DesiredState, until_s: float
) -> Run | None:
    """Return the run to start, or None if another process has started one meanwhile.

    Without an archive, its state comes from the nodes' disks, or else it is empty.
    """
    if config.archive:
        return first_run(name, config, given, desired, until_s)
    if (run := find_stopped(name, config, until_s)) is None:
        return Run(Plan(name, uuid.uuid4().hex, gcs.new_secret(), config, next_generation(time.time())))
    run = for_restart(run, given)
    if run.plan.config.archive:  # The disks remember their archive, which may be ahead of them.
        return first_run(name, run.plan.config, given, desired, until_s)
    if run.has_ended:
        raise ConfigurationError(
            f"The ensemble {name!r} in {config.storage} has handed its state over to an archive. Give that "
            f"archive=. To go on without it, call concoord.recover({name!r}, storage=..., archive='')."
        )
    return run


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


def shutdown(name: str | None = None, *, force: bool = False, timeout_s: float = 120.0) -> None:
    """Stop the ensemble. No effect if there is none.

    Its state is lost, unless it has ``storage`` or an ``archive``: then ``init`` starts it again as it was. To remove
    the state, delete ``<storage>/<name>`` on every node, and ``<archive>/<name>``.

    With an archive, ``shutdown`` returns once the archive has the whole state and has been released for another
    cluster. If that cannot be done within ``timeout_s``, ``shutdown`` raises ArchiveUnavailable or QuorumLost; nothing
    is lost, and it is safe to repeat. ``force=True`` stops the ensemble even then, **which loses what the archive
    lacks**.

    If a guest takes over, this cluster stays its client for as long as its processes hold a lock, a permit or a job,
    and a warning names them. For their sake, ``shutdown`` waits up to half of ``timeout_s`` for a guest that is still
    starting. The cluster ends at a moment when they hold nothing. A process that acquires something just then gets
    ``GrantLost``, and nobody else gets that grant before its lease has run out. Without a guest, every holder loses
    what it holds.

    Raises OtherVersion if the ensemble has another release of this package than this process.
    """
    name = or_default(name)
    if (plan := _find_plan(name)) is not None:
        _shut_down(plan, force=force, timeout_s=timeout_s)
    elif stand_in() is None:
        detach(name)


def _shut_down(plan: Plan, *, force: bool, timeout_s: float) -> None:
    if (local := stand_in()) is not None:
        local.stop(plan.name)
        return
    if (relay := find_relay()) is not None:
        relay.run(functools.partial(_shut_down, force=force, timeout_s=timeout_s), plan)
        detach(plan.name)
        return
    gcs.check_own_release(plan.name, "shutdown()")
    if force:
        desired_state.kill(plan)
    else:
        desired_state.stop(plan, time.monotonic() + timeout_s, guest_timeout_s=timeout_s / 2)
    if plan.rescued is not None:
        text = "a recovery of %r had not ended: its state stays in %s, and recover() takes that file as source="
        logger.warning(text, plan.name, plan.rescued)


def flush(name: str | None = None, *, timeout_s: float = 60.0) -> None:
    """Wait until the archive has every call that was acknowledged to any process before now. Safe to repeat.

    That takes about a second, and includes a check that no file that a restore needs is missing. Raises
    ArchiveUnavailable, with the reason, after ``timeout_s``; ConfigurationError if the ensemble has no archive;
    OutcomeUnknown if it is stopped meanwhile.
    """
    if stand_in() is None:  # A test's local ensemble has nothing to wait for.
        await_archive(connection_to(or_default(name)).client, timeout_s)


def status(name: str | None = None) -> EnsembleStatus:
    """Return the state of the ensemble and its members. Works while members are dead, but takes about a second then."""
    check_has_members("status()")
    name = or_default(name)
    plan = _find_plan(name)
    if plan is None:
        connection_to(name)  # Raises an error that says why there is none.
        raise ConfigurationError(f"There is no ensemble called {name!r}.")
    return gather_status(plan)


@overload
def get(name: str, *, namespace: str | None = None, ensemble: str | None = None) -> Handle[Any]: ...


@overload
def get(name: str, cls: type[T], *, namespace: str | None = None, ensemble: str | None = None) -> T: ...


def get(name: str, cls: Any = None, *, namespace: str | None = None, ensemble: str | None = None) -> Any:
    """Return the handle of the object called ``name``. Raises NoSuchObject. Linearizable, safe to retry.

    With ``cls``, type checkers know the handle's methods, and ``namespace`` and ``ensemble`` default to the options in
    the decorator of ``cls``. Raises TypeError if the object is of another class, and lacks some of the methods of
    ``cls``.
    """
    cls = get_origin(cls) or cls
    if cls is not None and not isinstance(cls, type):
        raise TypeError(f"get({name!r}, {cls!r}): the second argument is the object's class. Did you mean namespace=?")
    of_class = cast("Any", cls).options().chosen if cls and isinstance(vars(cls).get("options"), OnClass) else {}
    name = full_name(name, namespace or of_class.get("namespace"))
    connection, info = ask_any(ensembles_in(ensemble or of_class.get("ensemble")), Lookup(name))
    if cls and cls.__name__ != info.class_name and not method_flags(cls).keys() <= info.methods.keys():
        raise TypeError(f"The object called {name!r} is a {info.class_name}, not a {cls.__name__}.")
    return Handle(connection.plan.name, connection.plan.ensemble, info if info.shards else linked(info))


def handle_of(target: Any, ensemble: str | None, namespace: str | None = None) -> Handle[Any]:
    """Return the handle of an object that is given by name, id or handle."""
    if type(target) is int:
        connection, info = ask(or_default(ensemble), Lookup("", _positive(target)))
        return Handle(connection.plan.name, connection.plan.ensemble, info)
    return target if isinstance(target, Handle) else get(target, namespace=namespace, ensemble=ensemble)


def list_objects(*, namespace: str | None = None, ensemble: str | None = None) -> list[str]:
    """Return the full names of all objects, or the names within a namespace, in order of creation. Safe to retry.

    The names are read in pages, between which other calls go on. An object that is deleted meanwhile may be missing.
    """
    prefix = name_prefix(namespace)
    found = list_all(_reader(ensemble), ListObjects())
    return [name.removeprefix(prefix) for _, name in found if name.startswith(prefix)]


def list_details(ensemble: str | None = None) -> list[ListedObject]:
    """Return a row for every object, with or without a name, in order of creation."""
    found = list_all(_reader(ensemble), ListObjects(unnamed=True, details=True))
    return [msgspec.convert(row, ListedObject) for _, row in found]


def _reader(ensemble: str | None) -> Callable[[Command], Any]:
    return lambda command: ask(or_default(ensemble), command)[1]


def ps(*, ensemble: str | None = None, limit: int = 100) -> Uses:
    """Return who holds what in the ensemble, since when, who waits for it, and which callers are in a deadlock.

    Objects with the most waiting calls come first. At most ``limit`` objects are listed, each with at most ``limit``
    holders and ``limit`` waiters; the total numbers are always included, and ``limit`` does not affect
    ``deadlocks``. This takes a cheap read for every 2,000 objects in use, and one for the deadlocks. Safe to retry.
    """
    uses = all_uses(_reader(ensemble), ListUses(_positive(limit)), decode_uses)
    if not uses.n_waiting:
        return uses
    graph = decode_wait_graph(ask(or_default(ensemble), ListWaits())[1])
    return dataclasses.replace(
        uses, deadlocks=find_deadlocks(graph.contended), may_miss_deadlocks=not graph.is_complete
    )


def session_uses(session: int, *, ensemble: str | None = None, limit: int = 100) -> SessionUses:
    """Return what one session holds and waits for, as ``ps`` does. Raises ConfigurationError if it does not exist."""
    return all_uses(_reader(ensemble), ListUses(_positive(limit), _positive(session)), decode_session_uses)


def inspect(name: str | int, *, ensemble: str | None = None, limit: int = 100) -> ObjectReport:
    """Return a report on one object: its class, methods, repr and size, its holders, waiters and deadlocks.

    In place of a name it takes an id, as ``concoord ls --all`` shows them. The object's ``__repr__`` runs on the
    leader, as a ``@readonly`` method does. Raises NoSuchObject if there is no such object. Linearizable, safe to retry.
    """
    name, object_id = ("", _positive(name)) if type(name) is int else (checked_object_name(name), 0)
    question = DescribeObject(name, _positive(limit), object_id)
    report = decode_report(ask(or_default(ensemble), question, about=ObjectInfo(object_id, name, "", {}))[1])
    if not report.use.n_holders:
        return report
    found = find_deadlocks(decode_wait_graph(ask(or_default(ensemble), ListWaits())[1]).contended)
    own = (each for each in found if any(use.object_id == report.info.object_id for use in each.objects))
    return dataclasses.replace(report, deadlocks=tuple(own))


def kill_session(session: int, *, ensemble: str | None = None, limit: int = 100) -> SessionUses:
    """End a session as if its process had died, and return what the session held and waited for.

    ``session`` is the number that ``ps`` shows. Everything that the session held is released at once, and granted to
    waiting calls. The process itself keeps running: its waiting calls, or else its next call, fail with SessionExpired,
    and the call after that opens a new session. Until then only a fencing token keeps the process from writing as if it
    still held a lock. Raises ConfigurationError if there is no such session.
    """
    return decode_session_uses(
        ask(or_default(ensemble), EndSession(_positive(session), _positive(limit), own_site()), readonly=False)[1]
    )


def lease(seconds: float, *, ensemble: str | None = None) -> contextlib.AbstractContextManager[None]:
    """Return a context manager that extends this process's lease to ``seconds`` for the duration of the block.

    The process may then be silent for that long without losing its locks. Use it around a native call that holds the
    GIL for longer than ``session_ttl_s``. If the process hangs or its node is lost meanwhile, other processes wait that
    long for its locks. If blocks overlap, the longest lease applies. A lease never shortens ``session_ttl_s``.
    """
    if type(seconds) not in (int, float) or not 0 < seconds <= 1e9:
        raise ConfigurationError(f"lease({seconds!r}): give a positive number of seconds, at most 1e9.")
    return connection_to(or_default(ensemble)).client.lease(seconds)


def _positive(number: Any) -> int:
    if not isinstance(number, int) or not 0 < number < 1 << 63:
        raise ConfigurationError(f"{number!r}: give a whole number above zero.")
    return number


def _present_id(handle: Handle[Any]) -> int | None:
    """Return the id of a handle's object. For a key, ask the ensemble, and return None if the key has no object now."""
    info = handle.concoord_info()
    client = handle.concoord_connection().client
    if not info.key_text:
        return info.object_id
    handle.concoord_look_up()  # Raises NoSuchObject if the family was deleted.
    with contextlib.suppress(NoSuchObject):
        found: ObjectInfo = client.call(Lookup(info.name or ""), readonly=True, about=info)
        return found.object_id if found.family == info.family else None
    return None


def delete(
    target: str | int | Handle[Any] | Typed | Family[Any],
    *,
    force: bool = False,
    namespace: str | None = None,
    ensemble: str | None = None,
) -> None:
    """Delete an object, given by name, id or handle. Waiting and later calls to it fail with NoSuchObject.

    Raises ObjectHeld while somebody holds a lock, a permit or a delivery of the object, because a new object of the
    same name could then have a second holder. ``force=True`` deletes it anyway, and the holders' blocks end with
    GrantLost. Raises NoSuchObject if there is no such object.

    A family is deleted with the objects of all its keys. After ``delete(family[key])`` the key's next call creates a
    new object, and it is no error if the key had none. A key that is held cannot be deleted even with ``force``, since
    its holder's release would reach the new object.
    """
    handle = handle_of(target, ensemble, namespace)
    if handle.concoord_info().is_family and handle.concoord_ensemble_name() in handle.concoord_info().ensembles:
        _delete_shards(handle.concoord_look_up(), handle.concoord_ensemble_name(), force=bool(force))
        return
    if (object_id := _present_id(handle)) is None:
        return
    try:
        deletion = Delete(object_id, bool(force), site=own_site())
        handle.concoord_connection().client.call(deletion, about=handle.concoord_info())
    except NoSuchObject:
        if not handle.concoord_info().key_text:  # Otherwise the key's object has gone meanwhile.
            raise


def _delete_shards(family: ObjectInfo, own: str, *, force: bool) -> None:
    """Close all shards of a family, and only then free its name. That in ``own`` goes last, for a repeat to find."""

    def send(name: str, *, is_trial: bool = False, keeps_name: bool = False) -> None:
        with contextlib.suppress(NoSuchObject):  # It was never created there, or an earlier attempt has deleted it.
            connection, info = ask(name, Lookup(family.name or ""))
            if info.ensembles == family.ensembles and (is_trial or keeps_name or info.is_closed):
                connection.client.call(Delete(info.object_id, force, is_trial, keeps_name, own_site()))

    what = f"delete() of {family.name!r}"
    in_each(f"{what} has changed nothing: its check", family.ensembles, functools.partial(send, is_trial=True))
    in_each(what, family.ensembles, functools.partial(send, keeps_name=True))
    in_each(what, family.ensembles, send, last=own)


def resume(
    target: str | Handle[Any] | Typed | Family[Any], *, discard_calls: bool = False, ensemble: str | None = None
) -> Handle[Any]:
    """End the quarantine of an object, given by name or handle, and of the objects that were quarantined with it.

    The object continues with the same code from its last good state. That is the state before the faulty call.
    Holders whose sessions are alive keep what they hold. Returns the handle. Safe to repeat.

    If the fault appeared during a replay of the log, later calls to the object may have been answered already. These
    calls were kept, and are executed first. ``discard_calls=True`` drops them instead, **which loses their changes**.

    Raises Quarantined if the state still cannot be loaded, or a kept call still fails.
    """
    handle = handle_of(target, ensemble)
    if isinstance(handle, SpreadHandle):
        handle.concoord_in_each("resume", functools.partial(resume, discard_calls=discard_calls))
        return handle
    client = handle.concoord_connection().client
    object_id = _present_id(handle)
    if object_id is None:
        return handle
    if discard_calls and (count := client.call(DiscardCalls(object_id))):
        logger.warning("%r has lost the changes of up to %d calls, as discard_calls=True asked", handle, count)
    client.call(Resume(object_id, own_site()))
    return handle


def or_default(name: str | None = None) -> str:
    """Return ``name``, or the name of the default ensemble if ``name`` is None."""
    if name is not None:
        return name
    of_job = _find_job_default() if is_worker() and not is_forked() and _may_be_in_test() else None
    return of_job or os.environ.get(variable_of("ensemble")) or "default"


def ensembles_in(option: Any) -> tuple[str, ...]:
    """Return the names in the option ``ensemble``, which may be None, a name or a list. Raises ConfigurationError."""
    if option is None or isinstance(option, str):
        return (or_default(option),)
    for name in option if isinstance(option, Sequence) else ():
        check_name(name)
    if not isinstance(option, Sequence) or not 0 < len(option) == len(set(option)):
        raise ConfigurationError(f"ensemble={option!r}: give a name, or a list of different names.")
    return tuple(option)


def find_complete(name: str, ensembles: tuple[str, ...]) -> str | None:
    """Return an ensemble that knows all shards of a family, or refuses this list. None if shards may be missing."""
    try:
        connection, info = ask_any(ensembles, Lookup(name))
    except (ConfigurationError, NoSuchObject):
        return None
    is_complete = info.shards and (is_forked() or not any(map(_is_lost, info.ensembles, info.shards)))
    return connection.plan.name if is_complete or info.ensembles != ensembles else None


def _is_lost(name: str, shard: tuple[str, int]) -> bool:
    """Return whether the ensemble ``name`` is known to have been made anew, or recovered without this shard."""
    plan = _find_plan(name)
    if plan is None or plan.ensemble == shard[0]:
        return False
    try:
        ask(name, Lookup("", shard[1]), timeout_s=_LOOK_FOR_SHARD_S)
    except ConcoordError as error:  # An ensemble that does not answer must stop only its own keys.
        return isinstance(error, NoSuchObject)
    return not are_related(plan.ensemble, shard[0])


def check_list(name: str, ensembles: tuple[str, ...]) -> None:
    """Raise ConfigurationError if a family with this name has another list, which overlaps with ``ensembles``.

    An ensemble that has lost its state cannot refuse that itself. So ``note_list`` tells the GCS which others to ask.
    """
    ours = set(ensembles)
    for spread in gcs.find_spreads(name):
        if ours.isdisjoint(spread.ensembles) or ours == set(spread.ensembles):
            continue
        running = list(filter(_find_plan, spread.ensembles))
        for other in sorted(running, key=lambda each: each not in ours):
            with contextlib.suppress(NoSuchObject):
                if (info := ask(other, Lookup(name))[1]).shards and list(info.ensembles) == spread.ensembles:
                    raise other_list(name, info.ensembles, ensembles if len(ours) > 1 else ())
        if stopped := [each for each in spread.durable if each not in running]:
            raise ConfigurationError(
                f"The family {name!r} was created for {spread.ensembles}, a list that cannot be changed. If you have "
                f"deleted it, start {stopped} once more to confirm that. Else give the same ensemble=, or another name."
            )
        gcs.mark_spread(name, spread, is_spread=False)


def note_list(name: str, ensembles: tuple[str, ...]) -> None:
    """Record for ``check_list`` that a family spreads over these ensembles."""
    plans = filter(None, map(_find_plan, ensembles))
    durable = [plan.name for plan in plans if plan.config.storage or plan.config.archive]
    gcs.mark_spread(name, gcs.Spread(list(ensembles), durable), is_spread=True)


def linked(family: ObjectInfo) -> ObjectInfo:
    """Tell each shard of a family where all are, and return it with these ``shards``; unchanged if one is missing."""
    with contextlib.suppress(ConfigurationError, NoSuchObject):
        found = {name: ask(name, Lookup(family.name or "")) for name in family.ensembles}
        if all(info.ensembles == family.ensembles for _, info in found.values()):
            shards = tuple((connection.plan.ensemble, info.object_id) for connection, info in found.values())
            for _, (connection, info) in sorted(found.items()):
                connection.client.call(LinkShards(info.object_id, shards))
            return replace(family, shards=shards)
    return family


def _find_job_default() -> str | None:
    """Return the name of the default ensemble that the pytest fixtures have set for this Ray job's current test."""
    return gcs.find_job_default(ray.get_runtime_context().get_job_id())


@functools.cache
def _may_be_in_test() -> bool:
    return "PYTEST_VERSION" in os.environ or _find_job_default() is not None


def name_prefix(namespace: Any) -> str:
    """Return the prefix of the full names in a namespace, "namespace/". Raises ConfigurationError."""
    if namespace is not None and (not isinstance(namespace, str) or not namespace or "/" in namespace):
        raise ConfigurationError(f"namespace={namespace!r}: give a string that is not empty and has no '/', or None.")
    return "" if namespace is None else checked_object_name(f"{namespace}/")


def full_name(name: Any, namespace: Any) -> str:
    """Return an object's name with the prefix "namespace/", which is added if missing. Raises ConfigurationError."""
    prefix = name_prefix(namespace)
    return prefix + checked_object_name(name).removeprefix(prefix)


def check_name(name: Any) -> None:
    """Raise ConfigurationError unless ``name`` is a valid name for an ensemble."""
    if not isinstance(name, str) or not _NAME.fullmatch(name) or name in (".", ".."):  # It becomes a part of paths.
        text = "use 1 to 64 letters, digits, dots, dashes and underscores, but not '.' or '..'"
        raise ConfigurationError(f"name={name!r}: {text}.")


def checked_object_name(name: Any) -> str:
    """Return ``name``. Raises ConfigurationError unless it is a valid name for an object."""
    if not name or not isinstance(name, str):
        raise ConfigurationError(f"name={name!r}: an object's name is a string with at least one character.")
    try:
        name.encode()
    except UnicodeEncodeError as error:
        raise ConfigurationError(f"name={name!r}: this string cannot be encoded as UTF-8: {error}.") from error
    return name
