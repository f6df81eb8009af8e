"""Each example runs in an empty directory, while the leader is killed again and again. See ``make examples``."""

from __future__ import annotations

import contextlib
import re
import shutil
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.testing import Faults
from tests.integration.drivers import ROOT, Driver, Drivers

#: It starts clusters of its own.
INGEST = ROOT / "examples" / "durable_ingest.py"
#: ``tests/libraries`` runs these, in the environment that has their libraries.
OF_LIBRARIES = [
    ROOT / "examples" / f"{name}.py" for name in ("langgraph_approval", "limits_rate_limit", "optuna_study")
]
PROGRAMS = sorted({*ROOT.glob("examples/*.py")} - {INGEST, *OF_LIBRARIES, *ROOT.glob("examples/test_*.py")})
EXPECTED = {
    "data_connection_cap": "1000 rows stored over at most [12] connections",
    "data_deduplication": "1000 rows with 1000 texts; retried: True",
    "feature_flags": "price: 70.*price: 100",
    "fenced_singleton": "leader writes: True.*successor writes: True.*deposed leader writes: False",
    "rollout_buffer": "version 6 has learnt from 24 of 24 rollouts, at most [01] versions old.*crashes: [23]",
    "serve_deploys": (
        "release 2 bills 7.*release 3 bills 14.*has crashed.*replica of release 1 bills 14.*release 4 bills 14.*"
        r"release 5 bills 10.*[1-9]\d+ requests, each billed by a live release: True"
    ),
    "serve_rate_limit": "100 requests .* within both limits: True.*quicker than without refunds: True",
    "service_discovery": "routes: 10.0.0.1:80 10.0.0.2:80 10.0.0.3:80.*after the kill: 10.0.0.1:80 10.0.0.3:80",
    "transfer": "alice: 800, bob: 1200",
    "tune_best_result": r"best: \(0.1, \{'x': 3\}\)",
    "work_queue": "has crashed.*20 of 20 jobs are done",
}


@pytest.mark.timeout(600)
@pytest.mark.parametrize("example", PROGRAMS, ids=lambda path: path.stem)
def test_an_example_survives_killed_leaders(example: Path, concoord_faults: Faults, tmp_path: Path) -> None:
    assert f"({example.name})" in (ROOT / "examples" / "README.md").read_text(encoding="utf-8")
    shutil.copy(example, tmp_path)
    concoord_faults.wait_ready()
    with ThreadPoolExecutor(1) as pool, Drivers(ray.get_runtime_context().gcs_address) as drivers:
        driver = drivers.process(example.name, cwd=tmp_path)
        running, kills = pool.submit(driver.finish, 500), 0
        while wait([running], timeout=3 if kills else 0.2).not_done:
            if concoord.ps().n_objects:
                concoord_faults.kill_leader()
                kills += 1
        running.result()
        assert re.search(EXPECTED[example.stem], "".join(driver.printed), re.DOTALL)
    assert kills


@pytest.mark.timeout(600)
def test_a_job_is_finished_by_the_next_cluster(tmp_path: Path) -> None:
    with contextlib.closing(Driver(str(INGEST), cwd=tmp_path)) as driver:
        assert re.search("killed half-way.*24 of 24 shards.*under way: [012]$", " ".join(driver.finish(500)))
