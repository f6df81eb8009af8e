"""Every use that this package makes of asyncio's private names and of CPython's coroutine internals.

The replicated event loop needs them to pickle futures and coroutines. ``tests/runtime/coroutines`` compares that loop
with asyncio's on each supported Python version, and ``failed_assumption`` is a self-test for other versions. A missing
name must not break this import, which classes without asyncio also need.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import dis
import functools
import gc
import sys
from collections.abc import Iterator, Sequence
from operator import attrgetter
from types import (
    AsyncGeneratorType,
    CellType,
    CoroutineType,
    FrameType,
    FunctionType,
    GeneratorType,
)
from typing import TYPE_CHECKING, Any, NamedTuple

from concoord_ray.runtime.coroutines.contexts import context_to_retain

# The C classes. A library such as nest_asyncio may rebind asyncio's names to the pure-Python classes at any time.
if TYPE_CHECKING:
    NativeFuture = asyncio.Future
    NativeTask = asyncio.Task
else:
    from _asyncio import Future as NativeFuture
    from _asyncio import Task as NativeTask

_asyncio: Any = asyncio

#: Both implementations, for ``isinstance``. Only a local ensemble encounters the second (``sandbox.asyncio_patches``).
FUTURES: Any = NativeFuture, vars(asyncio.futures).get("_PyFuture", NativeFuture)
TASKS: Any = NativeTask, vars(asyncio.tasks).get("_PyTask", NativeTask)

#: Sets this thread's running loop, and gets it or None. The manual of asyncio lists both, for other event loops.
set_running_loop: Any = vars(asyncio).get("_set_running_loop")
get_running_loop: Any = vars(asyncio).get("_get_running_loop")


#: Whether the last ``Task.uncancel`` rescinds a cancellation that has not been raised yet.
UNCANCEL_RESCINDS = sys.version_info >= (3, 13)
#: Whether a coroutine that is closed before it has started still refers to its arguments.
CLOSE_RETAINS_ARGUMENTS = (3, 12) <= sys.version_info < (3, 13, 1)


def swap_current_task(loop: Any, task: Any) -> Any:
    """Make ``asyncio.current_task()`` return ``task``, which may be None. Return the previous current task."""
    if sys.version_info >= (3, 12):
        return _asyncio.tasks._swap_current_task(loop, task)
    before = _asyncio.tasks._current_tasks.pop(loop, None)
    if task is not None:
        _asyncio.tasks._current_tasks[loop] = task
    return before


class FutureState(NamedTuple):
    """The fields of an asyncio future, without the attributes of a subclass."""

    #: "PENDING", "CANCELLED" or "FINISHED".
    state: str
    result: Any
    exception: BaseException | None
    is_unretrieved: bool
    cancel_message: Any
    callbacks: list[Any]
    #: The context of each callback, or None if it needs none.
    contexts: Sequence[Any]


def state_of(future: Any) -> FutureState:
    """Return a future's private fields, for pickling or inspection, without marking its exception as retrieved."""
    callbacks = [callback for callback, _context in future._callbacks or ()]
    # Each callback's context variables, or None for a library's callback that does not need them.
    contexts = [context_to_retain(callback, context) for callback, context in future._callbacks or ()]
    return FutureState(
        future._state,
        future._result,
        future._exception,
        future._log_traceback,  # Whether the exception is still unretrieved.
        future._cancel_message,
        callbacks,
        contexts,
    )


def attributes_of(future: Any) -> dict[str, Any]:
    """Return ``vars(future)``. Up to Python 3.11 a future has a ``__dict__``, but does not expose it."""
    attributes: dict[str, Any] = _dict_of(ctypes.py_object(future), None)
    return attributes


_dict_of = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.py_object, ctypes.c_void_p)(
    ("PyObject_GenericGetDict", ctypes.pythonapi)
)


def base_of(cls: type) -> Any:
    """Return the implementation of futures from which a class derives."""
    return next(base for base in FUTURES if issubclass(cls, base))


def added_attributes(future: Any) -> dict[str, Any]:
    """Return ``attributes_of`` a future, without the fields that the pure-Python implementation keeps there."""
    attributes = attributes_of(future)
    if issubclass(type(future), NativeFuture):
        return attributes
    fields = *dir(FUTURES[1]), "_callbacks", "_exception_tb"
    return {name: value for name, value in attributes.items() if name not in fields}


def is_bare_yield(awaitable: Any) -> bool:
    """Return whether this is what ``asyncio.sleep(0)`` awaits."""
    return type(awaitable) is GeneratorType and awaitable.gi_code is _BARE_YIELD


_BARE_YIELD = getattr(vars(asyncio.tasks).get("__sleep0"), "__code__", None)


def is_as_completed(iterator: Any) -> bool:
    """Return whether this is the generator that ``asyncio.as_completed`` returns up to Python 3.12."""
    return type(iterator) is GeneratorType and iterator.gi_code is asyncio.as_completed.__code__


def reset_blocking_flag(yielded: Any) -> None:
    """Clear the flag that a future sets when a coroutine yields it to its task, because no task will wait for it."""
    if asyncio.isfuture(yielded):
        yielded._asyncio_future_blocking = False


def unstarted_frame(native: Any) -> FrameType | None:
    """Return the Python frame of a coroutine, generator or async generator, or None if it has started or is closed."""
    frame: FrameType | None
    if _SHOWS_SUSPENSION:
        frame, is_suspended, is_running = _STATES[type(native)](native)
        return None if is_suspended or is_running else frame
    frame = getattr(native, _FRAMES[type(native)])
    if frame is None:
        return None
    return frame if frame.f_lasti < 0 or frame.f_code.co_code[frame.f_lasti] == _RETURN_GENERATOR else None


_PREFIXES = {CoroutineType: "cr", GeneratorType: "gi", AsyncGeneratorType: "ag"}
_FRAMES = {kind: f"{prefix}_frame" for kind, prefix in _PREFIXES.items()}
_STATES = {kind: attrgetter(f"{x}_frame", f"{x}_suspended", f"{x}_running") for kind, x in _PREFIXES.items()}
_SHOWS_SUSPENSION = sys.version_info >= (3, 12)
_RETURN_GENERATOR = dis.opmap.get("RETURN_GENERATOR")
#: The classes of ``@contextmanager`` and ``@asynccontextmanager``. They have their generator in the attribute ``gen``.
GENERATOR_MANAGERS = tuple(map(vars(contextlib).get, ("_GeneratorContextManager", "_AsyncGeneratorContextManager")))


class _Exhausted:
    def __anext__(self) -> Any:
        return None


#: The class of ``anext(iterator, default)``. It refers to the iterator's awaitable, and then to the default.
ANEXT_WITH_DEFAULT: type = type(anext(_Exhausted(), None))


def closure_of(native: Any) -> list[CellType]:
    """Return the closure of a new coroutine or generator. Python exposes the cells only to the garbage collector."""
    frame = getattr(native, _FRAMES[type(native)])
    count = len(frame.f_code.co_freevars)
    if not count:
        return []
    holder = native if sys.version_info >= (3, 11) else frame
    return [part for part in gc.get_referents(holder) if type(part) is CellType][-count:]


def unwrapped(iterator: Any) -> Any:
    """Return the coroutine or future whose ``__await__`` returned ``iterator``, or else ``iterator`` itself."""
    if type(iterator).__name__ not in ("coroutine_wrapper", "FutureIter"):
        return iterator
    return next(part for part in gc.get_referents(iterator) if not isinstance(part, type))


def awaitable_in(coroutine: Any) -> Any:
    """Return the awaitable that ``ensure_future`` has wrapped in a new coroutine; None for any other coroutine."""
    if getattr(coroutine, "__name__", "") != "_wrap_awaitable":
        return None
    frame: Any = coroutine.gi_frame if type(coroutine) is GeneratorType else coroutine.cr_frame
    return frame.f_locals.get("awaitable")


def children_of(future: Any) -> list[Any]:
    """Return the futures that were passed to ``gather`` if this is a ``gather`` future, and otherwise an empty list."""
    return future._children if type(future) is _asyncio.tasks._GatheringFuture else []


def is_gather_callback(function: Any) -> bool:
    """Return whether this is the callback by which ``gather`` counts its branches, and collects their results."""
    is_named_so = type(function) is FunctionType and function.__qualname__ == "gather.<locals>._done_callback"
    return is_named_so and function.__module__ == asyncio.tasks.__name__


def owning_gather(future: Any) -> Any:
    """Return the ``gather`` future for which this future was created, and through which alone it is read; or None."""
    if getattr(future, "_log_destroy_pending", True):  # ``gather`` clears it for the futures that it creates.
        return None
    return next(filter(children_of, woken_by(future)), None)


def waits_for(future: Any) -> list[Any]:
    """Return the internal future of each ``asyncio.wait`` on this pending future. Each is done when its wait ends."""
    waits = []
    for callback in state_of(future).callbacks:
        if type(callback) is FunctionType and callback.__code__ in _asyncio.tasks._wait.__code__.co_consts:
            cells = dict(zip(callback.__code__.co_freevars, callback.__closure__ or (), strict=True))
            waits.append(cells["waiter"].cell_contents)
    return waits


def woken_by(future: Any) -> list[Any]:
    """Return the objects that asyncio's done callbacks on a future refer to, which are those that it may wake.

    An example is the future of a ``gather`` that waits for this future. When an await is aborted because its frame
    cannot be pickled, ``refused_awaits`` follows these links to find and cancel the futures created for that await.
    Callbacks from outside ``asyncio.tasks`` are ignored.
    """
    woken: list[Any] = []
    for callback in state_of(future).callbacks:
        if getattr(getattr(callback, "func", callback), "__module__", None) != asyncio.gather.__module__:
            continue
        if type(callback) is functools.partial:
            woken += callback.args
        elif type(callback) is FunctionType:
            woken += gc.get_referents(*callback.__closure__ or ())
        else:  # A method of the iterator of ``as_completed``, from Python 3.13 on.
            woken += vars(callback.__self__).values()
    return woken


def waking_callbacks(future: Any) -> list[Any]:
    """Return a future's callbacks, without the one that a cancelled ``shield`` leaves to log an error (Python 3.13)."""
    logs_error = vars(_asyncio.tasks).get("_log_on_exception")
    return [callback for callback, _context in future._callbacks or () if callback is not logs_error]


def is_unretrieved(future: Any) -> bool:
    """Return whether a future has an exception that has not been retrieved."""
    return bool(future._log_traceback)


# The self-test.


class _IdleLoop:
    """The minimal loop that a pending future needs. A real loop would open sockets."""

    def get_debug(self) -> bool:
        return False

    def create_future(self) -> Any:
        return NativeFuture()


@functools.cache
def failed_assumption() -> str:
    """Self-test this module against the running Python. Return a description of what fails, or "" if all passes."""
    loop = _IdleLoop()  # A stub: futures need a running loop, but a real one would open sockets.
    try:
        outer = get_running_loop()
        set_running_loop(loop)
        try:
            outcomes = {**_probe_futures(loop), **_probe_coroutines()}
        finally:
            set_running_loop(outer)
    except Exception as error:  # Anything may have changed.
        return repr(error)
    return ", ".join(name for name, holds in outcomes.items() if not holds)


def _probe_futures(loop: Any) -> dict[str, bool]:
    """Exercise this module's helpers for futures, and return by name whether each works on this Python."""
    future = loop.create_future()
    future.add_done_callback(print)
    future.mark = 1  # An arbitrary attribute, for ``attributes_of`` to find.
    outer = swap_current_task(loop, future)  # Any object can stand in for a task here.
    current = asyncio.current_task(loop)
    swap_current_task(loop, outer)
    outcomes = {
        "swap_current_task": current is future,
        "state_of": state_of(future)[:-1] == ("PENDING", None, None, False, None, [print]),
        "attributes_of": attributes_of(future) == {"mark": 1},
        "unwrapped": unwrapped(future.__await__()) is future,
    }
    gathered = asyncio.gather(future)
    with contextlib.closing(asyncio.wait([future])) as waiting:
        waiter = waiting.send(None)  # The internal future on which ``asyncio.wait`` suspends.
        return outcomes | {
            "children_of": children_of(gathered) == [future],
            "waits_for": waits_for(future) == [waiter],
            "woken_by": gathered in woken_by(future),
        }


def _probe_coroutines() -> dict[str, bool]:
    """Exercise this module's helpers for coroutines and generators, and return by name whether each works."""
    outcomes: dict[str, bool] = {}

    def generate() -> Iterator[object]:
        yield outcomes  # Gives the generator a closure cell, for ``closure_of`` to find.

    manager = contextlib.contextmanager(generate)()
    outcomes["GENERATOR_MANAGERS"] = type(manager) in GENERATOR_MANAGERS and all(GENERATOR_MANAGERS)
    outcomes["closure_of"] = closure_of(manager.gen)[0].cell_contents is outcomes
    # ``anext`` with a default must refer to the iterator's awaitable, here None, and then to the default.
    outcomes["ANEXT_WITH_DEFAULT"] = gc.get_referents(anext(_Exhausted(), 1)) == [None, 1]
    sleeping: Any = asyncio.sleep(0)
    with contextlib.closing(sleeping):
        was_new = unstarted_frame(sleeping) is not None
        sleeping.send(None)
        outcomes["unstarted_frame"] = was_new and unstarted_frame(sleeping) is None
        outcomes["is_bare_yield"] = is_bare_yield(sleeping.cr_await)
    return outcomes


def tasks_in_group(value: Any, parent: Any) -> list[Any]:
    """Return the unfinished tasks of ``value`` if it is a ``TaskGroup`` that ``parent`` has entered, or else []."""
    is_group = type(value) is getattr(asyncio, "TaskGroup", None)  # Python 3.10 has none.
    return list(value._tasks) if is_group and value._parent_task is parent else []
