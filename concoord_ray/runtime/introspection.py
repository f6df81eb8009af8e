"""Describe users' objects and errors without letting their code interfere, and with the same text on every replica."""

from __future__ import annotations

import re

from concoord_ray.runtime.limits import is_out_of_memory

#: ``id``, under a name that is not mistaken for the id of a replicated object. Users' objects and classes are told
#: apart by identity, because comparing or hashing them may run their code.
identity = id


def type_name(kind: type) -> str:
    """Return module and qualified name, bypassing the metaclass; of builtins the name alone."""
    module, name = vars(type)["__module__"].__get__(kind), vars(type)["__qualname__"].__get__(kind)
    return name if module == "builtins" else f"{module if isinstance(module, str) else '?'}.{name}"


def text_of(error: BaseException) -> str:
    """Return an exception's text, also if its ``__str__``, which is user code, raises."""
    try:
        return str(error)
    except BaseException as another:
        if is_out_of_memory(another):
            raise
        return f"<__str__ raised {type(another).__name__}>"


#: The memory address in a default ``repr``.
ADDRESS = re.compile(r" at 0x[0-9a-fA-F]+")


def summary_of(error: BaseException) -> str:
    """Return type and text of an error, without memory addresses."""
    return ADDRESS.sub("", f"{type(error).__name__}: {text_of(error)}")
