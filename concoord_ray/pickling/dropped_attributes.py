"""Keep what an object's own pickle would lose: attributes that it leaves out, or the exact class.

A replica that was restored from a snapshot would otherwise differ from one that has executed the whole log.
"""

from __future__ import annotations

import contextlib
import pickle
import re
from collections.abc import Callable
from functools import partial
from json import JSONDecodeError
from types import FunctionType, MemberDescriptorType, SimpleNamespace
from typing import Any

from concoord_ray.protocol.commands import PLAIN_TYPES
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.safe_repr import type_name

Reducer = Callable[[Any], Any]
_PICKLING = {"__reduce__", "__reduce_ex__", "__getstate__"}
#: The ``__context__`` of an exception is kept if it has at most this many parts.
_CONTEXT_PARTS = 200
#: Classes whose pickles leave out attributes, such as those of a subclass, each with a pattern of the names to skip all
#: the same: pandas's caches, the wrapper by which a scheduler checks the order of calls, and a metric's native part.
_FORGETFUL = {
    "collections.Counter": "__",
    "collections.defaultdict": "__",
    "json.decoder.JSONDecodeError": "$",
    "random.Random": "__",
    "pandas.core.generic.NDFrame": "_",
    "torch.optim.optimizer.Optimizer": "step$",
    **{f"ray.util.metrics.{name}": "_metric$" for name in ("Counter", "Gauge", "Histogram")},
}


def _reduce_whole(skipped: str, value: Any) -> Any:
    """Reduce a value with all its attributes, except those whose names match the pattern ``skipped``."""
    kept = {name: attribute for name, attribute in vars(value).items() if not re.match(skipped, name)}
    return with_attributes(value.__reduce_ex__(pickle.HIGHEST_PROTOCOL), kept)


def _reduce_retrying(retrying: Any) -> Any:
    """Keep how far tenacity has got with a call that waits. It has that in a ``threading.local``, and leaves it out."""
    progress = SimpleNamespace(**vars(vars(retrying)["_local"]))
    return with_attributes(retrying.__reduce_ex__(pickle.HIGHEST_PROTOCOL), {"_local": progress})


def dropped_from_exception(error: BaseException) -> dict[str, Any]:
    """Return the attributes that pickle drops from an exception, in the order in which to set them.

    Python attaches a context unasked, so that must never make a snapshot fail. It is kept only if it has plain data.
    """
    dropped = _slots_of(error)
    if error.__cause__ is not None:
        dropped["__cause__"] = error.__cause__
    if error.__context__ is not None and _has_plain_data(error.__context__):
        dropped["__context__"] = error.__context__
        dropped["__suppress_context__"] = error.__suppress_context__
    return dropped


def _slots_of(error: BaseException) -> dict[str, Any]:
    values: dict[str, Any] = {}
    if type(error) is AttributeError or type(error) is NameError:
        values["name"] = error.name
    for members in map(vars, type(error).__mro__):
        if "__slots__" in members:
            for name, member in members.items():
                if type(member) is MemberDescriptorType:
                    with contextlib.suppress(AttributeError):  # The slot is empty.
                        values[name] = member.__get__(error)
    return values


def _has_plain_data(error: BaseException) -> bool:
    """Return whether an exception leads only to a few numbers, strings, builtin containers and ordinary exceptions."""
    parts: list[Any] = [error]
    for part in parts:  # The loop appends to it.
        kind = type(part)
        if kind in (tuple, list, set, dict) and len(part) <= _CONTEXT_PARTS:
            parts += part.items() if kind is dict else part
        elif issubclass(kind, BaseException) and (
            kind is JSONDecodeError or _pickled_by(kind).__module__ == "builtins"
        ):
            parts += *part.__reduce__()[1:], vars(part), _slots_of(part), part.__cause__, part.__context__
        elif kind not in PLAIN_TYPES:
            return False
        if len(parts) > _CONTEXT_PARTS:
            return False
    return True


def _pickled_by(kind: type) -> type:
    return next(base for base in kind.__mro__ if _PICKLING & vars(base).keys())


def with_attributes(reduced: Any, attributes: dict[str, Any]) -> Any:
    """Return a ``__reduce__`` tuple that also sets these attributes."""
    make, args, state, items, entries = (*reduced, None, None, None)[:5]
    return (make, args, (state, attributes), items, entries, _fill_whole) if attributes else reduced


@stored("fill_whole")
def _fill_whole(made: Any, both: tuple[Any, dict[str, Any]]) -> None:
    own_state, attributes = both
    if own_state is not None:
        made.__setstate__(own_state)
    for name, value in attributes.items():
        object.__setattr__(made, name, value)


def faithful_reducer(kind: type) -> Reducer | None:
    """Return the reducer for a type whose own pickle loses attributes or changes the class. None for other types."""
    pickled_by = type_name(_pickled_by(kind))
    if pickled_by in _FORGETFUL and kind.__dictoffset__:
        return partial(_reduce_whole, _FORGETFUL[pickled_by])
    if pickled_by == "tenacity.BaseRetrying":
        return _reduce_retrying
    if type_name(kind) == "functools._HashedSeq":  # The key of a cache. Its stored hash may come from an address.
        return lambda key: (kind, (tuple(key),))
    return _reduce_exactly if _has_own_new(kind) else None


def _has_own_new(kind: Any) -> bool:
    """Return whether unpickling calls a ``__new__`` in Python without arguments, which may choose another class.

    That of SciPy does: ``Normal(mu=1)`` would come back as a ``StandardNormal``.
    """
    is_ordinary = (kind.__reduce__, kind.__reduce_ex__) == (object.__reduce__, object.__reduce_ex__)
    has_arguments = hasattr(kind, "__getnewargs__") or hasattr(kind, "__getnewargs_ex__")
    return type(kind.__new__) is FunctionType and is_ordinary and not (has_arguments or issubclass(kind, type))


def _reduce_exactly(value: Any) -> Any:
    return _new_exactly, *value.__reduce_ex__(pickle.HIGHEST_PROTOCOL)[1:]


@stored("new_exactly")
def _new_exactly(cls: Any) -> Any:
    made = cls.__new__(cls)  # It may return a singleton, which has to stay one.
    return made if type(made) is cls else object.__new__(cls)


@stored("set_attributes")
def set_attributes(made: Any, attributes: dict[str, Any] | None) -> None:
    """Give an unpickled object its attributes, without calling its ``__setstate__``."""
    if attributes:
        vars(made).update(attributes)
