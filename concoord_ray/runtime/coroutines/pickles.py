"""Reducers for the futures, coroutines and closures that async code leaves in the replicated state.

Python either cannot pickle these, or would tie the pickle to its version. Only the picklers of state use these
reducers, so a future or coroutine cannot leave its object as a result. *Installed* code is importable on the replica.
"""

from __future__ import annotations

import asyncio
import copyreg
import functools
import importlib
from collections.abc import Callable
from contextvars import Context
from types import CellType, CodeType, CoroutineType, FunctionType, TracebackType
from typing import Any

from concoord_ray.interpreter.cpython.code_objects import nested_code
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.class_members import functions_in
from concoord_ray.runtime.coroutines import asyncio_private, contexts
from concoord_ray.runtime.coroutines.compiler import compile_original
from concoord_ray.runtime.coroutines.frames import Definition, arguments_of, has_started
from concoord_ray.runtime.coroutines.generators import FrameGenerator
from concoord_ray.runtime.coroutines.loop import LOOP
from concoord_ray.runtime.coroutines.source import AsyncSource


def reducer_of(value: Any) -> Callable[[Any], Any] | None:
    """Return the reducer for a value, or None for the default. Picklers cache it by class, except for functions."""
    kind = type(value)
    # The caller passes only functions of asyncio and weakref, whose closures serve as callbacks. Their bytecode depends
    # on the version of Python, so they are stored by name.
    if kind is FunctionType:
        is_nested = "<locals>" in value.__qualname__
        return _reduce_closure if is_nested and _installed_code(value.__module__, value.__qualname__) else None
    if kind in contexts.REDUCERS:  # The types of ``contextvars``.
        return contexts.REDUCERS[kind]
    if kind is TracebackType:
        return _reduce_traceback
    if kind is Definition:  # The code and globals of a suspended async function.
        return _reduce_definition
    if kind is CoroutineType:
        return _reduce_coroutine
    if issubclass(kind, FrameGenerator):  # A generator that was converted to a picklable form.
        return _reduce_generator
    if issubclass(kind, asyncio_private.FUTURES):
        return _reduce_future
    if kind in (asyncio.Queue, asyncio.LifoQueue, asyncio.PriorityQueue):
        return _reduce_queue
    return None


# Futures and queues.


def _reduce_future(future: Any) -> Any:
    if future.get_loop() is not LOOP:
        raise TypeError("it belongs to another event loop than that of replicated objects")
    attributes = asyncio_private.added_attributes(future)
    state = tuple(asyncio_private.state_of(future)), attributes
    # A set may hash the future before it has its attributes.
    return _new_future, (type(future), attributes.get("number")), state, None, None, _fill_future


@stored("new_future")
def _new_future(cls: Any, number: Any) -> Any:
    base = asyncio_private.base_of(cls)
    future = base.__new__(cls)
    base.__init__(future, loop=LOOP)
    if number is not None:
        future.number = number
    return future


@stored("fill_future")
def _fill_future(future: Any, saved: tuple[Any, ...]) -> None:
    """Restore an unpickled future's state and attributes, through the base class, as a task refuses ``set_result``."""
    fields, attributes = saved
    state = asyncio_private.FutureState(*fields)
    base = asyncio_private.base_of(type(future))
    asyncio_private.attributes_of(future).update(attributes)
    if state.state == "CANCELLED":
        base.cancel(future, state.cancel_message)
    elif state.exception is not None:
        base.set_exception(future, state.exception)
        if not state.is_unretrieved:
            base.exception(future)  # Mark it as retrieved again, so that it is not reported as unhandled.
    elif state.state == "FINISHED":
        base.set_result(future, state.result)
    for callback, context in zip(state.callbacks, state.contexts, strict=True):  # Only a pending future has any.
        base.add_done_callback(future, callback, context=Context() if context is None else context)


def reset_future(future: Any, state: asyncio_private.FutureState) -> None:
    """Overwrite a future's state, even if it is done, without running any callback."""
    asyncio_private.base_of(type(future)).__init__(future, loop=LOOP)
    _fill_future(future, (state, {}))


def _reduce_queue(queue: Any) -> Any:
    return vars(copyreg)["__newobj__"], (type(queue),), vars(queue), None, None, _fill_queue


@stored("fill_queue")
def _fill_queue(queue: Any, attributes: dict[str, Any]) -> None:
    """Supply the fields that this version of Python has added, as 3.13 has for ``shutdown``."""
    vars(queue).update(vars(type(queue)()) | attributes)


# Async functions and their coroutines.


def _reduce_definition(definition: Definition) -> Any:
    """Reduce an async function so that it retains its code and globals, as a stored lambda does."""
    if definition.is_installed and definition.source is not None:
        return _installed_definition, (definition.module, definition.source)
    closure = tuple(CellType() for _ in definition.code.co_freevars)
    return _sent_definition, (FunctionType(definition.code, definition.namespace, None, None, closure),)


@stored("sent_definition")
def _sent_definition(function: FunctionType) -> Definition:
    return Definition.of(function.__code__, function.__globals__)


@stored("installed_definition")
def _installed_definition(module: str, source: AsyncSource) -> Definition:
    """Return the installed function. If that has changed, recompile the source that the frame started with."""
    namespace = vars(importlib.import_module(module))
    code = _installed_code(module, source.qualname)
    if code is not None:
        definition = Definition.of(code, namespace)
        if definition.source is not None and definition.source.text == source.text:
            return definition
    return Definition.of(_previous_code(source), namespace)


_previous_code = functools.lru_cache(compile_original)


def _installed_code(module: str, qualname: str) -> CodeType | None:
    """Find the bytecode of an installed, possibly nested function by name. Return None unless the match is unique.

    This lets a snapshot store such a function by name, although pickle cannot look up a nested function.
    """
    outer, _, inner = qualname.partition(".<locals>.")
    owner: Any = importlib.import_module(module)
    for name in outer.split("."):
        owner = getattr(owner, name, None)
    name = qualname.rpartition(".")[2]
    codes = [function.__code__ for function in functions_in(owner)]  # This looks through decorators and properties.
    if inner:
        codes = [nested for code in codes for nested in nested_code(code)]
    codes = [code for code in codes if code.co_name == name]
    return codes[0] if len(codes) == 1 else None


def _reduce_generator(generator: FrameGenerator) -> Any:
    return type(generator), (None,), vars(generator)


def _reduce_coroutine(coroutine: Any) -> Any:
    if has_started(coroutine):
        if coroutine.cr_frame is not None:
            raise TypeError("only the event loop may run a coroutine that waits: await it, or give it to create_task")
        return _spent_coroutine, ()
    definition = Definition.of(coroutine.cr_code, coroutine.cr_frame.f_globals)
    return _new_coroutine, (definition, tuple(asyncio_private.closure_of(coroutine)), *arguments_of(coroutine))


@stored("new_coroutine")
def _new_coroutine(definition: Definition, closure: tuple[CellType, ...], args: Any, kwargs: Any) -> Any:
    return FunctionType(definition.code, definition.namespace, None, None, closure)(*args, **kwargs)


@stored("spent_coroutine")
def _spent_coroutine() -> Any:
    coroutine = asyncio.sleep(0)
    coroutine.close()
    return coroutine


# Tracebacks.


@stored("empty_traceback")
def empty_traceback() -> TracebackType:
    """Return the stand-in for a traceback in a suspended frame. To ``__aexit__``, None would mean no exception."""
    return _EMPTY_TRACEBACK


def _reduce_traceback(traceback: TracebackType) -> Any:
    if traceback is not _EMPTY_TRACEBACK:
        raise TypeError("cannot pickle 'traceback' object")
    return empty_traceback, ()


def _unknown() -> Any:
    yield


#: A new generator's frame refers to no other frames. Its filename is fixed, so that it is the same on every node.
_unknown.__code__ = _unknown.__code__.replace(co_filename="<before an await>", co_firstlineno=1)
_EMPTY_TRACEBACK = TracebackType(None, _unknown().gi_frame, 0, 1)


# The nested functions of asyncio and weakref, such as the callback of ``gather``.


def _reduce_closure(function: FunctionType) -> Any:
    """Reduce a nested function of the standard library by name, since its bytecode depends on the Python version."""
    module = function.__module__
    cells = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))
    arguments = module, function.__qualname__, function.__code__.co_argcount, cells, function.__defaults__
    return _closure, arguments, None  # This package's picklers would treat a pair as a name, and reuse it.


@stored("asyncio_closure")
def _closure(module: str, qualname: str, n_parameters: int, cells: dict[str, CellType], defaults: Any) -> Any:
    code = _installed_code(module, qualname)
    if code is None or code.co_argcount != n_parameters or set(code.co_freevars) != cells.keys():
        return Vanished
    closure = tuple(cells[name] for name in code.co_freevars)
    function = FunctionType(code, vars(importlib.import_module(module)), None, defaults, closure)
    function.__qualname__ = qualname
    return function


@stored("Vanished")
class Vanished:
    """A stand-in for a function or class of asyncio that this version of Python does not have.

    Only tasks refer to such objects, and the upgrade to this version cancels all tasks.
    """

    def __init__(self, *_: object, **__: object) -> None:
        pass
