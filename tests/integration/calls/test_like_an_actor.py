"""The same programs run on a Ray actor and on a replicated object, and their outcomes are compared.

A program gets the class to use, and returns what it saw. ``@alike`` states the outcome of both. ``@differs`` states
the two outcomes of a difference that has to stay, and the words by which ``docs/from-ray.md`` lists it.
"""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import time
import warnings
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import ray

import concoord_ray as concoord
from concoord_ray import Handle
from concoord_ray.api.objects.lookup import list_details
from concoord_ray.on_ray.caller.ensemble_connection import connection_to
from tests.integration.conftest import MakeEnsemble
from tests.integration.drivers import Drivers
from tests.integration.members import await_status, kill
from tests.integration.waiting import until
from tests.support.ray_private import id_of_actor, is_actor_dead, is_in_object_store

pytestmark = [pytest.mark.ray, pytest.mark.weekly]

WAIT_S = 60.0
#: Much longer than it takes to notice that a task has ended, or that a handle or a ref is gone.
NOTICED_S = 1.0
ROOM = 3


class OutOfStock(Exception):
    def __init__(self, item: str) -> None:
        super().__init__(item)
        self.item = item


class Shelf:
    """The methods that both classes have in common."""

    def __init__(self, *items: Any) -> None:
        self.items = list(items)

    def add(self, item: Any) -> None:
        self.items.append(item)

    def all(self) -> list[Any]:
        return self.items

    def pop(self) -> Any:
        return self.items.pop()

    def tally(self) -> dict[Any, int]:
        return {item: self.items.count(item) for item in self.items}

    def ask_last(self) -> None:
        self.items[-1].all.options().remote()

    def zeros(self, size: int) -> bytes:
        return bytes(size)

    def add_and_fail(self, item: str) -> None:
        self.items.append(item)
        raise OutOfStock(item)


class ActorShelf(Shelf):
    def __init__(self, *items: Any) -> None:
        super().__init__(*items)
        self.changed = asyncio.Condition()
        self.n_waiting = 0

    async def _when(self, is_ready: Callable[[], Any], act: Callable[[], Any]) -> Any:
        self.n_waiting += 1
        try:
            async with self.changed:
                await self.changed.wait_for(is_ready)
                self.changed.notify_all()
                return act()
        finally:
            self.n_waiting -= 1

    async def put(self, item: Any) -> None:
        await self._when(lambda: len(self.items) < ROOM, lambda: self.items.append(item))

    async def take(self) -> Any:
        return await self._when(lambda: self.items, lambda: self.items.pop(0))

    def waiting(self) -> int:
        return self.n_waiting


class ReplicatedShelf(ActorShelf):
    @concoord.acquires
    async def take_for_caller(self) -> Any:
        return await self.take()


class Kind(NamedTuple):
    """The classes that a program uses."""

    #: A shelf whose ``put`` and ``take`` wait.
    shelf: Any
    #: A shelf without methods that wait. As an actor it is not async, so that Ray promises an order.
    plain: Any
    #: The ensemble of a replicated class.
    ensemble: str = "default"
    #: Some programs call this at their most delicate moment.
    disturb: Callable[[], object] = lambda: None


ACTORS = Kind(ray.remote(num_cpus=0)(ActorShelf), ray.remote(num_cpus=0)(Shelf))
_replicated = concoord.replicated(determinism="ignore")(ReplicatedShelf)  # The check would warn of ``ask_last``.
REPLICATED = Kind(_replicated, _replicated.options(allow_out_of_order_execution=False))
Program = Callable[[Kind], Any]


class Case(NamedTuple):
    program: Program
    of_actor: Any
    of_replicated: Any
    documented_as: str = ""


CASES: list[Case] = []


def alike(outcome: Any) -> Callable[[Program], None]:
    return lambda program: CASES.append(Case(program, outcome, outcome))


def differs(*, actor: Any, replicated: Any, documented_as: str) -> Callable[[Program], None]:
    return lambda program: CASES.append(Case(program, actor, replicated, documented_as))


def get(ref: Any) -> Any:
    return ray.get(ref, timeout=WAIT_S)


def outcome(ref: Any) -> Any:
    """Return the value of a ref, or the name of its error."""
    try:
        return get(ref)
    except Exception as error:
        return type(getattr(error, "cause", error)).__name__


def in_task(function: Callable[..., Any], *args: Any, **options: Any) -> Any:
    return ray.remote(function).options(**options).remote(*args)


def pause() -> None:
    """Give whatever should not happen the time to happen."""
    time.sleep(NOTICED_S)


def waiting(shelf: Any) -> int:
    if not isinstance(shelf, Handle):
        return int(get(shelf.waiting.remote()))
    return sum(use.n_waiting for use in concoord.ps().used if use.object_id == shelf.concoord_reference()[1])


def death_of(shelf: Any) -> Callable[[], bool]:
    """Return a function that tells whether an object is gone, and that does not keep it alive."""
    if not isinstance(shelf, Handle):
        return is_actor_dead(shelf)
    weak: Any = Handle(shelf._ensemble_name, shelf._ensemble, shelf._info)
    return lambda: bool(outcome(weak.all.remote()) == "NoSuchObject")


def full(kind: Kind) -> Any:
    shelf = kind.shelf.remote()
    get([shelf.put.remote("old") for _ in range(ROOM)])
    return shelf


# Lifetimes.


def put_ten(shelf: Any) -> None:
    for item in range(10):
        shelf.put.remote(item)


@alike([list(range(10))] * 2)
def calls_outlive_their_task_and_the_last_task_of_a_worker(kind: Kind) -> Any:
    shelves = kind.shelf.remote(), kind.shelf.remote()
    get([in_task(put_ten, shelves[0]), ray.remote(max_calls=1)(put_ten).remote(shelves[1])])
    pause()
    return [sorted(get(shelf.take.remote()) for _ in range(10)) for shelf in shelves]


@alike(("first", "second"))
def a_task_returns_a_ref_or_passes_it_on(kind: Kind) -> Any:
    shelf = kind.shelf.remote()
    returned = get(in_task(lambda shelf: shelf.take.remote(), shelf))
    until(lambda: waiting(shelf) == 1)
    passed_on = get(in_task(lambda shelf: in_task(lambda item: item, shelf.take.remote()), shelf))
    pause()
    get([shelf.put.remote("first"), shelf.put.remote("second")])
    return tuple(sorted((outcome(returned), outcome(passed_on))))


@alike(["late"])
def a_call_whose_argument_is_not_ready_outlives_its_task(kind: Kind) -> Any:
    source, shelf = kind.shelf.remote(), kind.plain.remote()
    late = source.take.remote()
    get(in_task(lambda shelf, refs: shelf.add.remote(refs[0]) and None, shelf, [late]))
    pause()
    get(source.put.remote("late"))
    return until(lambda: get(shelf.all.remote()))


@alike([[], [], []])
def a_ref_keeps_the_object_in_its_value_alive_until_it_is_dropped(kind: Kind) -> Any:
    def pop(box: Any) -> Any:
        return box.pop.remote()

    def returned_by(call: Callable[[Any], Any]) -> Any:
        box, inner = kind.plain.remote(), kind.plain.remote()
        deaths.append(death_of(inner))
        get(box.add.remote(inner))
        ref = call(box)
        ray.wait([ref], timeout=WAIT_S)
        return ref

    def read_later(inner: Any) -> Any:
        pause()
        return get(inner.all.remote())

    deaths: list[Callable[[], bool]] = []
    # A driver's first ref of a method, a later one, and a task's ref are made in different ways.
    refs = [returned_by(pop), returned_by(pop), returned_by(lambda box: get(in_task(pop, box)))]
    pause()
    reading = [in_task(read_later, refs.pop()) for _ in range(3)]
    seen = [outcome(ref) for ref in reading]
    del reading
    gc.collect()
    for is_dead in deaths:
        until(is_dead)
    return seen


@alike(([True] * 3, [1 << 20] * 6))
def large_results_are_in_the_object_store(kind: Kind) -> Any:
    shelf = kind.plain.remote()
    assert get(shelf.zeros.remote(1)) == b"\0"
    refs = [shelf.zeros.remote(1 << 20)]
    ray.wait(refs, timeout=WAIT_S)
    refs += [shelf.zeros.remote(1 << 20), get(in_task(lambda shelf: shelf.zeros.remote(1 << 20), shelf))]
    direct = get(in_task(lambda *values: list(map(len, values)), *refs))
    nested = get(in_task(lambda refs: list(map(len, get(refs))), refs))
    return [is_in_object_store(ref) for ref in refs], direct + nested


@alike(ROOM + 1)
def a_waiting_call_of_a_process_that_is_killed(kind: Kind) -> Any:
    def put(shelf: Any) -> int:
        shelf.put.remote("new")
        return os.getpid()

    shelf: Any = full(kind) if kind is ACTORS else concoord.Queue.remote(ROOM)
    if kind is not ACTORS:
        get([shelf.put.remote("old") for _ in range(ROOM)])
    pid = get(in_task(put, shelf))
    until(lambda: waiting(shelf) == 1)
    os.kill(pid, signal.SIGKILL)
    until(lambda: kind is ACTORS or not waiting(shelf))
    get(shelf.take.remote() if kind is ACTORS else shelf.get.remote())
    until(lambda: not waiting(shelf))
    return 1 + (len(get(shelf.all.remote())) if kind is ACTORS else shelf.qsize())


@differs(actor="item", replicated="CallCancelled", documented_as="would make the task the holder")
def the_returned_ref_of_a_call_that_would_hold_something(kind: Kind) -> Any:
    if kind is ACTORS:
        queue, method = kind.shelf.remote(), "take"
    else:
        queue, method = concoord.WorkQueue.remote(), "receive"
    ref = get(in_task(lambda queue: getattr(queue, method).remote(), queue))
    ray.wait([ref], timeout=NOTICED_S if kind is ACTORS else WAIT_S)
    get(queue.put.remote("item"))
    return outcome(ref)


NIGHTLY = """
import signal
from tests.integration.calls.test_like_an_actor import ACTORS, REPLICATED, identify
plain = ACTORS.plain if is_actor else REPLICATED.plain.options(ensemble=ensemble)
own = plain.remote()
if is_stopped:
    user = ACTORS.plain.remote(own)
    ray.get(user.all.remote())
else:
    ray.get(ray.remote(num_cpus=0)(lambda: ray.get(own.add.remote("row"))).remote())
seen = plain.options(name=f"seen {is_stopped}", namespace="nightly", lifetime="non_detached").remote()
ray.get(seen.add.remote("row"))
print(identify(own), identify(seen))
if is_stopped:
    signal.pause()
"""


def identify(shelf: Any) -> Any:
    return shelf.concoord_info().object_id if isinstance(shelf, Handle) else id_of_actor(shelf)


def is_gone(kind: Kind, known_as: str) -> bool:
    if kind is ACTORS:
        return is_actor_dead(known_as)()
    return int(known_as) not in [each.object_id for each in list_details(kind.ensemble)]


@alike(([False] * 2, [True] * 4))
def what_a_job_makes_for_itself_ends_with_it(kind: Kind) -> Any:
    """One job has a handle as a global of a task. The other passes it to an actor, and is stopped. Both have a name."""
    with Drivers(ray.get_runtime_context().gcs_address) as drivers:
        ending, stopped = (
            drivers.start(NIGHTLY, is_actor=kind is ACTORS, ensemble=kind.ensemble, is_stopped=each)
            for each in (False, True)
        )
        made = [*ending.line().split(), *stopped.line().split()]
        ending.finish()
        until(lambda: is_gone(kind, made[1]))
        while_running = [is_gone(kind, each) for each in made[2:]]
        kind.disturb()
        stopped.end(signal.SIGTERM)
        return while_running, [until(partial(is_gone, kind, each)) for each in made]


@alike((["row"], True))
def a_name_that_is_not_detached_ends_with_the_process_that_created_it(kind: Kind) -> Any:
    def create(plain: Any) -> Any:
        seen = plain.options(name="of a task", lifetime="non_detached").remote("row")
        return seen, os.getpid()

    seen, pid = get(in_task(create, kind.plain))
    kind.disturb()
    time.sleep(2 * NOTICED_S)  # The worker is idle by now, and no gateway watches it.
    items = get(seen.all.remote())
    os.kill(pid, signal.SIGKILL)
    return items, until(partial(is_gone, kind, str(identify(seen))))


# Handles of actors.


@alike(({"a": 3, "b": 2}, [["a"], ["b"]], True, True))
def the_handle_of_an_actor_is_an_argument_an_attribute_a_key_and_a_result(kind: Kind) -> Any:
    first, second = ACTORS.plain.remote("a"), ACTORS.plain.remote("b")
    shelf = kind.plain.remote(first, second)
    get([shelf.add.remote(ray.put(first)), in_task(lambda shelf, each: get(shelf.add.remote(each)), shelf, second)])
    kind.disturb()
    get(shelf.add.remote(get(shelf.all.remote())[0]))
    tally = get(shelf.tally.remote())
    in_a_task = get(in_task(lambda tally: [get(each.all.remote()) for each in tally], shelf.tally.remote()))
    counts = {get(each.all.remote())[0]: count for each, count in tally.items()}
    return counts, in_a_task, list(tally) == [first, second], isinstance(tally.popitem()[0], ray.actor.ActorHandle)


@alike(("ActorDiedError", "beside"))
def the_handle_of_a_dead_actor_fails_only_when_it_is_called(kind: Kind) -> Any:
    server = ACTORS.plain.remote()
    shelf = kind.plain.remote(server, "beside")
    get([server.all.remote(), shelf.all.remote()])
    ray.kill(server)
    until(is_actor_dead(server))
    kind.disturb()
    found, beside = get(shelf.all.remote())
    return outcome(found.all.remote()), beside


@alike(None)
def a_method_calls_an_actor(kind: Kind) -> Any:
    server = ACTORS.plain.remote()
    return outcome(kind.plain.remote(server).ask_last.remote())


@differs(actor=[[]] * 3, replicated=["ActorDiedError"] * 3, documented_as="does not keep its actor alive")
def the_last_handle_of_an_actor_is_a_stored_one(kind: Kind) -> Any:
    servers = [ACTORS.plain.remote() for _ in range(3)]
    shelf = kind.plain.remote(servers[0])
    get(shelf.add.remote(ray.put(servers[1])))
    get(in_task(lambda shelf, server: get(shelf.add.remote(server)), shelf, servers[2]))
    found, deaths = get(shelf.all.remote()), list(map(is_actor_dead, servers))
    del servers
    pause() if kind is ACTORS else until(lambda: all(is_dead() for is_dead in deaths))
    return [outcome(each.all.remote()) for each in found]


# Order.


@alike([list(range(50))] * 2)
def the_calls_of_one_caller_run_in_order(kind: Kind) -> Any:
    def fill(shelf: Any) -> Any:
        for item in range(50):
            shelf.add.remote(item)
        return get(shelf.all.remote())

    return [fill(kind.plain.remote()), get(in_task(fill, kind.plain.remote()))]


@alike(["first", "second"])
def a_call_whose_argument_is_not_ready_holds_back_later_ones(kind: Kind) -> Any:
    source, shelf = kind.shelf.remote(), kind.plain.remote()
    refs = [shelf.add.remote(source.take.remote()), shelf.add.remote("second")]
    ray.wait(refs, timeout=NOTICED_S)
    get([source.put.remote("first"), *refs])
    return get(shelf.all.remote())


# Cancellation.


@alike(("TaskCancelledError", ["item"]))
def the_driver_cancels_a_call_that_a_task_has_made(kind: Kind) -> Any:
    shelf = kind.shelf.remote()
    ref = get(in_task(lambda shelf: shelf.take.remote(), shelf))
    until(lambda: waiting(shelf) == 1)
    ray.cancel(ref)
    until(lambda: not waiting(shelf))
    get(shelf.put.remote("item"))
    return outcome(ref), get(shelf.all.remote())


@alike(("TaskCancelledError", ["item"]))
def cancelling_a_task_cancels_the_call_that_it_waits_for(kind: Kind) -> Any:
    shelf = kind.shelf.remote()
    task = in_task(lambda shelf: shelf.take() if isinstance(shelf, Handle) else get(shelf.take.remote()), shelf)
    until(lambda: waiting(shelf) == 1)
    ray.cancel(task)
    until(lambda: not waiting(shelf))
    get(shelf.put.remote("item"))
    return outcome(task), get(shelf.all.remote())


@alike((True, "item"))
def a_timeout_of_ray_get_cancels_nothing(kind: Kind) -> Any:
    shelf = kind.shelf.remote()
    ref = shelf.take.remote()
    with pytest.raises(ray.exceptions.GetTimeoutError):
        ray.get(ref, timeout=0.1)
    is_waiting = until(lambda: waiting(shelf) == 1)
    shelf.put.remote("item")
    return is_waiting, outcome(ref)


@differs(actor=[], replicated=["item"], documented_as="dropping its last `ObjectRef`")
def a_dropped_ref_of_a_call_that_takes_something(kind: Kind) -> Any:
    shelf = kind.shelf.remote()
    ref = shelf.take.remote() if kind is ACTORS else shelf.take_for_caller.remote()
    until(lambda: waiting(shelf) == 1)
    del ref
    until(lambda: kind is ACTORS or not waiting(shelf))
    get(shelf.put.remote("item"))
    until(lambda: not waiting(shelf))
    return get(shelf.all.remote())


# Errors.


@alike(("nail", True, "OutOfStock", "OutOfStock", ["nail"]))
def an_error_keeps_its_type_and_the_changes_before_it_and_fails_dependent_calls(kind: Kind) -> Any:
    shelf = kind.plain.remote()
    ref = shelf.add_and_fail.remote("nail")
    with pytest.raises(OutOfStock) as raised:
        get(ref)
    dependent = outcome(shelf.add.remote(ref)), outcome(in_task(lambda value: value, ref))
    return raised.value.item, isinstance(raised.value, ray.exceptions.RayTaskError), *dependent, get(shelf.all.remote())


@differs(actor="raised at once", replicated="TypeError", documented_as="wrong arguments")
def a_call_with_wrong_arguments(kind: Kind) -> Any:
    shelf = kind.plain.remote()
    try:
        ref = shelf.add.remote()
    except TypeError:
        return "raised at once"
    return outcome(ref)


@differs(actor="ActorDiedError", replicated="NoSuchObject", documented_as="`ActorDiedError`")
def a_call_that_waits_while_its_object_is_killed(kind: Kind) -> Any:
    shelf = kind.shelf.remote()
    ref = shelf.take.remote()
    until(lambda: waiting(shelf) == 1)
    ray.kill(shelf) if kind is ACTORS else concoord.delete(shelf)
    return outcome(ref)


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.program.__name__)
def test_outcome(case: Case, ensemble: concoord.Ensemble, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("concoord_ray.on_ray.ray_private.refs_without_tasks._HANDOVER_S", 0.0)
    connection_to(ensemble.name).is_taskless.clear()  # As in a new driver.
    assert (case.program(ACTORS), case.program(REPLICATED)) == (case.of_actor, case.of_replicated)
    page = (Path(__file__).parents[3] / "docs" / "from-ray.md").read_text()
    assert case.documented_as in " ".join(page.split())


def test_outcomes_during_a_change_of_leader(own_ensemble: MakeEnsemble) -> None:
    ensemble = own_ensemble(acceptors=1, replicas=2)

    def kill_leader() -> None:
        kill(await_status(ensemble.name, lambda status: status.is_ready).leader)

    plain = REPLICATED.plain.options(ensemble=ensemble.name)
    cases = [case for case in CASES if "disturb" in case.program.__code__.co_names]
    outcomes = [case.program(Kind(plain, plain, ensemble.name, kill_leader)) for case in cases]
    assert outcomes == [case.of_replicated for case in cases] != []


def test_handles_of_actors_in_the_shipped_objects(ensemble: concoord.Ensemble, drivers: Drivers) -> None:
    """Ray's own handle of an ended job cannot even be unpickled."""
    server = ACTORS.plain.remote("here")
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        servers = concoord.Map.options(name="servers").remote({server: [server.all]})
        ((found, (method,)),) = servers.items()
        concoord.Map.options(name="servers", get_if_exists=True).remote({found: [server.all]})
    assert get([found.all.remote(), method.remote()]) == [["here"]] * 2
    queue = concoord.Queue.remote()
    for each in (server, found):
        queue.put.options(idempotency_key="once")(each)
    assert (queue.qsize(), asyncio.run(queue.get.aio())) == (1, server)
    source = """
        from tests.support.ray_private import id_of_actor
        own = ray.remote(num_cpus=0)(type("Own", (), {"all": lambda self: []})).remote()
        concoord.get("servers").set("ended", own)
        print(id_of_actor(own))
        ray.shutdown()
        ray.init(address=address)
        try:
            concoord.get("servers").set("stale", own)
        except TypeError as error:
            print(error)
        """
    known_as, error = drivers.run(source, address=ray.get_runtime_context().gcs_address)
    assert "from before ray.shutdown()" in error
    until(is_actor_dead(known_as))
    ended = dict(servers.items())["ended"]
    assert outcome(ended.all.remote()) == "ActorDiedError"
    assert servers.remove_if_same("ended", ended)
    concoord.delete(servers)
