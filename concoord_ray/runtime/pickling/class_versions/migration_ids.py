"""Recognize a ``migrate`` function of which an object has recorded only the version, and no fingerprints.

Up to Python 3.13, a first docstring takes the place of None among a function's constants, and so changes its version.
"""

from __future__ import annotations

import hashlib
from types import CodeType, FunctionType
from typing import Any

from typing_extensions import override

from concoord_ray.interpreter.cpython.code_objects import without_docstring
from concoord_ray.runtime.pickling.class_versions.code_versions import CodeGraph, function_version


def versions_of_migrate(function: FunctionType) -> tuple[bytes, ...]:
    """Return a function's version, and then its versions without its own docstring, and without any docstring."""
    graphs = _UndocumentedGraph(function, function.__code__), _UndocumentedGraph(function, None)
    return tuple(dict.fromkeys((function_version(function), *(graph.version() for graph in graphs))))


class _UndocumentedGraph(CodeGraph):
    """The graph of a function without the docstring of the code ``only``, or for None without any docstring."""

    def __init__(self, root: FunctionType, only: CodeType | None) -> None:
        self._only = only
        super().__init__(root)

    def version(self) -> bytes:
        """Return what ``function_version`` would return for the function without those docstrings."""
        return hashlib.blake2b(b"".join(sorted(self.reached_by(0)))).digest()[:16]

    @override
    def _substitute(self, seen: dict[int, Any], value: Any) -> list[Any] | None:
        if type(value) is CodeType and (self._only is None or value is self._only):
            value = without_docstring(value)
        return super()._substitute(seen, value)
