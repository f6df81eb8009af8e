"""The Ray actors that host the ensemble's roles, and the options with which they are created.

The roles are acceptor, replica, registry (which publishes the members' addresses) and gateway (a per-node actor whose
tasks back the ``ObjectRef``s of ``.remote()``). The actors are named, detached and restarted by Ray. The constructor
argument (``Boot``) is all that an actor needs to restart on any node, and is small enough for Ray to keep inline. The
actor imports the installed package, so its code does not depend on the job that created it. The **reconciler** is the
control-loop actor that moves members between nodes, and maintains the **layout**: the node of each member index.

A process of another release unpickles these classes when it looks an actor up, including the names of all their
methods. So the classes must stay in this module, and no method may be added or renamed, not even a private one.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import gc
import logging
import os
import shutil
import sys
import threading
import warnings
from collections.abc import Callable, Sequence
from types import CoroutineType
from typing import TYPE_CHECKING, Any, cast

import msgspec
import ray
from ray.util.placement_group import PlacementGroup
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy, PlacementGroupSchedulingStrategy

from concoord_ray.config import Config
from concoord_ray.errors import CallTimeout, ConfigurationError, StorageError
from concoord_ray.on_ray.cluster.discovery import RayDiscovery
from concoord_ray.on_ray.cluster.named_actors import find_actor
from concoord_ray.on_ray.cluster.placement.placement_groups import (
    ROLE_MEMORY_BYTES,
)
from concoord_ray.on_ray.cluster.placement.ray_nodes import look_for_autoscaler
from concoord_ray.on_ray.cluster.records import gcs, gcs_entries
from concoord_ray.on_ray.cluster.records.run_plan import NAMESPACE, Plan
from concoord_ray.on_ray.ray_private.cluster import draining_nodes, session_directory, without_advice_on_groups
from concoord_ray.on_ray.ray_private.local_processes import worker_ports
from concoord_ray.on_ray.ray_private.refs_without_tasks import store_for_owner
from concoord_ray.on_ray.ray_private.worker import StoredValue
from concoord_ray.paxos.messages import SUCCESSOR_STEP, Role, ordinal_of
from concoord_ray.protocol.net.dialer import Backoff
from concoord_ray.protocol.net.sockets import reserve
from concoord_ray.roles.messaging.member_directory import (
    Boot,
    ProcessInfo,
    gateway_index,
)
from concoord_ray.roles.messaging.wire import WITH_RECEIPT, Result
from concoord_ray.roles.process.fail_stop import exit_broken

if TYPE_CHECKING:
    from concoord_ray.client.gateway import GatewayRole
    from concoord_ray.logs import LogExcerpt, LogPosition
    from concoord_ray.protocol.saved_state import SavedState
    from concoord_ray.roles.acceptor import AcceptorRole
    from concoord_ray.roles.registry import RegistryRole
    from concoord_ray.roles.replica import ReplicaRole
    from concoord_ray.storage.archive.manifest import Successor


#: A function that creates the reconciler if there is none. Registries call it periodically.
Revive = Callable[[Plan], object]


logger = logging.getLogger(__name__)

#: The concurrency group (a separate event loop) that serves ``describe``.
_STATUS = "status"
#: A member that has left the ensemble exits after this time, unless its actor has been killed by then.
_KILLED_WITHIN_S = 10.0
#: How often a registry checks that the reconciler exists.
_RECONCILER_POLL_S = 10.0
_TRIM_INTERVAL_S = 10.0
_REPORT_RETRIES = 5


def _class_of(role: Role) -> Callable[[Boot, ProcessInfo, RayDiscovery], Any]:
    """Import and return the class that implements a role.

    The import is lazy because importing all roles takes twice as long as importing the acceptor, and clients need no
    role at all.
    """
    if role is Role.ACCEPTOR:
        from concoord_ray.roles.acceptor import AcceptorRole  # noqa: PLC0415

        return AcceptorRole
    if role is Role.REPLICA:
        from concoord_ray.roles.replica import ReplicaRole  # noqa: PLC0415

        return ReplicaRole
    if role is Role.REGISTRY:
        from concoord_ray.roles.registry import RegistryRole  # noqa: PLC0415

        return RegistryRole
    from concoord_ray.client.gateway import GatewayRole  # noqa: PLC0415

    return GatewayRole


def _prepare_temp_dir(boot: Boot, node_id: str) -> tuple[str, str]:
    """Return this node's temporary folders for member data: (on disk, in shared memory). "" if none is needed.

    Without ``storage=``, acceptors and replicas write their data there, to survive a restart of their process. A
    replica also starts a thread that deletes the data that dead Ray nodes have left on this machine.
    """
    if boot.config.storage or boot.role not in (Role.ACCEPTOR, Role.REPLICA):
        return "", ""
    from concoord_ray.storage.disk import temp_storage  # noqa: PLC0415  # Lazy, to keep the first call fast.

    ask: Any = ray.nodes  # It has no types.
    nodes = {node["NodeID"]: node for node in ask()}
    session = session_directory(nodes[node_id])  # Ray's session folder on this node.
    memory = temp_storage.find_shared_memory()
    if boot.role is Role.REPLICA:
        dead = {other for other, node in nodes.items() if not node["Alive"]}
        arguments = session, dead, memory
        threading.Thread(target=temp_storage.sweep, args=arguments, name="concoord-sweep", daemon=True).start()
    return str(temp_storage.temp_dir_of(session, node_id)), memory


async def _find_process_info(boot: Boot, host: str, ports: tuple[int, ...]) -> ProcessInfo:
    """Ask Ray about this process and its node, for the role's constructor. Blocking requests run in threads."""
    context = ray.get_runtime_context()
    with warnings.catch_warnings():  # Ray's own code warns in ``was_current_actor_reconstructed``.
        warnings.simplefilter("ignore", DeprecationWarning)
        is_restarted = await asyncio.to_thread(lambda: bool(context.was_current_actor_reconstructed))
        temp_dir, shared_memory = await asyncio.to_thread(_prepare_temp_dir, boot, context.get_node_id())
    return ProcessInfo(
        host=host,
        node_id=context.get_node_id(),
        pid=os.getpid(),
        is_restarted=is_restarted,
        temp_dir=temp_dir,
        shared_memory=shared_memory,
        ports=ports,  # The ports on which the role may listen, in the order in which to try them.
    )


def _allowed_ports(config: Config) -> Sequence[int]:
    """Return the ports at which a member on this node may listen; empty for any."""
    if config.ports:
        lowest, highest = config.ports
        return range(lowest, highest + 1)
    return worker_ports(ray.get_runtime_context().get_node_id())


def _encoded_report(make_report: Callable[[], object]) -> bytes:
    """Build and encode a report without locking. Retry if the role's thread changes a dict or deque meanwhile."""
    for _ in range(_REPORT_RETRIES):
        with contextlib.suppress(RuntimeError):  # An error with another cause is raised again below.
            return msgspec.msgpack.encode(make_report())
    return msgspec.msgpack.encode(make_report())


class RoleActor:
    """The Ray actor that hosts one role.

    Ray does not restart an actor whose constructor has raised. So when a role cannot start, usually because of its
    disk, the constructor returns, the actor retries in the background, and ``describe`` returns the reason.

    Every caller imports this module, to ask the registries' actors for addresses. So modules that only a member needs
    are imported inside the methods.
    """

    async def __init__(self, boot: bytes, revive: Revive | None = None) -> None:  # type: ignore[misc]  # Ray awaits it.
        """Set up the process and its background tasks, and start the role that the encoded ``Boot`` describes.

        Ray does not restart an actor whose constructor raises, so a role that cannot start is retried in the
        background. Only registries get ``revive``, which recreates the reconciler. Imports are lazy, as clients load
        this module too.
        """
        decoded = msgspec.msgpack.decode(boot, type=Boot)
        host = str(ray.util.get_node_ip_address())  # type: ignore[no-untyped-call]
        # Hold a port until the role listens, and from as early as possible: Ray could give that port to a new worker.
        reservation, ports = reserve(host, _allowed_ports(decoded.config))

        from concoord_ray.logs import ProcessLog  # noqa: PLC0415
        from concoord_ray.on_ray.cluster.records.gcs_reports import EventRecorder, report_starvation  # noqa: PLC0415
        from concoord_ray.roles.process.process_priority import raise_priority  # noqa: PLC0415
        from concoord_ray.storage.disk.console import CONSOLE  # noqa: PLC0415

        raise_priority()  # Give this worker the raylet's niceness and OOM score, so that user tasks do not starve it.
        CONSOLE.install()  # Make stdout and stderr non-blocking, so that a stalled disk cannot stop the event loop.
        gc.freeze()  # Each full collection would spend 15 ms on Ray's modules, the first one during the role's start.
        config = decoded.config
        self._log = ProcessLog(
            f"{decoded.role} {decoded.index} of {decoded.name}", level=config.log_level, log_to=config.log_to
        )
        self._boot = decoded
        self._process = await _find_process_info(decoded, host, ports)
        self._role: AcceptorRole | ReplicaRole | RegistryRole | GatewayRole | None = None
        self._has_started = asyncio.Event()
        #: Why the role's last attempt to start has failed.
        self._fault = ""
        self._discovery = RayDiscovery(decoded)
        EventRecorder(Plan.of(decoded)).start()  # Copies events such as elections to the GCS, to outlive this process.

        # Each task is kept in an attribute, since the loop has only a weak reference to it.
        loop = asyncio.get_running_loop()
        self._reporting = loop.create_task(report_starvation(decoded, self._process.node_id))  # Lack of CPU time.
        if revive is not None:
            self._keeping = loop.create_task(_supervise_reconciler(Plan.of(decoded), revive))
            # Test our assumptions about Ray's internals. Not after a restart, so that a crash in the test cannot loop.
            if not self._process.is_restarted:
                threading.Thread(target=_self_test_ray, name="concoord-trial", daemon=True).start()
        with reservation:
            is_started = await self._start(decoded, self._process)
        if not is_started:
            self._starting = loop.create_task(self._keep_starting(decoded, self._process))

    async def _start(self, boot: Boot, process: ProcessInfo) -> bool:
        """Try once to start the role and its background tasks. On failure, record the fault and return False."""
        from concoord_ray.on_ray.cluster.metrics_export import Exporter, with_limits  # noqa: PLC0415
        from concoord_ray.on_ray.cluster.records.gcs_reports import report_start  # noqa: PLC0415

        try:
            role = _class_of(boot.role)(boot, process, self._discovery)
            await role.start()
        except Exception as error:
            is_repeated = str(error) == self._fault  # The start is retried, so log each fault as critical only once.
            self._fault = str(error)
            level = logging.INFO if is_repeated else logging.CRITICAL
            logger.log(level, "%s %d cannot start, and tries again: %s", boot.role, boot.index, error)
            if not isinstance(error, (StorageError, OSError, ConfigurationError)):  # Unexpected, so add the traceback.
                logger.log(level, "the cause is neither the disk nor the port", exc_info=error)
            return False
        self._role = role
        self._has_started.set()
        # Publish the address in the GCS for new clients, which never call acceptors.
        if boot.role is not Role.ACCEPTOR:
            self._recording = asyncio.get_running_loop().create_task(report_start(boot, role.messenger.local_report()))
        if boot.role in (Role.ACCEPTOR, Role.REPLICA):
            exporter = Exporter(boot.name, f"{boot.role}-{ordinal_of(boot.index)}")  # A label that survives moves.
            exporting = exporter.export_periodically(lambda: with_limits(role.measure(), role.messenger.local_report()))
            self._exporting = asyncio.get_running_loop().create_task(exporting)
            self._trimming = asyncio.get_running_loop().create_task(_trim_memory_periodically())
        return True

    async def _keep_starting(self, boot: Boot, process: ProcessInfo) -> None:
        """Retry starting the role, with exponential backoff, until it succeeds."""
        backoff = Backoff(boot.config.disk_retry_s / 8, boot.config.disk_retry_s)
        is_started = False
        while not is_started:
            await asyncio.sleep(backoff.next_s())
            is_started = await self._start(boot, process)
        logger.critical("%s %d has started after all", boot.role, boot.index)

    @ray.method(concurrency_group=_STATUS)
    async def describe(self) -> bytes:
        """Return this member's encoded ``MemberReport``, or an encoded text that says why it cannot serve.

        It runs on a separate event loop, so it replies even while the role's loop is blocked. It returns the fault
        instead of raising it, because Ray prints the traceback of an exception that nobody fetches.
        """
        if self._role is None:
            return msgspec.msgpack.encode(self._fault)
        if self._role.messenger.fault is not None:
            return msgspec.msgpack.encode(str(self._role.messenger.fault))
        return _encoded_report(self._role.messenger.local_report)

    @ray.method(concurrency_group=_STATUS)
    async def log_to(self, where: str, level: str = "INFO") -> None:
        """Copy this process's log messages to a ``logs.LogReceiver`` while that receiver exists. Safe to repeat."""
        self._log.send_to(where, level)

    @ray.method(concurrency_group=_STATUS)
    async def read_log(self, after: LogPosition, level: str) -> LogExcerpt:
        """Return this process's recent log lines of at least ``level`` that follow ``after``."""
        return self._log.read(after, level)

    async def announce_view(self) -> None:
        """Notify this member that the first view is decided, so that it reads the view from the GCS now."""
        self._discovery.view_announced.set()

    async def stop(self) -> None:
        """Leave the ensemble permanently. Stop all communication now, since the process takes a while to exit.

        The caller kills the actor next. If the caller is interrupted or dies first, this process exits after a timeout,
        and Ray restarts it as an ordinary member. Otherwise an unresponsive actor would block the member's name.
        """
        if self._role is None:  # The role has not started, so there is nothing to stop.
            return
        messenger = self._role.messenger
        asyncio.get_running_loop().call_later(
            _KILLED_WITHIN_S, exit_broken, messenger.me, RuntimeError("it has left, and was not killed")
        )
        await self._role.stop()

    async def leave_for_good(self) -> None:
        """Stop this member, and delete the data that it keeps in Ray's session folder if there is no ``storage=``."""
        await self.stop()
        await self.delete_temp_data(of_all=False)

    async def delete_temp_data(self, *, of_all: bool, is_unused: bool = False) -> None:
        """Delete this member's data in Ray's session folder, or with ``of_all`` the data of all the run's members.

        ``is_unused`` says that the run has never served. Its directory in ``storage`` is then deleted.
        """
        if is_unused and self._boot.config.storage:  # Members that share a disk delete the same files at once.
            await asyncio.to_thread(shutil.rmtree, self._boot.data_directory().parent, ignore_errors=True)
        elif self._process.temp_dir:
            # Imported lazily, to keep a caller's first call fast.
            from concoord_ray.storage.disk.temp_storage import delete  # noqa: PLC0415

            directory = self._boot.data_directory(self._process.temp_dir)
            await asyncio.to_thread(delete, directory.parent if of_all else directory, self._process.shared_memory)

    async def save(self, slot: int) -> None:
        """Persist all slots below ``slot`` on this acceptor's or replica's disk, for a graceful shutdown."""
        if self._role is not None and self._role.messenger.fault is None:
            await cast("AcceptorRole | ReplicaRole", self._role).save(slot)

    async def retire_data(self) -> None:
        """Rename the data directories that departed members with this role have left on this node.

        A later start from the disks would otherwise recreate those members. A move to another node adds
        ``SUCCESSOR_STEP`` to a member's index. So the stale indices are the earlier indices of each current member, and
        this member's own, except those that the layout still lists.
        """
        # Imported lazily, to keep a caller's first call fast.
        from concoord_ray.storage.disk.acceptor_storage import retire_data  # noqa: PLC0415

        boot = self._boot
        run = await asyncio.to_thread(gcs.find_run, Plan.of(boot))
        if run is None or run.layout is None:
            return
        replaced = {old for new in run.layout.newest for old in range(ordinal_of(new), new, SUCCESSOR_STEP)}
        in_layout = {index for role, index in run.layout.members(boot.config) if role is boot.role}
        indices = {boot.index, *replaced} - in_layout
        try:
            await asyncio.to_thread(retire_data, boot.data_directory().parent, boot.role, indices)
        except StorageError as error:  # Harmless, since no member needs these data.
            logger.warning("data of a former member of %r stay where they are: %s", boot.name, error)


def _self_test_ray() -> None:
    """Test the package's assumptions about Ray's internals, and record the failures for ``init`` and ``status``."""
    # Imported lazily, to keep a caller's first call fast.
    from concoord_ray.on_ray.ray_private.self_test import run_self_test  # noqa: PLC0415

    failures = run_self_test(look_for_autoscaler)
    for failure in failures:
        if failure not in gcs_entries.find_ray_failures():  # Otherwise another registry has logged it.
            logger.warning("%s", failure)
    gcs_entries.set_ray_failures(failures)


async def _trim_memory_periodically() -> None:
    """Let the allocator reuse the memory of freed slots and snapshots, and periodically return it to the system."""
    from concoord_ray.interpreter import allocator  # noqa: PLC0415  # Lazy, to keep the first call fast.

    allocator.retain_until_trimmed()
    trimmer = allocator.Trimmer()
    while True:
        await asyncio.sleep(_TRIM_INTERVAL_S)
        allocator.shrink_heap_of_thread()
        await asyncio.to_thread(allocator.shrink_heap_of_thread)  # The pool's threads read and write snapshots.
        await asyncio.to_thread(trimmer.trim)


async def _supervise_reconciler(plan: Plan, revive: Revive) -> None:
    """Recreate the reconciler's actor whenever Ray stops restarting it. The reconciler does the same for members."""
    while True:
        await asyncio.sleep(_RECONCILER_POLL_S)
        try:
            if await asyncio.to_thread(gcs.is_running, plan):
                await asyncio.to_thread(revive, plan)
        except Exception as error:  # Ray raises various errors while its GCS is down.
            logger.warning("cannot ask Ray for the reconciler of %r (%s); trying again", plan.name, error)


class ReplicaActor(RoleActor):
    """The Ray actor that hosts a replica."""

    async def __init__(self, boot: bytes, revive: Revive | None = None) -> None:  # type: ignore[misc]
        #: For each replay in progress, the number of slots that it has executed.
        self._replays: dict[str, int] = {}
        await super().__init__(boot, revive)
        if self._boot.config.archive:
            self._waking = asyncio.get_running_loop().create_task(self._keep_waking())

    async def _keep_waking(self) -> None:
        """Wake the hand-over controller whenever clients contact this standby replica: the archive was released."""
        is_called = (await self._replica()).bootstrap.is_called
        while await is_called.wait():
            is_called.clear()
            try:
                if controller := await asyncio.to_thread(find_actor, Plan.of(self._boot).controller_name):
                    controller.wake.remote()
            except Exception as error:  # Ray raises various errors while its GCS is down.
                logger.info("cannot wake the controller (%s); it looks by itself soon", error)

    async def replay(self, key: str, saved: SavedState, timeout_s: float) -> bytes:
        """Replay a saved log for a restore, and return the resulting snapshot. The replica's own state is unchanged.

        ``key`` identifies this replay in ``replayed_slots``, which reports its progress.
        """
        from concoord_ray.roles.supervision.replay import replay  # noqa: PLC0415

        work = replay(self._boot, saved, functools.partial(self._replays.__setitem__, key))
        try:
            return await asyncio.to_thread(asyncio.run, asyncio.wait_for(work, timeout_s))  # Not on the replica's loop.
        except asyncio.TimeoutError:
            raise CallTimeout(
                "The saved log was not replayed in time. Try again with a larger timeout_s (--timeout)."
            ) from None
        finally:
            self._replays.pop(key, None)

    async def replayed_slots(self, key: str) -> int:
        """Return how many slots the ``replay`` with this key has executed."""
        return self._replays.get(key, 0)

    async def snapshot(self, applied_slot: int) -> bytes:
        """Return a snapshot that has the effects of every slot below ``applied_slot``."""
        return await (await self._replica()).snapshot(applied_slot)

    async def seed(self, snapshot: bytes) -> None:
        """Load the bootstrap snapshot, from which a new run begins."""
        await (await self._replica()).load_bootstrap_snapshot(snapshot)

    async def expect_seed(self, after_manifest: int) -> None:
        """Keep clients waiting: this run is being bootstrapped, and will claim the archive after this manifest."""
        await (await self._replica()).bootstrap.expect(after_manifest)

    async def stop_serving(self) -> int:
        """Stop serving clients permanently, and return the slot below which this replica may have answered calls."""
        return 0 if self._role is None else cast("ReplicaRole", self._role).stop_serving()

    async def end_run(self, successor: Successor | None) -> None:
        """Stop serving permanently, and release the archive, to ``successor`` if one is given."""
        (await self._replica()).end_run(successor)

    async def archive_snapshot(self, slot: int) -> None:
        """If this replica leads, have it write a snapshot to the archive that covers every slot below ``slot``."""
        (await self._replica()).archive_snapshot(slot)

    async def hand_over(self, index: int) -> bool:
        """Transfer the leadership to the replica at ``index``, and return whether that was possible."""
        return (await self._replica()).hand_over(index)

    async def _replica(self) -> ReplicaRole:
        await self._has_started.wait()
        return cast("ReplicaRole", self._role)


class GatewayActor(RoleActor):
    """The Ray actor that hosts a gateway."""

    async def __init__(self, boot: bytes) -> None:  # type: ignore[misc]
        await super().__init__(boot)
        self._context = ray.get_runtime_context()
        self._retiring = asyncio.get_running_loop().create_task(self._retire())
        start_ray_tasks_eagerly()

    async def collect(self) -> Any:
        """Wait until a caller posts the result of one replicated call, and return it as this task's value.

        An argument would make this task a quarter more costly. So the task's id identifies the call, and the task's
        name says whether to return a second value, the receipt. The receipt is None or the call's error, and lets the
        caller watch the task without holding its result (``caller.gateway_refs``).
        """
        gateway = await self._gateway()
        receipt = None
        try:
            value = await gateway.collect(str(self._context.get_task_id()))
        except gateway.error_of_call as error:  # The exception class that carries the replicated call's own error.
            # Readers of the ref get a returned RayTaskError like a raised one, but without the gateway's own frames.
            value = receipt = ray.exceptions.RayTaskError("collect", str(error), error.with_traceback(None))
        return (value, receipt) if self._context.get_task_name() == WITH_RECEIPT else value

    async def post(self, key: str, result: Result, tokens: list[object]) -> None:
        """Deliver a result to the ``collect`` task whose id is ``key``.

        ``tokens[0]`` is the ObjectRef that keeps the result's unnamed objects alive. It is wrapped in a list, because
        Ray would otherwise replace the ObjectRef by its value.
        """
        await (await self._gateway()).post(key, result, tokens[0])

    async def store(self, value: StoredValue) -> None:
        """Put a value into this node's object store, for a driver's ObjectRef from ``TasklessRefs.new``."""
        store_for_owner(value)

    async def _retire(self) -> None:
        """Kill this actor permanently once its gateway has retired."""
        await (await self._gateway()).has_retired.wait()
        await self.stop()
        await asyncio.to_thread(ray.kill, self._context.current_actor, no_restart=True)

    async def leave(self, following: str) -> None:
        """Notify all waiting callers that the ensemble is shutting down. ``following`` is the id of any replacement."""
        await (await self._gateway()).leave(following)

    async def alone(self) -> None:
        """Wait, for a limited time, until no process uses this gateway any more."""
        await (await self._gateway()).alone()

    async def _gateway(self) -> GatewayRole:
        await self._has_started.wait()
        return cast("GatewayRole", self._role)


def start_ray_tasks_eagerly() -> None:
    """Make Ray's method calls on the running loop start eagerly, before ``ray.cancel`` can reach them.

    Ray resolves a ref in a ``finally`` block of the method's task. Later patch releases of Python 3.13 and 3.14 can
    cancel a task before it has entered that block. The ref then never resolves, so a lock that it got is not released.
    """
    if sys.version_info >= (3, 13):

        def make_task(loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> asyncio.Task[Any]:
            # Ray's coroutines are compiled by Cython. Ours expect ``create_task`` to return before they run.
            options["eager_start"] = not isinstance(coroutine, CoroutineType)
            return asyncio.Task(coroutine, loop=loop, **options)

        asyncio.get_running_loop().set_task_factory(make_task)


# Creating the actors.


def create_member(plan: Plan, role: Role, index: int, group: PlacementGroup, revive: Revive | None) -> None:
    """Start a member's actor in the placement group's only bundle, unless that actor exists."""
    options = {
        **options_of(plan.actor_name(role, index)),
        "scheduling_strategy": PlacementGroupSchedulingStrategy(group, placement_group_bundle_index=0),
    }
    actor = actor_class(ReplicaActor if role is Role.REPLICA else RoleActor)
    with without_advice_on_groups():
        actor.options(**options).remote(msgspec.msgpack.encode(plan.boot(role, index)), revive)


def gateway_on(plan: Plan, node_id: str) -> Any:
    """Return the actor handle of a node's gateway, which is started if there is none.

    The gateway requests no resources, so it fits on a full node. Its node affinity is normally hard, because Ray
    otherwise puts an actor without resources on a random node. If the node is draining, the affinity is soft, and the
    gateway runs on another node.
    """
    options = {
        **options_of(plan.actor_name(Role.GATEWAY, node_id)),
        "scheduling_strategy": NodeAffinitySchedulingStrategy(node_id, soft=node_id in draining_nodes()),
        "memory": None,  # Overrides the memory request in ``options_of``.
        "enable_task_events": False,  # There may be a task for each call, and Ray need not record them all.
        "max_task_retries": -1,  # If the gateway restarts, Ray reruns its ``collect`` tasks instead of failing refs.
        # Above the number of ``collect`` tasks that can wait. Otherwise they could block the call that would wake them.
        "max_concurrency": min(
            4 * max(plan.config.max_parked_calls, plan.config.max_calls_per_process, 200_000), 1 << 30
        ),
    }
    boot = plan.boot(Role.GATEWAY, gateway_index(node_id))
    return actor_class(GatewayActor).options(**options).remote(msgspec.msgpack.encode(boot))


def options_of(name: str) -> dict[str, Any]:
    """Return the options that all actors of an ensemble have."""
    return {
        "name": name,
        "namespace": NAMESPACE,
        "get_if_exists": True,
        "lifetime": "detached",
        "max_restarts": -1,
        "num_cpus": 0,
        "memory": ROLE_MEMORY_BYTES,
    }


@functools.cache
def actor_class(cls: type) -> Any:
    """Return ``cls`` wrapped by ``ray.remote``.

    The classes are not wrapped at import time, because wrapping takes milliseconds and clients do not need it.
    """
    remote: Any = ray.remote  # Its types do not know concurrency groups.
    return remote(concurrency_groups={_STATUS: 1})(cls) if issubclass(cls, RoleActor) else remote(cls)
