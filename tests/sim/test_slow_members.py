"""A leader on a slow link makes way, and a replica catches up under full load. All settings are the default ones."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

import msgspec
import pytest

from concoord_ray.client.call_tracker import CallTracker
from concoord_ray.client.calls import unpack
from concoord_ray.client.request_retries import CallOutcome
from concoord_ray.config import Config
from concoord_ray.paxos import majority_times
from concoord_ray.paxos.membership import Size
from concoord_ray.paxos.messages import Member, Role
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.decoding import decode_batch
from concoord_ray.protocol.execution_marker import Position
from concoord_ray.protocol.executor_messages import Execute, ExecutorRequest, Restore
from concoord_ray.roles.replication import catching_up, leadership_transfer
from concoord_ray.roles.supervision.executor_process import ExecutorProcess
from tests.executor.state_machine.log import calling, creation
from tests.sim.executors import SimulatedExecutor
from tests.sim.faults import FaultProfile
from tests.sim.full_stack import FullStack
from tests.sim.members import Life
from tests.sim.network import NetworkProfile
from tests.sim.process import Process
from tests.sim.register import Register
from tests.sim.run import report, run
from tests.sim.scenario import Kind, draw
from tests.sim.tcp import Tcp

CALL_S = 0.05
_JOB_S = 0.25


class Loaded(FullStack):
    """An ensemble without faults, whose calls take time. Acceptor and replica N are on the node N."""

    def __init__(self, config: Config) -> None:
        quiet, network = FaultProfile(storm_s=0), NetworkProfile()
        calm = replace(draw(0, Kind.FULL), config=config, network=network, faults=quiet, unsaved_s=(0.0, 0.0))
        super().__init__(replace(calm, clients=0, has_gateway=False, spares=1, slow_execute_probability=0.0))
        #: By a replica's index: the time that it takes for a call.
        self.call_s = dict.fromkeys(range(4), 0.0)
        self.restore_s = 1.0
        self.answered = 0

    def replacements(self) -> dict[Any, Any]:
        cluster = self

        class TimedExecutor(SimulatedExecutor):
            _jobs = 0

            def stream(self, requests: Any) -> None:
                *pieces, last = requests
                took_s, last = cluster.timed(last, self._process.member.index)
                self._jobs += 1
                self._process.call_later(took_s, super().stream, [*pieces, last])

            def position(self) -> Position:
                return super().position()._replace(step=self._jobs)

        return {**super().replacements(), ExecutorProcess: TimedExecutor}

    def timed(self, request: ExecutorRequest, index: int) -> tuple[float, ExecutorRequest]:
        """Return the time of a request, and the part of it that the executor does before it answers."""
        took_s = self.restore_s * (type(request) is Restore)
        for count, value in enumerate(request.values if type(request) is Execute else ()):
            if took_s > _JOB_S and type(request) is Execute:
                return took_s, msgspec.structs.replace(request, values=request.values[:count], reads=[])
            took_s += self.call_s[index] * len(decode_batch(value).entries)
        return took_s, request

    def load(self, callers: int, think_s: float = 0.0) -> None:
        """Start callers, each of which makes one call after another."""

        def created(ending: CallOutcome) -> None:
            write = calling(unpack(ending).object_id, "write", 1)

            def answered(ending: CallOutcome) -> None:
                assert isinstance(ending, Reply), ending
                self.answered += 1
                self.scheduler.after(think_s, lambda: self._operator.ask(write, answered))

            for _ in range(callers):
                self._operator.ask(write, answered)

        self._operator.ask(creation(Register), created)

    def delay(self, one_way_s: Callable[[str, str], float]) -> None:
        """Delay all data between two nodes, named "0", "1" and so on. The caller and the registry are on "head"."""

        def between(*hosts: str) -> float:
            one, other = (each[-1] if each.startswith(("acceptor", "replica")) else "head" for each in hosts)
            return 0.0 if one == other else one_way_s(one, other)

        self._tcp.distance_s = between

    def add_replica(self, index: int = 3) -> Life:
        """Start one more replica on node 3. With the index 102 it is to succeed replica 2."""
        self.replica_hosts[3].restart()
        self.replicas[3] = self.make_replica(3, self._new_member(Role.REPLICA, index))
        self.resized_slot = sys.maxsize  # Or else the operator stops it as a surplus member.
        if index == 3:
            self._set_size(Size(3, 4))
        return self.replicas[3]

    def calls_per_s(self, duration_s: float) -> float:
        before = self.answered
        self.world.run(duration_s)
        return (self.answered - before) / duration_s

    def has_caught_up(self, life: Life) -> bool:
        return any(each.replica.view.has(life.me) and not each.replica.lagging for each in self.leaders)

    def slow_links(self) -> list[int]:
        return [index for index, life in self.replicas.items() if life.role.messenger.local_report().slow_link]

    @property
    def leader(self) -> int:
        (life,) = self.leaders
        return life.me.index


Start = Callable[..., Loaded]


@pytest.fixture
def start() -> Iterator[Start]:
    with ExitStack() as stack:

        def started(**settings: Any) -> Loaded:
            cluster = Loaded(Config(**settings))
            stack.callback(cluster.close)
            cluster.start()
            cluster.world.run(2.0)
            assert cluster.leader == 0
            return cluster

        yield started


@pytest.mark.parametrize(("usual_s", "more_s", "callers"), [(0, 0.1, 0), (0, 0.015, 1), (0.02, 0.2, 3), (0, 0.3, 3)])
def test_a_leader_on_a_slow_link_makes_way_once_and_is_named_until_the_link_is_quick(
    start: Start, usual_s: float, more_s: float, callers: int
) -> None:
    cluster = start()
    cluster.load(callers, think_s=0.1)
    cluster.delay(lambda *nodes: usual_s + more_s * ("0" in nodes))
    assert cluster.world.run(30.0, lambda: any(life.me.index != 0 for life in cluster.leaders))
    assert cluster.calls_per_s(15.0) >= callers / (0.12 + 4 * usual_s)
    assert cluster.watch.counts["elections"] == 2
    assert cluster.slow_links() == [0]
    cluster.delay(lambda *_: usual_s)
    cluster.world.run(2.0)
    assert not cluster.slow_links()


@pytest.mark.parametrize(
    ("network", "one_way_s"),
    [
        pytest.param(NetworkProfile(), lambda *_: 0.1, id="all equally far"),
        pytest.param(NetworkProfile(), lambda *nodes: 0.03 + 0.02 * ("0" in nodes), id="a little farther"),
        pytest.param(NetworkProfile(), lambda *nodes: 0.1 * ("1" in nodes), id="a follower is far"),
        pytest.param(NetworkProfile(delay_max_s=0.2), lambda *_: 0.0, id="random delays"),
        pytest.param(NetworkProfile(slow_probability=0.3), lambda *_: 0.0, id="many long delays"),
    ],
)
def test_a_leader_stays_if_no_other_would_be_much_quicker(
    start: Start, network: NetworkProfile, one_way_s: Callable[[str, str], float]
) -> None:
    cluster = start()
    cluster._tcp.profile = network
    cluster.delay(one_way_s)
    cluster.load(1, think_s=0.1)
    assert cluster.calls_per_s(30.0)
    assert cluster.watch.counts["elections"] == 1


def test_a_leader_stays_if_its_link_is_slow_only_because_of_its_own_traffic(start: Start) -> None:
    cluster, proposed_at_s = start(), dict[int, float]()
    leader = cluster.replicas[0].replica

    def queued_s(source: str, _: str) -> float:
        since_s = cluster.scheduler.now_s - proposed_at_s.setdefault(leader.leader.next_slot, cluster.scheduler.now_s)
        return 0.05 if source == "0" and since_s < 0.3 else 0.0

    cluster.delay(queued_s)
    cluster.load(1)
    assert cluster.calls_per_s(25.0) > 8
    assert cluster.watch.counts["elections"] == 1


def test_a_leadership_that_comes_back_is_not_handed_to_the_same_replica_again(start: Start) -> None:
    """The reconciler sends it back if the other nodes are drained."""
    cluster = start()
    cluster.delay(lambda *nodes: 0.1 * ("0" in nodes))
    leaders: list[int] = []
    while cluster.world.run(30.0, lambda: any(life.me.index != 0 for life in cluster.leaders)) and len(leaders) < 3:
        cluster.world.run(1.0)
        life = cluster.replicas[cluster.leader]
        leaders.append(life.me.index)
        life.process.call_soon(life.role.hand_over, 0)
        cluster.world.run(2.0)
    assert sorted(leaders) == [1, 2]


def saturated(start: Start, callers: int, duration_s: float, **settings: Any) -> Loaded:
    cluster = start(**settings)
    cluster.call_s = dict.fromkeys(cluster.call_s, CALL_S)
    cluster.load(callers)
    assert cluster.calls_per_s(duration_s) > 0.9 / CALL_S
    return cluster


@pytest.mark.parametrize(("callers", "slower", "restore_s"), [(3, 1, 1), (3, 1.5, 1), (3, 1, 8), (30, 1, 1)])
def test_a_new_replica_catches_up_in_a_time_that_depends_on_the_state_and_not_on_the_log(
    start: Start, callers: int, slower: float, restore_s: float
) -> None:
    cluster = saturated(start, callers, 40.0)
    cluster.call_s[3], cluster.restore_s = slower * CALL_S, restore_s
    life, answered, began_s = cluster.add_replica(), cluster.answered, cluster.scheduler.now_s
    assert cluster.world.run(20.0 + 4 * restore_s, lambda: cluster.has_caught_up(life))
    assert cluster.answered - answered > 0.5 * (cluster.scheduler.now_s - began_s) / CALL_S
    assert cluster.watch.counts["snapshots within the log"] == 1


def test_a_short_lag_is_closed_without_a_snapshot_and_then_the_pace_is_as_before(start: Start) -> None:
    cluster = saturated(start, 3, 5.0)
    cluster.replica_hosts[2].pause()
    cluster.scheduler.after(1.2, cluster.replica_hosts[2].resume)
    cluster.world.run(2.0)
    assert not cluster.has_caught_up(cluster.replicas[2])
    cluster.world.run(8.0)
    assert cluster.has_caught_up(cluster.replicas[2])
    assert cluster.calls_per_s(5.0) > 0.95 / CALL_S
    assert not cluster.watch.counts["snapshots within the log"]


@pytest.mark.parametrize("slower", [2, 10])
def test_a_replica_that_is_simply_slow_soon_stops_setting_the_pace(start: Start, slower: float) -> None:
    """The log has room for some 20 s of calls. Once it is full, calls wait for the slowest replica."""
    cluster = saturated(start, 3, 5.0, max_log_bytes=60_000, snapshot_log_bytes=10_000)
    cluster.call_s[2] *= slower
    cluster.world.run(40.0)
    assert cluster.calls_per_s(30.0) > 0.9 / CALL_S
    assert cluster.watch.counts["elections"] == 1


def test_a_successor_that_is_simply_slow_takes_its_place_under_load(start: Start) -> None:
    cluster = saturated(start, 3, 5.0)
    cluster.call_s[102] = 10 * CALL_S
    cluster.add_replica(102)
    assert cluster.world.run(40.0, lambda: 102 in cluster.replicas[0].replica.view.replicas)


def test_a_far_follower_that_keeps_up_is_never_said_to_lag(start: Start) -> None:
    cluster = start()
    cluster.delay(lambda *nodes: 0.2 * ("1" in nodes))
    cluster.world.run(2.0)
    cluster.load(1, think_s=0.02)
    assert not cluster.world.run(5.0, lambda: bool(cluster.replicas[0].replica.lagging))


def test_a_replica_that_lags_does_not_succeed_a_leader_that_dies(start: Start) -> None:
    cluster = saturated(start, 3, 5.0)
    cluster.call_s[1] *= 10
    cluster.world.run(3.0)
    cluster.replica_hosts[0].crash()
    cluster.world.run(3.0)
    assert cluster.leader == 2


@pytest.mark.parametrize("kind", [Kind.FULL, Kind.FLAKY, Kind.ARCHIVE])
def test_skipping_ahead_and_making_way_at_every_chance_keep_all_invariants(
    kind: Kind, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The storms are too short for either with the real thresholds."""
    for module, values in (
        (catching_up, {"_HEARTBEATS": 1, "_SKIP_ELECTIONS": 0.3}),
        (majority_times, {"_SAMPLES": 2, "_SAMPLE_S": 0.05, "NEAR_S": 0.0}),
        (leadership_transfer, {"NEAR_S": 0.0, "_SLOW_FACTOR": 1, "_GRACE": 0.1}),
    ):
        for name, value in values.items():
            monkeypatch.setattr(module, name, value)
    monkeypatch.setattr(Process, "lag_s", lambda process: 0.3 if process.host.name == "replica1" else 0.001)
    counts: Counter[str] = Counter()
    for seed in range(3):
        outcome = run(seed, kind)
        assert not outcome.failure, report(outcome)
        counts += outcome.counts
    assert counts["hand-overs"]
    assert counts["snapshots within the log"]


def test_clients_that_reach_their_gateway_long_before_the_leader_keep_all_invariants(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def connected(tracker: CallTracker, member: Member) -> None:
        believed.append(member == tracker._gateway_hint.leader)
        real(tracker, member)

    real, believed = CallTracker.connected, list[bool]()
    monkeypatch.setattr(CallTracker, "connected", connected)
    monkeypatch.setattr(Tcp, "distance_s", lambda _, *hosts: 0.03 * ({h[:6] for h in hosts} == {"client", "replic"}))
    for seed in [each for each in range(20) if draw(each, Kind.FULL).has_gateway][:4]:
        outcome = run(seed, Kind.FULL)
        assert not outcome.failure, report(outcome)
    assert any(believed)
