"""``durable_map`` with its defaults, on a cluster whose nodes come and go. Ray takes its usual time to miss one."""

from __future__ import annotations

import os
import signal
import threading
import time
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.cli.inspect import report_as_text
from tests.integration.conftest import INIT_TIMEOUT_S
from tests.integration.machines import run_apart, with_descendants
from tests.integration.waiting import until
from tests.support.ray_private import Cluster, raylet_of

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.timeout(600)]


@pytest.mark.parametrize("kind", ["task", "pool"])
def test_a_map_uses_the_cpus_that_join_and_loses_no_item_with_a_node(kind: str, tmp_path: Path) -> None:
    run_apart(add_nodes_and_lose_one, kind, str(tmp_path))


def add_nodes_and_lose_one(kind: str, folder: str) -> None:
    def work(item: int) -> int:
        Path(folder, f"{item}.{ray.get_runtime_context().get_node_id()}").touch()
        while not Path(folder, "open").exists():
            time.sleep(0.1)
        return -item

    def run() -> None:
        function = work if kind == "task" else type("Model", (), {"__call__": lambda _, item: work(item)})
        try:
            outcome.set_result(concoord.durable_map(function, range(30), name="map"))
        except Exception as error:
            outcome.set_exception(error)

    outcome: Future[Any] = Future()
    cluster: Any = Cluster(initialize_head=True, head_node_args={"num_cpus": 0, "include_dashboard": False})
    try:
        ray.init(address=cluster.address, log_to_driver=False)
        concoord.init(replicas=1, acceptors=1, timeout_s=INIT_TIMEOUT_S)
        threading.Thread(target=run, daemon=True).start()
        until(lambda: concoord.list_objects() and "submitted" in report_as_text(concoord.inspect("map")), 120, 1)
        nodes = [cluster.add_node(num_cpus=n_cpus) for n_cpus in (2, 3)]
        until(lambda: len(os.listdir(folder)) == 5, 120)
        until(lambda: f" {9 if kind == 'task' else 5} running" in concoord.inspect("map").text)
        raylet = raylet_of(next(node for node in nodes if any(Path(folder).glob(f"*.{node.node_id}"))))
        for pid in with_descendants(raylet.pid):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        raylet.wait()
        Path(folder, "open").touch()
        assert outcome.result(180) == {item: -item for item in range(30)}
    finally:
        ray.shutdown()
        cluster.shutdown()
