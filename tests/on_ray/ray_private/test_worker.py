"""The names that a process has in Ray."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import ray

from concoord_ray.on_ray.ray_private.worker import RAYS_WORKER, current_job


def test_a_driver_that_starts_a_second_cluster_is_in_another_job(monkeypatch: pytest.MonkeyPatch) -> None:
    """Ray gives the first driver of each cluster the same id."""

    def job_in(session: str) -> str:
        worker = SimpleNamespace(connected=True, worker_id=b"first driver", node=SimpleNamespace(session_name=session))
        context = SimpleNamespace(get_session_name=lambda: session, get_job_id=lambda: "01")
        with monkeypatch.context() as patched:
            patched.setattr(f"{RAYS_WORKER}.global_worker", worker)
            patched.setattr(ray, "get_runtime_context", lambda: context)
            return current_job()

    assert [job_in("monday"), job_in("tuesday")] == ["monday/01", "tuesday/01"]
