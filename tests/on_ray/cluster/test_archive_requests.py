"""Which of an archive and the nodes' disks has the later state."""

from __future__ import annotations

from pathlib import Path

import pytest

from concoord_ray.api.saved_state.recovery_state import RecoveredState, archive_if_further
from concoord_ray.config import Config
from concoord_ray.on_ray.cluster.progress import ignore_progress
from concoord_ray.protocol.saved_state import SavedState
from concoord_ray.storage.archive.chain import Chain
from concoord_ray.storage.archive.manifest import RunInfo

#: The generation of the archive's owner, whose clock was far ahead.
GENERATION = 4_000_000_000


@pytest.fixture
def config(tmp_path: Path) -> Config:
    made = Config(storage="/disks", archive=f"file://{tmp_path}")
    assert Chain(made.archive, "default").claim(RunInfo("run", "archived", GENERATION, "archived", 1, "3.11"), None)
    return made


@pytest.mark.parametrize(("generation", "ensemble"), [(GENERATION - 1, "archived"), (GENERATION + 1, "here")])
def test_a_recovery_takes_the_later_of_two_ensembles(config: Config, generation: int, ensemble: str) -> None:
    here = RecoveredState(SavedState("here"), "a disk")
    assert archive_if_further("default", config.archive, here, generation, ignore_progress).saved.ensemble == ensemble
