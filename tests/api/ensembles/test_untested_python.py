"""No ensemble starts on a Python that the tests have not run on, unless the user allows it. It then warns."""

from __future__ import annotations

import sys

import pytest

import concoord_ray as concoord
from concoord_ray.api.ensembles import starting, status_warnings
from concoord_ray.config import Config
from concoord_ray.testing import local


@pytest.mark.parametrize(
    ("newest", "build", "warnings"),
    [(sys.version_info[:2], "", 0), ((3, 9), "", 1), ((4, 0), "Py_GIL_DISABLED", 1), ((4, 0), "Py_DEBUG", 1)],
)
def test_a_newer_python_or_a_special_build_is_named(
    monkeypatch: pytest.MonkeyPatch, newest: tuple[int, int], build: str, warnings: int
) -> None:
    monkeypatch.setattr(status_warnings, "NEWEST_TESTED_PYTHON", newest)
    monkeypatch.setattr("sysconfig.get_config_var", lambda name: name == build)
    monkeypatch.setattr("concoord_ray.on_ray.cluster.records.gcs_entries.find_ray_failures", list)
    assert sum(sys.version in note for note in status_warnings.version_notices()) == warnings


def test_each_way_to_start_is_refused_until_the_variable_is_set(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(status_warnings, "NEWEST_TESTED_PYTHON", (3, 9))
    monkeypatch.setattr("concoord_ray.on_ray.cluster.records.gcs.find_plan", lambda _: None)

    def init() -> None:
        starting.start_and_await_leader("default", Config(), {}, None, 0.0, needs_state=False)

    for start in init, concoord.recover, local().__enter__:
        with pytest.raises(concoord.ConfigurationError, match="CONCOORD_ALLOW_UNTESTED_PYTHON=1"):
            start()
    monkeypatch.setenv("CONCOORD_ALLOW_UNTESTED_PYTHON", "1")
    with local():
        assert concoord.Counter.remote().increment() == 1
