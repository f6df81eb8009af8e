"""Each change is checked by a scenario on Ray for each main promise of the README."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).resolve().parents[2]

#: The file with a scenario on Ray for each row of the README's "Fault tolerance", by the row's first words.
SCENARIOS = {
    "the leader": "integration/failures/test_failover.py",
    "the replicas that do not lead": "integration/failures/test_self_repair.py",
    "all members at once": "integration/failures/test_all_killed.py",
    "a whole node": "integration/failures/test_node_failure.py",
    "a method of yours": "integration/failures/test_crashing_methods.py",
    "a client or a driver": "integration/locks/test_ray_tasks.py",
    "everything": "integration/saved_state/test_storage.py",
    "the cluster": "integration/saved_state/test_archive.py",
}
CLUSTER_YAML = "deploy/test_bringing_up.py"
CONCOORDS_TUTORIAL = "integration/tools/test_tutorial.py"
CHAOS = "integration/failures/test_chaos.py"


def test_each_row_of_the_fault_tolerance_table_has_a_scenario() -> None:
    section = (ROOT / "README.md").read_text(encoding="utf-8").partition("## Fault tolerance")[2].partition("## ")[0]
    _heading, _rule, *rows = (line.removeprefix("| ") for line in section.splitlines() if line.startswith("|"))
    assert [row for row in rows if not row.startswith(tuple(SCENARIOS))] == []
    assert len(rows) == len(SCENARIOS)


def test_the_main_scenarios_are_not_left_to_the_weekly_run() -> None:
    files = {f"tests/{name}" for name in (*SCENARIOS.values(), CLUSTER_YAML, CONCOORDS_TUTORIAL, CHAOS)}
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", "ray and not weekly", *files]
    listed = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=120, check=True).stdout
    assert {line.partition("::")[0] for line in listed.splitlines() if "::" in line} == files


@pytest.mark.parametrize(("workflow", "label"), [("test.yml", "gate"), ("weekly.yml", "weekly")])
def test_the_workflows_run_the_jobs_of_tox(workflow: str, label: str) -> None:
    pytest.importorskip("tox")
    path = ROOT / ".github" / "workflows" / workflow
    if not path.exists():
        pytest.skip("a source distribution has no workflows")
    command = [sys.executable, "-m", "tox", "list", "--no-desc", "-m", label]
    listed = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=120, check=True).stdout
    assert (
        yaml.safe_load(path.read_text(encoding="utf-8"))["jobs"][label]["strategy"]["matrix"]["job"] == listed.split()
    )
