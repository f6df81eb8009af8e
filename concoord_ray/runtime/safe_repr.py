"""Describe users' classes and errors in text that is the same on every replica, even if user code misbehaves."""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Callable, Iterable
from typing import Any

from concoord_ray.runtime.stack_and_memory_limits import is_out_of_memory

#: Returns a number that no other live object has. Users' objects and classes are compared by identity, because ``==``
#: and ``hash`` may run user code. Python's ``id`` is several times slower in an executor, as it calls the audit hook.
identity: Callable[[object], int] = object.__hash__
_module_of = vars(type)["__module__"].__get__
_qualified_name_of = vars(type)["__qualname__"].__get__


def memo_sharing(values: Iterable[object]) -> dict[int, Any]:
    """Return a memo that makes ``copy.deepcopy`` share these values instead of copying them. It must use ``id``."""
    return {id(value): value for value in values}


def type_name(kind: type) -> str:
    """Return "module.QualifiedName" of a class, without running its metaclass's code. Builtins have no module part."""
    module = _module_of(kind)
    name = _qualified_name_of(kind)
    return name if module == "builtins" else f"{module if isinstance(module, str) else '?'}.{name}"


# From Python 3.14 on, annotations are evaluated when they are first read. That fails if they use a name that only type
# checkers import, or that of a class which is still being defined. Their source text is used then.

if sys.version_info >= (3, 14):
    from annotationlib import Format, get_annotations

    def annotations_of(code: Any) -> dict[str, Any]:
        """Return the annotations of a function or class."""
        try:
            return get_annotations(code)
        except Exception:  # An annotation is any expression.
            return get_annotations(code, format=Format.STRING)

    def read_signature(function: Any, *, follow_wrapped: bool = True) -> inspect.Signature:
        """Return the ``inspect.signature`` of a function or class."""
        try:
            return inspect.signature(function, follow_wrapped=follow_wrapped)
        except Exception:
            return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.STRING)

else:
    annotations_of = inspect.get_annotations
    read_signature = inspect.signature


def text_of(error: BaseException) -> str:
    """Return an exception's text, even if its ``__str__``, which is user code, raises."""
    try:
        return str(error)
    except BaseException as another:
        if is_out_of_memory(another):
            raise
        return f"<__str__ raised {type(another).__name__}>"


#: The memory address in a default ``repr``.
ADDRESS = re.compile(r" at 0x[0-9a-fA-F]+")


def summary_of(error: BaseException) -> str:
    """Return the type and the text of an error, without memory addresses."""
    return ADDRESS.sub("", f"{type(error).__name__}: {text_of(error)}")
