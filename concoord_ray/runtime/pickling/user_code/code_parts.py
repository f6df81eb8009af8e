"""Find and name the functions, class attributes and globals that belong to a user's classes.

A ``Code`` is a class that was sent by value, with all that it uses. Its functions and **variables** (class attributes,
globals, closure variables) are its **parts**. Each part has a name, such as "shop:Shop.sell", and the pickled data of
objects refer to parts by these names. So a restored object still shares a value with the code, and an upgrade can load
the data with new code, even if the old code cannot be loaded any more, as under another version of Python.

A **changeable** part is one that methods can modify. Replicas compare such parts, and an upgrade checks that it would
not lose their changes. An **item** is a value inside a variable, named by its path, as in "shop:PRICES['tea']". A path
through a set is ``UNORDERED``: it may change in a restore, so it cannot serve as a name.
"""

from __future__ import annotations

import enum
import gc
import operator
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import cached_property
from itertools import chain, islice
from types import CellType, CodeType, FunctionType, GetSetDescriptorType, MemberDescriptorType, ModuleType
from typing import Any, NamedTuple, TypeVar

from concoord_ray.interpreter.cpython.code_objects import nested_code
from concoord_ray.runtime import coroutines
from concoord_ray.runtime.class_members import functions_in
from concoord_ray.runtime.coroutines.source import is_imported
from concoord_ray.runtime.known_tools import is_beartype_wrapper, is_caching_logger
from concoord_ray.runtime.packages.installed import package_of
from concoord_ray.runtime.pickling.class_versions.bytecode import variables_of
from concoord_ray.runtime.pickling.class_versions.code_digests import FULL_BUDGET, digest
from concoord_ray.runtime.pickling.class_versions.code_versions import fields_of, is_dispatcher
from concoord_ray.runtime.pickling.class_versions.pydantic_models import default_factories, has_schema, is_adapter
from concoord_ray.runtime.pickling.class_versions.schema_evolution import constructor_fields
from concoord_ray.runtime.pickling.class_versions.sent_by_value import goes_by_value
from concoord_ray.runtime.pickling.function_caches import CommandCache, StateProperty
from concoord_ray.runtime.pickling.python_types.corrections import dict_getter
from concoord_ray.runtime.pickling.user_code.inner_values import (
    UNORDERED,
    Location,
    is_plain_table,
    locations_in,
    shared_attributes,
    values_in,
)
from concoord_ray.runtime.pickling.value_parts import PLAIN, is_iterator
from concoord_ray.runtime.pickling.values.values import is_generator_manager
from concoord_ray.runtime.primitives import Primitive
from concoord_ray.runtime.safe_repr import identity
from concoord_ray.runtime.started_iterators import reduce_iterator

#: Items inside a variable's lists, tuples and dicts get their own names, down to this many levels of nesting.
_LEVELS = 3
#: The items of a shared container get a name for each path to them, until this many have been revisited.
_MAX_REPEATED_ITEMS = 100_000
#: Beyond those items, about this many values inside each variable get names.
_INNER_VALUES = 2000
#: The suffix that turns the name of a value into the name of its ``__dict__``.
_ATTRIBUTES = "[vars]"
NO_PART: Any = object()
_WRAPPERS = (classmethod, staticmethod, property, CommandCache, StateProperty)
_NON_VARIABLE_TYPES = (type, TypeVar, FunctionType, ModuleType, MemberDescriptorType, GetSetDescriptorType, *_WRAPPERS)


class Parts:
    """Finds the functions and variables of classes, and names them, as in "shop:Shop.sell" or "shop:PRICES"."""

    def __init__(self, classes: Iterable[Any], *, has_items: bool = True) -> None:
        """Find the parts of ``classes``, and of all functions they use. With ``has_items``, also name the items."""
        self.values: dict[str, Any] = {}  # All parts, by name.
        #: The names of the variables, and of all other mutable storage in code: the variables of closures, the defaults
        #: and attributes of functions, and caches.
        self.changeable: dict[str, None] = {}
        #: The changeable parts in which a library stores its internal records, such as tenacity's statistics.
        self.of_libraries: set[str] = set()
        #: For the variables of caches: the cache, and the name of its attribute.
        self.caches: dict[str, tuple[CommandCache, str]] = {}
        #: The dicts of globals.
        self.namespaces: dict[str, dict[str, Any]] = {}
        #: The variables of closures, by the names of their values.
        self.cells: dict[str, CellType] = {}
        #: The bytecode of functions, including nested functions.
        self.bytecode: dict[str, CodeType] = {}
        self._has_items = has_items
        #: Live views of all that was searched. While their items stay the same, the search need not be repeated.
        self._containers: list[Collection[Any]] = []
        self._n_repeated_items = 0  # Bounds the work on containers that several paths reach.
        self._seen: set[Any] = set()
        self._functions: list[tuple[str, FunctionType]] = []  # The work queue, with each function's name.
        for cls in classes:
            if issubclass(type(cls), type):  # A ``TypeVar`` is sent by value too.
                self._add_class(cls)
        for name, function in self._functions:  # The loop appends to it.
            self._add_function(name, function)

    @property
    def functions(self) -> list[FunctionType]:
        """The functions that were sent by value, also those inside of wrappers."""
        return [function for _, function in self._functions]

    def user_variables(self) -> list[str]:
        """Return the names of all changeable parts, except for caches and the internal records of libraries."""
        return [name for name in self.changeable if not is_of_cache(name) and name not in self.of_libraries]

    def shareable(self) -> Iterator[tuple[str, Any]]:
        """Yield (name, value) for each function or variable that pickled data must refer to by name.

        For example, an object that refers to a global list must still share that list after a restore. Immutable values
        need no sharing, and imported functions and classes have their own names. If a value has several names, the
        shortest comes last, and so wins in a dict.
        """
        for name in sorted(self.values, key=len, reverse=True):
            value = self.values[name]
            kind = type(value)
            if issubclass(kind, (FunctionType, ModuleType)):
                if goes_by_value(value):
                    yield name, value
            elif identity(kind) not in PLAIN and not issubclass(kind, (type, TypeVar, tuple, frozenset, enum.Enum)):
                yield name, value

    def _searched(self) -> list[Collection[Any]]:
        """Return views of all that was searched, and of all that the functions refer to."""
        functions = self.functions
        cells = (cell for function in functions for cell in function.__closure__ or ())
        return [*self._containers, gc.get_referents(*functions, *cells, *self.cells.values())]

    def _visit_once(self, key: Any) -> bool:
        """Mark ``key`` as visited, and return whether it was new."""
        is_new = key not in self._seen
        self._seen.add(key)
        return is_new

    def _add_class(self, cls: type) -> None:
        self._containers += vars(cls).keys(), vars(cls).values()
        for key, value in sorted(vars(cls).items()):
            is_internal = key == "_abc_impl" or (key.startswith("_") and key.endswith("_"))
            if not is_internal or issubclass(type(value), (FunctionType, *_WRAPPERS)):
                self._add_variable(f"{cls.__module__}:{cls.__qualname__}.", cls, key, value)

    def _add_variable(self, prefix: str, container: Any, key: str, value: Any) -> None:
        """Add an attribute of a class, or an item of a dict of globals."""
        if self._visit_once((identity(container), key)):
            self._record_if_changeable(self._add(prefix + key, value))

    def _record_if_changeable(self, name: str) -> None:
        """Record a part as changeable, unless it is code."""
        kind = type(self.values[name])
        if not issubclass(kind, _NON_VARIABLE_TYPES):
            self.changeable[name] = None
        # pydantic adds to an adapter's schema whenever another model uses that.
        if is_adapter(kind) or is_caching_logger(kind):
            self.of_libraries.add(name)

    def _add(self, name: str, value: Any, levels: int = _LEVELS) -> str:
        """Register a part, and search ``levels`` containers deep in it. Return its name, made unique if necessary."""
        name = _unused_name(name, self.values)
        kind = type(value)
        self.values[name] = value
        if kind in _WRAPPERS:  # A property, static method or the like may wrap a ``functools`` cache.
            self._add_cache(name, value.fget if kind is property else getattr(value, "__func__", value))
        if issubclass(kind, (FunctionType, *_WRAPPERS)):
            self._queue_functions(name, value)
        elif is_generator_manager(kind) and "func" in vars(value):  # A ``@contextmanager`` used as a decorator.
            self._queue_functions(f"{name}.func", value.func)
        elif kind is ModuleType and goes_by_value(value):
            self._add_module(value)
        elif levels and self._has_items and (kind is dict or kind is list or kind is tuple):
            self._add_items(name, value, levels - 1)
        return name

    def _queue_functions(self, name: str, function_or_wrapper: Any) -> None:
        """Queue the functions in a value that were sent by value, for ``_add_function``."""
        for function in functions_in(function_or_wrapper):
            if goes_by_value(function) and not is_dispatcher(function) and self._visit_once(identity(function)):
                self._functions.append((name, function))

    def _add_module(self, module: ModuleType) -> None:
        self._containers += vars(module).keys(), vars(module).values()
        for key, value in sorted(vars(module).items()):
            if not key.startswith("__"):
                self._add_variable(f"{module.__name__}:", vars(module), key, value)

    def _add_items(self, name: str, container: Any, levels: int) -> None:
        """Add the items of a dict, list or tuple that are not plain, by names such as "shop:PRICES['tea']"."""
        if not self._visit_once((identity(container), levels)):
            self._n_repeated_items += len(container)
            if self._n_repeated_items > _MAX_REPEATED_ITEMS:
                return
        is_dict = type(container) is dict
        for index, (key, item) in enumerate(container.items() if is_dict else enumerate(container)):
            if identity(type(item)) not in PLAIN:
                subscript = key if identity(type(key)) in PLAIN else index
                self._add(f"{name}[{subscript!r}]", item, levels)

    def _add_cache(self, name: str, cache: Any) -> None:
        """Register the results of a ``functools`` cache, which replicas replace by a ``CommandCache``, as a variable.

        Its name includes a hash of the function's code, so an upgrade that edits the function starts with no results.
        """
        if type(cache) is not CommandCache or not cache.version or not self._visit_once(identity(cache)):
            return  # It is not a cache, or a method has created it at run time, or it is already registered.
        name = self._add(f"{name}/{cache.version.hex()}", cache.entries)
        clears_name = self._add(f"{name}.clears", cache.clears)  # The number of ``cache_clear`` calls.
        self.changeable |= dict.fromkeys((name, clears_name))
        self.caches |= {name: (cache, "entries"), clears_name: (cache, "clears")}
        self._containers.append(vars(cache).values())  # Watch the cache for reassigned attributes.
        if not self._has_items:
            return
        for key, result in cache.entries.items():
            if identity(type(result)) not in PLAIN:
                self._add(f"{name}[{key!r}]", result)

    def _add_namespace(self, namespace: dict[str, Any]) -> str:
        """Add a dict of globals, and return the prefix for their names."""
        prefix = f"{namespace.get('__name__')}:"
        if self._visit_once(identity(namespace)):
            self.namespaces[_unused_name(prefix, self.namespaces)] = namespace
            self._containers += namespace.keys(), namespace.values()
        return prefix

    def _add_function(self, name: str, function: FunctionType) -> None:
        """Register as parts a function's globals, closure variables, defaults, attributes and nested bytecode."""
        namespace = function.__globals__
        variables = variables_of(function)
        prefix = self._add_namespace(namespace)
        n_changeable = len(self.changeable)
        self._containers.append(vars(function).values())  # A live view: a reassignment makes this search stale.
        if function.__kwdefaults__:
            self._containers.append(function.__kwdefaults__.values())
        for key, value in variables.globals.items():
            self._add_variable(prefix, namespace, key, value)
        cells = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))
        for key, value in variables.bound.items():  # The closure variables and the defaults.
            bound_name = self._add(f"{name}({key})", value)
            self._record_if_changeable(bound_name)
            if key in cells:
                self.cells[bound_name] = cells[key]
        for key, value in sorted(vars(function).items()):
            if key == "__wrapped__":  # A decorator may wrap a ``functools`` cache.
                self._add_cache(name, value)
            elif not key.startswith("__") and not issubclass(type(value), _NON_VARIABLE_TYPES):
                self._record_if_changeable(self._add(f"{name}.{key}", value))
        # A library's wrapper has the user's module (``wraps``), but its own globals. Its variables are not the user's.
        if package_of(prefix) != package_of(str(function.__module__)) or is_beartype_wrapper(function):
            self.of_libraries.update(islice(self.changeable, n_changeable, None))
        nested = list(nested_code(function.__code__))
        totals = Counter(bytecode.co_name for bytecode in nested)
        # The name includes how many nested functions have the same ``co_name``. So if an edit adds a lambda, the names
        # of all lambdas in the function change, and none is mistaken for a different one.
        for bytecode in nested:
            nested_name = f"{name}/{bytecode.co_name}/{totals[bytecode.co_name]}"
            self.bytecode[_unused_name(nested_name, self.bytecode)] = bytecode


class CodeVariables(Parts):
    """The variables of a loaded ``Code``, which replicas compare."""

    def __init__(self, classes: Iterable[Any]) -> None:
        super().__init__(classes, has_items=False)
        names = [name for name in self.values if "'" not in name]  # A repeated name ends in a prime.
        self.n_names = len(names)
        self.by_name = {name: self.values[name] for name in names if name in self.changeable}
        self._items = _SeenItems.of(self._searched())

    def is_current(self) -> bool:
        """Return whether a new search would find the same parts, because nothing was reassigned."""
        return self._items.are_still_in(self._searched())


class DeepParts(Parts):
    """Also finds the functions anywhere else in a variable, such as a router's handlers, and all that they use."""

    def __init__(self, classes: Iterable[Any]) -> None:
        """Extend the search to functions nested in variables, and then to the default factories of pydantic fields.

        Such a function, as in a table of handlers, may use and modify variables that no method mentions.
        """
        classes = list(classes)
        super().__init__(classes)
        self._search_from(0)
        # Factories come last, so that the other parts keep the names under which saved data refer to them.
        n_searched = len(self.values)
        for cls in filter(has_schema, classes):
            for field, factory in default_factories(cls).items():
                name = f"{cls.__module__}:{cls.__qualname__}.{field}(default_factory)"
                if type(factory) is FunctionType:
                    self.values[_unused_name(name, self.values)] = factory
                elif is_iterator(type(getattr(factory, "__self__", None))):  # As in ``itertools.count().__next__``.
                    self._record_if_changeable(self._add(name, factory.__self__))
        self._search_from(n_searched)
        #: What only factories use, except iterators. Old snapshots have no digests of these parts to detect changes by.
        self.of_factories = {
            name for name, value in islice(self.values.items(), n_searched, None) if not is_iterator(type(value))
        }

    def _search_from(self, n_searched: int) -> None:
        while new_names := list(islice(self.values, n_searched, None)):
            n_searched += len(new_names)
            n_known_functions = len(self._functions)
            for name in new_names:
                self._queue_deep_functions(name)
            for name, function in islice(self._functions, n_known_functions, None):  # The loop appends to it.
                self._add_function(name, function)

    def _queue_deep_functions(self, name: str) -> None:
        """Queue the functions nested in a part, such as a router's handlers, so that their variables are found too."""
        root = self.values[name]
        is_variable = name in self.changeable and not is_of_cache(name)
        # Skip the slow search in a table of plain data, which holds no function.
        if is_variable and not is_plain_table(root, _INNER_VALUES):
            locations: Iterable[Location] = locations_in(root, _INNER_VALUES)
        else:
            locations = (Location(root),)
        for value, _, steps in locations:
            if type(value) is FunctionType and UNORDERED not in steps:  # Only a stable path can name the function.
                path = f"{name}[{''.join(steps)}]"
                self._queue_functions(path, value)
                # A ``functools.singledispatch`` function has its implementations in a registry.
                for kind, registered in vars(value)["registry"].items() if is_dispatcher(value) else ():
                    self._queue_functions(f"{path}[{kind.__qualname__}]", registered)


class Exports(DeepParts):
    """The classes and parts of a loaded ``Code``, to which pickled data refer. ``group_data`` describes references."""

    def __init__(self, code_id: bytes, classes: dict[Any, Any], names: dict[str, Any], slot: int | None) -> None:
        """Name all that pickled data may share with a code. ``classes`` are by version id, and ``names`` by class name.

        ``slot`` is the slot of the snapshot that is being written; None if the data are written without the code.
        """
        super().__init__(classes.values())
        self._code_id = code_id
        self._classes = classes
        self._names = names
        self._inner = self._find_inner_values()  # The values deep inside variables, by path.
        self._add_inner_values()
        #: The values in variables that have no stable path, such as the members of a set, or that exceed the search
        #: limits. They are numbered for this one snapshot, which stores their table with the code.
        self.unnamed = {} if slot is None else self._find_unnamed(slot)
        self.values |= self.unnamed

    def _find_inner_values(self) -> dict[str, Any]:
        """Name the values inside variables whose identity matters, such as the list ``METRICS.times``, by their paths.

        An object that refers to such a value must still share it after a restore. They count as items, so their names
        end in a bracket.
        """
        found = {}
        for variable in self.changeable:
            if identity(type(self.values[variable])) in PLAIN or is_of_cache(variable):
                continue
            for value, _, steps in locations_in(self.values[variable], _INNER_VALUES):
                if UNORDERED in steps or _is_constant(value):
                    continue
                name = f"{variable}[{''.join(steps)}]" if steps else variable
                if steps:  # Otherwise the value is the variable itself, which already has a name.
                    found[name] = value
                if (attributes := shared_attributes(value)) is not None:
                    found[name + _ATTRIBUTES] = attributes  # Its ``__dict__`` is itself shared with something else.
        return found

    def find(self, name: str) -> Any:
        """Return the part with a name, or ``NO_PART``. A ``__dict__`` is in ``values`` only while it is shared."""
        if name in self.values or not name.endswith(_ATTRIBUTES):
            return self.values.get(name, NO_PART)
        of_holder = name.removesuffix(_ATTRIBUTES)
        holder = self._inner.get(of_holder, self.values.get(of_holder))
        dict_of = dict_getter(type(holder))
        return NO_PART if dict_of is None else dict_of(holder)

    def _find_unnamed(self, slot: int) -> dict[str, Any]:
        """Number the values inside variables that have no stable path, so that a restored object still shares them.

        The numbers are valid only in the snapshot of ``slot``, which stores this table together with the code.
        """
        named = set(map(identity, chain(self.values.values(), self.cells.values(), self.namespaces.values())))
        roots = [self.values[variable] for variable in self.changeable]
        for namespace in self.namespaces.values():
            if not is_imported(namespace):  # Globals that were sent by value. An imported module's are not saved.
                roots += (value for key, value in namespace.items() if not key.startswith("__"))
        for cls in self._classes.values():
            if issubclass(type(cls), enum.EnumMeta):  # Enum members may have mutable attributes too.
                roots += (value for member in cls.__members__.values() for value in vars(member).values())
        others = (value for value in values_in(roots) if identity(value) not in named and not _is_constant(value))
        return {f"@{slot}.{index}": value for index, value in enumerate(others)}

    def _add_inner_values(self) -> None:
        """Register the values and closure cells inside variables as parts, so that pickled data can refer to them."""
        named = set(map(identity, self.values.values())) if self._inner else set()
        for name, value in self._inner.items():
            if type(value) is CellType:
                for contents in gc.get_referents(value):  # An empty cell has none.
                    self.values[name] = contents
                    self.cells[name] = value
            elif identity(value) not in named:
                self.values[name] = value
                if type(value) is FunctionType and goes_by_value(value):  # Saved coroutine frames refer to its globals.
                    self._add_namespace(value.__globals__)

    @cached_property
    def references(self) -> dict[int, tuple[bytes, tuple[Any, ...]]]:
        """A map for picklers: (code id, reference) by the identity of each class, function and variable to refer to."""
        references: dict[int, tuple[Any, ...]] = {}
        for name, namespace in self.namespaces.items():
            references[identity(namespace)] = "globals", name
        for name, value in self.shareable():  # Of several names for one value, the last assigned wins.
            # If a variable wrongly holds an object's lock or task, save that value with the data, where it survives the
            # upgrade that corrects the code.
            if not is_state(value):
                references[identity(value)] = "part", name
        for name, cell in reversed(self.cells.items()):
            references[identity(cell)] = "cell", name
        name_of_class = {identity(cls): name for name, cls in self._names.items()}
        for class_id, cls in self._classes.items():
            name = name_of_class.get(identity(cls), "")
            references[identity(cls)] = "class", class_id, name, fields_of(cls), constructor_fields(cls)
        return {address: (self._code_id, reference) for address, reference in references.items()}

    @cached_property
    def has_collections(self) -> bool:
        """Whether any part is a builtin collection, for which pickle calls no ``reducer_override``."""
        return any(type(value) in (list, dict, set, bytearray) for value in self.values.values())


def _is_constant(value: Any) -> bool:
    """Return whether a copy of a value is as good as the value, as with a date."""
    kind: Any = type(value)
    return kind.__hash__ is not None and kind.__eq__ is not object.__eq__


class _SeenItems(NamedTuple):
    """The items that some containers held at one moment."""

    lengths: list[int]
    items: list[Any]

    @classmethod
    def of(cls, containers: list[Collection[Any]]) -> _SeenItems:
        """Capture the current contents."""
        return cls(list(map(len, containers)), list(chain.from_iterable(containers)))

    def are_still_in(self, containers: list[Collection[Any]]) -> bool:
        """Return whether the containers still hold the identical items. Unlike with ``==``, no user code runs."""
        if list(map(len, containers)) != self.lengths:
            return False
        return all(map(operator.is_, chain.from_iterable(containers), self.items))


def full_digest(value: Any, budget: int = FULL_BUDGET) -> bytes:
    """Return a digest that also covers the positions of iterators, such as ``itertools.count``."""
    return digest(value, budget=budget, seed=0, substitute=_position)


def _position(value: Any) -> list[Any] | None:
    """Return the values to digest instead of an iterator; None for any other value."""
    return list(reduce_iterator(value)[1:]) if is_iterator(type(value)) else None


def is_state(value: Any) -> bool:
    """Return whether a value belongs to one replicated object, so that no variable of the code may hold it."""
    return issubclass(type(value), Primitive) or coroutines.is_task_or_pending_future(value)


def is_of_cache(name: str) -> bool:
    """Return whether a part is the results of a ``functools`` cache, or one such result."""
    return "/" in name


def is_code(value: Any) -> bool:
    """Return whether a part is a function, perhaps with a cache, or a module."""
    return type(value) in (FunctionType, CommandCache, ModuleType)


def last_name(name: str) -> str:
    """Return a variable's name without its module and class, such as "last" for "shop:Tickets.last"."""
    return name.rstrip("'").partition(":")[2].rpartition(".")[2]


def describe_variable(name: str) -> str:
    """Describe a part with a name such as "shop:Shop.__init__(items)" or "shop:PRICES", for a message to users."""
    variable_name, _, _ = name.partition("[")  # Drop an item's key. A trailing prime only makes a name unique.
    module, _, path = variable_name.rstrip("'").partition(":")
    if "/" in path:  # A cache's name is "function/version".
        return f"the cache of {path.partition('/')[0]}"
    if path.endswith(")"):
        function, _, variable = path.removesuffix(")").partition("(")
        return f"the default or outer variable {variable!r} of {function}"
    if "." in path:
        return f"the attribute {path}"
    return f"the global {path!r} of the module {module}"


def _unused_name(name: str, names: Mapping[str, Any]) -> str:
    while name in names:
        name += "'"
    return name
