"""A work queue over real Ray: deliveries pass between tasks, and come back from those that fail or are killed."""

from __future__ import annotations

import os
import signal
from typing import Any

import pytest
import ray
from ray.exceptions import WorkerCrashedError

import concoord_ray as concoord
from tests.integration.waiting import until

pytestmark = pytest.mark.ray
WAIT_S = 120.0


@pytest.mark.usefixtures("ensemble")
def test_deliveries_pass_between_processes_and_come_back_from_failed_and_killed_tasks() -> None:
    @ray.remote(max_retries=0)
    def fail(jobs: Any) -> None:
        raise RuntimeError(jobs.receive().item)

    @ray.remote(max_retries=0)
    def die(jobs: Any) -> None:
        with jobs.processing():
            os.kill(os.getpid(), signal.SIGKILL)

    @ray.remote
    def finish(jobs: Any, delivery: concoord.Delivery[str]) -> tuple[str, bool]:
        return delivery.item, jobs.ack(delivery)

    jobs = concoord.WorkQueue.remote(retry_delay=0)
    cancelled = jobs.receive.remote()
    until(lambda: jobs.inspect().waiting)
    ray.cancel(cancelled)
    until(lambda: not jobs.inspect().waiting)
    jobs.put("job")
    with pytest.raises(RuntimeError, match="job"):
        ray.get(fail.remote(jobs), timeout=WAIT_S)
    with pytest.raises(WorkerCrashedError):
        ray.get(die.remote(jobs), timeout=WAIT_S)
    delivery = jobs.receive.remote()
    assert ray.get(delivery, timeout=WAIT_S).attempt == 3
    assert ray.get(finish.remote(jobs, delivery), timeout=WAIT_S) == ("job", True)
    assert ray.get(jobs.ack.remote(delivery), timeout=WAIT_S) is False
    jobs.join.options(timeout=WAIT_S)()


@pytest.mark.usefixtures("ensemble")
def test_one_task_receives_detached_and_the_next_acknowledges() -> None:
    @ray.remote
    def read(jobs: Any) -> Any:
        return jobs.receive(detach=True), jobs.receive()

    @ray.remote
    def write(jobs: Any, deliveries: Any) -> list[bool]:
        return [jobs.ack(each) for each in deliveries]

    jobs = concoord.WorkQueue.remote(visibility_timeout=600)
    jobs.put_many("ab")
    deliveries = read.remote(jobs)
    ray.get(deliveries, timeout=WAIT_S)
    until(lambda: jobs.stats().in_flight == 1)  # The end of the task has been noticed.
    assert ray.get(write.remote(jobs, deliveries), timeout=WAIT_S) == [True, False]
