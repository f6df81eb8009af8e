"""This release replays the logs of the real earlier releases' own tests with the same replies and final states.

The replay after a crash checks only the replies of users' classes, and not those of the last slots. So this is the
only guard of the rule that a changed rule keeps its meaning for old slots (``RULES_VERSION``).
"""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from concoord_ray.protocol.batches import OLDEST_RULES_VERSION, RULES_VERSION
from concoord_ray.protocol.version_compatibility import RELEASE, RELEASE_OF_FORMAT
from tests.support.releases import COMMITS, ROOT, unpack_release

HERE = Path(__file__).parent
#: The folders of a release's tests that execute logs without Ray.
SOURCES = [
    *("tests/objects", "tests/executor/state_machine", "tests/executor/outgoing", "tests/executor/sandbox"),
    *("tests/runtime/coroutines", "tests/api/objects", "tests/api/durable_map", "tests/testing"),
]


def run(folder: Path, *arguments: object, check: bool = True, **variables: str) -> None:
    environment = os.environ | {"PYTHONPATH": str(folder), "PYTHONHASHSEED": "1", "CONCOORD_TEST_SEED": "0"} | variables
    command = [sys.executable, *map(str, arguments)]
    subprocess.run(command, cwd=folder, env=environment, stdin=subprocess.DEVNULL, check=check, timeout=1500)


def record(old: Path, cache: Path) -> None:
    """Put the logs of a release's tests into ``cache``, with the results of two replays by that release."""
    shutil.copy(HERE / "recorder.py", old)
    (logs := cache / "logs").unlink(missing_ok=True)
    # A test that is cut short can crash or hang its process. xdist then goes on in a new one.
    limits = "--timeout=3", "-n1", "--max-worker-restart=10", "-ofaulthandler_timeout=60"
    options = "-q", "--tb=line", "-p", "recorder", *limits, "-ofaulthandler_exit_on_timeout=true"
    tests = "-m", "pytest", *options, "-m", "not (ray or weekly)", *SOURCES
    run(old, *tests, check=False, RECORDED_LOGS=str(logs))  # A test that fails or is cut short leaves a log too.
    run(old, HERE / "player.py", logs, cache / "old")
    run(old, HERE / "player.py", logs, cache / "old_again", cache / "old")


@pytest.mark.timeout(3000)
@pytest.mark.parametrize("release", [RELEASE_OF_FORMAT[rules] for rules in range(OLDEST_RULES_VERSION, RULES_VERSION)])
def test_the_logs_of_an_earlier_release_give_the_same_replies_and_states(
    release: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    old, new = tmp_path / "old", tmp_path / "new"
    unpack_release(release, old, ".")
    inputs = (
        COMMITS[release],
        sys.version,
        SOURCES,
        *((HERE / name).read_text() for name in ("recorder.py", "player.py")),
    )
    cache = request.config.cache.mkdir(f"old-logs-{hashlib.sha256(repr(inputs).encode()).hexdigest()[:16]}")
    if not (cache / "old_again").exists():
        record(old, cache)

    new.mkdir()
    (new / "tests").symlink_to(ROOT / "tests")  # A few logs name a test's module. The old one imports private names.
    (new / "concoord_ray").symlink_to(ROOT / "concoord_ray")
    run(new, HERE / "player.py", cache / "logs", new / "results", cache / "old")
    run(new, HERE / "comparison.py", cache / "old", cache / "old_again", new / "results", new / "report")
    report = json.loads((new / "report").read_text())
    assert report["releases"] == [release, release, RELEASE]
    differences = [f"{test}: {found}" for test, found in report["differences"].items()]
    assert not differences, "\n".join(
        [f"{len(differences)} logs differ. All are in {new / 'report'}.", *differences[:20]]
    )
    assert report["compared"] >= max(1000, 0.9 * report["recorded"])
