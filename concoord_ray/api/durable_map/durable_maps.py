"""The client side of ``durable_map``, a resumable batch job driven by a replicated object (``map_object``).

Each call starts a new *run* of the job, by upgrading the object to a subclass whose class attributes hold the call's
settings. The object knows an item by a *key*, the hash of the item's *label* (the item itself, or the user's key for
it). The client polls three append-only streams of records: results, *claims* (items submitted by any client) and
failures. It submits its unclaimed items in *chunks*, one per Ray call, which run as tasks or on a *pool* of actors.

A *signature* (a function's name and hashes of its bound arguments) detects a changed function between runs, and a
*digest* stored with each result detects a changed item. Bound *data* (arrays, models, mappings) has a second signature,
and the function's *source* has hashes of its code and of the variables that it reads.
"""

from __future__ import annotations

import bisect
import functools
import hashlib
import importlib.util
import inspect
import logging
import operator
import os
import pickle
import reprlib
import sys
import threading
import uuid
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator
from itertools import islice, zip_longest
from numbers import Integral, Real
from pathlib import Path
from typing import Any, NamedTuple, NoReturn, TypeVar, overload

import cloudpickle
import ray

from concoord_ray.api.durable_map import map_workers
from concoord_ray.api.durable_map.map_handles import HeldHandles
from concoord_ray.api.durable_map.map_hashes import BoundData, MapItems, digest_of, has_changed, signature_of
from concoord_ray.api.durable_map.map_progress import ProgressDisplay
from concoord_ray.api.durable_map.map_source import source_of
from concoord_ray.api.ensembles.ensemble import attach_or_init
from concoord_ray.api.names import ensembles_in
from concoord_ray.api.objects.decorator import replicated
from concoord_ray.api.objects.lookup import get
from concoord_ray.api.objects.upgrading import upgrade_routinely
from concoord_ray.errors import ConcoordError, ItemsFailed, NoSuchObject, ObjectExists, UnreadableValue
from concoord_ray.inputs.durations import Duration, as_seconds
from concoord_ray.inputs.quoting import quoted
from concoord_ray.on_ray.caller.ensemble_connection import stand_in
from concoord_ray.on_ray.ray_private.remote_functions import task_of
from concoord_ray.protocol.outgoing import MAP_MODULE
from concoord_ray.protocol.version_compatibility import RELEASE
from concoord_ray.runtime.ray_objects.remote_code import is_task_of_ray, task_parts

logger = logging.getLogger(__name__)

Item = TypeVar("Item")
Key = TypeVar("Key", bound=Hashable)

_loading = threading.Lock()
_CLASS_NAME = "DurableMap"
#: How often a caller fetches the outcomes so far.
_POLL_S = 0.5
#: One call sends or fetches at most this many bytes of records, or a quarter of a frame if that is less.
_PAGE_BYTES = 1 << 20
#: An upper bound on the pickled size of one offset and digest.
_ACCEPTED_BYTES = 40
#: One call adds at most this many chunks, since it may start them all.
_CHUNKS_PER_PAGE = 2000
#: The options for resources that a task or actor holds, and all options that may keep it in Ray's queue forever.
_HELD_RESOURCES = ("num_cpus", "num_gpus", "memory", "resources")
_RESOURCES = (*_HELD_RESOURCES, "accelerator_type", "label_selector")
#: The options that ``map_workers`` implements itself, or that apply to the user's function and not to its chunks.
_NOT_FOR_CHUNKS = ("retry_exceptions", "num_returns", "max_concurrency", "concurrency_groups")
#: Advice lists all keys only if they fit in this many characters.
_LISTED_CHARACTERS = 10_000
#: Ray's default for ``max_retries``.
_CRASH_RETRIES = 3


@overload
def durable_map(
    function: Any,
    items: Iterable[Key],
    *,
    name: str,
    key: None = None,
    redo: Iterable[Key] | bool | None = None,
    max_in_flight: int | None = None,
    retries: int = 0,
    timeout: Duration | None = None,
    chunksize: int = 1,
) -> dict[Key, Any]: ...
@overload
def durable_map(
    function: Any,
    items: Iterable[Item],
    *,
    name: str,
    key: Callable[[Item], Key],
    redo: Iterable[Item | Key] | bool | None = None,
    max_in_flight: int | None = None,
    retries: int = 0,
    timeout: Duration | None = None,
    chunksize: int = 1,
) -> dict[Key, Any]: ...
def durable_map(
    function: Any,
    items: Iterable[Item],
    *,
    name: str,
    key: Callable[[Item], Hashable] | None = None,
    redo: Iterable[Any] | bool | None = None,
    max_in_flight: int | None = None,
    retries: int = 0,
    timeout: Duration | None = None,
    chunksize: int = 1,
) -> dict[Any, Any]:
    """Run a function over many items on Ray, as a resumable batch job.

    A replicated object drives the job and stores its results, so the job continues if this process dies. Calling
    ``durable_map`` again with the same name skips finished items, waits for running items, and runs the rest with the
    new call's function and environment. So the call is safe to retry after any error, although each retry applies
    ``redo`` again.

    Results are reused only for the same computation. The one exception is a fix: while items are unfinished or have
    failed, the function's code may change, and a warning then says how many results came from the earlier code.

    An item may run twice if its worker or its cluster is lost. Results are kept in the replicas' memory, so keep them
    small. Progress is printed to ``sys.stderr``. ``concoord.delete(name)`` stops the job and discards its results.

    Arguments, variables and items are compared if they are plain values, arrays, pandas tables, tensors or PyTorch
    modules, so seed random weights. Plain values are numbers, strings, bytes, None, paths, dates, UUIDs and enums, and
    containers, dataclasses and pydantic models of those. Handles and loggers are ignored. The code is that of the
    function's own module and of modules that are not installed, unless they are imported inside a function.

    Several drivers can run one map at once. If the latest has another function, the earlier ones raise ObjectExists,
    unless they passed ``redo=False``. A run with other resources restarts the running items; those of a pool get 30
    seconds to finish. An item that ignores its ``timeout`` is killed five seconds later, and Ray retries that as a
    crash. A pool's class should close its files in ``__ray_shutdown__``. Each run copies the stored results once, which
    stalls the ensemble for about a second per 250 MB.

    Args:
        function: A function or Ray task that takes one item. It may also be a class, with or without ``@ray.remote``,
            or a ``functools.partial`` of a class: a pool of up to ``max_in_flight`` actors then each create an
            instance, and call it with the items.
        items: The inputs.
        name: The name of the job, which is the name of its replicated object.
        key: A function that returns a hashable key for an item. By default, the item is its own key.
        redo: Items, or their keys, whose results should be discarded and recomputed. True discards all the job's
            results. False reuses the results even if the function or the items have changed.
        max_in_flight: The maximum number of Ray calls that run at once. The default follows the cluster's CPUs.
        retries: How many times to retry an item that raises an exception or times out. The backoff doubles from 1 to 60
            seconds.
        timeout: The maximum running time of each item, in seconds, or None for no limit.
        chunksize: The number of items in each Ray call.

    Returns:
        A dict from each item, or its key, to its result.

    Raises:
        ItemsFailed: If some items failed, once all items have finished. The error has the other results. If no actor of
            a pool can start, the constructor's exception is raised instead. If an actor fails to shut down, all its
            items count as failed.
        ObjectExists: If the name belongs to another kind of object, or to a job whose results are of another
            computation: an item has changed but kept its key, or the function has another name, other code, other bound
            arguments or other variables. All results are kept. A warning names any arguments that cannot be compared.
        UnreadableValue: If this process cannot unpickle a result.
        NoSuchObject: If the job is deleted during the call.

    Examples:
        ```python
        lengths = concoord.durable_map(len, ["tea", "coffee"], name="lengths")
        print(lengths)  # {'tea': 3, 'coffee': 6}
        ```
    """
    timeout = as_seconds(timeout)
    _check_numbers(max_in_flight, retries, timeout, chunksize)
    map_items = MapItems(items, key)
    to_redo = redo if isinstance(redo, bool) else map_items.keys_to_redo(redo)
    settings, data = _settings_for(function, map_items.classes, timeout)
    settings |= _limit_settings(max_in_flight)
    settings["retries"] = int(retries)
    cls: Any = replicated(type(_CLASS_NAME, (_object_module().MapOfChunks,), {**settings, "__module__": MAP_MODULE}))
    handle, is_new = _create_or_get(name, cls)
    caller = _MapCaller(name, handle, map_items, int(chunksize), settings, accepts_changes=redo is False)
    if not is_new:
        if map_items.labels and not isinstance(to_redo, bool):
            caller.refuse_other_results(to_redo)
        _begin_run(name, handle, cls, data, redo=to_redo, has_items=bool(map_items.labels))
    return caller.finish(data.uncompared)


def _check_numbers(max_in_flight: Any, retries: Any, timeout: Any, chunksize: Any) -> None:
    counts = ("max_in_flight", 1 if max_in_flight is None else max_in_flight, 1), ("chunksize", chunksize, 1)
    for keyword, number, minimum in (*counts, ("retries", retries, 0)):
        if not isinstance(number, Integral) or int(number) < minimum:
            raise ValueError(f"{keyword}={quoted(number)}: give a whole number of at least {minimum}.")
    if timeout is not None and not (isinstance(timeout, Real) and 0 < float(timeout) <= 1e8):
        raise ValueError(f"timeout={quoted(timeout)}: give a positive number of seconds, at most 1e8, or None.")


def _first_of(labels: Collection[Any]) -> str:
    return ", ".join([*map(reprlib.repr, islice(labels, 10)), *(["..."] if len(labels) > 10 else [])])


def _recompute_advice(labels: Collection[Any]) -> str:
    listed = repr(list(labels))
    if len(listed) > _LISTED_CHARACTERS:
        return "pass redo=True, once, to delete all results and start over"
    return f"compute them again with redo={listed}"


def _failure_text(name: str, failures: dict[Any, str], n_items: int) -> str:
    first, traceback = next(iter(failures.items()))
    return (
        f"{len(failures):,} of the {n_items:,} items of {name!r} have failed: {_first_of(failures)}. Run it again, "
        f"without redo, to retry only these. This error's failures has all their tracebacks, and its results has the "
        f"other results. The traceback of {reprlib.repr(first)}:\n\n{traceback}"
    )


def _raise_pool_failure(name: str, traceback: str, pickled_error: bytes) -> NoReturn:
    """Raise the exception of a pool actor's constructor, or if it cannot be unpickled, a ConcoordError."""
    explanation = ConcoordError(
        f"No actor of {name!r} could start. The results so far are kept, so mend the cause, and run it again. The last "
        f"actor's error:\n\n{traceback}"
    )
    try:
        (error,) = pickle.loads(pickled_error)
    except Exception:  # The actor has died, or its exception does not survive pickling.
        raise explanation from None
    raise error from explanation


# Configuring the replicated object.


def _limit_settings(max_in_flight: int | None) -> dict[str, Any]:
    """Return the class attributes that say how many chunks a ``MapOfChunks`` runs at once, and how large pages are."""
    config = attach_or_init(*ensembles_in(None)).plan.config  # That starts Ray too.
    count_cpus = map_workers.count_cpus if stand_in() is None else _count_local_cpus
    return {
        "page_bytes": min(_PAGE_BYTES, config.max_frame_bytes // 4),
        "max_in_flight": None if max_in_flight is None else int(max_in_flight),
        "first_n_cpus": count_cpus(),
        "count_cpus": task_of(count_cpus, {"num_cpus": 0}),
    }


def _count_local_cpus() -> int:
    return os.cpu_count() or 1


def _settings_for(
    function: Any, item_classes: dict[str, type], timeout: float | None
) -> tuple[dict[str, Any], BoundData]:
    """Wrap ``function`` as a Ray task or actor class. Return the run's class attributes, and the hashes of its data.

    ``item_classes`` are the items' classes from ``__main__``, which workers cannot import.
    """
    is_partial = type(function) is functools.partial
    inner = function.func if is_partial else function
    options: dict[str, Any] = {}
    if is_task_of_ray(type(inner)):
        inner, options = task_parts(inner)  # Undo ``@ray.remote``, but keep its options.
    is_pool = isinstance(inner, type) and inner.__module__ != "builtins"  # ``str`` is meant as a function.
    _check_callable(inner, is_pool=is_pool)
    unwrapped = functools.partial(inner, *function.args, **function.keywords) if is_partial else inner
    timeout_s = None if timeout is None else float(timeout)
    runner = map_workers.ChunkRunner(unwrapped, item_classes, timeout_s, options)
    # A test's in-process ensemble never pickles the function, so that mocks work. Its ``settings_id`` is then random.
    held_handles = HeldHandles()
    code = runner.pack(held_handles.reduce) if stand_in() is None else uuid.uuid4().bytes
    # Ray gets only the options that apply to a whole chunk. The runner itself implements ``retry_exceptions``.
    ray_options = {key: value for key, value in options.items() if key not in _NOT_FOR_CHUNKS and value is not None}
    crash_retries = ray_options.get("max_task_retries" if is_pool else "max_retries", _CRASH_RETRIES)
    if is_pool:
        # Ray would retry on the same actor, even if its node is gone. The map reassigns the chunk instead.
        ray_options["max_task_retries"] = 0
        # After a cluster's loss the actors are recreated. Without restarts left, each would fail with a warning.
        ray_options["max_restarts"] = -1
    # The resources that each actor or task holds while it lives.
    held = {"num_cpus": 0 if is_pool else 1} | ray_options
    wrap = map_workers.class_for if is_pool else map_workers.task_for
    wrapped = wrap(runner, getattr(inner, "__name__", type(inner).__name__))
    source = source_of(unwrapped)
    inputs = code, source, ray_options, list(map_workers.classes_of_script()), RELEASE, ray.__version__
    name, hashes = signature_of(unwrapped)
    data = BoundData(unwrapped)
    settings = {
        # A class's version hashes only code, so this id forces an upgrade if only values, such as arguments, differ.
        # Maps with equal ids share their class, which takes 90 kB of each snapshot.
        "settings_id": hashlib.sha256(cloudpickle.dumps(inputs)).hexdigest(),
        "task": ray.remote(**ray_options)(wrapped) if ray_options else ray.remote(wrapped),
        "is_pool": is_pool,
        "signature": (name, hashes),
        "data_signature": (name, data.hashes),
        "source": source,
        "handles": held_handles.take(),
        "resources": repr([ray_options.get(key) for key in _RESOURCES]),  # Compared between runs.
        "holds_resources": any(map(held.get, _HELD_RESOURCES)),
        "crash_retries": crash_retries,
        "timeout_s": timeout_s,
    }
    return settings, data


def _has_call(cls: type) -> bool:
    return any("__call__" in vars(base) for base in cls.__mro__)


def _check_callable(function: Any, *, is_pool: bool) -> None:
    """Raise TypeError unless ``function``, or for a pool its ``__call__``, is a synchronous, non-generator callable."""
    if is_pool and not _has_call(function):
        raise TypeError(f"durable_map calls the instances of {function.__name__}. Give it a __call__(self, item).")
    if not callable(function):
        raise TypeError(f"durable_map takes a function, a Ray task or a class, and not {quoted(function)}.")
    called = function.__call__ if is_pool else function
    is_async = inspect.iscoroutinefunction(called) or inspect.isasyncgenfunction(called)
    if is_async or inspect.isgeneratorfunction(called):
        raise TypeError(
            f"durable_map needs a plain function, and {called.__qualname__} is async or a generator. Wrap it in one "
            f"that calls asyncio.run or list."
        )


def _object_module() -> Any:
    """Return ``map_object`` as a user module, so that its class is sent by value, checked and upgraded as usual."""
    with _loading:  # The classes of a second copy would have no importable names.
        return _load_object_module()


@functools.cache
def _load_object_module() -> Any:
    spec: Any = importlib.util.spec_from_file_location(MAP_MODULE, Path(__file__).with_name("map_object.py"))
    module = sys.modules[MAP_MODULE] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def _create_or_get(name: str, cls: Any) -> tuple[Any, bool]:
    """Return the handle of the map's object, and whether this call has created it."""
    while True:
        try:
            return cls.options(name=name).remote(), True
        except ObjectExists:
            pass
        try:
            handle = get(name)
        except NoSuchObject:  # It was deleted just now.
            continue
        break
    info = handle.concoord_info()
    if (info.about.module, info.class_name) != (MAP_MODULE, _CLASS_NAME):
        raise ObjectExists(f"The name {name!r} is that of a {info.class_name}. Give durable_map another name.")
    return handle, False


def _begin_run(name: str, handle: Any, cls: Any, data: BoundData, *, redo: bytes | bool, has_items: bool) -> None:
    """Start a new run in an existing map, by upgrading it to ``cls``.

    ``redo`` holds the keys of results to discard. True discards all results, and False keeps them even for a changed
    function. If the previous run stored no hashes of its bound data, those arguments are added to ``data.uncompared``,
    for a warning that a change would go undetected.
    """
    # A call without items is not checked for a changed function, so do not install its function for other clients.
    if not has_items:
        handle.begin(redo=redo)
        return
    # An earlier release stored no hashes of bound data.
    if data.hashes and _ask(handle, "known_data") is None:
        data.uncompared.update(data.hashes)
    try:
        upgrade_routinely(handle, cls, operator.methodcaller("begin", redo=redo))  # ``begin`` is the migration.
    except ObjectExists as change:  # ``begin`` found that the function differs from the previous run's.
        raise _other_function_error(name, str(change)) from None


def _other_function_error(name: str, change: str) -> ObjectExists:
    return ObjectExists(
        f"The map {name!r} has results or running items of {change}. Nothing has changed. Give this run another "
        f"name; or pass redo=False to keep those results as this function's; or pass redo=True, once, to delete "
        f"them all and start over."
    )


def _ask(handle: Any, method: str, *args: Any) -> Any:
    """Call a method of the map. Return None if it lacks the method, since an earlier release began its last run."""
    try:
        return getattr(handle, method)(*args)
    except AttributeError:
        return None


class _RunStatus(NamedTuple):
    """The status that the object's ``read`` returns along with the records."""

    run: int = 0
    signature: Any = None
    #: How many chunks of earlier runs are in flight.
    n_older_chunks: int = 0
    has_ending_actors: bool = False
    n_bad_ends: int = 0
    pool_failure: tuple[str, bytes] | None = None


class _MapCaller:
    """One client's view of the map: the results and failures of its own items, as far as it has read them."""

    def __init__(
        self,
        name: str,
        handle: Any,
        items: MapItems,
        chunksize: int,
        settings: dict[str, Any],
        *,
        accepts_changes: bool,
    ) -> None:
        """Track one ``durable_map`` call. ``accepts_changes`` reuses results even if the function or item changed."""
        self._name = name
        self._handle = handle  # The map's replicated object.
        self._items = items
        self._labels = items.labels  # The labels by their keys.
        self._chunksize = chunksize
        self._page_bytes: int = settings["page_bytes"]  # The limit for the records in one call to the object.
        self._accepts_changes = accepts_changes
        #: The signature that the object's function must have for its results to be used. None accepts any function.
        self._signature = settings["signature"] if items.labels and not accepts_changes else None
        self._data_signature = settings["data_signature"]
        self._source = settings["source"]
        #: By key, the digests that were found to match this client's items before its run began.
        self._verified: dict[bytes, bytes] = {}
        self._held_handles = HeldHandles()
        self._status = _RunStatus()  # As of the last poll.
        self._reset()

    def _reset(self) -> None:
        """Reset what this client has read. The streams must be reread from the start whenever a new run begins."""
        self._results: dict[bytes, Any] = {}
        self._tracebacks: dict[bytes, str] = {}
        self._unreadable: dict[bytes, Exception] = {}  # The errors of results that cannot be unpickled here.
        #: For the streams of results, claims and failures: the read offset, and the bytes of an incomplete record.
        self._starts = [0, 0, 0]
        self._unparsed = [bytearray(), bytearray(), bytearray()]
        #: The keys of the items that have neither a result nor a claim.
        self._unclaimed = dict.fromkeys(self._labels)
        #: The keys of the items that this client has submitted. Their results cannot be stale.
        self._added: set[bytes] = set()
        #: The keys, digests and end offset of each result record that has yet to be checked for changed items.
        self._uncompared: list[tuple[list[bytes], list[bytes], int]] = []
        #: The end offset of each result record, once for each of this client's results in it.
        self._result_ends: list[int] = []

    def refuse_other_results(self, redo: bytes) -> None:
        """Raise ObjectExists if the map has results for items that have changed, or only results of other code.

        This runs before the new run begins, so a refusal changes nothing. ``redo`` has the keys that will be discarded.
        """
        module = _object_module()
        is_edited = module.has_other_code(_ask(self._handle, "known_source"), self._source)
        if self._items.label_of is None and not is_edited:
            return
        redone = set(module.split_keys(redo + self._read_unflushed()[0]))
        stored = {key: digest for key, digest in self._stored_digests().items() if key not in redone}
        if is_edited and len(stored) == len(self._labels):  # No item is left, so the edit is no fix.
            raise _other_function_error(self._name, f"{self._data_signature[0]} with other code")
        items = self._items.by_label
        self._refuse_changed(key for key, old in stored.items() if old and has_changed(items[self._labels[key]], old))
        self._verified = stored

    def _stored_digests(self) -> dict[bytes, bytes]:
        """Return the stored digest of each of this client's items that has a result; empty for one without a digest."""
        module = _object_module()
        digests: dict[bytes, bytes] = {}
        run, start, unparsed = 0, 0, bytearray()
        while True:
            (page, _, _), status = self._handle.read(run, [start, 0, 0])
            if status["run"] != run:  # The page is the first of another run.
                run, start, unparsed, digests = status["run"], 0, bytearray(), {}
            if not page:
                return digests
            start += len(page)
            unparsed += page
            for joined, data in iter(functools.partial(module.take_record, unparsed), None):
                keys = module.split_keys(joined)
                found = map_workers.digests_in(data, len(keys)) if self._items.label_of is not None else []
                digests |= {key: old for key, old in zip_longest(keys, found, fillvalue=b"") if key in self._labels}

    def finish(self, uncompared_arguments: set[str]) -> dict[Any, Any]:
        """Submit the items without a result, and poll until all finish. Return the results, or raise ItemsFailed.

        ``uncompared_arguments`` names the function's bound arguments in which a change would go undetected.
        """
        self._read()
        resumes = len(self._unclaimed) < len(self._labels)  # Some items are already finished or running.
        if resumes and uncompared_arguments and not self._accepts_changes:
            logger.warning(
                "The map %r resumes, and could not fully compare these arguments with those of its earlier results: "
                "%s. If they are unchanged, nothing is wrong. If they have changed in a way that matters, give this "
                "run another name.",
                self._name,
                ", ".join(sorted(uncompared_arguments)),
            )
        has_logged_failure = False
        with ProgressDisplay(self._name, len(self._labels), len(self._results)) as display:
            while True:
                display.show(len(self._results), len(self._tracebacks), self._status.n_older_chunks)
                have_all_ended = len(self._results) + len(self._tracebacks) == len(self._labels)
                if have_all_ended and not self._status.has_ending_actors:  # Exiting actors may still flush output.
                    break
                if self._status.pool_failure is not None:  # No actor of the pool could start.
                    _raise_pool_failure(self._name, *self._status.pool_failure)
                # A typo fails every item, and the user should not have to wait for the last item to see the error.
                if self._tracebacks and not (has_logged_failure or have_all_ended):
                    has_logged_failure = True
                    display.end_line()
                    self._log_first_failure()
                if self._add_unclaimed():  # False if another client got ahead: then read again at once.
                    self._handle.wait(_POLL_S)
                self._read()
        self._refuse_changed(key for key, _, _ in self._changed_items())  # Those that were running at the start.
        if self._status.n_bad_ends:  # The number of actors that did not exit cleanly.
            self._fail_unflushed()
        self._warn_of_earlier_code()
        results = self._items.labelled(self._results)
        if self._tracebacks:
            failures = self._items.labelled(self._tracebacks)
            raise ItemsFailed(_failure_text(self._name, failures, len(self._labels)), failures, results)
        return results

    def _read_unflushed(self) -> tuple[bytes, str]:
        """Return the keys of the items whose actors have failed as they ended, and the last such error."""
        keys = b""
        while True:
            page, error = _ask(self._handle, "unflushed", len(keys)) or (b"", "")
            if not page:
                return keys, error
            keys += page

    def _fail_unflushed(self) -> None:
        """Count the items as failed whose output may have been lost. The next run computes them again."""
        keys, error = self._read_unflushed()
        text = (
            f"The item has finished, but its output may be lost: its actor has failed as it ended, or was killed after "
            f"{_object_module().ENDING_S:g} s. If the output is complete, pass redo=False to keep the results. {error}"
        )
        for key in self._results.keys() & _object_module().split_keys(keys):
            del self._results[key]
            self._tracebacks[key] = text

    def _warn_of_earlier_code(self) -> None:
        ranges = _ask(self._handle, "earlier_results", self._status.run) if self._results else None
        ends = self._result_ends
        if count := sum(bisect.bisect(ends, end) - bisect.bisect(ends, start) for start, end in ranges or ()):
            logger.warning(
                "%s of the %s results of %r came from the earlier code, before the function was edited. Pass "
                "redo=True, once, to compute all again; or redo=False, once, if they are still right.",
                f"{count:,}",
                f"{len(ends):,}",
                self._name,
            )

    def _log_first_failure(self) -> None:
        key, traceback = next(iter(self._tracebacks.items()))
        logger.warning(
            "The item %s of %r has failed. The other items continue, and further failures are only counted until "
            "ItemsFailed is raised at the end. The traceback:\n\n%s",
            reprlib.repr(self._labels[key]),
            self._name,
            traceback,
        )

    def _read(self) -> None:
        """Fetch all new records, page by page, and update this client's results, failures and unclaimed items."""
        is_last_page = False
        while not is_last_page:
            pages, status = self._handle.read(self._status.run, self._starts)
            is_last_page = sum(map(len, pages)) < self._page_bytes  # A page that is not full is the last.
            self._on_status(_RunStatus(**status))  # Resets this client if a new run has begun.
            results, claims, failures = map(self._parse, range(len(pages)), pages)
            for keys, data, end in results:
                # Only with a user's ``key`` can an item change and keep its label. Its digest is compared later.
                if self._items.label_of is not None and (digests := map_workers.digests_in(data, len(keys))):
                    self._uncompared.append((keys, digests, end))
                try:
                    # Unpickle a record only if it has any of this client's keys.
                    values = self._select_values(keys, functools.partial(pickle.loads, data))
                except Exception as error:  # Unpickling runs user code, which may raise anything.
                    self._unreadable |= dict.fromkeys(keys, error)
                else:
                    self._results |= values
                    self._result_ends += [end] * len(values)
            for keys, data, _ in failures:
                self._tracebacks |= self._select_values(keys, functools.partial(_load_tracebacks, data, len(keys)))
            for keys, _, _ in (*results, *claims) if self._unclaimed else ():
                for key in keys:
                    self._unclaimed.pop(key, None)
        if self._unreadable:
            self._raise_unreadable()
        if self._accepts_changes:
            self._accept_changed_items()  # Stores their new digests, so that later runs accept them.

    def _on_status(self, status: _RunStatus) -> None:
        self._check_same(status.signature, self._signature)
        if status.run != self._status.run:
            # This needs a separate call: the previous release's clients reject unknown fields in the status.
            self._check_same(_ask(self._handle, "known_data"), self._data_signature)
            if self._signature is not None:
                theirs = _ask(self._handle, "known_source")
                self._refuse_takeover(_object_module().describe_edit(self._signature[0], theirs, self._source))
            self._reset()
        self._status = status

    def _check_same(self, theirs: Any, ours: Any) -> None:
        if self._signature is not None and theirs not in (None, ours):
            self._refuse_takeover(_object_module().describe_change(theirs, ours))

    def _refuse_takeover(self, change: str) -> None:
        if change:
            raise ObjectExists(
                f"Another caller has taken over the map {self._name!r}, and runs {change}. Give each its own name."
            )

    def _parse(self, stream: int, page: bytes) -> list[tuple[list[bytes], bytes, int]]:
        """Consume a page of one stream. Return the keys, data and end offset of each record that it completes."""
        self._starts[stream] += len(page)
        unparsed = self._unparsed[stream]
        unparsed += page
        records = iter(functools.partial(_object_module().take_record, unparsed), None)
        split_keys = _object_module().split_keys
        return [(split_keys(keys), data, self._starts[stream] - len(unparsed)) for keys, data in records]

    def _select_values(self, keys: list[bytes], load: Callable[[], list[Any]]) -> dict[bytes, Any]:
        """Return a record's values for this client's keys. A record with none of those keys is not unpickled."""
        if self._labels.keys().isdisjoint(keys):
            return {}
        return {key: value for key, value in zip(keys, load(), strict=True) if key in self._labels}

    def _raise_unreadable(self) -> NoReturn:
        errors = self._items.labelled(self._unreadable)
        first = next(iter(errors.values()))
        raise UnreadableValue(
            f"{len(errors):,} of the results of {self._name!r} cannot be unpickled in this process: {first!r}. They "
            f"are those of {_first_of(errors)}. Define or install what they need; or leave out their items, to get the "
            f"other results; or {_recompute_advice(errors)}."
        ) from first

    def _changed_items(self) -> Iterator[tuple[bytes, int, bytes]]:
        """Yield the key, the old digest's offset and the new digest of each item that has changed since its result."""
        while self._uncompared:
            keys, digests, end = self._uncompared.pop()
            for key, old, offset in zip(keys, digests, map_workers.digest_offsets(end, len(keys)), strict=True):
                if key in self._labels and key not in self._added and self._verified.get(key) != old:
                    item = self._items.by_label[self._labels[key]]
                    if has_changed(item, old):
                        yield key, offset, digest_of(item)

    def _refuse_changed(self, keys: Iterable[bytes]) -> None:
        """Raise ObjectExists if there are any ``keys``: those of the items that have changed since their results."""
        if changed_keys := dict.fromkeys(keys):
            changed = self._items.labelled(changed_keys)
            raise ObjectExists(
                f"{len(changed):,} of the {len(self._labels):,} items of {self._name!r} differ from those that had "
                f"their keys before: {_first_of(changed)}. All results are kept. Pass redo=False, once, if those are "
                f"still right; or {_recompute_advice(changed)}."
            )

    def _accept_changed_items(self) -> None:
        digests = ((offset, digest) for _, offset, digest in self._changed_items())
        while page := dict(islice(digests, self._page_bytes // _ACCEPTED_BYTES)):
            self._handle.accept(self._status.run, page)

    def _add_unclaimed(self) -> bool:
        """Submit the unclaimed items. Return False if another client's claims or run must be read first."""
        for keys, chunks in self._pages_to_add():
            if handles := self._held_handles.take():
                self._handle.hold(handles)
            joined = b"".join(keys)
            if not self._handle.add(self._status.run, self._starts[1], joined, b"".join(chunks), len(chunks)):
                return False
            self._starts[1] += len(_object_module().make_record(joined, b""))  # It need not read its own claim.
            for key in keys:
                del self._unclaimed[key]
            self._added.update(keys)
        return True

    def _pages_to_add(self) -> Iterator[tuple[list[bytes], list[bytes]]]:
        """Split the unclaimed items into pages that fit the ensemble's message limit, and yield their keys and chunks.

        Each page is submitted in one call. Only a page with a single chunk may exceed ``_page_bytes``.
        """
        unclaimed = list(self._unclaimed)
        chunks: list[bytes] = []
        first = size_bytes = 0  # The index of the page's first key, and the page's size so far.
        for start in range(0, len(unclaimed), self._chunksize):
            chunk = self._make_chunk(unclaimed[start : start + self._chunksize])
            if chunks and (size_bytes + len(chunk) > self._page_bytes or len(chunks) >= _CHUNKS_PER_PAGE):
                yield unclaimed[first:start], chunks
                chunks = []
                first = start
                size_bytes = 0
            chunks.append(chunk)
            size_bytes += len(chunk)
        if chunks:
            yield unclaimed[first:], chunks

    def _make_chunk(self, keys: list[bytes]) -> bytes:
        items = [self._items.by_label[self._labels[key]] for key in keys]
        data = map_workers.dump_values(items, self._items.classes, self._held_handles.reduce)
        if self._items.label_of is not None:
            data = map_workers.with_digests(data, list(map(digest_of, items)))
        record: bytes = _object_module().make_record(b"".join(keys), data)
        return record


def _load_tracebacks(data: bytes, count: int) -> list[str]:
    """Decode a failure record: a worker's tracebacks, or one Ray error message repeated for all ``count`` items."""
    text = data.removeprefix(_object_module().OF_RAY)
    return [text.decode()] * count if len(text) < len(data) else map_workers.load_tracebacks(data)
