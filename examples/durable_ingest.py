"""Run a long job that outlives its cluster: the first is killed half-way, and the next does only what is left."""

import asyncio
import contextlib
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import ray

import psutil  # isort: skip  # It comes with Ray.

import concoord_ray as concoord

N_SHARDS = 24


@ray.remote
def embed(shard: Path) -> int:
    time.sleep(1)
    with shard.open("a") as output:  # A task may do what a method must not.
        return output.write("x")


@concoord.replicated
class Ingest:
    def __init__(self, shards: list[Path]) -> None:
        self.limit = asyncio.Semaphore(2)
        self.work = asyncio.gather(*map(self._one, shards))

    async def _one(self, shard: Path) -> int:
        async with self.limit:
            return await embed.remote(shard)

    async def result(self) -> list[int]:
        return await asyncio.shield(self.work)


def run_job(folder: Path) -> None:
    """The whole program. It is the same on both clusters."""
    ray.init(address="local", num_cpus=2, include_dashboard=False)
    concoord.init(storage=str(folder / "state"))
    shards = [folder / f"shard-{number}" for number in range(N_SHARDS)]
    ingest = Ingest.options(name="ingest", get_if_exists=True).remote(shards)
    print(f"{sum(ray.get(ingest.result.remote()))} of {N_SHARDS} shards are done")


def run_on_two_clusters(folder: Path) -> None:
    command = [sys.executable, __file__, str(folder)]
    first = psutil.Popen(command)
    while len(list(folder.glob("shard-*"))) < N_SHARDS // 2 and first.poll() is None:
        time.sleep(0.1)
    for process in (*first.children(recursive=True), first):
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()
    first.wait()
    print("the first cluster is killed half-way", flush=True)
    subprocess.run(command, check=True)
    print(f"shards that ran twice, since they were under way: {sum(p.stat().st_size > 1 for p in folder.glob('sh*'))}")


if len(sys.argv) > 1:
    run_job(Path(sys.argv[1]))
else:
    with tempfile.TemporaryDirectory() as temporary:
        run_on_two_clusters(Path(temporary))
