"""An outage of Ray's GCS, whose data are on disk: calls still work, and members are restarted after it.

``python -m tests.integration.failures.test_gcs_outage`` prints how long each step took; a number sets the length of the
outage.
"""

from __future__ import annotations

import sys
import tempfile
import time
from pathlib import Path

import pytest

from tests.integration.drivers import Drivers
from tests.integration.machines import Ensembles, Machines, run_apart
from tests.integration.members import a_voter, await_full_strength, await_restart, kill, leader

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.timeout(600)]

OUTAGE_S = 4.0

FIND = """
for name in ("memory", "durable"):
    counter = concoord.get("c", ensemble=name)
    print(ray.get(counter.getvalue.remote()) == counter.getvalue() > 0)
"""


def test_ensembles_work_during_a_gcs_outage_and_repair_themselves_after_it(tmp_path: Path) -> None:
    run_apart(outage, str(tmp_path))


def outage(directory: str, outage_s: float = OUTAGE_S) -> None:
    """Kill a leader during the outage, which Ray can restart only after it, and then an acceptor."""
    with Machines(4, gcs_storage=f"{directory}/gcs") as machines:
        both = Ensembles(machines, directory)
        both.call_while(lambda: None)
        old = leader(await_full_strength("memory"))
        machines.kill_gcs()
        over_s = time.monotonic() + outage_s
        both.call_while(lambda: kill(old))
        both.call_while(lambda: None)
        while time.monotonic() < over_s:
            both.call_while(lambda: None)
        machines.start_gcs()
        both.begin("the GCS is back")
        await_restart("memory", "replicas", old)
        both.await_strength()
        with Drivers(machines.address) as drivers:
            assert drivers.run(FIND) == ["True", "True"]
        voter = a_voter(await_full_strength("durable"))
        both.call_while(lambda: kill(voter))
        both.await_strength()
        both.check()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        outage(directory, *map(float, sys.argv[1:]))
