"""The functions for a whole ensemble: ``init``, ``take_over``, ``status``, ``flush`` and ``shutdown``.

Each works in three places: in a test's ``testing.local()`` (``stand_in``), through Ray Client (``find_relay``), and on
the cluster itself. The steps of a start on the cluster are in ``ensembles.starting``.
"""

from __future__ import annotations

import functools
import logging
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import ray

from concoord_ray.api.ensembles.health import EnsembleStatus, gather_status
from concoord_ray.api.ensembles.resizing import resize, shut_down_error
from concoord_ray.api.ensembles.starting import check_hides_no_state, start_and_await_leader
from concoord_ray.api.names import check_name, ensemble_or_name
from concoord_ray.config import Config
from concoord_ray.errors import ConfigurationError
from concoord_ray.errors.advice import advise_take_over
from concoord_ray.on_ray.caller.ensemble_connection import (
    EnsembleConnection,
    check_has_members,
    connection_to,
    detach,
    find_connection,
    find_relay,
    in_cluster,
    last_saved_in,
    stand_in,
)
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.on_ray.cluster.records.gcs import Run
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.on_ray.cluster.records.settings import check_implicit_start, config_of, with_environment
from concoord_ray.on_ray.handover import desired_state
from concoord_ray.on_ray.handover.driver_exit import time_to_save
from concoord_ray.on_ray.handover.flush import await_archive
from concoord_ray.on_ray.ray_private.worker import is_forked
from concoord_ray.storage.archive.ownership import DesiredState

logger = logging.getLogger(__name__)


class Ensemble:
    """A running ensemble. It outlives this process, as long as Ray runs.

    ```py
    ensemble = concoord.init()
    ensemble.resize(acceptors=5)
    print(ensemble.status().is_healthy)
    ```

    This object stops or resizes only the run that ``init`` has started or found. After a shutdown or a recovery, use
    the object that the next ``init`` or ``recover`` returns, even if the state and the id are the same.
    """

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
        current = status(self.name)
        # The id of this object's own run can change too: a guest goes on to a new ensemble if the owner is lost.
        if current.id != self.id and self._own_plan() is None:
            raise shut_down_error(self.name)
        return current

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
        plan = current_plan(self.name)
        return plan if plan is not None and plan.first_run_id == self._run_id else None


def current_plan(name: str) -> Plan | None:
    """Return the plan of the run that has this name now, on Ray or in ``testing.local()``."""
    if (local := stand_in()) is not None:
        return local.running[name].plan if name in local.running else None
    return gcs.find_plan(name) if find_relay() or ray.is_initialized() else None


def init(
    ensemble: str | None = None,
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
    name: str | None = None,
    **settings: Any,
) -> Ensemble:
    """Start an ensemble, or attach to it if it runs.

    ```py
    concoord.init()  # The default ensemble. Its state ends with the Ray cluster.
    concoord.init("shop", storage="~/concoord_data", archive="s3://my-bucket/concoord")
    ```

    Here and in all other functions, ``ensemble`` is the ensemble's name. It defaults to ``$CONCOORD_ENSEMBLE``, or else
    to "default". The functions that act on a whole ensemble also take it as ``name``, its spelling before 1.0.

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

    ``settings`` are fields of ``Config``; for example ``log_to="host:port"`` sends the log messages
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
    desired = {None: None, True: DesiredState.STAND_BY, False: DesiredState.CALL}[takeover]
    return start_or_attach(ensemble_or_name(ensemble, name), settings, {}, timeout_s, desired)


def take_over(
    ensemble: str | None = None, *, timeout_s: float = 120.0, name: str | None = None, **settings: Any
) -> Ensemble:
    """Have the cluster that owns the ensemble's archive hand it over to this one now, and wait until this one serves.

    ```py
    concoord.take_over(archive="s3://my-bucket/concoord")
    ```

    Use it when this cluster's classes need libraries that the other cluster lacks. The hand-over is an orderly one: no
    call is lost, and callers in both clusters keep their sessions and notice only a pause. The other cluster becomes a
    guest, so it takes over again if this one ends, unless it has an earlier release of this package. If it has another
    Python, its callers get errors.

    This does what ``init`` does with these ``settings``, and no more if no other cluster owns the archive. Raises
    ConfigurationError without an archive, or if the hand-over has not ended after ``timeout_s``. Safe to repeat.
    """
    return start_or_attach(ensemble_or_name(ensemble, name), settings, {}, timeout_s, DesiredState.OWN)


def start_or_attach(
    name: str,
    settings: Mapping[str, Any],
    defaults: Mapping[str, Any],
    timeout_s: float,
    desired: DesiredState | None = None,
    *,
    needs_state: bool = False,
) -> Ensemble:
    """Implement ``init``. An existing ensemble must agree with ``settings``; ``defaults`` apply only to a new one.

    ``needs_state`` forbids an empty ensemble. It is for a process on the cluster that has just seen data on the disks.
    """
    given = with_environment(settings)
    config = config_of(**{**defaults, **given})
    check_name(name)
    if (local := stand_in()) is not None:
        return Ensemble(local.start(name, {**defaults, **given}).plan)
    if find_relay() is None and not ray.is_initialized():
        _start_ray()
    if _has_terminal() and current_plan(name) is None:
        sys.stderr.write(f"concoord: starting the ensemble {name!r}. This takes some seconds.\n")
    if (relay := find_relay()) is not None:  # There the cluster's variables count too, and paths are the cluster's.
        given |= {setting: value for setting, value in settings.items() if value is not None}
        started = relay.run(start_or_attach, name, given, defaults, timeout_s, desired)
        connection_to(name, started.id).client.wait_until_open(timeout_s)
        return started
    until_s = time.monotonic() + timeout_s
    return Ensemble(start_and_await_leader(name, config, given, desired, until_s, needs_state=needs_state))


def _start_ray() -> None:
    """Call ``ray.init``, which is silent until it is done."""
    if _has_terminal():
        sys.stderr.write("concoord: starting Ray, or connecting to it.\n")
    ray.init()


def _has_terminal() -> bool:
    """Return whether somebody watches this process's standard error. A program may have put anything in its place."""
    isatty = getattr(sys.stderr, "isatty", None)
    return isatty is not None and bool(isatty())


def shutdown(
    ensemble: str | None = None, *, force: bool = False, timeout_s: float = 120.0, name: str | None = None
) -> None:
    """Stop the ensemble. No effect if there is none.

    ```py
    concoord.shutdown("shop")
    ```

    Its state is lost, unless it has ``storage`` or an ``archive``: then ``init`` starts it again as it was. To remove
    the state, delete ``<storage>/<ensemble>`` on every node, and ``<archive>/<ensemble>``.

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
    name = ensemble_or_name(ensemble, name)
    if (plan := current_plan(name)) is not None:
        _shut_down(plan, force=force, timeout_s=timeout_s)
    elif stand_in() is None:
        detach(name)


def _shut_down(plan: Plan, *, force: bool, timeout_s: float) -> None:
    """Stop the run with this plan, wherever it runs."""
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
        with time_to_save():
            desired_state.stop(plan, time.monotonic() + timeout_s, guest_timeout_s=timeout_s / 2)
    if plan.rescued is not None:
        text = "a recovery of %r had not ended: its state stays in %s, and recover() takes that file as source="
        logger.warning(text, plan.name, plan.rescued)


def flush(ensemble: str | None = None, *, timeout_s: float = 60.0, name: str | None = None) -> None:
    """Wait until the archive has every call that was acknowledged to any process before now. Safe to repeat.

    ```py
    orders.put("order-17")
    concoord.flush()  # Now the order survives even a sudden loss of the whole cluster.
    ```

    That takes about a second, and includes a check that no file that a restore needs is missing. Raises
    ArchiveUnavailable, with the reason, after ``timeout_s``; ConfigurationError if the ensemble has no archive;
    OutcomeUnknown if it is stopped meanwhile.
    """
    if stand_in() is None:  # A test's local ensemble has nothing to wait for.
        client = connection_to(ensemble_or_name(ensemble, name)).client
        with time_to_save():
            await_archive(client, timeout_s)


def status(ensemble: str | None = None, *, name: str | None = None) -> EnsembleStatus:
    """Return the state of the ensemble and its members. Works while members are dead, but takes about a second then.

    ```py
    status = concoord.status()
    if not status.is_healthy:
        print(status.warnings)
    ```
    """
    check_has_members("status()")
    name = ensemble_or_name(ensemble, name)
    # Without a plan, the connection raises an error that says why there is none, unless one has just begun.
    return gather_status(current_plan(name) or connection_to(name).plan)


def attach_or_init(ensemble: str) -> EnsembleConnection:
    """Return this process's ``EnsembleConnection`` (its client and the ensemble's description) for the named ensemble.

    If there is no such ensemble, start it with the settings in the ``CONCOORD_*`` environment variables.
    """
    connection = find_connection(ensemble)
    if connection is None and not ray.is_initialized():
        _start_ray()  # The cluster that this connects to may have the ensemble.
        connection = find_connection(ensemble)
    if connection is None:
        try:
            check_implicit_start(ensemble)
            if (relay := find_relay()) is not None:
                relay.run(check_implicit_start, ensemble)
        except ConfigurationError:
            if has_ray() and current_plan(ensemble) is not None:  # It is being recovered or stopped, so it does exist.
                return connection_to(ensemble)
            raise
        if has_ray():
            in_cluster(check_hides_no_state, ensemble, with_environment({}), last_saved_in.get(ensemble, {}))
        init(ensemble)
        connection = connection_to(ensemble)
    return connection


def has_ray() -> bool:
    """Return whether this process may call Ray. A test's local ensemble has none, and a forked child must not."""
    return stand_in() is None and not is_forked()


@contextmanager
def advising_take_over(connection: EnsembleConnection) -> Iterator[None]:
    """Add advice to an ImportError of the block, if the members that lack the library are another cluster's."""
    try:
        yield
    except ImportError as error:
        run = gcs.find_current(connection.plan) if has_ray() else None
        if run is not None and run.is_guest:
            take_over = advise_take_over(run.plan.name, run.plan.config.archive)
            error.msg = (
                f"{str(error).rstrip('.')}. The replicas run in another cluster, and this one is its guest. If this "
                f"cluster has what they lack, move the ensemble here with {take_over}."
            )
            error.args = (error.msg,)
        raise


def current_run(plan: Plan) -> Run:
    """Return the run that has this cluster's members now. A connection has the plan of the run in which it began."""
    if (run := gcs.find_current(plan)) is None:
        raise shut_down_error(plan.name)
    return run
