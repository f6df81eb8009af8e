"""The tasks that scan a node's disk must be found by a node with another release."""

from __future__ import annotations

import inspect
import pkgutil

import pytest


@pytest.mark.parametrize(
    ("path", "n_arguments"),
    [
        ("cluster.restart:_scanned", 3),
        ("cluster.restart:_reaches", 1),
        ("cluster.restart:_in_temp_dirs", 4),
        ("cluster.restart:_answer", 0),
        ("disk.decided_log_files:read_saved", 1),
    ],
)
def test_a_task_has_the_name_and_the_arguments_of_the_last_release(path: str, n_arguments: int) -> None:
    task = pkgutil.resolve_name(f"concoord_ray.{path}")
    assert f"{task.__module__}:{task.__qualname__}" == f"concoord_ray.{path}"
    inspect.signature(task).bind(*range(n_arguments))
