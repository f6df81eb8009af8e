"""The Ray task and actors that run a ``durable_map``'s *chunks*: batches of items for the user's function.

They take and return pickles, so that neither the replicas nor the dispatcher (the actor that submits the calls) load
user code or data. This module is sent to workers by value, so they need not have this package, and a stored task does
not depend on later releases. A *digest* is an item's hash, stored with its result to detect a changed item later.
"""

from __future__ import annotations

import contextlib
import faulthandler
import gc
import io
import pickle
import pkgutil
import reprlib
import signal
import sys
import threading
import traceback
import zlib
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import Future, wait
from functools import partial
from typing import Any

import ray
from ray import cloudpickle

_cloudpickle: Any = cloudpickle
_cloudpickle.register_pickle_by_value(sys.modules[__name__])

#: If an item is still running this long after its timeout, its process exits.
_GRACE_S = 5.0
#: Only the end of a longer traceback is kept.
_TRACEBACK_CHARACTERS = 8000
_SCRIPT = "__main__"
#: The size of an item's digest (``map_hashes``), and the last byte of a pickle with digests. No pickle ends like that.
DIGEST_BYTES = 16
_HAS_DIGESTS = b"#"


#: Returns how to pickle a handle, or None for any other value (``map_handles``).
_ReduceHandle = Callable[[Any], Any]


class _Pickler(_cloudpickle.Pickler):  # type: ignore[misc]
    def __init__(self, file: io.BytesIO, reduce_handle: _ReduceHandle | None) -> None:
        super().__init__(file)
        self._reduce_handle = reduce_handle

    def reducer_override(self, obj: Any) -> Any:
        return (self._reduce_handle and self._reduce_handle(obj)) or super().reducer_override(obj)


class _ChunkPickler(_Pickler):
    """Pickles some classes of ``__main__`` by name, so that the next run loads its own class, not an old copy."""

    def __init__(self, file: io.BytesIO, names: Collection[str], reduce_handle: _ReduceHandle | None) -> None:
        super().__init__(file, reduce_handle)
        self._names = names

    def reducer_override(self, obj: Any) -> Any:
        if isinstance(obj, type) and obj.__module__ == _SCRIPT and obj.__qualname__ in self._names:
            return pkgutil.resolve_name, (f"{_SCRIPT}:{obj.__name__}",)
        if isinstance(obj, ray.ObjectRef):
            raise TypeError(
                "durable_map cannot keep an ObjectRef, whose value ends with its owner. Use the value or a path, and "
                "give durable_map a task itself, not its .remote."
            )
        return super().reducer_override(obj)


class _ItemUnpickler(pickle.Unpickler):
    """Resolves the classes that ``_ChunkPickler`` pickled by name, in a worker, which lacks the user's ``__main__``."""

    def __init__(self, data: bytes, classes: dict[str, type]) -> None:
        super().__init__(io.BytesIO(data))
        self._classes = classes

    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        return (lambda place: self._classes.get(place) or found(place)) if found is pkgutil.resolve_name else found


def dump_values(values: list[Any], names: Collection[str], reduce_handle: _ReduceHandle | None = None) -> bytes:
    """Pickle items or results. ``names`` are those of the script's classes that the reader has."""
    buffer = io.BytesIO()
    _ChunkPickler(buffer, names, reduce_handle).dump(values)
    return buffer.getvalue()


def with_digests(pickled: bytes, digests: list[bytes]) -> bytes:
    """Append the items' digests, if any, to the pickle of those items or of their results. Unpickling ignores them."""
    return b"".join((pickled, *digests, _HAS_DIGESTS)) if digests else pickled


def digests_in(data: bytes, count: int) -> list[bytes]:
    """Return the digests that follow a pickle of ``count`` values, if there are any."""
    if not data.endswith(_HAS_DIGESTS):
        return []
    return [data[start : start + DIGEST_BYTES] for start in digest_offsets(len(data), count)]


def digest_offsets(end: int, count: int) -> range:
    """Return the start offsets of ``count`` digests, in data that ends at the offset ``end``."""
    end -= len(_HAS_DIGESTS)
    return range(end - count * DIGEST_BYTES, end, DIGEST_BYTES)


def load_tracebacks(data: bytes) -> list[str]:
    """Return the tracebacks in the outcome of a chunk."""
    tracebacks: list[str] = pickle.loads(zlib.decompress(data))
    return tracebacks


def classes_of_script() -> dict[str, type]:
    """Return the classes at the top level of this process's script, by their names."""
    found = list(vars(sys.modules[_SCRIPT]).items())
    return {
        name: cls
        for name, cls in found
        if issubclass(type(cls), type) and (cls.__module__, cls.__name__) == (_SCRIPT, name)
    }


class ChunkRunner:
    """Applies the user's function to the items of a chunk."""

    def __init__(
        self, function: Any, item_classes: dict[str, type], timeout_s: float | None, options: dict[str, Any]
    ) -> None:
        """``item_classes`` are the classes from ``__main__`` that the items use. ``options`` are Ray task options."""
        #: The function and those classes, or their pickle.
        self._code: Any = function, {f"{_SCRIPT}:{name}": cls for name, cls in item_classes.items()}
        self._result_names = frozenset(classes_of_script())
        self._timeout_s = timeout_s
        retried = options.get("retry_exceptions") or ()
        self._code += (Exception if retried is True else tuple(retried),)
        self._max_retries = options.get("max_retries")

    def pack(self, reduce_handle: _ReduceHandle) -> bytes:
        """Pickle the code now, and return it. A worker that cannot load it then fails its items with the reason."""
        buffer = io.BytesIO()
        _Pickler(buffer, reduce_handle).dump(self._code)
        packed = self._code = buffer.getvalue()
        return packed

    def unpack(self) -> Any:
        """Return the user's function or class, the classes of the items, and the exceptions to retry."""
        if type(self._code) is bytes:
            self._code = pickle.loads(self._code)
        return self._code

    def dump_error(self, error: BaseException) -> bytes:
        """Pickle a list with a constructor's exception. Return ``b""`` if the traceback alone must suffice."""
        try:
            return dump_values([error], self._result_names) if isinstance(error, Exception) else b""
        except Exception:  # Pickling runs user code, which may raise anything.
            return b""

    def run(self, data: bytes, positions: list[int] | None, count: int, instance: Any = None) -> tuple[Any, ...]:
        """Run a chunk's items at ``positions``, or all ``count``. An actor passes its ``instance`` of the user's class.

        Returns the pickled results, the failed positions, their compressed tracebacks, and a few error summaries.
        """
        chosen = range(count) if positions is None else positions
        results: dict[int, Any] = {}
        failures: dict[int, str] = {}
        items = None
        try:
            # The function, the items' classes, and the exceptions to retry.
            code, classes, retried_errors = self.unpack()
            items = _ItemUnpickler(data, classes).load()
            function = code if instance is None else instance
        except (Exception, SystemExit):  # Loading runs user code. If it fails, every item fails.
            failures = dict.fromkeys(chosen, _traceback_text())
        else:
            for position in chosen:
                try:
                    results[position] = self._apply(function, items[position], retried_errors)
                except KeyboardInterrupt:  # This is how Ray cancels a task.
                    raise
                except BaseException:
                    failures[position] = _traceback_text()
        pickled = self._dump_results(results, failures)  # Adds unpicklable results to ``failures``.
        if digests := digests_in(data, count):  # Copy the digests from the items' pickle to the results'.
            pickled = with_digests(pickled, [digests[each] for each in results if each not in failures])
        if not failures:
            return pickled, [], b"", []
        failed = sorted(failures)
        summaries = [_summary(None if items is None else [items[each]], failures[each]) for each in failed[:3]]
        return pickled, failed, zlib.compress(pickle.dumps([failures[each] for each in failed])), summaries

    def _apply(self, function: Any, item: Any, retried: Any) -> Any:
        """Return one item's result. Ray never sees an item's exception, so implement ``retry_exceptions`` here."""
        retries = 3 if self._max_retries is None else self._max_retries
        while True:
            try:
                return function(item) if self._timeout_s is None else _call_within(self._timeout_s, function, item)
            except retried:
                if not retries:
                    raise
                retries -= 1

    def _dump_results(self, results: dict[int, Any], failures: dict[int, str]) -> bytes:
        """Pickle the results. A result that cannot be pickled is added to ``failures`` instead."""
        try:
            return dump_values(list(results.values()), self._result_names)
        except Exception:  # Pickling runs user code, which may raise anything.
            for position, result in results.items():
                try:
                    dump_values([result], self._result_names)
                except Exception:
                    failures[position] = _traceback_text()
        return dump_values([result for each, result in results.items() if each not in failures], self._result_names)


def _traceback_text() -> str:
    return sys.intern(traceback.format_exc()[-_TRACEBACK_CHARACTERS:])  # Interning lets pickle deduplicate them.


def _summary(item: list[Any] | None, text: str) -> str:
    last_line = text.strip().rpartition("\n")[2][:200]
    return last_line if item is None else f"{reprlib.repr(item[0])}: {last_line}"


def _call_within(timeout_s: float, function: Any, item: Any) -> Any:
    """Return ``function(item)``, or raise TimeoutError. The worker enforces this, as only it knows the start time."""
    too_late = TimeoutError(f"The item has run for more than its timeout of {timeout_s:g} s.")
    if threading.current_thread() is not threading.main_thread():  # Only the main thread can get signals.
        return _call_on_thread(timeout_s, partial(function, item), too_late)
    is_running = True
    is_late = False

    def interrupt(*_: Any) -> None:
        nonlocal is_late
        if is_running:
            is_late = True
            raise KeyboardInterrupt  # It bypasses ``except Exception``, and also interrupts ``ray.get``.

    previous_handler = signal.signal(signal.SIGALRM, interrupt)
    # A library's C code may never check for signals, so exit the process as a last resort.
    faulthandler.dump_traceback_later(timeout_s + _GRACE_S, exit=True, file=2)
    try:
        try:
            signal.setitimer(signal.ITIMER_REAL, timeout_s, _GRACE_S / 2)  # It repeats, in case the item swallows it.
            result = function(item)
        finally:
            is_running = False  # From here on, ``interrupt`` ignores the signal.
    except BaseException as error:
        if not is_late:
            raise
        raise too_late.with_traceback(error.__traceback__) from None
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        faulthandler.cancel_dump_traceback_later()
        signal.signal(signal.SIGALRM, previous_handler or signal.SIG_DFL)  # None means a handler installed from C.
    if is_late:  # The item swallowed the interrupt, and returned anyway.
        raise too_late
    return result


def _call_on_thread(timeout_s: float, function: Callable[[], Any], too_late: TimeoutError) -> Any:
    """Enforce the timeout in a local test ensemble, whose tasks get no signals. A late item keeps running."""
    outcome: Future[Any] = Future()

    def run() -> None:
        try:
            outcome.set_result(function())
        except BaseException as error:  # User code may raise anything.
            outcome.set_exception(error)

    threading.Thread(target=run, name="concoord-item", daemon=True).start()
    if wait([outcome], timeout_s).not_done:
        raise too_late
    return outcome.result()


def count_cpus() -> int:
    """Return how many CPUs the cluster has now."""
    resources: Any = ray.cluster_resources
    return int(resources().get("CPU", 0))


def task_for(runner: ChunkRunner, name: str) -> Any:
    """Return a plain function with this name that runs a chunk."""

    def run(data: bytes, positions: list[int] | None, count: int) -> tuple[Any, ...]:
        return runner.run(data, positions, count)

    run.__name__ = run.__qualname__ = name
    return run


def _flush_files_of(instance: Any) -> None:
    """Flush the files among an instance's attributes. If they were only finalized, Python would ignore their errors."""
    for file in list(getattr(instance, "__dict__", {}).values()):
        if isinstance(file, io.IOBase) and not file.closed and file.writable():
            file.flush()


@contextlib.contextmanager
def _raising_failed_finalizers() -> Iterator[None]:
    """Raise the first OSError of a ``__del__`` that runs in this block, which Python would only print."""
    errors: list[OSError] = []
    thread = threading.current_thread()
    previous = sys.unraisablehook

    def hook(unraisable: Any) -> None:
        if isinstance(unraisable.exc_value, OSError) and threading.current_thread() is thread:
            errors.append(unraisable.exc_value)
        else:
            previous(unraisable)

    sys.unraisablehook = hook
    try:
        yield
    finally:
        if sys.unraisablehook is hook:  # In a local ensemble, other actors are threads of this process.
            sys.unraisablehook = previous
    if errors:
        raise errors[0]


def class_for(runner: ChunkRunner, name: str) -> Any:
    """Return an undecorated actor class with this name, which wraps an instance of the user's class and runs chunks."""

    class PoolActor:
        instance: Any = None

        def ready(self) -> None:
            """Return once Ray has scheduled and started the actor."""

        def load(self) -> tuple[str, bytes] | None:
            """Construct the instance, unless it exists. If that fails, return the traceback and the pickled error."""
            try:
                if self.instance is None:
                    cls, _, _ = runner.unpack()
                    self.instance = cls()
            except BaseException as error:  # User code may raise anything.
                traceback.print_exc()  # If other actors start successfully, this error is never raised.
                return _traceback_text(), runner.dump_error(error)
            return None

        def run(self, data: bytes, positions: list[int] | None, count: int) -> tuple[Any, ...]:
            if self.instance is None:  # Ray has restarted the actor since ``load``.
                raise RuntimeError("The actor has died, and has lost its instance.")
            return runner.run(data, positions, count, self.instance)

        def close(self) -> None:
            """Dispose of the instance now. Ray would do so only after it has reported the actor's exit."""
            try:
                if hasattr(self.instance, "__ray_shutdown__"):
                    self.instance.__ray_shutdown__()
                _flush_files_of(self.instance)
            except Exception:
                traceback.print_exc()
                raise
            finally:
                # First collect garbage cycles that refer to the instance. If it were collected with them, its files
                # could be finalized in any order, and lose buffered data.
                gc.collect()
                with _raising_failed_finalizers():
                    self.instance = None
                    gc.collect()

    PoolActor.__name__ = PoolActor.__qualname__ = name
    return PoolActor
