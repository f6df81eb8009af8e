"""A Ray that is newer than the tested ones is reported. The trials themselves need a cluster: see tests/integration."""

from __future__ import annotations

import itertools
import re
from unittest.mock import Mock

import pytest
import ray

from concoord_ray.on_ray.ray_private import self_test
from tests.package.test_house import ROOT


def test_the_newest_tested_ray_is_the_one_that_is_pinned_and_documented() -> None:
    pinned = re.findall(r"^ray==(\d+)\.(\d+)", (ROOT / "constraints.txt").read_text(), re.MULTILINE)
    assert max((int(major), int(minor)) for major, minor in pinned) == self_test.NEWEST_TESTED
    assert " to {}.{}".format(*self_test.NEWEST_TESTED) in (ROOT / "README.md").read_text(encoding="utf-8")


@pytest.mark.parametrize(
    ("version", "is_newer"),
    [("2.9.3", False), ("2.61.7", False), ("2.62.0rc1", True), ("2.100.0", True), ("3.0.0.dev0", True)],
)
def test_a_newer_ray_is_reported(monkeypatch: pytest.MonkeyPatch, version: str, is_newer: bool) -> None:
    monkeypatch.setattr(self_test, "NEWEST_TESTED", (2, 61))
    monkeypatch.setattr(ray, "__version__", version)
    assert [version in text for text in self_test.untested_release()] == [True] * is_newer


def test_only_a_failure_that_lasts_is_a_loss(monkeypatch: pytest.MonkeyPatch) -> None:
    away = ray.exceptions.GetTimeoutError("the GCS is away")
    trials = {"passing": [away, True], "lasting": itertools.repeat(away), "changed": [TypeError("no"), True]}
    monkeypatch.setattr(self_test, "_PROBES", {Mock(side_effect=outcomes): name for name, outcomes in trials.items()})
    monkeypatch.setattr(self_test, "_RETRY_S", 0.0)
    assert [text.split()[3] for text in self_test.run_self_test(lambda: True)] == ["lasting", "changed"]
