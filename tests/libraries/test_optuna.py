"""Optuna's own suite for storages passes through a proxy, with a restart after every call; and so does the example."""

from __future__ import annotations

import re
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray import testing
from tests.support.examples import run_example

pytestmark = pytest.mark.weekly
optuna = pytest.importorskip("optuna")
StorageTestCase: Any = import_module("optuna.testing.pytest_storages").StorageTestCase
InMemoryStorage = optuna.storages.InMemoryStorage


@pytest.mark.filterwarnings("ignore::optuna.exceptions.ExperimentalWarning")
class TestStorage(StorageTestCase):
    @pytest.fixture(params=["library", "example"])
    def storage(self, request: pytest.FixtureRequest) -> Iterator[Any]:
        is_example = request.param == "example"
        cls = import_module("optuna_study").StudyStorage if is_example else concoord.replicated(InMemoryStorage)
        if request.node.get_closest_marker("ray"):
            request.getfixturevalue("concoord_ensemble")
            yield concoord.proxy(cls.remote(), InMemoryStorage)
        else:
            with testing.local(restart_every_call=True):
                yield concoord.proxy(cls.remote(), InMemoryStorage)

    @pytest.mark.ray
    def test_create_new_trial(self, storage: Any) -> None:
        """This test compares a trial's start with the caller's clock, and a local ensemble's clock stands still."""
        super().test_create_new_trial(storage)


@pytest.mark.ray
@pytest.mark.timeout(600)
def test_no_trial_is_lost_or_doubled_when_the_leader_is_killed(tmp_path: Path) -> None:
    printed = run_example("optuna_study.py", cwd=tmp_path)
    assert re.search(r"killed after \d+ trials\n100 trials, 100 complete", printed)
