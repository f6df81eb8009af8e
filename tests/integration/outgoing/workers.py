"""Tasks and actors that record each execution in a file, and ways to get at a dispatcher."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Any

import ray

import concoord_ray as concoord
from concoord_ray.on_ray.cluster import named_actors
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.on_ray.ray_private.worker import current_job
from tests.executor.outgoing import programs
from tests.integration.waiting import PATIENCE_S, until

replicated: Any = concoord.replicated
Runner = replicated(type("Runner", (programs.Runner,), {}))


def work_until_opened(path: Path) -> str:
    """Add this process's id to a file, and wait for a file called "open" beside it."""
    with path.open("a") as file:
        file.write(f"{os.getpid()}\n")
    for _ in range(6000):
        if path.with_name("open").exists():
            return path.name
        time.sleep(0.05)
    raise TimeoutError(path)


work = programs.remote(num_cpus=0)(work_until_opened)


class _Worker:
    def __init__(self) -> None:
        self.seen: list[Any] = []

    def work(self, path: Path) -> str:
        return work_until_opened(path)

    def note(self, value: Any) -> list[Any]:
        self.seen.append(value)
        return self.seen

    def put(self, count: int) -> list[Any]:
        return [ray.put(bytes(count))]

    def read_first(self) -> int:
        return len(ray.get(self.seen[0][0]))


Worker = programs.remote(num_cpus=0)(_Worker)


def executions(path: Path) -> list[int]:
    """Return the process of each execution so far."""
    return list(map(int, path.read_text().split())) if path.exists() else []


def dispatcher_of(name: str = "default", job: str = "") -> Any:
    """Return the actor of a job's dispatcher, by default of this job's; or None."""
    plan = gcs.find_plan(name)
    assert plan is not None
    return named_actors.find_actor(plan.dispatcher_name(job or current_job()))


def dispatchers_pid(name: str = "default", job: str = "") -> int:
    """Wait until a dispatcher runs, and return its process."""
    return int(get(until(lambda: dispatcher_of(name, job)).ping.remote()))


def get(ref: Any) -> Any:
    """Do ``ray.get`` with a limit."""
    return ray.get(ref, timeout=2 * PATIENCE_S)
