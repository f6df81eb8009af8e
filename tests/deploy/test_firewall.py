"""Two nodes with a packet filter between them, which lets only Ray's own ports through."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any, cast

import pytest
import ray

import concoord_ray as concoord
from tests.deploy.hosts import FIRST, PATIENCE_S, Host, run_behind_filters
from tests.integration.members import await_full_strength, leader
from tests.integration.waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.timeout(900)]

#: So few that Ray soon comes to the members' ports when it looks for one for a worker.
WORKER_PORTS = range(11000, 11024)
OF_RAY = ("6379-6383", f"{WORKER_PORTS[0]}-{WORKER_PORTS[-1]}")
OPTIONS = (
    f"--num-cpus=1 --min-worker-port={WORKER_PORTS[0]} --max-worker-port={WORKER_PORTS[-1]} --node-manager-port=6380 "
    f"--object-manager-port=6381 --runtime-env-agent-port=6382 --dashboard-agent-grpc-port=6383"
)


def test_an_ensemble_works_where_an_actor_does_and_names_a_closed_port(tmp_path: Path) -> None:
    run_behind_filters(behind_a_firewall, tmp_path)


def behind_a_firewall() -> None:
    hosts = [Host(1), Host(2)]
    for host in hosts:
        host.open_only(*OF_RAY)
    hosts[0].start_ray(f"--head --port=6379 --include-dashboard=false {OPTIONS}")
    hosts[1].start_ray(f"--address={FIRST}:6379 {OPTIONS}")
    ray.init(f"{FIRST}:6379", log_to_driver=False)
    with_default_settings(hosts)
    with_other_ports(hosts)


def on(host: Host) -> dict[str, Any]:
    return {"resources": {f"node:{host.address}": 0.01}}


def with_default_settings(hosts: list[Host]) -> None:
    @ray.remote(num_cpus=0)
    class Caller:
        def increment(self, counter: Any) -> Any:
            return counter.increment()

    @ray.remote(max_calls=1, max_retries=0)
    def in_new_worker() -> int:
        return os.getpid()

    concoord.init(timeout_s=PATIENCE_S, quorum_timeout_s=PATIENCE_S)
    counter, actor = concoord.Counter.remote(), cast("Any", Caller).options(**on(hosts[1])).remote()
    assert (counter.increment(), ray.get(actor.increment.remote(counter), timeout=PATIENCE_S)) == (1, 2)

    old = leader(await_full_strength("default"))
    next(host for host in hosts if old.address and old.address.host == host.address).run(f"kill -9 {old.pid}")
    assert (counter.increment(), ray.get(actor.increment.remote(counter), timeout=PATIENCE_S)) == (3, 4)

    status = await_full_strength("default")
    addresses = [each.address for each in (*status.acceptors, *status.replicas, *status.registries) if each.address]
    assert {address.host for address in addresses} == {host.address for host in hosts}
    assert all(address.port in WORKER_PORTS for address in addresses)
    assert not any("cannot be reached" in warning for warning in status.warnings)
    ray.get([in_new_worker.options(**on(hosts[0])).remote() for _ in range(6)], timeout=PATIENCE_S)
    concoord.shutdown()


def with_other_ports(hosts: list[Host]) -> None:
    settings: dict[str, Any] = {"acceptors": 2, "replicas": 1, "ports": (7000, 7009), "timeout_s": 3 * PATIENCE_S}
    with pytest.raises(concoord.ConfigurationError, match=r"cannot be reached at port 700\d") as refusal:
        concoord.init(**settings)
    warned = until(lambda: " ".join(each for each in concoord.status().warnings if "cannot be reached" in each))
    for text in (str(refusal.value), warned):
        assert all(f"({host.address})" in text for host in hosts), text

    for host in hosts:
        host.open_only(*OF_RAY, "7000-7009")
    until(lambda: concoord.status().is_ready)
    concoord.init(**settings)
    assert concoord.Counter.remote().increment() == 1
