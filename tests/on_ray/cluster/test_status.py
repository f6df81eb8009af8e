"""The status of replicas that start or lag, and of members that are starved of CPU."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Iterator

import pytest
from msgspec.structs import replace

from concoord_ray.api.ensembles import health as status
from concoord_ray.api.ensembles.status_warnings import starvation_notices
from concoord_ray.config import Config
from concoord_ray.objects import Counter
from concoord_ray.on_ray.cluster.placement.placement import observed_in
from concoord_ray.on_ray.cluster.records import gcs, gcs_reports
from concoord_ray.on_ray.cluster.records.gcs import Run, Starved
from concoord_ray.on_ray.cluster.records.layout import Layout
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.paxos.messages import Member, Role, View
from concoord_ray.protocol.net.handshake import Address
from concoord_ray.roles.messaging.member_directory import Directory, MemberReport
from concoord_ray.roles.process.process_priority import CpuWaits
from concoord_ray.roles.supervision import executor_process
from tests.executor.state_machine.log import calling
from tests.executor.test_quarantine import leader_of
from tests.integration.waiting import until
from tests.support.members import PATIENCE_S, Members, members

PLAN = Plan("default", "an id", b"secret", Config())


def warnings(ensemble: Members) -> tuple[str, ...]:
    return status._status_of(PLAN, observed_in(ensemble.directory()), {}, []).warnings


@contextlib.contextmanager
def stopped_executor(ensemble: Members, index: int) -> Iterator[None]:
    pid = ensemble.roles[Role.REPLICA, index]._supervisor._executor.pid
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def test_a_replica_is_ready_when_it_has_caught_up_and_is_not_stuck_while_it_starts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with members(replicas=2, heartbeat_interval_s=0.02, election_timeout_s=0.3) as ensemble:
        increment = calling(ensemble.create(Counter).object_id, "increment")
        until(lambda: not warnings(ensemble))
        index = 1 - leader_of(ensemble)
        with stopped_executor(ensemble, index):
            ensemble.client.call(increment)
            until(lambda: any(f"replica {index} is catching up" in each for each in warnings(ensemble)))
            until(lambda: any("is stuck at slot" in each for each in warnings(ensemble)))
        until(lambda: not warnings(ensemble))

        ensemble.stop(Role.REPLICA, index)
        monkeypatch.setattr(executor_process, "_PROGRAM", "import time; time.sleep(60)")
        ensemble.start(Role.REPLICA, index)
        until(lambda: ensemble.roles[Role.REPLICA, index]._supervisor.status.stuck_slot is not None)
        # A stall may have caused an election. A warning that it is stuck would stay for longer than this wait.
        until(lambda: warnings(ensemble) == (f"not at full strength without replica {index}.",), PATIENCE_S)


def test_the_node_of_a_slow_link_is_named_in_a_note_which_does_not_fail_readiness() -> None:
    report = MemberReport(
        Member(Role.REPLICA, 1, 7), Address("10.0.0.7", 1), "0123456789", 2, View(0, (), (1,)), slow_link="in 0.2 s"
    )
    found = status._status_of(PLAN, observed_in(Directory((report,))), {}, [])
    assert found.notes == ("Replica 1 on node 01234567 (10.0.0.7) has a slow link: in 0.2 s. It no longer leads.",)


def test_starved_members_are_named_by_node_with_the_remedy_that_fits() -> None:
    nice, ordinary = Starved("a", 15), Starved("b", 0)
    starved = (
        (Role.REPLICA, 0, nice),
        (Role.ACCEPTOR, 0, nice),
        (Role.GATEWAY, 77, ordinary),
        (Role.GATEWAY, 78, Starved("a lost node", 15)),
        (Role.REPLICA, 1, nice),  # It runs on another node by now.
        (Role.REPLICA, 102, nice),  # It is no member any more.
    )
    layout = replace(Layout.first(PLAN.config), nodes={0: "a", 1: "b", 2: "a"})
    first, second = starvation_notices(Run(PLAN, layout=layout, starved=starved), {"a", "b"})
    assert "on node a starve acceptor 0, replica 0 of CPU" in first
    assert "RAY_worker_niceness=0" in first
    assert "on node b starve the gateway of CPU. Run less" in second


def test_a_member_records_each_change_of_its_starvation_until_the_gcs_has_it(monkeypatch: pytest.MonkeyPatch) -> None:
    answers, recorded = [False, False, True, True, True, False], list[bool]()

    def is_starved_since(*_: object) -> bool:
        if not answers:
            raise asyncio.CancelledError
        return answers.pop(0)

    def set_starved(*arguments: object) -> None:
        recorded.append(arguments[-1] is not None)
        if len(recorded) == 2:
            raise ConnectionError("the GCS is away")

    monkeypatch.setattr(gcs_reports, "_STARVATION_PERIOD_S", 0)
    monkeypatch.setattr(CpuWaits, "is_starved_since", is_starved_since)
    monkeypatch.setattr(gcs, "set_starved", set_starved)
    with pytest.raises(asyncio.CancelledError):
        asyncio.run(gcs_reports.report_starvation(PLAN.boot(Role.REPLICA, 0), "a"))
    assert recorded == [False, True, True, False]
