"""Which task a worker runs, if its stack does not show that."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import ray

from concoord_ray.on_ray.ray_private import running_task


def test_a_task_without_a_python_frame_runs_while_the_process_has_its_title(monkeypatch: pytest.MonkeyPatch) -> None:
    title, tasks = "ray::compiled", running_task.WorkerTasks()
    monkeypatch.setattr(running_task, "find", lambda _, name: lambda: title if name == "getproctitle" else 0)
    monkeypatch.setattr(running_task, "bottom_of_task", lambda _: (True, None))
    monkeypatch.setattr(ray, "get_runtime_context", lambda: SimpleNamespace(get_actor_id=lambda: None, get_task_id=str))
    name = tasks.of_caller()
    with ThreadPoolExecutor() as threads:
        assert (tasks.is_running(name), threads.submit(tasks.of_caller).result(20)) == (True, name)
    for title in ("ray::IDLE", "ray::compiled"):  # The next task of the same function is another.
        assert not tasks.is_running(name), title
