"""Run a live demonstration of a leader's death: ``make demo``, or ``python -m concoord_ray.demo``.

Six worker processes share a semaphore with two permits, and a counter, on an ensemble of three acceptors and three
replicas. Half-way the leader's process is killed. At the end the workers' own records are compared with the ensemble's
state. The exit code is 1 if an increment was lost or counted twice, or if there were more holders than permits.
"""

from __future__ import annotations

import contextlib
import io
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import accumulate, chain
from typing import Any

import ray

import concoord_ray as concoord
from concoord_ray.on_ray.caller.ray_start import demand_token

PERMITS = 2
WORKERS = 6
INCREMENTS_PER_PERMIT = 10
#: How long the workers run before the leader is killed, and again after the killed replica has restarted.
WORK_S = 3.0
#: Timeout of each step. It is long enough for a busy machine.
TIMEOUT_S = 60.0


@dataclass
class WorkerLog:
    """One worker's log. Times are readings of the machine's monotonic clock, in seconds."""

    #: For each acknowledged increment: when it was called, when it was answered, and the answer.
    increments: list[tuple[float, float, int]] = field(default_factory=list)
    #: For each permit: from just after ``acquire`` returned to just before ``release`` was called.
    holds: list[tuple[float, float]] = field(default_factory=list)


class Worker:
    """An ordinary Ray actor that repeatedly acquires a permit, counts, and releases the permit."""

    def __init__(self, semaphore: Any, counter: Any, *, by_ref: bool) -> None:
        """With ``by_ref`` the worker calls the semaphore and the counter by ``.remote()``, and otherwise directly."""

        def call(method: Any) -> Any:
            return ray.get(method.remote()) if by_ref else method()

        self._acquire = partial(call, semaphore.acquire)
        self._release = partial(call, semaphore.release)
        self._increment = partial(call, counter.increment)
        self._record = WorkerLog()
        self._is_over = threading.Event()

    def work(self) -> WorkerLog:
        """Until ``stop`` is called, increment the counter while holding a permit. Return the log for the checks."""
        while not self._is_over.is_set():
            self._acquire()
            held_since_s = time.monotonic()
            for _ in range(INCREMENTS_PER_PERMIT):
                called_at_s = time.monotonic()
                value = self._increment()
                self._record.increments.append((called_at_s, time.monotonic(), value))
            self._record.holds.append((held_since_s, time.monotonic()))
            self._release()
        return self._record

    def stop(self) -> None:
        """Make ``work`` return after the current permit."""
        self._is_over.set()

    def progress(self, since_s: float = 0.0) -> tuple[int, float | None]:
        """Return the number of increments, and when the first one called after ``since_s`` was answered."""
        increments = self._record.increments
        return len(increments), next((answered for called, answered, _ in increments if called >= since_s), None)


def check_increments(records: Iterable[WorkerLog], value: int) -> tuple[bool, str]:
    """Check that each acknowledged increment counted once: the answers are 1, 2, 3, ... up to the counter's value."""
    answers = sorted(answer for record in records for _, _, answer in record.increments)
    text = f"{len(answers):,} increments were acknowledged, and the counter is at {value:,}"
    return answers == list(range(1, value + 1)), text


def check_holders(records: Iterable[WorkerLog], permits: int) -> tuple[bool, str]:
    """Check that there were never more holders at once than permits."""
    holds = list(chain.from_iterable(record.holds for record in records))
    steps = sorted(chain.from_iterable(((start, 1), (end, -1)) for start, end in holds))
    peak = max(accumulate((step for _, step in steps), initial=0))
    return (
        0 < peak <= permits,
        f"{len(holds):,} times a permit was granted; at most {peak} of {permits} were held at once",
    )


class Demo:
    """One run of the demo. Prints what happens, with the seconds since the start."""

    def __init__(self) -> None:
        self._output = sys.stdout
        self._started_s = time.monotonic()

    def say(self, text: str) -> None:
        """Print one line."""
        print(f"{time.monotonic() - self._started_s:6.1f} s  {text}", file=self._output, flush=True)

    def run(self) -> bool:
        """Run the workers, kill the leader half-way, and return whether all the final checks have passed."""
        self.say("starting 3 acceptors, 3 replicas and a registry, as Ray actors on this machine")
        ensemble = concoord.init(timeout_s=TIMEOUT_S)
        semaphore = concoord.Semaphore.remote(PERMITS)
        counter = concoord.Counter.remote()
        actor: Any = ray.remote(Worker).options(num_cpus=0, max_concurrency=2)  # ``stop`` must run during ``work``.
        workers = [actor.remote(semaphore, counter, by_ref=number % 2 == 0) for number in range(WORKERS)]
        ray.get([worker.progress.remote() for worker in workers], timeout=TIMEOUT_S)  # Wait until all have started.

        self.say(f"{WORKERS} workers share {PERMITS} permits and a counter; half of them call by .remote()")
        work = [worker.work.remote() for worker in workers]
        self._watch(workers, WORK_S)
        self._kill_leader(ensemble, workers)
        self._watch(workers, WORK_S)
        ray.get([worker.stop.remote() for worker in workers])
        records: list[WorkerLog] = ray.get(work, timeout=TIMEOUT_S)

        # One attempt more than there are permits, which must fail.
        free = sum(semaphore.acquire(blocking=False) for _ in range(PERMITS + 1))
        checks = [
            check_increments(records, counter.getvalue()),
            check_holders(records, PERMITS),
            (free == PERMITS, f"{free} of {PERMITS} permits are free again"),
        ]
        for is_right, text in checks:
            self.say(f"{'right' if is_right else 'WRONG'}: {text}")
        return all(is_right for is_right, _ in checks)

    def _watch(self, workers: Sequence[Any], duration_s: float) -> None:
        """Print the workers' speed once a second."""
        until_s = time.monotonic() + duration_s
        before = self._count(workers)
        while time.monotonic() < until_s:
            time.sleep(1)
            count = self._count(workers)
            self.say(f"{count:,} increments, {count - before:,} in the last second")
            before = count

    def _count(self, workers: Sequence[Any]) -> int:
        return sum(count for count, _ in ray.get([worker.progress.remote() for worker in workers], timeout=TIMEOUT_S))

    def _kill_leader(self, ensemble: concoord.Ensemble, workers: Sequence[Any]) -> None:
        """Kill the leader's process, and print the steps of the failover until the killed replica has restarted."""
        old = self._wait(lambda: ensemble.status().leader, "no replica leads")
        killed_at_s = time.monotonic()
        os.kill(old.pid, signal.SIGKILL)
        self.say(f"KILLED     replica {old.index}, the leader, pid {old.pid}, by SIGKILL")

        def first_answer_s() -> float | None:
            progress = ray.get([worker.progress.remote(killed_at_s) for worker in workers], timeout=TIMEOUT_S)
            return min((answered_s for _, answered_s in progress if answered_s is not None), default=None)

        answered_s = self._wait(first_answer_s, "no call was answered")
        self.say(f"ANSWERED   the first call made after it, {1000 * (answered_s - killed_at_s):.0f} ms after the kill")

        def successor() -> concoord.MemberStatus | None:
            leader = ensemble.status().leader
            return leader if leader is not None and leader.pid != old.pid else None

        new = self._wait(successor, "no other replica leads")
        self.say(f"LEADS      replica {new.index}, pid {new.pid}")

        def restarted() -> concoord.MemberStatus | None:
            replica = next(replica for replica in ensemble.status().replicas if replica.index == old.index)
            # The workers keep writing, so the replica has to reach only the slot at which the new leader was seen.
            has_caught_up = (replica.applied_slot or 0) >= max(old.applied_slot or 1, new.applied_slot or 1)
            return replica if replica.alive and replica.pid != old.pid and has_caught_up else None

        back = self._wait(restarted, f"replica {old.index} did not come back")
        self.say(f"BACK       replica {old.index}, pid {back.pid}: it has caught up to slot {back.applied_slot:,}")

    def _wait(self, look: Callable[[], Any], otherwise: str) -> Any:
        """Poll ``look`` until its result is not None, and return it. ``otherwise`` is the text of the TimeoutError."""
        until_s = time.monotonic() + TIMEOUT_S
        while (result := look()) is None:
            if time.monotonic() > until_s:
                raise TimeoutError(f"{otherwise} within {TIMEOUT_S:.0f} s")
            time.sleep(0.02)
        return result


def main() -> int:
    """Run the demo on a new local Ray cluster, and return the exit code."""
    demo = Demo()
    demo.say("starting Ray")
    demand_token()
    ray.init(
        address="local", num_cpus=WORKERS, include_dashboard=False, log_to_driver=False, logging_level=logging.ERROR
    )
    of_ray = io.StringIO()  # Ray prints a paragraph about the process that is killed on purpose.
    try:
        with contextlib.redirect_stdout(of_ray):
            is_right = demo.run()
    except BaseException:
        print(of_ray.getvalue(), file=sys.stderr)
        raise
    finally:
        concoord.shutdown()
        ray.shutdown()
    demo.say("The leader was killed, and nothing was lost." if is_right else "SOMETHING WAS LOST: see what is WRONG.")
    return 0 if is_right else 1


if __name__ == "__main__":
    sys.exit(main())
