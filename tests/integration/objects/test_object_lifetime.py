"""An object without a name lives as long as any process can reach it by a handle, wherever Ray has sent that."""

from __future__ import annotations

import os
import pickle
import signal
from pathlib import Path
from typing import Any

import msgspec
import pytest
import ray

import concoord_ray as concoord
from concoord_ray import Handle
from tests.integration.drivers import Drivers
from tests.integration.samples import Journal, Tally
from tests.integration.waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.usefixtures("ensemble")]


def weak_handle(handle: Any) -> Handle[Any]:
    """Return a handle of the same object that does not keep it alive."""
    return Handle(handle._ensemble_name, handle._ensemble, handle._info)


def still_exists(tally: Handle[Any]) -> bool:
    try:
        return bool(tally.get() >= 0)
    except concoord.NoSuchObject:
        return False


def is_kept(tally: Handle[Any]) -> bool:
    """Whether an object still exists after others, which were dropped later, have been deleted."""
    for _ in range(2):
        other = Tally.remote()
        after = weak_handle(other)
        ray.get(use.remote(other))
        del other
        until(lambda: not still_exists(after))  # noqa: B023  # It is called at once.
    return still_exists(tally)


@ray.remote(num_cpus=0)
def use(tally: Handle[Any]) -> Any:
    return tally.increment()


class KeeperActor:
    """An actor that has a handle."""

    def __init__(self, tally: Handle[Any] | None = None) -> None:
        self.tally = tally

    def use(self) -> Any:
        assert self.tally is not None
        return self.tally.increment()

    def make(self) -> Handle[Any]:
        self.tally = Tally.remote()
        return self.tally

    def make_own(self) -> Handle[Any]:
        self.tally = Tally.remote()
        return weak_handle(self.tally)

    def take(self, tally: Handle[Any]) -> None:
        self.tally = tally

    def drop(self) -> None:
        self.tally = None

    def give(self) -> Handle[Any] | None:
        return self.tally

    def pass_on(self, other: Any) -> None:
        ray.get(other.take.remote(self.tally))
        os.kill(os.getpid(), signal.SIGKILL)

    def pid(self) -> int:
        return os.getpid()


Keeper: Any = ray.remote(num_cpus=0)(KeeperActor)


def test_an_unnamed_object_is_deleted_with_its_last_handle_after_a_remote_call() -> None:
    tally = Tally.remote()
    after = weak_handle(tally)
    assert ray.get(tally.increment.remote(), timeout=60) == 1
    del tally
    until(lambda: not still_exists(after))


def test_pending_calls_keep_an_unnamed_object() -> None:
    assert ray.get([Tally.remote(value).increment.remote() for value in range(20)], timeout=60) == list(range(1, 21))
    assert ray.get([Tally.remote(value).get.remote() for value in range(20)], timeout=60) == list(range(20))
    queue = concoord.Queue.remote()
    getting = queue.get.remote()
    ray.get(queue.put.remote("an item"), timeout=60)
    del queue
    assert ray.get(getting, timeout=60) == "an item"


def test_a_pending_call_keeps_the_unnamed_objects_in_its_arguments() -> None:
    journal = Journal.remote()
    refs = [journal.add.remote([concoord.Lock.remote()]) for _ in range(20)]
    assert ray.get(refs, timeout=60) == list(range(1, 21))


def test_an_actor_keeps_an_unnamed_object_that_a_result_brought() -> None:
    tally, queue, keeper = Tally.remote(), concoord.Queue.remote(), Keeper.remote()
    after = weak_handle(tally)
    queue.put(tally)
    ray.get(keeper.take.remote(queue.get.remote()), timeout=60)
    assert ray.get(keeper.use.remote(), timeout=60) == 1  # Until then it is kept only here.
    concoord.delete(queue)  # Else it would keep the tally until a search.
    del tally
    assert is_kept(after)
    assert ray.get(keeper.use.remote(), timeout=60) == 2
    ray.get(keeper.drop.remote(), timeout=60)
    until(lambda: not still_exists(after))


def test_an_async_actor_can_await_a_result_with_an_unnamed_object() -> None:
    class Waiter:
        async def use(self, refs: list[Any]) -> Any:
            return await (await refs[0]).increment.aio()

    queue, tally = concoord.Queue.remote(), Tally.remote()
    queue.put(tally)
    waiter: Any = ray.remote(num_cpus=0)(Waiter).remote()
    assert ray.get(waiter.use.remote([queue.get.remote()]), timeout=30) == 1


def test_a_restarted_actor_keeps_an_unnamed_object() -> None:
    """Ray unpickles its arguments again for each restart. So such an object lives as long as its job."""
    tally = Tally.remote()
    after, keeper = weak_handle(tally), Keeper.options(max_restarts=1, max_task_retries=-1).remote(tally)
    del tally
    os.kill(ray.get(keeper.pid.remote(), timeout=60), signal.SIGKILL)
    assert ray.get(keeper.use.remote(), timeout=60) == 1
    ray.kill(keeper)
    assert is_kept(after)
    concoord.delete(after)


def test_a_handle_in_the_object_store_keeps_an_unnamed_object() -> None:
    tally = Tally.remote()
    after, stored = weak_handle(tally), ray.put([tally, {"again": tally}])
    del tally
    assert is_kept(after)
    found: Any = ray.get(stored)
    del stored
    assert found[1]["again"].increment() == 1
    del found
    until(lambda: not still_exists(after))


def test_an_unnamed_object_outlives_its_creator_if_another_process_has_a_handle() -> None:
    creator = Keeper.remote()
    tally = ray.get(creator.make.remote(), timeout=60)
    own = ray.get(creator.make_own.remote(), timeout=60)
    after = weak_handle(tally)
    assert still_exists(own)
    os.kill(ray.get(creator.pid.remote(), timeout=60), signal.SIGKILL)
    until(lambda: not still_exists(own))
    assert is_kept(after)
    assert tally.increment() == 1
    del tally
    assert is_kept(after), "other references, which Ray may not have counted, keep it"
    concoord.delete(after)


@pytest.mark.parametrize("end", ["os.kill(os.getpid(), signal.SIGKILL)", "ray.shutdown()", ""])
def test_a_detached_actor_keeps_an_unnamed_object_after_its_driver_has_ended(drivers: Drivers, end: str) -> None:
    driver = drivers.start(
        f"""
        import os, signal
        from tests.integration.samples import Tally
        from tests.integration.objects.test_object_lifetime import Keeper
        keeper = Keeper.options(name=name, lifetime="detached", namespace="unnamed").remote(Tally.remote())
        assert ray.get(keeper.use.remote()) == 1
        print("used", flush=True)
        {end}
        """,
        name=f"keeper {end}",
    )
    assert driver.line() == "used"
    driver.exit_code()
    keeper = ray.get_actor(f"keeper {end}", namespace="unnamed")
    after = weak_handle(ray.get(keeper.give.remote(), timeout=60))
    assert is_kept(after)
    assert ray.get(keeper.use.remote(), timeout=60) == 2
    ray.kill(keeper)


def test_an_unnamed_object_survives_the_actor_that_passed_its_handle_on() -> None:
    tally = Tally.remote()
    after, first, second = weak_handle(tally), Keeper.remote(tally), Keeper.remote()
    passing = first.pass_on.remote(second)
    del tally
    with pytest.raises(ray.exceptions.RayActorError):
        ray.get(passing, timeout=60)
    assert is_kept(after)
    assert ray.get(second.use.remote(), timeout=60) == 1
    concoord.delete(after)


class Sealed:
    """Holds a pickle that its user has made."""

    def __init__(self, text: bytes) -> None:
        self.text = text

    @staticmethod
    def around(value: Any) -> Any:
        """Return an object that is pickled as a ``Sealed``."""
        return type("Opened", (), {"__reduce__": lambda _: (Sealed, (pickle.dumps(value),))})()


def test_a_handle_in_a_nested_pickle_keeps_an_unnamed_object() -> None:
    tally = Tally.remote()
    after, sealed = weak_handle(tally), ray.put(Sealed.around(tally))
    del tally
    text = ray.get(sealed).text
    del sealed
    assert is_kept(after)
    assert pickle.loads(text).increment() == 1
    concoord.delete(after)


def test_unnamed_objects_are_deleted_when_their_driver_ends(drivers: Drivers) -> None:
    """Also if tasks of that driver have used them."""
    made = drivers.run(
        """
        from tests.integration.samples import Tally
        from tests.integration.objects.test_object_lifetime import use
        own, shared = Tally.remote(), Tally.remote()
        assert ray.get(use.remote(shared)) == 1
        print(own._info.object_id, shared._info.object_id)
        """
    )
    tally = Tally.remote()
    for object_id in map(int, made[0].split()):
        info = msgspec.structs.replace(tally._info, object_id=object_id)
        after: Handle[Any] = Handle(tally._ensemble_name, tally._ensemble, info)
        until(lambda: not still_exists(after))  # noqa: B023  # It is called at once.


def test_the_end_of_a_job_deletes_nothing_that_another_can_reach(drivers: Drivers, tmp_path: Path) -> None:
    """No receiver calls its handle before the job is killed, and the second job's handles are globals of a task."""
    of_this_job = Keeper.options(name="of another job", namespace="unnamed").remote()
    source = """
        import pickle, signal
        from tests.integration.samples import Tally
        from tests.integration.objects.test_object_lifetime import Keeper
        tallies = [Tally.remote() for _ in range(1 if is_detached else 4)]
        if is_detached:
            options = {"name": "detached", "namespace": "unnamed", "lifetime": "detached", "max_restarts": 1}
            ray.get(Keeper.options(**options, max_task_retries=-1).remote(tallies[0]).pid.remote())
        else:
            ray.get(ray.get_actor("of another job", namespace="unnamed").take.remote(tallies[0]))
            ray.get(ray.remote(num_cpus=0)(lambda: open(path, "wb").write(pickle.dumps(tallies[1]))).remote())
            concoord.Map.options(name="stored tallies").remote({"one": tallies[2]})
        print(*(each._info.object_id for each in tallies))
        signal.pause()
        """
    tally, path = Tally.remote(), tmp_path / "handle"
    jobs = [drivers.start(source, is_detached=each, path=str(path)) for each in (True, False)]
    infos = [msgspec.structs.replace(tally._info, object_id=int(each)) for job in jobs for each in job.line().split()]
    detached, elsewhere, _, _, own = (Handle[Any](tally._ensemble_name, tally._ensemble, info) for info in infos)
    for job in jobs:
        job.kill()
    until(lambda: not still_exists(own))
    keeper = ray.get_actor("detached", namespace="unnamed")
    os.kill(ray.get(keeper.pid.remote(), timeout=60), signal.SIGKILL)
    assert ray.get([keeper.use.remote(), of_this_job.use.remote()], timeout=60) == [1, 1]
    assert (pickle.loads(path.read_bytes()).increment(), concoord.get("stored tallies").get("one").increment()) == (
        1,
        1,
    )
    ray.kill(keeper)
    ray.get(of_this_job.drop.remote(), timeout=60)
    until(lambda: not still_exists(detached) and not still_exists(elsewhere))
    concoord.delete("stored tallies")
    concoord.delete(pickle.loads(path.read_bytes()))
