"""A start warns on a Python that the tests have not run on."""

from __future__ import annotations

import sys

import pytest

from concoord_ray.api.ensembles import status_warnings


@pytest.mark.parametrize(
    ("newest", "build", "warnings"),
    [(sys.version_info[:2], "", 0), ((3, 9), "", 1), ((4, 0), "Py_GIL_DISABLED", 1), ((4, 0), "Py_DEBUG", 1)],
)
def test_a_newer_python_or_a_special_build_is_named(
    monkeypatch: pytest.MonkeyPatch, newest: tuple[int, int], build: str, warnings: int
) -> None:
    monkeypatch.setattr(status_warnings, "NEWEST_TESTED_PYTHON", newest)
    monkeypatch.setattr("sysconfig.get_config_var", lambda name: name == build)
    monkeypatch.setattr("concoord_ray.on_ray.cluster.records.gcs_notes.find_losses", list)
    assert sum(sys.version in note for note in status_warnings.notes_on_versions()) == warnings
