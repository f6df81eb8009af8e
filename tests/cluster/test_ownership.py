"""Which of an archive and the nodes' disks has the later state, and the generation of the run that follows."""

from __future__ import annotations

from pathlib import Path

import pytest

from concoord_ray.api.recovery import _archive_if_further, _RecoveredState
from concoord_ray.archive.chain import Chain
from concoord_ray.archive.link import RunInfo
from concoord_ray.cluster import ownership
from concoord_ray.cluster.restoring import unobserved
from concoord_ray.config import Config
from concoord_ray.errors import ConfigurationError
from concoord_ray.protocol.saved import SavedState

#: The generation of the archive's owner, whose clock was far ahead.
GENERATION = 4_000_000_000


@pytest.fixture
def config(tmp_path: Path) -> Config:
    made = Config(storage="/disks", archive=f"file://{tmp_path}")
    assert Chain(made.archive, "default").claim(RunInfo("run", "archived", GENERATION, "archived", 1, "3.11"), None)
    return made


def test_a_start_passes_over_earlier_disks_and_refuses_later_ones(
    config: Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    last = Chain(config.archive, "default").end().link
    monkeypatch.setattr(ownership, "find_replaced", lambda *_: (GENERATION, ("archived",)))
    assert ownership.plan_after("default", config, last).generation == GENERATION + 1
    monkeypatch.setattr(ownership, "find_replaced", lambda *_: (GENERATION + 1, ("recovered",)))
    with pytest.raises(ConfigurationError, match="has gone on without file://"):
        ownership.plan_after("default", config, last)


@pytest.mark.parametrize(("generation", "ensemble"), [(GENERATION - 1, "archived"), (GENERATION + 1, "here")])
def test_a_recovery_takes_the_later_of_two_ensembles(config: Config, generation: int, ensemble: str) -> None:
    here = _RecoveredState(SavedState("here"), "a disk")
    assert _archive_if_further("default", config.archive, here, generation, unobserved).saved.ensemble == ensemble
