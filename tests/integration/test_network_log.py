"""Members send their logs to the address in ``log_to``, also after a restart."""

from __future__ import annotations

import logging
import os
import signal
import time
from collections.abc import Callable

import pytest
import ray

from concoord_ray.cluster.records import NAMESPACE, find_plan
from concoord_ray.logs import LogReceiver
from concoord_ray.paxos.messages import Role
from tests.integration.conftest import MakeEnsemble

pytestmark = [pytest.mark.ray, pytest.mark.slow]

PATIENCE_S = 60.0


def wait_until(holds: Callable[[], object]) -> None:
    until_s = time.monotonic() + PATIENCE_S
    while not holds():
        assert time.monotonic() < until_s
        time.sleep(0.05)


def test_a_restarted_member_continues_to_send_its_log(own_ensemble: MakeEnsemble) -> None:
    records: list[logging.LogRecord] = []
    receiver = LogReceiver("127.0.0.1", 0, records.append)

    def sources(role: str) -> set[str]:
        return {record.source for record in records if record.source.startswith(f"{role} of logged, ")}  # type: ignore[attr-defined]

    ensemble = own_ensemble("logged", replicas=2, acceptors=1, log_to=f"127.0.0.1:{receiver.address.port}")
    for role in ("replica 0", "replica 1", "acceptor 0", "registry 0"):
        wait_until(lambda role=role: sources(role))  # type: ignore[misc]
    victim = ensemble.status().replicas[1].pid
    assert victim is not None
    os.kill(victim, signal.SIGKILL)
    wait_until(lambda: len(sources("replica 1")) == 2)
    receiver.close()


def test_a_running_member_can_be_told_to_send_its_log(own_ensemble: MakeEnsemble) -> None:
    own_ensemble("overheard", replicas=1, acceptors=1)
    plan = find_plan("overheard")
    assert plan is not None
    records: list[logging.LogRecord] = []
    receiver = LogReceiver("127.0.0.1", 0, records.append)
    actor = ray.get_actor(plan.actor_name(Role.REPLICA, 0), namespace=NAMESPACE)
    ray.get(actor.log_to.remote(str(receiver.address)))
    wait_until(lambda: any("listens on" in record.getMessage() for record in records))
    receiver.close()
