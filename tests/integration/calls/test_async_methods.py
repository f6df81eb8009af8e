"""Ray's own waiting classes do what their actors do, while the leader dies and all members restart."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import ray
from ray._common import test_utils

import concoord_ray as concoord
from concoord_ray.testing.faults import Faults
from tests.integration.conftest import MakeEnsemble
from tests.integration.waiting import PATIENCE_S, until

pytestmark = [pytest.mark.ray, pytest.mark.timeout(900)]


def plain(actor_class: Any) -> type:
    """Return a subclass of the class that an actor class was made from, so that Ray's own is not decorated."""
    cls = getattr(actor_class, "__ray_actor_class__", actor_class)
    return type(cls.__name__, (cls,), {"__module__": __name__})


def story(rays_queue: Any, make: Callable[..., Any], disturb: Callable[[], None]) -> list[Any]:
    """Leave calls waiting in each class, disturb, and return what all calls give."""

    def get(refs: Any) -> Any:
        return ray.get(refs, timeout=PATIENCE_S)

    signal = make(test_utils.SignalActor)
    semaphore = make(test_utils.Semaphore, 1)
    empty = make(rays_queue._QueueActor, 0)
    full = make(rays_queue._QueueActor, 1)
    get([semaphore.acquire.remote(), full.put.remote("first")])
    signalled = [signal.wait.remote() for _ in range(3)]
    acquired = semaphore.acquire.remote()
    got = empty.get.remote(timeout=3600)
    cancelled = empty.get.remote()
    put = full.put.remote("second")
    with pytest.raises(rays_queue.Empty):
        get(empty.get.remote(timeout=0.5))
    until(lambda: get(signal.cur_num_waiters.remote()) == 3)
    disturb()
    seen = [ray.wait([*signalled, acquired, got, put], timeout=0)[0], get(signal.cur_num_waiters.remote())]
    ray.cancel(cancelled)
    with pytest.raises(ray.exceptions.RayError):
        get(cancelled)
    get([signal.send.remote(clear=True), semaphore.release.remote(), empty.put.remote("item")])
    seen += get([*signalled, acquired, got, full.get.remote(), put])
    seen += get([signal.cur_num_waiters.remote(), semaphore.locked.remote(), full.get_nowait.remote()])
    return seen


@pytest.mark.parametrize("has_archive", [False, pytest.param(True, marks=pytest.mark.weekly)])
def test_rays_waiting_actors_survive_a_failover_and_a_restart(
    own_ensemble: MakeEnsemble, rays_queue: Any, tmp_path: Path, has_archive: bool
) -> None:
    """With an archive, the restart is a hand-over: the old run releases the archive, and the new one claims it."""
    ensemble = own_ensemble(acceptors=1, replicas=2, archive=f"file://{tmp_path}" if has_archive else "")

    def as_actor(cls: Any, *args: Any) -> Any:
        return ray.remote(num_cpus=0)(plain(cls)).remote(*args)

    def as_object(cls: Any, *args: Any) -> Any:
        decorated: Any = concoord.replicated(plain(cls))
        return decorated.options(ensemble=ensemble.name).remote(*args)

    def disturb() -> None:
        faults = Faults(ensemble)
        faults.kill_leader()
        faults.wait_ready()
        concoord.restart(ensemble.name)

    assert story(rays_queue, as_object, disturb) == story(rays_queue, as_actor, lambda: None)
