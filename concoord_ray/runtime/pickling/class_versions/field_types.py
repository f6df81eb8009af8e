"""Find the stored values that an upgrade breaks by changing the type of a field, as from ``float`` to ``Decimal``.

Unpickling validates nothing, so such a value would keep its old type. A value is reported only if it fits the field's
old annotation, and certainly not the new one. An annotation that cannot be understood fits every value.
"""

from __future__ import annotations

import builtins
import collections.abc
import sys
import types
import typing
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from concoord_ray.runtime.pickling.class_versions.pydantic_models import is_model
from concoord_ray.runtime.pickling.class_versions.schema_evolution import constructor_fields
from concoord_ray.runtime.safe_repr import annotations_of
from concoord_ray.runtime.stack_and_memory_limits import is_out_of_memory

#: The replicas lack a class's module, so annotations in quotes are looked up in these, which every executor imports.
_MODULES = "typing", "decimal", "datetime"
#: Type checkers accept an int as a float, and either as a complex.
_ALSO_FITS: dict[type, tuple[type, ...]] = {float: (int,), complex: (int, float)}


class ChangedTypes:
    """The fields whose annotations differ between two versions of a class."""

    def __init__(self, old: type, new: type, classes: Mapping[str, type]) -> None:
        """``classes`` are the new classes by "module:Class". Annotations may name them in quotes."""
        self.cls = new
        self._names: dict[str, Any] = dict(vars(builtins))
        for module in filter(None, map(sys.modules.get, _MODULES)):
            self._names |= vars(module)
        self._names |= {name: sys.modules.get(name) for name in ("typing", "decimal")}
        self._names |= {name.rpartition(":")[2]: cls for name, cls in classes.items()}
        before, after = _field_types(old), _field_types(new)
        shared = (name for name in after if name in before)
        #: The old and the new annotation, by field.
        self.fields = {name: (before[name], after[name]) for name in shared if repr(before[name]) != repr(after[name])}

    def misfits(self, instances: Iterable[Any]) -> Iterator[tuple[str, Any, Any]]:
        """Yield the name, the new annotation and an example value of each field that some instances no longer fit."""
        instances = list(instances)
        for name, (old, new) in self.fields.items():
            for value in (getattr(instance, name) for instance in instances if hasattr(instance, name)):
                if not self._fits(value, new) and self._fits(value, old):
                    yield name, new, value
                    break

    def _fits(self, value: Any, annotation: Any) -> bool:
        annotation = self._resolved(annotation)
        origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
        if origin is typing.Annotated:
            return self._fits(value, arguments[0])
        if origin in (typing.Union, types.UnionType):
            return any(self._fits(value, choice) for choice in arguments)
        if origin is typing.Literal:
            return any(type(value) is type(choice) and value == choice for choice in arguments)
        if not _is_instance(value, origin or annotation):
            return False
        if type(value) is dict and len(arguments) == 2:
            return all(self._fits(key, arguments[0]) and self._fits(item, arguments[1]) for key, item in value.items())
        if origin is tuple and arguments and ... not in arguments:
            return len(value) == len(arguments) and all(map(self._fits, value, arguments))
        is_collection = type(value) in (list, set, frozenset, tuple, collections.deque)
        return not (is_collection and arguments) or all(self._fits(item, arguments[0]) for item in value)

    def _resolved(self, annotation: Any) -> Any:
        text = getattr(annotation, "__forward_arg__", annotation)
        if type(text) is not str:
            return type(None) if annotation is None else annotation
        try:
            return self._resolved(eval(text, {}, self._names))  # It is the user's own code.
        except Exception as error:  # It names something that only its module has.
            if is_out_of_memory(error):
                raise
            return Any


def _is_instance(value: Any, cls: Any) -> bool:
    """Return whether a value is of a class, or of another version of it. True for anything but an ordinary class."""
    is_structural = getattr(cls, "_is_protocol", False) or typing.is_typeddict(cls)
    # pydantic's own types, such as ``EmailStr``, stand for values of other types.
    if not isinstance(cls, type) or cls is Any or is_structural or cls.__module__.startswith("pydantic"):
        return True
    names = {(base.__module__, base.__qualname__) for base in type(value).__mro__}
    return (cls.__module__, cls.__qualname__) in names or isinstance(value, (cls, *_ALSO_FITS.get(cls, ())))


def _field_types(cls: Any) -> dict[str, Any]:
    if is_model(cls):
        return {name: field.annotation for name, field in cls.model_fields.items()}
    declared = {name: hint for base in reversed(cls.__mro__) for name, hint in annotations_of(base).items()}
    return {name: declared[name] for name in constructor_fields(cls) if name in declared}
