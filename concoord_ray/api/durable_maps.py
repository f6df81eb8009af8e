"""``durable_map``: the caller's side. ``map_object`` has the replicated class, and ``map_workers`` runs the items."""

from __future__ import annotations

import functools
import importlib.util
import inspect
import os
import pickle
import reprlib
import sys
import uuid
from collections.abc import Callable, Hashable, Iterable, Iterator
from itertools import islice
from numbers import Integral, Real
from pathlib import Path
from typing import Any, TypeVar

import ray

from concoord_ray.api import map_workers
from concoord_ray.api.decorator import replicated
from concoord_ray.api.ensemble import attach_or_init
from concoord_ray.api.lookup import get
from concoord_ray.api.map_progress import ProgressDisplay
from concoord_ray.api.names import ensembles_in
from concoord_ray.api.upgrading import upgrade
from concoord_ray.client_on_ray.ensemble_connection import stand_in
from concoord_ray.errors import ItemsFailed, NoSuchObject, ObjectExists, UnreadableValue
from concoord_ray.pickling.fingerprints import ExactHasher, NoFingerprint, qualified_name
from concoord_ray.pickling.ray_tasks import is_task_of_ray, task_parts
from concoord_ray.pickling.sampled_walk import hash_tokens

Item = TypeVar("Item", bound=Hashable)

#: The name under which ``map_object`` is loaded. Outside of this package its class is a user's in every respect.
_OBJECT_MODULE = "concoord_durable_map"
_CLASS_NAME = "DurableMap"
#: How often a caller fetches the outcomes so far.
_POLL_S = 0.5
#: One call adds at most this many chunks, since it may start them all.
_CHUNKS_PER_PAGE = 2000
#: A hasher remembers all that it has read, so it serves only so many items.
_ITEMS_PER_HASHER = 1000
#: An object may have only so many unfinished calls, and a pool needs two for each chunk in flight.
_MOST_IN_FLIGHT = 50_000
#: The options by which a call may wait for ever in Ray's queue.
_RESOURCES = ("num_cpus", "num_gpus", "memory", "resources", "accelerator_type", "label_selector")
#: The options that ``map_workers`` obeys itself, or that are about the user's function and not about its chunks.
_NOT_FOR_CHUNKS = ("retry_exceptions", "num_returns", "max_concurrency", "concurrency_groups")
#: Ray's default for ``max_retries``.
_CRASH_RETRIES = 3


def durable_map(
    function: Any,
    items: Iterable[Item],
    *,
    name: str,
    max_in_flight: int | None = None,
    retries: int = 0,
    timeout: float | None = None,
    chunksize: int = 1,
) -> dict[Item, Any]:
    """Return ``{item: function(item)}``, computed on Ray by a replicated object with this ``name``.

    The work goes on if this process dies. A later call with the same name skips the items that are done, and waits for
    those that are running. It runs all others with its own function and environment. ``concoord.delete(name)`` stops
    the work, and forgets the results. An item may run twice if its process or its cluster is lost.

    ``function`` is a function or a Ray task. It may also be a class, with or without ``@ray.remote``, or a
    ``functools.partial`` of one: then up to ``max_in_flight`` actors each have an instance, and call it with the items.
    Items have to be hashable, and are known by their value. Results are kept in the replicas' memory.

    One call of Ray runs ``chunksize`` items, and ``max_in_flight`` such calls are under way at once: by default as many
    as the cluster has CPUs. An item that raises, or runs for more than ``timeout`` seconds from its own start, is tried
    ``retries`` more times, after pauses that double from 1 s to 60 s. Progress goes to ``sys.stderr``.

    Raises ItemsFailed when all items have ended and some have failed; ObjectExists if another kind of object has the
    name; UnreadableValue if this process cannot unpickle a result; and NoSuchObject if the object is deleted meanwhile.
    It is safe to repeat after any error.

    ```python
    lengths = concoord.durable_map(len, ["tea", "coffee"], name="lengths")
    print(lengths)  # {'tea': 3, 'coffee': 6}
    ```
    """
    _check_numbers(max_in_flight, retries, timeout, chunksize)
    item_classes: dict[str, type] = {}
    by_key = _by_key(items, item_classes)
    settings = _settings_for(function, item_classes, timeout)
    settings |= {"retries": int(retries), "max_in_flight": min(int(max_in_flight or _count_cpus()), _MOST_IN_FLIGHT)}
    caller = _MapCaller(_open(name, settings), by_key, int(chunksize), item_classes)
    caller.read()  # That may take long, and the chunks of an earlier run go on meanwhile.
    caller.handle.begin()
    with ProgressDisplay(name, len(by_key), len(caller.results)) as display:
        while True:
            caller.read()
            display.show(len(caller.results), len(caller.tracebacks), caller.n_older_chunks)
            if len(caller.results) + len(caller.tracebacks) == len(by_key):
                break
            if caller.add_unclaimed():
                caller.handle.wait(_POLL_S)
    results = {item: caller.results[key] for key, item in by_key.items() if key in caller.results}
    if caller.tracebacks:
        failures = {item: caller.tracebacks[key] for key, item in by_key.items() if key in caller.tracebacks}
        raise ItemsFailed(_failure_text(name, failures, len(by_key)), failures, results)
    return results


def _check_numbers(max_in_flight: Any, retries: Any, timeout: Any, chunksize: Any) -> None:
    counts = ("max_in_flight", 1 if max_in_flight is None else max_in_flight, 1), ("chunksize", chunksize, 1)
    for keyword, number, least in (*counts, ("retries", retries, 0)):
        if not isinstance(number, Integral) or int(number) < least:
            raise ValueError(f"{keyword}={number!r}: give a whole number of at least {least}.")
    if timeout is not None and not (isinstance(timeout, Real) and 0 < float(timeout) <= 1e8):
        raise ValueError(f"timeout={timeout!r}: give a positive number of seconds, at most 1e8, or None.")


def _count_cpus() -> int:
    if stand_in() is not None:
        return os.cpu_count() or 1
    attach_or_init(*ensembles_in(None))  # That starts Ray too.
    resources: Any = ray.cluster_resources
    return max(2, int(resources().get("CPU", 0)))


def _failure_text(name: str, failures: dict[Any, str], n_items: int) -> str:
    first, traceback = next(iter(failures.items()))
    listed = ", ".join([*map(reprlib.repr, islice(failures, 10)), *(["..."] if len(failures) > 10 else [])])
    return (
        f"{len(failures):,} of the {n_items:,} items of {name!r} have failed: {listed}. Run it again to retry only "
        f"these. This error's failures has all their tracebacks, and its results has the other results. The "
        f"traceback of {reprlib.repr(first)}:\n\n{traceback}"
    )


# Items and their keys.


def _by_key(items: Iterable[Item], script_classes: dict[str, type]) -> dict[bytes, Item]:
    """Return the different items by their keys. Add the script's classes that they have to ``script_classes``."""
    of_script = map_workers.classes_of_script()

    def name_class(cls: type) -> str:
        if of_script.get(cls.__name__) is cls:
            script_classes[cls.__name__] = cls
        return qualified_name(cls)

    by_key: dict[bytes, Item] = {}
    hasher = ExactHasher(name_class, normalize=_as_compared)
    for index, item in enumerate(_different(items), 1):
        if not index % _ITEMS_PER_HASHER:
            hasher = ExactHasher(name_class, normalize=_as_compared)
        try:
            key = hash_tokens((hasher.hashed(item),))
        except NoFingerprint as error:
            raise TypeError(f"durable_map cannot know the item {reprlib.repr(item)} by its value: {error}.") from None
        if by_key.setdefault(key, item) is not item:
            raise TypeError(
                f"durable_map knows items by their value, and two that are not equal have the same: "
                f"{reprlib.repr(item)}. Make their class a frozen dataclass, or pass their ids."
            )
    return by_key


def _different(items: Iterable[Item]) -> dict[Item, None]:
    listed = list(items)
    try:
        return dict.fromkeys(listed)
    except TypeError as error:
        raise TypeError(
            f"The items of durable_map are the keys of its result, so they have to be hashable ({error}). Pass tuples, "
            f"frozen dataclasses, paths or ids."
        ) from None


def _as_compared(value: Any) -> Any:
    """Return one form for the numbers and texts that are equal, such as 1, 1.0 and NumPy's 1."""
    kind = type(value)
    if kind is int or kind is str or kind is tuple:
        return value
    if isinstance(value, float):
        return int(value) if value.is_integer() else float(value)
    if isinstance(value, Integral):
        return int(value)
    return "".join([value]) if kind.__module__ == "numpy" and isinstance(value, str) else value


# The object.


def _settings_for(function: Any, item_classes: dict[str, type], timeout: float | None) -> dict[str, Any]:
    """Return the class attributes by which a ``MapOfChunks`` runs this function."""
    is_partial = type(function) is functools.partial
    inner = function.func if is_partial else function
    options: dict[str, Any] = {}
    if is_task_of_ray(type(inner)):
        inner, options = task_parts(inner)
    is_pool = isinstance(inner, type) and inner.__module__ != "builtins"  # ``str`` is meant as a function.
    _check_callable(inner, is_pool=is_pool)
    plain = functools.partial(inner, *function.args, **function.keywords) if is_partial else inner
    timeout_s = None if timeout is None else float(timeout)
    runner = map_workers.ChunkRunner(plain, item_classes, timeout_s, options)
    if stand_in() is None:  # A local ensemble runs the test's own function, with its mocks.
        runner.pack()
    chosen = {key: value for key, value in options.items() if key not in _NOT_FOR_CHUNKS and value is not None}
    if is_pool:  # With fewer restarts, the loss of a cluster would fail the items that were in flight.
        chosen = {"max_task_retries": _CRASH_RETRIES, **chosen, "max_restarts": -1}
    wrap = map_workers.class_for if is_pool else map_workers.task_for
    wrapped = wrap(runner, getattr(inner, "__name__", type(inner).__name__))
    return {
        "task": ray.remote(**chosen)(wrapped) if chosen else ray.remote(wrapped),
        "is_pool": is_pool,
        "resources": repr([chosen.get(key) for key in _RESOURCES]),
        "is_retried_by_ray": chosen.get("max_task_retries" if is_pool else "max_retries") != 0,
        "timeout_s": timeout_s,
    }


def _has_call(cls: type) -> bool:
    return any("__call__" in vars(base) for base in cls.__mro__)


def _check_callable(function: Any, *, is_pool: bool) -> None:
    if is_pool and not _has_call(function):
        raise TypeError(f"durable_map calls the instances of {function.__name__}. Give it a __call__(self, item).")
    if not callable(function):
        raise TypeError(f"durable_map takes a function, a Ray task or a class, and not {function!r}.")
    called = function.__call__ if is_pool else function
    is_async = inspect.iscoroutinefunction(called) or inspect.isasyncgenfunction(called)
    if is_async or inspect.isgeneratorfunction(called):
        raise TypeError(
            f"durable_map needs a plain function, and {called.__qualname__} is async or a generator. Wrap it in one "
            f"that calls asyncio.run or list."
        )


@functools.cache
def _object_module() -> Any:
    """Load ``map_object`` as a user's module, so that its class is sent by value, checked and upgraded like any."""
    spec: Any = importlib.util.spec_from_file_location(_OBJECT_MODULE, Path(__file__).with_name("map_object.py"))
    module = sys.modules[_OBJECT_MODULE] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def _open(name: str, settings: dict[str, Any]) -> Any:
    """Return the handle of the object with this name, which has these settings and this job's environment."""
    # The id makes it another version, even if the function differs only in data that a version does not cover.
    attributes = {**settings, "__module__": _OBJECT_MODULE, "settings_id": uuid.uuid4().hex}
    cls: Any = replicated(type(_CLASS_NAME, (_object_module().MapOfChunks,), attributes))
    while True:
        try:
            return cls.options(name=name).remote()
        except ObjectExists:
            pass
        try:
            handle = get(name)
        except NoSuchObject:  # It was deleted just now.
            continue
        info = handle.concoord_info()
        if (info.about.module, info.class_name) != (_OBJECT_MODULE, _CLASS_NAME):
            raise ObjectExists(f"The name {name!r} is that of a {info.class_name}. Give durable_map another name.")
        return upgrade(handle, cls, force=True)


class _MapCaller:
    """All that one caller has read of the object, as far as it concerns its own items."""

    def __init__(self, handle: Any, by_key: dict[bytes, Any], chunksize: int, class_names: Iterable[str]) -> None:
        self.handle = handle
        self._by_key = by_key
        self._chunksize = chunksize
        self._class_names = frozenset(class_names)
        self.results: dict[bytes, Any] = {}
        self.tracebacks: dict[bytes, str] = {}
        self.n_older_chunks = 0
        self._run = 0
        #: For the object's results, claims and failures: how many bytes it has read, and those of an unfinished record.
        self._starts = [0, 0, 0]
        self._unparsed = [bytearray(), bytearray(), bytearray()]
        #: The keys of the items that have neither a result nor a claim.
        self._unclaimed = dict.fromkeys(by_key)

    def read(self) -> None:
        """Read all that is new."""
        is_all = False
        while not is_all:
            run, pages, self.n_older_chunks = self.handle.read(self._run, self._starts)
            is_all = max(map(len, pages)) < _object_module().PAGE_BYTES
            if run != self._run:
                self._run = run
                self._starts[1:] = 0, 0
                self._unparsed[1:] = bytearray(), bytearray()
                self.tracebacks = {}
                self._unclaimed = {key: None for key in self._by_key if key not in self.results}
            results, claims, failures = map(self._parse, range(len(pages)), pages)
            for keys, data in results:
                self.results |= self._own(keys, functools.partial(self._load_results, keys, data))
            for keys, data in failures:
                self.tracebacks |= self._own(keys, functools.partial(_load_tracebacks, data, len(keys)))
            for keys, _ in (*results, *claims) if self._unclaimed else ():
                for key in keys:
                    self._unclaimed.pop(key, None)

    def _parse(self, which: int, page: bytes) -> list[tuple[list[bytes], bytes]]:
        """Return the records that a page completes."""
        self._starts[which] += len(page)
        self._unparsed[which] += page
        size = _object_module().KEY_BYTES
        records = iter(functools.partial(_object_module().take_record, self._unparsed[which]), None)
        return [([keys[start : start + size] for start in range(0, len(keys), size)], data) for keys, data in records]

    def _own(self, keys: list[bytes], load: Callable[[], list[Any]]) -> dict[bytes, Any]:
        """Return the values for those of these keys that are this caller's. Others' values are not even loaded."""
        if self._by_key.keys().isdisjoint(keys):
            return {}
        return {key: value for key, value in zip(keys, load(), strict=True) if key in self._by_key}

    def _load_results(self, keys: list[bytes], data: bytes) -> Any:
        try:
            return pickle.loads(data)
        except Exception as error:  # Unpickling runs user code, which may raise anything.
            name = self.handle.concoord_info().name
            items = [self._by_key[key] for key in keys if key in self._by_key]
            raise UnreadableValue(
                f"A result of {name!r} cannot be unpickled in this process: {error!r}. Define or install what it "
                f"needs; or leave out the items of its chunk, which are {items!r:.2000}, to get the other results; or "
                f"forget all with concoord.delete({name!r})."
            ) from error

    def add_unclaimed(self) -> bool:
        """Add the items that nobody has claimed. Return False if another caller has got ahead, and must be read."""
        for keys, chunks in self._pages_to_add():
            joined = b"".join(keys)
            if not self.handle.add(self._run, self._starts[1], joined, b"".join(chunks), len(chunks)):
                return False
            self._starts[1] += len(_object_module().make_record(joined, b""))  # It need not read its own claim.
            for key in keys:
                del self._unclaimed[key]
        return True

    def _pages_to_add(self) -> Iterator[tuple[list[bytes], list[bytes]]]:
        """Yield unclaimed keys, with the records of their chunks."""
        unclaimed = list(self._unclaimed)
        chunks: list[bytes] = []
        first = size_bytes = 0
        for start in range(0, len(unclaimed), self._chunksize):
            end = start + self._chunksize
            keys = unclaimed[start:end]
            items = map_workers.dump_values([self._by_key[key] for key in keys], self._class_names)
            chunks.append(_object_module().make_record(b"".join(keys), items))
            size_bytes += len(chunks[-1])
            if size_bytes >= _object_module().PAGE_BYTES or len(chunks) >= _CHUNKS_PER_PAGE or end >= len(unclaimed):
                yield unclaimed[first:end], chunks
                chunks = []
                first = end
                size_bytes = 0


def _load_tracebacks(data: bytes, count: int) -> list[str]:
    """Return the tracebacks that a worker has made, or so many times the text of an error of Ray's."""
    text = data.removeprefix(_object_module().OF_RAY)
    return [text.decode()] * count if len(text) < len(data) else map_workers.load_tracebacks(data)
