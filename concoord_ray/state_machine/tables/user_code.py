"""The users' code in a state machine. A snapshot stores it once, apart from the data of the objects that use it.

A ``Code`` is one class together with all classes, functions and globals that it uses and that were sent by value. A
snapshot pickles a ``Code`` as it is in memory, including the changes that methods have made to class attributes and
globals.

The functions and variables of a ``Code`` are its **parts**. Each part has a name, such as "shop:Shop.sell", and the
pickled data of objects refer to parts by these names. So an upgrade can load the data with new code, even if the old
code cannot be loaded any more, as under another version of Python.

Invariant: a ``Code`` is in the ``Library`` exactly while some group lists it. That depends only on the log.
"""

from __future__ import annotations

import enum
import gc
import io
import operator
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import cached_property, partial
from itertools import chain, islice
from types import CodeType, FunctionType, GetSetDescriptorType, MemberDescriptorType, ModuleType
from typing import Any, TypeVar

import msgspec
from typing_extensions import override

from concoord_ray.pickling.bytecode import bind, variables_of
from concoord_ray.pickling.class_names import name_of
from concoord_ray.pickling.class_resolution import ClassTable, is_of_library, package_of
from concoord_ray.pickling.code_digests import digest
from concoord_ray.pickling.code_versions import PYTHON, OtherPython, fields_of, is_dispatcher, sent_version, version_of
from concoord_ray.pickling.function_caches import CommandCache, StateProperty
from concoord_ray.pickling.sent_by_value import goes_by_value
from concoord_ray.pickling.set_layouts import load_layouts
from concoord_ray.pickling.state import StatePickler
from concoord_ray.pickling.unpickling import Unpickler
from concoord_ray.pickling.value_parts import PLAIN, is_iterator
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.commands import About
from concoord_ray.protocol.tags import PACKAGE
from concoord_ray.runtime.class_members import functions_in, nested_code
from concoord_ray.runtime.context import Primitive
from concoord_ray.runtime.safe_repr import identity
from concoord_ray.runtime.signatures import with_shipped_methods
from concoord_ray.state_machine.tables.shared_values import SharedValues

#: The prefix of the name of a class that was defined in a function.
LOCAL = "<locals>"
#: A variable is compared with its initial value by a digest. The digest looks at no more than this many values.
_BUDGET = 20_000
_WHOLE_BUDGET = 200_000
#: Items inside a variable's lists, tuples and dicts get names of their own, down to this many levels of nesting.
_LEVELS = 3
_TABLE_ITEMS = 100
_WRAPPERS = (classmethod, staticmethod, property, CommandCache, StateProperty)
_NO_VARIABLES = (type, TypeVar, FunctionType, ModuleType, MemberDescriptorType, GetSetDescriptorType, *_WRAPPERS)
#: The flags of a class's methods by name, and its description.
_Interface = tuple[dict[str, int], About]


class StoredCode(msgspec.Struct, frozen=True):
    """A ``Code`` in a snapshot."""

    id: bytes
    #: "module:Class".
    full_name: str
    #: The pickle of (the class, the list of all classes in ``Code.classes``), and that of the layouts of their sets.
    #: Empty until a snapshot is taken.
    pickled: bytes = b""
    #: The only version of Python that can load the pickle; None if the class was sent by name, not by value.
    python: tuple[int, int] | None = None
    #: The digest of each variable when the code arrived.
    initial: dict[str, bytes] = {}
    #: The variables that methods have changed since the code arrived.
    changed: tuple[str, ...] = ()
    #: Pickles, by name, of the changed variables and of the functions and variables that objects' data refer to. These
    #: copies are needed when the data are loaded with other code, or when the original no longer exists.
    copies: dict[str, bytes] = {}
    #: The installed packages whose classes the code uses.
    installed: tuple[str, ...] = ()
    #: The ``whole_digest`` of each of ``Parts.setters`` when the code arrived. None if release 0.2.0 has received it.
    initial_whole: dict[str, bytes] | None = None


class Code:
    """A class with all the code that it uses. ``cls`` is None until the class is unpickled."""

    __slots__ = ("classes", "cls", "exports", "id", "interface", "is_shipped", "names", "shared", "stored", "users")

    def __init__(self, stored: StoredCode) -> None:
        self.id = stored.id
        self.stored = stored
        self.is_shipped = package_of(stored.full_name) == PACKAGE
        self.cls: Any = None
        #: The classes that were sent by value, by the id of their version.
        self.classes: dict[Any, Any] = {}
        #: Those of ``classes`` that have a full name, by that name.
        self.names: dict[str, Any] = {}
        #: The last argument of ``interface_of``, and its result.
        self.interface: tuple[_Interface, _Interface] | None = None
        #: The last copy of a state has found these, and the next can use them if no variable has changed.
        self.exports: Exports | None = None
        self.shared = SharedValues({})
        #: The reference count, which ``Library.retain`` and ``Library.release`` maintain.
        self.users = 0

    @classmethod
    def of(cls, code_id: bytes, received: type) -> Code:
        """Return a new ``Code`` for a class that has just arrived."""
        collector = ClassCollector()
        collector.dump(received)
        parts = Parts(collector.classes)
        initial = {name: parts.digest(name) for name in parts.variables}
        full_name = f"{received.__module__}:{received.__qualname__}"
        python = PYTHON if collector.classes else None
        whole = {name: whole_digest(parts.values[name]) for name in parts.setters}
        code = cls(StoredCode(code_id, full_name, b"", python, initial, (), {}, tuple(collector.installed), whole))
        code.set(received, collector.classes)
        return code

    @property
    def origin(self) -> str:
        """The class as "module.Class"."""
        return self.stored.full_name.replace(":", ".")

    @property
    def is_runnable(self) -> bool:
        """Whether this version of Python can run the code."""
        return self.stored.python in (None, PYTHON)

    def interface_of(self, methods: dict[str, int], about: About) -> _Interface:
        """Return ``(methods, about)``, with this release's shipped methods if the class is loaded.

        To save memory, objects of the class share an equal pair.
        """
        if self.cls is None:
            return methods, about
        if self.interface is None or (methods, about) not in self.interface:
            self.interface = (methods, about), with_shipped_methods(self.cls, methods, about)
        return self.interface[1]

    def uses(self, full_name: str) -> bool:
        """Return whether this code includes a class called ``full_name``, or uses that class's installed package."""
        return full_name in self.names or package_of(full_name) in self.stored.installed

    def check_variables(self, instance: Any) -> None:
        """Raise TypeError if a class attribute or global refers to the new object ``instance``, or to a primitive."""
        for name, value in Parts(self.classes.values()).values.items():
            if value is instance or issubclass(type(value), Primitive):
                raise state_in_code(name, value)

    def all_names(self) -> dict[str, Any]:
        """Return ``names``, plus the classes that were defined inside functions and whose names are unique."""
        local = [(LOCAL + name_of(each), each) for each in self.classes.values() if not version_of(each).full_name]
        counts = Counter(name for name, _ in local)
        return {**self.names, **{name: each for name, each in local if counts[name] == 1}}

    def set(self, cls: type, classes: Iterable[Any]) -> None:
        """Store the unpickled main class ``cls``, and all ``classes`` that were sent by value with it."""
        self.cls = cls
        self.exports = None
        self.classes = {version_of(each).id: each for each in classes}
        self.names = {version_of(each).full_name: each for each in reversed(self.classes.values())}
        self.names.pop("", None)
        parts = Parts(self.classes.values(), has_items=False)
        # A name with a slash is a cache's. A variable that had changed before a snapshot has had its warning.
        watched = (name for name in parts.setters if "/" not in name and name not in self.stored.changed)
        self.shared = SharedValues({name: parts.values[name] for name in watched})


def state_in_code(where: str, value: Any) -> TypeError:
    """Return the error for a class attribute or global that refers to a replicated object or a primitive.

    Code is stored apart from data, so restoring a snapshot would turn the reference into a separate copy.
    """
    return TypeError(
        f"{where} holds a {type(value).__name__}, which is the state of a replicated object, and cannot be a part of "
        f"its code: keep it in an attribute of self"
    )


class ClassCollector(StatePickler):
    """Finds the classes in a value that were sent by value, and the packages of its installed classes."""

    def __init__(self) -> None:
        super().__init__(ChunkedBytes())
        self.classes: list[Any] = []
        self.installed: dict[str, None] = {}

    @override
    def _reduce_code(self, obj: Any) -> Any:
        reduced = super()._reduce_code(obj)
        if reduced is NotImplemented and issubclass(type(obj), type) and is_of_library(obj.__module__):
            self.installed[package_of(obj.__module__)] = None
        return reduced

    @override
    def _class_id(self, obj: Any, drawn: str) -> Any:
        version = sent_version(obj)
        if version is not None and type(version.id) is bytes:  # Otherwise a method has created the class.
            self.classes.append(obj)
        return super()._class_id(obj, drawn)


class Library:
    """Every ``Code`` that some group uses, in order of arrival."""

    def __init__(self, stored: Iterable[StoredCode] = ()) -> None:
        self.codes = {each.id: Code(each) for each in stored}
        #: The classes of every loaded ``Code``, by the id of their version.
        self.by_id: dict[Any, Any] = {}
        self._counts: Counter[Any] = Counter()

    def code_for(self, code_id: bytes, pickled: bytes) -> Code:
        """Return the ``Code`` for a pickled class in a command.

        The library's own ``Code`` is returned if it is already loaded, or if methods have changed its variables.
        Otherwise a new ``Code`` is made from ``pickled``.
        """
        known = self.codes.get(code_id)
        if known is not None and (known.cls is not None or (known.stored.changed and known.is_runnable)):
            return self.load(known)
        return Code.of(code_id, ClassTable(self.by_id).load(pickled))

    def code_of(self, cls: type) -> Code:
        """Return the ``Code`` for an unpickled class: the library's own if it is loaded, or else a new ``Code``."""
        known = self.codes.get(version_of(cls).id)
        return known if known is not None and known.cls is not None else Code.of(version_of(cls).id, cls)

    def retain(self, code: Code) -> Code:
        """Count one more user of a ``Code``, and add it if it is new. Return the library's ``Code`` of that id."""
        known = self.codes.get(code.id)
        if known is None:
            known = self.codes[code.id] = code
            self._add_classes(code)
        elif known.cls is None and code.cls is not None:
            known.stored = msgspec.structs.replace(code.stored, copies=known.stored.copies)
            known.set(code.cls, code.classes.values())
            self._add_classes(known)
        known.users += 1
        return known

    def adopt(self, code: Code) -> Code:
        """Retain an unloaded ``Code`` that comes from another ``Library``.

        The ``StoredCode.copies`` of ``code`` are added to this library's ``Code`` of the same id, because a
        group's data may need them.
        """
        known = self.retain(code)
        stored = code.stored if known.cls is None else known.stored
        known.stored = msgspec.structs.replace(stored, copies={**known.stored.copies, **code.stored.copies})
        return known

    def release(self, code: Code) -> None:
        """Undo ``retain``."""
        code.users -= 1
        if not code.users:
            del self.codes[code.id]
            for id_ in code.classes:
                self._counts[id_] -= 1
                if not self._counts[id_]:
                    del self._counts[id_], self.by_id[id_]

    def load(self, code: Code) -> Code:
        """Unpickle a ``Code`` unless it is loaded. Raises OtherPython, or whatever unpickling raises."""
        if code.cls is None:
            stored = code.stored
            if not code.is_runnable:
                raise OtherPython(code.origin, stored.python or (), stored.full_name)
            unpickler = Unpickler(io.BytesIO(stored.pickled), ClassTable(self.by_id).makers)
            cls, classes = unpickler.load()
            load_layouts(unpickler)
            code.set(cls, classes)
            self._add_classes(code)
        return code

    def _add_classes(self, code: Code) -> None:
        self._counts.update(code.classes.keys())
        self.by_id.update(code.classes)


class Parts:
    """Finds the functions and variables of classes, and names them, as in "shop:Shop.sell" or "shop:PRICES"."""

    def __init__(self, classes: Iterable[Any], *, has_items: bool = True) -> None:
        """Without ``has_items``, the items of containers and the results of caches get no names of their own."""
        self.values: dict[str, Any] = {}
        #: The names of the class attributes and globals.
        self.variables: list[str] = []
        #: A function that assigns to each of those, and to all else in which code can keep values: the variables of
        #: closures, the defaults and attributes of functions, and caches.
        self.setters: dict[str, Callable[[Any], object]] = {}
        #: The dicts of globals.
        self.namespaces: dict[str, dict[str, Any]] = {}
        #: The bytecode of functions, also of nested ones.
        self.bytecode: dict[str, CodeType] = {}
        #: For each cached result, and each item in one: the name of the cache's entries, and its key.
        self.results: dict[str, tuple[str, Any]] = {}
        self._has_items = has_items
        #: Views of all that was searched.
        self._containers: list[Collection[Any]] = []
        #: Those of them that are large tables, or in one, are moved here.
        self._in_tables: list[Collection[Any]] = []
        self._seen: set[Any] = set()
        self._functions: list[tuple[str, FunctionType]] = []
        for cls in (each for each in classes if issubclass(type(each), type)):
            self._containers += vars(cls).keys(), vars(cls).values()
            for key, value in sorted(vars(cls).items()):
                is_internal = key == "_abc_impl" or key[:1] == key[-1:] == "_"
                if not is_internal or issubclass(type(value), (FunctionType, *_WRAPPERS)):
                    self._add_variable(f"{cls.__module__}:{cls.__qualname__}.", cls, key, value)
        for name, function in self._functions:  # The loop appends to it.
            self._add_function(name, function)

    @property
    def functions(self) -> list[FunctionType]:
        """The functions that were sent by value, also those inside of wrappers."""
        return [function for _, function in self._functions]

    def digest(self, name: str) -> bytes:
        """Return the digest of a variable's value."""
        return digest(self.values[name], budget=_BUDGET, seed=0)

    def assign(self, name: str, value: Any) -> None:
        """Set a variable."""
        self.values[name] = value
        self.setters[name](value)

    def changed(self, stored: StoredCode) -> tuple[str, ...]:
        """Return the names of the variables that have changed since the code arrived."""
        if stored.initial_whole is not None:
            whole = stored.initial_whole
            return tuple(name for name in self.setters if whole_digest(self.values[name]) != whole.get(name))
        changed = [name for name in self.variables if self.digest(name) != stored.initial.get(name)]
        # ``initial`` does not show where an iterator was.
        changed += (name for name in self.setters if is_iterator(type(self.values[name])))
        return tuple(dict.fromkeys(changed))

    def shareable(self) -> Iterator[tuple[str, Any]]:
        """Yield (name, value) for each function or variable that pickled data must refer to by name.

        For example, an object that refers to a global list must still share that list after a restore.

        If a value has several names, the shortest comes last.
        """
        for name in sorted(self.values, key=len, reverse=True):
            value = self.values[name]
            kind = type(value)
            if issubclass(kind, (FunctionType, ModuleType)):
                if goes_by_value(value):
                    yield name, value
            elif identity(kind) not in PLAIN and not issubclass(kind, (type, TypeVar, tuple, frozenset, enum.Enum)):
                yield name, value

    def _is_new(self, key: Any) -> bool:
        is_new = key not in self._seen
        self._seen.add(key)
        return is_new

    def _add_variable(self, prefix: str, container: Any, key: str, value: Any) -> None:
        if self._is_new((identity(container), key)):
            name = self._add(prefix + key, value)
            store = operator.setitem if type(container) is dict else setattr
            if self._add_setter(name, partial(store, container, key)):
                self.variables.append(name)

    def _add_setter(self, name: str, setter: Callable[[Any], object]) -> bool:
        is_variable = not issubclass(type(self.values[name]), _NO_VARIABLES)
        if is_variable:
            self.setters[name] = setter
        return is_variable

    def _add(self, name: str, value: Any, levels: int = _LEVELS) -> str:
        name = _unused(name, self.values)
        kind = type(value)
        self.values[name] = value
        if kind in _WRAPPERS:
            self._add_cache(name, value.fget if kind is property else getattr(value, "__func__", value))
        if issubclass(kind, (FunctionType, *_WRAPPERS)):
            found = (each for each in functions_in(value) if goes_by_value(each) and not is_dispatcher(each))
            self._functions += ((name, each) for each in found if self._is_new(identity(each)))
        elif kind is ModuleType and goes_by_value(value):
            self._containers += vars(value).keys(), vars(value).values()
            for key, each in sorted(vars(value).items()):
                if not key.startswith("__"):
                    self._add_variable(f"{value.__name__}:", vars(value), key, each)
        elif levels and self._has_items and (kind is dict or kind is list or kind is tuple):
            first = len(self._containers)
            self._containers += (value.keys(), value.values()) if kind is dict else (value,)
            for index, (key, item) in enumerate(value.items() if kind is dict else enumerate(value)):
                if identity(type(item)) not in PLAIN:
                    self._add(f"{name}[{key if identity(type(key)) in PLAIN else index!r}]", item, levels - 1)
            if len(value) > _TABLE_ITEMS:
                self._in_tables += self._containers[first:]
                del self._containers[first:]
        return name

    def _add_cache(self, name: str, cache: Any) -> None:
        """Add the results of a cache. Their names have its version, so that an edited function starts without them."""
        if type(cache) is CommandCache and cache.version and self._is_new(identity(cache)):
            name = self._add(f"{name}/{cache.version.hex()}", cache.entries)
            self._add_setter(name, partial(setattr, cache, "entries"))
            self._add_setter(self._add(f"{name}.clears", cache.clears), partial(setattr, cache, "clears"))
            self._containers += vars(cache).values(), dict.keys(cache.entries), dict.values(cache.entries)
            for key, result in cache.entries.items() if self._has_items else ():
                if identity(type(result)) not in PLAIN:
                    before = len(self.values)
                    self._add(f"{name}[{key!r}]", result)
                    self.results |= dict.fromkeys(islice(reversed(self.values), len(self.values) - before), (name, key))

    def _add_function(self, name: str, function: FunctionType) -> None:
        namespace = function.__globals__
        variables = variables_of(function)
        prefix = f"{namespace.get('__name__')}:"
        if self._is_new(identity(namespace)):
            self.namespaces[_unused(prefix, self.namespaces)] = namespace
            self._containers += namespace.keys(), namespace.values()
        self._containers.append(vars(function).values())
        for key, value in variables.globals.items():
            self._add_variable(prefix, namespace, key, value)
        for key, value in variables.bound.items():
            self._add_setter(self._add(f"{name}({key})", value), partial(bind, function, key))
        for key, value in sorted(vars(function).items()):
            if key == "__wrapped__":
                self._add_cache(name, value)
            elif not key.startswith("__") and not issubclass(type(value), _NO_VARIABLES):
                self._add_setter(self._add(f"{name}.{key}", value), partial(setattr, function, key))
        nested = list(nested_code(function.__code__))
        totals = Counter(each.co_name for each in nested)
        # The name includes how many nested functions have the same ``co_name``. So if an edit adds a lambda, the names
        # of all lambdas in the function change, and none is mistaken for a different one.
        for each in nested:
            self.bytecode[_unused(f"{name}/{each.co_name}/{totals[each.co_name]}", self.bytecode)] = each


class Exports(Parts):
    """The classes and parts of a loaded ``Code``, to which pickled data refer. ``group_data`` describes references."""

    def __init__(self, code: Code) -> None:
        super().__init__(code.classes.values())
        self._code = code
        self._found = self._read(in_tables=False), self._read(in_tables=True)
        #: A cache of the picklers, which would take a quarter of the time of a small copy to fill again.
        self.by_name: dict[int, tuple[Any, Any]] = {}

    def is_current(self, *, in_tables: bool = True) -> bool:
        """Return whether a new search would find the same, perhaps apart from the items of large tables."""
        for is_table in (False, True) if in_tables else (False,):
            (lengths, contents) = self._read(in_tables=is_table)
            (old_lengths, old_contents) = self._found[is_table]
            if lengths != old_lengths or not all(map(operator.is_, contents, old_contents)):
                return False
        return True

    def _read(self, *, in_tables: bool) -> tuple[list[int], list[Any]]:
        functions = self.functions
        cells = (cell for function in functions for cell in function.__closure__ or ())
        containers = self._in_tables if in_tables else [*self._containers, gc.get_referents(*functions, *cells)]
        return list(map(len, containers)), list(chain.from_iterable(containers))

    @cached_property
    def references(self) -> dict[int, tuple[bytes, tuple[Any, ...]]]:
        """The id of the code and the reference, by the identity of each class, function and variable."""
        code = self._code
        names = {identity(each): name for name, each in self._code.all_names().items()}
        found = [
            *((each, ("globals", name)) for name, each in self.namespaces.items()),
            *((each, ("part", name)) for name, each in self.shareable()),
            *((it, ("class", id_, names.get(identity(it), ""), fields_of(it))) for id_, it in code.classes.items()),
        ]
        return {identity(each): (code.id, reference) for each, reference in found}

    @cached_property
    def has_collections(self) -> bool:
        """Whether any part is a builtin collection, for which pickle calls no ``reducer_override``."""
        return any(type(each) in (list, dict, set, bytearray) for each in self.values.values())


def whole_digest(value: Any, budget: int = _WHOLE_BUDGET) -> bytes:
    """Return a digest that also covers where iterators are, such as ``itertools.count``."""
    return digest(value, budget=budget, seed=0, instead=_position)


def _position(value: Any) -> list[Any] | None:
    return list(value.__reduce__()[1:]) if is_iterator(type(value)) else None


def _unused(name: str, names: Mapping[str, Any]) -> str:
    while name in names:
        name += "'"
    return name
