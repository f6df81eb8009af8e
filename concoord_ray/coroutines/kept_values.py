"""See to it that a suspended frame has only values that a snapshot can hold. Any other would cost its object.

A value that is known to be harmless is replaced: a traceback by None, and the iterator of a dict by one that can be
pickled (``iterators``). Any other is unbound if the function does not seem to read it again, as a ``re.Match`` that was
left over. Otherwise the await raises TypeError.

This runs at every suspension, so it looks only at the first ``_BUDGET`` parts of a value. What it misses is found by
the snapshot, and unbound by ``unbind_unpicklable`` on all replicas in one slot.
"""

from __future__ import annotations

import asyncio
import gc
import pickle
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain, islice
from types import BuiltinMethodType, CellType, CoroutineType, FunctionType, MethodType, ModuleType, TracebackType
from typing import Any

from concoord_ray.coroutines import asyncio_private
from concoord_ray.coroutines.frames import Frame, arguments_of, has_begun
from concoord_ray.coroutines.iterators import WRAPPERS, Replacements, picklable
from concoord_ray.protocol.commands import PLAIN_TYPES
from concoord_ray.runtime.context import Primitive, current
from concoord_ray.runtime.safe_repr import identity
from concoord_ray.runtime.stack_and_memory_limits import or_nothing

#: How many parts of one value a suspension looks at.
_BUDGET = 100

#: These are state in their own right, or code.
_TRUSTED = (
    *(type, ModuleType, Primitive, asyncio.Future, asyncio.AbstractEventLoop),
    *(asyncio.Event, asyncio.Lock, asyncio.Condition, asyncio.Semaphore, asyncio.Queue),
)
_CONTAINERS = frozenset({list, tuple, set, frozenset, deque})
_MAPPINGS = frozenset({dict, OrderedDict, defaultdict, Counter})
_SEQUENCES: tuple[Any, ...] = [], (), range(0), reversed([]), deque(), reversed(deque())
#: The ``__reduce__`` of these types is quick, and gives their parts.
_REDUCED = WRAPPERS | {range, slice, reversed, partial} | {type(iter(items)) for items in _SEQUENCES}


def keep_values(frames: list[Frame]) -> bool:
    """Leave only picklable values in the frames of a task that was just suspended.

    Return True if an await has to raise instead. Its frame then keeps its values for the moment, so that a ``with``
    statement can close its file. That happens only once for each frame, or a loop that catches the error would never
    end.
    """
    _replace_iterators(frames)
    return any(map(_unbind_or_refuse, frames))


def _replace_iterators(frames: list[Frame]) -> None:
    """Forget the saved values of finished statements, and make the iterators of running loops picklable."""
    replacements: Replacements = {}
    for frame in frames:
        for key in frame.saved.keys() - frame.site.saved:
            del frame.saved[key]
        for key, value in frame.saved.items():
            if type(value) not in PLAIN_TYPES:
                frame.saved[key] = picklable(value, replacements)
    if not replacements:
        return
    # A variable may have the iterator of a loop, which is used up now: ``for key in keys: ...``, then ``next(keys)``.
    for frame in frames:
        for name, value in _variables(frame):
            if identity(value) in replacements:
                frame.cells[name].cell_contents = picklable(value, replacements)


def _unbind_or_refuse(frame: Frame) -> bool:
    """Unbind the unpicklable values of a frame, unless it needs one. Then set its ``refusal``, and return True."""
    refusal = ""
    lost_keys = []
    for key, value in frame.saved.items():
        if type(value) not in PLAIN_TYPES and (culprit := _unpicklable_part(value)) is not None:
            lost_keys.append(key)
            refusal = _complaint(frame, "a value of this statement, or of a for or with around it,", culprit)
    lost_variables = {}
    for name, value in _variables(frame):
        kept = _without_tracebacks(value)  # As in the arguments of ``__aexit__``.
        frame.cells[name].cell_contents = kept
        if (culprit := _unpicklable_part(kept)) is not None:
            lost_variables[name] = _complaint(frame, f"the variable {name!r}", culprit)
            if name in frame.site.read_later:
                refusal = lost_variables[name]
    if refusal and not frame.was_refused:
        frame.refusal = refusal
        frame.was_refused = True
        return True
    _unbind(frame, lost_variables, lost_keys)
    return False


def unbind_unpicklable(frame: Frame, is_unpicklable: Callable[[Any], bool]) -> bool:
    """Unbind the values of a suspended frame that a snapshot has failed at. Return whether there were any."""
    names = [name for name, value in _variables(frame) if is_unpicklable(value)]
    keys = [key for key, value in frame.saved.items() if is_unpicklable(value)]
    _unbind(frame, {name: _complaint(frame, f"the variable {name!r}", None) for name in names}, keys)
    return bool(names or keys)


def _unbind(frame: Frame, variables: dict[str, str], keys: list[int]) -> None:
    for name in variables:
        del frame.cells[name].cell_contents
    frame.losses |= variables
    for key in keys:
        del frame.saved[key]


def _variables(frame: Frame) -> Iterator[tuple[str, Any]]:
    """Yield the variables that are bound, and are not of the simplest types."""
    for name, cell in frame.cells.items():
        for value in gc.get_referents(cell):  # An empty cell has none, and ``cell_contents`` would raise.
            if type(value) not in PLAIN_TYPES:
                yield name, value


def _complaint(frame: Frame, value: str, culprit: type | None) -> str:
    part = "a value" if culprit is None else f"a {culprit.__name__}"
    return (
        f"The await in {frame.place} cannot keep {value} since that has {part}, which cannot be pickled. A suspended "
        f"method is part of every snapshot. Keep a list or other plain data instead, or make the value after the await."
    )


def _unpicklable_part(value: Any) -> type | None:
    """Return the type of a part of a value that cannot be pickled, or None if the budget shows none."""
    if issubclass(type(value), _TRUSTED):
        return None
    call = current()
    todo = [value]
    seen = set()
    opaque = []
    for part in todo:  # The loop appends to it.
        kind = type(part)
        if kind in PLAIN_TYPES or identity(part) in seen or issubclass(kind, _TRUSTED):
            continue
        seen.add(identity(part))
        if call.effects.is_object(call.object_id, part):
            continue
        inner = _parts_of(part)
        if inner is not None:
            todo += islice(inner, _BUDGET - len(todo))
        else:
            opaque.append(part)
    if not opaque or call.effects.can_snapshot(opaque):  # One pickler for all: to make one takes a while.
        return None
    return next((type(part) for part in opaque if not call.effects.can_snapshot(part)), None)


def _parts_of(value: Any) -> Any:
    """Return the parts on which it depends whether a value can be pickled. None if only a pickler can tell."""
    kind: Any = type(value)
    if kind in _CONTAINERS:
        return iter(value)
    if kind in _MAPPINGS:
        return chain.from_iterable(value.items())
    if kind is CellType:
        return gc.get_referents(value)
    if kind is FunctionType:
        return value.__closure__, value.__defaults__, value.__kwdefaults__
    if kind in (MethodType, BuiltinMethodType):
        return (value.__self__,)
    if kind is CoroutineType:
        return () if has_begun(value) else (*arguments_of(value), *asyncio_private.closure_of(value))
    if issubclass(kind, BaseException) and kind.__reduce__ is BaseException.__reduce__:
        return value.args, vars(value), value.__cause__
    is_ordinary = kind.__reduce__ is object.__reduce__ and kind.__reduce_ex__ is object.__reduce_ex__
    if kind in _REDUCED or (is_ordinary and not issubclass(kind, (list, dict))):
        # All that follows the function which makes the value: its arguments and its state.
        return or_nothing(value.__reduce_ex__, pickle.HIGHEST_PROTOCOL)[1:] or None
    return None


def _without_tracebacks(value: Any) -> Any:
    if type(value) is tuple and len(value) <= _BUDGET and TracebackType in map(type, value):
        return tuple(map(_without_tracebacks, value))
    return None if type(value) is TracebackType else value
