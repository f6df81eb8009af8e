"""``concoord.proxy`` stands in for its object."""

from __future__ import annotations

import abc
import asyncio
import collections
import copy
import functools
import gc
import inspect
import pickle
import weakref
from collections.abc import Awaitable, Callable, Iterable, Iterator, MutableMapping
from typing import Any

import numpy as np
import pandas as pd
import pytest

import concoord_ray as concoord
from concoord_ray import testing


@pytest.fixture(autouse=True, params=[False, True], ids=["running", "restarting"])
def local(request: pytest.FixtureRequest) -> Iterator[testing.LocalEnsemble]:
    with testing.local(restart_every_call=request.param) as ensemble:
        yield ensemble


class Backend(abc.ABC):
    @abc.abstractmethod
    def put(self, items: Iterable[int], *, more: Iterable[int] = ()) -> Backend: ...


class Store(Backend):
    unit = "kg"

    def __init__(self) -> None:
        self.items: list[int] = []
        self.limit = 3
        self.key = round_down
        self.exits: list[object] = []
        self._label = "new"
        self._filled = asyncio.Event()
        self.append = self.items.append
        self.closure = lambda item: self.items.append(item)  # noqa: PLW0108
        self.put_seven = functools.partial(self.put, [7])
        self.wait_too = self.wait

    def put(self, items: Iterable[int], *, more: Iterable[int] = ()) -> Store:
        """Add items."""
        self.items += [*items, *more]
        self._filled.set()
        return self

    async def wait(self) -> list[int]:
        await self._filled.wait()
        return self.items

    async def first(self, default: object) -> object:
        return self.items[0] if self.items else default

    @property
    def label(self) -> str:
        return self._label

    @label.setter
    def label(self, label: str) -> None:
        self._label = label.upper()

    @property
    def total(self) -> int:
        return sum(self.items)

    def __enter__(self) -> Store:
        return self

    def __exit__(self, kind: object, *_: object) -> bool:
        self.exits.append(kind)
        return kind is IndexError

    async def __aenter__(self) -> Store:
        return self

    async def __aexit__(self, kind: object, *_: object) -> None:
        self.exits.append(kind)


def round_down(number: float) -> int:
    return int(number)


SharedStore: Any = concoord.replicated(type("SharedStore", (Store,), {}))
Tally: Any = concoord.replicated(collections.Counter)


def new_store() -> Any:
    return concoord.proxy(SharedStore.remote(), Store)


def new_tally(text: str = "") -> Any:
    return concoord.proxy(Tally.remote(text), collections.Counter)


def test_a_proxy_is_an_instance_of_the_class_or_of_a_base() -> None:
    handle = SharedStore.remote()
    classes: list[Any] = [SharedStore, Store, Backend]
    assert all(isinstance(concoord.proxy(handle, cls), cls) for cls in classes)
    assert isinstance(concoord.proxy(Tally.remote(), MutableMapping[str, int]), MutableMapping)


@pytest.mark.parametrize("cls", [dict, Tally, type("Store", (), {})])
def test_another_class_is_refused(cls: type) -> None:
    with pytest.raises(TypeError, match=f"is not an instance of .*{cls.__name__}"):
        concoord.proxy(SharedStore.remote(), cls)


def test_only_one_object_of_a_users_class_has_a_proxy() -> None:
    with pytest.raises(TypeError, match="is a shipped object"):
        concoord.proxy(concoord.Map.remote(), concoord.Map)
    with pytest.raises(TypeError, match="pass the handle of a replicated object"):
        concoord.proxy(Store(), Store)
    family = SharedStore.options(name="stores").keyed()
    with pytest.raises(TypeError, match=r"proxy\(family\[key\], Store\)"):
        concoord.proxy(family, Store)
    store = concoord.proxy(family["a"], Store)
    store.limit = 5
    assert store.put([1]) is store
    assert [concoord.proxy(family[key], Store).limit for key in "ab"] == [5, 3]


def test_attributes_and_properties_are_read_and_assigned() -> None:
    store = new_store()
    store.limit += 1
    store.label = "old"
    store.items += [2, 3]
    store.added = None
    assert (store.limit, store.label, store.total, store.unit, store.added) == (4, "OLD", 5, "kg", None)
    assert store.key.__name__ == "round_down"
    del store.added
    assert not hasattr(store, "added")
    with pytest.raises(AttributeError, match=r"no setter|can't set"):
        store.total = 1


def test_a_new_proxy_of_an_old_handle_follows_an_upgrade() -> None:
    before: Any = concoord.replicated(type("Sized", (Store,), {"size": lambda _: 1}))
    after: Any = concoord.replicated(type("Sized", (Store,), {"size": property(lambda _: 2)}))
    handle = before.options(name="sized").remote()
    concoord.upgrade("sized", after)
    assert concoord.proxy(handle, after).size == 2


def test_results_are_copies() -> None:
    store = new_store()
    items = store.items
    items.append(1)
    assert store.items == []


@pytest.mark.parametrize("use", [getattr, delattr, lambda store, name: setattr(store, name, 1)])
def test_private_names_raise(use: Callable[[object, str], object]) -> None:
    store = new_store()
    with pytest.raises(AttributeError, match="only the public attributes of its Store, not '_label'"):
        use(store, "_label")
    assert store.label == "new"


def test_methods_that_the_instance_has_created_act_on_the_object() -> None:
    store = new_store()
    store.append(1)
    store.closure(2)
    store.put_seven()
    assert store.items == [1, 2, 7]


def test_methods_have_their_signatures() -> None:
    store = new_store()
    assert list(inspect.signature(store.put).parameters) == ["items", "more"]
    assert (store.put.__name__, store.put.__doc__) == ("put", "Add items.")
    assert [inspect.iscoroutinefunction(method) for method in (store.put, store.wait)] == [False, True]
    assert type(store).put is Store.put


@pytest.mark.parametrize("name", ["wait", "wait_too"])
def test_an_async_method_leaves_the_loop_running(local: testing.LocalEnsemble, name: str) -> None:
    store: Any = concoord.proxy(SharedStore.remote(), Backend)  # Only the subclass has async methods.

    async def main() -> Any:
        waiting = asyncio.create_task(getattr(store, name)())
        await asyncio.to_thread(local.wait_for_waiters)
        store.put([1])
        return await asyncio.wait_for(waiting, 60)

    assert asyncio.run(main()) == [1]


def test_generators_among_the_arguments_are_read_in_the_caller() -> None:
    store = new_store()
    store.put((item for item in (1, 2)), more=(item for item in (3,)))
    assert store.items == [1, 2, 3]


def test_a_sentinel_that_is_passed_as_a_default_comes_back_as_itself() -> None:
    missing = object()
    tally = new_tally("a")
    assert [tally.get("a", missing), tally.get("b", missing), tally.pop("b", missing)] == [1, missing, missing]
    assert asyncio.run(new_store().first(default=missing)) is missing


def test_the_error_of_compiled_code_shows_that_it_got_a_proxy() -> None:
    with pytest.raises(TypeError, match="CounterProxy"):
        dict.keys(new_tally())


def test_operators_work() -> None:
    tally = same = new_tally()
    assert not tally
    tally["a"] += 2
    tally += collections.Counter("b")
    assert tally is same
    assert tally
    assert tally == {"a": 2, "b": 1} == tally
    assert tally != {"a": 2}
    assert dict(tally - collections.Counter("a")) == {"a": 1, "b": 1}
    assert (len(tally), list(tally), "a" in tally, repr(tally)) == (2, ["a", "b"], True, "Counter({'a': 2, 'b': 1})")
    with pytest.raises(TypeError, match="unsupported operand"):
        tally + 1


def test_the_special_methods_of_other_protocols_work() -> None:
    frame = concoord.proxy(concoord.replicated(pd.DataFrame).remote({"a": [1, 2]}), pd.DataFrame)
    assert np.asarray(frame).tolist() == [[1], [2]]
    assert not hasattr(frame, "__dict__")


def test_proxies_compare_as_their_objects() -> None:
    assert new_tally("ab") == new_tally("ba") != new_tally("a")
    assert new_tally("a") + new_tally("ab") == {"a": 2, "b": 1}
    store = new_store()
    assert store
    assert {store} == {pickle.loads(pickle.dumps(store))} != {new_store()}


def test_with_blocks_work() -> None:
    store = new_store()
    with store as entered:
        entered.items[0]

    async def main() -> None:
        async with store as entered:
            assert entered is store

    asyncio.run(main())
    assert entered is store
    assert store.exits == [IndexError, None]


def test_a_proxy_keeps_an_unnamed_object_alive() -> None:
    store = pickle.loads(pickle.dumps(new_store()))
    gc.collect()
    assert store.put([1]).total == 1


def test_replicated_objects_pass_a_proxy_on_but_cannot_use_it() -> None:
    store = new_store()
    queue = concoord.Queue[Any].remote()
    queue.put(store)
    other = new_store()
    other.config = {"store": queue.get()}
    other.config["store"].put([1])
    with pytest.raises(TypeError, match="A replicated method cannot use 'items' of <proxy of"):
        store.put(new_tally())
    assert store.items == [1]


def test_an_objects_own_proxy_arrives_as_the_object() -> None:
    tally = new_tally("ab")
    tally.update(tally)
    assert tally == {"a": 2, "b": 2}
    family = Tally.options(name="tallies").keyed()
    first, second = (concoord.proxy(family[key], collections.Counter[str]) for key in "ab")
    first.update("a")
    first.update(first)
    assert first == {"a": 2}
    with pytest.raises(TypeError, match="cannot use 'items' of <proxy of"):
        second.update(first)
    store = new_store()
    store.config = {"store": store}
    assert store.config["store"] is store


@pytest.mark.parametrize("duplicate", [copy.copy, copy.deepcopy])
def test_a_copy_of_a_backend_is_the_backend_and_a_container_refuses(duplicate: Callable[[Any], Any]) -> None:
    store = new_store()
    assert duplicate(store) is store
    with pytest.raises(TypeError, match="would be the same container"):
        duplicate(new_tally())


def test_a_proxy_in_place_of_a_handle_is_refused() -> None:
    with pytest.raises(TypeError, match="Pass the handle"):
        concoord.delete(new_store())


def test_a_call_does_not_keep_its_proxy_alive() -> None:
    tally = new_tally("ab")
    assert len(tally) == 2
    reference = weakref.ref(tally)
    del tally
    assert reference() is None


def _passing_through(function: Any) -> Any:
    return functools.wraps(function)(lambda self: function(self))  # noqa: PLW0108


class Limiter:
    def acquire(self) -> Any:
        raise NotImplementedError

    def __call__(self) -> Any:
        raise NotImplementedError

    async def acquire_async(self) -> Any:
        raise NotImplementedError

    def __anext__(self) -> Any:
        raise NotImplementedError

    decorated = _passing_through(acquire_async)


class AsyncLimiter(Limiter):
    count = 0

    async def acquire(self) -> int:
        await asyncio.sleep(0)
        self.count += 1
        return self.count

    __call__ = acquire_async = decorated = __anext__ = acquire


def test_an_async_override_blocks_if_the_method_is_plain_in_the_given_class() -> None:
    cls: Any = concoord.replicated(type("Shared", (AsyncLimiter,), {"__module__": __name__}))
    handle = cls.remote()
    limiter = concoord.proxy(handle, Limiter)
    assert [limiter.acquire(), limiter(), pickle.loads(pickle.dumps(limiter)).acquire()] == [1, 2, 3]

    async def main() -> list[int]:
        subclass = concoord.proxy(handle, cls)
        return [
            await limiter.acquire_async(),
            await limiter.decorated(),
            await anext(limiter),
            await subclass.acquire(),
        ]

    assert asyncio.run(main()) == [4, 5, 6, 7]


class Directory(abc.ABC):
    @abc.abstractmethod
    def fetch(self) -> Awaitable[int]: ...


def test_an_async_method_is_awaited_unless_the_given_class_itself_has_a_plain_one() -> None:
    members = dict.fromkeys(("fetch", "register", "__call__"), AsyncLimiter.acquire)
    cls: Any = concoord.replicated(type("Shared", (Directory,), {"__module__": __name__, "count": 0, **members}))
    directory: Any = concoord.proxy(cls.remote(), Directory)

    async def main() -> list[int]:
        return [await directory.fetch(), await directory.register(), await directory()]

    assert asyncio.run(main()) == [1, 2, 3]
