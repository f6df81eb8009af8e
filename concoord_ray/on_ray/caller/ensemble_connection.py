"""Cache this process's connections to ensembles, by ensemble name.

An ``EnsembleConnection`` holds the client for one ensemble, and finds this node's gateway (the actor that supplies the
``ObjectRef``s of ``.remote()``). It is valid only for one ``connection_id``, which changes with every ``ray.init``. A
``Plan`` is the identity and settings of a run, an ensemble's lifetime from one start to its stop. Successive runs
**serve the same clients** if the clients' sessions carry over from one run to the next, as in a restart.

After a sudden loss or a recovery, the process attaches to the new ensemble, which has a new id but the same
**lineage**, so old handles still work (``protocol.lineage``). The first method call there fails with SessionExpired, to
report the lost session. A process that stopped the old ensemble itself gets that error only if it continues to use an
old handle.

A forked child has neither its parent's threads nor a working Ray, and any GCS request would hang there. So the child
opens new connections, with new sessions, to the addresses that its parent knew. For that purpose the parent attaches to
the ensembles of all its handles just before the fork. Direct calls work in the child, and ``.remote()`` is refused. For
spawned children, see ``spawned_children``.

A process that uses Ray Client tunnels its connections through a **relay** actor in the cluster (``relay``). Inside
``testing.local()``, in-process **stand-ins** replace all ensembles on Ray.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import os
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, TypeVar

import ray
from typing_extensions import override

from concoord_ray.client import calls
from concoord_ray.client.caller_names import name_callers_by
from concoord_ray.client.client_thread import Client
from concoord_ray.client.pending_call import PendingCall
from concoord_ray.client.sleep_and_wake import Sleeper
from concoord_ray.errors import (
    CallTimeout,
    ConcoordError,
    ConfigurationError,
    NoEnsemble,
    NoSuchObject,
    OutcomeUnknown,
    QuorumLost,
    UnknownName,
)
from concoord_ray.errors.advice import advise
from concoord_ray.interpreter.background import is_background
from concoord_ray.interpreter.exit_steps import ExitStep, at_exit
from concoord_ray.on_ray.caller.burst_probe import BurstProbe
from concoord_ray.on_ray.caller.job_logs import job_logs
from concoord_ray.on_ray.caller.loop_budget import LoopBudget
from concoord_ray.on_ray.caller.spawned_children import join_parents_cluster, pass_address_to_children
from concoord_ray.on_ray.cluster.discovery import RayDiscovery
from concoord_ray.on_ray.cluster.member_requests import describe
from concoord_ray.on_ray.cluster.named_actors import find_actor
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.on_ray.cluster.records.gcs_entries import explain_waiting_start, find_saved_in, set_saved_in
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.on_ray.ray_private.local_processes import is_client_server
from concoord_ray.on_ray.ray_private.refs_without_tasks import TasklessRefs, taskless_refs
from concoord_ray.on_ray.ray_private.running_task import TASKS
from concoord_ray.on_ray.ray_private.shutdown import skip_auto_init
from concoord_ray.on_ray.ray_private.worker import (
    actor_class,
    after_init,
    connection_check,
    current_job,
    is_forked,
    is_ray_client,
    is_worker,
)
from concoord_ray.on_ray.ray_private.worker import connection_id as ray_connection_id
from concoord_ray.paxos.messages import Member, Role
from concoord_ray.protocol.callers import job_id_of
from concoord_ray.protocol.commands import OWN, Command, ObjectInfo
from concoord_ray.protocol.lineage import are_related
from concoord_ray.protocol.net.handshake import Address
from concoord_ray.protocol.version_compatibility import RELEASE
from concoord_ray.roles.messaging.member_directory import Boot, Directory, MemberReport, gateway_index
from concoord_ray.runtime.context import executing

if TYPE_CHECKING:
    from concoord_ray.on_ray.caller.relay import Relay
    from concoord_ray.on_ray.caller.worker_refs import ExitGuard

logger = logging.getLogger(__name__)

T = TypeVar("T")

#: How long to wait for a gateway to start, how often to check for it, and how often to ask Ray again to start it.
_GATEWAY_TIMEOUT_S = 60.0
_POLL_S = 0.002
_ASK_AGAIN_S = 0.5
#: How long ``ask_any`` waits for one ensemble before it tries the next: in the first pass, and in the second.
_ASK_NEXT_S = (2.0, 10.0)
_IN_CHILD = (
    "This process was forked, so it cannot ask Ray where the ensemble is now. If that was recovered, or has moved to "
    "another cluster meanwhile, fork a new process from one that has called it since, or start processes by 'spawn'."
)


class EnsembleConnection:
    """This process's connection to one ensemble."""

    #: Set only for ``testing.local()``. It creates a call's ObjectRef without Ray. Its arguments are the call and a
    #: completion callback.
    make_ref: Callable[[PendingCall, Callable[[], None]], ray.ObjectRef[Any]] | None = None
    #: The ids of other ensembles of this lineage whose handles this process has used with this connection.
    relatives: frozenset[str] = frozenset()
    #: The id of the ensemble that this process stopped before it attached here. Cleared when an old handle is used.
    stopped_here = ""
    #: Set only in a process that is connected by Ray Client.
    relay: Relay | None = None

    def __init__(self, plan: Plan, connection_id: bytes, known: Directory, inherited_node_id: str = "") -> None:
        """Create and start the ensemble's client, which tries the ``known`` member addresses first.

        ``inherited_node_id`` is given only in a forked child, which cannot use Ray, and so has no discovery or gateway.
        The client closes when ``is_wanted`` returns False. While it finds no leader, it asks ``is_current`` whether the
        ensemble still runs under this name.
        """
        self.plan = plan
        #: Returns whether this process is still the Ray worker that has made this connection.
        self._is_connected = connection_check()
        if (relay := find_relay()) is not None:
            self.relay = relay
            self._is_connected = lambda: relay.is_connected
        boot = plan.boot(Role.CLIENT, 0)  # The ensemble's id, secret and settings, as a client needs them.
        self._is_inherited = bool(inherited_node_id)
        name_callers()  # In a worker, identify callers by their Ray task, so that grants end with the task.
        discovery = None if self._is_inherited else _ConnectionDiscovery(boot, connection_id, known)
        description = _describe_process(plan)
        node_id = inherited_node_id or _node_id()
        self.node_id = node_id
        self._known = known  # The addresses to use until the client has a directory of its own.
        # After ray.shutdown nobody can release what this process holds, so the session ends with the connection to Ray.
        self.client = Client(
            boot,
            discovery,
            description,
            is_wanted=self._is_connected,  # This does not use Ray's core, which is gone while a worker exits.
            gateway=gateway_index(node_id),
            start_gateway=None if self._is_inherited else self._start_gateway,
            is_current=(lambda: True) if self._is_inherited else lambda: self._is_current(connection_id),
        )
        if self._is_inherited:
            self.client.tracker.advice = _IN_CHILD  # Errors then say that a forked child cannot find a moved ensemble.
        self.client.tracker.messenger.peers.tunnel = None if relay is None else relay.connect
        logs = job_logs(connection_id)  # What methods print is routed like an actor's output.
        self.client.send_output_to(logs.write, logs.level)
        self.client.learn(known)
        self.client.start()
        if known.members and not self._is_inherited:  # Ask the GCS for the gateway while the client connects.
            self.client.learn(gcs.find_gateway(plan, gateway_index(node_id)))
        #: By method name, whether a ref may be taskless before its result is known. True while every result of
        #: ``.remote()`` was simple, and no ref was pickled before it had a simple value.
        self.is_taskless: dict[str, bool] = {}
        self.exit_guard: ExitGuard | None = None  # The newest, if this is a worker that has had such a ref.
        self.burst_probe = BurstProbe()
        self.loop_budget = LoopBudget()  # Decides whether ``.remote()`` may briefly block an event loop.
        #: The gateway that this process last used, and its actor handle. One assignment sets both, for other threads.
        self._gateway: tuple[Member | None, Any] = None, None
        # A driver starts the gateway in advance. A worker does not, since it may be idle again before that is done.
        if not self._is_inherited and not is_worker():
            self._start_gateway()

    @property
    def directory(self) -> Directory:
        """The members' addresses. Until the client's thread has a directory, these are the initial addresses."""
        return self.client.directory if self.client.directory.members else self._known

    def is_usable(self) -> bool:
        """Return whether this connection can still carry calls."""
        return not self.client.is_closed and self._is_connected()

    @property
    def may_lose_calls(self) -> bool:
        """Whether the ensemble has an archive, and its leader is not known to archive each call before it replies."""
        leading = self.client.tracker.requests.leading
        return bool(self.plan.config.archive) and not (leading is not None and leading.archives_synchronously)

    def is_for(self, ensemble: str | None) -> bool:
        """Return whether this connection is known to serve the handles of an ensemble id. None matches any id."""
        return ensemble is None or ensemble == self.plan.ensemble or ensemble in self.relatives

    def adopt(self, ensemble: str | None) -> None:
        """Serve the handles of another ensemble id from now on, if that ensemble is of the same lineage."""
        if ensemble is not None and not self.is_for(ensemble) and are_related(ensemble, self.plan.ensemble):
            # The user still uses a handle from before this process stopped its ensemble, so report the loss after all.
            stopped = self.stopped_here
            self.stopped_here = ""
            self.client.tracker.inherit_loss(stopped)
            self.relatives |= {ensemble}

    def check_has_ray(self) -> None:
        """Raise ConfigurationError if this process cannot have ObjectRefs."""
        if self._is_inherited:
            raise ConfigurationError(
                "This process was forked from one that uses Ray, which does not work in forked children. Call "
                "handle.method(...) or await handle.method.aio(...) here, or start the process by 'spawn'."
            )

    def are_ready(self, refs: list[ray.ObjectRef[Any]]) -> bool:
        """Return whether all these distinct refs have a value or an error, on any node."""
        _, unready = ray.wait(refs, num_returns=len(refs), timeout=0, fetch_local=False)
        return not unready

    @functools.cached_property
    def taskless_refs(self) -> TasklessRefs | None:
        """The factory of ObjectRefs that this process resolves itself, or None if Ray does not allow that."""
        return taskless_refs() if self.relay is None else None

    def gateway(self) -> Any:
        """Return the actor handle of this node's gateway, to get an ObjectRef for a call that has already started.

        Starts the gateway if needed, and blocks until it has accepted this process's connection. An idle gateway may
        exit, which would fail its refs, but a gateway with a connected client does not.
        """
        client = self.client
        gateway = self.client.tracker.gateway
        began_s = ask_at_s = time.monotonic()
        sleeper = Sleeper()
        # The client's own event loop must not wait here, since it is what connects to the gateway.
        while (member := gateway.member) is None and not (client.is_on_loop or client.is_closed):
            now_s = time.monotonic()
            if now_s > began_s + _GATEWAY_TIMEOUT_S:
                raise OutcomeUnknown(
                    f"This node's gateway, which supplies ObjectRefs, did not start within {_GATEWAY_TIMEOUT_S:.0f} s: "
                    f"see concoord.status(). The call may have been executed; any grant is released. Check the object "
                    f"before a retry. Direct calls need no gateway."
                )
            if now_s >= ask_at_s:
                ask_at_s = now_s + _ASK_AGAIN_S
                client.on_loop(gateway.use)  # Make the client connect to the gateway.
                self._start_gateway()
            sleeper.sleep(_POLL_S)
        if client.is_closed:  # The client may have disconnected from the gateway before this call got its ref.
            raise client.tracker.closed_error(may_have_run=True)
        last_member, actor = self._gateway
        if member is None or member != last_member:  # The cached handle may be of an earlier gateway.
            actor = self._find_or_start_gateway()
            self._gateway = member, actor
        return actor

    def _is_current(self, connection_id: bytes) -> bool:
        """Return whether the ensemble still runs. If not, notify the client of the ensemble that has replaced it."""
        if _has_run(self.plan, connection_id):
            return True
        following = gcs.find_plan(self.plan.name)
        self.client.tracker.replaced_by("" if following is None else following.ensemble)
        return False

    def _start_gateway(self) -> None:
        if self.is_usable():
            self._find_or_start_gateway()

    def _find_or_start_gateway(self) -> Any:
        tracker = self.client.tracker
        # A gateway from before a restart still serves this process's refs, and is named after the previous run.
        plan = Plan.of(tracker.messenger.boot if tracker.gateway.member is None else tracker.gateway.boot)
        if actor := find_actor(plan.actor_name(Role.GATEWAY, self.node_id)):
            return actor
        # Imported lazily, to keep a process's first call fast.
        from concoord_ray.on_ray.cluster.environment import start_gateway  # noqa: PLC0415

        return in_cluster(start_gateway, plan, self.node_id)


class _ConnectionDiscovery(RayDiscovery):
    """Discovery that stops asking Ray after ``ray.shutdown``, when any request would fail."""

    def __init__(self, boot: Boot, connection_id: bytes, known: Directory) -> None:
        """The first lookup returns the ``known`` registries without asking Ray. Later lookups ask Ray."""
        super().__init__(boot)
        self._connection_id = connection_id
        self._known = known.registries()

    @override
    async def registries(self) -> dict[int, tuple[Address, int]]:
        if self._known:
            known = self._known
            self._known = {}
            self._run_id = self._plan.run_id
            return known
        return await super().registries() if ray_connection_id() == self._connection_id else {}

    @override
    async def _describe(self, index: int) -> MemberReport | None:
        if not is_ray_client():
            return await super()._describe(index)
        described = await asyncio.to_thread(in_cluster, describe, self._plan, [(Role.REGISTRY, index)])
        return described.reports.get((Role.REGISTRY, index))


class _ConnectionInfo(NamedTuple):
    """Everything that a process needs to connect to an ensemble."""

    plan: Plan
    directory: Directory
    #: Only in a forked child, which cannot ask Ray for it: the id of this node.
    inherited_node_id: str = ""
    #: Whether the ensemble's archive may lack calls that it has acknowledged.
    may_lose_calls: bool = False


#: By name, the connections of this process.
_connections: dict[str, EnsembleConnection] = {}
#: The connections that ``refuse_calls`` has taken from there, and the ``connection_id`` on which it was called.
_withheld: dict[str, EnsembleConnection] = {}
_refusing_id: bytes | None = None
#: By name, ``may_lose_calls`` of the connections that were open then.
_is_refused: dict[str, bool] = {}
#: By name, the id of the last ensemble that this process has used and then stopped itself.
_stopped_here: dict[str, str] = {}
#: The names of the ensembles to which this process has had a handle. It attaches to them before a fork.
ensembles_with_handles: set[str] = set()
#: By name, ``Plan.saved_in`` of the last run that this process knows of. It outlasts ``ray.shutdown``.
last_saved_in: dict[str, dict[str, str]] = {}
#: In a forked child: the ensembles to which the parent was connected, by name.
_inherited: dict[str, _ConnectionInfo] = {}
#: In a forked child: the parent's connections, referenced here so that they are never finalized.
_parents: list[EnsembleConnection] = []
#: Reentrant, since a finalizer may make a call while its thread attaches.
_lock = threading.RLock()
#: The relay of this process's last connection by Ray Client.
_relay: Relay | None = None


def find_relay() -> Relay | None:
    """Return this process's relay, which is started if needed; None unless the process is connected by Ray Client.

    If Ray Client has lost its connection, this raises ConfigurationError until the process reconnects. The next call
    would otherwise start a new Ray instance on this machine, with a separate ensemble in which every lock is free.
    """
    global _relay  # noqa: PLW0603
    if _relay is not None and _relay.is_lost and ray_connection_id() in (b"", _relay.connection_id):  # Not reconnected.
        raise ConfigurationError(
            "Ray Client has lost its connection to the cluster, so all that this process held is released. Call "
            "ray.shutdown() and ray.init('ray://...'); then handles work again."
        )
    if not is_ray_client() or is_forked():
        return None
    from concoord_ray.on_ray.caller.relay import Relay  # noqa: PLC0415  # Lazy, to keep the first call fast.

    with _lock:
        if _relay is None or not _relay.is_connected:
            _relay = Relay(_detach_all)
        return _relay


def in_cluster(function: Callable[..., T], *arguments: Any) -> T:
    """Call an idempotent function of this package: in this process, or on the relay if Ray Client is in use."""
    return function(*arguments) if (relay := find_relay()) is None else relay.run(function, *arguments)


class StandIn(Protocol):
    """The ensembles of a ``testing.local()`` block, which are used instead of those on Ray."""

    #: The connections to the ensembles that are running, by name.
    running: dict[str, EnsembleConnection]

    def start(self, name: str, settings: Mapping[str, Any]) -> EnsembleConnection:
        """Return the connection to an ensemble. If it is not running, start it with the ``settings`` of ``init``."""

    def stop(self, name: str) -> None:
        """Stop an ensemble, if it is running."""


#: A stack with one item for each open ``testing.local()`` block. Only the innermost is used.
_stand_ins: list[StandIn] = []


@contextlib.contextmanager
def standing_in(ensembles: StandIn) -> Iterator[None]:
    """Make ``find_connection`` look for every ensemble among ``ensembles``, within the ``with`` block."""
    _stand_ins.append(ensembles)
    try:
        yield
    finally:
        _stand_ins.remove(ensembles)


def stand_in() -> StandIn | None:
    """Return the ensembles of ``testing.local()``, or None outside of its block."""
    return _stand_ins[-1] if _stand_ins else None


def check_has_members(operation: str) -> None:
    """Raise ConfigurationError inside ``testing.local()``. The ``operation`` needs a real ensemble."""
    if _stand_ins:
        raise ConfigurationError(
            f"{operation} needs the members of a real ensemble, and this test has a local one. Use the fixture "
            f"concoord_ensemble for it."
        )


def connections() -> list[EnsembleConnection]:
    """Return all connections of this process."""
    local = [connection for block in _stand_ins for connection in block.running.copy().values()]
    return [*_connections.values(), *_withheld.values(), *local]


def find_connection(name: str, ensemble: str | None = None, clients_id: str | None = None) -> EnsembleConnection | None:
    """Return the connection to the ensemble called ``name``, opened if needed, or None if there is no such ensemble.

    A cached connection is returned without a GCS request if it matches ``ensemble`` (the ensemble's id) and
    ``clients_id`` (the id that runs share when they serve the same clients). Otherwise the result is for the ensemble
    that currently has the name.
    """
    if _stand_ins:
        return _stand_ins[-1].start(name, {})
    known = _connections.get(name)
    if known is not None and known.is_usable() and _serves(known, ensemble, clients_id):
        return known
    find_relay()  # It raises if Ray Client has lost its connection.
    connection_id = ray_connection_id() or _join_parent()  # A spawned child joins its parent's cluster.
    if not connection_id:
        return None
    with _lock:
        return _attach(name, ensemble, clients_id, connection_id)


def _join_parent() -> bytes:
    """In a spawned child, connect to the Ray cluster of its parent. Return the ``connection_id``, if there is one."""
    with _lock:
        join_parents_cluster()
    return ray_connection_id()


def _attach(name: str, ensemble: str | None, clients_id: str | None, connection_id: bytes) -> EnsembleConnection | None:
    """Look up an ensemble by name, and reuse or replace the cached connection. Return None if there is no ensemble.

    ``ensemble`` and ``clients_id`` are the ids that the caller expects, or None for any. A replacement learns which
    ensemble and session the old client used, so that its first call can report their loss. Requires ``_lock``.
    """
    is_leaving = connection_id == _refusing_id
    if is_leaving and _is_refused.get(name):
        raise _leaving_error(name)
    known = _connections.get(name) or _withheld.pop(name, None)
    is_usable = known is not None and known.is_usable()
    if known is not None and is_usable and _serves(known, ensemble, clients_id):
        return known  # Another thread has attached while this one waited for the lock.
    info = _inherited.get(name) or _look_up(name)  # A forked child uses what its parent knew.
    if info is None:
        return None
    if is_leaving and _is_refused.get(name, info.may_lose_calls):
        raise _leaving_error(name)
    plan = info.plan
    if known is not None and is_usable and plan.shares_clients(known.plan):  # Our session is valid in that run.
        known.plan = plan
        known.adopt(ensemble)  # From now on, also serve the old handles of this lineage.
        return known
    if known is not None and is_usable:
        known.client.on_loop(known.client.tracker.gone, plan.ensemble)  # It is replaced: fail its calls.
    elif known is not None:
        known.client.close()
    connection = EnsembleConnection(plan, connection_id, info.directory, info.inherited_node_id)
    if known is not None:
        old = known.client.tracker
        # If this process closed the old client itself, it ended the session deliberately, so no loss is reported.
        left_session = old.left_session if is_usable or old.is_gone else OWN  # ``OWN`` means no lost session.
        connection.client.tracker.inherit_loss(old.last_used, left_session)
    connection.stopped_here = _stopped_here.pop(name, "")  # The id of an ensemble that this process stopped, if any.
    connection.adopt(ensemble)
    _connections[name] = connection
    last_saved_in[name] = plan.saved_in  # Its storage and archive, for advice on restarting it.
    return connection


def _leaving_error(name: str) -> ConfigurationError:
    return ConfigurationError(
        f"This driver is exiting, or in ray.shutdown(), so it sends no more calls to {name!r}, whose archive might not "
        f"get them. End the threads that use objects first, and register atexit hooks after importing concoord_ray."
    )


def _publish_saved_in() -> None:
    """After ``ray.init``, record in the GCS where known ensembles are saved, so that no task starts them empty."""
    for name, saved_in in last_saved_in.copy().items():
        if saved_in and not find_saved_in(name):
            set_saved_in(name, saved_in)


def _look_up(name: str) -> _ConnectionInfo | None:
    """Ask the GCS for the ensemble that has a name. Return None if there is none, or if it is being stopped."""
    record = gcs.find_record(name)
    if (run := record.run) is None or record.is_ending:
        return None
    config = run.plan.config
    # The settings of a guest, or of an earlier release, do not say how the leader archives.
    is_safe = not config.archive or (config.archives_synchronously and run.release == RELEASE and run.is_owner)
    return _ConnectionInfo(run.plan, run.directory, may_lose_calls=not is_safe)


def _serves(connection: EnsembleConnection, ensemble: str | None, clients_id: str | None) -> bool:
    """Return whether a connection is known to be for an ensemble with these ids. None matches any id."""
    return connection.is_for(ensemble) and clients_id in (None, connection.plan.clients_id)


def _has_run(plan: Plan, connection_id: bytes) -> bool:
    """Return whether a run still serves the plan's clients. Also return True if the GCS cannot be asked."""
    if ray_connection_id() != connection_id:
        return True
    run = gcs.find_for_clients(plan)
    return run is not None and run.phase is not gcs.Phase.ENDING


def cluster_label(plan: Plan) -> str:
    """Return the suffix of a session's description, which distinguishes the clusters that share an archive."""
    return f" in cluster {plan.first_run_id[:8]}"


def _describe_process(plan: Plan) -> str:
    """Return the description of this process's sessions, which ``concoord ps`` shows."""
    job = f"job {job_id_of(current_job())}, " if current_job() else ""
    cluster = cluster_label(plan) if plan.config.archive else ""
    return f"{_program()}{job}pid {os.getpid()} on {socket.gethostname()}{cluster}"


def _program() -> str:
    """Return the text that ``concoord ps`` shows before the pid: the actor's class, or else the script's name."""
    name = actor_class() if is_worker() else Path(sys.argv[0] if sys.argv else "").name
    return "" if name.startswith("-") or not name else f"{name}, "


def _node_id() -> str:
    return str(ray.get_runtime_context().get_node_id())


def connection_to(name: str, ensemble: str | None = None, clients_id: str | None = None) -> EnsembleConnection:
    """Return the connection to the ensemble called ``name``, opened if needed, or raise an error that says why not.

    ``ensemble`` (its id) and ``clients_id`` (shared by runs that serve the same clients) validate a cached connection.
    """
    known = _connections.get(name)
    if (
        known is not None
        and (known.plan.ensemble == ensemble or ensemble in known.relatives)  # Ids of the same lineage.
        and clients_id is None
        and not _stand_ins
        and known.is_usable()
    ):
        return known  # The fast path, which nearly every call takes.
    if ensemble is None:  # No handle is involved, so this may be a script's first call, before ``ray.init``.
        _join_default_cluster(name)
    if (connection := find_connection(name, ensemble, clients_id)) is not None:
        return connection
    error = explain_missing(name)
    # Look again: a recovery may have just registered its new run, which would make the error stale.
    if (connection := find_connection(name, ensemble, clients_id)) is None:
        raise error
    return connection


def _join_default_cluster(name: str) -> None:
    """On a script's first call, such as ``upgrade``, join a running Ray cluster. A new Ray would have no ensemble."""
    is_first_call = not (last_saved_in or ray.is_initialized())  # Do not undo the program's ``ray.shutdown``.
    if is_first_call and executing() is None:
        from concoord_ray.on_ray.ray_private.cluster import has_default_cluster  # noqa: PLC0415  # Rarely needed.

        with _lock:
            # A spawned child joins its parent's cluster in ``find_connection``.
            if find_connection(name) is None and not ray.is_initialized() and has_default_cluster():
                ray.init()


def explain_missing(name: str) -> ConcoordError:
    """Return the error that says why this process finds no ensemble with this name."""
    saved_in = last_saved_in.get(name, {})  # The storage and archive, without which ``init`` starts empty.
    if not ray.is_initialized():
        return ConfigurationError(
            f"This process is not connected to Ray. To start the ensemble, call {advise('init', name, **saved_in)}. "
            f"To join a cluster that another program has started, call ray.init('auto')."
        )
    if gcs.find_record(name).is_ending:
        known = _connections.get(name)
        if known is not None and known.client.tracker.is_recovered:  # A recovery is stopping it: say so precisely.
            return known.client.tracker.closed_error(may_have_run=False)
        return ConfigurationError(
            f"The ensemble {name!r} is being stopped. If that is for a recovery, call again in a moment. After a "
            f"shutdown, {advise('init', name)} starts it again: empty, unless it gets the storage or the archive that "
            f"it had."
        )
    others = ", ".join(other for other in gcs.plan_names() if other != name) or "none"
    start = advise("init", name, **(find_saved_in(name) or saved_in))
    advice = explain_waiting_start(name) or f"Start it with {start}; those that exist: {others}."
    return NoEnsemble(f"There is no ensemble called {name!r} on this Ray cluster. {advice}")


def ask(
    name: str,
    question: Command,
    *,
    readonly: bool = True,
    timeout_s: float | None = None,
    about: ObjectInfo | None = None,
) -> tuple[EnsembleConnection, Any]:
    """Send a command to the ensemble called ``name``. Return the ``EnsembleConnection`` that was used, and the result.

    ``about`` describes the target object. If the ensemble is gone (stopped or replaced), its client fails an unexecuted
    command with NoSuchObject or QuorumLost. The command is then retried on the ensemble that has the name now.
    """
    while True:
        connection = connection_to(name)
        try:
            return connection, connection.client.call(question, readonly=readonly, timeout_s=timeout_s, about=about)
        except (NoSuchObject, QuorumLost) as error:
            if connection.client.is_gone and not _stand_ins:
                continue
            if isinstance(error, NoSuchObject):
                raise UnknownName(str(error)) from None  # A NoSuchObject that is also a ValueError.
            raise


def ask_any(names: tuple[str, ...], question: Command) -> tuple[EnsembleConnection, Any]:
    """Send a read to each ensemble in turn, connected ensembles first, and return the first reply as ``ask`` does."""
    if len(names) > 1:
        connected = {connection.plan.name for connection in connections()}
        connected_first = sorted(names, key=lambda name: name not in connected)
        for timeout_s, name in product(_ASK_NEXT_S, connected_first):
            with contextlib.suppress(CallTimeout, ConfigurationError, OutcomeUnknown, QuorumLost):
                return ask(name, question, timeout_s=timeout_s)
    return ask(names[0], question)


def refuse_calls() -> None:
    """Make all further calls to ensembles with asynchronous uploads fail, until the next ``ray.init``.

    A driver calls this before its last flush, since its daemon threads run on. The connections stay open for that
    flush. This takes no lock, which a thread may hold while it waits for a dead GCS.
    """
    global _refusing_id  # noqa: PLW0603
    usable = {name: connection for name, connection in _connections.copy().items() if connection.is_usable()}
    _is_refused.clear()
    _is_refused.update((name, connection.may_lose_calls) for name, connection in usable.items())
    _refusing_id = ray_connection_id()
    for name, connection in usable.items():
        if _is_refused[name]:
            _withheld[name] = connection
            _connections.pop(name, None)


def detach(name: str, following: str = "") -> None:
    """Close this process's connection to an ensemble that is about to be stopped.

    Pending calls fail with an error that says that the ensemble was shut down, or that it was replaced by the ensemble
    with the id ``following``.
    """
    with _lock:
        known = _connections.pop(name, None) or _withheld.pop(name, None)
        # Remember the last ensemble that this process used, so that a later use of an old handle reports the loss.
        if known is not None and known.client.tracker.last_used:
            _stopped_here[name] = known.client.tracker.last_used
    if known is not None:
        known.client.tracker.replaced_by(following)
        known.client.tracker.is_gone = True
        known.client.close()


def _detach_all() -> None:
    while _connections or _withheld:
        _, connection = (_connections or _withheld).popitem()
        connection.client.close()


def _attach_for_child() -> None:
    """Before a fork, find the members of every ensemble that the child may call, since the child cannot ask Ray."""
    # ``subprocess`` triggers this hook if it has a ``preexec_fn``, but its child only runs another program.
    runs_program = sys._getframe(1).f_globals.get("__name__") == "subprocess"
    if runs_program or _stand_ins or is_forked() or not ray_connection_id():
        return
    for name in ensembles_with_handles.copy():
        try:
            connection = find_connection(name)
            if connection is not None and not connection.directory.members:
                connection.client.wait_until_open(connection.plan.config.quorum_timeout_s)
        except ConcoordError as error:
            logger.warning("a forked child will not reach %r: %s", name, error)


def _reset_in_child() -> None:
    """In a forked child, discard the parent's connections, whose threads are gone, but save their addresses."""
    global _lock  # noqa: PLW0603  # Another thread may have held it at the fork.
    _lock = threading.RLock()
    for name, connection in (_withheld | _connections).items():
        if connection.relay is None:  # A relay is reached through Ray, which the child cannot use.
            plan = Plan.of(connection.client.tracker.messenger.boot)
            _inherited[name] = _ConnectionInfo(plan, connection.directory, connection.node_id)
        _parents.append(connection)  # Keep it referenced, so that it is never finalized in the child.
        for descriptor in connection.client.descriptors():  # These copies would keep a dead parent's sockets open.
            with contextlib.suppress(OSError):
                os.close(descriptor)
    _connections.clear()
    _withheld.clear()


def name_callers() -> None:
    """In a Ray worker, identify each caller by its Ray task. A driver runs no tasks, so nothing changes there."""
    if is_worker():
        name_callers_by(TASKS)


name_callers()  # At import, so that even a task's first call is identified by that task.
if is_client_server():
    from concoord_ray.on_ray.caller.relay import still_encoded

    calls.instead_of_decoding = still_encoded
at_exit[ExitStep.CLOSE_SESSIONS] = _detach_all
pass_address_to_children()
after_init(_publish_saved_in)
skip_auto_init(is_background)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_attach_for_child, after_in_child=_reset_in_child)
