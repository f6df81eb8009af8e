"""Run the ensemble's roles as Ray actors: place, start, find, ask and stop them.

The actors are named, detached and restarted by Ray. The constructor argument is all that an actor needs to start again
on any node, and is so small that Ray keeps it inline. The actor imports the installed package, so its code does not
depend on the job that created it.

The acceptor, replica and registry with the same index share a placement group, which is bound to one node. Ray restarts
their processes there; only the reconciler (``cluster.reconciler``) takes them to another node.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import gc
import logging
import os
import threading
import time
import warnings
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar, Union, cast

import msgspec
import ray
from ray.util.placement_group import PlacementGroup, placement_group
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy, PlacementGroupSchedulingStrategy
from typing_extensions import override

from concoord_ray.cluster import gcs
from concoord_ray.cluster.gcs import NAMESPACE, Plan
from concoord_ray.cluster.placement import Layout, Node
from concoord_ray.config import Config
from concoord_ray.errors import CallTimeout, ConfigurationError, StorageError
from concoord_ray.net.handshake import Address
from concoord_ray.net.peers import Backoff
from concoord_ray.net.sockets import CLOSE_TIMEOUT_S, reserve
from concoord_ray.paxos.membership import Size
from concoord_ray.paxos.messages import SUCCESSOR_STEP, Role, View, ordinal_of
from concoord_ray.ray_private.cluster import (
    ACCELERATOR_LABEL,
    GROUP_LABEL,
    HEAD_RESOURCE,
    NODE_LABEL,
    MonitorMode,
    draining_nodes,
    is_gcs_in_memory,
    monitor_mode,
    session_directory,
    without_advice_on_groups,
    worker_ports,
)
from concoord_ray.ray_private.worker import StoredValue, is_ray_client, store_for_owner
from concoord_ray.roles.member_directory import (
    Boot,
    Discovery,
    MemberReport,
    MembersChanged,
    ProcessInfo,
    gateway_index,
)
from concoord_ray.roles.messenger import exit_broken
from concoord_ray.roles.wire import WITH_RECEIPT, Result

if TYPE_CHECKING:
    from concoord_ray.archive.manifest import Successor
    from concoord_ray.client.gateway import GatewayRole
    from concoord_ray.logs import LogExcerpt, LogPosition
    from concoord_ray.protocol.saved_state import SavedState
    from concoord_ray.roles.acceptor import AcceptorRole
    from concoord_ray.roles.registry import RegistryRole
    from concoord_ray.roles.replica import ReplicaRole

#: The memory request of a role. Ray refuses empty bundles. Even a small share of a CPU would make the last whole CPU of
#: a node unavailable to tasks.
ROLE_MEMORY_BYTES = 1 << 20
_BUNDLE_MEMORY_BYTES = 3 * ROLE_MEMORY_BYTES
_BUNDLE = {"memory": float(_BUNDLE_MEMORY_BYTES)}


def check_is_in_cluster(what: str = "This") -> None:
    """Raise ConfigurationError if this process is connected by Ray Client. ``what`` names the refused operation."""
    if is_ray_client():
        raise ConfigurationError(
            f"{what} acts on the cluster's nodes or disks, which Ray Client (ray://...) does not reach. Run it on a "
            f"node of the cluster, for example by 'ray job submit' or 'kubectl exec'."
        )


def alive_nodes() -> dict[str, Any]:
    """Return Ray's descriptions of the nodes that count as alive, by node id."""
    check_is_in_cluster()
    nodes: Any = ray.nodes  # It has no types.
    return {node["NodeID"]: node for node in nodes() if node["Alive"]}


def find_nodes(failed: Collection[str] = ()) -> dict[str, Node]:
    """Return the live nodes by id. ``failed`` names the nodes on which members have lately failed to work."""
    nodes = alive_nodes()
    draining = draining_nodes() | gcs.drained_nodes()
    head_id = _head_of(nodes)
    mode = head_id and gcs.find_monitor_mode(head_id)
    has_groups = any(GROUP_LABEL in node["Labels"] for node in nodes.values())
    is_autoscaled = mode is MonitorMode.SCALING or (mode is MonitorMode.ABSENT and has_groups)
    ends_with_head = is_autoscaled and is_gcs_in_memory()
    return {
        node_id: Node(
            node_id,
            node["Labels"],
            has_room=can_hold_members(node),
            has_gpus=node["Resources"].get("GPU", 0) > 0 or bool(node["Labels"].get(ACCELERATOR_LABEL)),
            is_head=HEAD_RESOURCE in node["Resources"],
            may_scale_down=is_autoscaled and HEAD_RESOURCE not in node["Resources"],
            is_default_node=ends_with_head and node_id == head_id,
            is_draining=node_id in draining,
            has_failed=node_id in failed,
        )
        for node_id, node in nodes.items()
    }


def _head_of(nodes: Mapping[str, Any]) -> str | None:
    """Return the id of the head node, None if there is none."""
    return next((node_id for node_id, node in nodes.items() if HEAD_RESOURCE in node["Resources"]), None)


def look_for_autoscaler() -> bool:
    """Record whether the cluster has an autoscaler, which only a process on the head can see.

    Return False if the GCS still lacks that record. Until the record exists, ``find_nodes`` assumes no autoscaler.
    """
    head_id = _head_of(alive_nodes())
    if head_id is None or gcs.find_monitor_mode(head_id) is not None:
        return True
    if (mode := monitor_mode(ray.get_runtime_context().get_session_name())) is not None:
        gcs.set_monitor_mode(head_id, mode)
    return mode is not None


def on_head() -> dict[str, float]:
    """Return the resource request that schedules a task or actor on the head node, even if the head is replaced."""
    return {HEAD_RESOURCE: 0.001} if _head_of(alive_nodes()) else {}


def request_nodes(config: Config, count: int, besides: Collection[str], name: str = "") -> PlacementGroup:
    """Create a pending placement group that makes an autoscaler add ``count`` nodes.

    The nodes in ``besides`` cannot satisfy the request. The calling code has to remove the placement group.
    """
    others = {NODE_LABEL: f"!in({','.join(sorted(besides))})"} if besides else {}
    selectors = [others | config.label_selector] * count
    made: PlacementGroup = placement_group([_BUNDLE] * count, "STRICT_SPREAD", name, bundle_label_selector=selectors)
    return made


def all_groups_of(plan: Plan) -> list[PlacementGroup]:
    """Return all existing placement groups of the plan's run."""
    return existing(group_name for group_name in group_names(plan.name) if plan.has_group(group_name))


def group_names(name: str) -> list[str]:
    """Return the names of all placement groups that ensembles with this name have ever had, removed ones included."""
    table: Any = ray.util.placement_group_table  # It has no types.
    names = [str(group["name"]) for group in table().values()]
    return [group_name for group_name in names if group_name.startswith(f"concoord:{name}:")]


def can_hold_members(node: Mapping[str, Any]) -> bool:
    """Return whether a node (an entry of ``ray.nodes``) has enough total memory for one member of each role."""
    return bool(node["Resources"].get("memory", 0.0) >= _BUNDLE_MEMORY_BYTES)


def _group(name: str, node_id: str) -> PlacementGroup:
    """Return the placement group with this name. If there is none, create it on the node, with one bundle."""
    found = existing([name])  # Asking first avoids an error in Ray's log.
    if found:
        return found[0]
    try:
        made: PlacementGroup = placement_group(
            [_BUNDLE], name=name, lifetime="detached", bundle_label_selector=[{NODE_LABEL: node_id}]
        )
    except ray.exceptions.RaySystemError:  # Another process was first.
        (made,) = existing([name])
    return made


def existing(names: Iterable[str]) -> list[PlacementGroup]:
    """Return the existing placement groups with these names, whichever process created them.

    ``ray.util.get_placement_group`` would search only this process's Ray namespace, which differs for each driver.
    """
    wanted = set(names)
    found = _present() if wanted else []
    return [PlacementGroup(ray.PlacementGroupID.from_hex(group_id)) for name, group_id in found if name in wanted]


def names_in_use() -> set[str]:
    """Return the names of all existing placement groups of the cluster."""
    return {name for name, _ in _present()}


def _present() -> list[tuple[str, str]]:
    """Return the name and id of every placement group that has not been removed."""
    table: Any = ray.util.placement_group_table
    return [(group["name"], group_id) for group_id, group in table().items() if group["state"] != "REMOVED"]


#: A member as Ray knows it: its role and index; for a gateway, its role and node id.
Key = tuple[Role, Union[int, str]]
_K = TypeVar("_K", bound=Key)
#: A function that creates the reconciler if there is none. Registries call this function regularly.
Revive = Callable[[Plan], object]

_decode_described = msgspec.msgpack.Decoder(Union[MemberReport, str]).decode

logger = logging.getLogger(__name__)

#: The concurrency group (an event loop of its own) that answers ``describe``.
_STATUS = "status"

#: Timeout of ``describe``; a member that takes longer counts as absent.
DESCRIBE_TIMEOUT_S = 1.0

#: How long an orderly stop waits for the members to answer, and then for their last snapshots.
_STOP_SERVING_TIMEOUT_S = 3.0
_SAVE_TIMEOUT_S = 60.0

#: Timeout of ``log_to``.
_LOG_TIMEOUT_S = 5.0

#: A member that has left the ensemble exits after this time, unless its actor has been killed by then.
_KILLED_WITHIN_S = 10.0

#: How often a member checks whether the first view is decided, in case it misses the announcement.
_VIEW_POLL_S = 0.5

#: How often a registry checks that the reconciler exists.
_RECONCILER_POLL_S = 10.0


class RayDiscovery(Discovery):
    """Finds the first view in Ray's GCS, and the registries by their actor names.

    Clients and gateways follow their cluster from run to run, and find a remote owner's registries while it has one.

    Blocking requests to Ray run in threads, so the role's event loop never blocks.
    """

    def __init__(self, boot: Boot) -> None:
        self._plan = Plan.of(boot)
        self._place = boot.role, boot.index
        self._is_member = boot.role not in (Role.CLIENT, Role.GATEWAY)
        #: The id of the run whose registries ``registries`` returned last.
        self._run_id: str | None = None
        #: Set when the first view has been announced. ``view`` then reads it without waiting for its next poll.
        self.view_announced = asyncio.Event()

    @override
    async def view(self) -> View:
        while True:
            try:
                view = await asyncio.to_thread(gcs.find_valid_view, self._plan)
            except Exception as error:  # Whatever Ray raises while its GCS is away.
                logger.warning("cannot ask Ray for the first view (%s); trying again", error)
                view = None
            if view is not None:
                return view
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(self.view_announced.wait(), _VIEW_POLL_S)
            self.view_announced.clear()

    @override
    async def registries(self) -> dict[int, tuple[Address, int]]:
        run = await asyncio.to_thread(gcs.find_run if self._is_member else gcs.find_for_clients, self._plan)
        if run is None:
            return {}
        before = self._plan
        self._plan = run.plan
        owner = None if self._is_member or run.ownership is None else run.ownership.remote_owner
        last = self._run_id
        self._run_id = (owner or run.plan).run_id
        if last not in (None, self._run_id) or before.run_id != run.plan.run_id:
            raise MembersChanged(run.plan.boot(*self._place))
        if owner is not None:
            return {member.index: (Address(ip, port), member.incarnation) for member, ip, port in owner.registries}
        layout = run.layout or Layout.first(self._plan.config)
        indices = [index for role, index in layout.members(self._plan.config) if role is Role.REGISTRY]
        reports = await asyncio.gather(*map(self._describe, indices))
        return {r.member.index: (r.address, r.member.incarnation) for r in reports if r is not None}

    async def _describe(self, index: int) -> MemberReport | None:
        try:
            actor = await asyncio.to_thread(
                ray.get_actor, self._plan.actor_name(Role.REGISTRY, index), namespace=NAMESPACE
            )
            encoded = await asyncio.wait_for(actor.describe.remote(), DESCRIBE_TIMEOUT_S)
        except (ValueError, asyncio.TimeoutError, ray.exceptions.RayError):  # Not created yet, or restarting.
            return None
        said = _decode_described(encoded)
        return said if isinstance(said, MemberReport) else None


class Described(NamedTuple):
    """The answers of members to ``describe``."""

    reports: dict[Key, MemberReport]
    #: Faults that keep running members from serving.
    faults: dict[Key, str]


def describe(plan: Plan, members: Sequence[Key], timeout_s: float = DESCRIBE_TIMEOUT_S) -> Described:
    """Ask members through Ray for their reports; leave out those that do not answer in time."""
    refs = {actor.describe.remote(): member for member, actor in find_members(plan, members).items()}
    described = Described({}, {})
    for ref in wait(list(refs), timeout_s):
        try:
            said = _decode_described(ray.get(ref))
        except ray.exceptions.RayTaskError as error:
            said = str(error.cause)
        except ray.exceptions.RayError:  # It died while it was asked, or no node can run it.
            continue
        if isinstance(said, MemberReport):
            described.reports[refs[ref]] = said
        else:
            described.faults[refs[ref]] = said
    return described


def find_leader(plan: Plan, replicas: Sequence[Key], timeout_s: float) -> dict[Key, MemberReport]:
    """Ask replicas for their reports until one says that it leads. Return its report by its key, or nothing."""
    asked = {actor.describe.remote(): member for member, actor in find_members(plan, replicas).items()}
    until_s = time.monotonic() + timeout_s
    while asked and (ready := ray.wait(list(asked), timeout=max(0.0, until_s - time.monotonic()))[0]):
        member = asked.pop(ready[0])
        with contextlib.suppress(ray.exceptions.RayError):  # It has failed, so it does not lead.
            said = _decode_described(ray.get(ready[0]))
            if isinstance(said, MemberReport) and said.is_leader:
                return {member: said}
    return {}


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
    """Return this node's folders on disk and in memory for data without ``storage=``; "" if the member needs none.

    A replica also starts a thread that deletes the data that dead Ray nodes have left on this machine.
    """
    if boot.config.storage or boot.role not in (Role.ACCEPTOR, Role.REPLICA):
        return "", ""
    from concoord_ray.disk import temp_storage  # noqa: PLC0415  # It would slow every first call.

    ask: Any = ray.nodes  # It has no types.
    nodes = {node["NodeID"]: node for node in ask()}
    session = session_directory(nodes[node_id])
    memory = temp_storage.find_shared_memory()
    if boot.role is Role.REPLICA:
        dead = {other for other, node in nodes.items() if not node["Alive"]}
        arguments = session, dead, memory
        threading.Thread(target=temp_storage.sweep, args=arguments, name="concoord-sweep", daemon=True).start()
    return str(temp_storage.temp_dir_of(session, node_id)), memory


def _allowed_ports(config: Config) -> Sequence[int]:
    """Return the ports at which a member on this node may listen; empty for any."""
    if config.ports:
        return range(config.ports[0], config.ports[1] + 1)
    return worker_ports(ray.get_runtime_context().get_node_id())


class RoleActor:
    """The Ray actor around one role.

    Ray does not restart an actor whose constructor has raised. So when a role cannot start, usually because of its
    disk, the constructor returns, the actor tries again in the background, and ``describe`` returns the reason.

    Every caller imports this module, to ask the registries' actors for addresses. So modules that only a member needs
    are imported inside the methods.
    """

    async def __init__(self, boot: bytes, revive: Revive | None = None) -> None:  # type: ignore[misc]  # Ray awaits it.
        decoded = msgspec.msgpack.decode(boot, type=Boot)
        host = str(ray.util.get_node_ip_address())  # type: ignore[no-untyped-call]
        reservation, ports = reserve(host, _allowed_ports(decoded.config))  # As early as possible.

        from concoord_ray.cluster.metrics_export import EventRecorder, report_starvation  # noqa: PLC0415
        from concoord_ray.disk.console import CONSOLE  # noqa: PLC0415
        from concoord_ray.logs import ProcessLog  # noqa: PLC0415
        from concoord_ray.roles.process_priority import raise_priority  # noqa: PLC0415

        raise_priority()
        CONSOLE.take_over()
        gc.freeze()  # Each full collection would spend 15 ms on the modules of Ray, the first while the role starts.
        config = decoded.config
        self._log = ProcessLog(
            f"{decoded.role} {decoded.index} of {decoded.name}", level=config.log_level, log_to=config.log_to
        )
        context = ray.get_runtime_context()
        with warnings.catch_warnings():  # Ray's own code warns in ``was_current_actor_reconstructed``.
            warnings.simplefilter("ignore", DeprecationWarning)
            process = ProcessInfo(
                host,
                context.get_node_id(),
                os.getpid(),
                await asyncio.to_thread(lambda: bool(context.was_current_actor_reconstructed)),
                *await asyncio.to_thread(_prepare_temp_dir, decoded, context.get_node_id()),
                ports,
            )
        self._role: AcceptorRole | ReplicaRole | RegistryRole | GatewayRole | None = None
        self._discovery = RayDiscovery(decoded)
        EventRecorder(Plan.of(decoded)).start()
        self._has_started = asyncio.Event()
        self._fault = ""
        self._boot = decoded
        self._process = process
        self._reporting = asyncio.get_running_loop().create_task(report_starvation(decoded, process.node_id))
        if revive is not None:
            self._keeping = asyncio.get_running_loop().create_task(_keep_reconciler(Plan.of(decoded), revive))
        if revive is not None and not process.is_restarted:  # If a trial ends the process, it does so only once.
            threading.Thread(target=_try_ray, name="concoord-trial", daemon=True).start()
        with reservation:
            is_started = await self._start(decoded, process)
        if not is_started:
            self._starting = asyncio.get_running_loop().create_task(self._keep_starting(decoded, process))

    async def _start(self, boot: Boot, process: ProcessInfo) -> bool:
        from concoord_ray.cluster.metrics_export import Exporter, keep_trimming, report_start, with_limits  # noqa: PLC0415

        try:
            role = _class_of(boot.role)(boot, process, self._discovery)
            await role.start()
        except Exception as error:
            is_known = str(error) == self._fault
            self._fault = str(error)
            level = logging.INFO if is_known else logging.CRITICAL
            logger.log(level, "%s %d cannot start, and tries again: %s", boot.role, boot.index, error)
            if not isinstance(error, (StorageError, OSError, ConfigurationError)):
                logger.log(level, "the cause is neither the disk nor the port", exc_info=error)
            return False
        self._role = role
        self._has_started.set()
        if boot.role is not Role.ACCEPTOR:
            self._recording = asyncio.get_running_loop().create_task(report_start(boot, role.messenger.own_report()))
        if boot.role in (Role.ACCEPTOR, Role.REPLICA):
            exporter = Exporter(boot.name, f"{boot.role}-{ordinal_of(boot.index)}")
            exporting = exporter.keep_exporting(lambda: with_limits(role.measure(), role.messenger.own_report()))
            self._exporting = asyncio.get_running_loop().create_task(exporting)
            self._trimming = asyncio.get_running_loop().create_task(keep_trimming())
        return True

    async def _keep_starting(self, boot: Boot, process: ProcessInfo) -> None:
        backoff = Backoff(boot.config.disk_retry_s / 8, boot.config.disk_retry_s)
        is_started = False
        while not is_started:
            await asyncio.sleep(backoff.next_s())
            is_started = await self._start(boot, process)
        logger.critical("%s %d has started after all", boot.role, boot.index)

    @ray.method(concurrency_group=_STATUS)
    async def describe(self) -> bytes:
        """Return this member's encoded ``MemberReport``, or an encoded text that says why it cannot serve.

        It runs on a loop of its own, so it answers even while user code blocks the role's loop. It returns the fault
        and does not raise it, because Ray prints the traceback of an exception that nobody fetches.
        """
        if self._role is None:
            return msgspec.msgpack.encode(self._fault)
        if self._role.messenger.fault is not None:
            return msgspec.msgpack.encode(str(self._role.messenger.fault))
        return msgspec.msgpack.encode(self._role.messenger.own_report())

    @ray.method(concurrency_group=_STATUS)
    async def log_to(self, where: str, level: str = "INFO") -> None:
        """Copy this process's log messages to a ``logs.LogReceiver`` while that receiver exists. Safe to repeat."""
        self._log.send_to(where, level)

    @ray.method(concurrency_group=_STATUS)
    async def read_log(self, after: LogPosition, level: str) -> LogExcerpt:
        """Return this process's recent log lines of at least ``level`` that follow ``after``."""
        return self._log.read(after, level)

    async def announce_view(self) -> None:
        """Tell this member that the first view has been decided, so that it reads the view from the GCS now."""
        self._discovery.view_announced.set()

    async def stop(self) -> None:
        """Leave the ensemble for good: stop all communication now, since the process takes a while to end.

        The process that calls this method kills the actor next. If that process is interrupted or dies first, the
        actor's process ends by itself after a timeout, and Ray restarts it as an ordinary member. Otherwise an actor
        that never answers would block the member's name.
        """
        if self._role is None:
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

    async def delete_temp_data(self, *, of_all: bool) -> None:
        """Delete this member's data in Ray's session folder; with ``of_all``, those of the run's other members too."""
        if self._process.temp_dir:
            from concoord_ray.disk.temp_storage import delete  # noqa: PLC0415  # It would slow every first call.

            own = self._boot.data_directory(self._process.temp_dir)
            await asyncio.to_thread(delete, own.parent if of_all else own, self._process.shared_memory)

    async def save(self, slot: int) -> None:
        """Bring this acceptor's or replica's disk up to date for an orderly stop, with all slots below ``slot``."""
        if self._role is not None and self._role.messenger.fault is None:
            await cast("AcceptorRole | ReplicaRole", self._role).save(slot)

    async def retire_data(self) -> None:
        """Set aside the data that former members with this role left on this node, so that a restart ignores them."""
        from concoord_ray.disk.acceptor_storage import retire_data  # noqa: PLC0415  # It would slow every first call.

        boot = self._boot
        run = await asyncio.to_thread(gcs.find_run, Plan.of(boot))
        if run is None or run.layout is None:
            return
        replaced = {old for new in run.layout.newest for old in range(ordinal_of(new), new, SUCCESSOR_STEP)}
        indices = {boot.index, *replaced} - {
            index for role, index in run.layout.members(boot.config) if role is boot.role
        }
        try:
            await asyncio.to_thread(retire_data, boot.data_directory().parent, boot.role, indices)
        except StorageError as error:  # Nobody needs these data.
            logger.warning("data of a former member of %r stay where they are: %s", boot.name, error)


def _try_ray() -> None:
    """Record what does not work with this version of Ray, for ``init`` and ``status``."""
    from concoord_ray.ray_private.self_test import find_losses  # noqa: PLC0415  # It would slow every first call.

    losses = find_losses(look_for_autoscaler)
    for loss in [each for each in losses if each not in gcs.find_losses()]:
        logger.warning("%s", loss)
    gcs.set_losses(losses)


async def _keep_reconciler(plan: Plan, revive: Revive) -> None:
    """Recreate the reconciler's actor whenever Ray stops restarting it. The reconciler does the same for members."""
    while True:
        await asyncio.sleep(_RECONCILER_POLL_S)
        try:
            if await asyncio.to_thread(gcs.is_running, plan):
                await asyncio.to_thread(revive, plan)
        except Exception as error:  # Ray raises various errors while its GCS is away.
            logger.warning("cannot ask Ray for the reconciler of %r (%s); trying again", plan.name, error)


class ReplicaActor(RoleActor):
    """The Ray actor around a replica."""

    async def __init__(self, boot: bytes, revive: Revive | None = None) -> None:  # type: ignore[misc]
        #: For each replay in progress, the number of slots that it has executed.
        self._replays: dict[str, int] = {}
        await super().__init__(boot, revive)
        if self._boot.config.archive:
            self._waking = asyncio.get_running_loop().create_task(self._keep_waking())

    async def _keep_waking(self) -> None:
        """Wake the controller when clients come to a guest's replica, since the owner has then released the archive."""
        is_called = (await self._replica()).is_called
        while await is_called.wait():
            is_called.clear()
            try:
                if controller := await asyncio.to_thread(find_actor, Plan.of(self._boot).controller_name):
                    controller.wake.remote()
            except Exception as error:  # Ray raises various errors while its GCS is away.
                logger.info("cannot wake the controller (%s); it looks by itself soon", error)

    async def replay(self, key: str, saved: SavedState, timeout_s: float) -> bytes:
        """Replay ``saved`` on another thread, and return the resulting snapshot. The replica's state is not changed."""
        from concoord_ray.roles.replay import replay  # noqa: PLC0415

        work = replay(self._boot, saved, functools.partial(self._replays.__setitem__, key))
        try:
            return await asyncio.to_thread(asyncio.run, asyncio.wait_for(work, timeout_s))
        except asyncio.TimeoutError:
            raise CallTimeout("The saved log was not replayed in time. Try again with a larger timeout_s.") from None
        finally:
            self._replays.pop(key, None)

    async def replayed_slots(self, key: str) -> int:
        """Return how many slots the ``replay`` with this key has executed."""
        return self._replays.get(key, 0)

    async def snapshot(self, applied_slot: int) -> bytes:
        """Return a snapshot that has the effects of every slot below ``applied_slot``."""
        return await (await self._replica()).snapshot(applied_slot)

    async def seed(self, snapshot: bytes) -> None:
        """Load the snapshot from which a recovered ensemble begins."""
        await (await self._replica()).seed(snapshot)

    async def expect_seed(self, after_manifest: int) -> None:
        """Have clients wait, because this run is getting its state, and is to claim the archive after this manifest."""
        await (await self._replica()).expect_seed(after_manifest)

    async def stop_serving(self) -> int:
        """Stop serving clients for good, and return the slot below which this replica may have answered calls."""
        return 0 if self._role is None else cast("ReplicaRole", self._role).stop_serving()

    async def end_run(self, successor: Successor | None) -> None:
        """Stop serving for good, and release the archive, to ``successor`` if one is given."""
        (await self._replica()).end_run(successor)

    async def archive_snapshot(self, slot: int) -> None:
        """If this replica leads, have it write a snapshot to the archive that covers every slot below ``slot``."""
        (await self._replica()).archive_snapshot(slot)

    async def hand_over(self, index: int) -> bool:
        """Pass the leadership to the replica at ``index``, and return whether that was possible."""
        return (await self._replica()).hand_over(index)

    async def _replica(self) -> ReplicaRole:
        await self._has_started.wait()
        return cast("ReplicaRole", self._role)


class GatewayActor(RoleActor):
    """The Ray actor around a gateway."""

    async def __init__(self, boot: bytes) -> None:  # type: ignore[misc]
        await super().__init__(boot)
        self._context = ray.get_runtime_context()
        self._retiring = asyncio.get_running_loop().create_task(self._retire())

    async def collect(self) -> Any:
        """Return the result of one call, as the value of this task's ObjectRef.

        The call is identified by the id of this task, because an argument would cost a quarter of a Ray call. For the
        same reason the task's name says whether it has a second ObjectRef, the receipt
        (``client_on_ray.gateway_refs``).
        """
        gateway = await self._gateway()
        value = await gateway.collect(str(self._context.get_task_id()))
        return (value, None) if self._context.get_task_name() == WITH_RECEIPT else value

    async def post(self, key: str, result: Result, tokens: list[object]) -> None:
        """Deliver a result to the ``collect`` task whose id is ``key``.

        ``tokens[0]`` is the ObjectRef that keeps the result's unnamed objects alive. It is wrapped in a list, because
        Ray would otherwise replace the ObjectRef by its value.
        """
        await (await self._gateway()).post(key, result, tokens[0])

    async def store(self, value: StoredValue) -> None:
        """Put a value into this node's object store, for an ObjectRef that a driver has made with ``OwnRefs.new``."""
        store_for_owner(value)

    async def _retire(self) -> None:
        await (await self._gateway()).has_retired.wait()
        await self.stop()
        await asyncio.to_thread(ray.kill, self._context.current_actor, no_restart=True)

    async def leave(self, following: str) -> None:
        """Tell all waiting callers that the ensemble is being shut down, and the id of any that takes its name."""
        await (await self._gateway()).leave(following)

    async def alone(self) -> None:
        """Wait, for a limited time, until no process uses this gateway any more."""
        await (await self._gateway()).alone()

    async def _gateway(self) -> GatewayRole:
        await self._has_started.wait()
        return cast("GatewayRole", self._role)


# Starting, finding and stopping the actors.


def members_of(plan: Plan) -> list[tuple[Role, int]]:
    """Return the role and index of every member in the run's recorded layout. Gateways are not included."""
    return gcs.find_layout(plan).members(plan.config)


def find_actor(actor_name: str) -> Any:
    """Return the handle of an actor, None if there is none."""
    try:
        return ray.get_actor(actor_name, namespace=NAMESPACE)
    except ValueError:
        return None


def find_members(plan: Plan, members: Iterable[_K]) -> dict[_K, Any]:
    """Return the actors of these members, without those that are not created yet, or gone for good."""
    return {member: actor for member in members if (actor := find_actor(plan.actor_name(*member))) is not None}


class _PlacementGroup(NamedTuple):
    """A placement group that should exist."""

    name: str
    node_id: str
    members: list[tuple[Role, int]]


def _groups_of(plan: Plan, layout: Layout) -> dict[int, _PlacementGroup]:
    """Return the placement groups of a layout, by index.

    Clients need a registry. So while an ordinal has no node, its registry runs on the node of another ordinal.
    """
    groups = {}
    shelter = next(filter(None, layout.nodes.values()), "")
    for index, node_id in layout.nodes.items():
        members = [member for member in layout.members(plan.config) if member[1] == index]
        name = f"{plan.group_name}:members:{index}"
        if node_id:
            groups[index] = _PlacementGroup(f"{name}:{node_id}", node_id, members)
        elif shelter and (Role.REGISTRY, index) in members and index in layout.newest:
            groups[index] = _PlacementGroup(f"{name}:{shelter}:registry", shelter, [(Role.REGISTRY, index)])
    return groups


def unplaced(plan: Plan, layout: Layout) -> set[int]:
    """Return the member indices whose placement groups are still waiting for free resources on their nodes."""
    table: Any = ray.util.placement_group_table
    pending = {group["name"] for group in table().values() if group["state"] in ("PENDING", "RESCHEDULING")}
    return {index for index, group in _groups_of(plan, layout).items() if group.name in pending}


def realize(plan: Plan, layout: Layout, revive: Revive) -> list[tuple[Role, int]] | None:
    """Start and stop placement groups and actors to match the layout. Return the members that were started.

    Return None, and change nothing, if the layout is no longer the recorded one.

    Safe to interrupt and to repeat. The actors to stop are looked up before the layout is compared with the record. So
    a slow process never stops an actor that a later layout has started.
    """
    groups = _groups_of(plan, layout)
    prefix = f"{plan.group_name}:members:"
    running = {member: find_actor(plan.actor_name(*member)) for member in running_members(plan)}
    in_use = {name for name in names_in_use() if name.startswith(prefix)}
    stale = existing(in_use - {group.name for group in groups.values()})
    if gcs.find_layout(plan) != layout or not gcs.is_active(plan):
        return None
    kept = {member for group in groups.values() if group.name in in_use for member in group.members}
    _stop(plan, layout, {member: actor for member, actor in running.items() if actor is not None}, kept)
    for each in stale:
        ray.util.remove_placement_group(each)
    missing = {member for group in groups.values() for member in group.members} - (kept & running.keys())
    placed = {index: _group(*groups[index][:2]) for index in {index for _, index in missing}}
    # Registries start first, since all others look for them. Replicas are next: they start more slowly than acceptors.
    started = [member for member in reversed(layout.members(plan.config)) if member in missing]
    if any(role is Role.REGISTRY for role, _ in kept):  # Then acceptors start first: their old node may go soon.
        started.reverse()
    for role, index in started:
        _create_role(plan, role, index, placed[index], revive if role is Role.REGISTRY else None)
    return started


def running_members(plan: Plan) -> list[tuple[Role, int]]:
    """Return the acceptors, replicas and registries that have actors."""
    named = (name.split(":")[-2:] for name in actor_names(plan))
    return [(Role(role), int(index)) for role, index in named if role in (Role.ACCEPTOR, Role.REPLICA, Role.REGISTRY)]


def _stop(plan: Plan, layout: Layout, running: Mapping[tuple[Role, int], Any], kept: Collection[Key]) -> None:
    """Kill the actors that are not in ``kept``.

    Actors that the layout no longer names close their connections first. A killed process still answers for a moment,
    so the leader could otherwise add that member to a view just before the process disappears.
    """
    members = layout.members(plan.config)
    if former := [actor for member, actor in running.items() if member not in members]:
        wait([actor.leave_for_good.remote() for actor in former], CLOSE_TIMEOUT_S)
        if plan.config.storage:
            answering = describe(plan, list(running)).reports
            for member, actor in running.items():  # One at a time, since they may share a disk.
                if member in answering and member[0] is not Role.REGISTRY:
                    wait([actor.retire_data.remote()], CLOSE_TIMEOUT_S)
    for member, actor in running.items():
        if member not in kept:
            ray.kill(actor, no_restart=True)


def save_storage(plan: Plan) -> None:
    """In a run with ``storage=``, stop serving, and wait until every member's disk has all that was acknowledged.

    Members that do not answer are skipped. The acceptors' disks have the acknowledged slots in any case.
    """
    members = [member for member in running_members(plan) if member[0] is not Role.REGISTRY]
    asked = {
        (actor.stop_serving if role is Role.REPLICA else actor.describe).remote(): (role, actor)
        for (role, _), actor in find_members(plan, members).items()
    }
    slot = 0
    answering = []
    for ref in wait(list(asked), _STOP_SERVING_TIMEOUT_S):
        with contextlib.suppress(ray.exceptions.RayError):  # It has died.
            answer = ray.get(ref)
            (role, actor) = asked[ref]
            slot = max(slot, answer) if role is Role.REPLICA else slot
            answering.append(actor)
    if len(wait([actor.save.remote(slot) for actor in answering], _SAVE_TIMEOUT_S)) < len(answering):
        logger.warning("%r stops before all replicas have a last snapshot; a restart replays their logs", plan.name)


def delete_temp_data(plan: Plan) -> None:
    """In a run without ``storage=``, tell the acceptors and replicas to stop and delete their data.

    This waits only briefly for members that do not answer.
    """
    members = [] if plan.config.storage else sorted(running_members(plan))
    found = find_members(plan, (member for member in members if member[0] is not Role.REGISTRY)).values()
    # All stop first: a member that still runs would take the loss of its files for a fault of the disk.
    wait([actor.stop.remote() for actor in found], DESCRIBE_TIMEOUT_S)
    wait([actor.delete_temp_data.remote(of_all=True) for actor in found], DESCRIBE_TIMEOUT_S)


def wait(refs: list[Any], timeout_s: float) -> list[Any]:
    """Wait for all of these calls, and return the refs of the calls that ended in time."""
    return ray.wait(refs, num_returns=len(refs), timeout=timeout_s)[0] if refs else []


def _create_role(plan: Plan, role: Role, index: int, group: PlacementGroup, revive: Revive | None) -> None:
    """Start a member's actor in a bundle, unless it exists."""
    options = {
        **options_of(plan.actor_name(role, index)),
        "scheduling_strategy": PlacementGroupSchedulingStrategy(group, placement_group_bundle_index=0),
    }
    actor = actor_class(ReplicaActor if role is Role.REPLICA else RoleActor)
    with without_advice_on_groups():
        actor.options(**options).remote(msgspec.msgpack.encode(plan.boot(role, index)), revive)


def announce_view(plan: Plan, members: Sequence[Key]) -> None:
    """Tell members that the first view is decided. A member that misses the message finds out by polling."""
    wait([actor.announce_view.remote() for actor in find_members(plan, members).values()], DESCRIBE_TIMEOUT_S)


_spared: set[str] = set()


def spare(actor_name: str) -> None:
    """Make this process's calls of ``kill`` skip an actor, so that the actor can stop its own run and survive."""
    _spared.add(actor_name)


def kill(actor_name: str) -> None:
    """Kill an actor for good, if it exists."""
    if actor_name in _spared:
        return
    with contextlib.suppress(ValueError):  # It is gone.
        ray.kill(ray.get_actor(actor_name, namespace=NAMESPACE), no_restart=True)


def send_log(plan: Plan, member: Key, receiver: str, level: str) -> None:
    """Have a member copy its recent and future log messages to a ``logs.LogReceiver``. Safe to repeat.

    Raises ``RayError`` if the member does not answer, ValueError if there is no such member.
    """
    actor = ray.get_actor(plan.actor_name(*member), namespace=NAMESPACE)
    ray.get(actor.log_to.remote(receiver, level), timeout=_LOG_TIMEOUT_S)


def read_log(plan: Plan, member: Key, after: LogPosition, level: str) -> LogExcerpt:
    """Return a member's recent log lines of at least ``level`` that follow ``after``. Safe to repeat.

    Raises ``RayError`` if the member does not answer, ValueError if there is no such member.
    """
    actor = ray.get_actor(plan.actor_name(*member), namespace=NAMESPACE)
    excerpt: LogExcerpt = ray.get(actor.read_log.remote(after, level), timeout=_LOG_TIMEOUT_S)
    return excerpt


def snapshot_of(plan: Plan, index: int, applied_slot: int, timeout_s: float) -> bytes:
    """Return a replica's snapshot that has the effects of every slot below ``applied_slot``.

    Raises ``RayError`` if no snapshot arrives in time, ConfigurationError if there is no such replica.
    """
    if (actor := find_actor(plan.actor_name(Role.REPLICA, index))) is None:
        raise ConfigurationError(f"Replica {index} of the ensemble {plan.name!r} is gone.")
    data: bytes = ray.get(actor.snapshot.remote(applied_slot), timeout=timeout_s)
    return data


def seed(plan: Plan, size: Size, snapshot: bytes, timeout_s: float) -> None:
    """Have every replica start from this snapshot, before the first view is decided. Raises ConfigurationError."""
    snapshot_ref = ray.put(snapshot)
    names = [plan.actor_name(Role.REPLICA, index) for index in range(size.replicas)]
    try:
        ray.get(
            [ray.get_actor(name, namespace=NAMESPACE).seed.remote(snapshot_ref) for name in names], timeout=timeout_s
        )
    except (ValueError, ray.exceptions.RayError) as error:  # A replica is gone, dies, is too slow, or has no room.
        raise ConfigurationError(
            f"Not every replica of {plan.name!r} loaded the initial state within {timeout_s:.0f} s: {error}"
        ) from error


def gateway_on(plan: Plan, node_id: str) -> Any:
    """Return the actor handle of a node's gateway, which is started if there is none.

    The gateway requests no resources, so it fits on a full node. Its node affinity is normally hard, because Ray
    otherwise puts an actor without resources on a random node. If the node is draining, the affinity is soft, and the
    gateway runs on another node.
    """
    options = {
        **options_of(plan.actor_name(Role.GATEWAY, node_id)),
        "scheduling_strategy": NodeAffinitySchedulingStrategy(node_id, soft=node_id in draining_nodes()),
        "memory": None,
        "enable_task_events": False,
        "max_task_retries": -1,
        # Above the number of ``collect`` tasks that can wait. Otherwise they could block the call that would wake them.
        "max_concurrency": min(
            4 * max(plan.config.max_parked_calls, plan.config.max_calls_per_process, 200_000), 1 << 30
        ),
    }
    boot = plan.boot(Role.GATEWAY, gateway_index(node_id))
    return actor_class(GatewayActor).options(**options).remote(msgspec.msgpack.encode(boot))


def gateways_of(plan: Plan) -> list[Key]:
    """Return the gateways that exist."""
    prefix = plan.actor_name(Role.GATEWAY, "")
    return [(Role.GATEWAY, name.removeprefix(prefix)) for name in actor_names(plan) if name.startswith(prefix)]


def actor_names(plan: Plan) -> list[str]:
    """Return the names of all actors of this run of the ensemble, gateways included."""
    return [actor_name for actor_name in all_names(plan.name) if plan.has_actor(actor_name)]


def all_names(name: str) -> list[str]:
    """Return the actor names of every run of every ensemble with this name."""
    found = ray.util.list_named_actors(all_namespaces=True)
    return [a["name"] for a in found if a["namespace"] == NAMESPACE and a["name"].startswith(f"{name}:")]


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
