"""Work through a queue that outlives its consumers: the job of one that crashes goes to another."""

import contextlib
import os
import time

import ray
from ray.exceptions import WorkerCrashedError

import concoord_ray as concoord


@ray.remote(max_retries=0)
def consume(jobs: concoord.WorkQueue[int], results: concoord.Map[int, int], crashes: bool) -> None:
    with contextlib.suppress(concoord.ShutDown):
        while True:
            with jobs.processing() as delivery:  # The end of the block acknowledges the job.
                if crashes:
                    os._exit(1)
                time.sleep(0.2)
                results[delivery.item] = delivery.item**2  # A job may run twice, so this step is safe to repeat.


# With options(name=...) the queue outlives this program too. A failed job waits a second before its first retry.
jobs = concoord.WorkQueue[int].remote(visibility_timeout=60, retry_delay=1)
results = concoord.Map[int, int].remote()
jobs.put_many(range(20))
jobs.shutdown()  # Consumers end when all jobs are done.

try:
    ray.get(consume.remote(jobs, results, True))
except WorkerCrashedError:
    print("a consumer has crashed in the middle of a job")
ray.get([consume.remote(jobs, results, False) for _ in range(2)])
stats = jobs.stats()
print(f"{stats.done} of 20 jobs are done, and {stats.dead} have failed for good")
