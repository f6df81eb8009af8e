"""See to it that a suspended frame has only values that a snapshot can hold. Any other would cost its object.

A value that is known to be harmless is replaced: a traceback by None, and the iterator of a dict by one that can be
pickled. Any other is unbound if the function does not seem to read it again, as a ``re.Match`` that was left over.
Otherwise the await raises TypeError.

This runs at every suspension, so it looks only at the first ``_BUDGET`` parts of a value. What it misses is found by
the snapshot, and unbound by ``unbind_unpicklable`` on all replicas in one slot.
"""

from __future__ import annotations

import asyncio
import gc
import pickle
import re
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain, count, islice
from types import BuiltinMethodType, CellType, CoroutineType, FunctionType, MethodType, ModuleType, TracebackType
from typing import Any

from concoord_ray.coroutines import asyncio_private
from concoord_ray.coroutines.frames import Frame, arguments_of, function_of, has_begun
from concoord_ray.protocol.commands import PLAIN_TYPES
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import Primitive, current
from concoord_ray.runtime.safe_repr import identity
from concoord_ray.runtime.stack_and_memory_limits import or_nothing

_BUDGET = 100

#: These are state in their own right, or code.
_TRUSTED = (
    *(type, ModuleType, Primitive, asyncio.Future, asyncio.AbstractEventLoop),
    *(asyncio.Event, asyncio.Lock, asyncio.Condition, asyncio.Semaphore, asyncio.Queue),
)
_CONTAINERS = frozenset({list, tuple, set, frozenset, deque})
_MAPPINGS = frozenset({dict, OrderedDict, defaultdict, Counter})
#: The ``__reduce__`` of these types is quick, and gives their parts.
_WRAPPING = frozenset({enumerate, zip, map, filter})
_SEQUENCES: tuple[Any, ...] = [], (), range(0), reversed([])
_REDUCED = _WRAPPING | {range, slice, reversed, partial} | {type(iter(items)) for items in _SEQUENCES}

#: Python's iterators that notice a change of their container, each with what it yields of a dict.
_FOLLOWING: dict[type, str] = {type(iter(set())): "keys", type(iter(deque())): "keys"}
for _view in ("keys", "values", "items"):
    _FOLLOWING[type(iter(getattr({}, _view)()))] = _view
_ORDERED_ITERATOR: type = type(iter(OrderedDict()))


def keep_values(frame: Frame) -> bool:
    """Leave only picklable values in a frame that was just suspended. Return whether its await has to raise instead.

    The frame then keeps its values for the moment, so that a ``with`` statement can close its file. That happens only
    once, or a loop that catches the error would never end.
    """
    site = frame.site
    for key in frame.saved.keys() - site.saved:
        del frame.saved[key]
    needed = ""
    lost_keys = []
    for key, value in frame.saved.items():
        if type(value) not in PLAIN_TYPES:
            frame.saved[key] = _replaced(value)
            if (culprit := _unpicklable_part(frame.saved[key])) is not None:
                lost_keys.append(key)
                needed = _complaint(frame, "a value of this statement, or of a for or with around it,", culprit)
    lost = {}
    for name, value in _variables(frame):
        kept = frame.cells[name].cell_contents = _without_tracebacks(value)  # As in the arguments of ``__aexit__``.
        if (culprit := _unpicklable_part(kept)) is not None:
            lost[name] = _complaint(frame, f"the variable {name!r}", culprit)
            needed = lost[name] if name in site.read_later else needed
    if needed and not frame.was_refused:
        frame.refusal = needed
        frame.was_refused = True
        return True
    _unbind(frame, lost, lost_keys)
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
        for value in gc.get_referents(cell):
            if type(value) not in PLAIN_TYPES:
                yield name, value


def _complaint(frame: Frame, what: str, culprit: type | None) -> str:
    found = "a value" if culprit is None else f"a {culprit.__name__}"
    return (
        f"The await in {frame.place} cannot keep {what} since that has {found}, which cannot be pickled. A suspended "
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
        return or_nothing(value.__reduce_ex__, pickle.HIGHEST_PROTOCOL)[1:] or None
    return None


def _without_tracebacks(value: Any) -> Any:
    if type(value) is tuple and len(value) <= _BUDGET and TracebackType in map(type, value):
        return tuple(map(_without_tracebacks, value))
    return None if type(value) is TracebackType else value


def _replaced(value: Any) -> Any:
    """Return an iterator that can be pickled, and goes on as ``value`` would. Return any other value unchanged."""
    kind = type(value)
    if kind in _FOLLOWING or kind is _ORDERED_ITERATOR:
        return _FollowingIterator.in_place_of(value)
    if asyncio_private.is_as_completed(value):
        return _completions(value)
    if kind is count and sys.version_info >= (3, 12) and re.fullmatch(r"count\(-?\d+\)", repr(value)):
        return iter(range(int(repr(value)[6:-1]), sys.maxsize))  # Python has stopped pickling ``itertools``.
    if kind in _WRAPPING:
        make, parts, *state = value.__reduce__()
        replaced = tuple(map(_replaced, parts))
        if any(new is not old for new, old in zip(replaced, parts, strict=True)):
            value = make(*replaced)
            if state:  # ``strict=True``.
                value.__setstate__(*state)
    return value


def _completions(generator: Any) -> Iterator[Any]:
    """Replace the generator of ``as_completed``, which yields coroutines of one function without parameters."""
    coroutines = list(generator)
    functions = [function_of(coroutine) for coroutine in coroutines]
    for coroutine in coroutines:
        coroutine.close()
    return map(_called, functions)


@stored("called")
def _called(function: Callable[[], Any]) -> Any:
    return function()


@stored("FollowingIterator")
class _FollowingIterator:
    """The rest of a loop over a dict, a set or a deque. Like Python's iterator, it raises if the size has changed."""

    def __init__(self, container: Any, keys: list[Any], view: str) -> None:
        self._container = container
        self._size = len(container)
        self._keys = deque(keys)
        self._view = view

    @classmethod
    def in_place_of(cls, iterator: Any) -> Any:
        containers = [part for part in gc.get_referents(iterator) if isinstance(part, (dict, set, frozenset, deque))]
        if not containers:  # It is exhausted.
            return iter(())
        container = containers[0]
        try:
            rest = list(iterator)
        except RuntimeError:  # The loop has changed the container already, which its next turn has to report.
            changed = cls(container, [], "keys")
            changed._size = -1
            return changed
        keys = list(container)[len(container) - len(rest) :]
        view = _FOLLOWING.get(type(iterator)) or _view_of(container, keys, rest)
        return cls(container, rest if view == "keys" else keys, view)

    def __iter__(self) -> _FollowingIterator:
        return self

    def __next__(self) -> Any:
        container = self._container
        if len(container) != self._size or (self._keys and self._view != "keys" and self._keys[0] not in container):
            name = "dictionary" if isinstance(container, dict) else type(container).__name__
            raise RuntimeError(f"{name} changed size during iteration")
        if not self._keys:
            raise StopIteration
        key = self._keys.popleft()
        if self._view == "keys":
            return key
        return container[key] if self._view == "values" else (key, container[key])


def _view_of(ordered: Any, keys: list[Any], rest: list[Any]) -> str:
    """Return what an iterator of an OrderedDict has yielded. All have one type, even those that go backwards."""
    pairs = list(zip(keys, rest, strict=True))
    if all(item is ordered[key] and item is not key for key, item in pairs):
        return "values"
    if all(
        type(item) is tuple and len(item) == 2 and item[0] is key and item[1] is ordered[key] for key, item in pairs
    ):
        return "items"
    return "keys"
