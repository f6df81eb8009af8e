"""Under Ray's real autoscaler, an ensemble with default settings keeps no worker alive."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.integration.drivers import ROOT, Driver, Drivers
from tests.integration.machines import with_descendants
from tests.support.ray_private import autoscaling_head

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.timeout(600)]

#: The first use of the ensemble is on a worker. The ref of a call that waits needs a gateway there.
JOB = """
@ray.remote(num_gpus=1)
def work():
    counter = concoord.Counter.options(name="hits").remote()
    event = concoord.Event.remote()
    ray.get([event.wait.remote(), event.set.remote()])
    here = ray.get_runtime_context().get_node_id()
    return counter.increment(), here in [gateway.node_id for gateway in concoord.status().gateways]

print(*ray.get(work.remote()))
"""

AFTERWARDS = """
from tests.integration.waiting import until

until(lambda: sum(node["Alive"] for node in ray.nodes()) == 1)
print(len(ray.nodes()), concoord.get("hits").increment())
"""


@contextlib.contextmanager
def autoscaling_cluster(directory: Path) -> Iterator[str]:
    """Start a head whose workers scale from 0, and yield its address."""
    with socket.create_server(("", 0)) as free:
        port = free.getsockname()[1]
    arguments, variables = autoscaling_head(directory, port, idle_s=6.0)
    # A head that is killed leaves its address in Ray's directory, where a later ``ray.init()`` would find it.
    own = tempfile.TemporaryDirectory(prefix="ray", ignore_cleanup_errors=True)  # Short, for the paths of sockets.
    variables["RAY_TMPDIR"] = own.name
    head = Driver(
        "-m", "ray.scripts.scripts", "start", *arguments, "--include-dashboard=false", "--block", cwd=ROOT, **variables
    )
    try:
        while "Ray runtime started" not in head.line():
            pass
        yield f"127.0.0.1:{port}"
    finally:
        for pid in with_descendants(head.pid):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        head.close()
        own.cleanup()


def test_the_worker_scales_down_after_a_job_has_used_a_counter_from_it(tmp_path: Path) -> None:
    with autoscaling_cluster(tmp_path) as address, Drivers(address) as drivers:
        assert drivers.run(JOB, timeout_s=120)[-1] == "1 True"
        assert drivers.run(AFTERWARDS, timeout_s=90)[-1] == "2 2"
        # It does not wait for the nodes that --tolerate would need, since they would not be used.
        command = drivers.command("status", "--json", "--wait-ready", "--tolerate=1", "--timeout=600", cwd=ROOT)
        assert command.exit_code() == 1
        lines = [command.line()]
        while lines[-1] != "}":
            lines.append(command.line())
        status = json.loads("".join(lines))
        assert (status["is_ready"], status["stays_on_head"], status["nodes_kept_alive"]) == (True, True, [])
        assert "STRICT_SPREAD" in status["notes"][0]
