"""An actor's callers work once ``ray.get_actor`` and ``ray.kill`` are swapped, on Ray and in a local ensemble."""

from __future__ import annotations

import asyncio
import copyreg
import gc
import threading
import time
from pathlib import Path
from typing import Any, cast

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.api.objects.lookup import list_details
from concoord_ray.on_ray.caller import gateway_refs, object_refs
from concoord_ray.testing import Faults
from tests.integration.conftest import MakeEnsemble
from tests.integration.waiting import PATIENCE_S, until


@pytest.fixture(params=["concoord_local", pytest.param("ensemble", marks=[pytest.mark.ray, pytest.mark.weekly])])
def shop(request: pytest.FixtureRequest) -> Any:
    request.getfixturevalue(request.param)
    return cast("Any", Shop).remote()


@ray.remote(num_cpus=0)
class Clerk:
    def greet(self) -> str:
        return "hello"


@concoord.replicated
class Shop:
    def __init__(self) -> None:
        self.n_waiting = 0
        self.opened = asyncio.Event()

    def echo(self, value: Any) -> Any:
        return value

    def refuse(self, value: Any) -> None:
        raise LookupError(value)

    def hire(self) -> Any:
        self.clerk = cast("Any", Clerk).remote()
        return self.clerk, self.clerk.greet.remote()

    def class_of(self, value: Any) -> str:
        return type(value).__name__

    @ray.method(num_returns=2)
    async def pair(self, value: Any) -> Any:
        self.n_waiting += 1
        try:
            await self.opened.wait()
        finally:
            self.n_waiting -= 1
        return self, value

    @concoord.readonly
    def save(self, path: Path) -> float:
        with path.open("a") as file:
            file.write(".")
        return time.time()

    def waiting(self) -> int:
        return self.n_waiting

    def open(self) -> None:
        self.opened.set()


def get(refs: Any) -> Any:
    return ray.get(refs, timeout=PATIENCE_S)


@pytest.mark.usefixtures("shop")
def test_an_unknown_and_a_taken_name_are_value_errors() -> None:
    for ensemble in (None, "never-started"):
        with pytest.raises(ValueError, match="No object is called 'mall/shop'") as unknown:
            concoord.get("shop", "mall", ensemble=ensemble)
        assert isinstance(unknown.value, concoord.NoSuchObject)
        assert not isinstance(unknown.value, ray.exceptions.RayActorError)
    named = cast("Any", Shop).options(name="shop", namespace="mall")
    assert named.remote() == concoord.get("shop", "mall")
    with pytest.raises(ray.exceptions.ActorAlreadyExistsError, match=r"ray\.get_actor does not find"):
        named.remote()
    concoord.delete("mall/shop")


def test_an_object_terminates_after_earlier_calls_and_then_fails_like_a_dead_actor(shop: Any) -> None:
    earlier = [shop.__ray_ready__.remote(), *map(shop.echo.remote, range(20))]
    ends = [shop.__ray_terminate__.remote(), shop.__ray_terminate__.options(name="again").remote()]
    later = [shop.echo.remote(1), shop.__ray_ready__.remote()]
    assert get(earlier + ends) == [True, *range(20), None, None]
    for ref in (*later, None):
        with pytest.raises(ray.exceptions.ActorDiedError, match="deleted") as gone:
            shop.echo(1) if ref is None else get(ref)
        assert isinstance(gone.value, concoord.NoSuchObject)
        assert not isinstance(gone.value, ValueError)
    concoord.delete(shop, no_restart=True)


def test_num_returns_gives_a_ref_for_each_item(shop: Any) -> None:
    other: Any = cast("Any", Shop).remote()
    itself, large = other.pair.remote(shop.echo.remote(bytes(200_000)))
    other.open()
    assert get(other.pair.options(num_returns=1).remote(1)) == other.pair(1) == (other, 1)
    del other
    gc.collect()
    assert get(large) == bytes(200_000)
    assert get(itself).echo(large) == bytes(200_000)
    three = shop.echo.options(num_returns=3).options(timeout=PATIENCE_S)
    assert get(three.remote("abc")) == ["a", "b", "c"]
    for ref in three.remote([1, 2]):
        with pytest.raises(ValueError, match="2 values, but num_returns is 3"):
            get(ref)
    with pytest.raises(concoord.ConfigurationError, match="fixed number"):
        shop.echo.options(num_returns="streaming")


def new_shop() -> Any:
    return cast("Any", Shop).remote()


def await_unread(ref: Any) -> None:
    """Wait until a ref is ready, and until the objects are deleted that only its call has kept."""
    ray.wait([ref], timeout=PATIENCE_S)
    for _ in range(3):  # The call lets go of its handles a moment after its ref is ready.
        gc.collect()
        witness = new_shop().concoord_info().object_id
        until(lambda: witness not in [each.object_id for each in list_details()])  # noqa: B023


@pytest.mark.usefixtures("shop")
def test_an_unread_item_keeps_its_objects() -> None:
    item, _ = new_shop().echo.options(num_returns=2).remote([new_shop(), 1])
    await_unread(item)
    assert get(item).echo(1) == 1


@pytest.mark.usefixtures("shop")
def test_an_unread_error_keeps_its_objects() -> None:
    await_unread(error := new_shop().refuse.remote(new_shop()))
    with pytest.raises(ray.exceptions.RayTaskError) as refused:
        get(error)
    assert refused.value.cause.args[0].echo(1) == 1


def test_items_have_the_handles_and_refs_that_the_whole_result_has(shop: Any) -> None:
    lock: Any = concoord.Lock.options(name="till").remote()
    same_lock, refs = get(shop.echo.options(num_returns=2).remote([lock, [shop.echo.remote(bytes(200_000))]]))
    assert same_lock.concoord_info() == lock.concoord_info()
    assert get(refs) == [bytes(200_000)]
    concoord.delete(lock)
    clerk, greeting = get(shop.hire.options(num_returns=2).remote())
    assert get([clerk.greet.remote(), greeting]) == ["hello", "hello"]


def test_cancelling_one_of_several_refs_cancels_the_call(shop: Any) -> None:
    first, second = shop.pair.remote(1)
    until(lambda: shop.waiting() == 1)

    def is_cancelled() -> bool:
        ray.cancel(first)  # Ray may lose an early cancellation.
        return not shop.waiting()

    until(is_cancelled)
    with pytest.raises((concoord.CallCancelled, ray.exceptions.TaskCancelledError)):
        get(second)


def test_a_read_saves_once_for_each_call(shop: Any, tmp_path: Path) -> None:
    path = tmp_path / "checkpoints"
    for _ in range(5):
        shop.save(path)
    get([shop.save.remote(path) for _ in range(40)])
    assert len(path.read_text()) == 45


class Guarded:
    def __init__(self) -> None:
        self.local = threading.local()


def test_the_error_for_an_unpicklable_argument_names_copyreg(shop: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    for method in (shop.class_of, concoord.Queue.remote().put):
        with pytest.raises(TypeError, match=r"without ray\.util\.register_serializer.*copyreg"):
            method.remote([Guarded()])
    monkeypatch.setitem(copyreg.dispatch_table, Guarded, lambda _: (Guarded, ()))
    assert shop.class_of(Guarded()) == "Guarded"


@pytest.mark.ray
@pytest.mark.weekly
def test_rays_queue_goes_on_over_a_restart_and_a_killed_leader(own_ensemble: MakeEnsemble, rays_queue: Any) -> None:
    ensemble = own_ensemble(acceptors=1, replicas=2, method_timeout_s=120.0)  # The executors have to import Ray.
    rays = rays_queue.Queue.__new__(rays_queue.Queue)
    actor: Any = concoord.replicated(ensemble=ensemble.name)(type("Replicated", (rays_queue._QueueActor,), {}))
    rays.actor = handle = actor.remote(1)
    rays.put("first")
    blocked = handle.put.remote("second")
    concoord.restart(ensemble.name)
    Faults(ensemble).kill_leader()
    assert [rays.get(timeout=PATIENCE_S), get(blocked), rays.get_nowait()] == ["first", None, "second"]
    with pytest.raises(rays_queue.Empty):
        rays.get(timeout=0.01)
    rays.shutdown(grace_period_s=int(PATIENCE_S))
    with pytest.raises(ray.exceptions.RayActorError):
        handle.qsize()


@ray.remote(num_cpus=0)
class Poller:
    async def poll(self, shop: Any, num_returns: int) -> None:
        def new_ref_slowly(*args: Any) -> Any:
            time.sleep(1)  # As in a process's first call, on a busy machine.
            return gateway_refs.new_ref(*args)

        vars(object_refs)["new_ref"] = new_ref_slowly
        refs = shop.pair.options(num_returns=num_returns).remote(1)
        await (refs if num_returns == 1 else refs[0])


@pytest.mark.ray
@pytest.mark.weekly
@pytest.mark.usefixtures("ensemble")
@pytest.mark.parametrize("num_returns", [1, 2])
def test_cancelling_an_async_actor_reaches_its_call_as_soon_as_that_waits(num_returns: int) -> None:
    shop = cast("Any", Shop).remote()

    def is_waiting() -> bool:
        return any(use.n_waiting for use in concoord.ps().used if use.object_id == shop.concoord_info().object_id)

    poller = cast("Any", Poller).remote()
    ref = poller.poll.remote(shop, num_returns)
    until(is_waiting)
    ray.cancel(ref)
    until(lambda: not is_waiting())
