"""Show a user's value with a bounded amount of work.

Python's ``repr`` shows a part once for each path to it, so that of a hundred dataclasses in layers never ends.
"""

from __future__ import annotations

import gc
import reprlib
from types import FunctionType, ModuleType
from typing import Any

from typing_extensions import override

from concoord_ray.runtime.safe_repr import identity

#: ``is_repr_affordable`` looks at about this many parts. So many characters of a text count as one.
_MOST_PARTS = 20_000
_CHARACTERS_PER_PART = 64
#: A ``BriefRepr`` shows at most this many values.
_MOST_SHOWN = 200


def is_repr_affordable(value: Any) -> bool:
    """Return whether to call ``repr`` on a value.

    A large value is shown only by a ``__repr__`` that somebody has written for it, which is usually a summary, and only
    if most of its parts are not repeats.
    """
    n_parts = 0
    n_repeats = 0
    seen: set[int] = set()
    #: The identities of the enclosing values. Python shows a reference to one of them as "...".
    path: dict[int, None] = {}
    todo = [(value, 0)]
    while todo and n_parts < _MOST_PARTS:
        part, depth = todo.pop()
        while len(path) > depth:
            path.popitem()
        kind: Any = type(part)
        key = identity(part)
        if key in path or kind.__repr__ is object.__repr__ or issubclass(kind, (type, FunctionType, ModuleType)):
            continue
        inner = gc.get_referents(part)[:_MOST_PARTS]
        size = len(part) // _CHARACTERS_PER_PART if kind is str or kind is bytes else len(inner)
        n_parts += size
        if key in seen:
            n_repeats += size
        seen.add(key)
        path[key] = None
        todo += ((child, depth + 1) for child in inner)
    if n_parts < _MOST_PARTS:
        return True
    method = type(value).__repr__
    is_written = type(method) is FunctionType and not hasattr(method, "__wrapped__")  # That of a dataclass has one.
    return is_written and 2 * n_repeats < n_parts


class BriefRepr(reprlib.Repr):
    """Shortens as ``reprlib`` does, and also limits the work. An instance serves for one text."""

    _n_shown = 0

    @override
    def repr1(self, x: Any, level: int) -> str:
        self._n_shown += 1
        return super().repr1(x, level) if self._n_shown <= _MOST_SHOWN else "..."

    @override
    def repr_instance(self, x: Any, level: int) -> str:
        return super().repr_instance(x, level) if is_repr_affordable(x) else f"<{type(x).__name__}>"
