"""With Ray's own tracing on, a call of a replicated object shows in a task's trace, as that of an actor does."""

from __future__ import annotations

import pytest

from tests.integration.conftest import INIT_TIMEOUT_S
from tests.integration.drivers import Drivers

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.timeout(600)]

TRACED = """
import os, signal
import ray
import concoord_ray as concoord
from tests.integration.waiting import until
from tests.support.traces import recording

@ray.remote(num_cpus=0)
class Actor:
    def ping(self):
        pass

@ray.remote
def task(actor, counter):
    from opentelemetry import trace
    from tests.support.traces import Trace, exporter
    ray.get(actor.ping.remote())
    counter.increment()
    return [span.name for span in Trace(exporter(), trace.get_current_span()).children()]

ray.init("local", num_cpus=1, include_dashboard=False, log_to_driver=False, _tracing_startup_hook=hook)
concoord.init(acceptors=1, replicas=2, timeout_s=patience_s, quorum_timeout_s=patience_s)
print(ray.get(task.remote(Actor.remote(), concoord.Counter.remote())))

queue = concoord.Queue.remote()
with recording() as trace:
    served, cancelled = queue.get.remote(), queue.get.remote()

def outcomes():
    return [span.attributes["concoord.outcome"] for span in trace.children() if span.name == "Queue.get"]

os.kill(until(lambda: concoord.status().leader).pid, signal.SIGKILL)
print(until(lambda: ray.cancel(cancelled) or outcomes(), interval_s=0.5))
queue.put("item")
print(ray.get(served), until(lambda: len(outcomes()) == 2 and outcomes()))
"""


def test_calls_show_in_rays_traces_also_across_a_change_of_leader() -> None:
    with Drivers("") as drivers:
        driver = drivers.start(TRACED, connect=False, hook="tests.support.traces:exporter", patience_s=INIT_TIMEOUT_S)
        found = driver.finish(3 * INIT_TIMEOUT_S)
    assert found == [
        "['Actor.ping ray.remote', 'Counter.increment']",
        "['cancelled']",
        "item ['returned', 'cancelled']",
    ]
