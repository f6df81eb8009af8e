"""Starts and stops of ensembles without Ray: its GCS is a dict, and members run as soon as they are started.

``init``, ``shutdown`` and ``recover`` are the real ones, down to ``records.gcs``. Instead of Ray, they ask the
``Cluster`` below for actors and nodes. A test uses ``Cluster.at`` to pause a process, or to let it die, at a point.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
import ray

from concoord_ray.api.ensembles import ensemble, starting
from concoord_ray.api.saved_state import recovery, recovery_state
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.on_ray.caller import ensemble_connection
from concoord_ray.on_ray.cluster import apply_layout, dispatchers, environment, member_requests, members, named_actors
from concoord_ray.on_ray.cluster.member_requests import Described
from concoord_ray.on_ray.cluster.named_actors import Key
from concoord_ray.on_ray.cluster.placement import placement_groups, ray_nodes
from concoord_ray.on_ray.cluster.placement.placement import Node
from concoord_ray.on_ray.cluster.records import gcs, gcs_entries, gcs_register
from concoord_ray.on_ray.cluster.records.layout import Layout
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.on_ray.handover import desired_state
from concoord_ray.paxos.membership import Size
from concoord_ray.paxos.messages import Member, Role
from concoord_ray.protocol.net.handshake import Address
from concoord_ray.roles.messaging.member_directory import MemberReport

PATIENCE_S = 10.0


class Store:
    """Implements ``ray_private.key_value_store.Records`` in memory."""

    def __init__(self) -> None:
        self.records: dict[str, bytes] = {}
        self._lock = threading.Lock()

    def get(self, key: str) -> bytes | None:
        return self.records.get(key)

    def put(self, key: str, value: bytes, *, overwrite: bool) -> bool:
        with self._lock:
            existed = key in self.records
            if overwrite or not existed:
                self.records[key] = value
            return existed

    def delete(self, key: str) -> None:
        with self._lock:
            self.records.pop(key, None)

    def keys(self, prefix: str) -> list[str]:
        with self._lock:
            return [key for key in self.records if key.startswith(prefix)]


class Cluster:
    """The running actors, and the state of their roles."""

    def __init__(self) -> None:
        self.store = Store()
        #: The names of the running actors.
        self.running: set[str] = set()
        #: Replicas' applied slots, and the faults of those that have stopped, by ensemble and index.
        self.replicas: dict[tuple[str, int], int] = {}
        self.left: dict[tuple[str, int], str] = {}
        #: Replicas that do not answer questions about their state.
        self.silent: set[int] = set()
        #: The replicas' initial states.
        self.seeds: dict[str, bytes] = {}
        self._hooks: dict[str, Callable[[], None]] = {}

    def at(self, point: str, do: Callable[[], None]) -> None:
        """Call ``do`` once, when a process reaches a point: start, started, seed, seeded, leave, scan_disk."""
        self._hooks[point] = do

    def reach(self, point: str) -> None:
        """Call the hook of this point."""
        self._hooks.pop(point, lambda: None)()

    def runs_of(self, name: str) -> set[str]:
        """Return the ids of an ensemble's runs that have actors."""
        return {actor.split(":")[2] for actor in self.running if actor.startswith(f"{name}:")}

    # Replacements for functions of the package.

    def realize(self, plan: Plan, layout: Layout, _: object) -> None:
        self.reach("start")
        self.running |= {plan.actor_name(*member) for member in layout.members(plan.config)}
        self.reach("started")

    def describe(self, plan: Plan, members: list[Key], timeout_s: float = 1.0) -> Described:
        described = Described({}, {})
        for role, index in members:
            if plan.actor_name(role, index) not in self.running or not isinstance(index, int):
                continue
            if role is Role.REPLICA and (plan.ensemble, index) in self.left:
                described.faults[role, index] = self.left[plan.ensemble, index]
                continue
            member = Member(role, index, 1000 + index)
            slot = self.replicas.get((plan.ensemble, index), 0) if role is Role.REPLICA else 0
            described.reports[role, index] = MemberReport(member, Address("h", 1), "n", 1, applied_slot=slot)
        return described

    def snapshot_of(self, plan: Plan, index: int, applied_slot: int, timeout_s: float) -> bytes:
        slot = self.replicas.get((plan.ensemble, index), 0)
        if index in self.silent or slot < applied_slot:
            raise ray.exceptions.GetTimeoutError("Get timed out: some object(s) not ready.")
        return state(plan.ensemble, slot)

    def seed(self, plan: Plan, size: Size, snapshot: bytes, timeout_s: float) -> None:
        self.reach("seed")
        self.seeds[plan.ensemble] = snapshot
        self.reach("seeded")

    def all_names(self, name: str) -> list[str]:
        return sorted(actor for actor in self.running if actor.startswith(f"{name}:"))

    def take_leave(self, plan: Plan, following: Plan | None) -> list[Any]:
        self.reach("leave")
        return []


def state(of: str, slot: int) -> bytes:
    """Return a snapshot of an ensemble at a slot."""
    executor = StateMachine(of)
    executor.state.next_slot = slot
    return bytes(executor.snapshot())


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """A cluster without actors."""
    fake = Cluster()
    monkeypatch.setattr(gcs, "records", lambda: fake.store)
    monkeypatch.setattr(gcs_entries, "records", lambda: fake.store)
    monkeypatch.setattr(gcs_register, "records", lambda: fake.store)
    monkeypatch.setattr(dispatchers, "records", lambda: fake.store)
    monkeypatch.setattr(ensemble_connection, "last_saved_in", {})
    monkeypatch.setattr(ensemble, "last_saved_in", ensemble_connection.last_saved_in)
    monkeypatch.setattr(ray, "is_initialized", lambda: True)
    monkeypatch.setattr(apply_layout, "apply", fake.realize)
    monkeypatch.setattr(ray_nodes, "find_nodes", lambda *_: {"n": Node("n")})
    monkeypatch.setattr(ray_nodes, "look_for_autoscaler", lambda: True)
    monkeypatch.setattr(apply_layout, "find_unplaced", lambda *_: set())
    monkeypatch.setattr(environment, "is_inheritable", lambda _: True)
    monkeypatch.setattr(
        environment,
        "reconciler_of",
        lambda *_: SimpleNamespace(wake=SimpleNamespace(remote=lambda: fake.reach("woken"))),
    )
    monkeypatch.setattr(members, "_announce_shutdown", fake.take_leave)
    monkeypatch.setattr(starting, "retry_missing_code", lambda _: None)
    monkeypatch.setattr(starting, "report_previous_clusters", lambda _: None)
    monkeypatch.setattr(starting, "adopt_calls", lambda _: None)
    monkeypatch.setattr(recovery, "adopt_calls", lambda _: None)
    monkeypatch.setattr(member_requests, "describe", fake.describe)
    monkeypatch.setattr(member_requests, "find_leader", lambda *_: {})
    monkeypatch.setattr(member_requests, "snapshot_of", fake.snapshot_of)
    monkeypatch.setattr(member_requests, "bootstrap", fake.seed)
    monkeypatch.setattr(member_requests, "announce_view", lambda *_: None)
    monkeypatch.setattr(named_actors, "kill", fake.running.discard)
    monkeypatch.setattr(member_requests, "delete_temp_data", lambda _: None)
    monkeypatch.setattr(member_requests, "delete_unused_data", lambda _: None)
    monkeypatch.setattr(member_requests, "save_storage", lambda _: None)
    monkeypatch.setattr(named_actors, "all_names", fake.all_names)
    monkeypatch.setattr(named_actors, "gateways_of", lambda _: [])
    monkeypatch.setattr(placement_groups, "group_names", lambda _: [])
    monkeypatch.setattr(recovery_state, "find_in_temp_dirs", lambda _, known, force: known)
    monkeypatch.setattr(members, "leave_marker", lambda _: None)
    monkeypatch.setattr(recovery, "_GRACE_ELECTIONS", 0)
    client = SimpleNamespace(wait_until_open=lambda _: None, call=lambda *_, **__: [])
    monkeypatch.setattr(desired_state, "detach", lambda _: None)
    for module in (ensemble, recovery):
        monkeypatch.setattr(module, "detach", lambda *_: None)
    for module in (ensemble, recovery, starting):
        monkeypatch.setattr(
            module, "connection_to", lambda name, *_: SimpleNamespace(client=client, plan=gcs.find_plan(name))
        )
    return fake


def holder() -> Plan:
    """Return the plan of the run that holds the name "here"."""
    plan = gcs.find_plan("here")
    assert plan is not None
    return plan


class Died(BaseException):
    """The process ends here, as by Ctrl-C."""


def die() -> None:
    raise Died


class Elsewhere:
    """Another process, simulated by a thread."""

    def __init__(self, does: Callable[[], Any]) -> None:
        self._does = does
        self._error: BaseException | None = None
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        try:
            self._does()
        except BaseException as error:
            self._error = error

    def finish(self) -> None:
        """Wait for its end, and raise its error."""
        self._thread.join(PATIENCE_S)
        assert not self._thread.is_alive()
        if self._error is not None:
            raise self._error


class Paused(Elsewhere):
    """Another process that has reached a point, and pauses there until ``finish``."""

    def __init__(self, cluster: Cluster, point: str, does: Callable[[], Any]) -> None:
        self._has_come, self._may_go_on = threading.Event(), threading.Event()
        cluster.at(point, self._pause)
        super().__init__(does)
        assert self._has_come.wait(PATIENCE_S)

    def _pause(self) -> None:
        self._has_come.set()
        assert self._may_go_on.wait(PATIENCE_S)

    def finish(self) -> None:
        self._may_go_on.set()
        super().finish()
