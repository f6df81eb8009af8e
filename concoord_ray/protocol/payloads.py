"""Dataclasses (*records*) that carry one of a user's values, as a queue's ``Delivery`` carries its item.

The value may be ``Closed``, that is, still pickled: a replica stores it as bytes, or a caller could not unpickle it.
Only reading that field unpickles the value or raises. So one bad item does not spoil a list of deliveries.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any, TypeVar

_Record = TypeVar("_Record", bound=type)

#: The name of the field that holds the user's value, by the class of the record.
PAYLOAD_FIELDS: dict[type, str] = {}


class Closed:
    """A placeholder for a value that is still pickled. ``values.opaque_values`` has the subclasses."""

    __slots__ = ()

    def open(self) -> Any:
        """Return the value. Raises an error if this process cannot unpickle it."""
        raise NotImplementedError

    def reduce_to_send(self) -> tuple[Any, ...]:
        """Return how to pickle this object for another process, which is to get the value itself."""
        raise NotImplementedError


def has_payload(name: str) -> Callable[[_Record], _Record]:
    """Return a decorator that makes a frozen dataclass unpickle field ``name`` lazily. Put it above ``@dataclass``."""

    def read(record: Any) -> Any:
        value = vars(record)[name]
        return value.open() if issubclass(type(value), Closed) else value  # ``isinstance`` could run user code.

    def write(record: Any, value: Any) -> None:  # The dataclass's ``__init__`` assigns the field through this setter.
        vars(record)[name] = value

    def declare(cls: _Record) -> _Record:
        PAYLOAD_FIELDS[cls] = name  # Picklers look the field up here. ``_repr`` and ``_equals`` do not unpickle it.
        for member, value in {name: property(read, write), "__repr__": _repr, "__eq__": _equals}.items():
            setattr(cls, member, value)
        return cls

    return declare


def payload_of(record: Any) -> Any:
    """Return the value in a record without opening it."""
    return vars(record)[PAYLOAD_FIELDS[type(record)]]


def _unopened_fields(record: Any) -> dict[str, Any]:
    """Return a record's fields by name. Printing or comparing a record must not fail for a value that is ``Closed``."""
    payload_name = PAYLOAD_FIELDS[type(record)]
    names = [field.name for field in dataclasses.fields(record)]
    return {name: payload_of(record) if name == payload_name else getattr(record, name) for name in names}


def _repr(record: Any) -> str:
    fields = ", ".join(f"{name}={value!r}" for name, value in _unopened_fields(record).items())
    return f"{type(record).__name__}({fields})"


def _equals(record: Any, other: Any) -> Any:
    return _unopened_fields(record) == _unopened_fields(other) if type(other) is type(record) else NotImplemented
