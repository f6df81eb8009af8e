"""Programs of a plain actor, drawn from a seed. They also run on its port: ``await``, and ``max_concurrency=1``.

One caller makes the calls, and waits only for a flush or for the end. Then it looks at what has reached the sink.
"""

from __future__ import annotations

import random
import time
from typing import Any

import ray

_PATIENCE_S = 150
_STEPS = ("write", "note", "write late", "note late", "read", "flush")
#: Each way to wait for three calls.
SIMPLEST = [*["note late"] * 3, "read", *["write"] * 3, "flush", *["write"] * 3]


@ray.remote(num_cpus=0)
def slowly(item: int) -> int:
    time.sleep(0.02 * (-item % 3))
    return item


class Sink:
    def __init__(self) -> None:
        self.items: list[int] = []

    def note(self, item: int) -> None:
        self.items.append(item)

    def read(self) -> list[int]:
        return self.items


class PlainWriter(Sink):
    def write(self, item: int, sink: Any) -> None:
        self.note(ray.get(slowly.remote(item)))
        ray.get(sink.note.remote(item))


class PortedWriter(Sink):
    async def write(self, item: int, sink: Any) -> None:
        self.note(await slowly.remote(item))
        await sink.note.remote(item)


def generate(seed: int) -> list[str]:
    """Return the steps of a seed."""
    return random.Random(seed).choices(_STEPS, k=12)


def execute(steps: list[str], writer: Any, sink: Any) -> list[Any]:
    """Take the steps, and terminate the writer. Return all that was read from it and from the sink."""
    reads = []
    for number, step in enumerate(steps):
        item = slowly.remote(number) if step.endswith("late") else number
        if step.startswith("write"):
            writer.write.remote(item, sink)
        elif step.startswith("note"):
            writer.note.remote(item)
        elif step == "read":
            reads.append(writer.read.remote())
        else:
            ray.get(writer.__ray_ready__.remote(), timeout=_PATIENCE_S)
            reads.append(sink.read.remote())
            ray.get(reads[-1], timeout=_PATIENCE_S)
    end = writer.__ray_terminate__.remote()
    too_late = writer.read.remote()
    ray.wait([end], timeout=_PATIENCE_S)
    has_died = isinstance(too_late.future().exception(_PATIENCE_S), ray.exceptions.RayActorError)
    return [*ray.get([*reads, sink.read.remote()], timeout=_PATIENCE_S), has_died]
