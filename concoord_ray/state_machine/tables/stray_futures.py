"""Refuse code that leaves a task or a future in a global, a class attribute, a closure or a shared cache.

Such a variable is stored with the code, which all objects of a class share. A task is stored with its own object. So a
snapshot could not hold ``running.add(asyncio.create_task(...))``, and would quarantine the object, long after the call.
The same goes for the object itself, as in the keys of a decorator's cache.

Therefore the variables are searched after each step of an object that uses the event loop. If they have a **stray**,
the step gets a TypeError that names the variable, and the stray is taken out. The search looks only at the newest
values of each variable, and leaves the rest to the snapshot.
"""

from __future__ import annotations

import gc
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from types import BuiltinMethodType, CellType, FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple
from weakref import ReferenceType, WeakSet

from concoord_ray import coroutines
from concoord_ray.pickling.bytecode import variables_of
from concoord_ray.pickling.function_caches import CommandCache
from concoord_ray.pickling.paths import attributes_of
from concoord_ray.pickling.ray_tasks import RemoteTask
from concoord_ray.pickling.sent_by_value import goes_by_value
from concoord_ray.protocol.commands import PLAIN_TYPES
from concoord_ray.runtime.context import current
from concoord_ray.state_machine.tables.code_parts import Parts
from concoord_ray.state_machine.tables.inner_values import Place, is_plain_table, places_in

#: About this many values of each variable are searched.
_SEARCHED_VALUES = 40
#: To skim this many items takes about as long.
_SKIMMED_ITEMS = 1500
_FIXED = tuple, frozenset, partial, FunctionType, CellType, MethodType, BuiltinMethodType, ReferenceType
_SKIPPED = frozenset({*PLAIN_TYPES, type, FunctionType, ModuleType, classmethod, staticmethod, property, RemoteTask})


class _AssignableVariable(NamedTuple):
    name: str
    #: The words for it, with a place for its name.
    description: str
    value: Any
    assign: Callable[[str, Any], object]


class Stray(NamedTuple):
    """A task, a pending future, a callback's handle or the replicated object in a variable of the code."""

    value: Any
    variable: _AssignableVariable
    #: What has to leave the variable: the value, or the replicated object that holds it and must stay whole.
    place: Place

    @property
    def text(self) -> str:
        """The text of the TypeError."""
        name = self.variable.name
        if not coroutines.is_of_one_object(self.value):
            return (
                f"A replicated method cannot keep self in {self.variable.description.format(name)}: that is stored "
                f"with the code, which all objects of the class share. Create it in __init__, as self.{name.lower()}."
            )
        return (
            f"A replicated method cannot wait in {self.variable.description.format(name)}, or keep a task or a future "
            f"there: all objects of the class share that variable, and a task belongs to one. Create it in __init__, "
            f"as self.{name.lower()}."
        )

    def remove(self) -> None:
        """Take it out of its variable, with the tuple or the like that holds it."""
        place = self.place
        while place.parent is not None:
            if _remove(place.parent.value, place.value):
                return
            place = place.parent
        self.variable.assign(self.variable.name, None)


class StraySearch:
    """Searches the variables of one ``Code``, also those that a method has defined since it was loaded."""

    def __init__(self, main_class: type | None, classes: Iterable[Any], parts: Parts) -> None:
        self._main_class = main_class
        modules = [value for value in parts.values.values() if type(value) is ModuleType and goes_by_value(value)]
        #: Mappings of variables, each with the ``description`` and ``assign`` of those.
        self._namespaces: list[tuple[Mapping[str, Any], str, Callable[[str, Any], object]]] = []
        self._cells: list[tuple[CellType, str, str]] = []
        for namespace in (*parts.namespaces.values(), *map(vars, modules)):
            self._namespaces.append((namespace, "the global {!r}", namespace.__setitem__))
        for cls in classes:
            if issubclass(type(cls), type):
                self._namespaces.append((vars(cls), "the class attribute {!r}", partial(setattr, cls)))
        for function in parts.functions:
            self._add_function(function)

    def _add_function(self, function: FunctionType) -> None:
        description = f"the variable {{!r}} of {function.__qualname__}"
        self._namespaces.append((vars(function), description, partial(setattr, function)))
        code = function.__code__
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            self._cells.append((cell, name, description))
        defaults = {name: value for name, value in variables_of(function).bound.items() if name not in code.co_freevars}
        if not _SKIPPED.issuperset(map(type, defaults.values())):
            self._namespaces.append((defaults, description, defaults.__setitem__))

    def find(self, limit: int = _SEARCHED_VALUES) -> Iterator[Stray]:
        """Yield the strays among about ``limit`` values of each variable."""
        for variable in self._variables():
            if is_plain_table(variable.value, _SKIMMED_ITEMS):
                continue
            for place in places_in(variable.value, limit):
                if coroutines.is_of_one_object(place.value) or self._is_called(place.value):
                    yield Stray(place.value, variable, self._object_around(place) or place)

    def _is_called(self, value: Any) -> bool:
        return type(value) is self._main_class and current().effects.is_object(current().object_id, value)

    def _object_around(self, place: Place) -> Place | None:
        outer = place.parent
        while outer is not None and type(outer.value) is not self._main_class:
            outer = outer.parent
        return outer

    def _variables(self) -> Iterator[_AssignableVariable]:
        for namespace, description, assign in self._namespaces:
            for name, value in list(namespace.items()):  # The first look at an instance adds a cache to its class.
                if type(value) not in _SKIPPED and not name.endswith("__"):
                    contents = value.entries if type(value) is CommandCache else value
                    yield _AssignableVariable(name, description, contents, assign)
        for cell, name, description in self._cells:
            for value in gc.get_referents(cell):  # An empty cell has none.
                if type(value) not in _SKIPPED:
                    yield _AssignableVariable(name, description, value, partial(_assign_cell, cell))


def _assign_cell(cell: CellType, _name: str, value: Any) -> None:
    cell.cell_contents = value


def _remove(holder: Any, value: Any) -> bool:
    """Take a value out of a container, or put None into its attribute. Return False if the holder cannot change."""
    kind = type(holder)
    names = [step[1:] for step, held in attributes_of(holder) if held is value]
    for name in names:
        object.__setattr__(holder, name, None)
    if issubclass(kind, dict):
        for key in [key for key, held in dict.items(holder) if held is value or key is value]:
            del holder[key]
    elif issubclass(kind, (list, deque)):
        for index in reversed([index for index, held in enumerate(holder) if held is value]):
            del holder[index]
    elif kind in (set, WeakSet):
        holder.discard(value)
    return not issubclass(kind, _FIXED)


def find_strays(searches: Iterable[StraySearch]) -> list[Stray]:
    """Return the strays that these searches find. A snapshot changes the order of variables, so they are sorted."""
    return sorted((stray for search in searches for stray in search.find()), key=lambda stray: stray.text)


def remove_strays(searches: list[StraySearch]) -> None:
    """Take all strays out of their variables. A task among them that has not begun will not run."""
    while strays := find_strays(searches):  # Each round may uncover older ones.
        for stray in strays:
            stray.remove()
            coroutines.cancel_unless_begun(stray.value)


def refuse_strays(searches: list[StraySearch]) -> None:
    """If there are strays, remove them and raise TypeError."""
    if strays := find_strays(searches):
        remove_strays(searches)
        raise TypeError(strays[0].text)
