"""The first half of each scene, with its classes."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import contextvars
import dataclasses
import functools
import importlib.util
import os
import sys
import threading
import time
import weakref
from collections.abc import Callable
from fractions import Fraction
from types import SimpleNamespace
from typing import Any

import numpy as np
import ray
from ray import cancel, kill

import concoord_ray as concoord
from concoord_ray import CallTimeout, objects
from concoord_ray.cli.classic import samples
from concoord_ray.cli.classic.endpoints import Endpoints
from concoord_ray.protocol import tags
from concoord_ray.protocol.callers import JobEnvironment
from concoord_ray.protocol.commands import ClaimCalls
from concoord_ray.protocol.outgoing import Grounds
from concoord_ray.runtime.context import CallContext
from concoord_ray.runtime.coroutines import Vanished
from concoord_ray.runtime.pickling.values.opaque_values import OpaqueValue
from concoord_ray.runtime.waiting import PARKED
from concoord_ray.testing import LocalEnsemble
from tests.formats.scenes.stage import replica
from tests.integration.waiting import until

#: This variable of the environment is set while the first halves run.
IS_WRITING = "CONCOORD_WRITES_SCENES"
Beginning = Callable[[LocalEnsemble], Any]
SCENES: dict[str, Beginning] = {}


def scene(begin: Beginning) -> Beginning:
    SCENES[begin.__name__] = begin
    return begin


def create(cls: Any, *args: Any, **options: Any) -> Any:
    """Create an object. By default it has the name of its class."""
    replicated: Any = cls if hasattr(cls, "options") else concoord.replicated(cls)
    return replicated.options(**{"name": cls.__name__} | options).remote(*args)


class WithTasks:
    tasks: dict[str, Any]

    def start(self, **awaitables: Any) -> None:
        self.tasks = {name: asyncio.ensure_future(each) for name, each in awaitables.items()}

    def outcomes(self) -> dict[str, Any]:
        """Return the result, or the class of the error, of each task that has ended."""
        ended = {name: task for name, task in self.tasks.items() if task.done()}
        return {name: type(task.exception()) if task.exception() else task.result() for name, task in ended.items()}


def square(n: int) -> tuple[int, str]:
    """Return the square, and the half that has computed it. From 2 on, the first half never gets a result."""
    if IS_WRITING in os.environ and n >= 2:
        time.sleep(3600)
    return n * n, "first" if IS_WRITING in os.environ else "second"


class Squarer:
    def __call__(self, n: int) -> tuple[int, str]:
        return square(n)

    def square(self, n: int) -> tuple[int, str]:
        return square(n)


def name_of(handle: Any) -> Any:
    square(2)
    return handle.name


square_task: Any = ray.remote(square)
name_task: Any = ray.remote(name_of)
failing_task: Any = ray.remote(lambda: 1 / 0)
SquarerActor: Any = ray.remote(max_restarts=-1)(Squarer)


class Foreman(WithTasks):
    async def begin(self, handle: Any) -> None:
        self.square = square_task.options(num_cpus=0)
        self.finished = self.square.remote(1)
        await self.finished
        try:
            await failing_task.remote()
        except ZeroDivisionError as error:
            self.error = error
        self.unwanted = self.square.remote(5)
        self.actor = SquarerActor.remote()
        self.start(task=self.square.remote(2), name=name_task.remote(handle))

    def hire(self) -> Any:
        return SquarerActor.remote()

    async def end(self) -> list[Any]:
        of_actor = await self.actor.square.remote(3)
        cancel(self.unwanted)
        kill(self.actor)
        return [await self.finished, await self.square.remote(4), of_actor, isinstance(self.error, ZeroDivisionError)]


@scene
def calls_of_ray(_: LocalEnsemble) -> None:
    foreman, original = create(Foreman), create(concoord.Counter)
    foreman.begin(original)
    foreman.hire.options(idempotency_key="kept").remote()
    object_id, machine = foreman.concoord_info().object_id, replica().machine
    with replica()._executing():  # As ``restore`` does for a copy.
        machine.effects.outgoing.rename_self(machine.objects.record(object_id), original.concoord_info().object_id)


class Mover(WithTasks):
    async def begin(self) -> None:
        self.start(task=square_task.remote(2))

    def call_again(self) -> None:
        square_task.remote(3)


@scene
def calls_of_a_former_job(_: LocalEnsemble) -> None:
    mover = create(Mover)
    mover.begin()
    environment = JobEnvironment("other", has_files=False, cluster="local")
    claim = ClaimCalls(mover.concoord_info().object_id, Grounds.FORCED_UPGRADE, "local/2", environment)
    assert replica().client.call(claim)
    mover.call_again()


def count_done(name: str) -> int:
    table = replica().machine.objects
    return int(table.record(table.find(name).object_id).instance.progress.n_done)


def run_map(name: str) -> dict[Any, Any]:
    if name == "pool":
        return concoord.durable_map(Squarer, range(6), name=name, max_in_flight=1, key=str)
    return concoord.durable_map(square, range(20), name=name, chunksize=2)


@scene
def maps(_: LocalEnsemble) -> None:
    def run_until_the_end_of_the_scene(name: str) -> None:
        with contextlib.suppress(concoord.ConcoordError):
            run_map(name)

    for name in ("tasks", "pool"):
        threading.Thread(target=run_until_the_end_of_the_scene, args=(name,), daemon=True).start()
    until(lambda: len(concoord.list_objects()) == 2)
    until(lambda: count_done("tasks") == count_done("pool") == 2)


class Desk:
    def __init__(self) -> None:
        self.papers: list[Any] = []

    async def file(self, *papers: Any) -> int:
        await asyncio.sleep(10)
        self.papers += papers
        return len(self.papers)

    async def papers_and_count(self) -> list[Any]:
        first, value, (ref,), counter = self.papers
        return [first, value, isinstance(ref, ray.ObjectRef), await counter.increment.remote()]


@scene
def queued_calls(ensemble: LocalEnsemble) -> Any:
    desk, counter = create(Desk, max_concurrency=1), create(concoord.Counter)
    ref = counter.increment.remote()
    refs = [desk.file.options(idempotency_key="first").remote("first"), desk.file.remote(ref, [ref], counter)]
    refs.append(desk.file.options(idempotency_key="last").remote())
    ensemble.wait_for_waiters(3)
    return refs


@scene
def shipped_objects(_: LocalEnsemble) -> Any:
    create(Endpoints).add("192.0.2.1", 14000, "bank")
    create(samples.JobManager).schedule(samples.Job("build", 7))
    create(samples.MeshMembership).add_group("mesh", 3)
    queue, lock, watched = create(concoord.Queue), create(concoord.Lock), create(concoord.Map)
    queue.put_many([Fraction(1, 3), lambda: "called"])
    reference = create(concoord.AtomicReference, Fraction(1, 7))
    reference.get_and_set.options(idempotency_key="kept")(None)
    lock.acquire()
    refs = [lock.acquire.remote()]
    lock.inspect()
    create(Shelf, lock.inspect())
    version = watched.version()
    refs += [watched.changes.remote(version) for _ in range(510)]  # More than one turn wakes.
    watched.set("key", 1)
    return refs


@scene
def priorities(_: LocalEnsemble) -> None:
    create(concoord.PriorityQueue).put_many([(number % 7, number) for number in range(1100)])  # More than one block.
    work = create(concoord.WorkQueue)
    for priority in (2, -1, 5):
        work.put(priority, priority=priority)


class Toolbox:
    """Has each shipped class as a plain attribute."""

    def __init__(self, classes: dict[str, Any]) -> None:
        with_number = "Barrier", "CountDownLatch", "RateLimiter"
        self.tools = {name: cls(2) if name in with_number else cls() for name, cls in classes.items()}

    def changed(self) -> list[str]:
        new = Toolbox({name: type(tool) for name, tool in self.tools.items()}).tools
        return [
            name
            for name, tool in self.tools.items()
            if repr(tool).split(" at 0x")[0] != repr(new[name]).split(" at 0x")[0]
        ]


@scene
def shipped_attributes(_: LocalEnsemble) -> None:
    create(Toolbox, objects.PLAIN)


class Shelf:
    def __init__(self, value: Any) -> None:
        self.value = value

    def get(self) -> Any:
        return self.value


@scene
def public_names(_: LocalEnsemble) -> None:
    names = {name: getattr(concoord, name) for name in concoord.__all__}
    create(Shelf, names)
    create(Shelf, [CallTimeout("late"), concoord.ItemsFailed("some", {1: "why"}, {2: 4})], name="errors")


class Countdown:
    def __init__(self) -> None:
        self.n = 0

    def __iter__(self) -> Countdown:
        self.n = 3
        return self

    def __next__(self) -> int:
        self.n -= 1
        return self.n


class Recent(collections.deque[int]):
    def __init__(self, label: str) -> None:
        super().__init__([1, 2], 2)
        self.label = label


class Record(dict[str, int]):
    def __init__(self) -> None:
        self.__dict__ = self


@functools.singledispatch
def kind_of(_: Any) -> str:
    return "other"


kind_of.register(int, lambda _: "number")


@contextlib.contextmanager
def ignoring(kind: type[Exception]) -> Any:
    with contextlib.suppress(kind):
        yield


@concoord.replicated(determinism="ignore")
class Values:
    """Values that pickle alone would not bring back as they were."""

    def __init__(self) -> None:
        self.items, self.line, self.octets = [1, 2, 3], collections.deque([1, 2, 3]), bytearray(b"abc")
        self.iterators: list[Any] = [iter(self.items), iter(self.line), reversed(self.octets), enumerate(Countdown())]
        for iterator in self.iterators:
            next(iterator)
        self.recent, self.error, self.record = Recent("recent"), KeyError(), Record()
        self.error.__cause__ = ValueError("cause")
        self.shelf, self.namespace = Shelf(1), SimpleNamespace(value=1)
        self.dicts = [vars(self.shelf), vars(self.namespace)]
        self.weak = weakref.ref(self.shelf)
        self.missing = dataclasses.MISSING

    @functools.cached_property
    def size(self) -> int:
        return len(self.items)

    @ignoring(KeyError)
    def _fail(self) -> None:
        raise KeyError

    def check(self) -> dict[str, Any]:
        self._fail()
        self.items[1] = self.octets[1] = self.record["value"] = self.shelf.value = self.namespace.value = 9
        self.recent.append(3)
        return {
            "iterators": [next(iterator) for iterator in self.iterators],
            "subclasses": [list(self.recent), self.recent.label, str(self.error.__cause__)],
            "dicts": [*self.dicts, dict(vars(self.record))],
            "identities": [self.weak() is self.shelf, self.missing is dataclasses.MISSING],
            "functions": [self.size, kind_of(1), kind_of("")],
        }


@scene
def values(_: LocalEnsemble) -> None:
    create(Values)


class Labelled(np.ndarray[Any, Any]):
    label: str


class Arrays:
    def __init__(self) -> None:
        self.table = np.asfortranarray(np.arange(6, dtype="int16").reshape(2, 3))
        self.view = self.table[1, ::-2].view(Labelled)
        self.view.label = "view"
        self.view.flags.writeable = False

    def check(self) -> list[Any]:
        self.table += 10
        return [self.table.tolist(), self.table.strides, self.view.tolist(), self.view.flags.writeable, self.view.label]


@scene
def arrays(_: LocalEnsemble) -> None:
    create(Arrays)


class Tensors:
    def __init__(self) -> None:
        torch = importlib.import_module("torch")
        self.whole = torch.arange(4)
        self.view = self.whole[2:]
        self.computed = torch.ones(1, requires_grad=True) * 2

    def check(self) -> list[Any]:
        self.whole += 10
        return [self.view.tolist(), self.computed.tolist(), self.computed.is_leaf]


if importlib.util.find_spec("torch"):

    @scene
    def tensors(_: LocalEnsemble) -> None:
        create(Tensors)


@concoord.replicated(determinism="ignore")
class Annotated:
    def __init__(self) -> None:
        names = {"__name__": __name__}
        exec("type Tree[T] = T | list[Tree[T]]", names)
        self.alias: Any = names["Tree"]

    def parts(self) -> str:
        return str(self.alias.__value__.__args__)


if sys.version_info >= (3, 12) and "type_alias" in tags._by_tag:  # 1.0.0rc1 cannot save one.

    @scene
    def type_aliases(_: LocalEnsemble) -> None:
        create(Annotated)


USER = contextvars.ContextVar("user", default="nobody")


class Variables(WithTasks):
    def __init__(self) -> None:
        self.own = contextvars.ContextVar("own", default=0)

    async def begin(self) -> None:
        self.start(task=self._run())

    async def _run(self) -> list[Any]:
        self.used = USER.set("Ann")
        USER.reset(self.used)
        token = USER.set("Bob")
        self.own.set(1)
        with np.printoptions(precision=3):
            await asyncio.sleep(10)
            seen = [USER.get(), self.own.get(), np.get_printoptions()["precision"]]
        USER.reset(token)
        return [*seen, USER.get()]


@scene
def context_variables(_: LocalEnsemble) -> None:
    create(Variables).begin()


class Careless(WithTasks):
    """Leaves to the event loop what cannot be pickled."""

    async def begin(self) -> None:
        loop = asyncio.get_running_loop()
        unpicklable = (n for n in range(3))
        promised, done = loop.create_future(), loop.create_future()
        loop.call_later(10, promised.set_result, unpicklable)
        done.set_result(unpicklable)
        self.start(promised=promised, gathered=asyncio.gather(done, asyncio.sleep(10)), sleeper=asyncio.sleep(20))
        self.tasks["sleeper"].add_done_callback(functools.partial(print, unpicklable))


@scene
def lost_values(_: LocalEnsemble) -> None:
    create(Careless).begin()


@concoord.replicated(determinism="ignore")
class Leftovers:
    """Has values of the package that only rare histories leave in a state, such as a move to another Python."""

    def __init__(self) -> None:
        effects: Any = None
        self.values = [Vanished(), PARKED, CallContext(effects, 0, 0, "", 0)]

    def kinds(self) -> list[type]:
        return list(map(type, self.values))

    def opened_item(self) -> Any:
        return [OpaqueValue(None, ("item",))]


@scene
def leftovers(_: LocalEnsemble) -> None:
    create(Leftovers).opened_item.options(idempotency_key="kept")()


class Bell:
    def __init__(self) -> None:
        self.callback = self._ring

    def _ring(self) -> None:
        pass


class SilentBell:
    callback: Any

    def press(self) -> None:
        self.callback()


@scene
def removed_method(_: LocalEnsemble) -> None:
    concoord.upgrade(create(Bell), SilentBell, check=False)


class Tariffs:
    """A snapshot has a digest of each variable, by which an upgrade tells whether a method has changed that."""

    plain: Any = {"numbers": [1, 2.5, 1 << 70, None, True], "texts": ("a", b"b", "c" * 5000), "set": {1, 2}}  # noqa: RUF012
    others: Any = [Fraction(1, 3), SimpleNamespace(a=1), collections.deque([1]), np.arange(3), list(range(5000))]  # noqa: RUF012


@scene
def class_attributes(_: LocalEnsemble) -> None:
    create(Tariffs)


class Account:
    def __init__(self) -> None:
        self.balance = 100

    def deposit(self, amount: int) -> int:
        self.balance += amount
        return self.balance

    @concoord.readonly
    def get(self, _currencies: list[str]) -> int:
        return self.balance


@scene
def account_after_a_read(_: LocalEnsemble) -> None:
    """1.0.0rc1 saves this object's ``__dict__`` as a shared one."""
    create(Account).get(["EUR"])


@scene
def account_after_a_restart(ensemble: LocalEnsemble) -> None:
    """Under Python 3.13, 1.0.0rc1 has loaded that wrongly, and loses deposits. The shelf has its answers."""
    account = create(Account)
    account.get(["EUR"])
    ensemble.restart()
    create(Shelf, [account.deposit(10) for _ in range(100)])


@scene
def stored_proxy(_: LocalEnsemble) -> None:
    create(Shelf, concoord.proxy(create(collections.deque, [1]), collections.deque))


class Taker(WithTasks):
    async def begin(self, queue: Any) -> None:
        self.start(read=queue.get.remote(), dropped=queue.get.remote())
        await asyncio.wait(self.tasks.values(), timeout=1)

    def end(self) -> Any:
        return vars(self).pop("tasks")["read"].result()


@scene
def unread_items(ensemble: LocalEnsemble) -> None:
    queue = create(concoord.Queue)
    create(Taker).begin(queue)
    queue.put_many([1, 2])
    ensemble.advance(1)
