"""A work queue over real Ray, with consumers that are killed, hang and finish out of order, while leaders die."""

from __future__ import annotations

import contextlib
import os
import random
import signal
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import ray
from ray.exceptions import WorkerCrashedError

import concoord_ray as concoord
from concoord_ray.testing import Faults
from tests.integration.conftest import MakeEnsemble
from tests.integration.waiting import until

pytestmark = pytest.mark.ray
WAIT_S = 120.0
ITEMS = 1000
MAX_ATTEMPTS = 4


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_a_thousand_items_are_each_acknowledged_once_or_dead(own_ensemble: MakeEnsemble, tmp_path: Path) -> None:
    kills_always, kills_once, fails_always = 100, (350, 600), range(7, ITEMS, 100)
    hangs_once, fails_once = range(13, ITEMS, 200), range(5, ITEMS, 10)
    journal = tmp_path / "journal"

    def note(*words: object) -> None:
        with journal.open("a") as file:  # One write for each line, so that processes do not mix their lines.
            file.write(" ".join(map(str, words)) + "\n")

    def work(jobs: Any, delivery: concoord.Delivery[int]) -> None:
        item, is_first = delivery.item, delivery.attempt == 1
        time.sleep(random.uniform(0, 0.02))
        if item in fails_always or (is_first and item in fails_once):
            jobs.nack(delivery, delay=0.05)
            return
        if is_first and item in hangs_once:
            while f"received {item} 2\n" not in journal.read_text():
                time.sleep(0.2)
        note("acking", item, delivery.attempt)
        note("acked" if jobs.ack(delivery) else "late", item, delivery.attempt)

    @ray.remote(num_cpus=0, max_retries=-1)
    def consume(jobs: Any) -> None:
        futures = []
        with ThreadPoolExecutor(16) as pool, contextlib.suppress(concoord.ShutDown):
            while True:
                deliveries = jobs.receive_many(4)
                for delivery in deliveries:
                    note("received", delivery.item, delivery.attempt)
                for delivery in deliveries:
                    if delivery.item == kills_always or (delivery.attempt == 1 and delivery.item in kills_once):
                        os.kill(os.getpid(), signal.SIGKILL)
                    futures.append(pool.submit(work, jobs, delivery))
                time.sleep(0.02)
        for future in futures:
            future.result()

    def lines(kind: str) -> list[tuple[int, int]]:
        rows = map(str.split, journal.read_text().split("\n")[:-1])
        return [(int(item), int(attempt)) for word, item, attempt in rows if word == kind]

    journal.touch()
    faults = Faults(own_ensemble(session_ttl_s=30))
    jobs = concoord.WorkQueue.options(ensemble=faults.ensemble.name).remote(MAX_ATTEMPTS, 4, retry_delay=0.05)
    consumers = [consume.remote(jobs) for _ in range(3)]
    for first in (0, ITEMS // 2):
        faults.wait_ready()
        jobs.put_many(range(first, first + ITEMS // 2))
        until(lambda: any(item > first + 50 for item, _ in lines("acked")), WAIT_S)  # noqa: B023
        faults.kill_leader()
    jobs.shutdown()
    jobs.join.options(timeout=WAIT_S)()
    ray.get(consumers, timeout=WAIT_S)

    acked, late = lines("acked"), lines("late")
    dead = {letter.item: letter.attempts for letter in jobs.dead_letters()}
    # A consumer that is killed during an ack leaves no note of its result. It has counted if no attempt followed.
    last_attempt = dict(sorted(lines("received")))
    unnoted = set(lines("acking")) - {*acked, *late}
    acked += [(item, attempt) for item, attempt in unnoted if attempt == last_attempt[item] and item not in dead]
    assert Counter(item for item, _ in acked) + Counter(dead.keys()) == Counter(range(ITEMS))
    assert all(attempt == last_attempt[item] for item, attempt in acked)
    assert max(Counter(lines("received")).values()) == 1
    assert {kills_always, *fails_always} <= dead.keys()
    assert set(dead.values()) == {MAX_ATTEMPTS}
    assert len(dead) < ITEMS // 10
    assert not {(item, 1) for item in hangs_once} & set(acked)
    assert acked != sorted(acked)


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
