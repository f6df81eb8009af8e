"""Run a long job that outlives its cluster: the first is killed half-way, and the next does only what is left."""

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


def embed(shard: Path) -> int:
    time.sleep(1)
    with shard.open("a") as output:
        return output.write("x")


def run_job(folder: Path) -> None:
    """The whole program. It is the same on both clusters."""
    ray.init(address="local", num_cpus=2, include_dashboard=False)
    concoord.init(storage=str(folder / "state"))
    shards = [folder / f"shard-{number}" for number in range(N_SHARDS)]
    results = concoord.durable_map(embed, shards, name="ingest", max_in_flight=2)
    print(f"{sum(results.values())} of {N_SHARDS} shards are done")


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
