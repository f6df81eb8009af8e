"""The metrics and logs of replicas, in an ensemble on virtual time."""

from __future__ import annotations

import logging

import pytest

from concoord_ray.objects import Lock, Map, RWLock, Semaphore
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.applied import Applied, EndedUnfinished
from concoord_ray.protocol.client_messages import Busy, Reply
from concoord_ray.protocol.commands import Delete, Outcome, Quarantine, Refusal, Resize, encode_message
from concoord_ray.roles.telemetry import metric_definitions
from concoord_ray.roles.telemetry.metric_definitions import Meter
from concoord_ray.roles.telemetry.replica_telemetry import ReplicaMonitor
from tests.executor.state_machine.log import calling
from tests.support.cluster import Cluster, Node
from tests.support.roles import boot


class Monitored(Cluster):
    """Has a monitor for each replica."""

    def __init__(self) -> None:
        self.quarantined: tuple[Quarantine, ...] = ()
        super().__init__()
        self.monitors = {node: self._attach(node) for node in self.nodes.values()}
        self.settle()

    def _attach(self, node: Node) -> ReplicaMonitor:
        monitor, original = ReplicaMonitor(boot(Role.REPLICA), is_restarted=False), node.core.executed

        def executed(applied: Applied, now_s: float) -> None:
            monitor.watch(node.core.replica, self.quarantined)
            monitor.executed(node.core, applied, now_s)
            original(applied, now_s)
            monitor.sent(node.core.outbox.messages)

        node.core.executed = executed
        return monitor

    def meter(self) -> Meter:
        return self.monitors[self.leader].measure(self.leader.core, None)


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    events = [vars(record)["event"] for record in caplog.records if record.levelno == logging.WARNING]
    return [f"{kind.value}: {text}" for kind, text in events]


def test_a_failover_is_one_warning_and_a_start_is_none(caplog: pytest.LogCaptureFixture) -> None:
    cluster = Monitored()
    cluster.kill(0)
    cluster.run(1.0)
    assert warnings(caplog) == ["election: replica 1 leads from slot 0, after replica 0"]
    assert cluster.meter().counts[metric_definitions.ELECTIONS, ""] == 1


def test_a_follower_too_tells_for_a_day_of_the_objects_that_have_ended_unfinished() -> None:
    cluster = Monitored()
    follower = next(node for node in cluster.monitors if node is not cluster.leader)
    monitor = cluster.monitors[follower]
    monitor.executed(follower.core, Applied(events=[EndedUnfinished(f"object {n}") for n in range(15)]), 0.0)
    more, *latest = monitor.describe_ends(23 * 3600 * 10**9)
    assert more.startswith("More objects")
    assert [int(note.split()[-1]) for note in latest] == list(range(5, 15))
    assert monitor.describe_ends(25 * 3600 * 10**9) == ()


def check_clocks(cluster: Monitored, seconds: float = 0.1) -> None:
    cluster.run(seconds)
    for node, monitor in cluster.monitors.items():
        monitor.check_clock(node.core, cluster.now_s, round((cluster.now_s + node.wall_ahead_s) * 1e9))


def test_a_jump_of_the_leaders_clock_is_one_warning_each_way(caplog: pytest.LogCaptureFixture) -> None:
    cluster = Monitored()
    for cluster.leader.wall_ahead_s in (0.0, 0.5, 0.0, 86_400.0, 86_400.0, 0.0, 0.0):
        check_clocks(cluster)
    jumps = cluster.monitors[cluster.leader].clock_jumps
    assert [each.partition(" to ")[0] for each in jumps] == ["ahead by 86,400.0 s", "back by 86,400.0 s"]
    assert warnings(caplog) == [f"clock jump: {each}" for each in jumps]


@pytest.mark.parametrize(("behind_s", "jumps"), [(0.2, []), (60.0, ["back by 60"]), (-60.0, ["ahead by 60"])])
def test_a_new_leader_with_another_clock_is_a_jump(behind_s: float, jumps: list[str]) -> None:
    cluster = Monitored()
    cluster.run(61.0)  # Wall time is never negative.
    cluster.leader.wall_ahead_s = behind_s
    cluster.client().create(Lock)
    check_clocks(cluster)
    cluster.kill(0)
    check_clocks(cluster, 1.0)
    assert [each.partition(".")[0] for each in cluster.monitors[cluster.leader].clock_jumps] == jumps


def test_a_view_change_is_one_warning_and_no_election(caplog: pytest.LogCaptureFixture) -> None:
    cluster = Monitored()
    cluster.client().submit(Resize(3, 2))
    cluster.run(2.0)
    assert warnings(caplog) == ["view change: view 1: acceptors 0, 1, 2; replicas 0, 1"]


def test_an_expired_session_is_one_warning(caplog: pytest.LogCaptureFixture) -> None:
    cluster = Monitored()
    client = cluster.client()
    client.call(client.create(Lock), "acquire")
    assert cluster.meter().gauges[metric_definitions.SESSIONS, ""] == 1
    cluster.cut.add(client.me)
    cluster.run(11.0)
    assert warnings(caplog) == ["session expired: session 1 (a test) was silent for 10 s; holds: 1, waiters: 0"]
    assert cluster.meter().counts[metric_definitions.EXPIRIES, "silent"] == 1
    assert cluster.meter().gauges[metric_definitions.SESSIONS, ""] == 0


def test_a_silent_session_that_has_lost_nothing_is_counted_without_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    cluster = Monitored()
    client = cluster.client()
    client.create(Lock)
    cluster.cut.add(client.me)
    cluster.run(11.0)
    assert (warnings(caplog), cluster.meter().counts[metric_definitions.EXPIRIES, "silent"]) == ([], 1)


def test_a_quarantine_is_one_line_that_the_next_leader_does_not_repeat(caplog: pytest.LogCaptureFixture) -> None:
    cluster = Monitored()
    cluster.quarantined = (Quarantine(1, "bank", "Bank", "pay", "has crashed\nits process"),)
    cluster.settle()
    cluster.kill(0)
    cluster.run(1.0)
    assert [line for line in warnings(caplog) if "bank" in line] == [
        "quarantine: Bank 'bank' is quarantined: pay has crashed its process."
    ]
    assert cluster.meter().gauges[metric_definitions.QUARANTINED, ""] == 1


@pytest.mark.parametrize("leader_dies", ["before", "after"])
def test_a_clear_is_one_line_whenever_the_leader_dies(caplog: pytest.LogCaptureFixture, leader_dies: str) -> None:
    cluster = Monitored()
    client = cluster.client()
    items = client.create(Map)
    cluster.leader.is_stuck = leader_dies == "before"
    seq = client.submit(calling(items, "clear"))
    cluster.run(0.2)
    cluster.kill(0)
    cluster.run(1.0)
    assert client.result(seq) is None
    (line,) = [line for line in warnings(caplog) if line.startswith("audit")]
    assert line.startswith("audit: clear of Map, object 1, by session 1 (a test), on 1970-01-01T00:01:41")


def test_a_loop_that_clears_is_ten_warnings_an_hour_and_hides_no_other_call(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("concoord_ray.roles.telemetry.replica_telemetry._HOUR_NS", 5 * 10**9)
    caplog.set_level(logging.INFO, "concoord_ray.events")
    cluster = Monitored()
    looping, other = cluster.client(), cluster.client()
    maps = [looping.create(Map) for _ in range(15)]
    for each in maps:
        looping.call(each, "clear")
    assert len(warnings(caplog)) == 10
    assert warnings(caplog)[-1].endswith("logged only at the level INFO")
    assert caplog.text.count("clear of Map") == 15
    other.call(maps[0], "clear")
    looping.submit(Delete(maps[1]))
    cluster.run(5.0)
    looping.call(maps[0], "clear")
    assert [line.split()[1] for line in warnings(caplog)[10:]] == ["clear", "delete", "clear"]


@pytest.mark.parametrize(("cls", "suffix"), [(Lock, ""), (Semaphore, ""), (RWLock, "_write")])
def test_waits_and_holds_are_timed(cls: type, suffix: str) -> None:
    cluster = Monitored()
    holder, waiter = cluster.client(), cluster.client()
    lock = holder.create(cls)
    holder.call(lock, f"acquire{suffix}")
    cluster.run(1.0)
    waiter.submit(calling(lock, f"acquire{suffix}"))
    cluster.run(2.0)
    assert cluster.meter().gauges[metric_definitions.WAITERS, ""] == 1
    holder.call(lock, f"release{suffix}")
    meter = cluster.meter()
    assert meter.gauges[metric_definitions.WAITERS, ""] == 0
    assert list(meter.observed[metric_definitions.HOLD_DURATION]) == pytest.approx([3.0], abs=0.05)
    assert list(meter.observed[metric_definitions.WAIT_DURATION]) == pytest.approx([2.0], abs=0.05)


def test_a_slow_executor_shows_as_lag_and_in_the_commit_duration() -> None:
    cluster = Monitored()
    cluster.leader.is_stuck = True
    cluster.client(is_open=False)
    cluster.run(0.5)
    assert [cluster.meter().gauges[metric_definitions.LAG, replica] for replica in "012"] == [1, 0, 0]
    cluster.leader.is_stuck = False
    cluster.settle()
    assert list(cluster.meter().observed[metric_definitions.COMMIT_DURATION]) == pytest.approx([0.5], abs=0.05)


def test_answers_are_counted_by_outcome_and_refusals_by_reason() -> None:
    cluster = Monitored()
    to, refusal = cluster.leader.me, encode_message(Refusal("Overloaded", "too many"))
    cluster.monitors[cluster.leader].sent([(to, Busy(1, 1)), *((to, Reply(1, 1, each, refusal)) for each in Outcome)])
    counts = {label: count for (_, label), count in cluster.meter().counts.items() if label and count}
    assert counts == {"returned": 2, "raised": 1, "refused": 1, "Busy": 1, "Overloaded": 1}
