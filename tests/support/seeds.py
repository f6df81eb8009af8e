"""The seed of this run of the tests. It is 0 in ``make test``, and ``make test-all`` draws a fresh one."""

from __future__ import annotations

import os
import time

if os.environ.get("CONCOORD_TEST_SEED") == "fresh":
    os.environ["CONCOORD_TEST_SEED"] = f"{time.time():.0f}000"  # Child processes inherit the same seed.
SEED = int(os.environ.get("CONCOORD_TEST_SEED", "0"))
#: The time limit of a test that runs many seeds.
PATIENCE_S = 3600


def simulator_seeds(count: int) -> range:
    """Return the simulator's seeds for this run."""
    return range(SEED, SEED + count)
