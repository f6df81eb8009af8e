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


# Both have names, so if this program is killed, its next run goes on. A failed job waits a second before its retry.
jobs = concoord.WorkQueue[int].options(name="numbers", get_if_exists=True).remote(visibility_timeout=60, retry_delay=1)
results = concoord.Map[int, int].options(name="squares", get_if_exists=True).remote()
with contextlib.suppress(concoord.ShutDown):  # An earlier run has filled the queue.
    jobs.put_many(range(20))
jobs.shutdown()  # Consumers end when all jobs are done.

try:
    ray.get(consume.remote(jobs, results, True))
except WorkerCrashedError:
    print("a consumer has crashed in the middle of a job")
ray.get([consume.remote(jobs, results, False) for _ in range(2)])
print(f"{len(results)} of 20 jobs are done, and {jobs.stats().dead} have failed for good")
concoord.delete("numbers")
concoord.delete("squares")
