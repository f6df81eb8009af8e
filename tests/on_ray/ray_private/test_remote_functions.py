"""Tasks are taken apart and rebuilt, also if a library such as Sentry has patched Ray."""

from __future__ import annotations

import functools
from typing import Any

import pytest
import ray

from concoord_ray.on_ray.ray_private import remote_functions


def work() -> str:
    return "work"


@pytest.mark.parametrize("uses_wraps", [False, True])
def test_a_replaced_remote_does_not_hide_the_function(uses_wraps: bool) -> None:
    task: Any = ray.remote(work)
    task.remote = functools.wraps(task.remote)(lambda: None) if uses_wraps else lambda: None
    assert remote_functions.parts_of(task.options(num_cpus=2))[0] is work


def test_a_rebuilt_task_is_not_wrapped_again(monkeypatch: pytest.MonkeyPatch) -> None:
    data = remote_functions.dumps(ray.remote(work))
    real: Any = ray.remote
    monkeypatch.setattr(ray, "remote", functools.wraps(real)(lambda _: real(lambda: "wrapped")))
    assert remote_functions.parts_of(remote_functions.loads(data))[0]() == "work"


def test_the_error_blames_a_library_only_if_one_has_patched_ray(monkeypatch: pytest.MonkeyPatch) -> None:
    task: Any = ray.remote(work)
    del task._default_options
    with pytest.raises(TypeError, match=r"replicated\. Update concoord_ray"):
        remote_functions.parts_of(task)
    monkeypatch.setattr(ray, "remote", eval("lambda: None", {"__name__": "tracer.hooks"}))
    with pytest.raises(TypeError, match=r"tracer has replaced ray\.remote"):
        remote_functions.parts_of(task)
