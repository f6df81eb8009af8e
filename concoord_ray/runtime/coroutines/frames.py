"""Frames: picklable replacements for running coroutines and generators, so that snapshots can store suspended calls.

A ``Frame`` holds a function's variables and the number of its current await, and runs the resumable form of the
function that ``compiler`` generates. *Native* coroutines and generators are Python's, which cannot be pickled.

A frame refers to what it awaits, so a task's frames form a chain that ends in a future or in ``NEXT_ITERATION``. A
generator's frame is in that chain only while it awaits. At a ``yield`` it is an ordinary value. A variable that cannot
be pickled is unbound (a *loss*), or else the await is *refused* and raises TypeError (``frame_values``).
``NEXT_ITERATION`` is what ``sleep(0)`` awaits. A compiled function (a ``Program``) has its variables in cells.
"""

from __future__ import annotations

import asyncio
import builtins
import contextlib
import gc
import inspect
import sys
import weakref
from collections import deque
from collections.abc import Container, Iterator
from contextvars import ContextVar
from enum import Enum
from itertools import chain, repeat
from types import AsyncGeneratorType, CellType, CodeType, CoroutineType, FrameType, FunctionType, GeneratorType
from typing import Any, NoReturn

from concoord_ray.interpreter.cpython.code_objects import YIELDS, can_suspend
from concoord_ray.protocol.tags import PACKAGE, stored
from concoord_ray.runtime.coroutines import asyncio_private
from concoord_ray.runtime.coroutines.changed_results import guarded
from concoord_ray.runtime.coroutines.compiler import AwaitSite, Program, bare_yields, program_for
from concoord_ray.runtime.coroutines.contexts import as_user_variable
from concoord_ray.runtime.coroutines.generators import AsyncGenerator, Generator, UntilYield, Yield, next_or_default
from concoord_ray.runtime.coroutines.source import AsyncSource, attached_source, is_imported, read_source
from concoord_ray.runtime.coroutines.syntax import Unsupported
from concoord_ray.runtime.safe_repr import identity

NO_SOURCE = "has no source text, as when it was typed into an interpreter"
NO_SOURCE_ADVICE = "Define it in a file or a notebook"
_WAITS_IN_ADDRESS_ORDER = sys.version_info < (3, 11)


@stored("Turn")
class NextIteration(Enum):
    """The type of ``NEXT_ITERATION``, which a frame awaits in ``sleep(0)``: the next iteration of the event loop."""

    TURN = "turn"


NEXT_ITERATION = NextIteration.TURN


class Definition:
    """An async function's code and globals, without its closure. A coroutine reveals no more about its function."""

    __slots__ = ("__weakref__", "code", "code_id", "is_of_asyncio", "namespace", "program", "source")

    def __init__(self, code: CodeType, namespace: dict[str, Any]) -> None:
        self.code = code
        self.code_id = identity(code)
        #: The function's globals.
        self.namespace = namespace
        #: Whether the function is one of asyncio's, such as ``Condition.wait``.
        self.is_of_asyncio = self.module.startswith("asyncio.")
        source, program = _compiled.get(self.code_id) or self._compile()
        self.source: AsyncSource | None = source
        #: The compiled function. If it cannot be suspended: the reason, or None if it has no await.
        self.program: Program | str | None = program

    @staticmethod
    def of(code: CodeType, namespace: dict[str, Any]) -> Definition:
        """Return the interned definition that all frames of a function share, so that a snapshot stores it once."""
        definition = awaited_definitions.get(identity(code))
        if definition is not None and definition.namespace is namespace:
            return definition
        key = identity(code), identity(namespace)
        definition = _definitions.get(key)
        if definition is None:
            definition = _definitions[key] = Definition(code, namespace)
            if definition.is_installed:
                _recent_definitions.append(definition)
        return definition

    @property
    def module(self) -> str:
        """The name of the function's module."""
        return str(self.namespace.get("__name__"))

    @property
    def is_machinery(self) -> bool:
        """Whether the function is library code that merely implements an await, so its lines mean nothing to users."""
        packages = "asyncio.", f"{__package__}.", f"{PACKAGE}.executor.outgoing."
        return self.module.startswith(packages) or self.module == contextlib.__name__

    @property
    def is_installed(self) -> bool:
        """Whether this process has imported the function, as opposed to receiving it by value from a caller."""
        return is_imported(self.namespace)

    def _compile(self) -> tuple[AsyncSource | None, Program | str | None]:
        """Return and cache the source and the compiled program, which is an error text if the function cannot have one.

        The program is None if the function neither awaits nor yields. The cache entry lives as long as the bytecode.
        """
        code = self.code
        # Code that was sent by value carries its source. Only code that this process imported has a file to read here.
        source = attached_source(code) or (read_source(code) if self.is_installed else None)
        program: Program | str | None = None
        if can_suspend(code) or code.co_flags & YIELDS:
            try:
                program = program_for(source, code) if source else f"it {NO_SOURCE}. {NO_SOURCE_ADVICE}"
            except Unsupported as error:
                program = f"it has {error.construct} in line {error.line}. {error.advice}"
        _compiled[identity(code)] = source, program
        weakref.finalize(code, _compiled.pop, identity(code)).atexit = False
        return source, program


#: By the identity of the bytecode, and of the globals. Equal bytecode may belong to different classes.
_definitions: weakref.WeakValueDictionary[tuple[int, int], Definition] = weakref.WeakValueDictionary()
_compiled: dict[int, tuple[AsyncSource | None, Program | str | None]] = {}
#: Strong references, so that each ``await queue.get()`` reuses its definition. Code sent by value is excluded, so that
#: it is freed with its objects.
_recent_definitions: deque[Definition] = deque(maxlen=256)
#: By ``code_id``: what the running step of a task has awaited, so that a loop reuses code sent by value too.
awaited_definitions: dict[int, Definition] = {}
#: Stands for an entry of ``_compiled`` that does not exist yet.
_NOT_COMPILED = None, ""


@stored("SavedValues")
class SavedValues(dict[int, Any]):
    """The ``$saved`` of the ``compiler``."""

    __slots__ = ()

    def __missing__(self, key: int) -> NoReturn:
        raise TypeError("This statement has lost a value at an await, because that value could not be pickled.")


@stored("Frame")
class Frame:
    """One execution of an async function."""

    __slots__ = (
        "_error",
        "awaited",
        "cells",
        "definition",
        "is_foreign",
        "losses",
        "position",
        "refusal",
        "saved",
        "was_refused",
    )

    def __init__(self, definition: Definition, cells: dict[str, CellType]) -> None:
        self.definition = definition  # The function's code, globals and compiled program.
        #: The function's variables, which it shares with its nested functions.
        self.cells = cells
        self.saved = SavedValues()  # Temporaries by number, such as the iterator of a ``for``.
        #: The number of the most recent await, or 0 if the frame has not started.
        self.position = 0
        #: An inner frame, a future, ``NEXT_ITERATION``, or a ``Yield`` with a generator's item. None unless suspended.
        self.awaited: Any = None
        #: The text of a TypeError that the current await will raise, whatever its outcome.
        self.refusal = ""
        #: Whether an await was refused while this frame was in its task's chain. Its cleanup may then still await.
        self.was_refused = False
        #: Whether this is a frame of asyncio, saved by another Python version. Its errors then become CancelledError.
        self.is_foreign = False
        #: The variables that were unbound because they could not be pickled, each with the error to raise on use.
        self.losses: dict[str, str] = {}
        self._error: BaseException | None = None  # The exception to raise at the await that is being resumed.

    @property
    def site(self) -> AwaitSite:
        """The await at which the frame is suspended. A frame that has not started needs all its variables."""
        if not self.position:
            source: Any = self.definition.source
            return AwaitSite(source.line, frozenset(), frozenset(self.cells), is_cleanup=False)
        program: Any = self.definition.program
        site: AwaitSite = program.sites[self.position]
        return site

    @property
    def location(self) -> str:
        """The await at which the frame is suspended, as "Class.method at file:line"."""
        source: Any = self.definition.source
        return f"{source.qualname} at {source.file}:{self.site.line}"

    @property
    def is_waiting(self) -> bool:
        """Whether the frame is suspended at an await, and not at a ``yield``."""
        return self.awaited is not None and type(self.awaited) is not Yield

    @property
    def missed_variable(self) -> str:
        """The error text for a variable that was unbound but is needed after the current await, or else ""."""
        missed = (name for name in self.losses if name in self.site.read_later and self.cells[name] == CellType())
        return "" if self.site.is_cleanup else self.losses.get(next(missed, ""), "")

    def variables(self) -> dict[str, Any]:
        """Return the variables that have a value."""
        return {name: value for name, cell in self.cells.items() for value in gc.get_referents(cell)}

    def chain(self) -> Iterator[Frame]:
        """Yield this frame, the one that it awaits, and so on."""
        frame = self
        while type(frame) is Frame:
            yield frame
            frame = frame.awaited

    def run(self, error: BaseException | None = None) -> Any:
        """Start or resume the function. Return its result if it ends; if it suspends instead, ``awaited`` is set.

        If ``error`` is given, the await at which the frame was suspended raises it, as with ``coroutine.throw``.
        """
        program: Any = self.definition.program
        step = FunctionType(program.step, self.definition.namespace, None, None, program.closure_in(self.cells))
        self._error = error
        try:
            return step(self, self.saved, _Support, self.position)
        except StopIteration as stop:  # As in PEP 479.
            kind = "generator" if self.definition.code.co_flags & YIELDS else "coroutine"
            raise RuntimeError(f"{kind} raised StopIteration") from stop
        except Exception as failure:
            if self.is_foreign:  # A frame of asyncio saved by another Python version: its cleanup may fail on this one.
                raise asyncio.CancelledError from failure
            for name, text in self.losses.items():  # Explain a NameError that is caused by a lost variable.
                if isinstance(failure, NameError) and repr(name.partition("$")[0]) in str(failure):
                    raise TypeError(text).with_traceback(failure.__traceback__) from None
            raise
        finally:
            # Drop the values of a finished frame explicitly. A traceback may keep the frame alive, but not on a
            # restored replica, and all replicas must finalize a generator at the same point.
            if self.awaited is None:
                self.saved.clear()
                for name in program.unshared:  # Closures may still need the other variables.
                    self.cells[name].cell_contents = None

    def with_cells(self, loop: FunctionType, keys: tuple[tuple[str, str], ...], at: int) -> FunctionType:
        """Bind a comprehension's loop function to this frame's cells. ``keys`` pairs variables with cell keys."""
        if not at:  # Use new cells, since lambdas from an earlier execution retain the old cells.
            self.cells.update((key, CellType()) for _, key in keys)
        cells = dict(zip(loop.__code__.co_freevars, loop.__closure__ or (), strict=True))
        cells.update((name, self.cells[key]) for name, key in keys)
        return FunctionType(loop.__code__, loop.__globals__, None, None, tuple(cells.values()))

    # The compiled function calls these four by name. They return the value of an await, unless they set ``awaited``.

    def begin(self, awaitable: Any) -> Any:
        """Start an await. Return its value if it completes at once, and otherwise set ``awaited`` to suspend."""
        if self.losses and self.missed_variable:  # The code after this await needs a variable that was lost.
            # The await will be refused and its result lost, so suspend before it can consume anything.
            if type(awaitable) is CoroutineType:
                awaitable.close()
            self.awaited = awaitable if asyncio.isfuture(awaitable) else NEXT_ITERATION
            return None
        if type(awaitable) is CoroutineType:
            frame = frame_for(awaitable)
            if frame is None:
                return run_to_end(awaitable)
            awaited_definitions[frame.definition.code_id] = frame.definition
            return self._run_inner(frame, None)
        if asyncio.isfuture(awaitable):
            if awaitable.done():
                return awaitable.result()
            self.awaited = awaitable
            return None
        if asyncio_private.is_bare_yield(awaitable):  # ``asyncio.sleep(0)``.
            self.awaited = NEXT_ITERATION
            return None
        if type(awaitable) is UntilYield:  # A request to run an async generator's frame to its next ``yield``.
            return self._run_inner(awaitable.frame, awaitable.error)
        return self._begin_other(awaitable)

    def _begin_other(self, awaitable: Any) -> Any:
        """Start an await of a less common awaitable: ``anext`` with a default, or anything with an ``__await__``."""
        if type(awaitable) is asyncio_private.ANEXT_WITH_DEFAULT:
            return self.begin(resumable([awaitable]))
        if _is_old_style_coroutine(awaitable):
            return run_to_end(awaitable)
        if not hasattr(type(awaitable), "__await__"):
            raise TypeError(f"object {type(awaitable).__name__} can't be used in 'await' expression")
        iterator = awaitable.__await__()
        inner = asyncio_private.unwrapped(iterator)
        return run_to_end(iterator) if inner is iterator else self.begin(inner)

    def begin_yield(self, value: Any) -> None:
        """Suspend at a ``yield``."""
        self.awaited = Yield(value)

    def yield_from(self, iterator: Any) -> Any:
        """Run one step of a ``yield from``, as in PEP 380: suspend with the next item, or return the final value."""
        sent = None if self.awaited is None else self.awaited.result()  # On a resumption, the argument of ``send``.
        error = self._error  # The argument of ``throw``, or GeneratorExit for ``close``.
        self.awaited = self._error = None
        if isinstance(error, GeneratorExit) and hasattr(iterator, "close"):
            iterator.close()
        if error is not None and (isinstance(error, GeneratorExit) or not hasattr(iterator, "throw")):
            raise error
        try:
            if error is not None:
                self.begin_yield(iterator.throw(error))
            else:
                self.begin_yield(next(iterator) if sent is None else iterator.send(sent))
        except StopIteration as end:
            return end.value
        return None

    def resume(self) -> Any:
        """Resume the current await. If it was refused, let the inner frames unwind, and then raise TypeError."""
        if not self.refusal:
            return self._resume()
        with contextlib.suppress(asyncio.CancelledError):  # The cancellation served only to unwind the inner frames.
            self._resume()
        if self.awaited is None:
            text = self.refusal
            self.refusal = ""
            raise TypeError(text)
        return None

    def _resume(self) -> Any:
        awaited = self.awaited
        error = self._error
        self.awaited = self._error = None
        if type(awaited) is Frame:
            return self._run_inner(awaited, error)
        if error is not None:
            raise error
        return None if awaited is NEXT_ITERATION else awaited.result()

    def _run_inner(self, frame: Frame, error: BaseException | None) -> Any:
        result = frame.run(error)
        if frame.awaited is not None and frame.is_waiting:
            self.awaited = frame
        return result


def users_frame(chain: list[Frame]) -> Frame:
    """Return the innermost frame that means something to the user, or else the innermost of all."""
    return next((frame for frame in reversed(chain) if not frame.definition.is_machinery), chain[-1])


def has_started(coroutine: Any) -> bool:
    """Return whether a coroutine has started, or was closed."""
    return inspect.getcoroutinestate(coroutine) != inspect.CORO_CREATED


def frame_for(coroutine: Any) -> Frame | None:
    """Convert a new coroutine to a frame, and close the coroutine. Return None if it has to run natively instead.

    A coroutine runs natively if it has already started, or if its function has no await or cannot be compiled.
    """
    code = coroutine.cr_code
    if _compiled.get(identity(code), _NOT_COMPILED)[1] is None:  # It has no await, and needs no ``Definition``.
        return None
    frame = _copy_of(coroutine, code)
    if frame is None:
        return None
    # On 3.10, ``asyncio.wait`` would start its coroutines in address order, which differs between replicas.
    if _WAITS_IN_ADDRESS_ORDER and code is asyncio.wait.__code__:
        frame.cells["fs"].cell_contents = _Support.started(frame.cells["fs"].cell_contents)
    # On some Pythons, ``close`` retains the arguments, but ``throw`` releases them. A generator argument that the
    # coroutine still referenced would look shared, and so would not be made picklable below.
    if asyncio_private.CLOSE_RETAINS_ARGUMENTS:
        with contextlib.suppress(GeneratorExit):
            coroutine.throw(GeneratorExit)
    coroutine.close()
    make_variables_resumable(frame)
    return frame


def _copy_of(native: Any, code: CodeType) -> Frame | None:
    """Return a frame that is equivalent to an unstarted native coroutine or generator, or None if there can be none.

    A plain generator may also have started, if it is suspended outside of any ``for``, ``with`` and ``try``. Its
    variables are then its whole state. ``bare_yields`` maps the lines of such yields to their numbers.
    """
    unstarted = asyncio_private.unstarted_frame(native)
    native_frame = unstarted or _stopped_frame(native)
    if native_frame is None:
        return None
    definition: Any = Definition.of(code, native_frame.f_globals)
    if type(definition.program) is not Program:
        return None  # The function never suspends, or cannot be compiled.
    position = 0 if unstarted else bare_yields(definition.source).get(native_frame.f_lineno)
    if position is None:
        return None
    cells = {}
    if code.co_freevars:
        cells = dict(zip(code.co_freevars, asyncio_private.closure_of(native), strict=True))
    arguments = native_frame.f_locals.copy()  # From Python 3.13 on, each lookup in the original is a search.
    for name in definition.program.own:
        cells[name] = CellType(arguments[name]) if name in arguments else CellType()
    frame = Frame(definition, cells)
    if position:
        frame.position = position
        frame.awaited = Yield(None)
    return frame


def _stopped_frame(value: Any) -> FrameType | None:
    """Return Python's frame of a plain generator at a ``yield``, unless nested functions share its variables."""
    if type(value) is not GeneratorType or value.gi_running or value.gi_code.co_cellvars:
        return None
    return None if asyncio_private.unstarted_frame(value) else value.gi_frame


def make_variables_resumable(frame: Frame, names: Container[str] = ()) -> None:
    """Convert the native generators in a frame's variables to picklable ones, where ``resumable`` allows it.

    This handles ``create_task(consume(produce()))`` in a plain method, where no compiled code has seen the generator.
    An unstarted plain generator is faster if left native, so it is converted only if the frame loops over its variable,
    or that variable is among ``names``. A generator to which anything else refers is never converted.
    """
    if _REPLACED.isdisjoint(map(type, gc.get_referents(*frame.cells.values()))):
        return  # Fast path: no variable has a convertible type.
    program: Any = frame.definition.program
    for name, cell in frame.cells.items():
        if holder := gc.get_referents(cell):  # An empty cell has none.
            cell.cell_contents = None  # Leave ``holder`` as the only reference, since ``resumable`` counts them.
            is_wanted = name in program.looped or name in names
            cell.cell_contents = resumable(holder) if is_wanted else _resumable_unless_plain(holder)


_MANAGERS: Any = asyncio_private.GENERATOR_MANAGERS
_REPLACED = frozenset({GeneratorType, AsyncGeneratorType, asyncio_private.ANEXT_WITH_DEFAULT, ContextVar, *_MANAGERS})
#: The result of ``sys.getrefcount`` for an item to which only its list refers.
_SOLE_REFERENCE = 2


def resumable(holder: list[Any]) -> Any:
    """Return the only item of ``holder``, converted to a picklable, frame-based generator if it is a native one.

    A new ``ContextVar`` is also replaced by a picklable one. A value with other references is left unchanged, since the
    copy and the original would diverge. It is passed in a list so that its reference count reveals this.
    """
    kind = type(holder[0])
    if issubclass(kind, _MANAGERS) and "gen" in vars(holder[0]):  # A ``@contextmanager``, or OpenTelemetry's subclass.
        manager = holder[0]
        manager.gen = resumable([vars(manager).pop("gen")])
        return manager
    if kind not in _REPLACED or kind in _MANAGERS:
        return holder[0]
    if kind is asyncio_private.ANEXT_WITH_DEFAULT:  # ``anext(items, default)`` becomes an equivalent coroutine.
        return next_or_default(*gc.get_referents(holder[0]))
    if sys.getrefcount(holder[0]) > _SOLE_REFERENCE or _is_handled_specially(holder[0]):
        return holder[0]  # Shared, or else an old-style coroutine or ``as_completed``, which other code handles.
    if kind is ContextVar:
        return as_user_variable(holder[0])
    frame = _copy_of(holder[0], holder[0].gi_code if kind is GeneratorType else holder[0].ag_code)
    if frame is None:
        return holder[0]
    holder.clear()  # Free the original, so that its arguments no longer look shared.
    make_variables_resumable(frame)
    return Generator(frame) if kind is GeneratorType else AsyncGenerator(frame)


def _resumable_unless_plain(holder: list[Any]) -> Any:
    """Like ``resumable``, but leave an unstarted plain generator. A started one may soon be impossible to convert."""
    kind = type(holder[0])
    if kind not in _REPLACED or (kind is GeneratorType and _stopped_frame(holder[0]) is None):
        return holder[0]
    return resumable(holder)


def _is_handled_specially(generator: Any) -> bool:
    return _is_old_style_coroutine(generator) or asyncio_private.is_as_completed(generator)


def _is_old_style_coroutine(value: Any) -> bool:
    return type(value) is GeneratorType and bool(value.gi_code.co_flags & inspect.CO_ITERABLE_COROUTINE)


def run_to_end(coroutine: Any) -> Any:
    """Run a native coroutine or generator that could not be converted to a frame, and return its result.

    It cannot be pickled while suspended. So if it has to wait, it is cancelled and TypeError is raised.
    """
    try:
        is_iterator = type(coroutine) is not CoroutineType and hasattr(coroutine, "__next__")
        yielded = next(coroutine) if is_iterator else coroutine.send(None)
    except StopIteration as end:
        return end.value
    # A yielded future is flagged as awaited by a task. No task will wait for it, so the flag is reset.
    asyncio_private.reset_blocking_flag(yielded)
    location = _why_without_frame(coroutine)  # For the error. It must be read while the coroutine is alive.
    with contextlib.suppress(asyncio.CancelledError, StopIteration, StopAsyncIteration, AttributeError):
        # The cancellation lets asyncio's locks and queues remove their waiter.
        asyncio_private.reset_blocking_flag(coroutine.throw(asyncio.CancelledError()))
        coroutine.close()
    raise TypeError(f"This await has to wait, but a replicated method cannot be suspended in {location}.")


def _why_without_frame(coroutine: Any) -> str:
    if isinstance(coroutine, CoroutineType) and coroutine.cr_frame is not None:
        code = coroutine.cr_code
        reason = Definition.of(code, coroutine.cr_frame.f_globals).program
        return f"{code.co_name} ({code.co_filename}:{code.co_firstlineno}), because {reason}"
    if type(coroutine).__name__.startswith("async_generator"):
        return "this async generator. Define it by async def in a file, and call it in the async function that uses it"
    name = getattr(coroutine, "__qualname__", type(coroutine).__name__)
    return f"{name}. Await only asyncio's objects and async functions"


def function_of(coroutine: Any) -> FunctionType:
    """Return a function that is equivalent to the one that created an unstarted coroutine."""
    closure = tuple(asyncio_private.closure_of(coroutine))
    function = FunctionType(coroutine.cr_code, coroutine.cr_frame.f_globals, None, None, closure)
    function.__qualname__ = coroutine.__qualname__
    return function


def arguments_of(coroutine: Any) -> tuple[list[Any], dict[str, Any]]:
    """Return the (args, kwargs) that recreate an unstarted coroutine when passed to its function, for pickling."""
    described = inspect.getargs(coroutine.cr_code)
    values = coroutine.cr_frame.f_locals
    count = coroutine.cr_code.co_argcount
    positional = [values[name] for name in described.args[:count]]
    keywords = {name: values[name] for name in described.args[count:]}
    if described.varargs:
        positional += values[described.varargs]
    if described.varkw:
        keywords |= values[described.varkw]
    return positional, keywords


_ITERABLES: tuple[Any, ...] = range(0), [], (), "", b"", set(), {}, {}.values(), {}.items(), deque(), reversed([])
#: A ``for`` can take these iterators directly. It would call the ``__iter__`` of any other a second time.
_PLAIN_ITERATORS = frozenset({enumerate, zip, map, filter, GeneratorType, *map(type, map(iter, _ITERABLES))})


class _Support:
    """The ``$support`` of the ``compiler``: the helpers of compiled code, under names that users cannot shadow."""

    AssertionError = builtins.AssertionError
    BaseException = builtins.BaseException
    StopAsyncIteration = builtins.StopAsyncIteration
    aiter = builtins.aiter
    iter = builtins.iter
    exc_info = sys.exc_info
    guarded = staticmethod(guarded)
    resumable = staticmethod(resumable)
    resumable_unless_plain = staticmethod(_resumable_unless_plain)

    @staticmethod
    def remaining(saved: SavedValues, key: int, at: int) -> Any:
        """Return the remaining items of the iterator ``saved[key]``, after a dummy item if the loop is resumed."""
        items: Any = saved.get(key)
        if type(items) not in _PLAIN_ITERATORS:  # If the iterator was lost, only the next iteration raises.
            items = map(next, map(saved.__getitem__, repeat(key)))
        return chain((None,), items) if at else items

    @staticmethod
    def special(instance: Any, name: str) -> Any:
        """Return a method such as ``__exit__``, which Python looks up in the class."""
        if not hasattr(type(instance), name):
            raise TypeError(f"{type(instance).__name__!r} object does not support this statement: it has no {name}")
        member = next(vars(base)[name] for base in type(instance).__mro__ if name in vars(base))
        return member.__get__(instance, type(instance)) if hasattr(member, "__get__") else member

    @staticmethod
    def without_ours(variables: Any) -> Any:
        """Return a result of ``locals()`` without the variables that the compiler has added."""
        if type(variables) is not dict or "$support" not in variables:  # The user has shadowed ``locals`` or ``vars``.
            return variables
        return {name: value for name, value in variables.items() if "$" not in name}

    @staticmethod
    def assign(reader: FunctionType, value: Any) -> Any:
        """Do ``name := value`` for the nonlocal or global variable in ``lambda: name``."""
        if reader.__closure__:
            reader.__closure__[0].cell_contents = value
        else:
            reader.__globals__[reader.__code__.co_names[0]] = value
        return value

    @staticmethod
    def caught(at: int) -> Any:
        """Return the exception being handled, without the traceback entry that a resumption's re-raise has added."""
        error: Any = sys.exc_info()[1]
        if at and error.__traceback__.tb_next is not None:
            builtins.BaseException.with_traceback(error, error.__traceback__.tb_next)
        return error

    @staticmethod
    def started(awaitables: Any) -> Any:
        """Wrap coroutines in tasks, in order. asyncio would start them in address order, which is not deterministic."""
        if type(awaitables) not in (list, tuple, set, GeneratorType, Generator):
            return awaitables
        return [asyncio.ensure_future(item) if type(item) is CoroutineType else item for item in awaitables]
