"""The tasks that scan a node's disk must be found by a node with another release."""

from __future__ import annotations

import inspect
import pkgutil

import pytest


@pytest.mark.parametrize(
    ("path", "n_arguments"),
    [
        ("on_ray.cluster.node_disks.node_tasks:_scanned", 3),
        ("on_ray.cluster.node_disks.node_tasks:_reaches", 1),
        ("on_ray.cluster.node_disks.node_tasks:_in_temp_dirs", 4),
        ("on_ray.cluster.node_disks.node_tasks:_answer", 0),
        ("storage.disk.decided_log_files:read_saved", 1),
    ],
)
def test_a_task_has_the_name_and_the_arguments_of_the_last_release(path: str, n_arguments: int) -> None:
    task = pkgutil.resolve_name(f"concoord_ray.{path}")
    assert f"{task.__module__}:{task.__qualname__}" == f"concoord_ray.{path}"
    inspect.signature(task).bind(*range(n_arguments))
