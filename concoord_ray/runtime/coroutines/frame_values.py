"""Ensure that the frames of a suspended async method hold only picklable values, so that its object can be snapshotted.

Known harmless cases are replaced: a traceback by an empty one, and a dict's iterator by a picklable one
(``iterators``). Any other unpicklable value is unbound if the function does not appear to read it again, such as a
leftover ``re.Match``. Otherwise the await is *refused*: it raises TypeError (``refused_awaits``). The same applies to
the generators that a frame holds. A frame's values are its variables and its numbered temporaries (``Frame.saved``).
``Frame.site`` says which of them are live after its await. An unbound variable is a *loss*. A *trusted* type is known
to be picklable. A frame is *cleaning up* while it unwinds after a refusal, and is then not refused again.

Checking only at snapshot time would not suffice. A snapshot that finds such a value is discarded, so that all replicas
can drop the value in the same slot. With a steady stream of such calls, no snapshot would ever succeed. By then, the
await might also have consumed an item from a queue.

So the search runs at each suspension, and has to be cheap. It visits only the first ``_BUDGET`` parts of a value, runs
a pickler only on unknown types, and is skipped if no user frame has advanced (``Task._advance``). Whatever it misses is
found by the snapshot, and unbound by ``unbind_unpicklable``.
"""

from __future__ import annotations

import asyncio
import copyreg
import datetime as dt
import decimal
import gc
import pickle
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterator
from contextvars import Context, ContextVar, Token
from enum import Enum
from functools import partial
from itertools import chain, islice
from pathlib import PurePath
from types import (
    BuiltinMethodType,
    CellType,
    CoroutineType,
    FunctionType,
    MethodType,
    ModuleType,
    TracebackType,
)
from typing import Any, NamedTuple

from concoord_ray.protocol.commands import PLAIN_TYPES
from concoord_ray.runtime.class_members import cached_by_class
from concoord_ray.runtime.context import AlwaysPicklable, current
from concoord_ray.runtime.coroutines import asyncio_private, contexts
from concoord_ray.runtime.coroutines.frames import (
    Frame,
    arguments_of,
    has_started,
    make_variables_resumable,
    users_frame,
)
from concoord_ray.runtime.coroutines.generators import FrameGenerator, Yield
from concoord_ray.runtime.coroutines.iterators import WRAPPERS, Replacements, picklable
from concoord_ray.runtime.coroutines.pickles import empty_traceback
from concoord_ray.runtime.known_tools import detach_from_thread
from concoord_ray.runtime.primitives import Primitive
from concoord_ray.runtime.safe_repr import identity
from concoord_ray.runtime.stack_and_memory_limits import call_or_empty

#: The maximum number of parts of one value that a suspension visits.
_BUDGET = 100

#: Types that need no check: they are replicated state in their own right, or code, or have only plain parts.
_TRUSTED = (
    *(type, ModuleType, Primitive, AlwaysPicklable, *asyncio_private.FUTURES, asyncio.AbstractEventLoop),
    *(asyncio.Event, asyncio.Lock, asyncio.Condition, asyncio.Semaphore, asyncio.Queue),
    *(ContextVar, decimal.Context, decimal.Decimal, contexts.LOCAL_CONTEXT),
    *(Enum, dt.date, dt.time, dt.timedelta, PurePath, range, type(iter(range(0)))),
)
_is_trusted = cached_by_class(lambda kind: kind in PLAIN_TYPES or issubclass(kind, _TRUSTED))
_CONTAINERS = frozenset({list, tuple, set, frozenset, deque})
_MAPPINGS = frozenset({dict, OrderedDict, defaultdict, Counter})
_SEQUENCES: tuple[Any, ...] = [], (), reversed([]), deque(), reversed(deque())
#: The ``__reduce__`` of these types is quick, and gives their parts.
_REDUCED = WRAPPERS | {slice, reversed, partial} | {type(iter(items)) for items in _SEQUENCES}


class RefusedAwait(NamedTuple):
    """An await that has to raise TypeError, and the text for that."""

    frame: Frame
    text: str


class _UnpicklableValue(NamedTuple):
    """A value of a frame that cannot be pickled."""

    frame: Frame
    #: The name of a variable, or the key of a saved value.
    key: str | int
    text: str
    is_needed: bool = True

    def unbind(self) -> None:
        """Remove the value from its frame."""
        if isinstance(self.key, int):
            self.frame.saved.pop(self.key, None)
        else:
            del self.frame.cells[self.key].cell_contents
            self.frame.losses[self.key] = self.text


def make_frames_picklable(frames: list[Frame]) -> RefusedAwait | None:
    """Unbind the unpicklable values of a task that was just suspended, or return a refusal if one is still needed.

    The frames of a refused await retain all their values, so that a ``with`` statement can still close its file.
    """
    _replace_iterators(frames)
    unpicklable: list[_UnpicklableValue] = []
    for frame in frames:
        of_frame = _find_unpicklable(frame, frames)
        if of_frame:  # The cause may be a native generator, left unconverted for speed. Convert it, and check again.
            make_variables_resumable(frame, frame.site.read_later)
            of_frame = _find_unpicklable(frame, frames)
        if (of_frame or frame.losses) and not _is_cleaning_up(frame):
            # ``missed_variable`` is the error text for an earlier loss that the code turns out to need.
            text = next((item.text for item in of_frame if item.is_needed), frame.missed_variable)
            if text:
                return RefusedAwait(frame, text)
        unpicklable += of_frame
    for item in unpicklable:
        item.unbind()
    return None


def _is_cleaning_up(frame: Frame) -> bool:
    """Return whether a frame is unwinding after a refusal. It may then await, as for a release, but loses values."""
    return bool(frame.refusal) or (frame.was_refused and frame.site.is_cleanup)


def make_context_picklable(frames: list[Frame], context: Context) -> RefusedAwait | Context:
    """Check the context variables of a task that was just suspended. Return the context to resume with, or a refusal.

    A task that is already unwinding after a refusal is not refused again, and loses the offending variables instead.
    """
    retained = []
    for variable, value in contexts.items_of(context):
        text = _context_variable_error(users_frame(frames), variable, value)  # Empty if a snapshot can store it.
        if not text:
            retained.append((variable, value))
        elif not any(map(_is_cleaning_up, frames)):
            return RefusedAwait(users_frame(frames), text)
    return context if len(retained) == len(context) else contexts.context_with(retained)


def _context_variable_error(frame: Frame, variable: ContextVar[Any], value: Any) -> str:
    described = f"the context variable {variable.name!r}"
    if not current().effects.keeps_variable(variable):
        return (
            f"The await in {frame.location} cannot keep {described}, since a snapshot would not find that again. Make "
            f"it a global or an attribute of the object, or reset it before the await."
        )
    culprit = _unpicklable_type(_search(value).opaque)
    return "" if culprit is None else _error_text(frame, described, culprit)


def stopped_generators(frames: list[Frame]) -> list[Frame]:
    """Return the frames of the generators, suspended at a ``yield``, that these frames hold directly or indirectly."""
    found = list(frames)
    for frame in found:  # The loop appends to it.
        for _, value in (*_variables(frame), *frame.saved.items()):
            found += [inner for inner in _search(value).generators if inner not in found]
    return found[len(frames) :]


def _replace_iterators(frames: list[Frame]) -> None:
    """Discard the temporaries of finished statements, and make the iterators of running loops picklable."""
    replacements: Replacements = {}
    for frame in frames:
        for key in frame.saved.keys() - frame.site.saved:
            del frame.saved[key]
        for key, value in frame.saved.items():
            if not _is_trusted(type(value)):
                frame.saved[key] = picklable(value, replacements)
    if not replacements:
        return
    # Replacing an iterator exhausts it, and a variable may alias it: ``for key in keys: ...``, then ``next(keys)``.
    if _replace_variables(frames, replacements):
        # Other tasks may then share the iterator too, as in ``gather(work(keys), work(keys))``.
        call = current()
        for task in call.effects.tasks_of(call.object_id).pending.values():
            _replace_variables(task.frames, replacements)


def _replace_variables(frames: list[Frame], replacements: Replacements) -> bool:
    """Substitute the replaced iterators in these frames' variables. Return whether any variable was affected."""
    cells = [
        frame.cells[name] for frame in frames for name, value in _variables(frame) if identity(value) in replacements
    ]
    for cell in cells:
        cell.cell_contents = picklable(cell.cell_contents, replacements)
    return bool(cells)


def _find_unpicklable(frame: Frame, holders: list[Frame]) -> list[_UnpicklableValue]:
    """Return the unpicklable values of a frame and of the generators that it holds, skipping the frames in ``holders``.

    A value ``is_needed`` if the code will read it after the await, which must then be refused. Others can be unbound.
    """
    values: list[tuple[str | int, Any]] = []
    for name, value in _variables(frame):
        if _is_trusted(type(value)):
            continue
        stripped = _without_tracebacks(value)  # A variable may hold one, such as an argument of ``__aexit__``.
        frame.cells[name].cell_contents = stripped
        values.append((name, stripped))
    values += frame.saved.items()
    unpicklable = []
    for key, value in values:
        if _is_trusted(type(value)):
            continue
        found = _search(value)  # Its generators, and the ``opaque`` parts that only a pickler can judge.
        # An integer key is a temporary of an unfinished statement, and is therefore always needed.
        is_needed = isinstance(key, int) or key in frame.site.read_later
        if (culprit := _unpicklable_type(found.opaque)) is not None:
            unpicklable.append(_UnpicklableValue(frame, key, _error_text(frame, _described(key), culprit), is_needed))
        for inner in found.generators:
            if inner not in holders:  # ``holders`` are being checked already. Generators may hold each other.
                _replace_iterators([*holders, inner])
                inner_unpicklable = _find_unpicklable(inner, [*holders, inner])
                unpicklable += (item._replace(is_needed=is_needed and item.is_needed) for item in inner_unpicklable)
    return unpicklable


def unbind_unpicklable(frame: Frame, is_unpicklable: Callable[[Any], bool]) -> bool:
    """Unbind the values of a suspended frame that have made a snapshot fail. Return whether there were any."""
    values: list[tuple[str | int, Any]] = [*_variables(frame), *frame.saved.items()]
    keys = [key for key, value in values if is_unpicklable(value)]
    for key in keys:
        _UnpicklableValue(frame, key, _error_text(frame, _described(key), None)).unbind()
    return bool(keys)


def _described(key: str | int) -> str:
    if isinstance(key, int):
        return "a value of this statement, or of a for or with around it,"
    return f"the variable {key.partition('$')[0]!r}"


def _variables(frame: Frame) -> Iterator[tuple[str, Any]]:
    """Yield the variables that are bound, and are not of the simplest types."""
    for name, cell in frame.cells.items():
        for value in gc.get_referents(cell):  # An empty cell has none, and ``cell_contents`` would raise.
            if type(value) not in PLAIN_TYPES:
                yield name, value


def _error_text(frame: Frame, value: str, culprit: type | None) -> str:
    part = "a value" if culprit is None else f"a {culprit.__name__}"
    stop = "yield" if type(frame.awaited) is Yield else "await"
    return (
        f"The {stop} in {frame.location} cannot keep {value} since that has {part}, which cannot be pickled. A "
        f"suspended method is part of every snapshot. Keep a list or other plain data instead, or make the value "
        f"after the await."
    )


class _Found(NamedTuple):
    #: The parts whose picklability only a pickler can determine.
    opaque: list[Any]
    #: The frames of the generators that are in no task's chain.
    generators: list[Frame]


def _search(value: Any) -> _Found:
    """Search a value breadth-first, up to ``_BUDGET`` parts, for suspended generators and for parts to trial-pickle."""
    call = current()
    todo = [value]
    seen = set()
    found = _Found([], [])
    for part in todo:  # The loop appends to it.
        kind = type(part)
        if _is_trusted(kind) or identity(part) in seen:
            continue
        seen.add(identity(part))
        if kind in _CONTAINERS:
            inner = part
        elif kind in _MAPPINGS:
            inner = chain.from_iterable(part.items())
        elif call.effects.is_object(call.object_id, part):  # The replicated object itself is in the snapshot anyway.
            continue
        elif issubclass(kind, FrameGenerator):
            if part.frame is not None and not part.frame.is_waiting:  # One that awaits is checked with its task.
                found.generators.append(part.frame)
            continue
        else:
            detach_from_thread(part)  # A special case: replaces the ``threading.local`` in tenacity's retry state.
            inner = _parts_of(part)  # None if only a pickler can tell.
        if inner is None:
            found.opaque.append(part)
        else:
            todo += islice(inner, _BUDGET - len(todo))
    return found


def _unpicklable_type(parts: list[Any]) -> type | None:
    """Return the type of a part that cannot be pickled, or None if all can."""
    if not parts:
        return None
    if unloadable := next(filter(_cannot_be_loaded, map(type, parts)), None):
        return unloadable
    if current().effects.can_snapshot(parts):  # Try all parts together first, because creating a pickler is slow.
        return None
    return next((type(part) for part in parts if not current().effects.can_snapshot(part)), None)


def _is_ordinary(kind: Any) -> bool:
    return kind.__reduce__ is object.__reduce__ and kind.__reduce_ex__ is object.__reduce_ex__


def _cannot_be_loaded(kind: Any) -> bool:
    """Return whether a class's instances can be pickled but not unpickled, because an empty instance is unusable."""
    has_arguments = hasattr(kind, "__getnewargs__") or hasattr(kind, "__getnewargs_ex__")
    if has_arguments or not _is_ordinary(kind) or kind in copyreg.dispatch_table:
        return False
    try:
        if kind.__new__ is object.__new__ and hasattr(kind, "__getattr__"):  # An empty proxy may recurse infinitely.
            hasattr(object.__new__(kind), "__setstate__")
    except (TypeError, LookupError, RecursionError):
        return True
    return False


def _parts_of(value: Any) -> Any:
    """Return the components that determine whether a value is picklable, or None if only a pickler can tell."""
    kind: Any = type(value)
    if kind is CellType:
        return gc.get_referents(value)
    if kind is Token:  # From ``ContextVar.set``. Snapshots can store it, and the types below, if their parts pickle.
        return () if value.old_value is Token.MISSING else (value.old_value,)
    if kind is FunctionType:
        return value.__closure__, value.__defaults__, value.__kwdefaults__
    if kind in (MethodType, BuiltinMethodType):
        return (value.__self__,)
    if kind is CoroutineType:  # An unstarted coroutine is pickled as a call, and a finished one as empty.
        return () if has_started(value) else (*arguments_of(value), *asyncio_private.closure_of(value))
    if issubclass(kind, BaseException) and kind.__reduce__ is BaseException.__reduce__:
        return value.args, vars(value), value.__cause__
    if _is_reduced_to_parts(kind):
        # Skip the constructor, and return its arguments and the state.
        return call_or_empty(value.__reduce_ex__, pickle.HIGHEST_PROTOCOL)[1:] or None
    return None


@cached_by_class
def _is_reduced_to_parts(kind: type) -> bool:
    """Return whether a value of this type can be pickled if all parts in its ``__reduce__`` can."""
    if kind in _REDUCED:
        return True
    return _is_ordinary(kind) and not issubclass(kind, (list, dict)) and not _cannot_be_loaded(kind)


def _without_tracebacks(value: Any) -> Any:
    if type(value) is tuple and len(value) <= _BUDGET and TracebackType in map(type, value):
        return tuple(map(_without_tracebacks, value))
    return empty_traceback() if type(value) is TracebackType else value
