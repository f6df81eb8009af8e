"""The functions for a whole ensemble: ``init``, ``take_over``, ``status``, ``flush`` and ``shutdown``.

Each works in three environments: in a test's ``testing.local()`` (``stand_in``), through Ray Client, where a *relay*
runs the function on the cluster (``find_relay``), and on the cluster itself (``ensembles.starting``).

A *run* is an ensemble from one start to its stop, and its ``Plan`` holds its identity and settings. Clusters may share
an *archive* in object storage. One cluster owns it and runs the ensemble, and the others are its *guests*.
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
from concoord_ray.api.names import check_name, or_default
from concoord_ray.config import Config
from concoord_ray.errors import ConfigurationError
from concoord_ray.errors.advice import advise_take_over
from concoord_ray.inputs.durations import Duration, as_seconds
from concoord_ray.inputs.quoting import quoted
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
from concoord_ray.on_ray.caller.ray_start import start_or_join_ray
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.on_ray.cluster.records.gcs import Run
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.on_ray.cluster.records.settings import check_implicit_start, config_of, with_environment
from concoord_ray.on_ray.handover import desired_state
from concoord_ray.on_ray.handover.driver_exit import time_to_save
from concoord_ray.on_ray.handover.flush import await_archive
from concoord_ray.on_ray.ray_private.worker import is_forked, is_worker
from concoord_ray.storage.archive.ownership import DesiredState

logger = logging.getLogger(__name__)


class Ensemble:
    """A reference to a running ensemble, the group of Ray actors that stores your replicated objects.

    ``init`` returns it. The ensemble outlives this process, and runs as long as the Ray cluster does. The reference can
    only stop or resize the run for which it was returned. After a shutdown or a recovery, use the reference that the
    next ``init`` or ``recover`` returns, even if the state and the id are the same.

    Examples:
        ```py
        ensemble = concoord.init()
        ensemble.resize(acceptors=5)
        print(ensemble.status().is_healthy)
        ```
    """

    def __init__(self, plan: Plan) -> None:  # noqa: DOC101, DOC103
        # Do not store the plan: it contains the secret, and user code may carry this object into the log.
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
        """Report the health of the ensemble and its members, like ``concoord.status``.

        Returns:
            The current status.

        Raises:
            ConfigurationError: If this ensemble is no longer running, even if another now has its name.
        """
        current = status(self.name)
        # The id can change without a shutdown: a guest cluster starts a new ensemble if the archive's owner is lost.
        if current.id != self.id and self._live_plan() is None:
            raise shut_down_error(self.name)
        return current

    def resize(
        self, *, replicas: int | None = None, acceptors: int | None = None, timeout_s: Duration = 120.0
    ) -> EnsembleStatus:
        """Change the number of replicas and acceptors without interrupting calls, and wait until that is done.

        The resize is a Paxos reconfiguration, and the actors of removed members are stopped. If several resizes run at
        once, the last one determines the size, and all of them wait for that size. Safe to retry.

        Args:
            replicas: The new number of replicas. None keeps the number that was last requested, even by a resize that
                was interrupted.
            acceptors: The new number of acceptors. None keeps the number that was last requested.
            timeout_s: The maximum time to wait, in seconds.

        Returns:
            The status after the resize.

        Raises:
            ConfigurationError: If the numbers are invalid, Ray cannot place the new members, or the ensemble was shut
                down. Nothing has changed.
            CallTimeout: After ``timeout_s``. The resize continues in the background.
        """
        check_has_members("resize()")
        if (plan := self._live_plan()) is None:
            raise shut_down_error(self.name)
        return in_cluster(resize, plan, replicas, acceptors, as_seconds(timeout_s))

    def shutdown(self, *, force: bool = False, timeout_s: Duration = 120.0) -> None:
        """Stop the ensemble, like ``concoord.shutdown``. Does nothing if this run has already ended.

        Args:
            force: Whether to stop even if the final upload to the archive fails, **which loses the calls that are not
                archived yet**.
            timeout_s: The maximum time to wait, in seconds.
        """
        if (plan := self._live_plan()) is not None:
            _shut_down(plan, force=force, timeout_s=as_seconds(timeout_s))

    def _live_plan(self) -> Plan | None:
        """Return the plan of this reference's run, or of its successor after a restart; None after a shutdown."""
        plan = current_plan(self.name)
        return plan if plan is not None and plan.first_run_id == self._run_id else None


def current_plan(name: str) -> Plan | None:
    """Return the plan of the run that currently has this name, on Ray or in ``testing.local()``; None if none."""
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
    timeout_s: Duration = 120.0,
    **settings: Any,
) -> Ensemble:
    """Start an ensemble, or attach to it if it is already running.

    An ensemble is the group of Ray actors that stores your replicated objects. This function also starts Ray if needed.
    It is idempotent, and any process may call it.

    A setting that you omit is taken from its environment variable, such as ``CONCOORD_STORAGE``, then from the running
    ensemble, and then from the defaults in ``Config``. The manual covers [persistence](../docs/keeping-state.md),
    [placement](../docs/running.md) and [several clusters](../docs/two-clusters.md) in detail.

    Args:
        ensemble: The ensemble's name. Defaults to ``$CONCOORD_ENSEMBLE``, or else to "default".
        replicas: The number of members that execute calls (default 3). All but one may fail.
        acceptors: The number of members that store the log (default 3). Any minority of them may fail.
        registries: The number of members that keep the members' addresses (default 1).
        storage: A directory on the local disk of every node. Each call is then synced to disk before it is
            acknowledged, and the same ``init`` restores the state after a full restart. It waits for the nodes with the
            data, provided that the head node has kept its directory. **Never copy or restore an acceptor's
            directory.** Without ``storage``, the state survives the crash of processes, but the nodes of a majority of
            acceptors and of one replica must stay up.
        archive: The URL of object storage in which the state outlives the cluster: ``s3://bucket/prefix``, ``gs://``,
            ``az://`` or ``file://``. A call returns only when it is uploaded, which takes one request to the bucket.
            With ``storage`` or ``archive_may_lose_calls=True``, calls are uploaded within two seconds instead. A new
            cluster resumes from the archive. After an unclean shutdown, ``init`` waits until the previous cluster has
            been silent for ``archive_takeover_s``. If another cluster is running the ensemble, this cluster becomes its
            guest: it calls the other cluster's members, and takes over when they stop.
        takeover: Whether this cluster may take over the archive (default True, or ``$CONCOORD_TAKEOVER``). With False
            it starts no members and is only a client, so ``init`` waits until another cluster runs the ensemble. It has
            no effect on a cluster that already has members.
        placement: Ray's placement strategy for the members. With "SPREAD" (the default), members share nodes only while
            there are too few nodes. With "STRICT_SPREAD" they never do. Under an autoscaler, members stay on the head
            node, unless you set "STRICT_SPREAD", ``label_selector`` or ``failure_domain``, or Ray's GCS is
            fault-tolerant.
        label_selector: Restricts the members to nodes with these labels, in Ray's syntax. Among the matching nodes,
            those that have no GPUs and are not spot instances are preferred.
        failure_domain: A node label, such as "ray.io/availability-zone", across whose values the members are spread.
        runtime_env: The Ray runtime environment of the members, for the libraries that your methods import. Members do
            not inherit the ``runtime_env`` of the calling job.
        ports: The inclusive range ``(low, high)`` of TCP ports on which members and gateways listen, one port each.
            Defaults to Ray's worker ports.
        session_ttl_s: How long a process may be unresponsive before it loses its locks and other grants, in seconds
            (default 10).
        timeout_s: The maximum time to wait for the ensemble to start, in seconds.
        **settings: Any other fields of ``Config``, such as ``method_timeout_s``.

    Returns:
        The running ensemble.

    Raises:
        ConfigurationError: If the settings are invalid or conflict with the running ensemble, or if a port that the
            ensemble needs is unreachable. Also if, within ``timeout_s``, the members cannot be placed, too few nodes
            with data are up, or a recovery has not finished.
        ArchiveUnavailable: If the archive cannot be reached.
        StorageCorrupt: If the archive is damaged.

    Examples:
        ```py
        concoord.init()  # The default ensemble. Its state ends with the Ray cluster.
        concoord.init("shop", storage="~/concoord_data", archive="s3://my-bucket/concoord")
        ```
    """
    settings.update(replicas=replicas, acceptors=acceptors, registries=registries, session_ttl_s=session_ttl_s)
    settings.update(placement=placement, label_selector=label_selector, failure_domain=failure_domain)
    settings.update(storage=storage, archive=archive, runtime_env=runtime_env, ports=ports)
    if takeover is not None and type(takeover) is not bool:
        raise ConfigurationError(f"takeover={quoted(takeover)}: give True or False.")
    desired = {None: None, True: DesiredState.STAND_BY, False: DesiredState.CALL}[takeover]
    return start_or_attach(or_default(ensemble), settings, {}, as_seconds(timeout_s), desired)


def take_over(ensemble: str | None = None, *, timeout_s: Duration = 120.0, **settings: Any) -> Ensemble:
    """Move an ensemble to this cluster from another Ray cluster that has the same ``archive``, and wait for it.

    Use it when this cluster's classes need libraries that the other cluster lacks. No call is lost, and callers in both
    clusters keep their sessions and notice only a pause. If no other cluster runs the ensemble, this is the same as
    ``init``. Safe to retry.

    The other cluster becomes a standby ("guest"), and takes over again if this cluster stops, unless it has an older
    release of this package. If it has a different Python version, its callers get errors.

    Args:
        ensemble: The ensemble's name. Defaults to ``$CONCOORD_ENSEMBLE``, or else to "default".
        timeout_s: The maximum time to wait for the hand-over, in seconds.
        **settings: The ensemble's settings, as for ``init``, including ``archive``.

    Returns:
        The ensemble, now running in this cluster.

    Raises:
        ConfigurationError: If no archive is configured, or if the hand-over has not finished within ``timeout_s``.

    Examples:
        ```py
        concoord.take_over(archive="s3://my-bucket/concoord")
        ```
    """
    return start_or_attach(or_default(ensemble), settings, {}, as_seconds(timeout_s), DesiredState.OWN)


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

    ``desired`` is this cluster's requested role for the archive: owner, standby or only a client. ``needs_state``
    forbids starting an empty ensemble. It is set by a process that has just seen data on the disks.
    """
    given = with_environment(settings)  # Adds the ``CONCOORD_*`` variables.
    config = config_of(**{**defaults, **given})
    check_name(name)
    if (local := stand_in()) is not None:
        return Ensemble(local.start(name, {**defaults, **given}).plan)
    if find_relay() is None and not ray.is_initialized():
        _start_ray()
    if _has_terminal() and current_plan(name) is None:
        sys.stderr.write(f"concoord: starting the ensemble {name!r}. This takes some seconds.\n")
    if (relay := find_relay()) is not None:  # Send the raw arguments, so that the cluster resolves their paths.
        given |= {setting: value for setting, value in settings.items() if value is not None}
        started = relay.run(start_or_attach, name, given, defaults, timeout_s, desired)
        connection_to(name, started.id).client.wait_until_open(timeout_s)  # This process needs a session too.
        return started
    until_s = time.monotonic() + timeout_s
    return Ensemble(start_and_await_leader(name, config, given, desired, until_s, needs_state=needs_state))


def _start_ray() -> None:
    """Call ``ray.init``. Print a message first, because it is silent until it finishes."""
    if _has_terminal():
        sys.stderr.write("concoord: starting Ray, or connecting to it.\n")
    start_or_join_ray()


def _has_terminal() -> bool:
    """Return whether standard error is a terminal. A program may have replaced ``sys.stderr`` with any object."""
    isatty = getattr(sys.stderr, "isatty", None)
    return isatty is not None and bool(isatty())


def shutdown(ensemble: str | None = None, *, force: bool = False, timeout_s: Duration = 120.0) -> None:
    """Stop an ensemble. Does nothing if it is not running, or if this process is not connected to Ray.

    **Its state is lost, unless it has ``storage`` or an ``archive``,** from which ``init`` restores it. To delete saved
    state, remove ``<storage>/<ensemble>`` on every node, and ``<archive>/<ensemble>``.

    With an archive, the call returns once the whole state is uploaded and another cluster can take over. If that fails,
    nothing is lost, and the call is safe to retry.

    If a guest cluster takes over, this cluster remains its client while any local process holds a lock, a permit or a
    delivery, and a warning names those processes. For their sake, the call waits up to half of ``timeout_s`` for a
    guest that is still starting. A process that acquires something at the very moment of the shutdown gets GrantLost.
    Without a guest, all holders lose their grants.

    Args:
        ensemble: The ensemble's name. Defaults to ``$CONCOORD_ENSEMBLE``, or else to "default".
        force: Whether to stop even if the final upload to the archive fails, **which loses the calls that are not
            archived yet**.
        timeout_s: The maximum time to wait, in seconds.

    Raises:
        ArchiveUnavailable: If the final upload does not finish within ``timeout_s``.
        QuorumLost: If the final upload is impossible because the ensemble has no leader.
        OtherVersion: If the ensemble runs a different release of this package than this process.

    Examples:
        ```py
        concoord.shutdown("shop")
        ```
    """
    name = or_default(ensemble)
    if (plan := current_plan(name)) is not None:
        _shut_down(plan, force=force, timeout_s=as_seconds(timeout_s))
    elif stand_in() is None:
        detach(name)


def _shut_down(plan: Plan, *, force: bool, timeout_s: float) -> None:
    """Implement ``shutdown`` for one run: in a local test ensemble, through Ray Client, or on the cluster."""
    if (local := stand_in()) is not None:
        local.stop(plan.name)
        return
    if (relay := find_relay()) is not None:
        relay.run(functools.partial(_shut_down, force=force, timeout_s=timeout_s), plan)
        detach(plan.name)  # Close this process's own connection too.
        return
    gcs.check_same_release(plan.name, "shutdown()")
    if force:
        desired_state.kill(plan)  # Skips the final upload to the archive.
    else:
        # Up to half of the time is spent waiting for a starting guest, which would take over this cluster's held locks.
        with time_to_save():  # After a SIGTERM, delays Ray's abort of this driver.
            desired_state.stop(plan, time.monotonic() + timeout_s, guest_timeout_s=timeout_s / 2)
    if plan.rescued is not None:  # A recovery had saved the only copy of the state there.
        text = "a recovery of %r had not ended: its state stays in %s, and recover() takes that file as source="
        logger.warning(text, plan.name, plan.rescued)


def flush(ensemble: str | None = None, *, timeout_s: Duration = 60.0) -> None:
    """Wait until every call that has been acknowledged so far, to any process, is in the archive.

    Only an ensemble with ``storage`` or ``archive_may_lose_calls`` needs this. It takes the time of one upload, and
    also verifies that no file that a restore needs is missing. Safe to retry.

    Args:
        ensemble: The ensemble's name. Defaults to ``$CONCOORD_ENSEMBLE``, or else to "default".
        timeout_s: The maximum time to wait, in seconds.

    Raises:
        ArchiveUnavailable: If the upload does not finish within ``timeout_s``. The message gives the reason.
        ConfigurationError: If the ensemble has no archive.
        OutcomeUnknown: If the ensemble is stopped during the wait.

    Examples:
        ```py
        orders.put("order-17")
        concoord.flush()  # Now the order survives even a sudden loss of the whole cluster.
        ```
    """
    if stand_in() is None:  # A test's local ensemble has nothing to wait for.
        client = connection_to(or_default(ensemble)).client
        with time_to_save():
            await_archive(client, as_seconds(timeout_s))


def status(ensemble: str | None = None) -> EnsembleStatus:
    """Report the health of an ensemble and its members.

    This also works while members are down, but then takes about a second.

    Args:
        ensemble: The ensemble's name. Defaults to ``$CONCOORD_ENSEMBLE``, or else to "default".

    Returns:
        The current status. Use its ``is_healthy`` and ``is_ready`` for health checks.

    Raises:
        ConfigurationError: If the ensemble is not running.

    Examples:
        ```py
        status = concoord.status()
        if not status.is_healthy:
            print(status.warnings)
        ```
    """
    check_has_members("status()")
    name = or_default(ensemble)
    # Without a plan, ``connection_to`` raises an error that explains why, unless a run has just started.
    return gather_status(current_plan(name) or connection_to(name).plan)


def attach_or_init(ensemble: str) -> EnsembleConnection:
    """Return this process's connection to the named ensemble, starting the ensemble implicitly on first use.

    An implicit start uses the ``CONCOORD_*`` variables. It is refused if an empty ensemble would hide saved state.
    """
    connection = find_connection(ensemble)
    if connection is None and not ray.is_initialized():
        _start_ray()  # This may connect to a cluster that already runs the ensemble.
        connection = find_connection(ensemble)
    if connection is None:
        try:
            check_implicit_start(ensemble)  # Raises if ``CONCOORD_IMPLICIT_START`` forbids it, here or on the cluster.
            if (relay := find_relay()) is not None:
                relay.run(check_implicit_start, ensemble)
        except ConfigurationError:
            if has_ray() and current_plan(ensemble) is not None:  # It is being recovered or stopped, so it does exist.
                return connection_to(ensemble)
            raise
        if has_ray():  # False in a local test ensemble, and in a forked child.
            # The GCS records where this cluster's last run saved its state. A driver may also recall an earlier
            # cluster's.
            saved_in = {} if is_worker() else last_saved_in.get(ensemble, {})
            in_cluster(check_hides_no_state, ensemble, with_environment({}), saved_in)
        init(ensemble)
        connection = connection_to(ensemble)
    return connection


def has_ray() -> bool:
    """Return whether this process may call Ray: not in a local test ensemble, and not in a forked child."""
    return stand_in() is None and not is_forked()


@contextmanager
def advising_take_over(connection: EnsembleConnection) -> Iterator[None]:
    """Add advice to use ``take_over`` to an ImportError, if the replicas that lack the library run elsewhere."""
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
            error.args = (error.msg,)  # ``str`` reads ``msg``, while ``repr`` and pickling read ``args``.
        raise


def current_run(plan: Plan) -> Run:
    """Return the current run of ``plan``'s ensemble. A connection's plan is stale after a restart or hand-over."""
    if (run := gcs.find_current(plan)) is None:
        raise shut_down_error(plan.name)
    return run
