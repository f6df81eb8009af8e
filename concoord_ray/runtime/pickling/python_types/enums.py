"""Pickle enums that are sent by value, and their enum members.

Enums are open, as in Protocol Buffers. Say that release 2 of a program adds ``Colour.PINK``, and release 1 reads that
value. Release 1 gets an enum member with that name and value, which equals only itself, and which iteration over
``Colour`` does not show. When release 1 passes the member on to release 2, it is the ordinary ``Colour.PINK`` again.
"""

from __future__ import annotations

import enum
import functools
import operator
from collections import deque
from typing import Any

from concoord_ray.protocol.tags import stored

#: The name of the attribute in which an enum class caches, by name, received enum members that it does not define.
_UNKNOWN = "__concoord_unknown__"
#: The key in an enum's pickled state under which the attributes of its members are stored, by member name.
_ATTRIBUTES = ""


def with_members(cls: type[enum.Enum], args: tuple[Any, ...], state: dict[str, Any]) -> tuple[tuple[Any, ...], Any]:
    """Complete cloudpickle's pickle of an enum. Return the arguments for ``make_enum`` and the state for ``fill_enum``.

    cloudpickle creates the members from their values alone. That loses aliases, the names of combined flags, and the
    attributes that the enum's ``__new__`` or ``__init__`` gave to its members. This function adds them.
    """
    members = cls.__members__
    attributes = {name: _user_attributes(member) for name, member in members.items()}
    # ``make_enum`` creates the members. ``_UNKNOWN`` is only a cache of received members that the enum lacks.
    state = {name: value for name, value in state.items() if name not in members and name != _UNKNOWN}
    values = {name: member._value_ for name, member in members.items()}
    data = {name: _data_of(member) for name, member in members.items()}  # The arguments for a mixed-in type, like int.
    bases, class_name, qualname, _, module, class_id, _ = args
    return (bases, class_name, qualname, values, module, class_id, data), {**state, _ATTRIBUTES: attributes}


def _user_attributes(member: enum.Enum) -> dict[str, Any]:
    """Return the attributes of an enum member, without those of Enum's machinery, such as ``_value_``."""
    return {name: value for name, value in vars(member).items() if not (name.startswith("_") and name.endswith("_"))}


def _data_of(member: enum.Enum) -> tuple[Any, ...]:
    """Return the arguments that recreate an enum member's mixed-in value, such as the int of an ``IntEnum`` member."""
    cls: Any = type(member)
    kind = cls._member_type_
    if hasattr(kind, "__getnewargs__"):
        return tuple(kind.__getnewargs__(member))
    return tuple(kind.__reduce__(member)[1]) if "__reduce__" in vars(kind) and kind is not object else ()


def make_enum(
    bases: tuple[Any, ...], name: str, qualname: str, values: dict[str, Any], module: str, _: None, data: dict[str, Any]
) -> type[enum.Enum]:
    """Create an enum with its members, but without methods or other attributes yet.

    ``values`` maps member names to values, and ``data`` to the constructor arguments of the mixed-in type. Temporary
    ``__new__`` and ``__init__`` methods build the members from these, so that no user-defined constructor is needed.
    """
    waiting = deque(values)  # Enum calls ``new`` once for each name, in this order, but does not pass the name.

    def new(cls: Any, *_: Any) -> Any:
        name = waiting.popleft()
        member = cls._member_type_.__new__(cls, *data[name])
        member._value_ = values[name]
        return member

    metaclass: Any = type(bases[-1])
    namespace = metaclass.__prepare__(name, bases)
    for member, value in {"__new__": new, "__init__": lambda *_: None, **values}.items():
        namespace[member] = value
    cls: Any = metaclass(name, bases, namespace)
    for temporary in ("__init__", "__new_member__"):  # Enum keeps our ``__new__`` under the second name.
        if temporary in vars(cls):
            delattr(cls, temporary)
    cls.__module__ = module
    cls.__qualname__ = qualname
    return cls  # type: ignore[no-any-return]


def fill_enum(cls: Any, state: dict[str, Any]) -> dict[str, Any]:
    """Give the members of an enum their attributes from ``state``, and return the rest of ``state``.

    For a class that is not an enum, the result is an unchanged copy of ``state``.
    """
    for name, attributes in state.get(_ATTRIBUTES, {}).items():
        vars(cls[name]).update(attributes)
    return {name: value for name, value in state.items() if name != _ATTRIBUTES}


def reduce_member(member: Any, names: tuple[str, ...]) -> tuple[Any, ...]:
    """Reduce an enum member by name and value, so that a reader with another version of the enum can match it.

    ``names`` lists all members of the enum. A combination of flags is split into its single flags. A member that cannot
    be described by names, such as a flag with unnamed bits, is pickled by its value alone.
    """
    cls = type(member)
    value = member._value_
    if "_sent_" in vars(member):  # This version of the enum lacks the member, so forward it as it was received.
        return member_of, (cls, *member._sent_)
    parts = {member._name_: value} if member._name_ in names else {}
    if enum.Flag in cls.__mro__:
        flags = (flag for flag in cls.__members__.values() if flag._value_.bit_count() == 1)
        parts = {flag._name_: flag._value_ for flag in flags if flag._value_ & value}
        if sum(parts.values()) != value or isinstance(member, int):  # An IntFlag must still equal its number.
            parts = {}
    return (member_of, (cls, parts, _data_of(member), names)) if parts else (cls, (value,))


@stored("member_of")
def member_of(cls: Any, parts: dict[str, Any], data: tuple[Any, ...], names: tuple[str, ...]) -> Any:
    """Unpickle a member of another version of the enum ``cls``: return the matching member, or else a hidden new one.

    ``parts`` has the name and value of the pickled member, or of each single flag in it. ``data`` are the arguments for
    a mixed-in type, such as int. ``names`` are the names of all members in the version that was pickled. Members are
    matched by name first, because ``auto()`` renumbers them. If ``cls`` lacks the name, a member of ``cls`` with the
    same value is taken to be the renamed member, unless that member's own name is in ``names``.
    """
    members = cls.__members__
    known = []
    for name, value in parts.items():
        if name in members:
            known.append(members[name])
        else:
            renamed = [member for other, member in members.items() if other not in names and member._value_ == value]
            known += renamed[:1]
    if len(known) == len(parts):
        return functools.reduce(operator.or_, known)

    # Create the unknown member once, so that it equals itself when it arrives again. ``_sent_`` allows forwarding it.
    if _UNKNOWN not in vars(cls):
        setattr(cls, _UNKNOWN, {})
    unknown = vars(cls)[_UNKNOWN]
    name = "|".join(sorted(parts))
    if name not in unknown:
        member = unknown[name] = cls._member_type_.__new__(cls, *data)
        value = sum(flag._value_ for flag in known) if issubclass(cls, enum.Flag) else parts[name]
        vars(member).update(_name_=name, _value_=value, _sent_=(parts, data, names))
    return unknown[name]
