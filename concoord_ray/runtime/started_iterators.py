"""Pickle standard iterators so that a wrapper, such as ``enumerate(pages)``, does not rewind its inner iterators."""

from __future__ import annotations

import itertools
import pickle
import re
from collections.abc import Iterable
from types import FunctionType
from typing import Any

from concoord_ray.protocol.tags import stored

_ITERTOOLS_WRAPPERS = "accumulate compress cycle dropwhile filterfalse groupby islice starmap takewhile zip_longest"
#: The wrapper types that call ``iter`` on their inner iterators when they are unpickled.
REWINDING: tuple[type, ...] = (
    enumerate,
    zip,
    map,
    filter,
    *(getattr(itertools, name) for name in _ITERTOOLS_WRAPPERS.split()),
)


def reduce_iterator(iterator: Any) -> Any:
    """Reduce a standard iterator. An integer ``count`` is parsed from its repr, since 3.14 pickles no ``itertools``."""
    if type(iterator) is itertools.count and (match := re.fullmatch(r"count\(([-\d, ]+)\)", repr(iterator))):
        return itertools.count, tuple(map(int, match[1].split(",")))
    return iterator.__reduce_ex__(pickle.HIGHEST_PROTOCOL)


def reduce_wrapper(wrapper: Any) -> Any:
    """Reduce a wrapper of other iterators so that unpickling it does not restart them."""
    make, parts, *state = reduce_iterator(wrapper)
    return make, without_rewinding(parts), *state


def without_rewinding(parts: Iterable[Any]) -> tuple[Any, ...]:
    """Return a wrapper's arguments, with user-defined iterators shielded from ``iter``, which might rewind them."""
    return tuple(_StartedIterable(part) if _is_users_iterator(part) else part for part in parts)


def _is_users_iterator(value: Any) -> bool:
    return type(getattr(type(value), "__next__", None)) is FunctionType and not callable(value)


@stored("Begun")
class _StartedIterable:
    """An iterable whose ``__iter__`` returns a started iterator without calling that iterator's ``__iter__``."""

    def __init__(self, iterator: Any) -> None:
        self._iterator = iterator

    def __iter__(self) -> Any:
        return self._iterator

    def __reduce__(self) -> Any:
        return _StartedIterable, (self._iterator,)
