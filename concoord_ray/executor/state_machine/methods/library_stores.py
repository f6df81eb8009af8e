"""Refuse a call that would keep its argument in a library's variable, which no snapshot has.

The caller has found such methods by reading the library's code (``class_checks.library_state``). Some stores choose at
run time, as in ``return _STORES[self.index] if self.is_shared else self.own``. Only the object can tell which it is.
"""

from __future__ import annotations

from types import FunctionType
from typing import Any

from concoord_ray.errors import NotDeterministic
from concoord_ray.executor.state_machine.tables.groups import Record
from concoord_ray.protocol.commands import MethodFlag
from concoord_ray.runtime.class_members import cached_by_class
from concoord_ray.runtime.packages.installed import is_of_library
from concoord_ray.runtime.pickling.interface.classes import came_by_value


def refuse_library_store(record: Record, method: str) -> None:
    """Raise NotDeterministic if a method with ``MethodFlag.LOSES_STATE`` does so in this object."""
    if not record.sandboxing.is_strict:
        return
    holders = record.instance, *getattr(record.instance, "__dict__", {}).values()
    if not record.info.methods[method] & MethodFlag.IF_SHARED or any(map(_has_shared_store, holders)):
        raise NotDeterministic(record.info.about.help[method].doc.rpartition("\n")[2])


def _has_shared_store(holder: Any) -> bool:
    """Return whether a property of a value returns a container from a dict among its library's globals."""
    for getter in _getters_with_tables(type(holder)):
        try:
            found = getter(holder)
        except KeyError:  # A restart has emptied the table.
            return True
        stores = (store for table in _tables_of(getter) for store in table.values())
        if isinstance(found, (dict, list, set)) and any(store is found for store in stores):
            return True
    return False


@cached_by_class
def _getters_with_tables(kind: type) -> list[FunctionType]:
    members = {name: (base, member) for base in reversed(kind.__mro__) for name, member in vars(base).items()}
    getters = (
        member.fget
        for base, member in members.values()
        if isinstance(member, property) and is_of_library(base.__module__) and not came_by_value(base)
    )
    return [getter for getter in getters if type(getter) is FunctionType and _tables_of(getter)]


def _tables_of(getter: FunctionType) -> list[dict[Any, Any]]:
    return [value for value in map(getter.__globals__.get, getter.__code__.co_names) if isinstance(value, dict)]
