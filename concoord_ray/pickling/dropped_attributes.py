"""Keep what an object's own pickle would lose: attributes that it leaves out, or the exact class.

A replica that was restored from a snapshot would otherwise differ from one that has executed the whole log.
"""

from __future__ import annotations

import pickle
import re
from collections.abc import Callable
from functools import partial
from types import FunctionType, SimpleNamespace
from typing import Any

from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.safe_repr import type_name

Reducer = Callable[[Any], Any]
_PICKLING = {"__reduce__", "__reduce_ex__", "__getstate__"}
#: Classes whose pickles leave out attributes, such as those of a subclass, each with a pattern of the names to skip all
#: the same: pandas's caches, the wrapper by which a scheduler checks the order of calls, and a metric's native part.
_FORGETFUL = {
    "collections.Counter": "__",
    "collections.defaultdict": "__",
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
    pickled_by = type_name(next(base for base in kind.__mro__ if _PICKLING & vars(base).keys()))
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
