"""Reversible patches of functions that are written in C, mostly of the standard library.

Assigning to ``time.monotonic`` would not reach a module that has run ``from time import monotonic`` before, and pickle
would refuse the function that such a module holds. So ``Redirect`` changes the function object itself, which keeps its
identity and its pickle. The library ``time-machine`` does much the same, but for all threads at once, and neither for
the monotonic clock nor for entropy.

This module knows how CPython lays out a builtin function. It checks the layout before it writes, and ``check_effects``
tests both kinds of patch on private throwaway objects.
"""

from __future__ import annotations

import contextlib
import ctypes
import gc
import operator
import re
import warnings
from collections.abc import Callable
from types import BuiltinFunctionType, ModuleType
from typing import Any, Protocol

#: The fields of a ``PyCFunctionObject`` after its header.
_Fields = ctypes.c_size_t * 5
_DEFINITION, _SELF, _MODULE, _WEAK_REFERENCES, _VECTORCALL = range(5)
#: A ``PyMethodDef``: name, C function, flags and docstring.
_Definition = ctypes.c_size_t * 4
#: ``METH_VARARGS | METH_KEYWORDS``: the C function takes (self, args, kwargs), just as ``PyObject_Call`` does.
_ANY_ARGUMENTS = 3
_CALL: Any = ctypes.cast(ctypes.pythonapi.PyObject_Call, ctypes.c_void_p).value

_new_function = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_size_t, ctypes.py_object, ctypes.py_object)(
    ("PyCFunction_NewEx", ctypes.pythonapi)
)
_leak = ctypes.PYFUNCTYPE(None, ctypes.py_object)(("Py_IncRef", ctypes.pythonapi))
_type_modified = ctypes.PYFUNCTYPE(None, ctypes.py_object)(("PyType_Modified", ctypes.pythonapi))

_ABSENT = object()
#: ``Py_TPFLAGS_IMMUTABLETYPE``: Python refuses to set an attribute of the class.
_IMMUTABLE = 1 << 8
#: After this many runs, the adaptive interpreter has specialized a function's bytecode.
_WARM_RUNS = 100


class Patch(Protocol):
    """One change of the process that can be undone."""

    def apply(self) -> None:
        """Make the change."""

    def undo(self) -> None:
        """Revert the change."""


class Redirect:
    """Makes every call of a builtin function a call of ``replacement(real, *args, **kwargs)``.

    ``real`` does what the function did before.
    """

    def __init__(self, function: Any, replacement: Callable[..., Any]) -> None:
        """Compute the function's C fields with and without the patch, for ``apply`` and ``undo`` to swap.

        Raises RuntimeError if this interpreter's builtin functions are not laid out as in CPython 3.10 to 3.14.
        """
        fields = _Fields.from_address(id(function) + object.__basicsize__)
        has_known_size = BuiltinFunctionType.__basicsize__ == object.__basicsize__ + ctypes.sizeof(fields)
        # Find the object that the function is bound to. ``__self__`` is None for a static method like ``torch.empty``.
        bound_to = next((part for part in gc.get_referents(function) if id(part) == fields[_SELF]), None)
        if not has_known_size or bound_to is None:
            raise RuntimeError(f"{function!r} cannot be replaced in this Python. Use a release build of CPython.")
        name, _, _, docstring = _Definition.from_address(fields[_DEFINITION])
        # The patched function is ``PyObject_Call(self, args, kwargs)``, and its ``self`` is the callable ``stand_in``.
        definition = _Definition(name, _CALL, _ANY_ARGUMENTS, docstring)
        real = _new_function(fields[_DEFINITION], bound_to, function.__module__)  # An unpatched copy.
        stand_in = _stand_in(bound_to, replacement.__get__(real))  # This binds ``real`` as the first argument.
        # Leak these objects: another thread may still be inside the replacement after ``undo``.
        _leak((function, definition))
        _leak(stand_in)
        self._fields: Any = fields
        # The values of the fields (definition, self) and of the vectorcall, without and with the patch. Without a
        # vectorcall, Python calls the C function of the definition.
        self._before = fields[_DEFINITION : _SELF + 1], fields[_VECTORCALL]
        self._after = [ctypes.addressof(definition), id(stand_in)], 0

    def apply(self) -> None:
        """Redirect the function. The statement calls nothing, so no other thread sees half of the change."""
        self._fields[:_MODULE], self._fields[_VECTORCALL] = self._after

    def undo(self) -> None:
        """Restore the original function."""
        self._fields[:_MODULE], self._fields[_VECTORCALL] = self._before


def _stand_in(bound_to: Any, call: Callable[..., Any]) -> Any:
    """Return the ``__self__`` of a redirected function: calling it runs ``call``, and it pickles like ``bound_to``.

    Pickle stores a builtin function by its name if ``__self__`` is a module, and else as an attribute of ``__self__``.
    """
    members = {"__call__": staticmethod(call), "__reduce__": lambda _: (operator.getitem, ((bound_to,), 0))}
    if isinstance(bound_to, type):
        return type(bound_to.__name__, (), members)()
    return type("module", (ModuleType,), members)(getattr(bound_to, "__name__", type(bound_to).__module__))


class Assignment:
    """Sets an attribute of a module, an instance or a class, even of a class that is written in C."""

    def __init__(self, namespace: Any, name: str, value: Any) -> None:
        self._class = namespace if isinstance(namespace, type) else None
        self._members: dict[str, Any] = vars(namespace)
        if self._class is not None:  # ``vars`` gives only a read-only proxy of its dict.
            (self._members,) = gc.get_referents(self._members)
        self._name = name
        self._value = value
        self._before = _ABSENT

    def apply(self) -> None:
        """Set the attribute."""
        self._before = self._members.get(self._name, _ABSENT)
        self._set(self._value)

    def undo(self) -> None:
        """Restore the attribute's previous value, or remove it if it had none."""
        self._set(self._before)

    def _set(self, value: Any) -> None:
        if self._class is None or is_immutable(self._class):
            self._write(value)
        elif value is _ABSENT:
            delattr(self._class, self._name)
        else:
            setattr(self._class, self._name, value)

    def _write(self, value: Any) -> None:
        if value is _ABSENT:
            del self._members[self._name]
        else:
            self._members[self._name] = value
        if self._class is not None:
            _type_modified(self._class)


def is_immutable(cls: type) -> bool:
    """Return whether Python refuses to set the attributes of a class, as it does for most that are written in C."""
    return bool(cls.__flags__ & _IMMUTABLE)


def check_effects() -> None:
    """A self-test: raise RuntimeError unless patches affect code that CPython has specialized, and can be undone."""

    class Patched:
        answer = "real"

    function = "real".strip  # A throwaway builtin function, which returns "real".
    redirect = Redirect(function, lambda _real: "patched")
    assignment = Assignment(Patched, "answer", "patched")

    def answers() -> set[str]:  # The repetition makes the adaptive interpreter specialize these lookups.
        return {answer for _ in range(_WARM_RUNS) for answer in (function(), Patched.answer, Patched().answer)}

    for expected, step in ("real", redirect.undo), ("patched", redirect.apply), ("real", redirect.undo):
        step()
        assignment._write(expected)  # Write to the class's dict directly, as is done for a class written in C.
        if answers() != {expected}:
            raise RuntimeError("Clocks cannot be replaced in this Python. Use a release build of CPython.")


class IgnoredWarning:
    """Suppresses the warnings whose text has a given prefix, even under ``-W error``."""

    def __init__(self, prefix: str) -> None:
        self._filter = "ignore", re.compile(prefix), Warning, None, 0

    def apply(self) -> None:
        """Put the filter before all others."""
        vars(warnings)["filters"].insert(0, self._filter)

    def undo(self) -> None:
        """Remove the filter, unless a method has done so."""
        with contextlib.suppress(ValueError):
            vars(warnings)["filters"].remove(self._filter)
