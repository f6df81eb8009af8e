"""The reconciler: a Kubernetes-style control loop that keeps an ensemble's members on the right nodes.

Each round observes the members and nodes, and takes the next step of ``placement.placement``. The desired state is the
**layout** (the map from member index to node) in the GCS. The loop runs in one detached actor per ensemble, and calls
never depend on it. Each decision is recorded by compare-and-set before any actor is started or stopped for it. So the
loop may crash at any point, and its successor continues from the record, losing only how long members have been silent.

While all members are healthy, the loop reads their reports from the directory that the registries push, which costs the
members nothing. It polls the members through Ray if a report is missing or late, and before it takes any step.

Only this loop logs resizes. Otherwise a resize could add members to the view while they are being stopped.
"""

from __future__ import annotations

import dataclasses
import functools
import importlib.metadata
import importlib.util
import logging
import sys
import threading
import time
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import msgspec
import ray

from concoord_ray.client.client_thread import Client
from concoord_ray.logs import ProcessLog
from concoord_ray.on_ray.cluster import actors, apply_layout, discovery, member_requests, named_actors
from concoord_ray.on_ray.cluster.directory_watch import DirectoryWatch
from concoord_ray.on_ray.cluster.dispatchers import DispatcherReviver
from concoord_ray.on_ray.cluster.ended_jobs import report_ended_loop
from concoord_ray.on_ray.cluster.metrics_export import Exporter
from concoord_ray.on_ray.cluster.node_disks.return_to_data import find_data_nodes
from concoord_ray.on_ray.cluster.placement import placement, placement_groups, ray_nodes
from concoord_ray.on_ray.cluster.placement.placement import HandOver, NewLayout, Observed, Step
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.on_ray.cluster.records.gcs import Phase
from concoord_ray.on_ray.cluster.records.gcs_reports import EventRecorder
from concoord_ray.on_ray.cluster.records.layout import Layout, PendingResize
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.paxos.membership import Size
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.commands import Resize
from concoord_ray.roles.messaging.member_directory import Boot
from concoord_ray.roles.process.process_priority import raise_priority
from concoord_ray.roles.telemetry.metric_definitions import (
    MEMBERS_DOWN,
    NODE_FAILURES_TOLERATED,
    STAYS_ON_HEAD,
    EventKind,
    Meter,
    log_event,
)

logger = logging.getLogger(__name__)

#: The pause between rounds is ``_IDLE_S``. For ``_BUSY_FOR_S`` seconds after a change it is ``_BUSY_S`` instead.
_IDLE_S = 1.0
_BUSY_S = 0.1
_BUSY_FOR_S = 10.0
#: How often to recreate actors that Ray has stopped restarting.
_REVIVE_S = 3.0
#: How long a member may be silent on a live node before it is moved. Its old node is then avoided for the same time,
#: and for twice as long after each further failure.
_FAILING_AFTER_S = 60.0
#: A node's failure record expires after this many times the period for which the node was avoided.
_FORGOTTEN_AFTER = 4
#: How long the ensemble must be leaderless before the disks are scanned, and the interval between such scans.
_SCAN_AFTER_S = 5.0
_CALL_TIMEOUT_S = 5.0


class _Avoidance(NamedTuple):
    """When members last failed on a node, and for how long that node is avoided."""

    failed_at_s: float
    duration_s: float

    def is_over(self, now_s: float, times: int = 1) -> bool:
        """Return whether ``times`` multiples of the duration have elapsed."""
        return now_s >= self.failed_at_s + times * self.duration_s


class Failures:
    """Tracks members that stay silent on live nodes, and the nodes to avoid because of that."""

    def __init__(self) -> None:
        self._silent_since_s: dict[tuple[int, str], float] = {}
        self._by_node: dict[str, _Avoidance] = {}

    def update(self, silent: set[tuple[int, str]], now_s: float) -> set[int]:
        """Record the members that are unresponsive now, given as (index, node id) pairs in ``silent``.

        Return the indices that have been silent for longer than ``_FAILING_AFTER_S``. Their nodes are avoided, with
        exponential backoff if members fail there again.
        """
        self._silent_since_s = {key: self._silent_since_s.get(key, now_s) for key in silent}
        failing = {
            index: node for (index, node), since_s in self._silent_since_s.items() if now_s - since_s > _FAILING_AFTER_S
        }
        self._by_node = {  # Forget a node, and so reset its backoff, after several periods without a failure.
            node: avoidance
            for node, avoidance in self._by_node.items()
            if not avoidance.is_over(now_s, _FORGOTTEN_AFTER)
        }
        for node in failing.values():
            last = self._by_node.get(node, _Avoidance(now_s, _FAILING_AFTER_S))
            has_failed_again = last.is_over(now_s)  # Otherwise this is still the same failure.
            self._by_node[node] = _Avoidance(now_s, 2 * last.duration_s if has_failed_again else last.duration_s)
        return set(failing)

    def avoided(self, now_s: float) -> set[str]:
        """Return the nodes on which members have recently failed. These nodes are used only as a last resort."""
        return {node for node, avoidance in self._by_node.items() if not avoidance.is_over(now_s)}


def _measure(seen: Observed) -> Meter:
    meter = Meter()
    meter.gauges[NODE_FAILURES_TOLERATED, ""] = max(0, seen.tolerance().nodes)
    meter.gauges[STAYS_ON_HEAD, ""] = int(seen.stays_on_head)
    meter.gauges[MEMBERS_DOWN, ""] = sum(not seen.serves(*member) for member in seen.layout.members(seen.config))
    return meter


class Reconciler:
    """The control loop of one ensemble, from its start to its stop."""

    def __init__(self, plan: Plan) -> None:
        #: Set to begin the next round at once.
        self.woken = threading.Event()
        self._plan = plan
        self._exporter = Exporter(plan.name, "reconciler")
        #: The layout that was last applied to the actors, and when.
        self._applied: Layout | None = None
        self._applied_at_s = 0.0
        self._busy_until_s = 0.0  # After a step, rounds are more frequent and poll the members, until this time.
        #: When to scan the nodes' disks, if there is still no leader then: members may have restarted without data.
        self._scan_at_s = time.monotonic() + _SCAN_AFTER_S
        self._failures = Failures()  # Tracks unresponsive members, and the nodes to avoid because of them.
        self._dispatchers = DispatcherReviver(plan)  # Revives the per-job actors that call Ray for replicated methods.
        self._watch: DirectoryWatch | None = None  # The subscription to the registries' directory, opened on demand.
        #: The number of nodes that the autoscaler was asked for, None before the first round.
        self._requested: int | None = None

    def run(self) -> None:
        """Run rounds until this actor is killed: faster after a recent change, and logging each distinct error once."""
        last_error = ""
        has_looked = False
        while True:
            try:
                if not has_looked:  # Record once whether there is an autoscaler: the head may have been replaced.
                    ray_nodes.look_for_autoscaler()
                    has_looked = True
                self._round()
                last_error = ""
            except Exception as error:  # Ray raises various errors while its GCS is down, or when a member dies.
                if repr(error) != last_error:
                    logger.warning("%r: cannot reconcile now, and tries again: %r", self._plan.name, error)
                    logger.info("where that happened", exc_info=True)
                last_error = repr(error)
            self.woken.wait(_BUSY_S if time.monotonic() < self._busy_until_s else _IDLE_S)
            self.woken.clear()

    def _round(self) -> None:
        """Apply the recorded layout, observe, and take at most one placement step. Then revive missing actors."""
        plan = self._plan
        run = gcs.find_run(plan)  # The GCS's record of the ensemble, from this start to its stop.
        if run is None or run.phase is Phase.ENDING:
            named_actors.kill(plan.reconciler_name)  # The ensemble has stopped, so this actor kills itself.
            return
        if not run.has_members:  # Another cluster runs the members, so there is nothing to reconcile here.
            return
        layout = run.layout or Layout.first(plan.config)
        if run.phase is Phase.STARTING:  # Until the run has started, the starting process chooses the layout.
            self._apply(layout)
            return
        if layout != self._applied and self._apply(layout) is None:  # None: the GCS already has a newer layout.
            return

        seen = self._observe_if_healthy(layout) or self._observe(layout)
        self._exporter.export(_measure(seen))
        step = placement.next_step(seen)
        if step is not None:
            self._take_step(step, layout)
        if isinstance(step, NewLayout):  # The next round follows at once, and applies the new layout.
            return
        self._request_nodes(seen)
        self._revive_members(seen)
        # Revive the dispatchers (per-job actors that call Ray for replicated methods) that the leader reports missing.
        leaders = (report for report in seen.reports.values() if report.is_leader)
        self._dispatchers.update((job for report in leaders for job in report.unserved_jobs), time.monotonic())

    def _revive_members(self, seen: Observed) -> None:
        """If members do not respond, recreate the actors that Ray has stopped restarting."""
        is_any_silent = len(seen.reports) < len(seen.layout.members(seen.config))
        if is_any_silent and time.monotonic() > self._applied_at_s + _REVIVE_S:
            for role, index in self._apply(seen.layout) or ():
                logger.warning("%r: starting %s %d again: Ray has given it up", self._plan.name, role, index)

    def _apply(self, layout: Layout) -> list[tuple[Role, int]] | None:
        started = apply_layout.apply(self._plan, layout, create_reconciler)
        if started is not None:
            self._applied = layout
            self._applied_at_s = time.monotonic()
        return started

    def _observe_if_healthy(self, layout: Layout) -> Observed | None:
        """Observe the ensemble through the directory, without polling the members.

        Return None if a report is missing, no replica leads, a step is needed, or a step was taken recently. The caller
        then polls the members, so that no step is based on stale reports.
        """
        self._watch = self._watch or DirectoryWatch(self._plan)
        reports = self._watch.reports(layout)
        now_s = time.monotonic()
        if len(reports) < len(layout.members(self._plan.config)) or now_s < self._busy_until_s:
            return None
        seen = Observed(self._plan.config, layout, ray_nodes.find_nodes(self._failures.avoided(now_s)), reports)
        if seen.leader is None or placement.next_step(seen) is not None:
            return None
        self._failures.update(set(), now_s)  # No member is silent, so reset their timers.
        self._scan_at_s = now_s + _SCAN_AFTER_S  # There is a leader, so postpone the search for data on the disks.
        return seen

    def _observe(self, layout: Layout) -> Observed:
        """Observe by polling the members through Ray. After a while without a leader, also scan the disks for data."""
        plan = self._plan
        members = layout.members(plan.config)
        reports = member_requests.describe(plan, members).reports
        now_s = time.monotonic()
        has_leader = any(report.is_leader for report in reports.values())
        silent = {(index, layout.nodes[index]) for role, index in members if (role, index) not in reports}
        failing = self._failures.update(silent if has_leader else set(), now_s)  # Only a leader can move members.
        nodes = ray_nodes.find_nodes(self._failures.avoided(now_s))
        seen = Observed(config=plan.config, layout=layout, nodes=nodes, reports=reports, failing=failing)
        if has_leader:
            self._scan_at_s = now_s + _SCAN_AFTER_S
        elif plan.config.storage and now_s > self._scan_at_s:
            data_nodes = find_data_nodes(plan, layout)  # Where members must return to their data to elect a leader.
            self._scan_at_s = time.monotonic() + _SCAN_AFTER_S
            return dataclasses.replace(seen, data_nodes=data_nodes)
        return seen

    def _take_step(self, step: Step, layout: Layout) -> None:
        """Carry out a placement step: record a new layout, transfer the leadership, or log a resize."""
        plan = self._plan
        if isinstance(step, NewLayout):
            if gcs.change_layout(plan, layout, step.layout):  # If this compare-and-set fails, the next round replans.
                log_event(EventKind.MOVE, plan.name, step.text)
        elif isinstance(step, HandOver):
            leader = named_actors.get_actor(plan.actor_name(Role.REPLICA, step.leader))
            if not ray.get(leader.hand_over.remote(step.to), timeout=_CALL_TIMEOUT_S):
                return  # The leader cannot transfer now. A later round retries, at the normal pace.
            log_event(EventKind.MOVE, plan.name, f"replica {step.leader} hands its leadership to replica {step.to}")
        else:
            self._log_size(step, layout)
        self._busy_until_s = time.monotonic() + _BUSY_FOR_S  # More steps are likely, so shorten the pauses for a while.
        self.woken.set()  # Begin the next round at once.

    def _log_size(self, request: PendingResize, layout: Layout) -> None:
        """Commit a resize to the log, and record the resulting size and its slot in the layout."""
        boot = self._plan.boot(Role.CLIENT, 0)
        client = Client(boot, discovery.RayDiscovery(boot), "the reconciler", lambda: True)
        client.start()
        try:
            slot, *size = client.call(Resize(request.acceptors, request.replicas), timeout_s=_CALL_TIMEOUT_S)
        finally:
            client.close()
        logged = msgspec.structs.replace(layout, wanted=Size(*size), resized_slot=slot, request=None)
        gcs.change_layout(self._plan, layout, logged)  # This fails only for a later request, which is logged next.

    def _request_nodes(self, seen: Observed) -> None:
        """Ask the autoscaler for nodes for the members that have nowhere to go, by a pending placement group."""
        count = len(placement.find_stranded(seen))
        if count == self._requested:
            return
        name = f"{self._plan.group_name}:request"
        for group in placement_groups.find_groups([name]):
            ray.util.remove_placement_group(group)
        if count:
            n_nodes = count if seen.config.placement == "STRICT_SPREAD" else 1  # Otherwise they can share one node.
            placement_groups.request_nodes(seen.config, n_nodes, besides=seen.nodes, name=name)
        self._requested = count


class ReconcilerActor:
    """The Ray actor that hosts ``Reconciler``. It has the members' environment, which the actors it creates inherit."""

    def __init__(self, boot: bytes) -> None:
        raise_priority()
        self._plan = plan = Plan.of(msgspec.msgpack.decode(boot, type=Boot))
        self._log = ProcessLog(f"reconciler of {plan.name}", level=plan.config.log_level, log_to=plan.config.log_to)
        EventRecorder(plan).start()
        self._reconciler = Reconciler(plan)
        threading.Thread(target=self._reconciler.run, name="concoord-reconciler", daemon=True).start()
        threading.Thread(target=report_ended_loop, args=(plan,), name="concoord-jobs", daemon=True).start()

    def wake(self) -> None:
        """Make the reconciler begin its next round now."""
        self._reconciler.woken.set()

    def look_for_autoscaler(self) -> None:
        """Record whether the cluster has an autoscaler, for a process that is not on the head."""
        ray_nodes.look_for_autoscaler()

    def create(self, create: Callable[..., Any], *arguments: Any) -> Any:
        """Return ``create(plan, *arguments)``. The actors that this starts have the members' environment."""
        return create(self._plan, *arguments)

    def versions_of(self, modules: list[str]) -> Any:
        """Return the version of each of these modules in the members' environment."""
        return versions_of(modules)


def create_reconciler(plan: Plan) -> Any:
    """Return the reconciler's actor; start it, in this process's environment, if there is none."""
    return named_actors.find_actor(plan.reconciler_name) or create_on_head(plan, ReconcilerActor, plan.reconciler_name)


def create_on_head(plan: Plan, cls: type, name: str) -> Any:
    """Return the actor with this name; start one of ``cls`` if there is none.

    It runs on the head node, which is never scaled down, and without which Ray could place nothing anyway.
    """
    options = {**actors.options_of(name), "memory": None, "resources": ray_nodes.on_head(), "max_task_retries": -1}
    return actors.actor_class(cls).options(**options).remote(msgspec.msgpack.encode(plan.boot(Role.CLIENT, 0)))


def versions_of(modules: Iterable[str]) -> dict[str, str | None]:
    """Return the version of each top-level module in this process's environment, None if it has no such module."""

    def version_of(module: str) -> str | None:
        if module not in sys.modules and importlib.util.find_spec(module) is None:
            return None
        names = sorted(set(_distributions().get(module, ())))
        return ", ".join(map(importlib.metadata.version, names)) or "present"

    return {module: version_of(module) for module in modules}


_distributions = functools.cache(importlib.metadata.packages_distributions)
