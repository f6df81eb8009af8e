"""A job loses its cluster half-way, is submitted again with a fix, and finishes.

The cluster has the settings and the script of ``deploy/``. ``ray job submit`` needs ``ray[default]``, which the
examples' environment has.
"""

from __future__ import annotations

import itertools
import json
import re
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.deploy.hosts import OWN, PATIENCE_S, ROOT, Host, run_isolated
from tests.integration.waiting import until

#: All machines have this folder. The scenario's own host has it as ``OWN / "shared"``.
SHARED = "/srv/shared"
N_SHARDS = 20
BAD_SHARD = 3
#: These two keep the pool busy until the cluster is lost.
IN_FLIGHT = (10, 11)

MAIN = f"""
import json, concoord_ray as concoord
from model import Embedder

results = concoord.durable_map(Embedder, range({N_SHARDS}), name="ingest", max_in_flight={len(IN_FLIGHT)})
print("results:", json.dumps(list(results.values())))
"""
MODEL = f"""
import os, time

class Embedder:
    def __call__(self, shard):
        import parsing  # Only the job's files have this, and the fix is in it.

        with open("{SHARED}/runs", "a") as runs:
            runs.write(f"{{shard}} {{parsing.VERSION}}\\n")
        while shard in {IN_FLIGHT} and not os.path.exists("{SHARED}/open"):
            time.sleep(0.1)
        return parsing.parse(shard)
"""
PARSING = {
    "buggy": f"def parse(shard): return 10 * shard // (shard != {BAD_SHARD})",
    "fixed": "def parse(shard): return 10 * shard",
}

_numbers = itertools.count(2)


@pytest.mark.timeout(1200)
def test_a_job_with_files_a_pool_and_a_bad_shard_finishes_on_the_next_cluster(tmp_path: Path) -> None:
    run_isolated(lose_cluster_and_submit_again, tmp_path)


def switch_on(disk: int) -> Host:
    """Return a new machine whose home is on a disk that outlasts it, and whose shells read ``settings.sh``."""
    setup = "mount -t tmpfs none /srv"
    for path, name in ((SHARED, "shared"), ("/srv/home", f"disk{disk}")):
        setup += f"; mkdir -p {OWN / name} {path}; mount --bind {OWN / name} {path}"
    return Host(next(_numbers), {"HOME": "/srv/home", "BASH_ENV": str(ROOT / "deploy" / "settings.sh")}, setup)


def start_cluster() -> list[Host]:
    """Start Ray on three machines, and the ensemble as ``ray-cluster.yaml`` does. The head comes first."""
    head, *workers = map(switch_on, range(3))
    head.start_ray("--head --port=6379 --num-cpus=1")
    starting = head.start(str(ROOT / "deploy" / "start-ensemble.sh"))
    with ThreadPoolExecutor() as threads:
        list(threads.map(lambda worker: worker.start_ray(f"--address={head.address}:6379 --num-cpus=1"), workers))
    assert starting.wait(PATIENCE_S) == 0, head.log.read_text()
    return [head, *workers]


def submission(version: str) -> str:
    """Write the job's files, and return the command that submits it."""
    folder = OWN / "shared" / version
    folder.mkdir()
    (folder / "main.py").write_text(MAIN)
    (folder / "model.py").write_text(MODEL)
    (folder / "parsing.py").write_text(f"VERSION = {version!r}\n{PARSING[version]}\n")
    return f"cd {SHARED}/{version}; ray job submit --address http://localhost:8265 --working-dir . -- python main.py"


def versions_by_shard() -> dict[int, list[str]]:
    """Return the version of the job's files for each execution of each shard."""
    runs = OWN / "shared" / "runs"
    found = defaultdict(list)
    for shard, version in re.findall(r"(\d+) (\w+)\n", runs.read_text() if runs.exists() else ""):
        found[int(shard)].append(version)
    return found


def lose_cluster_and_submit_again() -> None:
    head, *_ = machines = start_cluster()
    first = head.start(submission("buggy"))
    until(lambda: versions_by_shard().keys() >= set(IN_FLIGHT) or first.poll() is not None, PATIENCE_S, 0.2)
    assert first.poll() is None, head.log.read_text()
    for machine in machines:
        machine.off()
    before = versions_by_shard()
    assert before == {shard: ["buggy"] for shard in range(max(IN_FLIGHT) + 1)}
    (OWN / "shared" / "open").touch()

    head, *_ = start_cluster()
    until(lambda: "wait for a job with a working_dir" in " ".join(head.run("concoord status").split()), PATIENCE_S)
    assert versions_by_shard() == before

    (results,) = re.findall(r"results: (\[.*\])", head.run(submission("fixed")))
    assert json.loads(results) == [10 * shard for shard in range(N_SHARDS)]
    again = {shard: ["buggy", "fixed"] for shard in (BAD_SHARD, *IN_FLIGHT)}
    assert versions_by_shard() == {shard: ["fixed"] for shard in range(N_SHARDS)} | before | again
