"""``python -m tests.bench.ageing [JOBS]``: what each further job leaves behind. Linux only; ten to twenty minutes.

An ensemble with storage and an archive serves 200 short jobs (``ageing_job``), some of which are killed. It is measured
at rest three times. The jobs before the first time create the objects and fill caches. A figure that grows as fast
towards the third time as towards the second does not level off.
"""

from __future__ import annotations

import contextlib
import functools
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import ray

import concoord_ray as concoord
from concoord_ray.on_ray.caller.ensemble_connection import connection_to
from concoord_ray.on_ray.cluster import member_requests
from tests.integration.machines import with_descendants
from tests.support.ray_private import count_keys

#: One job in so many is killed. The number of kinds of work is no multiple of it, so each kind has its turn.
_KILLED_EVERY = 7
#: A job waits for half of its time.
_JOBS_AT_ONCE = 3
TIMEOUT_S = 300.0
#: By then the ends of all jobs are reported, and their dispatchers have ended.
_SETTLE_S = 45.0
#: The namespaces of the GCS's keys: ours, and those in which Ray keeps functions and jobs' files.
_NAMESPACES = "concoord", "fun", None


def run_job(address: str, number: int) -> None:
    """Run one ``ageing_job`` to its end."""
    is_killed = number % _KILLED_EVERY == _KILLED_EVERY - 1
    command = [sys.executable, str(Path(__file__).with_name("ageing_job.py")), str(number), *["die"] * is_killed]
    environment = os.environ | {"RAY_ADDRESS": address}
    job = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    assert job.returncode == (-signal.SIGKILL if is_killed else 0), job.stderr
    print(f"{time.strftime('%T')} job {number} has ended, at a load of {os.getloadavg()[0]:.1f}", file=sys.stderr)


def measure_processes(names: dict[int | None, str]) -> Counter[str]:
    """Count all that Ray has started. Processes without a name go by their programs, and those of one are added up."""
    figures = Counter[str]()
    for pid in with_descendants(os.getpid())[1:]:
        process = Path(f"/proc/{pid}")
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # It has just ended.
            status = dict(re.findall(r"(\w+):\s+(\S+)", (process / "status").read_text()))
            script = re.search(r"\w+/\w+\.py", (process / "cmdline").read_text())
            name = script[0] if script and status["Name"].startswith("python") else status["Name"]
            if parent := names.get(int(status["PPid"])):
                names[pid] = f"{parent}, {'standby' if 'executor' in parent else 'executor'}"
            figures["processes"] += 1
            figures["threads"] += int(status["Threads"])
            figures[f"descriptors: {names.get(pid, name)}"] += len(list((process / "fd").iterdir()))
            figures[f"kB of memory: {names.get(pid, name)}"] += int(status.get("RssAnon", 0))
    return figures


def _measure(folders: dict[str, Path]) -> Counter[str]:
    time.sleep(_SETTLE_S)
    status = concoord.status()
    assert status.leader is not None, status
    print(*status.warnings, *status.notes, sep="\n", file=sys.stderr)
    members = *status.replicas, *status.acceptors, *status.registries
    figures = measure_processes({member.pid: f"{member.role} {member.index}" for member in members})
    plan = connection_to(status.name).plan
    figures["bytes of a snapshot"] = len(member_requests.snapshot_of(plan, status.leader.index, 0, TIMEOUT_S))
    for name, folder in folders.items():
        for path in folder.rglob("*"):
            with contextlib.suppress(FileNotFoundError):  # It has just been deleted.
                figures[f"bytes of {name}"] += path.stat().st_size
                figures[f"files of {name}"] += 1
    for namespace in _NAMESPACES:
        figures[f"keys in the GCS: {namespace or 'others'}"] = count_keys(namespace)
    return figures


def main(n_jobs: int = 200) -> None:
    """Run the jobs, and print a line for each figure."""
    stages = range(n_jobs // 5), range(n_jobs // 5, 3 * n_jobs // 5), range(3 * n_jobs // 5, n_jobs)
    measured = []
    with (
        tempfile.TemporaryDirectory() as folder,
        ray.init("local", num_cpus=2, include_dashboard=False) as cluster,
        ThreadPoolExecutor(_JOBS_AT_ONCE) as pool,
    ):
        storage = Path(folder, "storage")
        archive = Path(folder, "archive")
        logs = Path(cluster.address_info["session_dir"], "logs")
        concoord.init(storage=str(storage), archive=archive.as_uri(), timeout_s=TIMEOUT_S)
        for numbers in stages:
            list(pool.map(functools.partial(run_job, cluster.address_info["address"]), numbers))
            measured.append(_measure({"the disks": storage, "the archive": archive, "Ray's logs": logs}))

        print(f"{'after jobs':44}", *(f"{numbers.stop:12}" for numbers in stages), "   for each job: earlier, later")
        for name in sorted(set().union(*measured)):
            first, second, third = (figures[name] for figures in measured)
            growth = f"{(second - first) / len(stages[1]):+15,.2f} {(third - second) / len(stages[2]):+15,.2f}"
            print(f"{name:44} {first:12,} {second:12,} {third:12,} {growth}")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
