"""After a killed driver or a crash, the job's workers without a name are gone, and the examples finish their work."""

from __future__ import annotations

import contextlib
import shutil
from pathlib import Path

import pytest

from tests.integration.conftest import INIT_TIMEOUT_S
from tests.integration.drivers import ROOT, Driver, Drivers
from tests.package.test_documents import TEXTS, blocks

import psutil  # isort: skip  # It comes with Ray.

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.timeout(900)]

IMPORTS = """
import time, ray, concoord_ray as concoord
from tests.integration.waiting import until
from two_days import today, yesterday
"""
LAPTOP = f"""{IMPORTS}
ray.init("local", num_cpus=2, include_dashboard=False)
concoord.init(storage="state", acceptors=1, replicas=1, timeout_s={INIT_TIMEOUT_S})
"""
AWAIT_END = "until(lambda: 'Its job has ended' in str(concoord.status().notes), 120, 1)\n"
ALL_DONE = "20 of 20 jobs are done, and 0 have failed for good"


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A folder with the programs, and with the manual's workflows."""
    for program in ("examples/transfer.py", "examples/work_queue.py", "tests/integration/workflows/two_days.py"):
        shutil.copy(ROOT / program, tmp_path)
    codes = blocks("python", TEXTS[ROOT / "docs" / "calling-ray.md"])
    codes += [code for code in blocks("python", TEXTS[ROOT / "docs" / "async-methods.md"]) if "Wallet" in code]
    (tmp_path / "manual.py").write_text("\n".join(codes))
    return tmp_path


def kill_with_children(driver: Driver) -> None:
    process = psutil.Process(driver.pid)
    for each in (process, *process.children(recursive=True)):
        with contextlib.suppress(psutil.NoSuchProcess):
            each.kill()


def kill_half_way(driver: Driver) -> None:
    try:
        while "a consumer has crashed" not in driver.line(300):
            pass
    finally:
        with contextlib.suppress(psutil.NoSuchProcess):
            kill_with_children(driver)


def test_after_a_killed_driver(folder: Path) -> None:
    program = LAPTOP + "print(ray.get_runtime_context().gcs_address); time.sleep(900)"
    with contextlib.closing(Driver("-c", program, cwd=folder)) as head, Drivers(head.line(300)) as drivers:
        try:
            # A named object's running task would prolong the job.
            kill_half_way(drivers.process("-c", IMPORTS + "yesterday(has_tasks=False)", cwd=folder))
            program = f"{IMPORTS}concoord.init()\n{AWAIT_END}today(until, has_tasks=False)"
            assert ALL_DONE in drivers.process("-c", program, cwd=folder).finish(300)
        finally:
            kill_with_children(head)


def test_after_a_crash(folder: Path) -> None:
    with contextlib.closing(Driver("-c", LAPTOP + "yesterday(has_tasks=True)", cwd=folder)) as first:
        kill_half_way(first)
    with contextlib.closing(Driver("-c", LAPTOP + "today(until, has_tasks=True)", cwd=folder)) as second:
        assert ALL_DONE in second.finish(300)
